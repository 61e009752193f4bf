//! What all databases of a node share: its directories, its role, its mount, and its callbacks.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use litefs_ltx::{Pos, Txid};
use parking_lot::Mutex;

use super::diverged_entry::Entry;
use super::role_view::RoleView;
use super::{DbError, Published, log};
use litefs_base::disk::{Disk, RealDisk};
use litefs_base::history::History;
use litefs_base::memory::Budget;
use litefs_base::wait::Signal;
use litefs_base::{ChangeHub, DbName};
use litefs_protocol::role::{RoleState, Standing};

/// The operations that a [`CommitWait`] needs from a database.
pub trait LoggedDb {
    /// Returns the name.
    fn name(&self) -> &DbName;

    /// Returns the TXID at which the log begins, and the most bytes that a snapshot needs.
    fn base_and_len(&self) -> (Txid, u64);

    /// Syncs the log, if it has grown since the last sync.
    ///
    /// # Errors
    /// The disk fails. The log then refuses new records until `Maintenance::repair_log` repairs it.
    fn sync_log(&self) -> Result<(), DbError>;
}

/// Decides when a commit may be acknowledged to its program.
pub trait CommitWait: Send + Sync {
    /// Returns whether commits of a database wait for other nodes. Does not block.
    fn waits(&self, db: &DbName) -> bool;
    /// Returns whether they do, or will once the cluster follows litefs.yml. Does not block.
    fn may_wait(&self, db: &DbName) -> bool {
        self.waits(db)
    }
    /// Returns whether this node is one plain machine, whose commits need neither another node nor
    /// a sync. Does not block.
    fn is_alone(&self) -> bool {
        false
    }
    /// Waits until other nodes have `pos` as durably as promised. After `false` the commit is in
    /// doubt.
    fn wait(&self, db: &dyn LoggedDb, pos: Pos) -> bool;
    /// Returns whether the cluster's settings make a database gated. Does not block.
    fn is_gated(&self, db: &DbName) -> bool;

    /// Returns whether the cluster's settings make any database gated. Does not block.
    fn has_gated(&self) -> bool;

    /// Returns whether a replica hides the last commit of a database until a majority has it.
    fn hides(&self, db: &DbName) -> bool;
    /// Returns whether a majority has `pos`, this primary's last position, on disk.
    fn has(&self, db: &dyn LoggedDb, pos: Pos) -> bool;

    /// Returns the offer to a voter, which is given by its id and its instance (INV-GATE-9).
    fn offer(&self, _db: &DbName, _epoch: u64, _voter: (u64, u64)) -> Option<Pos> {
        None
    }
}

/// Receives each new entry of diverged transactions.
pub type OnDiverged = Box<dyn Fn(&Entry) + Send + Sync>;

/// What all databases of a node share.
pub struct NodeContext {
    /// Identity of this node, in LTX headers.
    pub node_id: u64,
    /// Name of this node, in entries of diverged transactions.
    pub hostname: String,
    /// Where the files are.
    pub dirs: NodeDirs,
    /// Whether this node is the primary.
    pub role: NodeRole,
    /// The FUSE mount.
    pub mount: MountState,
    /// Calls from the databases into the layers above them.
    pub hooks: Hooks,
    /// File operations that a crash could interrupt.
    pub disk: Arc<dyn Disk>,
    /// Tells subscribers that a database has a new position.
    pub hub: ChangeHub,

    /// Whether a replica may need what the logs hold.
    pub history: Arc<History>,
    /// The records that stay in memory.
    pub in_memory: RecordsInMemory,
    /// Settings of logs.
    pub log_options: log::LogOptions,
    /// The memory that the node allows itself.
    pub memory: Budget,
}

/// The records that all databases of a node keep in memory.
#[derive(Default)]
pub struct RecordsInMemory {
    /// The newest ranges, packed for far replicas.
    pub packed: super::packed::PackedRanges,
    /// The bytes of those that log resets have spared for the backup.
    pub(crate) spared_len: Arc<std::sync::atomic::AtomicUsize>,
}

/// The directories of a node.
#[derive(Debug)]
pub struct NodeDirs {
    /// The directory that the mount shows.
    pub files: PathBuf,
    /// Holds a directory for each database, with its log and page checksums.
    pub metas: PathBuf,
    /// The mount point.
    pub mount: PathBuf,
    /// The mount point without symbolic links.
    pub real_mount: PathBuf,
    /// The further paths that lead into the mount.
    pub places: Vec<litefs_base::mounts::Place>,
}

impl NodeDirs {
    /// Returns the path in the mount that a program's path means. It follows no link.
    #[must_use]
    pub fn below_mount(&self, path: &Path) -> Option<PathBuf> {
        let mut mounts = [&self.mount, &self.real_mount].into_iter();
        (mounts.find_map(|mount| path.strip_prefix(mount).ok().map(Path::to_owned)))
            .or_else(|| litefs_base::mounts::Place::name_of(&self.places, path))
    }
}

