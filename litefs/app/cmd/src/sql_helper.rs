//! `litefs scribe`: started by a node that replicates files, and by nobody else.

use std::path::PathBuf;

/// Run the SQL on the hidden database of files.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    database: PathBuf,
}

pub(super) fn run(args: &Args) -> anyhow::Result<i32> {
    litefs_files::run_sql_helper(&args.database)?;
    Ok(0)
}
