//! [`Db`] owns all components of one database. Its work is split among role structs, such as
//! [`Primary`] and [`Replica`], which borrow only the components that they need.

use std::path::PathBuf;
use std::sync::Arc;

use litefs_ltx::Pos;
use parking_lot::{Mutex, RwLock};

use super::activity::Activity;
use super::files::markers::SeenMarkers;
use super::log::Log;
use super::recovery::open_log;
use super::replica::read_only::ReaderState;
use super::snapshot_file::SnapshotFile;
use super::{
    Damage, DbError, DbFiles, DbPaths, History, Inner, Maintenance, Marker, NodeContext,
    PageChecksums, Primary, Programs, Published, Recovery, Repair, Replica, State, Status, Trust,
    Writable, WriteAccess,
};
use litefs_base::DbName;

/// One database. docs/internals/concurrency.md has the order of its locks.
pub struct Db {
    pub(super) name: DbName,
    pub(super) paths: Arc<DbPaths>,
    pub(super) node: Arc<NodeContext>,
    pub(super) files: DbFiles,
    pub(super) log: Arc<Log>,
    pub(super) history: History,
    pub(super) state: State,
    pub(super) status: Arc<Status>,
    pub(super) programs: Programs,
    pub(super) damage: Damage,
    pub(super) reader_state: ReaderState,
    pub(super) snapshot_file: SnapshotFile,
    unwritten: Mutex<Option<Pos>>,
    revoking: RwLock<()>,
}

/// Builds a role struct from a `Db`. The names before the semicolon are the fields that it borrows.
/// The names after the semicolon are the other roles that it uses.
macro_rules! role {
    ($db:ident, $role:ident: $($part:ident)*; $($other:ident)*) => {
        $role { $($part: &$db.$part,)* $($other: $db.$other(),)* }
    };
}

