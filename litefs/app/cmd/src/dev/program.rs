//! Adapts the project's programs to one region: their paths, their port and their variables.
//!
//! | in production | in a region |
//! |---|---|
//! | `fuse.dir` | its mount |
//! | the image's `WORKDIR` | its copy of the project |
//! | the port of `proxy.target` | its own, in the command or else by `calls` |
//! | an entry `litefs link`, or a place | a link in its copy |
//! | a place in a command or a variable | its directory in the mount |
//! | the script of `litefs init` | none: the user stays |

use std::path::{Component, Path, PathBuf};

use serde_json::Value;

use super::entries::{self, Entry};
use super::found::last_name;
use super::plan::{Site, is_true, line};
use super::project::Project;
use super::{Args, learned};
use crate::link::patterns;
use litefs_config::ConfigError;

/// In the nodes' directory: a link to this executable, and the signs that the first node has
/// migrated and has started its program.
pub(super) const LITEFS: &str = "litefs";
pub(super) const MIGRATED: &str = "migrated";
pub(super) const STARTED: &str = "started";
const MAX_RESTART_COUNT: usize = 3;

/// A link in each copy of the project, and the name of its target in the mount.
pub(super) type Link = (PathBuf, String);

#[derive(Debug, Default)]
pub(super) struct Program {
    entries: Vec<Entry>,
    /// The commands of the plan that do not run.
    left_out: Vec<String>,
    pub(super) is_from_file: bool,
    /// The port, the mount and the working directory of production.
    port: Option<u16>,
    mount: String,
    work_dir: String,
    pub(super) places: Vec<String>,
    variables: Vec<(String, String)>,
    /// The databases, and the other paths that lead into the mount.
    pub(super) links: Vec<Link>,
    pub(super) dirs: Vec<Link>,
    /// Those of `dirs` that are single files.
    pub(super) files: Vec<PathBuf>,
    /// Those of `dirs` that all regions share, and that `covered` replaces.
    pub(super) covered: Vec<Link>,
    /// What `litefs dev` has learned, with this run's flags.
    pub(super) state: litefs_init::State,
    why_once: Option<String>,
    /// The regions begin with the user's data, and not as empty as a new deployment.
    pub(super) has_own_data: bool,
    /// The project's own databases with which a new cluster begins, and their names in the mount.
    pub(super) imports: Vec<Link>,
    /// The links of databases that only exist in the project. The program may not use them.
    pub(super) unproven: Vec<PathBuf>,
    /// The files that look like keys, and that do not lead into the mount.
    pub(super) keys: Vec<String>,
    /// The cluster may start again for the ports that the program opens.
    pub(super) may_find_ports: bool,
    /// Paths that production links into the mount, and that lie outside the project.
    unlinked: Vec<String>,
}

