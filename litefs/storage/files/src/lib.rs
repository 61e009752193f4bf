//! Replicates ordinary files of the mount: the section `files` (adr/0022).
//!
//! A hidden database carries them, so the stream, the gate, takeovers and the backup serve them as
//! any database. Each node also has the real files, which programs read as fast as any other.
//!
//! ```text
//! close ─▶ record ─▶ SQL helper ─▶ hidden database ══ stream ══▶ hidden database ─▶ place ─▶ file
//! ```
//!
//! | module | job |
//! |---|---|
//! | `hooks` | what the mount asks: refusals, closes, changes of names |
//! | `opening`, `naming`, `newest`, `retries` | let the table decide an open, or a change of names |
//! | `earlier` | holds such a call until this node shows all earlier changes |
//! | `locks` | keeps the inode of a locked file, and finds updates that are lost under a lock |
//! | `record`, `upload`, `writing`, `batch` | write a program's change into the table |
//! | `drafts`, `draft_rows`, `mappings`, `inheritance`, `unclosed` | keep the files that stay open through a kill |
//! | `late_closes` | holds a response whose program has yet to close its upload |
//! | `overlap` | settles a file that two nodes have written at once |
//! | `room` | refuses files that would fill a volume |
//! | `place`, `staging` | make the real files follow the table |
//! | `halves` | mends what a failover does between a file and its row |
//! | `abandoned` | takes back what a failed migration has left unstored |
//! | `maintenance` | begins the table, retries changes, and frees space |
//! | `table`, `entry`, `sql`, `sql_helper`, `local` | the two tables, and the ways to them |
//! | `tree`, `claims`, `kept` | the real files |
//! | `first_table` | makes both tables of existing files, before a node's first start |
//! | `past`, `restore`, `extract` | bring a past state into the cluster, or into a directory |
//!
//! Invariants:
//! - INV-FILES-1: a close, a sync or a change of a name returns only once it is logged. Otherwise
//!   it fails, and so do the gated responses that may depend on it.
//! - INV-FILES-2: a node logs a row only after the files that were logged before it are on its disk
//!   and in place. A takeover fetches them first, and the backup uploads them first.
//! - INV-FILES-3: a removal counts on a node only once the node has the rows that came before it.
//!   If a failover or a restore has lost those rows, the file comes back.
//! - INV-FILES-4: a real file is replaced or removed without a copy only if it is what this node
//!   has placed or stored, and the table's history has continued from there.
//! - INV-FILES-5: a file that contains a database is an ordinary file until SQLite uses it. Its
//!   name then leaves the table by a removal that waits for that database.
//! - INV-FILES-6: a node that has lost commits does not pass on the steps that followed them: no
//!   removal after a lost row, and no borrowed row before its lost file is stored again.
//! - INV-FILES-8: a call changes a real name only after the newest table was found to have that
//!   name as this node has it.
//! - INV-FILES-9: a close replaces contents that its node has not seen only after it has copied them.
//! - INV-FILES-10: a program's file is stored only if each voter keeps the floor of its volume, as
//!   far as its last response shows.
//! - INV-FILES-11: a call that takes, moves or removes a name returns only once this node shows
//!   all changes before it. Otherwise it fails, or the log says so.
//! - INV-FILES-12: another node's version does not replace a file that a program here has locked.
//! - INV-FILES-13: a file that stays open on the primary reaches the table within five seconds of
//!   a write. No node shows that version before the next primary has taken over.
//! - INV-FILES-14: the response to a write waits for each file that was opened during the request,
//!   if that file's close begins within a quarter of a second.
//!
//! This crate knows `db` and `store`, but no connection.

mod abandoned;
mod batch;
mod claims;
mod draft_rows;
mod drafts;
mod earlier;
mod entry;
mod error;
mod extract;
mod first_table;
mod halves;
mod hooks;
mod inheritance;
pub mod kept;
mod late_closes;
mod local;
mod locks;
mod maintenance;
mod mappings;
mod naming;
mod newest;
mod opening;
mod overlap;
mod past;
mod place;
mod record;
mod restore;
mod retries;
mod room;
mod sql;
mod sql_helper;
mod staging;
mod state;
mod table;
mod tree;
mod unclosed;
mod upload;
mod writing;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use litefs_ltx::{Pos, Txid};
use parking_lot::{Condvar, Mutex};

