//! The configuration as the code uses it: typed, defaulted, checked.

use super::proxy::database_filter;
use super::{
    ConfigError, DURABILITY_REMEDY, DatabaseFilter, ListenAddr, NodeUrl, Overrides, file,
    parse_durability,
};
use crate::WriteForwarding;
use litefs_types::Durability;
use std::ffi::OsString;
use std::num::NonZeroU16;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

const DEFAULT_DATA_DIR: &str = "/var/lib/litefs";
const DEFAULT_FUSE_DIR: &str = "/litefs";
const DEFAULT_RETENTION: Duration = Duration::from_secs(10 * 60);
const DEFAULT_RETENTION_MONITOR_INTERVAL: Duration = Duration::from_secs(60);
const DEFAULT_RETENTION_SIZE_BYTES: u64 = 1 << 30;
const DEFAULT_SEGMENT_SIZE_BYTES: u64 = 4 << 20;
const DEFAULT_FUSE_THREADS: NonZeroU16 = NonZeroU16::new(4).expect("four is not zero");
const DEFAULT_HTTP_PORT: u16 = 20202;
const DEFAULT_RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// Below, a pause of the operating system ends leases; above, a dead primary is missed for minutes.
pub const TTL_RANGE: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(200)..=Duration::from_secs(60);

/// A segment holds at least one large transaction, and its offsets fit 32 bits.
const SEGMENT_SIZE_BYTES: std::ops::RangeInclusive<u64> = (64 << 10)..=(1 << 30);
const MAX_FUSE_THREADS: u16 = 256;

/// A valid configuration, with nothing left to decide.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolved {
    /// Programs to run once the node is ready; the last stays in the background.
    pub exec: Vec<ExecCommand>,
    /// Whether a failure to start ends the process.
    pub exit_on_error: bool,
    /// Whether programs start without waiting for the primary.
    pub skip_sync: bool,

    /// Where and how data is kept.
    pub data: Data,
    /// The mount.
    pub fuse: Fuse,
    /// The node's API.
    pub http: Http,
    /// The secret and the tokens that guard the node's port.
    pub security: super::Security,
    /// Who is primary.
    pub lease: Lease,
    /// The key `durability`. [`Resolved::file_durability`] adds its default.
    pub durability: Option<Durability>,
    /// The key `calls-wait`.
    calls_wait: bool,
    /// How programs write databases on this node while another is the primary.
    pub write_forwarding: WriteForwarding,
    /// What is logged, and how.
    pub log: Log,
    /// The HTTP proxy, if there is to be one.
    pub proxy: Option<super::Proxy>,
}

/// One program to run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExecCommand {
    /// Program and arguments; never empty.
    pub argv: Vec<OsString>,
    /// Run only where the node is a candidate.
    pub if_candidate: bool,
    /// Run only while the node is the primary. Without `background`, all later commands have this
    /// too.
    pub if_primary: bool,
    /// The list goes on without waiting for this command. The last command never has this.
    pub background: bool,
    /// Run once for each release, on the primary.
    pub migrate: bool,
    /// Stands before each line of its output. A command with `background` always has one.
    pub name: Option<String>,
}

impl ExecCommand {
    /// Returns what messages call this command.
    #[must_use]
    pub fn label(&self) -> String {
        let program = || Some(self.argv.first()?.to_string_lossy().into_owned());
        self.name.clone().or_else(program).unwrap_or_default()
    }
}

/// Section `data`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Data {
    /// Absolute directory of databases and logs.
    pub dir: PathBuf,
    /// The file with the keys that encrypt the log and diverged transactions.
    pub encryption_key_file: Option<PathBuf>,
    /// Age beyond which log segments go; `None` keeps them whatever their age.
    pub retention: Option<Duration>,
    /// How often retention is enforced; `None` never.
    pub retention_monitor_interval: Option<Duration>,
    /// Bytes of log kept per database, whatever their age; `None` for any number.
    pub retention_size_bytes: Option<u64>,
    /// Whether bursts are kept for the retention even while no replica is known.
    pub retain_without_replicas: bool,
    /// Bytes after which a log segment is closed.
    pub segment_size_bytes: u64,
    /// The key `memory`. Without it, the budget follows the machine and the control group.
    pub memory_bytes: Option<u64>,
    /// Section `backup`.
    pub backup: Option<super::Backup>,
    /// The key `adopt`.
    pub volumes: Vec<super::Volume>,
}

