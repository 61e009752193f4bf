//! `litefs cluster`: who belongs to the cluster, and what it promises.

use std::time::{Duration, Instant};

use anyhow::bail;
use clap::builder::NonEmptyStringValueParser;
use hyper::StatusCode;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::NodeArgs;
use super::output::Output;
use super::status::{self, label};
use litefs_api::status::{NodeRole, NodeRow, Status};
use litefs_config::NodeUrl;
use litefs_rpc::client::{Client, ClientError, path_with_queries, path_with_query};
use litefs_rpc::cluster::{Added, Peer};

/// How long a new node has to catch up.
const DEFAULT_WAIT: &str = "5m";
/// How often it is looked at meanwhile.
const POLL: Duration = Duration::from_millis(200);
/// A new voter stands by for less than this, while it gets Raft's log.
const SEATING: Duration = Duration::from_secs(5);
/// While nobody is primary, a request is made again for so long.
const ELECTION: Duration = Duration::from_secs(10);
/// How long one request may take.
const REQUEST: Duration = Duration::from_secs(60);

/// Show and change the cluster's members and settings.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    List(ListArgs),
    Add(AddArgs),
    Remove(RemoveArgs),
    Recover(super::recover::Args),
    Durability(DurabilityArgs),
    Prefer(PreferArgs),
}

/// List the nodes.
#[derive(Debug, clap::Args)]
struct ListArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Print JSON: `nodes` of `GET /v1/status`.
    #[arg(long)]
    json: bool,
}

/// Add a node, and wait until it votes or stands by.
///
/// The node must run with `lease.type: raft` and belong to no other cluster: two clusters are never
/// merged. A node joins by itself if its `lease.peers` names a member. A removed node rejoins only
/// through this command.
#[derive(Debug, clap::Args)]
struct AddArgs {
    /// URL of the node to add.
    #[arg(value_name = "URL")]
    added: NodeUrl,
    #[command(flatten)]
    node: NodeArgs,
    /// How long to wait for the node to catch up and vote, such as 30s or 10m.
    #[arg(long, value_name = "DURATION", default_value = DEFAULT_WAIT, value_parser = litefs_config::parse_duration)]
    wait: Duration,
    #[command(flatten)]
    output: Output,
}

