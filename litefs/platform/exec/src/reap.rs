//! Reaping of orphans: as pid 1 of a container we inherit processes nobody else waits for.
//!
//! Children of our own have a thread that waits for them, which takes well under a second. So a
//! zombie that two looks in a row find belongs to nobody, and is reaped.

use litefs_base::ProcessStat;
use rustix::process::{Pid, WaitId, WaitIdOptions};
use std::collections::HashSet;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);

/// Starts a thread that reaps orphans, if this is the first process of its container.
pub fn reap_if_first_process() -> std::io::Result<()> {
    if rustix::process::getpid().is_init() {
        let thread = std::thread::Builder::new().name("reap".into());
        thread.spawn(reap_orphans)?;
    }
    Ok(())
}

fn reap_orphans() {
    let mut seen = HashSet::new();
    loop {
        seen = reap_seen_again(&seen);
        #[expect(clippy::disallowed_methods, reason = "periodic work")]
        std::thread::sleep(INTERVAL);
    }
}

/// Reaps the zombies that were there at the last look too; returns the others.
pub(super) fn reap_seen_again(seen: &HashSet<Pid>) -> HashSet<Pid> {
    let (again, new) = zombies().into_iter().partition(|pid| seen.contains(pid));
    let again: HashSet<Pid> = again;
    for pid in again {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
        match rustix::process::waitid(WaitId::Pid(pid), options) {
            Ok(_) => tracing::debug!(pid = pid.as_raw_pid(), "reaped an orphan"),
            Err(error) => tracing::debug!(pid = pid.as_raw_pid(), %error, "orphan is gone"),
        }
    }
    new
}

/// Our children that ended and were not waited for.
pub(super) fn zombies() -> HashSet<Pid> {
    our_processes(|is_zombie| is_zombie)
}

/// Our children that have not ended.
pub(super) fn children() -> HashSet<Pid> {
    our_processes(|is_zombie| !is_zombie)
}

fn our_processes(is_wanted: impl Fn(bool) -> bool) -> HashSet<Pid> {
    let Ok(entries) = std::fs::read_dir("/proc") else {
        return HashSet::new();
    };
    let pid = |entry: std::fs::DirEntry| entry.file_name().to_str()?.parse().ok();
    let is_ours = |it: ProcessStat| it.parent == std::process::id() && is_wanted(it.state == 'Z');
    entries
        .flatten()
        .filter_map(pid)
        .filter(|pid: &i32| ProcessStat::of(pid).is_some_and(is_ours))
        .filter_map(Pid::from_raw)
        .collect()
}
