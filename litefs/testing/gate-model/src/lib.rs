//! A model of `durability: gated` for one database. The tests explore all of its states within
//! small bounds, with the model checker `stateright`. No other crate depends on this one.
//!
//! The promise: every commit that a released response showed is in the history of every later
//! primary.
//!
//! | module | models |
//! |---|---|
//! | `state` | the nodes, the network, and which position is confirmed |
//! | `writes` | commits, captures, syncs, crashes and power cuts |
//! | `stream` | records, snapshots, acceptance and acknowledgements |
//! | `takeover` | elections, fences, the choice of a copy, and the fetch |
//! | `gate` | one node's confirmed TXID, queue and history number, and a request to its proxy |
//! | `offer` | a voter that confirms by itself, and releases the primary's responses |
//! | `model` | the steps, their bounds, and the properties |
//! | `mutant` | the rules, each as a way to break it |
//!
//! The model has no clock and no lease: a primary goes on until it is fenced. Any node can win the
//! next election at any time. The voters change only at the birth of the cluster, and a disk keeps
//! what was synced.

#![cfg(test)]

mod gate;
mod history;
mod model;
mod mutant;
mod offer;
mod state;
mod stream;
mod takeover;
mod tests;
mod writes;
