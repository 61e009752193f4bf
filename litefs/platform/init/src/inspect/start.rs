//! Makes the start scripts and Litestream use the databases in the mount, or notes a gap.
//!
//! `fly launch` writes both for a database on the volume (@flydotio/dockerfile, templates
//! docker-entrypoint.ejs and litestream.yml.ejs). Such a script seeds whenever its file is missing.
//!
//! | a script names a database | init |
//! |---|---|
//! | in the mount or a place, by a link, or beside a call of litefs | does nothing |
//! | on a line that removes or moves it | stops |
//! | by its former path, or directly on a volume | writes the path in the mount there |
//! | in the working directory | makes that path a link too |
//! | in any other way | stops |

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::uploads::whole;
use super::{Databases, MOUNT, Places, Program};
use crate::changes::{Output, Share};
use crate::plan::Reasons;
use crate::read::script::{self, Word};
use crate::read::source::Location;
use crate::read::{Inputs, compose, words};

const LITESTREAM_FILES: [&str; 4] = [
    "litestream.yml",
    "litestream.yaml",
    "config/litestream.yml",
    "etc/litestream.yml",
];
/// It restores and copies each database by the program's path, where a link hides the WAL
/// (fly-apps/dockerfile-rails, litestream.rake.erb).
const LITESTREAM_TASK: &str = "lib/tasks/litestream.rake";
/// The volume of Fly's generators.
const USUAL_VOLUME: &str = "/data";
const DESTROYERS: &str =
    "mv remove rename renameSync rm rm_f rmSync rmtree truncate unlink unlinkSync";
const MAX_SCRIPT_COUNT: usize = 20;

/// A file of the project, and its text.
type File = (String, String);

/// Returns the files that change.
pub(super) fn mend(
    inputs: &Inputs<'_>,
    program: &mut Program,
    is_primary_only: bool,
    (databases, places): (&mut Databases, &Places),
    reasons: &mut Reasons,
) -> Vec<Output> {
    let (former, mut changed) = (Former::of(inputs, places), Vec::new());
    let scripts = scripts(inputs, program);
    for (path, text) in &scripts {
        match former.mend_script(text, databases) {
            Ok(new) if new == *text => {}
            Ok(new) => changed.push((path.clone(), new)),
            Err(problem) => reasons.lack("script", format!("{path}:{problem}")),
        }
        if text.to_lowercase().contains("seed") && !(is_primary_only && databases.names.is_empty())
        {
            reasons.warn(format!(
                "{path} runs at each start and failover. It may seed only if the database in \
                 {MOUNT} is new. If the migration creates that first, seed with an admin command."
            ));
        }
    }
    let workers = program.workers.iter_mut().map(|worker| &mut worker.command);
    let commands = workers.chain([&mut program.command]);
    for command in commands.chain(&mut program.migration) {
        let Some(text) = command.iter_mut().skip_while(|word| *word != "-c").nth(1) else {
            continue;
        };
        match former.mend_script(text, databases) {
            Ok(new) if new == *text => {}
            Ok(new) => {
                reasons.say(
                    "script",
                    &new,
                    "the command, with the database in the mount",
                );
                *text = new;
            }
            Err(problem) => reasons.lack("script", format!("the command's line {problem}")),
        }
    }
    let starts_it = |text: &String| text.contains("litestream");
    let starters = (scripts
        .iter()
        .filter(|it| starts_it(&it.1))
        .map(|it| &*it.0))
    .chain(
        program
            .command
            .iter()
            .any(starts_it)
            .then_some("the command"),
    );
    let task = inputs.project.first(&[LITESTREAM_TASK]);
    let config = inputs.project.first(&LITESTREAM_FILES);
    let starters = Vec::from_iter(starters);
    if let Some(path) = config.filter(|_| is_primary_only && !starters.is_empty()) {
        let reason = "it copies no uploads. `litefs doctor` tells whether it runs";
        reasons.say("litestream", path, reason);
    }
    let users = Vec::from_iter(starters.into_iter().chain(task).chain(config));
    // Several Litestreams must not write to one replica (litestream.io/tips).
    match config.filter(|_| is_primary_only && task.is_none()) {
        _ if is_primary_only && !places.is_empty() && databases.names.is_empty() => {}
        Some(path) => changed.extend(mend_litestream(inputs, path, databases, reasons)),
        None if users.is_empty() => {}
        None => {
            let why = match is_primary_only {
                true => "needs a litestream.yml with the databases in the mount",
                false => "would run on all nodes, and write one backup from each",
            };
            let users = users.join(", ");
            let remedy = format!("Take it out of {users}, and give --backup URL in its place");
            reasons.lack("litestream", format!("it {why}. {remedy}"));
        }
    }
    let output = |(path, text): File| {
        if text.contains(char::REPLACEMENT_CHARACTER) {
            reasons.lack("script", format!("{path} is not in UTF-8: save it so"));
        }
        reasons.warn_of_first_deploy(&format!(
            "{path} names the database in {MOUNT} from now on. Data at its former path stays \
             there until you bring it in with `litefs import`."
        ));
        Output::new(&path, text, "names the database in the mount").with_share(Share::Additions)
    };
    changed.into_iter().map(output).collect()
}

