//! One run: random faults and random work, then a time without faults in which the cluster must
//! heal.

pub(crate) mod birth;
pub(crate) mod drills;
mod gated;
mod loans;
pub(crate) mod offers;
mod platform;
mod regions;
pub(crate) mod sleeps;
mod volumes;

use std::collections::BTreeSet;

use self::sleeps::FIRST_SLEEP_SEED;
use super::client::Promise;
use super::distance::FIRST_FAR_SEED;
use super::files::FIRST_FILES_SEED;
use super::gates::{FIRST_COUNTER_SEED, FIRST_GATED_SEED};
use super::loans::FIRST_LOAN_SEED;
use super::members::{FIRST_PLATFORM_SEED, FIRST_VOLUME_SEED, Seating};
use super::mutants::{Mutant, is_on};
use super::offers::{Confirmers, FIRST_OFFER_SEED};
use super::raft::Durability;
use super::regions::FIRST_REGION_SEED;
use super::world::{Counts, Forwarding, Id, MACHINE, MS, Node, Thread, Us, World};
use litefs_base::DbName;

/// The result of one run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Report {
    /// A hash of all events and their times.
    pub(crate) trace: u64,
    pub(crate) counts: Counts,
}

/// A run that broke a rule.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) seed: u64,
    pub(crate) what: String,
    pub(crate) story: String,
}

/// How often faults go on for a while, and then all is well.
const ROUNDS: u32 = 2;
/// How long faults go on.
const CHAOS: Us = 5_000 * MS;
/// How long a cluster without faults may take until writes are open and all nodes have caught up.
const HEAL: Us = 12_000 * MS;
/// How long it may take if disks stay slow.
const HEAL_SLOWLY: Us = 40_000 * MS;

/// The things that a platform moves at random times.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Platform {
    Idle,
    Machines,
    MachinesAndVolumes,
}

struct Chaos {
    world: World,
    dbs: Vec<DbName>,
    is_peace: bool,
    /// Whether the run also has slow disks, stopped machines and unusual programs.
    has_everyday_faults: bool,
    has_sleeps: bool,
    platform: Platform,
    /// Machines to start or to continue, and when.
    due: Vec<(Us, Id)>,
    /// The highest number that a machine has had, as far as the platform has changed any.
    last_machine: u64,
    /// The newest snapshot that the platform has of a volume.
    snapshot: Option<volumes::Snapshot>,
}

/// Makes a world without nodes.
fn begin(seed: u64, keeps_log: bool) -> Chaos {
    let names = ["a", "b", "c", "d", "e"].map(|name| name.parse().expect("a name"));
    Chaos {
        world: World::new(seed, keeps_log),
        dbs: names.into(),
        is_peace: false,
        has_everyday_faults: false,
        has_sleeps: false,
        platform: Platform::Idle,
        due: Vec::new(),
        last_machine: 0,
        snapshot: None,
    }
}

