//! Gives a name in the mount to each directory and file that a flag or `litefs dev` names.
//!
//! In an image, a directory is a place. `litefs link` leads the other paths into the mount. All are
//! remembered, so no later run drops one in silence.

use std::path::{Component, Path};

use super::{DATA_DIR, Databases, MOUNT, Places, data_dir};
use crate::plan::{Fact, Reasons};
use crate::read::Inputs;
use crate::{left_outside, quote};

/// Where the memory has the directories of earlier runs.
const REMEMBERED: &str = "files-in-the-mount";
const SINGLE: &str = "single-files-in-the-mount";
const LOCAL: &str = "files-of-each-node";
/// These belong to the machine.
pub(super) const SYSTEM_DIRS: &str = "/bin /boot /dev /etc /home /lib /opt /proc /root /run /sbin /sys /tmp \
    /usr /usr/bin /usr/lib /usr/local /var/cache /var/log /var/run /var/tmp ~";

/// A path of the program, and its path below the mount.
#[derive(Debug)]
pub(crate) struct Dir {
    pub(crate) path: String,
    pub(crate) name: String,
    pub(crate) is_file: bool,
    /// Its entry in `places`. Without one it needs `litefs link`.
    pub(crate) place: Option<String>,
}

/// Returns the path below the mount for one of the program.
#[must_use]
pub fn mount_name(path: &str) -> String {
    (path.strip_prefix("~/")).map_or(path.trim_start_matches('/').into(), |it| {
        format!("home/{it}")
    })
}

/// Returns whether `--files` means a single file by a path that may not exist yet.
#[must_use]
pub fn is_single_file(path: &Path) -> bool {
    let mut endings =
        "sesskey _key .key secret .pem .json .txt .toml .yml .env .migrate".split(' ');
    path.is_file() || !path.is_dir() && endings.any(|it| path.to_string_lossy().ends_with(it))
}

/// Returns the pattern of the place that a project's path has in a release of Elixir.
#[must_use]
pub fn in_release(mix_exs: &str, path: &str) -> Option<String> {
    let app = mix_exs
        .split_once("app: :")?
        .1
        .split([',', ' ', '\n', ']'])
        .next()?;
    path.starts_with("priv/")
        .then(|| format!("lib/{app}-*/{path}"))
}

pub(super) fn find(inputs: &Inputs<'_>, places: &Places, reasons: &mut Reasons) -> Vec<Dir> {
    let mut found = [inputs.list("file"), inputs.list("files")].concat();
    if inputs.config.is_some() {
        if !found.is_empty() {
            reasons.warn("--files has no effect on your own litefs.yml: add `files` to it.");
        }
        return Vec::new();
    }
    let is_chosen = found.iter().any(|it| it.value == "none");
    found.retain(|it| it.value != "none");
    let mut single = [inputs.list("file"), inputs.list(SINGLE)].concat();
    let is_single = |it: &&Fact| is_single_file(&inputs.project.dir.join(&it.value));
    single.extend(found.iter().filter(is_single).cloned());
    let seen = |paths: &[String]| {
        Vec::from_iter(paths.iter().map(|it| Fact::new(it.clone(), crate::SEEN)))
    };
    single.extend(seen(&inputs.memory.seen.files));
    if !is_chosen {
        found.extend(seen(&inputs.memory.seen.directories));
        found.extend(single.clone());
        found.extend(inputs.list(REMEMBERED));
    }
    found.retain(|it| !places.has(&whole(inputs, &it.value)));
    found.sort_by_key(|it| whole(inputs, &it.value));
    let mut dirs = Vec::<Dir>::new();
    for Fact { value, reason, .. } in found {
        let has_it = |dir: &Dir| whole(inputs, &value).starts_with(whole(inputs, &dir.path));
        match place(inputs, places, &value) {
            Ok(_) if dirs.iter().any(has_it) => {}
            Ok((path, name)) => {
                let is_file = single.iter().any(|it| it.value == value);
                let how = format!("{reason}; {path} leads there, and is replicated whole");
                reasons.say("files", format!("{MOUNT}/{name}"), &how);
                let place = entry(inputs, &path, &name).filter(|_| !is_file);
                dirs.push(Dir {
                    path,
                    name,
                    is_file,
                    place,
                });
            }
            Err(why) => reasons.lack("files", format!("{value} ({reason}) is not fit: {why}")),
        }
    }
    for (key, is_file) in [(REMEMBERED, false), (SINGLE, true)] {
        let paths = dirs.iter().filter(|it| it.is_file == is_file);
        let paths = Vec::from_iter(paths.map(|it| it.path.as_str())).join("\n");
        if !paths.is_empty() || inputs.flag(key).is_some() {
            (reasons.kept).push((key, Fact::new(paths, "an earlier run")));
        }
    }
    dirs
}

