//! The lock of a database, and the two states that it guards.
//!
//! ```text
//!            ──── WriteAccess::become_read_only ───▶
//! Writable                                            ReadOnly
//!            ◀─── WriteAccess::become_writable ─────
//! ```
//!
//! These combinations with the role of the node occur:
//!
//! | the database | on the primary | on a replica |
//! |---|---|---|
//! | `Writable` | the usual case | borrowed, or a program has not ended its transaction yet |
//! | `ReadOnly` | lent, being handed over, or its last commit is hidden | the usual case |
//!
//! Only the [`Content`] carries over from one state to the other. When writes are revoked, a commit
//! in doubt becomes the hidden commit in `ReadOnly`.
//!
//! Three other pieces of state can persist across these transitions, so they are separate enums:
//! `status::Loan`, `status::CutOff`, and `files::content::Lifecycle`.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use litefs_ltx::Pos;
use parking_lot::{Mutex, MutexGuard};

use super::primary::forwarded::ForwardedCommit;
use super::primary::pending::PendingCommit;
use super::replica::wal_writer::ReplicaWal;
use super::role_lock::{Locked, RoleLock};
use super::{Content, DbError, ReadOnly, Status, Writable};

/// The lock of a database. Code that handles both writable and read-only databases uses it
/// directly. `Primary` and `Replica` get restricted access through `RoleLock`.
#[derive(Debug)]
pub(super) struct State {
    inner: Mutex<Inner>,
    status: Arc<Status>,
}

/// Says which side writes the files.
#[derive(Debug)]
pub(super) enum Inner {
    /// Programs write, and litefs captures their commits.
    Writable(Box<Writable>),
    /// litefs writes, and programs read.
    ReadOnly(Box<ReadOnly>),
}

impl State {
    pub(super) fn new(inner: Inner, status: Arc<Status>) -> State {
        State {
            inner: Mutex::new(inner),
            status,
        }
    }

    /// Takes the lock, and flags the database as needing periodic maintenance (see `Attention`).
    pub(super) fn lock(&self) -> MutexGuard<'_, Inner> {
        let inner = self.inner.lock();
        self.status.stir();
        inner
    }

    /// Takes the lock without flagging the database for periodic maintenance.
    pub(super) fn lock_quietly(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    pub(super) fn try_lock(&self) -> Option<MutexGuard<'_, Inner>> {
        self.inner.try_lock()
    }
}

/// One of the two states of a database: `Writable` or `ReadOnly`.
pub(super) trait RoleState: Sized {
    fn of(inner: &mut Inner) -> Option<&mut Self>;

    fn view(inner: MutexGuard<'_, Inner>) -> Locked<'_, Self> {
        match MutexGuard::try_map(inner, Self::of) {
            Ok(state) => Locked::InRole(state),
            Err(inner) => Locked::InOtherRole(MutexGuard::map(inner, |inner| &mut **inner)),
        }
    }
}

impl RoleState for Writable {
    fn of(inner: &mut Inner) -> Option<&mut Writable> {
        inner.writable().ok()
    }
}

impl RoleState for ReadOnly {
    fn of(inner: &mut Inner) -> Option<&mut ReadOnly> {
        inner.read_only()
    }
}

impl<R: RoleState> RoleLock<R> for State {
    fn lock(&self) -> Locked<'_, R> {
        R::view(State::lock(self))
    }

    fn try_lock(&self) -> Option<Locked<'_, R>> {
        self.inner.try_lock().map(R::view)
    }

    fn try_lock_for(&self, patience: Duration) -> Option<Locked<'_, R>> {
        self.inner.try_lock_for(patience).map(R::view)
    }
}

impl Deref for Inner {
    type Target = Content;

    fn deref(&self) -> &Content {
        match self {
            Inner::Writable(state) => state,
            Inner::ReadOnly(state) => state,
        }
    }
}

impl DerefMut for Inner {
    fn deref_mut(&mut self) -> &mut Content {
        match self {
            Inner::Writable(state) => state,
            Inner::ReadOnly(state) => state,
        }
    }
}

impl Inner {
    /// Returns the writable state, or an error if writes are revoked. Another thread may have
    /// revoked writes just before the caller took the lock.
    pub(super) fn writable(&mut self) -> Result<&mut Writable, DbError> {
        match self {
            Inner::Writable(state) => Ok(state),
            Inner::ReadOnly(_) => Err(DbError::WritesRevoked),
        }
    }

    pub(super) fn read_only(&mut self) -> Option<&mut ReadOnly> {
        match self {
            Inner::ReadOnly(state) => Some(state),
            Inner::Writable(_) => None,
        }
    }

    pub(super) fn as_writable(&self) -> Option<&Writable> {
        match self {
            Inner::Writable(state) => Some(state),
            Inner::ReadOnly(_) => None,
        }
    }

    pub(super) fn as_read_only(&self) -> Option<&ReadOnly> {
        match self {
            Inner::ReadOnly(state) => Some(state),
            Inner::Writable(_) => None,
        }
    }

    pub(super) fn in_doubt(&self) -> Option<Pos> {
        self.as_writable()?.in_doubt()
    }

    pub(super) fn pending(&self) -> Option<PendingCommit> {
        self.as_writable()?.pending()
    }

    pub(super) fn forwarded(&self) -> Option<&ForwardedCommit> {
        self.as_writable()?.forwarded.as_ref()
    }

    pub(super) fn hidden_pos(&self) -> Option<Pos> {
        self.as_read_only()?.hidden_pos()
    }

    pub(super) fn replica_wal(&mut self) -> Option<&mut ReplicaWal> {
        self.read_only()?.replica_wal()
    }

    pub(super) fn has_readers(&self) -> bool {
        self.as_read_only().is_some_and(ReadOnly::has_readers)
    }
}