impl Program {
    pub(super) fn new(args: &Args, project: &Project) -> Result<Program, ConfigError> {
        let (settings, draft) = (&project.settings, &project.draft);
        let mut of_file = entries::of_file(&settings["exec"])?;
        // Such an entry could move a directory of the user's own.
        let is_link = |(words, _): &mut (Vec<String>, _)| matches!(&words[..], [litefs, link, .., _, _] if litefs.ends_with("litefs") && link == "link");
        let link_entries = Vec::from_iter(of_file.extract_if(.., is_link));
        let state = learned::with_flags(project.state.clone(), args)?;
        let is_planned = (of_file.last()).map(|(_, keys)| is_true(&keys["if-primary"]));
        let further = project.own_ports.last().and_then(|it| it.further.first());
        // A page names scripts by their absolute paths, which another region's Vite refuses.
        let mut words = args.command.iter().flat_map(|it| it.split([' ', ':', '/']));
        let is_vite =
            project.found.has_vite && words.any(|it| ["dev", "develop", "vite"].contains(&it));
        let chosen = args.is_primary_only().or(is_planned);
        let of_vite = || "Vite gives each copy's scripts other URLs; see --runs-on".to_owned();
        let why_once = (draft.why_once.clone()).or(is_vite.then(of_vite));
        let of_port = further.map(|port| format!("two copies cannot listen on port {port} here"));
        let why_once = of_port.or(why_once.filter(|_| chosen.is_none()));
        let is_primary_only = why_once.is_some() || chosen == Some(true);
        let pages = project.own_ports.iter().rev().find_map(|it| it.pages);
        let is_from_file = args.command.is_empty() && !of_file.is_empty();
        let (mut entries, left_out) = entries::choose(args, project, of_file);
        let count = entries.len();
        for ((_, keys), no) in entries.iter_mut().zip(1..) {
            if no == count || is_true(&keys["migrate"]) {
                keys["if-primary"] = is_primary_only.into();
            }
        }
        let target = settings["proxy"]["target"].as_str().unwrap_or_default();
        let mount = settings["fuse"]["dir"].as_str().unwrap_or("/litefs");
        let port = target.rsplit(':').next().and_then(|port| port.parse().ok());
        let mut program = Program {
            entries,
            left_out,
            is_from_file,
            port: match is_from_file {
                true => args.program_port.or(port),
                false => pages.or(state.port).or(port).or(draft.port),
            },
            mount: mount.trim_end_matches('/').to_owned(),
            work_dir: draft.work_dir.clone(),
            places: serde_json::from_value(settings["places"].clone())
                .unwrap_or(draft.places.clone()),
            state,
            why_once,
            may_find_ports: !args.command.is_empty()
                && args.program_port.is_none()
                && project.own_ports.len() < MAX_RESTART_COUNT,
            ..Program::default()
        };
        let variables = draft.variables.clone().into_iter();
        program.variables =
            (variables.filter(|(name, value)| program.takes(name, value))).collect();
        for (target, path) in &draft.links {
            let name = Path::new(target).strip_prefix(&program.mount).ok();
            match inside(path, &program.work_dir).zip(name) {
                Some((path, name)) => program.links.push((path, name.display().to_string())),
                None => program.unlinked.push(path.clone()),
            }
        }
        for (words, _) in &link_entries {
            program.take_link(words);
        }
        for place in program.places.clone() {
            let name = litefs_init::mount_name(&place);
            match inside(&place, &program.work_dir) {
                Some(path) => program.add_dir(path, name.as_ref()),
                None => program
                    .unlinked
                    .extend(Some(place).filter(|it| Path::new(it).exists())),
            }
        }
        program.take_state(project, args.setup.as_deref().unwrap_or_default());
        program.has_own_data = args.setup().is_none() && !(is_from_file && program.migrates());
        if program.has_own_data {
            program.take_imports(project);
        }
        Ok(program)
    }

    /// Takes an entry `litefs link`.
    fn take_link(&mut self, words: &[String]) {
        let [.., text, target] = words else { return };
        let in_home = text.strip_prefix('~').and_then(|it| it.split_once('/'));
        let text = in_home.map_or(text.clone(), |(_, rest)| format!("~/{rest}"));
        let name = Path::new(target).strip_prefix(&self.mount).ok();
        match inside(&text, &self.work_dir).zip(name) {
            _ if text.contains('*') => {}
            Some((path, name)) => {
                self.files
                    .extend((words[2] == "--file").then(|| path.clone()));
                self.add_dir(path, name);
            }
            None => self.unlinked.push(text),
        }
    }

