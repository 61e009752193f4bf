//! The state of a database that threads can read without taking the database's lock.
//!
//! A FUSE request must not wait for the lock of a read-only database (INV-ROLE-2). The thread that
//! holds the lock therefore publishes its changes here. No other lock is taken while a lock of this
//! module is held.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use litefs_ltx::{PageSize, Pos};
use parking_lot::Mutex;

use super::activity::Activity;
use super::bad_frame::BadFrame;
use super::error::BAD_FRAME_ADVICE;
use super::gate::Gate;
use super::log::Log;
use super::range::{Applied, with_wrong_checksum};
use super::tap::Tap;
use super::uncaptured::{UNCAPTURED_ADVICE, Uncaptured};
use super::{CommitWait, Content, DbFiles, Published, Stamp};
use litefs_base::clock;

/// How long a database stays closed after a cut-off, if the node does not revoke writes after all.
const REVOCATION: Duration = Duration::from_secs(2);

/// The published state of a database.
#[derive(Debug)]
pub struct Status {
    files: DbFiles,
    is_writable: AtomicBool,
    /// An encoded [`Loan`].
    loan: AtomicU64,
    /// An [`Attention`].
    attention: AtomicU8,
    /// The file's stamp (size, time, inode and change counter) while the database is known to be
    /// unused and unchanged, otherwise `None`. See `maintenance::untouched`.
    pub(super) untouched: Mutex<Option<Stamp>>,
    pub(super) published: Mutex<Published>,
    /// The newest position that is known to survive a power cut.
    pub(super) durable: Mutex<Pos>,
    /// The position at which the database was found to be a twin (`db::replica::twin`).
    pub(super) twin: Mutex<Option<Pos>>,
    pub(super) cut_off: Mutex<CutOff>,
    pub(super) activity: Activity,
    pub(super) gate: Arc<Gate>,
    pub(super) last_scan: Mutex<Option<LastScan>>,
    pub(super) uncaptured: Uncaptured,
    pub(super) bad_frame: BadFrame,
    /// The queue of the feed of changes, while there is one.
    tap: Mutex<Weak<Tap>>,
    /// When the database was opened, in milliseconds since 1970.
    pub(super) opened_ms: i64,
}

/// The last scan that left no commit out.
#[derive(Debug, Clone, Copy)]
pub(super) struct LastScan {
    pub(super) began: Instant,
    /// The stamp of the file, if that was a stand-in.
    pub(super) stand_in: Option<Stamp>,
}

/// Whether a database is lent or borrowed for write forwarding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Loan {
    None,
    /// This node has lent the database to another node. The local log may be ahead of the local
    /// files (INV-LOAN-2).
    Lent,
    /// This node has borrowed the database from the primary of `epoch`. This state is set before
    /// writes are granted, and cleared after they are revoked.
    Borrowed {
        epoch: u64,
    },
}

impl Loan {
    fn encode(self) -> u64 {
        match self {
            Loan::None => 0,
            Loan::Lent => u64::MAX,
            Loan::Borrowed { epoch } => epoch,
        }
    }
}

impl Status {
    pub(super) fn new(files: &DbFiles, is_writable: bool) -> Status {
        (files.node.gates().writable_count).fetch_add(is_writable.into(), Ordering::SeqCst);
        let status = Status {
            gate: Gate::new(files),
            last_scan: Mutex::default(),
            uncaptured: Uncaptured::default(),
            bad_frame: BadFrame::default(),
            files: files.clone(),
            is_writable: is_writable.into(),
            loan: Loan::None.encode().into(),
            attention: AtomicU8::new(Attention::Awake as u8),
            untouched: Mutex::default(),
            published: Mutex::default(),
            durable: Mutex::new(Pos::ZERO),
            twin: Mutex::default(),
            cut_off: Mutex::default(),
            activity: Activity::default(),
            tap: Mutex::default(),
            opened_ms: clock::wall_ms(),
        };
        status.note_in_use();
        status
    }

    /// Announces a change of the role. The caller holds the lock of the database.
    pub(super) fn set_writable(&self, is_writable: bool) {
        self.uncaptured.clear();
        self.end_bad_frame();
        let count = &self.files.node.gates().writable_count;
        match (
            self.is_writable.swap(is_writable, Ordering::AcqRel),
            is_writable,
        ) {
            (false, true) => count.fetch_add(1, Ordering::SeqCst),
            (true, false) => count.fetch_sub(1, Ordering::SeqCst),
            _ => 0,
        };
        self.note_in_use();
    }

    /// Makes the output of programs wait for the commits of this database.
    pub fn switch_gate_on(&self) {
        self.gate.switch_on(|| self.pos());
    }

