//! Streams bodies chunk by chunk. Only the first 128 KiB of a request are buffered, for a retry.

use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Either;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::HeaderMap;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep};

use super::activity::Busy;
use super::hold::{self, Held};
use super::learning::Run;
use super::outflow::Outflow;
use super::port::InFlight;
use super::requests::Running;
use litefs_net::memory_budget::{Claim, NARROW_LEN, Part, Reporting};

/// So much of a request can be sent again, and the rest of the chunk that reaches this length.
pub(super) const KEPT_LEN: usize = 128 << 10;

/// A kept chunk counts as at least so many bytes.
const LEAST_KEPT_LEN: usize = 64;
/// An upload makes progress with each so many bytes. One that trickles counts as stalled.
const STEP_LEN: usize = 2 << 10;

pub(super) type BodyError = Box<dyn Error + Send + Sync>;
pub(super) type Polled = Poll<Option<Result<Frame<Bytes>, BodyError>>>;

fn failed(error: impl Into<BodyError>) -> Polled {
    Poll::Ready(Some(Err(error.into())))
}

fn is_over(deadline: &mut Option<Pin<Box<Sleep>>>, cx: &mut Context<'_>) -> bool {
    (deadline.as_mut()).is_some_and(|at| at.as_mut().poll(cx).is_ready())
}

/// The body of a request: given to one attempt after the other, for as long as nothing of it is
/// lost.
pub(super) struct RequestBody {
    source: Option<Arc<Mutex<Source>>>,
    len: Option<u64>,
}

struct Source {
    body: Incoming,
    kept: Vec<Bytes>,
    kept_len: usize,
    kept_trailers: Option<HeaderMap>,
    /// Part of it was sent and is kept no more.
    is_spent: bool,
    /// All of it came in.
    is_done: bool,
    deadline: Option<Pin<Box<Sleep>>>,
    fault: Option<Fault>,
    pace: Option<Pace>,
}

/// Tells a request's claim how long its body has kept the node waiting.
struct Pace {
    claim: Arc<Claim>,
    /// When the wait for the next step began, and the bytes since.
    step: Option<(Instant, usize)>,
}

impl Source {
    /// Polls the client. Is ready without a frame once the client is cut off.
    fn poll_client(&mut self, cx: &mut Context<'_>) -> Poll<Option<NextFrame>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        let Some(Pace { claim, step }) = &mut self.pace else {
            return polled.map(Some);
        };
        let Poll::Ready(next) = polled else {
            claim.set_waiting(Some(step.get_or_insert_with(|| (Instant::now(), 0)).0));
            return claim.poll_cut(cx).map(|()| None);
        };
        claim.set_waiting(None);
        if let (Some((_, len)), Some(Ok(frame))) = (&mut *step, &next) {
            *len += frame.data_ref().map_or(0, Bytes::len);
        }
        step.take_if(|(_, len)| *len >= STEP_LEN);
        Poll::Ready(Some(next))
    }
}

type NextFrame = Option<Result<Frame<Bytes>, hyper::Error>>;

/// Why a body did not come in whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// Its chunks are none, or its client left.
    Broken,
    /// It took too long.
    Late,
    /// It stalled, and other clients needed its memory.
    Stalled,
}

impl RequestBody {
    pub(super) const EMPTY: RequestBody = RequestBody {
        source: None,
        len: Some(0),
    };

    /// Takes a body that must have come in whole after `timeout`.
    #[expect(clippy::disallowed_methods, reason = "a deadline")]
    pub(super) fn new(body: Incoming, timeout: Option<Duration>) -> RequestBody {
        let len = body.size_hint().exact();
        let source = (!body.is_end_stream()).then(|| {
            Arc::new(Mutex::new(Source {
                body,
                kept: Vec::new(),
                kept_len: 0,
                kept_trailers: None,
                is_spent: false,
                is_done: false,
                deadline: timeout.map(|timeout| Box::pin(tokio::time::sleep(timeout))),
                fault: None,
                pace: None,
            }))
        });
        RequestBody { source, len }
    }