pub use self::error::Error;
pub use self::extract::{Extracted, check_output, extract};
pub use self::first_table::make_first_table;
pub use self::late_closes::late_closes;
pub use self::local::{FILE as PLACED_FILE, remove as forget_placed};
pub use self::past::Past;
pub use self::restore::undo_files;
pub use self::sql_helper::run_sql_helper;
use self::{
    claims::Claims, error::Result, local::Local, sql::Session, sql_helper::SqlHelper, tree::Tree,
};
use crate::state::{Check, State};
pub use abandoned::take_back_unstored;
use litefs_base::room::Room;
use litefs_base::{DatabaseFilter, DbName, FILES_DB, FilePatterns};
use litefs_db::{NodeContext, PlacedFiles, Trust};
use litefs_store::Store;

/// The most bytes of one file.
pub const MAX_FILE_LEN: u64 = 4 << 30;
/// The most files and directories.
pub const MAX_FILE_COUNT: u64 = 1_000_000;

/// Says why the cluster cannot take a section yet. Blocks.
pub type Agreement = Box<dyn Fn(&str) -> Result<(), String> + Send + Sync>;

/// The volumes of some nodes, by their names.
pub type Rooms = std::collections::BTreeMap<String, Room>;
/// Returns the volumes of the other voters. With `true` it waits a moment for new responses.
pub type Survey = Box<dyn Fn(bool) -> Rooms + Send + Sync>;

/// The settings and directories of a node at its start.
#[derive(Debug)]
pub struct Settings {
    /// Its section `files`.
    pub section: FilePatterns,
    /// The databases that it follows.
    pub follows: DatabaseFilter,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// A directory in there that each start empties.
    pub tmp: PathBuf,
    /// How its last run has ended.
    pub trust: Trust,
}

/// The state of the files on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    /// Whether the cluster replicates files.
    pub is_on: bool,
    /// Why this node's section is not in force.
    pub refusal: Option<String>,
    /// The number of files, directories and links.
    pub count: u64,
    /// The bytes of all files.
    pub len: u64,
    /// Whether the node has yet to store files that it had before its section was in force.
    pub is_joining: bool,
    /// Some paths that only this node has, each with the cause.
    pub unstored: Vec<(PathBuf, String)>,
    /// Some paths that this node lacks, each with the cause. The empty path stands for all.
    pub unplaced: Vec<(PathBuf, String)>,
    /// The nodes that have noted in the table that they keep files in `lost-files`.
    pub kept_on: Vec<u64>,
}

/// The result of [`Files::verify`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verified {
    /// The number of names that were compared.
    pub count: u64,
    /// Those that differed. They are moved aside, and placed again.
    pub differing: Vec<PathBuf>,
}

/// The replicated files of one node.
pub struct Files {
    node: Arc<NodeContext>,
    store: Arc<Store>,
    settings: Settings,
    tree: Tree,
    claims: Claims,
    opens: late_closes::Calls,
    closes: late_closes::Calls,
    /// Held by the one upload of a replica whose batches are large. Order: after the claims.
    far_turn: Mutex<()>,
    /// Held by the one thread that asks for a loan. Order: after `far_turn`.
    asking: Mutex<()>,
    desk: batch::Desk,
    /// A leaf lock.
    keeper: Mutex<kept::Keeper>,
    /// A leaf lock.
    unclosed_keeper: Mutex<kept::Keeper>,
    survey: std::sync::OnceLock<Survey>,
    sql_helper_pid: Arc<AtomicU32>,
    /// Held while the placer changes a real name. Order: after the locks of databases, which its
    /// holder only tries (INV-FILES-7).
    placing: Mutex<()>,
    local: Local,
    /// A leaf lock: it is also taken under the lock of a database.
    state: Mutex<State>,
    /// Wakes the threads that wait for files.
    progress: Condvar,
    /// Wake the threads of this crate.
    place: Condvar,
    invalidator: Condvar,
    maintenance: Condvar,
    drafter: Condvar,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl std::fmt::Debug for Files {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Files").finish_non_exhaustive()
    }
}

