//! Sends the queued spans to the collector, as OTLP over HTTP in JSON.
//!
//! OTLP's JSON is that of Protobuf, except that ids are hex digits and enums are numbers. A batch
//! that fails is dropped, so a dead collector costs one request a second while spans arrive. No
//! timer runs while the queue is empty.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use hyper::body::Bytes;
use hyper::header::CONTENT_TYPE;
use hyper::{Request, StatusCode};
use serde_json::{Value as Json, json};
use tokio::sync::mpsc::Receiver;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::span::{Record, Value};
use super::{Context, Tracer};
use litefs_base::complaint::Complaint;
use litefs_base::{clock, version};
use litefs_config::Otlp;

const BATCH_LEN: usize = 256;
/// How long spans gather after a batch that was not full.
const GATHER: Duration = Duration::from_millis(200);
/// The pause after a failure.
const PAUSE: Duration = Duration::from_secs(1);
/// The default of `OTEL_EXPORTER_OTLP_TIMEOUT`.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long a node that stops waits for its last spans.
const LAST_BATCHES: Duration = Duration::from_secs(1);
/// `STATUS_CODE_ERROR` of trace.proto.
const ERROR: u8 = 2;

/// The client by which spans reach the collector, over HTTP or HTTPS.
pub trait Transport: Send + Sync {
    /// Returns the status of the response, or why none came.
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, Result<StatusCode, String>>;
}

/// The task that sends.
pub struct Exporter {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Exporter {
    pub(super) fn start(
        tracer: &'static Tracer,
        queued: Receiver<Box<Record>>,
        config: &Otlp,
        resource: &[(&str, &str)],
        transport: Box<dyn Transport>,
    ) -> Exporter {
        let service = [
            ("service.name", &*config.service_name),
            ("service.version", version::text()),
        ];
        let known = (service.iter().chain(resource)).filter(|(_, text)| !text.is_empty());
        let attributes = known.map(|(key, text)| attribute(key, &Value::Text((*text).to_owned())));
        let collector = Collector {
            transport,
            config: config.clone(),
            resource: json!({ "attributes": Json::from_iter(attributes) }),
        };
        let stop = CancellationToken::new();
        let task = tokio::spawn(run(tracer, queued, collector, stop.clone()));
        Exporter { stop, task }
    }

    /// Sends the last spans, if the collector takes them in a moment.
    pub async fn stop(self) {
        self.stop.cancel();
        let _ = tokio::time::timeout(LAST_BATCHES, self.task).await;
    }
}

#[expect(clippy::disallowed_methods, reason = "gathers a batch")]
async fn run(
    tracer: &'static Tracer,
    mut queued: Receiver<Box<Record>>,
    collector: Collector,
    stop: CancellationToken,
) {
    let (mut batch, mut complaint) = (Vec::new(), Complaint::new());
    loop {
        let count = tokio::select! {
            biased;
            count = queued.recv_many(&mut batch, BATCH_LEN) => count,
            () = stop.cancelled() => return,
        };
        let body = encode(&collector.resource, batch.drain(..));
        let (counter, pause) = match collector.send(body).await {
            Ok(()) => {
                if complaint.end() {
                    tracing::info!("the collector takes traces again");
                }
                (&tracer.sent_count, GATHER)
            }
            Err(error) => {
                if complaint.admit(&error, Instant::now()) {
                    tracing::warn!(
                        url = %collector.config.url, error,
                        "traces are dropped: check that otlp.endpoint takes OTLP over HTTP, usually on port 4318"
                    );
                }
                (&tracer.dropped_count, PAUSE)
            }
        };
        counter.fetch_add(count as u64, Ordering::Relaxed);
        if pause == PAUSE || count < BATCH_LEN {
            stop.run_until_cancelled(tokio::time::sleep(pause)).await;
        }
    }
}

struct Collector {
    transport: Box<dyn Transport>,
    config: Otlp,
    resource: Json,
}

impl Collector {
    async fn send(&self, body: String) -> Result<(), String> {
        let mut head = Request::post(&self.config.url).header(CONTENT_TYPE, "application/json");
        for (name, value) in &self.config.headers {
            head = head.header(name, value);
        }
        let request = head.body(body.into()).map_err(|error| error.to_string())?;
        match tokio::time::timeout(PATIENCE, self.transport.send(request)).await {
            Ok(Ok(status)) if status.is_success() => Ok(()),
            Ok(Ok(status)) => Err(format!("the collector responds with {status}")),
            Ok(Err(error)) => Err(error),
            Err(_) => Err(format!("no response within {PATIENCE:?}")),
        }
    }
}

/// Writes an `ExportTraceServiceRequest`. Only one span at a time is a tree in memory.
fn encode(resource: &Json, records: impl Iterator<Item = Box<Record>>) -> String {
    let mut body = format!(
        r#"{{"resourceSpans":[{{"resource":{resource},"scopeSpans":[{{"scope":{{"name":"litefs"}},"spans":["#
    );
    let now = (Instant::now(), clock::since_1970());
    for (index, record) in records.enumerate() {
        if index > 0 {
            body.push(',');
        }
        body += &span(&record, now.1.saturating_sub(now.0 - record.began)).to_string();
    }
    body + "]}]}]}"
}

fn span(record: &Record, began: Duration) -> Json {
    let attributes = (record.attributes.iter()).map(|(key, value)| attribute(key, value));
    let mut span = ids(&record.context);
    span["name"] = record.name.into();
    span["kind"] = (record.kind as u8).into();
    span["startTimeUnixNano"] = began.as_nanos().to_string().into();
    span["endTimeUnixNano"] = (began + record.took).as_nanos().to_string().into();
    span["attributes"] = attributes.collect();
    if record.parent_id != 0 {
        span["parentSpanId"] = format!("{:016x}", record.parent_id).into();
    }
    if !record.links.is_empty() {
        span["links"] = record.links.iter().map(ids).collect();
    }
    if let Some(error) = &record.error {
        span["status"] = json!({ "code": ERROR, "message": error });
    }
    span
}

fn ids(context: &Context) -> Json {
    json!({
        "traceId": format!("{:032x}", context.trace_id),
        "spanId": format!("{:016x}", context.span_id),
    })
}

fn attribute(key: &str, value: &Value) -> Json {
    match value {
        Value::Text(text) => json!({ "key": key, "value": { "stringValue": text } }),
        Value::Number(number) => json!({ "key": key, "value": { "intValue": number.to_string() } }),
    }
}
