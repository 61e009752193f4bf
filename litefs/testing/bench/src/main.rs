//! The program `litefs-bench` measures failovers, handoffs and starts on a cluster of its own.

mod failover;
mod load;
mod nodes;
mod report;
mod start;

use clap::Parser as _;

/// Measure litefs on this machine.
#[derive(Debug, clap::Parser)]
enum Command {
    Failover(failover::Args),
    Start(start::Args),
}

fn main() {
    let end = match Command::parse() {
        Command::Failover(args) => failover::run(&args),
        Command::Start(args) => start::run(&args),
    };
    std::process::exit(end.unwrap_or_else(|error| {
        eprintln!("litefs-bench: {error:#}");
        1
    }));
}
