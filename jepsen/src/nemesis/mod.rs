//! What is broken, and how.
//!
//! A fault is injected, holds for a while, and is taken back. Which node, how long, and what next is drawn from the seed; who
//! is primary at that moment is not, so that a replay meets the same schedule, if not the same moment.

pub(crate) mod copies;
mod disks;
mod replaced;
pub(crate) mod secrets;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail};

use crate::checker::Window;
use crate::client::PROGRAMS;
use crate::cluster::{Cluster, READY};
use crate::dice::Dice;
use crate::history::now;

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) name: &'static str,
    pub(crate) says: &'static str,
    pub(crate) min_nodes: usize,
    /// While it holds, a majority is there that can talk to each other: writes must go on.
    pub(crate) leaves_majority: bool,
    /// Roles are only ever handed over.
    pub(crate) is_gentle: bool,
    /// It is over when its injection is.
    is_moment: bool,
    /// No node goes, and none is cut off: a majority is there under one more fault that leaves one.
    is_quiet: bool,
    /// It holds until writes must have gone on.
    is_long: bool,
}

const fn fault(name: &'static str, says: &'static str) -> Fault {
    Fault {
        name,
        says,
        min_nodes: 3,
        leaves_majority: false,
        is_gentle: false,
        is_moment: false,
        is_quiet: false,
        is_long: false,
    }
}

impl Fault {
    const fn leaves_majority(self) -> Fault {
        Fault {
            leaves_majority: true,
            ..self
        }
    }
    const fn gentle(self) -> Fault {
        Fault {
            is_gentle: true,
            ..self
        }
    }
    const fn moment(self) -> Fault {
        Fault {
            is_moment: true,
            ..self
        }
    }
    const fn quiet(self) -> Fault {
        Fault {
            is_quiet: true,
            ..self
        }
    }
    const fn long(self) -> Fault {
        Fault {
            is_long: true,
            ..self
        }
    }
    const fn of_five(self) -> Fault {
        Fault {
            min_nodes: 5,
            ..self
        }
    }
}

