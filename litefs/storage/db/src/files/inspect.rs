//! Questions about the files of a database as they are now. Nothing here writes.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};

use litefs_fuse::{Current, CurrentMetadata};
use litefs_ltx::Pgno;
use litefs_sqlite_format::header::{DB_HEADER_LEN, DbHeader};
use litefs_sqlite_format::journal;
use litefs_sqlite_format::wal::WAL_HEADER_LEN;

use crate::error::open_if_found;
use crate::{DbError, DbFiles, Stamp, View};
use litefs_base::files::{current_len, read_full, read_padded, with_suffix};

/// What the rollback journal holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JournalState {
    None,
    /// Left by a finished transaction in PERSIST mode, and not written since.
    Zeroed(Stamp),
    Hot,
}

impl DbFiles {
    /// Returns whether the lock of `unix-dotfile` exists. Some WebAssembly builds use it too.
    #[must_use]
    pub fn is_dotfile_locked(&self) -> bool {
        with_suffix(&self.paths.main, ".lock").is_dir()
    }

    /// Returns the stamp of the database file, if it exists.
    pub(crate) fn stamp(&self) -> Option<Stamp> {
        Stamp::at(&self.paths.main)
    }

    /// Returns whether SQLite sees a WAL. It ignores an empty one (`unixAccess` in os_unix.c).
    #[must_use]
    pub fn has_wal_bytes(&self) -> bool {
        current_len(&self.paths.wal) > 0
    }

