//! The site with `litefs init --sleep all`, on a stand-in for Fly. `checker::sleeps` judges it.
//!
//! ```text
//! rounds ─┬─ visitors ─ front ─ a node's proxy
//!         |               |  '─ names, and the requests of `sleep.wake`
//!         '─ platform ◀───'     starts the machines that refuse a request
//! ```
//! The first machine begins the cluster alone. Each round then has visitors, and ends when all
//! machines have stopped.

mod front;
mod names;
mod platform;
mod visitors;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use self::platform::Platform;
use self::visitors::Visitors;
use crate::checker::{Sleeps, migration_prefix};
use crate::cluster::Cluster;
use crate::dice::Dice;
use crate::http::site::{self, Release};

/// Parts of lines in a node's log.
const ANY_FALLS_ASLEEP: &str = " asleep";
const VOTERS_FALL_ASLEEP: &str = "the voters fall asleep";
const WAITS_FOR_DNS: &str = "waiting for DNS to tell whether the app has stopped machines";

struct Run<'a> {
    platform: Platform<'a>,
    visitors: Visitors,
    dice: Dice,
    has_deploys: bool,
    has_kills: bool,
}

/// Runs the rounds of a fault. It then calls `read` while all machines are awake.
pub(crate) fn run<T>(
    cluster: &mut Cluster,
    fault: &str,
    sleep_count: usize,
    read: impl FnOnce(&mut Cluster) -> Result<T>,
) -> Result<(Sleeps, T)> {
    let mut run = Run {
        dice: Dice::new(cluster.settings.seed),
        platform: Platform {
            cluster,
            front: front::Front::default(),
            record: Sleeps::default(),
        },
        visitors: Visitors::default(),
        has_deploys: fault != "idle",
        has_kills: fault == "idle-kill",
    };
    let ended = run.live(fault == "idle-scale", sleep_count);
    // A run that has failed leaves its requests too.
    let (requests, cluster) = (run.visitors.requests().clone(), &mut *run.platform.cluster);
    let db = cluster.settings.workload.names().concat();
    for request in &requests {
        cluster.diary.push((request.begin, request.to_string()));
        if let Ok(mut events) = cluster.events.lock() {
            events.extend(request.events(&db));
        }
    }
    ended?;
    let read = read(cluster)?;
    let outside = site::outside_dir(&cluster.settings.dir);
    let pictures = cluster.pictures(&cluster.nodes[0].mount())?;
    let mut record = std::mem::take(&mut run.platform.record);
    for (no, count) in &mut record.migrations {
        let prefix = migration_prefix(*no);
        *count = pictures.keys().filter(|it| it.starts_with(&prefix)).count();
    }
    let hosts = 0..run.platform.machine_count();
    (record.cluster_ids).extend(hosts.filter_map(|host| run.platform.cluster_id(host)));
    (record.requests, record.mails) = (requests, site::effects(&outside)?);
    record.mismatches = site::mismatches(&outside)?;
    Ok((record, read))
}

