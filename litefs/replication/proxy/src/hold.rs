//! Holds the output of the program until the commits that it can tell of are confirmed.
//!
//! ```text
//! program ─▶ frame ─▶ mark ─▶ queue ─▶ confirmed, and the same history number ─▶ client
//! ```
//! The head of a response, each frame of its body and its end get a mark after they were read
//! (INV-GATE-3 in `db::gating`). The proxy reads ahead meanwhile. Otherwise a download would move
//! one frame in each round trip.
//!
//! Output for a far voter leaves as soon as it has its mark, and waits there (`rpc::early`).

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, TryStreamExt as _};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Instant, timeout_at};

use super::body::{BodyError, Polled};
use super::links::MAX_HEAD_LEN;
use super::port::GatePort;
use super::streams::Streams;
use super::window::Window;
use litefs_base::timeouts::COMMIT_PATIENCE;
use litefs_net::memory_budget::{Claim, Part, Use};
use litefs_rpc::early::{self, Encoder, Leaving, MarkText, Taking};

/// A small frame counts as so many bytes, because of its mark.
const LEAST_LEN: usize = 1 << 10;
/// hyper reads into buffers of at most this length (`max_buf_size`).
const BUFFER_LEN: usize = MAX_HEAD_LEN;

/// The bytes that come from the program on an upgraded connection.
pub(super) type Chunks = BoxStream<'static, Result<Bytes, BodyError>>;

/// How often a wait for a snapshot checks that it still has a reason.
const LOOK: std::time::Duration = std::time::Duration::from_millis(500);

/// Many servers send a finished response in chunks. The head waits so long for the end of so many
/// bytes, and the response then needs no stream's token.
const BRIEF: std::time::Duration = std::time::Duration::from_millis(10);
const BRIEF_LEN: usize = 256 << 10;

/// Holds the output of one request. It lies among the extensions of the program's response.
#[derive(Clone)]
pub(super) struct Hold {
    pub(super) node: Arc<dyn GatePort>,
    /// The history number from before the program got the request.
    pub(super) history: u64,
    /// A time before the program got the request.
    pub(super) asked_at: std::time::Instant,
    /// Pays for the frames that are read ahead.
    pub(super) claim: Option<Arc<Claim>>,
    /// The output goes to a voter that has asked to hold it.
    pub(super) is_early: bool,
    /// The output goes to a node that holds it until it shows its commits (INV-PROXY-12).
    pub(super) streams: Option<Arc<Streams>>,
}

impl Hold {
    /// Begins to take a mark. Returns nothing if the output that was read may leave at once.
    fn mark(&self) -> Option<Taking> {
        let marking = match self.is_early {
            true => self.node.mark_for_voter(),
            false => self.node.mark().map(early::held_here),
        };
        if marking.is_none() && self.node.history() == self.history {
            return None;
        }
        Some(Box::pin(self.clone().marked(Instant::now(), marking)))
    }

    /// Waits until the mark is taken. Without one, the history number has changed.
    async fn marked(self, began: Instant, marking: Option<Taking>) -> Leaving {
        let confirming = match marking {
            Some(marking) => self.in_time(began, marking).await,
            None => None,
        };
        Box::pin(async move {
            let mark = self.in_time(began, confirming?).await??;
            // INV-SYNC-2
            let is_covered = (self.node.uncaptured_at()).is_none_or(|at| at < self.asked_at);
            (is_covered && self.node.history() == self.history).then_some(mark)
        })
    }

    /// Waits for a step of a mark, for as long as output may wait.
    async fn in_time<T>(
        &self,
        began: Instant,
        mut step: impl Future<Output = T> + Unpin,
    ) -> Option<T> {
        let mut look_at = began + COMMIT_PATIENCE;
        loop {
            if let Ok(done) = timeout_at(look_at, &mut step).await {
                return Some(done);
            }
            if began.elapsed() >= COMMIT_PATIENCE + self.node.snapshot_time() {
                return None;
            }
            look_at = Instant::now() + LOOK;
        }
    }

    /// Holds the bytes that the program sends on an upgraded connection. It parses none of them.
    pub(super) fn upgraded(self, chunks: Chunks) -> Chunks {
        let frames = StreamBody::new(chunks.map_ok(Frame::data));
        let mut held = Held::new(Some(frames), self);
        held.begin_pieces(true);
        Box::pin(held.into_data_stream())
    }
}

