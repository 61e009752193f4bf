//! The one port through which storage and replication ask what a node's programs may do.
//!
//! Each method has a default that allows everything. The crate `deploy` has the other answers.

use std::collections::HashMap;
use std::ops::Deref;
use std::path::Path;
use std::sync::{Arc, LazyLock, OnceLock};

use litefs_base::DbName;
use litefs_db::{Db, NodeContext};
use litefs_ltx::Pos;
pub use litefs_protocol::admission::{Fitness, Service};
use litefs_protocol::voter_selection::Standing;
use litefs_sqlite_format::header::{DB_HEADER_LEN, DbHeader};
use tokio::sync::watch;

/// What a program is about to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// It opens a database for writing. If the kernel has the locks, no further intent need follow.
    Open,
    /// It changes a name that is not replicated. Its next start could find that.
    Name,
    /// It takes the write lock of a WAL, and tries again after a refusal.
    Lock,
    /// It changes a database in another way.
    Write,
    /// It changes a replicated file.
    File,
}

/// A replica may give readers a WAL in a rollback mode too, which ends with its role.
pub fn is_in_wal_mode(db: &Db) -> bool {
    let bytes = db.files().header_bytes().ok().flatten().unwrap_or_default();
    let head = bytes.first_chunk::<DB_HEADER_LEN>();
    head.and_then(|head| DbHeader::parse(head))
        .is_some_and(|it| it.is_wal())
}

/// Returns whether each commit of a database is an [`Intent::Write`], although the kernel has the
/// locks. In a rollback mode, a program may write without a journal.
pub fn hears_commits(node: &NodeContext, db: &Db) -> bool {
    node.mount.guards_wals.get().is_some() && is_in_wal_mode(db)
}

/// The present rights of this node's programs.
#[derive(Debug, Clone, Copy)]
pub struct Rights {
    pub service: Service,
    pub may_borrow: bool,
    /// The entries with `if-primary` may run while this node is the primary.
    pub may_run_as_primary: bool,
    /// The data has a newer schema, so they will never borrow again.
    pub is_outdated: bool,
    /// A deploy is open, so no other program may write.
    pub is_reserved: bool,
}

/// This node's fitness for the role and for a vote.
#[derive(Debug, Clone, Copy)]
pub struct Candidacy {
    pub fitness: Fitness,
    pub standing: Standing,
    /// Its program has yet to answer.
    pub is_booting: bool,
    /// Its release keeps it from being ready.
    pub has_fault: bool,
}

/// The positions at which a primary's streams end for now.
#[derive(Debug)]
pub struct StreamEnds {
    /// They hold in this epoch only.
    pub epoch: u64,
    pub databases: HashMap<DbName, Pos>,
    /// `Store::files_needed` of that moment.
    pub files: Option<(Pos, Pos)>,
}

impl StreamEnds {
    pub fn of(&self, db: &DbName) -> Pos {
        self.databases.get(db).copied().unwrap_or(Pos::ZERO)
    }
}

/// A method is quick unless it says that it blocks. Hold no lock of the store or of a database when
/// you call one that concerns intents, a migration or the role: a trial takes those after its own.
pub trait Admission: Send + Sync {
    /// Returns a channel that announces each change of these answers, except by a new role.
    fn changes(&self) -> watch::Receiver<()> {
        static NEVER: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);
        NEVER.subscribe()
    }

    // May this program run, write or borrow?

    fn rights(&self) -> Rights {
        Rights {
            service: Service::All,
            may_borrow: true,
            may_run_as_primary: true,
            is_outdated: false,
            is_reserved: false,
        }
    }
    /// Returns whether a database is no part of the application.
    fn ignores(&self, _database: &Path) -> bool {
        false
    }
    /// Returns whether any intent may matter. Maintenance must not commit meanwhile.
    fn is_watching(&self) -> bool {
        false
    }
    /// Returns whether [`admit`](Self::admit) has anything to do.
    fn minds(&self, _: Intent) -> bool {
        false
    }
    /// Returns whether the program may go on. Blocks, for seconds at most. `thread` is the id of
    /// the program's thread, if a request to the mount names it.
    fn admit(&self, _: Intent, _thread: Option<u32>) -> bool {
        true
    }
    /// Returns whether the entry of `exec` that runs is a migration.
    fn runs_migration(&self) -> bool {
        false
    }
    /// Returns whether the programs have lost the role under which they had the data to themselves.
    /// No primary may take their changes.
    fn is_interrupted(&self) -> bool {
        false
    }

    // How fit is a node for the role?

    fn candidacy(&self) -> Candidacy {
        Candidacy {
            fitness: Fitness::Serving,
            standing: Standing::Untold,
            is_booting: false,
            has_fault: false,
        }
    }
    /// Returns this node's release, if it takes part in deploys.
    fn release(&self) -> Option<&str> {
        None
    }
    /// Returns the cluster's release. The voters are chosen again when it changes.
    fn current_release(&self) -> Option<String> {
        None
    }
    /// Returns the fitness of another node that has told this one.
    fn rank(&self, told: Fitness) -> Fitness {
        match told {
            Fitness::Untold => Fitness::Serving,
            told => told,
        }
    }
    /// Says how the release of a node stands.
    fn standing(&self, _release: Option<&str>, _told: Fitness) -> Standing {
        Standing::Untold
    }
    /// Ends the programs that only the role of a replica keeps from writing. Returns whether they
    /// are gone, so that this node may become the primary. Blocks, for seconds at most.
    fn prepare_for_role(&self) -> bool {
        true
    }
    /// Learns that this node leads Raft in an epoch, and the value that Raft keeps for this port.
    fn lead(&self, _epoch: u64, _kept: Option<&serde_json::Value>) {}

    // Where does the stream end, and what precedes its commits?

    /// Ask this after reading what is to be sent.
    fn stream_ends(&self) -> Option<Arc<StreamEnds>> {
        None
    }
    /// Returns the notice for a stream with its number, unless that is `sent_no`. The stream does
    /// not read it.
    fn notice(&self, _sent_no: u64) -> Option<(u64, String)> {
        None
    }
    /// Takes the primary's notice. Blocks, and so holds back the commits that follow it.
    ///
    /// # Errors
    /// The node cannot read or store it, and must take no later commit.
    fn hear(&self, _notice: &str) -> Result<(), String> {
        Ok(())
    }
    /// Learns that this node has all that the primary had at a time.
    fn caught_up(&self, _primary_ms: i64) {}
    /// Learns that a stream to this node has begun or ended, so notices may have been missed.
    fn stream_changed(&self) {}
}

struct AllowAll;

impl Admission for AllowAll {}

/// A store's admission. It allows everything until it is set.
#[derive(Default)]
pub struct Port(OnceLock<Arc<dyn Admission>>);

impl Port {
    /// Sets it, while the node starts. Only the first call counts.
    pub fn set(&self, admission: Arc<dyn Admission>) {
        let _ = self.0.set(admission);
    }
}

impl Deref for Port {
    type Target = dyn Admission;

    fn deref(&self) -> &Self::Target {
        self.0.get().map_or(&AllowAll, |set| &**set)
    }
}

impl std::fmt::Debug for Port {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Port")
    }
}
