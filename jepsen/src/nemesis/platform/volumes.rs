//! Moves that copy, restore and break volumes.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use rusqlite::Connection;

use super::{await_writes, pause, places};
use crate::cluster::{Cluster, Node, Peers, READY};
use crate::dice::Dice;
use crate::history::now;

/// A database that no client uses. Its damage cannot spread through a program's writes.
pub(crate) const ARCHIVE: &str = "archive.db";
/// SQLite's default, which all workloads keep.
const PAGE_LEN: u64 = 4096;

fn snapshot(cluster: &Cluster, place: usize) -> Result<PathBuf> {
    let image = cluster.settings.dir.join(format!("snapshot{place}.img"));
    cluster.nodes[place].disk.snapshot(&image)?;
    Ok(image)
}

/// Gives a machine that is off the volume of a snapshot.
///
/// All machines of the suite share one kernel. So the boot that the volume remembers is changed, as
/// it would be on another machine (docs/internals/formats/data-dir.md).
fn attach(node: &Node, image: &Path) -> Result<()> {
    node.disk.restore(image)?;
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    for path in ["session", "mounts"].map(|name| node.data().join(name)) {
        if let Ok(text) = fs::read_to_string(&path) {
            fs::write(&path, text.replace(boot.trim(), "an-earlier-boot"))?;
        }
    }
    Ok(())
}

pub(super) fn clone(cluster: &mut Cluster, place: usize, dice: &mut Dice) -> Result<String> {
    let (original, host) = (cluster.nodes[place].host, cluster.free_host(place)?);
    let image = snapshot(cluster, place)?;
    let (settings, is_staging) = (cluster.settings.clone(), dice.below(2) == 0);
    let copy = cluster.add_machine(host)?;
    attach(copy, &image)?;
    if is_staging {
        copy.peers = Peers::Staging;
    }
    copy.start(&settings)?;
    copy.may_end();
    let began = now();
    await_writes(cluster, "clone")?;
    pause(cluster, 2000, 5000, dice)?;
    // The copy has met its original, and must not take its place now.
    cluster.switch_off(&[original]);
    await_writes(cluster, "clone, without its original")?;
    cluster.power_on(place)?;
    cluster.start_node(place)?;
    pause(cluster, 1000, 4000, dice)?;
    cluster.remove_extra(host)?;
    cluster.injected.clones.push((host, began, now()));
    let kind = if is_staging { "staging" } else { "a member" };
    Ok(format!("n{original} to n{host}, set up as {kind}"))
}

pub(super) fn restore(cluster: &mut Cluster, place: usize, dice: &mut Dice) -> Result<String> {
    let image = snapshot(cluster, place)?;
    // An election adds to Raft's log, which then goes back too.
    let has_election = dice.below(2) == 0;
    if has_election {
        let primary = cluster.primary_soon()?;
        cluster.nodes[primary].kill();
        await_writes(cluster, "the kill before a restore")?;
        cluster.start_node(primary)?;
        cluster.settled("the kill before a restore")?;
    }
    pause(cluster, 1000, 5000, dice)?;
    cluster.cut_power(&[place])?;
    attach(&cluster.nodes[place], &image)?;
    cluster.injected.damaged_disks.push((place, now()));
    cluster.start_node(place)?;
    let host = cluster.nodes[place].host;
    Ok(format!("n{host}; an election between: {has_election}"))
}

/// The restored machines start first, and may write before the one with the newest data is back.
pub(super) fn restore_majority(
    cluster: &mut Cluster,
    survivor: usize,
    dice: &mut Dice,
) -> Result<String> {
    if cluster.injected.lost_majority.is_some() {
        return Ok("nothing more".into());
    }
    let mut others = places(cluster, dice);
    others.retain(|place| *place != survivor);
    let images = others.iter().map(|place| snapshot(cluster, *place));
    let images: Vec<PathBuf> = images.collect::<Result<_>>()?;
    pause(cluster, 10_000, 15_000, dice)?;
    cluster.injected.lost_majority = Some(now());
    cluster.cut_power(&others)?;
    let host = cluster.nodes[survivor].host;
    cluster.switch_off(&[host]);
    for (place, image) in others.iter().zip(&images) {
        attach(&cluster.nodes[*place], image)?;
        cluster.start_node(*place)?;
    }
    pause(cluster, 1000, 25_000, dice)?;
    Ok(format!("all but n{host}"))
}

