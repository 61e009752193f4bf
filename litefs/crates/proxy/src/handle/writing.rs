//! Finds the reads that write on this replica, while they run.
//!
//! The node knows when a program's write was refused, but not for which request. So each read that
//! runs at that moment is suspected (`shapes`), and the primary says whether the next one commits.
//! A read is not suspected beside a request that is known to write here.
//!
//! | the program | without write forwarding | with it |
//! |---|---|---|
//! | waits in its busy timeout | the read goes to the primary after 20 ms | it gets the lock, and commits |
//! | gives up at once | the read is repeated on the primary, whatever its status | the same |

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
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
use crate::port::Primary;
use crate::read_ahead::ReadAhead;
use crate::shapes::Shapes;

/// Other reads have so long to end before all that still run count as stuck.
const STUCK: Duration = Duration::from_millis(20);
/// The same for a read that came after the wait had begun.
const IN_LINE: Duration = Duration::from_millis(500);
/// A write that begins so soon after a response may belong to it.
const AFTERWARDS: Duration = Duration::from_millis(50);
/// If it is still unknown by then whether a thread has given up, its read is not repeated.
const UNDECIDED: Duration = Duration::from_secs(5);
/// PHP saves a session after the page's last byte, and only then ends the response. So a page
/// without a length waits that long for its end, until so many in a row have not written.
const PAGE_END: Duration = Duration::from_millis(100);
const CLEAN_PAGE_COUNT: u32 = 32;

/// What a replica has learned about the reads that write.
#[derive(Default)]
pub(super) struct Writing {
    shapes: Shapes,
    /// The last read that has not written, and the moment of the program's response. A leaf lock.
    last: Mutex<Option<(PathAndQuery, Before)>>,
    clean_page_count: AtomicU32,
    /// Counts the requests that are known to write on this replica.
    begun_count: AtomicU64,
    ended_count: AtomicU64,
}

/// A request that is known to write on this replica, while the program has it.
pub(super) struct KnownWrite<'a>(&'a Writing);

impl Drop for KnownWrite<'_> {
    fn drop(&mut self) {
        self.0.ended_count.fetch_add(1, Ordering::AcqRel);
    }
}

/// The moment before a program gets a read.
#[derive(Clone, Copy)]
pub(super) struct Before {
    pub(super) at: Instant,
    pub(super) commit_count: u64,
    ended_write_count: u64,
}

impl Proxy {
    pub(super) fn before(&self) -> Before {
        Before {
            at: Instant::now(),
            commit_count: self.node.commit_count(),
            ended_write_count: self.writing.ended_count.load(Ordering::Acquire),
        }
    }

