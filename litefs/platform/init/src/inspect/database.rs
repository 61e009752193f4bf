//! Leads the databases that lie in no replicated directory into the mount.
//!
//! Only a flag, `litefs dev` or an earlier run names one. A variable that holds the path gets a new
//! value. A fixed path becomes a symbolic link: SQLite follows it, and keeps the WAL and the journal
//! beside the link's target.

use std::path::Path;

use super::paths::{Dir, whole};
use super::{MOUNT, Places, Program, own_value};
use crate::SEEN;
use crate::plan::{Fact, Reasons};
use crate::quote;
use crate::read::location::Location;
use crate::read::{Inputs, installed::Installed, words};

/// Each line has a link's target and path, or a variable's name and value, around a tab.
const LINKS: &str = "links-into-the-mount";
const VARIABLES: &str = "variables-into-the-mount";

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
    (places, dirs): (&Places, &[Dir]),
    reasons: &mut Reasons,
) -> Databases {
    if let Some(own) = &inputs.config {
        let name = own_value(inputs, "proxy", "db").unwrap_or_else(|| "as it is".to_owned());
        reasons.say("database", name, &format!("{} is yours", own.path));
        let mount = own_value(inputs, "fuse", "dir").unwrap_or_else(|| MOUNT.to_owned());
        let is_replicated = |path: &Path| path.is_relative() || path.starts_with(&mount);
        doubt(inputs, None, &Databases::default(), is_replicated, reasons);
        return Databases::default();
    }
    let (mut all, seen) = (earlier(inputs, reasons), &inputs.memory.seen);
    let is_in_dir = |path: &Path| {
        places.has(path) || (dirs.iter()).any(|it| path.starts_with(whole(inputs, &it.path)))
    };
    for (variable, Fact { value, reason, .. }) in named(inputs, places) {
        if variable.is_some() || !is_in_dir(&whole(inputs, &value.path)) {
            (all.add(inputs, variable, &value, &reason, reasons))
                .unwrap_or_else(|why| reasons.lack("database", why));
        }
    }
    // These variables would lead the program away from its volume.
    for (name, value) in seen.variables.iter().filter(|_| places.is_empty()) {
        let is_set = (inputs.variable(name))
            .is_some_and(|it| it.file != "fly.toml" || it.value != *value)
            || all.env.iter().any(|it| it.0 == *name);
        // An image has its own tools.
        if !(is_set || name == "PATH" && inputs.target.has_image()) {
            reasons.say("variable", format!("{name}={value}"), SEEN);
            all.env.push((name.clone(), value.clone()));
        }
    }
    let is_replicated = |path: &Path| {
        // Only the program knows where a relative path begins.
        let may_be = !places.is_empty() || all.names.iter().any(|it| path.ends_with(it));
        let all_of_it = whole(inputs, &path.to_string_lossy());
        path.is_relative() && may_be
            || path.starts_with(MOUNT)
            || is_in_dir(&all_of_it)
            || all.links.iter().any(|it| whole(inputs, &it.1) == all_of_it)
    };
    warn_of_scripts(inputs, program, &all, reasons);
    let has_doubt = doubt(inputs, program, &all, is_replicated, reasons);
    let values = inputs.variables().into_iter().map(|it| it.value);
    let values = values.chain(all.env.iter().map(|it| it.1.clone()));
    let texts = Vec::from_iter(values.chain(program.iter().flat_map(|it| it.command.clone())));
    for dir in dirs {
        let own = super::paths::mount_name(&dir.path);
        if (seen.databases_in_paths.iter()).any(|it| it.trim_end_matches("/**") == own) {
            let pattern = dir.name.clone() + if dir.is_file { "" } else { "/**" };
            reasons.say("database", format!("{MOUNT}/{pattern}"), SEEN);
            if !inputs.is_set_up() {
                reasons.warn_of_first_deploy(&format!(
                    "the databases {pattern} start empty. `litefs import` brings yours."
                ));
            }
            all.names.push(pattern);
        }
    }
    let names = |path: &str| texts.iter().any(|it| it.contains(path));
    let is_named = !all.names.is_empty()
        || inputs.flag("database").is_some()
        || names(MOUNT)
        || places.paths.iter().any(|it| names(it));
    if inputs.is_set_up() {
        check_earlier(inputs, &all, names, reasons);
    } else if !is_named && !has_doubt && reasons.lines.iter().all(|it| it.topic != "volume") {
        check_unnamed(inputs, places, is_in_dir, reasons);
    }
    let variables = all.env.iter().filter(|it| it.1.contains(MOUNT));
    let lists = [all.links.iter().collect(), Vec::from_iter(variables)];
    for (key, pairs) in [LINKS, VARIABLES].into_iter().zip(lists) {
        let lines = Vec::from_iter(pairs.iter().map(|(a, b)| format!("{a}\t{b}")));
        (reasons.kept).push((key, Fact::new(lines.join("\n"), "an earlier run")));
    }
    all
}

