//! Finds the traps in what a program does: on one node, and by comparing the nodes.

use std::path::{Path, PathBuf};

use super::{Finding, checks};
use litefs_api::conduct::{Conduct, Page, Written};
use litefs_api::releases::stands_aside;
use litefs_api::status::NodeStatus;
use litefs_base::illness::Cause;

/// Responses that are further apart may differ because time has passed.
const COMPARABLE_MS: u64 = 60_000;

/// Where the programs of one node keep their databases.
#[derive(Debug, Default)]
pub struct Databases {
    /// Those outside the mount. A relative path begins in the working directory.
    pub outside: Vec<PathBuf>,
    /// The program has served a page, and the mount has no database.
    pub is_mount_unused: bool,
}

pub fn check_databases(mount: &Path, seen: &Databases) -> Vec<Finding> {
    let quote = |path: &Path| litefs_base::shell::word(path);
    let outside = seen.outside.iter().map(|path| {
        let inside = quote(&mount.join(path.file_name().unwrap_or_default()));
        let path = quote(path);
        checks::DATABASE_OUTSIDE.found(
            format!("the program uses the database {path}, which is outside the mount"),
            format!(
                "Let the program open {inside}. Or move the file away, and link its path into the \
                 mount: `ln -s {inside} {path}`. `litefs import` brings existing data in."
            ),
        )
    });
    let unused = (seen.is_mount_unused && seen.outside.is_empty()).then(|| {
        checks::NO_DATABASE.found(
            "the program serves pages, and has no database in the mount",
            format!("Let the program open its database in {}.", quote(mount)),
        )
    });
    outside.chain(unused).collect()
}

/// Returns the finding of a replica's program that has a store such as LevelDB open in `dir`.
pub fn own_store(dir: &Path) -> Finding {
    let dir = litefs_base::shell::word(dir);
    checks::OWN_STORE.found(
        format!("the program runs on a replica, and keeps a queue or an index of its own in {dir}"),
        "Add `if-primary: true` to its entry in exec. If each node may have its own, ignore this \
         check.",
    )
}

/// Drops the guess from the settings, if the node has seen a database outside the mount.
pub fn replace_guess(found: &mut Vec<Finding>, seen: Vec<Finding>) {
    if seen.iter().any(|it| checks::DATABASE_OUTSIDE.is_of(it)) {
        found.retain(|it| !checks::DATABASE_OUTSIDE.is_of(it));
    }
    found.extend(seen);
}

/// Compares the nodes that have responded, and whose programs are meant to serve.
pub(super) fn compare(heard: &[&NodeStatus]) -> Vec<Finding> {
    let mut heard = heard.to_vec();
    heard.retain(|node| !stands_aside(node.release.as_ref()));
    let nodes = heard.iter().filter_map(|node| {
        let conduct = node.checkup.as_ref()?.conduct.as_ref()?;
        Some((node.node.hostname.as_str(), conduct))
    });
    let mut nodes = Vec::from_iter(nodes);
    // The text must not depend on the node that was asked.
    nodes.sort_by_key(|(name, _)| *name);
    let mut found = differing_files(&nodes);
    found.extend(differing_pages(&nodes));
    found.extend(failing_replicas(&heard));
    found
}

fn differing_files(nodes: &[(&str, &Conduct)]) -> Vec<Finding> {
    let differs = |place: &String, own: &Written, other: &Conduct| {
        other
            .files
            .as_ref()
            .is_some_and(|files| match files.get(place) {
                Some(theirs) => theirs.digest != own.digest,
                // A node that started later may have the same from an earlier run.
                None => other.since_ms < own.last_ms,
            })
    };
    let mut found = Vec::new();
    for (name, conduct) in nodes {
        for (place, own) in conduct.files.iter().flatten() {
            if !nodes.iter().any(|(_, other)| differs(place, own, other)) {
                continue;
            }
            let files = match &own.example {
                Some(example) if example == place => place.clone(),
                Some(example) => format!("files in {place}, such as {example}"),
                None => format!("files in {place}"),
            };
            let finding = checks::LOCAL_FILES.found(
                format!("the program has written {files}, and another node lacks that or differs"),
                match place.strip_suffix('/').filter(|dir| *dir != ".") {
                    Some(dir) => format!(
                        "Run `litefs init --files {}`, which links that directory into the mount \
                         and replicates it. If the files are only a cache, ignore this check.",
                        litefs_base::shell::word(Path::new(dir))
                    ),
                    None => "Give all nodes the same secret in a variable. Keep other files in a \
                        directory, and name that with --files of `litefs init`. If they are only a \
                        cache, ignore this check."
                        .to_owned(),
                },
            );
            found.push(finding.on(name));
        }
    }
    found
}

