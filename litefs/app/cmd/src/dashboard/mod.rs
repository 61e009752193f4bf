//! `litefs dashboard`: lets a browser see a cluster whose certificate it does not know.

mod relay;

use std::time::Duration;

use anyhow::Context as _;

use super::NodeArgs;
use litefs_rpc::client::Client;
pub(super) use relay::Relay;

const PATIENCE: Duration = Duration::from_secs(10);

/// Serve a node's dashboard to a browser on this machine, until interrupted.
///
/// It prints a secret address on 127.0.0.1, and passes the page's requests to the node with your
/// credentials. Their role decides whether the page may read logs, hand over and back up.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    node: NodeArgs,
    /// The port to listen on, such as one that `ssh -L` forwards. The default is any free port.
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    port: u16,
}

pub(super) async fn run(args: &Args) -> anyhow::Result<i32> {
    let (client, url) = (Client::new(args.node.url.clone()), &args.node.url);
    let asking = tokio::time::timeout(PATIENCE, client.get_json("/v1/role")).await;
    let asked = asking.with_context(|| format!("the node at {url} does not respond"))?;
    let granted: serde_json::Value = asked?;
    let relay = Relay::bind(args.port, vec![client])?;
    let role = granted["role"].as_str().unwrap_or_default();
    println!("{}", relay.address());
    eprintln!(
        "Open this address in a browser. It gives the role {role} at {url} to whoever has it, \
         until you press Ctrl-C."
    );
    relay.serve().await?;
    Ok(0)
}
