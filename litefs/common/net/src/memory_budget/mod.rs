//! Counts the memory that clients make a node hold, and keeps it within a limit.
//!
//! A connection or a request has a [`Claim`], and takes a [`Part`] before it holds memory. Each
//! [`Use`] ends at another level, so a full node first gets slower, then takes no more streams, and
//! can still refuse a request when it takes none.
//!
//! Work that finds no room cuts off clients that have kept the node waiting for [`STALL`]. Those go
//! first whose bytes times their wait is greatest. No client is cut off while there is room.

mod kernel_buffer;
mod progress;
mod reads;
mod send_queue;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

pub use progress::{Progress, Reporting};
pub use reads::{Limited, LimitedConnector, NARROW_LEN, ReadLimit};
pub use send_queue::SendQueue;

/// A client that has neither sent nor taken its next bytes for so long has stalled.
pub const STALL: Duration = Duration::from_secs(2);
/// The same for a client behind another node. A mux connection reports progress in steps of half a
/// window, which take eight seconds at 0.5 Mbit/s.
const FORWARDED_STALL: Duration = Duration::from_secs(12);
/// A stream waits for room only while other streams get some at this pace.
const STANDSTILL: Duration = Duration::from_millis(500);
/// How long a request waits for room. Clients that came with it have stalled twice by then.
pub const PATIENCE: Duration = Duration::from_secs(5);
/// The least time between two searches for stalled clients.
const SEARCH: Duration = Duration::from_millis(50);
/// The least time between two lines in the log.
const QUIET: Duration = Duration::from_secs(60);
const USE_COUNT: usize = 6;

/// The purpose of a part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Use {
    /// A connection, with the head of its request.
    Connection,
    /// A request and its response.
    Request,
    /// The same with a safe method. Long polls must leave room for writes.
    Read,
    /// A stream that does not end by itself.
    Lasting,
    /// Output that is read while earlier output waits for a majority.
    ReadAhead,
    /// Larger buffers, which only make a transfer faster.
    Speed,
}

/// The memory of all clients of a node.
#[derive(Debug)]
pub struct MemoryBudget {
    len: usize,
    /// Bounds the uses that no client needs, however large `len` is.
    spare_len: usize,
    /// A leaf lock.
    state: Mutex<State>,
    /// The work that waits for room, in the order of its arrival.
    queues: [tokio::sync::Mutex<()>; USE_COUNT],
    waiter_counts: [AtomicUsize; USE_COUNT],
    freed: Notify,
}

#[derive(Debug, Default)]
struct State {
    used: [usize; USE_COUNT],
    /// The claims whose clients have ever kept the node waiting, by address.
    claims: BTreeMap<usize, Weak<Claim>>,
    /// How many parts for [`Use::Lasting`] were ever taken.
    lasting_count: u64,
    searched_at: Option<Instant>,
    warned_at: Option<Instant>,
}

impl Default for MemoryBudget {
    /// Has no limit.
    fn default() -> MemoryBudget {
        MemoryBudget::new(usize::MAX / 2, usize::MAX / 2)
    }
}

impl MemoryBudget {
    /// Allows `len` bytes. Reading ahead and larger buffers may take `spare_len` of them.
    #[must_use]
    pub fn new(len: usize, spare_len: usize) -> MemoryBudget {
        MemoryBudget {
            len,
            spare_len,
            state: Mutex::default(),
            queues: Default::default(),
            waiter_counts: Default::default(),
            freed: Notify::new(),
        }
    }

    /// Returns the most bytes of all parts.
    #[must_use]
    pub fn max_len(&self) -> usize {
        self.len
    }

    /// Returns the bytes of all parts.
    #[must_use]
    pub fn used_len(&self) -> usize {
        self.state.lock().used.iter().sum()
    }

    /// Makes the claim of a connection or a request. It has no part yet.
    #[must_use]
    pub fn claim(self: &Arc<Self>) -> Arc<Claim> {
        self.claim_for(false)
    }

