//! Finds the directories in which the program keeps files, and gives each a place in the mount.
//!
//! The program's settings stay as they are: `litefs link` makes each directory lead into the mount.
//! A directory is remembered, because a later run may lack its sign, as in a clone without uploads.

use std::path::{Component, Path};

use super::framework::Framework;
use super::{DATA_DIR, MOUNT, data_dir};
use crate::plan::{Fact, Reasons};
use crate::quote;
use crate::read::Inputs;
use crate::read::source::{self, Location};

/// Where the memory has the directories of earlier runs.
const REMEMBERED: &str = "files-in-the-mount";
/// Names at the top of a directory that each node keeps for itself: they stay open, or are
/// temporary. Deeper ones may be those of a user's upload.
const LOCAL_DIRS: [&str; 6] = ["cache", "indexers", "log", "logs", "queues", "tmp"];
const LOCAL_ENDINGS: [&str; 4] = ["lock", "log", "pid", "sock"];
/// A directory whose name has one of these holds only uploads, which users may give any name.
const UPLOAD_WORDS: [&str; 6] = [
    "upload",
    "media",
    "files",
    "attach",
    "images",
    "storage/app",
];
/// Settings in source code.
const SETTINGS: [&str; 5] = [
    "MEDIA_ROOT",
    "UPLOAD_FOLDER",
    "UPLOAD_DIR",
    "UPLOADS_DIR",
    "multer({",
];
/// A path in the project or a dependency, and the directory that it stands for.
const USUAL: [(&str, &str); 11] = [
    ("uploads", "uploads"),
    ("public/uploads", "public/uploads"),
    ("static/uploads", "static/uploads"),
    ("data/files", "data/files"),
    ("media_store", "media_store"),
    ("pb_data", "pb_data"),
    ("content/themes", "content"),
    ("github.com/pocketbase/pocketbase", "pb_data"),
    ("laravel/framework", "storage/app"),
    ("carrierwave", "public/uploads"),
    ("shrine", "public/uploads"),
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
/// Dependencies and calls that handle uploads, wherever they put them.
const HINTS: [&str; 6] = [
    "formidable",
    "image_processing",
    "multer",
    "pillow",
    "wagtail",
    "move_uploaded_file",
];

/// A directory of the program, and its path below the mount.
pub(crate) type Dir = (String, String);

/// Returns the patterns of `files.except` for a directory of the mount, or for `""`: the mount.
#[must_use]
pub fn local_files(name: &str) -> Vec<String> {
    if UPLOAD_WORDS.iter().any(|word| name.contains(word)) {
        return Vec::new();
    }
    let dirs = LOCAL_DIRS.iter().map(|dir| format!("{dir}/**"));
    let all = dirs.chain(LOCAL_ENDINGS.iter().map(|ending| format!("*.{ending}")));
    let below = |pattern| Path::new(name).join(pattern).display().to_string();
    all.map(below).collect()
}

pub(super) fn find(inputs: &Inputs<'_>, framework: &Framework, reasons: &mut Reasons) -> Vec<Dir> {
    let lines = |flag| {
        let Fact { value, reason, .. } = inputs.flag(flag).unwrap_or(Fact::new(String::new(), ""));
        Vec::from_iter(value.lines().map(|it| Fact::new(it.to_owned(), &reason)))
    };
    let mut found = lines("files");
    if inputs.config.is_some() {
        if !found.is_empty() {
            reasons.warn("--files has no effect on your own litefs.yml: add `files` to it.");
        }
        return Vec::new();
    }
    let is_chosen = found.iter().any(|it| it.value == "none");
    found.retain(|it| it.value != "none");
    if !is_chosen {
        found.extend(signs(inputs, framework));
        found.extend(lines(REMEMBERED));
    }
    let (mut dirs, mut refused) = (Vec::new(), Vec::new());
    for fact in found {
        match place(inputs, &fact.value) {
            Ok(dir) => dirs.push((dir, fact.reason)),
            Err(why) => refused.push((fact, why)),
        }
    }
    let dirs = outermost(inputs, dirs);
    for ((path, name), reason) in &dirs {
        let how = format!("{reason}; {path} leads there, so uploads are replicated. See --files");
        reasons.say("files", format!("{MOUNT}/{name}"), &how);
    }
    let dirs = Vec::from_iter(dirs.into_iter().map(|(dir, _)| dir));
    for (Fact { value, reason, .. }, why) in refused {
        if reason == "--files"
            || !dirs
                .iter()
                .any(|it| whole(inputs, &it.0).starts_with(&value))
        {
            reasons.warn(format!(
                "Files in {value} ({reason}) are not replicated: {why}."
            ));
        }
    }
    if dirs.is_empty() && !is_chosen {
        let how = "no uploads are replicated. If the program stores any, name their directory with --files";
        reasons.say("files", "none", how);
        warn_of_hints(inputs, framework, reasons);
    }
    if !dirs.is_empty() || inputs.flag(REMEMBERED).is_some() {
        let paths = Vec::from_iter(dirs.iter().map(|it| it.0.as_str())).join("\n");
        (reasons.kept).push((REMEMBERED, Fact::new(paths, "an earlier run")));
    }
    dirs
}

fn whole(inputs: &Inputs<'_>, path: &str) -> std::path::PathBuf {
    let workdir = inputs.dockerfile.as_ref().map(|it| &*it.stage.workdir);
    Path::new(workdir.unwrap_or_default()).join(path)
}

/// Returns a directory with its place in the mount, or why it can have none.
fn place(inputs: &Inputs<'_>, path: &str) -> Result<Dir, String> {
    let parts = Path::new(path).components();
    let path: std::path::PathBuf = parts.filter(|it| *it != Component::CurDir).collect();
    let (text, top) = (path.display().to_string(), whole(inputs, ""));
    let all = whole(inputs, &text);
    let name = [Path::new(MOUNT), &top, Path::new("/")].into_iter();
    let name = (name.filter_map(|it| all.strip_prefix(it).ok())).find(|it| it.is_relative());
    let name = name.unwrap_or(&all).display().to_string();
    let has_own = [&*data_dir(inputs), DATA_DIR, MOUNT].map(|it| Path::new(it).starts_with(&all));
    if has_own.contains(&true) || top.starts_with(&all) {
        let example = quote::shell(&path.join("uploads").to_string_lossy());
        return Err(format!(
            "it also has the program or litefs's own data. Name the directories in it, as in \
             `--files {example}`"
        ));
    }
    match name.split('/').any(|it| it == "..") || name.contains(['*', '?', '$', '~']) {
        true => Err("name it with --files, without `..`, `*`, `?`, `$` and `~`".to_owned()),
        false => Ok((text, name)),
    }
}

/// Drops the directories that lie in another one.
fn outermost(inputs: &Inputs<'_>, mut dirs: Vec<(Dir, String)>) -> Vec<(Dir, String)> {
    dirs.sort_by_key(|((path, _), _)| whole(inputs, path));
    dirs.dedup_by(|(later, _), (earlier, _)| {
        whole(inputs, &later.0).starts_with(whole(inputs, &earlier.0))
    });
    dirs
}

/// Returns each directory that the project names, with the reason.
fn signs(inputs: &Inputs<'_>, framework: &Framework) -> Vec<Fact> {
    let mut found = Vec::new();
    let mut add = |dir: &str, reason: &str| found.push(Fact::new(dir.to_owned(), reason));
    for variable in inputs.variables() {
        let (kind, end) = variable.name.rsplit_once('_').unwrap_or_default();
        let is_of_files = ["UPLOAD", "MEDIA", "STORAGE", "ATTACH"].map(|it| kind.contains(it));
        if ["DIR", "FOLDER", "PATH", "ROOT"].contains(&end)
            && (is_of_files.contains(&true) || kind.ends_with("DATA") && end == "DIR")
            && !variable.value.contains(':')
            && !variable.value.is_empty()
            && Location::recognise(&variable.value).is_none()
        {
            add(
                &variable.value,
                &format!("{} in {}", variable.name, variable.file),
            );
        }
    }
    for file in &inputs.sources {
        let above = Path::new(&file.path).ancestors().skip(1);
        let here = above
            .clone()
            .next()
            .and_then(Path::to_str)
            .unwrap_or_default();
        let is_top = |dir: &&Path| inputs.project.has(&dir.join("manage.py").to_string_lossy());
        for (line, line_no) in file.text.lines().zip(1..) {
            let Some((_, rest)) = SETTINGS.iter().find_map(|it| line.split_once(it)) else {
                continue;
            };
            let top = above.clone().find(is_top).and_then(Path::to_str);
            let is_set = source::variable(rest).is_some_and(|it| inputs.variable(&it).is_some());
            let dir = source::directory(rest, top.unwrap_or_default(), here);
            if let Some(dir) = dir.filter(|_| !is_set && !source::is_comment(line)) {
                add(&dir, &format!("{}:{line_no}", file.path));
            }
        }
    }
    let production = inputs.project.text("config/environments/production.rb");
    let is_local =
        |line: &str| !source::is_comment(line) && line.contains("storage.service = :local");
    if production.is_some_and(|text| text.lines().any(is_local)) {
        let services = inputs
            .project
            .text("config/storage.yml")
            .unwrap_or_default();
        let mut lines = services.lines().skip_while(|it| !it.starts_with("local:"));
        let root = lines.find_map(|it| it.trim().strip_prefix("root:"));
        let bare = root.map(str::trim).filter(|it| it.starts_with('/'));
        let root = root.and_then(|it| source::directory(&format!("={it}"), "", ""));
        add(
            bare.or(root.as_deref()).unwrap_or("storage"),
            "Active Storage",
        );
    }
    for (sign, dir) in USUAL {
        if inputs.project.has(&format!("{sign}/")) || sign != dir && framework.uses(sign) {
            add(dir, &format!("the project has {sign}"));
        }
    }
    found.extend(volumes(inputs));
    found
}

fn volumes(inputs: &Inputs<'_>) -> Vec<Fact> {
    let mut found = Vec::new();
    let mut add = |dir: &str, reason: &str| {
        let name = dir
            .trim_end_matches('/')
            .rsplit('/')
            .next()
            .unwrap_or_default();
        let is_local = LOCAL_DIRS.contains(&name) || ["node_modules", "run"].contains(&name);
        if !is_local && ![DATA_DIR, MOUNT].contains(&dir) {
            found.push(Fact::new(dir.to_owned(), reason));
        }
    };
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
        for dir in service.named_volumes() {
            add(&dir, &format!("a volume in {}", service.path));
        }
    }
    if let Some(dir) = inputs.fly.as_ref().and_then(|fly| fly.volume()) {
        add(&dir, "the volume in fly.toml");
    }
    found
}

fn warn_of_hints(inputs: &Inputs<'_>, framework: &Framework, reasons: &mut Reasons) {
    let is_in_source = |name: &str| inputs.sources.iter().any(|file| file.text.contains(name));
    let has = |name: &&str| framework.uses(name) || name.contains('_') && is_in_source(name);
    let hints = Vec::from_iter(HINTS.into_iter().chain(SETTINGS).filter(has));
    if !hints.is_empty() {
        reasons.warn(format!(
            "The program may keep uploads ({}), and their directory was not found. Name it with \
             --files, or it stays on one node. `litefs dev` names it after an upload.",
            hints.join(", ")
        ));
    }
}