/// Starts the cluster of a seed.
fn start(seed: u64, keeps_log: bool, has_files: bool) -> Chaos {
    let chaos = begin(seed, keeps_log);
    let (mut world, mut dbs) = (chaos.world, chaos.dbs);
    if has_files {
        dbs[1] = DbName::files();
    }
    world.setting.is_gated = seed >= FIRST_GATED_SEED;
    world.setting.has_counters = seed >= FIRST_COUNTER_SEED;
    let seed = seed % FIRST_GATED_SEED;
    let mut durabilities: Vec<_> = dbs
        .iter()
        .map(|db| (db.clone(), some_durability(&mut world)))
        .collect();
    let mut n = if world.one_in(5) { 5 } else { 3 };
    if seed >= FIRST_REGION_SEED {
        // These clusters are large. Three nodes begin them, and the others ask to join.
        dbs.truncate(2);
        if !world.setting.is_gated {
            durabilities[0].1 = Durability::Quorum;
        }
        n = 3;
        world.start_fleet(seed);
    } else if seed >= FIRST_FAR_SEED {
        n = world.pick(&[3, 3, 5, 6]);
        world.spread(n);
    }
    for id in world.nodes.len() as u64 + 1..=n {
        world.add(id);
        world.start(id);
    }
    world.raft_form(&(1..=n).collect(), &durabilities);
    world.net.short_logs = if world.one_in(3) { 4 } else { 25 };
    world.net.compactions = if world.one_in(3) { 2 } else { 10 };
    if (FIRST_PLATFORM_SEED..FIRST_FAR_SEED).contains(&seed) {
        *world.seating() = Some(Seating::default());
    }
    // Slow disks leave time for fewer epochs and commits, so most seeds go without them.
    let has_everyday_faults = seed % 3 == 1;
    world.client.has_returning_values = has_everyday_faults;
    world.setting.stops_machines = has_everyday_faults && world.one_in(2);
    Chaos {
        world,
        dbs,
        has_everyday_faults,
        platform: match seed {
            FIRST_PLATFORM_SEED..FIRST_VOLUME_SEED => Platform::Machines,
            FIRST_VOLUME_SEED..FIRST_FAR_SEED => Platform::MachinesAndVolumes,
            _ => Platform::Idle,
        },
        ..chaos
    }
}

/// Kills the primary of a busy cluster in which each sync takes `sync_time`. Returns how long it is
/// until another node opens writes.
pub(crate) fn failover(seed: u64, sync_time: Us) -> Us {
    let mut chaos = start(seed, false, false);
    let primary = chaos.wait_for_primary();
    chaos.pass(500 * MS);
    for node in chaos.world.nodes.values_mut() {
        node.delays.sync_time = Some(sync_time..sync_time + 1);
    }
    let time = chaos.world.random(500 * MS..1_000 * MS);
    chaos.pass(time);
    chaos.world.kill(primary, true);
    let death = chaos.world.now;
    chaos.wait_for_primary();
    chaos.world.now - death
}

/// Has a program commit on an old primary after that node has caught up with the new one. No other
/// program commits, but one may keep its transaction in another database. Says whether all nodes
/// are equal in the end.
pub(crate) fn heals_after_a_late_commit(seed: u64, has_other_writer: bool) -> bool {
    let mut chaos = start(seed, false, false);
    let (old, db) = (chaos.wait_for_primary(), chaos.dbs[0].clone());
    let other = chaos.dbs[1].clone();
    chaos.pass(300 * MS);
    let world = &mut chaos.world;
    world.run_until(world.now + 2_000 * MS);
    world.write(old, &db, 5_000 * MS);
    if has_other_writer {
        world.write(old, &other, 60_000 * MS);
    }
    world.set_paused(old, true, false);
    world.run_until(world.now + 3_000 * MS);
    world.set_paused(old, false, false);
    // A simulated node connects only between two tries to revoke writes, which is seldom.
    world.run_until(world.now + if has_other_writer { 20_000 } else { 4_000 } * MS);
    world.check_healed();
    world.failure.is_none()
}

/// Has a short epoch lose a file and its row, and write another file that reaches one follower.
/// Returns whether the next primary has the row, and whether it has the file.
pub(crate) fn loses_for_one_epoch(seed: u64) -> Option<(bool, bool)> {
    let mut chaos = start(FIRST_GATED_SEED + 3 * seed, false, true);
    let (old, rows, files) = (
        chaos.wait_for_primary(),
        chaos.dbs[0].clone(),
        DbName::files(),
    );
    let write = |world: &mut World, id, db| {
        world.write(id, db, MS);
        world.run_until(world.now + 100 * MS);
        Some(world.node(id).disk.dbs.get(db)?.log.last()?.id)
    };
    let world = &mut chaos.world;
    write(world, old, &files).zip(write(world, old, &rows))?;
    world.run_until(world.now + 1_000 * MS);
    let others = Vec::from_iter(world.ids().into_iter().filter(|id| *id != old));
    (world.net.frozen).extend(others.iter().flat_map(|id| [(old, *id), (*id, old)]));
    let (file, row) = write(world, old, &files).zip(write(world, old, &rows))?;
    world.set_paused(old, true, true);
    for id in &others {
        let until = world.now + 20_000 * MS;
        world.node(*id).delays.stalled.insert(Thread::Accept, until);
    }
    world.run_until(world.now + 2_000 * MS);
    let primary = |world: &World| {
        let mut nodes = world.nodes.values();
        Some(
            nodes
                .find(|it| it.is_up && !it.is_paused && it.process.is_primary())?
                .id,
        )
    };
    let short = primary(world)?;
    write(world, short, &files)?;
    world.kill(short, true);
    world.net.frozen.clear();
    world.set_paused(old, false, true);
    world.run_until(world.now + 4_000 * MS);
    assert_eq!(world.failure, None);
    let dbs = &world.nodes[&primary(world)?].disk.dbs;
    Some((dbs[&rows].has(row), dbs[&files].has(file)))
}

