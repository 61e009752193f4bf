//! `GET /events`: newline-delimited JSON, in LiteFS's shape.
//!
//! `init` comes once. `tx` comes for each new position of a database, and `primaryChange` when this
//! node's role or its primary changes. `epochChange`, `lost` and `backup` are not in LiteFS. Every
//! line is one event. A reader that falls behind the buffer is disconnected.

use std::convert::Infallible;

use axum::body::{Body, Bytes};
use futures_util::stream;
use litefs_ltx::Pos;
use serde_json::{Value, json};
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;
use tokio_util::sync::CancellationToken;

use litefs_base::DbName;

/// Something that happened on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A transaction became visible.
    Tx {
        /// The database.
        db: DbName,
        /// Where it is now.
        pos: Pos,
        /// Bytes per page.
        page_size: u32,
        /// Pages of the database afterwards.
        commit: u32,
        /// Primary's clock at the commit, milliseconds since 1970.
        timestamp_ms: i64,
    },
    /// A history of this node gave way to another; what it had is kept.
    Diverged {
        /// The database.
        db: DbName,
        /// What it is kept as.
        id: String,
        /// How many transactions, at most, if that is known.
        count: Option<u64>,
        /// Where it ended.
        last: String,
    },
    /// Another node, or none, is primary.
    PrimaryChange {
        /// Whether it is this one.
        is_primary: bool,
        /// Its host name, if there is one.
        hostname: Option<String>,
    },
    /// The backup has got a problem, or has none any more.
    Backup {
        /// What is wrong.
        problem: Option<String>,
    },
    /// A new epoch began.
    EpochChange {
        /// Its number.
        epoch: u64,
    },
}

impl Event {
    fn to_json(&self) -> Value {
        match self {
            Event::Tx {
                db,
                pos,
                page_size,
                commit,
                timestamp_ms,
            } => json!({
                "type": "tx",
                "db": db.as_str(),
                "data": {
                    "txID": pos.txid.to_string(),
                    "postApplyChecksum": pos.post_apply_checksum.to_string(),
                    "pageSize": page_size,
                    "commit": commit,
                    "timestamp": rfc3339(*timestamp_ms),
                },
            }),
            Event::Diverged {
                db,
                id,
                count,
                last,
            } => json!({
                "type": "lost",
                "db": db.as_str(),
                "data": { "id": id, "lostCount": count, "last": last },
            }),
            Event::PrimaryChange {
                is_primary,
                hostname,
            } => primary("primaryChange", *is_primary, hostname.as_deref()),
            Event::Backup { problem } => {
                json!({ "type": "backup", "data": { "problem": problem } })
            }
            Event::EpochChange { epoch } => {
                json!({ "type": "epochChange", "data": { "epoch": epoch } })
            }
        }
    }
}

/// Returns the first event of every subscription.
pub fn init(is_primary: bool, hostname: Option<&str>) -> Value {
    primary("init", is_primary, hostname)
}

fn primary(kind: &str, is_primary: bool, hostname: Option<&str>) -> Value {
    let mut data = json!({ "isPrimary": is_primary });
    if let Some(hostname) = hostname {
        data["hostname"] = hostname.into();
    }
    json!({ "type": kind, "data": data })
}

/// Makes the endless body of a subscription; it ends when the node stops or the reader is too slow.
pub fn body(init: &Value, events: broadcast::Receiver<Event>, closing: CancellationToken) -> Body {
    let state = (Some(line(init)), events, closing);
    Body::from_stream(stream::unfold(
        state,
        |(first, mut events, closing)| async {
            let chunk = match first {
                Some(first) => first,
                None => tokio::select! {
                    () = closing.cancelled() => return None,
                    event = events.recv() => match event {
                        Ok(event) => line(&event.to_json()),
                        Err(RecvError::Closed | RecvError::Lagged(_)) => return None,
                    },
                },
            };
            Some((Ok::<_, Infallible>(chunk), (None, events, closing)))
        },
    ))
}

fn line(value: &Value) -> Bytes {
    Bytes::from(format!("{value}\n"))
}

/// Prints milliseconds since 1970 as UTC.
pub fn rfc3339(ms: i64) -> String {
    litefs_incident::show_time(ms).replace(' ', "T") + "Z"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_print_as_rfc_3339() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_399_999, "2000-02-28T23:59:59.999Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_700_000_000_123, "2023-11-14T22:13:20.123Z"),
            (-1, "1969-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(rfc3339(ms), text);
        }
    }

    #[test]
    fn shapes_are_those_of_litefs() {
        let tx = Event::Tx {
            db: "my.db".parse().unwrap(),
            pos: Pos::default(),
            page_size: 4096,
            commit: 2,
            timestamp_ms: 0,
        };
        assert_eq!(
            tx.to_json().to_string(),
            r#"{"data":{"commit":2,"pageSize":4096,"postApplyChecksum":"8000000000000000","timestamp":"1970-01-01T00:00:00.000Z","txID":"0000000000000000"},"db":"my.db","type":"tx"}"#
        );
        assert_eq!(
            init(true, Some("ams")).to_string(),
            r#"{"data":{"hostname":"ams","isPrimary":true},"type":"init"}"#
        );
    }
}
