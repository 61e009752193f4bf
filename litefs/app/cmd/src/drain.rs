//! `litefs drain`: prepares a node for a stop.

use std::time::Duration;

use anyhow::{Context as _, anyhow};

use super::NodeArgs;
use super::output::Output;
use litefs_api::drain::Drained;
use litefs_config::parse_duration;
use litefs_net::read_body;
use litefs_rpc::client::{Client, path_with_queries};

const PATH: &str = "/v1/drain";
/// The node's last look at the cluster may end after the timeout.
const SLACK: Duration = Duration::from_secs(15);
const MAX_RESPONSE_LEN: usize = 64 << 10;

/// Prepare the node at --url for a stop.
///
/// The node fails its health check, and hands the primary's role over. The command waits for
/// requests, borrowed databases and the backup. It exits with 0 once the node is safe to stop, and
/// otherwise with 1 and the reasons. The node drains until it restarts, or until --undo.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    node: NodeArgs,
    /// How long no request must arrive. With few requests, give the time that your balancer needs
    /// to notice a failing health check.
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_duration)]
    idle: Duration,
    /// How long to wait.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    timeout: Duration,
    /// End the drain.
    #[arg(long, conflicts_with_all = ["idle", "timeout"])]
    undo: bool,
    #[command(flatten)]
    output: Output,
}

pub(super) async fn run(args: &Args) -> anyhow::Result<i32> {
    let client = crate::member::client(args.node.url.clone());
    let patience = args.timeout + SLACK;
    let asked = tokio::time::timeout(patience, ask(&client, args)).await;
    let drained = asked.with_context(|| {
        format!("no response within {patience:?}: `litefs status` shows whether the node drains")
    })??;
    (args.output).done(show(&drained), &serde_json::to_value(&drained)?);
    Ok(i32::from(!args.undo && !drained.is_safe_to_stop))
}

async fn ask(client: &Client, args: &Args) -> anyhow::Result<Drained> {
    if args.undo {
        let body = read_body(client.delete(PATH).await?, MAX_RESPONSE_LEN).await;
        return Ok(serde_json::from_slice(
            &body.map_err(|error| anyhow!(error))?,
        )?);
    }
    let [idle, timeout] = [args.idle, args.timeout].map(|time| format!("{}ms", time.as_millis()));
    let path = path_with_queries(PATH, &[("idle", &idle), ("timeout", &timeout)]);
    Ok(client.post_json(&path).await?)
}

fn show(drained: &Drained) -> String {
    let node = &drained.node;
    if !drained.is_draining {
        return format!("{node} does not drain: it takes clients, and may be the primary");
    }
    if drained.is_safe_to_stop {
        return format!("{node} is drained, and safe to stop");
    }
    let reasons = String::from_iter(drained.obstacles.iter().map(|why| format!("- {why}\n")));
    format!(
        "{node} is not safe to stop:\n{reasons}It still drains. Run this command again, or end \
         the drain with `litefs drain --undo`."
    )
}