/// Returns the start scripts that the commands name, also through package.json or another script.
pub(super) fn scripts(inputs: &Inputs<'_>, program: &Program) -> Vec<File> {
    let workers = program.workers.iter().map(|worker| &worker.command);
    let commands = workers.chain([&program.command]).chain(&program.migration);
    let mut texts = Vec::from_iter(commands.map(|command| command.join(" ")));
    let package = inputs.project.text("package.json").unwrap_or_default();
    let mut package: serde_json::Value = serde_json::from_str(&package).unwrap_or_default();
    let (top, mut found) = (whole(inputs, ""), Vec::<File>::new());
    while let Some(text) = texts.pop().filter(|_| found.len() < MAX_SCRIPT_COUNT) {
        for Word { path, line, .. } in script::words(&text) {
            if ["npm ", "yarn ", "bun "].iter().any(|it| line.contains(it)) {
                for name in [format!("pre{path}"), path.to_owned()] {
                    let entry = package.pointer_mut(&format!("/scripts/{name}"));
                    texts.extend(entry.and_then(|it| Some(it.take().as_str()?.to_owned())));
                }
            }
            // An image may have a script elsewhere than the project, such as in /usr/local/bin.
            let (all, name) = (whole(inputs, path), name_of(path));
            let own = (all.strip_prefix(&top)).or_else(|_| all.strip_prefix(&inputs.project.dir));
            let usual = ["", "bin/", "docker/", "scripts/"].map(|dir| format!("{dir}{name}"));
            let paths = own.ok().map(|own| own.display().to_string());
            let mut files = paths.into_iter().chain(usual).filter_map(|path| {
                let text = inputs.project.small_text(crate::project::inside(&path)?)?;
                Some((path, text))
            });
            if let Some(file) = files.next().filter(|file| is_script(name, &file.1))
                && !found.contains(&file)
            {
                texts.push(file.1.clone());
                found.push(file);
            }
        }
    }
    found
}

/// Tells a start script from the program itself, whose paths `mentions` reads.
fn is_script(name: &str, text: &str) -> bool {
    let first = text.lines().next().unwrap_or_default();
    let is_shell = first.starts_with("#!") && first.split(' ').any(|it| it.ends_with("sh"));
    let is_named = ["entry", "setup", "start"].map(|part| name.contains(part));
    is_shell || name.ends_with(".sh") || is_named.contains(&true) || text.contains("execv")
}

fn name_of(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// Where the project has kept its databases without litefs.
struct Former<'a> {
    inputs: &'a Inputs<'a>,
    places: &'a Places,
    volumes: Vec<PathBuf>,
    former: Vec<PathBuf>,
    env: Vec<(String, String)>,
}

impl<'a> Former<'a> {
    fn of(inputs: &'a Inputs<'a>, places: &'a Places) -> Self {
        let volumes = (inputs.dockerfile.iter()).flat_map(|file| file.stage.volumes.clone());
        let volumes = volumes.chain(inputs.fly.as_ref().and_then(|fly| fly.volume()));
        let env = Vec::from_iter(inputs.variables().into_iter().map(|it| (it.name, it.value)));
        let flags = inputs.list("database").into_iter().map(|flag| flag.value);
        let former = (env.iter().map(|it| it.1.clone()))
            .chain(flags)
            .chain(inputs.memory.seen.databases.iter().cloned());
        Self {
            inputs,
            places,
            volumes: Vec::from_iter(volumes.chain([USUAL_VOLUME.into()]).map(PathBuf::from)),
            former: Vec::from_iter(former.map(|it| whole(inputs, &Location::split(&it).path))),
            env,
        }
    }

    fn is_volume(&self, dir: &Path) -> bool {
        dir != Path::new(MOUNT) && self.volumes.iter().any(|volume| volume == dir)
    }

