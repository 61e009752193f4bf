//! `litefs restore --before-deploy`: restores all databases to the moment at which the last deploy
//! began, and makes the release before it the current one.
//!
//! After a deploy that has left nothing to take back, the last one that counts may be weeks old. So
//! the user must name any deploy but the newest, or agree.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, stderr, stdin};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use litefs_backup::{Plan, Target, show_time};
use litefs_incident::{count_of, plain};
use litefs_ltx::Pos;
use serde_json::json;

use super::{Args, FILES_NOTE, ask_primary, plan_all};
use crate::backup::source::{First, post};
use crate::block_on;
use litefs_api::releases::{failures, newest_first, show_outcome};
use litefs_api::status::{Detail, Status};
use litefs_base::{DbName, FILES_DB, shell};
use litefs_deploy::{Outcome, Record, Releases, Report, Stage};
use litefs_doctor::releases::has_working_deploy;
use litefs_rpc::client::Client;

/// How long a missing primary is waited for. The role moves after a failed release or a restore.
const HANDOFF: Duration = Duration::from_secs(2);

/// The effect of a restore on the cluster's data.
struct Effect {
    /// How many commits each database loses, if any.
    discarded: BTreeMap<String, u64>,
    /// The databases that stay, because the backup has no state of them from that time.
    kept: Vec<String>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<i32> {
    let client = crate::member::client(args.source.node.url.clone());
    let (_, record) = find_deploy(&client, args)?;
    let source = (args.source.open(First::All))
        .context("nothing was restored: going back before a deploy needs a backup")?;
    let target = Target::Time(record.began_ms);
    let (release, time) = (plain(&record.release), show_time(record.began_ms));
    let (plans, _) = plan_all(args, &source, target)
        .with_context(|| format!("go back to {time}, before release {release}"))?;
    // The search may have taken long.
    let (status, last) = find_deploy(&client, args)?;
    ensure!(
        last.no == record.no,
        "another deploy came meanwhile, so nothing was restored: see `litefs status`"
    );
    let effect = Effect::of(&status, &plans);
    args.output.remark(&format!(
        "this takes back the deploy of release {release} on {} at {time} ({})\n{}",
        plain(&record.node),
        show_outcome(&record),
        effect.show()
    ));
    let doubt = doubt(&status, &record).filter(|_| args.release.is_none());
    if let Some(doubt) = &doubt {
        args.output.remark(&format!("warning: {doubt}\n"));
    }
    let mut json = json!({"deploy": record, "discarded": effect.discarded, "absent": effect.kept, "databases": []});
    if args.dry_run {
        return Ok(args.output.done("nothing was changed", &json));
    }
    if !args.yes {
        confirm(&record, doubt.is_some())?;
    }
    let mut databases = Vec::new();
    for (db, _) in &plans {
        let (text, done) = ask_primary(args, db, target).with_context(|| {
            format!("{db} and the databases after it are not restored, so repeat the command")
        })?;
        args.output.remark(&format!("{text}\n"));
        databases.push(done);
    }
    if plans.iter().any(|(db, _)| db.is_files()) {
        args.output.remark(&format!("{FILES_NOTE}\n"));
    }
    let no = record.no.to_string();
    let noted: Report = post(&args.source.node, "/v1/releases/restored", &[("no", &no)]).context(
        "the data is restored, but the cluster has not noted that, so repeat the command",
    )?;
    // A replica may not have heard the note yet.
    let releases = noted.releases.with_restored(record.no, 0);
    json["databases"] = json!(databases);
    json["release"] = json!(releases.current().map(|it| &it.release));
    Ok(args.output.done(next_step(&releases, &release), &json))
}

/// Asks at a terminal. Elsewhere it refuses a deploy that the user may not mean.
fn confirm(record: &Record, is_doubtful: bool) -> anyhow::Result<()> {
    let release = plain(&record.release);
    if stdin().is_terminal() && stderr().is_terminal() {
        eprint!("Pages may fail until the code is rolled back too. Take {release} back? [y/N] ");
        let reply = stdin().lines().next().transpose()?.unwrap_or_default();
        ensure!(reply.trim().starts_with(['y', 'Y']), "nothing was restored");
        return Ok(());
    }
    ensure!(
        !is_doubtful,
        "nothing was restored. To discard all commits since the deploy of release {release}, add \
         `{}` or `--yes`",
        shell::flag("release", &release)
    );
    Ok(())
}

/// Says why the user may mean another deploy than this one.
fn doubt(status: &Status, record: &Record) -> Option<String> {
    if record.outcome == Outcome::Restored {
        return Some("a restore has taken that deploy back already".to_owned());
    }
    // Changes that remain are those of a bad deploy, until a release serves.
    let is_good = record.outcome == Outcome::Served;
    let is_repetition = |other: &Record| {
        other.release == record.release
            && other.has_served()
            && !other.has_migrated
            && !other.is_rollback
    };
    let mut later = newest_first(status.releases.as_ref()?)
        .filter(|other| other.no > record.no && !is_repetition(other));
    if let Some(later) = later.find(|other| is_good || other.has_served()) {
        let (release, outcome) = (plain(&later.release), show_outcome(later));
        return Some(format!(
            "that is an earlier deploy. The one of release {release} came after it ({outcome})"
        ));
    }
    // A deploy has no record until it writes or ends.
    let mut releases = status.nodes.iter().flat_map(|row| &row.release);
    let trying = releases.find(|own| {
        let is_new = matches!(own.stage, Stage::Deploying | Stage::Failed | Stage::Waiting);
        is_good && is_new && own.id != record.release
    })?;
    Some(format!(
        "that is an earlier deploy. A node has release {}, which has not served",
        plain(&trying.id)
    ))
}

/// Returns the last deploy whose release may have written, or the last one of a named release.
fn choose<'a>(all: &'a Releases, release: Option<&str>) -> Option<&'a Record> {
    let last = all.last_deploy(release)?;
    // Each try of a release that keeps failing may have left changes.
    let mut rows = failures(all).into_iter();
    let row = rows.find(|failure| failure.tries.contains(&last));
    let mut tries = row.into_iter().flat_map(|failure| failure.tries);
    tries
        .find(|record| record.has_changed_data())
        .or(Some(last))
}

