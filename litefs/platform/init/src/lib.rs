//! `litefs init`: looks at a project, and writes the files that deploy it.
//!
//! | step | module | does |
//! |---|---|---|
//! | read | `project`, `read` | parses the project's files |
//! | inspect | `inspect` | finds the program, its port and its databases, each with a reason |
//! | render | `render` | makes the text of each file, and the commands that deploy |
//! | compare | `changes`, `merge` | decides what happens to each file, and does it after the question |
//!
//! Only `changes` writes. `memory` holds what a later run needs to know about this one. `removal`
//! takes the edits out again. `draft` gives the plan to `litefs dev`.

mod args;
mod changes;
mod draft;
mod error;
mod inspect;
mod memory;
mod merge;
mod plan;
mod project;
mod quote;
mod read;
mod removal;
mod render;
mod report;
mod state;
#[cfg(test)]
mod tests;

use std::io::{IsTerminal as _, Write};

pub use args::{Args, worker as check_worker};
use changes::Action;
pub use draft::{Draft, draft};
pub use error::Error;
use inspect::backup;
pub use inspect::database::planned_databases;
pub use inspect::paths::{in_release, is_single_file, mount_name};
use memory::Memory;
use plan::Plan;
use project::Project;
pub use read::words::of_shell_line;
use report::Outcome;
use state::SEEN;
pub use state::{STATE_PATH, State, left_outside};

/// What this crate needs from litefs.
pub trait Product {
    /// Makes a secret for a cluster: one line of text.
    fn new_secret(&self) -> std::io::Result<String>;
    /// Returns whether a file begins as a SQLite database does.
    fn is_database(&self, path: &std::path::Path) -> bool;
    /// Refuses YAML that would take too long to parse.
    fn check_yaml_size(&self, text: &str) -> Result<(), String>;
    /// Parses a litefs.yml as a node with the variables `env` would.
    fn check_config(&self, text: &str, env: &[(&str, &str)]) -> Result<(), String>;
    /// Parses a `backup.url`. The error quotes no secret.
    fn check_backup(&self, url: &str) -> Result<(), String>;
    /// Returns the `backup.interval` at which a backup costs less than three machines.
    fn backup_seconds(&self, database_count: u32) -> u64;
    /// Returns the version of litefs.
    fn version(&self) -> &str;
}

/// Runs the command, and returns its exit code.
///
/// The code is 1 if the plan was not confirmed, and 2 if it lacks a fact or has a conflict.
pub fn run(args: &Args, product: &dyn Product) -> Result<i32, Error> {
    let (input, mut out) = (std::io::stdin(), std::io::stdout());
    let has_terminal = input.is_terminal() && out.is_terminal();
    let ask = || {
        let mut reply = String::new();
        let _ = input.read_line(&mut reply);
        reply.trim().to_owned()
    };
    converse(args, product, &mut out, has_terminal.then_some(&ask))
}

