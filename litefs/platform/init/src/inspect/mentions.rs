//! Finds the places where the project names its databases.

use std::path::Path;

use super::Program;
use super::uploads::whole;
use crate::plan::{Fact, Reasons};
use crate::read::source::{self, Location, Mention};
use crate::read::{Inputs, words};
use crate::{SEEN, State};

/// Variables that hold a database's path in most programs that read them.
const USUAL_VARIABLES: &str =
    "DATABASE_PATH DB_PATH SQLITE_PATH SQLITE_DB_PATH DATABASE_FILE DB_FILE";

type Found = Vec<Fact<Mention>>;

fn mention(text: &str, variable: Option<&str>, reason: &str) -> Fact<Mention> {
    let mention = Mention {
        location: Location::split(text),
        variable: variable.map(str::to_owned),
        is_certain: true,
    };
    Fact::new(mention, reason)
}

/// Returns the guesses. Only the first source that has a database can be certain: the deployment's
/// settings, the framework, or the source code.
pub(super) fn guess(
    inputs: &Inputs<'_>,
    program: Option<&Program>,
    reasons: &mut Reasons,
) -> Found {
    let seen = &inputs.memory.seen;
    let mut found = [of_variables(inputs), of_command(inputs, program)].concat();
    // Rails has further databases beside the one that a variable names.
    let skipped = usize::from(found.iter().any(|it| it.value.variable.is_some()));
    found.extend(of_rails(inputs).into_iter().skip(skipped));
    let deployed_count = found.len();
    if found.is_empty() {
        found = of_framework(inputs);
    }
    let known_count = found.len();
    found.extend(of_sources(inputs));
    let lines = inputs.sources.iter().flat_map(|file| file.text.lines());
    let appended = Vec::from_iter(lines.filter_map(source::appended_variable));
    for (index, Fact { value, reason, .. }) in found.iter_mut().enumerate() {
        value.is_certain &= known_count == 0 || index < known_count;
        value.is_certain &= !value.variable.iter().any(|it| appended.contains(it));
        let mut paths = seen.databases.iter().chain(&seen.databases_in_paths);
        let is_deployed = index < deployed_count && value.is_certain;
        match is_deployed && paths.any(|path| stands_for(seen, value, path)) {
            true => *reason += &format!(", and {SEEN}"),
            false => reason.insert_str(0, "a guess from "),
        }
    }
    let is_settled = |Fact { value, .. }: &mut Fact<Mention>| {
        let path = &value.location.path;
        let is_unused = seen.unused.contains(path);
        if is_unused && value.variable.is_none() && !value.location.is_pattern() {
            let reason = "the program has not opened it under `litefs dev`; --database adds it";
            reasons.say("unused", path, reason);
        }
        let is_in_dir = |dir| seen.command.is_some() && Path::new(path).starts_with(dir);
        is_unused
            || match &value.variable {
                Some(name) => seen.variables.contains_key(name),
                None => seen.directories.iter().any(is_in_dir),
            }
    };
    found.extract_if(deployed_count.., is_settled).count();
    found.sort_by_key(|it| !it.value.is_certain);
    found
}

/// Returns the paths of the guesses that hold in development too.
pub(super) fn refutable(inputs: &Inputs<'_>) -> Vec<String> {
    let mut found = [of_framework(inputs), of_sources(inputs)].concat();
    found.retain(|it| !it.reason.contains("prod"));
    found.into_iter().map(|it| it.value.location.path).collect()
}

/// Returns whether a setting of the deployment means a database that `litefs dev` has seen.
fn stands_for(seen: &State, setting: &Mention, path: &str) -> bool {
    let tried = (setting.variable.as_ref()).and_then(|it| seen.variables.get(it));
    let location = tried.map_or(setting.location.clone(), |it| Location::split(it));
    seen.command.is_some() && Path::new(path).ends_with(location.name())
}

/// Returns whether production has a database of `litefs dev` at that same path.
pub(super) fn is_also_deployed(inputs: &Inputs<'_>, guesses: &Found, path: &str) -> bool {
    let mut settings = guesses.iter().filter(|it| it.reason.ends_with(SEEN));
    !(settings.any(|it| stands_for(&inputs.memory.seen, &it.value, path))
        || inputs.framework.name == "Rails" && path.contains("development."))
}