/// Section `fuse`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fuse {
    /// Absolute mount point.
    pub dir: PathBuf,
    /// Whether other users may use the mount.
    pub allow_other: bool,
    /// Whether every request is logged.
    pub debug: bool,
    /// Whether listings of directories show `.primary`, `.lag` and `NAME-pos`.
    pub list_virtual: bool,
    /// When a replica serves a database in a rollback mode through a WAL.
    pub replica_wal: super::WalPolicy,
    /// Whether the kernel may serve files without us.
    pub passthrough: Passthrough,
    /// Threads that serve requests.
    pub threads: NonZeroU16,
    /// Whether a mount left over at `dir` is left alone (`-skip-unmount`).
    pub skip_unmount: bool,
    /// Section `files`: the ordinary files of the mount that are replicated.
    pub files: Option<litefs_base::FilePatterns>,
    /// The key `places`.
    pub places: Vec<litefs_base::mounts::Place>,
}

/// `fuse.passthrough`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Passthrough {
    /// Where kernel and backing file system allow it.
    Auto,
    /// Never: every file is served from user space.
    Off,
}

/// Section `http`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Http {
    /// Where the API listens.
    pub addr: ListenAddr,
}

/// Section `lease`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    /// What this node is.
    pub role: Role,
    /// Of a static lease the primary's host name, as `.primary` shows it; else this node's.
    pub hostname: String,
    /// Of a static lease the primary's API; else this node's.
    pub advertise_url: NodeUrl,
    /// Whether the node is the fixed primary only because its file lacks `candidate`, and
    /// `advertise-url` may name another machine.
    pub is_presumed_primary: bool,
    /// How this node meets the others that elect a primary.
    pub election: Election,
    /// Pause before a lost stream is opened again.
    pub reconnect_delay: Duration,
    /// Databases a replica follows; takes all on the primary.
    pub databases: DatabaseFilter,
}

impl Lease {
    /// Returns the host names of this node and of the other nodes that the section names.
    pub fn host_names(&self) -> impl Iterator<Item = &str> {
        let urls = self.election.peers.iter().chain([&self.advertise_url]);
        urls.map(NodeUrl::host).chain([self.hostname.as_str()])
    }
}

/// What a node is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Accepts writes, as its file says.
    Primary,
    /// Follows the primary that its file names.
    Replica,
    /// Has a vote, and may be elected primary.
    Candidate,
    /// Follows whom the candidates elect.
    Follower,
    /// Has a vote, and neither databases nor a mount.
    Witness,
}

impl Role {
    /// Whether the primary is elected.
    #[must_use]
    pub fn is_elected(self) -> bool {
        matches!(self, Role::Candidate | Role::Follower | Role::Witness)
    }
}

/// What `lease.type: raft` needs to know.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Election {
    /// APIs of nodes that may be members of the cluster, this one among them or not. None: a
    /// cluster of this node alone.
    pub peers: Vec<NodeUrl>,
    /// How long the primary may act by one answer of a quorum; without it, that follows the
    /// round trips and stalls between the voters.
    pub ttl: Option<Duration>,
    /// Where this node is, for `status` and for the choice of a primary.
    pub region: String,
    /// Among healthy candidates the one with the highest number is preferred as primary.
    pub priority: u32,
    /// Which candidates vote.
    pub layout: super::Layout,
    /// The key `release`, which names the build of the user's application.
    pub release: Option<String>,
    /// Section `deploy`.
    pub deploy: Option<super::Deploy>,
    /// Section `sleep`.
    pub sleep: Option<super::Sleep>,
    /// Asks for the primary's role once it has caught up.
    pub promote: bool,
    /// What the node does with a data directory that was used at another address.
    pub if_copied: super::IfCopied,
}

