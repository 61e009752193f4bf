//! The primary's side of a backup. A [`Backup`] lives for as long as its node has the role.
//!
//! | module | job |
//! |---|---|
//! | `port` | what the writer needs of the node |
//! | `board` | decides which database is next, and when |
//! | `agenda` | does the same for the slow work |
//! | `term` | the shared state, the workers and their memory |
//! | `owner` | takes and changes the claim |
//! | `clock` | tells the true time |
//! | `dating` | gives commits their true times |
//! | `line` | uploads and merges the commits of one database |
//! | `snapshot` | uploads all pages |
//! | `upkeep` | periodic snapshots, retention and the daily check |
//!
//! No program waits for any of this: the writer only reads the log and the files.

mod agenda;
mod board;
mod clock;
mod dating;
mod line;
mod owner;
mod port;
mod snapshot;
mod term;
mod upkeep;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ltx::{Pos, Txid};
use serde::{Deserialize, Serialize};

pub use port::{Database, Node, Pages};

use crate::store::Store;
use crate::{Error, Identity, State};
use board::{Board, Standing};
use term::Term;

/// A backup that lacks a commit for so long beyond its interval is behind.
const LATE: Duration = Duration::from_secs(60);

/// The settings of one writer.
#[derive(Debug, Clone)]
pub struct Settings {
    /// This primary.
    pub identity: Identity,
    /// The id of the key with which the store encrypts new files. Empty if it does not.
    pub key_id: String,
    /// The least time between two uploads of a database.
    pub interval: Duration,
    /// How long states are kept; `None` keeps all.
    pub retention: Option<Duration>,
    /// The time between two checks.
    pub check_interval: Duration,
    /// The node's memory budget in bytes.
    pub memory_len: u64,
    /// They outlive the writer.
    pub counters: Arc<Counters>,
}

/// Counts the uploads of whole databases.
#[derive(Debug, Default)]
pub struct Counters {
    /// All of them.
    pub snapshots: AtomicU64,
    /// Those that were needed because the log did not continue the backup.
    pub restarts: AtomicU64,
}

impl Counters {
    fn add_snapshot(&self, is_restart: bool) {
        self.snapshots.fetch_add(1, Ordering::Relaxed);
        self.restarts
            .fetch_add(is_restart.into(), Ordering::Relaxed);
    }
}

/// How a backup is doing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Health {
    /// Why it is behind, fails or cannot be restored, and what to do.
    pub problem: Option<String>,
    /// Whether the primary is still asking for the backup, so that the rest is not known yet.
    pub is_starting: bool,
    /// Databases that it has or is about to get.
    pub database_count: usize,
    /// Databases with commits that it lacks.
    pub waiting_count: usize,
    /// How long the oldest of those commits has waited, in milliseconds.
    pub behind_ms: u64,
    /// When this primary has last uploaded a commit, in milliseconds since 1970.
    pub uploaded_ms: Option<i64>,
    /// When a restore was last tried.
    pub verified_ms: Option<i64>,
}

/// A database, and the state that its backup gave or why it gave none.
pub type Verdict = (String, Result<State, Error>);

/// The writer of a backup. It stops when it is dropped.
pub struct Backup {
    term: Arc<Term>,
}

fn release_all(term: &Term, board: &Board) {
    for db in board
        .tracks
        .keys()
        .filter_map(|name| term.node.database(name))
    {
        db.release();
    }
}

impl Backup {
    /// Begins to ask for the claim, and then to upload.
    ///
    /// # Errors
    /// No thread can be started.
    pub fn start(
        store: Arc<dyn Store>,
        node: Arc<dyn Node>,
        settings: Settings,
    ) -> Result<Backup, Error> {
        let term = Arc::new(Term::new(store, node, settings));
        let (shared, thread) = (term.clone(), std::thread::Builder::new());
        (thread
            .name("backup-upkeep".into())
            .spawn(move || upkeep::run(&shared)))
        .map_err(|error| Error::Local(format!("start a thread: {error}")))?;
        Ok(Backup { term })
    }

    /// Learns that a database may have a new commit. Does not block.
    pub fn changed(&self, name: &str) {
        let Some(db) = self.term.node.database(name) else {
            return;
        };
        self.term.see(name, &*db);
        let (end, mut board) = (db.end().pos, self.term.board.lock());
        let known = board.known(name);
        let is_stopped = matches!(board.standing, Standing::Refused | Standing::Over);
        if end.txid > Txid::ZERO && known != Some(end) && !is_stopped {
            if board.is_idle(name) || !board.tracks.contains_key(name) {
                db.hold(known.map(|pos| pos.txid));
            }
            board.changed(name, Instant::now());
            self.term.wake_worker(&board);
        }
    }