/// Remove a node. It loses its vote, and does not rejoin by itself.
///
/// A primary hands its role over first. The command is refused unless a majority of the remaining
/// voters can be reached.
#[derive(Debug, clap::Args)]
struct RemoveArgs {
    /// Node to remove, by host name, id or URL.
    #[arg(value_name = "NODE")]
    removed: String,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

/// Set what a failover may lose: gated, async, quorum, or bounded:500ms,100.
///
/// With --db, the value `default` returns that database to the cluster's setting.
#[derive(Debug, clap::Args)]
struct DurabilityArgs {
    /// The durability: async, gated, quorum, bounded:TIME,COUNT, or default.
    value: String,
    /// Only for this database, by its name relative to the mount.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    db: Option<String>,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

/// Keep the primary in a region.
///
/// A voter in that region becomes the primary by a handoff once it has caught up, also when it
/// returns after a failure.
#[derive(Debug, clap::Args)]
struct PreferArgs {
    /// Region to prefer: the `lease.region` of a voter.
    #[arg(
        value_name = "REGION",
        required_unless_present = "none",
        conflicts_with = "none",
        value_parser = NonEmptyStringValueParser::new()
    )]
    region: Option<String>,
    /// Prefer no region; only `lease.priority` counts.
    #[arg(long)]
    none: bool,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

pub(super) async fn run(args: &Args) -> anyhow::Result<i32> {
    match &args.command {
        Command::List(args) => list(args).await,
        Command::Add(args) => add(args).await,
        Command::Remove(args) => remove(args).await,
        Command::Recover(args) => super::recover::run(args).await,
        Command::Durability(args) => durability(args).await,
        Command::Prefer(args) => prefer(args).await,
    }
}

async fn list(args: &ListArgs) -> anyhow::Result<i32> {
    let status = status::ask(&crate::member::client(args.node.url.clone())).await?;
    match args.json {
        true => println!("{}", serde_json::to_string_pretty(&status.nodes)?),
        false => print!("{}", status::show_nodes(&status)),
    }
    Ok(0)
}

async fn add(args: &AddArgs) -> anyhow::Result<i32> {
    let client = crate::member::client(args.node.url.clone());
    let path = path_with_query("/v1/cluster/add", "url", &args.added.to_string());
    let added: Added = post(&client, &path).await?;
    if !added.is_candidate {
        let node = label(&added.node);
        let text = format!("{node} follows this cluster; it has no vote (lease.candidate: false)");
        return Ok(args
            .output
            .done(text, &json!({"node": added.node, "role": "follower"})));
    }
    let spinner = litefs_base::progress::spinner("waiting for the node");
    let deadline = Instant::now() + args.wait;
    let mut stands_by_since = None;
    let (role, seat) = loop {
        let status = status::ask(&client).await;
        let stands_by = |row: &NodeRow| row.node.id == added.node.id && row.stands_by;
        stands_by_since = (status.as_ref().is_ok_and(|s| s.nodes.iter().any(stands_by)))
            .then(|| stands_by_since.unwrap_or_else(Instant::now));
        let why = match status {
            Ok(status) if votes(&status, &added.node) => break ("voter", "is a voter"),
            _ if stands_by_since.is_some_and(|since| since.elapsed() >= SEATING) => {
                break (
                    "standby",
                    "stands by: it gets a vote when the cluster needs one",
                );
            }
            Ok(status) => progress(&status, &added.node),
            Err(error) => format!("{error:#}"),
        };
        if Instant::now() >= deadline {
            bail!(
                "{} was told to join and has no vote after {:?} ({why}); it keeps trying: see its \
                 log",
                label(&added.node),
                args.wait
            );
        }
        spinner.set_message(format!("waiting for the node: {why}"));
        #[expect(clippy::disallowed_methods, reason = "polls a node")]
        tokio::time::sleep(POLL).await;
    };
    drop(spinner);
    let text = format!("{} {seat}", label(&added.node));
    Ok(args
        .output
        .done(text, &json!({"node": added.node, "role": role})))
}

fn votes(status: &Status, node: &Peer) -> bool {
    let mut rows = status.nodes.iter();
    // Before the change is done, the loss of an old voter could stop the cluster.
    !status.is_changing
        && rows.any(|row| row.node.id == node.id && row.votes && row.role != NodeRole::Unreachable)
}

fn progress(status: &Status, node: &Peer) -> String {
    let behind = |db: &litefs_api::status::DbRow| {
        let copy = db.copies.iter().find(|copy| copy.node == node.id)?;
        copy.behind
    };
    match status.nodes.iter().find(|row| row.node.id == node.id) {
        None => "the primary has not heard from it yet".to_owned(),
        Some(row) => match &row.error {
            Some(error) => error.clone(),
            None => format!(
                "{} transactions behind",
                status.databases.iter().filter_map(behind).sum::<u64>()
            ),
        },
    }
}

async fn remove(args: &RemoveArgs) -> anyhow::Result<i32> {
    let client = crate::member::client(args.node.url.clone());
    let before = status::ask(&client).await?;
    let is_it = |node: &&Peer| status::is_called(node, &args.removed);
    let is_listed = before.nodes.iter().any(|row| is_it(&&row.node));
    let node = match before.departed.iter().rfind(is_it) {
        Some(departed) if !is_listed => departed,
        _ => &status::find(&before, &args.removed)?.node,
    };
    let path = path_with_query("/v1/cluster/remove", "node", &node.id);
    let _: serde_json::Value = post(&client, &path).await?;
    let fate = "it gets no more data, but it still knows the cluster's secret";
    let text = format!("{} was removed; {fate}", label(node));
    Ok(args.output.done(text, &json!({"removed": node})))
}

/// What is of interest of the answer.
#[derive(serde::Deserialize)]
struct Held {
    #[serde(default)]
    unheld: Vec<String>,
}

async fn durability(args: &DurabilityArgs) -> anyhow::Result<i32> {
    let client = crate::member::client(args.node.url.clone());
    let mut query = vec![("value", args.value.as_str())];
    query.extend(args.db.as_deref().map(|db| ("db", db)));
    let path = path_with_queries("/v1/cluster/durability", &query);
    let answer: Held = post(&client, &path).await?;
    let of = args.db.as_deref().unwrap_or("the cluster");
    let json = json!({"durability": args.value, "database": args.db, "unheld": answer.unheld});
    let code = (args.output).done(format_args!("durability of {of} is {}", args.value), &json);
    if let Some(db) = &args.db {
        let status = status::ask(&client).await?;
        let names = status.databases.iter().map(|row| row.name.as_str());
        if let Some(warning) = unknown(db, names) {
            eprintln!("{warning}");
        }
    }
    if args.value != "async"
        && let Ok(status) = status::ask(&client).await
        && status
            .nodes
            .iter()
            .filter(|row| row.votes && !row.is_witness)
            .count()
            == 2
    {
        eprintln!(
            "warning: two nodes hold the data, so commits that wait fail while either is down"
        );
    }
    if !answer.unheld.is_empty() {
        args.output.remark(&status::unheld(&answer.unheld));
    }
    Ok(code)
}

/// What to say of a database that is not there, with the name that was meant, maybe.
fn unknown<'a>(db: &str, names: impl Iterator<Item = &'a str> + Clone) -> Option<String> {
    if names.clone().any(|name| name == db) {
        return None;
    }
    let near = names.map(|name| (strsim::osa_distance(db, name), name));
    let near = near.min().filter(|(edits, _)| *edits <= db.len() / 2);
    let meant = near.map(|(_, name)| format!("; did you mean {name}?"));
    Some(format!(
        "warning: there is no database {db} yet; the setting applies once it is created{}",
        meant.unwrap_or_default()
    ))
}

