//! Ranges in few bytes, for far replicas.
//!
//! ```text
//! primary   commit ─▶ old pages from the files ─▶ delta ─▶ cache ─▶ each far replica's stream
//! replica   old pages from its files ─▶ LTX file ─▶ applied and logged as any range
//! ```
//! The primary makes a delta when it captures a commit, because the files lose the old pages later.
//! Deltas are only in memory. A range without one is compressed alone.
//!
//! INV-PACK-1: a packed range reaches neither a log nor a database. The LTX file made from it does,
//! and only if its pages have the CRC that the sender computed.
//!
//! | module | job |
//! |---|---|
//! | `format` | the bytes |
//! | `old_pages` | finds the version of a page before a commit |
//! | `cache` | keeps the newest packed ranges for the senders |

mod cache;
pub mod format;
mod old_pages;
#[cfg(test)]
mod tests;

use std::collections::HashMap;

use ltx::Pgno;

pub use self::cache::{PackedRanges, Packing};
use self::format::{UnpackError, is_packed};
use self::old_pages::OldPages;
use super::range::{LtxRange, RangeMeta, Wants};
use super::{Db, DbError, Inner};

/// A range with more bytes of pages gets no delta, because a program may be waiting.
const MAX_DELTA_RAW_LEN: usize = 4 << 20;
/// Ranges are unpacked and applied in steps of about this many bytes of pages.
const STEP_LEN: usize = 4 << 20;

impl Db {
    /// Makes the delta of a range that is about to be logged, if the cluster has a far node.
    pub(in crate::db) fn keep_delta(&self, inner: &Inner, meta: &RangeMeta, ltx: &[u8]) {
        let cache = &self.node.packed;
        if !cache.is_wanted() || cache::raw_len(ltx).is_none_or(|len| len > MAX_DELTA_RAW_LEN) {
            return;
        }
        let mut old = OldPages::new(self, inner);
        if let Some(packed) = format::pack(meta, ltx, &mut |pgno, page| old.read(pgno, page)) {
            cache.put(&self.name, meta, cache::exact(packed));
        }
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
            self.node.packed.want();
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
        let inner = self.lock();
        // `apply` does not read the records that this node has already.
        let is_known = |record: &&LtxRange| record.meta.max_txid <= inner.pos.txid;
        let mut step: Vec<LtxRange> = records.iter().take_while(is_known).cloned().collect();
        let new = &records[step.len()..];
        let Some(first) = new.first() else {
            return Ok(step);
        };
        let unconfirmed = (inner.as_read_only())
            .and_then(|state| state.unconfirmed.as_ref())
            .filter(|unconfirmed| unconfirmed.end == first.meta.pre_pos());
        let mut in_files = OldPages::new(self, &inner);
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
                let newer = newer.or_else(|| unconfirmed?.page(pgno));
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
                Err(_) if unconfirmed.is_none() && first.meta.pre_pos() != inner.pos => {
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

/// Unpacks a record that follows the pages of a snapshot. It has no old pages to refer to.
///
/// # Errors
/// The record is damaged, or is a delta.
pub fn unpack_alone(record: LtxRange) -> Result<LtxRange, DbError> {
    if !is_packed(&record.ltx) {
        return Ok(record);
    }
    let ltx = format::unpack(&record.meta, &record.ltx, &mut |_, _| false, &mut |_, _| {})?.into();
    Ok(LtxRange { ltx, ..record })
}

impl From<UnpackError> for DbError {
    fn from(error: UnpackError) -> DbError {
        DbError::InvalidPages(error.to_string())
    }
}
