//! Makes a digest of the program's code: the files of `deploy.sources`, and the migration's
//! command.
//!
//! A program may write files of any name beside its code. So in a directory only known kinds of
//! files count. Lock files stand for the installed packages, and source code for what each host
//! builds from it. A file that `deploy.sources` names itself always counts.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use crc_fast::{CrcAlgorithm, Digest};

use litefs_config::Resolved;

/// More entries would delay each start.
const MAX_ENTRY_COUNT: usize = 100_000;

const CODE_ENDINGS: &str = "py js ts rb php go rs ex exs sql mjs cjs mts cts jsx tsx vue svelte astro \
    html css scss erb haml slim heex eex ejs hbs pug njk twig tmpl templ jinja j2 prisma hcl rake ru \
    sh pl pm lua tcl java kt scala clj cs fs csproj razor cshtml erl gleam hs ml c cc cpp h swift \
    dart zig nim cr jl";
const MANIFESTS: &str = "package.json package-lock.json yarn.lock pnpm-lock.yaml bun.lock bun.lockb \
    deno.json deno.lock Gemfile Gemfile.lock composer.json composer.lock pyproject.toml poetry.lock \
    uv.lock pdm.lock Pipfile Pipfile.lock go.mod go.sum Cargo.toml Cargo.lock mix.lock pom.xml \
    build.gradle build.gradle.kts";
/// These are settings or data, unless their path has one of [`SCHEMA_WORDS`].
const DATA_ENDINGS: &str = "json yml yaml xml toml txt csv";
const SCHEMA_WORDS: &str = "migrat changelog schema seed fixture requirements";
const COMPILED_ENDINGS: &str = "jar war dll beam wasm phar pyz";
/// With one of these at its top, a directory has the source of its executables, or of its bundles.
const SIGNS_OF_COMPILER: &str = "go.mod Cargo.toml mix.exs pom.xml build.gradle build.gradle.kts";
const SIGNS_OF_BUNDLER: &str = "src app pages app.vue mix.exs";
const BUILD_DIRS: &str = "dist build _build target .next .output";
const PACKAGE_DIRS: &str = "node_modules __pycache__ site-packages";
/// These are left out only near the top, and only without one of [`SIGNS_OF_CODE`].
const LOCAL_DIRS: &str = "vendor deps cache tmp temp log logs uploads media sessions backup backups \
    coverage staticfiles storage/framework storage/app public/assets public/build";
const SIGNS_OF_CODE: &str = "__init__.py migrations";
const SIGNS_OF_CACHE: &str = "CACHEDIR.TAG pyvenv.cfg conda-meta";

struct Walk {
    digest: Digest,
    /// The mount, the node's data, and the directories that `litefs link` leads into the mount.
    data_dirs: Vec<PathBuf>,
    /// Links may form a circle.
    seen: BTreeSet<PathBuf>,
    entry_count: usize,
    has_code: bool,
    has_compiler: bool,
    has_bundler: bool,
}

pub(super) fn digest(sources: &[PathBuf], config: &Resolved) -> io::Result<u64> {
    let (mut data_dirs, mut migration) = (
        vec![config.fuse.dir.clone(), config.data.dir.clone()],
        String::new(),
    );
    data_dirs.extend(config.fuse.places.iter().map(|place| place.path.clone()));
    for command in &config.exec {
        match &command.argv[..] {
            [litefs, link, path, _] if Path::new(litefs).ends_with("litefs") && link == "link" => {
                data_dirs.push(path.into())
            }
            words if command.migrate => migration += &words.join(" ".as_ref()).to_string_lossy(),
            _ => {}
        }
    }
    let migration = migration.replace(&*config.fuse.dir.to_string_lossy(), "");
    digest_of(sources, &data_dirs, &migration)
}

