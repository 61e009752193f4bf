//! Notes what the program itself has done, and turns that into the state for `litefs init`.
//!
//! Imports, `--setup`, migrations and the drills commit too. So a commit is the program's only if
//! it comes after those, and in a database that a program has opened.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use litefs_init::State;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

use super::cluster::{Cluster, Node};
use super::found::last_name;
use super::learned::add;
use super::plan::quote;
use super::program::moved;
use super::project::Project;
use super::{probes, say};
use litefs_api::status::{Detail, NodeRow, Status};

/// Where production has its mount.
const MOUNT: &str = "/litefs";
/// The rest of systemd's `PATH` (systemd.exec(5), "Environment Variables Set or Propagated").
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

#[derive(Default)]
pub(super) struct Evidence {
    /// The position of each database before the program's turn. Without a response then, the next
    /// status counts.
    before: Option<BTreeMap<String, String>>,
    /// The databases of the mount that a program has opened for writing.
    opened: BTreeSet<String>,
    /// The project's keys that no program has opened yet, each with an inotify(7) for its copies.
    keys: Vec<(String, OwnedFd)>,
    has_page: bool,
    has_commit: bool,
    lacks_library: bool,
}

/// Returns the newest position of each of the program's databases. Positions sort as text.
fn positions(status: &Status) -> BTreeMap<String, String> {
    let own = status.databases.iter().filter(|db| {
        db.name != probes::DB
            && !(db.name.parse()).is_ok_and(|it: litefs_base::DbName| it.is_files())
    });
    let newest = own.map(|db| {
        let pos = db.copies.iter().filter_map(|it| it.pos.clone()).max();
        (db.name.clone(), pos.unwrap_or_default())
    });
    newest.collect()
}

fn ask(nodes: &[Node], detail: Detail) -> Option<Status> {
    let of = |node: &Node| crate::block_on(crate::status::ask_for(&node.client(), detail)).ok();
    nodes.iter().find_map(of)
}

impl Evidence {
    /// Lets only later commits count.
    pub(super) fn begin(&mut self, nodes: &[Node]) {
        self.before = ask(nodes, Detail::Databases).as_ref().map(positions);
    }

    pub(super) fn watch_keys(&mut self, keys: &[String], copies: &[PathBuf]) {
        let watch = |key: &String| {
            let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).ok()?;
            for copy in copies {
                let path = copy.join(key);
                // A link leads into the mount already, or to a file that the user reads too.
                (path.canonicalize().ok()? == path).then_some(())?;
                inotify::add_watch(&events, path, WatchFlags::ACCESS).ok()?;
            }
            Some((key.clone(), events))
        };
        self.keys = keys.iter().filter_map(watch).collect();
    }

    fn update(&mut self, status: &Status, nodes: &[Node]) {
        let (now, written) = (positions(status), nodes.iter().flat_map(Node::written));
        (self.opened).extend(written.filter(|name| now.contains_key(name)));
        let before = self.before.get_or_insert_with(|| now.clone());
        let is_new = |name: &String| {
            let is_empty = |pos: &&String| pos.starts_with("0000000000000000");
            now.get(name).filter(|it| !is_empty(it)) > before.get(name)
        };
        self.has_commit |= self.opened.iter().any(is_new);
        self.has_page = self.has_page
            || ask(nodes, Detail::Summary).is_some_and(|status| {
                let mut counters = status.nodes.iter().filter_map(|it| it.counters.as_ref());
                counters.any(|it| it.success_count > 0)
            });
    }

    /// Returns false for a database that is only a copy of the project's.
    pub(super) fn is_used(&self, name: &str) -> bool {
        self.opened.contains(name) || self.before.iter().any(|it| !it.contains_key(name))
    }

    /// Says what is missing before the program counts as ready.
    pub(super) fn lack(&self, has_proxy: bool) -> Option<&'static str> {
        match (self.has_page || !has_proxy, self.has_commit) {
            (true, true) => None,
            (true, false) => Some("it has committed nothing to a database in the mount"),
            (false, _) => Some("it has served no page"),
        }
    }
}

/// Adds what the program has done by now to its state.
pub(super) fn note(cluster: &mut Cluster, status: &Status, project: &Project) {
    cluster.evidence.update(status, &cluster.nodes);
    // What litefs.yml has is decided, and a shared directory is no project.
    if project.file.is_some() || !cluster.has_copies() {
        return;
    }
    let mut state = cluster.plan.program.state.clone();
    let is_read = |(_, events): &mut (_, OwnedFd)| rustix::io::read(events, &mut [0; 64]).is_ok();
    for (key, _) in cluster.evidence.keys.extract_if(.., is_read) {
        let (word, flag) = (quote(&key), litefs_base::shell::flag("local", &key));
        say(format_args!(
            "The program reads {word}, which looks like its own key or record. `litefs init` will give all nodes \
             the same one, through the mount. If it need not, give `{flag}`."
        ));
        add(&mut state.files, &key);
    }
    note_databases(&mut state, cluster, project);
    let has_library = |row: &NodeRow| row.write_forwarding.as_deref() == Some("sqlite-preload");
    if status.nodes.iter().any(has_library) && cluster.evidence.has_commit {
        let mut findings = status.findings.iter().flatten();
        cluster.evidence.lacks_library |= findings.any(|it| it.id == "program-without-library");
        state.takes_library = Some(!cluster.evidence.lacks_library);
    }
    if cluster.evidence.has_page {
        note_commands(&mut state, cluster, project);
    }
    cluster.plan.program.state = state;
}

