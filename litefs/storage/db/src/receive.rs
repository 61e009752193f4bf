//! Handles the ranges of transactions that a database receives from the primary.
//!
//! A read-only database applies the ranges. A borrower receives its own commits back from the
//! primary.

use std::collections::HashMap;

use litefs_ltx::{Pgno, Pos};

use super::old_pages::{OldPages, WalFrames};
use super::packed::format::{self, is_packed};
use super::range::{LtxRange, Wants};
use super::{Busy, Db, DbError, Inner};

/// Ranges are unpacked and applied in steps of about this many bytes of pages.
const STEP_LEN: usize = 4 << 20;

impl Db {
    /// Applies consecutive records. The first may begin before the current position. Returns the
    /// position that readers see.
    ///
    /// # Errors
    /// `PosMismatch`, `Ltx` and `Log` leave the database as it was.
    pub fn apply(
        &self,
        records: &[LtxRange],
        sender_epoch: u64,
        wants: Wants,
    ) -> Result<Pos, DbError> {
        let mut state = self.state.lock();
        let applied = match &mut *state {
            Inner::Writable(inner) if self.is_borrowed() => self
                .primary()
                .receive_own_commits(inner, records, wants.sync),
            inner => {
                self.files.check_is_open(inner)?;
                let inner = inner
                    .read_only()
                    .ok_or_else(|| self.files.busy(Busy::Writing))?;
                self.replica()
                    .apply_ranges(inner, records, sender_epoch, wants)
            }
        };
        // A replica that catches up takes the lock again at once. A program's open must get a turn.
        parking_lot::MutexGuard::unlock_fair(state);
        applied
    }

    /// Like [`Db::apply`], for records that may be packed.
    ///
    /// # Errors
    /// As [`Db::apply`]. Some of the records may have been applied.
    pub fn unpack_and_apply(
        &self,
        mut records: &[LtxRange],
        sender_epoch: u64,
        wants: Wants,
    ) -> Result<(), DbError> {
        while records.iter().any(|record| is_packed(&record.ltx)) {
            // This node may become the primary, and has a far node then.
            self.node.in_memory.packed.want();
            let step = self.unpack_step(records)?;
            self.apply(&step, sender_epoch, wants)?;
            records = &records[step.len()..];
            if records.is_empty() {
                return Ok(());
            }
        }
        self.apply(records, sender_epoch, wants).map(drop)
    }

    /// Unpacks the first records, at least one.
    fn unpack_step(&self, records: &[LtxRange]) -> Result<Vec<LtxRange>, DbError> {
        let inner = self.state.lock();
        // `apply` reads no pages of the records that this node has already.
        let is_known = |record: &&LtxRange| record.meta.max_txid <= inner.pos.txid;
        let mut step: Vec<LtxRange> = records.iter().take_while(is_known).cloned().collect();
        let new = &records[step.len()..];
        let Some(first) = new.first() else {
            return Ok(step);
        };
        let hidden = (inner.as_read_only())
            .and_then(|state| state.hidden.as_ref())
            .filter(|hidden| hidden.end == first.meta.pre_pos());
        let queue = (inner.as_read_only().map(|state| &state.queue))
            .filter(|queue| queue.end() == Some(first.meta.pre_pos()));
        let frame_of = |pgno| inner.as_read_only()?.frame_of(pgno);
        let frames = match inner.as_writable() {
            Some(_) => WalFrames::Captured(&self.programs),
            None => WalFrames::Written(&frame_of),
        };
        let mut in_files = OldPages::new(&self.files, &inner, frames);
        let mut in_step: HashMap<Pgno, Vec<u8>> = HashMap::new();
        let mut len = 0;
        for record in new {
            let own = || {
                inner
                    .forwarded()?
                    .ltx_if_is(record, format::header(&record.meta, &record.ltx)?)
            };
            if let Some(ltx) = (!is_packed(&record.ltx))
                .then(|| record.ltx.clone())
                .or_else(own)
            {
                // The next record may need these pages, and finds them in the files.
                step.push(LtxRange { ltx, ..*record });
                break;
            }
            let mut read_old = |pgno, page: &mut [u8]| {
                let newer = in_step.get(&pgno).map(|page| page.as_slice().into());
                let newer = newer.or_else(|| hidden?.page(pgno));
                let newer = newer.or_else(|| queue?.page(pgno));
                match newer.filter(|newer| newer.len() == page.len()) {
                    Some(newer) => page.copy_from_slice(&newer),
                    None => return in_files.read(pgno, page),
                }
                true
            };
            let mut pages = Vec::new();
            let mut each = |pgno, page: &[u8]| {
                len += page.len();
                if len <= STEP_LEN {
                    pages.push((pgno, page.to_vec()));
                }
            };
            let ltx = match format::unpack(&record.meta, &record.ltx, &mut read_old, &mut each) {
                Ok(ltx) => ltx.into(),
                Err(_) if hidden.is_none() && first.meta.pre_pos() != inner.pos => {
                    let (have, want) = (inner.pos, first.meta.pre_pos());
                    return Err(DbError::PosMismatch { have, want });
                }
                Err(error) => return Err(error.into()),
            };
            step.push(LtxRange { ltx, ..*record });
            if len > STEP_LEN {
                break;
            }
            in_step.extend(pages);
        }
        Ok(step)
    }
}