    pub(super) fn begin_known_write(&self) -> KnownWrite<'_> {
        self.writing.begun_count.fetch_add(1, Ordering::AcqRel);
        KnownWrite(&self.writing)
    }

    /// Suspects a read, unless a request that is known to write has run since `before`.
    fn suspect_if_alone(&self, path: &PathAndQuery, before: Before) {
        if self.writing.begun_count.load(Ordering::Acquire) == before.ended_write_count {
            self.suspect(path);
        }
    }

    /// Returns whether a read is likely to write.
    pub(super) fn is_writing(&self, inbound: &Inbound) -> bool {
        let began_at = self.node.write_attempts().began_at;
        let last = (self.writing.last.lock()).take_if(|(_, end)| began_at > Some(end.at));
        if let Some((path, end)) = last.filter(|(_, end)| began_at < Some(end.at + AFTERWARDS)) {
            self.suspect_if_alone(&path, end);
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
            self.observer.note_writing(inbound.path.path());
        }
        Some(answer)
    }

    pub(super) fn note_outcome(&self, inbound: &Inbound, has_committed: bool) {
        (self.writing.shapes).note_outcome(&inbound.path, has_committed);
    }

    /// On the primary: forgets a shape whose reads do not write, so that they wait for no loan.
    pub(super) fn judge_suspect(&self, inbound: &Inbound, commit_count: u64) {
        if inbound.is_suspected() {
            let has_committed = self.node.commit_count() != commit_count;
            self.note_outcome(inbound, has_committed);
            match has_committed {
                true => self.writing.shapes.suspect_still(&inbound.path),
                false => self.writing.shapes.acquit(&inbound.path),
            }
        }
    }

    /// On the primary: waits until the program's databases are back.
    pub(super) async fn wait_for_loans(&self, inbound: &mut Inbound) {
        if self.node.primary() == Primary::Here {
            self.make_writable(inbound).await;
        }
    }

    /// On the primary: tells the replica whether any program committed during its read. The reads of
    /// this node's own clients then wait for loans too.
    pub(super) fn tell_of_commit(&self, inbound: &Inbound, answer: &mut Answer, before: Before) {
        if self.node.commit_count() != before.commit_count {
            self.writing.shapes.suspect_still(&inbound.path);
            (answer.headers_mut()).insert(COMMITTED, HeaderValue::from_static("1"));
        }
    }

    /// Ends once a program has waited for a while for a lock that it will not get. Returns whether
    /// that wait began during the read. Otherwise the read may stand in line behind it.
    pub(super) async fn stuck(&self, before: Before) -> bool {
        loop {
            let (next, attempts) = (self.node.next_write_attempt(), self.node.write_attempts());
            let began_at = attempts.began_at.filter(|at| *at > before.at);
            let due = began_at.map_or(before.at + IN_LINE, |at| at + STUCK);
            if attempts.repeated_at >= Some(due) {
                return began_at.is_some();
            }
            next.await;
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
        let count = &self.writing.clean_page_count;
        if self.me.sees_refused_writes
            && count.load(Ordering::Relaxed) < CLEAN_PAGE_COUNT
            && wait_for_end_of_page(answer).await
        {
            count.fetch_add(1, Ordering::Relaxed);
        }
        let (end, attempts) = (self.before(), self.node.write_attempts());
        let has_begun = attempts.began_at > Some(before.at);
        let commit_count = end.commit_count - before.commit_count;
        let was_refused = attempts.refused_at > Some(before.at);
        // A commit comes at the end of a long wait, so many reads run beside it. It counts only
        // with a refusal, or where the node sees none. A thread that has just written looks as if
        // it still waited, so its next refusal begins nothing.
        let is_only_sign = !self.me.sees_refused_writes && !attempts.is_outsiders_turn;
        if has_begun || commit_count > 0 && (was_refused || is_only_sign) {
            self.suspect_if_alone(&inbound.path, before);
        } else if !was_refused && commit_count == 0 {
            self.writing.shapes.acquit(&inbound.path);
            *self.writing.last.lock() = Some((inbound.path.clone(), end));
        }
        // Each commit costs a round trip. The writes of a session at home cannot go elsewhere.
        if has_begun && commit_count > 1 && !self.is_home(inbound) {
            self.observer.note_writing(inbound.path.path());
        }
        let may_have_failed =
            was_refused && commit_count == 0 && attempts.granted_at < Some(before.at);
        if !may_have_failed {
            return false;
        }
        let deadline = end.at + UNDECIDED;
        loop {
            let (next, now) = (self.node.next_write_attempt(), self.node.write_attempts());
            // A thread that is in its busy handler after the response has not given up.
            if now.repeated_at != attempts.repeated_at
                || self.node.commit_count() != before.commit_count
            {
                return false;
            }
            if (now.waiting_since).is_none_or(|at| Some(at) > attempts.refused_at) {
                self.suspect_if_alone(&inbound.path, before);
                return true;
            }
            if tokio::time::timeout_at(deadline.into(), next)
                .await
                .is_err()
            {
                return false;
            }
        }
    }

    /// Makes the program's databases writable here, if they are lent or can be borrowed. A
    /// transaction that reads first would not wait for that. They stay until the response ends.
    /// Returns `false` if no primary lends them.
    pub(super) async fn make_writable(&self, inbound: &mut Inbound) -> bool {
        if !self.me.forwards_writes {
            return true;
        }
        let (all, only) = (&self.config.databases, self.config.only.as_ref());
        let kept = self.node.make_writable(all, only).await;
        let is_writable = kept.is_some();
        inbound.keep(kept);
        is_writable
    }
}

/// Waits for a moment until HTML without a length has ended. Returns whether it is such a page.
pub(super) async fn wait_for_end_of_page(answer: &mut Response<ReadAhead>) -> bool {
    let kind = answer.headers().get(CONTENT_TYPE);
    let is_page = answer.body().size_hint().exact().is_none()
        && kind.is_some_and(|kind| kind.as_bytes().starts_with(b"text/html"));
    if is_page {
        let _ = tokio::time::timeout(PAGE_END, answer.body_mut().fill()).await;
    }
    is_page
}
