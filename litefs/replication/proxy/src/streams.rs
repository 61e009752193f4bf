//! Lets a client read the commits that a program makes after the head of its response.
//!
//! The token leaves with the head, so it cannot have those commits. Two rules make up for that:
//! - INV-PROXY-11: a WebSocket, an event stream, and a streamed response that may write each name
//!   their stream, in the token's header and in a [`StreamCookie`]. The client's reads then go to
//!   the primary, which takes that name back once the stream has ended.
//! - INV-PROXY-12: each piece of a stream carries the primary's positions to the client's node. So
//!   that node serves a browser's reads itself, once it shows those positions. A piece of a
//!   WebSocket or an event stream waits for that too.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use hyper::header::HeaderValue;
use parking_lot::Mutex;

use super::moment::Moment;
use super::positions::Positions;
use super::recent::Recent;
use super::token::{Seen, Token};
use litefs_config as config;
use litefs_rpc::early::{Holder, Leaving, Mark};

/// Begins the name of a [`StreamCookie`]. Version 0.6.0 takes it for a token that names the stream.
pub(super) const COOKIE_PREFIX: &str = "__txid_at_";

/// The cookie of a stream. It has no `Max-Age`, because a WebSocket may last for days.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StreamCookie {
    pub(super) moment: Moment,
    /// The node that gets the positions of the stream's pieces, if any does.
    pub(super) node_id: Option<u64>,
}

impl StreamCookie {
    pub(super) fn parse(name: &str, text: &str) -> Option<StreamCookie> {
        let (node_id, _) = name.strip_prefix(COOKIE_PREFIX)?.split_once('_')?;
        let cookie = StreamCookie {
            moment: Token::parse(text, None).ok()?.rest?,
            node_id: u64::from_str_radix(node_id, 16).ok(),
        };
        (cookie.name() == name).then_some(cookie)
    }

    fn name(self) -> String {
        let node_id = (self.node_id).map_or_else(String::new, |id| format!("{id:x}"));
        format!("{COOKIE_PREFIX}{node_id}_{:x}", self.moment.nanos)
    }

    /// Returns the value of `Set-Cookie` that gives it to a browser.
    pub(super) fn setting(self) -> Option<HeaderValue> {
        let (name, moment) = (self.name(), self.moment);
        let cookie = format!("{name}=*:{moment}; Path=/; HttpOnly; SameSite=Lax");
        cookie.try_into().ok()
    }

    /// Returns the value of `Set-Cookie` that takes it away.
    pub(super) fn deletion(self) -> Option<HeaderValue> {
        let cookie = format!("{}=; Path=/; Max-Age=0", self.name());
        cookie.try_into().ok()
    }
}

/// The streams of a node.
pub(super) struct Streams {
    positions: Arc<Positions>,
    pub(super) recent: Recent,
    /// How long a piece waits for its positions.
    limit: Duration,
    /// The streams that each moment stands for. A leaf lock.
    open: Mutex<HashMap<Moment, Vec<Weak<Moment>>>>,
    /// The positions of the pieces that have left before this node showed them. Order: before the
    /// locks of the databases.
    passed: Mutex<Token>,
}

impl Streams {
    pub(super) fn new(positions: Arc<Positions>, config: &config::Proxy) -> Arc<Streams> {
        Arc::new(Streams {
            recent: Recent::new(positions.node.clone(), config.named.clone()),
            positions,
            limit: config.max_lag.unwrap_or(config.timeouts.wait),
            open: Mutex::default(),
            passed: Mutex::default(),
        })
    }

    /// Returns the stream of a moment, if it is still open on this node.
    pub(super) fn find(&self, moment: Moment) -> Option<Arc<Moment>> {
        (self.open.lock().get(&moment)?.iter()).find_map(Weak::upgrade)
    }

    /// Lets each of a client's open streams stand for all of them, and returns one. Streams that
    /// began at once have different moments, and a token has room for one.
    pub(super) fn join(&self, moments: &[Moment]) -> Option<Moment> {
        let mut open = self.open.lock();
        let streams = moments.iter().filter_map(|it| open.get(it)).flatten();
        let all = BTreeSet::from_iter(streams.filter_map(Weak::upgrade));
        for stream in &all {
            open.insert(**stream, all.iter().map(Arc::downgrade).collect());
        }
        all.last().map(|stream| **stream)
    }

