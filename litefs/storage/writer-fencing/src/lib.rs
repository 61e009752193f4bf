//! Takes a database's files away from programs when SQLite's locks cannot stop their writes.
//!
//! | module | job |
//! |---|---|
//! | `last_writers` | ends the commits of programs when the daemon ends |
//! | `survivors` | finds programs that have outlived a daemon |
//! | `lock_holders` | finds programs that never release SQLite's lock |
//! | `replace` | freezes their files, and puts copies in the places of those |
//! | `frozen`, `mapped_index` | end their reads of the old files |
//!
//! `db::write_access::cut_off` keeps the role of a database unchanged while its files are replaced.
//!
//! This crate knows `db` and `store`, but no connection.

mod frozen;
pub mod last_writers;
pub mod lock_holders;
mod mapped_index;
pub mod replace;
pub mod survivors;
