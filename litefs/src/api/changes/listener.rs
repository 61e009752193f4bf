//! The place of one listener among the events of a feed.
//!
//! INV-FEED-5: a listener gets every event after its position. If the backlog does not have that
//! position, or has dropped an event before it was sent, the listener gets "everything" instead.

use std::time::Duration;

use axum::body::Bytes;
use ltx::Pos;
use tokio::time::{Instant, timeout_at};

use super::Subscription;
use super::backlog::Events;
use super::event::Text;

/// How long a listener from a node that was further ahead waits for this node to reach it.
pub(super) const CATCH_UP: Duration = Duration::from_secs(2);
/// The longest silence. Proxies close idle connections.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(15);
/// Events are gathered into one write up to about this many bytes.
const BATCH_LEN: usize = 16 << 10;

pub(super) struct Listener {
    subscription: Subscription,
    tables: Vec<String>,
    place: Place,
    heartbeat_at: Instant,
}

#[derive(Clone, Copy)]
enum Place {
    /// The listener has this position, or none, and waits for it until the deadline.
    Sought(Option<Pos>, Instant),
    /// Indexes count all events of the feed. The listener missed those before `live_index`.
    Found {
        next_index: usize,
        live_index: usize,
        pos: Pos,
    },
}

impl Listener {
    pub(super) fn new(
        subscription: Subscription,
        tables: Vec<String>,
        since: Option<Pos>,
    ) -> Listener {
        Listener {
            subscription,
            tables,
            place: Place::Sought(since, Instant::now() + CATCH_UP),
            heartbeat_at: Instant::now() + HEARTBEAT,
        }
    }

    /// Waits for the next text of the stream. Returns `None` once the feed has ended.
    pub(super) async fn next(&mut self) -> Option<Vec<Bytes>> {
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
                Place::Sought(_, deadline) if deadline > now => deadline,
                _ => self.heartbeat_at,
            };
            let _ = timeout_at(deadline, self.subscription.news.changed()).await;
        }
    }

    /// Writes a comment. An id without data moves the listener's position and is no event.
    fn write_heartbeat(&self, out: &mut Text) {
        match self.place {
            Place::Found { pos, .. } => out.add(format!(":\nid: {pos}\n\n")),
            Place::Sought(..) => out.add(":\n\n"),
        }
    }

    fn read(&mut self, events: &Events, now: Instant, out: &mut Text) {
        let Some(newest) = events.kept.back() else {
            return;
        };
        let end_index = events.dropped_count + events.kept.len();
        let found = |next_index, pos| Place::Found {
            next_index,
            live_index: end_index,
            pos,
        };
        if let Place::Sought(Some(since), deadline) = self.place {
            match events.kept.iter().rposition(|event| event.pos == since) {
                Some(at) => {
                    self.place = found(events.dropped_count + at + 1, since);
                    self.write_heartbeat(out);
                }
                None if since.txid > newest.pos.txid && now < deadline => return,
                None => {}
            }
        }
        match &mut self.place {
            Place::Found {
                next_index,
                live_index,
                pos,
            } if *next_index >= events.dropped_count => {
                for event in events.kept.range(*next_index - events.dropped_count..) {
                    // On another node the listener may have read a state within a merged event.
                    let names_rows = !event.is_merged || *next_index >= *live_index;
                    event.write(&self.tables, names_rows, out);
                    (*next_index, *pos) = (*next_index + 1, event.pos);
                    if out.len >= BATCH_LEN {
                        break;
                    }
                }
            }
            place => {
                newest.as_everything().write(&[], false, out);
                *place = found(end_index, newest.pos);
            }
        }
    }
}
