//! A random life of one backup, with the shipped claim, writer and catalog.
//!
//! A seed decides the steps, but not the timing of the writer's threads. After each step the newest
//! state is production's, and the states that a flush has reported restore by TXID and by time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::model::*;
use crate::store::Files;
use crate::writer::{Backup, Database, Settings};
use crate::{Catalog, Error, Pace, State, Target};

const SEED_COUNT: u64 = 12;
const STEP_COUNT: usize = 25;

struct World {
    dice: StdRng,
    dir: tempfile::TempDir,
    store: Arc<Watched>,
    node: Arc<Primary>,
    backup: Backup,
    cluster: String,
    epoch: u64,
    /// Earlier copies of production's volume, and the machines of clusters that were lost.
    volumes: Vec<Arc<Primary>>,
    lost_clusters: Vec<(String, Arc<Primary>)>,
    /// The reported states whose files the store has not lost, with their times in the backup.
    reported: Vec<State>,
}

impl World {
    fn new(seed: u64) -> World {
        let (dir, node) = (scratch(), Arc::<Primary>::default());
        let store = Watched::open(dir.path());
        node.commit("a", 5);
        World {
            dice: StdRng::seed_from_u64(seed),
            backup: start(store.clone(), &node, 1),
            cluster: settings(1).identity.cluster,
            epoch: 1,
            volumes: Vec::new(),
            lost_clusters: Vec::new(),
            reported: Vec::new(),
            dir,
            store,
            node,
        }
    }

    fn start(&mut self, cluster: &str, node: &Arc<Primary>) -> Backup {
        self.epoch += 1;
        let mut settings: Settings = settings(self.epoch);
        cluster.clone_into(&mut settings.identity.cluster);
        Backup::start(self.store.clone(), node.clone(), settings).unwrap()
    }

    fn move_role(&mut self, node: Arc<Primary>) {
        self.backup.stop();
        self.backup = self.start(&self.cluster.clone(), &node);
        self.node = node;
    }

    fn step(&mut self) {
        match self.dice.random_range(0..9) {
            0 => self.move_role(self.node.replica()),
            1 => self.volumes.push(self.node.replica()),
            2 => self.start_on_old_volume(),
            3 => self.recover(),
            4 => self.start_lost_cluster(),
            5 => self.lose_files(),
            6 => self.commit_while_the_store_fails(),
            _ => (0..3).for_each(|_| _ = self.node.commit("a", 5)),
        }
    }

    fn start_on_old_volume(&mut self) {
        let Some(old) = self.volumes.pop() else {
            return;
        };
        let is_behind = old.db("a").has_passed(self.node.db("a").end().pos) == Some(false);
        self.move_role(old);
        flush(&self.backup);
        assert!(
            !is_behind || self.backup.is_ahead("a"),
            "a cluster that is behind says so"
        );
        self.backup.flush(None, true, soon()).unwrap();
    }

    fn recover(&mut self) {
        let (new, cluster) = (self.node.replica(), format!("cluster {}", self.epoch));
        let old = std::mem::replace(&mut self.cluster, cluster);
        *new.origin.lock() = Some(old.clone());
        self.lost_clusters.push((old, self.node.clone()));
        self.volumes.clear();
        self.move_role(new);
    }

    fn start_lost_cluster(&mut self) {
        for (cluster, node) in self.lost_clusters.clone() {
            node.commit("a", 5);
            let flushed = self.start(&cluster, &node).flush(None, false, soon());
            assert!(matches!(flushed, Err(Error::Refused(_))), "{flushed:?}");
        }
    }

    /// Takes the files of all earlier states too, so none of those is expected any more.
    fn lose_files(&mut self) {
        let folder = ["a/ltx/9", "a"][self.dice.random_range(0..2)];
        std::fs::remove_dir_all(self.dir.path().join(folder)).unwrap();
        self.reported.clear();
    }

    fn commit_while_the_store_fails(&mut self) {
        let left = AtomicU64::new(self.dice.random_range(0..8));
        self.store
            .hook(move |_, _| match left.fetch_sub(1, SeqCst) {
                0 => Err(Error::Store("503".into())),
                _ => Ok(()),
            });
        self.node.commit("a", 5);
        let _ = self.backup.flush(None, false, soon());
        self.store.hook(|_, _| Ok(()));
    }

    fn check(&mut self) {
        eventually("a flush", || self.backup.flush(None, false, soon()).is_ok());
        assert_newest(&*self.store, &self.node, "a");
        let newest = restore(&*self.store, "a", Target::Newest).unwrap().0;
        self.reported.push(newest);
        self.reported.dedup();
        let state = self.reported[self.dice.random_range(0..self.reported.len())];
        assert_reachable(&*self.store, state);
    }
}

/// Some listed history has the state by its TXID, and its time gives it without a number.
fn assert_reachable(files: &dyn Files, state: State) {
    let catalog = Catalog::open(files, "a").unwrap();
    let numbers = catalog
        .histories()
        .unwrap()
        .into_iter()
        .map(|(it, _)| Some(it.number));
    let mut plans = numbers.chain([None]).filter_map(|number| {
        let catalog = Catalog::of_history(files, "a", number).unwrap();
        catalog.plan(Target::Txid(state.pos.txid)).ok()
    });
    let by_txid = plans.find(|plan| plan.state.pos == state.pos);
    let by_txid = by_txid.unwrap_or_else(|| panic!("no history has {state:?}"));
    by_txid.check(files, Pace::MODEST, &|| Ok(())).unwrap();
    assert_eq!(
        catalog.plan(Target::Time(state.time_ms)).unwrap().state.pos,
        state.pos
    );
}

#[test]
fn each_reported_state_stays_restorable_through_a_random_life() {
    for seed in 0..SEED_COUNT {
        println!("seed {seed}");
        let mut world = World::new(seed);
        world.check();
        for _ in 0..STEP_COUNT {
            world.step();
            world.check();
        }
        (world.reported.iter()).for_each(|state| assert_reachable(&*world.store, *state));
    }
}
