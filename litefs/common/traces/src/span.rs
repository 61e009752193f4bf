//! A span, from its beginning to the queue.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use hyper::HeaderMap;

use super::{Context, Tracer};

/// The most bytes that are kept of a text. With the queue's length it bounds the memory.
const MAX_TEXT_LEN: usize = 200;

/// `SpanKind`, with the numbers of OTLP's trace.proto.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Internal = 1,
    Server = 2,
    Client = 3,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Value {
    Text(String),
    Number(u64),
}

/// What the collector gets of a span.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) context: Context,
    /// Zero for the root of a trace.
    pub(super) parent_id: u64,
    pub(super) began: Instant,
    pub(super) took: Duration,
    pub(super) attributes: Vec<(&'static str, Value)>,
    pub(super) links: Vec<Context>,
    pub(super) error: Option<String>,
}

/// A span that ends when it is dropped. While traces are off, it is empty and does nothing.
pub struct Span(Option<(&'static Tracer, Box<Record>)>);

fn shortened(text: impl std::fmt::Display) -> String {
    let text = text.to_string();
    text[..text.floor_char_boundary(MAX_TEXT_LEN)].to_owned()
}

impl Span {
    pub const NONE: Span = Span(None);

    pub(super) fn begin(
        tracer: &'static Tracer,
        name: &'static str,
        kind: Kind,
        parent: Context,
    ) -> Span {
        let record = Record {
            name,
            kind,
            context: parent.child(),
            parent_id: parent.span_id,
            began: Instant::now(),
            took: Duration::ZERO,
            attributes: Vec::new(),
            links: Vec::new(),
            error: None,
        };
        Span(Some((tracer, Box::new(record))))
    }

    pub fn child(&self, name: &'static str, kind: Kind) -> Span {
        match &self.0 {
            Some((tracer, record)) => Span::begin(tracer, name, kind, record.context),
            None => Span::NONE,
        }
    }

    pub(super) fn place(&self) -> Option<(&'static Tracer, Context)> {
        (self.0.as_ref()).map(|(tracer, record)| (*tracer, record.context))
    }

    /// Returns the record, if the collector will get it.
    pub(super) fn sampled(&mut self) -> Option<&mut Record> {
        let (_, record) = self.0.as_mut()?;
        record.context.is_sampled().then_some(record)
    }

    /// Makes this span the parent of a request.
    pub fn add_to(&self, headers: &mut HeaderMap) {
        if let Some((_, context)) = self.place() {
            context.add_to(headers);
        }
    }

    pub fn text(&mut self, key: &'static str, text: impl std::fmt::Display) {
        if let Some(record) = self.sampled() {
            record.attributes.push((key, Value::Text(shortened(text))));
        }
    }

    pub fn number(&mut self, key: &'static str, number: u64) {
        if let Some(record) = self.sampled() {
            record.attributes.push((key, Value::Number(number)));
        }
    }

    pub fn fail(&mut self, why: impl std::fmt::Display) {
        if let Some(record) = self.sampled() {
            record.error = Some(shortened(format_args!("{why:#}")));
        }
    }

    /// Ends the span, and leaves it out if it took less than `least`.
    pub fn end_if_longer(mut self, least: Duration) {
        self.0.take_if(|(_, record)| record.began.elapsed() < least);
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        let Some((tracer, mut record)) = self.0.take() else {
            return;
        };
        record.took = record.began.elapsed();
        if record.context.is_sampled() && tracer.queue.try_send(record).is_err() {
            tracer.dropped_count.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::QUEUE_LEN;

    #[test]
    fn a_full_queue_drops_spans_and_long_texts_are_cut() {
        let (tracer, mut queued) = Tracer::new(0);
        let tracer = &*Box::leak(Box::new(tracer));
        for is_sampled in [true, false].repeat(QUEUE_LEN + 3) {
            let mut span =
                Span::begin(tracer, "a", Kind::Server, Context::of_new_trace(is_sampled));
            span.text("path", "€".repeat(100));
        }
        assert_eq!(queued.len(), QUEUE_LEN);
        assert_eq!(tracer.dropped_count.load(Ordering::Relaxed), 3);
        let attributes = queued.try_recv().unwrap().attributes;
        assert_eq!(attributes, [("path", Value::Text("€".repeat(66)))]);
    }
}
