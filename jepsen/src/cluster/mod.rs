//! Nodes on machines of their own: a network namespace, a disk, a daemon, and a client that uses the mount.

mod clients;
mod container;
mod faults;
mod image;
mod layout;
mod machines;
mod node;
mod settings;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use litefs_wan::{Link, Namespace, Network};

use self::faults::{Injected, Replacements};
use self::machines::Machines;
use self::node::Overview;
use crate::history::{Event, Micros, now};
use crate::relay::{self, Delays};
use crate::roles::{self, Roles};
use crate::store::{self, Store};

pub(crate) use image::{APP, WAKE_PORT};
pub(crate) use layout::Labels;
pub(crate) use machines::Front;
pub(crate) use node::{Node, Peers, faketime};
pub(crate) use settings::{Daemon, Settings};

/// In the node's own network; nobody else is there.
pub(crate) const PORT: u16 = 20202;
/// Where others reach a node whose links can be slow.
const RELAY_PORT: u16 = 20302;
/// How long the kernel may take to end what was killed.
const END: Duration = Duration::from_secs(5);
/// How long a node may take to be ready when a majority is there.
pub(crate) const READY: Duration = Duration::from_secs(60);

/// Something that must not be, found while the cluster ran.
pub(crate) type Trouble = String;

/// What clients said so far.
pub(crate) type Events = Arc<std::sync::Mutex<Vec<Event>>>;

/// All machines, and the network between them.
pub(crate) struct Cluster {
    pub(crate) settings: Settings,
    pub(crate) nodes: Vec<Node>,
    pub(crate) machines: Machines,
    /// It is next to every node; clients of the proxy are there.
    pub(crate) hub: Namespace,
    /// The S3 server, if the backup is not in a directory.
    pub(crate) store: Option<Arc<Store>>,
    /// Carries the packets of a run across regions.
    network: Option<Network>,
    pub(crate) delays: Arc<Delays>,
    pub(crate) roles: Roles,
    /// Ends relays and watchers.
    is_over: Arc<AtomicBool>,
    pub(crate) events: Events,
    pub(crate) troubles: Vec<Trouble>,
    /// Packets from the first are not heard by the second.
    cut: BTreeSet<(usize, usize)>,
    /// Nodes whose vote was taken.
    removed: BTreeSet<usize>,
    pub(crate) injected: Injected,
    pub(crate) replaced: Replacements,
    /// What was done, for people.
    pub(crate) diary: Vec<(Micros, String)>,
    readers: Vec<std::thread::JoinHandle<()>>,
}

pub(crate) fn address(index: usize) -> String {
    litefs_wan::address(index).to_string()
}

/// Makes a bridge, and a network for each node on it. The kernel alone carries their packets.
fn bridged(node_count: usize) -> std::io::Result<(Namespace, Vec<Namespace>)> {
    let hub = Namespace::new()?;
    hub.run("ip link set lo up")?;
    hub.run("ip link add br0 type bridge")?;
    hub.run("ip link set br0 up")?;
    hub.run(&format!("ip addr add {}/24 dev br0", address(node_count)))?;
    let mut nets = Vec::new();
    for index in 0..node_count {
        let net = Namespace::new()?;
        let path = net.path();
        hub.run(&format!(
            "ip link add v{index} type veth peer name eth0 netns {path}"
        ))?;
        hub.run(&format!("ip link set v{index} master br0 up"))?;
        net.run("ip link set lo up")?;
        net.run(&format!("ip addr add {}/24 dev eth0", address(index)))?;
        net.run("ip link set eth0 up")?;
        nets.push(net);
    }
    Ok((hub, nets))
}

