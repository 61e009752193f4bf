//! Gives each region a copy of the project's directory, and passes the user's edits on to them.
//!
//! ```text
//! DIR/files/fra/PARENT/PROJECT   the copy; links beside it and its parent keep `../..` working
//! DIR/files/copied.json          what the copies have got, for the next run
//! ```
//! Links alone would not do: programs resolve the path of their source, and write beside it. An
//! overlay would need privileges. Installed packages are symbolic links, because they are large.
//! Those of Node are hard links: bundlers such as Turbopack refuse a file outside the project.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::SystemTime;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use super::program::{Link, moved};

/// In the cluster's directory: a link to the project, while the regions work in copies of it.
pub(super) const COPIED_PROJECT: &str = ".nodes/project";
/// A top directory with more names or bytes is shared. So are all after `TOTAL` times as much.
const MAX_NAME_COUNT: usize = 20_000;
const MAX_LEN: u64 = 256 << 20;
const TOTAL: usize = 3;
const MAX_NEIGHBOUR_COUNT: usize = 1000;
/// A longer file is not searched for the path of the project.
const MAX_SETTINGS_LEN: u64 = 256 << 10;
/// A directory with one of these holds installed packages or build products.
const SIGNS_OF_PACKAGES: [&str; 3] = ["pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Entry {
    Dir {
        mode: u32,
    },
    File {
        len: u64,
        mode: u32,
        modified: SystemTime,
    },
    /// A relative target begins at the top of the copy.
    Link(PathBuf),
    /// A directory in `node_modules`, with all below it. An installer replaces it as a whole.
    Package {
        modified: SystemTime,
    },
}

/// Each path below the top. A directory sorts before its contents.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Listing(BTreeMap<PathBuf, Entry>);

pub(super) struct Copies {
    project: PathBuf,
    /// Has `copied.json`.
    top: PathBuf,
    pub(super) dirs: Vec<PathBuf>,
    /// The paths that lead into the mount.
    links: Vec<PathBuf>,
    /// The top directories that are too large for a copy.
    pub(super) shared: BTreeSet<PathBuf>,
    copied: Listing,
}

/// Returns whether the regions get copies of a project.
pub(super) fn can_copy(args: &super::Args, project: &Path) -> bool {
    // These directories are no project, and hold much else.
    let wide = [std::env::home_dir(), Some("/tmp".into())];
    !args.shared_files && !(wide.iter().flatten()).any(|dir| dir.starts_with(project))
}

/// Returns whether a directory belongs to a tool, and not to the program.
pub(super) fn holds_packages(dir: &Path) -> bool {
    dir.ends_with(".git")
        || dir.ends_with(".litefs")
        || SIGNS_OF_PACKAGES.iter().any(|it| dir.join(it).exists())
}

impl Copies {
    /// Makes or updates a copy below `top` for each region, without the paths of `links`.
    pub(super) fn make(
        project: &Path,
        top: &Path,
        regions: &[&str],
        links: &[Link],
    ) -> anyhow::Result<Copies> {
        // The copies lose the protection of the directories above the project.
        let private = fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(top);
        private.with_context(|| format!("make {}", top.display()))?;
        let before = fs::read(top.join("copied.json")).unwrap_or_default();
        let mut copies = Copies {
            project: project.to_owned(),
            top: top.to_owned(),
            dirs: Vec::new(),
            links: links.iter().map(|(path, _)| path.clone()).collect(),
            shared: BTreeSet::new(),
            copied: serde_json::from_slice(&before).unwrap_or_default(),
        };
        for name in regions {
            let (dir, is_new) = surround(project, top.join(name))?;
            if is_new {
                copies.copied = Listing::default();
            }
            copies.dirs.push(dir);
        }
        copies.update()?;
        Ok(copies)
    }