    /// Returns the new text, or a line's number with its problem.
    fn mend_script(&self, text: &str, databases: &mut Databases) -> Result<String, String> {
        let (all, names) = (script::words(text), &databases.names);
        // Such a script means the former path, as for `litefs import`.
        let is_litefs = |word: &Word<'_>| name_of(word.path) == "litefs" && word.path != MOUNT;
        if all
            .iter()
            .any(|word| is_litefs(word) && word.line.contains("litefs "))
        {
            return Ok(text.to_owned());
        }
        let is_database = |word: &str| names.iter().any(|name| name_of(name) == name_of(word));
        let (mut edits, mut bare) = (Vec::new(), None);
        let mut links = BTreeSet::from_iter(databases.links.iter().cloned());
        for word in &all {
            let path = whole(self.inputs, &words::expand(word.path, &self.env));
            let (dir, name) = (path.parent().unwrap_or(&path), name_of(word.path));
            let database = names.iter().find(|it| name_of(it) == name);
            let new = format!("{MOUNT}/{}", database.map_or(name, String::as_str));
            let is_link = |link: &(String, String)| whole(self.inputs, &link.1) == path;
            let is_local = |local: &String| whole(self.inputs, local) == path;
            let mut line = all.iter().filter(|other| other.line_no == word.line_no);
            if database.is_some() && !word.path.contains('/') {
                bare = Some(word);
            }
            if path.starts_with(MOUNT)
                || self.places.has(&path) && databases.env.is_empty()
                || links.iter().any(is_link)
                || self.inputs.memory.seen.local.iter().any(is_local)
            {
                continue;
            }
            if self.is_volume(&path) && word.path.starts_with('/') {
                // The script joins the volume with the database's name.
                let is_name = |it: &str| !it.contains('/') && is_database(it);
                if line.any(|it| is_name(it.path) || it.path.ends_with("basename")) {
                    let slash = if word.path.ends_with('/') { "/" } else { "" };
                    edits.push((word.range.clone(), format!("{MOUNT}{slash}")));
                }
            } else if database.is_none() {
                // Each node has its own volume, and so its own mark of a seed.
                let is_mark = name.starts_with('.') || name.contains("seed");
                let is_state =
                    is_mark && text.contains("seed") || Location::recognise(name).is_some();
                if self.is_volume(dir) && is_state {
                    return Err(refusal(word, &format!("{MOUNT}/{}", names.join(" or "))));
                }
            } else if word.path.contains('/')
                && (self.is_volume(dir) || self.former.contains(&path))
                && (word.path.starts_with(['/', '$']) || dir != whole(self.inputs, ""))
            {
                edits.push((word.range.clone(), new));
            } else if dir == whole(self.inputs, "") && !word.line.contains("cp ") {
                // A link would replace a template that the script copies.
                links.insert((new, name.to_owned()));
            } else {
                return Err(refusal(word, &new));
            }
        }
        let is_edited = |word: &Word<'_>| edits.iter().any(|it| it.0 == word.range);
        let destroys = |word: &&Word<'_>| {
            let mut line = all.iter().filter(|other| other.line_no == word.line_no);
            is_edited(word)
                && line.any(|it| {
                    DESTROYERS
                        .split(' ')
                        .any(|name| name == it.path.rsplit(['.', '/']).next().unwrap_or_default())
                })
        };
        if let Some(word) = all.iter().find(destroys) {
            return Err(format!(
                "{} removes or replaces {}. In the mount that would hit all nodes at each start: \
                 take the line out",
                word.line_no, word.path
            ));
        }
        let new = script::replace(text, &edits);
        // After `cd /data`, a bare name is on the volume.
        let has_volume = all.iter().any(|it| self.is_volume(Path::new(it.path)));
        if let Some(word) = bare.filter(|_| has_volume && !new.contains(MOUNT)) {
            return Err(refusal(word, &format!("{MOUNT}/{}", word.path)));
        }
        links.retain(|link| !databases.links.contains(link));
        databases.links.extend(links);
        Ok(new)
    }
}

fn refusal(word: &Word<'_>, database: &str) -> String {
    format!(
        "{} names {}, which is outside the mount, so each node would have its own. If that stands \
         for the database, write {database} there. Otherwise give it another name or directory",
        word.line_no, word.path
    )
}

/// Litestream looks for the WAL beside the path that it is given (`WALPath` in its db.go). So it
/// needs the path in the mount, and no link.
fn mend_litestream(
    inputs: &Inputs<'_>,
    path: &str,
    databases: &Databases,
    reasons: &mut Reasons,
) -> Option<File> {
    let old = inputs.project.text(path)?;
    let paths_in = |text: &str| {
        let keys = (inputs.project.check_yaml_size(path, text).ok())
            .and_then(|()| crate::read::config::OwnConfig::parse(path, text).ok());
        let all = keys.as_ref().and_then(|it| it.keys["dbs"].as_sequence());
        let named = all
            .into_iter()
            .flatten()
            .map(|db| compose::scalar(&db["path"]));
        Vec::from_iter(named.map(|it| crate::quote::unmask_braces(&it.unwrap_or_default())))
    };
    let is_in_mount =
        |given: &String| words::expand(given, &databases.env).starts_with(&format!("{MOUNT}/"));
    let mut text = old.clone();
    for given in paths_in(&old).iter().filter(|it| !is_in_mount(it)) {
        let file = words::expand(given, &databases.env);
        let name = (databases.names.iter()).find(|it| name_of(it) == name_of(&file));
        // A replica may have the same `path`.
        let places = script::words(&text)
            .into_iter()
            .filter(|word| word.path == given);
        let mut edited = places.filter_map(|word| {
            Some(script::replace(
                &text,
                &[(word.range, format!("{MOUNT}/{}", name?))],
            ))
        });
        if let Some(new) = edited.find(|new| paths_in(new) != paths_in(&text)) {
            drop(edited);
            text = new;
        }
    }
    let named = paths_in(&text);
    if named.is_empty() || !named.iter().all(is_in_mount) {
        let problem = format!("each of `dbs` in {path} needs a `path` in {MOUNT}");
        let remedy = "correct it, or take Litestream out and give --backup URL";
        reasons.lack("litestream", format!("{problem}: {remedy}"));
    }
    (text != old).then(|| (path.to_owned(), text))
}
