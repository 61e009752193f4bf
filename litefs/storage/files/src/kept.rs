//! Files that were moved aside, because they differ from the cluster's (INV-FILES-4).
//!
//! ```text
//! <data>/lost-files/files-<ms since 1970>/<path in the mount>
//! ```
//!
//! `undone-files` has the versions of a failed migration in the same way, and `unclosed-files` the
//! files that were open at a kill. Both are listed, but raise no alarm. The oldest of the latter
//! make room for new ones. They have writes that were never closed, or a version that a program had
//! begun to overwrite, and a power cut on one machine loses both.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use litefs_base::clock::wall_ms;
use litefs_base::room::Room;

const DIR: &str = "lost-files";
const UNDONE_DIR: &str = "undone-files";
const UNCLOSED_DIR: &str = "unclosed-files";
const PREFIX: &str = "files-";
/// Files that are moved within this time share a directory.
const TOGETHER_MS: i64 = 60_000;
/// Copies that litefs can do without take this part of the volume at most.
const SHARE: u64 = 16;
const MAX_NAMED_COUNT: usize = 20;

/// Files that were moved aside together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Kept {
    /// The name of the directory.
    pub id: String,
    /// When the first was moved, in milliseconds since 1970.
    pub when_ms: i64,
    /// Each has its path in the mount below this.
    pub dir: PathBuf,
    /// How many there are.
    pub count: u64,
    /// Their bytes.
    pub len: u64,
    /// The paths of the first few.
    pub some: Vec<PathBuf>,
}

/// Chooses where files go.
#[derive(Debug)]
pub(crate) struct Keeper {
    dir: PathBuf,
    began_ms: i64,
    /// Earlier directories are removed while they have more bytes.
    max_len: u64,
}

impl Keeper {
    pub(crate) fn new(data_dir: &Path) -> Keeper {
        Keeper::within(data_dir.join(DIR), u64::MAX)
    }

    pub(crate) fn of_undone(data_dir: &Path) -> Keeper {
        Keeper::within(data_dir.join(UNDONE_DIR), u64::MAX)
    }

    pub(crate) fn of_unclosed(data_dir: &Path) -> Keeper {
        let max_len = Room::of(data_dir).map_or(u64::MAX, |room| room.volume_bytes / SHARE);
        Keeper::within(data_dir.join(UNCLOSED_DIR), max_len)
    }

    fn within(dir: PathBuf, max_len: u64) -> Keeper {
        Keeper {
            dir,
            began_ms: 0,
            max_len,
        }
    }

    /// Removes the oldest directories that are beyond the limit.
    fn prune(&self) {
        let mut len = 0;
        for kept in list_in(std::slice::from_ref(&self.dir)).iter().rev() {
            len += kept.len;
            if len > self.max_len {
                let dir = kept.dir.display();
                match fs::remove_dir_all(&kept.dir) {
                    Ok(()) => {
                        tracing::info!(%dir, "removed old copies of files that were open at a kill")
                    }
                    Err(error) => tracing::warn!(%dir, %error, "cannot remove old copies of files"),
                }
            }
        }
    }

    /// Returns a free place for a file, in a directory that exists.
    pub(crate) fn place_for(&mut self, path: &Path) -> io::Result<PathBuf> {
        if !(0..TOGETHER_MS).contains(&(wall_ms() - self.began_ms)) {
            if self.max_len < u64::MAX {
                self.prune();
            }
            self.began_ms = wall_ms();
        }
        loop {
            let dir = self.dir.join(format!("{PREFIX}{}", self.began_ms));
            let place = dir.join(path);
            // A kept link must not lead a later file elsewhere.
            let mut above = place.ancestors().skip(1).take_while(|it| *it != dir);
            let is_blocked = above.any(|it| it.symlink_metadata().is_ok_and(|it| !it.is_dir()));
            if !is_blocked && place.symlink_metadata().is_err() {
                let mut builder = fs::DirBuilder::new();
                builder
                    .recursive(true)
                    .mode(0o700)
                    .create(place.parent().unwrap_or(&dir))?;
                return Ok(place);
            }
            self.began_ms += 1;
        }
    }
}

fn when_of(id: &str) -> Option<i64> {
    let digits = id.strip_prefix(PREFIX)?;
    digits
        .bytes()
        .all(|byte| byte.is_ascii_digit())
        .then(|| digits.parse().ok())?
}

/// Returns whether a node has moved files aside.
#[must_use]
pub fn has_any(data_dir: &Path) -> bool {
    fs::read_dir(data_dir.join(DIR)).is_ok_and(|mut all| all.next().is_some())
}

