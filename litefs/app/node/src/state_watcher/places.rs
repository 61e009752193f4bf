//! Says whether a written file is state, and names the place that would move into the mount.
//!
//! The place is the outermost directory that has neither code nor the files of other programs.
//! Without such a directory, it is the file itself.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use litefs_rpc::behaviour::{DEV_PROJECT, HOME_TOOLS};
use litefs_store::is_scratch;

const KERNEL_DIRS: [&str; 4] = ["/dev", "/proc", "/run", "/sys"];
/// Many programs share these directories.
const SHARED_DIRS: &str = "/etc /home /media /mnt /opt /root /srv /usr /usr/local /usr/share /var \
    /var/lib /var/local /var/log /var/opt /var/spool /var/www ~/.config ~/.local ~/.local/share \
    ~/.local/state /var/lib/php";
/// Entrypoints and web servers write below these at each start.
const SERVER_DIRS: &str = "/etc/apache2 /etc/nginx /etc/ssl /var/lib/nginx";
const CACHE_WORDS: &str = "cacache cache cachedir caches pycache";
const CODE_DIRS: &str = "bin config lib priv src";
const PACKAGE_DIRS: &str = "node_modules site-packages";
const ASSET_DIRS: &str = "assets public static www wwwroot";
const BUILD_DIRS: &str = ".astro .git .nuxt .output .react-router .svelte-kit _build build dist \
    staticfiles";
const CODE: &str = "beam cjs class css dll ex exs go jar js jsx map mjs py rb rs so ts tsx";
/// Programs also write their settings and their pages with these endings.
const OTHER_CODE: &str = "html php sh";
const UPLOADS: &str = "avif csv docx gif jpeg jpg mp3 mp4 pdf png svg webp xlsx zip";
const UPLOAD_WORDS: [&str; 4] = ["attach", "files", "media", "upload"];
/// A directory is judged by so many names below it.
const MAX_NAME_COUNT: usize = 500;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    State,
    /// Only a database counts there.
    Temporary,
    /// Only a database counts there, but its directory can move.
    Logs,
    /// A cache, a log or code.
    Derived,
}

pub(super) struct Places {
    /// Directories with their names. The working directory is the first.
    pub(super) roots: Vec<(PathBuf, &'static str)>,
    pub(super) temporary: Vec<PathBuf>,
    /// The node's directories, and all FUSE mounts. A request to its own mount could block the
    /// node.
    pub(super) closed: Vec<PathBuf>,
    /// The directory of a `file://` backup. A new keeper inherits the files that the node is writing
    /// there, and its `exec` can make their last close (close(2)).
    pub(super) backup: Option<PathBuf>,
    pub(super) since_ms: i64,
}

fn is_among(word: Option<&std::ffi::OsStr>, words: &str) -> bool {
    word.is_some_and(|word| words.split(' ').any(|it| word.eq_ignore_ascii_case(it)))
}

/// Returns whether a name is fit for a report. That of a session or an upload may be a key.
pub(super) fn is_plain(name: &str) -> bool {
    let is_allowed = |c: char| c.is_alphanumeric() || "-_. ".contains(c);
    name.len() <= 32 && name.chars().all(is_allowed) && name.matches(char::is_numeric).count() <= 2
}

/// Works as `is_scratch`, but `cache` counts only as a whole word.
fn is_disposable(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let mut words = name.split(|c: char| !c.is_alphabetic());
    words.any(|it| is_among(Some(it.as_ref()), CACHE_WORDS))
        || is_scratch(Path::new(&name.to_ascii_lowercase().replace("cache", "_")))
}

fn home_of(user: &str) -> Option<PathBuf> {
    let users = fs::read_to_string("/etc/passwd").ok()?;
    users
        .lines()
        .find_map(|line| match Vec::from_iter(line.split(':'))[..] {
            [name, _, id, _, _, home, ..] if name == user || id == user => Some(home.into()),
            _ => None,
        })
}

fn is_for_uploads(dir: &Path) -> bool {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    UPLOAD_WORDS.iter().any(|word| name.contains(word))
}

/// A backup's directory may hold other things too. Its scratch space is in formats/backup.md.
fn is_of_backup(key: &str) -> bool {
    litefs_backup::is_backup_key(key) || key.starts_with(".litefs/") || key.ends_with(".staged")
}

impl Places {
    pub(super) fn here(work_dir: &Path, since_ms: i64) -> Places {
        let mut roots = vec![(work_dir.to_owned(), "")];
        roots.extend(std::env::home_dir().and_then(|it| Some((it.canonicalize().ok()?, "~"))));
        if let Some(project) = std::env::var_os(DEV_PROJECT) {
            roots.push((project.into(), ""));
            roots.extend(
                work_dir
                    .ancestors()
                    .skip(1)
                    .map(Path::to_owned)
                    .zip(["..", "../.."]),
            );
        }
        roots.retain(|(dir, _)| dir != Path::new("/"));
        let temporary = vec![std::env::temp_dir(), "/tmp".into(), "/var/tmp".into()];
        Places {
            roots,
            temporary,
            closed: Vec::new(),
            backup: None,
            since_ms,
        }
    }

