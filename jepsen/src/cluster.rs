//! Nodes on machines of their own: a network namespace, a disk, a daemon, and a client that uses the mount.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use serde::Deserialize;

use crate::checker::Restart;
use crate::client::PROGRAMS;
use crate::durability::Durability;
use crate::history::{Event, Micros, now};
use crate::http;
use crate::options::Options;
use crate::os::{self, Disk, NetNs};
use crate::relay::{self, Delays};
use crate::replaced::{Look, Put};
use crate::roles::{self, Roles};
use crate::syncs::Syncs;
use crate::workload::{self, Content, Workloads};

/// In the node's own network; nobody else is there.
pub(crate) const PORT: u16 = 20202;
/// Where others reach a node whose links can be slow.
const RELAY_PORT: u16 = 20302;
const DISK_BYTES: u64 = 512 << 20;
/// How long the kernel may take to end what was killed.
const END: Duration = Duration::from_secs(5);
/// How long a daemon may take to stop when asked.
const STOP: Duration = Duration::from_secs(40);
const ASK: Duration = Duration::from_secs(5);
/// How long a node may take to be ready when a majority is there.
pub(crate) const READY: Duration = Duration::from_secs(60);

/// What all nodes of a run have in common.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) litefs: PathBuf,
    /// Another version of it, which nodes can change to.
    pub(crate) other: Option<PathBuf>,
    pub(crate) dir: PathBuf,
    pub(crate) nodes: usize,
    pub(crate) durability: Durability,
    pub(crate) workload: Workloads,
    pub(crate) seed: u64,
    pub(crate) pace_ms: u64,
    /// Nodes reach each other through relays, which can be slow.
    pub(crate) has_relays: bool,
    /// Wall clocks can be set.
    pub(crate) fake_clocks: bool,
    /// Syncs can be slow.
    pub(crate) has_slow_disks: bool,
    /// Nodes use TLS.
    pub(crate) has_secret: bool,
    pub(crate) options: Options,
    pub(crate) debug: bool,
    /// A rule that daemons do not keep, if they are built so.
    pub(crate) mutant: Option<String>,
}

impl Settings {
    /// Where nodes reach each other.
    fn port(&self) -> u16 {
        if self.has_relays { RELAY_PORT } else { PORT }
    }
}

/// One machine.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) index: usize,
    dir: PathBuf,
    net: NetNs,
    pub(crate) disk: Disk,
    pub(crate) syncs: Syncs,
    daemon: Option<Child>,
    /// Programs that use the mount, each with its log; more than one, since locks are between programs.
    clients: BTreeMap<u64, (Child, PathBuf)>,
    client_starts: u64,
    starts: u64,
    /// When its daemon was last seen to be there.
    alive: Micros,
    pub(crate) restarts: Vec<Restart>,
    /// Whether the daemon ought to run.
    pub(crate) should_run: bool,
    pub(crate) is_stopped: bool,
    stopped_at: Micros,
    /// When it stood still, as checkers want it.
    pub(crate) pauses: Vec<(usize, Micros, Micros)>,
    /// So are its programs.
    is_suspended: bool,
    /// The power was cut, or the disk is out.
    pub(crate) is_dark: bool,
    /// How far its monotonic clock is ahead at the next start.
    pub(crate) ahead: Duration,
    /// Its next daemon is the other version.
    pub(crate) runs_other: bool,
}

/// Something that must not be, found while the cluster ran.
pub(crate) type Trouble = String;

/// What clients said so far.
pub(crate) type Events = Arc<std::sync::Mutex<Vec<Event>>>;

