//! `litefs handoff` and `litefs promote`: another node becomes the primary, and no transaction is
//! lost.

use std::time::{Duration, Instant};

use anyhow::bail;
use serde_json::json;

use super::NodeArgs;
use super::output::Output;
use super::status::{self, label};
use litefs_api::status::{Detail, LeaseType, Status};
use litefs_base::timeouts::HANDOFF_RESPONSE;
use litefs_rpc::client::{Client, path_with_query};
use litefs_rpc::cluster::Peer;

/// How long until the other node takes writes.
const OPEN: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(5);

/// Give the primary's role to another node.
///
/// Any node can be asked; it passes the request on to the primary. No transaction is lost: programs
/// wait for a moment.
#[derive(Debug, clap::Args)]
pub(super) struct HandoffArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// The new primary, by host name, id or URL. The default is the voter with the highest
    /// priority.
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    #[command(flatten)]
    output: Output,
}

/// Make the node at --url the primary.
///
/// No transaction is lost: the node catches up first, and then the primary hands its role over.
#[derive(Debug, clap::Args)]
pub(super) struct PromoteArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

pub(super) async fn handoff(args: &HandoffArgs) -> anyhow::Result<i32> {
    let client = crate::member::client(args.node.url.clone());
    let before = status::ask_for(&client, Detail::Nodes).await?;
    check_elected(&before)?;
    let path = match &args.to {
        None => "/handoff".to_owned(),
        Some(name) => {
            let to = status::find(&before, name)?;
            if before.primary.as_ref() == Some(&to.node.id) {
                let text = format!("{} is the primary already", label(&to.node));
                return Ok(args.output.done(text, &unchanged(&before)));
            }
            if !to.votes && !to.stands_by {
                bail!(
                    "{} does not vote in this cluster: name a voter",
                    label(&to.node)
                );
            }
            path_with_query("/handoff", "node", &to.node.id)
        }
    };
    change(&client, &path, &before, args.output).await
}

pub(super) async fn promote(args: &PromoteArgs) -> anyhow::Result<i32> {
    let client = crate::member::client(args.node.url.clone());
    let before = status::ask_for(&client, Detail::Nodes).await?;
    if before.primary.as_ref() == Some(&before.asked) {
        return Ok((args.output).done("this node is the primary already", &unchanged(&before)));
    }
    check_elected(&before)?;
    change(&client, "/promote", &before, args.output).await
}

fn unchanged(status: &Status) -> serde_json::Value {
    let primary = status::primary(status).map(|row| &row.node);
    json!({"primary": primary, "former": primary, "ms": 0})
}

/// Returns a line that says why the role will not stay on its new node, if it will not.
fn caveat(before: &Status, to: &Peer) -> Option<String> {
    let outlook = status::find(before, &to.id).ok()?.handoff.as_ref()?;
    match &outlook.obstacle {
        Some(why) => Some(format!("\nThe role may not stay there, because {why}.")),
        None => Some(format!("\n{}", outlook.next_move.as_ref()?)),
    }
}

fn check_elected(status: &Status) -> anyhow::Result<()> {
    match status.lease {
        LeaseType::Raft => Ok(()),
        LeaseType::Static => bail!(
            "the primary is fixed by the configuration (lease.type: static): \
             change litefs.yml of all nodes and restart them, or use lease.type: raft"
        ),
    }
}

/// Asks for the change, waits until the new primary takes writes, and says so.
async fn change(
    client: &Client,
    path: &str,
    before: &Status,
    output: Output,
) -> anyhow::Result<i32> {
    let began = Instant::now();
    let asked = tokio::time::timeout(HANDOFF_RESPONSE, client.post_json::<Peer>(path)).await;
    let Ok(to) = asked else {
        bail!(
            "no answer within {HANDOFF_RESPONSE:?}: `litefs status` shows which node is the primary"
        );
    };
    let to = to?;
    let handed = began.elapsed();
    let is_open = async {
        loop {
            if let Ok(now) = status::ask_for(client, Detail::Nodes).await
                && now.primary.as_ref() == Some(&to.id)
            {
                return;
            }
            #[expect(clippy::disallowed_methods, reason = "polls a node")]
            tokio::time::sleep(POLL).await;
        }
    };
    if tokio::time::timeout(OPEN, is_open).await.is_err() {
        bail!(
            "the role was handed to {}, which does not take writes after {OPEN:?}: see its log",
            label(&to)
        );
    }
    let (former, ms) = (
        status::primary(before).map(|row| &row.node),
        handed.as_millis(),
    );
    let text = format!(
        "primary is {}, before it was {}; handed over in {ms} ms{}",
        label(&to),
        former.map_or_else(|| "none".to_owned(), label),
        caveat(before, &to).unwrap_or_default()
    );
    Ok(output.done(text, &json!({"primary": to, "former": former, "ms": ms})))
}
