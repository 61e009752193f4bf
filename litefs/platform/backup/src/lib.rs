//! Continuous backups of SQLite databases, and their restore.
//!
//! ```text
//! writer     the primary's side: uploads, merges, snapshots, retention, the daily check
//! restore    reads the pages of one state, into a file or only to check them
//! catalog    finds the files that make up a state
//! claim      says which primary may write
//! periods    says which cluster has written when
//! layout     the names of the files, and the labels in their headers
//! store      S3, Google Cloud Storage, Azure, a directory; encryption on top
//! ```
//!
//! Each line uses only the lines below it. All calls block. The crate knows no node: `writer::port`
//! declares what it needs of one. Format: docs/internals/formats/backup.md.

mod catalog;
mod claim;
mod download;
mod error;
mod layout;
#[cfg(test)]
mod mutants;
mod pages;
mod periods;
mod records;
mod restore;
pub mod store;
mod target;
#[cfg(test)]
mod tests;
pub mod writer;

pub use catalog::{
    Catalog, Change, Contents, History, HistoryEnd, Lineage, Listing, Member, Plan, check_is_empty,
    private,
};
pub use claim::{Identity, Private};
pub use download::Pace;
pub use error::Error;
pub use layout::{State, is_backup_folder, is_backup_key};
pub use litefs_types::location::Location;
pub use pages::Pages;
pub use restore::{PartialFile, Restored};
pub use target::{Moment, Target, parse_txid, show_time};

#[cfg(test)]
use mutants::Mutant;

/// Gives bytes to each parser of this crate, for litefs/fuzz. Returns whether one accepts them.
#[doc(hidden)]
#[must_use]
pub fn parse_anything(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    let key = "a/0000000000000001-0000000000000001.ltx";
    [
        records::decode(key, bytes).is_ok_and(|records| !records.is_empty()),
        layout::Label::decode(key, bytes).is_ok(),
        claim::Claim::decode(key, bytes).is_ok(),
        text.parse::<Location>().is_ok(),
        parse_txid(&text).is_ok(),
        Moment::parse_in(&text, 1_800_000_000_000, &jiff::tz::TimeZone::UTC).is_ok(),
    ]
    .contains(&true)
}