/// Returns whether a copy of `len` bytes keeps the directory within a sixteenth of the volume.
pub(crate) fn has_room(data_dir: &Path, len: u64) -> bool {
    Room::of(data_dir).is_none_or(|room| {
        // Each file and each directory takes a block at least.
        let taken = list_in(&[data_dir.join(DIR)])
            .into_iter()
            .map(|it| it.len + (it.count + 2) * 4096);
        taken.sum::<u64>() + len <= room.volume_bytes / SHARE
            && len + room.floor() / 2 <= room.free_bytes
    })
}

/// Lists the files that a node has moved aside, oldest first. It reads all their names.
#[must_use]
pub fn list(data_dir: &Path) -> Vec<Kept> {
    list_in(&[DIR, UNDONE_DIR, UNCLOSED_DIR].map(|dir| data_dir.join(dir)))
}

fn list_in(parents: &[PathBuf]) -> Vec<Kept> {
    let dirs = parents.iter().flat_map(fs::read_dir).flatten().flatten();
    let describe = |dir: fs::DirEntry| {
        let (id, dir) = (dir.file_name().into_string().ok()?, dir.path());
        let mut kept = Kept {
            when_ms: when_of(&id)?,
            id,
            dir,
            count: 0,
            len: 0,
            some: Vec::new(),
        };
        let mut left = vec![PathBuf::new()];
        while let Some(dir) = left.pop() {
            for entry in fs::read_dir(kept.dir.join(&dir))
                .into_iter()
                .flatten()
                .flatten()
            {
                let path = dir.join(entry.file_name());
                match entry.metadata() {
                    Ok(found) if found.is_dir() => left.push(path),
                    Ok(found) => {
                        (kept.count, kept.len) = (kept.count + 1, kept.len + found.len());
                        kept.some
                            .extend((kept.some.len() < MAX_NAMED_COUNT).then_some(path));
                    }
                    Err(_) => {}
                }
            }
        }
        kept.some.sort();
        (kept.count > 0).then_some(kept)
    };
    let mut all = Vec::from_iter(dirs.filter_map(describe));
    all.sort_by_key(|kept| kept.when_ms);
    all
}

/// Removes files that were moved aside. Returns whether there are any with that id.
///
/// # Errors
/// The disk fails.
pub fn discard(data_dir: &Path, id: &str) -> io::Result<bool> {
    let dirs = [DIR, UNDONE_DIR, UNCLOSED_DIR].map(|dir| data_dir.join(dir).join(id));
    match (dirs.iter()).find(|dir| when_of(id).is_some() && dir.is_dir()) {
        Some(dir) => fs::remove_dir_all(dir).map(|()| true),
        None => Ok(false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_unclosed_files_make_room_and_other_kept_files_stay() {
        let data = tempfile::tempdir().unwrap();
        for (parent, no) in [
            (DIR, 1),
            (UNCLOSED_DIR, 2),
            (UNCLOSED_DIR, 3),
            (UNCLOSED_DIR, 4),
        ] {
            let dir = data.path().join(format!("{parent}/{PREFIX}{no}"));
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join("log"), [0; 10]).unwrap();
        }
        let unclosed = Keeper::within(data.path().join(UNCLOSED_DIR), 25);
        for mut keeper in [Keeper::new(data.path()), unclosed] {
            keeper.place_for("log".as_ref()).unwrap();
        }
        let left = list(data.path()).into_iter().map(|kept| kept.when_ms);
        assert_eq!(Vec::from_iter(left), [1, 3, 4]);
    }

    #[test]
    fn a_kept_file_never_takes_the_place_of_another_or_goes_through_a_link() {
        let data = tempfile::tempdir().unwrap();
        let mut keeper = Keeper::new(data.path());
        std::os::unix::fs::symlink(data.path(), keeper.place_for("link".as_ref()).unwrap())
            .unwrap();
        for text in ["one", "two"] {
            fs::write(keeper.place_for("link/a".as_ref()).unwrap(), text).unwrap();
        }
        assert!(!data.path().join("a").exists());
        let all = list(data.path());
        assert_eq!(Vec::from_iter(all.iter().map(|kept| kept.count)), [1, 1, 1]);
        assert!(!discard(data.path(), "files-1/../..").unwrap());
        assert!(discard(data.path(), &all[1].id).unwrap());
        assert_eq!(list(data.path()).len(), 2);
    }
}
