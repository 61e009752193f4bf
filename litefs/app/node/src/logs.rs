//! Answers `GET /v1/logs`, for this node or by asking another one.
//!
//! A caller names a node by its id. The address comes from the status, never from the caller.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::status::Desk;
use crate::ask;
use litefs_api::logs::Logs;
use litefs_api::status::{Detail, NodeRole};
use litefs_base::recent_lines::RECENT;
use litefs_config::Resolved;
use litefs_proxy::Front;
use litefs_rpc::NodeError;

pub(super) struct LogReader {
    desk: Arc<Desk>,
    front: Arc<Front>,
    has_programs: bool,
    /// The addresses of the nodes that responded to the last request, by id. A leaf lock.
    urls: Mutex<HashMap<String, String>>,
}

impl LogReader {
    pub(super) fn new(config: &Resolved, desk: Arc<Desk>, front: Arc<Front>) -> Arc<LogReader> {
        Arc::new(LogReader {
            desk,
            front,
            has_programs: !config.exec.is_empty(),
            urls: Mutex::default(),
        })
    }

    async fn own(&self, after_no: i64) -> Logs {
        let health = self.front.health().await;
        Logs {
            node: self.desk.me.id.clone(),
            has_programs: self.has_programs,
            is_terminal: litefs_exec::output::is_terminal(),
            health,
            lines: RECENT.lock().after(after_no),
        }
    }

    async fn of_other(&self, id: String, after_no: i64) -> Result<Logs, NodeError> {
        let known = self.urls.lock().get(&id).cloned();
        let url = match known {
            Some(url) => url,
            None => self.find(&id).await?,
        };
        let what = match ask::logs(&self.desk.peers, &url, after_no).await {
            Ok(logs) if logs.node == id => {
                self.urls.lock().insert(id, url);
                return Ok(logs);
            }
            Ok(_) => format!("another node responds at {url} now"),
            Err(error) => format!("{error:#}"),
        };
        self.urls.lock().remove(&id);
        let remedy = "read the log on that machine".to_owned();
        Err(NodeError::Conflict { what, remedy })
    }

    async fn find(&self, id: &str) -> Result<String, NodeError> {
        let status = self.desk.gather(Detail::Nodes, None).await;
        let mut members = status.nodes.into_iter();
        let row = members.find(|row| row.node.id == id && row.role != NodeRole::Stranger);
        match row {
            Some(row) if row.asleep.is_some() => Err(NodeError::Conflict {
                what: format!("{} is asleep", row.node.hostname),
                remedy: "ask again once a visitor has woken it".to_owned(),
            }),
            Some(row) if !row.node.url.is_empty() => Ok(row.node.url),
            Some(row) => Err(NodeError::Conflict {
                what: format!("this node knows no address of {}", row.node.hostname),
                remedy: "open that node's own dashboard".to_owned(),
            }),
            None => Err(NodeError::BadValue {
                what: format!("the cluster has no node with the id {id:?}"),
                remedy: "take an id from `litefs status`".to_owned(),
            }),
        }
    }

    /// Returns the lines after a number, of this node or of the one with the id `node`.
    pub(crate) async fn logs(
        &self,
        node: Option<String>,
        after_no: i64,
    ) -> Result<Logs, NodeError> {
        let id = node.map(|id| id.to_ascii_uppercase());
        match id.filter(|id| *id != self.desk.me.id) {
            Some(id) => self.of_other(id, after_no).await,
            None => Ok(self.own(after_no).await),
        }
    }
}