    pub(super) fn is_closed(&self, path: &Path) -> bool {
        let is_kernels = KERNEL_DIRS.iter().any(|dir| path.starts_with(dir));
        let key = (self.backup.as_ref()).and_then(|dir| path.strip_prefix(dir).ok()?.to_str());
        self.closed.iter().any(|dir| path.starts_with(dir))
            || key.is_some_and(is_of_backup)
            || is_kernels && !self.has_root(path) && self.root(path).is_none()
    }

    /// Follows the links in a path. Returns nothing if they lead to a closed directory.
    pub(super) fn resolve(&self, path: &Path) -> Option<PathBuf> {
        let (mut done, mut rest) = (PathBuf::new(), path.to_owned());
        for _ in 0..256 {
            let mut parts = rest.components();
            match parts.next() {
                None => return Some(done),
                Some(Component::CurDir) => {}
                Some(Component::ParentDir) => drop(done.pop()),
                Some(part) => done.push(part),
            }
            if self.is_closed(&done) {
                break;
            }
            let target = done.read_link().inspect(|_| _ = done.pop());
            rest = target.unwrap_or_default().join(parts.as_path());
        }
        None
    }

    fn has_root(&self, dir: &Path) -> bool {
        self.roots.iter().any(|(root, _)| root.starts_with(dir))
    }

    /// Returns the name of the innermost root, and the path below it.
    fn root<'a>(&self, path: &'a Path) -> Option<(&'static str, &'a Path)> {
        let below = (self.roots.iter())
            .filter_map(|(dir, name)| Some((*name, path.strip_prefix(dir).ok()?)));
        below.min_by_key(|(_, rest)| rest.as_os_str().len())
    }

    /// Returns the name that a path has on each node, and in each release.
    pub(super) fn name(&self, path: &Path) -> PathBuf {
        let name =
            (self.root(path)).map_or(path.to_owned(), |(root, rest)| Path::new(root).join(rest));
        // A release of Elixir has the project's `priv` in `lib/APP-VERSION`.
        let parts = Vec::from_iter(&name);
        let release = parts
            .windows(3)
            .position(|it| it[0] == "lib" && it[2] == "priv");
        parts[release.map_or(0, |at| at + 2)..].iter().collect()
    }

    /// Returns that name for a path of litefs.yml. `~USER` means the same as for `litefs link`.
    pub(super) fn name_of_rule(&self, rule: &Path) -> PathBuf {
        let in_home = || {
            let (user, rest) = rule.to_str()?.strip_prefix('~')?.split_once('/')?;
            let own = self.roots.iter().find(|it| it.1 == "~");
            let own = own.map_or(Path::new("/"), |it| it.0.as_path());
            match user.is_empty() || !Path::new("/root").starts_with(own) {
                true => Some(own.join(rest)),
                false => Some(home_of(user)?.join(rest)),
            }
        };
        // The working directory is no root if it is `/`.
        let work_dir = self.roots.first().filter(|it| it.1.is_empty());
        let work_dir = work_dir.map_or(Path::new("/"), |it| it.0.as_path());
        let name = self.name(&in_home().unwrap_or_else(|| work_dir.join(rule)));
        // An empty name would match each path.
        if name.as_os_str().is_empty() {
            rule.to_owned()
        } else {
            name
        }
    }

    /// Returns whether a path is in a temporary directory whose name looks random.
    pub(super) fn is_of_one_run(&self, path: &Path) -> bool {
        let is_random = |dir: &Path| {
            let name = dir.file_name().unwrap_or_default().to_string_lossy();
            !is_plain(&name) || name.len() > 6 && name.chars().rev().take(6).any(char::is_uppercase)
        };
        path.ancestors().skip(1).any(|dir| {
            self.temporary
                .iter()
                .any(|it| dir.parent() == Some(it.as_path()))
                && !self.has_root(dir)
                && is_random(dir)
        })
    }

    pub(super) fn kind(&self, path: &Path) -> Kind {
        let name = self.name(path);
        // The directories above a root say nothing about a file.
        let own = || {
            name.ancestors()
                .filter(|it| !(it.is_absolute() && self.has_root(it)))
        };
        let is_temporary = |it: &Path| is_among(it.file_name(), "tmp .tmp");
        let has_logs = |it: &Path| is_among(it.file_name(), "log logs");
        let is_derived = |it: &Path| {
            is_disposable(it) && !is_temporary(it) && !has_logs(it) && it != Path::new("~")
                || is_among(it.file_name(), ".litefs-copied .erlang.cookie")
        };
        let is_tool = |it: &Path| HOME_TOOLS.split(' ').any(|tool| it.ends_with(tool));
        let last = path.file_name().unwrap_or_default().to_string_lossy();
        if own().any(|it| is_derived(it) || is_tool(it) || it.ends_with("framework/views"))
            || last.contains(".log.")
            || self.is_dated_copy(path)
            || is_among(path.extension(), "example sample")
            || last.starts_with('.') && (last.ends_with("_history") || last.contains("updater"))
            || is_among(path.extension(), CODE) && !own().any(is_for_uploads)
        {
            return Kind::Derived;
        }
        // An application may be installed below /tmp.
        let is_in = |dir: &PathBuf| {
            let first = path.strip_prefix(dir).ok().and_then(|it| it.iter().next());
            first.is_some_and(|first| !self.has_root(&dir.join(first)))
        };
        // Tools keep their products in hidden directories of `node_modules`.
        let is_of_tool = |it: &Path| {
            it.parent().is_some_and(|dir| dir.ends_with("node_modules"))
                && (it.file_name()).is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
        };
        let is_built = own().any(|it| is_among(it.file_name(), BUILD_DIRS) || is_of_tool(it))
            && !own().any(|it| it.ends_with("uploads"));
        let is_systems = name.parent() == Some(Path::new("/etc"))
            || SERVER_DIRS.split(' ').any(|it| name.starts_with(it));
        match is_built || is_systems || own().any(is_temporary) || self.temporary.iter().any(is_in)
        {
            true => Kind::Temporary,
            false if own().any(has_logs) => Kind::Logs,
            false => Kind::State,
        }
    }

