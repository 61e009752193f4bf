//! `litefs deploy`: makes a node's release the current one. Other commands list deploys from here.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use litefs_incident::{plain, show_duration};
use serde_json::json;

use super::NodeArgs;
use super::output::Output;
use super::table::table;
use litefs_api::releases::{show_aftermath, show_outcome};
use litefs_base::progress;
use litefs_config::parse_duration;
use litefs_deploy::{Outcome, Record, Report};
use litefs_rpc::client::{Client, ClientError};

/// How long the node may take for one response.
const PATIENCE: Duration = Duration::from_secs(30);
/// The same, if the response only decides on a note.
const NOTE: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(200);

/// Make the release of the node at --url the current one.
///
/// A node that starts with a new release does this by itself. Use the command to try a failed
/// release again, to migrate again after an import, to roll back on new volumes, or to end a deploy
/// whose node is gone. It waits for the outcome, and exits with 1 unless the release serves.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    node: NodeArgs,
    /// How long to wait. The deploy goes on after that.
    #[arg(long, value_name = "DURATION", default_value = "30m", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    output: Output,
}

pub(super) async fn run(args: &Args) -> anyhow::Result<i32> {
    let client = crate::member::client(args.node.url.clone());
    let ordered = response(&client, client.post_large_json("/v1/releases/deploy")).await?;
    let record = (follow(&client, &ordered, args.timeout).await)
        .context("the outcome of the deploy is unknown, and `litefs status` will show it")?;
    let (release, node) = (plain(&record.release), plain(&record.node));
    let mut text = format!("release {release} on {node}: {}", show_outcome(&record));
    let has_failed = record.outcome != Outcome::Served;
    if has_failed {
        text += &format!(
            "\n{}. The program's output is in that node's log.",
            show_aftermath(&record)
        );
    }
    args.output.done(text, &json!(record));
    Ok(i32::from(has_failed))
}

/// Waits for the end of the first deploy of the node's release that begins after the order.
async fn follow(client: &Client, ordered: &Report, timeout: Duration) -> anyhow::Result<Record> {
    let (began, _spinner) = (Instant::now(), progress::spinner("deploying"));
    let is_ordered = |it: &Record| {
        it.no > ordered.releases.revision && Some(&it.release) == ordered.release.as_ref()
    };
    loop {
        let now = ask(client).await?;
        match now.releases.records.into_iter().find(is_ordered) {
            Some(record) => return Ok(record),
            None if now.release != ordered.release => bail!("the node has another release now"),
            None if began.elapsed() >= timeout => bail!("it has not ended within {timeout:?}"),
            #[expect(clippy::disallowed_methods, reason = "polls a node")]
            None => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Says when replaced data gets its migration, if the cluster has deploys.
pub(super) async fn note_migration(node: &NodeArgs) {
    // `litefs dev` imports before it migrates.
    if std::env::var_os(litefs_rpc::behaviour::DEV_WRITES).is_some() {
        return;
    }
    let client = crate::member::client(node.url.clone());
    // The data is replaced, whatever becomes of this request.
    let asked = tokio::time::timeout(NOTE, ask(&client)).await;
    if asked.is_ok_and(|report| report.is_ok_and(|report| report.releases.current().is_some())) {
        eprintln!(
            "note: this data may lack migrations. The migration runs at the next start of a node, \
             or now with `litefs deploy`"
        );
    }
}

/// Asks a node for the releases.
pub(super) async fn ask(client: &Client) -> anyhow::Result<Report> {
    response(client, client.get_large_json("/v1/releases")).await
}

async fn response(
    client: &Client,
    request: impl Future<Output = Result<Report, ClientError>>,
) -> anyhow::Result<Report> {
    let url = client.url();
    match tokio::time::timeout(PATIENCE, request).await {
        Err(_) => bail!("the node at {url} does not respond within {PATIENCE:?}: see its log"),
        Ok(report) => Ok(report?),
    }
}

/// Returns an empty line and a table of deploys, or nothing if there are none.
pub(super) fn list(deploys: &[Record]) -> String {
    let row = |it: &Record| {
        let took = match it.ended_ms.saturating_sub(it.began_ms) {
            ..=0 => "-".to_owned(),
            ms => show_duration(ms),
        };
        [
            plain(&it.release),
            litefs_backup::show_time(it.began_ms),
            took,
            plain(&it.node),
            show_outcome(it),
        ]
    };
    let header = ["RELEASE", "DEPLOYED", "TOOK", "NODE", "OUTCOME"];
    match deploys {
        [] => String::new(),
        _ => format!(
            "\n{}",
            table(header, &Vec::from_iter(deploys.iter().map(row)))
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::{Json, Router, routing};
    use litefs_deploy::Stage;
    use litefs_doctor::verdict::sample::{deployed, end_deploy};

    #[tokio::test]
    async fn an_earlier_deploy_or_that_of_another_release_is_not_taken_for_the_outcome() {
        let mut status = deployed();
        end_deploy(&mut status, Outcome::Served, true);
        let mut report = Report {
            release: Some("v1".to_owned()),
            stage: Stage::Waiting,
            releases: status.releases.unwrap(),
        };
        let router = Router::new().route("/v1/releases", routing::get(Json(report.clone())));
        let client = crate::member::client(crate::tests::serve(router).await);
        report.releases.revision = 1;
        let error = follow(&client, &report, Duration::ZERO).await.unwrap_err();
        assert!(error.to_string().contains("has not ended"), "{error}");
        report.releases.revision = 0;
        assert_eq!(
            follow(&client, &report, Duration::ZERO).await.unwrap().no,
            1
        );
    }
}