    /// Returns the most bytes of it that are in memory while reads are narrow. hyper queues 16
    /// chunks for a program that does not read, which is as much as is kept.
    pub(super) fn held_len(&self) -> usize {
        let most = KEPT_LEN + 2 * NARROW_LEN;
        let len = self.len.and_then(|len| usize::try_from(len).ok());
        len.map_or(most, |len| len.min(most))
    }

    /// Lets the body be cut off if it stalls.
    pub(super) fn report_to(&self, claim: &Arc<Claim>) {
        if let Some(source) = &self.source {
            let claim = claim.clone();
            source.lock().pace = Some(Pace { claim, step: None });
        }
    }

    /// Whether there is none.
    pub(super) fn is_empty(&self) -> bool {
        self.source.is_none()
    }

    /// How long it is, if that was said.
    pub(super) fn len(&self) -> Option<u64> {
        self.len
    }

    /// Whether it can be sent from its beginning.
    pub(super) fn is_whole(&self) -> bool {
        self.source
            .as_ref()
            .is_none_or(|source| !source.lock().is_spent)
    }

    /// Whether all of it came in. What did not stands in the way of a next request on its
    /// connection.
    pub(super) fn is_done(&self) -> bool {
        self.source
            .as_ref()
            .is_none_or(|source| source.lock().is_done)
    }

    /// Why it did not come in whole, if it did not.
    pub(super) fn fault(&self) -> Option<Fault> {
        self.source.as_ref().and_then(|source| source.lock().fault)
    }

    /// Lends it to an attempt, which stops at `pause`.
    pub(super) fn for_attempt(&self, pause: Option<Pause>) -> AttemptBody {
        AttemptBody {
            source: self.source.clone(),
            next: 0,
            left: self.len,
            pause,
        }
    }
}

/// Holds a body back.
pub(super) struct Pause {
    /// The part that is kept passes at once.
    pub(super) passes_kept: bool,
    pub(super) opened: Pin<Box<dyn Future<Output = ()> + Send>>,
}

/// The body of one attempt. The default is empty.
#[derive(Default)]
pub(super) struct AttemptBody {
    source: Option<Arc<Mutex<Source>>>,
    /// Of what is kept, the next to be sent.
    next: usize,
    left: Option<u64>,
    pause: Option<Pause>,
}

impl Drop for AttemptBody {
    fn drop(&mut self) {
        let Some(source) = self.source.as_ref().map(|source| source.lock()) else {
            return;
        };
        // Nothing waits for the rest of the body until the next attempt.
        if let Some(pace) = source.pace.as_ref().filter(|_| !source.is_done) {
            pace.claim.set_waiting(None);
        }
    }
}

