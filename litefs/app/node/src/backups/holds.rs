//! Keeps the records that the backup lacks in the logs of a replica that may become the primary.
//!
//! So a handoff during an outage of the store loses no state. The replica notes its positions, and
//! asks the primary later how long the backup's oldest missing commit has waited. If that commit is
//! newer than the note, the backup has all noted positions. An idle replica asks nothing.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};

use super::destination::Destination;
use crate::ask;
use litefs_api::status::Detail;
use litefs_cluster::peers::Peers;
use litefs_db::NodeContext;
use litefs_store::Store;

/// The bounds of the time between two questions, which is a quarter of `data.retention`.
const SHORTEST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// Moves the holds as the backup advances. `primary` is the primary's address. Never ends.
pub(super) async fn follow(
    node: &NodeContext,
    store: &Arc<Store>,
    peers: Peers,
    destination: &Arc<Destination>,
    primary: &watch::Receiver<Option<String>>,
) {
    let pause = (node.log_options.retention_age / 4).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
    let mut changes = node.hub.subscribe();
    let mut changed = HashSet::<_>::from_iter(store.all().iter().map(|db| db.name().clone()));
    let (mut noted, mut noted_at) = (Vec::new(), Instant::now());
    let mut epoch = 0;
    let mut remembering = None::<JoinHandle<()>>;
    // The directory may be a share that hangs, so nothing waits for this.
    let mut remember_directory = || {
        if remembering.as_ref().is_none_or(JoinHandle::is_finished) {
            let destination = destination.clone();
            remembering = Some(spawn_blocking(move || destination.remember_directory()));
        }
    };
    loop {
        remember_directory();
        let news = match changed.is_empty() && noted.is_empty() {
            true => changes.recv().await,
            false => changes.recv().now_or_never().flatten(),
        };
        remember_directory();
        changed.extend(news.into_iter().flatten());
        changed.retain(|name| destination.takes(name));
        let dbs = Vec::from_iter(changed.iter().filter_map(|name| store.get(name.as_str())));
        (dbs.iter().filter(|db| !db.history().is_held_for_backup()))
            .for_each(|db| db.history().hold_all_for_backup());
        if noted.is_empty() {
            noted.extend(dbs.iter().map(|db| (Arc::downgrade(db), db.pos().txid)));
            noted_at = Instant::now();
            changed.clear();
        }
        drop(dbs);
        #[expect(clippy::disallowed_methods, reason = "periodic work")]
        tokio::time::sleep(pause).await;
        let (url, age) = (primary.borrow().clone(), noted_at.elapsed());
        let Some(url) = url.filter(|_| !noted.is_empty()) else {
            continue;
        };
        let Some((primary_epoch, lag)) = lag(&peers, &url).await else {
            continue;
        };
        if std::mem::replace(&mut epoch, primary_epoch) != primary_epoch {
            // A primary counts the wait of older commits from its own start.
            noted_at = Instant::now();
        } else if lag < age {
            for (db, txid) in noted.drain(..) {
                (db.upgrade()).inspect(|db| db.history().hold_for_backup(Some(txid)));
            }
        }
    }
}

/// Returns the primary's epoch, and how long the oldest commit that its backup lacks has waited.
async fn lag(peers: &Peers, url: &str) -> Option<(u64, Duration)> {
    let status = ask::status(peers, url, Detail::Nodes).await.ok()?;
    let health = status.backup.map(|it| it.health).unwrap_or_default();
    let lag = Duration::from_millis(health.behind_ms);
    (status.is_primary && !health.is_starting).then_some((status.epoch, lag))
}
