//! The state that the databases of a replica's connection share: windows, answers and progress.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use litefs_ltx::Txid;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::Sink;
use super::answers::Answers;
use super::message::Message;
use super::receive_error::ReceiveError;
use litefs_ranges::range::Applied;

/// Bytes of a database not yet done when a record or page batch begins; twice what our own sender
/// allows.
const MAX_UNFINISHED: u64 = 16 << 20;
/// Control messages waiting for the writer.
const MAX_OUTBOX_LEN: usize = 4 * 65536;
/// Marks of the primary's clock waiting for the records before them.
const MAX_MARKS: usize = 64;

/// A lane's place in one connection.
pub(super) struct Link {
    pub(super) conn: Arc<ConnShared>,
    pub(super) stream: u16,
    unfinished: AtomicU64,
    done_bytes: AtomicU64,
}

/// Bytes of one connection not yet done, parts of records included: our own sender keeps half of
/// the first term, and has one record above its window at a time.
const MAX_HELD: u64 = (512 << 20) + super::message::MAX_RECORD_LEN as u64;

impl Link {
    pub(super) fn new(conn: Arc<ConnShared>, stream: u16) -> Arc<Link> {
        Arc::new(Link {
            conn,
            stream,
            unfinished: AtomicU64::new(0),
            done_bytes: AtomicU64::new(0),
        })
    }

    /// Counts bytes that arrived.
    pub(super) fn arrived(&self, cost: u64) -> Result<(), ReceiveError> {
        self.unfinished.fetch_add(cost, Ordering::Relaxed);
        let held = self.conn.held.fetch_add(cost, Ordering::Relaxed) + cost;
        if held > MAX_HELD {
            return Err(ReceiveError::Protocol(format!(
                "{held} bytes in flight, at most {MAX_HELD}"
            )));
        }
        Ok(())
    }

    pub(super) fn finished(&self, cost: u64) {
        self.done_bytes.fetch_add(cost, Ordering::Relaxed);
        self.unfinished.fetch_sub(cost, Ordering::Relaxed);
        self.conn.held.fetch_sub(cost, Ordering::Relaxed);
    }

    /// Checks, when a record or page batch begins, that the sender keeps to its window.
    pub(super) fn check_window(&self) -> Result<(), ReceiveError> {
        let unfinished = self.unfinished.load(Ordering::Relaxed);
        if unfinished >= MAX_UNFINISHED {
            return Err(ReceiveError::Protocol(format!(
                "{unfinished} bytes in flight of one database, at most {MAX_UNFINISHED}"
            )));
        }
        Ok(())
    }

    /// Acks with what `applied` gives, asked under the outbox's lock so that an older answer never
    /// replaces a newer.
    pub(super) fn ack(&self, applied: impl FnOnce() -> Applied, is_drop: bool) {
        (self.conn.outbox).ack(self.stream, &self.done_bytes, is_drop, applied);
        self.conn.flush();
    }

    /// Queues an acknowledgement that no commit waits for, which saves the primary a wake-up. It
    /// leaves with the next one, or when the worker runs out of work.
    pub(super) fn ack_later(&self, applied: impl FnOnce() -> Applied) {
        (self.conn.outbox).ack(self.stream, &self.done_bytes, false, applied);
    }
}

/// The state that the lanes of one connection share.
pub(super) struct ConnShared {
    /// Counts connections of this receiver, from 1.
    pub(super) no: u64,
    pub(super) outbox: Outbox,
    /// Weak, because lanes outlive the connection and must not keep its socket open.
    answers: Weak<Answers>,
    /// Held during `Sink::heartbeat`. Order: after `Lane::queue`.
    pub(super) progress: Mutex<Progress>,
    pub(super) has_durable_changes: bool,
    /// How far this connection has led the database of files.
    pub(super) files_arrived: watch::Sender<Txid>,
    held: AtomicU64,
    /// Fires when a lane has found a reason to end the connection.
    pub(super) broken: CancellationToken,
    failure: Mutex<Option<ReceiveError>>,
}

impl ConnShared {
    pub(super) fn new(
        no: u64,
        has_durable_changes: bool,
        answers: Weak<Answers>,
    ) -> Arc<ConnShared> {
        Arc::new(ConnShared {
            no,
            outbox: Outbox::default(),
            answers,
            progress: Mutex::default(),
            has_durable_changes,
            files_arrived: watch::Sender::new(Txid::ZERO),
            held: AtomicU64::new(0),
            broken: CancellationToken::new(),
            failure: Mutex::default(),
        })
    }

    /// Sends the acknowledgements, or has the connection's task do so.
    pub(super) fn flush(&self) {
        let answers = self.answers.upgrade();
        if !answers.is_some_and(|answers| answers.try_write_acks(&self.outbox)) {
            self.outbox.arrived.notify_one();
        }
    }

    /// Ends the connection; the first reason counts.
    pub(super) fn fail(&self, e: ReceiveError) {
        self.failure.lock().get_or_insert(e);
        self.broken.cancel();
    }

    pub(super) fn take_failure(&self) -> Option<ReceiveError> {
        self.failure.lock().take()
    }

    /// Queues a control message.
    pub(super) fn send(&self, stream: u16, message: Message) {
        if !self.outbox.push(stream, message) {
            let why = "the primary asks without reading the answers".to_owned();
            self.fail(ReceiveError::Protocol(why));
        }
    }