/// Names each start script that has a path of its own for the database of a variable. One from `fly
/// launch` seeds whenever its file is missing (@flydotio/dockerfile, docker-entrypoint.ejs).
fn warn_of_scripts(
    inputs: &Inputs<'_>,
    program: Option<&Program>,
    all: &Databases,
    reasons: &mut Reasons,
) {
    for (script, text) in program.iter().flat_map(|it| it.scripts(inputs)) {
        for (variable, value) in all
            .env
            .iter()
            .filter(|it| it.1.contains(&format!("{MOUNT}/")))
        {
            let name = Location::split(value).name().to_owned();
            let is_own = |line: &str| {
                line.contains(&name) && !line.contains(variable) && !line.contains(MOUNT)
            };
            if text.lines().any(is_own) {
                reasons.warn(format!(
                    "{script} has its own path for {name}, which {variable} now puts into {MOUNT}. \
                     Let it use that variable: it may otherwise seed at each start."
                ));
            }
        }
    }
}

/// Stops if the files of 0.6.0 no longer say how the program finds one of its databases.
fn check_earlier(
    inputs: &Inputs<'_>,
    all: &Databases,
    names: impl Fn(&str) -> bool,
    reasons: &mut Reasons,
) {
    let is_dropped = inputs.list("database").iter().any(|it| it.value == "none");
    let mut lost = planned_databases(&inputs.project.text("litefs.yml").unwrap_or_default());
    lost.retain(|name| {
        let mut known = all
            .names
            .iter()
            .chain(&inputs.memory.seen.databases_in_paths);
        !(known.any(|it| it == name) || name.contains('*') || names(&format!("{MOUNT}/{name}")))
    });
    if !lost.is_empty() && !is_dropped && inputs.flag(LINKS).is_none() {
        let remedy = "Give its path with --database, and its variable with --database-env";
        let problem = format!(
            "litefs.yml has {}, and no link or variable leads there",
            lost.join(", ")
        );
        reasons.lack("database", format!("{problem}. {remedy}"));
    }
}

/// Stops unless a replicated directory may have the database that nothing names.
fn check_unnamed(
    inputs: &Inputs<'_>,
    places: &Places,
    is_in_dir: impl Fn(&Path) -> bool,
    reasons: &mut Reasons,
) {
    let files = inputs.project.databases_below("").into_iter();
    let mut files = Vec::from_iter(files.map(|it| it.display().to_string()));
    files.retain(|it| it.matches('/').count() < 2 && !it.contains("test"));
    let is_adopted = |file: &str| {
        (places.adopted.iter()).any(|it| Path::new(".").join(file).starts_with(&it.source))
    };
    let is_taken = |it: &String| is_in_dir(&whole(inputs, it)) || is_adopted(it);
    if places.is_empty() && inputs.flag("files").is_none() {
        let remedy = format!(
            "the project declares no volume. Run `litefs dev`, which finds the state. Or give its \
             directory with {} DIR, or a database with --database PATH",
            inputs.directory_flag()
        );
        reasons.lack("state", remedy);
    } else if let Some(file) = files.first().filter(|_| !files.iter().any(is_taken)) {
        let file = quote::shell(file);
        let remedy = format!(
            "If production has it there, give `--database {file}`. Otherwise give `--database none`"
        );
        reasons.lack(
            "database",
            format!("{file} is in no replicated directory. {remedy}"),
        );
    }
}