    /// Takes what `litefs dev` has learned, and the project's databases.
    fn take_state(&mut self, project: &Project, setup: &str) {
        let state = self.state.clone();
        let shared = |paths: &[String]| {
            Vec::from_iter(
                paths
                    .iter()
                    .filter(|it| inside(it, "").is_some() && !state.local.contains(it))
                    .cloned(),
            )
        };
        state.databases.iter().for_each(|it| _ = self.add_link(it));
        self.files.extend(state.files.iter().map(PathBuf::from));
        for path in state.directories.iter().chain(&state.files) {
            self.unlinked.retain(|it| it != path);
            self.add_dir(path.into(), litefs_init::mount_name(path).as_ref());
        }
        // With a litefs.yml, a node must report a database that production would not replicate.
        let found = shared(&project.found.databases);
        // A link would hide the databases that a setup copies into the mount.
        let is_copied = ["{dir}", "{db}", "litefs import"].map(|it| setup.contains(it));
        let takes_found = project.file.is_none() && !is_copied.contains(&true);
        for path in found.iter().filter(|_| takes_found) {
            let own = PathBuf::from(path);
            if self.links.iter().all(|it| it.0 != own) && self.in_mount(&own).is_none() {
                let dir =
                    (project.found.directories.iter()).find(|it| own.parent() == Some(it.as_ref()));
                if let Some(dir) = dir.filter(|it| !state.local.contains(it)) {
                    self.add_dir(dir.into(), dir.as_ref());
                    self.unproven.push(dir.into());
                    continue;
                }
                if !self.add_link(path) {
                    self.files.push(own.clone());
                    self.add_dir(own.clone(), path.as_ref());
                }
                self.unproven.push(own);
            }
        }
        self.keys = shared(&project.found.keys);
        if let Some(mix) = &project.mix {
            // The releases of all regions would take one name on this machine.
            (self.variables).push(("RELEASE_DISTRIBUTION".to_owned(), "none".to_owned()));
            for (path, name) in self.dirs.clone() {
                let below = litefs_init::in_release(mix, &path.to_string_lossy());
                let built =
                    below.map(|it| patterns::matches(&Path::new("_build/*/rel/*").join(it)));
                (self.dirs).extend(built.into_iter().flatten().map(|it| (it, name.clone())));
            }
        }
    }

    /// Returns false if another link has the database's name.
    fn add_link(&mut self, path: &str) -> bool {
        let name = path.rsplit('/').next().unwrap_or_default();
        let is_free = self.links.iter().all(|it| it.1 != name);
        (self.links).extend(is_free.then(|| (path.into(), name.to_owned())));
        is_free
    }

    /// Finds the project's databases that the mount would replace with empty ones.
    fn take_imports(&mut self, project: &Project) {
        let named = |variable: &str| {
            project
                .found
                .variables
                .get(variable)
                .map(|it| last_name(it))
        };
        for path in project.found.databases.iter().map(PathBuf::from) {
            let of_variable = || {
                self.variables.iter().find_map(|(variable, value)| {
                    let (_, name) = value
                        .split('?')
                        .next()?
                        .split_once(&format!("{}/", self.mount))?;
                    let is_it = path.ends_with(named(variable).unwrap_or(last_name(name)));
                    is_it.then(|| name.into())
                })
            };
            if let Some(name) = self.name_of(&path).or_else(of_variable)
                && self.imports.iter().all(|it| it.1 != name)
            {
                self.imports.push((path, name));
            }
        }
    }

    /// Returns the name in the mount of a database of the project.
    pub(super) fn name_of(&self, path: &Path) -> Option<String> {
        let linked = self.links.iter().find(|it| it.0 == path);
        let in_dir = || {
            Some(
                self.in_mount(path)?
                    .components()
                    .as_path()
                    .display()
                    .to_string(),
            )
        };
        linked.map(|it| it.1.clone()).or_else(in_dir)
    }

    /// Gives up the link of a database that the program may not use.
    pub(super) fn unlink(&mut self, path: &Path) {
        for list in [&mut self.links, &mut self.dirs, &mut self.imports] {
            list.retain(|it| !it.0.starts_with(path));
        }
    }

    /// Returns the words of the server.
    pub(super) fn command(&self) -> &[String] {
        self.entries.last().map_or(&[], |it| &it.0)
    }

    /// Returns the port that the program may ask for in place of its region's.
    pub(super) fn fixed_port(&self) -> Option<u16> {
        let mut words = self.entries.last()?.0.clone();
        if self.is_from_file {
            put_port(&mut words, self.port?);
        }
        self.port
            .filter(|_| !words.iter().any(|it| it.contains("{port}")))
    }

