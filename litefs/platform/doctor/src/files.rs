//! Finds the problems of a node's replicated files.

use indicatif::HumanBytes;

use crate::checks;
use crate::problems::Found;
use crate::some_of;
use litefs_api::status::{NodeRow, Status, label};

pub(crate) fn problems<'a>(status: &Status, row: &'a NodeRow) -> Vec<Found<'a>> {
    let Some(files) = &row.files else {
        let mut others = status.nodes.iter().filter_map(|it| it.files.as_ref());
        let has_told = others.any(|it| it.kept_on.contains(&row.node.id));
        return Vec::from_iter(has_told.then(|| kept(row).on(&[row])));
    };
    let (node, mut found) = (label(&row.node), Vec::new());
    if let Some(why) = &files.refusal {
        let what = format!("the section `files` is not in force on {node}");
        found.push(Found::of(checks::NOT_REPLICATED, what, why));
    }
    if let Some(why) = files.unstored.values().next() {
        let what = format!(
            "no other node gets these files of {node}: {}",
            some_of(files.unstored.keys())
        );
        found.push(Found::of(checks::NOT_REPLICATED, what, why));
    }
    if let Some(why) = files.unplaced.values().next() {
        let what = format!(
            "{node} cannot place these files: {}",
            some_of(files.unplaced.keys())
        );
        let advice = format!("{why}; it tries again by itself");
        found.push(Found::of(checks::MISSING_FILES, what, advice));
    }
    if files.has_kept {
        found.push(kept(row));
    }
    found.into_iter().map(|it| it.on(&[row])).collect()
}

fn kept(row: &NodeRow) -> Found<'_> {
    let what = format!(
        "{} keeps files that differed from the cluster's",
        label(&row.node)
    );
    let advice = "Run `litefs lost list` on that node, copy what you need into the mount, and then discard the entries. Such files are left by a failover, two nodes that wrote one file at once or under a lock, or switching `files` on. An interrupted upload may be incomplete";
    Found::new("diverged", what, advice).checked_as(checks::DIVERGED)
}

/// Warns once the files cannot grow by a half.
pub(crate) fn filling(row: &NodeRow) -> Option<crate::Finding> {
    let room = row.files.as_ref().filter(|it| it.is_on)?.room?;
    let more = room.left().saturating_sub(room.reserve()) / 2;
    let problem = match more {
        _ if more > room.table_bytes / 2 => return None,
        0 => "the volume has no room for new replicated files".to_owned(),
        _ => format!(
            "the volume has room for {} more of replicated files",
            HumanBytes(more)
        ),
    };
    let (size, advised) = (
        HumanBytes(room.volume_bytes),
        HumanBytes(room.advised_len()),
    );
    let fix = format!("Grow the volume from {size} to {advised} or more, or remove files.");
    Some(
        checks::FILES_FILL_VOLUME
            .found(problem, fix)
            .on(&row.node.hostname),
    )
}