impl Run<'_> {
    fn live(&mut self, grows: bool, sleep_count: usize) -> Result<()> {
        let node_count = self.platform.cluster.nodes.len();
        self.add_machine(grows)?;
        while !grows && self.platform.machine_count() < node_count {
            self.add_machine(false)?;
        }
        for round_index in 0..sleep_count {
            self.round(round_index)?;
            // The last machine also meets a silent name server.
            if self.platform.machine_count() < node_count {
                self.add_machine(self.platform.machine_count() + 1 == node_count)?;
            }
        }
        ensure!(
            self.platform.machine_count() == node_count,
            "{node_count} machines need more --sleeps"
        );
        self.wake_for_good()
    }

    fn add_machine(&mut self, is_dns_silent: bool) -> Result<()> {
        let platform = &mut self.platform;
        platform.front.state().names.is_silent = is_dns_silent;
        let host = platform.add_machine()?;
        if is_dns_silent {
            platform.wait("the log to name the silent name server", |it| {
                it.cluster.nodes[host].last_log().contains(WAITS_FOR_DNS)
            })?;
            let id = platform.cluster_id(host);
            ensure!(id.is_none(), "n{host} has the cluster {id:?} without DNS");
            platform.front.state().names.is_silent = false;
        }
        platform.await_health(host)?;
        let id = platform.cluster_id(host);
        let id = id.with_context(|| format!("n{host} has joined no cluster"))?;
        platform.record.cluster_ids.insert(id);
        Ok(())
    }

    /// One round in four deploys to sleepers, and one to a site with visitors.
    fn round(&mut self, round_index: usize) -> Result<()> {
        if self.has_deploys && round_index % 4 == 1 {
            self.deploy()?;
        }
        self.visit(1500);
        if self.has_kills && round_index.is_multiple_of(2) {
            self.pause(5000)?;
            self.kill()?;
        }
        self.await_responses()?;
        if self.has_deploys && round_index % 4 == 3 {
            self.visit(5000);
            self.deploy()?;
            // All machines may have slept through it.
            self.visit(500);
            self.await_responses()?;
        }
        for _ in 0..self.dice.between(1, 3) {
            self.await_drowsiness()?;
            if self.has_kills && self.dice.below(4) == 0 {
                self.kill()?;
            }
            self.platform.record.aimed_count += self.visit(250);
            self.await_responses()?;
        }
        (self.platform).wait("all machines to sleep", |it| it.running().count() == 0)?;
        self.platform.record.sleep_count += 1;
        self.platform.cluster.note("all machines sleep");
        self.pause(500)
    }

    fn pause(&mut self, most_ms: u64) -> Result<()> {
        (self.platform).pause(Duration::from_millis(self.dice.below(most_ms)))
    }

    /// Lets some visitors come to any machines within so much time. Returns their number.
    fn visit(&mut self, within_ms: u64) -> u64 {
        let (platform, dice) = (&self.platform, &mut self.dice);
        let (count, hosts) = (
            dice.between(1, 6),
            Vec::from_iter(0..platform.machine_count()),
        );
        for _ in 0..count {
            let (host, delay) = (
                dice.one(&hosts),
                Duration::from_millis(dice.below(within_ms)),
            );
            let site = (&*platform.cluster, &platform.front);
            (self.visitors).send(site, host.unwrap_or(0), delay, dice);
        }
        count
    }

    fn await_responses(&mut self) -> Result<()> {
        (self.platform).wait("the responses", |_| self.visitors.have_left())
    }

    /// Waits for a moment of falling asleep: when one is due, when a log tells of it, or when the
    /// first voter has ended.
    fn await_drowsiness(&mut self) -> Result<()> {
        let says = |platform: &Platform<'_>, words| {
            let mut running = platform.running().peekable();
            running.peek().is_none() || running.any(|node| node.last_log().contains(words))
        };
        let platform = &mut self.platform;
        match self.dice.below(5) {
            0 => {
                platform.pause(
                    platform
                        .cluster
                        .settings
                        .options
                        .sleep_after
                        .unwrap_or_default(),
                )?;
                self.pause(2000)
            }
            1 => platform.wait("a node to fall asleep", |it| says(it, ANY_FALLS_ASLEEP)),
            kind => {
                platform.wait("the voters to fall asleep", |it| {
                    says(it, VOTERS_FALL_ASLEEP)
                })?;
                let count = platform.running().count().max(1);
                platform.wait("an end", |it| {
                    kind < 4 || it.running().count() != count || count == 1
                })
            }
        }
    }

    fn kill(&mut self) -> Result<()> {
        let running = Vec::from_iter(self.platform.running().map(|node| node.host));
        let primary = self.platform.cluster.primary();
        let victim = primary.filter(|_| self.dice.below(2) == 0);
        (victim.or(self.dice.one(&running))).map_or(Ok(()), |host| self.platform.kill(host))
    }

    /// Rolls out a release with a migration, in a random order.
    fn deploy(&mut self) -> Result<()> {
        let no = self.platform.cluster.nodes[0].labels.release.no + 1;
        let release = Release {
            no,
            schema: no,
            ..Release::FIRST
        };
        self.platform.record.migrations.insert(no, 0);
        // Those that the platform has yet to make are stopped too.
        let mut hosts = Vec::from_iter(0..self.platform.cluster.nodes.len());
        self.dice.shuffle(&mut hosts);
        (hosts.into_iter()).try_for_each(|host| self.platform.update(host, release))
    }

    fn wake_for_good(&mut self) -> Result<()> {
        let platform = &mut self.platform;
        platform.cluster.note("all machines stay awake");
        for host in 0..platform.machine_count() {
            let front = platform.front.clone();
            platform.cluster.hub.spawn(move || front.keep_awake(host));
        }
        let db = platform.cluster.settings.workload.names().concat();
        platform.wait("all nodes to catch up", |it| {
            std::thread::sleep(Duration::from_millis(100));
            it.cluster.all_ready() && it.cluster.is_level(&db)
        })?;
        Ok(())
    }
}