    /// Opens a stream until the result is dropped. It shares the moment of one of the client's
    /// `others` that is still open.
    pub(super) fn begin(&self, others: impl Iterator<Item = Moment>, epoch: u64) -> Arc<Moment> {
        let known = (others.filter_map(|moment| self.find(moment))).find(|it| it.epoch == epoch);
        known.unwrap_or_else(|| {
            let (moment, mut open) = (Arc::new(Moment::of_stream(epoch)), self.open.lock());
            open.retain(|_, streams| streams.iter().any(|it| it.strong_count() > 0));
            open.insert(*moment, vec![Arc::downgrade(&moment)]);
            moment
        })
    }

    /// On the primary: returns whether a mark has room for all databases with recent commits.
    pub(super) fn marks_all(&self) -> bool {
        let names = self.recent.newest().names.into_iter();
        Mark::can_show(names.chain([litefs_base::DbName::files()]))
    }

    /// Returns the positions that clients may have heard of here, and that this node lacks.
    pub(super) fn passed(&self) -> Token {
        let mut passed = self.passed.lock();
        passed.retain(|db, seen| !self.positions.shows(db, seen));
        passed.clone()
    }

    /// On the primary: marks the newest commits that the program can have seen.
    pub(super) fn mark(self: Arc<Self>) -> Leaving {
        Box::pin(async move {
            let positions = &self.positions;
            positions.capture(&positions.node.databases.in_use()).await;
            let mut names = self.recent.newest().names;
            let databases = &positions.node.databases;
            if databases.has_files() {
                names.insert(0, litefs_base::DbName::files());
            }
            let end = |db| Some((databases.progress(&db)?.pos.txid, db));
            let ends = names.into_iter().filter_map(end);
            Some(Mark::to_show(ends.map(|(txid, db)| (db, txid))))
        })
    }

    /// Returns the wait for another node's marks. `gate` waits for those of a majority. Only
    /// the pieces of a stream that `is_lasting` wait until this node shows their positions.
    pub(super) fn holder(self: Arc<Self>, gate: Option<Holder>, is_lasting: bool) -> Holder {
        Arc::new(move |mark| match &gate {
            _ if mark.is_to_show() => self.clone().show(mark, is_lasting).map(|()| true).boxed(),
            Some(gate) => gate(mark),
            None => std::future::ready(false).boxed(),
        })
    }

    /// A node that is further behind than `max-lag` sends its reads to the primary, and need not
    /// hold events.
    async fn show(self: Arc<Self>, mark: Mark, waits: bool) {
        let (node, mut token) = (&self.positions.node, Token::default());
        for (db, txid) in mark.ends {
            let (checksum, epoch) = (None, None);
            token.set(
                db,
                Seen {
                    txid,
                    checksum,
                    epoch,
                },
            );
        }
        token.retain(|db, _| !db.is_files() || node.databases.has_files());
        let is_near = |ms: i64| u128::from(ms.unsigned_abs()) <= self.limit.as_millis();
        if waits && node.health.lag_ms().is_some_and(is_near) {
            let _ = tokio::time::timeout(self.limit, self.positions.reach_and_show(&token)).await;
        }
        let mut passed = self.passed.lock();
        passed.merge(token);
        passed.retain(|db, seen| !self.positions.shows(db, seen));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_streams_cookie_is_read_as_it_was_set(epoch: u64, node_id: Option<u64>) {
            let cookie = StreamCookie { moment: Moment::of_stream(epoch), node_id };
            let setting = cookie.setting().unwrap();
            let (pair, attributes) = setting.to_str().unwrap().split_once(';').unwrap();
            let (name, text) = pair.split_once('=').unwrap();
            prop_assert!(!attributes.contains("Max-Age"));
            prop_assert_eq!(StreamCookie::parse(name, text), Some(cookie));
            prop_assert_eq!(StreamCookie::parse(&format!("{name}0"), text), None);
        }

        #[test]
        fn any_cookie_is_read_without_harm(name in "\\PC{0,40}", text in "\\PC{0,40}") {
            let name = format!("{COOKIE_PREFIX}{name}");
            prop_assert!(StreamCookie::parse(&name, &text).is_none_or(|it| it.name() == name));
        }
    }
}