/// A body whose frames wait for their marks.
pub(super) struct Held<B> {
    /// `None` once its end has been read.
    source: Option<B>,
    hold: Hold,
    queue: VecDeque<Entry>,
    /// Bytes of data in `queue`.
    len: usize,
    /// Bytes of data that the client has taken.
    sent_len: usize,
    window: Window,
    encoder: Option<Encoder>,
}

struct Entry {
    /// `None` is the end of the body.
    frame: Option<Result<Frame<Bytes>, BodyError>>,
    confirming: Option<Leaving>,
    /// Without room, nothing more is read until this entry has left.
    room: Option<Part>,
}

impl Entry {
    fn len(&self) -> usize {
        let frame = self.frame.as_ref().and_then(|frame| frame.as_ref().ok());
        frame.and_then(Frame::data_ref).map_or(0, Bytes::len)
    }
}

impl<B: Body<Data = Bytes, Error: Into<BodyError>> + Unpin> Held<B> {
    pub(super) fn new(source: Option<B>, hold: Hold) -> Held<B> {
        Held {
            source: source.filter(|source| !source.is_end_stream()),
            hold,
            queue: VecDeque::new(),
            len: 0,
            sent_len: 0,
            window: Window::new(),
            encoder: None,
        }
    }

    /// Reads for a moment, before the head's mark. Returns whether the body has ended.
    pub(super) async fn ends_soon(&mut self) -> bool {
        let reading = poll_fn(|cx| {
            while self.source.is_some()
                && self.len < BRIEF_LEN
                && self.queue.back().is_none_or(|last| last.room.is_some())
            {
                let Some(entry) = self.read(cx) else {
                    return Poll::Pending;
                };
                self.push(entry, true);
            }
            Poll::Ready(())
        });
        let _ = tokio::time::timeout(BRIEF, reading).await;
        self.source.is_none()
    }

    /// Sends the primary's positions along with each frame that is read from now on.
    pub(super) fn show(&mut self, streams: Option<Arc<Streams>>) {
        self.hold.streams = streams;
    }

    /// Takes the mark of the response's head. The commits that it covers are captured afterwards.
    pub(super) async fn mark_head(&mut self) -> Option<Leaving> {
        // A short body arrives with its head, and needs no mark of its own.
        let is_gating = self.hold.node.is_gating();
        let first = poll_fn(|cx| Poll::Ready(is_gating.then(|| self.read(cx)).flatten())).await;
        let marking = self.hold.mark();
        if let Some(entry) = first {
            self.push(entry, marking.is_some());
        }
        Some(marking?.await)
    }

    /// Reads ahead until the mark of the head is decided. Returns `None` if it may not leave.
    pub(super) async fn wait_for_head(&mut self, mut confirming: Leaving) -> Option<MarkText> {
        poll_fn(|cx| {
            let verdict = confirming.poll_unpin(cx);
            if verdict.is_pending() {
                self.read_ahead(cx);
            }
            verdict
        })
        .await
    }

    /// Sends later marks along, if the output goes to a voter and can have any. Returns whether so.
    pub(super) fn begin_pieces(&mut self, is_upgrade: bool) -> bool {
        let has_marks = is_upgrade
            || self.source.is_some()
            || self.queue.iter().any(|it| it.confirming.is_some());
        let is_asked = self.hold.is_early || self.hold.streams.is_some();
        self.encoder = (is_asked && has_marks).then(Encoder::default);
        self.encoder.is_some()
    }

    /// Reads a frame if one is there. It has no mark yet.
    fn read(&mut self, cx: &mut Context<'_>) -> Option<Entry> {
        let source = self.source.as_mut()?;
        let Poll::Ready(frame) = Pin::new(&mut *source).poll_frame(cx) else {
            return None;
        };
        if !matches!(frame, Some(Ok(_))) || source.is_end_stream() {
            self.source = None;
        }
        Some(Entry {
            frame: frame.map(|frame| frame.map_err(Into::into)),
            confirming: None,
            room: None,
        })
    }

    /// Queues a frame. Only one that has to wait takes room.
    fn push(&mut self, mut entry: Entry, waits: bool) {
        self.len += entry.len();
        // A frame keeps the whole buffer that it was read into. A copy pays only for a short one.
        let is_copied = entry.len() < BUFFER_LEN / 4 * 3;
        if waits && let Some(claim) = &self.hold.claim {
            let len = entry
                .len()
                .max(if is_copied { LEAST_LEN } else { BUFFER_LEN });
            entry.room = claim.try_take(Use::ReadAhead, len);
            // Stalled clients give way, as far as this one has shown that it reads.
            if entry.room.is_none() && self.len < self.sent_len {
                claim.make_room(Use::ReadAhead, len);
            }
        }
        if let (Some(_), Some(Ok(frame))) = (&entry.room, &mut entry.frame)
            && let Some(data) = frame.data_mut().filter(|_| is_copied)
        {
            *data = Bytes::copy_from_slice(data);
        }
        self.queue.push_back(entry);
    }

