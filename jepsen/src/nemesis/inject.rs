//! Injects one fault. Each family of faults has a function, which returns `None` for the others.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Result, bail};

use super::cuts::between;
use super::{Fault, busy, copies, disks, platform, replaced, secrets};
use crate::client::PROGRAMS;
use crate::cluster::{Cluster, Node};
use crate::dice::Dice;
use crate::history::now;

/// A line for the diary, and whether the fault had an effect.
type Effect = (String, bool);

pub(super) fn inject(cluster: &mut Cluster, fault: Fault, dice: &mut Dice) -> Result<Effect> {
    if fault.is_platform {
        return match platform::make(cluster, fault.name, dice) {
            Ok(said) => Ok((said, true)),
            // The checkers see what is left.
            Err(error) => {
                crate::interrupt::check()?;
                cluster.troubles.push(format!("{}: {error:#}", fault.name));
                Ok(("it did not come to its end".into(), true))
            }
        };
    }
    let all = indexes(cluster);
    let any = dice.one(&all).unwrap_or(0);
    let targets_primary = fault.name.contains("primary")
        || ["partition-half", "slow-disk-failover"].contains(&fault.name);
    let target = match targets_primary {
        true => cluster.primary_soon()?,
        false => any,
    };
    for family in [in_processes, in_network, in_disks, in_clocks, in_operations] {
        if let Some(effect) = family(cluster, fault, target, dice)? {
            return Ok(effect);
        }
    }
    bail!("no family of faults has {}", fault.name)
}

fn indexes(cluster: &Cluster) -> Vec<usize> {
    (0..cluster.nodes.len()).collect()
}

fn in_processes(
    cluster: &mut Cluster,
    fault: Fault,
    target: usize,
    dice: &mut Dice,
) -> Result<Option<Effect>> {
    let all = indexes(cluster);
    let mut said = format!("n{target}");
    match fault.name {
        "none" => said.clear(),
        "kill-primary" | "kill-one" => cluster.nodes[target].kill(),
        "kill-all" => {
            cluster.nodes.iter_mut().for_each(Node::kill);
            said = "all".into();
        }
        "pause-primary" | "pause-one" => cluster.nodes[target].pause(),
        "pause-all" => {
            cluster.nodes.iter_mut().for_each(Node::pause);
            said = "all".into();
        }
        "suspend-primary" | "suspend-one" => cluster.nodes[target].suspend(),
        "suspend-all" => {
            cluster.nodes.iter_mut().for_each(Node::suspend);
            said = "all".into();
        }
        "busy-primary" => return Ok(Some((said, busy::begin(cluster, &[target])?))),
        "busy-all" => return Ok(Some(("all".into(), busy::begin(cluster, &all)?))),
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
        _ => return Ok(None),
    }
    Ok(Some((said, true)))
}

fn in_network(
    cluster: &mut Cluster,
    fault: Fault,
    target: usize,
    dice: &mut Dice,
) -> Result<Option<Effect>> {
    let all = indexes(cluster);
    let others: Vec<usize> = all.iter().copied().filter(|i| *i != target).collect();
    let mut said = format!("n{target}");
    match fault.name {
        "partition-primary" | "partition-one" => {
            cluster.cut_network(between(&[target], &others))?
        }
        "partition-primary-briefly" => {
            cluster.cut_network(between(&[target], &others))?;
            let is_primary = |node: &Node| node.overview().is_some_and(|it| it.is_primary);
            let elected = cluster.wait("another primary", Duration::from_secs(15), |cluster| {
                others.iter().any(|i| is_primary(&cluster.nodes[*i]))
            });
            cluster.sleep(Duration::from_millis(dice.between(300, 2000)))?;
            return Ok(Some((said, elected.is_ok())));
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
        _ => return Ok(None),
    }
    Ok(Some((said, true)))
}

fn in_disks(
    cluster: &mut Cluster,
    fault: Fault,
    target: usize,
    dice: &mut Dice,
) -> Result<Option<Effect>> {
    let all = indexes(cluster);
    let mut said = format!("n{target}");
    match fault.name {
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
        "disk-lost" => cluster.lose_disk(target)?,
        "disk-stalls" => {
            let turns = dice.between(5, 12);
            for _ in 0..turns {
                let frozen = cluster.nodes[dice.one(&all).unwrap_or(0)].disk.freeze()?;
                std::thread::sleep(Duration::from_millis(dice.between(20, 1000)));
                drop(frozen);
                cluster.sleep(Duration::from_millis(dice.below(300)))?;
            }
            said = format!("{turns} times");
        }
        "disk-damaged" => {
            cluster.cut_power(&[target])?;
            cluster.power_on(target)?;
            said += &format!(": {}", disks::damage(&cluster.nodes[target].data(), dice)?);
            cluster.injected.damaged_disks.push((target, now()));
        }
        _ => return Ok(None),
    }
    Ok(Some((said, true)))
}

fn in_clocks(
    cluster: &mut Cluster,
    fault: Fault,
    target: usize,
    dice: &mut Dice,
) -> Result<Option<Effect>> {
    let mut said = format!("n{target}");
    match fault.name {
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
        _ => return Ok(None),
    }
    Ok(Some((said, true)))
}

fn in_operations(
    cluster: &mut Cluster,
    fault: Fault,
    _target: usize,
    dice: &mut Dice,
) -> Result<Option<Effect>> {
    let all = indexes(cluster);
    let said;
    // A daemon may refuse an operation.
    let mut has_effect = true;
    match fault.name {
        "handoff" => (said, has_effect) = handoffs(cluster, dice)?,
        "rolling" | "versions" | "upgrade" => {
            let mut order = all;
            dice.shuffle(&mut order);
            for index in order {
                match cluster.nodes[index].stop() {
                    Ok(Some(status)) if !status.success() => {
                        cluster
                            .troubles
                            .push(format!("n{index} stopped with {status}"));
                    }
                    Ok(_) => {}
                    Err(error) => cluster.troubles.push(format!("{error:#}")),
                }
                let runs_other = &cluster.nodes[index].runs_other;
                let is_next = fault.name == "versions" && !runs_other.load(Ordering::Acquire);
                if fault.mixes_versions() {
                    runs_other.store(is_next, Ordering::Release);
                }
                cluster.start_node(index)?;
                if !cluster.settled(fault.name)? {
                    break;
                }
                cluster.note(format!("n{index} restarted"));
                // An upgrade happens once in a run, so its mixed clusters work for longer.
                let most_ms = if fault.name == "upgrade" { 6000 } else { 1500 };
                cluster.sleep(Duration::from_millis(dice.below(most_ms)))?;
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
        "replaced" => (said, has_effect) = replaced::replace(cluster, dice)?,
        "secrets" => said = secrets::change(cluster, dice)?,
        "copies" => (said, has_effect) = copies::copy(cluster, dice)?,
        _ => return Ok(None),
    }
    Ok(Some((said, has_effect)))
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
    const OVERTIME_US: u64 = 60_000_000;
    let all: Vec<usize> = (0..cluster.nodes.len()).collect();
    let (mut done, mut refused) = (0, Vec::new());
    let end = now() + 1_000_000 * dice.between(3, 8);
    // A primary refuses while its programs are in long transactions, and one try can fill the time.
    while now() < end || done == 0 && refused.len() < 5 && now() < end + OVERTIME_US {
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
