//! The opens that have begun, and that no count of handles includes yet.

use std::sync::Arc;

use parking_lot::Mutex;

/// Their inodes. `None` is a create, whose inode is not known yet. Order: before `Node::open`.
#[derive(Debug, Default)]
pub(crate) struct Openings(Mutex<Vec<Option<u64>>>);

/// One open, until this is dropped.
#[derive(Debug)]
pub(crate) struct Opening(Arc<Openings>, Option<u64>);

impl Openings {
    pub(crate) fn begin(self: &Arc<Self>, ino: Option<u64>) -> Opening {
        self.0.lock().push(ino);
        Opening(self.clone(), ino)
    }

    /// Calls `look` with the opens that are under way. No other open begins meanwhile.
    pub(crate) fn hold<T>(&self, look: impl FnOnce(&[Option<u64>]) -> T) -> T {
        look(&self.0.lock())
    }
}

impl Drop for Opening {
    fn drop(&mut self) {
        let mut all = self.0.0.lock();
        if let Some(index) = all.iter().position(|ino| *ino == self.1) {
            all.swap_remove(index);
        }
    }
}
