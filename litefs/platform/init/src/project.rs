//! Reads the project's directory. Text comes decoded, with LF as its line end.
//!
//! A file that exists and cannot be read must not count as absent: [`Project::check_reads`] fails
//! then, before anything is written.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::{fs, path};

use crate::{Error, Product};

const MAX_DIRS: usize = 2000;
const MAX_SOURCES: usize = 3000;
const MAX_SOURCE_LEN: u64 = 256 << 10;
const MAX_TEXT_LEN: u64 = 1 << 20;
const SOURCE_TYPES: &str = "py js mjs cjs ts mts go rs ex exs rb php prisma ini";
const SKIPPED_DIRS: &str = "node_modules vendor target deps _build build dist venv env public \
    static assets tmp test tests spec e2e __tests__ testdata fixtures examples docs scripts";
const SKIPPED_NAMES: [&str; 6] = ["test.", "test_", "tests.", ".spec.", ".min.", "dev."];

/// The project's directory. All paths are relative to it.
pub(crate) struct Project<'a> {
    pub(crate) dir: PathBuf,
    pub(crate) product: &'a dyn Product,
    failure: RefCell<Option<Error>>,
}

impl<'a> Project<'a> {
    pub(crate) fn open(dir: &Path, product: &'a dyn Product) -> Result<Self, Error> {
        let found = fs::canonicalize(dir).ok().filter(|dir| dir.is_dir());
        Ok(Self {
            dir: found.ok_or_else(|| Error::NoDirectory(dir.to_owned()))?,
            product,
            failure: RefCell::default(),
        })
    }

    pub(crate) fn dir_name(&self) -> String {
        let name = self.dir.file_name().unwrap_or_default();
        name.to_string_lossy().into_owned()
    }

    pub(crate) fn has(&self, path: &str) -> bool {
        self.dir.join(path).exists()
    }

    /// Returns the first of `paths` that is a file.
    pub(crate) fn first<'p>(&self, paths: &[&'p str]) -> Option<&'p str> {
        let is_file = |path: &&str| self.dir.join(path).is_file();
        paths.iter().copied().find(is_file)
    }

    pub(crate) fn bytes(&self, path: &str) -> Option<Vec<u8>> {
        use ErrorKind::{IsADirectory, NotADirectory, NotFound};
        let path = self.dir.join(path);
        match fs::read(&path) {
            Ok(bytes) => Some(bytes),
            Err(error) if matches!(error.kind(), NotFound | NotADirectory | IsADirectory) => None,
            Err(error) => {
                self.failure.replace(Some(Error::io("read", path)(error)));
                None
            }
        }
    }

    pub(crate) fn text(&self, path: &str) -> Option<String> {
        let about = fs::metadata(self.dir.join(path));
        if about.is_ok_and(|it| !it.is_dir() && (!it.is_file() || it.len() > MAX_TEXT_LEN)) {
            let problem = "it has more than 1 MiB, or is no regular file";
            self.failure.replace(Some(Error::syntax(path, problem)));
            return None;
        }
        self.bytes(path).map(|bytes| decode(&bytes))
    }

    /// Returns the text of a file that the project may not need, unless it is large or no text.
    pub(crate) fn small_text(&self, path: &str) -> Option<String> {
        let about = fs::metadata(self.dir.join(path)).ok()?;
        let is_small = about.is_file() && about.len() <= MAX_SOURCE_LEN;
        (is_small.then(|| self.text(path))?).filter(|text| !text.contains('\0'))
    }

    /// Refuses YAML that would take too long to parse.
    pub(crate) fn check_yaml_size(&self, path: &str, text: &str) -> Result<(), Error> {
        (self.product.check_yaml_size(text)).map_err(|problem| Error::syntax(path, problem))
    }

    /// Tells whether the file's lines end with CRLF, in any encoding.
    pub(crate) fn has_crlf(&self, path: &str) -> bool {
        self.bytes(path).is_some_and(|bytes| bytes.contains(&b'\r'))
    }

    pub(crate) fn check_reads(&self) -> Result<(), Error> {
        self.failure.take().map_or(Ok(()), Err)
    }

    /// Returns the paths of the program's own source files, those nearest to the top first.
    pub(crate) fn sources(&self) -> Vec<String> {
        let (mut sources, mut dirs) = (Vec::new(), VecDeque::from([String::new()]));
        for _ in 0..MAX_DIRS {
            let Some(dir) = dirs.pop_front() else { break };
            let entries = fs::read_dir(self.dir.join(&dir)).into_iter().flatten();
            let mut entries: Vec<_> = entries.flatten().collect();
            entries.sort_by_key(fs::DirEntry::file_name);
            for entry in entries {
                let name = entry.file_name().to_string_lossy().into_owned();
                let Ok(about) = entry.metadata() else {
                    continue;
                };
                if about.is_dir() && !name.starts_with('.') && !is_among(&name, SKIPPED_DIRS) {
                    dirs.push_back(format!("{dir}{name}/"));
                } else if is_source(&name) && sources.len() < MAX_SOURCES {
                    sources.push(format!("{dir}{name}"));
                }
            }
        }
        sources
    }

    /// Returns some files below a directory, without hidden ones.
    pub(crate) fn files_below(&self, dir: &str) -> Vec<PathBuf> {
        let (mut files, mut dirs) = (Vec::new(), VecDeque::from([PathBuf::from(dir)]));
        let mut room = MAX_SOURCES;
        while let Some(dir) = dirs.pop_front() {
            let entries = fs::read_dir(self.dir.join(&dir)).into_iter().flatten();
            for entry in entries.flatten().take(room) {
                room -= 1;
                match entry.file_type() {
                    _ if entry.file_name().as_encoded_bytes().starts_with(b".") => {}
                    Ok(kind) if kind.is_dir() => dirs.push_back(dir.join(entry.file_name())),
                    Ok(kind) if kind.is_file() => files.push(dir.join(entry.file_name())),
                    _ => {}
                }
            }
        }
        files.sort();
        files
    }

    pub(crate) fn databases_below(&self, dir: &str) -> Vec<PathBuf> {
        let mut files = self.files_below(dir);
        files.retain(|path| self.product.is_database(&self.dir.join(path)));
        files
    }
}

/// Returns a file's text with Unix line ends. A byte order mark may say that it is UTF-16.
fn decode(bytes: &[u8]) -> String {
    encoding_rs::UTF_8.decode(bytes).0.replace("\r\n", "\n")
}

fn is_among(word: &str, words: &str) -> bool {
    words.split(' ').any(|listed| listed == word)
}

fn is_source(name: &str) -> bool {
    let (_, ending) = name.rsplit_once('.').unwrap_or_default();
    is_among(ending, SOURCE_TYPES) && !SKIPPED_NAMES.iter().any(|part| name.contains(part))
}

/// Returns `path` without a leading `./`, if it stays inside the project.
pub(crate) fn inside(path: &str) -> Option<&str> {
    let path = path.trim_start_matches("./");
    let is_normal = |part| matches!(part, path::Component::Normal(_));
    Path::new(path).components().all(is_normal).then_some(path)
}