impl Files {
    /// Reads what the node has placed. Nothing runs before [`start`](Self::start).
    ///
    /// # Errors
    /// The disk fails.
    pub fn open(
        node: Arc<NodeContext>,
        store: Arc<Store>,
        settings: Settings,
    ) -> Result<Arc<Files>> {
        let local = Local::open(&settings.data_dir)?;
        let state = State::load(&local, settings.trust)?;
        let sql_helper_pid = Arc::<AtomicU32>::default();
        let tree = Tree::open(&node.dirs.files)?;
        if settings.trust != Trust::CleanEnd {
            tree.remove_endpoints(&settings.section);
        }
        let files = Arc::new_cyclic(|files| Files {
            tree,
            asking: Mutex::default(),
            keeper: Mutex::new(kept::Keeper::new(&settings.data_dir)),
            unclosed_keeper: Mutex::new(kept::Keeper::of_unclosed(&settings.data_dir)),
            survey: std::sync::OnceLock::new(),
            desk: batch::Desk::new(SqlHelper::new(
                node.dirs.real_mount.join(FILES_DB),
                sql_helper_pid.clone(),
                files.clone(),
            )),
            sql_helper_pid,
            node,
            store,
            settings,
            claims: Claims::default(),
            opens: late_closes::Calls::default(),
            closes: late_closes::Calls::default(),
            far_turn: Mutex::default(),
            placing: Mutex::default(),
            local,
            state: Mutex::new(state),
            progress: Condvar::new(),
            place: Condvar::new(),
            invalidator: Condvar::new(),
            maintenance: Condvar::new(),
            drafter: Condvar::new(),
            threads: Mutex::default(),
        });
        let _ = (files.node.hooks.files).set(Arc::<Files>::downgrade(&files));
        Ok(files)
    }

    /// Starts the threads. The mount must be there.
    ///
    /// # Errors
    /// A thread cannot start.
    pub fn start(self: &Arc<Self>, agreement: Agreement, survey: Survey) -> std::io::Result<()> {
        self.survey.get_or_init(|| survey);
        if self.settings.trust == Trust::Nothing
            && self.node.role.was_primary.load(Ordering::Acquire)
            && self.local.totals().is_ok_and(|(count, _)| count > 0)
        {
            tracing::warn!(
                "this machine has stopped abruptly as the primary: its last rows may name files that were neither synced nor confirmed, and are lost"
            );
        }
        let named = |name: &str| std::thread::Builder::new().name(name.into());
        let ([first, second, third, fourth], mut threads) =
            ([self; 4].map(Arc::clone), self.threads.lock());
        threads.push(named("files-place").spawn(move || place::run(&first))?);
        threads.push(named("files-upkeep").spawn(move || maintenance::run(&second, &agreement))?);
        threads.push(named("files-herald").spawn(move || place::invalidator::run(&third))?);
        threads.push(named("files-drafts").spawn(move || drafts::run(&fourth))?);
        Ok(())
    }

    /// Ends the threads and the SQL helper, and makes the real files durable. Blocks.
    ///
    /// # Errors
    /// The disk fails. The next start must then compare all files.
    pub fn stop(&self) -> Result<()> {
        self.state.lock().is_stopping = true;
        for waiting in [
            &self.progress,
            &self.place,
            &self.invalidator,
            &self.maintenance,
            &self.drafter,
        ] {
            waiting.notify_all();
        }
        let threads = std::mem::take(&mut *self.threads.lock());
        let has_panicked = threads.into_iter().any(|thread| thread.join().is_err());
        self.desk.alone(SqlHelper::end);
        // The mount is in use until the kernel has released the SQL helper's files.
        let until = Instant::now() + Duration::from_secs(2);
        let is_open = || {
            self.store
                .files_db()
                .is_some_and(|db| db.replica().handles_in_mount() > 0)
        };
        while (self.sql_helper_pid.load(Ordering::Acquire) != 0 || is_open())
            && Instant::now() < until
        {
            #[expect(clippy::disallowed_methods, reason = "polls another process")]
            std::thread::sleep(Duration::from_millis(1));
        }
        let has_writers = self.kernel().is_some_and(|kernel| kernel.has_writers());
        if has_panicked || has_writers || self.state.lock().has_loose_ends() {
            self.demand_check(Check::Stamps)?;
        }
        self.tree.sync()
    }

