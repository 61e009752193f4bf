//! Adds up the busiest pages of all nodes, and says which requests the sum lacks.
//!
//! A node counts in its memory, so its counts end with it.

use std::collections::{BTreeMap, BTreeSet};

use super::{Answer, Desk};
use litefs_api::status::{Detail, NodeRole, NodeStatus, Status};
use litefs_incident::show_duration;
use litefs_rpc::pages::{BusyPage, busiest};

/// The counts of a node that has run for so long cover the 30 minutes that the reports promise.
const COVERED_MS: u64 = 30 * 60 * 1000;

impl Desk {
    pub(super) fn own_pages(&self, detail: Detail) -> Vec<BusyPage> {
        match detail.has_findings() {
            true => self.front.busiest_pages(),
            false => Vec::new(),
        }
    }
}

/// Adds up the pages of all nodes. A node may have responded at two addresses.
pub(super) fn busiest_of_all(own: &NodeStatus, answers: &[Answer]) -> Vec<BusyPage> {
    let heard = answers.iter().filter_map(|(_, it)| it.as_ref().ok());
    let ours = heard
        .filter(|it| it.cluster_id == own.cluster_id)
        .chain([own]);
    let by_node = BTreeMap::from_iter(ours.map(|it| (&it.node.id, &it.pages)));
    busiest(by_node.into_values().flatten().cloned())
}

/// Returns one sentence for the nodes that have not responded, and one for those that have started.
pub(super) fn gaps(status: &Status) -> Vec<String> {
    let rows =
        (status.nodes.iter()).filter(|row| row.role != NodeRole::Stranger && !row.is_witness);
    let (heard, unheard): (Vec<_>, Vec<_>) = rows.partition(|row| row.has_responded());
    let is_back = |id: &str| heard.iter().any(|row| row.node.id == id);
    let missing = status.missing.iter().filter(|node| !is_back(&node.id));
    let names = unheard.iter().map(|row| row.node.hostname.as_str());
    let mut names = BTreeSet::from_iter(names.chain(missing.map(|node| node.hostname.as_str())));
    names.remove("");
    let started = heard.iter().filter_map(|row| {
        let up_ms = row.up_ms.filter(|ms| *ms < COVERED_MS)?;
        let up = show_duration(up_ms.cast_signed());
        Some(format!("{} ({up} ago)", row.node.hostname))
    });
    let sentences = [
        (
            "The counts of these nodes are missing",
            Vec::from_iter(names).join(", "),
        ),
        (
            "These nodes count only since their start",
            Vec::from_iter(started).join(", "),
        ),
    ];
    let true_ones = sentences.iter().filter(|(_, nodes)| !nodes.is_empty());
    (true_ones.map(|(what, nodes)| format!("{what}: {nodes}."))).collect()
}
