//! `litefs adopt`: lets a new application begin without a volume's data.

use std::path::PathBuf;

/// Let a new cluster begin although no volume has data to adopt.
///
/// With the key `adopt`, empty nodes wait for the node whose volume has the data. Run this once, on
/// any of them, if the application is new.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Begin empty.
    #[arg(long, required = true)]
    nothing: bool,
    /// Config file to use instead of searching for one.
    #[arg(long, value_name = "PATH")]
    config: Option<PathBuf>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<i32> {
    litefs_adoption::adopt_nothing(&litefs_config::load_for_command(args.config.as_deref())?)?;
    println!("The cluster may begin empty.");
    Ok(0)
}
