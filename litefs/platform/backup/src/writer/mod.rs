//! The primary's side of a backup. A [`Backup`] lives for as long as its node has the role.
//!
//! | module | job |
//! |---|---|
//! | `port` | what the writer needs of the node |
//! | `board` | decides which database is next, and when |
//! | `agenda` | does the same for the slow work |
//! | `term` | the shared state, the workers and their memory |
//! | `threads` | the clock and the waits, which `stepped` replaces in a simulation |
//! | `owner` | takes and changes the claim |
//! | `clock` | tells the true time |
//! | `dating` | gives commits their true times |
//! | `line` | uploads and merges the commits of one database |
//! | `snapshot` | uploads all pages |
//! | `look` | checks every few minutes that the store still has the files |
//! | `seam` | checks that a store which lags has not mixed the uploads of two primaries |
//! | `maintenance` | periodic snapshots, retention and the daily check |
//! | `fences` | keeps retention from freeing the number that a deposed primary would use |
//!
//! No program waits for any of this: the writer only reads the log and the files.

mod agenda;
mod board;
mod clock;
mod dating;
mod fences;
mod line;
mod look;
mod maintenance;
mod order;
mod owner;
mod port;
mod seam;
mod snapshot;
#[cfg(test)]
pub(crate) mod stepped;
mod term;
mod threads;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use litefs_ltx::{Pos, Txid};
use serde::{Deserialize, Serialize};

pub use port::{Database, Node, Pages};

use crate::store::Store;
use crate::{Error, Identity, Lineage, State, show_time};
use board::ClaimState;
use term::Term;

/// A backup that lacks a commit for so long beyond its interval is behind.
const LATE: Duration = Duration::from_secs(60);

const AWAITS_COMMIT: ClaimState = ClaimState::Refused {
    awaits_commit: true,
};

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
    /// The time between two looks at the store.
    pub look_interval: Duration,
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
    /// Whether the primary has yet to get the backup and look at it, so that the rest is not known.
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

