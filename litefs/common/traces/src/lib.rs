//! OpenTelemetry traces of requests through the proxy, of loans, and of the wait for a majority.
//!
//! ```text
//! proxy ─▶ span ──────────────┐
//!            │ by time        ├─▶ bounded queue ─▶ export ─▶ collector
//! FUSE thread ─▶ waits ─▶ span┘
//! ```
//! Without `otlp.endpoint` there is no `Tracer`. Each function then only looks at one pointer, and
//! `traceparent` passes through the proxy as any other header. No function waits for the collector.
//!
//! This crate knows `config`, but none of the parts that it traces.

#![allow(missing_docs, reason = "only other parts of litefs use this crate")]

mod context;
mod export;
mod span;
mod waits;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use hyper::HeaderMap;
use tokio::sync::mpsc;

pub use context::Context;
pub use export::{Exporter, Transport};
pub use span::{Kind, Span};
pub use waits::{WaitSpan, Writer, add_current};

use litefs_config::Otlp;

/// How many ended spans wait for the collector. Further ones are dropped.
const QUEUE_LEN: usize = 2048;

static TRACER: OnceLock<Tracer> = OnceLock::new();

struct Tracer {
    sampled_per_million: u32,
    queue: mpsc::Sender<Box<span::Record>>,
    writers: waits::Writers,
    sent_count: AtomicU64,
    dropped_count: AtomicU64,
}

impl Tracer {
    fn new(sampled_per_million: u32) -> (Tracer, mpsc::Receiver<Box<span::Record>>) {
        let (queue, queued) = mpsc::channel(QUEUE_LEN);
        let tracer = Tracer {
            sampled_per_million,
            queue,
            writers: waits::Writers::default(),
            sent_count: AtomicU64::new(0),
            dropped_count: AtomicU64::new(0),
        };
        (tracer, queued)
    }

    /// Decides whether a new trace is recorded.
    fn samples(&self) -> bool {
        rand::random_range(0..1_000_000) < self.sampled_per_million
    }
}

/// Switches traces on for this process. `resource` has the attributes that describe the node.
pub fn start(config: &Otlp, resource: &[(&str, &str)], transport: Box<dyn Transport>) -> Exporter {
    let (tracer, queued) = Tracer::new(config.sampled_per_million);
    let tracer = TRACER.get_or_init(|| tracer);
    Exporter::start(tracer, queued, config, resource, transport)
}

pub fn is_on() -> bool {
    TRACER.get().is_some()
}

/// Begins the span of a request that has arrived, in the caller's trace if it names one.
pub fn serve(name: &'static str, headers: &mut HeaderMap) -> Span {
    let Some(tracer) = TRACER.get() else {
        return Span::NONE;
    };
    let context = Context::take_from(headers);
    let context = context.unwrap_or_else(|| Context::of_new_trace(tracer.samples()));
    Span::begin(tracer, name, Kind::Server, context)
}

/// Returns how many spans were sent and how many were dropped, if traces are on.
pub fn counts() -> Option<[u64; 2]> {
    let tracer = TRACER.get()?;
    Some([&tracer.sent_count, &tracer.dropped_count].map(|count| count.load(Ordering::Relaxed)))
}