/// All kinds of faults.
pub(crate) const FAULTS: &[Fault] = &[
    fault("none", "nothing").leaves_majority().gentle(),
    fault(
        "kill-primary",
        "kill -9 of the primary's daemon; programs live on",
    )
    .leaves_majority(),
    fault("kill-one", "kill -9 of any daemon").leaves_majority(),
    fault("kill-all", "kill -9 of all daemons at once"),
    fault(
        "pause-primary",
        "SIGSTOP of the primary past its lease, then SIGCONT",
    )
    .leaves_majority(),
    fault("pause-one", "SIGSTOP of any node").leaves_majority(),
    fault("pause-all", "SIGSTOP of all nodes"),
    fault(
        "suspend-primary",
        "the primary's machine stands still past its lease, programs too, and goes on at once",
    )
    .leaves_majority(),
    fault("suspend-one", "so does any machine").leaves_majority(),
    fault("suspend-all", "so do all"),
    fault(
        "slow-disks",
        "a sync takes 10 to 1000 ms, on one node, some or all",
    )
    .leaves_majority()
    .quiet(),
    fault(
        "slow-disk-failover",
        "syncs take 10 to 400 ms on all nodes, and then the primary's daemon is killed",
    )
    .leaves_majority()
    .long(),
    fault("slow-disk-primary", "the same on the primary alone")
        .leaves_majority()
        .quiet(),
    fault(
        "partition-primary",
        "the primary hears nobody and is heard by nobody",
    )
    .leaves_majority(),
    fault("partition-one", "any node is cut off").leaves_majority(),
    fault(
        "partition-half",
        "the primary and one more are cut off from the other three",
    )
    .of_five()
    .leaves_majority(),
    fault("shatter", "nobody hears anybody"),
    fault(
        "oneway-from-primary",
        "nobody hears the primary, which hears all",
    )
    .leaves_majority(),
    fault(
        "oneway-to-primary",
        "the primary hears nobody, and is heard",
    )
    .leaves_majority(),
    fault("bridge", "one node hears all, the others hear only it").leaves_majority(),
    fault("ring", "each node hears its two neighbours only").of_five(),
    fault("flap", "a partition comes and goes, several times a second").moment(),
    fault("disk-full-primary", "the primary's disk is full"),
    fault("disk-full-one", "a disk is full"),
    fault("disk-full-all", "all disks are full"),
    fault("power-primary", "power loss of the primary's machine").leaves_majority(),
    fault("power-one", "power loss of any machine").leaves_majority(),
    fault("power-all", "power loss of all machines at once"),
    fault(
        "power-disk-primary",
        "power loss of all machines, and the primary's disk does not survive it",
    ),
    fault(
        "clock-jump",
        "wall clocks jump by seconds to years, on some nodes",
    )
    .leaves_majority(),
    fault(
        "clock-monotonic",
        "a node restarts with another monotonic clock",
    )
    .leaves_majority(),
    fault(
        "disk-lost",
        "a disk is lost, and the node comes back with an empty one",
    )
    .leaves_majority(),
    fault("handoff", "a storm of POST /promote")
        .moment()
        .gentle(),
    fault("rolling", "all nodes are restarted in turn by SIGTERM")
        .moment()
        .gentle(),
    fault(
        "versions",
        "the same, each time as the other of two versions (--other)",
    )
    .moment()
    .gentle(),
    fault(
        "member",
        "a node is removed, and joins again with an empty disk",
    )
    .leaves_majority(),
    fault(
        "member-back",
        "a node is removed, works on without a vote, and is added again",
    )
    .leaves_majority(),
    fault(
        "slow-links",
        "what nodes say to each other is 10 to 150 ms late",
    ),
    fault("lossy-links", "one packet in three to twenty is lost").leaves_majority(),
    fault(
        "disk-stalls",
        "disks take no write and no sync, for up to a second at a time",
    )
    .moment(),
    fault(
        "disk-damaged",
        "a flipped bit, a lost sector or a torn end in a file of a machine that lost its power",
    )
    .leaves_majority(),
    fault(
        "client-kill",
        "kill -9 of programs in the middle of their transactions",
    )
    .moment(),
    fault(
        "replaced",
        "a database file is replaced: by cp, late, in pieces, by rename, by a file that is no database",
    )
    .moment()
    .gentle(),
    fault(
        "secrets",
        "nodes use TLS; their certificates are renewed and their authority is replaced",
    )
    .moment()
    .gentle(),
    fault("copies", "databases are exported and imported all the time").moment(),
];

/// Finds faults by `a` or `a+b`.
pub(crate) fn faults(names: &str) -> Result<Vec<Fault>> {
    let find = |name: &str| match FAULTS.iter().find(|fault| fault.name == name) {
        Some(fault) => Ok(*fault),
        None => bail!("no fault is called {name}: see litefs-jepsen faults"),
    };
    names.split('+').map(find).collect()
}

/// Breaks things for so long; returns when what held, for the checkers.
pub(crate) fn run(
    cluster: &mut Cluster,
    faults: &[Fault],
    how_long: Duration,
    dice: &mut Dice,
) -> Result<Vec<Window>> {
    let mut windows = Vec::new();
    let end = now() + u64::try_from(how_long.as_micros()).unwrap_or(0);
    while now() < end {
        let mut order = faults.to_vec();
        dice.shuffle(&mut order);
        for (number, fault) in order.iter().enumerate() {
            if number > 0 {
                cluster.sleep(Duration::from_millis(dice.between(50, 1500)))?;
            }
            let at = now();
            let (what, has_effect) = inject(cluster, *fault, dice)?;
            cluster.faults += u64::from(fault.name != "none");
            *cluster.effects.entry(fault.name).or_default() |= has_effect;
            cluster.diary.push((at, format!("{}: {what}", fault.name)));
        }
        let begin = now();
        if order.iter().any(|fault| !fault.is_moment) {
            // Longer than a lease, often longer than a busy timeout, now and then long enough to see writes go on.
            let hold = match dice.below(3) {
                _ if order.iter().any(|fault| fault.is_long) => dice.between(12_000, 15_000),
                0 => dice.between(300, 1500),
                1 => dice.between(1500, 5000),
                _ => dice.between(8000, 14_000),
            };
            cluster.sleep(Duration::from_millis(hold))?;
        }
        let loud = order.iter().filter(|fault| !fault.is_quiet).count();
        if loud <= 1 && order.iter().all(|fault| fault.leaves_majority) {
            windows.push(Window {
                fault: order[0].name.to_owned(),
                begin,
                end: now(),
                slowest_sync: cluster.slowest_sync(),
            });
        }
        cluster.heal()?;
        cluster.note("healed");
        if order
            .iter()
            .any(|f| ["disk-lost", "member", "power-disk-primary"].contains(&f.name))
        {
            // The next one must not be a second loss at the same time.
            if !cluster.settled(order[0].name)? {
                return Ok(windows);
            }
            let databases = cluster.settings.workload.names();
            let is_level = cluster.wait("the new node to be level", READY, |c| {
                let positions = databases.iter().map(|db| c.positions(db));
                positions.flatten().all(|pos| pos.is_some())
            });
            if let Err(error) = is_level {
                crate::interrupt::check()?;
                // The checkers see what is left.
                cluster
                    .troubles
                    .push(format!("{}: {error:#}", order[0].name));
                return Ok(windows);
            }
            cluster.note("the new node votes");
        }
        cluster.sleep(Duration::from_millis(dice.between(300, 4000)))?;
    }
    Ok(windows)
}

