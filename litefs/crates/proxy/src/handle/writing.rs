//! Finds the reads that write on this replica, while they run.
//!
//! The node knows when a program's write was refused, but not for which request. So each read that
//! runs at that moment is suspected (`shapes`), and the primary says whether the next one commits.
//!
//! | the program | without write forwarding | with it |
//! |---|---|---|
//! | waits in its busy timeout | the read goes to the primary after 20 ms | it gets the lock, and commits |
//! | gives up at once | the read is repeated on the primary, whatever its status | the same |

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use hyper::Response;
use hyper::body::Body as _;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::http::uri::PathAndQuery;
use parking_lot::Mutex;

use super::Proxy;
use crate::answer::Answer;
use crate::headers::COMMITTED;
use crate::inbound::{Detour, Inbound};
use crate::read_ahead::ReadAhead;
use crate::shapes::Shapes;

/// Other reads have so long to end before all that still run count as stuck.
const STUCK: Duration = Duration::from_millis(20);
/// A write that begins so soon after a response may belong to it.
const AFTERWARDS: Duration = Duration::from_millis(50);
/// PHP saves a session after the page's last byte, and only then ends the response. So a page
/// without a length waits that long for its end, until so many in a row have not written.
const PAGE_END: Duration = Duration::from_millis(100);
const CLEAN_PAGE_COUNT: u32 = 32;

/// What a replica has learned about the reads that write.
#[derive(Default)]
pub(super) struct Writing {
    shapes: Shapes,
    /// The last read that has not written, and when the program responded. A leaf lock.
    last: Mutex<Option<(PathAndQuery, Instant)>>,
    clean_page_count: AtomicU32,
}

/// The moment before a program gets a read.
#[derive(Clone, Copy)]
pub(super) struct Before {
    at: Instant,
    pub(super) commit_count: u64,
}

impl Proxy {
    pub(super) fn before(&self) -> Before {
        Before {
            at: Instant::now(),
            commit_count: self.node.commit_count(),
        }
    }

    /// Returns whether a read is likely to write.
    pub(super) fn is_writing(&self, inbound: &Inbound) -> bool {
        let began_at = self.node.write_attempts().began_at;
        let last = (self.writing.last.lock()).take_if(|(_, at)| began_at > Some(*at));
        if let Some((path, _)) = last.filter(|(_, at)| began_at < Some(*at + AFTERWARDS)) {
            self.suspect(&path);
        }
        self.writing.shapes.is_writing(&inbound.path)
    }

    pub(super) fn suspect(&self, path: &PathAndQuery) {
        self.writing.clean_page_count.store(0, Ordering::Relaxed);
        self.writing.shapes.suspect(path);
    }

    /// Has the primary answer a read that is likely to write, and learns whether it did.
    pub(super) async fn write_on_primary(&self, inbound: &mut Inbound) -> Option<Answer> {
        let mut answer = self.detour_as(inbound, Detour::Write).await?;
        let has_committed = answer.headers_mut().remove(COMMITTED).is_some();
        self.note_outcome(inbound, has_committed);
        if has_committed && !self.me.forwards_writes {
            self.note_writing(inbound.path.path());
        }
        Some(answer)
    }

    pub(super) fn note_outcome(&self, inbound: &Inbound, has_committed: bool) {
        (self.writing.shapes).note_outcome(&inbound.path, has_committed);
    }

    /// On the primary: tells the replica whether any program committed during its read.
    pub(super) fn tell_of_commit(&self, answer: &mut Answer, before: Before) {
        if self.node.commit_count() != before.commit_count {
            (answer.headers_mut()).insert(COMMITTED, HeaderValue::from_static("1"));
        }
    }

    /// Ends once a program has waited for a while for a lock that it will not get.
    pub(super) async fn stuck(&self, before: Before) {
        let mut first_at = None;
        loop {
            let next = self.node.next_write_attempt();
            if let Some(at) = (self.node.write_attempts().refused_at).filter(|at| *at > before.at)
                && at >= *first_at.get_or_insert(at) + STUCK
            {
                return;
            }
            next.await;
        }
    }

    /// Notes that a read has been given up as stuck. It may only have waited behind another one.
    pub(super) fn note_stuck(&self, inbound: &Inbound, before: Before) {
        self.node.note_repeated();
        if self.node.write_attempts().began_at > Some(before.at) {
            self.suspect(&inbound.path);
        }
    }

    /// Learns from a read that this replica's program has answered. Returns whether the program
    /// has given up a write in it.
    pub(super) async fn has_given_up(
        &self,
        inbound: &Inbound,
        answer: &mut Response<ReadAhead>,
        before: Before,
    ) -> bool {
        self.wait_for_end_of_page(answer).await;
        let (answered_at, attempts) = (Instant::now(), self.node.write_attempts());
        let has_begun = attempts.began_at > Some(before.at);
        if !has_begun && self.node.commit_count() == before.commit_count {
            self.writing.shapes.acquit(&inbound.path);
            *self.writing.last.lock() = Some((inbound.path.clone(), answered_at));
            return false;
        }
        self.suspect(&inbound.path);
        // Each commit costs a round trip. The writes of a session at home cannot go elsewhere.
        if self.node.commit_count() > before.commit_count + 1 && has_begun && !self.is_home(inbound)
        {
            self.note_writing(inbound.path.path());
        }
        let Some(until) = attempts.expected_until.filter(|_| has_begun) else {
            return false;
        };
        loop {
            let (next, now) = (self.node.next_write_attempt(), self.node.write_attempts());
            // A thread that tries again after the response is still waiting.
            if now.granted_at > Some(before.at) || now.repeated_at != attempts.repeated_at {
                return false;
            }
            if tokio::time::timeout_at(until.into(), next).await.is_err() {
                return true;
            }
        }
    }

    async fn wait_for_end_of_page(&self, answer: &mut Response<ReadAhead>) {
        let kind = answer.headers().get(CONTENT_TYPE);
        let count = &self.writing.clean_page_count;
        if self.me.sees_refused_writes
            && count.load(Ordering::Relaxed) < CLEAN_PAGE_COUNT
            && answer.body().size_hint().exact().is_none()
            && kind.is_some_and(|kind| kind.as_bytes().starts_with(b"text/html"))
        {
            count.fetch_add(1, Ordering::Relaxed);
            let _ = tokio::time::timeout(PAGE_END, answer.body_mut().fill()).await;
        }
    }

    /// Makes the program's one database writable here, if it is lent or can be borrowed. A
    /// transaction that reads first would not wait for that. A loan lasts until the result is dropped.
    pub(super) async fn make_writable(&self) -> Option<Box<dyn Send>> {
        let db = self.config.only.as_ref();
        (self
            .node
            .make_writable(db.filter(|_| self.me.forwards_writes)?))
        .await
    }
}