/// Section `log`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Log {
    /// How events are written.
    pub format: LogFormat,
    /// Whether lines start with the time. Without a value they do, except in systemd's journal.
    pub timestamp: Option<bool>,
    /// The least important events shown.
    pub level: LogLevel,
    /// Whether a flag set the level, so that `RUST_LOG` does not change it.
    pub level_is_from_flag: bool,
    /// `doctor.ignore`: the checks whose findings are neither logged nor shown.
    pub ignored_checks: Vec<String>,
    /// Section `otlp`.
    pub otlp: Option<super::Otlp>,
    /// `incidents.webhook`.
    pub webhook: Option<hyper::Uri>,
}

/// `log.format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// For people.
    Text,
    /// One JSON object a line.
    Json,
}

/// How much is logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    /// State changes.
    Info,
    /// And decisions (`log.debug`, `-debug`).
    Debug,
    /// And every step (`-tracing`).
    Trace,
}

impl Resolved {
    /// Applies defaults and overrides, and checks every value against the others.
    pub(super) fn from_file(
        file: file::File,
        overrides: &Overrides,
        env: &super::Env,
    ) -> Result<Self, ConfigError> {
        let os_hostname = env.os_hostname();
        refuse_what_is_missing(&file)?;
        let mut data = Data::from_file(file.data.unwrap_or_default(), file.memory)?;
        let has_key = data.encryption_key_file.is_some();
        let backup = file.backup.unwrap_or_default();
        data.backup = super::Backup::from_file(backup, has_key)?;
        let http = Http::from_file(file.http.unwrap_or_default())?;
        let durability = durability(file.durability.as_deref(), file.lease.as_ref())?;
        let exec = exec_commands(file.exec.unwrap_or_default(), overrides)?;
        let is_primary_only = exec.last().is_some_and(|command| command.if_primary);
        let proxy = file.proxy.unwrap_or_default();
        let has_hold = proxy.primary_redirect_timeout.is_some();
        let serves_pages = !is_primary_only && proxy.target.iter().any(|text| !text.is_empty());
        let mut resolved = Self {
            durability,
            write_forwarding: WriteForwarding::parse(
                file.write_forwarding.as_deref(),
                serves_pages,
            )?,
            exec,
            exit_on_error: flag(file.exit_on_error, true),
            skip_sync: flag(file.skip_sync, false),
            calls_wait: flag(file.calls_wait, true),

            fuse: Fuse::from_file(file.fuse.unwrap_or_default(), overrides)?,
            lease: Lease::from_file(file.lease.unwrap_or_default(), os_hostname, &http.addr)?,
            log: Log::from_file(&file.log.unwrap_or_default(), file.doctor, overrides)?,
            proxy: super::Proxy::from_file(proxy, is_primary_only)?,
            security: super::Security::from_file(file.security.unwrap_or_default(), env)?,
            data,
            http,
        };
        resolved.lease.election.release = file.release;
        if let Some(deploy) = file.deploy.filter(|_| resolved.lease.role != Role::Witness) {
            super::deploy::apply(deploy, &mut resolved)?;
        }
        super::sleep::apply(file.sleep.unwrap_or_default(), has_hold, &mut resolved)?;
        resolved.log.otlp = super::Otlp::from_file(file.otlp.unwrap_or_default())?;
        resolved.log.webhook = super::webhook::from_file(file.incidents.unwrap_or_default())?;
        let places = file.places.unwrap_or_default();
        let may_write = |it: &super::Proxy| it.is_primary_only || resolved.write_forwarding.is_on();
        let has_program = resolved.proxy.as_ref().is_some_and(may_write) || !places.is_empty();
        resolved.fuse.files = super::files::from_file(file.files.unwrap_or_default(), has_program)?
            .filter(|_| resolved.lease.role != Role::Witness);
        if resolved.fuse.files.is_some() {
            resolved.lease.databases = resolved.lease.databases.with_files();
        }
        check_dirs_are_apart(&resolved.fuse.dir, &resolved.data.dir)?;
        if let Some(backup) = &resolved.data.backup {
            backup.check_is_outside(&resolved.fuse.dir)?;
        }
        if resolved.lease.role == Role::Witness {
            resolved.data.backup = None;
            // A witness may share its file, and its machine, with a node that has a mount.
            resolved.exec.clear();
            resolved.proxy = None;
            resolved.fuse.dir = resolved.data.dir.join("no-mount");
        } else {
            super::places::apply(&places, &mut resolved)?;
            super::adopt::apply(&file.adopt.unwrap_or_default(), &mut resolved)?;
        }
        Ok(resolved)
    }

