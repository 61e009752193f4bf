//! One machine: its daemon, its disk and its clocks.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use litefs_wan::Namespace;
use serde::Deserialize;

use super::container::{self, Container};
use super::{END, Labels, PORT, Settings, Trouble, address};
use crate::checker::{Restart, Usage};
use crate::durability::Durability;
use crate::group::Group;
use crate::history::{Micros, now};
use crate::os::{self, Disk};
use crate::syncs::Syncs;
use crate::{http, store, workload};

const DISK_BYTES: u64 = 512 << 20;
const SMALL_DISK_BYTES: u64 = 256 << 20;

/// How long a daemon may take to stop when asked.
const STOP: Duration = Duration::from_secs(40);

const ASK: Duration = Duration::from_secs(5);

/// One machine.
#[derive(Debug)]
pub(crate) struct Node {
    /// Its place, and its address (`machines`).
    pub(crate) index: usize,
    pub(crate) host: usize,
    pub(crate) labels: Labels,
    pub(crate) peers: Peers,
    dir: PathBuf,
    net: Namespace,
    pub(crate) disk: Disk,
    pub(crate) syncs: Syncs,
    /// Holds all its processes, if it is a small machine.
    group: Option<Group>,
    /// Holds its daemon and programs, if it runs the files of `litefs init`.
    container: Option<Container>,
    daemon: Option<Child>,
    /// Uses up its quota of CPU.
    busy_program: Option<Child>,
    /// Programs that use the mount, each with its log; more than one, since locks are between programs.
    pub(super) clients: BTreeMap<u64, (Child, PathBuf)>,
    client_starts: u64,
    starts: u64,
    /// When its daemon was last seen to be there.
    alive: Micros,
    pub(crate) restarts: Vec<Restart>,
    /// Whether the daemon ought to run.
    should_run: bool,
    pub(crate) is_stopped: bool,
    stopped_at: Micros,
    /// When it stood still, as checkers want it.
    pauses: Vec<(usize, Micros, Micros)>,
    /// So are its programs.
    is_suspended: bool,
    /// The power was cut, or the disk is out.
    pub(crate) is_dark: bool,
    /// How far its monotonic clock is ahead at the next start.
    pub(crate) ahead: Duration,
    /// Its daemon is the other version. This changes only while none runs.
    pub(crate) runs_other: Arc<AtomicBool>,
}

/// The other machines that a machine's litefs.yml names.
#[derive(Debug)]
pub(crate) enum Peers {
    Hosts(Vec<usize>),
    /// A staging machine names only itself, and has `lease.promote`.
    Staging,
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
    is_member: bool,
    #[serde(default)]
    pub(super) is_changing: bool,
    pub(crate) voters: Vec<Peer>,
    pub(crate) learners: Vec<Peer>,
}

impl Node {
    pub(crate) fn pauses(&self) -> Vec<(usize, Micros, Micros)> {
        self.pauses.clone()
    }

    /// Makes a machine with an empty disk. Nothing runs on it yet.
    pub(super) fn new(
        index: usize,
        dir: PathBuf,
        net: Namespace,
        settings: &Settings,
    ) -> Result<Node> {
        let is_small = settings.options.is_small;
        let disk_bytes = if is_small {
            SMALL_DISK_BYTES
        } else {
            DISK_BYTES
        };
        let node = Node {
            index,
            host: index,
            labels: Labels::first(settings, index),
            peers: Peers::Hosts(Vec::new()),
            syncs: Syncs::default(),
            group: is_small.then(Group::new).transpose()?,
            disk: Disk::new(&dir, disk_bytes.max(workload::most_mib() << 24))?,
            dir,
            net,
            container: (settings
                .workload
                .is_site()
                .then(|| Container::new(settings)))
            .transpose()?,
            daemon: None,
            busy_program: None,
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
            runs_other: Arc::new(settings.options.begins_with_other.into()),
        };
        node.set_clock("+0")?;
        fs::write(node.secret_file(), crate::nemesis::secrets::FIRST)?;
        Ok(node)
    }

