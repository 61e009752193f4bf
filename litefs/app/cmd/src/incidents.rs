//! `litefs incidents`: lists the incidents of a cluster, shows one, and dismisses one.

use std::io::Write as _;
use std::time::Duration;

use anyhow::{Context as _, bail};
use litefs_incident::{Incident, plain, show_duration, show_time};

use super::DEFAULT_PORT;
use super::table::table;
use litefs_api::incidents::Incidents;
use litefs_config::NodeUrl;
use litefs_rpc::client::Client;

/// The node gives the others two seconds to respond, and more across regions.
const PATIENCE: Duration = Duration::from_secs(15);
/// So many deploys follow the list.
const DEPLOY_COUNT: usize = 10;

/// List what went wrong: when, for how long, what was lost, and what to do.
///
/// Any node knows the incidents of the whole cluster.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// URL of the node's API.
    #[arg(long, global = true, value_name = "URL", default_value_t = NodeUrl::new("localhost", DEFAULT_PORT))]
    url: NodeUrl,
    /// Print JSON, with all details.
    #[arg(long, global = true)]
    json: bool,
    /// Print a postmortem in Markdown.
    #[arg(long, global = true, conflicts_with = "json")]
    markdown: bool,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List the incidents, newest first. This is the default.
    List,
    /// Show one incident, with what each node did and saw.
    Show {
        /// Id of the incident, or its first digits.
        id: String,
    },
    /// End the incident of a silent node that is gone for good. The cluster no longer misses it.
    Dismiss {
        /// Id of the incident, or its first digits.
        id: String,
    },
}

pub(super) async fn run(args: &Args) -> anyhow::Result<i32> {
    let client = crate::member::client(crate::local_cluster::running_node(&args.url));
    let all: Incidents = ask(&client, "/v1/incidents").await?;
    let deploys = crate::deploy::list(&all.deploys[..all.deploys.len().min(DEPLOY_COUNT)]);
    let text = match &args.command {
        None | Some(Command::List) if args.json => serde_json::to_string_pretty(&all)? + "\n",
        None | Some(Command::List) if all.incidents.is_empty() => {
            format!("no incidents\n{deploys}")
        }
        None | Some(Command::List) if args.markdown => {
            Vec::from_iter(all.incidents.iter().map(|it| it.to_markdown(all.time_ms))).join("\n")
        }
        None | Some(Command::List) => list(&all) + &deploys,
        Some(command @ (Command::Show { id } | Command::Dismiss { id })) => {
            let mut incident = find(&client, &all, id.trim()).await?;
            if let Command::Dismiss { .. } = command {
                incident = dismiss(&client, &incident.id).await?;
            }
            match (args.json, args.markdown) {
                (true, _) => serde_json::to_string_pretty(&incident)? + "\n",
                (_, true) => incident.to_markdown(all.time_ms),
                _ => incident.to_text(all.time_ms),
            }
        }
    };
    // A reader such as `head` may have left.
    let _ = std::io::stdout().write_all(text.as_bytes());
    if !all.unreached.is_empty() {
        let names = plain(&all.unreached.join(", "));
        eprintln!(
            "note: the latest observations of these nodes may be missing, because they do not respond: {names}"
        );
    }
    Ok(0)
}

async fn ask<T: serde::de::DeserializeOwned>(client: &Client, path: &str) -> anyhow::Result<T> {
    let asked = tokio::time::timeout(PATIENCE, client.get_large_json(path)).await;
    let url = client.url();
    let response = asked.ok().with_context(|| {
        format!("the node at {url} does not respond within {PATIENCE:?}: ask another node")
    })?;
    Ok(response?)
}

async fn dismiss(client: &Client, id: &str) -> anyhow::Result<Incident> {
    let (path, url) = (format!("/v1/incidents/{id}/dismiss"), client.url());
    let asked = tokio::time::timeout(PATIENCE, client.post_large_json(&path)).await;
    let response = asked.ok().with_context(|| {
        format!("the node at {url} does not respond within {PATIENCE:?}: repeat the command")
    })?;
    Ok(response?)
}

async fn find(client: &Client, all: &Incidents, id: &str) -> anyhow::Result<Incident> {
    let id = id.to_ascii_lowercase();
    if id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        bail!("{id:?} is no id of an incident: take one from `litefs incidents`");
    }
    match Vec::from_iter(all.incidents.iter().filter(|it| it.id.starts_with(&id)))[..] {
        [incident] => Ok(incident.clone()),
        // The node also knows the ids that an incident had earlier.
        [] => ask(client, &format!("/v1/incidents/{id}")).await,
        _ => bail!("several incidents begin with {id}: give more digits"),
    }
}

fn list(all: &Incidents) -> String {
    let row = |it: &Incident| {
        let since = |ms: i64| show_duration(ms.saturating_sub(it.began_ms));
        let time = show_time(it.began_ms);
        let lasted = match it.ended_ms {
            None => format!("{} so far", since(all.time_ms)),
            Some(ms) if ms == it.began_ms => "-".to_owned(),
            Some(ms) => since(ms),
        };
        let lost = if it.lost.is_empty() || it.kind == litefs_incident::Kind::Divergence {
            ""
        } else {
            "; transactions were lost"
        };
        [
            plain(&it.id),
            time.split('.').next().unwrap_or_default().to_owned(),
            lasted,
            it.kind.as_str().to_owned(),
            plain(&it.title) + lost,
        ]
    };
    let rows = Vec::from_iter(all.incidents.iter().map(row));
    table(["ID", "BEGAN (UTC)", "LASTED", "KIND", "WHAT"], &rows)
        + "\n`litefs incidents show ID` tells what was lost, and what to do.\n"
}
