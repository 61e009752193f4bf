//! Finds the traps in what a program does: on one node, and by comparing the nodes.

use std::collections::BTreeMap;
use std::path::Path;

use super::problems::{Found, rows};
use super::{Finding, checks};
use litefs_api::releases::stands_aside;
use litefs_api::status::{NodeRow, NodeStatus, Status};
use litefs_base::illness::Cause;
use litefs_base::shell::{flag, word};
use litefs_rpc::behaviour::{Page, ProgramBehaviour, STEADY_GAP_MS, Written};

/// Responses that are further apart may differ because time has passed.
pub const COMPARABLE_MS: u64 = 60_000;

/// A place with state outside the mount, its files, and the nodes that have it.
pub type Outside<'a> = (&'a String, &'a Written, Vec<&'a NodeRow>);

/// Returns those places. Files that each node has written alike are derived, and no state.
pub fn outside(status: &Status) -> impl Iterator<Item = Outside<'_>> {
    let nodes = Vec::from_iter(status.nodes.iter().filter_map(|row| row.outside.as_ref()));
    let mut all = Vec::from_iter(nodes.iter().copied().flatten());
    all.retain(|(place, own)| {
        let mut digests = nodes.iter().map(|it| Some(it.get(*place)?.digest));
        own.database.is_some() || nodes.len() < 2 || digests.any(|it| it != Some(own.digest))
    });
    // The text must not depend on the node that was asked.
    all.sort_by_key(|(_, it)| (it.database.clone(), it.example.clone()));
    BTreeMap::from_iter(all).into_iter().map(|(place, files)| {
        let has = |row: &NodeRow| row.outside.iter().any(|it| it.contains_key(place));
        (place, files, rows(status, has))
    })
}

pub fn check_of(files: &Written) -> checks::Check {
    (files.database.as_ref()).map_or(checks::LOCAL_FILES, |_| checks::DATABASE_OUTSIDE)
}

/// Says what the program keeps in a place.
pub fn describe(place: &str, files: &Written) -> String {
    let what = match (&files.database, &files.example) {
        (Some(database), _) => format!("uses the database {}", word(database)),
        _ if !place.ends_with(['/', '*']) => format!("has written {place}"),
        (_, Some(example)) => format!("has written files in {place}, such as {example},"),
        _ => format!("has written files in {place}"),
    };
    format!("the program {what} outside the mount").replace(char::is_control, " ")
}

/// Returns whether a link can make a place lead into the mount.
pub fn is_movable(place: &str, files: &Written) -> bool {
    !files.is_linked && !place.starts_with("..") && !place.contains(['*', '?', '$'])
}

pub(crate) fn problem((place, files, nodes): Outside<'_>) -> Found<'_> {
    let database = files.database.as_ref().filter(|it| !it.starts_with('~'));
    let flags = match (place.strip_suffix('/'), database) {
        (Some(dir), Some(db)) => format!("{} {}", flag("files", dir), flag("database", db)),
        (Some(dir), None) => flag("files", dir),
        (None, Some(db)) => flag("database", db),
        (None, None) => flag("file", place),
    };
    let how = match is_movable(place, files) {
        true => format!("Run `litefs init {flags}`"),
        false => "No link can move that: set the program to a path in the mount".to_owned(),
    };
    let data = match files.is_gone {
        true => "A restart has already lost that data",
        false => "Save that data first: a new container lacks it",
    };
    let advice = format!("{how}, and deploy. {data}. See docs/operate/state.md, also for caches");
    let found = Found::new("state-outside-mount", describe(place, files), advice);
    found.on(&nodes).checked_as(check_of(files))
}

pub fn no_database(mount: &Path) -> Finding {
    let problem = "the program serves pages, and has no database in the mount";
    let fix = format!("Let the program open its database in {}.", word(mount));
    checks::NO_DATABASE.found(problem, fix)
}

pub fn unwatched(why: &str) -> Finding {
    let problem = format!("the node misses files that its programs write: {why}");
    checks::UNWATCHED.found(problem, "See what watching needs in docs/operate/state.md.")
}

pub fn missed_post(path: &str) -> Finding {
    let path = crate::usage::pattern(path);
    regions_differ(format!(
        "the primary does not know the id in a POST of {path}, which a replica may have in memory"
    ))
}

/// Returns the finding of a replica's program that has a store such as LevelDB open in `dir`.
pub fn own_store(dir: &Path) -> Finding {
    let dir = word(dir);
    checks::OWN_STORE.found(
        format!("the program runs on a replica, and keeps a queue or an index of its own in {dir}"),
        "Add `if-primary: true` to its entry in exec. If each node may have its own, ignore this \
         check.",
    )
}

/// Compares the nodes that have responded, and whose programs are meant to serve.
pub(super) fn compare(heard: &[&NodeStatus]) -> Vec<Finding> {
    let mut heard = heard.to_vec();
    heard.retain(|node| !stands_aside(node.release.as_ref()));
    let nodes = heard.iter().filter_map(|node| {
        let behaviour = node.checkup.as_ref()?.behaviour.as_ref()?;
        Some((node.node.hostname.as_str(), behaviour))
    });
    let mut nodes = Vec::from_iter(nodes);
    // The text must not depend on the node that was asked.
    nodes.sort_by_key(|(name, _)| *name);
    let mut found = Vec::from_iter(differing_pages(&nodes));
    found.extend(failing_replicas(&heard));
    found
}

fn differing_pages(nodes: &[(&str, &ProgramBehaviour)]) -> Option<Finding> {
    let differ = |a: &Page, b: &Page| {
        // The other node may have changed its status too since it was asked, as after a deploy.
        let lasts = a.at_ms >= b.changed_ms && b.at_ms >= a.changed_ms;
        a.request == b.request
            && a.status != b.status
            && lasts
            && a.at_ms.abs_diff(b.at_ms) < COMPARABLE_MS
    };
    // Jobs may commit all the time, as those of Synapse do. A difference then counts if it lasts.
    let stay_apart = |a: &Page, b: &Page| {
        let began_ms = |it: &Page| it.at_ms.saturating_sub(it.steady_ms);
        let both_ms = (a.at_ms.min(b.at_ms)).saturating_sub(began_ms(a).max(began_ms(b)));
        differ(a, b) && both_ms > 2 * STEADY_GAP_MS
    };
    let mut pairs = (nodes.iter().enumerate())
        .flat_map(|(index, a)| nodes[index + 1..].iter().map(move |b| (a, b)));
    let problem = pairs.find_map(|((name, own), (other_name, other))| {
        let (a, b) = pair(&own.pages, &other.pages, differ)
            .filter(|_| own.state == other.state)
            .or_else(|| pair(&own.steady, &other.steady, stay_apart))?;
        Some(format!(
            "a GET of {} got {} on {name} and {} on {other_name}, although their databases are equal",
            a.path, a.status, b.status
        ))
    })?;
    Some(regions_differ(problem))
}

fn pair<'a>(
    own: &'a [Page],
    other: &'a [Page],
    fits: impl Fn(&Page, &Page) -> bool,
) -> Option<(&'a Page, &'a Page)> {
    (own.iter()).find_map(|a| Some((a, other.iter().find(|b| fits(a, b))?)))
}