/// Shows the plan, and writes it if the user agrees. `ask` reads the reply at a terminal.
fn converse(
    args: &Args,
    product: &dyn Product,
    out: &mut dyn Write,
    ask: Option<&dyn Fn() -> String>,
) -> Result<i32, Error> {
    let project = Project::open(&args.dir, product)?;
    let mut flags = args.flags();
    let mut plan = match args.remove {
        true => removal::plan(&project)?,
        false => make_plan(flags.clone(), &args.keep, &project)?,
    };
    // A closed pipe must not stop the command between two files.
    let mut say = |text: &str| drop(out.write_all(text.as_bytes()).and_then(|()| out.flush()));
    let is_yes = |reply: String| matches!(reply.to_lowercase().as_str(), "y" | "yes");
    let has = |plan: &Plan, reason| plan.reasons.lines.iter().any(|it| it.reason == reason);
    let is_asked = !(args.json || args.yes || args.dry_run || args.remove);
    if let Some(ask) = ask.filter(|_| is_asked && !plan.reasons.has_gaps()) {
        if has(&plan, inspect::UNKNOWN) {
            say("Does your program work as several processes that share no memory? [y/N] ");
            flags.extend(is_yes(ask()).then(|| ("runs-on", "all".to_owned())));
        }
        if has(&plan, backup::NONE) && !plan.has_chosen_backup {
            say("Where shall the backup go? Give a URL such as s3://BUCKET/app. [none] ");
            let reply = ask();
            let is_none = ["", "n", "no"].contains(&reply.to_lowercase().as_str());
            let url = if is_none { "none".to_owned() } else { reply };
            match backup::check(&url, product) {
                Ok(()) => flags.push(("backup", url)),
                Err(error) => say(&format!("The plan has no backup. {error}\n")),
            }
        }
        plan = make_plan(flags, &args.keep, &project)?;
    }
    if !args.json {
        say(&report::plan(&plan));
    }
    let outcome = match ask {
        _ if plan.reasons.has_gaps() => Outcome::Incomplete,
        _ if (plan.changes.iter()).any(|it| it.action == Action::Conflict) => Outcome::Conflict,
        _ if args.dry_run => Outcome::DryRun,
        _ if !plan.changes.iter().any(changes::Change::writes) => Outcome::UpToDate,
        _ if args.yes => Outcome::Written,
        Some(ask) if !args.json => {
            say("\nWrite these files? [y/N] ");
            match is_yes(ask()) {
                true => Outcome::Written,
                false => Outcome::NotConfirmed,
            }
        }
        _ => Outcome::NotConfirmed,
    };
    if outcome == Outcome::Written {
        changes::apply(&args.dir, &plan.changes)?;
    }
    say(&match args.json {
        true => report::json(&plan, outcome),
        false => report::ending(&plan, outcome, &args.dir),
    });
    Ok(outcome.exit_code())
}

fn make_plan(
    flags: Vec<(&'static str, String)>,
    kept: &[String],
    project: &Project<'_>,
) -> Result<Plan, Error> {
    let mut memory = Memory::parse(project.text(memory::PATH).as_deref())?;
    memory.take_flags(flags);
    memory.seen = State::parse(project.text(STATE_PATH).as_deref())?;
    let mut plan = Plan::default();
    if let Some(url) = memory.flag("backup") {
        backup::check(&url.value, project.product)?;
        plan.has_chosen_backup = true;
    }
    plan.reasons.first_deploy.clone_from(&memory.first_deploy);
    let inputs = read::Inputs::read(project, &memory, &mut plan.reasons)?;
    let app = inspect::app(&inputs, &mut plan.reasons);
    if !plan.reasons.has_gaps() {
        let (outputs, commands) = render::all(&inputs, &app, &mut plan.reasons)?;
        plan.commands = Some(commands);
        memory.keep(&plan.reasons);
        plan.changes = changes::compare(project, outputs, memory, kept);
    }
    project.check_reads()?;
    Ok(plan)
}

/// Runs the parsers of this crate on any bytes.
#[doc(hidden)]
pub fn fuzz(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let _ = read::executable::flaw(bytes);
    let _ = read::installed::Installed::parse(&text);
    if let Ok(Some(kamal)) = read::kamal::Kamal::parse(&text) {
        let _ = (kamal.env(), kamal.roles());
    }
    for path in [
        "Gemfile",
        "mix.exs",
        "go.mod",
        "pyproject.toml",
        "manage.py",
    ] {
        let _ = read::dependencies::names(path, &text);
    }
    let _ = (Memory::parse(Some(&text)), State::parse(Some(&text)));
    let image = read::dockerfile::Dockerfile::parse("Dockerfile", &text);
    if let Ok(Some(service)) =
        read::compose::Service::parse("compose.yml", &text, Some(&image.stage))
    {
        let _ = read::mounts::of(&service.keys);
    }
    if let Ok(fly) = read::fly::FlyToml::parse(&text) {
        let _ = (fly.port(), fly.env(), fly.volume(), fly.start());
    }
    if let Ok(config) = read::config::OwnConfig::parse("litefs.yml", &text) {
        let _ = config.with_section("lease", "lease: {type: raft}\n");
    }
    for line in text.lines() {
        let _ = read::location::Location::recognise(line).map(|it| it.file());
        let _ = in_release(line, "priv/");
        let _ = read::words::of_shell_line(line, &[]);
        let _ = read::words::of_script(line);
    }
}
