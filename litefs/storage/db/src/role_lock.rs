//! Restricts what `Primary` and `Replica` can access through the database's lock.

use std::ops::DerefMut;
use std::time::Duration;

use parking_lot::MappedMutexGuard;

use super::Content;

/// The database's lock, restricted to the state `R` (`Writable` or `ReadOnly`). If the database is
/// in the other state, the guard exposes only the [`Content`] that both states share.
pub(super) trait RoleLock<R>: Sync {
    fn lock(&self) -> Locked<'_, R>;

    fn try_lock(&self) -> Option<Locked<'_, R>>;

    fn try_lock_for(&self, patience: Duration) -> Option<Locked<'_, R>>;
}

/// A guard for the database's lock.
pub(super) enum Locked<'a, R> {
    InRole(MappedMutexGuard<'a, R>),
    InOtherRole(MappedMutexGuard<'a, Content>),
}

impl<'a, R: DerefMut<Target = Content>> Locked<'a, R> {
    pub(super) fn content(&mut self) -> &mut Content {
        match self {
            Locked::InRole(state) => state,
            Locked::InOtherRole(content) => content,
        }
    }

    pub(super) fn role(&mut self) -> Option<&mut R> {
        match self {
            Locked::InRole(state) => Some(state),
            Locked::InOtherRole(_) => None,
        }
    }

    /// Returns the guard if the database is in state `R`. Otherwise releases the lock and returns
    /// `None`.
    pub(super) fn into_role(self) -> Option<MappedMutexGuard<'a, R>> {
        match self {
            Locked::InRole(state) => Some(state),
            Locked::InOtherRole(_) => None,
        }
    }
}
