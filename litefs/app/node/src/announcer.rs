//! Tells systemd and the terminal how the node is doing (sd_notify(3)).
//!
//! The node is ready when its programs may start. The watchdog is fed from the runtime that also
//! sends the heartbeats, so a node that feeds it can still vote.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use indicatif::HumanBytes;
use sd_notify::NotifyState;

use litefs_base::progress;
use litefs_cluster::ports::Ports;

/// How often the status for systemd is renewed.
const STATUS_LOOK: Duration = Duration::from_secs(2);
/// How often the first copy is looked at, and after how many looks a log gets a line.
const COPY_LOOK: Duration = Duration::from_millis(250);
const LOOKS_PER_LINE: u32 = 20;

fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::debug!(%error, "cannot notify the service manager");
    }
}

pub(super) fn ready(ports: &Ports) {
    notify(NotifyState::Status(&describe(ports)));
    notify(NotifyState::Ready);
}

pub(super) fn stopping() {
    notify(NotifyState::Stopping);
}

/// Keeps the status current and feeds the watchdog. Returns at once without a service manager.
pub(super) async fn serve_manager(ports: Arc<Ports>) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    let watchdog = sd_notify::watchdog_enabled();
    let look = watchdog.map_or(STATUS_LOOK, |limit| STATUS_LOOK.min(limit / 2));
    let mut said = String::new();
    loop {
        if watchdog.is_some() {
            notify(NotifyState::Watchdog);
        }
        let text = describe(&ports);
        if text != said {
            notify(NotifyState::Status(&text));
            said = text;
        }
        #[expect(clippy::disallowed_methods, reason = "periodic work")]
        tokio::time::sleep(look).await;
    }
}

/// Returns one line. A line break would begin another field of the message.
fn describe(ports: &Ports) -> String {
    let primary = ports.lag.primary_hostname();
    let primary = primary.filter(|_| ports.is_connected.load(Ordering::Acquire));
    let role = match primary {
        _ if ports.node.is_known_as_primary() => "primary".to_owned(),
        Some(primary) if *ports.ready.borrow() => format!("replica of {primary}"),
        Some(primary) => format!("catching up with {primary}{}", copy_in_words(ports)),
        None if ports.store.count() == 0 && *ports.ready.borrow() => "running".to_owned(),
        None => "waiting for a primary".to_owned(),
    };
    let illness = ports
        .condition()
        .illness()
        .map(|why| format!("; ill: {why}"));
    (role + &illness.unwrap_or_default()).replace('\n', " ")
}

/// Returns the bytes that snapshots have brought, and the bytes of their databases.
fn copied(ports: &Ports) -> (u64, u64) {
    let all = ports.store.all();
    let each = all.iter().map(|db| db.activity().snapshot_progress());
    each.fold((0, 0), |sum, (done, len)| (sum.0 + done, sum.1 + len))
}

fn copy_in_words(ports: &Ports) -> String {
    match copied(ports) {
        (done, len) if done < len => format!(": {} of {}", HumanBytes(done), HumanBytes(len)),
        _ => String::new(),
    }
}

/// Shows the progress of the node's first copy: by a bar on a terminal, or else in the log. Never
/// ends.
#[expect(clippy::disallowed_methods, reason = "periodic work")]
pub(super) async fn show_first_copy(ports: &Ports) {
    tokio::time::sleep(progress::QUIET).await;
    let mut bar = None;
    for look_index in (0..LOOKS_PER_LINE).cycle() {
        let is_connected = ports.is_connected.load(Ordering::Acquire);
        if let Some((done, len)) = is_connected.then(|| copied(ports)).filter(|(a, b)| a < b) {
            let bar = bar.get_or_insert_with(|| progress::bytes_at_once("copying databases"));
            bar.set_length(len);
            bar.set_position(done);
            if bar.is_hidden() && look_index == 0 {
                tracing::info!("copying databases from the primary{}", copy_in_words(ports));
            }
        }
        tokio::time::sleep(COPY_LOOK).await;
    }
}
