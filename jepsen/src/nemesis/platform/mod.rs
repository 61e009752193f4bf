//! The moves that a platform makes with machines and their volumes. No operator helps.
//!
//! A move is a story with several steps, and is over when its function returns. Each ends with as
//! many machines as it began with.

mod deploys;
mod losses;
mod machines;
mod volumes;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::{Fault, fault};
use crate::checker::Window;
use crate::cluster::Cluster;
use crate::dice::Dice;
use crate::history::{Micros, Op, Outcome, now};

pub(crate) use deploys::DEPLOYS;
pub(crate) use losses::LOSSES;
pub(crate) use volumes::ARCHIVE;

/// How long the cluster may take to write again while a majority is well.
const RETURN: Duration = Duration::from_secs(30);
/// A write that began so long after a fault has met that fault.
const AFTER_FAULT: Micros = 3_000_000;

const fn platform(name: &'static str, says: &'static str) -> Fault {
    Fault {
        is_platform: true,
        ..fault(name, says).moment()
    }
}

/// All moves. The first makes the others in turn, apart from the last.
#[rustfmt::skip]
pub(crate) const MOVES: &[Fault] = &[
    platform("platform", "any of the moves below, except restore-majority"),
    platform("clone", "a copy of a volume is started beside its original, which then restarts"),
    platform("restore", "a volume is put back from a snapshot"),
    platform("rot", "a page rots in a database that no program writes, on a running node"),
    platform("rot-power", "power loss of all machines, and a page is damaged on one"),
    platform("disk-read-only", "an error turns a file system read-only, until its machine reboots"),
    platform("disk-hangs", "a disk takes no write and no sync, until the others write"),
    platform("replace", "each machine in turn gets SIGTERM, and an empty one takes its place"),
    platform("machine-dies", "a machine is gone for good, and an empty one takes its place"),
    platform("blue-green", "as many empty machines start, and then all old ones get SIGTERM"),
    platform("scale", "machines are added, and as many get SIGTERM, old or new"),
    platform("sleep", "a replica's machine is stopped, and started later"),
    platform("sleep-all", "all machines are stopped, and started later in any order"),
    platform("restore-majority", "all volumes but one are put back from snapshots, once in a run"),
];

/// Makes a move. Returns a line for the diary.
pub(super) fn make(cluster: &mut Cluster, name: &str, dice: &mut Dice) -> Result<String> {
    let all = places(cluster, dice);
    // The primary as often as the others together.
    let primary = cluster.primary_soon()?;
    let replica = all.iter().copied().find(|place| *place != primary);
    let replica = replica.context("there is no replica")?;
    let target = dice.one(&[primary, replica]).unwrap_or(primary);
    cluster.note(format!("{name} begins; the primary has place {primary}"));
    match name {
        "clone" => volumes::clone(cluster, target, dice),
        "restore" => volumes::restore(cluster, target, dice),
        "restore-majority" => volumes::restore_majority(cluster, target, dice),
        "rot" => volumes::rot(cluster, target, dice),
        "rot-power" => volumes::rot_without_power(cluster, target, dice),
        "disk-read-only" => volumes::turn_read_only(cluster, target),
        "disk-hangs" => volumes::hang(cluster, target),
        "replace" => machines::replace(cluster, &all, dice),
        "machine-dies" => machines::die(cluster, target, dice),
        "blue-green" => machines::blue_green(cluster, &all, dice),
        "scale" => machines::scale(cluster, &all, dice),
        "sleep" => machines::sleep(cluster, &[replica], dice),
        "sleep-all" => machines::sleep(cluster, &all, dice),
        "scale-back" => losses::scale_back(cluster, dice),
        "partition-region" | "power-region" => losses::lose_region(cluster, name, dice),
        "blue-green-kill" => losses::blue_green(cluster, &all),
        _ if name.starts_with("deploy") => deploys::roll_out(cluster, name, &all, dice),
        _ => {
            let other = dice.one(&MOVES[1..MOVES.len() - 1]);
            let other = other.context("there are no moves")?.name;
            Ok(format!("{other} {}", make(cluster, other, dice)?))
        }
    }
}

/// Returns all places, in any order.
fn places(cluster: &Cluster, dice: &mut Dice) -> Vec<usize> {
    let mut all: Vec<usize> = (0..cluster.nodes.len()).collect();
    dice.shuffle(&mut all);
    all
}

fn pause(cluster: &mut Cluster, from_ms: u64, to_ms: u64, dice: &mut Dice) -> Result<()> {
    cluster.sleep(Duration::from_millis(dice.between(from_ms, to_ms)))
}

/// Waits until each database is written again. The checker `alive` judges a wait in vain.
pub(super) fn await_writes(cluster: &mut Cluster, what: &str) -> Result<()> {
    let (begin, travel) = (now(), cluster.settings.allowance());
    let since = begin + AFTER_FAULT + u64::try_from(travel.as_micros()).unwrap_or(0);
    let databases = cluster.settings.workload.names();
    let waited = cluster.wait("writes", RETURN + travel, |c| {
        let Ok(events) = c.events.lock() else {
            return false;
        };
        let written: BTreeSet<&String> = (events.iter().rev())
            .take_while(|event| event.time > since)
            .filter(|event| event.outcome == Some(Outcome::Ok) && matches!(event.op, Op::Write(_)))
            .map(|event| &event.db)
            .collect();
        databases.iter().all(|db| written.contains(db))
    });
    crate::interrupt::check()?;
    cluster.note(format!("writes after {what}: {}", waited.is_ok()));
    cluster.injected.windows.push(Window {
        fault: what.to_owned(),
        begin,
        end: now(),
        slowest_sync: Duration::ZERO,
        travel,
    });
    Ok(())
}
