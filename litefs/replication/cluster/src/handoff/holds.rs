//! The commands that keep the primary's role on this node.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Counts the commands that need the primary's role on this node: `litefs run -promote`, and the
/// setup commands of `exec`.
#[derive(Debug, Default, Clone)]
pub(crate) struct Holds(Arc<AtomicUsize>);

/// Keeps the role on this node, once it has it, until this is dropped. A failover and a stop of the
/// node still end the role.
#[derive(Debug)]
pub(crate) struct Hold(Holds);

impl Holds {
    pub(crate) fn take(&self) -> Hold {
        self.0.fetch_add(1, Ordering::AcqRel);
        Hold(self.clone())
    }

    pub(crate) fn any(&self) -> bool {
        self.0.load(Ordering::Acquire) > 0
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::AcqRel);
    }
}
