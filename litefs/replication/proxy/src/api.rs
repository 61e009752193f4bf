//! The proxy's routes on the node's port. They report positions, and let clients that bypass the
//! proxy wait for a position.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use serde::{Deserialize, Serialize};

use super::Front;
use super::alias::Key;
use super::confirmed;
use super::freshness::{self, Confirm, PositionsReply};
use super::hosts::{self, Hosts};
use super::learning::{PageClassifier, Report, Verdicts};
use super::nodes::Nodes;
use super::port::Primary;
use super::positions::{Positions, Wanted};
use super::token::{self, Token};
use litefs_base::{DatabaseFilter, DbName};
use litefs_config::{Consistency, GoDuration};
use litefs_rpc::NodeError;
use litefs_rpc::client::path_with_queries;
use litefs_rpc::error::required;
use litefs_rpc::routes::{Form, Kind, Need, Route, Table};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Clone)]
struct Desk {
    positions: Arc<Positions>,
    nodes: Arc<Nodes>,
    classifier: Option<Arc<PageClassifier>>,
    hosts: Option<Arc<Hosts>>,
}

/// Declares the routes.
pub fn routes(front: Option<&Front>) -> Table {
    let desk = front.map(|front| Desk {
        positions: front.positions.clone(),
        nodes: front.nodes.clone(),
        classifier: front.proxy.as_ref().map(|proxy| proxy.classifier.clone()),
        hosts: front.proxy.as_ref().map(|proxy| proxy.health.hosts.clone()),
    });
    let routes = [
        Route::get("/v1/wait", Need::Observer, Kind::Subscription)
            .does("waits for a position. It can also wait for commits to be confirmed")
            .see("reference/http-api.md#waiting-for-a-position")
            .optional("db", "the database; needed unless `confirmed` is given")
            .optional("pos", "the position")
            .optional("consistency", "a level, in place of `pos`")
            .optional("timeout", "such as `5s`")
            .optional(
                "confirmed",
                "`true` waits until every commit visible on this node is confirmed",
            )
            .of(Form::Flag)
            .optional(
                "history",
                "the history number that you expect, with `confirmed`. If the node has another, \
                 the status is 409",
            )
            .optional(
                "program",
                "for the preloaded library, which gets 202 where a program would wait for itself",
            )
            .optional(
                "name",
                "the name under which `litefs doctor` counts the wait",
            )
            .may_fail(
                409,
                "The node has lost commits since it had that history number.",
            )
            .may_fail(504, "The time is over.")
            .to(wait),
        Route::get("/v1/positions", Need::Observer, Kind::Query)
            .does("shows the databases' positions (primary only)")
            .optional("db", "only these databases")
            .optional(
                "since",
                "copy the field `list` from the last response, to get only what has changed",
            )
            .to(positions_route),
        Route::post("/v1/routing", Need::Node, Kind::Query)
            .does("exchanges a replica's report for the table of pages")
            .see("internals/formats/pages.md")
            .required("report", "the report, as JSON")
            .to(pages_route),
        Route::get(hosts::PATH, Need::Node, Kind::Query)
            .does("lists the hosts under which visitors get pages")
            .see("internals/formats/pages.md#the-hosts-of-visitors")
            .to(async |State(desk): State<Desk>| Json(desk.hosts.map(|hosts| hosts.list()))),
    ];
    Table::new(desk, routes)
}

#[derive(Deserialize)]
struct PositionsQuery {
    db: Option<String>,
    since: Option<String>,
}

async fn positions_route(
    State(desk): State<Desk>,
    Query(query): Query<PositionsQuery>,
) -> Result<Json<PositionsReply>, NodeError> {
    let list = query.db.unwrap_or_default();
    let filter = freshness::parse_filter(&list).ok_or_else(|| {
        let start: String = list.chars().take(80).collect();
        bad("db", format!("{start:?} is not a list of database names"))
    })?;
    let only = match filter.patterns() {
        [name] if !name.as_str().contains(['*', '?']) => name.as_str().parse().ok(),
        _ => None,
    };
    let wanted = Wanted { filter, only };
    let own = freshness::own(&desk.positions, &wanted, query.since.as_deref()).await;
    let list = own.ok_or_else(|| NodeError::NotPrimary {
        primary: desk.positions.node.cluster.primary_hostname(),
    })?;
    let mut reply = PositionsReply::from(list);
    reply.pages = desk.classifier.map(|classifier| classifier.version());
    Ok(Json(reply))
}

