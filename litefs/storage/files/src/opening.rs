//! Lets a write begin from the newest version of a file, as the close-to-open rule of nfs(5) has
//! it.
//!
//! | the open | asks the table |
//! |---|---|
//! | creates a file with `O_EXCL` | to reserve the name |
//! | creates one with `O_TRUNC` | nothing: it needs no old bytes, and the kernel holds the directory |
//! | any other | for the newest version |

use std::path::{Path, PathBuf};
use std::time::Instant;

use litefs_fuse::OpenRequest;
use rustix::io::Errno;

use crate::Files;
use crate::entry::{Attributes, Entry};
use crate::error::{Error, Result};
use crate::locks::Locks;
use crate::newest::Need;
use crate::writing::{PATIENCE, Scope, Writer};

/// A file that is removed while it is open stays in `Own::created`, until that has so many.
const MAX_CREATED_COUNT: usize = 4096;

/// Runs a program's call on the real files.
pub(crate) type Act<'a> = &'a mut dyn FnMut() -> Result<()>;

impl Writer<'_> {
    /// Opens a file for writing, or creates one with `mode`.
    pub(crate) fn open(self, request: &OpenRequest<'_>, mode: u32, act: Act<'_>) -> Result<()> {
        let (files, path, thread) = (self.files, request.path, request.caller.pid);
        let creates_with = |flag| request.create && request.flags & flag != 0;
        let is_exclusive = creates_with(libc::O_EXCL);
        let is_pinned = files.state.lock().own.retries.is_pinned_for(thread, path);
        if request.create {
            files.admit_new_file()?;
        }
        if is_exclusive {
            self.reserve(request, mode)?;
            (self.await_earlier(PATIENCE)).inspect_err(|_| self.release(path))?;
        } else if !is_pinned && !creates_with(libc::O_TRUNC) {
            self.update(path)?;
        }
        let _claim = files.claims.one(path);
        let is_retry = files.state.lock().own.retries.take(thread, path);
        let real = files.tree.look(path)?;
        let opened = match () {
            // The kernel has to check the rights to that file, and to truncate it.
            () if request.create && real.is_some() && !is_retry => Err(Errno::STALE.into()),
            () if !is_exclusive && files.tree.linked(path).is_some() => Err(Error::Linked),
            () => (files.note_writer(request, real))
                .and_then(|()| Locks(files).note_open(request))
                .and_then(|()| act()),
        };
        match &opened {
            Err(error) if error.errno() == libc::ESTALE && !is_retry => {
                let pins = real.is_some() && request.writable && !is_exclusive;
                files.state.lock().own.retries.expect(thread, path, pins);
            }
            Err(_) if is_exclusive && real.is_none() => self.release(path),
            Ok(()) if real.is_none() => {
                let created = &mut files.state.lock().own.open.created;
                if created.len() >= MAX_CREATED_COUNT {
                    created.clear();
                }
                created.insert(path.to_owned());
            }
            _ => {}
        }
        if opened.is_ok() && request.writable {
            crate::unclosed::note(files, path, true);
        }
        opened
    }

    fn update(self, path: &Path) -> Result<()> {
        let files = self.files;
        files.catch_up(&self.read_newest(|table| files.behind(table, path, Need::Contents))?)?;
        // The placer gives a renamed file its new name before it takes the old one.
        if files.tree.linked(path).is_some()
            && let Some(had) = files.local.get(path)?.filter(|it| !it.pieces.is_empty())
            && let Some(former) = files.local.former_name(path, &had)?
        {
            files.catch_up(&[former.path])?;
        }
        Ok(())
    }

    /// Returns once the name is this node's, or this node has the file that has taken it.
    fn reserve(self, request: &OpenRequest<'_>, mode: u32) -> Result<()> {
        let (files, path) = (self.files, request.path);
        let attributes = Attributes {
            mode: libc::S_IFREG | mode & 0o777,
            uid: request.caller.uid,
            gid: request.caller.gid,
            mtime_ns: litefs_base::clock::wall_ms().saturating_mul(1_000_000),
            len: 0,
        };
        let until = Instant::now() + PATIENCE;
        loop {
            let ((behind, is_taken), _): ((Vec<PathBuf>, _), _) =
                self.commit(Scope::Names, |table| {
                    let behind = files.contend(table, path)?;
                    if behind.is_empty() {
                        table.reserve(path, attributes, files.node.node_id)?;
                    }
                    Ok((behind, table.live(path)?.is_some()))
                })?;
            files.catch_up(&behind)?;
            if is_taken {
                return Err(files.refuse_taken(request));
            }
            if behind.is_empty() {
                return Ok(());
            }
            (Instant::now() < until)
                .then_some(())
                .ok_or(Error::Changed)?;
        }
    }

    /// Frees a reserved name. After a failure, the next program that wants it finds an empty file.
    pub(crate) fn release(self, path: &Path) {
        let _ = self.commit(Scope::Names, |table| {
            if table.get(path)?.and_then(|it| it.reserved_by()) == Some(self.files.node.node_id) {
                table.release(path);
            }
            Ok(())
        });
    }
}

impl Files {
    /// Has the kernel find the winner's file, so that the loser can read it at once.
    fn refuse_taken(&self, request: &OpenRequest<'_>) -> Error {
        let retries = &mut self.state.lock().own.retries;
        if retries.take(request.caller.pid, request.path) {
            return Errno::EXIST.into();
        }
        retries.expect(request.caller.pid, request.path, false);
        Errno::STALE.into()
    }

    /// Notes whether all writers of a stored or new file only append. A close then reads its end.
    fn note_writer(&self, request: &OpenRequest<'_>, real: Option<Attributes>) -> Result<()> {
        let (path, how) = (request.path, libc::O_ACCMODE | libc::O_APPEND);
        // A handle that also reads can have a mapping, which outlives its close.
        let may_be_mapped = |it: litefs_fuse::Invalidator| {
            it.following_writer_count(path) > it.write_only_count(path)
        };
        let appends = request.flags & how == libc::O_WRONLY | libc::O_APPEND;
        if appends && self.is_being_written(path) {
            return Ok(());
        }
        self.note_rewrite(path);
        let is_known = |real: Option<Attributes>, had: Option<Entry>| match real.zip(had.as_ref()) {
            Some((real, had)) => real.has_stamp_of(&had.attributes),
            None => real.is_none() && had.is_none(),
        };
        if appends
            && !self.kernel().is_some_and(may_be_mapped)
            && is_known(real, self.local.get(path)?)
        {
            self.state.lock().own.open.appended.insert(path.to_owned());
        }
        Ok(())
    }

    /// Learns that any byte of the files at and below a path may change. Does not block.
    pub fn note_rewrite(&self, path: &Path) {
        Locks(self).note_rewrite(path);
        self.state
            .lock()
            .own
            .open
            .appended
            .retain(|it| !it.starts_with(path));
    }
}
