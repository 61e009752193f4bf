//! Why a replica has no stream, or no longer has one.

use std::io;

use super::SinkError;
use super::frame::FrameError;
use litefs_base::DbName;

/// Why no stream came about.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The address makes no sense.
    #[error("primary address {target:?}: {why}")]
    Address {
        /// The address.
        target: String,
        /// The reason.
        why: String,
    },
    /// Not reachable.
    #[error("connect to {target}")]
    Connect {
        /// The address.
        target: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// Reachable, but no stream.
    #[error("{target} answered {status}: {body}{}", hint_for(body))]
    Refused {
        /// The address.
        target: String,
        /// HTTP status.
        status: u16,
        /// The body of the answer.
        body: String,
    },
}

/// Explains the answer that a primary of the original LiteFS gives to our replicas.
fn hint_for(body: &str) -> &'static str {
    match body.contains("Upgrade to HTTP/2 required") {
        true => " (that node runs LiteFS 0.5, which this program cannot follow: upgrade it too)",
        false => "",
    }
}

/// Why a stream from a primary ended.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// It did not begin.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The bytes made no sense, or stopped.
    #[error("primary's bytes")]
    Frame(#[from] FrameError),
    /// The connection broke.
    #[error("write to the primary")]
    Write(#[source] io::Error),
    /// The primary turned us away.
    #[error("refused by the primary: {0}")]
    Refused(String),
    /// The primary said goodbye.
    #[error("closed by the primary: {0}")]
    Closed(String),
    /// The primary closed the connection.
    #[error("the primary closed the connection")]
    Eof,
    /// This node cannot use a notice, on which later commits depend.
    #[error("this node takes no further commit: {0}")]
    Notice(String),
    /// This node needs pages again that it had.
    #[error("a database on this node is damaged, and is fetched again")]
    Damaged,
    /// The primary belongs to another cluster.
    #[error(
        "primary {hostname:?} belongs to cluster {theirs}, this node to {ours}; \
         to move it there, start it on an empty data directory"
    )]
    OtherCluster {
        /// The primary.
        hostname: String,
        /// Its cluster.
        theirs: String,
        /// Ours.
        ours: String,
    },
    /// We are the primary we dialled, or have its identity.
    #[error("primary {0:?} has this node's own id: a copied data directory needs an id of its own")]
    Itself(String),
    /// Frames that do not belong together.
    #[error("protocol: {0}")]
    Protocol(String),
    /// The store does not go on with this primary.
    #[error(transparent)]
    Sink(#[from] SinkError),
}

impl ReceiveError {
    /// Adds the database to a protocol error.
    pub(super) fn of(self, db: &DbName) -> ReceiveError {
        match self {
            ReceiveError::Protocol(why) => ReceiveError::Protocol(format!("{db}: {why}")),
            other => other,
        }
    }
}
