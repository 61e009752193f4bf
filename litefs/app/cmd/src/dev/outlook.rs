//! Says how production will differ from this run, by the plan that `litefs init` would make now.

use litefs_init::Line;

use super::cluster::Cluster;
use super::evidence::may_have_secret;
use super::found;
use super::program::Program;
use super::project::Project;
use crate::doctor::paragraph;

/// A command with one of these words runs a server for development.
const OF_DEVELOPMENT: [&str; 7] = [
    "--debug",
    "--reload",
    "--watch",
    "dev",
    "develop",
    "nodemon",
    "runserver",
];

pub(super) fn lines(cluster: &Cluster, project: &Project) -> Vec<String> {
    let program = &cluster.plan.program;
    let is_open = project.file.is_none() && program.state.command.is_some();
    let plan = is_open
        .then(|| litefs_init::forecast(".".as_ref(), &crate::init::Litefs, program.state.clone()));
    // `litefs init` reports a file that it cannot read.
    let plan = plan.and_then(Result::ok).unwrap_or_default();
    let is_once = |it: &Line| it.topic == "runs-on" && it.value.as_deref() == Some("primary");
    let has_copies = cluster.nodes.len() > 1 && !program.is_primary_only();
    let of_memory = (has_copies && !plan.iter().any(is_once)).then(|| {
        "A copy ran in each region, and litefs cannot see what each keeps in memory. If another \
         region shows an old value after you have saved a setting, deploy with `--runs-on primary`."
            .to_owned()
    });
    let given = [program.command().join(" ")]
        .into_iter()
        .chain(cluster.plan.setup.clone());
    let of_secret = (project.file.is_none() && given.into_iter().any(|it| may_have_secret(&it))).then(|| {
        "A command may hold a secret, so it is not noted. Give it to `litefs init` with --command \
         or --migrate, and a variable in the secret's place."
            .to_owned()
    });
    Vec::from_iter(
        of_memory
            .into_iter()
            .chain(of_secret)
            .chain(differences(program, &plan)),
    )
}

fn differences(program: &Program, plan: &[Line]) -> Option<String> {
    let state = &program.state;
    let tried = state.command.as_deref()?;
    let fact = |topic: &str| {
        let Line { value, reason, .. } = plan.iter().find(|it| it.topic == topic)?;
        Some((
            value.as_deref()?,
            reason.trim_end_matches("; see --runs-on"),
        ))
    };
    let mut lines = Vec::new();
    let (command, reason) = fact("command")?;
    if command != tried {
        lines.push(format!("The command is `{command}` ({reason})."));
    }
    if command.split(' ').any(|it| OF_DEVELOPMENT.contains(&it)) {
        lines.push(format!(
            "`{command}` looks like a server for development. Name another in a Dockerfile or a \
             Procfile, or with --command."
        ));
    }
    match (fact("runs-on")?.0, program.is_primary_only()) {
        ("primary", false) => lines.push(
            "One copy of the program runs, on the primary. If its copies need share no memory, \
             `litefs init --runs-on all` gives each region local reads."
                .to_owned(),
        ),
        ("all", true) => lines.push("Each node runs a copy of the program.".to_owned()),
        _ => {}
    }
    lines.extend(fact("state").map(|(places, _)| {
        format!("litefs replicates {places} whole. The program gets none of this run's variables.")
    }));
    match fact("migrate")?.0 {
        "none" if fact("state").is_some() => {}
        line if fact("state").is_some() => {
            lines.push(format!("`{line}` runs once for each release."))
        }
        "none" if !program.imports.is_empty() => lines.push(
            "The databases begin empty, and no migration is known. Unless the program makes its \
             tables, run litefs dev with `--setup MIGRATION`, or deploy and use `litefs import`."
                .to_owned(),
        ),
        "none" => {}
        line => lines.push(format!(
            "The databases begin empty, and `{line}` runs once for each release."
        )),
    }
    let workers = plan.iter().filter(|it| it.topic == "worker");
    lines.extend(workers.map(|Line { value, reason, .. }| match value {
        Some(worker) => {
            format!("The primary also runs the worker `{worker}`, which has not run here.")
        }
        None => format!("`litefs init` stops, because {reason}."),
    }));
    for path in plan
        .iter()
        .filter(|it| it.topic == "unused")
        .flat_map(|it| &it.value)
    {
        let flag = litefs_base::shell::flag("database", path);
        lines.push(format!(
            "{path} is not replicated, because the program has not opened it. `{flag}` adds it."
        ));
    }
    let mut names = found::dotenv_names(".".as_ref());
    names.retain(|it| !state.variables.contains_key(it) && it != "PORT");
    if !names.is_empty() {
        lines.push(format!(
            "Unless you deploy .env and the program reads it, set these yourself: {}.",
            names.join(", ")
        ));
    }
    let lines = String::from_iter(lines.iter().map(|it| paragraph("  - ", it)));
    (!lines.is_empty()).then(|| {
        format!(
            "What will differ after `litefs init`:\n{}",
            lines.trim_end()
        )
    })
}
