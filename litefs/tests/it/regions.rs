//! Nodes in several regions, with real round trips between them (the crate `wan`).
//!
//! ```ignore
//! let dir = regions::fixture!();
//! let mut world = Regions::start(dir.path(), &["iad", "fra", "sin"], &Options::default());
//! world.move_role_to("iad");
//! world.network.isolate(world.index("iad"));
//! ```
//! Each node has a network of its own, so fixed ports are free. `Node::ask` and the methods of
//! `Cluster` that use it do not reach such a node: use those of [`Regions`], or
//! [`Regions::inside`].

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use litefs_wan::Network;

use crate::harness::{Node, Options, wait_for};

const PORT: u16 = 20202;

/// Returns a temporary directory, or skips the test without mounts, namespaces or TUN.
macro_rules! fixture {
    () => {{
        let dir = litefs_testkit::fixture!();
        if let Some(reason) = litefs_wan::cannot_run() {
            litefs_testkit::skip!("{reason}");
        }
        dir
    }};
}
pub(crate) use fixture;

/// One node in each region. A node is named after its region.
pub(crate) struct Regions {
    /// A node's index is the number of its host in the network.
    pub(crate) nodes: Vec<Node>,
    pub(crate) network: Network,
    names: Vec<String>,
}

impl Regions {
    /// Starts nodes with the README's litefs.yml, and waits until all vote. `lease_keys` and `keys`
    /// of the options add to it. In `keys`, `{mount}` stands for the node's mount.
    pub(crate) fn start(dir: &Path, names: &[&str], options: &Options) -> Regions {
        let mut regions = Regions::prepare(dir, names, options);
        regions.nodes.iter_mut().for_each(Node::spawn);
        regions.nodes.iter_mut().for_each(Node::wait_until_ready);
        regions.wait_for_voters(names.len());
        regions
    }

    /// The same, without starting a node.
    pub(crate) fn prepare(dir: &Path, names: &[&str], options: &Options) -> Regions {
        let places: Vec<_> = names.iter().map(|name| name.parse().unwrap()).collect();
        let network = Network::across(&places, 1).unwrap();
        let secret = dir.join("secret");
        fs::write(&secret, "the-same-secret-on-every-node-of-this-test").unwrap();
        let url = |host| format!("'http://{}:{PORT}'", litefs_wan::address(host));
        let peers = (0..names.len()).map(url).collect::<Vec<_>>().join(", ");
        let node = |(host, name): (usize, &&str)| {
            let mut node = Node::elector(dir, host, &vec![PORT; names.len()], options.clone());
            let mount = node.dir.join("mnt").display().to_string();
            node.options.config = Some(format!(
                "data: {{dir: {}}}\nfuse: {{dir: {mount}}}\nsecurity: {{secret-file: {}}}\n\
                 lease: {{type: raft, hostname: {name}, advertise-url: {}, peers: [{peers}]{}}}\n\
                 durability: quorum\n{}",
                node.data().display(),
                secret.display(),
                url(host),
                options.lease_keys,
                options.keys.replace("{mount}", &mount),
            ));
            let enter = format!("--net={}", network.host(host).path());
            node.options.wrapper = vec!["nsenter".into(), enter];
            node
        };
        Regions {
            nodes: names.iter().enumerate().map(node).collect(),
            names: names.iter().map(ToString::to_string).collect(),
            network,
        }
    }

    pub(crate) fn index(&self, name: &str) -> usize {
        self.names.iter().position(|known| known == name).unwrap()
    }

    pub(crate) fn node(&mut self, name: &str) -> &mut Node {
        let index = self.index(name);
        &mut self.nodes[index]
    }

    /// Does some work on a node's machine, where 127.0.0.1 is that node.
    pub(crate) fn inside<T: Send>(&self, name: &str, work: impl FnOnce(&Node) -> T + Send) -> T {
        let index = self.index(name);
        let node = &self.nodes[index];
        self.network.host(index).inside(|| work(node))
    }

