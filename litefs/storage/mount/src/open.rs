//! Decides whether a program may open a file, and how the kernel serves it.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use litefs_fuse::{Errno, OpenAnswer, OpenRequest, Serve, Volume as _};
use litefs_sqlite_format::journal;

use super::names::Role;
use super::{
    LiteVolume, MARK_INDEX, MARK_JOURNAL, MARK_OWN, MARK_PLAIN, MARK_READER, copies, keeping,
    refuse, report,
};
use litefs_db::Db;

/// SQLite opens with O_NOFOLLOW, and never for writing alone (`unixOpen` in os_unix.c).
pub(super) fn is_sqlite(request: &OpenRequest<'_>) -> bool {
    request.flags & libc::O_NOFOLLOW != 0 && request.flags & libc::O_ACCMODE != libc::O_WRONLY
}

impl LiteVolume {
    pub(super) fn open_in_role(&self, request: &OpenRequest<'_>) -> Result<OpenAnswer, Errno> {
        self.refuse_broken(request.path)?;
        let own = self.is_own(request.caller);
        if self.begins_database(request)
            && let Some(answer) = self.open_empty(request.path)?
        {
            return Ok(answer);
        }
        if let Some(db) = self.damaged_at(request) {
            (db.damage().wait_until_mended()).map_err(|e| refuse(&db, "open", &e))?;
        }
        if let Some(db) = self.store.at(request.path).filter(|_| !own) {
            copies::complete_file(&db, request)?;
        }
        if self.is_primary_at(request.path) {
            let mark = match Role::of(request.path) {
                _ if own => MARK_OWN,
                Role::Main
                    if self
                        .owner(request.path)
                        .is_some_and(|db| db.status().is_closed_to_programs()) =>
                {
                    return Err(Errno::EIO);
                }
                Role::Journal(main) if request.writable => match self.owner(&main) {
                    Some(db) if db.programs().admit_journal_writer() => MARK_JOURNAL,
                    Some(_) => return Err(Errno::EACCES),
                    None => MARK_PLAIN,
                },
                Role::Shm(main) => match self.store.at(&main) {
                    Some(db) => {
                        if !db.programs().is_index_open() {
                            // From now on only frames are captured, so capture the state before
                            // them first.
                            report(
                                &db,
                                "compare what took its place",
                                db.primary().capture_replaced(),
                            );
                        }
                        db.programs().index_opened();
                        if db.primary().is_provisional() {
                            // SQLite uses the file, so the copy is finished.
                            self.watcher.look_at(&main);
                        }
                        MARK_INDEX
                    }
                    None => MARK_PLAIN,
                },
                _ => MARK_PLAIN,
            };
            let mut serve = self.open_on_primary(request, own);
            if request.writable && !own && keeping::needs_writes_of(self, request.path) {
                serve = Serve::Direct;
            }
            if let (MARK_JOURNAL, Role::Journal(main)) = (mark, Role::of(request.path))
                && let Some(db) = self.owner(&main)
            {
                let noted = db
                    .primary()
                    .journal_opened(serve == Serve::Direct, !request.create);
                if noted.is_err() {
                    // The marker may still say that litefs sees each commit.
                    serve = Serve::Direct;
                }
                report(&db, "note how its journal is served", noted);
            }
            return Ok(OpenAnswer { serve, mark });
        }
        if own {
            return Ok(OpenAnswer {
                serve: self.serve_in_any_role(request.path),
                mark: MARK_OWN,
            });
        }
        self.open_on_replica(request)
    }

    /// Returns the database that SQLite is opening, if it has damaged pages.
    pub(super) fn damaged_at(&self, request: &OpenRequest<'_>) -> Option<Arc<Db>> {
        let db = self.store.at(request.path)?;
        let is_damaged = is_sqlite(request) && !request.create && db.damaged_count() > 0;
        (is_damaged && !self.is_own(request.caller)).then_some(db)
    }

    fn open_on_primary(&self, request: &OpenRequest<'_>, own: bool) -> Serve {
        let changing = self.serve_for(request);
        if own {
            return changing;
        }
        if request.writable && matches!(Role::of(request.path), Role::Journal(_)) {
            // This includes a leftover journal: its new writer removes it to end the transaction.
            let survivors = &self.survivors;
            survivors.journal_used(request.path, request.caller.pid);
        }
        match Role::of(request.path) {
            Role::Wal(main) if request.writable => {
                self.watcher.wal_opened(&main, false);
                changing
            }
            Role::Main if request.writable => {
                if !is_sqlite(request)
                    && let Some(db) = self.owner(request.path)
                {
                    db.programs().expect_uncounted_writes();
                    db.files().wait_for_next_tick();
                }
                self.watcher.file_opened(request.path, false);
                changing
            }
            Role::Journal(main)
                if self.has_main(&main)
                    && (!request.create && self.journal_is_kept(request.path)
                        || request.writable && self.journal_waits(&main)) =>
            {
                // With PERSIST or `locking_mode=EXCLUSIVE`, a write of the header commits. litefs
                // must see that write.
                Serve::Direct
            }
            _ => changing,
        }
    }

    /// Serves a replicated file like any other, even if it has the name of a WAL or a journal. With
    /// the cache, the kernel keeps a file's time itself, and a direct write does not change it
    /// (`fuse_direct_write_iter` in fs/fuse/file.c). Other nodes would show another time.
    fn serve_for(&self, request: &OpenRequest<'_>) -> Serve {
        let is_ordinary =
            || !is_sqlite(request) && !self.is_own(request.caller) && self.watches(request.path);
        match self.serve_in_any_role(request.path) {
            Serve::Direct if is_ordinary() => Serve::Kernel,
            serve => serve,
        }
    }