/// Zeroes a page, or flips a bit at its end, where SQLite puts the first row.
fn damage_page(node: &Node, db: &str, dice: &mut Dice) -> Result<String> {
    let path = node.data().join("files").join(db);
    let file = File::options().read(true).write(true).open(&path);
    let file = file.with_context(|| format!("open {}", path.display()))?;
    let page_index = dice.below(file.metadata()?.len() / PAGE_LEN);
    let mut page = [0; 4096];
    let is_zeroed = dice.below(2) == 0;
    if !is_zeroed {
        file.read_exact_at(&mut page, page_index * PAGE_LEN)?;
        page[4095] ^= 1 << dice.below(8);
    }
    file.write_all_at(&page, page_index * PAGE_LEN)?;
    file.sync_all()?;
    let what = if is_zeroed { "zeros" } else { "a bit" };
    let page_no = page_index + 1;
    Ok(format!("n{}: {what} in page {page_no} of {db}", node.host))
}

/// Makes the archive of a client's database, unless it exists. Waits until all nodes have it.
fn make_archive(cluster: &mut Cluster) -> Result<()> {
    let primary = cluster.primary_soon()?;
    let mount = cluster.nodes[primary].mount();
    let archive = mount.join(ARCHIVE);
    if !archive.exists() {
        let db = Connection::open(mount.join(&cluster.settings.workload.names()[0]))?;
        db.busy_timeout(Duration::from_secs(10))?;
        db.execute("VACUUM INTO ?1", [archive.to_string_lossy()])?;
    }
    cluster.wait("the archive everywhere", READY, |c| c.is_level(ARCHIVE))
}

pub(super) fn rot(cluster: &mut Cluster, place: usize, dice: &mut Dice) -> Result<String> {
    make_archive(cluster)?;
    let bytes = |node: &Node| fs::read(node.data().join("files").join(ARCHIVE));
    let whole = bytes(&cluster.nodes[place])?;
    let said = damage_page(&cluster.nodes[place], ARCHIVE, dice)?;
    // A start is when a node may take the damage for a commit.
    let then = match dice.below(4) {
        0 => "nothing",
        1 => {
            cluster.nodes[place].kill();
            "a kill"
        }
        2 => {
            cluster.cut_power(&[place])?;
            "a power loss"
        }
        _ => {
            let all: Vec<usize> = cluster.nodes.iter().map(|node| node.host).collect();
            cluster.switch_off(&all);
            "a restart of all"
        }
    };
    cluster.heal()?;
    let said = format!("{said}, then {then}");
    cluster.wait(&format!("whole archives after {said}"), READY, |c| {
        let is_whole = |node| bytes(node).is_ok_and(|now| now == whole);
        c.nodes.iter().all(is_whole)
    })?;
    Ok(said)
}

pub(super) fn rot_without_power(
    cluster: &mut Cluster,
    place: usize,
    dice: &mut Dice,
) -> Result<String> {
    let all = places(cluster, dice);
    cluster.cut_power(&all)?;
    cluster.power_on(place)?;
    let mut databases = cluster.settings.workload.names();
    dice.shuffle(&mut databases);
    cluster.injected.damaged_disks.push((place, now()));
    damage_page(&cluster.nodes[place], &databases[0], dice)
}

pub(super) fn turn_read_only(cluster: &mut Cluster, place: usize) -> Result<String> {
    let node = &mut cluster.nodes[place];
    node.may_end();
    node.disk.turn_read_only()?;
    await_writes(cluster, "disk-read-only")?;
    cluster.nodes[place].plug_out();
    cluster.nodes[place].gone_dark();
    Ok(format!("n{}", cluster.nodes[place].host))
}

pub(super) fn hang(cluster: &mut Cluster, place: usize) -> Result<String> {
    let _frozen = cluster.nodes[place].disk.freeze()?;
    await_writes(cluster, "disk-hangs")?;
    Ok(format!("n{}", cluster.nodes[place].host))
}
