//! Loans: which node may write a database, and until when.
//!
//! [`lending`] has the primary's states, and [`borrowing`] those of a replica. `turns` orders the
//! writers of one database, and `cycles` those that lock several. [`requests`] keeps loans and the
//! proxy's requests apart.
//! `write_forwarding` acts on these decisions on a node, and `protocol::sim::loans` in the
//! simulation.
//!
//! INV-LOAN-3: one node at a time borrows a database, within one epoch. The primary takes it back
//! after `LOAN_TTL` of silence. The borrower's timer starts earlier, so the borrower has ended the
//! loan by then.
//!
//! Safety depends neither on this rule nor on clocks. The primary accepts only a commit that starts
//! at its own position, so nothing is lost or forked (INV-LOAN-1).

pub mod borrowing;
mod cycles;
pub mod lending;
pub mod requests;
mod turns;
