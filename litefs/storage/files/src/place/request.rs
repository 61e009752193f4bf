//! Places names for a program's request, on that request's thread.
//!
//! The request cannot wait for the placer. That may be telling the kernel of a name, which waits
//! for the directory that the request holds (`fuse_reverse_inval_entry` in fs/fuse/dir.c).

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::one::Placer;
use crate::Files;
use crate::error::{Error, Result};
use crate::locks::Locks;
use crate::state::{Check, Stale, section_text};

/// How long a request tries a name on which another thread works.
const PATIENCE: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(2);

impl Files {
    /// Makes some real names what this node's table says. The caller has no claim.
    pub(crate) fn catch_up(&self, paths: &[PathBuf]) -> Result<()> {
        let Some(patterns) = self.patterns().filter(|_| !paths.is_empty()) else {
            return Ok(());
        };
        let mut placer = Placer::new(self, section_text(&patterns).as_str().into());
        (placer.is_in_request, placer.anchor) = (true, self.state.lock().work.earlier.followed);
        placer.keeps_copies = !placer.has_same_history()? || self.state.lock().own.has_parted;
        let until = Instant::now() + PATIENCE;
        let stays = |path| self.is_being_written(path) || Locks(self).is_kept(path);
        let placed = paths.iter().try_for_each(|path| {
            loop {
                drop(self.claims.one(path));
                match placer.place(path, Check::None) {
                    Err(Error::Changed) => {}
                    Ok(()) if placer.busy.contains(path) && !stays(path) => {}
                    placed => return placed,
                }
                (Instant::now() < until)
                    .then_some(())
                    .ok_or(Error::Changed)?;
                #[expect(clippy::disallowed_methods, reason = "backs off after a failure")]
                std::thread::sleep(PAUSE);
            }
        });
        self.notice(&litefs_base::DbName::files());
        placed
    }

    /// Has the placer tell the kernel of a name.
    pub(crate) fn show_later(&self, path: &Path, stale: Stale) {
        self.state
            .lock()
            .work
            .unshown
            .push((path.to_owned(), stale));
        self.notice(&litefs_base::DbName::files());
    }

    /// Has the placer undo what the table lacks at and below a path.
    pub(crate) fn follow_table_at(&self, path: &Path) {
        self.state.lock().work.to_check.insert(path.to_owned());
        self.notice(&litefs_base::DbName::files());
    }
}
