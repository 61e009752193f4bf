//! Barriers: programs that look a name up wait while the daemon changes a file.
//!
//! While a barrier exists, the kernel caches neither its name nor the attributes of its file. So
//! each lookup reaches the daemon, and `fstat` fails at once if the daemon dies during the change.

use std::ffi::{OsStr, OsString};
use std::sync::Arc;

use parking_lot::RwLock;

/// The barriers of a mount. A leaf lock.
#[derive(Debug, Default)]
pub(crate) struct Barriers(RwLock<Vec<Arc<BarrierState>>>);

#[derive(Debug)]
pub(crate) struct BarrierState {
    parent_ino: u64,
    name: OsString,
    file_ino: u64,
    /// Exclusive while the barrier is closed.
    passage: RwLock<()>,
}

/// An open barrier at a name. Dropping it removes the barrier.
#[derive(Debug)]
pub struct Barrier {
    barriers: Arc<Barriers>,
    state: Arc<BarrierState>,
}

impl Barriers {
    pub(crate) fn add(self: &Arc<Self>, parent_ino: u64, name: &OsStr, file_ino: u64) -> Barrier {
        let state = Arc::new(BarrierState {
            parent_ino,
            name: name.to_owned(),
            file_ino,
            passage: RwLock::default(),
        });
        self.0.write().push(state.clone());
        Barrier {
            barriers: self.clone(),
            state,
        }
    }

    pub(crate) fn at(&self, parent_ino: u64, name: &OsStr) -> Option<Arc<BarrierState>> {
        let is_at =
            |barrier: &&Arc<BarrierState>| barrier.parent_ino == parent_ino && barrier.name == name;
        self.0.read().iter().find(is_at).cloned()
    }

    pub(crate) fn is_changing(&self, ino: u64) -> bool {
        self.0.read().iter().any(|barrier| barrier.file_ino == ino)
    }
}

impl BarrierState {
    /// Waits until the barrier is open.
    pub(crate) fn pass(&self) {
        drop(self.passage.read());
    }
}

impl Barrier {
    /// Runs `change` with the barrier closed.
    ///
    /// A waiting lookup holds its directory (`lookup_slow` in fs/namei.c). So `change` must not
    /// create, remove or invalidate names.
    pub fn closed<T>(&self, change: impl FnOnce() -> T) -> T {
        let _closed = self.state.passage.write();
        change()
    }
}

impl Drop for Barrier {
    fn drop(&mut self) {
        self.barriers
            .0
            .write()
            .retain(|barrier| !Arc::ptr_eq(barrier, &self.state));
    }
}
