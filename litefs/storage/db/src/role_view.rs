//! The one published value of the node's role. `cluster::role` owns the role, and all others read
//! it here.

use std::sync::OnceLock;

use crossbeam_utils::atomic::AtomicCell;
use litefs_protocol::role::RoleState;

/// The state of the role, and the way back to its owner.
#[derive(Default)]
pub struct RoleView {
    /// A sequence lock: a reader writes nothing, and waits only for a store that is under way.
    state: AtomicCell<RoleState>,
    on_doubt: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl RoleView {
    pub(crate) fn get(&self) -> RoleState {
        self.state.load()
    }

    /// Publishes a state. Only the owner calls it, and the start of a node before there is one.
    pub fn publish(&self, state: RoleState) {
        self.state.store(state);
    }

    /// Sets the owner's call for [`RoleView::report_doubt`].
    pub fn on_doubt(&self, call: impl Fn() + Send + Sync + 'static) {
        let _ = self.on_doubt.set(Box::new(call));
    }

    /// Tells the owner that a database has a commit in doubt. The caller may hold any lock.
    pub fn report_doubt(&self) {
        self.on_doubt.get().inspect(|call| call());
    }
}