    /// Asks for the claim now, unless this primary has it. `is_forced` takes it from anybody.
    fn ask_now(&self, is_forced: bool, until: Instant) -> Result<u32, Error> {
        let (term, now) = (&self.term, Instant::now());
        let mut board = term.board.lock();
        let (due, has_lost) = match board.standing {
            Standing::Writing(writer) if !is_forced => return Ok(writer),
            Standing::Asking {
                due,
                has_lost: true,
                ..
            } if !is_forced => (due, true),
            _ => (now, false),
        };
        board.claim_failure = None;
        term.set_standing(
            &mut board,
            Standing::Asking {
                due,
                is_forced,
                has_lost,
            },
        );
        loop {
            match (&board.standing, &board.claim_failure) {
                (Standing::Writing(writer), _) => return Ok(*writer),
                (Standing::Over, _) => return Err(Error::Superseded),
                (_, Some((_, error))) => return Err(error.clone()),
                _ => {}
            }
            if term.progress.wait_until(&mut board, until).timed_out() {
                return Err(Error::Store("the store does not respond".into()));
            }
        }
    }

    /// Returns one database, or all that the backup has or needs.
    fn names(&self, only: Option<&str>) -> Vec<String> {
        let mut names = only.map_or_else(|| self.term.node.names(), |name| vec![name.to_owned()]);
        names.retain(|name| {
            let is_tracked = self.term.board.lock().tracks.contains_key(name.as_str());
            let db = self.term.node.database(name);
            // This also logs the commits that a program has just made.
            db.is_some_and(|db| db.confirmed().is_err() || db.end().page_count > 0 || is_tracked)
        });
        names.sort();
        names
    }

    /// Uploads one database or all now, and returns the position at which each backup ends.
    ///
    /// # Errors
    /// An upload fails, or is not finished by `until`.
    pub fn flush(
        &self,
        only: Option<&str>,
        takes_over: bool,
        until: Instant,
    ) -> Result<Vec<(String, Pos)>, Error> {
        // An idle primary would not notice that another has taken the backup.
        let writer = self.ask_now(takes_over, until)?;
        match self.term.confirm(writer) {
            Err(Error::Superseded) => drop(self.ask_now(false, until)?),
            confirmed => confirmed?,
        }
        let (term, names) = (&self.term, self.names(only));
        let mut lacking = names.clone();
        lacking.retain(|name| {
            let end = term.node.database(name).map(|db| db.end().pos);
            let board = term.board.lock();
            board.known(name) != end || !board.is_idle(name)
        });
        term.flush(&lacking, None, until)?;
        let board = term.board.lock();
        let with_position = |name: String| board.known(&name).map(|pos| (name, pos));
        Ok(names.into_iter().filter_map(with_position).collect())
    }

    /// Uploads one database or all, restores them without keeping them, and compares checksums.
    ///
    /// # Errors
    /// As [`flush`](Backup::flush).
    pub fn verify(&self, only: Option<&str>, until: Instant) -> Result<Vec<Verdict>, Error> {
        let names = Vec::from_iter(self.flush(only, false, until)?.into_iter().map(|(n, _)| n));
        let results = upkeep::verify(&self.term, self.ask_now(false, until)?, &names)?;
        Ok(names.into_iter().zip(results).collect())
    }

    /// Uploads everything, and notes in the claim that the next primary need not look at it.
    ///
    /// # Errors
    /// As [`flush`](Backup::flush).
    pub fn close(&self, until: Instant) -> Result<(), Error> {
        if self.term.board.lock().standing == Standing::Refused {
            return Ok(());
        }
        self.flush(None, false, until)?;
        (self.term).settle(self.ask_now(false, until)?, Duration::ZERO, |_| {})
    }

    /// Stops all uploads after their current request, and lets the logs go.
    pub fn stop(&self) {
        let mut board = self.term.board.lock();
        if board.standing != Standing::Over {
            self.term.set_standing(&mut board, Standing::Over);
            release_all(&self.term, &board);
        }
    }

    /// Returns how the backup is doing. Makes no request.
    #[must_use]
    pub fn health(&self) -> Health {
        let board = self.term.board.lock();
        let figures = self.term.figures.lock();
        let oldest = board.waiting().min_by_key(|(_, since)| *since);
        let behind = oldest.map_or(Duration::ZERO, |(_, since)| since.elapsed());
        let failing = board.failure().map(|(name, error, count)| match count {
            1 => format!("{name} cannot be uploaded: {error}"),
            _ => format!("{name} and {} more cannot be uploaded: {error}", count - 1),
        });
        let fault = figures.fault.as_ref().map(|(name, why)| {
            format!(
                "{name} could not be restored: {why}. litefs uploads it again, and earlier states \
                 may be lost; `litefs backup verify` checks it"
            )
        });
        let late = oldest
            .filter(|_| behind > self.term.settings.interval + LATE)
            .map(|(name, _)| {
                format!(
                    "the upload of {name} is over a minute late: it is large, or the store is slow"
                )
            });
        let refusal = board
            .claim_failure
            .as_ref()
            .map(|(_, error)| error.to_string());
        Health {
            problem: (refusal.or(failing).or(fault).or(late)).or_else(|| figures.agenda.failure()),
            is_starting: matches!(board.standing, Standing::Asking { .. }),
            database_count: board.tracks.len(),
            waiting_count: board.waiting().count(),
            behind_ms: u64::try_from(behind.as_millis()).unwrap_or(u64::MAX),
            uploaded_ms: figures.uploaded_ms,
            verified_ms: figures.verified_ms,
        }
    }
}

impl Drop for Backup {
    fn drop(&mut self) {
        self.stop();
    }
}
