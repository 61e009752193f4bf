//! Finishes the installation of a snapshot that a crash has interrupted (INV-INSTALL-1).

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use litefs_ltx::Pgno;
use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use crate::replica::install::Delta;
use crate::{Content, DbError, Marker, Recovery, steps};

impl Recovery<'_> {
    /// Finishes an interrupted installation, before any page of the database is read.
    pub(super) fn finish_installing(&self, inner: &Content) -> Result<(), DbError> {
        let Some((target, delta)) = self.replica.installing() else {
            return Ok(());
        };
        let copy = self.files.copy_path();
        // The installation must finish only if the log was already reset.
        if target == self.log.end_pos().to_string() && copy.exists() {
            if let Some(delta) = delta {
                let is_whole = self.put_over(inner, &copy, &delta)?;
                if is_whole {
                    tracing::info!(db = %self.name, pos = %target, "finished installing an interrupted delta snapshot");
                    self.files.unmark(Marker::Installing)?;
                    let _ = self.node.disk.remove_file(steps::COPY_WRITTEN, &copy);
                }
                return Ok(());
            }
            self.files.remove_wal(steps::FOLD_REMOVE)?;
            let main = &self.paths.main;
            if main.exists() && !crate::files::overwrite::is_blank(main) {
                self.files.open_to_overwrite(inner)?;
            }
            crate::files::owner::as_in_its_place(&copy, main)
                .map_err(DbError::io("change the owner of", &copy))?;
            self.node
                .disk
                .rename(steps::REPLACE_AGAIN, &copy, main)
                .map_err(DbError::io("rename", main))?;
            tracing::info!(db = %self.name, pos = %target, "finished installing an interrupted snapshot");
        }
        self.files.unmark(Marker::Installing)
    }

    /// Writes a delta snapshot into the file, which may have a part of it already. No program has
    /// the database open. Returns `false` and changes no page if the disk has no room.
    fn put_over(&self, inner: &Content, copy: &Path, delta: &Delta) -> Result<bool, DbError> {
        // Older frames must not overlay the new pages.
        self.files
            .fold_wal_into_file(inner, self.damage.is_page_damaged(Pgno::ONE))?;
        let copy_file = File::open(copy).map_err(DbError::io("open", copy))?;
        let main = &self.paths.main;
        let io = || DbError::io("write", main);
        let file = self.files.open_to_overwrite(inner)?;
        let size = delta.page_size;
        let len = size.len_of(delta.page_count);
        if file.metadata().map_err(io())?.len() < len
            && let Err(error) = rustix::fs::fallocate(&*file, FallocateFlags::empty(), 0, len)
            && error != Errno::OPNOTSUPP
        {
            tracing::error!(db = %self.name, path = %main.display(), %error, "there is no room for the pages that the primary sent; the database is as it was");
            return Ok(false);
        }
        let mut page = vec![0; size.len()];
        for pgno in delta.pages() {
            copy_file
                .read_exact_at(&mut page, size.offset(pgno))
                .map_err(DbError::io("read", copy))?;
            file.write_page(steps::COPY_WRITE, size, pgno, &page)?;
        }
        file.resize(steps::COPY_WRITE, len)?;
        file.sync(steps::COPY_WRITE)?;
        Ok(true)
    }
}