fn find_deploy(client: &Client, args: &Args) -> anyhow::Result<(Status, Record)> {
    let path = format!("/v1/status?{}", Detail::Databases.query());
    let began = Instant::now();
    let status = loop {
        let status: Status = block_on(async { Ok(client.get_large_json(&path).await?) })?;
        if status.primary.is_some() || began.elapsed() >= HANDOFF {
            break status;
        }
        #[expect(clippy::disallowed_methods, reason = "polls a node")]
        std::thread::sleep(HANDOFF / 20);
    };
    ensure!(
        status.primary.is_some(),
        "the cluster has no primary, so nothing was restored: see `litefs status`"
    );
    ensure!(
        !has_working_deploy(&status),
        "a deploy is under way, and undoes itself if it fails: wait for its end, or stop its node"
    );
    let release = args.release.as_deref();
    let record = (status.releases.as_ref()).and_then(|all| choose(all, release).cloned());
    let record = record.with_context(|| {
        let of = release.map_or_else(String::new, |id| format!(" of release {}", plain(id)));
        format!(
            "the cluster knows no deploy{of} to take back: name a time, with `litefs restore --all \
             --timestamp TIME --into-cluster`"
        )
    })?;
    Ok((status, record))
}

fn next_step(releases: &Releases, taken_back: &str) -> String {
    let wanted = match releases.current().map(|it| plain(&it.release)) {
        Some(current) if current == taken_back => {
            return format!(
                "Release {current} stays current. `litefs deploy` runs its migration again."
            );
        }
        Some(current) => format!("release {current}"),
        None => "the code from before".to_owned(),
    };
    format!(
        "Now roll the code back: deploy {wanted} on all nodes that lack it. Pages may fail until \
         then.\nIf you undo the restore instead, then run `litefs deploy` on a node of release \
         {taken_back}."
    )
}