    /// Makes the claim of a request, which another node may have forwarded.
    #[must_use]
    pub fn claim_for(self: &Arc<Self>, is_forwarded: bool) -> Arc<Claim> {
        Arc::new_cyclic(|this| Claim {
            is_forwarded,
            this: this.clone(),
            is_listed: AtomicBool::new(false),
            budget: self.clone(),
            lens: Default::default(),
            waits_since: Mutex::default(),
            is_cut: AtomicBool::new(false),
            waker: AtomicWaker::new(),
            on_cut: Mutex::default(),
        })
    }

    /// Returns the most bytes of one use, and the most of all uses at which it still gets a part.
    fn limits(&self, usage: Use) -> (usize, usize) {
        let eighth = self.len / 8;
        match usage {
            Use::Connection => (6 * eighth, self.len),
            Use::Request => (self.len, 7 * eighth),
            Use::Read => (self.len, 6 * eighth + eighth / 2),
            Use::Lasting => (self.len, 6 * eighth),
            Use::ReadAhead => (self.spare_len, 6 * eighth),
            Use::Speed => (self.spare_len / 2, 4 * eighth),
        }
    }

    /// Cuts off stalled clients, so that a part of `len` bytes fits, and some more.
    fn make_room(&self, usage: Use, len: usize) {
        let (now, mut state) = (Instant::now(), self.state.lock());
        if state.searched_at.is_some_and(|at| now - at < SEARCH) {
            return;
        }
        let ((own_limit, limit), own) = (self.limits(usage), state.used[usage as usize]);
        let (lacking, is_own) = match (own + len).saturating_sub(own_limit) {
            0 => {
                let all: usize = state.used.iter().sum();
                ((all + len).saturating_sub(limit), false)
            }
            lacking => (lacking, true),
        };
        if lacking == 0 {
            return;
        }
        state.searched_at = Some(now);
        let claims: Vec<Arc<Claim>> = state.claims.values().filter_map(Weak::upgrade).collect();
        drop(state);
        let stalled = claims.iter().filter_map(|claim| {
            let waited = now.saturating_duration_since((*claim.waits_since.lock())?);
            let len = match is_own {
                true => claim.len_of(usage),
                false => (claim.lens.iter().map(|len| len.load(Ordering::Relaxed))).sum(),
            };
            let stall = if claim.is_forwarded {
                FORWARDED_STALL
            } else {
                STALL
            };
            (waited >= stall && len > 0 && !claim.is_cut()).then_some((len, waited, claim))
        });
        let mut stalled: Vec<_> = stalled.collect();
        stalled.sort_unstable_by_key(|(len, waited, _)| *len as u128 * waited.as_millis());
        let mut wanted = lacking + self.spare_len / 32;
        while wanted > 0
            && let Some((len, _, claim)) = stalled.pop()
        {
            claim.cut();
            wanted = wanted.saturating_sub(len);
        }
        self.warn(now);
    }

    fn warn(&self, now: Instant) {
        let mut state = self.state.lock();
        if state.warned_at.is_none_or(|at| now - at >= QUIET) {
            state.warned_at = Some(now);
            drop(state);
            tracing::warn!(
                mib = self.len >> 20,
                "clients have used up their memory: new requests wait, and stalled clients are \
                 disconnected; raise `memory` if this lasts"
            );
        }
    }
}

/// The parts of one connection or request, and the means to cut its client off.
pub struct Claim {
    this: Weak<Claim>,
    /// It is in [`State::claims`].
    is_listed: AtomicBool,
    is_forwarded: bool,
    budget: Arc<MemoryBudget>,
    lens: [AtomicUsize; USE_COUNT],
    /// A leaf lock.
    waits_since: Mutex<Option<Instant>>,
    is_cut: AtomicBool,
    waker: AtomicWaker,
    /// A leaf lock.
    on_cut: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl std::fmt::Debug for Claim {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Claim").field(&self.lens).finish()
    }
}