/// All machines, and the network between them.
pub(crate) struct Cluster {
    pub(crate) settings: Settings,
    pub(crate) nodes: Vec<Node>,
    /// The bridge that all are on; clients of the proxy are there.
    pub(crate) hub: NetNs,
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
    /// Disks that were lost: node, and when.
    pub(crate) lost_disks: Vec<(usize, Micros)>,
    /// The same of disks that lost a part of a file.
    pub(crate) damaged_disks: Vec<(usize, Micros)>,
    /// How many faults were injected.
    pub(crate) faults: u64,
    /// Their kinds, and whether any of each had an effect.
    pub(crate) effects: BTreeMap<&'static str, bool>,
    /// Versions of a file that is replaced, and what readers saw of it.
    pub(crate) puts: Vec<Put>,
    pub(crate) looks: Arc<std::sync::Mutex<Vec<Look>>>,
    pub(crate) readers_of_files: usize,
    /// Files of which nothing was kept.
    pub(crate) vanished: Vec<String>,
    /// What was done, for people.
    pub(crate) diary: Vec<(Micros, String)>,
    readers: Vec<std::thread::JoinHandle<()>>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Peer {
    pub(crate) id: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Overview {
    pub(crate) node: Peer,
    pub(crate) is_primary: bool,
    pub(crate) voters: Vec<Peer>,
}

pub(crate) fn address(index: usize) -> String {
    format!("10.0.0.{}", index + 1)
}

impl Node {
    pub(crate) fn mount(&self) -> PathBuf {
        self.dir.join("mnt")
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.disk.at.join("data")
    }

    fn log_path(&self, start: u64) -> PathBuf {
        self.dir.join(format!("log.{start}"))
    }

    /// All that its daemons said.
    pub(crate) fn logs(&self) -> String {
        let read = |n| fs::read(self.log_path(n)).unwrap_or_default();
        let text = (1..=self.starts).flat_map(read).collect::<Vec<u8>>();
        String::from_utf8_lossy(&text).into_owned()
    }

    pub(crate) fn secret_file(&self) -> PathBuf {
        self.dir.join("secret")
    }

    fn clock_file(&self) -> PathBuf {
        self.dir.join("clock")
    }

    /// Sets its wall clock off.
    pub(crate) fn set_clock(&self, offset: &str) -> Result<()> {
        Ok(fs::write(self.clock_file(), format!("{offset}\n"))?)
    }

    /// A program that will run in its network.
    pub(crate) fn command(&self, program: &Path) -> Command {
        self.net.command(program)
    }

    /// Its network loses one packet in so many, or none.
    pub(crate) fn lose_packets(&self, one_in: Option<u64>) -> Result<()> {
        self.net.lose_packets(one_in)
    }

    pub(crate) fn is_running(&self) -> bool {
        self.daemon.is_some()
    }

    pub(crate) fn ask(
        &self,
        method: &str,
        path: &str,
        patience: Duration,
    ) -> Result<(u16, String)> {
        self.net.ask(PORT, method, path, patience)
    }

    pub(crate) fn overview(&self) -> Option<Overview> {
        if self.daemon.is_none() || self.is_stopped {
            return None;
        }
        let (_, body) = self.ask("GET", "/v1/cluster", ASK).ok()?;
        serde_json::from_str(&body).ok()
    }

    fn config(&self, settings: &Settings) -> String {
        let url = |i| format!("\"http://{}:{}\"", address(i), settings.port());
        let peers: Vec<String> = (0..settings.nodes).map(url).collect();
        // A retry would hide the errors of replicas. The other version may not know the key.
        let no_retry = match self.runs_other {
            true => "",
            false => ", retry-on-primary: []",
        };
        let proxy = match settings.workload.is_http() {
            true => format!(
                "proxy: {{addr: \":{}\", target: \"localhost:{}\", db: \"{}\"{no_retry}}}\n",
                http::PROXY_PORT,
                http::PROGRAM_PORT,
                settings.workload.names().join(" ")
            ),
            false => String::new(),
        };
        let security = match settings.has_secret {
            true => format!(
                "security: {{secret-file: {}}}\n",
                self.secret_file().display()
            ),
            false => String::new(),
        };
        format!(
            "{security}{proxy}data: {{dir: {data}}}\nfuse: {{dir: {mount}{fuse}}}\n{top}http: {{addr: \":{PORT}\"}}\nlog: {{timestamp: true}}\n\
             durability: {durability}\nlease: {{type: raft, hostname: n{i}, advertise-url: {me}, peers: [{peers}]}}\n",
            data = self.data().display(),
            mount = self.mount().display(),
            fuse = settings.options.fuse(),
            top = settings.options.top(),
            durability = settings.durability,
            i = self.index,
            me = url(self.index),
            peers = peers.join(", "),
        )
    }

    /// Starts the daemon; it may take a while until it is ready.
    pub(crate) fn start(&mut self, settings: &Settings) -> Result<()> {
        if self.daemon.is_some() {
            return Ok(());
        }
        self.starts += 1;
        let config = self.dir.join("litefs.yml");
        fs::write(&config, self.config(settings))?;
        let log = File::create(self.log_path(self.starts))?;
        let other = settings.other.as_ref().filter(|_| self.runs_other);
        let litefs = other.unwrap_or(&settings.litefs);
        let mut command = self.net.command(litefs);
        command.arg("mount").arg("-config").arg(&config);
        if settings.debug {
            command.arg("-debug");
        }
        command.env("NO_COLOR", "1").env("RUST_BACKTRACE", "1");
        if let Some(mutant) = &settings.mutant {
            command.env("LITEFS_MUTANTS", mutant);
        }
        if settings.fake_clocks
            && let Some(library) = faketime()
        {
            command
                .env("LD_PRELOAD", library)
                .env("FAKETIME_TIMESTAMP_FILE", self.clock_file())
                .env("FAKETIME_NO_CACHE", "1")
                .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }
        if !self.ahead.is_zero() {
            os::with_monotonic_ahead(&mut command, self.ahead);
        }
        os::die_with_us(&mut command);
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        let listener = match settings.has_slow_disks {
            true => Some(self.syncs.ask_before(&mut command)?),
            false => None,
        };
        let spawned = command.spawn();
        self.daemon = Some(spawned.with_context(|| format!("start {}", litefs.display()))?);
        if let Some(listener) = listener {
            listener.answer().context("slow disks")?;
        }
        self.restarts.push(Restart {
            node: self.index,
            ended: std::mem::replace(&mut self.alive, now()),
            begun: now(),
        });
        self.should_run = true;
        self.is_stopped = false;
        Ok(())
    }

    /// Looks whether the daemon is there. Returns how it ended, if it has.
    fn see(&mut self) -> Option<ExitStatus> {
        let status = self.daemon.as_mut()?.try_wait().ok()?;
        if status.is_none() {
            self.alive = now();
        }
        status
    }

    /// Kills the daemon. One that the kernel cannot end at once is left to it.
    pub(crate) fn kill(&mut self) {
        self.should_run = false;
        self.note_pause();
        self.see();
        if let Some(mut child) = self.daemon.take() {
            os::signal(&child, libc::SIGKILL);
            os::wait_end(&mut child, END);
        }
    }

    /// Asks the daemon to stop, and waits for it.
    pub(crate) fn stop(&mut self) -> Result<Option<ExitStatus>> {
        self.should_run = false;
        self.see();
        let Some(mut child) = self.daemon.take() else {
            return Ok(None);
        };
        os::signal(&child, libc::SIGTERM);
        if let Some(status) = os::wait_end(&mut child, STOP) {
            return Ok(Some(status));
        }
        os::signal(&child, libc::SIGKILL);
        os::wait_end(&mut child, END);
        bail!("n{} did not stop within {STOP:?} of SIGTERM", self.index)
    }

    pub(crate) fn pause(&mut self) {
        if let Some(child) = &self.daemon {
            os::signal(child, libc::SIGSTOP);
            self.is_stopped = true;
            self.stopped_at = now();
        }
    }

    /// Stops the whole machine: the daemon and its programs.
    pub(crate) fn suspend(&mut self) {
        for (child, _) in self.clients.values() {
            os::signal(child, libc::SIGSTOP);
        }
        self.pause();
        self.is_suspended = true;
    }

    /// Has the daemon go on, and its programs before it, if they were stopped too: they write at
    /// once.
    pub(crate) fn resume(&mut self) {
        let is_suspended = std::mem::take(&mut self.is_suspended);
        let clients = self.clients.values().filter(|_| is_suspended);
        for child in clients.map(|(child, _)| child).chain(&self.daemon) {
            os::signal(child, libc::SIGCONT);
        }
        self.note_pause();
    }

    fn note_pause(&mut self) {
        if std::mem::take(&mut self.is_stopped) {
            self.pauses.push((self.index, self.stopped_at, now()));
        }
    }

    /// Kills some of its programs: all, or only the one with a number.
    pub(crate) fn kill_clients(&mut self, only: Option<u64>) {
        let is_meant = |program: &u64, _: &mut _| only.is_none_or(|only| only == *program);
        for (_, (mut child, _)) in self.clients.extract_if(.., is_meant) {
            os::signal(&child, libc::SIGKILL);
            os::wait_end(&mut child, END);
        }
    }

    /// The plug is pulled: nothing that runs here runs on. The disk is next.
    fn plug_out(&mut self) {
        self.is_dark = true;
        self.should_run = false;
        self.see();
        let clients = self.clients.values().map(|(child, _)| child);
        for child in clients.chain(&self.daemon) {
            os::signal(child, libc::SIGKILL);
        }
    }

    /// What ran has ended, and what was mounted is gone.
    fn gone_dark(&mut self) {
        os::abort_fuse(&self.mount());
        self.kill();
        self.kill_clients(None);
        os::detach(&self.mount());
    }

    /// Reads a file in the mount, if the daemon answers.
    pub(crate) fn read(&self, name: &str) -> Option<String> {
        let path = self.mount().join(name);
        let (send, receive) = mpsc::channel();
        std::thread::spawn(move || {
            let _ = send.send(fs::read_to_string(path).ok());
        });
        receive.recv_timeout(ASK).ok().flatten()
    }
}

/// The library that sets wall clocks off, if it is installed.
pub(crate) fn faketime() -> Option<PathBuf> {
    let machine = std::env::consts::ARCH;
    let places = [
        format!("/usr/lib/{machine}-linux-gnu/faketime"),
        "/usr/lib64/faketime".into(),
        "/usr/lib/faketime".into(),
    ];
    let library = |dir: &String| Path::new(dir).join("libfaketimeMT.so.1");
    places.iter().map(library).find(|path| path.exists())
}

impl Cluster {
    /// Starts all nodes, and returns once all of them vote.
    pub(crate) fn start(settings: Settings) -> Result<Cluster> {
        let hub = NetNs::new().context("network namespace")?;
        hub.run("ip link add br0 type bridge")?;
        hub.run("ip link set br0 up")?;
        hub.run("ip addr add 10.0.0.250/24 dev br0")?;
        let delays = Arc::new(Delays::new(settings.nodes));
        let (roles, is_over) = (Roles::default(), Arc::new(AtomicBool::new(false)));
        let mut nodes = Vec::new();
        for index in 0..settings.nodes {
            let dir = settings.dir.join(format!("n{index}"));
            fs::create_dir_all(dir.join("mnt"))?;
            let net = NetNs::new().context("network namespace")?;
            let path = net.path();
            hub.run(&format!(
                "ip link add v{index} type veth peer name eth0 netns {path}"
            ))?;
            hub.run(&format!("ip link set v{index} master br0 up"))?;
            net.run("ip link set lo up")?;
            net.run(&format!("ip addr add {}/24 dev eth0", address(index)))?;
            net.run("ip link set eth0 up")?;
            if settings.has_relays {
                relay::start(
                    &net,
                    index,
                    [RELAY_PORT, PORT],
                    delays.clone(),
                    is_over.clone(),
                )
                .context("relay")?;
            }
            roles::watch(&net, index, PORT, roles.clone(), is_over.clone());
            let node = Node {
                index,
                syncs: Syncs::default(),
                disk: Disk::new(&dir, DISK_BYTES.max(workload::most_mib() << 24))?,
                dir,
                net,
                daemon: None,
                clients: BTreeMap::new(),
                client_starts: 0,
                starts: 0,
                alive: 0,
                restarts: Vec::new(),
                should_run: false,
                is_stopped: false,
                stopped_at: 0,
                pauses: Vec::new(),
                is_suspended: false,
                is_dark: false,
                ahead: Duration::ZERO,
                runs_other: false,
            };
            node.set_clock("+0")?;
            fs::write(node.secret_file(), crate::nemesis::secrets::FIRST)?;
            nodes.push(node);
        }
        let mut cluster = Cluster {
            settings,
            nodes,
            hub,
            delays,
            roles,
            is_over,
            events: Arc::default(),
            troubles: Vec::new(),
            cut: BTreeSet::new(),
            removed: BTreeSet::new(),
            lost_disks: Vec::new(),
            damaged_disks: Vec::new(),
            faults: 0,
            effects: BTreeMap::new(),
            puts: Vec::new(),
            looks: Arc::default(),
            readers_of_files: 0,
            vanished: Vec::new(),
            diary: Vec::new(),
            readers: Vec::new(),
        };
        for node in &mut cluster.nodes {
            node.start(&cluster.settings)?;
        }
        cluster.wait("all nodes to vote", READY, Cluster::all_vote)?;
        Ok(cluster)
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
        for node in &mut self.nodes {
            let Some(status) = node.see() else {
                continue;
            };
            node.daemon = None;
            if !node.should_run {
                continue;
            }
            let log = node.log_path(node.starts);
            let last = fs::read_to_string(&log).unwrap_or_default();
            let last = last.lines().last().unwrap_or_default().to_owned();
            let what = format!("n{} ended by itself ({status}): {last}", node.index);
            self.diary.push((now(), what.clone()));
            self.troubles.push(what);
            if let Err(error) = node.start(&self.settings) {
                self.troubles.push(format!("n{}: {error:#}", node.index));
            }
        }
    }

    fn all_vote(&self) -> bool {
        let overviews: Vec<Option<Overview>> = self.nodes.iter().map(Node::overview).collect();
        let Some(primary) = overviews.iter().flatten().find(|o| o.is_primary) else {
            return false;
        };
        overviews.iter().all(|overview| {
            let id = overview.as_ref().map(|o| &o.node.id);
            primary.voters.iter().any(|voter| Some(&voter.id) == id)
        }) && primary.voters.len() == self.nodes.len()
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

    /// Starts those of a node's programs that do not run.
    pub(crate) fn start_clients(&mut self, index: usize) -> Result<()> {
        // A program behind the proxy is there once.
        let programs = if self.settings.workload.is_http() {
            1
        } else {
            PROGRAMS
        };
        (0..programs).try_for_each(|program| self.start_client(index, program))
    }

    fn start_client(&mut self, index: usize, program: u64) -> Result<()> {
        let node = &mut self.nodes[index];
        if node.clients.contains_key(&program) {
            return Ok(());
        }
        node.client_starts += 1;
        let log = node.dir.join(format!("client.{}", node.client_starts));
        let settings = &self.settings;
        let mut command = node.net.command(std::env::current_exe()?);
        if settings.workload.is_http() {
            command.args(["program", "--dir"]).arg(node.mount());
        } else {
            command
                .args(["client", "--node", &index.to_string()])
                .args(["--incarnation", &node.client_starts.to_string()])
                .args(["--program", &program.to_string()])
                .arg("--dir")
                .arg(node.mount())
                .args(["--workload", &settings.workload.to_string()])
                .args(["--seed", &settings.seed.to_string()])
                .args(["--pace-ms", &settings.pace_ms.to_string()]);
        }
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(&log)?);
        os::die_with_us(&mut command);
        let mut child = command.spawn().context("start a client")?;
        let said = child.stdout.take().context("a client's output")?;
        let events = self.events.clone();
        self.readers.push(std::thread::spawn(move || {
            // A last line that the killed client did not finish is no event: its operation stays open.
            for line in BufReader::new(said)
                .lines()
                .map_while(std::result::Result::ok)
            {
                if let Ok(event) = serde_json::from_str::<Event>(&line)
                    && let Ok(mut events) = events.lock()
                {
                    events.push(event);
                }
            }
        }));
        node.clients.insert(program, (child, log));
        Ok(())
    }

    /// Ends all clients, each once what it does is done.
    pub(crate) fn stop_clients(&mut self) {
        for node in &mut self.nodes {
            for (child, _) in node.clients.values_mut() {
                drop(child.stdin.take());
            }
        }
        let clients = self.nodes.iter_mut().flat_map(|node| {
            let index = node.index;
            let clients = std::mem::take(&mut node.clients).into_values();
            clients.map(move |client| (index, client))
        });
        for (index, (mut child, log)) in clients {
            let status = os::wait_end(&mut child, Duration::from_secs(25));
            if status.is_none() {
                os::signal(&child, libc::SIGKILL);
                os::wait_end(&mut child, END);
            }
            if !status.is_some_and(|status| status.success()) {
                let said = fs::read_to_string(log).unwrap_or_default();
                let last = said.lines().last().unwrap_or_default();
                let how = status.map_or("cannot be ended".into(), |s| format!("ended with {s}"));
                self.troubles
                    .push(format!("a client of n{index} {how}: {last}"));
            }
        }
        // Those of clients that hang would never end.
        let deadline = Instant::now() + END;
        while !self
            .readers
            .iter()
            .all(std::thread::JoinHandle::is_finished)
            && Instant::now() < deadline
        {
            std::thread::sleep(Duration::from_millis(10));
        }
    }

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
        self.lost_disks.push((index, now()));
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
                node.net.drop_from(&from(&pairs))?;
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
            node.resume();
            self.start_node(index)?;
        }
        self.add_members()
    }

