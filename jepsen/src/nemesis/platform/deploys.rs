//! Rolling deploys of good and bad releases. `checker::deploys` judges them.
//!
//! The balancer takes a machine out before its SIGTERM, and back in once it is healthy. A rollout
//! stops if the first machine's release fails, and that machine gets the former release again.
//! If its migration was not undone, the site is down, and the operator may deploy a fix instead.

use std::cell::Cell;
use std::sync::PoisonError;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::Value;

use super::{pause, places, platform};
use crate::checker::Rollout;
use crate::cluster::{Cluster, Node, READY, address};
use crate::dice::Dice;
use crate::history::now;
use crate::http::site::{Flaw, Release, outside_dir};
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
    /// A bad migration whose server's first job comes at about the time of the verdict.
    Racing,
    /// A bad release without a migration, whose server runs jobs.
    BadCode,
}

/// A run takes these in turn, and its seed chooses the first. The run in CI has the seed zero.
const KINDS: [Kind; 11] = [
    Kind::Bad(Flaw::Answers500),
    Kind::Bad(Flaw::WorksAndAnswers500),
    Kind::Withdrawn,
    Kind::Bad(Flaw::FailsHalfWay),
    Kind::Migration,
    Kind::Racing,
    Kind::BadCode,
    Kind::Bad(Flaw::Crashes),
    Kind::Migration,
    Kind::Bad(Flaw::WorksAndCrashes),
    Kind::CodeOnly,
];

/// Deploys the next release to the places, in their order.
pub(super) fn roll_out(
    cluster: &mut Cluster,
    name: &str,
    all: &[usize],
    dice: &mut Dice,
) -> Result<String> {
    let turn = cluster.settings.seed.wrapping_add(cluster.injected.count);
    let kind = KINDS[usize::try_from(turn % KINDS.len() as u64)?];
    let (first, old) = (all[0], cluster.nodes[all[0]].labels.release);
    let index = cluster.injected.rollouts.len();
    let new = build(cluster, kind, dice)?;
    let rollout = try_out(
        cluster,
        first,
        new,
        (name != "deploy").then_some(name),
        dice,
    )?;
    let is_down = !rollout.has_served && rollout.kept_count > 0;
    let mut story = format!("release {} ({kind:?}) in the order {all:?}", new.no);
    let mut next = (rollout.has_served && kind != Kind::Withdrawn).then_some(new);
    if is_down && dice.below(2) == 0 {
        // litefs tries the failed release again after five seconds.
        pause(cluster, 0, 8000, dice)?;
        let fix = build(cluster, Kind::Migration, dice)?;
        story += &format!(", and its fix {}", fix.no);
        next = (try_out(cluster, first, fix, None, dice)?.has_served).then_some(fix);
    }
    if next.is_none() {
        pause(cluster, 0, if is_down { 8000 } else { 3000 }, dice)?;
        if is_down {
            story += ", and back";
            old.go_back(&outside_dir(&cluster.settings.dir), new.schema)?;
        }
        replace(cluster, first, old)?;
        admit(cluster, first)?;
    }
    let repaired = is_down.then(now);
    let counted = count_tries(cluster, first, rollout)?;
    cluster.injected.rollouts[index] = Rollout {
        repaired,
        ..counted
    };
    if let Some(release) = next {
        for place in &all[1..] {
            pause(cluster, 0, 3000, dice)?;
            replace(cluster, *place, release)?;
            admit(cluster, *place)?;
        }
    }
    for rollout in &mut cluster.injected.rollouts[index..] {
        rollout.ended = now();
    }
    Ok(story)
}

/// Returns the next release. Without a migration, it is written for the schema that the data has.
fn build(cluster: &Cluster, kind: Kind, dice: &mut Dice) -> Result<Release> {
    let rollouts = &cluster.injected.rollouts;
    let no = Release::FIRST.no + 1 + u32::try_from(rollouts.len())?;
    let is_in_data = |old: &&Rollout| old.has_migration && (old.has_served || old.kept_count > 0);
    let present = (rollouts.iter().rfind(is_in_data)).map_or(Release::FIRST.schema, |old| old.no);
    // Half of the good releases run a job before their check has passed.
    let soon_ms = dice.below(2) * dice.below(2000);
    let works = Some(Flaw::WorksAndAnswers500);
    let (schema, flaw, first_job_ms) = match kind {
        Kind::CodeOnly | Kind::Withdrawn => (present, None, soon_ms),
        Kind::Migration => (no, None, soon_ms),
        Kind::Bad(flaw) => (no, Some(flaw), 0),
        Kind::Racing => (no, works, dice.between(1700, 2500)),
        Kind::BadCode => (present, works, 0),
    };
    Ok(Release {
        no,
        schema,
        flaw,
        first_job_ms,
    })
}

/// Gives a release to its first machine, and waits until it serves or has failed.
fn try_out(
    cluster: &mut Cluster,
    first: usize,
    release: Release,
    fault: Option<&str>,
    dice: &mut Dice,
) -> Result<Rollout> {
    let began = now();
    replace(cluster, first, release)?;
    if let Some(name) = fault {
        strike(cluster, name, first, dice)?;
    }
    let has_served = Cell::new(false);
    // A failed node may begin its next try at any time, so one look must decide.
    cluster.wait("the release to serve or fail", READY, |cluster| {
        has_served.set(cluster.nodes[first].is_ready());
        has_served.get() || has_failed(&cluster.nodes[first])
    })?;
    let rollout = Rollout {
        no: release.no,
        node: first,
        began,
        has_migration: release.has_migration(),
        is_bad: release.flaw.is_some(),
        has_served: has_served.get(),
        had_fault: fault.is_some(),
        ..Rollout::default()
    };
    let rollout = count_tries(cluster, first, rollout)?;
    cluster.note(format!("{rollout:?}"));
    cluster.injected.rollouts.push(rollout);
    if rollout.has_served {
        admit(cluster, first)?;
    }
    Ok(rollout)
}

/// Adds what a node says of the failed tries. The checker compares that with the data.
fn count_tries(cluster: &Cluster, place: usize, rollout: Rollout) -> Result<Rollout> {
    // In this order: a try is open before its migration starts.
    let start_count = Release::start_count(rollout.no, &outside_dir(&cluster.settings.dir))?;
    let (report, id) = (report(&cluster.nodes[place]), format!("r{}", rollout.no));
    let records = report["releases"]["records"].as_array();
    let records = records.context("the node lists no deploys")?.iter();
    let all = records
        .clone()
        .chain([&report["releases"]["open"]["record"]]);
    let try_count = all.filter(|record| record["release"] == id).count();
    let tries = records.filter(|record| record["release"] == id && record["hasMigrated"] == true);
    let count =
        |outcome: &str| (tries.clone().filter(|record| record["outcome"] == outcome)).count();
    Ok(Rollout {
        try_count,
        start_count,
        undone_count: count("failed") + count("interrupted"),
        kept_count: count("unfinished"),
        ..rollout
    })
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
