//! Finds the directories in which the program keeps files, and gives each a place in the mount.
//!
//! The program's settings stay as they are: `litefs link` makes each directory lead into the mount.
//! A directory is remembered, because a later run may lack its sign, as in a clone without uploads.

use std::path::{Component, Path};

use super::{DATA_DIR, Databases, MOUNT, Places, data_dir};
use crate::plan::{Fact, Reasons};
use crate::read::{Inputs, mounts};
use crate::{left_outside, quote};

/// Where the memory has the directories of earlier runs.
const REMEMBERED: &str = "files-in-the-mount";
const SINGLE: &str = "single-files-in-the-mount";
/// Names at the top of a directory that each node keeps for itself: they stay open, or are
/// temporary. Deeper ones may be those of a user's upload.
const LOCAL_DIRS: [&str; 6] = ["cache", "indexers", "log", "logs", "queues", "tmp"];
const LOCAL_ENDINGS: [&str; 4] = ["lock", "log", "pid", "sock"];
/// A directory whose name has one of these holds only uploads, which users may give any name.
const UPLOAD_WORDS: &str = "upload media files attach images storage/app";
/// These belong to the machine.
pub(super) const SYSTEM_DIRS: &str = "/bin /boot /dev /etc /home /lib /opt /proc /root /run /sbin /sys /tmp \
    /usr /usr/bin /usr/lib /usr/local /var/cache /var/log /var/run /var/tmp ~";
/// A path in the project or a dependency, and the directory that it stands for.
const USUAL: [(&str, &str); 8] = [
    ("uploads", "uploads"),
    ("public/uploads", "public/uploads"),
    ("priv/static/uploads", "priv/static/uploads"),
    ("static/uploads", "static/uploads"),
    ("github.com/pocketbase/pocketbase", "pb_data"),
    ("laravel/framework", "storage/app"),
    ("config/storage.yml", "storage"),
    ("django", "media"),
];
/// A base image, a part of its tag, and its directories. The first row that fits counts.
const IMAGES: [(&str, &str, &[&str]); 8] = [
    ("ghost", "", &["/var/lib/ghost/content"]),
    ("gitea", "rootless", &["/var/lib/gitea"]),
    ("gitea", "", &["/data/git", "/data/gitea"]),
    ("forgejo", "rootless", &["/var/lib/gitea"]),
    ("forgejo", "", &["/data/git", "/data/gitea"]),
    ("kanboard", "", &["/var/www/app/data"]),
    ("linkding", "", &["/etc/linkding/data"]),
    ("synapse", "", &["/data/media_store"]),
];

/// A path of the program, and its path below the mount.
#[derive(Debug)]
pub(crate) struct Dir {
    pub(crate) path: String,
    pub(crate) name: String,
    pub(crate) is_file: bool,
    /// Its patterns for `files.except`.
    pub(crate) except: Vec<String>,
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

/// Returns the patterns of `files.except` for a directory of the mount, or for `""`: the mount.
#[must_use]
pub fn local_files(name: &str) -> Vec<String> {
    if UPLOAD_WORDS.split(' ').any(|word| name.contains(word)) {
        return Vec::new();
    }
    let dirs = LOCAL_DIRS.iter().map(|dir| format!("{dir}/**"));
    let all = dirs.chain(LOCAL_ENDINGS.iter().map(|ending| format!("*.{ending}")));
    let below = |pattern| Path::new(name).join(pattern).display().to_string();
    all.map(below).collect()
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
        found.extend(signs(inputs).into_iter().filter(|_| places.is_empty()));
        found.extend(inputs.list(REMEMBERED));
    }
    found.retain(|it| !places.has(&whole(inputs, &it.value)));
    found.sort_by_key(|it| whole(inputs, &it.value));
    let (mut dirs, mut refused) = (Vec::<Dir>::new(), Vec::new());
    for Fact { value, reason, .. } in found {
        let has_it = |dir: &Dir| whole(inputs, &value).starts_with(whole(inputs, &dir.path));
        match place(inputs, places, &value) {
            Ok(_) if dirs.iter().any(has_it) => {}
            Ok((path, name)) => {
                let is_file = single.iter().any(|it| it.value == value);
                let what = match is_file {
                    true => "it is",
                    false if reason.starts_with("a guess") => "any uploads there are",
                    false => "uploads are",
                };
                let mut how = format!("{reason}; {path} leads there, so {what} replicated");
                let (mut except, used) = (local_files(&name), &inputs.memory.seen.left_out);
                // A name that the program does not use by itself can only be a visitor's.
                let is_used = |it: &str| used.contains(&it.replacen(&name, &value, 1));
                except.retain(|it| {
                    !is_file && places.is_empty() && (reason != crate::SEEN || is_used(it))
                });
                if !except.is_empty() {
                    how += ". By a guess, `files.except` leaves out logs, locks and caches there";
                }
                reasons.say("files", format!("{MOUNT}/{name}"), &how);
                dirs.push(Dir {
                    path,
                    name,
                    is_file,
                    except,
                });
            }
            Err(why) => refused.push((value, reason, why)),
        }
    }
    for (value, reason, why) in refused {
        let is_in_it = |dir: &Dir| whole(inputs, &dir.path).starts_with(&value);
        if reason == "--files" || !dirs.iter().any(is_in_it) {
            reasons.warn(format!(
                "Files in {value} ({reason}) are not replicated: {why}."
            ));
        }
    }
    if dirs.is_empty() && !is_chosen && places.is_empty() {
        let how = "no uploads are replicated. `litefs dev` finds those that the program stores";
        reasons.say("files", "none", how);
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

/// Names the state that `litefs dev` has found, and that neither the user nor a guess has moved.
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

/// Guesses directories from the project's volumes and its framework, but none with code.
fn signs(inputs: &Inputs<'_>) -> Vec<Fact> {
    let mut found = Vec::new();
    let mut add = |dir: &str, reason: &str| {
        let is_local = |it| LOCAL_DIRS.contains(&it) || ["node_modules", "run"].contains(&it);
        let mut code = inputs.sources.iter().filter(|it| !it.path.ends_with("ini"));
        let has_code = code.any(|it| whole(inputs, &it.path).starts_with(whole(inputs, dir)));
        if !has_code && !dir.split('/').any(is_local) && ![DATA_DIR, MOUNT].contains(&dir) {
            found.push(Fact::new(dir.to_owned(), format!("a guess from {reason}")));
        }
    };
    for (sign, dir) in USUAL {
        if inputs.project.has(sign) || sign != dir && inputs.framework.uses(sign) {
            add(dir, &format!("the project's {sign}"));
        }
    }
    if let Some(file) = &inputs.dockerfile {
        let fits =
            |it: &&(&str, &str, _)| file.image_name() == it.0 && file.stage.base.contains(it.1);
        for dir in IMAGES.iter().find(fits).map_or(&[][..], |it| it.2) {
            add(dir, &format!("the image {}", file.image_name()));
        }
        for dir in &file.stage.volumes {
            add(dir, &format!("VOLUME in {}", file.path));
        }
    }
    if let Some(service) = &inputs.service {
        let all = mounts::of(&service.keys).into_iter();
        for mount in all.filter(|it| !mounts::is_of_host(&it.source)) {
            add(&mount.target, &format!("a volume in {}", service.path));
        }
    }
    if let Some(dir) = inputs.fly.as_ref().and_then(|fly| fly.volume()) {
        add(&dir, "the volume in fly.toml");
    }
    found.retain(|it| !inputs.memory.seen.local.contains(&it.value));
    found
}
