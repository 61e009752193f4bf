//! Gates: programs that look a name up wait while the daemon changes a file.
//!
//! While a gate exists, the kernel caches neither its name nor the attributes of its file. So each
//! lookup reaches the daemon, and `fstat` fails at once if the daemon dies during the change.

use std::ffi::{OsStr, OsString};
use std::sync::Arc;

use parking_lot::RwLock;

/// The gates of a mount. A leaf lock.
#[derive(Debug, Default)]
pub(crate) struct Gates(RwLock<Vec<Arc<GateState>>>);

#[derive(Debug)]
pub(crate) struct GateState {
    parent_ino: u64,
    name: OsString,
    file_ino: u64,
    /// Exclusive while the gate is closed.
    passage: RwLock<()>,
}

/// An open gate at a name. Dropping it removes the gate.
#[derive(Debug)]
pub struct Gate {
    gates: Arc<Gates>,
    state: Arc<GateState>,
}

impl Gates {
    pub(crate) fn add(self: &Arc<Self>, parent_ino: u64, name: &OsStr, file_ino: u64) -> Gate {
        let state = Arc::new(GateState {
            parent_ino,
            name: name.to_owned(),
            file_ino,
            passage: RwLock::default(),
        });
        self.0.write().push(state.clone());
        Gate {
            gates: self.clone(),
            state,
        }
    }

    pub(crate) fn at(&self, parent_ino: u64, name: &OsStr) -> Option<Arc<GateState>> {
        let is_at = |gate: &&Arc<GateState>| gate.parent_ino == parent_ino && gate.name == name;
        self.0.read().iter().find(is_at).cloned()
    }

    pub(crate) fn is_changing(&self, ino: u64) -> bool {
        self.0.read().iter().any(|gate| gate.file_ino == ino)
    }
}

impl GateState {
    /// Waits until the gate is open.
    pub(crate) fn pass(&self) {
        drop(self.passage.read());
    }
}

impl Gate {
    /// Runs `change` with the gate closed.
    ///
    /// A waiting lookup holds its directory (`lookup_slow` in fs/namei.c). So `change` must not
    /// create, remove or invalidate names.
    pub fn closed<T>(&self, change: impl FnOnce() -> T) -> T {
        let _closed = self.state.passage.write();
        change()
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.gates
            .0
            .write()
            .retain(|gate| !Arc::ptr_eq(gate, &self.state));
    }
}
