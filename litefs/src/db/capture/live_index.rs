//! Reads the wal-index that programs on the primary use. It decides which frames are committed.
//!
//! A commit frame alone does not decide. A program can be killed after it wrote the frame and
//! before it updated the wal-index. The next writer then overwrites the frame (`walFrames` in
//! wal.c).
//!
//! | how the kernel serves `-shm` | where its bytes are | how litefs reads them |
//! |---|---|---|
//! | by passthrough | in the backing file | from that file |
//! | from user space | in the mount's page cache, until writeback | by a descriptor in the mount |
//!
//! litefs opens that descriptor before the first write to the WAL, and closes it with the last
//! program. The kernel answers a read of a cached page without a request to the daemon
//! (`fuse_cache_read_iter` in fs/fuse/file.c). A page that was evicted needs a session thread, and
//! all of those may be waiting for the caller. So a thread of its own uses the descriptor, and
//! callers wait for a limited time.
//!
//! INV-DB-7: while programs use a wal-index, only commits that it shows are captured from the WAL.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use sqlite_format::wal_index::{HEADER_LEN, WalIndexHeader};

use crate::base::files::{read_full, with_suffix};
use crate::db::{Db, DbError};

/// A caller waits in steps, so that a process that was stopped does not give up when it continues.
const WAIT_STEP: Duration = Duration::from_millis(100);
const WAIT_STEP_COUNT: u32 = 50;
/// A writer updates the two copies of the header one after the other.
const HEADER_TRY_COUNT: u32 = 100;

/// The daemon's descriptor of a wal-index in the mount.
#[derive(Debug, Default)]
pub(in crate::db) enum MountedIndex {
    /// No program has written the WAL since the wal-index was built.
    #[default]
    Closed,
    Open {
        file: Arc<File>,
        backing_ino: u64,
    },
    /// The wal-index could not be opened. The frames decide until programs build a new one.
    Unavailable,
}

/// The header of the wal-index that programs use.
#[derive(Debug, Clone, Copy)]
pub(in crate::db) enum LiveHeader {
    /// There is no such wal-index. The next program builds one from the frames.
    Absent,
    /// A program is writing the header, or died while it did.
    Invalid,
    Valid(WalIndexHeader),
}

type Job = Box<dyn FnOnce() + Send>;

/// The thread that opens, reads and closes wal-indexes in the mount. It starts with the first job
/// and ends with the node. Its queue holds one job for each waiting thread, and files to close.
#[derive(Debug, Default)]
pub struct IndexReader(OnceLock<mpsc::Sender<Job>>);

impl IndexReader {
    fn submit(&self, job: impl FnOnce() + Send + 'static) {
        let jobs = self.0.get_or_init(|| {
            let (jobs, queue) = mpsc::channel::<Job>();
            std::thread::spawn(move || queue.into_iter().for_each(|job| job()));
            jobs
        });
        // If the thread is gone, the job is dropped, and `run` reports that.
        let _ = jobs.send(Box::new(job));
    }

    fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        let (answer, answered) = mpsc::sync_channel(1);
        self.submit(move || drop(answer.send(job())));
        for _ in 0..WAIT_STEP_COUNT {
            match answered.recv_timeout(WAIT_STEP) {
                Err(RecvTimeoutError::Timeout) => {}
                result => return result.map_err(io::Error::other),
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }
}

impl Db {
    /// Counts a program that opens the wal-index.
    pub fn index_opened(&self) {
        self.index_users.fetch_add(1, Ordering::AcqRel);
        self.detach_replaced_index();
    }

    /// Counts a program that closes the wal-index.
    pub fn index_closed(&self) {
        let mut index = self.mounted_index.lock();
        let users = &self.index_users;
        if users.fetch_update(Ordering::AcqRel, Ordering::Acquire, |n| n.checked_sub(1)) == Ok(1) {
            self.close_index(&mut index);
        }
    }

    /// Returns whether a program has the wal-index open.
    #[must_use]
    pub fn is_index_open(&self) -> bool {
        self.index_users.load(Ordering::Acquire) > 0
    }

    /// Returns whether programs use a wal-index that litefs can read.
    pub(in crate::db) fn trusts_index(&self) -> bool {
        self.is_index_open() && (self.node.shm_is_shared() || self.attached_index().is_some())
    }

    /// Returns whether [`attach_index`](Db::attach_index) would use the mount.
    #[must_use]
    pub fn needs_index_attached(&self) -> bool {
        !self.node.shm_is_shared()
            && self.is_index_open()
            && matches!(*self.mounted_index.lock(), MountedIndex::Closed)
            && !self.is_closed.load(Ordering::Acquire)
            && self.backing_index_ino().is_some()
    }

