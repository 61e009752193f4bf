//! Finds the state that the project has already, by its bytes and names: databases and keys.
//!
//! Nothing of it counts for `litefs init` until the program has used it: see `evidence`.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::files::holds_packages;
use litefs_base::DbName;
use litefs_base::files::is_database;

const MAX_NAME_COUNT: usize = 20_000;
/// So many databases are taken, and so many keys. The nodes report further ones that are written.
const MAX_COUNT: usize = 16;
/// Each region would get a copy of a larger database before the program starts.
pub(super) const MAX_DATABASE_LEN: u64 = 256 << 20;
/// A database consists of pages, and this is their least size (sqlite.org/fileformat.html, 1.3.2).
const LEAST_PAGE_LEN: u64 = 512;
const MAX_KEY_LEN: u64 = 8 << 10;
const KEY_WORDS: [&str; 5] = ["key", "salt", "secret", "secretkey", "sesskey"];
const KEY_ENDINGS: [&str; 8] = ["", "bin", "dat", "key", "pem", "salt", "secret", "txt"];
/// A release brings such files, so their directory must stay in the image.
const CODE_ENDINGS: &str = "cfg cjs conf cs css ex exs go html ini java js jsx md mjs php prisma py \
    rb rs sh sql toml ts tsx yaml yml";
/// The files that dotenv's libraries load in development. A later one wins.
const DOTENV_FILES: [&str; 3] = [".env", ".env.development", ".env.local"];

/// Paths are relative to the project, and those nearest to its top come first.
#[derive(Debug, Default, Clone)]
pub(super) struct Found {
    pub(super) databases: Vec<String>,
    /// The directories of those, if they have no code. They move whole: production may have other
    /// files there.
    pub(super) directories: Vec<String>,
    pub(super) keys: Vec<String>,
    /// Vite is installed.
    pub(super) has_vite: bool,
    /// The variables of dotenv's files and of this process.
    pub(super) variables: BTreeMap<String, String>,
}

impl Found {
    pub(super) fn read(project: &Path) -> Found {
        let mut found = Found::default();
        // pnpm shows only the packages that the project names.
        let packages = ["vite", ".pnpm/node_modules/vite"];
        found.has_vite = (packages.iter()).any(|it| project.join("node_modules").join(it).exists());
        let all = files(project);
        for (path, len) in all.iter().cloned() {
            let (whole, name) = (project.join(&path), last_name(&path));
            let is_named = !name.starts_with('.') && path.parse::<DbName>().is_ok();
            if len % LEAST_PAGE_LEN == 0 && is_named && is_database(&whole) {
                found
                    .databases
                    .extend((len <= MAX_DATABASE_LEN).then_some(path));
            } else if (1..=MAX_KEY_LEN).contains(&len) && is_key(&path) {
                found.keys.push(path);
            }
        }
        found.databases.truncate(MAX_COUNT);
        found.keys.truncate(MAX_COUNT);
        for (dir, _) in found.databases.iter().filter_map(|it| it.rsplit_once('/')) {
            if !(all.iter()).any(|it| Path::new(&it.0).starts_with(dir) && is_code(&it.0)) {
                found.directories.push(dir.to_owned());
            }
        }
        for name in DOTENV_FILES {
            let text = litefs_config::read(&project.join(name)).unwrap_or_default();
            found.variables.extend(text.lines().filter_map(assignment));
        }
        let own = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        found.variables.extend(own);
        found
    }
}

/// Returns the names that the project's .env sets.
pub(super) fn dotenv_names(project: &Path) -> Vec<String> {
    let text = litefs_config::read(&project.join(DOTENV_FILES[0])).unwrap_or_default();
    Vec::from_iter(text.lines().filter_map(assignment).map(|it| it.0))
}

/// Returns the name of the file in a path or a database's URL.
pub(super) fn last_name(location: &str) -> &str {
    let path = location.split('?').next().unwrap_or_default();
    path.rsplit(['/', ':']).next().unwrap_or_default()
}