/// Returns what earlier runs have led into the mount. 0.6.0 has left that only in its files.
fn earlier(inputs: &Inputs<'_>, reasons: &mut Reasons) -> Databases {
    let Installed { links, mut env } = Installed::read(inputs);
    env.retain(|it| it.1.contains(MOUNT));
    let pairs = |key, installed| match inputs.flag(key) {
        Some(Fact { value, .. }) => (value.lines().filter_map(|it| it.split_once('\t')))
            .map(|(a, b)| (a.to_owned(), b.to_owned()))
            .collect(),
        None => installed,
    };
    let mut all = Databases {
        names: Vec::new(),
        env: pairs(VARIABLES, env),
        links: pairs(LINKS, links),
    };
    if inputs.list("database").iter().any(|it| it.value == "none") {
        return Databases::default();
    }
    let of_variables = all.env.iter().filter_map(|(name, value)| {
        Some((Location::split(value).file()?, format!("{name} names it")))
    });
    let of_links = (all.links.iter()).map(|it| (it.0.clone(), format!("{} leads there", it.1)));
    for (path, how) in of_variables.chain(of_links) {
        if let Some(name) = path.strip_prefix(&format!("{MOUNT}/"))
            && all.names.iter().all(|it| it != name)
        {
            reasons.say("database", &path, &format!("an earlier run; {how}"));
            all.names.push(name.to_owned());
        }
    }
    all
}

/// Returns the databases of the flags and of `litefs dev`, each with its variable.
fn named(inputs: &Inputs<'_>, places: &Places) -> Vec<(Option<String>, Fact<Location>)> {
    let (flags, seen) = (inputs.list("database"), &inputs.memory.seen);
    let mut paths = flags.iter().map(|it| &*it.value).filter(|it| *it != "none");
    let fact = |text: &str, reason| Fact::new(Location::split(text), reason);
    let own = |name: &str| Some(inputs.variable(name)?.value).filter(|it| !it.is_empty());
    let mut all = Vec::new();
    if let Some(Fact { value: name, .. }) = inputs.flag("database-env") {
        let given = paths.next().filter(|it| !it.is_empty()).map(str::to_owned);
        let mut earlier = Installed::read(inputs).env.into_iter();
        let text = given.or(earlier.find(|it| it.0 == name).map(|it| it.1));
        let text = text.or(own(&name)).unwrap_or_else(|| "app.db".to_owned());
        all.push((Some(name), fact(&text, "--database-env")));
    }
    all.extend(paths.map(|path| (None, fact(path, "--database"))));
    let into_mount = format!("{MOUNT}/");
    for (name, value) in (seen.variables.iter()).filter(|it| it.1.contains(&into_mount)) {
        if places.is_empty() && all.iter().all(|it| it.0.as_ref() != Some(name)) {
            let text = own(name).unwrap_or_else(|| value.clone());
            all.push((Some(name.clone()), fact(&text, SEEN)));
        }
    }
    for path in seen
        .databases
        .iter()
        .filter_map(|it| in_production(inputs, it))
    {
        let path = &path;
        let is_it = |(variable, it): &(Option<_>, Fact<Location>)| match variable {
            Some(_) => Path::new(path).ends_with(it.value.name()),
            // Without an image, the working directory is not known.
            None if inputs.dockerfile.is_none() && it.value.path.starts_with('/') => {
                Path::new(&it.value.path).ends_with(path)
            }
            None => false,
        };
        if !all.iter().any(is_it) {
            all.push((None, fact(path, SEEN)));
        }
    }
    all
}

/// Returns the path in production of a database that `litefs dev` has seen. Rails and Phoenix have
/// another file for each environment. The usual one of Rails counts if the project has no other.
fn in_production(inputs: &Inputs<'_>, path: &str) -> Option<String> {
    let settings = inputs
        .project
        .text("config/database.yml")
        .unwrap_or_default();
    match inputs.framework.name {
        "Rails" if path.contains("development.") => {
            Some(path.replace("development.", "production."))
                .filter(|it| settings.contains(it) && !settings.contains("production_"))
        }
        "Phoenix" if path.contains("_dev.") => None,
        _ => Some(path.to_owned()),
    }
}

