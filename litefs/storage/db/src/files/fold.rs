//! Copies the committed frames of a WAL into the database file, while no program uses them.

use crate::{Content, DbError, DbFiles, View, steps};

impl DbFiles {
    /// Copies the WAL into the file, and removes the WAL and the wal-index. No program may have the
    /// database open.
    pub(crate) fn fold_wal_into_file(
        &self,
        inner: &Content,
        is_header_damaged: bool,
    ) -> Result<(), DbError> {
        self.fold_into_file(inner, is_header_damaged)?;
        self.remove_wal(steps::FOLD_REMOVE)
    }

    /// Copies the WAL into the file. No program may be in a transaction.
    pub(crate) fn fold_into_file(
        &self,
        inner: &Content,
        is_header_damaged: bool,
    ) -> Result<(), DbError> {
        let page_size = (inner.page_size).filter(|_| is_header_damaged);
        if let Some(view) = View::open_as(&self.paths, true, page_size)? {
            let io = || DbError::io("write", &self.paths.main);
            let main = self.open_to_overwrite(inner)?;
            let mut page = vec![0; view.page_size.len()];
            for pgno in view.wal_pages().filter(|p| p.get() <= view.page_count) {
                view.page(pgno, &mut page).map_err(io())?;
                main.write_page(steps::FOLD_PAGE, view.page_size, pgno, &page)?;
            }
            if view.wal_end.is_some() {
                main.resize(steps::FOLD_CUT, view.page_size.len_of(view.page_count))?;
            }
            main.sync(steps::FILES_SYNC)?;
        }
        Ok(())
    }
}
