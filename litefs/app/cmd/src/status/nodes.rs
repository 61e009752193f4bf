//! The tables of nodes. Scripts cut their columns, so a new column goes at the end.

use indicatif::HumanBytes;

use super::{View, primary};
use crate::table::{dash, table, table_without};
use litefs_api::status::{NodeRole, NodeRow, Status, label};
use litefs_doctor::problems::lag_ms;

/// Returns the table of `litefs cluster list`, and then what is wrong with the nodes.
pub(crate) fn show_nodes(status: &Status) -> String {
    let header = ["NODE", "ROLE", "URL", "REGION", "PRIORITY", "VERSION", "ID"];
    table(header, &Vec::from_iter(status.nodes.iter().map(cells))) + &remarks(status)
}

/// Returns the same with measurements, by region. The primary's region is the first.
pub(super) fn show_by_region(status: &Status, view: View) -> String {
    let home = primary(status).map(|row| &row.node.region);
    let mut rows = Vec::from_iter(&status.nodes);
    rows.sort_by_key(|row| {
        let region = &row.node.region;
        (Some(region) != home, region.is_empty(), region)
    });
    let rows = rows.into_iter().map(|row| {
        let [node, role, url, region, priority, version, id] = cells(row);
        let [lag, free, trip] = measurements(status, row).map(|it| dash(&it.unwrap_or_default()));
        let release = row.release.as_ref();
        let stage = dash(release.map_or("", |it| it.show_stage()));
        let release = dash(&litefs_incident::plain(release.map_or("", |it| &it.id)));
        [
            node, role, url, region, priority, version, id, lag, free, trip, stage, release,
        ]
    });
    #[rustfmt::skip]
    let header =
        ["NODE", "ROLE", "URL", "REGION", "PRIORITY", "VERSION", "ID", "LAG", "FREE", "ROUND TRIP", "STAGE", "RELEASE"];
    let mut hidden = match view.is_wide {
        true => Vec::new(),
        false => vec!["URL", "PRIORITY", "VERSION", "ID"],
    };
    if status.nodes.iter().all(|row| row.release.is_none()) {
        hidden.extend(["STAGE", "RELEASE"]);
    }
    table_without(&hidden, header, &Vec::from_iter(rows)) + &remarks(status)
}

fn cells(row: &NodeRow) -> [String; 7] {
    let node = &row.node;
    let role = match row.role {
        NodeRole::Unreachable if row.asleep.is_some() => "asleep",
        NodeRole::Unreachable if row.votes => "unreachable voter",
        NodeRole::Voter if row.is_witness => "witness",
        NodeRole::Follower if row.is_witness => "waiting witness",
        NodeRole::Follower if row.stands_by => "standby",
        role => role.as_str(),
    };
    [
        dash(&node.hostname),
        role.to_owned(),
        dash(&node.url),
        dash(&node.region),
        node.priority.to_string(),
        row.version.clone().unwrap_or_else(|| "-".to_owned()),
        dash(&node.id),
    ]
}

/// Returns a node's lag, its free disk, and the round trip to it.
fn measurements(status: &Status, row: &NodeRow) -> [Option<String>; 3] {
    let lag = row.lag_ms.or_else(|| lag_ms(status, row));
    let lag = lag.filter(|_| !row.is_witness && row.role != NodeRole::Unreachable);
    let from = match row.round_trip_ms.is_some() || status.primary.as_ref() == Some(&status.asked) {
        true => "",
        false => " from the primary",
    };
    let trip = (row.round_trip_ms.or(row.primary_round_trip_ms)).map(|ms| match ms {
        0 => format!("<1 ms{from}"),
        ms => format!("{ms} ms{from}"),
    });
    let free = row.free_bytes.map(|bytes| HumanBytes(bytes).to_string());
    [lag.map(|ms| format!("{ms} ms")), free, trip]
}

fn remarks(status: &Status) -> String {
    let mut out = String::new();
    if status.is_changing {
        out.push_str("voters are being changed: until that is done, a majority of the old ones is needed too\n");
    }
    let files = status
        .nodes
        .iter()
        .filter_map(|row| Some((row, row.files.as_ref()?)));
    if let Some((_, files)) = files.clone().find(|(_, it)| it.is_on) {
        let (count, len) = (files.count, HumanBytes(files.bytes));
        let what = match count {
            1 => "file or directory is",
            _ => "files and directories are",
        };
        out.push_str(&format!("files: {count} {what} replicated, {len}\n"));
    }
    for (row, _) in files.filter(|(_, it)| it.is_joining) {
        out.push_str(&format!(
            "files: {} is still storing those that it had before\n",
            label(&row.node)
        ));
    }
    for row in &status.nodes {
        if let Some(error) = &row.error {
            out.push_str(&format!(
                "{} {}: {error}\n",
                row.role.as_str(),
                label(&row.node)
            ));
        }
        if row.role == NodeRole::Follower && !row.has_responded() {
            out.push_str(&format!(
                "not asked: {} follows the primary, but this node does not reach it; run `litefs \
                 status` there for its own problems\n",
                label(&row.node)
            ));
        }
        for db in &row.replaced {
            out.push_str(&format!(
                "not replicated: {db} on {}, where the file is not a whole SQLite database: its \
                 header is encrypted, or a copy was interrupted\n",
                label(&row.node)
            ));
        }
        for (path, advice) in &row.unreplicated {
            let node = label(&row.node);
            out.push_str(&format!("not replicated: {path} on {node}: {advice}\n"));
        }
        for db in &row.local {
            out.push_str(&format!(
                "only on {}: {db}, copied there while another node was the primary; it is replicated once that node is the primary, or \
                 now by `litefs import {} FILE`\n",
                label(&row.node),
                litefs_base::shell::flag("name", db.as_str())
            ));
        }
    }
    out
}
