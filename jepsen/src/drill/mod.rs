//! The drill: an operator relies on a backup in S3, and then needs it.
//!
//! | when | what happens |
//! |---|---|
//! | during the faults | `litefs backup now` runs again and again, and the store has outages (`routine`) |
//! | after the usual checks | the cluster is lost and recovered twice, and the old machines return between (`disasters`) |
//! | then | each state that was reported is restored |
//! | last, in one run of three | the bucket is emptied |
//!
//! This module only records the results. `checker::drill` judges them.

mod commands;
mod disasters;
mod routine;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Instant;

use anyhow::{Context as _, Result};

use self::disasters::Disasters;
use crate::checker::{Drill, State};
use crate::cluster::Cluster;
use crate::dice::Dice;

pub(crate) use routine::Routine;

/// How many restores run at the same time.
const RESTORER_COUNT: usize = 4;

/// Adds the disasters and the restores to the routine's results. The clients must have stopped.
pub(crate) fn finish(cluster: &mut Cluster, mut drill: Drill) -> Result<Drill> {
    let began = Instant::now();
    let mut dice = Dice::new(cluster.settings.seed ^ 0xd215);
    let empties_bucket = cluster.settings.seed.is_multiple_of(3);
    // Across regions, the replicas of a new cluster need many round trips for their databases.
    cluster.remove_distance();
    let mut disasters = Disasters::new(cluster, &mut drill);
    let mut result = disasters.lose_twice(&mut dice);
    disasters
        .cluster
        .note("drill: restoring the reported states");
    disasters.drill.states = restore_reported(disasters.cluster, disasters.drill)?;
    if empties_bucket {
        result = result.and_then(|()| disasters.empty_bucket(&mut dice));
    }
    crate::interrupt::check()?;
    cluster.note("drill: over");
    drill.failure = result.err().map(|error| format!("{error:#}"));
    let uploads = serde_json::to_vec(&drill.uploads)?;
    fs::write(cluster.settings.dir.join("uploads.json"), uploads)?;
    drill.took = began.elapsed();
    Ok(drill)
}

/// Restores each reported state by its TXID, without a node.
fn restore_reported(
    cluster: &Cluster,
    drill: &Drill,
) -> Result<BTreeMap<(String, String), Result<State, String>>> {
    let dir = cluster.settings.dir.join("reported");
    fs::create_dir_all(&dir)?;
    let reported = drill.uploads.iter().flat_map(|it| it.result.clone());
    let reported = Vec::from_iter(BTreeSet::from_iter(reported.flatten()));
    let restore = |(db, pos): &(String, String)| {
        let name = format!("{}-{db}.db", pos.replace('/', "-"));
        let printed = commands::restore(cluster, db, pos, &dir.join(&name));
        ((db.clone(), pos.clone()), name, printed)
    };
    let restored = std::thread::scope(|scope| {
        let shares = reported.chunks(reported.len().div_ceil(RESTORER_COUNT).max(1));
        let threads = shares.map(|share| scope.spawn(|| Vec::from_iter(share.iter().map(restore))));
        let ended = Vec::from_iter(threads).into_iter().map(|it| it.join().ok());
        ended.collect::<Option<Vec<_>>>()
    });
    let restored = restored.context("the thread of a restore panicked")?;
    let mut contents = cluster.contents(&dir, "")?;
    let states = restored.into_iter().flatten().map(|(key, name, printed)| {
        let content = contents.remove(&name).unwrap_or(Err("no file".into()));
        let state = printed.and_then(|pos| content.map(|content| State { pos, content }));
        (key, state)
    });
    Ok(states.collect())
}
