//! Bounds what requests cost a node: their number, rate, size and time (docs/reference/http-api.md).
//!
//! Every request for a route passes [`Limits::serve`]. Each [`Kind`] of request has its own quota,
//! so stuck exports cannot delay an election. Nodes with a certificate have a second set of quotas.

mod answer;
mod body;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tower_service::Service as _;

use super::NodeError;
use super::routes::{self, Content, Kind, Route};
use litefs_net::Rate;
use litefs_net::memory_budget::{self, MemoryBudget, Part, Use};

/// Bodies and answers up to this length are bounded by the number of requests alone.
const SMALL_LEN: usize = 64 << 10;
/// All longer bodies that are in memory have this many bytes together.
const MAX_BUFFERED_LEN: usize = 256 << 20;

/// The memory of a subscription with its connection, and of an import or export with its chunks.
const SUBSCRIPTION_LEN: usize = 24 << 10;
const COPY_LEN: usize = 1 << 20;

/// Returns the memory that a request of a route holds for long. Other routes have to work on a node
/// whose clients have used up their memory, and their quotas are small or their requests short.
fn memory_of(route: &Route) -> Option<(Use, usize)> {
    match route.kind {
        // A program waits here while it serves a request, so requests must not take this room.
        Kind::Subscription if route.path == "/v1/wait" => Some((Use::Connection, SUBSCRIPTION_LEN)),
        Kind::Subscription => Some((Use::Lasting, SUBSCRIPTION_LEN)),
        Kind::Copy => Some((Use::Request, COPY_LEN)),
        _ => None,
    }
}

/// A request's place in its quota. A route that outlives its answer takes it from the extensions.
#[derive(Clone)]
pub(super) struct QuotaSlot {
    _permit: Arc<OwnedSemaphorePermit>,
    memory: Option<Arc<Part>>,
}

/// The limits of one kind.
pub struct Rule {
    pub kind: Kind,
    pub name: &'static str,
    pub at_a_time: usize,
    pub per_second: u32,
    pub max_body_len: usize,
}

/// Reports, copies, loans and repairs each block a thread; tokio has 512 for that.
#[rustfmt::skip]
pub const RULES: [Rule; 9] = [
    Rule::new(Kind::Query,        "queries",             1024, 50_000, SMALL_LEN),
    Rule::new(Kind::Subscription, "subscriptions",       2048, 50_000, SMALL_LEN),
    Rule::new(Kind::Report,       "reports",               32,  2_000, SMALL_LEN),
    Rule::new(Kind::Copy,         "imports and exports",   64,  1_000, SMALL_LEN),
    Rule::new(Kind::Change,       "changes",               64,  1_000, SMALL_LEN),
    // A transaction has 64 MiB at most, and LTX adds to that.
    Rule::new(Kind::Loan,         "loans",                256, 50_000, 80 << 20),
    Rule::new(Kind::Repair,       "checks and repairs",    16,  1_000, 4 << 20),
    Rule::new(Kind::Stream,       "replication streams", 1024,  2_000, SMALL_LEN),
    Rule::new(Kind::Election,     "election messages",   1024, 50_000, 8 << 20),
];

impl Rule {
    const fn new(
        kind: Kind,
        name: &'static str,
        at_a_time: usize,
        per_second: u32,
        max_body_len: usize,
    ) -> Rule {
        Rule {
            kind,
            name,
            at_a_time,
            per_second,
            max_body_len,
        }
    }
}

impl Kind {
    pub fn rule(self) -> &'static Rule {
        let rule = RULES.iter().find(|rule| rule.kind == self);
        rule.expect("every kind has a rule")
    }

    /// Says whether the work runs on a thread, and so goes on when its client leaves.
    fn is_blocking(self) -> bool {
        matches!(self, Kind::Report | Kind::Copy | Kind::Loan | Kind::Repair)
    }
}