/// The role of a node. Requests of the mount read it without a lock.
#[derive(Default)]
pub struct NodeRole {
    /// The node may become the primary, so programs may open a replica's databases for writing.
    pub is_candidate: bool,
    /// The node borrows a database as soon as a program wants to write it.
    pub forwards_writes: bool,
    /// Whether this node is the primary.
    pub view: RoleView,
    /// The node was the primary and has not caught up since. It may have diverged transactions.
    pub was_primary: AtomicBool,
    /// The node died as a replica and is starting as the primary. Only its logs are whole.
    pub was_replica: AtomicBool,
    /// The node is starting, and will sync its whole volume before it records the session.
    pub syncs_volume: AtomicBool,
    /// A database was found damaged, and the primary has not been told yet.
    pub has_new_damage: AtomicBool,
    /// Counts the commits of programs on this node, in all databases. A borrower's count too.
    pub commit_count: AtomicU64,
    /// A time after the last write to a gated database that could not be captured
    /// (`db::uncaptured`). Order: after `Status::uncaptured`.
    pub uncaptured_at: Mutex<Option<std::time::Instant>>,
}

impl NodeRole {
    /// Returns the state of the role.
    #[must_use]
    pub fn now(&self) -> RoleState {
        self.view.get()
    }
}

/// The FUSE mount, as the databases use it.
#[derive(Default)]
pub struct MountState {
    /// When a read-only database in a rollback mode gets a WAL.
    pub replica_wal: litefs_base::WalPolicy,
    /// The settings run programs on replicas too, once there are any.
    pub has_programs_on_replicas: bool,
    /// Counts the requests for exclusive locks on replicated files, which only the primary grants.
    pub lock_count: AtomicU64,
    /// The kernel serves files straight from the backing directory, and not from its cache.
    pub passthrough: AtomicBool,
    /// Tells the kernel of changes, once mounted. A leaf lock: clone the value to use it.
    pub invalidator: Mutex<Option<litefs_fuse::Invalidator>>,
    /// Ends the mount if this process is killed. A leaf lock.
    pub guard: Mutex<Option<litefs_fuse::Guard>>,
    /// The directory below the mount.
    pub bare: OnceLock<litefs_fuse::BareDir>,
    /// Is set if a deploy is to hear of each commit to a WAL, since a program may hide its locks.
    pub guards_wals: OnceLock<()>,
    /// Whether writes to a WAL must stay out of the kernel's cache, which a kill can lose. No
    /// majority has the commits of a fixed primary.
    pub keeps_wals_uncached: bool,
    /// Holds the writes of programs while a fixed primary checks that it may begin.
    pub start: litefs_base::latch::Latch,
    /// Threads of litefs whose requests the mount lets through. A leaf lock.
    pub own_threads: Mutex<HashSet<u32>>,
    /// Tells the next start that programs wrote to the kernel's cache. The guard holds its lock.
    pub cache_note: Option<litefs_base::cache_note::CacheNote>,
}

/// Calls from the databases into the layers above them. Each is set once, during the start.
#[derive(Default)]
pub struct Hooks {
    /// Decides when a commit may be acknowledged.
    pub commit_wait: OnceLock<Arc<dyn CommitWait>>,

    /// Receives diverged transactions.
    pub on_diverged: OnceLock<OnDiverged>,
    /// Receives each new position.
    pub on_position: OnceLock<OnPosition>,
    /// The ordinary files, with the section `files`.
    pub files: OnceLock<std::sync::Weak<dyn super::PlacedFiles>>,
    /// That section, for the start: the databases are opened before the files.
    pub section: OnceLock<litefs_base::FilePatterns>,
    /// Is notified when the role, the followed primary or the members change.
    pub role_changed: Signal,
    /// Calls for good copies of damaged pages.
    pub repairs: Repairs,
    /// Releases the output that waits for the commits of gated databases.
    pub gates: super::gating::Gates,
    /// The databases that are in use.
    pub in_use: super::in_use::InUse,
    /// The evidence that databases without pages have none on the primary either.
    pub emptiness: super::emptiness::Emptiness,
    /// Gets the former version of each page that changes, while a deploy may be undone.
    pub savepoint: super::Savepoint,
    /// Takes observations for the records of incidents.
    pub observations: litefs_base::observations::Observations,
}

/// The signals of the task that exchanges good copies of damaged pages with other nodes.
#[derive(Debug, Default)]
pub struct Repairs {
    /// Wakes the task.
    pub wake: tokio::sync::Notify,
    /// The primary has damaged pages, and has asked this node for copies.
    pub is_asked: AtomicBool,
}

impl std::fmt::Debug for NodeContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeContext")
            .field("dirs", &self.dirs)
            .finish_non_exhaustive()
    }
}

impl NodeContext {
    /// Makes the context of a replica that is no candidate and is not mounted.
    #[must_use]
    pub fn new(files: PathBuf, metas: PathBuf, mount: PathBuf) -> Self {
        Self {
            node_id: rand::random(),
            hostname: String::new(),
            dirs: NodeDirs {
                files,
                metas,
                real_mount: mount.clone(),
                places: Vec::new(),
                mount,
            },
            role: NodeRole::default(),
            mount: MountState::default(),
            hooks: Hooks::default(),
            disk: Arc::new(RealDisk),
            hub: ChangeHub::new(),

            history: Arc::new(History::new(None, None)),
            in_memory: RecordsInMemory::default(),
            log_options: log::LogOptions::new(log::ltx_meta),
            memory: Budget::default(),
        }
    }