impl Body for AttemptBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let this = self.get_mut();
        let Some(shared) = &this.source else {
            return Poll::Ready(None);
        };
        let mut source = shared.lock();
        let source = &mut *source;
        let is_kept = this.next < source.kept.len() || source.kept_len < KEPT_LEN;
        if let Some(pause) = (this.pause.as_mut()).filter(|pause| !(pause.passes_kept && is_kept)) {
            ready!(pause.opened.as_mut().poll(cx));
            this.pause = None;
        }
        let sent = |left: &mut Option<u64>, chunk: &Bytes| {
            *left = left.map(|left| left.saturating_sub(chunk.len() as u64));
        };
        if let Some(chunk) = source.kept.get(this.next) {
            this.next += 1;
            sent(&mut this.left, chunk);
            return Poll::Ready(Some(Ok(Frame::data(chunk.clone()))));
        }
        if let Some(trailers) = &source.kept_trailers {
            this.next += 1;
            let is_first = this.next == source.kept.len() + 1;
            return Poll::Ready(is_first.then(|| Ok(Frame::trailers(trailers.clone()))));
        }
        if is_over(&mut source.deadline, cx) {
            source.fault = Some(Fault::Late);
            return failed("the request took too long to arrive (proxy.read-timeout)");
        }
        let Some(next) = ready!(source.poll_client(cx)) else {
            (source.is_spent, source.fault) = (true, Some(Fault::Stalled));
            return failed("the request body has stalled");
        };
        let mut frame = match next {
            Some(Ok(frame)) => frame,
            Some(Err(error)) => {
                source.is_spent = true;
                source.fault = Some(Fault::Broken);
                return failed(error);
            }
            None => {
                source.is_done = true;
                return Poll::Ready(None);
            }
        };
        source.is_done = source.body.is_end_stream();
        match frame.data_mut() {
            Some(chunk) if source.kept_len < KEPT_LEN => {
                // A short chunk would keep the whole buffer that it was read into.
                *chunk = Bytes::copy_from_slice(chunk);
                source.kept_len += chunk.len().max(LEAST_KEPT_LEN);
                source.kept.push(chunk.clone());
                this.next += 1;
            }
            None if !source.is_spent => {
                source.kept_trailers = frame.trailers_ref().cloned();
                source.is_done = true;
                this.next += 1;
            }
            _ => {
                source.is_spent = true;
                source.kept = Vec::new();
                this.next = 0;
            }
        }
        if let Some(chunk) = frame.data_ref() {
            sent(&mut this.left, chunk);
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            None => true,
            Some(source) => {
                let source = source.lock();
                self.next >= source.kept.len() + usize::from(source.kept_trailers.is_some())
                    && source.body.is_end_stream()
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        self.left.map(SizeHint::with_exact).unwrap_or_default()
    }
}

/// The body of another server: as hyper reads it, or an event stream.
pub(super) type Theirs = Either<Incoming, UnsyncBoxBody<Bytes, BodyError>>;

/// The body of an answer.
#[derive(Default)]
pub(super) struct AnswerBody {
    kind: Kind,
    /// It must have gone out by then.
    pub(super) deadline: Option<Pin<Box<Sleep>>>,
    /// The connection is in use until this is dropped.
    busy: Option<Busy>,
    _in_flight: Option<InFlight>,
    /// Keeps databases on this node: a program may write until its response ends.
    pub(super) databases: Option<super::port::LoanPause>,
    /// The classifier watches the request until this is dropped.
    pub(super) run: Option<Box<Run>>,
    /// The stream that its token names is open until this is dropped.
    pub(super) stream: Option<Arc<super::moment::Moment>>,
    /// Its request counts as running until it has gone out.
    pub(super) running: Option<Running>,
    memory: Vec<Part>,
    /// Rewrites the trailers when they come.
    pub(super) map_trailers: Option<fn(&HeaderMap) -> HeaderMap>,
    /// The last poll gave a frame, which may still be in hyper's buffer.
    is_unflushed: bool,
}

enum Kind {
    /// The body has failed, and the next poll says so.
    Broken(Option<BodyError>),
    Ours(Option<Bytes>),
    Theirs(Theirs),
    /// The body of this node's program, while it is held.
    Held(Box<Held<Theirs>>),
    /// A long body that is complete otherwise.
    Flowing(Outflow<AnswerBody>),
}

impl Default for Kind {
    fn default() -> Kind {
        Kind::Ours(None)
    }
}

impl AnswerBody {
    /// What another server sends.
    pub(super) fn theirs(body: Theirs, in_flight: Option<InFlight>) -> AnswerBody {
        AnswerBody {
            kind: Kind::Theirs(body),
            _in_flight: in_flight,
            ..AnswerBody::default()
        }
    }

    /// Words of our own.
    pub(super) fn ours(text: impl Into<Bytes>) -> AnswerBody {
        let text = text.into();
        AnswerBody {
            kind: Kind::Ours((!text.is_empty()).then_some(text)),
            ..AnswerBody::default()
        }
    }

