//! `litefs restore --before-deploy`: restores all databases to the moment at which the last deploy
//! began, and makes the release before it the current one.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, stdin};

use anyhow::{Context as _, ensure};
use litefs_backup::{Plan, Target, show_time};
use litefs_incident::{count_of, plain};
use litefs_ltx::Pos;
use serde_json::json;

use super::{Args, FILES_NOTE, ask_primary, plan_all};
use crate::backup::source::{First, post};
use crate::{block_on, deploy};
use litefs_api::releases::show_outcome;
use litefs_api::status::{Detail, Status};
use litefs_base::{DbName, FILES_DB};
use litefs_doctor::releases::has_working_deploy;
use litefs_rpc::client::Client;
use litefs_rpc::deploys::{Record, Releases, Report};

/// The effect of a restore on the cluster's data.
struct Effect {
    /// How many commits each database loses, if any.
    discarded: BTreeMap<String, u64>,
    /// The databases that stay, because the backup has no state of them from that time.
    kept: Vec<String>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<i32> {
    let client = Client::new(args.source.node.url.clone());
    // A node of an older version has a status too, but without the releases.
    block_on(deploy::ask(&client))?;
    let (_, record) = last_deploy(&client)?;
    let source = (args.source.open(First::All))
        .context("nothing was restored: going back before a deploy needs a backup")?;
    let target = Target::Time(record.began_ms);
    let (release, time) = (plain(&record.release), show_time(record.began_ms));
    let (plans, _) = plan_all(args, &source, target)
        .with_context(|| format!("go back to {time}, before release {release}"))?;
    // The search may have taken long.
    let (status, last) = last_deploy(&client)?;
    ensure!(
        last.no == record.no,
        "another deploy came meanwhile, so nothing was restored: see `litefs status`"
    );
    let effect = Effect::of(&status, &plans);
    args.output.remark(&format!(
        "the last deploy is that of release {release} on {} at {time} ({})\n{}",
        plain(&record.node),
        show_outcome(&record),
        effect.show()
    ));
    let mut json = json!({"deploy": record, "discarded": effect.discarded, "absent": effect.kept, "databases": []});
    if args.dry_run {
        return Ok(args.output.done("nothing was changed", &json));
    }
    if stdin().is_terminal() && std::io::stderr().is_terminal() {
        eprint!("Pages may fail until the code is rolled back too. Go back? [y/N] ");
        let reply = stdin().lines().next().transpose()?.unwrap_or_default();
        ensure!(reply.trim().starts_with(['y', 'Y']), "nothing was restored");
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

fn last_deploy(client: &Client) -> anyhow::Result<(Status, Record)> {
    let path = format!("/v1/status?{}", Detail::Databases.query());
    let status: Status = block_on(async { Ok(client.get_large_json(&path).await?) })?;
    ensure!(
        status.primary.is_some(),
        "the cluster has no primary, so nothing was restored: see `litefs status`"
    );
    ensure!(
        !has_working_deploy(&status),
        "a deploy is under way, and undoes itself if it fails: wait for its end, or stop its node"
    );
    let record = status
        .releases
        .as_ref()
        .and_then(Releases::last_deploy)
        .cloned()
        .context(
            "the cluster knows no deploy to take back: name a time, with `litefs restore --all \
         --timestamp TIME --into-cluster`",
        )?;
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
