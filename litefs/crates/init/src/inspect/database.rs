//! Decides how each database gets into the mount without a change to the program.
//!
//! A variable that holds the path gets a new value. A fixed path becomes a symbolic link into the
//! mount: SQLite follows it, and keeps the WAL and the journal beside the link's target.

use super::framework::Framework;
use super::{MOUNT, Program, mentions, own_value};
use crate::plan::{Fact, Reasons};
use crate::quote;
use crate::read::Inputs;
use crate::read::source::Mention;

const REMEDY: &str = "give its path with --database PATH, or its variable with --database-env NAME";

/// The program's databases in the mount.
#[derive(Debug, Default)]
pub(crate) struct Databases {
    pub(crate) names: Vec<String>,
    pub(crate) env: Vec<(String, String)>,
    /// Each link's target in the mount, and its own path.
    pub(crate) links: Vec<(String, String)>,
}

pub(super) fn find(
    inputs: &Inputs<'_>,
    framework: &Framework,
    program: Option<&Program>,
    reasons: &mut Reasons,
) -> Databases {
    let mut all = Databases::default();
    if let Some(own) = &inputs.config {
        let name = own_value(inputs, "proxy", "db").unwrap_or_else(|| "as it is".to_owned());
        reasons.say("database", name, &format!("{} is yours", own.path));
        return all;
    }
    let found = mentions::find(inputs, framework, program);
    if found.is_empty() {
        reasons.lack(
            "database",
            format!("no SQLite database was found: {REMEDY}"),
        );
    }
    for fact in &found {
        let twin = |it: &&Fact<Mention>| it.value.location.name() == fact.value.location.name();
        let first = found.iter().find(twin).unwrap_or(fact);
        match first.value.location.path == fact.value.location.path {
            true => place(inputs, fact, &mut all, reasons),
            false => reasons.lack("database", format!("two are named alike: {REMEDY}")),
        }
    }
    all
}

/// Gives a database its place in the mount.
fn place(inputs: &Inputs<'_>, fact: &Fact<Mention>, all: &mut Databases, reasons: &mut Reasons) {
    let (Fact { value, reason, .. }, old) = (fact, &fact.value.location);
    let Some(path) = &old.file() else {
        let problem = format!("drivers read the `%` in {} differently", old.path);
        return reasons.lack("database", format!("{problem}: {REMEDY}"));
    };
    let in_mount = path.strip_prefix(&format!("{MOUNT}/"));
    let name = in_mount
        .or(path.rsplit('/').next())
        .unwrap_or_default()
        .to_owned();
    if !value.is_certain || name.is_empty() {
        let problem = format!("{reason} names {path}, which may not be the whole path");
        let accept = format!("If it is, give `--database {}`", quote::shell(path));
        return reasons.lack(
            "database",
            format!("{problem}. {accept}. Otherwise {REMEDY}"),
        );
    }
    let new = format!("{MOUNT}/{name}");
    let volume = inputs.fly.as_ref().and_then(|fly| fly.volume());
    let workdir = inputs.dockerfile.as_ref().map(|it| &it.stage.workdir);
    let whole = std::path::Path::new(workdir.map_or("", String::as_str)).join(path);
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
            return reasons.lack("database", format!("{problem}: {remedy}"));
        }
        None => {
            all.links.push((new.clone(), path.clone()));
            format!("{path} becomes a link to it")
        }
    };
    reasons.say("database", &new, &format!("{reason}; {how}"));
    if all.names.contains(&name) {
        return;
    }
    if in_mount.is_none() {
        let old = quote::shell(if is_on_volume { path } else { "FILE" });
        let word = quote::shell(&name);
        reasons.warn_of_first_deploy(&format!(
            "{name} starts empty. If you have data, run `litefs import --name {word} {old}` on a \
             node before users come."
        ));
    }
    all.names.push(name);
}
