//! Small parts that every other crate of litefs may use. They know none of those crates.

pub mod cache_note;
mod cgroup;
mod changes;
pub mod clock;
pub mod complaint;
pub mod cpu_quota;
pub mod db_filter;
mod db_name;
pub mod entries;
mod error_text;
mod file_patterns;
pub mod files;
pub mod history;
pub mod illness;
pub mod lag;
pub mod memory;
pub mod mounts;
pub mod mutants;
pub mod observations;
pub mod output;
pub mod parallel;
mod permissions;
pub mod progress;
pub mod recent_lines;
pub mod shell;
pub mod timeouts;
pub mod version;
mod wal_policy;

pub use changes::{ChangeHub, Changes};
pub use db_filter::{DatabaseFilter, DbPattern};
pub use db_name::{DbName, DbNameError, MAX_DB_NAME_LEN};
pub use disk;
pub use error_text::chain;
pub use file_patterns::{FILES_DB, FILES_DIR, FilePatterns};
pub use permissions::Permissions;
pub use wal_policy::WalPolicy;
