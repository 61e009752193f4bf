//! `litefs version`.

use super::output::Output;

/// Print the version.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    output: Output,
}

pub(super) fn run(args: &Args) -> anyhow::Result<i32> {
    let version = litefs_base::version::text();
    let json = serde_json::json!({"version": version});
    Ok(args.output.done(format_args!("litefs {version}"), &json))
}