    /// Returns whether the file has the last version of each page of the WAL. With
    /// `SQLITE_FCNTL_PERSIST_WAL`, a WAL outlasts its last checkpoint and the WAL mode.
    ///
    /// # Errors
    /// The disk fails.
    pub fn is_checkpointed(&self) -> Result<bool, DbError> {
        if current_len(&self.paths.wal) <= WAL_HEADER_LEN as u64 {
            return Ok(true);
        }
        let Some(view) = View::open(&self.paths, true)? else {
            return Ok(false);
        };
        let [mut last, mut in_file] = [(); 2].map(|()| vec![0; view.page_size.len()]);
        for pgno in view.wal_pages().filter(|it| it.get() <= view.page_count) {
            (view.page(pgno, &mut last))
                .and_then(|()| view.page_in_file(pgno, &mut in_file))
                .map_err(DbError::io("read", &self.paths.main))?;
            if pgno == Pgno::ONE {
                // Leaving the WAL mode changes these in the file alone: the versions, and the
                // change counter with its copy ("The Database Header" in SQLite's file format).
                for field in [18..20, 24..28, 92..100] {
                    last[field.clone()].copy_from_slice(&in_file[field]);
                }
            }
            if last != in_file {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether the file's header names a rollback mode.
    #[must_use]
    pub fn is_in_rollback_mode(&self) -> bool {
        let main = Current::open(&self.paths.main).ok();
        (main.and_then(|main| read_header(&main))).is_some_and(|header| !header.is_wal())
    }

    /// Returns how many handles the mount has on the file with this suffix, including litefs's own.
    pub(crate) fn handle_count(&self, suffix: &str) -> u32 {
        let invalidator = self.node.invalidator();
        invalidator.map_or(0, |inv| {
            inv.handle_count(&with_suffix(&self.paths.relative, suffix))
        })
    }

    /// Returns whether a database in a rollback mode has a WAL. Only litefs creates one, on a
    /// replica (`replica::rollback_mode`).
    ///
    /// A connection that sees the WAL creates no journal. So a transaction with a journal has read
    /// the file alone, and would undo the commits in the WAL.
    pub(crate) fn is_behind_wal(&self) -> Result<bool, DbError> {
        let has_wal = self.has_wal_bytes();
        let main =
            Current::open(&self.paths.main).map_err(DbError::io("open", &self.paths.main))?;
        Ok(has_wal && !is_wal_mode(&main))
    }

    /// Returns whether programs read and write through a WAL.
    ///
    /// The header alone does not decide. A replica may have given a WAL to a database in a rollback
    /// mode. Programs use that WAL until the last one closes the database.
    pub(crate) fn is_read_through_wal(&self, main: &File) -> bool {
        CurrentMetadata::at(&self.paths.wal).is_ok_and(|m| m.len > 0 || is_wal_mode(main))
    }

    /// Returns whether a transaction may be half in the file, which a journal would undo.
    pub(crate) fn has_hot_journal(&self) -> Result<bool, DbError> {
        Ok(self.journal_state()? == JournalState::Hot)
    }

    pub(crate) fn journal_state(&self) -> Result<JournalState, DbError> {
        let Some(journal) = open_if_found(&self.paths.journal, File::open)? else {
            return Ok(JournalState::None);
        };
        let mut head = [0; 28];
        let n =
            read_full(&journal, &mut head, 0).map_err(DbError::io("read", &self.paths.journal))?;
        if journal::is_hot_header(&head[..n]) {
            return Ok(JournalState::Hot);
        }
        if n < head.len() || !journal::is_zeroed_header(&head) {
            // Begun and not yet synced: the database has not been written.
            return Ok(JournalState::None);
        }
        let stamp =
            Stamp::of_descriptor(&journal).map_err(DbError::io("stat", &self.paths.journal))?;
        Ok(JournalState::Zeroed(stamp))
    }

    /// Returns whether a transaction has begun a rollback journal, and has not ended it.
    #[must_use]
    pub fn has_begun_journal(&self) -> bool {
        let mut head = [0; journal::JOURNAL_HEADER_LEN];
        File::open(&self.paths.journal)
            .and_then(|file| file.read_exact_at(&mut head, 0))
            .is_ok_and(|()| !journal::is_zeroed_header(&head))
    }

    pub(crate) fn main_ino(&self) -> Option<u64> {
        std::fs::metadata(&self.paths.main).ok().map(|m| m.ino())
    }

    /// Returns whether a program has the current journal open.
    pub(crate) fn is_journal_open(&self) -> bool {
        self.handle_count("-journal") > 0
    }

    /// Returns whether a program has the database file open with `O_WRONLY`.
    pub(crate) fn is_being_copied(&self) -> bool {
        let invalidator = self.node.invalidator();
        invalidator.is_some_and(|inv| inv.write_only_count(&self.paths.relative) > 0)
    }

    /// Returns whether a program other than SQLite can write the file or the WAL. It may use a call
    /// that causes no inotify event on the backing file, such as `sendfile`.
    pub(crate) fn has_other_writer(&self) -> bool {
        self.node.invalidator().is_some_and(|inv| {
            let paths = ["", "-wal"].map(|suffix| with_suffix(&self.paths.relative, suffix));
            (paths.iter()).any(|it| inv.following_writer_count(it) + inv.write_only_count(it) > 0)
        })
    }

    /// Returns whether the file is there and empty.
    pub(crate) fn is_empty_file(&self) -> bool {
        litefs_base::files::is_empty_file(&self.paths.main)
    }

    /// Returns whether the database file is in the state that its journal saved.
    pub(crate) fn is_rolled_back(&self) -> Result<bool, DbError> {
        let (Ok(journal), Ok(main)) = (
            File::open(&self.paths.journal),
            Current::open(&self.paths.main),
        ) else {
            return Ok(true);
        };
        let Ok(plan) = journal::playback(&journal) else {
            return Ok(true); // nothing was written under its protection
        };
        let io = || DbError::io("read", &self.paths.main);
        let len = plan.page_size.len_of(plan.page_count);
        if main.metadata().map_err(io())?.len() > len {
            return Ok(false);
        }
        let mut pages = [vec![0; plan.page_size.len()], vec![0; plan.page_size.len()]];
        for (pgno, offset) in plan.pages {
            let [old, now] = &mut pages;
            read_full(&journal, old, offset).map_err(DbError::io("read", &self.paths.journal))?;
            read_padded(&main, now, plan.page_size.offset(pgno)).map_err(io())?;
            if old != now {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(crate) fn copy_path(&self) -> std::path::PathBuf {
        self.paths.meta.join("copy.db")
    }

    /// Returns whether the database has a WAL. Every write then goes through it.
    #[must_use]
    pub fn has_wal(&self) -> bool {
        self.paths.wal.exists()
    }
}

/// Reads the header of a database file, if it has one.
pub fn read_header(main: &File) -> Option<DbHeader> {
    let mut head = [0; DB_HEADER_LEN];
    main.read_exact_at(&mut head, 0).ok()?;
    DbHeader::parse(&head)
}

/// Returns whether a file has a header whose two copies of the change counter agree. SQLite writes
/// them together (`pager_write_changecounter` in pager.c).
pub(crate) fn has_sound_header(path: &std::path::Path) -> bool {
    let header = Current::open(path).ok().and_then(|main| read_header(&main));
    header.is_some_and(|header| header.page_count_in_header.is_some())
}

/// Returns whether the file itself says that it is in WAL mode.
pub(crate) fn is_wal_mode(main: &File) -> bool {
    read_header(main).is_some_and(|header| header.is_wal())
}