    pub(super) fn finish(&self, sink: &dyn Sink, seqs: &[u64]) {
        // The lock is held across the call so that marks reach the store in order; the store only
        // notes a number.
        let mut progress = self.progress.lock();
        if let Some(now_ms) = progress.finish(seqs) {
            sink.heartbeat(now_ms, true);
        }
    }
}

/// Messages on their way to the primary. Acks of a database replace each other, so they are bounded
/// by its databases.
#[derive(Default)]
pub(super) struct Outbox {
    state: Mutex<OutboxState>,
    pub(super) arrived: Notify,
}

#[derive(Default)]
struct OutboxState {
    messages: VecDeque<(u16, Message)>,
    acks: HashMap<u16, Message>,
}

impl Outbox {
    pub(super) fn push(&self, stream: u16, message: Message) -> bool {
        let mut state = self.state.lock();
        if state.messages.len() >= MAX_OUTBOX_LEN {
            return false;
        }
        state.messages.push_back((stream, message));
        drop(state);
        self.arrived.notify_one();
        true
    }

    fn ack(
        &self,
        stream: u16,
        done_bytes: &AtomicU64,
        is_drop: bool,
        applied: impl FnOnce() -> Applied,
    ) {
        let mut state = self.state.lock();
        let was_drop = matches!(
            state.acks.get(&stream),
            Some(Message::Ack { is_drop: true, .. })
        );
        let ack = Message::Ack {
            applied: applied(),
            done_bytes: done_bytes.load(Ordering::Relaxed),
            is_drop: is_drop || was_drop,
        };
        state.acks.insert(stream, ack);
    }

    /// Takes the acks, unless other messages must go before them.
    pub(super) fn take_if_only_acks(&self) -> Option<Vec<(u16, Message)>> {
        let mut state = self.state.lock();
        (state.messages.is_empty()).then(|| state.acks.drain().collect())
    }

    /// Takes all there is: messages in order, then acks.
    pub(super) fn take(&self) -> Vec<(u16, Message)> {
        let mut state = self.state.lock();
        let state = &mut *state;
        state.messages.drain(..).chain(state.acks.drain()).collect()
    }
}

/// The unfinished items. The primary's "caught up" counts only once all earlier items are applied.
#[derive(Debug, Default)]
pub(super) struct Progress {
    next: u64,
    open: BTreeSet<u64>,
    marks: VecDeque<(u64, i64)>,
    naks: u64,
}

impl Progress {
    pub(super) fn begin(&mut self) -> u64 {
        self.next += 1;
        self.open.insert(self.next);
        self.next
    }

    /// Returns the primary's clock up to which everything is applied now, if that moved.
    pub(super) fn finish(&mut self, seqs: &[u64]) -> Option<i64> {
        for seq in seqs {
            self.open.remove(seq);
        }
        let mut reached = None;
        while let Some((seq, now_ms)) = self.marks.front().copied() {
            if self.open.first().is_some_and(|open| *open <= seq) {
                break;
            }
            self.marks.pop_front();
            reached = Some(now_ms);
        }
        reached
    }

    /// Notes a mark; true if it is reached already.
    pub(super) fn mark(&mut self, now_ms: i64, nak_count: u64) -> bool {
        if nak_count != self.naks {
            return false;
        }
        if self.open.is_empty() {
            self.marks.clear();
            return true;
        }
        if self.marks.len() >= MAX_MARKS {
            self.marks.pop_back();
        }
        self.marks.push_back((self.next, now_ms));
        false
    }

    pub(super) fn note_nak(&mut self) {
        self.naks += 1;
        self.marks.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_ltx::{Checksum, Pos, Txid};

    #[test]
    fn a_mark_counts_once_all_before_it_is_done() {
        let mut progress = Progress::default();
        assert!(progress.mark(1, 0), "nothing is open");
        let (a, b) = (progress.begin(), progress.begin());
        assert!(!progress.mark(2, 0));
        let c = progress.begin();
        assert!(!progress.mark(3, 0));
        assert_eq!(progress.finish(&[b]), None);
        assert_eq!(progress.finish(&[a]), Some(2));
        assert_eq!(progress.finish(&[c]), Some(3));
    }

    #[test]
    fn a_mark_from_before_a_nak_does_not_count() {
        let mut progress = Progress::default();
        let a = progress.begin();
        progress.mark(1, 0);
        progress.note_nak();
        assert_eq!(progress.finish(&[a]), None);
        assert!(!progress.mark(2, 0), "sent before the nak was seen");
        assert!(progress.mark(3, 1));
    }

    #[test]
    fn marks_are_bounded() {
        let mut progress = Progress::default();
        let a = progress.begin();
        for ms in 0..1000 {
            progress.mark(ms, 0);
        }
        assert_eq!(progress.marks.len(), MAX_MARKS);
        assert_eq!(progress.finish(&[a]), Some(999));
    }

    #[test]
    fn acks_replace_each_other_and_keep_that_one_was_a_drop() {
        let outbox = Outbox::default();
        let done = AtomicU64::new(5);
        let at = |txid| {
            let pos = Pos {
                txid: Txid(txid),
                post_apply_checksum: Checksum::new(txid),
            };
            Applied { pos, durable: pos }
        };
        outbox.ack(1, &done, true, || at(1));
        outbox.ack(1, &done, false, || at(2));
        assert!(outbox.push(2, Message::Alive));
        let want = Message::Ack {
            applied: at(2),
            done_bytes: 5,
            is_drop: true,
        };
        assert_eq!(outbox.take(), [(2, Message::Alive), (1, want)]);
        assert!(outbox.take().is_empty());
    }
}