/// Has all nodes write two databases without a pause or a fault, beside forms and long polls.
/// Returns the longest waits of a request and of a borrower, in milliseconds.
pub(crate) fn waits_beside_loans(seed: u64) -> [u64; 2] {
    let mut chaos = start(3 * seed, false, false);
    chaos.wait_for_primary();
    let world = &mut chaos.world;
    world.setting.forwarding = Forwarding::WithRequests;
    // The first long polls show what they are.
    world.run_until(world.now + 5_000 * MS);
    for _ in 0..1_000 {
        for id in world.ids() {
            let db = world.pick(&[&chaos.dbs[0], &chaos.dbs[1]]);
            world.write(id, db, MS);
            world.write_on_replica(id, db, MS);
        }
        world.run_until(world.now + 10 * MS);
    }
    assert_eq!(world.failure, None);
    [
        "longest wait of a request, ms",
        "longest wait of a borrower, ms",
    ]
    .map(|what| world.counts.get(what).copied().unwrap_or(0))
}

/// Runs one seed.
pub(crate) fn run(seed: u64, keeps_log: bool) -> Result<Report, Failure> {
    let has_files = seed % FIRST_LOAN_SEED >= FIRST_FILES_SEED;
    let mut chaos = start(seed % FIRST_FILES_SEED, keeps_log, has_files);
    chaos.has_sleeps = seed >= FIRST_SLEEP_SEED;
    if seed % FIRST_SLEEP_SEED >= FIRST_OFFER_SEED {
        chaos.world.setting.confirmers = Confirmers::Voters;
    }
    if seed % FIRST_OFFER_SEED >= FIRST_LOAN_SEED {
        let kinds = [Forwarding::Alone, Forwarding::WithRequests];
        chaos.world.setting.forwarding = chaos.world.pick(&kinds);
        if seed.is_multiple_of(3) {
            chaos.loan_drill();
            chaos.make_peace();
        }
    }
    let (named_seed, seed) = (seed, seed % FIRST_FILES_SEED);
    chaos.world.net.has_many_leases = seed % 6 == 3;
    let has_regions = seed % FIRST_GATED_SEED >= FIRST_REGION_SEED;
    // The other drills need the times of one place, and voters that stay.
    if has_regions {
        chaos.region_drills();
        chaos.make_peace();
    } else if seed >= FIRST_COUNTER_SEED {
        chaos.collide(seed);
        chaos.make_peace();
    } else if seed.is_multiple_of(3)
        && (FIRST_GATED_SEED..FIRST_GATED_SEED + FIRST_PLATFORM_SEED).contains(&seed)
    {
        chaos.gated_drill(seed / 3);
        chaos.make_peace();
    } else if seed % 3 == 2 && seed % FIRST_GATED_SEED < FIRST_PLATFORM_SEED {
        chaos.drill(seed / 3);
        chaos.make_peace();
    } else if seed % 3 == 2 && chaos.platform == Platform::MachinesAndVolumes {
        chaos.volume_drill(seed / 3);
        chaos.make_peace();
    }
    // Random faults take long in large clusters.
    if !has_regions || seed % 5 == 4 || chaos.has_sleeps {
        chaos.live();
    }
    let world = &mut chaos.world;
    let commits = world.client.committed.iter();
    for commit in commits {
        let of = match commit.promise {
            Promise::Nobody => "commits that wait for nobody",
            Promise::Bounded { .. } => "commits with a bound",
            Promise::Quorum { .. } => "commits of a quorum",
        };
        *world.counts.entry(of).or_default() += 1;
    }
    match world.failure.take() {
        None => Ok(Report {
            trace: world.trace,
            counts: std::mem::take(&mut world.counts),
        }),
        Some(what) => Err(Failure {
            seed: named_seed,
            what,
            story: world.story(),
        }),
    }
}

