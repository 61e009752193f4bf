//! Copies a database to a node that lacks it or has another history, while programs keep writing.
//!
//! The sender holds none of SQLite's locks. It pins a position in the log, and then reads the pages
//! as they are. The log has every change since the pin. A page that was read in the middle of a
//! change fails its checksum and is sent again. The receiver applies the log's ranges on top,
//! reaches the state at `end`, and verifies its checksum.
//!
//! | module | job |
//! |---|---|
//! | `outgoing` | reads the pages on the sender |
//! | `past` | makes a local file of the present or a recent state |
//! | `incoming` | receives, verifies and installs them |
//!
//! `replica::install` and `recovery::install` finish an installation that was interrupted.

mod incoming;
mod outgoing;
mod past;
#[cfg(test)]
mod tests;

pub use incoming::IncomingSnapshot;
pub use outgoing::OutgoingSnapshot;
pub use past::copy_state;