/// Returns the project's own files with their lengths.
fn files(project: &Path) -> Vec<(String, u64)> {
    let device = project.metadata().map(|it| it.dev()).unwrap_or_default();
    let (mut files, mut room) = (Vec::new(), MAX_NAME_COUNT);
    let mut dirs = VecDeque::from([PathBuf::new()]);
    while let Some(dir) = dirs.pop_front() {
        let entries = fs::read_dir(project.join(&dir)).into_iter().flatten();
        let mut entries = Vec::from_iter(entries.map_while(Result::ok).take(room));
        entries.sort_by_key(fs::DirEntry::file_name);
        room -= entries.len();
        for entry in entries {
            let (Ok(name), Ok(about)) = (entry.file_name().into_string(), entry.metadata()) else {
                continue;
            };
            let is_skipped = || {
                name == "node_modules"
                    || name.contains("cache")
                    || about.dev() != device
                    || holds_packages(&entry.path())
                    || entry.path().join(".nodes/regions").exists()
            };
            if about.is_dir() && !is_skipped() {
                dirs.push_back(dir.join(name));
            } else if about.is_file() && !name.contains(['*', '?', '$', '~']) {
                files.push((dir.join(name).display().to_string(), about.len()));
            }
        }
    }
    files
}

fn is_code(path: &str) -> bool {
    let ending = Path::new(path).extension().unwrap_or_default();
    CODE_ENDINGS.split(' ').any(|it| ending == it)
}

fn is_key(path: &str) -> bool {
    let name = last_name(path).to_ascii_lowercase();
    let ending = Path::new(&name).extension().unwrap_or_default();
    let mut words = name.split(|c: char| !c.is_ascii_alphabetic());
    // node-migrate keeps its record there, and only reads it in a project that is up to date.
    (name == ".migrate" || words.any(|word| KEY_WORDS.contains(&word)))
        && KEY_ENDINGS.iter().any(|it| ending == *it)
        && !name.starts_with("litefs")
        && !path.starts_with("tmp/")
}

/// Reads a line of a dotenv file, such as `export NAME = "value" # note`.
fn assignment(line: &str) -> Option<(String, String)> {
    let (name, value) = line.split_once('=')?;
    let name = name.trim().trim_start_matches("export ").trim();
    let value = value.trim();
    let value = match value.chars().next() {
        Some(quote @ ('"' | '\'')) => value[1..].split(quote).next()?,
        _ => value.split(" #").next()?.trim_end(),
    };
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    (!name.is_empty() && name.chars().all(is_name)).then(|| (name.to_owned(), value.to_owned()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn databases_are_found_by_their_bytes_and_keys_by_their_names_but_not_among_packages() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| {
            fs::create_dir_all(dir.path().join(path).parent().unwrap()).unwrap();
            dir.path().join(path)
        };
        let databases =
            "state .tmp/data.db db/a.db .coverage node_modules/a/b.db env/c.db .mypy_cache/d.db";
        for path in databases.split(' ') {
            let db = rusqlite::Connection::open(at(path)).unwrap();
            db.execute_batch("CREATE TABLE t(x)").unwrap();
        }
        let others = "hub_cookie_secret .migrate bin/migrate .sesskey var/jwt.key secret.py keywords.txt litefs.secret \
            text.db env/pyvenv.cfg .tmp/users.table db/schema.rb db/notes.txt";
        for path in others.split_whitespace() {
            fs::write(at(path), [b'x'; 512]).unwrap();
        }
        fs::write(at(".env"), "\u{feff}SHOP_URL=a\r\n\r\nSHOP_KEY='b c'\r\n").unwrap();
        fs::write(at(".env.local"), "SHOP_URL=file:state").unwrap();
        let found = Found::read(dir.path());
        assert_eq!(found.databases, ["state", ".tmp/data.db", "db/a.db"]);
        assert_eq!(found.directories, [".tmp"]);
        assert_eq!(
            found.keys,
            [".migrate", ".sesskey", "hub_cookie_secret", "var/jwt.key"]
        );
        assert_eq!(found.variables["SHOP_URL"], "file:state");
        assert_eq!(dotenv_names(dir.path()), ["SHOP_URL", "SHOP_KEY"]);
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn a_line_of_dotenv_is_read_in_each_form(
            name in "[A-Z_][A-Z0-9_]{0,8}",
            value in "[a-zé:/.?=&]{0,12}",
            (export, gap, quote, note) in ("(export )?", " ?", "['\"]?", "( # a=b)?"),
            any in ".{0,20}",
        ) {
            prop_assume!(!value.is_empty() || !quote.is_empty() || note.is_empty());
            let line = format!("{export}{name}{gap}={gap}{quote}{value}{quote}{note}");
            prop_assert_eq!(assignment(&format!("# {line}")), None);
            prop_assert_eq!(assignment(&line), Some((name, value)));
            assignment(&any);
        }
    }
}