fn some_durability(world: &mut World) -> Durability {
    match world.random(0..6) {
        _ if world.setting.is_gated => Durability::Gated,
        0 => Durability::Async,
        1 => Durability::Bounded {
            ms: world.random(20..500),
            transactions: world.random(0..8),
        },
        _ => Durability::Quorum,
    }
}

impl Chaos {
    fn live(&mut self) {
        for _ in 0..ROUNDS {
            if self.has_everyday_faults && self.world.one_in(2) {
                self.world.plot_comeback();
            }
            let end = self.world.now + self.world.stretched(CHAOS);
            while self.world.now < end && self.world.failure.is_none() {
                let wait = self.world.random(10..300) * MS;
                self.pass(self.world.stretched(wait));
                self.act();
                if self.has_everyday_faults {
                    self.everyday_fault();
                }
                if self.platform != Platform::Idle {
                    self.world.check(); // while the nodes of the last news are as they were
                    self.platform_move();
                }
                if self.platform == Platform::MachinesAndVolumes {
                    self.volume_move();
                }
                if self.has_sleeps {
                    self.sleep_move();
                }
            }
            self.make_peace();
        }
    }

    /// Lets time pass, while programs write.
    fn pass(&mut self, time: Us) {
        let end = self.world.now + time;
        while self.world.now < end && self.world.failure.is_none() {
            let next = self.world.now + self.world.random(MS..12 * MS);
            self.world.run_until(next.min(end));
            let now = self.world.now;
            while let Some(i) = self.due.iter().position(|(at, _)| *at <= now) {
                let (_, id) = self.due.remove(i);
                self.revive(id);
            }
            for id in self.world.ids() {
                if !self.world.one_in(2) {
                    continue;
                }
                let i = self.world.random(0..self.dbs.len() as u64);
                let i = usize::try_from(i).unwrap_or(0);
                let db = self.dbs[i].clone();
                // Two there are from the beginning, the others sooner or later.
                let is_there = self.world.nodes[&id].disk.dbs.contains_key(&db);
                if i >= 2 && !is_there && !self.is_peace && !self.world.one_in(60) {
                    continue;
                }
                let is_long = now < self.world.long_writes_until && self.world.one_in(3);
                let lasts = match self.world.random(0..200) {
                    _ if is_long => self.world.random(20 * MS..1_500 * MS),
                    0 => 1_500 * MS,
                    1..10 => 60 * MS,
                    _ => MS,
                };
                self.world.write(id, &db, lasts);
                if self.world.setting.forwarding != Forwarding::Off && i < 2 {
                    self.world.write_on_replica(id, &db, lasts);
                }
                if self.world.setting.is_gated && self.world.one_in(2) {
                    self.world.request(id, &db);
                }
            }
        }
    }

    fn any(&mut self) -> Id {
        let ids = self.world.ids();
        let i = self.world.random(0..ids.len() as u64);
        ids[usize::try_from(i).unwrap_or(0)]
    }

    /// Picks a node, and prefers the primary.
    fn victim(&mut self) -> Id {
        let mut nodes = self.world.nodes.values();
        let primary = nodes.find(|node| node.is_up && node.process.is_primary());
        match primary.map(|node| node.id) {
            Some(id) if self.world.one_in(2) => id,
            _ => self.any(),
        }
    }