    pub(crate) fn mount(&self) -> PathBuf {
        (self.container.as_ref()).map_or_else(|| self.dir.join("mnt"), Container::mount)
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

    /// Returns what all its clients have written to their standard error.
    pub(crate) fn client_logs(&self) -> String {
        let read = |n| fs::read_to_string(self.dir.join(format!("client.{n}"))).unwrap_or_default();
        (1..=self.client_starts).map(read).collect()
    }

    /// Counts the start of a client. Returns its number, and the path of its log.
    pub(super) fn next_client(&mut self) -> (u64, PathBuf) {
        self.client_starts += 1;
        let log = self.dir.join(format!("client.{}", self.client_starts));
        (self.client_starts, log)
    }

    /// Continues the numbers of another machine's clients, so that their rows differ.
    pub(super) fn count_clients_after(&mut self, other: &Node) {
        self.client_starts = other.client_starts;
    }

    pub(crate) fn secret_file(&self) -> PathBuf {
        self.dir.join("litefs.secret")
    }

    fn clock_file(&self) -> PathBuf {
        self.dir.join("clock")
    }

    /// Sets its wall clock off.
    pub(crate) fn set_clock(&self, offset: &str) -> Result<()> {
        Ok(fs::write(self.clock_file(), format!("{offset}\n"))?)
    }

    /// A program that will run in its network and its control group.
    pub(crate) fn command(&self, program: &Path) -> Command {
        let mut command = self.net.command(program);
        if let Some(group) = &self.group {
            group.admit(&mut command);
        }
        command
    }

    pub(crate) fn net(&self) -> &Namespace {
        &self.net
    }

    /// Starts a thread in its network. The thread outlives the faults of the machine.
    pub(crate) fn spawn(&self, work: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
        self.net.spawn(work)
    }

    /// Returns what it has used, if it is a small machine.
    pub(crate) fn usage(&self) -> Result<Option<Usage>> {
        self.group.as_ref().map(Group::usage).transpose()
    }

    pub(super) fn sample_memory(&mut self) {
        self.group.iter_mut().for_each(Group::sample);
    }

    pub(crate) fn start_busy_program(&mut self) -> Result<()> {
        if self.busy_program.is_none() {
            let mut command = self.command(&std::env::current_exe()?);
            os::die_with_us(command.arg("spin"));
            self.busy_program = Some(command.spawn().context("start a busy program")?);
        }
        Ok(())
    }

    pub(super) fn end_busy_program(&mut self) {
        if let Some(mut child) = self.busy_program.take() {
            os::signal(&child, libc::SIGKILL);
            os::wait_end(&mut child, END);
        }
    }

    /// Its network loses one packet in so many, or none.
    pub(crate) fn lose_packets(&self, one_in: Option<u64>) -> Result<()> {
        os::lose_packets(&self.net, one_in)
    }

    /// Its network loses all packets from these addresses.
    pub(super) fn drop_packets_from(&self, addresses: &[String]) -> Result<()> {
        os::drop_from(&self.net, addresses)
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
        // No partition reaches the node's own loopback.
        self.net.inside(|| os::ask(PORT, method, path, patience))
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
        let (peers, promote) = match &self.peers {
            Peers::Hosts(hosts) => (hosts.iter().copied().map(url).collect(), ""),
            Peers::Staging => (vec![url(self.host)], ", promote: true"),
        };
        // Reads, streams and errors are to come from replicas too. Version 0.6.0 needs `db`.
        let local = match settings.options.has_defaults {
            true => String::new(),
            false => format!(
                ", db: \"{}\", local: [/, /error, /stream, /socket, /large]",
                settings.proxy_db()
            ),
        };
        let served_by = match settings.durability {
            Durability::Gated if !settings.options.has_defaults => ", served-by: true",
            _ => "",
        };
        // The least budget, so that a report is a large transaction.
        let memory = match settings.workload.has(&workload::shop::LARGE_REPORTS) {
            true => "memory: 32MiB\n",
            false => "",
        };
        let files = match settings.workload.has(&workload::shop::UPLOADS) {
            true => http::shop::pictures::SECTION,
            false => "",
        };
        let proxy = match settings.workload.is_http() {
            true => format!(
                "proxy: {{addr: \":{}\", target: \"localhost:{}\"{local}{served_by}}}\n",
                http::PROXY_PORT,
                http::PROGRAM_PORT,
            ),
            false => String::new(),
        };
        // 0.6.0 does not look for the secret beside litefs.yml.
        let security = match settings.daemon.other {
            Some(_) => format!(
                "security: {{secret-file: {}}}\n",
                self.secret_file().display()
            ),
            None => String::new(),
        };
        let backup = settings.options.backup_interval.map(|interval| {
            let url = settings.backup_url("");
            let restore = settings.daemon.store.map_or("", |_| ", restore: if-empty");
            format!("backup: {{url: \"{url}\", interval: {interval}{restore}}}\n")
        });
        let backup = backup.unwrap_or_default();
        let ttl = settings.daemon.lease_ttl.as_ref();
        let ttl = ttl.map(|ttl| format!(", ttl: {ttl}")).unwrap_or_default();
        let (durability, kind) = match settings.options.has_defaults {
            true => (String::new(), ""),
            false => (
                format!("durability: {}\n", settings.durability),
                "type: raft, ",
            ),
        };
        format!(
            "{security}{proxy}{backup}{memory}{files}data: {{dir: {data}}}\nfuse: {{dir: {mount}{fuse}}}\n{top}http: {{addr: \":{PORT}\"}}\nlog: {{timestamp: true}}\n\
             {durability}lease: {{{kind}hostname: n{i}, advertise-url: {me}, peers: [{peers}]{ttl}{promote}}}\n",
            data = self.data().display(),
            mount = self.mount().display(),
            fuse = settings.options.fuse(),
            top = settings.options.top(),
            i = self.host,
            me = url(self.host),
            peers = peers.join(", "),
        )
    }

    /// Writes the files that the daemon needs, and returns its command.
    fn daemon_command(&self, litefs: &Path, settings: &Settings) -> Result<Command> {
        let Some(container) = &self.container else {
            let config = self.dir.join("litefs.yml");
            fs::write(&config, self.config(settings))?;
            let mut command = self.command(litefs);
            command.arg("mount").arg("-config").arg(&config);
            return Ok(command);
        };
        let Peers::Hosts(hosts) = &self.peers else {
            bail!("the site has no staging machine");
        };
        container::publish(settings, hosts)?;
        let mut command = self.command(Path::new("unshare"));
        container.prepare(&mut command, settings, self, litefs)?;
        Ok(command)
    }

    /// Sends a signal to all its programs.
    fn signal_programs(&self, signal: i32) {
        for (child, _) in self.clients.values() {
            os::signal(child, signal);
        }
        if let Some(container) = &self.container {
            container.signal_programs(signal);
        }
    }

    /// Starts the daemon; it may take a while until it is ready.
    pub(crate) fn start(&mut self, settings: &Settings) -> Result<()> {
        if self.daemon.is_some() {
            return Ok(());
        }
        self.starts += 1;
        let log = File::create(self.log_path(self.starts))?;
        let runs_other = self.runs_other.load(Ordering::Acquire);
        let other = settings.daemon.other.as_ref().filter(|_| runs_other);
        let litefs = other.unwrap_or(&settings.daemon.litefs);
        let mut command = self.daemon_command(litefs, settings)?;
        if settings.daemon.debug {
            command.arg("-debug");
        }
        command.env("NO_COLOR", "1").env("RUST_BACKTRACE", "1");
        store::give_keys(&mut command);
        if let Some(mutant) = &settings.daemon.mutant {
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
            listener
                .answer(settings.backup_dir())
                .context("slow disks")?;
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

    /// Forgets a daemon that has ended, and returns how it has.
    pub(crate) fn take_end(&mut self) -> Option<ExitStatus> {
        self.see().inspect(|_| self.daemon = None)
    }

    /// Forgets a daemon that has ended. Describes its end, if it ought to run.
    pub(super) fn take_unexpected_end(&mut self) -> Option<Trouble> {
        let status = self.take_end()?;
        self.should_run.then(|| {
            let log = self.last_log();
            let last = log.lines().last().unwrap_or_default();
            format!("n{} ended by itself ({status}): {last}", self.host)
        })
    }

    pub(crate) fn is_ready(&self) -> bool {
        let check = || os::ask(http::PROXY_PORT, "GET", "/litefs/health", ASK);
        self.is_running()
            && self.last_log().contains(": ready ")
            && (self.container.is_none() || matches!(self.net.inside(check), Ok((200, _))))
    }

    /// Returns whether the node has caught up and is a member. `/litefs/health` asks the same, but
    /// most workloads have no proxy.
    pub(crate) fn is_healthy(&self) -> bool {
        let info = self.ask("GET", "/info", ASK).ok();
        let info = info.and_then(|(_, body)| serde_json::from_str::<serde_json::Value>(&body).ok());
        self.is_ready()
            && info.is_some_and(|info| info["ready"] == true)
            && self.overview().is_some_and(|overview| overview.is_member)
    }

    /// Lets the daemon end by itself, until its next start.
    pub(crate) fn may_end(&mut self) {
        self.should_run = false;
    }

    pub(crate) fn last_log(&self) -> String {
        fs::read_to_string(self.log_path(self.starts)).unwrap_or_default()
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
        self.ask_to_stop();
        self.wait_for_stop()
    }

    pub(crate) fn ask_to_stop(&mut self) {
        self.should_run = false;
        if let (None, Some(child)) = (self.see(), &self.daemon) {
            os::signal(child, libc::SIGTERM);
        }
    }

    pub(super) fn wait_for_stop(&mut self) -> Result<Option<ExitStatus>> {
        let Some(mut child) = self.daemon.take() else {
            return Ok(None);
        };
        if let Some(status) = os::wait_end(&mut child, STOP) {
            return Ok(Some(status));
        }
        os::signal(&child, libc::SIGKILL);
        os::wait_end(&mut child, END);
        bail!("n{} did not stop within {STOP:?} of SIGTERM", self.host)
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
        self.signal_programs(libc::SIGSTOP);
        self.pause();
        self.is_suspended = true;
    }

    /// Has the daemon go on, and its programs before it, if they were stopped too: they write at
    /// once.
    pub(crate) fn resume(&mut self) {
        if std::mem::take(&mut self.is_suspended) {
            self.signal_programs(libc::SIGCONT);
        }
        if let Some(child) = &self.daemon {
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
    pub(crate) fn plug_out(&mut self) {
        self.is_dark = true;
        self.should_run = false;
        self.see();
        // The keepers of `exec` kill the programs of a container.
        let clients = self.clients.values().map(|(child, _)| child);
        for child in clients.chain(&self.daemon) {
            os::signal(child, libc::SIGKILL);
        }
    }

    /// What ran has ended, and what was mounted is gone.
    pub(crate) fn gone_dark(&mut self) {
        os::abort_fuse(&self.mount());
        self.kill();
        self.kill_clients(None);
        self.end_busy_program();
        os::detach(&self.mount());
        if let Some(Err(error)) = self.container.as_ref().map(Container::remove) {
            eprintln!("n{}: {error:#}", self.host);
        }
    }

    /// Ends all that runs, and unmounts the disk.
    pub(super) fn shut_down(&mut self) -> Result<()> {
        self.plug_out();
        self.gone_dark();
        // A daemon that was killed at the wrong moment leaves the bare directory immutable.
        let _ = os::run(Command::new("chattr").arg("-i").arg(self.mount()));
        self.disk.unmount()
    }

    /// Copies the data directory beside the logs.
    pub(crate) fn keep_data(&self) {
        let _ = os::run(
            Command::new("cp")
                .arg("-a")
                .arg(self.data())
                .arg(self.dir.join("data")),
        );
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