    /// Returns whether the calls of a program wait until its commits are confirmed. That question
    /// arises only with `gated`.
    #[must_use]
    pub fn calls_wait(&self) -> Option<bool> {
        let has_programs = self.lease.role != Role::Witness;
        (has_programs && self.file_durability() == Durability::Gated).then_some(self.calls_wait)
    }

    /// Returns the durability that this file asks for. The default loses nothing in a failover. A
    /// fixed primary has no failover, and a witness confirms no commit.
    #[must_use]
    pub fn file_durability(&self) -> Durability {
        self.durability.unwrap_or(match &self.proxy {
            _ if !matches!(self.lease.role, Role::Candidate | Role::Follower) => Durability::Async,
            Some(_) => Durability::Gated,
            None => Durability::Quorum,
        })
    }

    /// Whether commands with `if-candidate` run here.
    #[must_use]
    pub fn is_candidate(&self) -> bool {
        matches!(self.lease.role, Role::Primary | Role::Candidate)
    }
}

fn memory_bytes(bytes: u64) -> Result<u64, ConfigError> {
    match bytes >= litefs_base::memory::budget::LEAST_LEN {
        true => Ok(bytes),
        false => Err(ConfigError::setting(
            "memory",
            format!("{bytes} bytes is too little"),
            "choose 32MiB or more, or leave it out",
        )),
    }
}

impl Data {
    fn from_file(
        file: file::Data,
        memory: Option<super::size::ByteSize>,
    ) -> Result<Self, ConfigError> {
        let segment_size_bytes = file
            .segment_size
            .map_or(DEFAULT_SEGMENT_SIZE_BYTES, |size| size.0);
        if !SEGMENT_SIZE_BYTES.contains(&segment_size_bytes) {
            let problem = format!("{segment_size_bytes} bytes is out of range");
            return Err(ConfigError::setting(
                "data.segment-size",
                problem,
                "choose 64KiB to 1GiB",
            ));
        }
        let retention_size = file
            .retention_size
            .map_or(DEFAULT_RETENTION_SIZE_BYTES, |size| size.0);
        Ok(Self {
            dir: directory("data.dir", file.dir, DEFAULT_DATA_DIR)?,
            encryption_key_file: file.encryption_key_file.map(key_file).transpose()?,
            retention: file
                .retention
                .map_or(Some(DEFAULT_RETENTION), |d| d.positive()),
            retention_monitor_interval: file
                .retention_monitor_interval
                .map_or(Some(DEFAULT_RETENTION_MONITOR_INTERVAL), |d| d.positive()),
            retention_size_bytes: (retention_size > 0).then_some(retention_size),
            retain_without_replicas: flag(file.retain_without_replicas, false),
            segment_size_bytes,
            backup: None,
            volumes: Vec::new(),
            memory_bytes: memory.map(|size| memory_bytes(size.0)).transpose()?,
        })
    }
}

impl Fuse {
    fn from_file(file: file::Fuse, overrides: &Overrides) -> Result<Self, ConfigError> {
        let passthrough = match file.passthrough.as_deref() {
            None | Some("auto") => Passthrough::Auto,
            // YAML readers take a bare `off` for a boolean; both spellings mean the same here.
            Some("off" | "false") => Passthrough::Off,
            Some(other) => {
                let problem = format!("`{other}` is not a mode");
                return Err(ConfigError::setting(
                    "fuse.passthrough",
                    problem,
                    "write auto or off",
                ));
            }
        };
        let threads = match file.threads.map(|number| number.0) {
            None => DEFAULT_FUSE_THREADS,
            Some(threads) => NonZeroU16::new(threads)
                .filter(|threads| threads.get() <= MAX_FUSE_THREADS)
                .ok_or_else(|| {
                    let problem = format!("{threads} threads cannot serve a mount");
                    ConfigError::setting("fuse.threads", problem, "choose 1 to 256")
                })?,
        };
        Ok(Self {
            dir: directory("fuse.dir", file.dir, DEFAULT_FUSE_DIR)?,
            allow_other: flag(file.allow_other, false),
            replica_wal: super::replica_wal::parse(file.replica_wal.as_deref())?,
            list_virtual: flag(file.list_virtual, false),
            debug: flag(file.debug, false) || overrides.fuse_debug,
            passthrough,
            threads,
            skip_unmount: overrides.skip_unmount,
            files: None,
            places: Vec::new(),
        })
    }
}