    fn later(&mut self, id: Id, from: Us, to: Us) {
        let wait = self.world.random(from * MS..to * MS);
        let at = self.world.now + self.world.stretched(wait);
        self.due.push((at, id));
    }

    fn revive(&mut self, id: Id) {
        if !self.world.nodes.contains_key(&id) {
            return;
        }
        match self.world.nodes[&id].is_up {
            true => self.world.set_paused(id, false, false),
            false => self.world.start(id),
        }
    }

    fn act(&mut self) {
        // A plot is given its time.
        if !self.world.plots.is_empty() && !self.world.one_in(4) {
            return;
        }
        match self.world.random(0..150) {
            140..146 => self.set_durability(),
            146.. => self.drop_db(),
            100..140 => self.world.plot(),
            0..14 => self.kill(),
            14..17 => self.kill_all(),
            17..30 => self.pause(),
            30..46 => self.cut(),
            46..62 => self.heal(),
            62..68 => self.slow_net(),
            68..80 => self.hand_over(),
            80..87 => self.lose_disk(),
            87..92 => self.remove_voter(),
            92..97 => {
                let id = self.victim();
                self.world.note(|| format!("streams of {id} break"));
                self.world.reset_streams(id);
            }
            _ => {}
        }
        if self.world.net.has_many_leases && self.world.one_in(4) {
            let id = self.victim();
            self.world.change_lease(id);
        }
    }

    fn everyday_fault(&mut self) {
        // A plot is given its time.
        if !self.world.plots.is_empty() && self.world.one_in(2) {
            return;
        }
        let (id, db) = (self.victim(), self.any_db());
        match self.world.random(0..40) {
            0..2 => self.world.slow_syncs(),
            2 => self.fast_syncs(),
            3..5 => {
                let is_shown = self.world.one_in(4);
                self.world.stop_machine(id, is_shown);
                self.later(id, 20, 2_500);
            }
            5..13 => self.world.keep_lock(id, &db),
            13..19 => self.world.replace_db(id, &db),
            _ => {}
        }
    }

    fn fast_syncs(&mut self) {
        self.world.note(|| "all disks are fast".to_owned());
        for node in self.world.nodes.values_mut() {
            node.delays.sync_time = None;
        }
    }

    fn wait_for_primary(&mut self) -> Id {
        let primary = self.find_primary();
        primary.unwrap_or_else(|| panic!("{:?}", self.world.failure))
    }

    /// Lets time pass until there is a primary. Returns `None` if the run fails first.
    fn find_primary(&mut self) -> Option<Id> {
        let end = self.world.now + HEAL_SLOWLY;
        while self.world.now < end {
            self.pass(10 * MS);
            if self.world.failure.is_some() {
                return None;
            }
            let mut nodes = self.world.nodes.values();
            if let Some(node) = nodes.find(|node| node.is_up && node.process.is_primary()) {
                return Some(node.id);
            }
        }
        self.world.failure = Some(format!("no primary: {}", self.state()));
        None
    }

    fn any_db(&mut self) -> DbName {
        let i = self.world.random(0..self.dbs.len() as u64);
        self.dbs[usize::try_from(i).unwrap_or(0)].clone()
    }

    fn set_durability(&mut self) {
        let (on, db) = (self.victim(), self.any_db());
        let durability = some_durability(&mut self.world);
        self.world.raft_set(on, &db, durability);
    }

    fn drop_db(&mut self) {
        let (on, db) = (self.victim(), self.any_db());
        self.world.drop_db(on, &db);
    }

    fn kill(&mut self) {
        let id = self.victim();
        let is_power_cut = self.world.one_in(2);
        self.world
            .note(|| format!("kill {id}, power cut {is_power_cut}"));
        self.world.kill(id, is_power_cut);
        self.later(id, 5, 1_500);
    }

    fn kill_all(&mut self) {
        self.world.note(|| "power cut of all".to_owned());
        for id in self.world.ids() {
            self.world.kill(id, true);
            self.later(id, 5, 800);
        }
    }

