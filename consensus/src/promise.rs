//! A voter's promise to elect no other node for a while. The leader's lease rests on it.
//!
//! A node promises with each vote that it gives, and each time that it hears the leader. The
//! response says which lease the promise covers, and the leader counts on no more (INV-LEASE-1).
//!
//! INV-LEASE-2: a promise is kept in memory, and is never longer than the file `promise` says. A
//! node that starts acts as if it had made that promise just before it died. A longer promise is
//! made only once the file has it, and the file gets a shorter one only when the longer has ended.
//! No heartbeat waits for the file: it gets the shorter lease meanwhile. That lease is too short
//! between far voters, so a leader prepares its own file for its successor.
//!
//! Votes that a leader itself asked for by a transfer are exempt: that leader has given up its
//! lease.

use std::sync::Arc;
use std::time::Duration;

use litefs_mutation::mutated;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;

use crate::member::NodeId;
use crate::raft::{RaftInstant, TypeConfig, Vote};
use crate::repetition::Order;
use crate::storage::Dir;
use crate::timing::Timing;

/// The latest promise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Made {
    /// The term, and its leader or candidate. `None` for the promise that a start assumes.
    pub(crate) to: Option<(u64, NodeId)>,
    /// When this promise and all earlier ones have ended.
    pub(crate) until: RaftInstant,
    pub(crate) timing: Timing,
    /// How many voters campaign before this one, if the leader has said so.
    pub(crate) place: Option<u32>,
}

#[derive(Debug)]
struct State {
    made: Made,
    /// The longest lease that this node may grant. The file has this or more.
    longest: Duration,
    is_writing: bool,
}

impl State {
    /// A file that is a little too long only delays a start, so small changes are not written.
    fn is_far_longer_than(&self, lease: Duration) -> bool {
        lease < self.longest * 2 / 3
    }
}

/// This node's promises.
#[derive(Debug)]
pub(crate) struct Promise {
    /// Held from the check of a promise until Raft has the vote, and while a promise is made. So
    /// either the vote sees the promise, or Raft refuses the leader. Order: before `state`.
    pub(crate) order: Order,
    state: Mutex<State>,
    started_until: RaftInstant,
    dir: Dir,
}

impl Promise {
    /// Begins the wait of a start. `stored` is the lease in the file.
    pub(crate) fn new(dir: Dir, stored: Duration, configured: Duration) -> Arc<Promise> {
        let timing = Timing::of_lease(configured);
        let wait = match () {
            () if mutated!(NoRestartWait) => Duration::ZERO,
            () if mutated!(RestartForgetsLength) => timing.promise,
            // Release 0d54981 promised by its setting, whatever the file says.
            () => Timing::of_lease(stored.max(configured)).promise,
        };
        let until = TypeConfig::now() + wait;
        let made = Made {
            to: None,
            until,
            timing,
            place: None,
        };
        let promise = Arc::new(Promise {
            order: Order::default(),
            state: Mutex::new(State {
                made,
                longest: stored,
                is_writing: false,
            }),
            started_until: until,
            dir,
        });
        if configured > stored {
            promise.store(&mut promise.state.lock(), configured);
        }
        promise
    }

    pub(crate) fn latest(&self) -> Made {
        self.state.lock().made
    }

    /// Ends the promise now. Only a fault that a test has put in does that.
    pub(crate) fn break_off(&self) -> Made {
        self.state.lock().made.until = TypeConfig::now();
        self.latest()
    }

    /// Says whether this node still waits for a promise that it may have made before its start.
    pub(crate) fn is_starting(&self) -> bool {
        TypeConfig::now() < self.started_until
    }

    /// Promises as much of a lease as the file allows, and returns that. The caller holds `order`.
    pub(crate) fn make(
        self: &Arc<Self>,
        to: &Vote,
        asked: Duration,
        place: Option<u32>,
    ) -> Duration {
        let (now, mut state) = (TypeConfig::now(), self.state.lock());
        let asked = Timing::of_lease(asked);
        let timing = match mutated!(PromisesBeforeStoring) {
            true => asked,
            false => Timing::of_lease(asked.lease.min(state.longest)),
        };
        let (to, old) = ((to.leader_id.term, to.leader_id.voted_for), state.made);
        let until = old.until.max(now + timing.promise);
        state.made = match old.to {
            Some((term, _)) if term > to.0 => Made { until, ..old },
            _ => Made {
                to: Some(to),
                until,
                timing,
                place: place.or(old.place.filter(|_| old.to == Some(to))),
            },
        };
        let may_shorten = state.is_far_longer_than(asked.lease)
            && (until <= now + asked.promise || mutated!(ShortensAtOnce));
        if asked.lease > state.longest || may_shorten {
            self.store(&mut state, asked.lease);
        }
        timing.lease
    }

    /// Lets a leader's file allow a lease before any node asks for it. It promises nothing.
    ///
    /// A leader makes no promises, so its file also follows `asked` down here.
    pub(crate) fn prepare(self: &Arc<Self>, lease: Duration, asked: Duration) {
        let mut state = self.state.lock();
        if lease > state.longest {
            self.store(&mut state, lease);
        } else if state.is_far_longer_than(asked) && state.made.until <= TypeConfig::now() {
            self.store(&mut state, asked);
        }
    }

    /// Begins to write another lease to the file, unless a write is under way.
    fn store(self: &Arc<Self>, state: &mut State, lease: Duration) {
        if std::mem::replace(&mut state.is_writing, true) {
            return;
        }
        state.longest = state.longest.min(lease);
        let this = self.clone();
        TypeConfig::spawn(async move {
            // This fails only when the node stops.
            if this.dir.save_promise(lease).await.is_ok() {
                let mut state = this.state.lock();
                (state.longest, state.is_writing) = (lease, false);
            }
        });
    }
}