impl Http {
    fn from_file(file: file::Http) -> Result<Self, ConfigError> {
        let addr = match file.addr {
            None => ListenAddr::any(DEFAULT_HTTP_PORT),
            Some(addr) => addr.parse().map_err(|error| address("http.addr", &error))?,
        };
        Ok(Self { addr })
    }
}

impl Lease {
    fn from_file(
        file: file::Lease,
        os_hostname: &str,
        listen: &ListenAddr,
    ) -> Result<Self, ConfigError> {
        let is_elected = is_elected(file.r#type.as_deref())?;
        let role = match (is_elected, flag(file.candidate, true)) {
            _ if flag(file.witness, false) => Role::Witness,
            (false, true) => Role::Primary,
            (false, false) => Role::Replica,
            (true, true) => Role::Candidate,
            (true, false) => Role::Follower,
        };
        let peers = file.peers.unwrap_or_default();
        if role == Role::Witness && (!is_elected || peers.is_empty()) {
            let problem = "a witness votes in the elections of other nodes";
            let remedy = "write `type: raft` and `peers` under lease";
            return Err(ConfigError::setting("lease.witness", problem, remedy));
        }
        if !is_elected && !peers.is_empty() {
            let problem = "peers elect a primary, and a static lease names it";
            let remedy = "write `type: raft` under lease, or remove the list";
            return Err(ConfigError::setting("lease.peers", problem, remedy));
        }
        if role == Role::Follower && peers.is_empty() {
            let problem = "a node with `candidate: false` must know nodes that elect its primary";
            let remedy = "write peers: [\"http://CANDIDATE:20202\"] under lease";
            return Err(ConfigError::setting("lease.peers", problem, remedy));
        }
        let node_url = |key, url: &str| url.parse::<NodeUrl>().map_err(|e| address(key, &e));
        let peers = peers.iter().map(|peer| node_url("lease.peers", peer));
        let election = Election {
            peers: peers.collect::<Result<_, _>>()?,
            ttl: match file.ttl.and_then(|ttl| ttl.positive()) {
                Some(ttl) if !TTL_RANGE.contains(&ttl) => {
                    let problem = "it must be between 200ms and 1m";
                    let remedy =
                        "remove it, so that the lease follows the round trips between the voters";
                    return Err(ConfigError::setting("lease.ttl", problem, remedy));
                }
                ttl => ttl,
            },
            region: file.region.unwrap_or_default(),
            priority: file.priority.map_or(0, |number| number.0),
            promote: flag(file.promote, false),
            layout: super::Layout::parse(file.layout.as_deref(), file.home.as_deref())?,
            release: None,
            deploy: None,
            sleep: None,
            if_copied: super::IfCopied::parse(file.if_copied.as_deref())?,
        };
        let hostname = file.hostname.filter(|hostname| !hostname.is_empty());
        let url = file.advertise_url.filter(|url| !url.is_empty());
        let is_presumed_primary =
            role == Role::Primary && file.candidate.is_none() && url.is_some();
        let url = url.map(|url| node_url("lease.advertise-url", &url));
        let (hostname, advertise_url) = match (role, hostname, url.transpose()?) {
            (_, Some(hostname), Some(url)) => (hostname, url),
            (Role::Primary | Role::Candidate | Role::Follower | Role::Witness, hostname, url) => {
                let hostname = hostname.unwrap_or_else(|| os_hostname.to_owned());
                let url = url.unwrap_or_else(|| NodeUrl::new(&hostname, listen.port()));
                (hostname, url)
            }
            (Role::Replica, None, Some(url)) => (url.host().to_owned(), url),
            (Role::Replica, _, None) => return Err(primary_unnamed()),
        };
        let databases = database_filter("lease.databases", &file.databases.unwrap_or_default())?;
        check_filter(role, &databases)?;
        Ok(Self {
            role,
            hostname,
            advertise_url,
            is_presumed_primary,
            election,
            reconnect_delay: file
                .reconnect_delay
                .map_or(DEFAULT_RECONNECT_DELAY, |delay| {
                    delay.positive().unwrap_or_default()
                }),
            databases,
        })
    }
}

impl Log {
    fn from_file(
        file: &file::Log,
        doctor: Option<file::Doctor>,
        overrides: &Overrides,
    ) -> Result<Self, ConfigError> {
        let format = match file.format.as_deref() {
            None | Some("" | "text") => LogFormat::Text,
            Some("json") => LogFormat::Json,
            Some(other) => {
                let problem = format!("`{other}` is not a format");
                return Err(ConfigError::setting(
                    "log.format",
                    problem,
                    "write text or json",
                ));
            }
        };
        let level = match (
            overrides.tracing,
            overrides.debug || flag(file.debug, false),
        ) {
            (true, _) => LogLevel::Trace,
            (false, true) => LogLevel::Debug,
            (false, false) => LogLevel::Info,
        };
        Ok(Self {
            format,
            timestamp: file.timestamp.map(|flag| flag.0),
            level,
            level_is_from_flag: overrides.tracing || overrides.debug,
            ignored_checks: doctor.and_then(|doctor| doctor.ignore).unwrap_or_default(),
            otlp: None,
            webhook: None,
        })
    }
}

/// Refuses settings of LiteFS that would switch on a part which does not exist, all at once.
fn refuse_what_is_missing(file: &file::File) -> Result<(), ConfigError> {
    let set = |value: Option<&String>| value.is_some_and(|value| !value.is_empty());
    let mut errors = Vec::new();
    let mut refuse = |key, feature, remedy| {
        errors.push(ConfigError::NotInThisVersion {
            key,
            feature,
            remedy,
        })
    };
    if file
        .backup
        .as_ref()
        .is_some_and(|backup| set(backup.r#type.as_ref()))
    {
        let remedy = "remove `backup.type`, and set `backup.url` to s3://BUCKET/PATH or \
                      file:///DIRECTORY";
        refuse("backup.type", "LiteFS's kind of backup", remedy);
    }
    let traces =
        |tracing: &file::Tracing| flag(tracing.enabled, true) && set(tracing.path.as_ref());
    if file.tracing.as_ref().is_some_and(traces) {
        let remedy = "remove `tracing.path` and use `litefs mount -tracing`, which logs to stderr";
        refuse("tracing.path", "the trace file", remedy);
    }
    let lease_type = file.lease.as_ref().and_then(|l| l.r#type.as_deref());
    let has_consul = lease_type == Some("consul");
    if has_consul {
        errors.extend(is_elected(lease_type).err());
    }
    if has_consul || errors.len() > 1 {
        return Err(ConfigError::ForLiteFs { changes: errors });
    }
    errors.pop().map_or(Ok(()), Err)
}

const LEASE_REMEDY: &str = "write these three lines instead\n  \
    lease:\n    \
      type: raft\n    \
      advertise-url: \"http://THIS-NODE:20202\"\n    \
      peers: [\"http://NODE-1:20202\", \"http://NODE-2:20202\", \"http://NODE-3:20202\"]    # the same on every node";

/// Returns whether the primary is elected.
fn is_elected(lease_type: Option<&str>) -> Result<bool, ConfigError> {
    let problem = match lease_type {
        Some("static") => return Ok(false),
        None | Some("raft") => return Ok(true),
        Some("consul") => "Consul is neither needed nor supported".to_owned(),
        // A variable that is not set must not turn a fixed primary's replica into a cluster.
        Some("") => "it is empty".to_owned(),
        Some(other) => format!("`{other}` is not a type of lease"),
    };
    Err(ConfigError::setting("lease.type", problem, LEASE_REMEDY))
}

fn durability(
    text: Option<&str>,
    lease: Option<&file::Lease>,
) -> Result<Option<Durability>, ConfigError> {
    let Some(text) = text.filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let refuse = |problem: String, remedy| Err(ConfigError::setting("durability", problem, remedy));
    let durability = match parse_durability(text) {
        Ok(durability) => durability,
        Err(error) => return refuse(error.to_string(), DURABILITY_REMEDY),
    };
    let is_fixed = lease.and_then(|lease| lease.r#type.as_deref()) == Some("static");
    if durability != Durability::Async && is_fixed {
        let problem = format!("`{text}` needs nodes that vote");
        return refuse(
            problem,
            "write `type: raft` under lease, or `durability: async`",
        );
    }
    Ok(Some(durability))
}

fn primary_unnamed() -> ConfigError {
    let problem = "a node with `candidate: false` must know its primary";
    let remedy = "write advertise-url: \"http://PRIMARY:20202\" under lease";
    ConfigError::setting("lease.advertise-url", problem, remedy)
}

fn check_filter(role: Role, databases: &DatabaseFilter) -> Result<(), ConfigError> {
    if matches!(role, Role::Primary | Role::Candidate) && !databases.takes_all() {
        let problem = "a primary holds every database";
        let remedy = "remove the list, or set `lease.candidate: false` to make this a replica";
        return Err(ConfigError::setting("lease.databases", problem, remedy));
    }
    Ok(())
}

/// Splits command lines as a shell would. The command after `--` comes split, unless it is one
/// word with blanks that names no file: `litefs mount -- "npm start"`.
fn exec_commands(exec: file::Exec, overrides: &Overrides) -> Result<Vec<ExecCommand>, ConfigError> {
    if let [word] = &overrides.command[..]
        && let Some(cmd) = word.to_str()
        && cmd.contains(char::is_whitespace)
        && !Path::new(cmd).exists()
    {
        return Ok(vec![exec_command(&file::ExecLine::of(cmd))?]);
    }
    if !overrides.command.is_empty() {
        return Ok(vec![ExecCommand {
            argv: overrides.command.clone(),
            ..ExecCommand::default()
        }]);
    }
    let mut from_first = exec
        .0
        .iter()
        .skip_while(|line| !line.if_primary || line.background);
    if let Some(line) = from_first.find(|line| !line.if_primary) {
        return Err(ConfigError::setting(
            "exec.if-primary",
            format!("`{}` follows an entry that waits for the role", line.cmd),
            "move it before that entry, or give it `if-primary: true` too",
        ));
    }
    if exec.0.last().is_some_and(|line| line.background) {
        return Err(ConfigError::setting(
            "exec.background",
            "the last entry has it, but litefs waits for that entry",
            "put the web server last, without `background`, and the background entries before it",
        ));
    }
    let mut stay = exec
        .0
        .iter()
        .filter(|it| it.background)
        .chain(exec.0.last());
    if let Some(line) = stay.find(|line| line.migrate) {
        return Err(ConfigError::setting(
            "exec.migrate",
            format!(
                "`{}` has it, but that entry is meant to keep running",
                line.cmd
            ),
            "give the migration an entry of its own, before the web server's",
        ));
    }
    let commands: Result<Vec<_>, _> = exec.0.iter().map(exec_command).collect();
    named(commands?)
}

/// Checks the names, and calls a background command without one after its program and its place.
fn named(mut commands: Vec<ExecCommand>) -> Result<Vec<ExecCommand>, ConfigError> {
    const MAX_NAME_LEN: usize = 40;
    let mut seen = std::collections::BTreeSet::new();
    for (no, command) in (1..).zip(&mut commands) {
        if command.background && command.name.is_none() {
            let program = Path::new(&command.argv[0]).file_name().unwrap_or_default();
            command.name = Some(format!("{}.{no}", program.display()));
        } else if let Some(name) = &command.name {
            let is_plain = |c: char| c.is_alphanumeric() || "-_. ".contains(c);
            let fits = (1..=MAX_NAME_LEN).contains(&name.chars().count());
            if !fits || !name.chars().all(is_plain) || !seen.insert(name.clone()) {
                return Err(ConfigError::setting(
                    "exec.name",
                    format!("entry {no} has no usable name"),
                    "give each entry its own, of 1 to 40 letters, digits, blanks and `-_.`",
                ));
            }
        }
    }
    Ok(commands)
}

fn exec_command(line: &file::ExecLine) -> Result<ExecCommand, ConfigError> {
    let argv = shlex::split(&line.cmd).ok_or_else(|| {
        let problem = format!(
            "`{}` has an unclosed quote or a trailing backslash",
            line.cmd
        );
        ConfigError::setting("exec", problem, "close it")
    })?;
    if argv.first().is_none_or(String::is_empty) {
        let problem = format!("`{}` names no program", line.cmd);
        return Err(ConfigError::setting(
            "exec",
            problem,
            "write a command line",
        ));
    }
    let argv = argv.into_iter().map(OsString::from).collect();
    Ok(ExecCommand {
        argv,
        if_candidate: line.if_candidate,
        if_primary: line.if_primary,
        background: line.background,
        migrate: line.migrate,
        name: line.name.clone(),
    })
}

fn flag(value: Option<super::scalar::Flag>, default: bool) -> bool {
    value.map_or(default, |flag| flag.0)
}

fn address(key: &'static str, error: &super::AddrError) -> ConfigError {
    ConfigError::Yaml {
        line: None,
        problem: format!("{key}: {error}"),
    }
}

/// The directory a key names, made absolute.
fn directory(
    key: &'static str,
    value: Option<String>,
    default: &str,
) -> Result<PathBuf, ConfigError> {
    let dir = value.unwrap_or_else(|| default.to_owned());
    let remedy = || format!("name a directory, or remove the key for {default}");
    if dir.is_empty() {
        return Err(ConfigError::setting(
            key,
            "a directory is required",
            remedy(),
        ));
    }
    std::path::absolute(&dir).map_err(|error| {
        ConfigError::setting(
            key,
            format!("`{dir}` has no absolute path ({error})"),
            remedy(),
        )
    })
}

/// Refuses an empty path: a variable that is not set must not switch encryption off.
fn key_file(path: Option<String>) -> Result<PathBuf, ConfigError> {
    let remedy = "name the key file, or remove the line";
    let path = path.filter(|path| !path.is_empty()).map(PathBuf::from);
    path.ok_or_else(|| ConfigError::setting("data.encryption-key-file", "it is empty", remedy))
}

/// Refuses a mount point within the data directory, or the reverse: either would hang.
fn check_dirs_are_apart(fuse: &Path, data: &Path) -> Result<(), ConfigError> {
    let (fuse_place, data_place) = (place(fuse), place(data));
    let problem = if fuse_place == data_place {
        format!("it is the same directory as data.dir, {}", data.display())
    } else if fuse_place.starts_with(&data_place) {
        format!(
            "{} lies within data.dir, {}",
            fuse.display(),
            data.display()
        )
    } else if data_place.starts_with(&fuse_place) {
        format!("{} contains data.dir, {}", fuse.display(), data.display())
    } else {
        return Ok(());
    };
    Err(ConfigError::setting(
        "fuse.dir",
        problem,
        "choose two directories apart",
    ))
}

/// The directory's real place: links of its parents resolved as far as they exist.
///
/// The directory itself is not looked at, since a mount left there by a dead process may not
/// answer.
pub(super) fn place(dir: &Path) -> PathBuf {
    let dir = without_dots(dir);
    let real = dir.ancestors().skip(1).find_map(|parent| {
        let missing = dir.strip_prefix(parent).ok()?;
        Some(parent.canonicalize().ok()?.join(missing))
    });
    real.unwrap_or(dir)
}

fn without_dots(path: &Path) -> PathBuf {
    let mut out = PathBuf::new();
    for component in path.components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir => drop(out.pop()),
            other => out.push(other),
        }
    }
    out
}