#[derive(Deserialize)]
struct PagesQuery {
    report: Option<String>,
}

async fn pages_route(
    State(desk): State<Desk>,
    Query(query): Query<PagesQuery>,
) -> Result<Json<Verdicts>, NodeError> {
    let report = serde_json::from_str::<Report>(&required(query.report, "report")?);
    let report = report.map_err(|error| bad("report", error))?;
    let no_proxy = || bad("report", "this node has no proxy");
    Ok(Json(desk.classifier.ok_or_else(no_proxy)?.hear(&report)))
}

#[derive(Deserialize)]
struct WaitQuery {
    db: Option<String>,
    pos: Option<String>,
    consistency: Option<String>,
    timeout: Option<String>,
    #[serde(default)]
    confirmed: bool,
    history: Option<String>,
    program: Option<confirmed::Program>,
    name: Option<String>,
}

/// What `GET /v1/wait` says.
#[derive(Debug, Serialize, Deserialize)]
pub struct Waited {
    /// The database.
    pub db: String,
    /// Where it is here, as in its `-pos` file; nothing if it is not here.
    pub position: Option<String>,
    /// The same, for the header `Litefs-Position` and the cookie.
    pub token: Option<String>,
}

/// The path of a question.
#[must_use]
pub fn wait_path(
    db: &str,
    pos: Option<&str>,
    consistency: Option<&str>,
    timeout: Duration,
) -> String {
    let timeout = format!("{}ms", timeout.as_millis());
    let mut query = vec![("db", db)];
    query.extend(pos.map(|pos| ("pos", pos)));
    query.extend(consistency.map(|level| ("consistency", level)));
    query.push(("timeout", &timeout));
    path_with_queries("/v1/wait", &query)
}

async fn wait(
    State(desk): State<Desk>,
    Query(query): Query<WaitQuery>,
) -> Result<Response, NodeError> {
    let timeout = match query.timeout.as_deref().filter(|text| !text.is_empty()) {
        None => DEFAULT_TIMEOUT,
        Some(text) => {
            let parsed = text.parse::<GoDuration>();
            let parsed = parsed.map_err(|e| bad("timeout", e))?;
            parsed.positive().unwrap_or_default().min(MAX_TIMEOUT)
        }
    };
    // An empty number is a mistake, which matters only while a database is gated.
    let history = (query.history.as_deref().map(str::trim))
        .filter(|text| !text.is_empty() || desk.positions.node.gate.is_gating());
    if query.confirmed {
        if query.pos.is_some() || query.consistency.is_some() {
            let why = "it cannot be combined with pos or consistency";
            return Err(bad("confirmed", why));
        }
        let why = "it is not a number: pass that of the header Litefs-History";
        let history = history.map(|text| text.parse().map_err(|_| bad("history", why)));
        let (gate, began) = (&*desk.positions.node.gate, std::time::Instant::now());
        let response = confirmed::wait(gate, history.transpose()?, query.program, timeout).await?;
        if let Some(name) = query.name.filter(|_| response.status().is_success()) {
            gate.note_call(&name, began.elapsed());
        }
        return Ok(response);
    }
    if history.is_some() {
        return Err(bad("history", "it needs confirmed=true"));
    }
    let db: DbName = required(query.db, "db")?.parse()?;
    let positions = &desk.positions;
    let key = Key::of(positions.node.cluster.cluster_id().as_deref());
    let goal = goal(&db, key, query.pos.as_deref(), query.consistency.as_deref())?;
    if positions.node.databases.progress(&db).is_none() && !positions.node.databases.may_come(&db) {
        return Err(NodeError::NotFound(db));
    }
    let reached = tokio::time::timeout(timeout, desk.reach(&db, &goal)).await;
    let progress = positions.node.databases.progress(&db);
    let waited = Waited {
        db: db.to_string(),
        position: progress.map(|at| at.pos.to_string()),
        token: progress.map(|at| Token::of(db.clone(), at.into()).to_text()),
    };
    if reached.is_ok() {
        return Ok(Json(waited).into_response());
    }
    let at = waited.position.as_deref().unwrap_or("not on this node yet");
    let not_yet = match &goal {
        Goal::Seen(token) => format!("not at {}", token.to_text()),
        Goal::Level(level) => format!("not confirmed as {level} by a primary"),
    };
    let body = serde_json::json!({
        "error": format!("after {timeout:?}, {db} is {not_yet}: it is at {at}"),
        "action": "ask the primary, or wait longer; see `litefs status` for lag",
        "db": waited.db, "position": waited.position, "token": waited.token,
    });
    Ok((StatusCode::GATEWAY_TIMEOUT, Json(body)).into_response())
}