/// Both ways between two nodes.
fn both(a: usize, b: usize) -> [(usize, usize); 2] {
    [(a, b), (b, a)]
}

/// Everything between two groups.
fn between(ours: &[usize], theirs: &[usize]) -> BTreeSet<(usize, usize)> {
    let pairs = ours.iter().flat_map(|a| theirs.iter().map(|b| (*a, *b)));
    pairs.flat_map(|(a, b)| both(a, b)).collect()
}

#[expect(
    clippy::too_many_lines,
    reason = "one arm for each fault, straight down"
)]
fn inject(cluster: &mut Cluster, fault: Fault, dice: &mut Dice) -> Result<(String, bool)> {
    let all: Vec<usize> = (0..cluster.nodes.len()).collect();
    let any = dice.one(&all).unwrap_or(0);
    let targets_primary = fault.name.contains("primary")
        || ["partition-half", "slow-disk-failover"].contains(&fault.name);
    let target = match targets_primary {
        true => cluster.primary_soon()?,
        false => any,
    };
    let others: Vec<usize> = all.iter().copied().filter(|i| *i != target).collect();
    let mut said = format!("n{target}");
    // What asks daemons for something may be refused.
    let mut has_effect = true;
    match fault.name {
        "none" => said.clear(),
        "kill-primary" | "kill-one" => cluster.nodes[target].kill(),
        "kill-all" => {
            cluster
                .nodes
                .iter_mut()
                .for_each(crate::cluster::Node::kill);
            said = "all".into();
        }
        "pause-primary" | "pause-one" => cluster.nodes[target].pause(),
        "pause-all" => {
            cluster
                .nodes
                .iter_mut()
                .for_each(crate::cluster::Node::pause);
            said = "all".into();
        }
        "suspend-primary" | "suspend-one" => cluster.nodes[target].suspend(),
        "suspend-all" => {
            cluster
                .nodes
                .iter_mut()
                .for_each(crate::cluster::Node::suspend);
            said = "all".into();
        }
        "slow-disk-failover" => {
            // The node that was killed last may still be starting, and no majority would be left.
            cluster.settled(fault.name)?;
            let takes = Duration::from_millis(dice.between(10, 401));
            for node in &cluster.nodes {
                node.syncs.take(takes);
            }
            cluster.sleep(Duration::from_millis(dice.between(200, 1500)))?;
            cluster.nodes[target].kill();
            said += &format!(" killed, syncs take {takes:?}");
        }
        "slow-disk-primary" => said += &format!(" {:?}", slow_disks(cluster, &[target], dice)),
        "slow-disks" => {
            let mut some = all;
            dice.shuffle(&mut some);
            // As often one node as all.
            let count = match dice.below(3) {
                0 => 1,
                1 => some.len(),
                _ => 1 + usize::try_from(dice.below(some.len() as u64)).unwrap_or(0),
            };
            some.truncate(count);
            said = format!("{some:?} {:?}", slow_disks(cluster, &some, dice));
        }
        "partition-primary" | "partition-one" => {
            cluster.cut_network(between(&[target], &others))?
        }
        "partition-half" => {
            let friend = dice.one(&others).unwrap_or(0);
            let rest: Vec<usize> = others.iter().copied().filter(|i| *i != friend).collect();
            cluster.cut_network(between(&[target, friend], &rest))?;
            said = format!("n{target} n{friend} | the rest");
        }
        "shatter" => {
            let pairs = all.iter().flat_map(|a| all.iter().map(|b| (*a, *b)));
            cluster.cut_network(pairs.filter(|(a, b)| a != b).collect())?;
            said = "all".into();
        }
        "oneway-from-primary" => {
            cluster.cut_network(others.iter().map(|to| (target, *to)).collect())?;
        }
        "oneway-to-primary" => {
            cluster.cut_network(others.iter().map(|from| (*from, target)).collect())?;
        }
        "bridge" => {
            let mut sides = others.clone();
            dice.shuffle(&mut sides);
            let (left, right) = sides.split_at(sides.len() / 2);
            cluster.cut_network(between(left, right))?;
            said = format!("{left:?} - n{target} - {right:?}");
        }
        "ring" => {
            let mut order = all.clone();
            dice.shuffle(&mut order);
            let len = order.len();
            let mut pairs = BTreeSet::new();
            for (i, a) in order.iter().enumerate() {
                for (j, b) in order.iter().enumerate() {
                    let apart = (i + len - j) % len;
                    if apart > 1 && apart < len - 1 {
                        pairs.insert((*a, *b));
                    }
                }
            }
            cluster.cut_network(pairs)?;
            said = format!("{order:?}");
        }
        "flap" => {
            let turns = dice.between(6, 14);
            for _ in 0..turns {
                let one = dice.one(&all).unwrap_or(0);
                let rest: Vec<usize> = all.iter().copied().filter(|i| *i != one).collect();
                cluster.cut_network(between(&[one], &rest))?;
                cluster.sleep(Duration::from_millis(dice.between(30, 900)))?;
                cluster.cut_network(BTreeSet::new())?;
                cluster.sleep(Duration::from_millis(dice.between(10, 500)))?;
            }
            said = format!("{turns} times");
        }
        "disk-full-primary" | "disk-full-one" => cluster.nodes[target].disk.fill()?,
        "disk-full-all" => {
            for node in &cluster.nodes {
                node.disk.fill()?;
            }
            said = "all".into();
        }
        "power-primary" | "power-one" => cluster.cut_power(&[target])?,
        "power-all" => {
            cluster.cut_power(&all)?;
            said = "all".into();
        }
        "power-disk-primary" => {
            cluster.cut_power(&all)?;
            cluster.lose_disk(target)?;
        }
        "clock-jump" => {
            said.clear();
            for node in &cluster.nodes {
                let jumps = ["+0", "+5", "-5", "+3600", "-3600", "+400d", "-400d"];
                let jump = dice.one(&jumps).unwrap_or("+0");
                node.set_clock(jump)?;
                said += &format!("n{} {jump} ", node.index);
            }
        }
        "clock-monotonic" => {
            let ahead = Duration::from_secs(dice.one(&[3, 1000, 10_000_000]).unwrap_or(3));
            cluster.nodes[target].kill();
            cluster.nodes[target].ahead = ahead;
            cluster.start_node(target)?;
            said = format!("n{target} ahead by {ahead:?}");
        }
        "disk-lost" => cluster.lose_disk(target)?,
        "handoff" => (said, has_effect) = handoffs(cluster, dice)?,
        "rolling" | "versions" => {
            let mut order = all;
            dice.shuffle(&mut order);
            for index in order {
                cluster.nodes[index].runs_other ^= fault.name == "versions";
                match cluster.nodes[index].stop() {
                    Ok(Some(status)) if !status.success() => {
                        cluster
                            .troubles
                            .push(format!("n{index} stopped with {status}"));
                    }
                    Ok(_) => {}
                    Err(error) => cluster.troubles.push(format!("{error:#}")),
                }
                cluster.start_node(index)?;
                if !cluster.settled(fault.name)? {
                    break;
                }
                cluster.note(format!("n{index} restarted"));
                cluster.sleep(Duration::from_millis(dice.below(1500)))?;
            }
            said = "all in turn".into();
        }
        "member" => {
            let primary = cluster.primary_soon()?;
            let rest: Vec<usize> = all.into_iter().filter(|i| *i != primary).collect();
            let leaver = dice.one(&rest).unwrap_or(0);
            let id = cluster.nodes[leaver]
                .overview()
                .map(|o| o.node.id)
                .unwrap_or_default();
            cluster.lose_disk(leaver)?;
            let path = format!("/v1/cluster/remove?node={id}");
            let answer = cluster.nodes[primary].ask("POST", &path, Duration::from_secs(10));
            let status = answer.map(|(status, _)| status);
            has_effect = matches!(status, Ok(200));
            said = format!("n{leaver} ({id}) removed: {status:?}");
        }
        "member-back" => {
            let primary = cluster.primary_soon()?;
            let rest: Vec<usize> = all.into_iter().filter(|i| *i != primary).collect();
            let leaver = dice.one(&rest).unwrap_or(0);
            (said, has_effect) = cluster.remove_member(leaver, primary);
        }
        "slow-links" => {
            said.clear();
            for index in all {
                let late = Duration::from_millis(dice.between(5, 75));
                cluster.delays.set_link(index, late);
                said += &format!("n{index} {late:?} ");
            }
        }
        "lossy-links" => {
            let one_in = dice.between(3, 20);
            for node in &cluster.nodes {
                node.lose_packets(Some(one_in))?;
            }
            said = format!("one in {one_in}");
        }
        "disk-stalls" => {
            let turns = dice.between(5, 12);
            for _ in 0..turns {
                let at = cluster.nodes[dice.one(&all).unwrap_or(0)].disk.at.clone();
                disks::stall(&at, dice.between(20, 1000))?;
                cluster.sleep(Duration::from_millis(dice.below(300)))?;
            }
            said = format!("{turns} times");
        }
        "disk-damaged" => {
            cluster.cut_power(&[target])?;
            cluster.power_on(target)?;
            said += &format!(": {}", disks::damage(&cluster.nodes[target].data(), dice)?);
            cluster.damaged_disks.push((target, now()));
        }
        "client-kill" => {
            let turns = dice.between(6, 20);
            for _ in 0..turns {
                let index = dice.one(&all).unwrap_or(0);
                let program = dice.below(PROGRAMS);
                cluster.nodes[index].kill_clients(Some(program));
                cluster.start_clients(index)?;
                cluster.sleep(Duration::from_millis(dice.between(50, 700)))?;
            }
            said = format!("{turns} times");
        }
        "replaced" => (said, has_effect) = replaced::replace(cluster, dice)?,
        "secrets" => said = secrets::change(cluster, dice)?,
        "copies" => (said, has_effect) = copies::copy(cluster, dice)?,
        other => bail!("{other} is not made yet"),
    }
    Ok((said, has_effect))
}

