//! Arms inotify marks, and turns their events into checks.

use std::collections::{HashMap, HashSet};
use std::io::PipeReader;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::Ordering;

use inotify::{EventMask, Inotify, WatchDescriptor, WatchMask, Watches};
use litefs_fuse::Current;
use rustix::event::{PollFd, PollFlags};

use super::{BUSY_WAIT, FILE_SETTLE, Look, Watcher};
use litefs_base::complaint::is_news;
use litefs_base::files::with_suffix;
use litefs_store::Store;

const BUFFER_LEN: usize = 64 << 10;
/// An event with the longest name.
const MAX_EVENT_LEN: usize = size_of::<libc::inotify_event>() + 256;

/// The kernel's queue of events.
#[derive(Debug)]
pub(super) struct Events {
    inotify: Inotify,
    buffer: Vec<u8>,
}

impl Events {
    pub(super) fn new(inotify: Inotify) -> Events {
        let buffer = vec![0; BUFFER_LEN];
        Events { inotify, buffer }
    }
}

/// The one-shot inotify marks that are armed.
#[derive(Debug, Default)]
pub(super) struct Marks {
    pub(super) watches: Option<Watches>,
    by_watch: HashMap<WatchDescriptor, Look>,
    by_look: HashMap<Look, WatchDescriptor>,
    /// The checks whose mark has gone to another name of the same file.
    displaced: HashSet<Look>,
}

impl Watcher {
    /// Arms a mark for the next write, unless one is armed. Returns whether this call armed it.
    pub(super) fn arm(&self, look: &Look, is_new_file: bool) -> bool {
        match self.try_arm(look, is_new_file) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                tracing::error!(
                    file = ?look, %error,
                    "cannot watch a file, so it is polled every second; raise \
                     fs.inotify.max_user_watches"
                );
                self.ask(look.clone(), BUSY_WAIT.1);
                false
            }
            armed => armed.unwrap_or(false),
        }
    }

    /// Arms the mark on a database file if it can. Returns whether the file has a mark.
    pub fn keep_watching(&self, main: &Path) -> bool {
        self.try_arm(&Look::File(main.to_owned()), false).is_ok()
    }

    pub(super) fn try_arm(&self, look: &Look, is_new_file: bool) -> std::io::Result<bool> {
        let path = match look {
            Look::Wal(main) => with_suffix(&self.node.dirs.files.join(main), "-wal"),
            Look::File(path) => self.node.dirs.files.join(path),
            Look::Tree(_) | Look::InUse => return Ok(false),
        };
        let mut marks = self.marks.lock();
        if !is_new_file && marks.by_look.contains_key(look) {
            return Ok(false);
        }
        let watches = marks.watches.as_mut().ok_or(std::io::ErrorKind::NotFound)?;
        let add = |path: &Path| watches.add(path, WatchMask::MODIFY | WatchMask::ONESHOT);
        let watch = Current::with_watched_path(&path, add)?;
        if let Some(old) = marks.by_watch.insert(watch.clone(), look.clone())
            && old != *look
        {
            marks.by_look.remove(&old);
            marks.displaced.insert(old);
        }
        marks.by_look.insert(look.clone(), watch);
        Ok(true)
    }

    /// Runs until `stopped` can be read.
    pub(super) fn read_events(&self, store: &Store, inotify: &OwnedFd, stopped: &PipeReader) {
        while !self.stop.load(Ordering::Acquire) {
            let mut fds = [
                PollFd::new(inotify, PollFlags::IN),
                PollFd::new(stopped, PollFlags::IN),
            ];
            match rustix::event::poll(&mut fds, None) {
                Ok(0) | Err(rustix::io::Errno::INTR) => {}
                Ok(_) if self.take_events(store) => {}
                Ok(_) => return,
                Err(error) => {
                    tracing::error!(%error, "inotify poll");
                    return;
                }
            }
        }
    }

    /// Handles all events from before the call. Returns `false` if they cannot be read.
    pub(super) fn take_events(&self, store: &Store) -> bool {
        let Some(Events { inotify, buffer }) = &mut *self.events.lock() else {
            return true;
        };
        let displaced = std::mem::take(&mut self.marks.lock().displaced);
        displaced.iter().for_each(|look| note_write(store, look));
        loop {
            let events = match inotify.read_events(buffer) {
                Ok(events) => events,
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => return true,
                Err(error) => {
                    if is_news("inotify", &error.to_string()) {
                        tracing::error!(%error, "inotify read");
                    }
                    store.all().iter().for_each(|db| db.status().touch());
                    return false;
                }
            };
            let mut count = 0;
            for event in events {
                self.event(store, &event.wd, event.mask);
                count += 1;
            }
            // A read that leaves room for another event has emptied the queue (inotify(7)).
            if count < BUFFER_LEN / MAX_EVENT_LEN {
                return true;
            }
        }
    }

    fn event(&self, store: &Store, watch: &WatchDescriptor, mask: EventMask) {
        if mask.contains(EventMask::Q_OVERFLOW) {
            // The lost events have ended their marks.
            self.marks.lock().by_look.clear();
            store.all().iter().for_each(|db| db.status().touch());
            self.look_below(Path::new(""));
            return;
        }
        // Every event ends its mark.
        let look = {
            let mut marks = self.marks.lock();
            let Some(look) = marks.by_watch.remove(watch) else {
                return;
            };
            if marks.by_look.get(&look) == Some(watch) {
                marks.by_look.remove(&look);
            }
            look
        };
        note_write(store, &look);
        match look {
            _ if mask.contains(EventMask::IGNORED) => {}
            Look::Wal(main) => self.wal_grew(main),
            look => self.ask(look, FILE_SETTLE),
        }
    }
}

/// Notes that the file of a mark may have been written.
fn note_write(store: &Store, look: &Look) {
    match look {
        Look::File(path) => store.at(path).inspect(|db| db.status().touch()),
        Look::Wal(main) => store.at(main).inspect(|db| db.status().note_in_use()),
        Look::Tree(_) | Look::InUse => None,
    };
}
