//! The routes by which the primary lends databases. `rpc::loans` has the responses.

use std::sync::Arc;

use axum::Json;
use axum::body::Bytes;
use axum::extract::{Query, State};
use axum::http::HeaderMap;
use serde::Deserialize;

use crate::Lender;
use litefs_base::DbName;
use litefs_protocol::loans::lending::Holder;
use litefs_rpc::error::{NodeError, required};
use litefs_rpc::loans::{Loan, Taken};
use litefs_rpc::routes::{Content, Form, Kind, Need, Route, Table};
use litefs_rpc::server::blocking;
use litefs_traces::{self as traces, WaitSpan};

/// Declares the routes.
pub fn routes(node: Option<Arc<Lender>>) -> Table {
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
            .optional(
                "awaits",
                "with `renew`, a loan for which that process waits",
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
    awaits: Option<String>,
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
    let mut span = WaitSpan::enter(traces::serve(name, &mut headers));
    work().inspect_err(|error| span.fail(error))
}

async fn lend(
    State(node): State<Arc<Lender>>,
    Query(query): Query<LoanQuery>,
    headers: HeaderMap,
) -> Result<Json<Loan>, NodeError> {
    let is_renewal = query.renew;
    let holder = Holder {
        node: printable(query.node.as_deref()),
        process: printable(query.process.as_deref()),
    };
    let awaited = printable(query.awaits.as_deref());
    let (db, id) = query.read()?;
    let lend = move || match is_renewal {
        true => {
            if let Some(awaited) = awaited {
                node.note_wait(&db, &id, &awaited);
            }
            node.renew(&db, &id, holder)
        }
        false => traced("lend", headers, || node.lend(&db, &id)),
    };
    blocking(lend).await.map(Json)
}

async fn take_back(
    State(node): State<Arc<Lender>>,
    Query(query): Query<LoanQuery>,
) -> Result<Json<serde_json::Value>, NodeError> {
    let (db, id) = query.read()?;
    blocking(move || node.take_back(&db, &id)).await?;
    Ok(Json(serde_json::json!({})))
}

async fn commit(
    State(node): State<Arc<Lender>>,
    Query(query): Query<LoanQuery>,
    headers: HeaderMap,
    ltx: Bytes,
) -> Result<Json<Taken>, NodeError> {
    let (db, id) = query.read()?;
    let commit = move || traced("take commit", headers, || node.commit(&db, &id, ltx));
    blocking(commit).await.map(Json)
}

async fn adopt(
    State(node): State<Arc<Lender>>,
    Query(query): Query<LoanQuery>,
) -> Result<Json<serde_json::Value>, NodeError> {
    let db: DbName = required(query.name, "name")?.parse()?;
    blocking(move || node.adopt(&db)).await?;
    Ok(Json(serde_json::json!({})))
}
