//! Grants and revokes the right to write a database while programs have it open. Only this module
//! switches a database between writable and read-only.
//!
//! | module | job |
//! |---|---|
//! | this one | the two transitions, and loans |
//! | `revoke`, `grant` | take and release SQLite's write locks |
//! | `in_doubt` | turns a commit in doubt into a hidden one |
//! | `cut_off` | programs that never release their locks |
//! | `unopened` | a database that no program has open |

pub mod cut_off;
mod grant;
mod in_doubt;
mod revoke;
mod turnstile;
mod unopened;

use std::time::Duration;

use parking_lot::RwLock;

use crate::log::Log;
use crate::replica::hidden::Hidden;
use crate::replica::readers::Readers;
use crate::status::{CutOff, Loan};
use crate::{
    DbError, DbFiles, DbPaths, History, Inner, Marker, NodeContext, Primary, Programs, ReadOnly,
    Replica, State, Status, Writable,
};
use litefs_base::DbName;

/// Switches one database between writable and read-only.
pub struct WriteAccess<'a> {
    pub(super) name: &'a DbName,
    pub(super) paths: &'a DbPaths,
    pub(super) node: &'a NodeContext,
    pub(super) files: &'a DbFiles,
    pub(super) log: &'a Log,
    pub(super) history: &'a History,
    pub(super) status: &'a Status,
    pub(super) programs: &'a Programs,
    pub(super) state: &'a State,
    pub(super) primary: Primary<'a>,
    pub(super) replica: Replica<'a>,
    /// Shared while writes are being revoked, exclusive while a cut-off begins. Before `state`.
    pub(super) revoking: &'a RwLock<()>,
}

impl WriteAccess<'_> {
    /// Makes litefs the writer. Programs cannot write, and their commits are captured (INV-ROLE-1).
    fn become_read_only(&self, inner: &mut Inner, readers: Readers, hidden: Option<Hidden>) {
        // Only a program without locks can have written since its writes were revoked.
        if let Err(error) = self.files.write_back() {
            inner.trouble = Some(litefs_base::chain(&error));
        }
        let serving = readers.serving();
        let mut content = std::mem::take(&mut **inner);
        (content.cursor, content.stamp) = (None, None);
        *inner = Inner::ReadOnly(Box::new(ReadOnly {
            content,
            readers,
            hidden,
            queue: Default::default(),
            synced: None,
        }));
        *self.status.cut_off.lock() = CutOff::None;
        if inner.hidden_pos().is_some() {
            self.status
                .publish_again(self.log, inner, inner.hidden_pos());
        }
        let mut handles = self.replica.reader_state.handles.lock();
        handles.serving = serving;
        self.status.set_writable(false);
        drop(handles);
        // INV-QUIET-1: a killed daemon loses its locks. A grant tries again, and reports a failure.
        let _ = self.programs.quiet.end_while_read_only();
        self.files.take_over();
    }

    /// Makes the programs the writers. The files have all of the log.
    ///
    /// Returns the old state, which holds SQLite's locks. Drop it after the guard of `inner`: it
    /// closes files in the mount.
    #[must_use]
    fn become_writable(&self, inner: &mut Inner) -> Inner {
        debug_assert!(inner.hidden_pos().is_none(), "INV-ROLE-6");
        inner.cursor = inner.replica_wal().map(|wal| wal.cursor());
        // A file without captured pages may be a copy that is still to be captured.
        let is_all_in_file = inner.cursor.is_none() && inner.page_count > 0;
        let untouched = *self.status.untouched.lock();
        inner.stamp = (untouched.or_else(|| self.files.stamp())).filter(|_| is_all_in_file);
        let writable = Box::new(Writable::after(std::mem::take(&mut **inner)));
        let mut handles = self.replica.reader_state.handles.lock();
        handles.serving = Readers::None.serving();
        self.status.set_writable(true);
        std::mem::replace(inner, Inner::Writable(writable))
    }

    /// Grants writes to a database that the primary of `epoch` has lent. This node must have caught
    /// up.
    ///
    /// # Errors
    /// Returns the same errors as [`grant_writes`](Self::grant_writes).
    pub fn borrow_in(&self, epoch: u64) -> Result<(), DbError> {
        self.status.set_loan(Loan::Borrowed { epoch });
        self.grant_writes().inspect_err(|_| self.loan_ended())
    }

    /// Notes that the loan is over. Writes are revoked, or this node is the primary now.
    pub fn loan_ended(&self) {
        if self.status.is_borrowed() {
            self.status.set_loan(Loan::None);
        }
    }

    /// Revokes writes here, so that another node can borrow the database.
    ///
    /// # Errors
    /// Fails if [`revoke_writes`](Self::revoke_writes) fails, or if the disk fails. After an error,
    /// writes may remain revoked. Call [`grant_writes`](Self::grant_writes) to restore them.
    pub fn lend(&self, patience: Duration) -> Result<(), DbError> {
        self.revoke_writes(patience)?;
        // From now on, pages go into the log first, and into the files without a sync.
        self.history.sync()?;
        self.files.sync()?;
        self.status.set_loan(Loan::Lent);
        self.files.mark(Marker::Lent)
    }
}
