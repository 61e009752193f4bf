//! Tells the volume that a program has finished a file, before its `close` returns.
//!
//! The kernel sends a flush for each closed descriptor, and waits for it. A release follows the
//! last one, and nothing waits for that (`fuse_flush` and `fuse_release` in fs/fuse/file.c). A
//! shell or a `fork` closes copies of a descriptor while the file is half written, so a flush
//! counts only if the opener has no other.

use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use fuser::FileHandle;

use super::Shared;
use super::handles::is_watched;
use super::sys::{Res, fstat};
use crate::inode::Node;
use crate::notify::KnownFile;
use crate::volume::{Caller, Change, Finish, Volume};

/// A process may keep its descriptors from being read while it waits for this very flush.
const LOOK_PATIENCE: Duration = Duration::from_millis(500);

impl<V: Volume> Shared<V> {
    /// Returns whether the end of a handle concerns the volume.
    pub(super) fn watches(&self, node: &Node, handle: FileHandle) -> bool {
        is_watched(handle) && self.volume.watches(&node.path())
    }

    pub(super) fn flush(&self, node: &Arc<Node>, handle: FileHandle, caller: Caller) -> Res<()> {
        let opener = {
            let state = node.open.lock();
            let writer = state.writers.iter().find(|(it, _)| *it == handle.0);
            writer.map(|(_, thread)| *thread)
        };
        if opener.is_some_and(|opener| may_go_on(node, opener, caller.pid)) {
            return Ok(());
        }
        let finished = self.finish(node, Finish::Closed);
        node.open.lock().writers.retain(|(it, _)| *it != handle.0);
        finished
    }

    pub(super) fn finish(&self, node: &Arc<Node>, how: Finish) -> Res<()> {
        if let Some(file) = node.open_file() {
            node.cached.backlog.write_to(&file)?;
        }
        let file = KnownFile::new(node.clone(), self.inodes.clone());
        self.volume.finished(&file, how)
    }

    /// Has the volume run a change of a name or of attributes.
    pub(super) fn changing<T>(&self, change: &Change<'_>, act: impl FnOnce() -> Res<T>) -> Res<T> {
        if !self.watches_files {
            return act();
        }
        let (mut act, mut result) = (Some(act), None);
        self.volume.changing(change, &mut || {
            result = act.take().map(|act| act()).transpose()?;
            Ok(())
        })?;
        result.ok_or(fuser::Errno::EIO)
    }
}

/// Returns whether the process of the thread `opener` still has a descriptor of the file.
///
/// A process that has written and then closes is taken to be done, which spares nearly all closes
/// the look.
fn may_go_on(node: &Node, opener: u32, closer: u32) -> bool {
    let is_own = opener == closer || Path::new(&format!("/proc/{opener}/task/{closer}")).exists();
    let is_empty =
        || (node.open_file()).is_some_and(|it| fstat(&it).is_ok_and(|st| st.st_size == 0));
    if is_own && !is_empty() {
        return false;
    }
    let (path, (answer, answered)) = (node.path(), mpsc::sync_channel(1));
    let look = move || {
        let all = std::fs::read_dir(format!("/proc/{opener}/fd"));
        // The program may see the mount at another place, so only the last name is compared.
        let mut targets =
            (all.into_iter().flatten().flatten()).flat_map(|fd| fd.path().read_link());
        let _ = answer.send(targets.any(|target| target.file_name() == path.file_name()));
    };
    std::thread::Builder::new().spawn(look).is_ok()
        && answered.recv_timeout(LOOK_PATIENCE) == Ok(true)
}