    /// Returns the words that come before each command of a region.
    pub(super) fn prefix(&self, site: Site<'_>) -> Vec<String> {
        let pairs = (self.covered.iter())
            .flat_map(|(path, name)| [super::moves::original(path), site.mount.join(name)]);
        let words = [site.nodes.join(LITEFS), "covered".into()]
            .into_iter()
            .chain(pairs)
            .chain(["--".into()]);
        words
            .filter(|_| !self.covered.is_empty())
            .map(|it| it.display().to_string())
            .collect()
    }

    /// Of two directories of which one has the other, the outer one counts.
    fn add_dir(&mut self, path: PathBuf, name: &Path) {
        if path != Path::new("") && !self.dirs.iter().any(|it| path.starts_with(&it.0)) {
            self.dirs.retain(|it| !it.0.starts_with(&path));
            self.dirs.push((path, name.display().to_string()));
        }
    }

    /// Returns the place of a path in the mount, if one of the directories has it.
    fn in_mount(&self, path: &Path) -> Option<PathBuf> {
        let below = |(dir, name): &Link| Some(Path::new(name).join(path.strip_prefix(dir).ok()?));
        self.dirs.iter().find_map(below)
    }

    /// Returns whether the link of another database has the last name of `path`. One that only
    /// lies in the project gives way, unless the program uses it.
    pub(super) fn has_twin(&self, path: &Path, is_used: impl Fn(&str) -> bool) -> bool {
        self.links.iter().any(|(other, name)| {
            other != path
                && path.ends_with(name)
                && (!self.unproven.contains(other) || is_used(name))
        })
    }

    /// Returns the links that each copy of the project gets.
    pub(super) fn outer_links(&self) -> Vec<Link> {
        let links = self
            .links
            .iter()
            .filter(|it| self.in_mount(&it.0).is_none());
        links.chain(&self.dirs).cloned().collect()
    }

    /// Returns the links to databases that lie in the mount themselves, each with its target. That
    /// is relative, because each region has its mount elsewhere.
    pub(super) fn inner_links(&self) -> impl Iterator<Item = (PathBuf, String)> {
        self.links.iter().filter_map(|(path, name)| {
            let path = self.in_mount(path).filter(|it| it != Path::new(name))?;
            let up = "../".repeat(path.iter().count() - 1);
            Some((path, format!("{up}{name}")))
        })
    }

    /// A variable of the image counts if it leads into the mount. For the image's own command the
    /// others count too, unless the user has set them or they name the image's files.
    fn takes(&self, name: &str, value: &str) -> bool {
        let without = |dir: &str| moved(value, &[(dir, Path::new("x"))]);
        let is_path = |part: &str| part.starts_with('/') && !part.starts_with("//");
        (self.places.iter().chain([&self.mount])).any(|dir| without(dir) != value)
            || self.is_from_file
                && !["PORT", "PATH"].contains(&name)
                && std::env::var_os(name).is_none()
                && !without(&self.work_dir).split([':', '=', ' ']).any(is_path)
    }

    /// Returns a sentence for each command of the plan that does not run.
    pub(super) fn limits(&self) -> String {
        String::from_iter(
            self.left_out
                .iter()
                .map(|it| format!(" `{it}` has not run here.")),
        )
    }

    pub(super) fn exists(&self) -> bool {
        !self.entries.is_empty()
    }

    pub(super) fn is_primary_only(&self) -> bool {
        (self.entries.last()).is_some_and(|(_, keys)| is_true(&keys["if-primary"]))
    }

    /// Returns whether an entry has `migrate`.
    pub(super) fn migrates(&self) -> bool {
        self.entries
            .iter()
            .any(|(_, keys)| is_true(&keys["migrate"]))
    }

    pub(super) fn has_several_entries(&self) -> bool {
        self.entries.len() > 1
    }

