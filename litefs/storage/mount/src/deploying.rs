//! Tells the write guard of a deploy what programs are about to do (`litefs_store::write_guard`).

use std::path::Path;
use std::sync::Arc;

use litefs_fuse::{
    Caller, Change, Errno, LockKind, LockRange, LockRequest, Op, OpenRequest, Volume as _,
};
use litefs_sqlite_format::header::{DB_HEADER_LEN, DbHeader};

use super::names::Role;
use super::{LiteVolume, WRITE, open};
use litefs_db::Db;
use litefs_store::write_guard::{WriteGuard, WriteIntent};

/// SQLite's lock for a writer in a rollback mode (`litefs_sqlite_format::locks`).
const RESERVED: LockRange = LockRange {
    start: 0x4000_0001,
    end: 0x4000_0001,
};

/// SQLite's locks for readers, in a wal-index.
const READ_MARKS: LockRange = LockRange {
    start: 123,
    end: 127,
};

/// The requests of the mount, as wishes.
pub(super) struct Intents<'a>(pub(super) &'a LiteVolume);

/// A replica may give readers a WAL in a rollback mode too, which ends with its role.
pub(super) fn is_in_wal_mode(db: &Db) -> bool {
    let bytes = db.files().header_bytes().ok().flatten().unwrap_or_default();
    let head = bytes.first_chunk::<DB_HEADER_LEN>();
    head.and_then(|head| DbHeader::parse(head))
        .is_some_and(|it| it.is_wal())
}

impl Intents<'_> {
    /// Returns the guard and the intent, if the guard is to hear of a request. Without a deploy,
    /// `intent` is not called.
    fn guarded(
        &self,
        caller: Caller,
        intent: impl FnOnce(&Self) -> Option<WriteIntent>,
    ) -> Option<(Arc<dyn WriteGuard>, WriteIntent)> {
        let write_guard = self.0.store.write_guard.read().clone()?;
        let intent = intent(self).filter(|intent| write_guard.minds(*intent))?;
        // An import or an undo writes through the mount.
        let is_daemon = Path::new(&format!("/proc/self/task/{}", caller.pid)).exists();
        (!is_daemon).then_some((write_guard, intent))
    }

    /// Returns whether [`admit`](Self::admit) may block.
    pub(super) fn may_wait(
        &self,
        caller: Caller,
        intent: impl FnOnce(&Self) -> Option<WriteIntent>,
    ) -> bool {
        self.guarded(caller, intent).is_some()
    }

    pub(super) fn admit(
        &self,
        caller: Caller,
        intent: impl FnOnce(&Self) -> Option<WriteIntent>,
    ) -> Result<(), Errno> {
        match self.guarded(caller, intent) {
            Some((write_guard, intent)) if !write_guard.admit(intent, Some(caller.pid)) => {
                // SQLite then opens the database for reading (`unixOpen` in os_unix.c).
                let is_read_only = matches!(intent, WriteIntent::Open | WriteIntent::File);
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
    fn is_own(&self, path: &Path, caller: Caller) -> bool {
        let write_guard = self.0.store.write_guard.read().clone();
        self.0.is_own(caller)
            || path.starts_with(litefs_base::FILES_DIR)
            || write_guard.is_some_and(|it| it.ignores(Role::of(path).main(path)))
    }

    /// A transaction reads before it takes the write lock (`sqlite3WalBeginWriteTransaction` in
    /// wal.c). Without a read lock, SQLite only rebuilds the wal-index or makes a checkpoint. On a
    /// replica that too needs the role.
    fn cannot_commit(&self, shm: &Path, request: &LockRequest) -> bool {
        let invalidator = self.0.node.mount.invalidator.lock().clone();
        let readers = invalidator.map(|mount| mount.lock_holders(shm, READ_MARKS));
        self.0.node.is_primary()
            && readers.is_some_and(|all| all.iter().all(|holder| holder.owner != request.owner))
    }

    pub(super) fn of_lock(&self, path: &Path, request: &LockRequest) -> Option<WriteIntent> {
        let role = Role::of(path);
        let db = self.0.store.at(role.main(path))?;
        let takes = |range| request.kind == LockKind::Exclusive && request.range.overlaps(range);
        match role {
            _ if request.pid == std::process::id() || self.is_own(path, request.caller) => None,
            Role::Shm(_) if takes(WRITE) && self.cannot_commit(path, request) => None,
            Role::Shm(_) if takes(WRITE) && is_in_wal_mode(&db) => Some(WriteIntent::Lock),
            Role::Shm(_) if takes(WRITE) => Some(WriteIntent::Write),
            Role::Main if takes(RESERVED) => Some(WriteIntent::Write),
            _ => Some(WriteIntent::Read),
        }
    }

    pub(super) fn of_open(&self, request: &OpenRequest<'_>) -> Option<WriteIntent> {
        let (volume, path) = (self.0, request.path);
        match Role::of(path) {
            _ if !request.writable && !request.create || self.is_own(path, request.caller) => None,
            Role::Journal(main) if volume.has_main(&main) => Some(WriteIntent::Write),
            _ if volume.begins_database(request) => Some(WriteIntent::Write),
            Role::Main if volume.has_pages(path) => match open::is_sqlite(request) {
                true => Some(WriteIntent::Open),
                false => Some(WriteIntent::Write),
            },
            _ => volume.watches(path).then_some(WriteIntent::File),
        }
    }

    pub(super) fn of_op(&self, op: &Op<'_>, caller: Caller) -> Option<WriteIntent> {
        let of_path = |path: &Path| match Role::of(path) {
            _ if self.is_own(path, caller) => None,
            _ if self.0.watches(path) => Some(WriteIntent::File),
            Role::Journal(main) => self.0.has_main(&main).then_some(WriteIntent::Write),
            _ => (!self.0.store.below(path).is_empty()).then_some(WriteIntent::Write),
        };
        match op {
            Op::Create { path } | Op::Unlink { path } | Op::Truncate { path, .. } => of_path(path),
            Op::Rename { from, to, .. } | Op::Link { from, to } => {
                of_path(to).or_else(|| of_path(from))
            }
            Op::Write { .. } | Op::Fsync { .. } => None,
        }
    }

    pub(super) fn of_change(&self, change: &Change<'_>) -> Option<WriteIntent> {
        self.0
            .files
            .as_ref()?
            .is_concerned(change)
            .then_some(WriteIntent::File)
    }
}