impl Cluster {
    /// Starts all nodes, and returns once each votes or stands by. Nodes that sleep are left to
    /// their platform.
    pub(crate) fn start(mut settings: Settings, hosts_of_a_place: usize) -> Result<Cluster> {
        let host_count = settings.nodes * hosts_of_a_place;
        let (hub, nets, network) = match &settings.options.distance {
            Some(distance) => {
                let network = distance.network(host_count, settings.nodes, settings.seed)?;
                let nets = (0..host_count).map(|index| network.host(index).clone());
                (
                    network.host(host_count).clone(),
                    nets.collect(),
                    Some(network),
                )
            }
            None => {
                let (hub, nets) = bridged(host_count).context("the network")?;
                (hub, nets, None)
            }
        };
        let store_dir = settings.dir.join("store");
        let start_store =
            || Store::start(&hub, litefs_wan::address(host_count), &store_dir).map(Arc::new);
        let store = settings.options.has_s3.then(start_store).transpose()?;
        settings.daemon.store = store.as_deref().map(Store::address);
        if settings.workload.is_site() {
            image::init(&settings)?;
        }
        let delays = Arc::new(Delays::new(settings.nodes));
        let (roles, is_over) = (Roles::default(), Arc::new(AtomicBool::new(false)));
        // Otherwise these questions would outnumber the requests of the site's visitors.
        let pause = roles::EVERY * if settings.workload.is_site() { 5 } else { 1 };
        fs::write(
            settings.relays_secret_file(),
            crate::nemesis::secrets::FIRST,
        )?;
        let mut nodes = Vec::new();
        for (host, net) in nets.iter().enumerate() {
            if settings.has_relays {
                relay::start(
                    net,
                    host % settings.nodes,
                    [RELAY_PORT, PORT],
                    settings.relays_secret_file(),
                    delays.clone(),
                    is_over.clone(),
                )
                .context("relay")?;
            }
            roles::watch(net, host, PORT, pause, roles.clone(), is_over.clone());
            if host < settings.nodes {
                let dir = settings.dir.join(format!("n{host}"));
                fs::create_dir_all(dir.join("mnt"))?;
                nodes.push(Node::new(host, dir, net.clone(), &settings)?);
            }
        }
        let mut cluster = Cluster {
            machines: Machines::new(nets, settings.nodes),
            settings,
            nodes,
            hub,
            store,
            network,
            delays,
            roles,
            is_over,
            events: Arc::default(),
            troubles: Vec::new(),
            cut: BTreeSet::new(),
            removed: BTreeSet::new(),
            injected: Injected::default(),
            replaced: Replacements::default(),
            diary: Vec::new(),
            readers: Vec::new(),
        };
        cluster.list_peers();
        if cluster.settings.options.sleep_after.is_some() {
            return Ok(cluster);
        }
        for node in &mut cluster.nodes {
            node.start(&cluster.settings)?;
        }
        cluster.wait("all nodes to be seated", READY, Cluster::all_are_seated)?;
        Ok(cluster)
    }

    /// Returns a program that can read the backup without a node.
    pub(crate) fn beside_store(&self, program: &Path) -> Command {
        let mut command = self.hub.command(program);
        store::give_keys(&mut command);
        command
    }

    /// Moves all hosts into one place.
    pub(crate) fn remove_distance(&self) {
        let Some(network) = &self.network else {
            return;
        };
        for a in 0..self.machines.host_count() {
            (0..a).for_each(|b| network.set_link(a, b, Link::default()));
        }
    }

    pub(crate) fn note(&mut self, what: impl Into<String>) {
        let what = what.into();
        self.diary.push((now(), what));
    }

