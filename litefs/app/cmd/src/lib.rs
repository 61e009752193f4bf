//! The command line: one file per subcommand, each with its flags, its help and `run`.
//!
//! Flags may be written as LiteFS writes them, `-config x` ([`dashes`]). Exit codes are in
//! [`crate::exit`]. Errors are printed here, once, with their whole chain.
//!
//! This crate reaches a node only by HTTP, and gets the function that runs one from `main`.

mod adopt;
mod backup;
mod changes;
mod child;
mod cluster;
mod cost;
mod dashboard;
mod dashes;
mod deploy;
mod dev;
#[cfg(test)]
mod docs_tests;
mod doctor;
mod drain;
pub mod exit;
mod export;
mod handoff;
mod health;
mod help;
mod import;
mod incidents;
mod init;
mod keep;
mod leave;
mod link;
mod local_cluster;
pub mod logging;
mod lost;
mod member;
mod mount;
pub mod node_process;
mod output;
mod pages;
mod recover;
mod run;
mod secret;
mod sql_helper;
mod stamp;
mod status;
mod table;
mod token;
mod verify;
mod version;
mod wait;

use std::ffi::OsString;
use std::io::ErrorKind;

use clap::error::{ContextKind, ContextValue};
use clap::{FromArgMatches as _, Parser, Subcommand};

use litefs_config::{NodeUrl, Resolved};
use litefs_rpc::client::ClientError;

/// The port of a node whose litefs.yml names none.
const DEFAULT_PORT: u16 = 20202;

/// SQLite databases in a directory, replicated to every node.
#[derive(Debug, Parser)]
#[command(name = "litefs", version = litefs_base::version::text(), subcommand_required = true, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Dev(dev::Args),
    Init(litefs_init::Args),
    Doctor(doctor::Args),
    Mount(mount::Args),
    Run(run::Args),
    Link(link::Args),
    Adopt(adopt::Args),
    Leave(leave::Args),
    Export(export::Args),
    Import(import::Args),
    Backup(backup::Args),
    Restore(backup::restore::Args),
    Branch(backup::branch::Args),
    Status(status::Args),
    Pages(pages::Args),
    Incidents(incidents::Args),
    Cluster(cluster::Args),
    Cost(cost::Args),
    Dashboard(dashboard::Args),
    Handoff(handoff::HandoffArgs),
    Promote(handoff::PromoteArgs),
    Health(health::Args),
    Stamp(stamp::Args),
    Deploy(deploy::Args),
    Drain(drain::Args),
    Lost(lost::Args),
    Verify(verify::Args),
    Wait(wait::Args),
    Changes(changes::Args),
    Secret(secret::Args),
    Token(token::Args),
    Version(version::Args),
    Completions(help::CompletionsArgs),
    #[command(hide = true)]
    Manpages(help::ManpagesArgs),
    #[command(hide = true)]
    Keep(keep::Args),
    #[command(name = "scribe", hide = true)]
    SqlHelper(sql_helper::Args),
    #[command(hide = true)]
    Covered(dev::covered::Args),
}

/// Which node to ask.
#[derive(Debug, Clone, clap::Args)]
struct NodeArgs {
    /// URL of the node's API.
    #[arg(long, value_name = "URL", default_value_t = NodeUrl::new("localhost", DEFAULT_PORT))]
    url: NodeUrl,
}

fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Cli, clap::Error> {
    let mut command = help::command();
    let words = dashes::normalize(&command, args);
    let takes_program = |word: &OsString| word == "dev" || word == "mount" || word == "run";
    let lacks_dashes = words.get(1).is_some_and(takes_program) && !words.contains(&"--".into());
    let matches = command
        .try_get_matches_from_mut(words)
        .map_err(|mut error| {
            if lacks_dashes && error.kind() == clap::error::ErrorKind::UnknownArgument {
                let tip = ContextValue::StyledStrs(vec!["a program goes behind `--`".into()]);
                error.insert(ContextKind::Suggested, tip);
            }
            error
        })?;
    Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
}

/// Runs a node until it stops, and returns the exit code.
pub type RunNode = fn(Resolved) -> anyhow::Result<i32>;

