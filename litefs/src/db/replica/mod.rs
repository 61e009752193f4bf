//! Applies ranges on a replica, and serves its readers.

pub(super) mod apply;
pub(super) mod file_writer;
pub(super) mod old_file;
pub(super) mod pages;
pub(super) mod readers;
pub(super) mod rollback_mode;
pub(super) mod shm;
pub(super) mod wal_writer;