    /// Waits for something, and sees to the daemons meanwhile.
    pub(crate) fn wait(
        &mut self,
        what: &str,
        patience: Duration,
        is_so: impl Fn(&Cluster) -> bool,
    ) -> Result<()> {
        let deadline = Instant::now() + patience;
        while !is_so(self) {
            crate::interrupt::check()?;
            anyhow::ensure!(
                Instant::now() < deadline,
                "timed out after {patience:?} waiting for {what}"
            );
            self.see_to_daemons();
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }

    /// Sleeps, and sees to the daemons meanwhile.
    pub(crate) fn sleep(&mut self, how_long: Duration) -> Result<()> {
        let deadline = Instant::now() + how_long;
        while Instant::now() < deadline {
            crate::interrupt::check()?;
            self.see_to_daemons();
            let left = deadline.saturating_duration_since(Instant::now());
            std::thread::sleep(left.min(Duration::from_millis(50)));
        }
        Ok(())
    }

    /// Starts again what has ended by itself, and remembers that it has.
    fn see_to_daemons(&mut self) {
        self.see_to_clients();
        for node in self.nodes.iter_mut().chain(&mut self.machines.extras) {
            node.sample_memory();
            let Some(what) = node.take_unexpected_end() else {
                continue;
            };
            self.diary.push((now(), what.clone()));
            self.troubles.push(what);
            if let Err(error) = node.start(&self.settings) {
                self.troubles.push(format!("n{}: {error:#}", node.index));
            }
        }
    }

    fn all_are_seated(&self) -> bool {
        let overviews: Vec<Option<Overview>> = self.nodes.iter().map(Node::overview).collect();
        let Some(primary) = overviews.iter().flatten().find(|o| o.is_primary) else {
            return false;
        };
        let members = || primary.voters.iter().chain(&primary.learners);
        let may_stand_by = match self.nodes.len() {
            count if self.settings.workload.is_site() => count.saturating_sub(layout::VOTER_COUNT),
            // Of four or six nodes, one stands by.
            count => usize::from(count > 2 && count.is_multiple_of(2)),
        };
        overviews.iter().all(|overview| {
            let id = overview.as_ref().map(|o| &o.node.id);
            members().any(|member| Some(&member.id) == id)
        }) && members().count() == self.nodes.len()
            && primary.learners.len() <= may_stand_by
    }

    /// Returns the node that takes writes.
    pub(crate) fn primary(&self) -> Option<usize> {
        self.nodes
            .iter()
            .position(|node| node.overview().is_some_and(|o| o.is_primary))
    }

    /// Returns the node that takes writes, once there is one; or any that runs.
    pub(crate) fn primary_soon(&mut self) -> Result<usize> {
        let _ = self.wait("a primary", Duration::from_secs(10), |c| {
            c.primary().is_some()
        });
        crate::interrupt::check()?;
        let some = self.nodes.iter().position(Node::is_running);
        Ok(self.primary().or(some).unwrap_or(0))
    }

    /// Starts a node, and those of its programs that do not run.
    pub(crate) fn start_node(&mut self, index: usize) -> Result<()> {
        let node = &mut self.nodes[index];
        if node.is_dark {
            node.is_dark = false;
        }
        node.start(&self.settings)?;
        self.start_clients(index)
    }

    /// Whether all daemons have said that they are ready.
    pub(crate) fn all_ready(&self) -> bool {
        self.nodes.iter().all(Node::is_ready)
    }

    /// Waits until all nodes are ready, and each votes or stands by.
    pub(crate) fn settle(&mut self) -> Result<()> {
        self.wait("all nodes to be ready", READY, Cluster::all_ready)?;
        self.wait("all nodes to be seated", READY, Cluster::all_are_seated)
    }

    /// The same; that it is not so is a trouble after a fault, and the checkers see what is left.
    pub(crate) fn settled(&mut self, after: &str) -> Result<bool> {
        let settled = self.settle();
        crate::interrupt::check()?;
        if let (Err(error), None) = (&settled, self.injected.lost_majority) {
            self.troubles.push(format!("{after}: {error:#}"));
        }
        Ok(settled.is_ok())
    }

    /// Positions of a database, as the nodes show them.
    pub(crate) fn positions(&self, db: &str) -> Vec<Option<String>> {
        self.nodes
            .iter()
            .map(|node| node.read(&format!("{db}-pos")))
            .collect()
    }

    /// Returns the lines of all logs that tell of a role won or lost.
    pub(crate) fn role_lines(&self) -> Vec<String> {
        const WORDS: [&str; 2] = [
            "this node is the primary",
            "this node is no longer the primary",
        ];
        let mut all = Vec::new();
        for node in self.ever() {
            let logs = node.logs();
            let lines = (logs.lines()).filter(|line| WORDS.iter().any(|w| line.contains(w)));
            all.extend(lines.map(|line| format!("n{}: {line}", node.host)));
        }
        all
    }

    /// How long a sync takes where it takes longest.
    pub(crate) fn slowest_sync(&self) -> Duration {
        let all = self.nodes.iter().map(|node| node.syncs.how_long());
        all.max().unwrap_or_default()
    }

    pub(crate) fn is_level(&self, db: &str) -> bool {
        let positions = self.positions(db);
        positions[0].is_some() && positions.iter().all(|pos| *pos == positions[0])
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Release);
        for node in &mut self.nodes {
            node.resume();
            node.plug_out();
        }
        for node in self.nodes.iter_mut().chain(&mut self.machines.extras) {
            if let Err(error) = node.shut_down() {
                eprintln!("{error:#}");
            }
        }
    }
}
