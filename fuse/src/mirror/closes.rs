//! Tells the volume that a program has finished a file, before its `close` returns.
//!
//! The kernel sends a flush for each closed descriptor, and waits for it. A release follows the
//! last one, and nothing waits for that (`fuse_flush` and `fuse_release` in fs/fuse/file.c). A
//! shell or a `fork` closes copies of a descriptor while the file is half written, so a flush
//! counts only if the opener has no other.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use fuser::FileHandle;

use super::Shared;
use super::handles::{has_stopped_appending, is_watched};
use super::sys::{Res, fstat};
use crate::inode::Node;
use crate::notify::KnownFile;
use crate::volume::{Caller, Change, Finish, Volume};

/// A process may keep its descriptors from being read while it waits for this very flush.
const LOOK_PATIENCE: Duration = Duration::from_millis(500);
/// The descriptors that a shell uses for its redirections, and the first for saved ones.
const SAVED: std::ops::Range<u32> = 1..13;

impl<V: Volume> Shared<V> {
    /// Returns whether the end of a handle concerns the volume.
    pub(super) fn watches(&self, node: &Node, handle: FileHandle) -> bool {
        is_watched(handle) && self.volume.watches(&node.path())
    }

    pub(super) fn flush(&self, node: &Arc<Node>, handle: FileHandle, caller: Caller) -> Res<()> {
        let opener = {
            let state = node.open.lock();
            let writer = state.writers.iter().find(|(it, _)| *it == handle.0);
            writer.map(|(_, process)| (*process, state.writers.len() == 1))
        };
        if opener.is_some_and(|(opener, is_alone)| may_go_on(node, opener, caller.pid, is_alone)) {
            return Ok(());
        }
        let finished = self.finish(node, Finish::Closed);
        node.open.lock().writers.retain(|(it, _)| *it != handle.0);
        finished
    }

    /// Tells the volume of what no close has covered. It reports a failure itself.
    pub(super) fn released(&self, node: &Arc<Node>, handle: FileHandle, flags: i32) {
        let mut state = node.open.lock();
        let is_unclosed = state.writers.iter().any(|(it, _)| *it == handle.0);
        state.writers.retain(|(it, _)| *it != handle.0);
        drop(state);
        // A shared mapping needs a handle that also reads (mmap(2)).
        let _ = match is_unclosed {
            true => self.finish(node, Finish::Released),
            false if has_stopped_appending(handle, flags) => self.finish(node, Finish::Closed),
            false if flags & libc::O_ACCMODE == libc::O_RDWR => self.finish(node, Finish::Unmapped),
            false => Ok(()),
        };
    }

    pub(super) fn finish(&self, node: &Arc<Node>, how: Finish) -> Res<()> {
        let file = KnownFile::new(node.clone(), self.inodes.clone());
        // The volume must learn of a file that is not whole on the disk, too.
        let _ = file.write_refused();
        self.volume.finished(&file, how)?;
        Ok(file.write_refused()?)
    }

    /// Has the volume run a change of a name or of attributes.
    pub(super) fn changing<T>(
        &self,
        change: &Change<'_>,
        caller: Caller,
        act: impl FnOnce() -> Res<T>,
    ) -> Res<T> {
        if !self.watches_files {
            return act();
        }
        let is_bound = |path| self.inodes.is_bound(path);
        match *change {
            // As for a mount point (rmdir(2), rename(2)).
            Change::Remove(path) if is_bound(path) => return Err(fuser::Errno::EBUSY),
            Change::Rename(from, to) | Change::Exchange(from, to)
                if is_bound(from) || is_bound(to) =>
            {
                return Err(fuser::Errno::EBUSY);
            }
            _ => {}
        }
        let (mut act, mut result) = (Some(act), None);
        self.volume.changing(change, caller, &mut || {
            result = act.take().map(|act| act()).transpose()?;
            Ok(())
        })?;
        result.ok_or(fuser::Errno::EIO)
    }
}

/// Returns the process of a thread, which may end before its file is closed.
pub(super) fn process_of(thread: u32) -> u32 {
    let status = std::fs::read_to_string(format!("/proc/{thread}/status")).unwrap_or_default();
    let found = status.lines().find_map(|line| line.strip_prefix("Tgid:"));
    found
        .and_then(|it| it.trim().parse().ok())
        .unwrap_or(thread)
}

/// Returns whether the process `opener` can still write the file through a descriptor.
///
/// A close of its own that is put off lets a row overtake the file. So after a write, only the
/// places are searched at which a shell saves a descriptor, and only for the file's one writer.
fn may_go_on(node: &Node, opener: u32, closer: u32, is_alone: bool) -> bool {
    let is_own = opener == closer || Path::new(&format!("/proc/{opener}/task/{closer}")).exists();
    let is_empty =
        || (node.open_file()).is_some_and(|it| fstat(&it).is_ok_and(|st| st.st_size == 0));
    let is_wary = is_own && !is_empty();
    if is_wary && !is_alone {
        return false;
    }
    let (path, (answer, answered)) = (node.path(), mpsc::sync_channel(1));
    let look = move || {
        let dir = PathBuf::from(format!("/proc/{opener}/fd"));
        // The link has the right to write if its descriptor has (proc_pid_fd(5)).
        let writes = |fd: &Path| fd.symlink_metadata().is_ok_and(|it| it.mode() & 0o200 != 0);
        let found = match is_wary {
            true => SAVED
                .map(|no| dir.join(no.to_string()))
                .any(|fd| fd.read_link().is_ok_and(|it| it.ends_with(&path)) && writes(&fd)),
            // The program may see the mount at another place, so only the last name is compared.
            false => (dir.read_dir().into_iter().flatten().flatten()).any(|fd| {
                (fd.path().read_link()).is_ok_and(|it| it.file_name() == path.file_name())
                    && writes(&fd.path())
            }),
        };
        let _ = answer.send(found);
    };
    std::thread::Builder::new().spawn(look).is_ok()
        && answered.recv_timeout(LOOK_PATIENCE) == Ok(true)
}
