//! Databases on loan from the primary to another node, with LiteFS's names.
//!
//! The borrower chooses the id of a loan. A request that gets status 409 must not be retried: the
//! loan has ended, or the transaction does not begin at the database's position. After any other
//! failure, a request may be retried.

use std::sync::Arc;

use axum::Json;
use axum::body::Bytes;
use axum::extract::{Query, State};
use axum::http::HeaderMap;
use serde::{Deserialize, Serialize};

use super::error::NodeError;
use super::error::required;
use super::routes::{Content, Form, Kind, Need, Route, Table};
use super::server::blocking;
use litefs_base::DbName;
use litefs_protocol::loans::lending::Holder;
use litefs_traces::{self as traces, Wait};

/// Answer of `POST /halt`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Loan {
    /// As it was asked for.
    pub id: String,
    /// Where the database is, as in its `-pos` file: the borrower has to come there first.
    pub pos: String,
    /// Epoch in which it is lent.
    pub epoch: u64,
    /// How long it is good unless it is renewed.
    pub ttl_ms: u64,
    /// Whether others wait for it: who does not need it gives it back.
    #[serde(default)]
    pub is_wanted: bool,
    /// How long the request waited for its turn. `ttl_ms` counts from the end of that wait.
    #[serde(default)]
    pub waited_ms: u64,
}

/// Answer of `POST /tx`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Taken {
    /// As in [`Loan`].
    #[serde(default)]
    pub is_wanted: bool,
}

/// What the routes need of the node. Calls block.
pub trait LoansApi: Send + Sync + 'static {
    /// Lends a database.
    ///
    /// # Errors
    /// `NotPrimary`, `NotFound`, `InUse` while somebody else writes it.
    fn lend(&self, db: &DbName, id: &str) -> Result<Loan, NodeError>;
    /// Goes on lending it.
    ///
    /// # Errors
    /// `NotPrimary`, `Conflict` if the loan is over.
    fn renew(&self, db: &DbName, id: &str, holder: Holder) -> Result<Loan, NodeError>;
    /// Takes it back; one that is over already is no error.
    ///
    /// # Errors
    /// Disk.
    fn take_back(&self, db: &DbName, id: &str) -> Result<(), NodeError>;
    /// Takes a transaction.
    ///
    /// # Errors
    /// `Conflict`: it is refused for good. Otherwise it is not known whether it takes place.
    fn commit(&self, db: &DbName, id: &str, ltx: Bytes) -> Result<Taken, NodeError>;
    /// Makes a database of a replicated file that SQLite opens on another node.
    ///
    /// # Errors
    /// `NotPrimary`, `NotFound` if the file is missing or no database.
    fn adopt(&self, db: &DbName) -> Result<(), NodeError>;
}

type Node = Arc<dyn LoansApi>;

/// Declares the routes.
pub fn routes(node: Option<Node>) -> Table {
    let routes = [
        Route::post("/halt", Need::Node, Kind::Loan)
            .does("borrows a database")
            .see("internals/forwarding.md#loans")
            .required("name", "the database")
            .required("id", "the loan")
            .optional("renew", "`true` extends the loan")
            .of(Form::Flag)
            .optional("node", "with `renew`, the name of the borrower")
            .optional(
                "process",
                "with `renew`, the process that keeps the database",
            )
            .may_fail(423, "Another program writes the database.")
            .to(lend),
        Route::delete("/halt", Need::Node, Kind::Loan)
            .does("returns a borrowed database")
            .required("name", "the database")
            .required("id", "the loan")
            .to(take_back),
        Route::post("/tx", Need::Node, Kind::Loan)
            .does("sends a commit on a borrowed database, as an LTX file")
            .required("name", "the database")
            .required("lockID", "the loan")
            .takes(Content::Media("application/octet-stream"))
            .to(commit),
        Route::post("/adopt", Need::Node, Kind::Loan)
            .does("makes a database of a replicated file")
            .required("name", "the file")
            .to(adopt),
    ];
    Table::new(node, routes)
}

#[derive(Deserialize)]
struct LoanQuery {
    name: Option<String>,
    #[serde(alias = "lockID")]
    id: Option<String>,
    #[serde(default)]
    renew: bool,
    node: Option<String>,
    process: Option<String>,
}

impl LoanQuery {
    fn read(self) -> Result<(DbName, String), NodeError> {
        Ok((
            required(self.name, "name")?.parse()?,
            required(self.id, "id")?,
        ))
    }
}

/// Makes a name from another node fit for a log and a terminal.
fn printable(name: Option<&str>) -> Option<String> {
    const MAX_CHAR_COUNT: usize = 128;
    let chars = name?.chars().filter(|c| !c.is_control());
    Some(String::from_iter(chars.take(MAX_CHAR_COUNT))).filter(|it| !it.is_empty())
}

/// Does the work of a request as a span in the borrower's trace.
fn traced<T>(
    name: &'static str,
    mut headers: HeaderMap,
    work: impl FnOnce() -> Result<T, NodeError>,
) -> Result<T, NodeError> {
    let mut span = Wait::enter(traces::serve(name, &mut headers));
    work().inspect_err(|error| span.fail(error))
}

async fn lend(
    State(node): State<Node>,
    Query(query): Query<LoanQuery>,
    headers: HeaderMap,
) -> Result<Json<Loan>, NodeError> {
    let is_renewal = query.renew;
    let holder = Holder {
        node: printable(query.node.as_deref()),
        process: printable(query.process.as_deref()),
    };
    let (db, id) = query.read()?;
    let lend = move || match is_renewal {
        true => node.renew(&db, &id, holder),
        false => traced("lend", headers, || node.lend(&db, &id)),
    };
    blocking(lend).await.map(Json)
}

async fn take_back(
    State(node): State<Node>,
    Query(query): Query<LoanQuery>,
) -> Result<Json<serde_json::Value>, NodeError> {
    let (db, id) = query.read()?;
    blocking(move || node.take_back(&db, &id)).await?;
    Ok(Json(serde_json::json!({})))
}

async fn commit(
    State(node): State<Node>,
    Query(query): Query<LoanQuery>,
    headers: HeaderMap,
    ltx: Bytes,
) -> Result<Json<Taken>, NodeError> {
    let (db, id) = query.read()?;
    let commit = move || traced("take commit", headers, || node.commit(&db, &id, ltx));
    blocking(commit).await.map(Json)
}

async fn adopt(
    State(node): State<Node>,
    Query(query): Query<LoanQuery>,
) -> Result<Json<serde_json::Value>, NodeError> {
    let db: DbName = required(query.name, "name")?.parse()?;
    blocking(move || node.adopt(&db)).await?;
    Ok(Json(serde_json::json!({})))
}