    /// Whether all daemons have said that they are ready.
    pub(crate) fn all_ready(&self) -> bool {
        self.nodes.iter().all(|node| {
            node.is_running()
                && fs::read_to_string(node.log_path(node.starts))
                    .is_ok_and(|log| log.contains(": ready "))
        })
    }

    /// Waits until all nodes are voters that have all the primary has, as far as writes go on meanwhile.
    pub(crate) fn settle(&mut self) -> Result<()> {
        self.wait("all nodes to be ready", READY, Cluster::all_ready)?;
        self.wait("all nodes to vote", READY, Cluster::all_vote)
    }

    /// The same; that it is not so is a trouble after a fault, and the checkers see what is left.
    pub(crate) fn settled(&mut self, after: &str) -> Result<bool> {
        let settled = self.settle();
        crate::interrupt::check()?;
        if let Err(error) = &settled {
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

    /// How long a sync takes where it takes longest.
    pub(crate) fn slowest_sync(&self) -> Duration {
        let all = self.nodes.iter().map(|node| node.syncs.how_long());
        all.max().unwrap_or_default()
    }

    pub(crate) fn is_level(&self, db: &str) -> bool {
        let positions = self.positions(db);
        positions[0].is_some() && positions.iter().all(|pos| *pos == positions[0])
    }

    /// Reads all of a database, in a process of its own.
    pub(crate) fn content(&self, path: &Path) -> Result<Content> {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .arg("content")
            .arg(path)
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        command.stderr(Stdio::piped());
        os::die_with_us(&mut command);
        let mut child = command.spawn()?;
        let (mut out, mut err) = (
            child.stdout.take().context("no output")?,
            child.stderr.take().context("no output")?,
        );
        let text = std::thread::spawn(move || {
            let (mut text, mut error) = (String::new(), String::new());
            let _ = std::io::Read::read_to_string(&mut out, &mut text);
            let _ = std::io::Read::read_to_string(&mut err, &mut error);
            (text, error)
        });
        let Some(status) = os::wait_end(&mut child, Duration::from_secs(60)) else {
            os::signal(&child, libc::SIGKILL);
            bail!("reading {} hangs", path.display());
        };
        let (text, error) = text
            .join()
            .map_err(|_| anyhow::anyhow!("the thread panicked"))?;
        anyhow::ensure!(
            status.success(),
            "read {}: {}",
            path.display(),
            error.trim()
        );
        Ok(serde_json::from_str(&text)?)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Release);
        for node in &mut self.nodes {
            node.resume();
            node.plug_out();
        }
        for node in &mut self.nodes {
            node.gone_dark();
            // A daemon that was killed at the wrong moment leaves the bare directory immutable.
            let _ = os::run(Command::new("chattr").arg("-i").arg(node.mount()));
            if let Err(error) = node.disk.unmount() {
                eprintln!("{error:#}");
            }
        }
    }
}