/// Parses the command line, runs the command, prints its error; returns the exit code.
pub fn main(args: impl IntoIterator<Item = OsString>, node: RunNode) -> i32 {
    litefs_net::use_builtin_resolvers();
    let cli = match parse(args) {
        Ok(cli) => cli,
        Err(error) => {
            // Nothing is left to tell the user if even this cannot be printed.
            let _ = error.print();
            return error.exit_code();
        }
    };
    let end = match cli.command {
        Command::Mount(args) => litefs_fuse::run_daemon(move || exit_code(mount::run(&args, node))),
        Command::Dev(args) => dev::run(&args),
        Command::Init(args) => init::run(&args),
        Command::Doctor(args) => doctor::run(&args),
        Command::Run(args) => run::run(&args),
        Command::Link(args) => link::run(&args),
        Command::Adopt(args) => adopt::run(&args),
        Command::Leave(args) => leave::run(&args),
        Command::Export(args) => block_on(export::run(&args)),
        Command::Import(args) => block_on(import::run(&args)),
        Command::Backup(args) => backup::run(&args),
        Command::Restore(args) => backup::restore::run(&args),
        Command::Branch(args) => backup::branch::run(&args),
        Command::Status(args) => block_on(status::run(&args)),
        Command::Pages(args) => block_on(pages::run(&args)),
        Command::Incidents(args) => block_on(incidents::run(&args)),
        Command::Cluster(args) => block_on(cluster::run(&args)),
        Command::Cost(args) => cost::run(&args),
        Command::Dashboard(args) => block_on(dashboard::run(&args)),
        Command::Handoff(args) => block_on(handoff::handoff(&args)),
        Command::Promote(args) => block_on(handoff::promote(&args)),
        Command::Health(args) => block_on(health::run(&args)),
        Command::Stamp(args) => stamp::run(&args),
        Command::Deploy(args) => block_on(deploy::run(&args)),
        Command::Drain(args) => block_on(drain::run(&args)),
        Command::Lost(args) => block_on(lost::run(&args)),
        Command::Verify(args) => verify::run(&args),
        Command::Wait(args) => block_on(wait::run(&args)),
        Command::Changes(args) => block_on(changes::run(&args)),
        Command::Secret(args) => secret::run(&args),
        Command::Token(args) => token::run(&args),
        Command::Version(args) => version::run(&args),
        Command::Completions(args) => help::completions(&args),
        Command::Manpages(args) => help::manpages(&args),
        Command::Keep(args) => keep::run(&args),
        Command::SqlHelper(args) => sql_helper::run(&args),
        Command::Covered(args) => dev::covered::run(&args),
    };
    exit_code(end)
}

/// Prints a command's error, and returns its exit code.
fn exit_code(end: anyhow::Result<i32>) -> i32 {
    end.unwrap_or_else(|error| {
        eprintln!("litefs: {error:#}{}", next_step(&error));
        exit::code_of(&error)
    })
}

/// Returns what to do about an error that every command can meet.
fn next_step(error: &anyhow::Error) -> &'static str {
    match error.downcast_ref() {
        Some(ClientError::Connect { source, .. }) if source.kind() != ErrorKind::InvalidData => {
            "; is `litefs mount` running there, and is --url right?"
        }
        _ => "",
    }
}

/// Says whether a command line is understood; runs nothing.
#[cfg(test)]
pub(crate) fn check(words: &[&str]) -> Result<(), clap::Error> {
    parse(words.iter().map(OsString::from)).map(drop)
}

/// Runs a command that only asks a node: one thread is enough.
fn block_on<T>(command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    runtime()?.block_on(command)
}

/// Builds a single-threaded Tokio runtime, which runs its tasks on the calling thread.
fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::Router;

    /// Serves `router` until the test ends.
    pub(crate) async fn serve(router: Router) -> NodeUrl {
        litefs_testkit::survive_broken_pipes();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async { axum::serve(listener, router).await });
        NodeUrl::new("127.0.0.1", port)
    }

    fn code(line: &str) -> i32 {
        main(line.split(' ').map(OsString::from), |_| unreachable!())
    }

    #[test]
    fn the_command_line_is_well_formed() {
        use clap::CommandFactory as _;
        Cli::command().debug_assert();
    }

    #[test]
    fn bad_flags_end_with_2_and_help_with_0() {
        for line in [
            "litefs",
            "litefs unknown",
            "litefs mount -unknown",
            "litefs mount app",
            "litefs mount -config",
            "litefs export -name x",
            "litefs export path",
            "litefs import -name x -url nowhere path",
            "litefs restore -before-deploy -db app.db",
            "litefs restore -before-deploy -o dir",
            "litefs restore -all",
            "litefs restore -all -into-cluster -release v1",
            "litefs run",
            "litefs run app",
            "litefs run -promote -with-halt-lock-on x -- app",
            "litefs run -wait soon -- app",
            "litefs wait -db app.db",
            "litefs wait -pos 0000000000000001",
            "litefs wait -db app.db -pos 0000000000000001 -consistency strong",
            "litefs wait -db app.db -consistency sometimes",
        ] {
            assert_eq!(code(line), exit::USAGE, "{line}");
        }
        for line in [
            "litefs version",
            "litefs help",
            "litefs mount -help",
            "litefs mount -h",
        ] {
            assert_eq!(code(line), 0, "{line}");
        }
    }

    #[test]
    fn errors_while_running_end_with_1() {
        assert_eq!(code("litefs import -name x /no/such/file"), exit::RUNTIME);
        assert_eq!(code("litefs wait -db app.db -pos 1"), exit::RUNTIME);
        assert_eq!(
            code("litefs run -wait 100ms -with-halt-lock-on /db -- app"),
            exit::RUNTIME
        );
    }
}
