//! Finds a *twin*: a database that is at a position of the primary's history, with other contents.
//!
//! A position's checksum is the XOR of the CRCs of the pages, and a CRC is linear. So the same
//! change at the same offset of two different pages gives the same checksum. After a failover, a
//! lost commit and the one that took its TXID can differ in just that way.
//!
//! INV-LOST-5: a commit of a later epoch, made at another time, is another commit. A twin reports
//! a wrong checksum and confirms nothing, until a snapshot has replaced it.

use ltx::Pos;

use crate::db::history::merged::Merged;
use crate::db::range::{LtxRange, Origin};
use crate::db::tap::TappedRange;
use crate::db::{DbError, ReadOnly, Replica};

impl Replica<'_> {
    /// Compares the last local commit with the primary's at that position. Returns whether the
    /// database is a twin.
    #[must_use]
    pub fn check_origin(&self, theirs: Origin) -> bool {
        let ours = Origin::in_log(self.log, theirs.pos);
        ours.is_some_and(|ours| ours.is_twin_of(theirs)) && self.note_twin(theirs.pos)
    }

    /// Notes that the cluster has another commit at a position. Returns whether programs here see
    /// that position. An unconfirmed commit is compared by its pages when the other one arrives.
    pub fn note_twin(&self, pos: Pos) -> bool {
        let inner = self.state.lock().into_role();
        let is_twin = (inner.as_ref()).is_some_and(|it| it.pos == pos && it.page_count > 0);
        if is_twin {
            *self.status.twin.lock() = Some(pos);
            self.status.gate.change(|known| known.will_replace());
        }
        is_twin
    }

    /// Returns whether the database is a twin, and waits for its snapshot.
    #[must_use]
    pub fn is_twin(&self) -> bool {
        self.status.is_twin_at(self.status.pos())
    }

    /// Notes that a takeover has chosen this copy. The other commit is the lost one then.
    pub fn note_chosen(&self) {
        if self.status.twin.lock().take().is_some() {
            self.status.gate.shows(self.status.pos());
        }
    }

    /// Notes that a snapshot has replaced a twin's pages. Its position may stay the same, so the
    /// feed of changes is told here.
    pub(in crate::db) fn end_twin(&self, pos: Pos, page_count: u32, timestamp_ms: i64) {
        *self.status.twin.lock() = None;
        let range = TappedRange {
            pos,
            page_count,
            timestamp_ms,
            writes: None,
        };
        self.status.tap().inspect(|tap| tap.push(pos, range));
    }

    /// Returns whether a record takes the place of the unconfirmed commit, with its position but
    /// with other pages.
    pub(super) fn is_twin_of_unconfirmed(
        &self,
        inner: &ReadOnly,
        record: &LtxRange,
    ) -> Result<bool, DbError> {
        let ends = (record.meta.pre_pos(), record.meta.post_pos());
        let Some(ours) = (inner.unconfirmed.as_ref()).filter(|it| ends == (inner.pos, it.end))
        else {
            return Ok(false);
        };
        let theirs = Merged::of(self.files, std::slice::from_ref(record))?;
        let differs = |(pgno, sum)| ours.sum_of(pgno).or(inner.checksums.get(pgno)) != Some(sum);
        Ok(theirs.is_some_and(|theirs| theirs.sums().into_iter().any(differs)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_epoch_and_another_time_together_show_another_commit() {
        let origin = |epoch, timestamp_ms| Origin {
            pos: Pos::ZERO,
            epoch,
            timestamp_ms,
        };
        for (epoch, timestamp_ms, want) in
            [(3, 9, true), (3, 5, false), (2, 9, false), (0, 9, false)]
        {
            assert_eq!(origin(2, 5).is_twin_of(origin(epoch, timestamp_ms)), want);
        }
    }
}
