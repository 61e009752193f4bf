//! `litefs bench`: measurements that anybody can repeat.

mod failover;
mod load;
mod nodes;
mod report;
mod start;

/// Run benchmarks on this machine.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    Failover(failover::Args),
    Start(start::Args),
}

pub(super) fn run(args: &Args) -> anyhow::Result<i32> {
    match &args.command {
        Command::Failover(args) => failover::run(args),
        Command::Start(args) => start::run(args),
    }
}
