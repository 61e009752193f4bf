//! A throw-away cluster of litefs. Dropping it ends the nodes, unmounts, and removes the files.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use rusqlite::Connection;

use litefs_api::status::{NodeRole, NodeRow, Status};
use litefs_cmd::node_process::{
    NodeProcess, is_interrupted, open_log, stop_on_signals, wait_until,
};
use litefs_config::NodeUrl;
use litefs_rpc::client::{Client, path_with_query};
use litefs_rpc::cluster::{Overview, Peer};

/// How long a node has to start, or the cluster to be whole again.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long a request may take.
const REQUEST: Duration = Duration::from_secs(20);
/// How long a node has to end before it is killed.
const END: Duration = Duration::from_secs(20);
/// Lines of each log that are shown when something goes wrong.
const LOG_LINES: usize = 25;

/// The database that is written.
pub(super) const DB: &str = "bench.db";

/// The program to measure, and the place of its cluster.
#[derive(Debug, clap::Args)]
pub(super) struct Paths {
    /// The litefs to measure. The default is the one beside this program.
    #[arg(long, value_name = "PATH")]
    litefs: Option<PathBuf>,
    /// Where to create the cluster's directory. The default is the system's temporary directory.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

impl Paths {
    fn litefs(&self) -> anyhow::Result<PathBuf> {
        let own = std::env::current_exe().context("find this program")?;
        let path = (self.litefs.clone()).unwrap_or_else(|| own.with_file_name("litefs"));
        path.canonicalize().with_context(|| {
            format!(
                "find {}; build it, or name it with --litefs",
                path.display()
            )
        })
    }
}

/// How a node differs from the default one.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Setup {
    pub(super) ttl: Option<Duration>,
    /// The node has a proxy in front of the program at this port.
    pub(super) program_port: Option<u16>,
    /// The node asks for no vote.
    pub(super) is_follower: bool,
}

pub(super) struct Node {
    litefs: PathBuf,
    dir: PathBuf,
    url: NodeUrl,
    pub(super) proxy_port: u16,
    process: NodeProcess,
}

pub(super) struct Nodes {
    litefs: PathBuf,
    /// Made by us, and removed with all that is in it.
    dir: PathBuf,
    pub(super) nodes: Vec<Node>,
}

impl Nodes {
    /// Starts a cluster in a new directory, and returns once all nodes are voters.
    ///
    /// This function also installs the signal handlers that interrupt the benchmark.
    pub(super) fn start(paths: &Paths, count: usize, setup: Setup) -> anyhow::Result<Nodes> {
        let litefs = paths.litefs()?;
        let parent = paths.dir.clone().unwrap_or_else(std::env::temp_dir);
        let parent =
            std::path::absolute(&parent).with_context(|| format!("find {}", parent.display()))?;
        stop_on_signals()?;
        let dir = parent.join(format!("litefs-bench-{:016x}", rand::random::<u64>()));
        fs::create_dir(&dir).with_context(|| format!("create {}", dir.display()))?;
        let mut nodes = Nodes {
            litefs,
            dir,
            nodes: Vec::new(),
        };
        litefs_security::create_secret_file(&nodes.dir.join("secret"))
            .context("create a secret")?;
        let ports = free_ports(2 * count)?;
        let (ports, proxy_ports) = ports.split_at(count);
        let urls: Vec<NodeUrl> = ports.iter().copied().map(local_url).collect();
        for (i, proxy_port) in proxy_ports.iter().enumerate() {
            let node = Node::prepare(&nodes, i, &urls, *proxy_port, setup)?;
            nodes.nodes.push(node);
        }
        for node in &mut nodes.nodes {
            node.start()?;
        }
        wait_until("all nodes to vote", PATIENCE, || Ok(nodes.is_whole(true)))?;
        eprintln!("{count} nodes in {}", nodes.dir.display());
        Ok(nodes)
    }

    /// Prepares one more node with an empty data directory. It is not started.
    pub(super) fn add(&mut self, setup: Setup) -> anyhow::Result<&mut Node> {
        let (ports, i) = (free_ports(2)?, self.nodes.len());
        let urls = self.nodes.iter().map(|node| node.url.clone());
        let urls: Vec<NodeUrl> = urls.chain([local_url(ports[0])]).collect();
        let node = Node::prepare(self, i, &urls, ports[1], setup)?;
        self.nodes.push(node);
        Ok(&mut self.nodes[i])
    }

