//! `GET /v1/status`: the cluster as this node sees it, or a part of that.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;

use crate::status::Desk;
use litefs_api::status::{Detail, Introduction};
use litefs_rpc::error::NodeError;
use litefs_rpc::routes::{Content, Kind, Need, Route, Table};

/// Declares the route.
pub(super) fn routes(node: Option<Arc<Desk>>) -> Table {
    let detail = "how much to show. `detail=databases` omits the doctor's findings. `detail=nodes` \
                  omits findings and databases. `detail=checked` runs the doctor's checks first. \
                  litefs's own tools use `detail=summary`, `detail=history` and `detail=usage`";
    let route = Route::get("/v1/status", Need::Observer, Kind::Report)
        .does("asks all nodes for their state")
        .see("operate/monitoring.md")
        .optional(
            "only",
            "with the literal value `node`, this node reports only itself",
        )
        .optional("detail", detail)
        .optional(
            "db",
            "with `detail=summary`, only databases whose name contains this text",
        )
        .optional("choice", "for internal use")
        .optional("pick", "for internal use")
        .to(status);
    let introduction = Route::post("/v1/status/introduction", Need::Node, Kind::Report)
        .does("tells the primary the region and the address of a replica that is no member")
        .takes(Content::Json)
        .to(introduce);
    Table::new(node, [route, introduction])
}

async fn introduce(
    State(node): State<Arc<Desk>>,
    Json(introduction): Json<Introduction>,
) -> Result<Json<bool>, NodeError> {
    node.take_introduction(introduction).await.map(Json)
}

#[derive(Deserialize)]
struct StatusQuery {
    only: Option<String>,
    #[serde(default)]
    detail: Detail,
    #[serde(default)]
    db: String,
    choice: Option<String>,
    pick: Option<String>,
}

async fn status(
    State(node): State<Arc<Desk>>,
    Query(query): Query<StatusQuery>,
) -> Result<Response, NodeError> {
    if query.db.len() > litefs_base::MAX_DB_NAME_LEN {
        return Err(NodeError::BadValue {
            what: "the parameter `db` is longer than any name of a database".to_owned(),
            remedy: "search for a part of the name".to_owned(),
        });
    }
    let pick = query.pick.map(|pick| serde_json::from_str(&pick));
    let pick = pick.transpose().map_err(|_| NodeError::BadValue {
        what: "the parameter `pick` is not a list of numbers".to_owned(),
        remedy: "leave it out".to_owned(),
    })?;
    Ok(match (query.only.as_deref(), pick, query.detail) {
        _ if query.choice.is_some() => Json(node.choose(&query.db)).into_response(),
        (Some("node"), Some(pick), _) => {
            Json(node.checked_status(Detail::Summary, Some(&pick)).await).into_response()
        }
        (Some("node"), _, detail) => Json(node.checked_status(detail, None).await).into_response(),
        (.., Detail::Summary) => Json(node.summarize(&query.db).await).into_response(),
        (.., detail) => Json(node.gather(detail, None).await).into_response(),
    })
}
