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
//! | `cache` | keeps the newest packed ranges for the senders |
//!
//! `db::old_pages` reads a page as it was before a commit.

mod cache;
pub mod format;
#[cfg(test)]
mod tests;

use self::format::{UnpackError, is_packed};
use crate::range::LtxRange;

pub use self::cache::{PackedRanges, Packing};

/// Unpacks a record that follows the pages of a snapshot. It has no old pages to refer to.
///
/// # Errors
/// The record is damaged, or is a delta.
pub fn unpack_alone(record: LtxRange) -> Result<LtxRange, UnpackError> {
    if !is_packed(&record.ltx) {
        return Ok(record);
    }
    let ltx = format::unpack(&record.meta, &record.ltx, &mut |_, _| false, &mut |_, _| {})?.into();
    Ok(LtxRange { ltx, ..record })
}
