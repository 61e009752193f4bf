//! Keeps a replica's database safe from programs that take no POSIX locks.
//!
//! litefs revokes writes by taking SQLite's locks (`revoke`). Programs with `nolock=1` or
//! `unix-dotfile` do not see those locks. Other measures apply to them:
//!
//! | the program | litefs |
//! |---|---|
//! | has a journal open | waits for the transaction, and lets no new journal be opened meanwhile |
//! | has read on a replica, and writes after a promotion | refuses its journal (`mount::lockless`) |
//! | writes through the daemon | refuses the write |
//! | writes by passthrough, and syncs | refuses the sync, so that the commit fails |
//! | writes by passthrough, and does not sync | keeps a copy, and fetches the pages again |
//!
//! INV-FENCE-2: a database file that a program wrote on a replica is compared before litefs
//! overwrites it or opens it for writes.

use std::fs::File;
use std::sync::atomic::Ordering;
use std::time::Duration;

use litefs_ltx::{Pgno, page_checksum};

use super::readers::Readers;
use super::rollback_mode::Cause;
use super::seal::Seal;
use super::wal_writer::ReplicaWal;
use crate::{DbError, Marker, ReadOnly, Replica};

/// A session thread waits this long for a database whose lock holder may need the mount.
const LOCK_PATIENCE: Duration = Duration::from_secs(1);

impl Replica<'_> {
    /// Returns whether a program has written this replica's database file.
    #[must_use]
    pub fn was_written_by_program(&self) -> bool {
        self.state
            .try_lock_for(LOCK_PATIENCE)
            .is_none_or(|mut locked| {
                locked.content().is_damaged()
                    || locked
                        .role()
                        .is_some_and(|inner| !inner.readers.is_sealed())
            })
    }

    /// Compares all pages if a program has written this replica's database file. If pages differ,
    /// the node keeps a copy of the file and asks its primary for them.
    ///
    /// # Errors
    /// The disk fails.
    pub fn check_for_foreign_writes(&self) -> Result<(), DbError> {
        let Some(mut inner) = self.state.lock().into_role() else {
            return Ok(());
        };
        if inner.readers.is_sealed() {
            return Ok(());
        }
        self.switch_to_wal(&mut inner, Cause::ForeignWrite)?;
        let mut readers = std::mem::take(&mut inner.readers);
        let compared = match &mut readers {
            Readers::Wal(wal) => self.compare_unsealed(&mut inner, wal),
            _ => Ok(()),
        };
        inner.readers = readers;
        compared
    }

    fn compare_unsealed(&self, inner: &mut ReadOnly, wal: &mut ReplicaWal) -> Result<(), DbError> {
        let found = File::open(&self.paths.main).and_then(|main| Seal::of(&main));
        let found = found.map_err(DbError::io("read", &self.paths.main))?;
        let lock_pgno = inner.page_size.map(|size| size.lock_pgno());
        let all = (1..=inner.page_count).filter_map(Pgno::new);
        let all = all.filter(|pgno| Some(*pgno) != lock_pgno).collect();
        let mut actual = inner.checksums.clone();
        wal.read_seen(self.paths, &all, |pgno, page| {
            actual.set(pgno, page_checksum(pgno, page));
        })?;
        let differs = actual.total() != inner.checksums.total();
        if differs || found.header != wal.seal().header {
            tracing::error!(
                db = %self.name,
                "a program without POSIX locks wrote this database on a replica: its changes are \
                 kept in a copy and undone here; run such a program on the primary only"
            );
            self.reader_state
                .has_lockless_writer
                .store(true, Ordering::Release);
            self.files.keep_copy_of_files()?;
        }
        if differs {
            self.files.mark(Marker::Healing)?; // the next start compares all pages
            inner.checksums = actual;
            self.node.role.has_new_damage.store(true, Ordering::Release);
        }
        wal.reseal(self.paths, found)
    }
}
