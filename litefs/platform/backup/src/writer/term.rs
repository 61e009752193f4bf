//! The state that the threads of one primary share.
//!
//! Locks, in the order in which they are taken: `verifying` or `looking`, `snapshotting`, `large`,
//! `owner`, `board`. `cache`, `datings` and `figures` are leaves. No request is made under `board`.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::agenda::Agenda;
use super::board::{Board, ClaimState, Ticket};
use super::clock::Reading;
use super::dating::Dating;
use super::owner::Owner;
use super::port::{Database, SharedNode};
use super::threads;
use super::{Settings, line};
use crate::claim::Lost;
use crate::store::Store;
use crate::{Error, Lineage};

/// So many databases are uploaded at a time.
const MAX_WORKER_COUNT: usize = 8;
/// A worker ends when it has had nothing to do for so long.
const IDLE: Duration = Duration::from_secs(5);
/// A job that needs more bytes than this waits for other such jobs.
pub(super) const SMALL_LEN: u64 = 256 << 10;

pub(super) struct Term {
    pub(super) store: Arc<dyn Store>,
    pub(super) node: SharedNode,
    pub(super) settings: Settings,
    pub(super) owner: Mutex<Owner>,
    pub(super) board: Mutex<Board>,
    /// Wakes those that wait for the end of a job or for a change of the standing.
    pub(super) progress: Condvar,
    /// Wakes the maintenance and the looks. Its mutex is `board`.
    pub(super) chores: Condvar,
    /// Wakes a worker. Its mutex is `board`.
    work: Condvar,
    pub(super) verifying: Mutex<()>,
    pub(super) looking: Mutex<()>,
    /// Held while a large snapshot begins a line.
    pub(super) snapshotting: Mutex<()>,
    large: Mutex<()>,
    cache: Mutex<Cache>,
    pub(super) datings: Mutex<HashMap<Box<str>, Dating>>,
    pub(super) figures: Mutex<Figures>,
}

/// What `status` shows, and other small state that must not wait for a request.
#[derive(Debug, Default)]
pub(super) struct Figures {
    pub(super) uploaded_ms: Option<i64>,
    pub(super) verified_ms: Option<i64>,
    /// A database that failed its check, and why.
    pub(super) fault: Option<(String, String)>,
    /// The databases whose backup has commits that the cluster has lost.
    pub(super) lost: BTreeMap<String, Lost>,
    /// The databases of the claim that the cluster lacks, with their ends unless they were removed.
    pub(super) lacked: BTreeMap<String, Option<Lost>>,
    /// Of each database, once this writer has the claim.
    pub(super) lineages: Option<HashMap<String, Lineage>>,
    /// When the store has last failed.
    pub(super) cut_off_ms: Option<i64>,
    pub(super) agenda: Agenda,
    worker_count: usize,
    idle_count: usize,
}

/// Recent uploads, so that a merge need not download them.
#[derive(Default)]
struct Cache {
    files: VecDeque<(String, Bytes)>,
    len: usize,
}

impl Term {
    /// Makes a database due now.
    pub(super) fn hurry(&self, name: &str) {
        self.board.lock().bring_forward(name, threads::now());
        self.work.notify_one();
    }

    pub(super) fn new(store: Arc<dyn Store>, node: SharedNode, settings: Settings) -> Term {
        Term {
            board: Mutex::new(Board::new(settings.interval, threads::now())),
            store,
            node,
            settings,
            owner: Mutex::default(),
            progress: Condvar::new(),
            chores: Condvar::new(),
            work: Condvar::new(),
            verifying: Mutex::default(),
            looking: Mutex::default(),
            snapshotting: Mutex::default(),
            large: Mutex::default(),
            cache: Mutex::default(),
            datings: Mutex::default(),
            figures: Mutex::default(),
        }
    }

    /// Fails unless this node still has its role and the claim that it took as `writer`.
    pub(super) fn check(&self, writer: u32) -> Result<(), Error> {
        let has_claim = self.board.lock().claim_state == ClaimState::Writing(writer);
        (has_claim && self.node.has_role())
            .then_some(())
            .ok_or(Error::Superseded)
    }

