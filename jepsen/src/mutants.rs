//! Rules of litefs that are switched off on purpose: the suite must notice each, or it proves nothing.
//!
//! The crate `mutation` switches them off. A build without the feature `mutants`
//! keeps them all, so nothing is noticed there.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::checker::{Anomaly, PROOF};
use crate::durability::Durability;
use crate::run::Plan;

/// A rule, and under what its absence shows.
struct Mutant {
    /// The value of `LITEFS_MUTANTS`.
    name: &'static str,
    says: &'static str,
    workload: &'static str,
    fault: &'static str,
    durability: Durability,
    node_count: usize,
}

const ALL: [Mutant; 6] = [
    Mutant {
        name: "SyncSkipped",
        says: "acknowledged before the sync",
        workload: "set+bank",
        fault: "power-disk-primary",
        durability: Durability::Quorum,
        node_count: 3,
    },
    Mutant {
        name: "FenceSkipped",
        says: "the new primary asks nobody what it has",
        // Two of five nodes may lack a commit, and either of them may win.
        workload: "set",
        fault: "partition-primary",
        durability: Durability::Quorum,
        node_count: 5,
    },
    Mutant {
        name: "LowerEpochTaken,LeaseIgnored",
        says: "an old primary goes on, and is listened to",
        workload: "register+append",
        fault: "pause-primary",
        durability: Durability::Quorum,
        node_count: 3,
    },
    Mutant {
        name: "PositionIgnored",
        says: "the proxy waits for no position",
        workload: "http",
        fault: "none",
        durability: Durability::Quorum,
        node_count: 3,
    },
    Mutant {
        name: "RowsOvertake",
        says: "a replica shows rows before their files",
        workload: "uploads",
        fault: "none",
        durability: Durability::Gated,
        node_count: 3,
    },
    Mutant {
        name: "CallsGoAtOnce",
        says: "a call does not wait for its commit",
        workload: "site",
        fault: "partition-primary",
        durability: Durability::Gated,
        node_count: 3,
    },
];

/// Runs each until it is noticed, or its time is over. Returns whether all were.
pub(crate) fn run(base: &Plan, budget: Duration, only: Option<&str>) -> Result<bool> {
    let is_meant = |m: &&Mutant| only.is_none_or(|only| m.name.contains(only));
    let mutants: Vec<&Mutant> = ALL.iter().filter(is_meant).collect();
    anyhow::ensure!(!mutants.is_empty(), "no mutant's name contains {only:?}");
    let mut missed = Vec::new();
    println!(
        "| rule that is switched off | workload, fault | noticed after | by |\n|---|---|---|---|"
    );
    for mutant in &mutants {
        let begin = Instant::now();
        let mut plan = Plan {
            workload: mutant.workload.parse().map_err(anyhow::Error::msg)?,
            fault: mutant.fault.into(),
            durability: mutant.durability,
            nodes: base.nodes.max(mutant.node_count),
            ..base.clone()
        };
        plan.daemon.mutant = Some(mutant.name.into());
        let mut noticed = None;
        while noticed.is_none() && begin.elapsed() < budget {
            // One that does not come to its end proves nothing.
            let anomalies = plan.run().map(|outcomes| outcomes.anomalies);
            crate::interrupt::check()?;
            if let Err(error) = &anomalies {
                eprintln!("{} did not come to its end: {error:#}", plan.replay());
            }
            // That writes stop, or that nodes take too long, would show little: a promise must be broken.
            let is_proof = |a: &Anomaly| !["alive", "node", "same", PROOF].contains(&a.guarantee);
            noticed = anomalies.unwrap_or_default().into_iter().find(is_proof);
            plan.seed += 1;
        }
        let head = format!(
            "| `{}`: {} | {}, {}",
            mutant.name, mutant.says, mutant.workload, mutant.fault
        );
        let (secs, run_count) = (begin.elapsed().as_secs(), plan.seed - base.seed);
        match noticed {
            Some(anomaly) => println!(
                "{head} | {secs} s, in run {run_count} | {}: {} |",
                anomaly.guarantee, anomaly.text
            ),
            None => {
                println!("{head} | not within {secs} s | is it built with `--features mutants`? |");
                missed.push(mutant.name);
            }
        }
    }
    for name in &missed {
        println!("not noticed: {name}, from seed {}", base.seed);
    }
    let noticed_count = mutants.len() - missed.len();
    println!("{noticed_count} passed, {} failed, 0 skipped", missed.len());
    Ok(missed.is_empty())
}
