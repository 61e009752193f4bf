//! The feeds of changed rows. One thread runs the feeds of all databases that have listeners.
//!
//! ```text
//! capture, apply ─▶ db::tap ─▶ database ─(rows::Tracker)─▶ api::changes::Backlog ─▶ listeners
//! ```
//!
//! A feed starts with its first listener, and ends a while after its last. The thread ends with the
//! last feed.

mod cache;
mod database;
mod shown;

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use self::database::Feed;
use litefs_api::changes::{Backlog, Subscription};
use litefs_base::DbName;
use litefs_rpc::NodeError;

use litefs_db::TapRoom;
use litefs_store::Store;

/// How long a feed outlives its last listener, so that a listener that reconnects can resume.
const LINGER: Duration = Duration::from_secs(30);
/// How often the thread looks for feeds that have ended.
const TICK: Duration = Duration::from_secs(1);

/// The feeds of a node.
pub(super) struct Feeds {
    store: Arc<Store>,
    /// The memory of all feeds, in bytes.
    room_len: usize,
    /// A leaf lock.
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    backlogs: HashMap<DbName, Arc<Backlog>>,
    /// The feeds that the thread has yet to start.
    new: Vec<(DbName, Arc<Backlog>)>,
    thread: Option<Thread>,
    is_closed: bool,
}

impl State {
    fn end_streams(&mut self) {
        self.new.clear();
        (self.backlogs.drain()).for_each(|(_, backlog)| backlog.close());
    }
}

impl Feeds {
    pub(super) fn new(store: Arc<Store>, room_len: usize) -> Arc<Feeds> {
        Arc::new(Feeds {
            store,
            room_len,
            state: Arc::default(),
        })
    }

    /// Ends all feeds and the streams of their listeners.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        state.end_streams();
        state.thread.iter().for_each(Thread::unpark);
    }

    /// Returns whether the mode of a database's file denies other users reading.
    pub(crate) fn is_private(&self, name: &DbName) -> bool {
        let db = self.store.get(name.as_str());
        db.is_some_and(|db| super::backups::private(&db).is_some())
    }

    /// Adds a listener to the feed of a database, and starts the feed if need be. Does not block.
    ///
    /// # Errors
    /// The database does not exist, or the node is stopping.
    pub(crate) fn subscribe(&self, name: &DbName) -> Result<Subscription, NodeError> {
        if self.store.get(name.as_str()).is_none() {
            return Err(NodeError::NotFound(name.clone()));
        }
        let refusal = |what: String| NodeError::Conflict {
            what,
            remedy: "connect again in a moment".to_owned(),
        };
        let mut state = self.state.lock();
        if state.is_closed {
            return Err(refusal("this node is stopping".to_owned()));
        }
        if let Some(backlog) = state.backlogs.get(name) {
            return Ok(backlog.subscribe());
        }
        if state.thread.is_none() {
            let (store, room_len, shared) = (self.store.clone(), self.room_len, self.state.clone());
            let spawned = (thread::Builder::new().name("feed".to_owned()))
                .spawn(move || run_guarded(&store, room_len, &shared))
                .map_err(|error| {
                    refusal(format!("cannot start the thread of the feed: {error}"))
                })?;
            state.thread = Some(spawned.thread().clone());
        }
        let backlog = Arc::new(Backlog::default());
        state.backlogs.insert(name.clone(), backlog.clone());
        state.new.push((name.clone(), backlog.clone()));
        state.thread.iter().for_each(Thread::unpark);
        Ok(backlog.subscribe())
    }
}

/// Ends all streams after a panic. Otherwise their listeners would miss changes silently.
fn run_guarded(store: &Store, room_len: usize, state: &Mutex<State>) {
    if catch_unwind(AssertUnwindSafe(|| run(store, room_len, state))).is_err() {
        let mut state = state.lock();
        state.end_streams();
        state.thread = None;
    }
}

fn run(store: &Store, room_len: usize, state: &Mutex<State>) {
    // A third each for the queues, the backlogs, and the caches of pages.
    let share_len = room_len / 3;
    let (room, mut feeds) = (TapRoom::new(share_len), Vec::new());
    while update(&mut feeds, store, &room, state) {
        let own_len = share_len / feeds.len().max(1);
        let waits = feeds.iter_mut().filter_map(|feed| feed.work(own_len));
        thread::park_timeout(waits.fold(TICK, Duration::min));
    }
}

/// Starts and ends feeds. Returns `false` if none is left.
fn update(feeds: &mut Vec<Feed>, store: &Store, room: &Arc<TapRoom>, state: &Mutex<State>) -> bool {
    let db_of = |name: &DbName| store.get(name.as_str());
    let mut ended = Vec::new();
    let new = std::mem::take(&mut state.lock().new);
    for (name, backlog) in new {
        match db_of(&name) {
            Some(db) => feeds.push(Feed::start(db, room.clone(), backlog)),
            None => ended.push(name),
        }
    }
    let is_gone =
        |feed: &mut Feed| db_of(feed.db().name()).is_none_or(|db| !Arc::ptr_eq(&db, feed.db()));
    ended.extend(
        feeds
            .extract_if(.., is_gone)
            .map(|feed| feed.db().name().clone()),
    );

    // Listeners subscribe under this lock, so none joins a feed that is found unused here.
    let (mut state, now) = (state.lock(), Instant::now());
    let is_unused = |feed: &mut Feed| state.is_closed || feed.unused_for(now) > LINGER;
    let unused: Vec<Feed> = feeds.extract_if(.., is_unused).collect();
    for name in ended
        .iter()
        .chain(unused.iter().map(|feed| feed.db().name()))
    {
        state
            .backlogs
            .remove(name)
            .inspect(|backlog| backlog.close());
    }
    if feeds.is_empty() && state.new.is_empty() {
        state.thread = None;
    }
    state.thread.is_some()
}