    /// Passes on what has changed in the project since the last call.
    pub(super) fn update(&mut self) -> anyhow::Result<()> {
        let mut shared = std::mem::take(&mut self.shared);
        let now = self.list(&self.project, &mut shared);
        self.shared = shared;
        if now.0 == self.copied.0 {
            return Ok(());
        }
        let mut edited = Vec::new();
        for dir in &self.dirs {
            // Across file systems, only the first region needs a real copy of the packages.
            let first = Some(&self.dirs[0]).filter(|it| *it != dir);
            let from = [&self.project, first.unwrap_or(&self.project)].map(PathBuf::as_path);
            edited = pass_on(from, &self.copied, &now, dir)?;
        }
        if let Some(example) = edited.iter().find(|it| !litefs_store::is_scratch(it)) {
            super::say(format_args!(
                "Files such as {} name this directory by its absolute path. Their copies name each \
                 region's own instead. Production needs that path, or a relative one.",
                litefs_base::shell::word(example)
            ));
        }
        self.copied = now;
        // Without it, the next run copies everything again.
        let _ =
            serde_json::to_vec(&self.copied).map(|it| fs::write(self.top.join("copied.json"), it));
        Ok(())
    }

    pub(super) fn list_first(&self) -> Listing {
        self.list(&self.dirs[0], &mut BTreeSet::new())
    }

    /// Gives all copies what the first one has got since it was listed, as a build would.
    pub(super) fn spread(&self, before: &Listing) -> anyhow::Result<()> {
        let now = self.list_first();
        self.dirs[1..]
            .iter()
            .try_for_each(|dir| pass_on([&self.dirs[0]; 2], before, &now, dir).map(drop))
    }

    fn list(&self, top: &Path, shared: &mut BTreeSet<PathBuf>) -> Listing {
        let device = top.metadata().map(|it| it.dev()).unwrap_or_default();
        let (mut all, mut total_len) = (Listing::default(), 0);
        for name in names(top, Path::new("")) {
            let mut tree = Tree {
                top,
                device,
                links: &self.links,
                entries: BTreeMap::new(),
                len: 0,
            };
            let has_room =
                all.0.len() < TOTAL * MAX_NAME_COUNT && total_len < TOTAL as u64 * MAX_LEN;
            let is_copied = !shared.contains(&name) && tree.add(&name);
            if is_copied && (has_room || tree.entries.len() <= 1) {
                total_len += tree.len;
                all.0.extend(tree.entries);
            } else {
                all.0.insert(name.clone(), Entry::Link(top.join(&name)));
                shared.insert(name);
            }
        }
        all
    }
}

/// The entries below one name at the top.
struct Tree<'a> {
    top: &'a Path,
    device: u64,
    links: &'a [PathBuf],
    entries: BTreeMap<PathBuf, Entry>,
    len: u64,
}

impl Tree<'_> {
    /// Adds a path and all below it. Returns false if the tree is too large.
    fn add(&mut self, path: &Path) -> bool {
        let whole = self.top.join(path);
        let is_of_database = |link: &PathBuf| {
            let ends = ["", "-wal", "-shm", "-journal"];
            (ends.iter()).any(|end| litefs_base::files::with_suffix(link, end) == path)
        };
        let file = whole.symlink_metadata().ok();
        let Some(file) = file.filter(|_| !self.links.iter().any(is_of_database)) else {
            return true;
        };
        let has = |name: &str| whole.join(name).exists();
        let entry = match (file.file_type(), file.modified()) {
            (kind, _) if kind.is_symlink() => Entry::Link(self.target_of(&whole)),
            (kind, Ok(modified)) if kind.is_file() => {
                let (len, mode) = (file.len(), file.mode());
                self.len += len;
                Entry::File {
                    len,
                    mode,
                    modified,
                }
            }
            // A socket or a pipe.
            (kind, _) if !kind.is_dir() => Entry::Link(whole),
            // The directory of a local cluster.
            _ if has(".nodes/regions") => return true,
            (_, Ok(modified)) if path.parent().is_some_and(|it| it.ends_with("node_modules")) => {
                Entry::Package { modified }
            }
            // In a container it may be a volume.
            _ if path.ends_with("node_modules") => Entry::Dir { mode: file.mode() },
            _ if holds_packages(&whole) || file.dev() != self.device => Entry::Link(whole),
            _ => Entry::Dir { mode: file.mode() },
        };
        let mut below = match entry {
            Entry::Dir { .. } => names(self.top, path),
            _ => Vec::new(),
        };
        // Tools write these, and each region gets its own.
        below.retain(|it| {
            !it.ends_with("node_modules/.cache") && !it.ends_with("node_modules/.vite")
        });
        self.entries.insert(path.to_owned(), entry);
        self.entries.len() <= MAX_NAME_COUNT
            && self.len <= MAX_LEN
            && below.iter().all(|path| self.add(path))
    }

    /// A link to a place in the project leads to that place in the copy.
    fn target_of(&self, link: &Path) -> PathBuf {
        let mut target = link.parent().unwrap_or(link).to_owned();
        for part in link.read_link().unwrap_or_default().components() {
            match part {
                Component::ParentDir => drop(target.pop()),
                part => target.push(part),
            }
        }
        target.strip_prefix(self.top).unwrap_or(&target).to_owned()
    }
}