    /// Stops the node that was added last, and removes its files.
    pub(super) fn remove_last(&mut self) -> anyhow::Result<()> {
        let node = self.nodes.last_mut().context("there is no node")?;
        node.process.terminate();
        anyhow::ensure!(
            node.process.finish(Instant::now() + END),
            "a node's mount stays"
        );
        fs::remove_dir_all(&node.dir).with_context(|| format!("remove {}", node.dir.display()))?;
        self.nodes.pop();
        Ok(())
    }

    /// Whether all nodes vote and have the same.
    fn is_whole(&mut self, may_be_empty: bool) -> bool {
        let count = self.nodes.len();
        let ended =
            |node: &mut Node| node.process.take_end().is_some() || !node.process.is_started();
        if self.nodes.iter_mut().any(ended) {
            return false;
        }
        let Ok(status) = self.nodes[0].status() else {
            return false;
        };
        let vote = |role| matches!(role, NodeRole::Primary | NodeRole::Voter);
        // Of an even number of nodes, one stands by.
        let stands_by = |row: &&NodeRow| row.stands_by && row.role == NodeRole::Follower;
        let standby_count = status.nodes.iter().filter(stands_by).count();
        let is_caught_up = |db: &litefs_api::status::DbRow| {
            db.copies.len() == count
                && db
                    .copies
                    .iter()
                    .all(|c| c.behind == Some(0) && c.pos.is_some() && !c.differs)
        };
        status.primary.is_some()
            && !status.is_changing
            && status
                .nodes
                .iter()
                .filter(|row| row.votes && vote(row.role))
                .count()
                == count - standby_count
            && standby_count == usize::from(count > 2 && count.is_multiple_of(2))
            && (may_be_empty || !status.databases.is_empty())
            && status.databases.iter().all(is_caught_up)
    }

    /// Waits until all nodes vote and have the same.
    pub(super) fn wait_until_whole(&mut self) -> anyhow::Result<()> {
        wait_until("all nodes to catch up and vote", PATIENCE, || {
            Ok(self.is_whole(false))
        })
    }

    /// The node that takes writes, once there is one.
    pub(super) fn primary(&self) -> anyhow::Result<usize> {
        let mut found = None;
        wait_until("a primary", PATIENCE, || {
            found = self.nodes.iter().position(Node::is_primary);
            Ok(found.is_some())
        })?;
        found.context("no primary")
    }