/// Returns the command that brings the last state of a history back into the cluster.
#[must_use]
pub fn restore_command(db: &str, history: u32) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._/-".contains(c);
    let db = match db.chars().all(is_plain) && !db.starts_with('-') {
        true => format!("--db {db}"),
        false => format!("--db='{}'", db.replace('\'', r"'\''")),
    };
    format!("litefs restore {db} --history {history} --into-cluster")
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
        let backup = Backup { term };
        if !threads::are_used() {
            return Ok(backup);
        }
        let maintenance: fn(&Arc<Term>) = maintenance::run;
        for (name, run) in [("backup-upkeep", maintenance), ("backup-look", look::run)] {
            let (term, thread) = (backup.term.clone(), std::thread::Builder::new());
            (thread.name(name.into()).spawn(move || run(&term)))
                .map_err(|error| Error::Local(format!("start a thread: {error}")))?;
        }
        Ok(backup)
    }

    /// Learns that a database may have a new commit. Does not block.
    pub fn changed(&self, name: &str) {
        let Some(db) = self.term.node.database(name) else {
            return;
        };
        self.term.see(name, &*db);
        let (end, mut board) = (db.end().pos, self.term.board.lock());
        let known = board.known(name);
        if board.claim_state == AWAITS_COMMIT && known != Some(end) {
            let claim_state = ClaimState::Asking {
                due: threads::now() + self.term.settings.interval.min(Duration::from_secs(1)),
                is_forced: false,
                has_lost: true,
            };
            self.term.set_claim_state(&mut board, claim_state);
        }
        let is_stopped = matches!(
            board.claim_state,
            ClaimState::Refused { .. } | ClaimState::Over
        );
        if end.txid > Txid::ZERO && known != Some(end) && !is_stopped {
            if board.is_idle(name) || !board.tracks.contains_key(name) {
                db.hold(known.map(|pos| pos.txid));
            }
            board.changed(name, threads::now());
            self.term.wake_worker(&board);
        }
    }

    /// Learns that the settings of the cluster have changed. Does not block.
    pub fn settings_changed(&self) {
        self.term.board.lock().looks.hurry(threads::now());
        self.term.chores.notify_all();
    }

    /// Asks for the claim now, unless this primary has it. `is_forced` takes it from anybody.
    fn ask_now(&self, is_forced: bool, until: Instant) -> Result<u32, Error> {
        let (term, now) = (&self.term, threads::now());
        let mut board = term.board.lock();
        let (due, has_lost) = match board.claim_state {
            ClaimState::Writing(writer) if !is_forced => return Ok(writer),
            ClaimState::Asking {
                due,
                has_lost: true,
                ..
            } if !is_forced => (due, true),
            AWAITS_COMMIT if !is_forced => (now, true),
            _ => (now, false),
        };
        board.claim_failure = None;
        term.set_claim_state(
            &mut board,
            ClaimState::Asking {
                due,
                is_forced,
                has_lost,
            },
        );
        loop {
            match (&board.claim_state, &board.claim_failure) {
                (ClaimState::Writing(writer), _) => return Ok(*writer),
                (ClaimState::Over, _) => return Err(Error::Superseded),
                (_, Some((_, error))) => return Err(error.clone()),
                _ => {}
            }
            if !threads::await_progress(term, &mut board, until) {
                if let ClaimState::Asking { is_forced, .. } = &mut board.claim_state {
                    *is_forced = false;
                }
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

    /// Uploads one database or all now, and looks whether the store has their files. Returns the
    /// position at which each backup ends. `takes_over` makes this cluster's history the backup's.
    ///
    /// # Errors
    /// As [`upload`](Backup::upload); the look fails.
    pub fn flush(
        &self,
        only: Option<&str>,
        takes_over: bool,
        until: Instant,
    ) -> Result<Vec<(String, Pos)>, Error> {
        self.ask_now(takes_over, until)?;
        let mut ends = self.upload(only, until)?;
        look::now(&self.term, self.ask_now(false, until)?, only)?;
        // Another look may have found the fault a moment earlier.
        let is_faulty = |name: &str| self.term.board.lock().track(name).needs_new_line();
        if ends.iter().any(|(name, _)| is_faulty(name)) {
            ends = self.upload(only, until)?;
        }
        if takes_over {
            self.accept(only, None, until)?;
        }
        Ok(ends)
    }

    /// Uploads every commit that one database or all have now, once a majority has confirmed it.
    /// Returns the position at which each backup ends.
    ///
    /// # Errors
    /// An upload fails, or is not finished by `until`; no majority confirms a commit.
    pub fn upload(&self, only: Option<&str>, until: Instant) -> Result<Vec<(String, Pos)>, Error> {
        // An idle primary would not notice that another has taken the backup.
        match self.term.confirm(self.ask_now(false, until)?) {
            Err(Error::Superseded) => drop(self.ask_now(false, until)?),
            confirmed => confirmed?,
        }
        let (term, names) = (&self.term, self.names(only));
        let mut lacking = Vec::from_iter(names.iter().filter_map(|name| {
            let db = term.node.database(name)?;
            let (is_logged, end) = (db.confirmed().is_ok(), db.end().pos);
            let board = term.board.lock();
            let is_done = is_logged && board.known(name) == Some(end) && board.is_idle(name);
            (!is_done).then(|| (name.clone(), end.txid))
        }));
        let mut deadline = None;
        while !lacking.is_empty() {
            let names = Vec::from_iter(lacking.iter().map(|(name, _)| name.clone()));
            term.flush(&names, None, until)?;
            lacking.retain(|(name, wanted)| {
                // A commit that is taken back shortens the log.
                let end = term.node.database(name).map(|db| db.end().pos.txid);
                let known = term.board.lock().known(name).map(|pos| pos.txid);
                known.unwrap_or(Txid::ZERO) < end.unwrap_or(Txid::ZERO).min(*wanted)
            });
            if let Some((name, _)) = lacking.first() {
                let now = threads::now();
                if now > *deadline.get_or_insert(until.min(now + line::CONFIRMATION)) {
                    return Err(Error::Local(format!(
                        "no majority has confirmed the last commit of {name}, so the backup lacks \
                         it: see `litefs status`, and try again"
                    )));
                }
                threads::sleep(Duration::from_millis(10));
            }
        }
        let board = term.board.lock();
        let with_position = |name: String| board.known(&name).map(|pos| (name, pos));
        Ok(names.into_iter().filter_map(with_position).collect())
    }

    /// Notes an operator's decision that one database or all go on without the commits that only
    /// the backup has. Those stay until they expire. The histories after `upto` stay undecided.
    ///
    /// # Errors
    /// The claim cannot be written.
    pub fn accept(
        &self,
        only: Option<&str>,
        upto: Option<u32>,
        until: Instant,
    ) -> Result<(), Error> {
        let (term, now_ms) = (&self.term, self.term.node.now_ms());
        let is_meant = |name: &str| only.is_none_or(|only| only == name);
        term.amend(self.ask_now(false, until)?, |claim| {
            for (name, listed) in claim
                .databases
                .iter_mut()
                .filter(|(name, _)| is_meant(name))
            {
                (listed.lost).retain(|lost| upto.is_some_and(|upto| lost.history > upto));
                if look::is_lacked(term, name) {
                    listed.dropped_ms.get_or_insert(now_ms);
                }
            }
        })?;
        term.figures.lock().lacked.retain(|name, _| !is_meant(name));
        term.node.look_at_status();
        Ok(())
    }

    /// Uploads one database or all, restores them without keeping them, and compares checksums.
    ///
    /// # Errors
    /// As [`upload`](Backup::upload).
    pub fn verify(&self, only: Option<&str>, until: Instant) -> Result<Vec<Verdict>, Error> {
        let names = Vec::from_iter(self.upload(only, until)?.into_iter().map(|(n, _)| n));
        let results = maintenance::verify(&self.term, self.ask_now(false, until)?, &names)?;
        Ok(names.into_iter().zip(results).collect())
    }

    /// Uploads everything, and notes in the claim that the next primary need not look at it.
    ///
    /// # Errors
    /// As [`upload`](Backup::upload).
    pub fn close(&self, until: Instant) -> Result<(), Error> {
        if matches!(
            self.term.board.lock().claim_state,
            ClaimState::Refused { .. }
        ) {
            return Ok(());
        }
        self.upload(None, until)?;
        (self.term).settle(self.ask_now(false, until)?, Duration::ZERO, |_| {})
    }

    /// Stops all uploads after their current request. The logs stay held for the next writer.
    pub fn stop(&self) {
        (self.term).set_claim_state(&mut self.term.board.lock(), ClaimState::Over);
    }

    /// Returns whether the backup has commits of a database that the cluster has lost, and about
    /// which nobody has decided.
    #[cfg(test)]
    pub(crate) fn is_ahead(&self, name: &str) -> bool {
        self.term.figures.lock().lost.contains_key(name)
    }

    /// Returns what the claim says of a database. It is unknown until this writer has the claim.
    #[must_use]
    pub fn lineage(&self, name: &str) -> Option<Lineage> {
        let figures = self.term.figures.lock();
        let lineages = figures.lineages.as_ref()?;
        Some(lineages.get(name).copied().unwrap_or_default())
    }

    /// Describes the commits that the backup has and the cluster lacks.
    fn ahead(&self) -> Option<String> {
        let (mut ahead, lacked) = {
            let figures = self.term.figures.lock();
            (figures.lost.clone(), figures.lacked.clone())
        };
        for (name, end) in lacked {
            ahead.extend(
                end.filter(|_| look::is_lacked(&self.term, &name))
                    .map(|end| (name, end)),
            );
        }
        let (name, lost) = ahead.pop_first()?;
        let more = match ahead.len() {
            0 => String::new(),
            count => format!(" `litefs backup list` shows the same for {count} more."),
        };
        Some(format!(
            "the cluster is behind its backup, which has commits of {name} that the cluster lacks, \
             up to TXID {} at {}. `{}` brings that state back, in place of the present one; with \
             `-o FILE` for `--into-cluster` it goes into a file.{more} To go on without those \
             commits, run `litefs backup now --take-over`",
            Txid(lost.txid),
            show_time(lost.time_ms),
            restore_command(&name, lost.history)
        ))
    }

    /// Returns how the backup is doing. Makes no request.
    #[must_use]
    pub fn health(&self) -> Health {
        let ahead = self.ahead();
        let board = self.term.board.lock();
        let figures = self.term.figures.lock();
        let oldest = board.waiting().min_by_key(|(_, since)| *since);
        let behind = oldest.map_or(Duration::ZERO, |(_, since)| threads::now() - since);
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
            problem: (refusal.or(failing).or(fault).or(late))
                .or_else(|| board.looks.problem())
                .or_else(|| figures.agenda.failure())
                .or(ahead),
            is_starting: match board.claim_state {
                ClaimState::Asking { .. } => true,
                ClaimState::Writing(_) => !board.looks.has_looked(),
                _ => false,
            },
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
