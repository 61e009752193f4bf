//! Breaks power, disks, membership and the network, and heals them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::{Cluster, READY, address};
use crate::checker::{Rollout, Window};
use crate::history::{Micros, now};
use crate::replaced::{Look, Put};

/// The faults so far.
#[derive(Default)]
pub(crate) struct Injected {
    /// Disks that were lost: node, and when.
    pub(crate) lost_disks: Vec<(usize, Micros)>,
    /// The same of disks that lost a part of a file, were restored, or were replaced.
    pub(crate) damaged_disks: Vec<(usize, Micros)>,
    /// Copies of volumes: their host, and from when to when they ran.
    pub(crate) clones: Vec<(usize, Micros, Micros)>,
    /// When most volumes were restored.
    pub(crate) lost_majority: Option<Micros>,
    /// Times inside a move in which a majority was well.
    pub(crate) windows: Vec<Window>,
    /// Each fault, and from when to when it held.
    pub(crate) spans: Vec<(&'static str, Micros, Micros)>,
    /// The releases that were deployed.
    pub(crate) rollouts: Vec<Rollout>,
    /// How many faults were injected.
    pub(crate) count: u64,
    /// Their kinds, and whether any of each had an effect.
    pub(crate) effects: BTreeMap<&'static str, bool>,
}

/// The results of the fault `replaced`.
#[derive(Default)]
pub(crate) struct Replacements {
    /// Versions of a file that is replaced, and what readers saw of it.
    pub(crate) puts: Vec<Put>,
    pub(crate) looks: Arc<std::sync::Mutex<Vec<Look>>>,
    pub(crate) reader_count: usize,
    /// Files of which nothing was kept.
    pub(crate) vanished: Vec<String>,
}

impl Cluster {
    /// Pulls the plugs of machines, all at once.
    pub(crate) fn cut_power(&mut self, of: &[usize]) -> Result<()> {
        for index in of {
            self.nodes[*index].plug_out();
        }
        for index in of {
            self.nodes[*index].disk.cut()?;
        }
        for index in of {
            self.nodes[*index].gone_dark();
        }
        Ok(())
    }

    /// Switches a machine on again; nothing runs yet.
    pub(crate) fn power_on(&mut self, index: usize) -> Result<()> {
        let node = &mut self.nodes[index];
        if node.is_dark {
            node.disk.come_back()?;
        }
        Ok(())
    }

    /// A disk dies with all that is on it, and an empty one takes its place.
    pub(crate) fn lose_disk(&mut self, index: usize) -> Result<()> {
        let node = &mut self.nodes[index];
        node.plug_out();
        node.gone_dark();
        node.disk.replace()?;
        self.injected.lost_disks.push((index, now()));
        Ok(())
    }

    /// Takes a node's vote. It runs on, and is added again when all is healed.
    pub(crate) fn remove_member(&mut self, index: usize, primary: usize) -> (String, bool) {
        let id = self.nodes[index]
            .overview()
            .map(|o| o.node.id)
            .unwrap_or_default();
        let path = format!("/v1/cluster/remove?node={id}");
        let answer = self.nodes[primary].ask("POST", &path, Duration::from_secs(10));
        let status = answer.map(|(status, _)| status);
        self.removed.insert(index);
        let said = format!("n{index} ({id}) removed: {status:?}");
        (said, matches!(status, Ok(200)))
    }

    /// Adds again what was removed.
    fn add_members(&mut self) -> Result<()> {
        for index in std::mem::take(&mut self.removed) {
            let url = format!("http://{}:{}", address(index), self.settings.port());
            let path = format!("/v1/cluster/add?url={url}");
            let deadline = Instant::now() + READY;
            loop {
                let primary = self.primary_soon()?;
                let answer = self.nodes[primary].ask("POST", &path, Duration::from_secs(30));
                match answer {
                    Ok((200, _)) => break,
                    other if Instant::now() > deadline => {
                        self.troubles
                            .push(format!("n{index} cannot be added again: {other:?}"));
                        break;
                    }
                    _ => self.sleep(Duration::from_millis(300))?,
                }
            }
        }
        Ok(())
    }

    /// Makes the network lose the packets from the first to the second of each pair, and no others.
    pub(crate) fn cut_network(&mut self, pairs: BTreeSet<(usize, usize)>) -> Result<()> {
        for node in &self.nodes {
            let from = |pairs: &BTreeSet<(usize, usize)>| -> Vec<String> {
                let here = pairs.iter().filter(|(_, to)| *to == node.index);
                here.map(|(from, _)| address(*from)).collect()
            };
            if from(&self.cut) != from(&pairs) {
                node.drop_packets_from(&from(&pairs))?;
            }
        }
        self.cut = pairs;
        Ok(())
    }

    /// Takes back all that can be taken back.
    pub(crate) fn heal(&mut self) -> Result<()> {
        self.cut_network(BTreeSet::new())?;
        self.delays.clear_links();
        for node in &self.nodes {
            node.lose_packets(None)?;
        }
        for index in 0..self.nodes.len() {
            self.power_on(index)?;
            let node = &mut self.nodes[index];
            node.disk.free()?;
            node.syncs.take(Duration::ZERO);
            node.set_clock("+0")?;
            node.end_busy_program();
            node.resume();
            self.start_node(index)?;
        }
        self.add_members()
    }
}
