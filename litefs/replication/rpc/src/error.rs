//! Errors of the HTTP API: the one place where a reason becomes a status.
//!
//! Body: `{"error": what is wrong, "action": what to do about it}`.

use std::io;

use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};

use litefs_base::{DbName, DbNameError};
use litefs_ranges::diverged_entry::FindError;
use litefs_stream::message::PROTOCOL;

/// The action for an error of the backup, whose own text says what to do.
pub const BACKUP_REMEDY: &str = "see docs/operate/backups.md";

/// A longer refusal of axum quotes a long request. Only its status is shown.
const MAX_REFUSAL_LEN: usize = 4096;

/// Why the node cannot do what was asked.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// A query parameter is missing.
    #[error("query parameter {0:?} is missing")]
    MissingParameter(&'static str),
    /// A query parameter has a value that it cannot have.
    #[error("query parameter {name}: {why}")]
    BadParameter {
        /// Which.
        name: &'static str,
        /// The reason.
        why: String,
    },
    /// A value that cannot be, with what to write instead.
    #[error("{what}")]
    BadValue {
        /// The reason.
        what: String,
        /// What to do.
        remedy: String,
    },
    /// Not a database name.
    #[error(transparent)]
    Name(#[from] DbNameError),
    /// No such database.
    #[error("database {0} does not exist on this node")]
    NotFound(DbName),
    /// A name that stands for something else.
    #[error("{db} cannot name a database: {why}")]
    Reserved {
        /// The name.
        db: DbName,
        /// What it stands for.
        why: &'static str,
    },
    /// The caller has not proved what it is.
    #[error("{0}")]
    Unauthorized(&'static str),
    /// The caller is known, and may not do this.
    #[error("{what}")]
    Forbidden {
        /// What stands against it.
        what: String,
        /// What to do.
        remedy: String,
    },
    /// The node has as many requests of this kind as it takes.
    #[error("the node takes at most {0}; nothing of this request was done")]
    TooMany(String),
    /// The body is too long.
    #[error("the body of a request to this route has at most {max_len} bytes")]
    TooLarge {
        /// The limit.
        max_len: usize,
    },
    /// The body does not arrive.
    #[error("the body of the request came too slowly")]
    TooSlow,
    /// No such endpoint.
    #[error("no such endpoint: {0}")]
    NoEndpoint(String),
    /// No incident has this id.
    #[error("no incident has the id {0:?}")]
    NoIncident(String),
    /// The endpoint has other methods.
    #[error("wrong method: {request}")]
    WrongMethod {
        /// The request's method and path.
        request: String,
        /// The endpoint's methods, with commas.
        allowed: String,
    },
    /// Only the primary can.
    #[error("this node is not the primary")]
    NotPrimary {
        /// Who is, if known.
        primary: Option<String>,
    },
    /// The bytes sent are not a database.
    #[error("database {db}: {why}")]
    BadDatabase {
        /// Which.
        db: DbName,
        /// What is wrong with them.
        why: String,
    },
    /// Programs hold locks that stand against it.
    #[error("{what}: {source}")]
    Locked {
        /// What was being done.
        what: String,
        /// What SQLite said.
        #[source]
        source: rusqlite::Error,
    },
    /// Not the identity of a node.
    #[error("{0:?} is not a node id")]
    BadNodeId(String),
    /// It does not fit with how the cluster is.
    #[error("{what}")]
    Conflict {
        /// What does not fit.
        what: String,
        /// What to do.
        remedy: String,
    },
    /// No such entry of diverged transactions.
    #[error(transparent)]
    Diverged(#[from] FindError),
    /// An entry of diverged transactions lacks the requested part.
    #[error("lost branch {id}: {what}")]
    NotKept {
        /// Its id.
        id: String,
        /// What it does not have, and why.
        what: String,
        /// What to do.
        remedy: String,
    },
    /// The backup cannot do it.
    #[error("{what}")]
    Backup {
        /// The status of the response.
        status: StatusCode,
        /// The reason, and what to do.
        what: String,
    },
    /// The stream endpoint needs an upgrade.
    #[error("this endpoint speaks {PROTOCOL} after an HTTP/1.1 upgrade")]
    UpgradeRequired,
    /// Another program writes it.
    #[error("{0} is being written, here or on another node, or its halt lock is held")]
    InUse(DbName),
    /// The node is starting, stopping, or electing.
    #[error("not ready: {0}")]
    NotReady(String),
    /// Disk failure.
    #[error("{what}")]
    Io {
        /// What was being done.
        what: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

/// Returns the value of a required query parameter. Fails if the value is missing or empty.
pub fn required(value: Option<String>, name: &'static str) -> Result<String, NodeError> {
    let value = value.filter(|value| !value.is_empty());
    value.ok_or(NodeError::MissingParameter(name))
}

impl NodeError {
    pub fn conflict(what: impl Into<String>, remedy: impl Into<String>) -> NodeError {
        let (what, remedy) = (what.into(), remedy.into());
        NodeError::Conflict { what, remedy }
    }

    pub fn io(what: impl Into<String>, source: io::Error) -> NodeError {
        let what = what.into();
        NodeError::Io { what, source }
    }

    fn status(&self) -> StatusCode {
        match self {
            NodeError::MissingParameter(_)
            | NodeError::BadParameter { .. }
            | NodeError::BadValue { .. }
            | NodeError::Name(_)
            | NodeError::Reserved { .. }
            | NodeError::BadNodeId(_)
            | NodeError::Diverged(FindError::NoId(_))
            | NodeError::BadDatabase { .. } => StatusCode::BAD_REQUEST,
            NodeError::NotFound(_)
            | NodeError::NoEndpoint(_)
            | NodeError::NoIncident(_)
            | NodeError::NotKept { .. }
            | NodeError::Diverged(FindError::None { .. }) => StatusCode::NOT_FOUND,
            NodeError::Locked { .. }
            | NodeError::Conflict { .. }
            | NodeError::Diverged(FindError::Several { .. }) => StatusCode::CONFLICT,
            NodeError::Diverged(_) => StatusCode::INTERNAL_SERVER_ERROR,
            NodeError::Backup { status, .. } => *status,
            NodeError::NotPrimary { .. } | NodeError::NotReady(_) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            NodeError::WrongMethod { .. } => StatusCode::METHOD_NOT_ALLOWED,
            NodeError::Unauthorized(_) => StatusCode::UNAUTHORIZED,
            NodeError::Forbidden { .. } => StatusCode::FORBIDDEN,
            NodeError::TooMany(_) => StatusCode::TOO_MANY_REQUESTS,
            NodeError::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
            NodeError::TooSlow => StatusCode::REQUEST_TIMEOUT,
            NodeError::InUse(_) => StatusCode::LOCKED,
            NodeError::UpgradeRequired => StatusCode::UPGRADE_REQUIRED,
            NodeError::Io { source, .. } if source.kind() == io::ErrorKind::StorageFull => {
                StatusCode::INSUFFICIENT_STORAGE
            }
            NodeError::Io { .. } => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }

    fn action(&self) -> String {
        match self {
            NodeError::MissingParameter(name) => format!("add ?{name}=... to the address"),
            NodeError::BadParameter { name, .. } => format!("give another {name}; see docs/develop/proxy.md"),
            NodeError::Name(_) => {
                "name the database as in the mount, for instance my.db".to_owned()
            }
            NodeError::WrongMethod { allowed, .. } => format!("use {allowed}"),
            NodeError::Reserved { .. } => "choose another name".to_owned(),
            NodeError::BadNodeId(_) => "take one from GET /v1/cluster: 16 hex digits".to_owned(),
            NodeError::Unauthorized(_) => {
                "run the command on the node, as the user of `litefs mount`, or set LITEFS_TOKEN \
                 and LITEFS_CA_FILE; a node needs the cluster's secret; see docs/operate/security.md"
                    .to_owned()
            }
            NodeError::BadValue { remedy, .. }
            | NodeError::Forbidden { remedy, .. }
            | NodeError::Conflict { remedy, .. }
            | NodeError::NotKept { remedy, .. } => remedy.clone(),
            NodeError::Diverged(FindError::NoId(_)) => {
                "give an id, or at least the first four hex digits of it, as `litefs lost list` shows it"
                    .to_owned()
            }
            NodeError::Diverged(_) => {
                "see `litefs lost list` on the node that diverged (GET /v1/lost)".to_owned()
            }
            NodeError::NoIncident(_) => "take one from `litefs incidents`".to_owned(),
            NodeError::NoEndpoint(_) => {
                "there are GET /info, /export, /events, /metrics, /v1/status, /debug/vars, and POST /import; \
                 GET /v1/openapi.json lists all"
                    .to_owned()
            }
            NodeError::NotFound(_) => "`litefs status` lists the databases; a new one takes a while to reach a replica".to_owned(),
            NodeError::NotPrimary {
                primary: Some(primary),
            } => format!("ask the primary, {primary}"),
            NodeError::NotPrimary { primary: None } => {
                "no primary is known; try again, and see this node's log if it lasts".to_owned()
            }
            NodeError::BadDatabase { .. } => {
                "send a SQLite database file that passes `PRAGMA integrity_check`".to_owned()
            }
            NodeError::Locked { .. } => {
                "programs have the database open; try again; to import another page size, close \
                 the database in all programs first"
                    .to_owned()
            }
            NodeError::UpgradeRequired => {
                "it is for litefs nodes; a proxy in between must pass upgrades on".to_owned()
            }
            NodeError::TooLarge { .. } | NodeError::TooSlow => "see docs/reference/http-api.md".to_owned(),
            NodeError::InUse(_) | NodeError::NotReady(_) | NodeError::TooMany(_) => {
                "try again in a moment".to_owned()
            }
            NodeError::Backup { .. } => BACKUP_REMEDY.to_owned(),
            NodeError::Io { .. } => {
                "see this node's log and the free space of its data directory".to_owned()
            }
        }
    }
}

/// Gives axum's own refusals, which are plain text or empty, the body of all other errors.
pub(super) async fn as_json(response: Response) -> Response {
    let media_type = response.headers().get(header::CONTENT_TYPE);
    let is_plain = media_type.is_none_or(|it| it.as_bytes().starts_with(b"text/plain"));
    if !response.status().is_client_error() || !is_plain {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let text = axum::body::to_bytes(body, MAX_REFUSAL_LEN).await;
    let error = match text.ok().filter(|text| !text.is_empty()) {
        Some(text) => String::from_utf8_lossy(&text).into_owned(),
        None => head.status.to_string(),
    };
    head.headers.remove(header::CONTENT_LENGTH);
    head.headers.remove(header::CONTENT_TYPE);
    let action = "see GET /v1/openapi.json for the methods, parameters and bodies of this route";
    let body = serde_json::json!({ "error": error, "action": action });
    (head, Json(body)).into_response()
}

impl IntoResponse for NodeError {
    fn into_response(self) -> Response {
        let status = self.status();
        let mut error = self.to_string();
        let is_said = matches!(self, NodeError::Locked { .. });
        if let Some(cause) = std::error::Error::source(&self).filter(|_| !is_said) {
            error = format!("{error}: {cause}");
        }
        if status.is_server_error() && status != StatusCode::SERVICE_UNAVAILABLE {
            tracing::error!(%status, %error, "request failed");
        }
        let body = serde_json::json!({ "error": error, "action": self.action() });
        let mut response = (status, Json(body)).into_response();
        if status == StatusCode::UNAUTHORIZED {
            let scheme = HeaderValue::from_static("Bearer");
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, scheme);
        }
        if let NodeError::WrongMethod { allowed, .. } = self
            && let Ok(allowed) = allowed.try_into()
        {
            response.headers_mut().insert(header::ALLOW, allowed);
        }
        if status == StatusCode::TOO_MANY_REQUESTS {
            response.headers_mut().insert(header::RETRY_AFTER, 1.into());
        }
        if status == StatusCode::UPGRADE_REQUIRED {
            let protocol = HeaderValue::from_static(PROTOCOL);
            response.headers_mut().insert(header::UPGRADE, protocol);
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_refusal_of_axum_becomes_json_and_keeps_its_status_and_headers() {
        for (text, error) in [("no number", "no number"), ("", "405 Method Not Allowed")] {
            let plain = (
                StatusCode::METHOD_NOT_ALLOWED,
                [(header::ALLOW, "GET")],
                text,
            );
            let (head, body) = as_json(plain.into_response()).await.into_parts();
            assert_eq!(head.status, 405);
            assert_eq!(head.headers[header::ALLOW], "GET");
            assert_eq!(head.headers[header::CONTENT_TYPE], "application/json");
            let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
            let body: serde_json::Value = serde_json::from_slice(&body).unwrap();
            assert_eq!(body["error"], error);
        }
    }
}
