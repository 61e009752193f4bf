//! Relates the waits of a commit to requests. The FUSE thread that waits does not know the request.
//!
//! A request's commit happens while the program has the request. So a wait that begins while the
//! program has exactly one writing request becomes a child of that request. With none or several,
//! it begins a trace of its own, and each of those requests gets a link to it. A job that commits
//! beside one request is taken for that request, so such a span says `litefs.related_by: time`.
//!
//! Within a thread, and between a borrower and its lender, the parent is known exactly.

use std::cell::Cell;
use std::collections::HashMap;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};

use hyper::HeaderMap;
use parking_lot::Mutex;

use super::{Context, Kind, Span, TRACER, Tracer};

/// A request keeps the links to its last waits: it responds soon after its own commit.
const MAX_LINK_COUNT: usize = 4;

thread_local! {
    /// The wait in which this thread is.
    static CURRENT: Cell<Option<Context>> = const { Cell::new(None) };
}

/// The writing requests that the program has, by the id of their span. A leaf lock.
pub(super) type Writers = Mutex<HashMap<u64, (Context, Vec<Context>)>>;

/// The span of a request that the program has.
pub struct Writer(pub Span);

impl Writer {
    /// Takes the span, and relates waits to it if the request `may_write`.
    pub fn new(span: Span, may_write: bool) -> Writer {
        if let Some((tracer, context)) = span.place().filter(|_| may_write) {
            (tracer.writers.lock()).insert(context.span_id, (context, Vec::new()));
        }
        Writer(span)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Some((tracer, context)) = self.0.place()
            && let Some((_, links)) = tracer.writers.lock().remove(&context.span_id)
            && let Some(record) = self.0.sampled()
        {
            record.links = links;
        }
    }
}

/// The span of a thread that waits. It is the parent of the waits that begin inside it.
pub struct WaitSpan {
    span: Span,
    outer: Option<Context>,
    /// It must end on its own thread.
    _not_send: PhantomData<*const ()>,
}

impl WaitSpan {
    /// Begins a wait of a program's commit or transaction.
    pub fn begin(name: &'static str, kind: Kind) -> WaitSpan {
        WaitSpan::enter(
            TRACER
                .get()
                .map_or(Span::NONE, |tracer| related(tracer, name, kind)),
        )
    }

    /// Makes a span the wait of this thread.
    pub fn enter(span: Span) -> WaitSpan {
        let outer = (span.place()).and_then(|(_, context)| CURRENT.replace(Some(context)));
        WaitSpan {
            span,
            outer,
            _not_send: PhantomData,
        }
    }
}

fn related(tracer: &'static Tracer, name: &'static str, kind: Kind) -> Span {
    if let Some(parent) = CURRENT.get() {
        return Span::begin(tracer, name, kind, parent);
    }
    let mut writers = tracer.writers.lock();
    let mut contexts = writers.values().map(|(context, _)| *context);
    let parent = match writers.len() {
        0 => Context::of_new_trace(tracer.samples()),
        1 => contexts.next().expect("one writer"),
        _ => Context::of_new_trace(contexts.any(Context::is_sampled)),
    };
    let mut span = Span::begin(tracer, name, kind, parent);
    if let Some((_, context)) = span.place().filter(|_| writers.len() > 1) {
        for (_, links) in writers.values_mut().filter(|(it, _)| it.is_sampled()) {
            if links.len() == MAX_LINK_COUNT {
                links.remove(0);
            }
            links.push(context);
        }
    }
    span.number("litefs.writing_requests", writers.len() as u64);
    if !writers.is_empty() {
        span.text("litefs.related_by", "time");
    }
    span
}

/// Makes this thread's wait, if it is in one, the parent of a request.
pub fn add_current(headers: &mut HeaderMap) {
    if let Some(context) = CURRENT.get() {
        context.add_to(headers);
    }
}

impl Deref for WaitSpan {
    type Target = Span;

    fn deref(&self) -> &Span {
        &self.span
    }
}

impl DerefMut for WaitSpan {
    fn deref_mut(&mut self) -> &mut Span {
        &mut self.span
    }
}

impl Drop for WaitSpan {
    fn drop(&mut self) {
        if self.span.place().is_some() {
            CURRENT.set(self.outer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_is_the_child_of_the_only_writing_request_and_is_linked_from_several() {
        let (tracer, mut queued) = Tracer::new(1_000_000);
        let tracer = &*Box::leak(Box::new(tracer));
        let request = |may_write| {
            let span = Span::begin(tracer, "program", Kind::Client, Context::of_new_trace(true));
            Writer::new(span, may_write)
        };
        let wait = || WaitSpan::enter(related(tracer, "wait", Kind::Internal));
        let mut ended = || queued.try_recv().unwrap();
        let id = |span: &Span| span.place().unwrap().1.span_id;

        let _reader = request(false);
        drop(wait());
        assert_eq!(ended().parent_id, 0);

        let first = request(true);
        let outer = wait();
        drop(wait());
        assert_eq!(ended().parent_id, id(&outer));
        drop(outer);
        assert_eq!(ended().parent_id, id(&first.0));

        let second = request(true);
        (0..6).for_each(|_| drop(wait()));
        let waits = Vec::from_iter((0..6).map(|_| ended()));
        assert!(waits.iter().all(|wait| wait.parent_id == 0));
        let last = Vec::from_iter(waits[2..].iter().map(|wait| wait.context));
        drop((first, second));
        assert_eq!([ended().links, ended().links], [last.clone(), last]);
        assert!(tracer.writers.lock().is_empty());
    }
}
