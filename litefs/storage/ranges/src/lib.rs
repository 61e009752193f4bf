//! The forms in which nodes exchange commits, and describe those that have diverged.
//!
//! This crate knows the log and the epoch table, but no database.

pub mod diverged_entry;
pub mod packed;
pub mod range;