fn differing_pages(nodes: &[(&str, &Conduct)]) -> Option<Finding> {
    let differ = |a: &Page, b: &Page| {
        // The other node may have changed its status too since it was asked, as after a deploy.
        let lasts = a.at_ms >= b.changed_ms && b.at_ms >= a.changed_ms;
        a.request == b.request
            && a.status != b.status
            && lasts
            && a.at_ms.abs_diff(b.at_ms) < COMPARABLE_MS
    };
    let pairs = (nodes.iter().enumerate())
        .flat_map(|(index, a)| nodes[index + 1..].iter().map(move |b| (a, b)));
    let mut equal = pairs.filter(|((_, a), (_, b))| a.state == b.state);
    let problem = equal.find_map(|((name, own), (other_name, other))| {
        let (a, b) = (own.pages.iter())
            .find_map(|a| Some((a, other.pages.iter().find(|b| differ(a, b))?)))?;
        Some(format!(
            "a GET of {} got {} on {name} and {} on {other_name}, although their databases are equal",
            a.path, a.status, b.status
        ))
    })?;
    Some(regions_differ(problem))
}

pub(super) fn regions_differ(problem: String) -> Finding {
    checks::REGIONS_DIFFER.found(
        problem,
        "If the program keeps settings or sessions in memory, switch that cache off, or add \
         `if-primary: true` to its entry in exec. If the page is a file, replicate its directory with \
         --files of `litefs init`.",
    )
}

fn failing_replicas(heard: &[&NodeStatus]) -> Vec<Finding> {
    let fails = |node: &NodeStatus| (node.illness.iter()).any(|it| it.cause == Cause::Program);
    if !heard.iter().any(|node| node.is_primary && !fails(node)) {
        return Vec::new();
    }
    let replicas = heard.iter().filter(|node| !node.is_primary && fails(node));
    let found = replicas.map(|node| fails_on_replicas().on(&node.node.hostname));
    found.collect()
}

/// Returns the finding of a program that works on the primary only.
pub fn fails_on_replicas() -> Finding {
    checks::FAILS_ON_REPLICAS.found(
        "the program fails on a replica, and not on the primary",
        "Read its output. If it writes at its start, add `write-forwarding: sqlite`, and give it a \
         busy timeout of ten seconds. Otherwise add `if-primary: true` to its entry in exec.",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids;

    #[test]
    fn a_database_outside_the_mount_is_named_with_a_command_that_survives_a_paste() {
        let mut seen = Databases {
            outside: vec!["my data/site.db".into()],
            is_mount_unused: true,
        };
        let found = check_databases(Path::new("/litefs"), &seen);
        assert_eq!(ids(&found), ["database-outside-mount"]);
        assert!(
            found[0]
                .fix
                .contains("`ln -s /litefs/site.db 'my data/site.db'`")
        );
        seen.outside.clear();
        let found = check_databases(Path::new("/litefs"), &seen);
        assert_eq!(ids(&found), ["no-database"]);
    }

    #[test]
    fn files_count_only_if_a_node_that_would_know_lacks_them_or_has_others() {
        let with = |since_ms, digest: Option<u16>| {
            let written = digest.map(|digest| Written {
                digest,
                last_ms: 100,
                example: None,
            });
            Conduct {
                since_ms,
                files: Some(
                    written
                        .into_iter()
                        .map(|it| ("media/".into(), it))
                        .collect(),
                ),
                ..Conduct::default()
            }
        };
        for (other, count) in [
            (with(0, None), 1),
            (with(0, Some(2)), 2),
            (with(0, Some(1)), 0),
            (with(200, None), 0),
            (Conduct::default(), 0),
        ] {
            let found = differing_files(&[("a", &with(0, Some(1))), ("b", &other)]);
            assert_eq!(found.len(), count, "{other:?}");
        }
    }

    #[test]
    fn statuses_count_only_for_the_same_request_in_the_same_state_at_about_the_same_time() {
        let with = |(state, request, status, at_ms)| Conduct {
            state,
            pages: vec![Page {
                request,
                path: "/".into(),
                status,
                at_ms,
                changed_ms: 0,
            }],
            ..Conduct::default()
        };
        for (other, is_found) in [
            ((1, 7, 200, 5000), true),
            ((1, 7, 302, 5000), false),
            ((2, 7, 200, 5000), false),
            ((1, 8, 200, 5000), false),
            ((1, 7, 200, 90_000), false),
        ] {
            let found = differing_pages(&[("a", &with((1, 7, 302, 0))), ("b", &with(other))]);
            assert_eq!(found.is_some(), is_found, "{other:?}");
        }
        let mut changed = with((1, 7, 200, 5000));
        changed.pages[0].changed_ms = 5000;
        for (at_ms, is_found) in [(0, false), (6000, true)] {
            let found = differing_pages(&[("a", &with((1, 7, 302, at_ms))), ("b", &changed)]);
            assert_eq!(found.is_some(), is_found);
        }
    }
}
