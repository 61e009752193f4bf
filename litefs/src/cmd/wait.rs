//! `litefs wait`: returns once a database is where a client has seen it, on the node that is asked.

use std::time::Duration;

use anyhow::{Context as _, bail};
use serde_json::json;

use super::NodeArgs;
use super::output::Output;
use crate::api::client::Client;
use crate::base::DbName;
use crate::config::Consistency;
use crate::proxy::{Waited, check_pos, wait_path};

/// How much longer than the node the command waits for its answer.
const GRACE: Duration = Duration::from_secs(5);

/// Wait until a database has reached a position on a node.
///
/// This is for programs that do not use the HTTP proxy. The writer reads NAME-pos after its commit,
/// and passes the position to the reader.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    node: NodeArgs,
    /// Database, by its path in the mount.
    #[arg(long, value_name = "NAME")]
    db: DbName,
    /// Position to wait for: the content of NAME-pos, its first 16 digits, or the value of the
    /// proxy's cookie or header.
    #[arg(long, value_name = "POS", required_unless_present = "consistency")]
    pos: Option<String>,
    /// Wait for a consistency level instead of a position: strong, or bounded=DURATION.
    #[arg(long, value_name = "LEVEL", conflicts_with = "pos")]
    consistency: Option<Consistency>,
    /// How long to wait at most.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = crate::config::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    output: Output,
}

pub(super) async fn run(args: &Args) -> anyhow::Result<i32> {
    if let Some(pos) = &args.pos {
        check_pos(&args.db, pos).context("-pos")?;
    }
    let client = Client::new(args.node.url.clone());
    let level = args.consistency.map(|level| level.to_string());
    let path = wait_path(
        args.db.as_str(),
        args.pos.as_deref().map(str::trim),
        level.as_deref(),
        args.timeout,
    );
    let asked = client.get_json::<Waited>(&path);
    let Ok(waited) = tokio::time::timeout(args.timeout + GRACE, asked).await else {
        bail!("{} does not answer: see its log", args.node.url);
    };
    let position = waited?.position;
    let json = json!({"position": position});
    Ok(args.output.done(position.unwrap_or_default(), &json))
}
