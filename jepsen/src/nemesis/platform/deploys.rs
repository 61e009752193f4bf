//! Rolling deploys of good and bad releases. `checker::deploys` judges them.
//!
//! The balancer takes a machine out before its SIGTERM, and back in once it is healthy. A rollout
//! stops if the first machine's release fails, and that machine gets the former release again.

use std::sync::PoisonError;
use std::time::Duration;

use anyhow::Result;
use serde_json::Value;

use super::{pause, places, platform};
use crate::checker::Rollout;
use crate::cluster::{Cluster, Node, READY, address};
use crate::dice::Dice;
use crate::http::site::{Flaw, Release};
use crate::nemesis::Fault;
use crate::nemesis::cuts::between;

/// The time for a request that the balancer has sent to reach its machine.
const CORDON: Duration = Duration::from_millis(500);
const ASK: Duration = Duration::from_secs(5);

/// They need the workload `site` in three or more regions.
#[rustfmt::skip]
pub(crate) const DEPLOYS: &[Fault] = &[
    platform("deploy", "good and bad releases are rolled out, and no request may fail"),
    platform("deploy-kill", "the same, and a daemon is killed while the first machine deploys"),
    platform("deploy-partition", "the same, and a machine is cut off"),
    platform("deploy-power", "the same, and a machine loses its power"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    CodeOnly,
    /// The same, and it is rolled back after it has served on the first machine.
    Withdrawn,
    Migration,
    Bad(Flaw),
}

/// A run takes these in turn, and its seed chooses the first.
const KINDS: [Kind; 8] = [
    Kind::Migration,
    Kind::Bad(Flaw::FailsHalfWay),
    Kind::Withdrawn,
    Kind::Bad(Flaw::Crashes),
    Kind::Migration,
    Kind::Bad(Flaw::Answers500),
    Kind::Migration,
    Kind::CodeOnly,
];

/// Deploys the next release to the places, in their order.
pub(super) fn roll_out(
    cluster: &mut Cluster,
    name: &str,
    all: &[usize],
    dice: &mut Dice,
) -> Result<String> {
    let (first, count) = (all[0], cluster.injected.count);
    let kind =
        KINDS[usize::try_from(cluster.settings.seed.wrapping_add(count) % KINDS.len() as u64)?];
    let old = cluster.nodes[first].labels.release;
    let no = Release::FIRST.no + 1 + u32::try_from(count)?;
    let (schema, flaw) = match kind {
        Kind::CodeOnly | Kind::Withdrawn => (old.schema, None),
        Kind::Migration => (no, None),
        Kind::Bad(flaw) => (no, Some(flaw)),
    };
    let (new, had_fault) = (Release { no, schema, flaw }, name != "deploy");
    replace(cluster, first, new)?;
    if had_fault {
        strike(cluster, name, first, dice)?;
    }
    cluster.wait("the release to serve or fail", READY, |it| {
        has_verdict(&it.nodes[first])
    })?;
    let has_served = !has_failed(&cluster.nodes[first]);
    cluster.note(format!("release {no} serves: {has_served}"));
    cluster.injected.rollouts.push(Rollout {
        no,
        has_migration: new.has_migration(),
        is_bad: flaw.is_some(),
        has_served,
        had_fault,
    });
    if has_served {
        admit(cluster, first)?;
    }
    let (rest, release) = match has_served && kind != Kind::Withdrawn {
        true => (&all[1..], new),
        false => (&all[..1], old),
    };
    for place in rest {
        pause(cluster, 0, 3000, dice)?;
        replace(cluster, *place, release)?;
        admit(cluster, *place)?;
    }
    Ok(format!("release {no} ({kind:?}) in the order {all:?}"))
}

fn report(node: &Node) -> Value {
    let (_, body) = node.ask("GET", "/v1/releases", ASK).unwrap_or_default();
    serde_json::from_str(&body).unwrap_or_default()
}

fn has_failed(node: &Node) -> bool {
    report(node)["stage"] == "failed" && !node.is_ready()
}

fn has_verdict(node: &Node) -> bool {
    node.is_ready() || has_failed(node)
}

/// Sends the visitors of a place to the machine of the place `to`.
fn route(cluster: &Cluster, place: usize, to: usize) {
    let front = cluster.machines.front.lock();
    front.unwrap_or_else(PoisonError::into_inner)[place] = address(cluster.nodes[to].host);
}

/// Restarts a machine with another image.
fn replace(cluster: &mut Cluster, place: usize, release: Release) -> Result<()> {
    route(cluster, place, (place + 1) % cluster.nodes.len());
    cluster.sleep(CORDON)?;
    cluster.switch_off(&[cluster.nodes[place].host]);
    cluster.nodes[place].labels.release = release;
    cluster.note(format!("n{place} starts with {release:?}"));
    cluster.power_on(place)?;
    cluster.start_node(place)
}

fn admit(cluster: &mut Cluster, place: usize) -> Result<()> {
    cluster.wait(&format!("n{place} to be healthy"), READY, |it| {
        it.nodes[place].is_ready()
    })?;
    route(cluster, place, place);
    Ok(())
}

/// Injects a fault soon after the deploy has opened, mostly on its own machine, and heals it.
fn strike(cluster: &mut Cluster, name: &str, first: usize, dice: &mut Dice) -> Result<()> {
    cluster.wait("the deploy to begin", READY, |it| {
        let node = &it.nodes[first];
        report(node)["releases"]["open"].is_object() || has_verdict(node)
    })?;
    pause(cluster, 0, 2500, dice)?;
    let mut rest = places(cluster, dice);
    let target = dice.one(&[first, rest[0]]).unwrap_or(first);
    rest.retain(|place| *place != target);
    cluster.note(format!("{name} strikes n{target}"));
    match name {
        "deploy-kill" => cluster.nodes[target].kill(),
        "deploy-power" => cluster.cut_power(&[target])?,
        _ => cluster.cut_network(between(&[target], &rest))?,
    }
    pause(cluster, 300, 6000, dice)?;
    cluster.heal()
}
