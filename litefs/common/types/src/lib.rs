//! Values that pass between two crates of which neither may know the other.
//!
//! | value | from | to |
//! |---|---|---|
//! | [`Durability`] | `config` | `consensus` |
//! | [`location::Location`] | `config` | `backup` |
//! | [`Traffic`] | `net` | `cost` |
//!
//! This crate knows no other crate of litefs, and does no I/O.

mod durability;
pub mod location;
mod traffic;

pub use durability::Durability;
pub use traffic::Traffic;
