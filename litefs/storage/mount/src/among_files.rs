//! Makes a database of a replicated file when SQLite opens it for writing (INV-FILES-5).
//!
//! The open waits for that on a replica. The database replaces the file there, and a connection to
//! the file gets SQLITE_BUSY from then on (`db::replica::apply`).

use std::path::Path;
use std::time::{Duration, Instant};

use litefs_fuse::{Errno, OpenRequest};

use super::LiteVolume;
use super::names::Role;
use super::open::is_sqlite;
use litefs_base::DbName;

/// How long an open waits. After a failure, SQLite tries once more, for reading only.
const PATIENCE: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(5);
const RETRY: Duration = Duration::from_millis(100);

impl LiteVolume {
    /// Returns whether SQLite is opening a replicated file that contains a database.
    pub(super) fn ends_file(&self, request: &OpenRequest<'_>) -> bool {
        let (path, Some(files)) = (request.path, &self.files) else {
            return false;
        };
        // `cp` and `rsync` open a file just as a connection does that only reads.
        is_sqlite(request)
            && request.writable
            && !request.create
            && matches!(Role::of(path), Role::Main)
            && !self.has_pages(path)
            && !self.is_own(request.caller)
            && files.could_be_database(path)
    }

    /// Returns whether a replicated file has other contents than a database, and so no companions.
    pub(super) fn is_plain_file(&self, path: &Path) -> bool {
        self.store.at(path).is_none()
            && (self.files.as_ref()).is_some_and(|it| it.has_other_contents(path))
    }

    /// Lets such an open go on, once the file is a database.
    pub(super) fn end_file(&self, path: &Path) -> Result<(), Errno> {
        let Some(name) = path.to_str().and_then(|it| it.parse::<DbName>().ok()) else {
            return Ok(());
        };
        let (until, mut is_asked) = (Instant::now() + PATIENCE, false);
        let mut why = "the node is starting".to_owned();
        while Instant::now() < until {
            if self.node.takes_writes() {
                self.watcher.adopt_for_sqlite(&self.store, path);
                return Ok(());
            }
            if self.has_pages(path) {
                // The kernel looks the name up again, and opens what it finds.
                return Err(Errno::ESTALE);
            }
            if let Some(loans) = self.store.loans.get().filter(|_| !is_asked) {
                match loans.adopt(&name) {
                    Ok(true) => (is_asked, why) = (true, "it is on its way".to_owned()),
                    // A program here has not closed it yet, or it is being removed.
                    Ok(false) => return Ok(()),
                    Err(error) => why = error,
                }
            }
            #[expect(clippy::disallowed_methods, reason = "polls a node")]
            std::thread::sleep(if is_asked { POLL } else { RETRY });
        }
        tracing::error!(
            db = %name, why,
            "refused to open: SQLite uses this file for the first time, and the primary must send \
             it as a database; try again"
        );
        Err(Errno::EAGAIN)
    }

    /// Asks for the database that a reader on a replica cannot use as a file, because it needs a
    /// WAL. The next connection then works. The request holds the directory, so it cannot wait.
    pub(super) fn ask_for_database(&self, companion: &Path) {
        if let (Role::Wal(main), Some(files)) = (Role::of(companion), &self.files)
            && !self.has_pages(&main)
            && files.could_be_database(&main)
            && let Some(name) = main.to_str().and_then(|it| it.parse().ok())
            && let Some(loans) = self.store.loans.get().cloned()
        {
            let _ = std::thread::Builder::new().spawn(move || loans.adopt(&name));
        }
    }

    /// Registers the names that a rename gives to databases among the files, so that they stay
    /// databases.
    pub(super) fn keep_databases(&self, from: &Path, to: &Path) -> Result<(), Errno> {
        let moved = self.files.iter().flat_map(|_| self.store.below(from));
        for db in moved.filter(|db| db.published().page_count > 0) {
            // With an empty rest, `join` would add a slash.
            let rest = db.paths().relative.strip_prefix(from).into_iter().flatten();
            let path: std::path::PathBuf = to.iter().chain(rest).collect();
            if let Some(name) = path.to_str().and_then(|it| it.parse().ok())
                && self.node.is_among_files(&path)
            {
                (self.store.get_or_create(&name))
                    .map_err(|error| super::refuse(&db, "rename", &error))?;
            }
        }
        Ok(())
    }
}
