//! The feed of one database: turns its ranges into events, and prepares its tracker in between.

use std::sync::Arc;
use std::time::{Duration, Instant};

use litefs_ltx::Txid;
use litefs_rows::{Changes, Tracker};

use super::cache::{Before, Cache};
use super::shown::announced_txid;
use litefs_api::changes::{Backlog, Between, Event};
use litefs_db::{Db, TapReader, TapRoom, TappedRange};

/// How many pages are mapped, and how many ranges are taken, before other feeds get their turn.
const SLICE_PAGE_COUNT: usize = 256;
const SLICE_RANGE_COUNT: usize = 64;
/// The least and the longest pause between two looks at a commit that is not announced yet.
const POLL: (Duration, Duration) = (Duration::from_micros(200), Duration::from_millis(100));
/// The pause after a page could not be read.
const RETRY: Duration = Duration::from_millis(100);
/// Listeners are woken at most once in this time for each of them. Many listeners so get several
/// events in one write, and leave the processor to replication.
const PAUSE_PER_LISTENER: Duration = Duration::from_micros(200);

pub(super) struct Feed {
    tap: TapReader,
    backlog: Arc<Backlog>,
    cache: Cache,
    /// The tracker, and the TXID of its state. `None` before the first range.
    tracker: Option<(Tracker, Txid)>,
    preparation: Preparation,
    /// Since when the next range has waited to be announced.
    held_since: Option<Instant>,
    has_news: bool,
    woken_at: Instant,
    used_at: Instant,
}

#[derive(Clone, Copy)]
enum Preparation {
    /// The tracker has work to do, from this moment on.
    Due(Instant),
    Done,
}

impl Feed {
    /// Starts a feed, which the calling thread must run.
    pub(super) fn start(db: Arc<Db>, room: Arc<TapRoom>, backlog: Arc<Backlog>) -> Feed {
        Feed {
            tap: TapReader::open(db, room, std::thread::current()),
            backlog,
            cache: Cache::default(),
            tracker: None,
            preparation: Preparation::Done,
            held_since: None,
            has_news: false,
            woken_at: Instant::now(),
            used_at: Instant::now(),
        }
    }

    pub(super) fn db(&self) -> &Arc<Db> {
        self.tap.db()
    }

    /// Returns for how long the feed has had no listener.
    pub(super) fn unused_for(&mut self, now: Instant) -> Duration {
        if self.backlog.listener_count() > 0 {
            self.used_at = now;
        }
        now - self.used_at
    }

    /// Does a slice of work, with `room_len` bytes each for the cache and the backlog. Returns when
    /// there is more to do, unless a new position comes first.
    pub(super) fn work(&mut self, room_len: usize) -> Option<Duration> {
        self.cache.set_len(room_len);
        self.backlog.trim(room_len);
        let ranges = self.take_ranges(room_len);
        let waking = self.wake_listeners();
        let preparation = self.prepare();
        [ranges, waking, preparation].into_iter().flatten().min()
    }

    fn take_ranges(&mut self, room_len: usize) -> Option<Duration> {
        if !self.tap.has_ranges() {
            return None;
        }
        let txid = announced_txid(self.db());
        for _ in 0..SLICE_RANGE_COUNT {
            let Some(range) = self.tap.take_up_to(txid) else {
                let held = self
                    .tap
                    .has_ranges()
                    .then(|| *self.held_since.get_or_insert_with(Instant::now));
                return held.map(|since| (since.elapsed() / 64).clamp(POLL.0, POLL.1));
            };
            let event = self.event_of(range, room_len);
            self.backlog.push(event, room_len);
            (self.held_since, self.has_news) = (None, true);
        }
        Some(Duration::ZERO)
    }

    fn event_of(&mut self, range: TappedRange, room_len: usize) -> Event {
        let event = |changes, between| Event::new(range.pos, range.timestamp_ms, changes, between);
        self.preparation = Preparation::Due(Instant::now());
        let (Some(writes), Some((tracker, txid))) = (&range.writes, &mut self.tracker) else {
            self.tracker = None; // frees its memory first
            self.tracker = Some((Tracker::new(range.page_count), range.pos.txid));
            self.cache = Cache::default();
            self.cache.set_len(room_len);
            return event(Changes::Everything, Between::Nothing);
        };
        let mut before = Before {
            cache: &mut self.cache,
            old: &writes.old,
            after: &mut self.tap.pages(),
        };
        // This reads a new schema, and maps new tables. If it fails, the tracker names more than
        // has changed.
        let _ = tracker.prepare(&mut before, SLICE_PAGE_COUNT / 16);
        let changes = tracker.follow(&mut before, &writes.commits);
        self.cache.forget(writes.old.keys());
        writes
            .commits
            .iter()
            .for_each(|commit| self.cache.apply(commit));
        let tx_count = range.pos.txid.0 - std::mem::replace(txid, range.pos.txid).0;
        let has_unlogged =
            (writes.counted_commits()).is_none_or(|count| u64::from(count) > tx_count);
        if writes.lacks_states {
            event(Changes::Everything, Between::Nothing)
        } else if has_unlogged {
            event(changes, Between::Anything)
        } else if tx_count > writes.commits.len() as u64 {
            event(changes, Between::SameTables)
        } else {
            event(changes, Between::Nothing)
        }
    }

    fn prepare(&mut self) -> Option<Duration> {
        let (Preparation::Due(at), Some((tracker, _))) = (self.preparation, &mut self.tracker)
        else {
            return None;
        };
        let now = Instant::now();
        if now < at {
            return Some(at - now);
        }
        let (preparation, wait) = match tracker.prepare(&mut self.tap.pages(), SLICE_PAGE_COUNT) {
            Ok(false) => (Preparation::Due(now), Some(Duration::ZERO)),
            // A program may be overwriting the page. Its commit will bring the next range.
            Err(litefs_rows::Error::Missing(_)) => (Preparation::Due(now + RETRY), Some(RETRY)),
            Ok(true) => (Preparation::Done, None),
            Err(error) => {
                tracing::debug!(db = %self.db().name(), %error, "the feed cannot name rows");
                (Preparation::Done, None)
            }
        };
        self.preparation = preparation;
        wait
    }

    fn wake_listeners(&mut self) -> Option<Duration> {
        self.has_news.then_some(())?;
        let others = u32::try_from(self.backlog.listener_count().saturating_sub(1));
        let pause = PAUSE_PER_LISTENER.saturating_mul(others.unwrap_or(u32::MAX));
        let wait = pause.checked_sub(self.woken_at.elapsed());
        if wait.is_none() {
            (self.has_news, self.woken_at) = (false, Instant::now());
            self.backlog.wake_listeners();
        }
        wait
    }
}
