//! Decides how each database gets into the mount without a change to the program.
//!
//! A variable that holds the path gets a new value. A fixed path becomes a symbolic link into the
//! mount: SQLite follows it, and keeps the WAL and the journal beside the link's target.

use std::path::PathBuf;

use super::uploads::whole;
use super::{MOUNT, Places, Program, mentions, own_value};
use crate::plan::{Fact, Reasons};
use crate::quote;
use crate::read::source::{Location, Mention};
use crate::read::{Inputs, Variable};

const REMEDY: &str = "`litefs dev` finds it. Or give --database PATH, or --database-env NAME";

/// The program's databases in the mount.
#[derive(Debug, Default)]
pub(crate) struct Databases {
    pub(crate) names: Vec<String>,
    pub(crate) env: Vec<(String, String)>,
    /// Each link's target in the mount, and its own path.
    pub(crate) links: Vec<(String, String)>,
}

/// Returns the databases of the run that has written a litefs.yml. A comment lists them, and
/// `proxy.db` did so in 0.6.0.
#[must_use]
pub fn planned_databases(config: &str) -> Vec<String> {
    let mut lists = (config.lines())
        .filter_map(|line| (line.strip_prefix("# databases: ")).or(line.strip_prefix("  db: ")));
    (lists.find_map(|list| yaml_serde::from_str(list).ok())).unwrap_or_default()
}

pub(super) fn find(
    inputs: &Inputs<'_>,
    program: Option<&Program>,
    places: &Places,
    reasons: &mut Reasons,
) -> Databases {
    let mut all = Databases::default();
    if let Some(own) = &inputs.config {
        let name = own_value(inputs, "proxy", "db").unwrap_or_else(|| "as it is".to_owned());
        reasons.say("database", name, &format!("{} is yours", own.path));
        let mount = own_value(inputs, "fuse", "dir").unwrap_or_else(|| MOUNT.to_owned());
        warn_of_variables(inputs, &[mount], &all, reasons);
        return all;
    }
    if !places.is_empty() {
        return beside(inputs, places, reasons);
    }
    let (guesses, seen) = (
        mentions::guess(inputs, program, reasons),
        &inputs.memory.seen,
    );
    let mut found = mentions::known(inputs, &guesses);
    for fact in &found {
        place(inputs, fact, &mut all, reasons).unwrap_or_else(|it| reasons.lack("database", it));
    }
    let mut patterns = seen.databases_in_paths.clone();
    patterns.retain(|it| mentions::is_also_deployed(inputs, &guesses, it));
    let is_known = !found.is_empty() || !patterns.is_empty();
    let earlier = planned_databases(&inputs.project.text("litefs.yml").unwrap_or_default());
    let earlier = Vec::from_iter(earlier.iter().map(String::as_str));
    let is_chosen = inputs.list("database").iter().any(|it| it.value == "none");
    for fact in guesses.into_iter().take(if is_chosen { 0 } else { 8 }) {
        let (new, name) = (&fact.value, fact.value.location.name());
        let is_same = |Fact { value: old, .. }: &Fact<Mention>| {
            old.variable == new.variable
                && (old.variable.is_some() || old.location.path == new.location.path)
                || old.location.name() == name && (is_known || !new.is_certain)
        };
        if found.iter().any(is_same) || seen.local.contains(&new.location.path) {
            continue;
        }
        let is_twin = |it: &Fact<Mention>| it.value.location.path == new.location.path;
        all.names
            .retain(|it| it != name || !found.iter().any(is_twin));
        // A link would hide the data of a project that is deployed without it.
        let placed = match is_known && !earlier.is_empty() && !earlier.contains(&name) {
            true => Err(format!("it is {}. {REMEDY}", fact.reason)),
            false => place(inputs, &fact, &mut all, reasons),
        };
        match placed {
            Err(why) if is_known || !new.is_certain && !all.names.is_empty() => {
                reasons.warn(format!("{name} gets no link of its own: {why}."));
            }
            placed => placed.unwrap_or_else(|why| reasons.lack("database", why)),
        }
        found.push(fact);
    }
    patterns.retain(|it| !all.names.contains(it));
    for pattern in patterns {
        reasons.say("database", format!("{MOUNT}/{pattern}"), crate::SEEN);
        let step = match pattern.contains('*') {
            true => format!("the databases {pattern} start empty. `litefs import` brings yours."),
            false => starts_empty(&pattern, "FILE"),
        };
        reasons.warn_of_first_deploy(&step);
        all.names.push(pattern);
    }
    for (name, value) in &seen.variables {
        let is_set = (inputs.variable(name))
            .is_some_and(|it| it.file != "fly.toml" || it.value != *value)
            || all.env.iter().any(|it| it.0 == *name);
        // An image has its own tools.
        if !(is_set || name == "PATH" && inputs.target.has_image()) {
            reasons.say("variable", format!("{name}={value}"), crate::SEEN);
            all.env.push((name.clone(), value.clone()));
        }
    }
    for name in earlier
        .iter()
        .filter(|it| !all.names.iter().any(|name| name == *it))
    {
        reasons.warn(format!(
            "This plan drops the database {name}. --database keeps it."
        ));
    }
    if found.is_empty() && !is_known {
        reasons.lack("database", format!("none was found: {REMEDY}"));
    }
    all
}