    /// Opens the wal-index in the mount, if that is needed. A program is about to write the WAL.
    pub fn attach_index(&self) {
        if !self.needs_index_attached() {
            return;
        }
        let Some(backing_ino) = self.backing_index_ino() else {
            return;
        };
        let (node, path) = (self.node.clone(), with_suffix(&self.paths.mounted, "-shm"));
        let open = move || node.in_mount(|| File::open(path)).map(Arc::new);
        let mut opened = match self.node.mount.index_reader.run(open).flatten() {
            Ok(file) => MountedIndex::Open { file, backing_ino },
            Err(error) => {
                tracing::warn!(
                    db = %self.name, %error,
                    "cannot open the wal-index in the mount: replicas may get the last commit of a \
                     program that is killed, although it did not take place"
                );
                MountedIndex::Unavailable
            }
        };
        // This waits for a capture that goes by the frames: it must not see the coming write.
        let mut inner = self.lock();
        // The wal-index was built from the frames, so it shows all that was written before.
        inner.settle_pending();
        inner.forget_index_change();
        let mut index = self.mounted_index.lock();
        if self.is_index_open() {
            std::mem::swap(&mut *index, &mut opened);
        }
        self.close_index(&mut opened);
    }

    /// Closes the wal-index in the mount. A program is about to build a new one.
    pub fn detach_index(&self) {
        self.close_index(&mut self.mounted_index.lock());
    }

    /// Closes the wal-index in the mount and waits for that: an open file keeps a mount busy.
    pub(in crate::db) fn detach_index_for_unmount(&self) {
        self.detach_index();
        if let Err(error) = self.node.mount.index_reader.run(|| ()) {
            tracing::warn!(db = %self.name, %error, "cannot close the wal-index in the mount");
        }
    }

    fn detach_replaced_index(&self) {
        let mut index = self.mounted_index.lock();
        if let MountedIndex::Open { backing_ino, .. } = *index
            && self.backing_index_ino() != Some(backing_ino)
        {
            self.close_index(&mut index);
        }
    }

    fn close_index(&self, index: &mut MountedIndex) {
        if let MountedIndex::Open { file, .. } = std::mem::take(index) {
            // A close may wait for the daemon (`fuse_flush` in fs/fuse/file.c).
            self.node.mount.index_reader.submit(move || drop(file));
        }
    }

    fn backing_index_ino(&self) -> Option<u64> {
        self.paths.shm.metadata().ok().map(|m| m.ino())
    }

    fn attached_index(&self) -> Option<Arc<File>> {
        match &*self.mounted_index.lock() {
            MountedIndex::Open { file, backing_ino } => {
                (self.backing_index_ino() == Some(*backing_ino)).then(|| file.clone())
            }
            MountedIndex::Closed | MountedIndex::Unavailable => None,
        }
    }

    /// Calls `read` with the wal-index that programs use. Returns `None` if there is none.
    pub(in crate::db) fn read_index<T: Send + 'static>(
        &self,
        read: impl FnOnce(&File) -> T + Send + 'static,
    ) -> Result<Option<T>, DbError> {
        if !self.is_index_open() {
            return Ok(None);
        }
        if self.node.shm_is_shared() {
            return Ok(File::open(&self.paths.shm).ok().map(|file| read(&file)));
        }
        let read = |file: Arc<File>| self.node.mount.index_reader.run(move || read(&file));
        let result = self.attached_index().map(read).transpose();
        result.map_err(DbError::io("read", &self.paths.shm))
    }

    /// Reads the header of the wal-index that programs use.
    pub(in crate::db) fn live_header(&self) -> Result<LiveHeader, DbError> {
        Ok(match self.read_index(read_header)? {
            None => LiveHeader::Absent,
            Some(None) => LiveHeader::Invalid,
            Some(Some(header)) => LiveHeader::Valid(header),
        })
    }
}

/// Reads the header of a wal-index, if it has a valid one.
pub(in crate::db) fn read_header(shm: &File) -> Option<WalIndexHeader> {
    let mut bytes = [0; 2 * HEADER_LEN];
    for _ in 0..HEADER_TRY_COUNT {
        if read_full(shm, &mut bytes, 0).ok()? < bytes.len() {
            return None;
        }
        if let Ok(header) = WalIndexHeader::decode_copies(&bytes) {
            return Some(header);
        }
        std::hint::spin_loop();
    }
    None
}
