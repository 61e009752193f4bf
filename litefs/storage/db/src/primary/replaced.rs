//! Tracks whether the database file is still the one that was captured ([`FileState`]).
//!
//! INV-FILE-3: a file counts as replaced until a comparison that follows the replacement. An
//! earlier one sees the old file, and the pages of the new one would then look like damage.

use std::sync::atomic::Ordering;

use crate::files::content::FileState;
use crate::{DbError, Marker, Primary, Writable};

impl Primary<'_> {
    /// Notes that a program's request is about to replace or empty the files. The note stays
    /// at least until each such request has called [`end_replacing`](Primary::end_replacing).
    ///
    /// # Errors
    /// The disk fails. The program's request must then be refused, and has nothing to end.
    pub fn begin_replacing(&self) -> Result<(), DbError> {
        self.programs.replacing_count.fetch_add(1, Ordering::AcqRel);
        self.mark_replaced().inspect_err(|_| self.end_replacing())
    }

    /// Learns that a request which began to replace the files has succeeded or failed.
    pub fn end_replacing(&self) {
        // A comparison that holds this lock may have opened the old file.
        let _locked = self.lock_if_writable();
        self.programs.replacing_count.fetch_sub(1, Ordering::AcqRel);
    }

    /// Notes durably that the database file is being replaced or emptied. The log does not describe
    /// the file until all pages are compared.
    fn mark_replaced(&self) -> Result<(), DbError> {
        let Some(mut inner) = self.lock_if_writable() else {
            return Ok(());
        };
        if inner.page_count == 0 || inner.file.is_replaced() {
            return Ok(());
        }
        let state = inner.file.replaced();
        self.set_file_state(&mut inner, state)
    }

    /// Notes, durably, that the file may not be whole yet: a start compares it.
    pub(super) fn mark_provisional(&self, inner: &mut Writable) -> Result<(), DbError> {
        self.set_file_state(inner, inner.file.provisional())
    }

    /// Changes what is known about the file, and creates or removes its marker.
    pub(crate) fn set_file_state(
        &self,
        inner: &mut Writable,
        state: FileState,
    ) -> Result<(), DbError> {
        match (inner.file, state) {
            (FileState::Captured, FileState::Captured) => {}
            (FileState::Captured, _) => self.files.mark(Marker::Replaced)?,
            (_, FileState::Captured) => self.files.unmark_unsynced(Marker::Replaced)?,
            _ => {}
        }
        inner.file = state;
        Ok(())
    }

    /// Trusts a provisional file. A program uses it, and all its pages have been compared since.
    pub(super) fn forget_provisional(&self, inner: &mut Writable) -> Result<(), DbError> {
        if inner.file.is_provisional() {
            inner.file = FileState::Replaced;
        }
        self.forget_replaced(inner)
    }

    pub(crate) fn forget_replaced(&self, inner: &mut Writable) -> Result<(), DbError> {
        if self.programs.replacing_count.load(Ordering::Acquire) > 0 && inner.page_count > 0 {
            // This comparison may have captured the first pages, which had no mark yet.
            return self.set_file_state(inner, inner.file.replaced());
        }
        if inner.file.is_replaced() {
            // If a power cut lost this record, recovery would prefer the log to the new file.
            self.history.sync()?;
            self.set_file_state(inner, inner.file.compared())?;
        }
        Ok(())
    }

    /// Returns whether the file may have been captured before it was whole.
    #[must_use]
    pub fn is_provisional(&self) -> bool {
        self.state.lock().content().file.is_provisional()
    }

    /// Returns whether the file was replaced and has not been compared yet.
    #[must_use]
    pub fn is_replaced(&self) -> bool {
        self.lock_if_writable()
            .is_some_and(|inner| inner.file.is_replaced())
    }
}
