//! Small parts that every other folder may use. They import no other folder.

pub mod cache_note;
mod cgroup;
mod changes;
pub mod clock;
pub(crate) mod complaint;
pub(crate) mod cpu_quota;
pub mod db_filter;
mod db_name;
mod error_text;
pub mod files;
pub mod history;
pub mod illness;
pub mod lag;
pub(crate) mod memory;
pub mod mounts;
pub(crate) mod mutants;
pub(crate) mod mutation;
pub mod observations;
pub(crate) mod parallel;
mod permissions;
pub(crate) mod progress;
pub mod recent_lines;
pub(crate) mod timeouts;
pub mod version;

pub use changes::{ChangeHub, Changes};
pub use db_filter::{DatabaseFilter, DbPattern};
pub use db_name::{DbName, DbNameError, MAX_DB_NAME_LEN};
pub use disk;
pub use error_text::chain;
pub use permissions::Permissions;