/// Returns the paths in a directory below `top`, in order.
fn names(top: &Path, dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(top.join(dir)).into_iter().flatten();
    let entries = entries.map_while(Result::ok);
    let mut names = Vec::from_iter(entries.map(|entry| dir.join(entry.file_name())));
    names.sort();
    names
}

/// Returns the copy below a region's directory.
pub(super) fn copy_in(project: &Path, dir: &Path) -> PathBuf {
    let names = Vec::from_iter(project.ancestors().take(2).filter_map(Path::file_name));
    dir.join(PathBuf::from_iter(names.iter().rev()))
}

/// Returns the counterpart of a directory of the project in the copy of the region with this mount.
/// Other directories have none, and neither has a mount outside `litefs dev`.
pub(crate) fn in_region(mount: &Path, own: &Path) -> Option<PathBuf> {
    let (dir, region) = mount.parent().zip(mount.file_name())?;
    let project = fs::read_link(dir.join(COPIED_PROJECT)).ok()?;
    let below = own.strip_prefix(&project).ok()?;
    let copy = copy_in(&project, &dir.join("files").join(region));
    (!own.starts_with(dir)).then(|| copy.join(below))
}

/// Makes the two directories above a copy, with links to the project's neighbours. Returns the
/// directory of the copy, and whether it is new.
fn surround(project: &Path, mut dir: PathBuf) -> anyhow::Result<(PathBuf, bool)> {
    let levels = project.ancestors().take(2);
    let levels = Vec::from_iter(levels.filter_map(|it| it.parent().zip(it.file_name())));
    let whole = copy_in(project, &dir);
    // A run from a neighbour of this project has left links to this one.
    if whole.canonicalize().is_ok_and(|real| real != whole) {
        fs::remove_dir_all(&dir).with_context(|| format!("remove {}", dir.display()))?;
    }
    let is_new = !whole.exists();
    fs::create_dir_all(&whole).with_context(|| format!("make {}", whole.display()))?;
    for (parent, own) in levels.into_iter().rev() {
        for name in names(parent, Path::new(""))
            .iter()
            .take(MAX_NEIGHBOUR_COUNT)
        {
            // It fails for the project's own name, and for a link of an earlier run.
            let _ = symlink(parent.join(name), dir.join(name));
        }
        dir.push(own);
    }
    Ok((dir, is_new))
}

/// Returns whether a change at this path stays in the copy, and follows no link out of it.
pub(super) fn is_inside(copy: &Path, path: &Path) -> bool {
    let mut above = path.ancestors().skip(1);
    let real = above.find_map(|dir| copy.join(dir).canonicalize().ok());
    real.is_some_and(|dir| dir.starts_with(copy))
}