/// Returns the databases of the flags, and those that `litefs dev` has seen.
pub(super) fn known(inputs: &Inputs<'_>, guesses: &Found) -> Found {
    let paths = inputs.list("database");
    let mut paths = paths.iter().map(|it| &it.value).filter(|it| *it != "none");
    let first = inputs.flag("database-env").map(|Fact { value: name, .. }| {
        let is_it = |it: &&Fact<Mention>| it.value.variable.as_ref() == Some(&name);
        let guess = guesses.iter().find(is_it).filter(|it| it.value.is_certain);
        match (paths.next().filter(|it| !it.is_empty()), guess) {
            (Some(path), _) => mention(path, Some(&name), "--database"),
            (None, Some(guess)) => Fact::new(guess.value.clone(), "--database-env"),
            (None, None) => mention("app.db", Some(&name), "--database-env"),
        }
    });
    let mut found = Vec::from_iter(first);
    found.extend(paths.map(|path| mention(path, None, "--database")));
    for path in &inputs.memory.seen.databases {
        let is_it = |Fact { value: it, .. }: &Fact<Mention>| match it.variable {
            Some(_) => Path::new(path).ends_with(it.location.name()),
            // Without an image, the working directory is not known.
            None if inputs.dockerfile.is_none() && it.location.path.starts_with('/') => {
                Path::new(&it.location.path).ends_with(path)
            }
            None => whole(inputs, path) == whole(inputs, &it.location.path),
        };
        if !found.iter().any(is_it) && is_also_deployed(inputs, guesses, path) {
            found.push(mention(path, None, SEEN));
        }
    }
    found
}

/// A variable without a directory may be only a part of the path.
fn of_variables(inputs: &Inputs<'_>) -> Found {
    let mut found = Found::new();
    for variable in inputs.variables() {
        let is_tried = inputs.memory.seen.variables.get(&variable.name) == Some(&variable.value);
        if Location::recognise(&variable.value).is_some() && !is_tried {
            let mut fact = mention(&variable.value, Some(&variable.name), &variable.file);
            let Location { scheme, path, .. } = &fact.value.location;
            fact.value.is_certain = variable.value.contains('/') || !scheme.is_empty();
            fact.value.is_certain &= !path.rsplit('/').take(1).any(|name| name.contains('$'));
            found.push(fact);
        }
    }
    found
}

/// Reads the command, and the files of settings that it names.
fn of_command(inputs: &Inputs<'_>, program: Option<&Program>) -> Found {
    let is_script = program.is_some_and(|it| it.command.iter().any(|word| word == "-c"));
    let words = program.iter().flat_map(|it| &it.command);
    let words = words.flat_map(|word| match is_script {
        true => words::of_script(word),
        false => vec![word.clone()],
    });
    let words: Vec<String> = words.filter(|word| !word.contains('$')).collect();
    let values = words.iter().map(|word| match word.split_once('=') {
        Some((flag, value)) if flag.starts_with('-') => value,
        _ => word,
    });
    let of_value = |value: &str| match Location::recognise(value) {
        Some(_) => vec![mention(value, None, "the command")],
        None => of_settings(inputs, value).unwrap_or_default(),
    };
    values.flat_map(of_value).collect()
}

/// A URL of SQLite is certain. In an .ini file of PasteDeploy, `%(here)s` is the file's directory.
fn of_settings(inputs: &Inputs<'_>, path: &str) -> Option<Found> {
    let path = crate::project::inside(path)?;
    let is_settings = ["ini", "toml", "yaml", "yml"].contains(&path.rsplit('.').next()?);
    let text = is_settings.then(|| inputs.project.small_text(path))??;
    let text = text.replace("%(here)s/", &path[..path.rfind('/').map_or(0, |at| at + 1)]);
    let lines = text.lines().filter(|line| !source::is_comment(line));
    let values = lines.flat_map(|line| line.split([' ', '=', '"', '\'']));
    let is_url = |it: &&str| it.starts_with("sqlite") && it.contains('/');
    let of_url = |url| {
        let is_certain = !Location::recognise(url)?.is_pattern();
        let mut fact = mention(url, None, path);
        fact.value.is_certain = is_certain;
        Some(fact)
    };
    Some(values.filter(is_url).filter_map(of_url).collect())
}