    /// Runs a command of litefs on a node's machine.
    pub(crate) fn litefs(&self, name: &str, args: &[&str]) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_litefs"));
        self.inside(name, |_| command.args(args).output().unwrap())
    }

    /// Returns the region of the node that takes writes, once there is one.
    pub(crate) fn primary(&self) -> String {
        let mut found = None;
        wait_for("a primary", || {
            found = self
                .names
                .iter()
                .find(|name| self.inside(name, Node::is_primary));
            found.is_some()
        });
        found.unwrap().clone()
    }

    pub(crate) fn wait_for_voters(&self, count: usize) {
        wait_for("the nodes to vote", || {
            let response = self.inside(&self.primary(), |node| node.ask("GET", "/v1/cluster"));
            let response = response.unwrap_or_default();
            let body = response.split_once("\r\n\r\n").unwrap_or_default().1;
            let state: serde_json::Value = serde_json::from_str(body).unwrap_or_default();
            let len = |key: &str| state[key].as_array().map_or(0, Vec::len);
            // Of four or six nodes, one stands by.
            let standby_count = usize::from(count > 2 && count.is_multiple_of(2));
            state["isChanging"] == false
                && [len("voters"), len("learners")] == [count - standby_count, standby_count]
        });
    }

    /// Makes a node the primary. On a busy machine that can take several handoffs.
    pub(crate) fn move_role_to(&self, name: &str) {
        wait_for("the role to be handed over", || {
            self.litefs(name, &["promote"]).status.success() && self.primary() == name
        });
    }

    /// Waits until all nodes that run are at the same position of a database.
    pub(crate) fn wait_until_caught_up(&self, db: &str) {
        wait_for("all nodes to catch up", || {
            let pos = self.nodes[self.index(&self.primary())].pos(db);
            let mut running = self.nodes.iter().filter(|node| node.child.is_some());
            pos.is_some() && running.all(|node| node.pos(db) == pos)
        });
    }
}

impl Drop for Regions {
    /// Kills the nodes: stopping them one by one would hand the role around the world.
    fn drop(&mut self) {
        for node in &mut self.nodes {
            node.kill();
            let mount = node.dir.join("mnt");
            let _ = litefs_fuse::clean_stale_mount(&mount);
            // A node that was killed leaves its mount point immutable.
            let _ = Command::new("chattr").arg("-i").arg(mount).output();
        }
    }
}

#[test]
fn the_others_take_over_from_a_primary_whose_region_is_cut_off() {
    let dir = self::fixture!();
    let options = Options::default();
    let mut world = Regions::start(dir.path(), &["iad", "ord", "lhr"], &options);
    world.move_role_to("lhr");
    let db = world.node("lhr").open("a.db");
    db.execute_batch("CREATE TABLE t(x)").unwrap();
    drop(db);

    world.network.isolate(world.index("lhr"));
    wait_for("another primary", || world.primary() != "lhr");
    let db = world.node(&world.primary()).open("a.db");
    db.execute_batch("INSERT INTO t VALUES (1)").unwrap();
    world.network.heal();
    world.wait_until_caught_up("a.db");
}

#[test]
fn heartbeats_take_few_bytes_also_after_a_member_has_restarted() {
    /// Ten heartbeats as requests have over 5,000 bytes.
    const SECOND_LEN: u64 = 3000;
    let dir = self::fixture!();
    let options = Options {
        lease_keys: ", ttl: 540ms".to_owned(),
        ..Options::default()
    };
    let mut world = Regions::start(dir.path(), &["iad", "ord", "yyz"], &options);
    let wait_for_a_cheap_second = |world: &Regions, member: &str| {
        wait_for("a second with few bytes", || {
            let (from, to) = (world.index(&world.primary()), world.index(member));
            let before = world.network.sent_len(from, to);
            std::thread::sleep(std::time::Duration::from_secs(1));
            (1000..SECOND_LEN).contains(&(world.network.sent_len(from, to) - before))
        });
    };
    world.move_role_to("iad");
    wait_for_a_cheap_second(&world, "ord");
    world.node("ord").kill();
    world.node("ord").spawn();
    world.node("ord").wait_until_ready();
    world.move_role_to("iad");
    wait_for_a_cheap_second(&world, "ord");
}
