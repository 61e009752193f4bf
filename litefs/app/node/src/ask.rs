//! Asks other nodes for their status, their logs and their facts of incidents.

use litefs_api::incidents::Facts;
use litefs_api::logs::{self, Logs};
use litefs_api::status::{Detail, Introduction, NodeStatus};
use litefs_api::summary::{Choice, Pick};
use litefs_cluster::peers::{ASK, Peers};
use litefs_rpc::client::path_with_query;

/// Asks a node for its own status only.
pub(crate) async fn status(peers: &Peers, url: &str, detail: Detail) -> anyhow::Result<NodeStatus> {
    let path = format!("/v1/status?only=node&{}", detail.query());
    peers.get(url, &path).await
}

/// Asks a node for its part of a summary.
pub(crate) async fn picked_status(
    peers: &Peers,
    url: &str,
    pick: &Pick,
) -> anyhow::Result<NodeStatus> {
    let path = path_with_query("/v1/status", "pick", &serde_json::to_string(pick)?);
    peers.get(url, &format!("{path}&only=node")).await
}

/// Asks the primary which databases a summary needs.
pub(crate) async fn choice(peers: &Peers, url: &str, text: &str) -> anyhow::Result<Choice> {
    let path = path_with_query("/v1/status", "db", text);
    // A release without summaries sends its own status, which is quick and does not parse.
    peers
        .get(url, &format!("{path}&only=node&choice=true&detail=nodes"))
        .await
}

/// Introduces this node to its primary. Returns whether the primary reaches this node.
pub(crate) async fn introduce(
    peers: &Peers,
    url: &str,
    own: &Introduction,
) -> anyhow::Result<bool> {
    let patience = ASK * 2 + peers.slack();
    (peers.post(url, "/v1/status/introduction", own, patience)).await
}

pub(crate) async fn logs(peers: &Peers, url: &str, after_no: i64) -> anyhow::Result<Logs> {
    peers
        .get(url, &format!("{}?after={after_no}", logs::PATH))
        .await
}

/// Sends facts of incidents, and gets those that this node lacks.
pub(crate) async fn exchange_facts(
    peers: &Peers,
    url: &str,
    ours: &Facts,
) -> anyhow::Result<Facts> {
    peers.post(url, "/v1/incidents/facts", ours, ASK).await
}
