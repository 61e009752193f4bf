//! The place of one listener among the events of a feed.
//!
//! INV-FEED-5: a listener gets every event after its position. If the backlog does not have that
//! position, or the listener is too far behind, it gets "everything" instead.

use std::time::Duration;

use axum::body::Bytes;
use litefs_ltx::Pos;
use tokio::time::{Instant, timeout_at};

use super::Subscription;
use super::backlog::Events;
use super::event::{Between, Text};

/// How long a listener from a node that was further ahead waits for this node to reach it.
pub(super) const CATCH_UP: Duration = Duration::from_secs(2);
/// The longest silence. Proxies close idle connections.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(15);
/// How far the primary's clock may be ahead of this node's, in milliseconds.
const SKEW_MS: i64 = 2000;
/// Events are gathered into one write up to about this many bytes.
const BATCH_LEN: usize = 16 << 10;
/// The listeners of a feed may be behind by equal shares of this many bytes. More would take the
/// processor from replication, and each stalled listener would keep a large event in memory.
const MAX_BEHIND_LEN: usize = 8 << 20;
/// A listener that has fallen behind rests so long for each other listener. Under heavy writes they
/// would all be told "everything" again before they have read it.
const REST_PER_LISTENER: Duration = Duration::from_millis(1);

pub struct Listener {
    subscription: Subscription,
    tables: Vec<String>,
    place: FeedCursor,
    heartbeat_at: Instant,
    has_fallen_behind: bool,
    /// A listener that resumes may have read any commit up to this time, on a node that was ahead.
    /// `None` once its events have passed that time.
    read_until_ms: Option<i64>,
}

#[derive(Clone, Copy)]
enum FeedCursor {
    /// The listener has this position, or none, and waits for it until the deadline.
    Sought(Option<Pos>, Instant),
    /// The index counts all events of the feed.
    Found { next_index: usize, pos: Pos },
}

impl Listener {
    pub fn new(
        subscription: Subscription,
        tables: Vec<String>,
        since: Option<Pos>,
        now_ms: i64,
    ) -> Listener {
        Listener {
            subscription,
            tables,
            place: FeedCursor::Sought(since, Instant::now() + CATCH_UP),
            heartbeat_at: Instant::now() + HEARTBEAT,
            has_fallen_behind: false,
            read_until_ms: since.map(|_| now_ms + SKEW_MS),
        }
    }

    /// Waits for the next text of the stream. Returns `None` once the feed has ended.
    pub async fn next(&mut self) -> Option<Vec<Bytes>> {
        if std::mem::take(&mut self.has_fallen_behind) {
            let others = u32::try_from(self.subscription.backlog.listener_count() - 1);
            #[expect(clippy::disallowed_methods, reason = "limits the rate")]
            tokio::time::sleep(REST_PER_LISTENER * others.unwrap_or(u32::MAX)).await;
        }
        loop {
            if *self.subscription.news.borrow_and_update() {
                return None;
            }
            let (mut out, now) = (Text::default(), Instant::now());
            let backlog = self.subscription.backlog.clone();
            self.read(&backlog.events.read(), now, &mut out);
            if out.len == 0 && now >= self.heartbeat_at {
                self.write_heartbeat(&mut out);
            }
            if out.len > 0 {
                self.heartbeat_at = now + HEARTBEAT;
                return Some(out.into_chunks());
            }
            let deadline = match self.place {
                FeedCursor::Sought(_, deadline) if deadline > now => deadline,
                _ => self.heartbeat_at,
            };
            let _ = timeout_at(deadline, self.subscription.news.changed()).await;
        }
    }

    /// Writes a comment. An id without data moves the listener's position and is no event.
    fn write_heartbeat(&self, out: &mut Text) {
        match self.place {
            FeedCursor::Found { pos, .. } => out.add(format!(":\nid: {pos}\n\n")),
            FeedCursor::Sought(..) => out.add(":\n\n"),
        }
    }

    /// Returns whether the listener's next events are kept, and fit into its share.
    fn keeps_up(&self, events: &Events) -> bool {
        let FeedCursor::Found { next_index, .. } = self.place else {
            return false;
        };
        let Some(first) = next_index.checked_sub(events.dropped_count) else {
            return false;
        };
        let share_len = MAX_BEHIND_LEN / self.subscription.backlog.listener_count();
        let mut lens = (events.kept.range(first..)).map(|event| event.text_len(&self.tables));
        events.len <= share_len || lens.try_fold(share_len, usize::checked_sub).is_some()
    }

    fn read(&mut self, events: &Events, now: Instant, out: &mut Text) {
        let Some(newest) = events.kept.back() else {
            return;
        };
        let end_index = events.dropped_count + events.kept.len();
        let found = |next_index, pos| FeedCursor::Found { next_index, pos };
        if let FeedCursor::Sought(Some(since), deadline) = self.place {
            // A node that gives up commits returns to an earlier position, and says "everything"
            // there. The listener may have read those commits, so it never skips such an event.
            match events.kept.iter().position(|event| event.pos == since) {
                Some(at) => {
                    let is_skipped = !events.kept[at].is_everything();
                    self.place = found(events.dropped_count + at + usize::from(is_skipped), since);
                    self.write_heartbeat(out);
                }
                None if since.txid > newest.pos.txid && now < deadline => return,
                None => {}
            }
        }
        let keeps_up = self.keeps_up(events);
        match &mut self.place {
            FeedCursor::Found { next_index, pos } if keeps_up => {
                for event in events.kept.range(*next_index - events.dropped_count..) {
                    match self
                        .read_until_ms
                        .map_or(Between::Nothing, |_| event.between)
                    {
                        Between::Nothing => event.write(&self.tables, true, out),
                        Between::SameTables => event.write(&self.tables, false, out),
                        Between::Anything => event.as_everything().write(&[], false, out),
                    }
                    self.read_until_ms.take_if(|ms| event.timestamp_ms > *ms);
                    (*next_index, *pos) = (*next_index + 1, event.pos);
                    if out.len >= BATCH_LEN {
                        break;
                    }
                }
            }
            place => {
                self.has_fallen_behind = matches!(place, FeedCursor::Found { .. });
                newest.as_everything().write(&[], false, out);
                (*place, self.read_until_ms) = (found(end_index, newest.pos), None);
            }
        }
    }
}
