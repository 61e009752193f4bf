//! A store in a directory. A file is written under another name, synced, and then named.
//!
//! `object_store` has such a store too. It cannot set the modification time, by which Litestream
//! restores, and it lists a whole tree to find one name.
//!
//! A share that is not mounted looks like a missing or an empty directory. So a directory that has
//! held a backup is never created again, and never counts as empty on another device.

use std::collections::BinaryHeap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, BufWriter, ErrorKind, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::{Entry, Files, PAGE_COUNT, Store, Traffic, Upload};
use crate::Error;

/// Each backup has this folder, because its claim is there.
const OWN: &str = ".litefs";
/// The folder of unfinished files.
const UNFINISHED: &str = ".litefs/unfinished";
/// An unfinished file that nobody has written for so long is left from a crash.
const ABANDONED_SECONDS: i64 = 3600;

pub(super) struct Directory {
    root: PathBuf,
    /// A leaf lock.
    past: Mutex<Past>,
}

/// Whether a directory is known to have held a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Past {
    Unused,
    /// An earlier process has seen the backup.
    Used,
    /// This process has seen it, on this device.
    SeenOn(u64),
}

/// Returns whether a directory has a backup of litefs now.
#[must_use]
pub fn has_backup(root: &Path) -> bool {
    root.join(OWN).is_dir()
}

fn failed<'a>(what: &'a str, path: &'a Path) -> impl Fn(io::Error) -> Error + 'a {
    move |error| Error::Store(format!("{what} {}: {error}", path.display()))
}

/// Creates a directory and its parents durably.
fn create_dir(dir: &Path) -> io::Result<()> {
    let Some(parent) = dir.parent().filter(|_| !dir.is_dir()) else {
        return Ok(());
    };
    create_dir(parent)?;
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => File::open(parent)?.sync_all(),
    }
}

impl Directory {
    pub(super) fn new(root: &Path, was_used: bool) -> Directory {
        Directory {
            root: root.to_owned(),
            past: Mutex::new(if was_used { Past::Used } else { Past::Unused }),
        }
    }

    /// Fails if the directory has vanished. One that was only emptied can be filled again.
    fn check_is_there(&self) -> Result<(), Error> {
        let device = fs::metadata(&self.root).ok().map(|root| root.dev());
        let (has_backup, mut past) = (has_backup(&self.root), self.past.lock());
        match (device, *past) {
            (Some(device), _) if has_backup => *past = Past::SeenOn(device),
            (Some(device), Past::SeenOn(seen)) if device == seen => {}
            (_, Past::Unused) => {}
            _ => {
                return Err(Error::Store(format!(
                    "the backup in {} has vanished: mount its disk or share again. If the backup \
                     is lost for good, create the directory {} to begin a new one",
                    self.root.display(),
                    self.root.join(OWN).display()
                )));
            }
        }
        Ok(())
    }

    fn new_file(&self, key: &str, time_ms: Option<i64>) -> Result<NewFile, Error> {
        self.check_is_there()?;
        let dir = self.root.join(UNFINISHED);
        create_dir(&dir).map_err(failed("create directory", &dir))?;
        let unfinished = dir.join(format!("{:016x}", rand::random::<u64>()));
        let mut options = OpenOptions::new();
        let opened = (options.write(true).create_new(true).mode(0o600)).open(&unfinished);
        Ok(NewFile {
            out: BufWriter::with_capacity(64 << 10, opened.map_err(failed("create", &unfinished))?),
            path: self.root.join(key),
            unfinished,
            time_ms,
        })
    }

    fn write(&self, key: &str, bytes: &[u8], time_ms: Option<i64>) -> Result<NewFile, Error> {
        let mut file = self.new_file(key, time_ms)?;
        (file.out.write_all(bytes)).map_err(failed("write", &file.path))?;
        Ok(file)
    }

