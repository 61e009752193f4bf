//! Values that pass between two crates of which neither may know the other.
//!
//! | value | from | to |
//! |---|---|---|
//! | [`Durability`] | `config` | `consensus` |
//! | [`location::Location`] | `config` | `backup` |
//! | [`observation::What`] | `db`, `cluster` | `incident` |
//! | [`Region`] | `litefs dev`, `cost` | the tests' network `wan` |
//! | [`Traffic`] | `net` | `cost` |
//!
//! This crate knows no other crate of litefs, and does no I/O.

mod durability;
pub mod location;
pub mod observation;
mod region;
mod traffic;

pub use durability::Durability;
pub use region::Region;
pub use traffic::Traffic;
