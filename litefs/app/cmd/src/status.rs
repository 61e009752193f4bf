//! `litefs status`: asks a node how the cluster is. Other commands find nodes with these functions.

mod databases;
mod layout;
mod nodes;
mod report;

use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

use anyhow::bail;

use super::NodeArgs;
pub(super) use litefs_api::status::label;
use litefs_api::status::{Detail, NodeRow, Status};
use litefs_base::clock;
use litefs_doctor::problems::unheld_warning;
use litefs_rpc::client::Client;
use litefs_rpc::cluster::Peer;
pub(super) use nodes::show_nodes;

/// The node gives the others two seconds to answer, and more across regions.
const PATIENCE: Duration = Duration::from_secs(10);
/// The pause between two reports of `--watch`.
const WATCH_PAUSE: Duration = Duration::from_secs(2);
/// Moves a terminal's cursor to the top, and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[2J";

/// Say whether the cluster is healthy, and show its nodes, databases and lag.
///
/// Exits with 0 whenever that node answers, even if other nodes are down.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    node: NodeArgs,
    /// Print JSON, as `GET /v1/status` answers.
    #[arg(long)]
    json: bool,
    /// List every database, also if there are more than 50.
    #[arg(long)]
    all: bool,
    /// Also show addresses, versions, ids, TXIDs and checksums.
    #[arg(long)]
    wide: bool,
    /// Report every two seconds until interrupted. With --json, each report is one line.
    #[arg(long)]
    watch: bool,
}

/// How much of a status the text shows.
#[derive(Debug, Clone, Copy)]
struct View {
    lists_all: bool,
    is_wide: bool,
}

impl Args {
    fn view(&self) -> View {
        View {
            lists_all: self.all,
            is_wide: self.wide,
        }
    }

    fn client(&self) -> Client {
        crate::member::client(crate::local_cluster::running_node(&self.node.url))
    }
}

pub(super) async fn run(args: &Args) -> anyhow::Result<i32> {
    if args.watch {
        return watch(args).await;
    }
    let status = ask(&args.client()).await?;
    match args.json {
        true => println!("{}", serde_json::to_string_pretty(&status)?),
        false => print!("{}", report::show(&status, args.view())),
    }
    Ok(0)
}

/// Reports until the reader of the output has left. It goes on while the node does not respond.
async fn watch(args: &Args) -> anyhow::Result<i32> {
    let mut out = std::io::stdout();
    let (before, after) = match (args.json, out.is_terminal()) {
        (false, true) => (CLEAR, ""),
        _ => ("", "\n"),
    };
    loop {
        let asked = ask(&args.client()).await;
        let now_ms = clock::wall_ms();
        let text = match (asked, args.json) {
            (Ok(status), true) => serde_json::to_string(&status)?,
            (Ok(status), false) => report::show(&status, args.view()),
            (Err(error), true) => {
                serde_json::json!({ "timeMs": now_ms, "error": format!("{error:#}") }).to_string()
            }
            (Err(error), false) => report::show_failure(&error, now_ms),
        };
        if write!(out, "{before}{text}{after}").is_err() {
            return Ok(0);
        }
        #[expect(clippy::disallowed_methods, reason = "periodic work")]
        tokio::time::sleep(WATCH_PAUSE).await;
    }
}

/// Asks a node for the whole cluster.
pub(super) async fn ask(client: &Client) -> anyhow::Result<Status> {
    ask_for(client, Detail::Usual).await
}

/// The same, in more or less detail.
pub(super) async fn ask_for(client: &Client, detail: Detail) -> anyhow::Result<Status> {
    let path = format!("/v1/status?{}", detail.query());
    let asked = tokio::time::timeout(PATIENCE, client.get_large_json(&path)).await;
    let Ok(answer) = asked else {
        bail!(
            "the node at {} does not answer within {PATIENCE:?}: see its log",
            client.url()
        );
    };
    Ok(answer?)
}

/// Returns whether a name is a node's identity, host name or address.
pub(super) fn is_called(node: &Peer, name: &str) -> bool {
    let wanted = name.trim_end_matches('/');
    !node.id.is_empty()
        && (node.id.eq_ignore_ascii_case(wanted)
            || node.hostname == wanted
            || node.url.trim_end_matches('/') == wanted)
}

/// Finds a node by its identity, host name or address.
pub(super) fn find<'a>(status: &'a Status, name: &str) -> anyhow::Result<&'a NodeRow> {
    let is_it = |row: &&NodeRow| is_called(&row.node, name);
    let found: Vec<&NodeRow> = status.nodes.iter().filter(is_it).collect();
    match found[..] {
        [row] => Ok(row),
        [] => {
            let known = status.nodes.iter().map(|row| label(&row.node));
            bail!(
                "no node is called {name:?}: there are {}",
                known.collect::<Vec<_>>().join(", ")
            )
        }
        _ => {
            let ids = found.iter().map(|row| row.node.id.as_str());
            bail!(
                "{} nodes are called {name:?}: name one by its id, {}",
                found.len(),
                ids.collect::<Vec<_>>().join(" or ")
            )
        }
    }
}

/// The primary's row, if one answers.
pub(super) fn primary(status: &Status) -> Option<&NodeRow> {
    let id = status.primary.as_deref()?;
    status.nodes.iter().find(|row| row.node.id == id)
}

/// Returns the line about databases that do not have the durability that was set.
pub(super) fn unheld(names: &[String]) -> String {
    format!("{}\n", unheld_warning(names))
}

#[cfg(test)]
mod tests;
