//! The problems of releases, and of a site that serves no page. A deploy that goes well is none.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::checks;
use crate::problems::{Found, before, name, names, rows};
use litefs_api::releases::{last_failure, show_aftermath, stands_aside, unfinished};
use litefs_api::status::{NodeRole, NodeRow, Status};
use litefs_base::illness::Cause;
use litefs_base::shell;
use litefs_base::timeouts::LONG_HOLD;
use litefs_deploy::{Outcome, ReleaseState, Releases, Stage};

/// A rollout has replaced all nodes within this time.
const ROLLOUT_MS: i64 = 15 * 60_000;
/// A proxy forgets failed requests after this time (`proxy::requests`).
const FORGOTTEN_MS: i64 = 60_000;
/// The backup gets this time for the commits of a migration.
const UPLOAD_MS: i64 = 60_000;

pub(crate) fn problems(status: &Status) -> Vec<Found<'_>> {
    let primary = status.nodes.iter().find(|it| it.role == NodeRole::Primary);
    let Some(all) = &status.releases else {
        let found = primary.and_then(|it| no_program_serves(status, it));
        return Vec::from_iter(found.or_else(|| held_writes(status, primary?)));
    };
    // Each of these would also cause the later ones.
    let of_site = primary.and_then(|primary| match all.open {
        Some(_) => stuck_deploy(status, all, primary).or_else(|| held_writes(status, primary)),
        None => (unfinished_deploy(all, primary))
            .or_else(|| barred_primary(status, all, primary))
            .or_else(|| held_writes(status, primary))
            .or_else(|| no_program_serves(status, primary))
            .or_else(|| stand_in(all, primary))
            .or_else(|| endless_rollout(status, all)),
    });
    let found = of_site.into_iter().chain(failed_releases(status, all));
    Vec::from_iter(found.chain(blind_check(status)))
}

/// Returns whether a deploy is open. Writes then wait, and the primary withholds its commits.
pub(crate) fn is_open(status: &Status) -> bool {
    status.releases.iter().any(|all| all.open.is_some())
}

/// Returns whether a migration explains this problem of the backup, which takes only confirmed
/// commits. The texts are those of `litefs_backup::writer`.
pub fn delays_backup(all: &Releases, problem: &str, now_ms: i64) -> bool {
    let delays = ["is over a minute late", "no majority has confirmed"];
    let has_just_ended = (all.records.last())
        .is_some_and(|it| it.has_migrated && now_ms.saturating_sub(it.ended_ms) < UPLOAD_MS);
    (all.open.is_some() || has_just_ended) && delays.iter().any(|it| problem.contains(it))
}

/// Returns for how long all requests to a node have failed, unless a migration has refused them.
pub(crate) fn failing_for_ms(status: &Status, row: &NodeRow) -> Option<u64> {
    let (since_ms, now_ms) = (
        before(status, row.failing_for_ms),
        status.time_ms.unwrap_or(0),
    );
    let mut records = status.releases.iter().flat_map(|all| &all.records);
    let met_migration = records.any(|it| {
        it.has_migrated
            && since_ms < Some(it.ended_ms)
            && now_ms.saturating_sub(it.ended_ms) < FORGOTTEN_MS
    });
    row.failing_for_ms
        .filter(|_| !met_migration && !is_open(status))
}

fn is_in(row: &NodeRow, stage: Stage) -> bool {
    row.release.iter().any(|it| it.stage == stage)
}

fn is_deploying(status: &Status) -> bool {
    status.nodes.iter().any(|row| is_in(row, Stage::Deploying))
}

fn release_of(row: &NodeRow) -> &str {
    row.release.as_ref().map_or("", |it| &it.id)
}

/// Returns a command that asks this node, in backticks.
fn command(words: &str, row: &NodeRow) -> String {
    match row.node.url.as_str() {
        "" => format!("`litefs {words}` on {}", name(row)),
        url => format!("`litefs {words} {}`", shell::flag("url", url)),
    }
}

/// Returns the sentence that offers the release of a node. Only a candidate can deploy.
fn or_deploy(purpose: &str, rows: &[&NodeRow]) -> String {
    let able = rows.iter().find(|it| it.candidate && it.release.is_some());
    able.map_or_else(String::new, |row| {
        format!(". To {purpose}, run {}", command("deploy", row))
    })
}

fn go_back_or_on(primary: &NodeRow) -> String {
    let purpose = format!(
        "go on with the data as it is and release {}",
        release_of(primary)
    );
    let restore = command("restore --before-deploy", primary);
    format!(
        "{restore}, which needs a backup{}",
        or_deploy(&purpose, &[primary])
    )
}

fn stuck_deploy<'a>(status: &Status, all: &Releases, primary: &NodeRow) -> Option<Found<'a>> {
    let record = &all.open.as_ref()?.record;
    let (release, node) = (&record.release, &record.node);
    let what = format!(
        "writes wait: {node} stopped or lost the primary's role in the deploy of release {release}"
    );
    let advice = format!(
        "Start {node} with its volume, and it undoes its migration. If that volume is gone, run {}",
        go_back_or_on(primary)
    );
    let found = Found::new("stuck-deploy", what, advice).checked_as(checks::UNFINISHED_DEPLOY);
    (!has_working_deploy(status)).then(|| found.down_if(true).since(Some(record.began_ms)))
}