impl Effect {
    fn of(status: &Status, plans: &[(DbName, Plan)]) -> Effect {
        let then = BTreeMap::from_iter(
            plans
                .iter()
                .map(|(db, plan)| (db.as_str(), plan.state.pos.txid.0)),
        );
        let (mut discarded, mut kept) = (BTreeMap::new(), Vec::new());
        for db in &status.databases {
            let copy = db
                .copies
                .iter()
                .find(|it| Some(&it.node) == status.primary.as_ref());
            let now = copy.and_then(|it| it.pos.as_ref()?.parse::<Pos>().ok());
            match (then.get(db.name.as_str()), now) {
                (None, _) => kept.push(db.name.clone()),
                (Some(then), Some(now)) if now.txid.0 > *then => {
                    discarded.insert(db.name.clone(), now.txid.0 - then);
                }
                _ => {}
            }
        }
        Effect { discarded, kept }
    }

    fn show(&self) -> String {
        let name = |db: &str| match db {
            FILES_DB => "the replicated files".to_owned(),
            db => plain(db),
        };
        let commits = count_of(self.discarded.values().sum(), "later commit");
        let mut out = format!("going back discards {commits}, and any that come meanwhile\n");
        out.extend(
            self.discarded
                .iter()
                .map(|(db, count)| format!("  {count} of {}\n", name(db))),
        );
        if !self.kept.is_empty() {
            out += "warning: these stay as they are, because they were made later or had no backup \
                    then. Remove those that the earlier release must not find:\n";
            out.extend(self.kept.iter().map(|db| format!("  {}\n", name(db))));
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_deploy::Outcome::{Failed, Interrupted, Served, Unfinished};
    use litefs_doctor::verdict::sample::{deployed, end_deploy, open_deploy, run};

    fn all(status: &mut Status) -> &mut Releases {
        status.releases.as_mut().unwrap()
    }

    fn roll_back(status: &mut Status) {
        end_deploy(status, Served, false);
        all(status).records.last_mut().unwrap().is_rollback = true;
    }

    #[test]
    fn only_the_newest_deploy_or_one_that_never_served_is_taken_back_unasked() {
        type Change = fn(&mut Status);
        #[rustfmt::skip]
        let cases: &[(Change, u64, bool)] = &[
            (|s| end_deploy(s, Served, true), 2, false),
            (|s| { end_deploy(s, Failed, true); end_deploy(s, Served, true) }, 3, false),
            (|s| { open_deploy(s); all(s).open.as_mut().unwrap().record.no = 2 }, 2, false),
            (|s| { end_deploy(s, Unfinished, true); end_deploy(s, Failed, false) }, 2, false),
            (|s| { end_deploy(s, Unfinished, true); end_deploy(s, Unfinished, true) }, 2, false),
            (|s| { end_deploy(s, Unfinished, true); roll_back(s) }, 2, true),
            (|s| end_deploy(s, Failed, true), 1, true),
            (|s| end_deploy(s, Interrupted, false), 1, true),
            (roll_back, 1, true),
            (|s| run(s, 2, "v2", Stage::Deploying), 1, true),
            (|s| { end_deploy(s, Served, true); *all(s) = all(s).with_restored(2, 1) }, 2, true),
        ];
        for (index, (change, no, is_doubtful)) in cases.iter().enumerate() {
            let mut status = deployed();
            change(&mut status);
            let record = choose(status.releases.as_ref().unwrap(), None).unwrap();
            let found = (record.no, doubt(&status, record).is_some());
            assert_eq!(found, (*no, *is_doubtful), "case {index}");
        }
    }

    #[test]
    fn the_name_of_a_release_that_has_left_nothing_chooses_no_other() {
        let mut status = deployed();
        end_deploy(&mut status, Failed, true);
        let all = all(&mut status);
        let chosen = ["v1", "v2"].map(|id| choose(all, Some(id)).map(|record| record.no));
        assert_eq!(chosen, [Some(1), None]);
    }
}