    /// Returns a label and a text for each thing that was taken.
    pub(super) fn summary(&self) -> Vec<(&'static str, String)> {
        let entry = |(words, keys): &(Vec<String>, Value)| {
            let (label, words) = (
                if is_true(&keys["migrate"]) {
                    "migrates"
                } else {
                    "runs"
                },
                line(words),
            );
            let keys = keys.as_object().into_iter().flatten();
            let keys = keys.filter(|(key, value)| is_true(value) && *key != "migrate");
            (
                label,
                keys.fold(words, |text, (key, _)| format!("{text} ({key})")),
            )
        };
        let mut lines = Vec::from_iter(self.entries.iter().map(entry));
        for (path, name) in self.links.iter().chain(&self.dirs) {
            lines.push((
                "links",
                format!("{} to {name} in the mount", path.display()),
            ));
        }
        lines.extend(self.left_out.iter().map(|it| ("leaves out", it.clone())));
        lines.extend(self.why_once.iter().map(|it| ("one copy", it.clone())));
        let names = Vec::from_iter(self.variables.iter().map(|(name, _)| name.as_str()));
        lines.extend((!names.is_empty()).then(|| ("sets", names.join(", "))));
        for path in &self.unlinked {
            let text = format!(
                "{path} is outside the project, so all regions share it with you. Name its \
                 directory with --files, or let the program use a path in $LITEFS_DIR."
            );
            lines.push(("WARNING", text));
        }
        lines
    }

    /// Replaces the directories of production and of the project with those of a region.
    fn localise(&self, site: Site<'_>, text: &str) -> String {
        let (cluster, project) = (site.nodes.parent().unwrap_or(site.nodes), site.project);
        let work_dir = if self.is_from_file {
            &*self.work_dir
        } else {
            ""
        };
        let in_mount = |place: &String| site.mount.join(litefs_init::mount_name(place));
        let places = Vec::from_iter(self.places.iter().map(|it| (it, in_mount(it))));
        let places = places.iter().filter(|it| it.0.starts_with('/'));
        let dirs = [
            (&*cluster.to_string_lossy(), cluster),
            (&self.mount, site.mount),
            (&project.to_string_lossy(), site.work),
            (work_dir, site.work),
        ];
        let (own, others) = dirs.split_at(3);
        let places = Vec::from_iter(places.map(|it| (it.0.as_str(), it.1.as_path())));
        moved(text, &[own, &places, others].concat())
    }

    /// Returns those of the user's variables that name the project, as a region gets them.
    pub(super) fn inherited(&self, site: Site<'_>) -> Vec<(std::ffi::OsString, String)> {
        let project = site.project.to_string_lossy();
        let localised = std::env::vars_os().filter_map(|(name, value)| {
            let value = value.to_str().filter(|it| it.contains(&*project))?;
            Some((name, self.localise(site, value)))
        });
        localised.collect()
    }

    pub(super) fn variables(&self, site: Site<'_>) -> Vec<(String, String)> {
        let localise =
            |(name, value): &(String, String)| (name.clone(), self.localise(site, value));
        self.variables.iter().map(localise).collect()
    }

    /// Returns a region's entries of `exec`. `fill` replaces the placeholders in a word.
    pub(super) fn exec(&self, site: Site<'_>, fill: impl Fn(&str) -> String) -> Vec<Value> {
        let in_nodes = |name| site.nodes.join(name).display().to_string();
        let entry = |(index, (words, keys)): (usize, &(Vec<String>, Value))| {
            let mut words = Vec::from_iter(words.iter().map(|word| self.localise(site, word)));
            if matches!(&words[..], [litefs, run, ..] if litefs.ends_with("litefs") && run == "run")
                && !words.iter().any(|word| word.contains("-url"))
            {
                let own = [in_nodes(LITEFS), "run".into(), "--url={url}".into()];
                words.splice(..2, own);
            }
            let is_server = self.is_from_file && index + 1 == self.entries.len();
            if let Some(port) = self.port.filter(|_| is_server) {
                put_port(&mut words, port);
            }
            words.splice(..0, self.prefix(site));
            let mut keys = keys.clone();
            keys["cmd"] = line(words.iter().map(|word| fill(word))).into();
            keys
        };
        self.entries.iter().enumerate().map(entry).collect()
    }
}