    /// Stops the nodes. If the benchmark has failed, first prints the end of each node's log.
    pub(super) fn finish(self, has_failed: bool) {
        if !has_failed || is_interrupted() {
            return;
        }
        for node in &self.nodes {
            let log = fs::read_to_string(node.dir.join("log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let tail = &lines[lines.len().saturating_sub(LOG_LINES)..];
            eprintln!("--- {}\n{}", node.dir.display(), tail.join("\n"));
        }
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        // All at once: nobody waits for another to take its role.
        for node in &self.nodes {
            node.process.terminate();
        }
        let deadline = Instant::now() + END;
        let mut is_unmounted = true;
        for node in &mut self.nodes {
            is_unmounted &= node.process.finish(deadline);
        }
        if is_unmounted && let Err(error) = fs::remove_dir_all(&self.dir) {
            eprintln!("litefs-bench: remove {}: {error}", self.dir.display());
        }
    }
}

impl Node {
    fn prepare(
        cluster: &Nodes,
        i: usize,
        urls: &[NodeUrl],
        proxy_port: u16,
        setup: Setup,
    ) -> anyhow::Result<Node> {
        let dir = cluster.dir.join(format!("node{i}"));
        let mount = dir.join("mnt");
        fs::create_dir_all(&mount).with_context(|| format!("create {}", mount.display()))?;
        let mut config = serde_json::json!({
            "data": { "dir": dir.join("data") },
            "fuse": { "dir": mount },
            "http": { "addr": urls[i].authority() },
            "security": { "secret-file": cluster.dir.join("secret") },
            "lease": {
                "type": "raft",
                "candidate": !setup.is_follower,
                "hostname": format!("node{i}"),
                "advertise-url": urls[i].to_string(),
                "peers": urls.iter().map(ToString::to_string).collect::<Vec<_>>(),
            },
            "durability": "async",
        });
        if let Some(port) = setup.program_port {
            config["proxy"] = serde_json::json!({
                "addr": local_url(proxy_port).authority(),
                "target": local_url(port).authority(),
                "db": DB,
            });
        }
        if let Some(ttl) = setup.ttl {
            config["lease"]["ttl"] = format!("{}ms", ttl.as_millis()).into();
        }
        // JSON is YAML.
        let path = dir.join("litefs.yml");
        fs::write(&path, config.to_string())
            .with_context(|| format!("write {}", path.display()))?;
        Ok(Node {
            litefs: cluster.litefs.clone(),
            dir,
            url: urls[i].clone(),
            proxy_port,
            process: NodeProcess::new(mount),
        })
    }

    /// Starts the process. Must be called by the main thread, with whose end the node ends too.
    pub(super) fn start(&mut self) -> anyhow::Result<()> {
        let log = open_log(&self.dir.join("log"))?;
        let mut command = NodeProcess::command(&self.litefs, &self.dir.join("litefs.yml"));
        command
            .env_remove("RUST_LOG")
            .stdout(log.try_clone()?)
            .stderr(log);
        self.process.start(&mut command)
    }

    pub(super) fn path(&self) -> PathBuf {
        self.dir.join("mnt").join(DB)
    }

    pub(super) fn open(&self) -> rusqlite::Result<Connection> {
        let db = Connection::open(self.path())?;
        db.pragma_update(None, "synchronous", "normal")?;
        Ok(db)
    }

    fn ask<T: serde::de::DeserializeOwned>(
        &self,
        ask: impl AsyncFnOnce(Client) -> Result<T, litefs_rpc::client::ClientError>,
    ) -> anyhow::Result<T> {
        let client = Client::with_dialer(self.url.clone(), &litefs_net::Dialer::Local);
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build()?.block_on(async {
            match tokio::time::timeout(REQUEST, ask(client)).await {
                Ok(answer) => Ok(answer?),
                Err(_) => bail!("no answer within {REQUEST:?}"),
            }
        })
    }

    pub(super) fn status(&self) -> anyhow::Result<Status> {
        self.ask(async |client| client.get_large_json("/v1/status").await)
    }

    pub(super) fn is_primary(&self) -> bool {
        self.process.is_started()
            && self
                .ask(async |client| client.get_json::<Overview>("/v1/cluster").await)
                .is_ok_and(|overview| overview.is_primary)
    }

    /// Takes the role; returns once this node is the primary.
    pub(super) fn promote(&self) -> anyhow::Result<Peer> {
        self.ask(async |client| client.post_json("/promote").await)
    }

    pub(super) fn set_durability(&self, value: &str) -> anyhow::Result<serde_json::Value> {
        let path = path_with_query("/v1/cluster/durability", "value", value);
        self.ask(async |client| client.post_json(&path).await)
    }

    /// Kills the process, and returns when that was.
    pub(super) fn kill(&mut self) -> anyhow::Result<Instant> {
        self.process.kill()
    }
}

fn local_url(port: u16) -> NodeUrl {
    NodeUrl::new("127.0.0.1", port)
}

fn free_ports(count: usize) -> anyhow::Result<Vec<u16>> {
    let listeners: Vec<TcpListener> = (0..count)
        .map(|_| TcpListener::bind("127.0.0.1:0"))
        .collect::<std::io::Result<_>>()
        .context("find free ports")?;
    let ports = listeners.iter().map(|l| Ok(l.local_addr()?.port()));
    ports.collect()
}

/// Says why there can be no nodes here, if so.
pub(super) fn check_host() -> anyhow::Result<()> {
    if !rustix::process::geteuid().is_root() {
        bail!("this mounts directories: run it as root");
    }
    if !Path::new("/dev/fuse").exists() {
        bail!(
            "this mounts directories, and there is no /dev/fuse: load the module (modprobe fuse), or give it to the container (--device /dev/fuse)"
        );
    }
    if is_interrupted() {
        bail!("interrupted");
    }
    Ok(())
}
