//! Spares the watcher its checks of a WAL whose writes are inspected (`pending`).
//!
//! Such a write logs the commit that it completes, so a check finds nothing. A check is not free:
//! it keeps the writer waiting, and without a wal-index it reads all frames of the open transaction.
//!
//! Only the watcher skips checks, and never for good. Each hook of INV-DB-2 reads the WAL.

use crate::Primary;

/// The kind of the last inspected write to the WAL.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum Inspected {
    /// There was none since the watcher's last check.
    #[default]
    Nothing,
    /// It completed a commit.
    Commit,
    /// It belongs to a transaction that is open, or was rolled back.
    Frames {
        /// How often the watcher has come since the transaction's first write.
        check_count: u64,
    },
}

impl Inspected {
    /// Notes a write, before it is known whether it completes a commit.
    pub(super) fn note_write(&mut self) {
        if !matches!(self, Inspected::Frames { .. }) {
            *self = Inspected::Frames { check_count: 0 };
        }
    }

    /// Returns whether a check is skipped. During a transaction only the 2nd, 32nd, 512th ... check
    /// runs, so their reads grow in proportion to its size. They find a commit that was written
    /// while commits did not wait.
    fn skip_check(&mut self) -> bool {
        match self {
            Inspected::Frames { check_count } => {
                *check_count += 1;
                !(check_count.is_power_of_two() && check_count.ilog2() % 4 == 1)
            }
            other => std::mem::take(other) == Inspected::Commit,
        }
    }
}

impl Primary<'_> {
    /// Counts a check of the WAL by the watcher. After `true` the watcher skips the check, and
    /// comes again later.
    #[must_use]
    pub fn skip_wal_check(&self) -> bool {
        let is_inspected =
            self.node.commit_wait_of(self.name).is_some() && self.programs.is_wal_open();
        let Some(mut inner) = self.lock_if_writable() else {
            return false;
        };

        if !is_inspected {
            inner.inspected = Inspected::Nothing;
        }
        inner.inspected.skip_check()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_transaction_is_checked_ever_more_rarely() {
        let mut inspected = Inspected::Nothing;
        let checked = (1..=1000).filter(|_| {
            inspected.note_write();
            !inspected.skip_check()
        });
        assert_eq!(checked.collect::<Vec<_>>(), [2, 32, 512]);
    }

    #[test]
    fn checks_resume_when_commits_end() {
        let mut inspected = Inspected::Commit;
        assert_eq!(
            [(); 3].map(|()| inspected.skip_check()),
            [true, false, false]
        );
    }
}
