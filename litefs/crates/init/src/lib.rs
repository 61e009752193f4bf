//! `litefs init`: looks at a project, and writes the files that deploy it.
//!
//! | step | module | does |
//! |---|---|---|
//! | read | `project`, `read` | parses the project's files |
//! | inspect | `inspect` | finds the program, its port and its databases, each with a reason |
//! | render | `render` | makes the text of each file, and the commands that deploy |
//! | compare | `changes` | decides what happens to each file, and does it after the question |
//!
//! Only `changes` writes. `memory` holds what a later run needs to know about this one.

mod args;
mod changes;
mod error;
mod inspect;
mod memory;
mod plan;
mod project;
mod quote;
mod read;
mod render;
mod report;
#[cfg(test)]
mod tests;

use std::io::{IsTerminal as _, Write};

pub use args::Args;
pub use error::Error;
pub use inspect::uploads::local_files;
use memory::Memory;
use plan::Plan;
use project::Project;
use report::Outcome;

/// What this crate needs from litefs.
pub trait Product {
    /// Makes a secret for a cluster: one line of text.
    fn new_secret(&self) -> std::io::Result<String>;
    /// Decodes a text file in UTF-8 or UTF-16, and drops its byte order mark.
    fn decode(&self, bytes: &[u8]) -> Result<String, String>;
    /// Refuses YAML that would take too long to parse.
    fn check_yaml_size(&self, text: &str) -> Result<(), String>;
    /// Parses a litefs.yml as a node with the variables `env` would.
    fn check_config(&self, text: &str, env: &[(&str, &str)]) -> Result<(), String>;
    /// Returns the version of litefs.
    fn version(&self) -> &str;
}

/// Runs the command, and returns its exit code.
///
/// The code is 1 if the plan was not confirmed, and 2 if the plan lacks a fact.
pub fn run(args: &Args, product: &dyn Product) -> Result<i32, Error> {
    let (input, mut out) = (std::io::stdin(), std::io::stdout());
    let has_terminal = input.is_terminal() && out.is_terminal();
    let ask = || {
        let mut reply = String::new();
        let is_read = input.read_line(&mut reply).is_ok();
        is_read && matches!(reply.trim().to_lowercase().as_str(), "y" | "yes")
    };
    converse(args, product, &mut out, has_terminal.then_some(&ask))
}

/// Shows the plan, and writes it if the user agrees. `ask` reads the reply at a terminal.
fn converse(
    args: &Args,
    product: &dyn Product,
    out: &mut dyn Write,
    ask: Option<&dyn Fn() -> bool>,
) -> Result<i32, Error> {
    let project = Project::open(&args.dir, product)?;
    let plan = make_plan(args, &project, product)?;
    // A closed pipe must not stop the command between two files.
    let mut say = |text: &str| drop(out.write_all(text.as_bytes()).and_then(|()| out.flush()));
    if !args.json {
        say(&report::plan(&plan));
    }
    let outcome = match ask {
        _ if plan.reasons.has_gaps() => Outcome::Incomplete,
        _ if args.dry_run => Outcome::DryRun,
        _ if !plan.changes.iter().any(changes::Change::writes) => Outcome::UpToDate,
        _ if args.yes => Outcome::Written,
        Some(ask) if !args.json => {
            say("\nWrite these files? [y/N] ");
            match ask() {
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

fn make_plan(args: &Args, project: &Project<'_>, product: &dyn Product) -> Result<Plan, Error> {
    let mut memory = Memory::parse(project.text(memory::PATH).as_deref())?;
    memory.take_flags(args.flags());
    let mut plan = Plan::default();
    plan.reasons.first_deploy.clone_from(&memory.first_deploy);
    let inputs = read::Inputs::read(project, &memory, &mut plan.reasons)?;
    if let Some(app) = inspect::app(&inputs, &mut plan.reasons) {
        let (outputs, commands) = render::all(&inputs, &app, product, &mut plan.reasons)?;
        plan.commands = commands;
        let config = inputs.config.map_or("litefs.yml".into(), |own| own.path);
        memory.keep(&plan.reasons);
        plan.changes = changes::compare(project, outputs, memory);
        inspect::durability::show_edited(project, &config, &mut plan);
    }
    project.check_reads()?;
    Ok(plan)
}

/// Returns the working directory and the variables of a Dockerfile's last stage, for `litefs dev`.
/// They lack what `litefs init` has added.
#[must_use]
pub fn image_settings(dockerfile: &str) -> (String, Vec<(String, String)>) {
    let text = Some(dockerfile).filter(|text| read::dockerfile::excess(text).is_none());
    let stage = read::dockerfile::Dockerfile::parse("Dockerfile", text.unwrap_or_default()).stage;
    (stage.workdir, stage.env)
}

/// Returns the directories in which a project keeps files, for `litefs dev`. A project that cannot
/// be read has none.
pub fn file_dirs(dir: &std::path::Path, product: &dyn Product) -> Vec<String> {
    let (memory, mut reasons) = (Memory::default(), plan::Reasons::default());
    let dirs = Project::open(dir, product).and_then(|project| {
        let inputs = read::Inputs::read(&project, &memory, &mut reasons)?;
        Ok(inspect::file_dirs(&inputs, &mut reasons))
    });
    Vec::from_iter(dirs.into_iter().flatten().map(|(path, _)| path))
}

/// Runs the parsers of this crate on any bytes.
#[doc(hidden)]
pub fn fuzz(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let _ = read::executable::flaw(bytes);
    let _ = Memory::parse(Some(&text));
    let _ = read::dockerfile::Dockerfile::parse("Dockerfile", &text);
    let _ = read::compose::Service::parse("compose.yml", &text);
    if let Ok(fly) = read::fly::FlyToml::parse(&text) {
        let _ = (fly.port(), fly.env(), fly.volume(), fly.start());
    }
    if let Ok(config) = read::config::OwnConfig::parse("litefs.yml", &text) {
        let _ = config.with_section("lease", "lease: {type: raft}\n");
    }
    for line in text.lines() {
        let _ = read::source::database(line, "src");
        let _ = read::source::port(line);
        let _ = read::source::directory(line, "", "src");
        let _ = read::words::of_shell_line(line, &[]);
    }
}