    /// Frees the room of large files that a crash has left. `newest` tells the file system's time.
    fn remove_abandoned(&self, newest: &File) -> io::Result<()> {
        let now = newest.metadata()?.ctime();
        for entry in fs::read_dir(self.root.join(UNFINISHED))? {
            let entry = entry?;
            if now - entry.metadata()?.ctime() > ABANDONED_SECONDS {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }
}

impl Files for Directory {
    fn has_s3_layout(&self) -> bool {
        false
    }

    fn list(&self, folder: &str, after: &str) -> Result<Vec<Entry>, Error> {
        self.check_is_there()?;
        let dir = self.root.join(folder);
        let entries = match fs::read_dir(&dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(failed("list", &dir))?,
        };
        let mut first = BinaryHeap::new();
        for entry in entries {
            let entry = entry.map_err(failed("list", &dir))?;
            let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
            let name = entry.file_name().into_string().ok();
            first.extend(name.filter(|name| name.as_str() > after && !is_dir));
            if first.len() > PAGE_COUNT {
                first.pop();
            }
        }
        let mut found = Vec::new();
        for name in first.into_sorted_vec() {
            match fs::metadata(dir.join(&name)) {
                Ok(file) => found.push(Entry {
                    name,
                    len: file.len(),
                    // The modification time is that of the last commit.
                    modified_ms: file.ctime() * 1000 + file.ctime_nsec() / 1_000_000,
                }),
                // A short page would look like the end of the folder.
                Err(error)
                    if error.kind() == ErrorKind::NotFound && !dir.join(name).is_symlink() =>
                {
                    return self.list(folder, after);
                }
                Err(error) => return Err(failed("list", &dir)(error)),
            }
        }
        Ok(found)
    }

    fn read(&self, key: &str, range: Range<u64>) -> Result<Bytes, Error> {
        let path = self.root.join(key);
        let read = || {
            let file = File::open(&path)?;
            let len = (file.metadata()?.len().min(range.end)).saturating_sub(range.start);
            let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
            file.read_exact_at(&mut bytes, range.start)?;
            Ok(bytes.into())
        };
        read().map_err(|error: io::Error| match error.kind() {
            ErrorKind::NotFound => {
                (self.check_is_there().err()).unwrap_or_else(|| Error::Missing(key.to_owned()))
            }
            _ => failed("read", &path)(error),
        })
    }
}

impl Store for Directory {
    fn create(&self, key: &str, bytes: Bytes, time_ms: Option<i64>) -> Result<(), Error> {
        let mut file = self.write(key, &bytes, time_ms)?;
        (file.name(RenameFlags::NOREPLACE)).map_err(|error| match error.kind() {
            ErrorKind::AlreadyExists => Error::Exists(key.to_owned()),
            _ => failed("write", &file.path)(error),
        })
    }

    fn put(&self, key: &str, bytes: Bytes, time_ms: Option<i64>) -> Result<(), Error> {
        Box::new(self.write(key, &bytes, time_ms)?).finish()
    }

    fn begin(&self, key: &str, _: u64, time_ms: Option<i64>) -> Result<Box<dyn Upload>, Error> {
        let file = self.new_file(key, time_ms)?;
        // Another writer may be finishing a file just now. The next upload looks again.
        let _ = self.remove_abandoned(file.out.get_ref());
        Ok(Box::new(file))
    }

    fn delete(&self, keys: &[String]) -> Result<(), Error> {
        for path in keys.iter().map(|key| self.root.join(key)) {
            match fs::remove_file(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                removed => removed.map_err(failed("remove", &path))?,
            }
        }
        Ok(())
    }

    fn folders(&self) -> Result<Vec<String>, Error> {
        let entries = match fs::read_dir(&self.root) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(failed("list", &self.root))?,
        };
        let dirs = entries
            .flatten()
            .filter(|entry| entry.path().join("ltx").is_dir());
        Ok(dirs
            .filter_map(|entry| entry.file_name().into_string().ok())
            .collect())
    }

    fn traffic(&self) -> Traffic {
        Traffic::default()
    }
}

struct NewFile {
    out: BufWriter<File>,
    path: PathBuf,
    unfinished: PathBuf,
    time_ms: Option<i64>,
}

impl NewFile {
    fn name(&mut self, flags: RenameFlags) -> io::Result<()> {
        self.out.flush()?;
        let file = self.out.get_ref();
        if let Some(ms) = self.time_ms.and_then(|ms| u64::try_from(ms).ok()) {
            file.set_modified(UNIX_EPOCH + Duration::from_millis(ms))?;
        }
        file.sync_all()?;
        let dir = self.path.parent().unwrap_or(&self.path);
        // The directory may have vanished during a long upload.
        fs::metadata(&self.unfinished)?;
        create_dir(dir)?;
        match renameat_with(CWD, &self.unfinished, CWD, &self.path, flags) {
            // NFS knows no flags (rename(2)). A link fails too if its name is taken.
            Err(Errno::INVAL) => fs::hard_link(&self.unfinished, &self.path)?,
            renamed => renamed?,
        }
        File::open(dir)?.sync_all()
    }
}

impl Write for NewFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes);
        written.map_err(|error| io::Error::other(failed("write", &self.path)(error)))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for NewFile {
    fn finish(mut self: Box<Self>) -> Result<(), Error> {
        (self.name(RenameFlags::empty())).map_err(failed("write", &self.path))
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        // A finished file no longer has this name.
        let _ = fs::remove_file(&self.unfinished);
    }
}