    fn read_ahead(&mut self, cx: &mut Context<'_>) {
        while self.queue.back().is_none_or(|last| last.room.is_some())
            && self.window.is_open(self.len)
            && let Some(mut entry) = self.read(cx)
        {
            entry.confirming = self.hold.mark().map(|marking| marking.flatten().boxed());
            let waits = entry.confirming.is_some() || !self.queue.is_empty();
            if let Some(streams) = &self.hold.streams {
                // A piece without data carries the positions.
                self.queue.push_back(Entry {
                    frame: Some(Ok(Frame::data(Bytes::new()))),
                    confirming: Some(streams.clone().mark()),
                    room: None,
                });
            }
            self.push(entry, waits);
        }
    }
}

impl<B: Body<Data = Bytes, Error: Into<BodyError>> + Unpin> Body for Held<B> {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let this = self.get_mut();
        if let Some(rest) = this.encoder.as_mut().and_then(|it| it.rest.take()) {
            return Poll::Ready(Some(*rest));
        }
        this.read_ahead(cx);
        let Some(first) = this.queue.front_mut() else {
            // An idle stream would keep the room of its longest queue.
            this.queue.shrink_to_fit();
            return match this.source {
                Some(_) => Poll::Pending,
                None => Poll::Ready(None),
            };
        };
        let mark = match &mut first.confirming {
            Some(confirming) => ready!(confirming.poll_unpin(cx)),
            None => Some(MarkText::default()),
        };
        let Some(mark) = mark else {
            // An error breaks the response off, so that it does not look complete (`socket`).
            (this.source, this.len) = (None, 0);
            this.queue.clear();
            let error = "no majority has confirmed what the program could see";
            return Poll::Ready(Some(Err(error.into())));
        };
        this.len -= first.len();
        this.sent_len = this.sent_len.saturating_add(first.len());
        this.window.count_sent(first.len(), Instant::now());
        let frame = this.queue.pop_front().and_then(|entry| entry.frame);
        Poll::Ready(match &mut this.encoder {
            Some(encoder) => Some(encoder.put(&mark, frame)),
            None => frame,
        })
    }

    fn is_end_stream(&self) -> bool {
        self.source.is_none()
            && self.queue.is_empty()
            && self.encoder.as_ref().is_none_or(|it| it.rest.is_none())
    }

    fn size_hint(&self) -> SizeHint {
        let is_data = |entry: &Entry| matches!(&entry.frame, Some(Ok(frame)) if frame.is_data());
        let rest = match &self.source {
            _ if self.encoder.is_some() => None,
            Some(source) => source.size_hint().exact(),
            // Trailers and errors need a body of unknown length.
            None => self.queue.iter().all(is_data).then_some(0),
        };
        rest.map_or_else(SizeHint::default, |rest| {
            SizeHint::with_exact(rest + self.len as u64)
        })
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::*;
    use crate::fake::FakeNode;
    use crate::port::RequestPort as _;

    #[tokio::test]
    async fn a_long_frame_waits_without_a_copy_and_pays_for_its_whole_buffer() {
        for (len, paid_len) in [(5000, 5000), (BUFFER_LEN - 5000, BUFFER_LEN)] {
            let (node, data) = (FakeNode::new(), Bytes::from(vec![7; len]));
            node.is_confirming.send_replace(false);
            let hold = Hold {
                node: node.clone(),
                history: node.history(),
                asked_at: std::time::Instant::now(),
                claim: Some(node.budget().claim()),
                is_early: false,
                streams: None,
            };
            let mut held = Held::new(Some(Full::new(data.clone())), hold);
            assert!(held.frame().now_or_never().is_none());
            assert_eq!(node.budget().used_len(), paid_len);
            node.is_confirming.send_replace(true);
            let sent = held.frame().await.unwrap().unwrap().into_data().unwrap();
            assert_eq!(sent.as_ptr() == data.as_ptr(), paid_len == BUFFER_LEN);
        }
    }
}
