//! Keeps the backing files and the kernel's writeback cache in step (INV-CACHE-2).
//!
//! | who writes | the other side | by |
//! |---|---|---|
//! | programs | litefs reads what they see | [`litefs_fuse::Current`] |
//! | programs, then litefs | the backing files catch up first | [`DbFiles::write_back`] |
//! | litefs | programs read the new bytes and length | [`NodeContext::show`] |
//!
//! With passthrough both sides use the backing files, and only the attributes need a message.

use std::io;
use std::path::Path;

use crate::{DbError, DbFiles, NodeContext};
use litefs_base::files::with_suffix;

impl DbFiles {
    /// Brings the backing files of the database and its WAL up to date. It does not sync.
    pub(crate) fn write_back(&self) -> Result<(), DbError> {
        let written = self.each_cached(|inv, file| inv.write_back(file));
        written.map_err(DbError::io("write back", &self.paths.main))
    }

    /// Makes the backing files the ones that count. Programs have to ask before they write again.
    pub(crate) fn take_over(&self) {
        let _ = self.each_cached(|inv, file| {
            inv.take_over(file);
            Ok(())
        });
    }

    /// Calls `call` for the WAL and then for the database file, as far as the kernel knows them.
    fn each_cached(
        &self,
        call: impl Fn(&litefs_fuse::Invalidator, &litefs_fuse::KnownFile) -> io::Result<()>,
    ) -> io::Result<()> {
        let Some(inv) = self
            .node
            .invalidator()
            .filter(|_| !self.node.has_passthrough())
        else {
            return Ok(());
        };
        let names = ["-wal", ""].map(|suffix| with_suffix(&self.paths.relative, suffix));
        let mut files = names.iter().filter_map(|name| inv.file(name));
        files.try_for_each(|file| call(&inv, &file))
    }
}

impl NodeContext {
    /// Shows programs a backing file that litefs has written.
    pub(crate) fn show(&self, relative: &Path) -> io::Result<()> {
        self.invalidator().map_or(Ok(()), |inv| inv.data(relative))
    }

    /// Like [`show`](Self::show), and faster, if only the bytes from `offset` on have changed.
    pub(crate) fn show_from(&self, relative: &Path, offset: u64) -> io::Result<()> {
        (self.invalidator()).map_or(Ok(()), |inv| inv.data_from(relative, offset))
    }
}
