//! Tells the write guard of a deploy what programs are about to do (`litefs_store::write_guard`).

use std::path::Path;

use litefs_fuse::{
    Caller, Change, Errno, LockKind, LockRange, LockRequest, Op, OpenRequest, Volume as _,
};
use litefs_sqlite_format::header::{DB_HEADER_LEN, DbHeader};

use super::names::Role;
use super::{LiteVolume, WRITE, open};
use litefs_db::Db;
use litefs_store::write_guard::WriteIntent;

/// SQLite's lock for a writer in a rollback mode (`litefs_sqlite_format::locks`).
const RESERVED: LockRange = LockRange {
    start: 0x4000_0001,
    end: 0x4000_0001,
};

/// The requests of the mount, as wishes.
pub(super) struct Intents<'a>(pub(super) &'a LiteVolume);

/// A replica may give readers a WAL in a rollback mode too, which ends with its role.
fn is_in_wal_mode(db: &Db) -> bool {
    let bytes = db.files().header_bytes().ok().flatten().unwrap_or_default();
    let head = bytes.first_chunk::<DB_HEADER_LEN>();
    head.and_then(|head| DbHeader::parse(head))
        .is_some_and(|it| it.is_wal())
}

impl Intents<'_> {
    /// Returns whether [`admit`](Self::admit) may block. Without a deploy, `intent` is not called.
    pub(super) fn may_wait(&self, intent: impl FnOnce(&Self) -> Option<WriteIntent>) -> bool {
        let write_guard = self.0.store.write_guard.read().clone();
        write_guard.is_some_and(|it| intent(self).is_some_and(|intent| it.minds(intent)))
    }

    pub(super) fn admit(
        &self,
        intent: impl FnOnce(&Self) -> Option<WriteIntent>,
    ) -> Result<(), Errno> {
        let write_guard = self.0.store.write_guard.read().clone();
        match write_guard.is_none_or(|it| intent(self).is_none_or(|intent| it.admit(intent))) {
            true => Ok(()),
            false => Err(Errno::EIO),
        }
    }

    /// The SQL helper of the files and the probe of `litefs dev` are litefs's own, too.
    fn is_own(&self, path: &Path, caller: Caller) -> bool {
        let write_guard = self.0.store.write_guard.read().clone();
        self.0.is_own(caller)
            || path.starts_with(litefs_base::FILES_DIR)
            || write_guard.is_some_and(|it| it.ignores(Role::of(path).main(path)))
    }

    pub(super) fn of_lock(&self, path: &Path, request: &LockRequest) -> Option<WriteIntent> {
        let role = Role::of(path);
        let db = self.0.store.at(role.main(path))?;
        let takes = |range| request.kind == LockKind::Exclusive && request.range.overlaps(range);
        match role {
            _ if request.pid == std::process::id() || self.is_own(path, request.caller) => None,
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
            Role::Main if volume.has_pages(path) => {
                (!open::is_sqlite(request)).then_some(WriteIntent::Write)
            }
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
