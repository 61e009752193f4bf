//! Moves that replace, add, remove and stop machines. A platform waits for health, not for votes.

use anyhow::Result;

use super::{await_writes, pause, places};
use crate::cluster::{Cluster, READY};
use crate::dice::Dice;
use crate::history::now;

/// Starts an empty machine beside each of these places. Returns their hosts once all are healthy.
fn add(cluster: &mut Cluster, places: &[usize]) -> Result<Vec<usize>> {
    let mut hosts = Vec::new();
    for place in places {
        let host = cluster.free_host(*place)?;
        cluster.add_machine(host)?;
        hosts.push(host);
    }
    start_extras(cluster)?;
    Ok(hosts)
}

/// Starts the machines that were added, and waits until all are healthy.
pub(super) fn start_extras(cluster: &mut Cluster) -> Result<()> {
    for node in &mut cluster.machines.extras {
        node.start(&cluster.settings)?;
    }
    await_health(cluster)
}

fn await_health(cluster: &mut Cluster) -> Result<()> {
    cluster.wait("all machines to be healthy", READY, |c| {
        c.existing().all(|node| node.is_healthy())
    })
}

/// Puts an empty machine in the place of one that is off, at the same address or at another.
fn put_in_place(cluster: &mut Cluster, place: usize, dice: &mut Dice) -> Result<usize> {
    let hosts = [cluster.nodes[place].host, cluster.free_host(place)?];
    let host = dice.one(&hosts).unwrap_or(hosts[0]);
    cluster.add_machine(host)?;
    cluster.take_place(host)?;
    Ok(host)
}

/// Stops machines, all at once or one after the other.
fn switch_off(cluster: &mut Cluster, hosts: &[usize], dice: &mut Dice) -> &'static str {
    let (size, how) = match dice.below(2) {
        0 => (hosts.len(), "at once"),
        _ => (1, "in turn"),
    };
    hosts.chunks(size).for_each(|some| cluster.switch_off(some));
    how
}

pub(super) fn hosts_of(cluster: &Cluster, places: &[usize]) -> Vec<usize> {
    places.iter().map(|at| cluster.nodes[*at].host).collect()
}

pub(super) fn replace(cluster: &mut Cluster, all: &[usize], dice: &mut Dice) -> Result<String> {
    let is_new_first = dice.below(2) == 0;
    let old = hosts_of(cluster, all);
    for (place, host) in all.iter().zip(&old) {
        if is_new_first {
            let new = add(cluster, &[*place])?;
            cluster.switch_off(&[*host]);
            cluster.take_place(new[0])?;
        } else {
            cluster.switch_off(&[*host]);
            put_in_place(cluster, *place, dice)?;
            await_health(cluster)?;
        }
    }
    let first = if is_new_first { "new" } else { "old" };
    let new = hosts_of(cluster, all);
    Ok(format!("{old:?} by {new:?}, the {first} one first"))
}

pub(super) fn die(cluster: &mut Cluster, place: usize, dice: &mut Dice) -> Result<String> {
    let old = cluster.nodes[place].host;
    cluster.cut_power(&[place])?;
    cluster.injected.lost_disks.push((place, now()));
    await_writes(cluster, "machine-dies")?;
    let new = put_in_place(cluster, place, dice)?;
    Ok(format!("n{old}, then n{new}"))
}

pub(super) fn blue_green(cluster: &mut Cluster, all: &[usize], dice: &mut Dice) -> Result<String> {
    let (old, new) = (hosts_of(cluster, all), add(cluster, all)?);
    let how = switch_off(cluster, &old, dice);
    new.iter().try_for_each(|host| cluster.take_place(*host))?;
    Ok(format!("{old:?} by {new:?}, stopped {how}"))
}

pub(super) fn scale(cluster: &mut Cluster, all: &[usize], dice: &mut Dice) -> Result<String> {
    let count = usize::try_from(dice.below(all.len() as u64)).unwrap_or(0) + 1;
    let (old, new) = (hosts_of(cluster, all), add(cluster, &all[..count])?);
    pause(cluster, 500, 6000, dice)?;
    let pick = |(old, new): (&usize, &usize)| if dice.below(2) == 0 { *old } else { *new };
    let gone: Vec<usize> = old.iter().zip(&new).map(pick).collect();
    let how = switch_off(cluster, &gone, dice);
    for host in &new {
        match gone.contains(host) {
            true => cluster.remove_extra(*host)?,
            false => cluster.take_place(*host)?,
        }
    }
    Ok(format!("{new:?} added, {gone:?} stopped {how}"))
}

pub(super) fn sleep(cluster: &mut Cluster, some: &[usize], dice: &mut Dice) -> Result<String> {
    let hosts = hosts_of(cluster, some);
    let how = switch_off(cluster, &hosts, dice);
    if 2 * some.len() < cluster.nodes.len() {
        await_writes(cluster, "sleep")?;
    }
    pause(cluster, 500, 10_000, dice)?;
    for place in places(cluster, dice) {
        if some.contains(&place) {
            cluster.power_on(place)?;
            cluster.start_node(place)?;
            pause(cluster, 0, 3000, dice)?;
        }
    }
    Ok(format!("{hosts:?}, stopped {how}"))
}
