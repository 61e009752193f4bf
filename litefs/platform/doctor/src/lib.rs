//! Finds what will cause trouble in production, and says what to change.
//!
//! | module | looks at | without a running node |
//! |---|---|---|
//! | `settings` | a litefs.yml | yes |
//! | `machine` | the kernel, the disk and the limits, as `host` has measured them | yes |
//! | `usage` | the databases of a node, and what its proxy has seen | no |
//! | `writes` | the writes of programs on a replica | no |
//! | `calls` | the time for which programs wait for their commits | no |
//! | `program` | the databases, files and responses of the program, also across nodes | no |
//! | `cluster` | the status of all nodes | no |
//! | `far_views` | the busiest pages of all nodes | no |
//! | `problems` | the same, for what is wrong now | no |
//! | `releases` | the part of those that is about deploys | no |
//! | `verdict` | the problems: the first lines of `litefs status`, and the log's warnings | no |
//!
//! Only `host` does I/O. `checks` has the name and the reason of every check.
//!
//! This crate knows `config` and the responses of `api`, but no database.

#![allow(missing_docs, reason = "only other parts of litefs use this crate")]

pub mod calls;
mod checks;
pub mod cluster;
mod far_views;
mod files;
pub mod host;
pub mod machine;
pub mod problems;
pub mod program;
pub mod releases;
pub mod settings;
pub mod usage;
pub mod verdict;
pub mod writes;

pub use litefs_api::findings::{Finding, Severity};

/// Drops the ignored findings, joins those that several nodes have, and puts dangers first.
pub fn arrange(found: Vec<Finding>, ignored: &[String]) -> Vec<Finding> {
    let mut arranged: Vec<Finding> = Vec::new();
    for finding in found.into_iter().filter(|one| !ignored.contains(&one.id)) {
        let is_same = |other: &&mut Finding| {
            (&other.id, &other.problem, &other.fix) == (&finding.id, &finding.problem, &finding.fix)
        };
        match arranged.iter_mut().find(is_same) {
            Some(same) => same.nodes.extend(finding.nodes),
            None => arranged.push(finding),
        }
    }
    for finding in &mut arranged {
        finding.nodes.sort();
        finding.nodes.dedup();
    }
    arranged.sort_by_key(|finding| finding.severity);
    arranged
}

/// Returns "no findings", "1 finding", and so on.
pub fn count_in_words(findings: &[Finding]) -> String {
    match findings.len() {
        0 => "no findings".to_owned(),
        1 => "1 finding".to_owned(),
        count => format!("{count} findings"),
    }
}

/// Lists the first few names, and counts the others.
fn some_of(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    const SHOWN_COUNT: usize = 3;
    let mut names = names.into_iter();
    let shown = names.by_ref().take(SHOWN_COUNT);
    let shown = Vec::from_iter(shown.map(|name| name.as_ref().to_owned())).join(", ");
    match names.count() {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

#[cfg(test)]
fn ids(findings: &[Finding]) -> Vec<&str> {
    findings.iter().map(|finding| finding.id.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_findings_of_several_nodes_become_one_and_dangers_come_first() {
        let on = |node: &str, check: checks::Check| check.found("problem", "fix").on(node);
        let found = vec![
            on("b", checks::SLOW_SYNCS),
            on("a", checks::PROXY_LOOP),
            on("a", checks::SLOW_SYNCS),
            on("b", checks::SLOW_SYNCS),
            on("a", checks::NO_BACKUP),
        ];
        let arranged = arrange(found, &["no-backup".to_owned()]);
        assert_eq!(ids(&arranged), ["proxy-loop", "slow-syncs"]);
        assert_eq!(arranged[1].nodes, ["a", "b"]);
    }

    #[test]
    fn long_lists_are_cut() {
        assert_eq!(some_of(["a", "b", "c"]), "a, b, c");
        assert_eq!(some_of(["a", "b", "c", "d", "e"]), "a, b, c and 2 more");
    }
}