/// Makes disks slow, each by a time of its own: as often by tens of milliseconds as by hundreds.
fn slow_disks(cluster: &Cluster, nodes: &[usize], dice: &mut Dice) -> Vec<Duration> {
    let slow = nodes.iter().map(|node| {
        let millis = match dice.below(2) {
            0 => dice.between(10, 100),
            _ => dice.between(100, 1001),
        };
        let takes = Duration::from_millis(millis);
        cluster.nodes[*node].syncs.take(takes);
        takes
    });
    slow.collect()
}

fn handoffs(cluster: &mut Cluster, dice: &mut Dice) -> Result<(String, bool)> {
    let all: Vec<usize> = (0..cluster.nodes.len()).collect();
    let (mut done, mut refused) = (0, Vec::new());
    let end = now() + 1_000_000 * dice.between(3, 8);
    while now() < end {
        let to = dice.one(&all).unwrap_or(0);
        // Who is the primary already is asked for nothing.
        if cluster.nodes[to].overview().is_some_and(|o| o.is_primary) {
            continue;
        }
        match cluster.nodes[to].ask("POST", "/promote", Duration::from_secs(15)) {
            Ok((200, _)) => done += 1,
            Ok((status, body)) => refused.push(format!("{status} {body:.200}")),
            Err(error) => refused.push(format!("{error:#}")),
        }
        cluster.sleep(Duration::from_millis(dice.below(400)))?;
    }
    let last = refused.last().map(String::as_str).unwrap_or_default();
    let said = format!("{done} done, {} refused {last}", refused.len());
    Ok((said, done > 0))
}