fn digest_of(sources: &[PathBuf], data_dirs: &[PathBuf], migration: &str) -> io::Result<u64> {
    let mut walk = Walk {
        digest: Digest::new(CrcAlgorithm::Crc64Nvme),
        data_dirs: data_dirs.iter().filter_map(|it| located(it)).collect(),
        seen: BTreeSet::new(),
        entry_count: 0,
        has_code: false,
        has_compiler: false,
        has_bundler: false,
    };
    walk.digest.update(migration.as_bytes());
    for source in sources {
        let top = source.canonicalize().map_err(at(source))?;
        walk.has_compiler = has_any(&top, SIGNS_OF_COMPILER);
        walk.has_bundler = has_any(&top, SIGNS_OF_BUNDLER);
        match top.parent() {
            None => return Err(io::Error::other("deploy.sources names the root directory")),
            Some(_) if top.is_file() => walk.add_file(&top, Path::new("")).map_err(at(&top))?,
            Some(_) => walk.add_dir(&top, Path::new(""))?,
        }
    }
    let digest = walk.has_code.then(|| walk.digest.finalize());
    digest.ok_or_else(|| io::Error::other("deploy.sources has no code"))
}

/// In its methods, `name` is the path below the source. So the source may lie anywhere.
impl Walk {
    fn add_dir(&mut self, dir: &Path, name: &Path) -> io::Result<()> {
        if !self.seen.insert(dir.to_owned()) {
            return Ok(());
        }
        let entries = fs::read_dir(dir).and_then(|all| all.take(MAX_ENTRY_COUNT).collect());
        let mut entries: Vec<fs::DirEntry> = entries.map_err(at(dir))?;
        self.entry_count += entries.len();
        if self.entry_count >= MAX_ENTRY_COUNT {
            return Err(io::Error::other(format!(
                "deploy.sources has {MAX_ENTRY_COUNT} files or more"
            )));
        }
        entries.sort_by_cached_key(fs::DirEntry::file_name);
        for entry in entries {
            let name = name.join(entry.file_name());
            match self.follow(&entry) {
                Some((path, kind)) if kind.is_dir() && self.may_have_code(&path, &name) => {
                    self.add_dir(&path, &name)?
                }
                Some((path, kind)) if kind.is_file() && self.is_code(&path, &name) => {
                    self.add_file(&path, &name).map_err(at(&path))?
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns where an entry leads, unless that is data. The mount may not respond yet.
    fn follow(&self, entry: &fs::DirEntry) -> Option<(PathBuf, fs::FileType)> {
        let (path, kind) = (entry.path(), entry.file_type().ok()?);
        if self.data_dirs.contains(&path) {
            return None;
        }
        if !kind.is_symlink() {
            return Some((path, kind));
        }
        let is_apart = |path: &PathBuf| !self.data_dirs.iter().any(|dir| path.starts_with(dir));
        path.read_link().ok().filter(is_apart)?;
        let path = path.canonicalize().ok().filter(is_apart)?;
        let kind = path.metadata().ok()?.file_type();
        Some((path, kind))
    }

    fn may_have_code(&self, dir: &Path, name: &Path) -> bool {
        let last = name.file_name().unwrap_or_default().to_string_lossy();
        if is_among(&name.to_string_lossy(), BUILD_DIRS) {
            return !self.has_bundler;
        }
        let is_local =
            name.iter().count() <= 2 && LOCAL_DIRS.split(' ').any(|it| name.ends_with(it));
        !(last.starts_with('.')
            || last.contains(".before-litefs")
            || is_among(&last, PACKAGE_DIRS)
            || is_local && !has_any(dir, SIGNS_OF_CODE)
            || has_any(dir, SIGNS_OF_CACHE))
    }

    fn is_code(&self, file: &Path, name: &Path) -> bool {
        let last = name.file_name().unwrap_or_default().to_string_lossy();
        match &*name.extension().unwrap_or_default().to_string_lossy() {
            // Rails writes its schema after a migration, so only on one node.
            _ if last.starts_with('.') || name.starts_with("db") && is_dump(file, &last) => false,
            ending if is_among(ending, CODE_ENDINGS) || is_among(&last, MANIFESTS) => true,
            ending if is_among(ending, COMPILED_ENDINGS) => !self.has_compiler,
            ending if is_among(ending, DATA_ENDINGS) => {
                let name = name.to_string_lossy().to_lowercase();
                SCHEMA_WORDS.split(' ').any(|word| name.contains(word))
            }
            _ if file
                .metadata()
                .is_ok_and(|it| it.permissions().mode() & 0o111 != 0) =>
            {
                let mut start = [0; 4];
                File::open(file)
                    .and_then(|mut it| it.read_exact(&mut start))
                    .is_ok()
                    && (start.starts_with(b"#!") || start == *b"\x7fELF" && !self.has_compiler)
            }
            _ => false,
        }
    }

    fn add_file(&mut self, file: &Path, name: &Path) -> io::Result<()> {
        self.has_code = true;
        self.digest.update(name.as_os_str().as_bytes());
        let len = io::copy(&mut File::open(file)?, &mut self.digest)?;
        self.digest.update(&len.to_le_bytes());
        Ok(())
    }
}

fn is_dump(file: &Path, name: &str) -> bool {
    (name.ends_with("schema.rb") || name.ends_with("structure.sql"))
        && file.with_file_name("migrate").exists()
}

/// Returns the canonical path of a directory's entry, without a look at the entry itself.
fn located(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?))
}

fn is_among(word: &str, words: &str) -> bool {
    words.split(' ').any(|listed| listed == word)
}

fn has_any(dir: &Path, names: &str) -> bool {
    names.split(' ').any(|name| dir.join(name).exists())
}

fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("read {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// Returns the digest of a new directory with these files. The last one has `text`.
    fn of(paths: &str, text: &str) -> io::Result<u64> {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path();
        for (index, path) in paths.rsplit(' ').map(|it| top.join(it)).enumerate() {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, if index == 0 { text } else { "" }).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        }
        for (target, link) in [("mount/a", "linked"), (".", "circle"), (".shared", "lib")] {
            symlink(top.join(target), top.join(link)).unwrap();
        }
        digest_of(
            &[top.into()],
            &[top.join("mount"), top.join("pictures")],
            "",
        )
    }

    #[test]
    fn a_change_of_code_changes_the_digest() {
        for (paths, start) in [
            ("app.py", ""),
            ("uv.lock", ""),
            ("requirements/base.txt", ""),
            ("db/changelog/1.xml", ""),
            ("media/migrations/0002.py", ""),
            ("go.mod storage/db.go", ""),
            ("package.json dist/main.js", ""),
            (".shared/a.rb", ""),
            ("go.mod bin/migrate", "#!/bin/sh"),
            ("start.sh server-1.2", "\x7fELF"),
        ] {
            let [old, same, new] = [1, 1, 2].map(|no| of(paths, &format!("{start}{no}")).unwrap());
            assert!(old == same && old != new, "{paths}");
        }
        assert_ne!(of("1.sql", "").unwrap(), of("2.sql", "").unwrap());
    }

    #[test]
    fn what_a_host_installs_builds_or_writes_leaves_the_digest_alone() {
        let code = "go.mod src/a.ts db/migrate/1.rb";
        let paths = "node_modules/a/a.js src/__pycache__/a.pyc .git/a.sh .env app.db app.log \
            state.json job.lock tmp/a.py bootstrap/cache/a.php storage/framework/views/a.php \
            dist/a.js db/schema.rb mount/a/a.js pictures/a.html pictures.before-litefs/a.html";
        let others = [
            ("env/pyvenv.cfg env/bin/pip", "#!/bin/sh"),
            ("server", "\x7fELF"),
        ];
        for (path, text) in paths.split(' ').map(|it| (it, "text")).chain(others) {
            assert_eq!(
                of(&format!("{code} {path}"), text).unwrap(),
                of(code, "").unwrap(),
                "{path}"
            );
        }
    }

    #[test]
    fn sources_without_code_give_no_digest() {
        assert!(
            of("app.ini", "")
                .unwrap_err()
                .to_string()
                .contains("no code")
        );
        for (source, cause) in [("/", "root"), ("/no/such/app", "read /no/such/app")] {
            let error = digest_of(&[source.into()], &[], "").unwrap_err();
            assert!(error.to_string().contains(cause), "{error}");
        }
    }
}