/// Finds a deploy that holds writes for long. A primary of version 0.5.0 does not measure that, but
/// its replicas may.
fn held_writes<'a>(status: &Status, primary: &NodeRow) -> Option<Found<'a>> {
    let measuring = rows(status, |row| {
        row.role == NodeRole::Primary || is_open(status)
    });
    let times = measuring
        .iter()
        .map(|row| row.release.as_ref()?.writes_held_ms);
    let for_ms = times.max().flatten();
    let held = Duration::from_millis(for_ms?);
    let open = status.releases.as_ref().and_then(|all| all.open.as_ref());
    let (node, release) = (name(primary), release_of(primary));
    let cancel = format!("If it hangs, stop {node} or deploy another release there");
    let (work, advice) = match open.map(|open| open.record.outcome) {
        Some(Outcome::Failed | Outcome::Interrupted) => (
            "undoes the migration",
            "Wait for the end of the undo".to_owned(),
        ),
        _ if primary.release.iter().any(|own| own.is_migrating) => ("runs the migration", cancel),
        Some(_) => ("waits for the server", cancel),
        None => ("prepares the start", cancel),
    };
    let release = open.map_or(release, |open| &open.record.release);
    let what = format!(
        "writes wait, and are refused after 55 seconds: {node} {work} of release {release}"
    );
    let found = Found::of(checks::HELD_WRITES, what, advice).down_if(true);
    (held >= LONG_HOLD).then(|| found.since(before(status, for_ms)))
}

/// Finds a check that no serving program has answered with a success. That may be intended.
fn blind_check(status: &Status) -> Option<Found<'_>> {
    let serving = rows(status, |row| !stands_aside(row.release.as_ref()));
    let codes = serving
        .iter()
        .filter_map(|row| row.release.as_ref()?.check_status);
    let code = codes.min().filter(|code| (300..500).contains(code))?;
    let what = format!("deploy.check has had no success: the program answers it with {code}");
    let advice = "Set it in litefs.yml to a page that answers with 200. If the program checks the \
                  host, write a URL such as https://example.com/up";
    Some(Found::of(checks::BLIND_CHECK, what, advice).into_note())
}

/// Returns whether the primary works on an open deploy. A new machine may have the name of the one
/// that began it, so the name is not enough.
pub fn has_working_deploy(status: &Status) -> bool {
    let open = status.releases.as_ref().and_then(|all| all.open.as_ref());
    let primary = status.nodes.iter().find(|it| it.role == NodeRole::Primary);
    open.zip(primary).is_some_and(|(open, primary)| {
        status.epoch == open.baseline.epoch || is_in(primary, Stage::Deploying)
    })
}

fn unfinished_deploy<'a>(all: &Releases, primary: &NodeRow) -> Option<Found<'a>> {
    let record = unfinished(all)?;
    let what = format!(
        "no release fits the data: release {} has changed it on {}, and has not served ({})",
        record.release, record.node, record.why
    );
    let advice = format!(
        "Deploy a fix. To discard its changes and all later commits instead, run {}, which needs a \
         backup",
        command("restore --before-deploy", primary)
    );
    let found = Found::of(checks::UNFINISHED_DEPLOY, what, advice);
    Some(found.down_if(true).since(Some(record.began_ms)))
}

fn barred_primary<'a>(status: &Status, all: &Releases, primary: &'a NodeRow) -> Option<Found<'a>> {
    let own = primary.release.as_ref().filter(|_| !is_deploying(status))?;
    let why = match all.release_state(&own.id) {
        _ if own.stage == Stage::Failed => "has failed",
        ReleaseState::Outdated => "is older than the last migration",
        ReleaseState::Unknown => "has not been deployed",
        ReleaseState::Current | ReleaseState::Former => return None,
    };
    let what = format!(
        "the primary {} serves no page: its release {} {why}",
        name(primary),
        own.id
    );
    let advice = match all.current().map(|current| &current.release) {
        _ if own.stage == Stage::Failed => {
            "Deploy a fix or the release before. litefs keeps trying this one meanwhile".to_owned()
        }
        Some(current) => format!("Start a candidate with the current release, {current}"),
        None => "Deploy a release that works".to_owned(),
    };
    let purpose = format!("try release {} now, on the data as it is", own.id);
    let advice = advice + &or_deploy(&purpose, &[primary]);
    let found = Found::new("no-release", what, advice);
    Some(
        found
            .on(&[primary])
            .checked_as(checks::SITE_DOWN)
            .down_if(true),
    )
}

