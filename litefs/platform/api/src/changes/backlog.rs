//! The recent events of one database. Its listeners share them, so a slow listener takes no memory.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::RwLock;
use tokio::sync::watch;

use super::Event;

/// The events that follow each other without a hole, up to the newest.
#[derive(Debug, Default)]
pub struct Backlog {
    /// A leaf lock.
    pub(super) events: RwLock<Events>,
    /// Wakes the listeners. The value says whether the feed has ended.
    news: watch::Sender<bool>,
}

#[derive(Debug, Default)]
pub(super) struct Events {
    pub(super) kept: VecDeque<Event>,
    /// How many earlier events are gone.
    pub(super) dropped_count: usize,
    pub(super) len: usize,
}

impl Events {
    fn trim(&mut self, room_len: usize) {
        while self.len > room_len
            && let Some(oldest) = self.kept.pop_front()
        {
            self.len -= oldest.len();
            if self.kept.is_empty() {
                let newest = oldest.as_everything();
                self.len = newest.len();
                return self.kept.push_back(newest);
            }
            self.dropped_count += 1;
        }
    }
}

/// A listener's hold on a [`Backlog`].
#[derive(Debug)]
pub struct Subscription {
    pub(super) backlog: Arc<Backlog>,
    pub(super) news: watch::Receiver<bool>,
}

impl Backlog {
    /// Adds a listener.
    #[must_use]
    pub fn subscribe(self: &Arc<Self>) -> Subscription {
        Subscription {
            backlog: self.clone(),
            news: self.news.subscribe(),
        }
    }

    /// Returns the number of listeners.
    #[must_use]
    pub fn listener_count(&self) -> usize {
        self.news.receiver_count()
    }

    /// Adds an event, and drops the oldest ones beyond `room_len` bytes. The newest always stays.
    pub fn push(&self, event: Event, room_len: usize) {
        let mut events = self.events.write();
        let event = if event.len() > room_len {
            event.as_everything()
        } else {
            event
        };
        events.len += event.len();
        events.kept.push_back(event);
        events.trim(room_len);
    }

    /// Drops the oldest events beyond `room_len` bytes. A feed's room shrinks when others start.
    pub fn trim(&self, room_len: usize) {
        if self.events.read().len > room_len {
            let mut events = self.events.write();
            events.trim(room_len);
            events.kept.shrink_to_fit();
        }
    }

    /// Makes the listeners send the new events.
    pub fn wake_listeners(&self) {
        self.news.send_modify(|_| {});
    }

    /// Ends the streams of all listeners.
    pub fn close(&self) {
        self.news.send_replace(true);
    }
}