/// Reads the section `production` of config/database.yml, which is no YAML until ERB has run.
fn of_rails(inputs: &Inputs<'_>) -> Found {
    const PATH: &str = "config/database.yml";
    let text = inputs.project.text(PATH).unwrap_or_default();
    let after = text.lines().skip_while(|it| !it.starts_with("production:"));
    let section = after
        .skip(1)
        .take_while(|it| !it.starts_with(char::is_alphabetic));
    let of_line = |line: &str| {
        let value = line
            .trim()
            .strip_prefix("database:")?
            .split(" #")
            .next()?
            .trim();
        let quoted = format!("database: \"{}\"", value.trim_matches(['"', '\'']));
        let line = if value.contains("<%") { value } else { &quoted };
        let bare = || Some(mention("app.db", Some(&source::variable(line)?), PATH));
        let found = source::database(line, "").map(|it| Fact::new(it, PATH));
        found.or_else(bare).filter(|_| text.contains("sqlite"))
    };
    section.filter_map(of_line).collect()
}

fn of_framework(inputs: &Inputs<'_>) -> Found {
    const SCHEMA: &str = "prisma/schema.prisma";
    let schema = inputs.project.text(SCHEMA).unwrap_or_default();
    let example = inputs.project.text(".env.example").unwrap_or_default();
    let found = if schema.contains("\"sqlite\"") {
        let url = schema.lines().find(|line| line.trim().starts_with("url"));
        let of_url = |line| {
            let path = source::database(line, "")?.location.path;
            let path = std::path::Path::new("prisma").join(path);
            Some(mention(&path.to_string_lossy(), None, SCHEMA))
        };
        // From Prisma 7 on, the schema has no URL.
        let variable = url.map_or(Some("DATABASE_URL".to_owned()), source::variable);
        let of_variable = variable.map(|it| mention("file:app.db", Some(&it), SCHEMA));
        of_variable.or_else(|| url.and_then(of_url))
    } else {
        let is_laravel = inputs.framework.name == "Laravel"
            && (example.replace([' ', '"', '\''], "")).contains("DB_CONNECTION=sqlite");
        let path = "database/database.sqlite";
        is_laravel.then(|| mention(path, Some("DB_DATABASE"), "sqlite in .env.example"))
    };
    found.into_iter().collect()
}

/// Prefers a variable to a fixed path. Of several fixed paths, none is certain.
fn of_sources(inputs: &Inputs<'_>) -> Found {
    let (mut named, mut usual) = (Found::new(), Found::new());
    for file in &inputs.sources {
        let (dir, _) = file.path.rsplit_once('/').unwrap_or_default();
        for (line, line_no) in file.text.lines().zip(1..) {
            let place = || format!("{}:{line_no}", file.path);
            let is_usual = |name: &String| USUAL_VARIABLES.split(' ').any(|it| it == name);
            if let Some(new) = source::database(line, dir) {
                let is_same = |old: &Mention| {
                    *old == new || (old.variable.is_some() && old.variable == new.variable)
                };
                if !named.iter().any(|old| is_same(&old.value)) {
                    named.push(Fact::new(new, place()));
                }
            } else if usual.is_empty()
                && (line.contains("_PATH") || line.contains("_FILE"))
                && !source::is_comment(line)
                && let Some(name) = source::variable(line).filter(is_usual)
            {
                usual.push(mention("app.db", Some(&name), &place()));
            }
        }
    }
    let is_read = |it: &Fact<Mention>| it.value.is_certain && it.value.variable.is_some();
    usual.retain(|_| !named.iter().any(is_read));
    named.splice(..0, usual);
    if named.iter().filter(|it| it.value.is_certain).count() > 1 {
        (named.iter_mut()).for_each(|it| it.value.is_certain = is_read(it));
    }
    named
}