    fn pause(&mut self) {
        let id = self.victim();
        let with_programs = self.world.one_in(2);
        self.world
            .note(|| format!("pause {id}, programs {with_programs}"));
        self.world.set_paused(id, true, with_programs);
        self.later(id, 20, 2_000);
    }

    fn cut(&mut self) {
        let machines: BTreeSet<u64> = self.world.ids().iter().map(|id| id % MACHINE).collect();
        let victim = self.victim() % MACHINE;
        let shape = self.world.random(0..4);
        let mut some = BTreeSet::from([victim]);
        if shape == 0 {
            for machine in &machines {
                if self.world.one_in(2) {
                    some.insert(*machine);
                }
            }
        }
        let other = self.any() % MACHINE;
        let both = self.world.random(0..3);
        self.world
            .note(|| format!("cut {some:?} shape {shape} both {both}"));
        for a in &some {
            for b in machines.iter().filter(|b| !some.contains(b)) {
                // Shape 1: one machine from one other.
                if shape == 1 && *b != other {
                    continue;
                }
                if both != 1 {
                    self.world.net.cut.insert((*a, *b));
                }
                if both != 2 {
                    self.world.net.cut.insert((*b, *a));
                }
            }
        }
    }

    fn heal(&mut self) {
        let is_partly = self.world.one_in(3);
        self.world.note(|| format!("heal, partly {is_partly}"));
        let keep = self.world.random(0..u64::MAX);
        let is_kept = |(a, b): &(u64, u64)| is_partly && keep >> ((a * 7 + b) % 64) & 1 == 1;
        self.world.net.cut.retain(is_kept);
    }

    fn slow_net(&mut self) {
        let i = self.world.random(0..4);
        let slowest = [1, 10, 45, 90][usize::try_from(i).unwrap_or(0)] * MS;
        self.world.net.delay = 100..slowest;
        self.world.net.lose_percent = u32::try_from(self.world.random(0..20)).unwrap_or(0);
        self.world.net.double_percent = u32::try_from(self.world.random(0..20)).unwrap_or(0);
    }

    fn hand_over(&mut self) {
        let (from, to) = (self.victim(), self.any());
        if from != to && self.world.nodes[&from].is_up {
            self.world.hand_over(from, to);
        }
    }

    /// A machine dies, and comes back with an empty disk: as another node. Only while the others
    /// have a quorum's worth of disks.
    fn lose_disk(&mut self) {
        let id = self.victim();
        if self.have_all_joined() && self.world.nodes.values().all(|node| node.is_up) {
            self.replace_disk(id);
        }
    }

    /// Returns whether all nodes vote, know that, and have accepted an epoch.
    fn have_all_joined(&self) -> bool {
        let ids: BTreeSet<Id> = self.world.ids().into_iter().collect();
        self.world.nodes.values().all(|node| {
            node.raft.voters() == ids && node.raft.sets().len() == 1 && node.disk.accepted > 0
        })
    }

    fn replace_disk(&mut self, id: Id) {
        self.world.note(|| format!("{id} loses its disk"));
        self.world.count("disks lost");
        let node = self.take_away(id);
        let world = &mut self.world;
        let new = match is_on(Mutant::EmptyDiskKeepsId) {
            true => id,
            false => id + MACHINE,
        };
        world.add(new);
        if is_on(Mutant::EmptyDiskKeepsId) {
            world.node(new).raft = node.raft;
            world.node(new).run = node.run;
        }
        self.later(new, 5, 800);
    }

    /// Removes a node and its disk for good.
    fn take_away(&mut self, id: Id) -> Node {
        self.world.kill(id, false);
        let node = self.world.nodes.remove(&id).expect("a node");
        let world = &mut self.world;
        for copy in node.disk.dbs.values() {
            let ids = copy
                .log
                .iter()
                .map(|tx| tx.id)
                .chain(copy.wal.iter().copied());
            world.client.excused.extend(ids);
        }
        world.client.excused.extend(&node.disk.quarantine);
        node
    }

