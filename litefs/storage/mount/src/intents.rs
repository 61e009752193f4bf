//! Tells `litefs_store::admission` what programs are about to do.

use std::path::Path;

use litefs_fuse::{
    Caller, Change, Errno, LockKind, LockRange, LockRequest, Op, OpenRequest, Volume as _,
};
use litefs_sqlite_format::wal::WAL_FRAME_HEADER_LEN;

use super::names::Role;
use super::{LiteVolume, WRITE, open, told_locks};
use litefs_store::admission::{Intent, hears_commits, is_in_wal_mode};

/// SQLite's lock for a writer in a rollback mode (`litefs_sqlite_format::locks`).
const RESERVED: LockRange = LockRange {
    start: 0x4000_0001,
    end: 0x4000_0001,
};

/// SQLite's locks for readers, in a wal-index.
pub(super) const READ_MARKS: LockRange = LockRange {
    start: 123,
    end: 127,
};

/// The requests of the mount, as intents.
pub(super) struct Intents<'a>(pub(super) &'a LiteVolume);

/// Returns whether a write to a WAL may be the header of a commit frame. SQLite writes each header
/// apart from its page (`walWriteOneFrame` in wal.c).
fn may_commit(data: &[u8]) -> bool {
    !data.len().is_power_of_two() && (data.len() != WAL_FRAME_HEADER_LEN || data[4..8] != [0; 4])
}

impl Intents<'_> {
    /// Returns the intent, if the admission is to hear of a request. `intent` is called only while
    /// the admission watches.
    fn minded(
        &self,
        caller: Caller,
        intent: impl FnOnce(&Self) -> Option<Intent>,
    ) -> Option<Intent> {
        let admission = Some(&self.0.store.admission).filter(|port| port.is_watching())?;
        let intent = intent(self).filter(|intent| admission.minds(*intent))?;
        // An import writes through the mount.
        let is_daemon = Path::new(&format!("/proc/self/task/{}", caller.pid)).exists();
        (!is_daemon).then_some(intent)
    }

    /// Returns whether [`admit`](Self::admit) may block.
    pub(super) fn may_wait(
        &self,
        caller: Caller,
        intent: impl FnOnce(&Self) -> Option<Intent>,
    ) -> bool {
        self.minded(caller, intent).is_some()
    }

    pub(super) fn admit(
        &self,
        caller: Caller,
        intent: impl FnOnce(&Self) -> Option<Intent>,
    ) -> Result<(), Errno> {
        match self.minded(caller, intent) {
            Some(intent) if !self.0.store.admission.admit(intent, Some(caller.pid)) => {
                // SQLite then opens the database for reading (`unixOpen` in os_unix.c).
                let is_read_only = matches!(intent, Intent::Open | Intent::File);
                Err(if is_read_only {
                    Errno::EROFS
                } else {
                    Errno::EIO
                })
            }
            _ => Ok(()),
        }
    }

    /// The SQL helper of the files and the probe of `litefs dev` are litefs's own, too.
    pub(super) fn is_own(&self, path: &Path, caller: Caller) -> bool {
        self.0.is_own(caller)
            || path.starts_with(litefs_base::FILES_DIR)
            || self.0.store.admission.ignores(Role::of(path).main(path))
    }

    /// A transaction reads before it takes the write lock (`sqlite3WalBeginWriteTransaction` in
    /// wal.c). Without a read lock, SQLite only rebuilds the wal-index or makes a checkpoint. On a
    /// replica that too needs the role.
    fn cannot_commit(&self, shm: &Path, request: &LockRequest) -> bool {
        if let Some(descriptor) = request.told_on {
            return self.0.node.is_primary() && !told_locks::has_read_mark(request, descriptor);
        }
        let invalidator = self.0.node.mount.invalidator.lock().clone();
        let readers = invalidator.map(|mount| mount.lock_holders(shm, READ_MARKS));
        self.0.node.is_primary()
            && readers.is_some_and(|all| all.iter().all(|holder| holder.owner != request.owner))
    }

    pub(super) fn of_lock(&self, path: &Path, request: &LockRequest) -> Option<Intent> {
        let role = Role::of(path);
        let db = self.0.store.at(role.main(path))?;
        let takes = |range| request.kind == LockKind::Exclusive && request.range.overlaps(range);
        match role {
            _ if request.pid == std::process::id() || self.is_own(path, request.caller) => None,
            Role::Shm(_) if takes(WRITE) && self.cannot_commit(path, request) => None,
            Role::Shm(_) if takes(WRITE) && is_in_wal_mode(&db) => Some(Intent::Lock),
            Role::Shm(_) if takes(WRITE) => Some(Intent::Write),
            Role::Main if takes(RESERVED) => Some(Intent::Write),
            _ => None,
        }
    }

    pub(super) fn hears_wal_commits(&self) -> bool {
        self.0.node.mount.guards_wals.get().is_some() && self.0.store.admission.is_watching()
    }

    pub(super) fn of_open(&self, request: &OpenRequest<'_>) -> Option<Intent> {
        let (volume, path) = (self.0, request.path);
        match Role::of(path) {
            _ if !request.writable && !request.create || self.is_own(path, request.caller) => None,
            Role::Journal(main) if volume.has_main(&main) => Some(Intent::Write),
            _ if volume.begins_database(request) => Some(Intent::Write),
            Role::Main if volume.has_pages(path) => match open::is_sqlite(request) {
                true => (volume.store.at(path))
                    .filter(|db| !hears_commits(&volume.node, db))
                    .map(|_| Intent::Open),
                false => Some(Intent::Write),
            },
            _ => volume.watches(path).then_some(Intent::File),
        }
    }

    pub(super) fn of_op(&self, op: &Op<'_>, caller: Caller) -> Option<Intent> {
        let of_path = |path: &Path| match Role::of(path) {
            _ if self.is_own(path, caller) => None,
            _ if self.0.watches(path) => Some(Intent::File),
            Role::Journal(main) => self.0.has_main(&main).then_some(Intent::Write),
            _ if !self.0.store.below(path).is_empty() => Some(Intent::Write),
            // A reader makes and removes these.
            Role::Wal(_) | Role::Shm(_) => None,
            Role::Main => (!matches!(op, Op::Truncate { .. })).then_some(Intent::Name),
        };
        match op {
            Op::Create { path } | Op::Unlink { path } | Op::Truncate { path, .. } => of_path(path),
            Op::Rename { from, to, .. } | Op::Link { from, to } => {
                let both = [of_path(to), of_path(from)].into_iter().flatten();
                both.min_by_key(|intent| *intent == Intent::Name)
            }
            Op::Write { path, data, .. } if self.hears_wal_commits() && may_commit(data) => {
                let is_wal = self.0.owner_by(path, "-wal").is_some();
                (is_wal && !self.is_own(path, caller)).then_some(Intent::Write)
            }
            Op::Write { .. } | Op::Fsync { .. } => None,
        }
    }

    pub(super) fn of_change(&self, change: &Change<'_>) -> Option<Intent> {
        match self.0.files.as_ref()?.is_concerned(change) {
            true => Some(Intent::File),
            false => matches!(change, Change::Make(_)).then_some(Intent::Name),
        }
    }
}