/// Returns the databases that a flag or `litefs dev` names outside the places. The variables of
/// `litefs dev` would lead the program away from its volume.
fn beside(inputs: &Inputs<'_>, places: &Places, reasons: &mut Reasons) -> Databases {
    let mut all = Databases::default();
    let guesses = mentions::guess(inputs, None, &mut Reasons::default());
    for fact in mentions::known(inputs, &guesses) {
        if !places.has(&whole(inputs, &fact.value.location.path)) {
            place(inputs, &fact, &mut all, reasons)
                .unwrap_or_else(|it| reasons.lack("database", it));
        }
    }
    // A guess is only a doubt here. Its text may have more than a path.
    let is_in_place = |Fact { value, .. }: &Fact<Mention>| {
        let path = whole(inputs, &value.location.path).display().to_string();
        places
            .paths
            .iter()
            .any(|place| path.contains(&format!("{place}/")))
    };
    let is_settled = !places.is_new
        || !all.names.is_empty()
        || inputs.flag("database").is_some()
        || guesses.iter().any(is_in_place);
    if let Some(guess) = guesses.iter().find(|it| it.value.is_certain && !is_settled) {
        let (path, places) = (
            quote::shell(&guess.value.location.path),
            places.paths.join(", "),
        );
        reasons.lack(
            "database",
            format!(
                "{path} ({}) is outside {places}. If production uses it, give `--database {path}`. \
             Otherwise give `--database none`",
                guess.reason
            ),
        );
    }
    let dirs = [&places.paths[..], &[MOUNT.to_owned()]].concat();
    warn_of_variables(inputs, &dirs, &all, reasons);
    all
}

/// Names each variable whose database lies in none of the replicated directories.
fn warn_of_variables(inputs: &Inputs<'_>, dirs: &[String], all: &Databases, reasons: &mut Reasons) {
    for Variable { name, value, file } in inputs.variables() {
        let path = Location::recognise(&value).map(|it| whole(inputs, &it.path));
        let is_outside =
            |it: &PathBuf| it.is_absolute() && !dirs.iter().any(|dir| it.starts_with(dir));
        if let Some(path) =
            path.filter(|it| is_outside(it) && all.env.iter().all(|it| it.0 != name))
        {
            reasons.warn(format!(
                "{name} in {file} names {}, which is outside {}. Unless that is a link, each node \
                 has a database of its own there.",
                path.display(),
                dirs[0]
            ));
        }
    }
}

/// Gives a database its place in the mount, or says why it can have none.
fn place(
    inputs: &Inputs<'_>,
    fact: &Fact<Mention>,
    all: &mut Databases,
    reasons: &mut Reasons,
) -> Result<(), String> {
    let (Fact { value, reason, .. }, old) = (fact, &fact.value.location);
    let Some(path) = &old.file() else {
        let problem = format!("drivers read the `%` in {} differently", old.path);
        return Err(format!("{problem}: {REMEDY}"));
    };
    // Such as .NET's `Data Source=/data/shop.db`, or the options of a JVM.
    if path.contains('=') {
        let remedy = "give its directory with --volume, or the file with --database";
        return Err(format!("`{path}` is more than a path: {remedy}"));
    }
    let in_mount = path.strip_prefix(&format!("{MOUNT}/"));
    let name = in_mount
        .or(path.rsplit('/').next())
        .unwrap_or_default()
        .to_owned();
    if !value.is_certain || name.is_empty() {
        let problem = format!("{reason} names {path}, which may not be the whole path");
        let accept = format!("If it is, give `--database {}`", quote::shell(path));
        return Err(match old.is_pattern() {
            true => format!("{reason} builds its path while the program runs: {REMEDY}"),
            false => format!("{problem}. {accept}. Otherwise {REMEDY}"),
        });
    }
    if all.names.contains(&name) {
        return Err(format!(
            "{path} and another are named alike: name its directory with --files instead"
        ));
    }
    let new = format!("{MOUNT}/{name}");
    let volume = inputs.fly.as_ref().and_then(|fly| fly.volume());
    let whole = whole(inputs, path);
    let is_on_volume = volume.is_some_and(|volume| whole.starts_with(volume));
    let how = match &value.variable {
        Some(variable) => {
            let value = old.with_file(&new);
            let how = format!("{variable} is set to {value}");
            all.env.push((variable.clone(), value));
            how
        }
        None if in_mount.is_some() => "it is in the mount".to_owned(),
        None if is_on_volume || !inputs.has_shell() => {
            let remedy = "let the program read a variable, and name it with --database-env";
            let why = if is_on_volume {
                "the volume would hide it"
            } else {
                "the image has no shell"
            };
            let problem = format!("{path} cannot become a link, because {why}");
            return Err(format!("{problem}: {remedy}"));
        }
        None => {
            all.links.push((new.clone(), path.clone()));
            format!("{path} becomes a link to it")
        }
    };
    reasons.say("database", &new, &format!("{reason}; {how}"));
    if in_mount.is_none() {
        let old = if is_on_volume { path } else { "FILE" };
        reasons.warn_of_first_deploy(&starts_empty(&name, old));
    }
    all.names.push(name);
    Ok(())
}

fn starts_empty(name: &str, old: &str) -> String {
    let (word, old) = (quote::shell(name), quote::shell(old));
    format!(
        "{name} starts empty. If you have data, run `litefs import --name {word} {old}` on a node \
         before users come."
    )
}
