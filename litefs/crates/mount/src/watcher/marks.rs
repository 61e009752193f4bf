//! Arms inotify marks, and turns their events into checks.

use std::collections::HashMap;
use std::io::PipeReader;
use std::path::Path;
use std::sync::atomic::Ordering;

use fuse::Current;
use inotify::{EventMask, Inotify, WatchDescriptor, WatchMask, Watches};
use rustix::event::{PollFd, PollFlags};

use super::{BUSY_WAIT, FILE_SETTLE, Look, Watcher};
use litefs_base::files::with_suffix;
use litefs_store::Store;

/// The one-shot inotify marks that are armed.
#[derive(Debug, Default)]
pub(super) struct Marks {
    pub(super) watches: Option<Watches>,
    by_watch: HashMap<WatchDescriptor, Look>,
    by_look: HashMap<Look, WatchDescriptor>,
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

    fn try_arm(&self, look: &Look, is_new_file: bool) -> std::io::Result<bool> {
        let path = match look {
            Look::Wal(main) => with_suffix(&self.node.dirs.files.join(main), "-wal"),
            Look::File(path) => self.node.dirs.files.join(path),
            Look::Tree(_) => return Ok(false),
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
        }
        marks.by_look.insert(look.clone(), watch);
        Ok(true)
    }

    /// Runs until `stopped` can be read.
    pub(super) fn read_events(&self, store: &Store, mut inotify: Inotify, stopped: &PipeReader) {
        let mut buffer = vec![0; 64 * 1024];
        while !self.stop.load(Ordering::Acquire) {
            let mut fds = [
                PollFd::new(&inotify, PollFlags::IN),
                PollFd::new(stopped, PollFlags::IN),
            ];
            match rustix::event::poll(&mut fds, None) {
                Ok(0) | Err(rustix::io::Errno::INTR) => continue,
                Ok(_) => {}
                Err(error) => {
                    tracing::error!(%error, "inotify poll");
                    return;
                }
            }
            let events: Vec<(WatchDescriptor, EventMask)> = match inotify.read_events(&mut buffer) {
                Ok(events) => events.map(|e| (e.wd, e.mask)).collect(),
                Err(e) if e.kind() == std::io::ErrorKind::WouldBlock => continue,
                Err(error) => {
                    tracing::error!(%error, "inotify read");
                    return;
                }
            };
            for (watch, mask) in events {
                self.event(store, &watch, mask);
            }
        }
    }

    fn event(&self, store: &Store, watch: &WatchDescriptor, mask: EventMask) {
        if mask.contains(EventMask::Q_OVERFLOW) {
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
        if let Look::File(path) = &look {
            store.at(path).inspect(|db| db.status().touch());
        }
        match look {
            _ if mask.contains(EventMask::IGNORED) => {}
            Look::Wal(main) => self.wal_grew(main),
            look => self.ask(look, FILE_SETTLE),
        }
    }
}