fn note_databases(state: &mut State, cluster: &Cluster, project: &Project) {
    let (program, opened) = (&cluster.plan.program, &cluster.evidence.opened);
    let is_in_place = |name: &&String| {
        let mut places = program.places.iter();
        places.any(|it| Path::new(name).starts_with(litefs_init::mount_name(it)))
    };
    for name in opened.iter().filter(|it| !is_in_place(it)) {
        let link = program.links.iter().find(|it| it.1 == *name);
        let dir = (program.dirs.iter()).find(|it| Path::new(name).starts_with(&it.1));
        let Some((path, top)) = link.or(dir) else {
            state
                .variables
                .extend([match name == cluster.plan.db.as_str() {
                    true => ("DATABASE_PATH".into(), format!("{MOUNT}/{name}")),
                    false => ("LITEFS_DIR".into(), MOUNT.into()),
                }]);
            continue;
        };
        let list = match link {
            Some(_) => &mut state.databases,
            None if program.files.contains(path) => &mut state.files,
            None => &mut state.directories,
        };
        add(list, &path.to_string_lossy());
        if link.is_none() {
            add(
                &mut state.databases_in_paths,
                &(top.clone() + if top == name { "" } else { "/**" }),
            );
        }
        state.variables.extend(own_variables(name, project));
    }
}

/// Returns the user's variables that name a linked database, with values that hold in production.
fn own_variables(name: &str, project: &Project) -> Vec<(String, String)> {
    let here = std::env::current_dir().unwrap_or_default();
    let here = here.to_string_lossy();
    let naming = project.found.variables.iter().filter(|(variable, value)| {
        let is_remote =
            value.contains("://") && !value.starts_with("file") && !value.starts_with("sqlite");
        // A shell sets these by itself.
        !["_", "OLDPWD", "PWD"].contains(&variable.as_str())
            && last_name(value) == last_name(name)
            && value.contains(['.', '/', ':'])
            && !is_remote
            && !may_have_secret(value)
    });
    let portable = |value: &str| match value.split_once(&*here) {
        Some((scheme, rest)) if rest.starts_with('/') => {
            let query = rest.find('?').map_or("", |at| &rest[at..]);
            format!("{scheme}{MOUNT}/{name}{query}")
        }
        _ => value.to_owned(),
    };
    Vec::from_iter(naming.map(|(variable, value)| (variable.clone(), portable(value))))
}

/// The user commits the state, and the files of `litefs init`.
pub(super) fn may_have_secret(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    let is_setting = |word: &str| {
        let (name, _) = word.split_once('=').unwrap_or((word, ""));
        let is_named = ["key", "pass", "secret", "token"]
            .iter()
            .any(|it| name.contains(it));
        is_named && (word.contains('=') || word.starts_with('-'))
    };
    let has_login = |word: &str| word.split_once("://").is_some_and(|it| it.1.contains('@'));
    (text.split([' ', '?', '&', ';', '\'', '"'])).any(|word| is_setting(word) || has_login(word))
}

fn note_commands(state: &mut State, cluster: &Cluster, project: &Project) {
    let (plan, here) = (&cluster.plan, std::env::current_dir().unwrap_or_default());
    let portable = |text: &str| {
        let text = moved(text, &[(&here.to_string_lossy(), Path::new("."))]);
        let text = text.replace("{db}", &format!("{MOUNT}/{}", plan.db));
        let url = format!("http://localhost:{}", crate::DEFAULT_PORT);
        text.replace("{dir}", MOUNT).replace("{url}", &url)
    };
    let word = |word: &String| {
        let word = portable(word);
        let parts = word.split("{port}").map(|it| match it {
            "" if !word.is_empty() => String::new(),
            _ => litefs_base::shell::word(it).to_string(),
        });
        Vec::from_iter(parts).join("${PORT}")
    };
    let line = Vec::from_iter(plan.program.command().iter().map(word)).join(" ");
    // Production has no name for its region.
    let is_portable =
        |it: &String| !it.is_empty() && !it.contains("{region}") && !may_have_secret(it);
    state.command = Some(line).filter(is_portable);
    if let Some(setup) = plan.setup.as_ref().filter(|it| is_portable(it)) {
        state.setup = Some(portable(setup).replace("{port}", "${PORT}"));
    }
    let is_asked = |node: &Node, port| node.asked_ports().iter().any(|it| it.port == port);
    // A program that asks for its region's port too reads `PORT`.
    let is_fixed = |port: &u16| {
        let mut nodes = cluster.nodes.iter();
        nodes.any(|it| is_asked(it, *port) && !is_asked(it, it.ports.program))
    };
    state.port = plan.program.fixed_port().filter(is_fixed).or(state.port);
    // A virtual environment, or the tools of npm.
    let path = project
        .found
        .variables
        .get("PATH")
        .map_or("", String::as_str);
    let own = std::env::split_paths(path)
        .filter_map(|it| Some(it.strip_prefix(&here).ok()?.display().to_string()));
    let own = Vec::from_iter(own.filter(|it| !it.is_empty())).join(":");
    if !own.is_empty() {
        (state.variables).insert("PATH".to_owned(), format!("{own}:{SYSTEM_PATH}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_or_a_url_that_may_hold_a_secret_is_known() {
        for (text, is_so) in [
            ("file:app.db?_pragma_key=x", true),
            ("s3://id:x@bucket/app.db", true),
            ("app --token x", true),
            ("env 'API_KEY=x y' app", true),
            ("file:keys.db?mode=rwc", false),
            ("npx @scope/keystone dev --port=3000", false),
        ] {
            assert_eq!(may_have_secret(text), is_so, "{text}");
        }
    }
}
