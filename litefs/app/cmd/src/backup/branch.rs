//! `litefs branch`: makes a new database of the present or a past state of another.

use serde_json::json;

use super::when::{self, When};
use crate::NodeArgs;
use crate::output::Output;
use litefs_api::backup::Copied;
use litefs_base::DbName;

/// Make a new database of the present or a past state of another, on all nodes.
///
/// Use it to ATTACH the past and copy rows back, to try a migration, or for a preview. The state
/// comes from the primary's log if that reaches it, and else from the backup. The branch is an
/// ordinary database: remove its file when you are done.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The database, by its path in the mount.
    name: DbName,
    /// The name of the new database.
    new: DbName,
    /// The state at this time ("2026-12-01 14:00", "5 minutes ago") or after this TXID.
    #[arg(long, value_name = "TIME|TXID")]
    at: Option<When>,
    /// Take the state from this history of the backup, as `litefs backup list` numbers it.
    #[arg(long, value_name = "N")]
    history: Option<u32>,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<i32> {
    let (name, new) = (args.name.to_string(), args.new.to_string());
    let names = [("name", name.clone()), ("new", new.clone())];
    let query = names.into_iter().chain(when::parameters(
        when::target(args.at.as_ref()),
        args.history,
    ));
    let made: Copied = super::ask(&args.node, "/v1/branch", query, "copying")?;
    when::warn_if_diverged(made.is_diverged);
    let state = when::words(&made.txid, &made.timestamp, made.bytes);
    let mut json = json!(made);
    (json["db"], json["new"]) = (json!(name), json!(new));
    Ok(args
        .output
        .done(format!("made {new} from {name} at {state}"), &json))
}