    /// Learns that a database has a new position. Does not block.
    pub fn notice(&self, db: &DbName) {
        let mut state = self.state.lock();
        if db.is_files() || !state.waiting.is_empty() {
            state.work.is_due = true;
            self.place.notify_one();
        }
    }

    /// Waits until the files are in place, or until it is clear that the cluster has none. The node
    /// must have caught up. Returns `false` if it has to be asked again.
    pub fn await_start(&self, patience: Duration) -> bool {
        let until = Instant::now() + patience;
        let mut state = self.state.lock();
        self.progress
            .wait_while_until(&mut state, |it| it.is_starting && !it.is_stopping, until);
        if !state.is_starting || state.is_stopping || state.faults.failure.is_some() {
            drop(state);
            self.await_open_files();
            let _ = self.store.await_files(patience);
            return true;
        }
        drop(state);
        let has_none = self.store.files_db().is_none();
        if has_none {
            self.refuse("the primary replicates no files yet: all nodes need the same section");
        }
        has_none
    }

    /// Returns whether programs see the files of a transaction that the hidden database has here.
    #[must_use]
    pub fn shows(&self, txid: Txid) -> bool {
        let state = self.state.lock();
        let (placed, first) = (state.placed, state.waiting.values().next().cloned());
        drop(state);
        placed >= txid && !first.is_some_and(|needs| place::has_rows(self, &needs))
    }

    /// Returns whether the cluster replicates a path, or leaves it out on purpose.
    #[must_use]
    pub fn accounts_for(&self, path: &Path) -> bool {
        self.patterns()
            .is_some_and(|it| it.covers(path) || it.excepts(path))
            || path.starts_with(litefs_base::GIVEN_DIR)
    }

    /// Describes the files of this node. It asks no other node.
    #[must_use]
    pub fn status(&self) -> Status {
        let (count, len) = self.local.totals().unwrap_or_default();
        let locked = locks::Locks(self).faults();
        let (section, state) = (self.section(), self.state.lock());
        let awaits_section = self.node.is_primary()
            && state.faults.refusal.is_none()
            && state.patterns.as_deref().map(state::section_text) != Some(section);
        Status {
            count,
            len,
            is_joining: state.is_joining || awaits_section,
            ..state.status(locked)
        }
    }

    /// Reads all real files, and has those placed again that differ. Blocks.
    ///
    /// # Errors
    /// The disk fails.
    pub fn verify(&self) -> Result<Verified> {
        place::verify(self)
    }

    fn kernel(&self) -> Option<litefs_fuse::Invalidator> {
        self.node.mount.invalidator.lock().clone()
    }

    /// Returns the patterns in force. Until the node knows, it assumes its own.
    fn patterns(&self) -> Option<Arc<FilePatterns>> {
        let state = self.state.lock();
        let own = || {
            state
                .is_starting
                .then(|| Arc::new(self.settings.section.clone()))
        };
        state.patterns.clone().or_else(own)
    }

    /// Reads the hidden database.
    fn read<T>(&self, read: impl FnOnce(&mut Session<'_>) -> Result<T>) -> Result<T> {
        self.desk.alone(|sql_helper| {
            self.check_is_running()?;
            sql_helper.forget_if_ended();
            read(&mut Session::new(sql_helper))
        })
    }

    fn check_is_running(&self) -> Result<()> {
        (!self.state.lock().is_stopping)
            .then_some(())
            .ok_or(Error::Stopping)
    }

    /// Notes why this node's section is not in force.
    fn refuse(&self, why: &str) {
        let mut state = self.state.lock();
        state.is_starting &= state.patterns.is_some();
        let is_new = state.faults.refusal.replace(why.to_owned()).as_deref() != Some(why);
        drop(state);
        self.progress.notify_all();
        if is_new {
            tracing::warn!("the section `files` is not in force: {why}");
        }
    }

    /// Has all files compared, at the latest by the next start.
    fn demand_check(&self, check: Check) -> Result<()> {
        let check = self.state.lock().raise_check(check);
        self.local
            .write(|table| table.set(state::CHECK, (check as i64).into()))
    }
}

impl PlacedFiles for Files {
    fn last_name(&self, end: Pos) -> Pos {
        let nameless = self.state.lock().own.nameless;
        nameless
            .filter(|(_, last)| *last == end)
            .map_or(end, |(before, _)| before)
    }

