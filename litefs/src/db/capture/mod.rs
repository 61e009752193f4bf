//! Turns what programs commit into ranges of the log.
//!
//! | module | job |
//! |---|---|
//! | `wal` | COMMIT in WAL mode; `mount::watcher` calls it afterwards |
//! | `journal` | COMMIT in a rollback mode; `mount::commits` calls it while the program waits |
//! | `super_journal` | COMMIT over several databases |
//! | `full_scan` | writes that leave no trace |
//! | `commit` | logs the range and publishes the position, for all of these |
//! | `live_index` | reads the wal-index, which says which frames are committed |
//! | `wal_round`, `wal_removal` | the last capture before a WAL is reset or removed |
//! | `replaced`, `stand_in` | other files that take the database's name |

pub(super) mod commit;
pub(super) mod full_scan;
pub(super) mod journal;
pub(super) mod live_index;
pub(super) mod page_buffer;
mod replaced;
pub(super) mod stand_in;
pub(crate) mod super_journal;
pub(super) mod wal;
mod wal_removal;
pub(super) mod wal_round;
