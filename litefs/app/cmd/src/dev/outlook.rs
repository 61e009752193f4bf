//! Says how production will differ from this run, by the plan that `litefs init` would make now.

use super::cluster::Cluster;
use super::evidence::may_have_secret;
use super::found;
use super::plan::{line, quote};
use super::program::Program;
use super::project::{self, Project};
use litefs_base::paragraph;

/// A command with one of these words runs a server for development.
const OF_DEVELOPMENT: &str = "--debug --reload --watch dev develop nodemon runserver";

pub(super) fn lines(cluster: &Cluster, project: &Project) -> Vec<String> {
    let (plan, program, mut lines) = (&cluster.plan, &cluster.plan.program, Vec::new());
    if cluster.nodes.len() > 1 && !program.is_primary_only() {
        lines.push(
            "A copy ran in each region, and litefs cannot see what each keeps in memory. If another \
             region shows an old value after you have saved a setting, use `--runs-on primary`."
                .to_owned(),
        );
    }
    let is_new = |name: &str| {
        cluster.evidence.is_used(name) && program.imports.iter().all(|it| it.1 != name)
    };
    if let Some((path, _)) = (program.imports.iter()).find(|it| !cluster.evidence.is_used(&it.1))
        && is_new(plan.db.as_str())
    {
        let path = quote(&path.to_string_lossy());
        lines.push(format!(
            "The program has opened $DATABASE_PATH, which began empty. `--import {path}` fills it."
        ));
    }
    if project.file.is_some() {
        return lines;
    }
    let given = [line(program.command())].into_iter();
    if given
        .chain(plan.setup.clone())
        .any(|it| may_have_secret(&it))
    {
        lines.push(
            "A command may hold a secret, so it is not noted. Give it to `litefs init` with --command \
             or --migrate, and a variable in the secret's place."
                .to_owned(),
        );
    }
    let all = String::from_iter(differences(program).iter().map(|it| paragraph("  - ", it)));
    let head = "What will differ after `litefs init`:";
    lines.extend((!all.is_empty()).then(|| format!("{head}\n{}", all.trim_end())));
    lines
}

fn differences(program: &Program) -> Vec<String> {
    let (state, mut lines) = (&program.state, Vec::new());
    let Some(tried) = &state.command else {
        return lines;
    };
    let draft = project::draft(state.clone());
    let command = line(&draft.command);
    if draft.command != litefs_init::of_shell_line(tried, &[]) {
        lines.push(format!("The command is `{command}`."));
    }
    if (command.split(' ')).any(|word| OF_DEVELOPMENT.split(' ').any(|it| it == word)) {
        lines.push(format!(
            "`{command}` looks like a server for development. Name another in a Dockerfile or a \
             Procfile, or with --command."
        ));
    }
    match (&draft.why_once, program.is_primary_only()) {
        (None, true) => lines.push("Each node runs a copy of the program.".to_owned()),
        (Some(why), false) => lines.push(format!("One copy runs: {why}.")),
        _ => {}
    }
    if draft.places.is_empty() && draft.migration.is_none() && !program.imports.is_empty() {
        lines.push(
            "The databases begin empty, and no migration is known. Unless the program makes its \
             tables, run litefs dev with `--setup MIGRATION`, or deploy and use `litefs import`."
                .to_owned(),
        );
    }
    lines.extend(
        draft
            .gaps
            .iter()
            .map(|gap| format!("It asks about the {gap}.")),
    );
    let mut names = found::dotenv_names(".".as_ref());
    names.retain(|it| !state.variables.contains_key(it) && it != "PORT");
    if !names.is_empty() {
        lines.push(format!(
            "Unless you deploy .env and the program reads it, set these yourself: {}.",
            names.join(", ")
        ));
    }
    lines
}