/// Names each database of the variables and the command that is not replicated. Returns whether
/// that is a gap.
fn doubt(
    inputs: &Inputs<'_>,
    program: Option<&Program>,
    all: &Databases,
    is_replicated: impl Fn(&Path) -> bool,
    reasons: &mut Reasons,
) -> bool {
    let is_open =
        inputs.config.is_none() && !inputs.is_set_up() && inputs.flag("database").is_none();
    let mut variables = inputs.variables();
    variables.retain(|own| all.env.iter().all(|it| it.0 != own.name));
    let of_variables =
        (variables.into_iter()).map(|it| (format!("{} in {}", it.name, it.file), it.value));
    let line = program.map(|it| it.command.join(" ")).unwrap_or_default();
    let of_command = words::of_script(&line)
        .into_iter()
        .map(|it| ("the command".to_owned(), it));
    for (origin, text) in of_variables.chain(of_command) {
        // It may follow `--db=`, or .NET's `Data Source=`.
        let found = Location::recognise(&text).filter(|it| !it.path.contains('$'));
        let Some(path) = found.as_ref().and_then(|it| it.path.rsplit('=').next()) else {
            continue;
        };
        let problem = format!("{origin} names {path}, which is not replicated");
        match (is_replicated(path.as_ref()), is_open) {
            (true, _) => {}
            (false, false) => reasons.warn(format!(
                "{problem}. Unless that is a link, each node has a database of its own there."
            )),
            (false, true) => {
                let whole_path = whole(inputs, path);
                let dir = whole_path
                    .parent()
                    .filter(|it| it.is_absolute() && !whole(inputs, "").starts_with(it));
                let of_dir = dir.map_or(String::new(), |dir| {
                    let (flag, dir) = (inputs.directory_flag(), dir.to_string_lossy());
                    format!("`{flag} {}` for its whole directory, ", quote::shell(&dir))
                });
                let path = quote::shell(path);
                let remedy = format!(
                    "Give {of_dir}`--database {path}` for that file alone, or `--database none`"
                );
                reasons.lack("database", format!("{problem}. {remedy}"));
                return true;
            }
        }
    }
    false
}

impl Databases {
    /// Gives a database its name in the mount, or says why it can have none.
    fn add(
        &mut self,
        inputs: &Inputs<'_>,
        variable: Option<String>,
        old: &Location,
        reason: &str,
        reasons: &mut Reasons,
    ) -> Result<(), String> {
        let remedy = format!("give its directory with {}", inputs.directory_flag());
        // A variable may hold .NET's `Data Source=/data/shop.db`, or the options of a JVM.
        let is_path = |it: &String| variable.is_none() || !it.contains(['=', ':']);
        let Some(path) = old
            .file()
            .filter(|it| is_path(it) && !old.name().is_empty())
        else {
            return Err(format!("`{}` is no plain path: {remedy}", old.path));
        };
        let in_mount = path.strip_prefix(&format!("{MOUNT}/"));
        let name = in_mount.or(path.rsplit('/').next()).unwrap_or_default();
        let (new, all) = (format!("{MOUNT}/{name}"), whole(inputs, &path));
        let is_linked = self.links.iter().any(|it| whole(inputs, &it.1) == all);
        let earlier = self
            .env
            .iter()
            .position(|it| Some(&it.0) == variable.as_ref());
        let value = old.with_file(&new);
        // What `litefs dev` has seen must not move a database that is deployed.
        let is_kept = earlier.is_some_and(|at| self.env[at].1 == value || reason == SEEN);
        let has_name = self.names.iter().any(|it| it == name);
        if is_kept || variable.is_none() && (is_linked || has_name && in_mount.is_some()) {
            return Ok(());
        }
        if has_name && !is_linked && in_mount.is_none() && earlier.is_none() {
            // `litefs dev` has another path for the database of a variable.
            let is_of_variable = self.links.iter().all(|it| it.0 != new);
            return match reason == SEEN && is_of_variable {
                true => Ok(()),
                false => Err(format!("{path} and another are named alike: {remedy}")),
            };
        }
        let volume = inputs.fly.as_ref().and_then(|fly| fly.volume());
        let is_on_volume = volume.is_some_and(|volume| all.starts_with(volume));
        let how = match variable {
            Some(variable) => {
                if let Some((_, former)) = earlier.map(|at| self.env.remove(at)) {
                    reasons.warn(format!("{variable} no longer names {former}."));
                }
                let how = format!("{variable} is set to {value}");
                self.env.push((variable, value));
                how
            }
            None if in_mount.is_some() => "it is in the mount".to_owned(),
            None if is_on_volume || !inputs.has_shell() => {
                let why = match is_on_volume {
                    true => "the volume would hide it",
                    false => "the image has no shell",
                };
                return Err(format!(
                    "{path} cannot become a link, because {why}: {remedy}, or its variable with \
                     --database-env"
                ));
            }
            None => {
                self.links.push((new.clone(), path.clone()));
                format!("{path} becomes a link to it")
            }
        };
        reasons.say("database", &new, &format!("{reason}; {how}"));
        if !has_name {
            let (word, file) = (quote::shell(name), quote::shell(&path));
            reasons.warn_of_first_deploy(&format!(
                "{name} starts empty. If you have data, run `litefs import --name {word} {}` on a \
                 node before users come.",
                if is_on_volume { &file } else { "FILE" }
            ));
            self.names.push(name.to_owned());
        }
        Ok(())
    }
}
