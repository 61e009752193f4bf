//! The view that one role has of the lock of a database.

use std::ops::DerefMut;
use std::time::Duration;

use parking_lot::MappedMutexGuard;

use super::Content;

/// Gives a role its own state `R`. It gives only the shared [`Content`] while the database is in
/// the other role.
pub(super) trait RoleLock<R>: Sync {
    fn lock(&self) -> Locked<'_, R>;

    fn try_lock(&self) -> Option<Locked<'_, R>>;

    fn try_lock_for(&self, patience: Duration) -> Option<Locked<'_, R>>;
}

/// Holds the lock of a database.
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

    /// Keeps the lock only if the database is in this role.
    pub(super) fn into_role(self) -> Option<MappedMutexGuard<'a, R>> {
        match self {
            Locked::InRole(state) => Some(state),
            Locked::InOtherRole(_) => None,
        }
    }
}