    /// Holds the body of the program. An upgrade has none, but its head waits too.
    pub(super) fn hold(&mut self, hold: hold::Hold) -> Box<Held<Theirs>> {
        let source = match std::mem::replace(&mut self.kind, Kind::Ours(None)) {
            Kind::Theirs(body) => Some(body),
            other => {
                self.kind = other;
                None
            }
        };
        Box::new(Held::new(source, hold))
    }

    /// Takes back the result of [`hold`](AnswerBody::hold), once the head may leave.
    pub(super) fn release(&mut self, held: Box<Held<Theirs>>) {
        if !held.is_end_stream() {
            self.kind = Kind::Held(held);
        }
    }

    /// Keeps the memory of its request until it has gone out, or until its client is cut off.
    pub(super) fn keeping(mut self, memory: Vec<Part>) -> AnswerBody {
        let is_short = (self.size_hint().exact()).is_some_and(|len| len <= NARROW_LEN as u64);
        let claim = memory
            .first()
            .filter(|_| !is_short)
            .map(Part::claim)
            .cloned();
        self.memory = memory;
        match claim {
            None => self,
            Some(claim) => AnswerBody {
                kind: Kind::Flowing(Outflow::new(self, claim)),
                ..AnswerBody::default()
            },
        }
    }

    /// Holds the connection busy. A cut leaves it idle, so that it can be closed in turn.
    pub(super) fn holding(mut self, busy: Busy) -> Reporting<AnswerBody> {
        let mut claim = None;
        match &self.kind {
            Kind::Flowing(flow) => flow.change(|body| {
                claim = body.memory.first().map(Part::claim).cloned();
                body.busy = Some(busy);
            }),
            _ => self.busy = Some(busy),
        }
        Reporting(self, claim)
    }
}

impl Body for AnswerBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        let this = self.get_mut();
        if is_over(&mut this.deadline, cx) {
            return failed("the answer took too long (proxy.write-timeout)");
        }
        let polled = match &mut this.kind {
            Kind::Broken(error) => Poll::Ready(error.take().map(Err)),
            Kind::Ours(text) => Poll::Ready(text.take().map(|text| Ok(Frame::data(text)))),
            Kind::Theirs(body) => Pin::new(body).poll_frame(cx),
            Kind::Held(body) => Pin::new(&mut **body).poll_frame(cx),
            Kind::Flowing(body) => return Pin::new(body).poll_frame(cx),
        };
        let is_frame = matches!(polled, Poll::Ready(Some(Ok(_))));
        let has_ended = this.run.is_some()
            && (matches!(polled, Poll::Ready(None)) || is_frame && this.is_end_stream());
        if let Some(run) = &mut this.run {
            run.body
                .note_poll(polled.is_pending(), has_ended, std::time::Instant::now());
        }
        if std::mem::replace(&mut this.is_unflushed, is_frame)
            && let Poll::Ready(Some(Err(error))) = polled
        {
            // hyper drops its buffer at an error. It writes the buffer out while a body is pending.
            this.kind = Kind::Broken(Some(error));
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        polled.map_ok(|frame| match this.map_trailers.zip(frame.trailers_ref()) {
            Some((map, trailers)) => Frame::trailers(map(trailers)),
            None => frame,
        })
    }

    fn is_end_stream(&self) -> bool {
        match &self.kind {
            Kind::Broken(_) => false,
            Kind::Ours(text) => text.is_none(),
            Kind::Theirs(body) => body.is_end_stream(),
            Kind::Held(body) => body.is_end_stream(),
            Kind::Flowing(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.kind {
            Kind::Ours(text) => SizeHint::with_exact(text.as_ref().map_or(0, Bytes::len) as u64),
            Kind::Broken(_) => SizeHint::default(),
            // In HTTP/1.1, a body of known length has no trailers.
            _ if self.map_trailers.is_some() => SizeHint::default(),
            Kind::Held(body) => body.size_hint(),
            Kind::Flowing(body) => body.size_hint(),
            Kind::Theirs(body) => body.size_hint(),
        }
    }
}
