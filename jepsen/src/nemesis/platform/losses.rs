//! Moves in which the site loses several machines together, without a warning.
//!
//! Writes must resume while the machines are gone. If they are gone for good, the wait after each
//! move in `nemesis::run` checks that.

use anyhow::{Context as _, Result};
use litefs_wan::Region;

use super::machines::{hosts_of, start_extras};
use super::{await_writes, pause, platform};
use crate::cluster::{Cluster, Labels, Node};
use crate::dice::Dice;
use crate::nemesis::Fault;
use crate::nemesis::cuts::between;

const ADDED_COUNT: usize = 3;

/// They need the workload `site` in three or more regions.
#[rustfmt::skip]
pub(crate) const LOSSES: &[Fault] = &[
    platform("scale-back", "three machines are added, and get SIGKILL together"),
    platform("partition-region", "all machines of a region are cut off, until the others write"),
    platform("power-region", "all machines of a region lose their power, until the others write"),
    platform("blue-green-kill", "machines of a new release start, and all old ones get SIGKILL"),
];

pub(super) fn scale_back(cluster: &mut Cluster, dice: &mut Dice) -> Result<String> {
    let present = cluster.nodes.iter().filter_map(|it| it.labels.region);
    let regions = draw_regions(present.collect(), dice)?;
    let mut added = Vec::new();
    for (place, region) in regions.iter().enumerate() {
        let labels = Labels {
            region: Some(*region),
            ..cluster.nodes[place].labels
        };
        added.push(cluster.add_labelled(place, labels)?);
    }
    start_extras(cluster)?;
    cluster.await_steady_votes()?;
    cluster.note(format!("SIGKILL to {added:?}"));
    cluster.machines.extras.iter_mut().for_each(Node::plug_out);
    for host in &added {
        cluster.remove_extra(*host)?;
    }
    Ok(format!("{added:?} in {regions:?}"))
}

/// Draws the present regions, or those others that are nearest to the home or farthest from it.
fn draw_regions(present: Vec<Region>, dice: &mut Dice) -> Result<Vec<Region>> {
    let home = *present.first().context("the run has no regions")?;
    let mut regions: Vec<Region> = Region::all().filter(|it| !present.contains(it)).collect();
    regions.sort_by_key(|it| home.round_trip(*it));
    match dice.below(3) {
        0 => regions = present,
        1 => regions.reverse(),
        _ => {}
    }
    regions.truncate(ADDED_COUNT);
    Ok(regions)
}

/// Takes the primary's region first, and then any region and the primary's in turn.
pub(super) fn lose_region(cluster: &mut Cluster, name: &str, dice: &mut Dice) -> Result<String> {
    cluster.await_steady_votes()?;
    let all: Vec<usize> = (0..cluster.nodes.len()).collect();
    let target = match cluster.injected.count % 2 {
        0 => cluster.primary_soon()?,
        _ => dice.one(&all).unwrap_or(0),
    };
    let region = |place: usize| cluster.nodes[place].labels.region;
    let (lost, rest): (Vec<usize>, Vec<usize>) =
        (all.into_iter()).partition(|place| region(*place) == region(target));
    cluster.note(format!("{lost:?} are lost"));
    match name {
        "power-region" => cluster.cut_power(&lost)?,
        _ => cluster.cut_network(between(&lost, &rest))?,
    }
    await_writes(cluster, name)?;
    pause(cluster, 0, 4000, dice)?;
    Ok(format!("{lost:?}"))
}

/// A deploy waits for the health of the new machines, and not for their votes.
pub(super) fn blue_green(cluster: &mut Cluster, all: &[usize]) -> Result<String> {
    let (old, mut new) = (hosts_of(cluster, all), Vec::new());
    for place in all {
        let mut labels = cluster.nodes[*place].labels;
        labels.release.no += 1;
        new.push(cluster.add_labelled(*place, labels)?);
    }
    start_extras(cluster)?;
    cluster.note(format!("SIGKILL to {old:?}"));
    cluster.nodes.iter_mut().for_each(Node::plug_out);
    new.iter().try_for_each(|host| cluster.take_place(*host))?;
    Ok(format!("{old:?} by {new:?}"))
}