/// Returns false if all regions share the path's directory.
pub(super) fn link_into_mount(copy: &Path, path: &Path, target: &Path) -> io::Result<bool> {
    if !is_inside(copy, path) {
        return Ok(false);
    }
    let link = copy.join(path);
    fs::create_dir_all(link.parent().unwrap_or(copy))?;
    remove(&link)?;
    symlink(target, link).map(|()| true)
}

fn remove(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(file) if file.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(_) => Ok(()),
    }
}

/// Repeats in `copy` what has changed in `from` between two listings. Returns the edited texts.
fn pass_on(
    [from, packages]: [&Path; 2],
    before: &Listing,
    now: &Listing,
    copy: &Path,
) -> anyhow::Result<Vec<PathBuf>> {
    let mut edited = Vec::new();
    let gone = before.0.keys().filter(|path| !now.0.contains_key(*path));
    for path in gone.rev().filter(|path| is_inside(copy, path)) {
        // A directory stays if the program has files in it.
        let _ = match before.0[path] {
            Entry::Package { .. } => remove(&copy.join(path)),
            _ => fs::remove_file(copy.join(path)).or_else(|_| fs::remove_dir(copy.join(path))),
        };
    }
    let changed = (now.0.iter()).filter(|(path, entry)| before.0.get(*path) != Some(entry));
    for (path, entry) in changed.filter(|(path, _)| is_inside(copy, path)) {
        let to = copy.join(path);
        let done = match entry {
            Entry::File { modified, .. } => copy_file(from, copy, path, *modified)
                .map(|is_edited| edited.extend(is_edited.then(|| path.clone()))),
            Entry::Dir { mode } => make_dir(&to, *mode),
            Entry::Package { .. } => remove(&to).and_then(|()| mirror(&packages.join(path), &to)),
            Entry::Link(target) => remove(&to).and_then(|()| symlink(copy.join(target), &to)),
        };
        match done.as_ref().map_err(io::Error::kind) {
            // The file has gone meanwhile, or the program could not read it either.
            Err(io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => {}
            _ => done.with_context(|| format!("write {}", to.display()))?,
        }
    }
    Ok(edited)
}

/// The owner keeps all rights, because later edits go there too.
fn make_dir(path: &Path, mode: u32) -> io::Result<()> {
    if !path.symlink_metadata().is_ok_and(|it| it.is_dir()) {
        remove(path).and_then(|()| fs::create_dir(path))?;
    }
    fs::set_permissions(path, fs::Permissions::from_mode(mode | 0o700))
}

/// Makes a directory with hard links to all below another, or else with copies.
fn mirror(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to, kind) = (entry.path(), to.join(entry.file_name()), entry.file_type()?);
        if kind.is_dir() {
            mirror(&from, &to)?;
        } else if kind.is_symlink() {
            symlink(from.read_link()?, to)?;
        } else if kind.is_file() && fs::hard_link(&from, &to).is_err() {
            fs::copy(from, to)?;
        }
    }
    Ok(())
}

