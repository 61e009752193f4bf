//! `litefs pages`: shows where the proxy runs the busiest pages.

use super::NodeArgs;
use super::output::Output;
use super::table::table;
use litefs_api::status::Detail;
use litefs_rpc::pages::BusyPage;

/// Show the busiest pages, where each runs, and why.
///
/// It adds up the last 30 to 60 minutes of all nodes that respond. A page has one row for each
/// reason. A star stands for an id, a slug, or a part that may be secret.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    output: Output,
}

pub(super) async fn run(args: &Args) -> anyhow::Result<i32> {
    let client = crate::member::client(crate::local_cluster::running_node(&args.node.url));
    let status = super::status::ask_for(&client, Detail::Summary).await?;
    let json = serde_json::json!({ "pages": status.pages, "gaps": status.page_gaps });
    let lines = [vec![show(status.pages)], status.page_gaps].concat();
    Ok(args.output.done(lines.join("\n"), &json))
}

fn show(pages: Vec<BusyPage>) -> String {
    if pages.is_empty() {
        return "No node that responds has counted a request lately.".to_owned();
    }
    let rows = Vec::from_iter(pages.into_iter().map(|it| {
        let (count, forwarded) = (it.count.to_string(), it.forwarded_count.to_string());
        [it.page, count, forwarded, it.runs, it.why]
    }));
    table(["PAGE", "REQUESTS", "FORWARDED", "RUNS", "WHY"], &rows)
        + "\nA local page runs on the visitor's node. proxy.local and proxy.always-forward overrule \
           what the proxy learns.\n\
           A node counts its last 30 to 60 minutes, and loses its counts when it stops."
}
