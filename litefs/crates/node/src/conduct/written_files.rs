//! Finds the files that were written in the programs' working directory since the node's start.
//!
//! A file whose time of change lies before its birth was deployed: `tar`, `rsync` and `litefs dev`
//! keep the time of the original. It does not count.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, Metadata};
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use litefs_api::conduct::{Written, digest};
use litefs_base::clock::ms_of;
use litefs_base::files::{is_database, open_regular};
use litefs_store::is_scratch;

/// A walk ends after so many names. One that takes longer than `PATIENCE` has no result.
const MAX_NAME_COUNT: usize = 20_000;
const PATIENCE: Duration = Duration::from_millis(600);
const MAX_PLACE_COUNT: usize = 20;
/// The contents count in a place with so few files, up to this length of each.
const FEW_FILES: usize = 16;
const HEAD_LEN: u64 = 4096;

#[derive(Debug, Default)]
pub(super) struct Walk {
    pub(super) places: BTreeMap<String, Written>,
    pub(super) databases: Vec<PathBuf>,
}

/// When a file was written, its path below the working directory, and its length.
type File = (i64, PathBuf, u64);

pub(super) fn walk(top: &Path, since_ms: i64) -> Option<Walk> {
    let (began, device) = (Instant::now(), top.metadata().ok()?.dev());
    let mut walk = Walk::default();
    let (mut written, mut with_old_files) = (Vec::new(), BTreeSet::new());
    let (mut dirs, mut room) = (VecDeque::from([PathBuf::new()]), MAX_NAME_COUNT);
    while let Some(dir) = dirs.pop_front().filter(|_| room > 0) {
        let entries = fs::read_dir(top.join(&dir)).into_iter().flatten();
        for entry in entries.map_while(Result::ok).take(room) {
            room -= 1;
            if began.elapsed() > PATIENCE {
                return None;
            }
            let path = dir.join(entry.file_name());
            let Some(file) = entry.metadata().ok().filter(|_| !is_scratch(&path)) else {
                continue;
            };
            if file.is_dir() {
                // Another file system may be shared storage.
                if file.dev() == device && !holds_packages(&entry.path()) {
                    dirs.push_back(path);
                }
            } else if let Some(ms) = written_ms(&file).filter(|ms| *ms >= since_ms) {
                match is_database(&entry.path()) {
                    true => walk.databases.push(entry.path()),
                    false => written.push((ms, path, file.len())),
                }
            } else if file.len() > 0 && !entry.file_name().as_encoded_bytes().starts_with(b".") {
                with_old_files.extend(path.iter().next().map(ToOwned::to_owned));
            }
        }
    }
    let mut places: BTreeMap<String, Vec<File>> = BTreeMap::new();
    for file in written {
        let is_mixed = (file.1.iter().next()).is_some_and(|top| with_old_files.contains(top));
        (places.entry(place(&file.1, is_mixed)).or_default()).push(file);
    }
    let places = places.into_iter().take(MAX_PLACE_COUNT);
    walk.places = (places.map(|(place, files)| (place, summary(top, files)))).collect();
    Some(walk)
}

fn holds_packages(dir: &Path) -> bool {
    ["node_modules", "site-packages", ".git"].map(|name| dir.ends_with(name)) != [false; 3]
}

fn written_ms(file: &Metadata) -> Option<i64> {
    let modified = file.modified().ok()?;
    let is_deployed = file.created().is_ok_and(|birth| modified < birth);
    ms_of(modified).filter(|_| file.is_file() && file.len() > 0 && !is_deployed)
}

/// Returns whether a path is fit for a report. The name of a session or an upload may be a key.
fn is_plain(path: &Path) -> bool {
    let is_plain = |c: char| c.is_ascii_alphabetic() || "-_.".contains(c);
    (path.iter()).all(|name| name.len() <= 24 && name.to_string_lossy().chars().all(is_plain))
}

/// Returns the first name of a path: that of a top directory, or of a file at the top. A mixed top
/// directory has the program's own files too, as `public` does. The next one then counts.
fn place(path: &Path, is_mixed: bool) -> String {
    let second = PathBuf::from_iter(path.iter().take(2));
    if is_mixed && second != path && is_plain(&second) {
        return format!("{}/", second.display());
    }
    let first = Path::new(path.iter().next().unwrap_or_default());
    match (is_plain(first), first == path) {
        (true, true) => first.display().to_string(),
        (true, false) => format!("{}/", first.display()),
        (false, _) => "./".to_owned(),
    }
}

fn summary(top: &Path, mut files: Vec<File>) -> Written {
    files.sort();
    let of_file = |(_, path, len): &File| {
        let mut head = Vec::new();
        if files.len() <= FEW_FILES {
            // A file that has gone meanwhile counts as empty.
            let file = open_regular(&top.join(path));
            let _ = file.and_then(|file| file.take(HEAD_LEN).read_to_end(&mut head));
        }
        digest([
            path.as_os_str().as_encoded_bytes(),
            &len.to_le_bytes(),
            &head,
        ])
    };
    let [a, b, c, d] = (files.iter().map(of_file).fold(0, u32::wrapping_add)).to_le_bytes();
    // A deeper path may have a person's name.
    let is_fit = |path: &Path| is_plain(path) && path.iter().count() <= 2;
    let example = files.iter().find(|(_, path, _)| is_fit(path));
    Written {
        digest: u16::from_le_bytes([a ^ c, b ^ d]),
        last_ms: files.last().map_or(0, |(ms, ..)| *ms),
        example: example.map(|(_, path, _)| path.display().to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn walk_of(files: &[(&str, &str)]) -> Walk {
        let dir = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        walk(dir.path(), 0).unwrap()
    }

    #[test]
    fn uploads_and_secrets_count_and_scratch_files_and_keys_in_names_do_not_show() {
        let walk = walk_of(&[
            ("media/a/cat.png", "x"),
            ("sessions/sess_4f2a", "x"),
            ("secret.key", "x"),
            ("app/__pycache__/a.pyc", "x"),
            ("log/production.log", "x"),
            ("tmp/pids/server.pid", "1"),
            ("node_modules/a/b", "x"),
        ]);
        let places = walk.places.iter();
        assert_eq!(
            Vec::from_iter(places.map(|(place, it)| (place.as_str(), it.example.as_deref()))),
            [
                ("media/", None),
                ("secret.key", Some("secret.key")),
                ("sessions/", None)
            ]
        );
    }

    #[test]
    fn uploads_beside_deployed_files_are_named_by_their_own_directory() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("public/uploads/7")).unwrap();
        fs::write(dir.path().join("public/uploads/7/cat.png"), "x").unwrap();
        let deployed = dir.path().join("public/index.html");
        fs::write(&deployed, "x").unwrap();
        let file = fs::File::open(deployed).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
        let places = walk(dir.path(), 1).unwrap().places;
        assert_eq!(Vec::from_iter(places.keys()), ["public/uploads/"]);
    }

    #[test]
    fn the_digest_tells_two_secrets_of_one_length_apart() {
        let digest = |text| walk_of(&[("key", text)]).places["key"].digest;
        assert_eq!(digest("one"), digest("one"));
        assert_ne!(digest("one"), digest("two"));
    }
}