    /// Returns whether a file has the name of a link into the mount, and then a date with a time.
    /// JupyterHub makes such a copy of its database before a migration.
    fn is_dated_copy(&self, path: &Path) -> bool {
        let ending = path.extension().unwrap_or_default().to_string_lossy();
        ending.chars().all(|c| c.is_ascii_digit() || c == '-')
            && ending.len() >= "yyyymmddhhmmss".len()
            && (path.with_extension("").read_link()).is_ok_and(|it| self.is_closed(&it))
    }

    /// A program can set a file's time of modification, but not its time of change.
    pub(super) fn is_changed(&self, file: &Metadata) -> bool {
        file.ctime() * 1000 + file.ctime_nsec() / 1_000_000 >= self.since_ms
    }

    /// Returns the place of a file, as [`litefs_rpc::behaviour::Written`] describes it.
    pub(super) fn of(&self, path: &Path, is_database: bool) -> String {
        let shown = |path: &Path| self.name(path).display().to_string();
        if self.kind(path) == Kind::Temporary {
            return shown(path);
        }
        let is_shared = |dir: &Path| {
            self.has_root(dir)
                || self.closed.iter().any(|it| it.starts_with(dir))
                || dir.parent().is_none_or(|it| it == Path::new("/home"))
                || is_among(Some(self.name(dir).as_os_str()), SHARED_DIRS)
                || SHARED_DIRS
                    .split(' ')
                    .filter_map(|it| it.strip_prefix("~/"))
                    .any(|it| dir.ends_with(it))
        };
        let dirs = Vec::from_iter(path.ancestors().skip(1).take_while(|it| !is_shared(it)));
        let is_own = |(index, dir): &(usize, &&Path)| {
            let files = self.files_below(dir);
            let mut shipped = files
                .iter()
                .filter(|(_, file)| file.len() > 0 && !self.is_changed(file));
            let has = |endings| {
                shipped
                    .clone()
                    .any(|(path, _)| is_among(path.extension(), endings))
            };
            match dir.file_name() {
                name if is_among(name, CODE_DIRS) => false,
                _ if (dirs[..=*index].iter()).any(|it| is_among(it.file_name(), PACKAGE_DIRS)) => {
                    false
                }
                name if is_among(name, ASSET_DIRS) => *index == 0 && !is_database && !has("php"),
                _ if is_for_uploads(dir) => !has("ex go py rb"),
                _ if has(CODE) || has(OTHER_CODE) => false,
                _ => {
                    shipped.next().is_none() || !dirs[..*index].iter().copied().any(is_for_uploads)
                }
            }
        };
        let dir = dirs.iter().enumerate().rev().find(is_own).map(|it| *it.1);
        let place = dir.unwrap_or(path);
        let is_fixed = is_plain(&place.file_name().unwrap_or_default().to_string_lossy())
            && !is_among(place.extension(), UPLOADS);
        match dir {
            _ if !is_fixed && !is_database => Path::new(".")
                .join(self.name(place).with_file_name("*"))
                .display()
                .to_string()
                .replace("./~", "~"),
            Some(dir) => format!("{}/", shown(dir)),
            None => shown(path),
        }
    }

    /// Returns the first files below a directory, those at its top first.
    pub(super) fn files_below(&self, top: &Path) -> Vec<(PathBuf, Metadata)> {
        let (mut files, mut room) = (Vec::new(), MAX_NAME_COUNT);
        let mut dirs = std::collections::VecDeque::from([top.to_owned()]);
        while let Some(dir) = dirs.pop_front().filter(|_| room > 0) {
            for entry in fs::read_dir(dir)
                .into_iter()
                .flatten()
                .map_while(Result::ok)
                .take(room)
            {
                room -= 1;
                match (!self.is_closed(&entry.path())).then(|| entry.metadata()) {
                    Some(Ok(it)) if it.is_dir() => dirs.push_back(entry.path()),
                    Some(Ok(it)) if it.is_file() => files.push((entry.path(), it)),
                    _ => {}
                }
            }
        }
        files
    }
}