fn no_program_serves<'a>(status: &'a Status, primary: &NodeRow) -> Option<Found<'a>> {
    let fails = |row: &NodeRow| {
        let crashes = row.illness.iter().any(|it| it.cause == Cause::Program);
        // Only a node with a release is known to have a site.
        failing_for_ms(status, row).is_some()
            || row.release.iter().any(|it| it.is_booting || crashes)
    };
    let servers = rows(status, |row| {
        let needs_role = row.programs.last().is_some_and(|it| it.if_primary);
        let has_program = match row.role {
            NodeRole::Primary => true,
            NodeRole::Voter | NodeRole::Follower => !row.is_witness && !needs_role,
            NodeRole::Unreachable | NodeRole::Stranger => false,
        };
        has_program && row.version.is_some() && !stands_aside(row.release.as_ref())
    });
    let is_explained =
        primary.held_output.is_some() || primary.illness.iter().any(|it| it.cause.is_of_disk());
    if is_explained || servers.is_empty() || !servers.iter().all(|row| fails(row)) {
        return None;
    }
    let what = format!(
        "the site serves no page: no program answers below 500 ({})",
        names(&servers)
    );
    let advice =
        "Unless it still boots, read the program's output, and deploy a fix or the release before";
    let found = Found::of(checks::SITE_DOWN, what, advice).on(&servers);
    Some(found.down_if(true))
}

fn stand_in<'a>(all: &Releases, primary: &'a NodeRow) -> Option<Found<'a>> {
    let (node, own) = (name(primary), release_of(primary));
    let what =
        format!("{node} stands in with release {own}, because no candidate has the current one");
    let advice = match all.current() {
        Some(current) => format!("Start nodes with release {}", current.release),
        None => "Deploy the release that fits the data".to_owned(),
    };
    let advice = advice + &or_deploy(&format!("make {own} the current release"), &[primary]);
    let found = Found::new("stand-in", what, advice).on(&[primary]);
    is_in(primary, Stage::StandingIn).then(|| found.checked_as(checks::MIXED_RELEASES))
}

fn endless_rollout<'a>(status: &'a Status, all: &Releases) -> Option<Found<'a>> {
    // A node that is no candidate waits for a candidate to deploy its release.
    let waits_in_vain = |row: &NodeRow| {
        let for_ms = row.programs.last().map_or(0, |it| it.for_ms);
        is_in(row, Stage::Waiting) && for_ms > ROLLOUT_MS.unsigned_abs() && !is_deploying(status)
    };
    let left = rows(status, |it| {
        is_in(it, Stage::Forwarding) || waits_in_vain(it)
    });
    let current = all.current()?;
    if left.is_empty() || status.time_ms?.saturating_sub(current.ended_ms) <= ROLLOUT_MS {
        return None;
    }
    let each = left
        .iter()
        .map(|it| format!("{} has {}", name(it), release_of(it)));
    let what = format!(
        "the rollout of release {} has not ended, so nodes forward all requests: {}",
        current.release,
        crate::some_of(each)
    );
    let advice = format!(
        "Deploy that release to them. If their code is the same, give all nodes one `release` in \
         litefs.yml{}",
        or_deploy("make their release the current one", &left)
    );
    let found = Found::new("endless-rollout", what, advice).on(&left);
    Some(
        found
            .checked_as(checks::MIXED_RELEASES)
            .since(Some(current.ended_ms)),
    )
}

/// Names the failed Machines on Fly.io, where a deploy may otherwise begin at one that serves.
/// A Machine's address there is `ID.vm.APP.internal`.
fn where_to_begin(failed: &[&NodeRow]) -> String {
    let machines = Vec::from_iter(failed.iter().filter_map(|row| {
        let (_, host) = row.node.url.split_once("://")?;
        let (id, app) = host.split_once(".vm.")?;
        app.contains(".internal").then_some(id)
    }));
    match machines.is_empty() {
        true => String::new(),
        false => {
            let flag = shell::flag("only-machines", &machines.join(","));
            format!(". Begin with `fly deploy {flag}` in the project")
        }
    }
}

fn failed_releases<'a>(status: &'a Status, all: &Releases) -> Vec<Found<'a>> {
    let mut by_release: BTreeMap<&str, Vec<&NodeRow>> = BTreeMap::new();
    for row in rows(status, |row| is_in(row, Stage::Failed)) {
        by_release.entry(release_of(row)).or_default().push(row);
    }
    let found = by_release.into_iter().filter_map(|(release, rows)| {
        let record = last_failure(all, release).filter(|record| !record.has_changed_data());
        // After changes that remain, a further try may have migrated nothing.
        let record =
            record.filter(|_| unfinished(all).is_none_or(|other| other.release != release))?;
        let (nodes, aftermath) = (names(&rows), show_aftermath(record));
        let what = format!(
            "release {release} on {nodes} has failed: {}. {aftermath}",
            record.why
        );
        let mend = match all.current().map(|current| &current.release) {
            Some(current) if current == release => "Correct its variables or settings".to_owned(),
            Some(current) => format!("Deploy a fix, or roll back to {current}"),
            None => "Deploy a fix".to_owned(),
        };
        let again = or_deploy("try it without a restart", &rows);
        let mend = mend + &where_to_begin(&rows);
        let advice = format!("{mend}. Each restart of its node tries it again{again}");
        let found = Found::of(checks::FAILED_RELEASE, what, advice).on(&rows);
        Some(found.since(Some(record.ended_ms)))
    });
    found.collect()
}

#[cfg(test)]
mod tests;
