//! `litefs keep`: started by a node for each of its programs, and by nobody else.

use litefs_exec::keeper;
use std::ffi::OsString;

/// Look after a program of a node.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[arg(last = true, required = true)]
    program: Vec<OsString>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<i32> {
    crate::dev::calls::follow()?;
    keeper::run(&args.program)?;
    Ok(0)
}
