//! Tracks three epochs of a node: the highest that it has seen, the epoch of the primary that it
//! follows, and the newest that it has accepted.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::watch;

use litefs_protocol::epochs;
use litefs_store::Store;
use litefs_store::data_dir::DataDir;
use litefs_stream::SinkError;

/// The epochs of one node.
pub struct Epochs {
    store: Arc<Store>,
    data_dir: DataDir,
    /// The highest epoch seen. A thread holds the read lock while it applies data of an epoch, so
    /// nothing older arrives after a fence. Order: after a `Permit`, before `Lender::taking`
    /// and the locks of the databases.
    pub seen: RwLock<u64>,
    /// Epoch of the primary that is followed.
    pub followed: AtomicU64,
    accepted: AtomicU64,
    is_accepting: AtomicBool,
    /// Announces each accepted epoch.
    acceptance: watch::Sender<u64>,
}

impl Epochs {
    pub(super) fn read(store: Arc<Store>, data_dir: DataDir) -> Epochs {
        Epochs {
            seen: RwLock::new(data_dir.epoch()),
            followed: AtomicU64::new(0),
            accepted: AtomicU64::new(data_dir.accepted_epoch()),
            is_accepting: AtomicBool::new(false),
            acceptance: watch::Sender::new(0),
            store,
            data_dir,
        }
    }

    /// Returns the newest accepted epoch. This node's disk has all the data that the primary of
    /// that epoch had when the epoch began.
    pub fn accepted(&self) -> u64 {
        self.accepted.load(Ordering::Acquire)
    }

    /// Returns a channel that announces each epoch that this node accepts as a replica.
    pub(crate) fn watch_accepted(&self) -> watch::Receiver<u64> {
        self.acceptance.subscribe()
    }

    /// Records on disk that this node has accepted an epoch, unless it has seen a newer one.
    ///
    /// # Errors
    /// Disk.
    pub(crate) fn accept(&self, epoch: u64) -> anyhow::Result<bool> {
        self.store.sync_logs()?;
        // Keep this lock until the epoch is on disk. A fenced node has already reported the epoch
        // that it accepted, and the answer must stay true.
        let seen = self.seen.read();
        if !epochs::may_accept(epoch, *seen) {
            return Ok(false);
        }
        self.data_dir.set_accepted_epoch(epoch)?;
        self.accepted.fetch_max(epoch, Ordering::AcqRel);
        Ok(true)
    }

    /// Fails if this node has seen a newer epoch than `sent`. The node cannot be fenced while the
    /// caller holds the returned guard.
    pub(super) fn check(&self, sent: u64) -> Result<RwLockReadGuard<'_, u64>, SinkError> {
        let seen = self.seen.read();
        match epochs::may_take(sent, *seen) {
            true => Ok(seen),
            false => Err(SinkError::StaleEpoch { sent, seen: *seen }),
        }
    }

    /// Accepts an epoch in the background, so that the stream does not wait for the disk.
    pub(super) fn accept_soon(self: &Arc<Self>, epoch: u64) {
        let accepted = self.accepted();
        if accepted == epoch {
            // Before a restart, perhaps, and the primary has not heard of it.
            self.tell_accepted(epoch);
        }
        if accepted >= epoch || self.is_accepting.swap(true, Ordering::AcqRel) {
            return;
        }
        let this = self.clone();
        tokio::task::spawn_blocking(move || {
            match this.accept(epoch) {
                Ok(true) => this.tell_accepted(epoch),
                Ok(false) => {}
                Err(error) => {
                    let error = format!("{error:#}");
                    tracing::warn!(epoch, error, "cannot record that this node has caught up");
                }
            }
            this.is_accepting.store(false, Ordering::Release);
        });
    }

    fn tell_accepted(&self, epoch: u64) {
        self.acceptance
            .send_if_modified(|told| std::mem::replace(told, epoch) != epoch);
    }
}