/// Counts work as waiting, until it is dropped.
struct Waiter<'a>(&'a AtomicUsize);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Claim {
    /// Returns the bytes of its parts for one use.
    #[must_use]
    pub fn len_of(&self, usage: Use) -> usize {
        self.lens[usage as usize].load(Ordering::Relaxed)
    }

    fn part(self: &Arc<Self>, state: &mut State, usage: Use, len: usize) -> Part {
        state.used[usage as usize] += len;
        state.lasting_count += u64::from(usage == Use::Lasting);
        self.lens[usage as usize].fetch_add(len, Ordering::Relaxed);
        let claim = self.clone();
        Part { claim, usage, len }
    }

    /// Counts memory that is held already, even beyond the limit.
    #[must_use]
    pub fn add(self: &Arc<Self>, usage: Use, len: usize) -> Part {
        self.part(&mut self.budget.state.lock(), usage, len)
    }

    /// Takes a part if there is room. Of the spare uses, one claim leaves an eighth to the others.
    #[must_use]
    pub fn try_take(self: &Arc<Self>, usage: Use, len: usize) -> Option<Part> {
        let mut state = self.budget.state.lock();
        self.fits(&state, usage, len)
            .then(|| self.part(&mut state, usage, len))
    }

    /// Returns whether there is room for a part.
    #[must_use]
    pub fn has_room(&self, usage: Use, len: usize) -> bool {
        self.fits(&self.budget.state.lock(), usage, len)
    }

    /// Takes a part for a request that turns out to last, unless streams have used up their share.
    /// Other uses do not count, because the request has its memory already.
    #[must_use]
    pub fn try_last(self: &Arc<Self>, len: usize) -> Option<Part> {
        let (usage, mut state) = (Use::Lasting, self.budget.state.lock());
        let fits = state.used[usage as usize] + len <= self.budget.limits(usage).1;
        fits.then(|| self.part(&mut state, usage, len))
    }

    /// Waits for room for [`PATIENCE`] at most. Idle streams never make room, so a further one is
    /// refused sooner.
    pub async fn take_in_time(self: &Arc<Self>, usage: Use, len: usize) -> Option<Part> {
        if let Some(part) = self.take_now(usage, len) {
            return Some(part);
        }
        Box::pin(async {
            let standstill = async {
                let (count, mut seen) = (|| self.budget.state.lock().lasting_count, None);
                while seen.replace(count()) != seen {
                    #[expect(clippy::disallowed_methods, reason = "a time of observation")]
                    tokio::time::sleep(STANDSTILL).await;
                }
            };
            tokio::select! {
                biased;
                taken = tokio::time::timeout(PATIENCE, self.take(usage, len)) => taken.ok(),
                () = standstill, if usage == Use::Lasting => None,
            }
        })
        .await
    }

    fn fits(&self, state: &State, usage: Use, len: usize) -> bool {
        let (own_limit, limit) = self.budget.limits(usage);
        let free = (own_limit.saturating_sub(state.used[usage as usize]))
            .min(limit.saturating_sub(state.used.iter().sum()));
        let left_to_others = match usage {
            Use::ReadAhead | Use::Speed => (self.len_of(usage) + len) / 7,
            Use::Connection | Use::Request | Use::Read | Use::Lasting => 0,
        };
        len + left_to_others <= free
    }

    /// Cuts off stalled clients if there is no room for such a part. Their memory is free soon.
    pub fn make_room(&self, usage: Use, len: usize) {
        self.budget.make_room(usage, len);
    }

    /// Takes a part if there is room, and no other work waits for it.
    #[must_use]
    pub fn take_now(self: &Arc<Self>, usage: Use, len: usize) -> Option<Part> {
        let waiter_count = self.budget.waiter_counts[usage as usize].load(Ordering::SeqCst);
        (waiter_count == 0).then(|| self.try_take(usage, len))?
    }

