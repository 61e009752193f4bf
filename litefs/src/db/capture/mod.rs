//! Turns what programs commit into ranges of the log.

pub(super) mod commit;
pub(super) mod full_scan;
pub(super) mod journal;
pub(super) mod live_index;
mod replaced;
pub(super) mod stand_in;
pub(crate) mod super_journal;
pub(super) mod wal;
mod wal_removal;
pub(super) mod wal_round;