    /// Runs one piece of work of a thread. A panic is a failure like any other: it is reported, and
    /// the work is tried again.
    pub(super) fn attempt<T>(&self, work: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        let result = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| {
            let why = "a thread of the backup has panicked: please report this with the log";
            Err(Error::Local(why.into()))
        });
        if let Err(Error::Store(_)) = result {
            let now_ms = self.node.now_ms();
            self.figures.lock().cut_off_ms = Some(now_ms);
        }
        result
    }

    pub(super) fn set_claim_state(&self, board: &mut Board, claim_state: ClaimState) {
        if board.claim_state != ClaimState::Over {
            board.claim_state = claim_state;
        }
        for waiting in [&self.progress, &self.chores, &self.work] {
            waiting.notify_all();
        }
    }

    /// Reads both clocks. A thread that stalls between them must not seem like a jump.
    pub(super) fn read_clocks(&self) -> Reading {
        let read = || {
            let (boot_ms, wall_ms) = (self.node.boot_ms(), self.node.now_ms());
            (Reading { wall_ms, boot_ms }, self.node.boot_ms() - boot_ms)
        };
        match read() {
            (reading, ..=1) => reading,
            _ => read().0,
        }
    }

    /// Notes by which clock the new commits of a database were made.
    pub(super) fn see(&self, name: &str, db: &dyn Database) {
        let mut datings = self.datings.lock();
        let (end, now) = (db.end(), self.read_clocks());
        let dating = datings.entry(name.into()).or_default();
        dating.see(end.pos.txid, end.time_ms, now);
    }

    /// Returns the most bytes of one upload or merge: a sixteenth of the budget.
    pub(super) fn batch_len(&self) -> usize {
        usize::try_from(self.settings.memory_len / 16).map_or(usize::MAX, |len| len.min(8 << 20))
    }

    /// Waits until a job may hold `len` bytes.
    pub(super) fn room_for(&self, len: u64) -> Option<MutexGuard<'_, ()>> {
        (len > SMALL_LEN).then(|| self.large.lock())
    }

    /// Like [`room_for`](Term::room_for), but gives up soon, so that small uploads get a worker.
    pub(super) fn room_soon(&self, len: u64) -> Result<Option<MutexGuard<'_, ()>>, ()> {
        let wait = || {
            self.large
                .try_lock_for(Duration::from_millis(250))
                .ok_or(())
        };
        (len > SMALL_LEN).then(wait).transpose()
    }

    pub(super) fn remember(&self, key: String, bytes: Bytes) {
        let mut cache = self.cache.lock();
        cache.len += key.len() + bytes.len();
        cache.files.push_back((key, bytes));
        while cache.len > self.batch_len()
            && let Some((key, bytes)) = cache.files.pop_front()
        {
            cache.len -= key.len() + bytes.len();
        }
    }

    /// Takes a file out of the cache.
    pub(super) fn recall(&self, key: &str) -> Option<Bytes> {
        let mut cache = self.cache.lock();
        let index = cache.files.iter().rposition(|(known, _)| known == key)?;
        let (key, bytes) = cache.files.remove(index)?;
        cache.len -= key.len() + bytes.len();
        Some(bytes)
    }

    /// Makes sure that a worker looks at the queue. The caller holds `board`.
    pub(super) fn wake_worker(self: &Arc<Self>, board: &Board) {
        let mut figures = self.figures.lock();
        if board.next_due().is_none() || !threads::are_used() {
            return;
        }
        if figures.idle_count > 0 || figures.worker_count == MAX_WORKER_COUNT {
            self.work.notify_one();
            return;
        }
        let (term, thread) = (self.clone(), std::thread::Builder::new());
        match thread.name("backup".into()).spawn(move || term.work()) {
            Ok(_) => {
                figures.worker_count += 1;
                figures.idle_count += 1;
            }
            Err(error) => tracing::warn!(%error, "cannot start a thread for the backup"),
        }
    }

    fn work(self: Arc<Self>) {
        let mut board = self.board.lock();
        let mut idle_since = threads::now();
        while board.claim_state != ClaimState::Over {
            let now = threads::now();
            let Some(ticket) = board.take(now) else {
                let is_last = self.figures.lock().idle_count == 1;
                let until = (board.next_due().filter(|_| is_last)).unwrap_or(idle_since + IDLE);
                let until = board.next_due().map_or(until, |due| due.min(until));
                if until <= now {
                    break;
                }
                self.work.wait_until(&mut board, until);
                continue;
            };
            self.figures.lock().idle_count -= 1;
            self.wake_worker(&board);
            self.upload(&mut board, ticket);
            self.figures.lock().idle_count += 1;
            self.progress.notify_all();
            idle_since = threads::now();
        }
        let mut figures = self.figures.lock();
        figures.worker_count -= 1;
        figures.idle_count -= 1;
    }

    /// Runs the job of a ticket. `board` is unlocked meanwhile.
    pub(super) fn upload(&self, board: &mut MutexGuard<'_, Board>, mut ticket: Ticket) {
        let result =
            MutexGuard::unlocked(board, || self.attempt(|| line::upload(self, &mut ticket)));
        if let Err(error) = &result {
            tracing::debug!(db = %ticket.name, %error, "an upload has failed");
            self.node.look_at_status();
        }
        board.finish(ticket, result, threads::now());
    }

    /// Uploads databases now, and waits until the backup has their confirmed commits. With `writer`,
    /// the wait ends when that has lost the claim: only the maintenance can ask for it again.
    pub(super) fn flush(
        self: &Arc<Self>,
        names: &[String],
        writer: Option<u32>,
        until: Instant,
    ) -> Result<(), Error> {
        let mut board = self.board.lock();
        let request = board.hurry(names, threads::now());
        self.wake_worker(&board);
        let mut left = Vec::from_iter(names);
        loop {
            let failed = left
                .iter()
                .find_map(|name| board.result(name, request)?.err());
            left.retain(|name| board.result(name, request).is_none());
            match (failed, &board.claim_state, &board.claim_failure) {
                (_, ClaimState::Over, _) => return Err(Error::Superseded),
                (_, now, _) if writer.is_some_and(|it| *now != ClaimState::Writing(it)) => {
                    return Err(Error::Superseded);
                }
                (Some(error), ..) => return Err(error),
                (.., Some((_, error))) => return Err(error.clone()),
                _ if left.is_empty() => return Ok(()),
                _ => {}
            }
            if !threads::await_progress(self, &mut board, until) {
                return Err(Error::Store(format!(
                    "the upload of {} is not finished yet, and goes on",
                    left[0]
                )));
            }
        }
    }
}