struct Quota {
    rule: Rule,
    places: Arc<Semaphore>,
    rate: Mutex<Rate>,
}

impl Quota {
    fn enter(&self) -> Result<QuotaSlot, NodeError> {
        let Rule {
            name,
            at_a_time,
            per_second,
            ..
        } = self.rule;
        let Ok(permit) = self.places.clone().try_acquire_owned() else {
            return Err(NodeError::TooMany(format!("{at_a_time} {name} at a time")));
        };
        match self.rate.lock().take(Instant::now().into_std()) {
            true => Ok(QuotaSlot {
                _permit: Arc::new(permit),
                memory: None,
            }),
            false => Err(NodeError::TooMany(format!("{per_second} {name} a second"))),
        }
    }
}

/// One set of quotas.
pub(super) struct Limits {
    quotas: Vec<Quota>,
    buffered: Arc<Semaphore>,
    budget: Arc<MemoryBudget>,
}

impl Default for Limits {
    fn default() -> Limits {
        let quotas = RULES.map(|rule| Quota {
            places: Arc::new(Semaphore::new(rule.at_a_time)),
            rate: Mutex::new(Rate::new(rule.per_second, Instant::now().into_std())),
            rule,
        });
        Limits {
            quotas: quotas.into(),
            buffered: Arc::new(Semaphore::new(MAX_BUFFERED_LEN)),
            budget: Arc::default(),
        }
    }
}

impl Limits {
    /// Makes quotas whose requests take their memory from a memory budget.
    pub(super) fn within(budget: Arc<MemoryBudget>) -> Limits {
        Limits {
            budget,
            ..Limits::default()
        }
    }

    async fn take_memory(&self, usage: Use, len: usize) -> Result<Arc<Part>, NodeError> {
        let claim = self.budget.claim();
        // Other streams keep their memory. This wait is only for stalled clients to be gone.
        let patience = match usage {
            Use::Lasting => Duration::from_millis(10),
            _ => memory_budget::PATIENCE,
        };
        let what =
            "other clients have used up its memory; raise `memory` in litefs.yml if it lasts";
        match tokio::time::timeout(patience, claim.take(usage, len)).await {
            Ok(part) => Ok(Arc::new(part)),
            Err(_) => Err(NodeError::NotReady(what.to_owned())),
        }
    }

    /// Has `router` answer a request within the limits. Cancels `connection` if the client stops
    /// reading the answer.
    pub(super) async fn serve(
        &self,
        routes: &[Route],
        mut router: Router,
        request: Request,
        connection: &CancellationToken,
    ) -> Result<Response, NodeError> {
        let (mut head, body) = request.into_parts();
        let route = routes::find(routes, &head.method, head.uri.path());
        let kind = route.map_or(Kind::Query, |route| route.kind);
        let quota = self.quotas.iter().find(|quota| quota.rule.kind == kind);
        let quota = quota.expect("every kind has a rule");
        let mut place = quota.enter()?;
        if let Some((usage, len)) = route.and_then(memory_of) {
            let head_len = memory_budget::head_len(head.uri.query().unwrap_or(""), &head.headers);
            place.memory = Some(self.take_memory(usage, len + head_len).await?);
        }
        let (body, memory) = match route.and_then(|route| route.request) {
            // It goes to the disk, whose free space bounds it.
            Some(Content::Database) => (body::paced(body), Vec::new()),
            _ => body::collect(body, quota.rule.max_body_len, &self.buffered).await?,
        };
        head.extensions.insert(place.clone());
        let work = async move {
            let response = router.call(Request::from_parts(head, body)).await;
            drop(memory);
            (super::error::as_json(response.into_response()).await, place)
        };
        let (response, place) = match kind.is_blocking() {
            true => tokio::spawn(work)
                .await
                .map_err(|error| NodeError::io("handle a request", error.into()))?,
            false => work.await,
        };
        Ok(answer::watched(response, place, connection))
    }
}
