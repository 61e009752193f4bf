//! The side of the platform that starts machines. It stops one only for a deploy.
//!
//! A machine that ends with 0 stays stopped until a request wants it. Any other is restarted.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::front::Front;
use crate::checker::Sleeps;
use crate::cluster::{Cluster, Node, READY};
use crate::history::now;
use crate::http::site::Release;

const TICK: Duration = Duration::from_millis(10);
/// The time for a request that the balancer has sent to reach its machine.
const CORDON: Duration = Duration::from_millis(500);

pub(super) struct Platform<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) front: Front,
    pub(super) record: Sleeps,
}

impl Platform<'_> {
    pub(super) fn running(&self) -> impl Iterator<Item = &Node> {
        self.cluster.nodes.iter().filter(|node| node.is_running())
    }

    pub(super) fn machine_count(&self) -> usize {
        self.front.state().names.existing.len()
    }

    /// Starts the next machine, with its empty volume. Returns its host.
    pub(super) fn add_machine(&mut self) -> Result<usize> {
        let host = self.machine_count();
        let node = &self.cluster.nodes[host];
        self.front.serve(node)?;
        (self.front.state().names.existing).insert(host, node.labels.region_name());
        self.start(host).map(|()| host)
    }

    fn start(&mut self, host: usize) -> Result<()> {
        if !self.cluster.nodes[host].is_running() {
            self.cluster.note(format!("n{host} starts"));
            self.record.starts.push((host, now()));
            self.front.state().names.running.insert(host);
            self.cluster.start_node(host)?;
        }
        Ok(())
    }

    pub(super) fn kill(&mut self, host: usize) -> Result<()> {
        self.cluster.note(format!("n{host} is killed"));
        self.record.kills.push((host, now()));
        self.cluster.nodes[host].kill();
        self.start(host)
    }

    /// Returns the cluster's id on a machine's volume.
    pub(super) fn cluster_id(&self, host: usize) -> Option<String> {
        std::fs::read_to_string(self.cluster.nodes[host].data().join("clusterid")).ok()
    }

    /// Notes the machines that have ended, and starts the wanted ones.
    fn tick(&mut self) -> Result<()> {
        let mut wanted = BTreeSet::new();
        for host in 0..self.machine_count() {
            let Some(status) = self.cluster.nodes[host].take_end() else {
                continue;
            };
            self.front.state().names.running.remove(&host);
            self.record.cluster_ids.extend(self.cluster_id(host));
            let end = format!("n{host} has ended with {status}");
            self.cluster.note(&end);
            if !status.success() {
                self.cluster.troubles.push(end);
                wanted.insert(host);
            }
        }
        wanted.append(&mut self.front.state().wanted);
        wanted.into_iter().try_for_each(|host| self.start(host))
    }

    /// Runs the platform until something is so.
    pub(super) fn wait(&mut self, what: &str, is_so: impl Fn(&Self) -> bool) -> Result<()> {
        let patience = READY * 2;
        let deadline = Instant::now() + patience;
        while self.tick().map(|()| !is_so(self))? {
            crate::interrupt::check()?;
            let is_in_time = Instant::now() < deadline;
            ensure!(
                is_in_time,
                "timed out after {patience:?} waiting for {what}"
            );
            std::thread::sleep(TICK);
        }
        Ok(())
    }

    pub(super) fn pause(&mut self, how_long: Duration) -> Result<()> {
        let end = Instant::now() + how_long;
        self.wait("a pause", |_| Instant::now() >= end)
    }

    /// Waits until a machine is healthy, or has fallen asleep between two checks.
    pub(super) fn await_health(&mut self, host: usize) -> Result<()> {
        self.wait(&format!("the health of n{host}"), |it| {
            std::thread::sleep(TICK * 10);
            let node = &it.cluster.nodes[host];
            !node.is_running() || node.is_ready()
        })
    }

    /// Gives a machine another release, as `fly deploy` does. A stopped machine stays stopped.
    pub(super) fn update(&mut self, host: usize, release: Release) -> Result<()> {
        if self.cluster.nodes[host].is_running() {
            self.front.state().cordoned = Some(host);
            self.pause(CORDON)?;
            if self.machine_count() == 2 {
                self.record.outages.push((host, now()));
            }
        }
        (self.cluster).note(format!("n{host} gets release {}", release.no));
        let node = &mut self.cluster.nodes[host];
        node.labels.release = release;
        let was_running = node.is_running();
        node.ask_to_stop();
        self.wait("a stop", |it| !it.cluster.nodes[host].is_running())?;
        if was_running {
            self.start(host)?;
            self.await_health(host)?;
        }
        self.front.state().cordoned = None;
        Ok(())
    }
}

impl Drop for Platform<'_> {
    fn drop(&mut self) {
        self.front.state().is_over = true;
    }
}
