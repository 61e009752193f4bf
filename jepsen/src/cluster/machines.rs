//! Machines come and go, while the cluster keeps its number of places.
//!
//! A place has the clients, and its number is the `node` of the history. A host is an address. With
//! three places, the machines of place 1 have the hosts 1, 4, 7 and 10, all in one region. A machine
//! is named after its host.
//!
//! ```text
//! add_machine ─▶ extra ─take_place─▶ in `Cluster::nodes` ─take_place─▶ retired
//!                  '──────────────── remove_extra ──────────────────────▲
//! ```

use std::fs;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, Result};
use litefs_wan::Namespace;

use super::{Cluster, Node, Peers, address};
use crate::history::now;

/// The addresses of the places, as a load balancer knows them.
pub(crate) type Front = Arc<Mutex<Vec<String>>>;

/// The machines that have no place.
pub(crate) struct Machines {
    /// The network of each host.
    nets: Vec<Namespace>,
    /// They run, or are about to, and have no clients.
    pub(crate) extras: Vec<Node>,
    /// Only their logs are left.
    pub(crate) retired: Vec<Node>,
    pub(crate) front: Front,
}

impl Machines {
    pub(super) fn new(nets: Vec<Namespace>, place_count: usize) -> Machines {
        Machines {
            nets,
            extras: Vec::new(),
            retired: Vec::new(),
            front: Arc::new(Mutex::new((0..place_count).map(address).collect())),
        }
    }

    pub(crate) fn host_count(&self) -> usize {
        self.nets.len()
    }

    /// Returns a function that names the host which then has a place, and its network.
    pub(crate) fn follow(&self, place: usize) -> impl Fn() -> (usize, Namespace) + use<> {
        let (nets, front) = (self.nets.clone(), self.front.clone());
        move || {
            let front = front.lock().unwrap_or_else(PoisonError::into_inner);
            let host = (0..nets.len()).find(|host| address(*host) == front[place]);
            let host = host.unwrap_or(place);
            (host, nets[host].clone())
        }
    }
}

impl Cluster {
    /// Returns the machines that have a place, and the extras.
    pub(crate) fn existing(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().chain(&self.machines.extras)
    }

    /// Returns all machines that there ever were.
    pub(crate) fn ever(&self) -> impl Iterator<Item = &Node> {
        self.existing().chain(&self.machines.retired)
    }

    /// Returns the next host of a place that no machine has.
    pub(crate) fn free_host(&self, place: usize) -> Result<usize> {
        let (step, count) = (self.nodes.len(), self.machines.nets.len());
        let mut hosts = (1..count / step).map(|no| (self.nodes[place].host + no * step) % count);
        let free = hosts.find(|host| self.existing().all(|node| node.host != *host));
        free.with_context(|| format!("place {place} has no free host"))
    }

    /// Makes an extra with an empty disk, and returns it. Nothing runs on it yet.
    pub(crate) fn add_machine(&mut self, host: usize) -> Result<&mut Node> {
        let name = format!("n{host}.{}", self.ever().count());
        let dir = self.settings.dir.join(name);
        fs::create_dir_all(dir.join("mnt"))?;
        let mut node = Node::new(
            host % self.nodes.len(),
            dir,
            self.machines.nets[host].clone(),
            &self.settings,
        )?;
        node.host = host;
        self.machines.extras.push(node);
        self.list_peers();
        Ok(self.machines.extras.last_mut().expect("it was just added"))
    }

    /// Destroys the machine of an extra's place, and moves the clients to the extra.
    pub(crate) fn take_place(&mut self, host: usize) -> Result<()> {
        let mut new = self.take_extra(host)?;
        let place = new.index;
        new.count_clients_after(&self.nodes[place]);
        let old = std::mem::replace(&mut self.nodes[place], new);
        self.retire(old)?;
        self.injected.damaged_disks.push((place, now()));
        let front = self.machines.front.lock();
        front.unwrap_or_else(PoisonError::into_inner)[place] = address(host);
        self.note(format!("n{host} has place {place}"));
        self.start_node(place)
    }

    /// Gives their places to the extras at these hosts. The machines that had them become extras.
    pub(crate) fn swap_places(&mut self, hosts: &[usize]) -> Result<()> {
        for host in hosts {
            let new = self.take_extra(*host)?;
            let place = new.index;
            let old = std::mem::replace(&mut self.nodes[place], new);
            self.machines.extras.push(old);
        }
        Ok(())
    }

    /// Destroys an extra.
    pub(crate) fn remove_extra(&mut self, host: usize) -> Result<()> {
        let node = self.take_extra(host)?;
        self.retire(node)
    }

    fn take_extra(&mut self, host: usize) -> Result<Node> {
        let extras = &mut self.machines.extras;
        let index = extras.iter().position(|node| node.host == host);
        Ok(extras.remove(index.with_context(|| format!("n{host} is no extra"))?))
    }

    fn retire(&mut self, mut node: Node) -> Result<()> {
        let destroyed = node.shut_down().and_then(|()| node.disk.discard());
        self.machines.retired.push(node);
        self.list_peers();
        destroyed
    }

    /// Gives each machine the list of all, for its next start, as a platform's DNS name does.
    pub(super) fn list_peers(&mut self) {
        let mut hosts: Vec<usize> = self.existing().map(|node| node.host).collect();
        hosts.sort_unstable();
        hosts.dedup();
        for node in self.nodes.iter_mut().chain(&mut self.machines.extras) {
            node.peers = Peers::Hosts(hosts.clone());
        }
    }

    /// Sends SIGTERM to the machines at these hosts at once, and switches each off once it has
    /// stopped.
    pub(crate) fn switch_off(&mut self, hosts: &[usize]) {
        let all = self.nodes.iter_mut().chain(&mut self.machines.extras);
        let mut meant: Vec<&mut Node> = all.filter(|node| hosts.contains(&node.host)).collect();
        self.diary.push((now(), format!("SIGTERM to {hosts:?}")));
        meant.iter_mut().for_each(|node| node.ask_to_stop());
        for node in meant {
            match node.wait_for_stop() {
                Ok(Some(status)) if !status.success() => {
                    let what = format!("n{} stopped with {status}", node.host);
                    self.troubles.push(what);
                }
                Ok(_) => {}
                Err(error) => self.troubles.push(format!("{error:#}")),
            }
            node.plug_out();
            node.gone_dark();
        }
    }
}