/// Returns a path relative to the project, if it lies inside. `work_dir` stands for the project.
fn inside(path: &str, work_dir: &str) -> Option<PathBuf> {
    let path = Path::new(path);
    let parts = path.strip_prefix(work_dir).unwrap_or(path).components();
    let parts = parts.filter(|part| *part != Component::CurDir);
    let is_name = |part| matches!(part, Component::Normal(_));
    parts.clone().all(is_name).then(|| parts.collect())
}

/// Replaces directories at the beginning of the absolute paths in a text, also in URLs of files.
pub(super) fn moved(text: &str, dirs: &[(&str, &Path)]) -> String {
    let is_of_name = |c: char| c.is_alphanumeric() || "-_.}".contains(c);
    let (mut out, mut at) = (String::new(), 0);
    while let Some(next) = text[at..].chars().next() {
        let (before, rest) = text.split_at(at);
        let begins_path = match before.ends_with('/') {
            true => before.ends_with("://") || before.ends_with(":///"),
            false => !before.ends_with(is_of_name),
        };
        let is_here = |(from, _): &&(&str, &Path)| {
            let after = rest.strip_prefix(from).filter(|_| from.len() > 1);
            begins_path && after.is_some_and(|after| !after.starts_with(is_of_name))
        };
        match dirs.iter().find(is_here) {
            Some((from, to)) => {
                out += &to.to_string_lossy();
                at += from.len();
            }
            None => {
                out.push(next);
                at += next.len_utf8();
            }
        }
    }
    out
}

/// Writes `{port}` for the number in `HOST:8000`, `--port 8000`, `PORT=8000` and `-p 8000`.
fn put_port(words: &mut [String], port: u16) {
    let (port, mut before) = (port.to_string(), String::new());
    for word in words {
        let (mut new, mut done) = (String::new(), 0);
        for (at, _) in word.match_indices(&port) {
            let text = format!("{before} {}", &word[..at]).to_ascii_lowercase();
            let (flag, end) = (text.trim_end_matches([' ', '=']), at + port.len());
            if (text.ends_with(':') || flag.ends_with("port") || flag.ends_with(" -p"))
                && !word[end..].starts_with(|c: char| c.is_ascii_digit())
            {
                new.extend([&word[done..at], "{port}"]);
                done = end;
            }
        }
        new += &word[done..];
        before = format!(" {word}");
        *word = new;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_directory_at_the_beginning_of_a_path_is_moved() {
        for (text, expected) in [
            ("/litefs", "/m"),
            ("--db=/litefs/a.db /litefs/b", "--db=/m/a.db /m/b"),
            ("sqlite:////litefs/a.db", "sqlite:////m/a.db"),
            ("file:/litefs/a.db?x=1", "file:/m/a.db?x=1"),
            ("/litefs-old /var/lib/litefs ./litefs {dir}/litefs", ""),
            ("http://litefs/é", ""),
        ] {
            let expected = if expected.is_empty() { text } else { expected };
            assert_eq!(moved(text, &[("/litefs", Path::new("/m"))]), expected);
        }
    }

    #[test]
    fn only_a_number_that_is_the_port_is_replaced() {
        for (before, after) in [
            (
                "a -b 0.0.0.0:80 --port 80 -p 80",
                "a -b 0.0.0.0:{port} --port {port} -p {port}",
            ),
            ("env PORT=80 a --port=80", "env PORT={port} a --port={port}"),
            ("a --timeout 80 :8080 :180", "a --timeout 80 :8080 :180"),
        ] {
            let mut words = shlex::split(before).unwrap();
            put_port(&mut words, 80);
            assert_eq!(words.join(" "), after);
        }
    }
}
