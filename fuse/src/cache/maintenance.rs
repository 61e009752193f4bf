//! The thread `cache`: writes files back, and closes the daemon's descriptors in the mount.
//!
//! A close may wait for the kernel's lock of the inode, so no other thread closes them.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::{Cache, Written};
use crate::inode::Node;

/// How often files are written back while programs write them.
pub(super) const WRITE_BACK_EVERY: Duration = Duration::from_secs(1);
/// How long a file stays followed after its last use. Many programs open it for each request.
const LINGER: Duration = Duration::from_millis(250);

/// Work for the thread. The queue holds at most a few jobs for each followed file.
#[derive(Debug)]
pub(super) enum Job {
    /// A file is followed, after a time with none.
    Wake,
    /// The last program has closed a file that has no name any more.
    Closed(Arc<Node>),
    Close(File),
    /// Writes all files back, closes those that no program has open, and answers.
    Finish(SyncSender<()>),
    Answer(SyncSender<()>),
}

pub(super) fn start(cache: Weak<Cache>, queue: Receiver<Job>) -> io::Result<()> {
    let thread = std::thread::Builder::new().name("cache".into());
    thread.spawn(move || run(&cache, &queue)).map(drop)
}

fn run(cache: &Weak<Cache>, queue: &Receiver<Job>) {
    let (mut looked_at, mut written_at) = (Instant::now(), Instant::now());
    let mut is_idle = true;
    loop {
        let job = match is_idle {
            true => queue.recv().map_err(RecvTimeoutError::from),
            false => queue.recv_timeout(LINGER.saturating_sub(looked_at.elapsed())),
        };
        let Some(cache) = cache.upgrade() else { return };
        match job {
            Ok(Job::Closed(node)) => cache.retire(&node, Duration::ZERO),
            Ok(Job::Close(file)) => drop(file),
            Ok(Job::Finish(done)) => {
                for node in cache.all() {
                    write_back(&node);
                    cache.retire(&node, Duration::ZERO);
                }
                // The closes are in the queue now, before this answer.
                let _ = cache.jobs.send(Job::Answer(done));
            }
            Ok(Job::Answer(done)) => drop(done.send(())),
            Ok(Job::Wake) | Err(_) => {}
        }
        if looked_at.elapsed() >= LINGER {
            looked_at = Instant::now();
            let is_due = written_at.elapsed() >= WRITE_BACK_EVERY;
            if is_due {
                written_at = looked_at;
            }
            for node in cache.all() {
                if is_due && take_dirty(&node) {
                    write_back(&node);
                } else if is_due {
                    send_mapped_writes(&node);
                }
                cache.retire(&node, LINGER);
            }
        }
        is_idle = cache.followed.lock().is_empty();
    }
}

/// Returns whether a file may have been written since this last returned `true`.
fn take_dirty(node: &Node) -> bool {
    let take = |written: &mut Written| {
        let until = written.dirty_until;
        written.dirty_until = until.filter(|until| *until + super::LEASE > Instant::now());
        until.is_some()
    };
    node.cached.with_written(take) == Some(true) || !node.cached.backlog.is_empty()
}

/// A write through a shared mapping takes no lease (`fuse_page_mkwrite` in fs/fuse/file.c), so only
/// the kernel knows of it. A file without dirty pages costs one system call, and no request.
fn send_mapped_writes(node: &Node) {
    if let Some(own) = node.cached.with_written(|written| written.listed.own()) {
        super::drain::start_write_back(own.as_fd());
    }
}

fn write_back(node: &Node) {
    if let Err(error) = node.cached.write_back() {
        // The backlog has logged the first failure, and the next round tries again.
        tracing::debug!(path = %node.path().display(), %error, "cannot write back");
    }
}

impl Cache {
    /// Stops following a file that no program has open, and that had no use for `linger`.
    fn retire(&self, node: &Node, linger: Duration) {
        let is_unused = || {
            let used_at = node.cached.followed.lock().as_ref().map(|f| f.used_at);
            used_at.is_some_and(|at| at.elapsed() >= linger) && node.open.lock().handle_count == 0
        };
        if !is_unused() {
            return;
        }
        // No lease is granted meanwhile. Its holder may be waiting for the volume, so do not wait.
        let Some(_changing) = node.cached.changing.try_lock() else {
            return;
        };
        self.end_lease(node);
        if !is_unused() {
            return;
        }
        if node.live_path().is_some() {
            write_back(node);
        } else {
            node.cached.backlog.truncate(0);
        }
        if node.cached.backlog.is_empty() {
            let mut followed = node.cached.followed.lock();
            *followed = None;
            self.followed.lock().remove(&node.ino);
        }
    }
}