/// Replaces a file in one step, so that a reloading server never reads half of it.
/// A text that names the project names the copy instead, as in a setting with an absolute path.
/// Returns whether it was such a text.
fn copy_file(project: &Path, copy: &Path, path: &Path, modified: SystemTime) -> io::Result<bool> {
    let (from, to, name) = (
        project.join(path),
        &copy.join(path),
        project.to_string_lossy(),
    );
    let (new, about) = (to.with_file_name(".litefs-dev.tmp"), from.metadata()?);
    // A path such as /app may as well be a part of a URL.
    let is_searched = about.len() <= MAX_SETTINGS_LEN && project.iter().count() > 2;
    let text = is_searched.then(|| fs::read_to_string(&from).ok());
    let text = text
        .flatten()
        .filter(|it| it.contains(&*name) && !it.contains('\0'));
    if let Some(text) = &text {
        // The directory of the cluster may be in the project, and is in no copy.
        let cluster = copy.ancestors().nth(4).filter(|it| it.starts_with(project));
        let mut dirs = Vec::from_iter(cluster.and_then(|it| Some((it.to_str()?, it))));
        dirs.push((&name, copy));
        fs::write(&new, moved(text, &dirs))?;
        fs::set_permissions(&new, about.permissions())?;
    } else {
        fs::copy(from, &new)?;
    }
    File::open(&new)?.set_modified(modified)?;
    if to.symlink_metadata().is_ok_and(|it| it.is_dir()) {
        fs::remove_dir_all(to)?;
    }
    #[expect(clippy::disallowed_methods, reason = "a copy need not survive a crash")]
    fs::rename(new, to).map(|()| text.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: &Path, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    #[test]
    fn each_region_has_its_own_files_and_gets_edits_and_the_project_stays_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().canonicalize().unwrap();
        let project = top.join("apps/web");
        for path in [
            "app.py",
            "old.py",
            "data/site.db",
            "../../lib.py",
            "env/pyvenv.cfg",
        ] {
            write(&project.join(path), "user");
        }
        write(&project.join("node_modules/a/index.js"), "user");
        symlink(project.join("data"), project.join("current")).unwrap();
        let regions = ["fra", "sin"];
        let links: [Link; 1] = [("data/site.db".into(), "site.db".to_owned())];
        let make = || Copies::make(&project, &top.join("files"), &regions, &links).unwrap();
        let mut copies = make();
        let [fra, sin] = [0, 1].map(|index| copies.dirs[index].clone());
        let text = |dir: &Path, path: &str| fs::read_to_string(dir.join(path)).ok();
        assert!(link_into_mount(&sin, &links[0].0, "/sin/site.db".as_ref()).unwrap());
        let target = sin.join("data/site.db").read_link().unwrap();
        assert_eq!(target, Path::new("/sin/site.db"));
        let package = sin.join("node_modules/a/index.js");
        assert!(sin.join("env").is_symlink() && package.canonicalize().unwrap() == package);
        assert_eq!(text(&sin, "../../lib.py").unwrap(), "user");

        let before = copies.list_first();
        write(&fra.join("built/app.js"), "setup");
        copies.spread(&before).unwrap();
        assert_eq!(text(&sin, "built/app.js").unwrap(), "setup");
        assert_eq!(text(&fra, "built/app.js").unwrap(), "setup");

        write(&fra.join("current/upload"), "fra");
        write(&project.join("app.py"), "edited");
        copies.update().unwrap();
        assert_eq!(text(&sin, "app.py").unwrap(), "edited");
        assert_eq!(
            text(&sin, "data/upload").or(text(&project, "data/upload")),
            None
        );

        fs::remove_file(project.join("old.py")).unwrap();
        fs::remove_dir_all(project.join("node_modules/a")).unwrap();
        make();
        assert_eq!(
            text(&fra, "old.py").or(text(&fra, "node_modules/a/index.js")),
            None
        );
        assert_eq!(text(&fra, "data/upload").unwrap(), "fra");
        assert_eq!(text(&project, "data/site.db").unwrap(), "user");
    }

    #[test]
    fn a_directory_that_is_too_large_is_shared_and_gets_no_link() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().canonicalize().unwrap();
        let project = top.join("a/web");
        write(&project.join("data/site.db"), "user");
        let large = File::create(project.join("data/film")).unwrap();
        large.set_len(MAX_LEN + 1).unwrap();
        let regions = ["fra"];
        let make = |links: &[Link]| Copies::make(&project, &top.join("files"), &regions, links);
        assert_eq!(make(&[]).unwrap().shared, ["data".into()].into());
        let copy = &make(&[]).unwrap().dirs[0];
        assert!(!link_into_mount(copy, "data/site.db".as_ref(), "/fra/a".as_ref()).unwrap());
        assert!(!project.join("data/site.db").is_symlink());
    }
}
