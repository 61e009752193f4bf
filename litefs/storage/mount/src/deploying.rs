//! Tells the doorman of a deploy what programs are about to do (`litefs_store::doorman`).

use std::path::Path;

use litefs_fuse::{
    Caller, Change, Errno, LockKind, LockRange, LockRequest, Op, OpenRequest, Volume as _,
};
use litefs_sqlite_format::header::{DB_HEADER_LEN, DbHeader};

use super::names::Role;
use super::{LiteVolume, WRITE, open};
use litefs_db::Db;
use litefs_store::doorman::Wish;

/// SQLite's lock for a writer in a rollback mode (`litefs_sqlite_format::locks`).
const RESERVED: LockRange = LockRange {
    start: 0x4000_0001,
    end: 0x4000_0001,
};

/// The requests of the mount, as wishes.
pub(super) struct Wishes<'a>(pub(super) &'a LiteVolume);

/// A replica may give readers a WAL in a rollback mode too, which ends with its role.
fn is_in_wal_mode(db: &Db) -> bool {
    let bytes = db.files().header_bytes().ok().flatten().unwrap_or_default();
    let head = bytes.first_chunk::<DB_HEADER_LEN>();
    head.and_then(|head| DbHeader::parse(head))
        .is_some_and(|it| it.is_wal())
}

impl Wishes<'_> {
    /// Returns whether [`admit`](Self::admit) may block. Without a deploy, `wish` is not called.
    pub(super) fn may_wait(&self, wish: impl FnOnce(&Self) -> Option<Wish>) -> bool {
        let doorman = self.0.store.doorman.read().clone();
        doorman.is_some_and(|it| wish(self).is_some_and(|wish| it.minds(wish)))
    }

    pub(super) fn admit(&self, wish: impl FnOnce(&Self) -> Option<Wish>) -> Result<(), Errno> {
        let doorman = self.0.store.doorman.read().clone();
        match doorman.is_none_or(|it| wish(self).is_none_or(|wish| it.admit(wish))) {
            true => Ok(()),
            false => Err(Errno::EIO),
        }
    }

    /// The scribe of the files and the probe of `litefs dev` are litefs's own, too.
    fn is_own(&self, path: &Path, caller: Caller) -> bool {
        let doorman = self.0.store.doorman.read().clone();
        self.0.is_own(caller)
            || path.starts_with(litefs_base::FILES_DIR)
            || doorman.is_some_and(|it| it.ignores(Role::of(path).main(path)))
    }

    pub(super) fn of_lock(&self, path: &Path, request: &LockRequest) -> Option<Wish> {
        let role = Role::of(path);
        let db = self.0.store.at(role.main(path))?;
        let takes = |range| request.kind == LockKind::Exclusive && request.range.overlaps(range);
        match role {
            _ if request.pid == std::process::id() || self.is_own(path, request.caller) => None,
            Role::Shm(_) if takes(WRITE) && is_in_wal_mode(&db) => Some(Wish::Lock),
            Role::Shm(_) if takes(WRITE) => Some(Wish::Write),
            Role::Main if takes(RESERVED) => Some(Wish::Write),
            _ => Some(Wish::Read),
        }
    }

    pub(super) fn of_open(&self, request: &OpenRequest<'_>) -> Option<Wish> {
        let (volume, path) = (self.0, request.path);
        match Role::of(path) {
            _ if !request.writable && !request.create || self.is_own(path, request.caller) => None,
            Role::Journal(main) if volume.has_main(&main) => Some(Wish::Write),
            _ if volume.begins_database(request) => Some(Wish::Write),
            Role::Main if volume.has_pages(path) => {
                (!open::is_sqlite(request)).then_some(Wish::Write)
            }
            _ => volume.watches(path).then_some(Wish::File),
        }
    }

    pub(super) fn of_op(&self, op: &Op<'_>, caller: Caller) -> Option<Wish> {
        let of_path = |path: &Path| match Role::of(path) {
            _ if self.is_own(path, caller) => None,
            _ if self.0.watches(path) => Some(Wish::File),
            Role::Journal(main) => self.0.has_main(&main).then_some(Wish::Write),
            _ => (!self.0.store.below(path).is_empty()).then_some(Wish::Write),
        };
        match op {
            Op::Create { path } | Op::Unlink { path } | Op::Truncate { path, .. } => of_path(path),
            Op::Rename { from, to, .. } | Op::Link { from, to } => {
                of_path(to).or_else(|| of_path(from))
            }
            Op::Write { .. } | Op::Fsync { .. } => None,
        }
    }

    pub(super) fn of_change(&self, change: &Change<'_>) -> Option<Wish> {
        self.0
            .files
            .as_ref()?
            .is_concerned(change)
            .then_some(Wish::File)
    }
}