fn bad(name: &'static str, why: impl std::fmt::Display) -> NodeError {
    let why = why.to_string();
    NodeError::BadParameter { name, why }
}

enum Goal {
    Seen(Token),
    Level(Consistency),
}

fn goal(
    db: &DbName,
    key: Key,
    pos: Option<&str>,
    consistency: Option<&str>,
) -> Result<Goal, NodeError> {
    let given = |text: Option<&str>| text.filter(|text| !text.is_empty()).map(str::to_owned);
    match (given(pos), given(consistency)) {
        (Some(_), Some(_)) => Err(bad("consistency", "it cannot be combined with pos")),
        (None, None) => Err(NodeError::MissingParameter("pos")),
        (Some(text), None) => {
            let token = Token::parse(text.trim(), Some(db)).map_err(|e| bad("pos", e))?;
            let aliased = token.iter().find(|(name, _)| key.is_alias(name, db));
            match token.get(db).or(aliased.map(|(_, seen)| seen)) {
                _ if token.rest.is_some() => Ok(Goal::Level(Consistency::Strong)),
                Some(seen) => Ok(Goal::Seen(Token::of(db.clone(), *seen))),
                None => Err(bad("pos", format!("it has no position for {db}"))),
            }
        }
        (None, Some(text)) => match text.parse().map_err(|e| bad("consistency", e))? {
            Consistency::Session => Err(bad(
                "consistency",
                "session needs the client's position: give it as pos",
            )),
            level => Ok(Goal::Level(level)),
        },
    }
}

impl Desk {
    async fn reach(&self, db: &DbName, goal: &Goal) {
        let positions = &self.positions;
        match goal {
            Goal::Seen(token) => {
                positions.capture(std::slice::from_ref(db)).await;
                positions.reach_and_show(token).await;
            }
            Goal::Level(Consistency::Eventual | Consistency::Session) => {}
            Goal::Level(Consistency::Strong | Consistency::Bounded(_)) => {
                let asked = Instant::now();
                // The name is one, so it is a pattern.
                let patterns = db.as_str().parse().into_iter().collect();
                let filter = DatabaseFilter::new(patterns);
                let confirm = Arc::new(Confirm::new(
                    positions.clone(),
                    self.nodes.clone(),
                    filter,
                    Some(db.clone()),
                ));
                loop {
                    let changed = positions.node.cluster.primary_changed();
                    if let Some(evidence) = confirm.ask(asked).await {
                        return positions.reach_and_show(&evidence.lacking).await;
                    }
                    let pause = match positions.node.cluster.primary() {
                        Primary::Unknown => Duration::from_secs(1),
                        _ => Duration::from_millis(50),
                    };
                    let _ = tokio::time::timeout(pause, changed).await;
                }
            }
        }
    }
}

/// Reads what `-pos` of `litefs wait` says.
///
/// # Errors
/// It is no position.
pub fn check_pos(db: &DbName, text: &str) -> Result<(), token::TokenError> {
    Token::parse(text.trim(), Some(db)).map(drop)
}