fn regions_differ(problem: String) -> Finding {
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
    let replicas = replicas.filter(|node| node.programs.last().is_none_or(|it| !it.if_primary));
    let forwards = |node: &NodeStatus| node.checkup.iter().any(|it| it.write_forwarding.is_some());
    let found = replicas.map(|node| fails_on_replicas(forwards(node)).on(&node.node.hostname));
    found.collect()
}

/// Returns the finding of a program that works on the primary only.
pub fn fails_on_replicas(forwards_writes: bool) -> Finding {
    let problem = "the program fails on a replica, and not on the primary";
    let mut fix = "Read its output, or add `if-primary: true` to its entry in exec.".to_owned();
    if !forwards_writes {
        fix += " If it writes at its start, add `write-forwarding: sqlite` instead.";
    }
    checks::FAILS_ON_REPLICAS.found(problem, fix)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verdict::{sample::healthy, verdict};
    use litefs_api::verdict::State;

    #[test]
    fn state_outside_the_mount_ends_healthy_unless_each_node_derives_the_same_files() {
        for (digests, database, fix) in [
            ([Some(1), None, None], None, "`litefs init --file 'my key'`"),
            ([Some(1), Some(1), Some(2)], None, "--file 'my key'"),
            (
                [Some(1); 3],
                Some("my key"),
                "`litefs init --database 'my key'`",
            ),
            ([Some(1); 3], None, ""),
        ] {
            let mut status = healthy();
            for (row, digest) in status.nodes.iter_mut().zip(digests) {
                let database = database.map(str::to_owned);
                let files = digest.map(|digest| Written {
                    digest,
                    database,
                    ..Written::default()
                });
                row.outside = Some(BTreeMap::from_iter(files.map(|it| ("my key".into(), it))));
            }
            let found = verdict(&status);
            assert_eq!(found.state == State::Healthy, fix.is_empty());
            assert!(
                found.problems.iter().all(|it| it.text.contains(fix)),
                "{found:?}"
            );
        }
    }

    #[test]
    fn statuses_count_only_for_the_same_request_in_the_same_state_at_about_the_same_time() {
        let with = |(state, request, status, at_ms)| ProgramBehaviour {
            state,
            pages: vec![Page {
                request,
                path: "/".into(),
                status,
                at_ms,
                ..Page::default()
            }],
            ..ProgramBehaviour::default()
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

    #[test]
    fn beside_commits_a_difference_counts_once_both_nodes_have_kept_it() {
        let with = |status: u16, at_ms, steady_ms| ProgramBehaviour {
            state: status.into(),
            steady: vec![Page {
                status,
                at_ms,
                steady_ms,
                ..Page::default()
            }],
            ..ProgramBehaviour::default()
        };
        for (status, at_ms, steady_ms, is_found) in [
            (401, 30_000, 9000, true),
            (200, 30_000, 9000, false),
            (401, 30_000, 3000, false),
            (401, 38_000, 9000, false),
        ] {
            let (a, b) = (with(200, 30_000, 30_000), with(status, at_ms, steady_ms));
            assert_eq!(differing_pages(&[("a", &a), ("b", &b)]).is_some(), is_found);
        }
    }
}
