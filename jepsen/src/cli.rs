//! The command line.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::Context as _;
use clap::{Parser, Subcommand};
use rusqlite::{Connection, OpenFlags};

use crate::cluster::Daemon;
use crate::distance::Links;
use crate::durability::Durability;
use crate::options::{Asked, Backup};
use crate::run::{self, Plan};
use crate::workload::{self, Workloads};
use crate::{
    client, http, interrupt, ledger, matrix, mutants, nemesis, os, replaced, sqlite, store,
};

/// Breaks clusters of litefs nodes, and checks what clients saw.
#[derive(Debug, Parser)]
#[command(name = "litefs-jepsen", version)]
struct Cli {
    /// The program under test.
    #[arg(long, global = true, default_value = "target/measure/litefs")]
    litefs: PathBuf,
    /// Another version of it, for the faults `versions` and `upgrade`.
    #[arg(long, global = true)]
    other: Option<PathBuf>,
    /// Adds a line for each run to this file.
    #[arg(long, global = true)]
    record: Option<PathBuf>,
    /// Where images and logs go.
    #[arg(long, global = true, default_value = "/tmp/litefs-jepsen")]
    work: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Args)]
struct Common {
    /// What clients do, several at the same time as a+b (see `workloads`).
    #[arg(long, default_value = "set+bank")]
    workload: Workloads,
    /// How long things are broken.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// How often all machines sleep. The faults `idle*` take this in place of --seconds.
    #[arg(long, default_value_t = 10)]
    sleeps: usize,
    /// Decides the schedule; the clock if there is none.
    #[arg(long)]
    seed: Option<u64>,
    /// How many nodes; more if the fault needs them.
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Pause of each client thread between two operations, on average.
    #[arg(long, default_value_t = 4)]
    pace_ms: u64,
    /// Whether the kernel serves files by itself; the seed decides if this is not said.
    #[arg(long, value_name = "on|off", value_parser = on_or_off)]
    passthrough: Option<bool>,
    /// Whether programs write on replicas too; the seed decides if this is not said.
    #[arg(long, value_name = "on|off", value_parser = on_or_off)]
    write_forwarding: Option<bool>,
    /// Whether the nodes make a backup, which is then checked. By default the seed decides.
    #[arg(long)]
    backup: Option<Backup>,
    /// Puts the nodes into these regions, as iad,fra,sin, with real round trips between them.
    #[arg(long, value_delimiter = ',')]
    regions: Vec<litefs_wan::Region>,
    /// The quality of the links between regions. By default the seed decides.
    #[arg(long)]
    links: Option<Links>,
    /// Gives each node with its programs 128 MiB of memory, 5 ms of CPU in 80, and a disk of 256 MiB.
    #[arg(long)]
    small: bool,
    /// Leaves all keys out of litefs.yml that have a default, and allows one or two nodes.
    #[arg(long)]
    defaults: bool,
    /// Sets lease.ttl, as 2s.
    #[arg(long, value_name = "DURATION")]
    lease_ttl: Option<String>,
    /// Requires the right incident for each fault, and its gap in writes within this time.
    #[arg(long, value_name = "MS")]
    gap_tolerance_ms: Option<u64>,
    /// Daemons say what they decide.
    #[arg(long)]
    debug: bool,
    /// Switches a rule of the protocol off, if the program is built with the feature `mutants`.
    #[arg(long)]
    mutant: Option<String>,
    /// Keeps logs and data even if all is well.
    #[arg(long)]
    keep: bool,
}