    /// Waits for room, behind the work that waits already. Safe to cancel.
    pub async fn take(self: &Arc<Self>, usage: Use, len: usize) -> Part {
        let all = &*self.budget;
        let count = &all.waiter_counts[usage as usize];
        if let Some(part) = self.take_now(usage, len) {
            return part;
        }
        // The callers' futures stay small.
        Box::pin(async {
            count.fetch_add(1, Ordering::SeqCst);
            let _waiter = Waiter(count);
            let _turn = all.queues[usage as usize].lock().await;
            loop {
                let freed = all.freed.notified();
                if let Some(part) = self.try_take(usage, len) {
                    return part;
                }
                all.make_room(usage, len);
                let _ = tokio::time::timeout(SEARCH, freed).await;
            }
        })
        .await
    }

    /// Says since when the node has waited for the client, if it does.
    pub fn set_waiting(&self, since: Option<Instant>) {
        *self.waits_since.lock() = since;
        if since.is_some() && !self.is_listed.swap(true, Ordering::Relaxed) {
            let key = self.this.as_ptr().addr();
            (self.budget.state.lock().claims).insert(key, self.this.clone());
        }
    }

    /// Returns whether the client is to be disconnected.
    #[must_use]
    pub fn is_cut(&self) -> bool {
        self.is_cut.load(Ordering::SeqCst)
    }

    /// Is ready once the client is to be disconnected. Only the last caller is woken.
    pub fn poll_cut(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.waker.register(cx.waker());
        match self.is_cut() {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    }

    /// Waits for [`poll_cut`](Self::poll_cut).
    pub async fn until_cut(&self) {
        poll_fn(|cx| self.poll_cut(cx)).await;
    }

    /// Has a cut call `free`, for memory whose owner is not polled while its client stalls.
    pub fn on_cut(&self, free: impl FnOnce() + Send + 'static) {
        *self.on_cut.lock() = Some(Box::new(free));
        if self.is_cut() {
            self.cut();
        }
    }

    /// Has the client disconnected.
    pub fn cut(&self) {
        self.is_cut.store(true, Ordering::SeqCst);
        self.waker.wake();
        let free = self.on_cut.lock().take();
        free.into_iter().for_each(|free| free());
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if *self.is_listed.get_mut() {
            let key = self.this.as_ptr().addr();
            self.budget.state.lock().claims.remove(&key);
        }
    }
}

/// Bytes that count against the memory budget, until this is dropped.
#[derive(Debug)]
pub struct Part {
    claim: Arc<Claim>,
    usage: Use,
    len: usize,
}

impl Part {
    /// Moves up to `len` of its bytes into a part of their own.
    #[must_use]
    pub fn split(&mut self, len: usize) -> Part {
        let (claim, usage, len) = (self.claim.clone(), self.usage, len.min(self.len));
        self.len -= len;
        Part { claim, usage, len }
    }

    /// Returns the claim that it belongs to.
    #[must_use]
    pub fn claim(&self) -> &Arc<Claim> {
        &self.claim
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        let (all, index) = (&self.claim.budget, self.usage as usize);
        self.claim.lens[index].fetch_sub(self.len, Ordering::Relaxed);
        all.state.lock().used[index] -= self.len;
        if (all.waiter_counts.iter()).any(|count| count.load(Ordering::SeqCst) > 0) {
            all.freed.notify_waiters();
        }
    }
}

/// Returns the memory that the line and the headers of a request take: they are read, and copied.
#[must_use]
pub fn head_len(target: &str, headers: &hyper::HeaderMap) -> usize {
    /// An entry of the map, and of hyper's record of the spelling.
    const ENTRY_LEN: usize = 100;
    let lens = (headers.iter()).map(|(name, value)| name.as_str().len() + value.len() + ENTRY_LEN);
    3 * (target.len() + lens.sum::<usize>())
}