    /// Returns the wait, if the commits of this database wait for other nodes.
    ///
    /// INV-GATE-7: a commit stops waiting only once its gate is on. A node sees the setting `gated`
    /// before its confirmer does, and a former primary has no confirmer. A borrower's gate follows
    /// its primary instead, because its own settings may be out of date.
    pub(super) fn commit_wait(&self) -> Option<&dyn CommitWait> {
        let (node, name) = (&self.files.node, &self.files.name);
        let wait = node.commit_wait_of(name);
        let decides = || node.is_primary() || self.is_writable() && !self.is_borrowed();
        if wait.is_none() && !self.gate.is_on() && decides() && node.is_gated(name) {
            self.switch_gate_on();
            node.gates().switched.notify_one();
        }
        wait
    }

    /// Announces a position whose pages readers may see before it is published.
    pub(super) fn announce(&self, target: Pos) {
        self.published.lock().arriving = Some(target);
        self.gate.change(|known| known.will_show(target));
        (self.files.node.hooks.in_use.arrivals).publish(&self.files.name);
    }

    pub(super) fn loan(&self) -> Loan {
        match self.loan.load(Ordering::Acquire) {
            0 => Loan::None,
            u64::MAX => Loan::Lent,
            epoch => Loan::Borrowed { epoch },
        }
    }

    pub(super) fn set_loan(&self, loan: Loan) {
        self.loan.store(loan.encode(), Ordering::Release);
    }

    pub(super) fn set_attention(&self, attention: Attention) {
        self.attention.store(attention as u8, Ordering::Release);
    }

    /// Like [`publish`](Self::publish), but keeps the last transaction's timestamp.
    pub(super) fn publish_again(&self, log: &Log, inner: &Content, hidden: Option<Pos>) {
        self.publish(log, inner, hidden, self.published().timestamp_ms);
    }

    /// Returns the newest position.
    pub(super) fn pos(&self) -> Pos {
        self.published.lock().pos
    }

    /// Returns the published state.
    pub(super) fn published(&self) -> Published {
        *self.published.lock()
    }

    /// Returns whether programs write this database here.
    pub(super) fn is_writable(&self) -> bool {
        self.is_writable.load(Ordering::Acquire)
    }

    /// Publishes a new position. No other function does.
    pub(super) fn publish(
        &self,
        log: &Log,
        inner: &Content,
        hidden: Option<Pos>,
        timestamp_ms: i64,
    ) {
        let now = Published {
            pos: inner.pos,
            epoch: self.published().epoch_at(inner.pos, log),
            timestamp_ms,
            page_count: inner.page_count,
            page_size: inner.page_size.map_or(0, PageSize::get),
            hidden,
            arriving: None,
        };
        // Until the hub has told of the position, only this sign shows it (`proxy::moves`).
        self.note_in_use();
        let before = std::mem::replace(&mut *self.published.lock(), now);
        if before.page_count == 0 && now.page_count > 0 {
            self.files.node.hooks.emptiness.filled(&self.files.name);
        }
        if !self.is_twin_at(now.pos) {
            self.gate.shows(now.pos);
        }
        self.wake();
        self.touch();
        self.files.node.hub.publish(&self.files.name);
        self.tap().inspect(|tap| tap.wake_reader());
        self.report(&before, &now);
    }

    pub(super) fn is_twin_at(&self, pos: Pos) -> bool {
        *self.twin.lock() == Some(pos)
    }

    pub(super) fn tap(&self) -> Option<Arc<Tap>> {
        self.tap.lock().upgrade()
    }

    pub(super) fn set_tap(&self, tap: &Arc<Tap>) {
        *self.tap.lock() = Arc::downgrade(tap);
    }

    /// Reports a step from one published state to the next, if it is a transaction.
    fn report(&self, before: &Published, now: &Published) {
        // The hook is set once the databases are open, so recovered positions are not reported.
        let Some(on_position) = self.files.node.hooks.on_position.get() else {
            return;
        };
        if now.pos == before.pos || now.page_count == 0 && before.page_count == 0 {
            return;
        }
        let (commits, lag_ms) = match self.is_writable() {
            true => (now.pos.txid.0.saturating_sub(before.pos.txid.0), 0),
            false => (
                0,
                litefs_base::clock::wall_ms().saturating_sub(now.timestamp_ms),
            ),
        };
        let Activity {
            commit_count,
            lag_ms: lag,
            ..
        } = &self.activity;
        commit_count.fetch_add(commits, Ordering::Relaxed);
        (self.files.node.role.commit_count).fetch_add(commits, Ordering::AcqRel);
        if commits > 0 {
            let DbFiles { node, name, .. } = &self.files;
            (node.hooks.observations)
                .note_commit(|| self.gate.is_on() || node.commit_wait_of(name).is_some());
        }
        lag.store(lag_ms.try_into().unwrap_or(0), Ordering::Relaxed);
        on_position(&self.files.name, now);
    }