    /// Chooses a way to serve a file that suits every role of this node. The choice cannot change
    /// while the file is open.
    pub(super) fn serve_in_any_role(&self, path: &Path) -> Serve {
        match Role::of(path) {
            Role::Wal(main) if self.may_be_borrowed(path) || self.may_wait_for_quorum(&main) => {
                Serve::Direct
            }
            Role::Wal(_) if self.node.mount.keeps_wals_uncached && !self.node.has_passthrough() => {
                Serve::Direct
            }
            Role::Shm(main) if self.has_main(&main) => Serve::SharedMemory,
            // litefs reads a journal in the hooks of that journal, when the kernel cannot write it
            // back. The cache would save no request either: SQLite syncs after a few writes.
            Role::Journal(_) if !self.node.has_passthrough() => Serve::Direct,
            _ => Serve::Kernel,
        }
    }

    /// Returns whether the commits of a database wait for a quorum whenever this node is the
    /// primary. A starting node assumes so until it knows otherwise (INV-QUORUM-3).
    fn may_wait_for_quorum(&self, main: &Path) -> bool {
        let name = main.to_str().and_then(|name| name.parse().ok());
        self.node.role.is_candidate
            && name.is_some_and(|name| {
                (self.node.hooks.commit_wait.get()).is_none_or(|wait| wait.may_wait(&name))
            })
    }

    /// Returns whether a journal was left by a finished transaction with its header zeroed.
    fn journal_is_kept(&self, path: &Path) -> bool {
        let mut head = [0; journal::JOURNAL_HEADER_LEN];
        File::open(self.node.dirs.files.join(path))
            .and_then(|f| f.read_exact_at(&mut head, 0))
            .is_ok_and(|()| journal::is_zeroed_header(&head))
    }

    /// Returns whether a replica's database has pages.
    fn may_be_read(&self, db: &Db, request: &OpenRequest<'_>) -> Result<bool, Errno> {
        if request.create {
            // Do not wait for `inner`. A create locks the directory, and the applying thread may
            // need that lock (INV-ROLE-2).
            return Ok(db.published().page_count > 0);
        }
        if request.writable && !self.node.keeps_writers() {
            return Ok(db.has_pages_now() != Some(false)); // refused in any case, without a wait
        }
        // If the first pages take too long, SQLite reports that it cannot open the database.
        db.has_pages().ok_or(Errno::EAGAIN)
    }

    fn open_on_replica(&self, request: &OpenRequest<'_>) -> Result<OpenAnswer, Errno> {
        let serve = self.serve_for(request);
        let answer = |mark| Ok(OpenAnswer { serve, mark });
        match Role::of(request.path) {
            Role::Main => match self.store.at(request.path) {
                Some(db) if self.may_be_read(&db, request)? => {
                    if request.writable && !self.node.keeps_writers() {
                        return Err(Errno::EROFS);
                    }
                    if request.create {
                        // This request holds the directory (INV-ROLE-2). The kernel tries again, and
                        // opens the file that it finds.
                        return Err(Errno::ESTALE);
                    }
                    report(
                        &db,
                        "remove an unused WAL",
                        db.replica().remove_unused_wal(),
                    );
                    db.replica()
                        .open_for_readers()
                        .map_err(|e| refuse(&db, "open for readers", &e))?;
                    answer(MARK_READER)
                }
                _ => answer(MARK_PLAIN),
            },
            Role::Wal(_) if self.node.keeps_writers() => answer(MARK_PLAIN),
            // With a read-only WAL, `PRAGMA wal_checkpoint` is an error (`sqlite3WalCheckpoint` in
            // wal.c). SQLite opens with O_NOFOLLOW, and litefs's lock keeps it from writing.
            Role::Wal(main)
                if request.flags & libc::O_NOFOLLOW != 0
                    && request.flags & libc::O_ACCMODE == libc::O_RDWR
                    && self
                        .store
                        .at(&main)
                        .is_some_and(|db| db.replica().serves_readers()) =>
            {
                answer(MARK_PLAIN)
            }
            Role::Journal(main) if self.node.keeps_writers() && self.has_main(&main) => {
                match request.writable {
                    // SQLite takes EACCES as temporary. After EROFS it would treat the database as
                    // always read-only.
                    true => Err(Errno::EACCES),
                    false => answer(MARK_PLAIN),
                }
            }
            Role::Wal(main) | Role::Journal(main) if request.writable && self.has_main(&main) => {
                Err(Errno::EROFS)
            }
            Role::Shm(main) => match self.store.at(&main) {
                Some(db) => {
                    db.programs().index_opened();
                    answer(MARK_INDEX)
                }
                None => answer(MARK_PLAIN),
            },
            _ => answer(MARK_PLAIN),
        }
    }

    /// Refuses the files of a database that failed to open at the start. Writes to it would not be
    /// captured, and would be lost.
    fn refuse_broken(&self, path: &Path) -> Result<(), Errno> {
        if !self.store.has_broken() {
            return Ok(());
        }
        let main = match Role::of(path) {
            Role::Main => path.to_owned(),
            Role::Wal(main) | Role::Shm(main) | Role::Journal(main) => main,
        };
        let Some(why) = main.to_str().and_then(|name| self.store.why_broken(name)) else {
            return Ok(());
        };
        tracing::error!(
            file = %path.display(), why,
            "refused to open: the database could not be read when this node started; see the \
             earlier log lines. A replica gets it from the primary; on the primary, restart the \
             node"
        );
        Err(Errno::EIO)
    }
}
