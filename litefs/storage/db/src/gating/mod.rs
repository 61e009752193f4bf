//! `durability: gated`: a commit returns at once, and the output of programs waits until it is
//! confirmed (adr/0019).
//!
//! ```text
//! commit ─▶ shown ─▶ logged ─▶ on a majority ─▶ confirmed
//!             └─▶ output ─▶ mark ─────────────────┴─▶ same history number? ─▶ client
//! ```
//!
//! | module | job |
//! |---|---|
//! | this one | what the databases of a node share: marks, and the history number |
//! | `heard` | the primary's confirmations, for its responses that wait on this node |
//! | `db::gate` | one database: its marks, and its marker on disk |
//! | `protocol::confirmation` | decides what is confirmed |
//!
//! INV-GATE-3: output leaves only after a [`Mark`] that was taken after it is confirmed, and if the
//! history number is then still the one from before its request.

mod heard;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;

use litefs_ltx::Txid;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};

use litefs_base::memory::Budget;
use litefs_base::{ChangeHub, DbName};

pub use heard::Heard;

/// The gates of all databases of a node.
#[derive(Debug)]
pub struct Gates {
    pub(super) on_count: AtomicUsize,
    /// The databases that programs may write on this node, gated or not.
    pub(super) writable_count: AtomicUsize,
    /// The gates whose programs see more than is confirmed, by address. Order: after `Gate::state`.
    pub(super) ahead: Mutex<HashMap<usize, Weak<dyn Marked>>>,
    pub(super) history: watch::Sender<u64>,
    /// The databases that the followed primary has called gated, with its epoch and their confirmed
    /// position. It says so once, and an empty or removed database may leave the store in between.
    /// A leaf lock.
    pub told: Mutex<HashMap<DbName, (u64, litefs_ltx::Pos)>>,
    /// The confirmations for which the primary's responses wait on this node.
    pub heard: Heard,
    /// The history number under which the programs of `exec` started, or 0.
    programs_history: AtomicU64,
    /// When they first started.
    programs_started_at: OnceLock<Instant>,
    /// The history number under which this node last was the primary, or 0.
    led_in: AtomicU64,
    /// The bytes that the queues of a replica may still take.
    queue_room: OnceLock<Arc<Semaphore>>,
    /// Announces each database whose gate was switched, or whose confirmed position has moved.
    pub news: ChangeHub,
    /// Tells the confirmer that a commit has switched a gate on, perhaps by a setting that is past.
    pub switched: Notify,
}

/// The gate of one database, as a mark needs it.
pub(super) trait Marked: Send + Sync {
    /// Returns this database's part of a mark, unless all that programs see is confirmed.
    fn mark(&self) -> Option<Part>;
}

/// Everything that programs could have seen at one moment.
#[derive(Debug, Clone, Default)]
pub struct Mark(pub(super) Vec<Part>);

/// The last transaction of one database in a mark.
#[derive(Debug, Clone)]
pub(super) struct Part {
    pub(super) db: DbName,
    pub(super) txid: Txid,
    pub(super) is_confirmed: watch::Receiver<bool>,
}

impl Mark {
    /// Returns whether all of it was confirmed from the start.
    #[must_use]
    pub fn is_clear(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the transactions that it still waits for. Returns `None` if one of them is lost, or
    /// is not known yet because its database is being replaced.
    #[must_use]
    pub fn open_ends(&self) -> Option<Vec<(DbName, Txid)>> {
        let end = |part: &Part| {
            let is_known = part.is_confirmed.has_changed().is_ok() && part.txid != Txid(u64::MAX);
            is_known.then(|| (part.db.clone(), part.txid))
        };
        self.0
            .iter()
            .filter(|part| !*part.is_confirmed.borrow())
            .map(end)
            .collect()
    }

    /// Waits until all of it is confirmed. Returns `false` if some of it is lost.
    pub async fn confirmed(self) -> bool {
        for mut part in self.0 {
            if part.is_confirmed.wait_for(|it| *it).await.is_err() {
                return false;
            }
        }
        true
    }
}

impl Default for Gates {
    fn default() -> Gates {
        Gates {
            on_count: AtomicUsize::new(0),
            writable_count: AtomicUsize::new(0),
            ahead: Mutex::default(),
            // JavaScript reads integers of up to 53 bits exactly.
            history: watch::Sender::new(rand::random_range(1..1 << 48)),
            told: Mutex::default(),
            heard: Heard::default(),
            programs_history: AtomicU64::new(0),
            programs_started_at: OnceLock::new(),
            led_in: AtomicU64::new(0),
            queue_room: OnceLock::new(),
            news: ChangeHub::new(),
            switched: Notify::new(),
        }
    }
}

impl Gates {
    /// Returns whether any database is gated.
    #[must_use]
    pub fn is_any_on(&self) -> bool {
        self.on_count.load(Ordering::SeqCst) > 0
    }

    /// Returns whether programs may write any database on this node.
    #[must_use]
    pub fn is_any_writable(&self) -> bool {
        self.writable_count.load(Ordering::SeqCst) > 0
    }

    /// Takes a mark. The caller has captured the commits of all writable databases.
    #[must_use]
    pub fn mark(&self) -> Mark {
        let ahead: Vec<Weak<dyn Marked>> = self.ahead.lock().values().cloned().collect();
        let gates = ahead.iter().filter_map(Weak::upgrade);
        Mark(gates.filter_map(|gate| gate.mark()).collect())
    }

    /// Returns the history number. It changes at each start, and whenever the node gives up a
    /// commit that programs could see and that was not confirmed.
    #[must_use]
    pub fn history(&self) -> u64 {
        *self.history.borrow()
    }

    /// Notes that this node is about to lose the role of the primary.
    pub fn note_led(&self) {
        self.led_in.store(self.history(), Ordering::SeqCst);
    }

    /// Returns whether a request may still be running that began while this node was the primary.
    #[must_use]
    pub fn has_led(&self) -> bool {
        self.led_in.load(Ordering::SeqCst) == self.history()
    }

    /// Fails such requests, because one of them may have made a database that stays on this node.
    pub fn give_up_own_work(&self) {
        let led_in = self.led_in.load(Ordering::SeqCst);
        self.history.send_if_modified(|number| {
            let is_due = *number == led_in;
            *number += u64::from(is_due);
            is_due
        });
    }

    /// Returns a channel that announces each history number.
    #[must_use]
    pub fn watch_history(&self) -> watch::Receiver<u64> {
        self.history.subscribe()
    }

    /// Notes that no program of `exec` is left from before this history number.
    pub fn programs_start_in(&self, history: u64) {
        self.programs_started_at.get_or_init(Instant::now);
        self.programs_history.store(history, Ordering::SeqCst);
    }

    /// Returns when the programs of `exec` first started, if they have.
    #[must_use]
    pub fn programs_started_at(&self) -> Option<Instant> {
        self.programs_started_at.get().copied()
    }

    /// Returns whether the programs of `exec` may remember a commit that is lost.
    #[must_use]
    pub fn are_programs_outdated(&self) -> bool {
        let started_in = self.programs_history.load(Ordering::SeqCst);
        started_in != 0 && started_in != self.history()
    }

    /// Takes room for ranges in the queue of a replica, if there is any.
    pub(super) fn take_room(&self, len: usize, budget: Budget) -> Option<OwnedSemaphorePermit> {
        let new = || Arc::new(Semaphore::new(budget.for_gate()));
        let room = self.queue_room.get_or_init(new).clone();
        room.try_acquire_many_owned(u32::try_from(len).ok()?).ok()
    }
}