#[derive(Debug, clap::Args)]
struct Jobs {
    /// How many runs at the same time. Two cores bear three, with --pace-ms 20.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    jobs: u8,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// One fault, or several at the same time: a+b.
    Run {
        #[arg(long)]
        fault: String,
        /// async, gated, quorum, or bounded:500ms,100.
        #[arg(long, default_value = "quorum")]
        durability: Durability,
        /// How often, each time with the next seed.
        #[arg(long, default_value_t = 1)]
        times: u64,
        #[command(flatten)]
        common: Common,
    },
    /// Every workload under every fault, and a table.
    Matrix {
        /// Only those whose "WORKLOAD FAULT DURABILITY" contains this.
        #[arg(long)]
        only: Option<String>,
        #[command(flatten)]
        jobs: Jobs,
        #[command(flatten)]
        common: Common,
    },
    /// What ordinary machines, disks and programs do: slow disks, machines that stand still, files
    /// that are replaced, odd locks.
    Everyday {
        /// How many runs; 25 are each once.
        #[arg(long, default_value_t = 50)]
        runs: usize,
        #[command(flatten)]
        jobs: Jobs,
        #[command(flatten)]
        common: Common,
    },
    /// Workloads and faults across three, five and six regions, over good and bad links.
    Regions {
        /// How many runs; 30 are each once.
        #[arg(long, default_value_t = 30)]
        runs: usize,
        #[command(flatten)]
        jobs: Jobs,
        #[command(flatten)]
        common: Common,
    },
    /// Clients of the proxy with `durability: gated`, under every fault and across regions.
    Gated {
        /// How many runs; the first 60 are across regions, and 100 more have each fault.
        #[arg(long, default_value_t = 60)]
        runs: usize,
        #[command(flatten)]
        jobs: Jobs,
        #[command(flatten)]
        common: Common,
    },
    /// An application as `litefs init` deploys it across regions, compared with one plain machine.
    Init {
        /// How many runs; 44 have each fault, and 94 have each on both FUSE paths.
        #[arg(long, default_value_t = 44)]
        runs: usize,
        /// Only those whose "WORKLOAD FAULT DURABILITY" contains this.
        #[arg(long)]
        only: Option<String>,
        #[command(flatten)]
        jobs: Jobs,
        #[command(flatten)]
        common: Common,
    },
    /// Commits that wait for another node: half with write forwarding, and half with `quorum`.
    /// `scripts/link-suite` gives the programs another release of SQLite.
    Sqlite {
        /// How many runs; 30 are each once.
        #[arg(long, default_value_t = 30)]
        runs: usize,
        #[command(flatten)]
        jobs: Jobs,
        #[command(flatten)]
        common: Common,
    },
    /// One, two and three machines whose litefs.yml has only the keys that it needs.
    Defaults {
        /// How many runs; 30 are each once.
        #[arg(long, default_value_t = 30)]
        runs: usize,
        #[command(flatten)]
        jobs: Jobs,
        #[command(flatten)]
        common: Common,
    },
    /// Runs with replicated files across regions, mostly under kills and cuts.
    Uploads {
        /// How many runs; 15 are each once.
        #[arg(long, default_value_t = 30)]
        runs: usize,
        #[command(flatten)]
        jobs: Jobs,
        #[command(flatten)]
        common: Common,
    },
    /// Runs with `gated` across regions whose backup is in a real S3 server. Each ends with the
    /// loss of the cluster, and two recoveries.
    Backups {
        /// How many runs; 15 are each once.
        #[arg(long, default_value_t = 30)]
        runs: usize,
        #[command(flatten)]
        jobs: Jobs,
        #[command(flatten)]
        common: Common,
    },
    /// Each fault alone. The records of incidents must agree with what the clients saw.
    Incidents {
        /// Only those whose "WORKLOAD FAULT DURABILITY" contains this.
        #[arg(long)]
        only: Option<String>,
        #[command(flatten)]
        jobs: Jobs,
        #[command(flatten)]
        common: Common,
    },
    /// The moves of a platform: volumes are cloned, restored and broken; machines are replaced,
    /// scaled and put to sleep.
    Platform {
        /// How many runs; 25 are each once.
        #[arg(long, default_value_t = 50)]
        runs: usize,
        #[command(flatten)]
        jobs: Jobs,
        #[command(flatten)]
        common: Common,
    },
    /// An application with `litefs init --sleep all`, on a platform that starts its machines.
    Sleep {
        /// How many runs; 20 are each once.
        #[arg(long, default_value_t = 20)]
        runs: usize,
        #[command(flatten)]
        jobs: Jobs,
        #[command(flatten)]
        common: Common,
    },
    /// Small machines, whose programs use up the quota of CPU.
    Small {
        /// How many runs; 24 are each once, and the first 20 must keep their primary.
        #[arg(long, default_value_t = 24)]
        runs: usize,
        #[command(flatten)]
        jobs: Jobs,
        #[command(flatten)]
        common: Common,
    },
    /// A few of them, for CI; the last line is "N passed, N failed, N skipped".
    Slice {
        /// How many runs; 14 meet every workload, and 32 are all.
        #[arg(long, default_value_t = 32)]
        runs: usize,
        #[command(flatten)]
        jobs: Jobs,
        #[command(flatten)]
        common: Common,
    },
    /// Switches rules of litefs off, one at a time, and says how soon that is noticed. Needs a build with the feature `mutants`.
    Mutants {
        /// Seconds for each.
        #[arg(long, default_value_t = 300)]
        budget: u64,
        /// Only those whose name contains this.
        #[arg(long)]
        only: Option<String>,
        #[command(flatten)]
        common: Common,
    },
    /// Lists the faults.
    Faults,
    /// Lists the workloads.
    Workloads,
    /// Prints the release of SQLite that the programs use.
    SqliteVersion,
    /// Sums up a file that --record wrote, as a table in Markdown.
    Summary {
        #[arg(default_value = "target/jepsen-runs.tsv")]
        runs: PathBuf,
    },
    #[command(hide = true)]
    Program(http::Args),
    #[command(hide = true, subcommand)]
    Site(http::site::Process),
    #[command(hide = true)]
    Client(client::Args),
    #[command(hide = true)]
    Put(replaced::PutArgs),
    #[command(hide = true)]
    Look { path: PathBuf },
    #[command(hide = true)]
    Content { path: PathBuf },
    #[command(hide = true)]
    Contents { prefix: String, dir: PathBuf },
    #[command(hide = true)]
    Pictures { dir: PathBuf },
    #[command(hide = true)]
    Spin,
}

