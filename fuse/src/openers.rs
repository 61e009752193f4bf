//! The programs that have a file open, for a volume that replaces files behind the kernel's back.
//!
//! A replaced file is a new inode, and locks stay with the old one. So the volume asks here first.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::inode::Node;
use crate::mirror::locks::flocks_of;
use crate::notify::{Invalidator, KnownFile};
use crate::volume::LockRange;

/// The kernel may answer a repeated open by itself, so a note of [`Repeats`] has to expire.
const REPEAT_LIFE: Duration = Duration::from_secs(1);

/// One open of a file.
#[derive(Debug, Clone, Copy)]
pub struct Opener {
    pub(crate) handle: u64,
    /// The thread that made the call; zero where the kernel does not say.
    pub thread: u32,
    /// The time of the call.
    pub at: Instant,
    /// Whether the handle can write, and no program has closed it yet.
    pub is_writer: bool,
    /// The access mode of a watched handle. A mapping or a child can write after the close.
    pub(crate) watched_mode: Option<i32>,
}

/// A file with a watched handle that the kernel has not released.
#[derive(Debug, Clone)]
pub struct WrittenFile {
    /// The file.
    pub file: KnownFile,
    /// The time of the earliest such open.
    pub since: Instant,
    /// Whether such a handle also reads, as a shared mapping needs it (mmap(2)).
    pub may_be_mapped: bool,
}

/// The inodes that have had a watched handle since the last look.
#[derive(Debug, Default)]
pub(crate) struct Written {
    /// Order: before the table of inodes, and before `Node::open`.
    inos: Mutex<HashSet<u64>>,
    /// Those whose mapping would outlast the handle, each with its opener. A leaf lock.
    mappable: Mutex<HashSet<(u64, u32)>>,
}

impl Written {
    /// Call it once the node has the handle, and without the node's lock.
    pub(crate) fn add(&self, ino: u64, may_map: Option<u32>) {
        self.inos.lock().insert(ino);
        (self.mappable.lock()).extend(may_map.map(|process| (ino, process)));
    }
}

/// The opens that have reached a replaced file, and were answered with ESTALE. A leaf lock.
///
/// The kernel then looks the name up again, and repeats the open once (`do_filp_open` in
/// fs/namei.c). A second ESTALE would reach the program.
#[derive(Debug, Default)]
pub(crate) struct Repeats(Mutex<Vec<(u32, PathBuf, Instant)>>);

impl Repeats {
    /// Notes an open, and returns whether the kernel is to repeat it.
    pub(crate) fn send_back(&self, thread: u32, path: &Path, is_replaced: bool) -> bool {
        let mut all = self.0.lock();
        all.retain(|(.., at)| at.elapsed() < REPEAT_LIFE);
        let repeated = (all.iter()).position(|it| it.0 == thread && it.1 == path);
        match repeated {
            Some(index) => drop(all.swap_remove(index)),
            None if is_replaced => all.push((thread, path.to_owned(), Instant::now())),
            None => {}
        }
        is_replaced && repeated.is_none()
    }
}

impl KnownFile {
    /// Returns the inode number that programs see.
    #[must_use]
    pub fn ino(&self) -> u64 {
        self.node.ino
    }

    /// Returns the inode number of the backing file.
    #[must_use]
    pub fn backing_ino(&self) -> Option<u64> {
        self.node.key.map(|key| key.ino)
    }

    /// Returns the opens whose handles the kernel has not released yet.
    #[must_use]
    pub fn openers(&self) -> Vec<Opener> {
        let open = self.node.open.lock();
        let current = |opener: &Opener| Opener {
            is_writer: open.writers.iter().any(|it| it.0 == opener.handle),
            ..*opener
        };
        open.openers.iter().map(current).collect()
    }

    /// Returns when a program last opened the file for reading.
    #[must_use]
    pub fn read_at(&self) -> Option<Instant> {
        *self.node.admission.lock()
    }

    /// Runs `change` unless a program has the file open. Opens wait meanwhile.
    pub fn unless_open<T>(&self, change: impl FnOnce() -> T) -> Option<T> {
        let _admission = self.node.admission.lock();
        let is_closed = self.node.open.lock().handle_count == 0;
        is_closed.then(change)
    }
}

impl Invalidator {
    /// Returns the files that programs have open.
    #[must_use]
    pub fn open_files(&self) -> Vec<KnownFile> {
        let all = self.inodes.all().into_iter();
        all.filter(|node| !node.open.lock().openers.is_empty())
            .map(|node| KnownFile::new(node, self.inodes.clone()))
            .collect()
    }

    /// Returns the watched files that programs can still write.
    #[must_use]
    pub fn written_files(&self) -> Vec<WrittenFile> {
        let describe = |node: Arc<Node>| {
            let mut watched = node.open.lock().openers.clone();
            watched.retain(|it| it.watched_mode.is_some());
            Some(WrittenFile {
                since: watched.iter().map(|it| it.at).min()?,
                may_be_mapped: (watched.iter()).any(|it| it.watched_mode == Some(libc::O_RDWR)),
                file: KnownFile::new(node, self.inodes.clone()),
            })
        };
        let mut all = Vec::new();
        self.inodes.written.inos.lock().retain(|ino| {
            let file = self.inodes.get(*ino).and_then(describe);
            file.map(|it| all.push(it)).is_some()
        });
        all
    }

    /// Returns the watched files that processes have opened since the last call, and that they can
    /// map beyond the release of that handle. That takes passthrough.
    #[must_use]
    pub fn take_mappable(&self) -> Vec<(KnownFile, u32)> {
        let all = std::mem::take(&mut *self.inodes.written.mappable.lock());
        let known = |ino| Some(KnownFile::new(self.inodes.get(ino)?, self.inodes.clone()));
        (all.into_iter()
            .filter_map(|(ino, process)| Some((known(ino)?, process))))
        .collect()
    }

    /// Returns whether a file has a lock that the mount serves. The kernel has all others.
    #[must_use]
    pub fn serves_lock_on(&self, file: &KnownFile) -> bool {
        let locks = self.locks.lock();
        let is_locked = |file| !locks.table.holders(file, LockRange::ALL).is_empty();
        is_locked(file.ino()) || is_locked(flocks_of(file.ino()))
    }
}
