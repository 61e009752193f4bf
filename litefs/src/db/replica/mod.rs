//! Applies ranges on a replica, and serves its readers.
//!
//! | module | job |
//! |---|---|
//! | `apply` | checks a range, logs it, and writes its pages |
//! | `pages` | the source of those pages, in memory or in a file |
//! | `readers` | holds SQLite's locks from the first open to the last close |
//! | `wal_writer`, `shm` | write a WAL and a wal-index for readers |
//! | `file_writer` | writes the file between two read transactions, in a rollback mode |
//! | `rollback_mode` | chooses between the file and a WAL |
//! | `old_file` | protects transactions that began before there was a WAL |

pub(super) mod apply;
pub(super) mod file_writer;
pub(super) mod merged;
pub(super) mod old_file;
pub(super) mod pages;
pub(super) mod readers;
pub(super) mod rollback_mode;
pub(super) mod shm;
pub(super) mod wal_writer;