impl Db {
    /// Returns the handle for capturing the commits of programs.
    #[must_use]
    pub fn primary(&self) -> Primary<'_> {
        role!(self, Primary: name paths node files log history status programs damage state
            unwritten;)
    }

    /// Returns the handle for applying ranges of transactions and serving readers.
    #[must_use]
    pub fn replica(&self) -> Replica<'_> {
        role!(self, Replica: name paths node files log history status programs state reader_state;)
    }

    /// Returns the handle for granting and revoking writes.
    #[must_use]
    pub fn write_access(&self) -> WriteAccess<'_> {
        role!(self, WriteAccess: name paths node files log history status programs state revoking;
            primary replica)
    }

    /// Returns the handle for maintaining the log.
    #[must_use]
    pub fn maintenance(&self) -> Maintenance<'_> {
        role!(self, Maintenance: name paths node files log history status damage state; primary replica)
    }

    /// Returns the handle for finding and restoring damaged pages.
    #[must_use]
    pub fn repair(&self) -> Repair<'_> {
        role!(self, Repair: name paths node files log status programs damage state revoking;
            primary)
    }

    fn recovery(&self) -> Recovery<'_> {
        role!(self, Recovery: name paths node files log history status damage state;
            primary replica repair)
    }

    /// Opens a database, and recovers it.
    ///
    /// # Errors
    /// The disk or the log fails.
    pub fn open(
        node: Arc<NodeContext>,
        name: DbName,
        meta: PathBuf,
        trust: Trust,
    ) -> Result<Db, DbError> {
        let paths = Arc::new(DbPaths::new(
            &node.dirs.files,
            &node.dirs.mount,
            meta,
            name.as_str().as_ref(),
        ));
        let seen_markers = Arc::new(SeenMarkers::in_dir(&paths.meta));
        let files = DbFiles {
            name,
            paths,
            node,
            seen_markers,
        };
        files.refuse_special_files()?;
        let (log, health) = open_log(&files, trust)?;
        let db = Db::new(files, log);
        db.recovery().recover(trust, health)?;
        // A replica hears from its primary which databases are gated. A node that has lost its role
        // during this call still captures what its programs have written.
        let decides = db.node.is_primary() || db.is_writable();
        if db.gate().is_marked() || decides && db.node.is_gated(&db.name) {
            db.status.switch_gate_on();
        }
        Ok(db)
    }

    /// Makes a database without pages.
    fn new(files: DbFiles, log: Log) -> Db {
        let (log, is_writable) = (Arc::new(log), files.node.takes_writes());
        let status = Arc::new(Status::new(&files, is_writable));
        let inner = match is_writable {
            true => Inner::Writable(Box::new(Writable::at_start(&files.paths))),
            false => Inner::ReadOnly(Box::default()),
        };
        Db {
            name: files.name.clone(),
            paths: files.paths.clone(),
            node: files.node.clone(),
            history: History::new(&files, log.clone(), status.clone()),
            state: State::new(inner, status.clone()),
            programs: Programs::new(&files, status.clone()),
            damage: Damage::new(&files, status.clone()),
            reader_state: ReaderState {
                is_hiding_noted: files.is_marked(Marker::HidesLast).into(),
                ..ReaderState::default()
            },
            snapshot_file: SnapshotFile::default(),
            unwritten: Mutex::default(),
            revoking: RwLock::default(),
            files,
            log,
            status,
        }
    }

    /// Returns the handle for accessing the database's files.
    #[must_use]
    pub fn files(&self) -> &DbFiles {
        &self.files
    }

    /// Returns the database's history: its log, the log's readers, and earlier positions.
    #[must_use]
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Returns the state that can be read without taking the database's lock.
    #[must_use]
    pub fn status(&self) -> &Status {
        &self.status
    }

    /// Returns the state of the programs that use this database.
    #[must_use]
    pub fn programs(&self) -> &Programs {
        &self.programs
    }

    /// Returns the gate, for `durability: gated`.
    #[must_use]
    pub fn gate(&self) -> &super::Gate {
        &self.status.gate
    }

    /// Returns the damaged pages.
    #[must_use]
    pub fn damage(&self) -> &Damage {
        &self.damage
    }

    /// Returns how many pages are known to be damaged.
    #[must_use]
    pub fn damaged_count(&self) -> usize {
        self.damage.damaged_count()
    }

    /// Returns the newest position.
    #[must_use]
    pub fn pos(&self) -> Pos {
        self.status.pos()
    }

    /// Returns the published state.
    #[must_use]
    pub fn published(&self) -> Published {
        self.status.published()
    }

    /// Returns whether programs write this database here.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.status.is_writable()
    }

    /// Returns whether programs write here though another node is the primary.
    #[must_use]
    pub fn is_borrowed(&self) -> bool {
        self.status.is_borrowed()
    }

    /// Returns the name.
    #[must_use]
    pub fn name(&self) -> &DbName {
        &self.name
    }

    /// Returns the paths.
    #[must_use]
    pub fn paths(&self) -> &DbPaths {
        &self.paths
    }

    /// Returns how long ago this node opened or registered the database.
    #[must_use]
    pub fn age_ms(&self) -> i64 {
        litefs_base::clock::wall_ms() - self.status.opened_ms
    }

    /// Returns the log.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Returns the page checksums and the position that they belong to.
    #[must_use]
    pub fn checksums(&self) -> (Pos, PageChecksums) {
        let mut inner = self.state.lock_quietly();
        if let Some(inner) = inner.read_only() {
            self.replica().look_at_half_written(inner);
        }
        (inner.pos, inner.checksums.clone())
    }

    /// Waits for the change that is under way. A new file has its name before it is published.
    pub fn await_change(&self) {
        drop(self.state.lock());
    }

    /// Returns whether a capture or a write did not finish, so that all pages must be compared.
    #[must_use]
    pub fn is_in_trouble(&self) -> bool {
        self.state.lock().trouble.is_some()
    }

    /// Returns whether the database has pages, or `None` if the wait for its first pages times out.
    ///
    /// A new file gets its name before its position is published. A reader that opened it as an
    /// ordinary file would see some of its pages, and no later ones.
    #[must_use]
    pub fn has_pages(&self) -> Option<bool> {
        const BIRTH: std::time::Duration = std::time::Duration::from_secs(5);
        match self.has_pages_now() {
            None => (self.replica().state.try_lock_for(BIRTH))
                .map(|mut locked| locked.content().page_count > 0),
            known => known,
        }
    }

    /// Returns whether the database has pages, without waiting. `None` means that another thread
    /// holds the lock, and may be writing the first pages.
    #[must_use]
    pub fn has_pages_now(&self) -> Option<bool> {
        match self.published().page_count {
            0 => self.state.try_lock().map(|inner| inner.page_count > 0),
            _ => Some(true),
        }
    }

    /// Returns the position, unless the files differ from the log at the same transaction.
    #[must_use]
    pub fn sound_pos(&self) -> Option<Pos> {
        let inner = self.state.lock();
        if inner.is_damaged() {
            return None;
        }
        let end = self.log.end_pos();
        let is_hidden = inner.hidden_pos() == Some(end);
        let queued = inner.as_read_only().and_then(|inner| inner.queue.end());
        if is_hidden || queued == Some(end) {
            return Some(end); // INV-HIDE-3, INV-GATE-4
        }
        (inner.pos.txid != end.txid || inner.pos == end).then_some(inner.pos)
    }

    /// Returns the counters.
    #[must_use]
    pub fn activity(&self) -> &Activity {
        &self.status.activity
    }

    /// Returns the position after the hidden commit, if there is one.
    #[must_use]
    pub fn hidden_pos(&self) -> Option<Pos> {
        self.published().hidden
    }

    /// Returns the newest position, including a hidden commit.
    #[must_use]
    pub fn logged_pos(&self) -> Pos {
        let published = self.published();
        published.hidden.unwrap_or(published.pos)
    }

    /// Returns whether programs here see the last logged transaction.
    ///
    /// Other nodes may already show a commit that is pending here, or was pending when the epoch
    /// ended. This does not wait for a capture, and returns `false` during one. Without passthrough
    /// it may use the mount.
    #[must_use]
    pub fn is_last_seen(&self) -> bool {
        let pending = {
            let Some(inner) = self.state.try_lock() else {
                return false;
            };
            if inner.in_doubt().is_some() || inner.hidden_pos().is_some() && self.node.is_primary()
            {
                return false;
            }
            inner.pending()
        };
        // The program shows the commit after its write, and after its sync if it makes one.
        pending.is_none_or(|pending| self.primary().is_shown(pending))
    }

    /// Makes the database quiet if it meets the conditions of INV-GATE-8. `watch` must arm the
    /// inotify marks, and return whether it has. Returns `false` if the check after that has
    /// failed. Blocks.
    pub fn settle(&self, watch: impl FnOnce() -> bool) -> bool {
        let mut has_failed = false;
        let is_quiet = || match self.is_writable() {
            false => self.hidden_pos().is_none(),
            true if self.status.is_untouched() => true,
            true if !self.files.has_other_writer() && watch() => {
                has_failed = !self.primary().is_still();
                !has_failed
            }
            true => false,
        };
        (self.node.hooks.in_use).settle(self.status.in_use_key(), is_quiet);
        !has_failed
    }

    /// Syncs the log, if it has grown since the last sync.
    ///
    /// # Errors
    /// The disk fails. The log then refuses new records until [`Maintenance::repair_log`] repairs
    /// it.
    pub fn sync_log(&self) -> Result<(), DbError> {
        self.history.sync()
    }

    /// Makes all transactions after `durable` durable. After a reset of the log, only the files
    /// have some of them.
    ///
    /// # Errors
    /// The disk fails.
    pub fn sync_after(&self, durable: litefs_ltx::Txid) -> Result<(), DbError> {
        if self.log.base() > durable {
            self.files.sync()?;
        }
        self.history.sync()
    }
}

impl std::fmt::Debug for Db {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Db")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}