    /// Returns whether the database is named as a problem, because litefs cannot capture what a
    /// program has written (`db::uncaptured`).
    #[must_use]
    pub fn has_uncaptured_writes(&self) -> bool {
        self.is_writable() && self.uncaptured.is_named()
    }

    /// Returns whether a committed frame of the WAL fails its checksum (INV-DB-9).
    #[must_use]
    pub fn has_bad_frame(&self) -> bool {
        self.bad_frame.is_found()
    }

    /// Notes that the WAL goes on without its bad frame, if it had one.
    pub(super) fn end_bad_frame(&self) {
        self.bad_frame.end(&self.files, &self.gate);
    }

    /// Returns the cause and the remedy, if the database has commits that litefs cannot capture.
    #[must_use]
    pub fn why_uncaptured(&self) -> Option<&'static str> {
        let bad_frame = self.has_bad_frame().then_some(BAD_FRAME_ADVICE);
        bad_frame.or_else(|| self.has_uncaptured_writes().then_some(UNCAPTURED_ADVICE))
    }

    /// Returns how soon the maintenance has to look after this database.
    #[must_use]
    pub fn attention(&self) -> Attention {
        let all = [Attention::Asleep, Attention::Stirred, Attention::Awake];
        all[usize::from(self.attention.load(Ordering::Acquire))]
    }

    /// Makes each round of the maintenance look after this database, until it falls asleep.
    pub fn wake(&self) {
        self.set_attention(Attention::Awake);
    }

    /// Discards the remembered file stamp, because a file of the database may be opened or changed.
    pub fn touch(&self) {
        *self.untouched.lock() = None;
        self.note_in_use();
    }

    /// Notes a sign that the database is in use (INV-GATE-8).
    pub fn note_in_use(&self) {
        (self.files.node.hooks.in_use).note(self.in_use_key(), &self.files.name);
    }

    pub(super) fn in_use_key(&self) -> usize {
        Arc::as_ptr(&self.gate).addr()
    }

    /// Returns whether the files are known to be unused and unchanged, so that litefs need not
    /// check them on disk (INV-ROLE-9).
    #[must_use]
    pub fn is_untouched(&self) -> bool {
        self.untouched.lock().is_some()
    }

    pub(super) fn stir(&self) {
        (self.attention).fetch_max(Attention::Stirred as u8, Ordering::AcqRel);
    }

    /// Returns whether programs write here though another node is the primary.
    pub(super) fn is_borrowed(&self) -> bool {
        matches!(self.loan(), Loan::Borrowed { .. })
    }

    /// Returns whether the database is borrowed from the primary of this epoch.
    #[must_use]
    pub fn is_borrowed_in(&self, epoch: u64) -> bool {
        self.loan() == Loan::Borrowed { epoch }
    }

    /// Returns the epoch of commits on this node.
    pub(super) fn epoch(&self) -> u64 {
        match self.loan() {
            Loan::Borrowed { epoch } => epoch,
            _ => self.files.node.epoch(),
        }
    }

    /// Returns whether programs were just cut off, and writes are not revoked yet. A program that
    /// opened the database now would take its lock again (INV-FENCE-1).
    #[must_use]
    pub fn is_closed_to_programs(&self) -> bool {
        match *self.cut_off.lock() {
            CutOff::None => false,
            CutOff::UnderWay => true,
            CutOff::Done(at) => at.elapsed() < REVOCATION,
        }
    }

    /// Returns the visible and the durable position.
    pub fn applied(&self) -> Applied {
        let pos = self.pos();
        match self.is_twin_at(pos) {
            true => Applied {
                pos: with_wrong_checksum(pos),
                durable: Pos::ZERO,
            },
            false => Applied {
                pos,
                durable: *self.durable.lock(),
            },
        }
    }
}

impl Drop for Status {
    fn drop(&mut self) {
        self.set_writable(false);
        self.files.node.hooks.in_use.remove(self.in_use_key());
    }
}

/// How soon the maintenance has to look after a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attention {
    /// The database has not changed since `Maintenance::fall_asleep`, though programs may have it
    /// open. Its maintenance can wait for its turn.
    Asleep,
    /// A thread has taken its lock, and has published no position. A change of the role does that
    /// to all databases.
    Stirred,
    /// It is in use.
    Awake,
}

/// How far litefs has come in cutting programs off from a writable database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum CutOff {
    #[default]
    None,
    /// Copies are taking the places of the files.
    UnderWay,
    /// The files were replaced at this time, and writes are not revoked yet.
    Done(Instant),
}