async fn prefer(args: &PreferArgs) -> anyhow::Result<i32> {
    let client = crate::member::client(args.node.url.clone());
    let region = args.region.as_deref().unwrap_or_default();
    let path = path_with_query("/v1/cluster/preferred-region", "value", region);
    let _: serde_json::Value = post(&client, &path).await?;
    let text = match region {
        "" => "no region is preferred".to_owned(),
        region => format!("the preferred region of the primary is {region}"),
    };
    Ok(args.output.done(text, &json!({"preferredRegion": region})))
}

/// Makes a request of the primary, by way of the node that is asked; waits for an election to end.
pub(super) async fn post<T: DeserializeOwned>(client: &Client, path: &str) -> anyhow::Result<T> {
    let deadline = Instant::now() + ELECTION;
    loop {
        match tokio::time::timeout(REQUEST, client.post_json(path)).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(ClientError::Status { status, .. }))
                if status == StatusCode::SERVICE_UNAVAILABLE && Instant::now() < deadline => {}
            Ok(Err(ClientError::Status { status, .. })) if status == StatusCode::NOT_FOUND => {
                bail!(
                    "the node at {} elects no primary (lease.type: static): litefs.yml defines \
                     its cluster",
                    client.url()
                )
            }
            Ok(Err(error)) => return Err(error.into()),
            Err(_) => {
                bail!("no answer within {REQUEST:?}: see `litefs status` for the outcome")
            }
        }
        #[expect(clippy::disallowed_methods, reason = "backs off after a failure")]
        tokio::time::sleep(POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_that_is_not_there_is_told_with_the_nearest_name() {
        let names = ["app.db", "users.db"];
        let told = |db| unknown(db, names.into_iter());
        assert_eq!(told("app.db"), None);
        let text = told("user.db").unwrap();
        assert!(
            text.ends_with(
                "no database user.db yet; the setting applies once it is created; did you mean users.db?"
            ),
            "{text}"
        );
        let text = told("nothing-like-it").unwrap();
        assert!(text.ends_with("once it is created"), "{text}");
    }

    #[test]
    fn an_empty_name_is_not_the_whole_cluster() {
        use clap::Parser as _;
        #[derive(clap::Parser)]
        struct Cli {
            #[command(flatten)]
            args: Args,
        }
        for line in ["durability quorum --db=", "prefer "] {
            let argv = std::iter::once("cluster").chain(line.split(' '));
            let error = Cli::try_parse_from(argv).err().unwrap().to_string();
            assert!(error.contains("a value is required"), "{error}");
        }
    }
}
