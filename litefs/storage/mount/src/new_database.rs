//! Handles SQLite's first open of a database: the empty file (`db::replica::empty_file`), and
//! a new wal-index.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use litefs_fuse::Current;
use litefs_fuse::{Errno, OpenAnswer, OpenRequest};
use litefs_sqlite_format::header::{self, DB_HEADER_LEN, DbHeader};
use litefs_sqlite_format::wal::{ByteOrder, WalChecksum, WalHeader, WalSalts};
use litefs_sqlite_format::wal_index::{self, WalIndexHeader};

use super::names::Role;
use super::{LiteVolume, MARK_READER, refuse};
use litefs_base::chain;
use litefs_base::files::{current_len, is_empty_file};

impl LiteVolume {
    /// Returns whether SQLite is opening a missing or empty file as a new database. Few other
    /// programs use the same flags and also lock the whole file.
    pub(super) fn begins_database(&self, request: &OpenRequest<'_>) -> bool {
        let path = request.path;
        let is_sqlite = request.flags & libc::O_ACCMODE == libc::O_RDWR
            && request.flags & (libc::O_NOFOLLOW | libc::O_EXCL) == libc::O_NOFOLLOW
            && matches!(Role::of(path), Role::Main);
        is_sqlite
            && self.node.keeps_writers()
            && !self.is_own(request.caller)
            && (self.store.at(path)).is_none_or(|db| db.published().page_count == 0)
            && match std::fs::symlink_metadata(self.node.dirs.files.join(path)) {
                Ok(_) => {
                    is_empty_file(&self.node.dirs.files.join(path))
                        && !self.store.is_hard_linked(path)
                }
                Err(_) => request.create,
            }
    }

    /// Lets SQLite open an empty file. The store registers the database now, so that a change of
    /// the role includes it.
    pub(super) fn open_empty(&self, path: &Path) -> Result<Option<OpenAnswer>, Errno> {
        let Some(name) = path.to_str().and_then(|name| name.parse().ok()) else {
            return Ok(None);
        };
        let db = self.store.get_or_create(&name).map_err(|error| {
            tracing::error!(db = %name, error = chain(&error), "cannot keep a log for the database, so it is not made");
            Errno::from_i32(error.errno())
        })?;
        // A file that stays empty is a lock file, or a database that no program writes.
        if self.node.takes_writes() && db.age_ms() < 1000 {
            #[expect(clippy::disallowed_methods, reason = "limits the rate")]
            std::thread::sleep(self.first_opens.book(path, Instant::now()));
            if db.published().page_count > 0 {
                return Ok(None);
            }
        }
        let opened = db.replica().open_empty().and_then(|()| {
            // A promotion in the meantime may have missed this database.
            match self.node.takes_writes() {
                true => db.write_access().grant_writes(),
                false => Ok(()),
            }
        });
        opened.map_err(|e| refuse(&db, "open an empty file", &e))?;
        self.watcher.file_opened(path, false);
        Ok(Some(OpenAnswer {
            serve: self.serve_in_any_role(path),
            mark: MARK_READER,
        }))
    }

    /// Answers the truncation of a fresh wal-index with a ready one, where the WAL is empty.
    ///
    /// SQLite's own empty wal-index has no page count. Each read transaction would then ask the
    /// daemon for the file's size. A wal-index with a page count is valid too: a TRUNCATE
    /// checkpoint leaves one. The program holds DMS exclusively, so no other program reads the
    /// file.
    pub(super) fn write_fresh_index(&self, path: &Path, main: &Path) -> std::io::Result<bool> {
        let files = &self.node.dirs.files;
        let wal = litefs_base::files::with_suffix(main, "-wal");
        if current_len(&files.join(wal)) > 0 {
            return Ok(false);
        }
        let main = Current::open(&files.join(main))?;
        let mut head = [0; DB_HEADER_LEN];
        main.read_exact_at(&mut head, 0)?;
        let Some(db) = DbHeader::parse(&head).filter(DbHeader::is_wal) else {
            return Ok(false);
        };
        let len = main.metadata()?.len();
        if len % u64::from(db.page_size.get()) != 0 {
            return Ok(false);
        }
        let n_page =
            u32::try_from(len / u64::from(db.page_size.get())).map_err(std::io::Error::other)?;
        if n_page != header::page_count(&db, len) && db.page_count_in_header.is_some() {
            return Ok(false);
        }
        let wal = WalHeader {
            order: ByteOrder::NATIVE,
            page_size: db.page_size,
            checkpoint_seq: 0,
            salts: WalSalts(0, 0),
        };
        let shm = std::fs::OpenOptions::new()
            .write(true)
            .open(files.join(path))?;
        if !self.node.has_passthrough() && shm.metadata()?.len() > 0 {
            // A dead program left this file. Its length would not change, so the kernel would keep
            // the cached pages.
            return Ok(false);
        }
        shm.set_len(0)?;
        let index = WalIndexHeader {
            // SQLite uses zeros too. They tell `sqlite3_snapshot_get` that there is no WAL yet.
            frame_checksum: WalChecksum(0, 0),
            ..WalIndexHeader::of_empty(&wal, n_page)
        };
        shm.write_all_at(&wal_index::fresh_block(&index), 0)?;
        Ok(true)
    }
}
