//! Derives the changed rows of a SQLite database from its changed pages. This crate does no I/O.
//!
//! | module | job |
//! |---|---|
//! | `tracker` | follows a database from commit to commit |
//! | `diff` | compares the rows of one table before and after a commit |
//! | `parents` | the parent of each page, which leads from a written page to its table |
//! | `schema` | the tables and their root pages |
//! | `btree` | parses one page |
//! | `changes`, `pages` | the result; the source of pages |
//!
//! INV-FEED-1: a [`Changes`] covers each row that a commit changed. If a page is missing or
//! malformed, or the work exceeds a bound, it names the whole table or everything instead.
//!
//! Section numbers refer to "Database File Format", <https://sqlite.org/fileformat2.html>.

mod btree;
mod changes;
mod diff;
mod pages;
mod parents;
mod schema;
#[cfg(test)]
mod tests;
mod tracker;

pub use changes::{Changes, MAX_ROW_COUNT, Op, TableChange};
pub use pages::{Commit, Error, Page, Pages};
pub use tracker::Tracker;
