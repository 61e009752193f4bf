//! Finds the problems of a node's replicated files.

use crate::checks;
use crate::problems::Found;
use crate::some_of;
use litefs_api::status::{NodeRow, label};

pub(crate) fn problems(row: &NodeRow) -> Vec<Found<'_>> {
    let Some(files) = &row.files else {
        return Vec::new();
    };
    let (node, mut found) = (label(&row.node), Vec::new());
    let mut add = |kind, check, what: String, advice: &str| {
        found.push(Found::new(kind, what, advice).on(&[row]).checked_as(check));
    };
    if let Some(why) = &files.refusal {
        let what = format!("the section `files` is not in force on {node}");
        add("not-replicated", checks::NOT_REPLICATED, what, why);
    }
    if let Some(why) = files.unstored.values().next() {
        let what = format!(
            "no other node gets these files of {node}: {}",
            some_of(files.unstored.keys())
        );
        add("not-replicated", checks::NOT_REPLICATED, what, why);
    }
    if let Some(why) = files.unplaced.values().next() {
        let what = format!(
            "{node} cannot place these files: {}",
            some_of(files.unplaced.keys())
        );
        add(
            "missing-files",
            checks::MISSING_FILES,
            what,
            &format!("{why}; it tries again by itself"),
        );
    }
    if files.has_kept {
        let what = format!("{node} keeps files that differed from the cluster's");
        let advice = "Run `litefs lost list` on that node, copy what you need into the mount, and then discard the entries. Such files are left by a failover, a restore, or switching `files` on. An interrupted upload may be incomplete";
        add("diverged", checks::DIVERGED, what, advice);
    }
    found
}
