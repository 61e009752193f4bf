//! `litefs cost`: predicts the bill of a month. This crate does no I/O.
//!
//! ```text
//! usage of each node ─ measured ─┬▶ Cluster ─ traffic, backup ─▶ modelled Month ─▶ changes ─┐
//! a description ─────────────────┘                                      │ if described      ├▶ Report
//! usage of each node ─ measured ─▶ counted Month ───────────────────────┴─▶ bill ───────────┘
//! ```
//! A measured month comes from counters. The model only says what a change would add to it.

mod backup;
mod bill;
mod changes;
mod cluster;
mod interval;
mod measured;
mod month;
mod prices;
mod report;
#[cfg(test)]
mod tests;
mod traffic;
pub mod usage;

pub use cluster::{Backup, Choices, Description, Durability, Role, Work};
pub use interval::interval_below_machines;
pub use measured::Seen;
pub use prices::{BUILT_IN_PRICES, Prices};
pub use report::Report;

const DAY_SECONDS: f64 = 86_400.0;
const MONTH_SECONDS: f64 = 30.0 * DAY_SECONDS;
const GB: f64 = 1e9;

/// Why there is no prediction.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The price file is not valid.
    #[error("{0}; `litefs cost --print-prices` prints a valid file")]
    Prices(String),
    /// The price file lacks a machine or a store.
    #[error("the prices have no {kind} {name:?}: choose from {known}, or add it with --prices")]
    Unknown {
        /// `machine` or `store`.
        kind: &'static str,
        /// The name that was asked for.
        name: String,
        /// The names that the file has.
        known: String,
    },
    /// The description has no node that could be the primary.
    #[error("the description has no region: write --regions fra,ams,lhr")]
    NoRegion,
    /// No node has told its counters.
    #[error(
        "no node has told its counters: ask another with --url, or describe the cluster with --regions"
    )]
    NoUsage,
}

/// Predicts the month of a cluster that is only described.
///
/// # Errors
/// The description has no region, or the prices lack its machine or its store.
pub fn described(
    description: &Description,
    choices: &Choices,
    prices: &Prices,
) -> Result<Report, Error> {
    let cluster = description.cluster(choices, prices)?;
    let notes = vec![
        "Requests that the proxy forwards to the primary are not included. A measurement has them."
            .to_owned(),
    ];
    let month = month::Month::modelled(&cluster);
    Ok(Report::new(&cluster, month, None, notes, choices, prices))
}

/// Predicts the month of a running cluster from the counters of its nodes. The primary is the
/// first.
///
/// # Errors
/// No node has told its counters, or the prices lack a machine or a store that was chosen.
pub fn measured(
    nodes: &[Seen],
    durability: Durability,
    choices: &Choices,
    prices: &Prices,
) -> Result<Report, Error> {
    let sample = measured::Sample::new(nodes)?;
    let mut notes = sample.notes();
    let cluster = sample.cluster(durability, choices, prices, &mut notes)?;
    let month = sample.month(&cluster);
    Ok(Report::new(
        &cluster,
        month,
        Some(sample.seconds),
        notes,
        choices,
        prices,
    ))
}