/// Returns a directory's entry in `places`. A link of an earlier run stays a link.
fn entry(inputs: &Inputs<'_>, path: &str, name: &str) -> Option<String> {
    let (earlier, target) = (inputs.earlier(), format!("{MOUNT}/{name}"));
    let commands = earlier["exec"].as_sequence().into_iter().flatten();
    let mut commands = commands.filter_map(|it| shlex::split(it["cmd"].as_str()?));
    let is_link = commands
        .any(|it| it.starts_with(&["litefs".into(), "link".into()]) && it.last() == Some(&target))
        || path.starts_with(['~'])
        || path == target
        || in_release(&inputs.project.text("mix.exs").unwrap_or_default(), path).is_some();
    let from_root = format!("/{name}");
    let is_absolute = whole(inputs, path) == Path::new(&from_root);
    (inputs.target.has_image() && !is_link).then(|| {
        if is_absolute {
            from_root
        } else {
            name.to_owned()
        }
    })
}

/// Returns the patterns of `files.except`: the paths of `--local`, and those that 0.6.0 has written.
pub(super) fn local(
    inputs: &Inputs<'_>,
    places: &Places,
    dirs: &[Dir],
    reasons: &mut Reasons,
) -> Vec<String> {
    let earlier = &inputs.earlier()["files"];
    let mut all = Vec::from_iter(inputs.list(LOCAL).into_iter().map(|it| it.value));
    if !earlier["paths"].is_null() && inputs.flag(LOCAL).is_none() {
        all = yaml_serde::from_value(earlier["except"].clone()).unwrap_or_default();
    }
    (reasons.kept).push((LOCAL, Fact::new(all.join("\n"), "an earlier run")));
    let tops = places.paths.iter().map(|it| (it, mount_name(it)));
    for (top, name) in tops.chain(dirs.iter().map(|it| (&it.path, it.name.clone()))) {
        let below = |path: &String| {
            let rest = whole(inputs, path)
                .strip_prefix(whole(inputs, top))
                .ok()?
                .to_owned();
            (rest != Path::new("")).then(|| format!("{name}/{}", rest.display()))
        };
        all.extend(inputs.memory.seen.local.iter().filter_map(below));
    }
    all
}

/// Names the state that `litefs dev` has found, and that the user has not moved.
pub(super) fn warn_of_the_rest(
    inputs: &Inputs<'_>,
    dirs: &[Dir],
    databases: &Databases,
    places: &Places,
    reasons: &mut Reasons,
) {
    let seen = &inputs.memory.seen;
    let links = databases.links.iter().map(|link| &link.1);
    let settled = dirs
        .iter()
        .map(|dir| &dir.path)
        .chain(links)
        .chain(&places.paths);
    let settled = Vec::from_iter(settled.chain(&seen.local).map(|path| whole(inputs, path)));
    for path in &seen.outside {
        if !(settled.iter()).any(|top| whole(inputs, path).starts_with(top)) {
            reasons.warn(left_outside(path));
        }
    }
}

pub(crate) fn whole(inputs: &Inputs<'_>, path: &str) -> std::path::PathBuf {
    let workdir = inputs.dockerfile.as_ref().map(|it| &*it.stage.workdir);
    Path::new(workdir.unwrap_or_default()).join(path.trim_start_matches("./"))
}

/// Returns a directory with its place in the mount, or why it can have none.
fn place(inputs: &Inputs<'_>, places: &Places, path: &str) -> Result<(String, String), String> {
    let parts = Path::new(path).components();
    let path: std::path::PathBuf = parts.filter(|it| *it != Component::CurDir).collect();
    let (text, top) = (path.display().to_string(), whole(inputs, ""));
    let all = whole(inputs, &text);
    // The name of a place is its whole path, and /app/data must not meet that of /data.
    let short = if places.is_empty() || text.starts_with('~') {
        &top
    } else {
        Path::new("/")
    };
    let name = [Path::new(MOUNT), short, Path::new("/")].into_iter();
    let name = (name.filter_map(|it| all.strip_prefix(it).ok())).find(|it| it.is_relative());
    let name = mount_name(&name.unwrap_or(&all).to_string_lossy());
    let own = [data_dir(inputs, places), DATA_DIR.into(), MOUNT.into()];
    if (own.iter().chain(&places.paths)).any(|it| Path::new(it).starts_with(&all))
        || SYSTEM_DIRS.split(' ').any(|it| it == text)
        || top.starts_with(&all)
    {
        let example = quote::shell(&path.join("uploads").to_string_lossy());
        return Err(format!(
            "it also has the program, or the machine's or litefs's own data. Name the \
             directories in it, as in `--files {example}`"
        ));
    }
    match name.split('/').any(|it| it == "..") || name.contains(['*', '?', '$', '~']) {
        true => Err("name it with --files, without `..`, `*`, `?`, `$` and `~`".to_owned()),
        false => Ok((text, name)),
    }
}