    /// Returns the epoch of this node's present or last turn as the primary. Before the first, it
    /// is the highest that the node had seen at its start.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.role.now().turn().epoch
    }

    /// Returns whether this node is the primary.
    #[must_use]
    pub fn is_primary(&self) -> bool {
        self.role.now().standing().is_some()
    }

    /// Returns whether this node tells others that it is the primary.
    #[must_use]
    pub fn is_known_as_primary(&self) -> bool {
        self.role.now().standing() == Some(Standing::Known)
    }

    /// Returns whether this node is the first primary of a cluster that lacks its other voters.
    #[must_use]
    pub fn is_founding(&self) -> bool {
        self.role.now().standing() == Some(Standing::Founding)
    }

    /// Returns the wait, if the commits of this database wait for other nodes.
    #[must_use]
    pub fn commit_wait_of(&self, db: &DbName) -> Option<&dyn CommitWait> {
        self.hooks
            .commit_wait
            .get()
            .map(AsRef::as_ref)
            .filter(|wait| wait.waits(db))
    }

    /// Returns what the gates of the databases share.
    #[must_use]
    pub fn gates(&self) -> &super::gating::Gates {
        &self.hooks.gates
    }

    /// Returns whether the cluster's settings make a database gated, as far as this node knows
    /// them.
    #[must_use]
    pub fn is_gated(&self, db: &DbName) -> bool {
        self.hooks
            .commit_wait
            .get()
            .is_some_and(|wait| wait.is_gated(db))
    }

    /// Returns whether those settings make any database gated, even one that does not exist yet.
    #[must_use]
    pub fn has_gated(&self) -> bool {
        self.hooks
            .commit_wait
            .get()
            .is_some_and(|wait| wait.has_gated())
    }

    /// Returns whether no program has a file open, or is opening it.
    #[must_use]
    pub fn is_closed_in_mount(&self, path: &std::path::Path) -> bool {
        (self.invalidator()).is_none_or(|inv| inv.unless_open(path, || ()))
    }

    /// Returns whether a read-only database may become writable here. Programs may then open it for
    /// writing.
    #[must_use]
    pub fn keeps_writers(&self) -> bool {
        self.role.is_candidate || self.role.forwards_writes || self.is_primary()
    }

    /// Returns whether programs may make new databases here.
    #[must_use]
    pub fn takes_writes(&self) -> bool {
        self.role.now().takes_writes()
    }

    /// Returns whether programs read and write the backing files, and not the kernel's cache.
    pub fn has_passthrough(&self) -> bool {
        self.mount.passthrough.load(Ordering::Acquire)
    }

    /// Runs `call`, and makes the mount treat this thread's requests as litefs's own.
    pub fn in_mount<T>(&self, call: impl FnOnce() -> T) -> T {
        let tid = thread_id();
        let is_outermost = self.mount.own_threads.lock().insert(tid);
        let _end = OwnThread {
            node: self,
            tid: is_outermost.then_some(tid),
        };
        call()
    }

    /// Tells the kernel that what a name stands for has changed.
    pub fn invalidate_name(&self, path: &std::path::Path) {
        self.invalidate(|inv| inv.name(path));
    }

    /// Returns whether programs have a file open whose reads and writes the kernel serves by
    /// itself.
    #[must_use]
    pub fn is_served_by_kernel(&self, path: &std::path::Path) -> bool {
        (self.invalidator()).is_some_and(|inv| inv.is_served_by_kernel(path))
    }

    /// Returns the way to the kernel, while there is a mount. It holds no lock, because a call may
    /// wait for a directory that a pending commit has locked.
    pub(super) fn invalidator(&self) -> Option<litefs_fuse::Invalidator> {
        self.mount.invalidator.lock().clone()
    }

    /// Tells the kernel of a change, if the mount is there.
    pub fn invalidate(&self, call: impl FnOnce(&litefs_fuse::Invalidator)) {
        if let Some(inv) = self.invalidator() {
            call(&inv);
        }
    }
}

/// The mount treats a thread as litefs's own until this is dropped.
struct OwnThread<'a> {
    node: &'a NodeContext,
    tid: Option<u32>,
}

impl Drop for OwnThread<'_> {
    fn drop(&mut self) {
        if let Some(tid) = self.tid {
            self.node.mount.own_threads.lock().remove(&tid);
        }
    }
}

/// Returns the kernel's number of this thread, as FUSE requests carry it.
fn thread_id() -> u32 {
    rustix::thread::gettid()
        .as_raw_nonzero()
        .get()
        .cast_unsigned()
}

/// Receives each new position of a database, in order, under the database's lock. Must not block.
pub type OnPosition = Box<dyn Fn(&DbName, &Published) + Send + Sync>;