    fn remove_voter(&mut self) {
        let (on, id) = (self.victim(), self.any());
        let mut voters = self.world.nodes[&on].raft.voters();
        if on == id || voters.len() < 3 || !voters.remove(&id) || self.world.seating().is_some() {
            return;
        }
        self.world.begin_change(on, voters);
    }

    fn make_peace(&mut self) {
        if self.world.failure.is_some() {
            return;
        }
        self.world.note(|| "peace".to_owned());
        self.is_peace = true;
        self.world.end_plots();
        self.world.net.cut.clear();
        self.world.net.delay = 100..MS;
        self.world.net.lose_percent = 0;
        self.world.net.double_percent = 0;
        self.due.clear();
        let gone = self.gone_for_good();
        for id in self.world.ids() {
            match gone == Some(id) {
                true => self.world.kill(id, false),
                false => self.revive(id),
            }
        }
        self.last_blow();
        if self.has_everyday_faults && self.world.one_in(2) {
            self.fast_syncs();
        }
        let is_slow = self
            .world
            .nodes
            .values()
            .any(|node| node.delays.sync_time.is_some());
        let patience = self
            .world
            .stretched(if is_slow { HEAL_SLOWLY } else { HEAL });
        let end = self.world.now + patience;
        let before = self.world.client.committed.len();
        loop {
            self.pass(50 * MS);
            if self.world.failure.is_some() {
                return;
            }
            let new = &self.world.client.committed[before..];
            let is_open = self.dbs.iter().all(|db| new.iter().any(|c| c.db == *db));
            if is_open {
                break;
            }
            if self.world.now > end {
                self.world.failure = Some(format!(
                    "not all databases take commits {} s after all was well: {}",
                    patience / 1_000_000,
                    self.state()
                ));
                return;
            }
        }
        // No program writes from here on.
        while !self.is_caught_up() || self.world.waiting_gate().is_some() {
            let next = self.world.now + 50 * MS;
            self.world.run_until(next);
            if self.world.failure.is_some() || self.world.now > end + patience {
                break;
            }
        }
        if self.world.failure.is_none() {
            self.world.check_healed();
            if self.world.failure.is_some() {
                let state = self.state();
                self.world.note(|| state);
            }
        }
        if let Some(gone) = gone {
            self.revive(gone);
        }
        self.is_peace = false;
    }

    /// One process more dies, at a bad moment, and is back at once.
    fn last_blow(&mut self) {
        if self.world.one_in(3) {
            return;
        }
        self.world.plot_short_death();
        let end = self.world.now + 2_000 * MS;
        while self.world.failure.is_none() && self.world.now < end && !self.world.plots.is_empty() {
            self.pass(20 * MS);
        }
        self.world.plots.clear();
        while self.world.failure.is_none() && !self.world.reliefs.is_empty() {
            self.pass(20 * MS);
        }
    }

    /// One machine may be down for ever: the others are a majority.
    fn gone_for_good(&mut self) -> Option<Id> {
        let id = self.any();
        (self.have_all_joined() && self.world.one_in(2)).then_some(id)
    }

    fn is_caught_up(&self) -> bool {
        let up = self.world.nodes.values().filter(|node| node.is_up);
        let mut primaries = up.filter(|node| node.process.is_primary());
        let Some(primary) = primaries.next() else {
            return false;
        };
        let epoch = primary.process.epoch();
        let mut up = self.world.nodes.values().filter(|node| node.is_up);
        up.all(|node| {
            node.disk.accepted == epoch
                && primary.disk.dbs.iter().all(|(db, copy)| {
                    copy.wal.is_empty()
                        && node.disk.dbs.get(db).map(|c| c.pos()) == Some(copy.pos())
                })
        })
    }

    fn state(&self) -> String {
        let mut text = String::new();
        for (id, node) in &self.world.nodes {
            text += &format!(
                "\n{id}: raft {:?}, seen {}, accepted {}, {}, {:?}",
                node.raft,
                node.disk.seen,
                node.disk.accepted,
                self.world.positions(*id),
                node.process
            );
        }
        text
    }
}
