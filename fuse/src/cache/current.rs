//! Reads a backing file as programs see it, including what they have only written to the cache.
//!
//! One table for the whole process lists the files that must be read through a mount. Its key is
//! the identity of the backing file, so a caller needs nothing but the path.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io;
use std::mem::ManuallyDrop;
use std::ops::Deref;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use parking_lot::RwLock;
use rustix::fs::{AtFlags, StatxFlags};

use super::maintenance::Job;
use super::rescue::Entry;
use crate::inode::BackingKey;

/// By device and inode number of the backing file. A leaf lock.
static LISTED: RwLock<BTreeMap<(u64, u64), Arc<OwnFile>>> = RwLock::new(BTreeMap::new());

/// A descriptor of the daemon in its own mount. The thread `cache` closes it.
#[derive(Debug)]
pub(super) struct OwnFile {
    file: ManuallyDrop<File>,
    jobs: mpsc::Sender<Job>,
}

impl OwnFile {
    pub(super) fn new(file: File, jobs: mpsc::Sender<Job>) -> OwnFile {
        let file = ManuallyDrop::new(file);
        OwnFile { file, jobs }
    }
}

impl Deref for OwnFile {
    type Target = File;

    fn deref(&self) -> &File {
        &self.file
    }
}

impl Drop for OwnFile {
    fn drop(&mut self) {
        // SAFETY: the field is not used again.
        let file = unsafe { ManuallyDrop::take(&mut self.file) };
        // Without the thread the mount is gone, and the close does not wait.
        let _ = self.jobs.send(Job::Close(file));
    }
}

/// A file's place in the table, and in the guard's list. Dropping it removes both.
#[derive(Debug)]
pub(super) struct Listed {
    key: (u64, u64),
    /// Before `own`, because the guard must not find a descriptor that is closed.
    rescue: Entry,
    own: Arc<OwnFile>,
}

impl Listed {
    /// Lists a file. The guard saves its cache into `backing`, if there is one.
    pub(super) fn new(
        key: BackingKey,
        ino: u64,
        own: Arc<OwnFile>,
        backing: Option<&Arc<File>>,
    ) -> io::Result<Listed> {
        let rescue = Entry::new(own.as_raw_fd(), ino, backing.cloned())?;
        let key = (key.dev, key.ino);
        LISTED.write().insert(key, own.clone());
        Ok(Listed { key, rescue, own })
    }

    pub(super) fn own(&self) -> Arc<OwnFile> {
        self.own.clone()
    }

    /// Keeps the guard from saving the bytes from `len` on.
    pub(super) fn limit_rescue(&self, len: u64) {
        self.rescue.limit(len);
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        let mut listed = LISTED.write();
        // A file that was cut off may have been listed again, under another inode of the mount.
        if (listed.get(&self.key)).is_some_and(|own| Arc::ptr_eq(own, &self.own)) {
            listed.remove(&self.key);
        }
    }
}

fn find(backing: &Metadata) -> Option<Arc<OwnFile>> {
    find_by((backing.dev(), backing.ino()))
}

fn find_by(key: (u64, u64)) -> Option<Arc<OwnFile>> {
    LISTED.read().get(&key).cloned()
}

/// Returns the device and the inode number. To ask for the times too would cost the next sync a
/// request (`set_mtime` in `mirror::attributes`).
fn identity(file: &File) -> io::Result<(u64, u64)> {
    let found = rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::INO)?;
    let device = rustix::fs::makedev(found.stx_dev_major, found.stx_dev_minor);
    Ok((device, found.stx_ino))
}

/// Returns a path that leads to an open file, and to no other.
pub(super) fn path_of(file: &File) -> PathBuf {
    format!("/proc/thread-self/fd/{}", file.as_raw_fd()).into()
}

/// A backing file, opened to read its current contents. It dereferences to the file to read.
///
/// Any thread may use it, also in a hook. Open it again after a program may have begun to write.
#[derive(Debug)]
pub struct Current {
    backing: File,
    cached: Option<Arc<OwnFile>>,
}

/// The attributes of a file as programs see them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CurrentMetadata {
    /// Length in bytes.
    pub len: u64,
    /// Time of the last write: seconds since 1970, and nanoseconds.
    pub mtime: (i64, i64),
    /// Inode number of the backing file.
    pub ino: u64,
}

impl Current {
    /// Opens a file of the backing directory.
    ///
    /// # Errors
    /// As `open(2)`.
    pub fn open(path: &Path) -> io::Result<Current> {
        Current::of(File::open(path)?)
    }

    /// Finds the current contents of an open backing file.
    ///
    /// # Errors
    /// As `fstat(2)`.
    pub fn of(backing: File) -> io::Result<Current> {
        let is_any_listed = !LISTED.read().is_empty();
        let cached = match is_any_listed {
            true => find_by(identity(&backing)?),
            false => None,
        };
        Ok(Current { backing, cached })
    }

    /// Returns the backing file.
    #[must_use]
    pub fn into_backing(self) -> File {
        self.backing
    }

    /// Returns whether reads go through the mount.
    #[must_use]
    pub fn is_cached(&self) -> bool {
        self.cached.is_some()
    }

    /// Returns the attributes as they are now, even if a program began to write after the open.
    ///
    /// # Errors
    /// As `fstat(2)`.
    pub fn stat(&self) -> io::Result<CurrentMetadata> {
        CurrentMetadata::of(&self.backing.metadata()?)
    }

    /// Calls `watch` with a path on which inotify reports programs' writes to a backing file.
    pub fn with_watched_path<T>(path: &Path, watch: impl FnOnce(&Path) -> T) -> T {
        match path.metadata().ok().as_ref().and_then(find) {
            Some(own) => watch(&path_of(&own)),
            None => watch(path),
        }
    }
}

impl Deref for Current {
    type Target = File;

    fn deref(&self) -> &File {
        self.cached.as_deref().map_or(&self.backing, |own| own)
    }
}

impl CurrentMetadata {
    /// Returns the attributes of a file of the backing directory. Does not wait for the daemon.
    ///
    /// # Errors
    /// As `stat(2)`.
    pub fn at(path: &Path) -> io::Result<CurrentMetadata> {
        CurrentMetadata::of(&path.metadata()?)
    }

    /// Returns the current attributes of the backing file that has the attributes `backing`.
    ///
    /// # Errors
    /// As `fstat(2)`.
    pub fn of(backing: &Metadata) -> io::Result<CurrentMetadata> {
        let mut current = CurrentMetadata::from(backing);
        if let Some(own) = find(backing) {
            let known = super::known_to_kernel(&own)?;
            current.len = known.stx_size;
            current.mtime = (known.stx_mtime.tv_sec, known.stx_mtime.tv_nsec.into());
        }
        Ok(current)
    }
}

impl From<&Metadata> for CurrentMetadata {
    fn from(metadata: &Metadata) -> CurrentMetadata {
        CurrentMetadata {
            len: metadata.len(),
            mtime: (metadata.mtime(), metadata.mtime_nsec()),
            ino: metadata.ino(),
        }
    }
}