    fn wait_for(&self, txid: Txid, patience: Duration) -> bool {
        let mut state = self.state.lock();
        let is_behind = |state: &mut State| state.placed < txid && !state.is_stopping;
        self.progress
            .wait_while_for(&mut state, is_behind, patience);
        state.placed >= txid
    }

    fn forget_position(&self, is_being_replaced: bool) {
        let (is_primary, mut state) = (self.node.is_primary(), self.state.lock());
        state.forget_position(is_being_replaced);
        if is_primary {
            // An imported table has the drafts of its time.
            state.own.open.expect_drafts();
        }
        self.place.notify_one();
    }

    fn begin_epoch(&self) {
        // A commit of the new epoch may soon have the TXID of a lost one, so decide now.
        let waiting = self.state.lock().waiting.clone();
        let is_logged = |(name, txid): &(String, u64)| {
            self.store
                .get(name)
                .is_some_and(|db| db.logged_pos().txid.0 >= *txid)
                || place::has_rows(self, &vec![(name.clone(), *txid)])
        };
        let lost = waiting
            .into_iter()
            .filter(|(_, needs)| !needs.iter().all(is_logged));
        let lost = Vec::from_iter(lost);
        // The last primary may not have finished with these.
        let among = self
            .store
            .all()
            .into_iter()
            .filter(|db| self.covers(&db.paths().relative));
        let among = Vec::from_iter(among.map(|db| db.paths().relative.clone()));
        let mut state = self.state.lock();
        state.work.handed_over.extend(among);
        for (path, needs) in lost {
            state.waiting.remove(&path);
            state.revived.insert(path, needs);
        }
        state.epoch_began = Instant::now();
        state.own.open.expect_drafts();
        state.work.has_chores = true;
        self.maintenance.notify_one();
    }

    fn await_open_files(&self) {
        inheritance::take(self);
        let inherited = self
            .state
            .lock()
            .own
            .open
            .inherited
            .filter(|_| self.node.is_primary());
        // The status names a file that cannot be placed.
        inherited.inspect(|txid| _ = self.wait_for(*txid, writing::CLOSE_PATIENCE));
    }

    fn note_lost_rows(&self) {
        self.state.lock().own.halves.note_lost_rows();
    }

    fn are_owed_to(&self, epoch: u64) -> bool {
        self.may_be_lacking(epoch)
    }

    fn section(&self) -> String {
        state::section_text(&self.settings.section)
    }

    fn covers(&self, path: &Path) -> bool {
        self.patterns().is_some_and(|it| it.covers(path))
    }

    fn has_placed(&self, path: &Path) -> bool {
        self.is_stored(path, path).unwrap_or(false)
    }

    fn room(&self) -> Option<Room> {
        self.own_room()
    }

    fn admit_table(&self, len: u64, logged_to: Option<Txid>) -> bool {
        self.can_hold(len, logged_to)
    }

    fn report_rows(&self, dbs: &[DbName]) {
        let names = Vec::from_iter(dbs.iter().map(DbName::as_str)).join(", ");
        let text = format!(
            "After several changes of the primary, the newest rows of these databases may name files \
             that the cluster lacks: {names}. Look for such files with `litefs lost list` on each node."
        );
        if litefs_base::complaint::is_news("rows without files", &text) {
            let place = self
                .keeper
                .lock()
                .place_for("rows-may-lack-files.txt".as_ref());
            let failure = place
                .and_then(|it| std::fs::write(it, format!("{text}\n")))
                .err();
            tracing::warn!(error = failure.map(|it| it.to_string()), "{text}");
        }
    }

    fn await_placer(&self) {
        drop(self.placing.lock());
    }

    fn hand_over(&self, path: &Path) {
        if self.node.is_primary() {
            self.state.lock().work.handed_over.insert(path.to_owned());
        }
    }
}