/// Does what the command line says.
pub fn main() -> ExitCode {
    match go(Cli::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(3),
        Err(error) => {
            eprintln!("Error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn go(cli: Cli) -> anyhow::Result<bool> {
    if let Command::Client(_) | Command::Program(_) | Command::Site(_) = cli.command {
        sqlite::announce();
    }
    match &cli.command {
        Command::SqliteVersion => println!("{}", rusqlite::version()),
        Command::Client(args) => client::run(args),
        Command::Spin => nemesis::busy::spin(),
        Command::Program(args) => http::run(args)?,
        Command::Site(process) => process.run()?,
        Command::Put(args) => replaced::put(args)?,
        Command::Look { path } => replaced::look(path)?,
        Command::Content { path } => println!("{}", serde_json::to_string(&content(path)?)?),
        Command::Contents { prefix, dir } => print_contents(prefix, dir)?,
        Command::Pictures { dir } => println!(
            "{}",
            serde_json::to_string(&http::shop::pictures::read_all(dir)?)?
        ),
        Command::Summary { runs } => print!("{}", ledger::summary(runs)?),
        Command::Faults => {
            for fault in nemesis::all() {
                println!("{:<20} {}", fault.name, fault.says);
            }
        }
        Command::Workloads => {
            for workload in workload::ALL {
                println!("{:<20} {}", workload.name(), workload.says());
            }
        }
        Command::Run {
            fault,
            durability,
            times,
            common,
        } => {
            let mut plan = plan(&cli, common)?;
            plan.fault.clone_from(fault);
            plan.durability = *durability;
            plan.add_nodes()?;
            if let Some(why) = prepare(&plan)? {
                println!("skipped: {why}");
                return Ok(true);
            }
            return repeat(plan, *times);
        }
        Command::Matrix { only, jobs, common } | Command::Incidents { only, jobs, common } => {
            let base = plan(&cli, common)?;
            if let Some(why) = prepare(&base)? {
                println!("skipped: {why}");
                return Ok(true);
            }
            return match cli.command {
                Command::Incidents { .. } => matrix::incidents(base, only.as_deref(), jobs.jobs),
                _ => matrix::run(&base, only.as_deref(), jobs.jobs),
            };
        }
        Command::Everyday { runs, jobs, common }
        | Command::Regions { runs, jobs, common }
        | Command::Gated { runs, jobs, common }
        | Command::Init {
            runs, jobs, common, ..
        }
        | Command::Sqlite { runs, jobs, common }
        | Command::Defaults { runs, jobs, common }
        | Command::Slice { runs, jobs, common }
        | Command::Uploads { runs, jobs, common }
        | Command::Backups { runs, jobs, common }
        | Command::Sleep { runs, jobs, common }
        | Command::Small { runs, jobs, common }
        | Command::Platform { runs, jobs, common } => {
            let base = plan(&cli, common)?;
            if let Some(why) = prepare(&base)? {
                println!("skipped: {why}\n0 passed, 0 failed, 1 skipped");
                return Ok(true);
            }
            return run_list(&cli.command, base, *runs, jobs.jobs);
        }
        Command::Mutants {
            budget,
            only,
            common,
        } => {
            let base = plan(&cli, common)?;
            if let Some(why) = prepare(&base)? {
                println!("skipped: {why}\n0 passed, 0 failed, 1 skipped");
                return Ok(true);
            }
            return mutants::run(
                &base,
                std::time::Duration::from_secs(*budget),
                only.as_deref(),
            );
        }
    }
    Ok(true)
}

/// Executes the first runs of the list that the command names. Returns whether all was well.
fn run_list(command: &Command, base: Plan, runs: usize, jobs: u8) -> anyhow::Result<bool> {
    match command {
        Command::Init { only, .. } => matrix::init(&base, runs, only.as_deref(), jobs),
        Command::Sqlite { .. } => matrix::sqlite(&base, runs, jobs),
        Command::Defaults { .. } => matrix::defaults(base, runs, jobs),
        Command::Slice { .. } => matrix::slice(&base, runs, jobs),
        Command::Regions { .. } => matrix::regions(&base, runs, jobs),
        Command::Gated { .. } => matrix::gated(&base, runs, jobs),
        Command::Uploads { .. } => matrix::uploads(&base, runs, jobs),
        Command::Backups { .. } => matrix::backups(base, runs, jobs),
        Command::Platform { .. } => matrix::platform(&base, runs, jobs),
        Command::Sleep { .. } => matrix::sleep(base, runs, jobs),
        Command::Small { .. } => matrix::small(&base, runs, jobs),
        _ => matrix::everyday(&base, runs, jobs),
    }
}

fn print_contents(prefix: &str, dir: &Path) -> anyhow::Result<()> {
    let mut all = std::collections::BTreeMap::new();
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.starts_with(prefix) && name.ends_with(".db") {
            let content = content(&dir.join(&name)).map_err(|error| format!("{error:#}"));
            all.insert(name, content);
        }
    }
    println!("{}", serde_json::to_string(&all)?);
    Ok(())
}

fn content(path: &Path) -> anyhow::Result<workload::Content> {
    let db = match path
        .components()
        .any(|c| c.as_os_str() == "quarantine" || c.as_os_str() == "lost")
    {
        // Nothing is to appear beside it.
        true => Connection::open_with_flags(
            format!("file:{}?immutable=1", path.display()),
            OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI,
        )?,
        false => Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?,
    };
    db.busy_timeout(std::time::Duration::from_secs(10))?;
    Ok(workload::content(&db)?)
}

/// Runs a plan with one seed after the other. Returns whether all runs were free of anomalies.
fn repeat(mut plan: Plan, times: u64) -> anyhow::Result<bool> {
    let mut is_well = true;
    for _ in 0..times {
        let begin = Instant::now();
        match plan.run() {
            Ok(outcomes) => {
                run::print(&plan, &outcomes, begin);
                is_well &= outcomes.anomalies.is_empty();
            }
            Err(error) => {
                interrupt::check()?;
                println!("{} did not come to its end: {error:#}", plan.replay());
                is_well = false;
            }
        }
        plan.seed += 1;
    }
    Ok(is_well)
}

fn plan(cli: &Cli, common: &Common) -> anyhow::Result<Plan> {
    let seed = common
        .seed
        .unwrap_or_else(|| crate::history::now() % 1_000_000);
    Ok(Plan {
        daemon: Daemon {
            litefs: program(&cli.litefs)?,
            other: cli.other.as_deref().map(program).transpose()?,
            debug: common.debug,
            mutant: common.mutant.clone(),
            lease_ttl: common.lease_ttl.clone(),
            store: None,
        },
        work: std::path::absolute(&cli.work)?,
        fault: "none".into(),
        durability: Durability::Quorum,
        workload: common.workload.clone(),
        nodes: common.nodes,
        seconds: common.seconds,
        seed,
        pace_ms: common.pace_ms,
        asked: Asked {
            passthrough: common.passthrough,
            forwarding: common.write_forwarding,
            backup: common.backup,
            regions: common.regions.clone(),
            links: common.links,
            is_small: common.small,
            has_defaults: common.defaults,
            gap_tolerance_ms: common.gap_tolerance_ms,
            sleep_count: common.sleeps,
        },
        keep: common.keep,
        record: cli.record.as_ref().map(std::path::absolute).transpose()?,
    })
}

fn on_or_off(word: &str) -> Result<bool, String> {
    match word {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err("write on or off".into()),
    }
}

/// Finds a program, for processes that run elsewhere.
fn program(path: &Path) -> anyhow::Result<PathBuf> {
    let hint = || format!("{} (build it, or name another)", path.display());
    path.canonicalize().with_context(hint)
}

/// Says why nothing can be run here, if so.
fn prepare(plan: &Plan) -> anyhow::Result<Option<String>> {
    if let Some(why) = os::cannot_run() {
        return Ok(Some(why));
    }
    if let Some(why) = plan.cannot_run() {
        return Ok(Some(why));
    }
    if plan.asked.backup == Some(Backup::S3) {
        store::program()?;
    }
    interrupt::listen();
    os::own_mounts()?;
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_in_the_readme_is_understood() {
        let mut count = 0;
        for line in include_str!("../README.md").lines() {
            let line = line.replace(
                "make jepsen JEPSEN=",
                "target/measure/litefs-jepsen matrix ",
            );
            if line.starts_with("target/measure/litefs-jepsen ") {
                let words = line.split_whitespace().take_while(|word| *word != "#");
                let parsed = Cli::try_parse_from(words.map(|word| word.trim_matches('\'')));
                assert!(parsed.is_ok(), "{line}: {parsed:?}");
                count += 1;
            }
        }
        assert!(count >= 5, "{count} commands found");
    }
}
