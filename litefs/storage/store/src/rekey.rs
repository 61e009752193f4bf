//! Brings the logs and the diverged transactions of all databases to the current key, at the start.
//!
//! Switching encryption on, changing the key and switching it off are the same procedure.
//! [`Plan::inspect`] reads the header of every file and changes nothing. [`Plan::run`] replaces one
//! file after the other by a durable copy. Each file names its own key, so there is no other state,
//! and the next start continues after a crash.

use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use litefs_base::disk::{Disk, OpenMode};
use litefs_db::diverged;
use litefs_db::log::{rekey_segment, segment_key, steps};
use litefs_security::encryption::{self, Key, KeyId, Keys};

/// The copy that is being written, in the directory of its database.
const COPY: &str = "rekey.tmp";
const QUARANTINE: &str = "quarantine";

/// Why the files cannot get the current key.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The key of a file is not among the keys.
    #[error("{} is encrypted with key {id}", path.display())]
    MissingKey {
        /// The file.
        path: PathBuf,
        /// Its key.
        id: KeyId,
    },
    /// A file does not decrypt with its key.
    #[error("decrypt {} (move it out of data.dir to start without it)", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The disk failed, or is full.
    #[error("apply data.encryption-key-file to {} (the next start continues here)", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

fn failed(path: &Path) -> impl Fn(io::Error) -> Error {
    move |source| {
        let path = path.to_owned();
        match source.kind() {
            ErrorKind::InvalidData => Error::Damaged { path, source },
            _ => Error::Io { path, source },
        }
    }
}

/// How a file is encrypted.
#[derive(Debug, Clone, Copy)]
pub(super) enum Layout {
    Segment,
    Whole,
}

impl Layout {
    /// Goes by the name, to which quarantine may have added a number.
    fn of(path: &Path) -> Option<Layout> {
        let name = path.file_name()?.to_str()?;
        match name.trim_end_matches(|c: char| c == '.' || c.is_ascii_digit()) {
            name if name.ends_with(".seg") || name == "restart.tmp" => Some(Layout::Segment),
            name if name.ends_with(".ltx") || name == diverged::DATABASE => Some(Layout::Whole),
            _ => None,
        }
    }

    /// Returns the key that a file names, or `InvalidData` if its header is torn or damaged.
    pub(super) fn key(self, path: &Path) -> io::Result<Option<KeyId>> {
        let mut head = Vec::new();
        litefs_base::files::open_regular(path)?
            .take(512)
            .read_to_end(&mut head)?;
        match self {
            Layout::Segment => segment_key(&head).map_err(|_| ErrorKind::InvalidData.into()),
            Layout::Whole => encryption::file_key(&head),
        }
    }
}

/// A file that does not have the current key.
#[derive(Debug)]
struct Stale {
    path: PathBuf,
    /// The directory of its database.
    meta: PathBuf,
    layout: Layout,
    key: Option<Key>,
}

/// The files that must be rewritten.
#[derive(Debug, Default)]
pub struct Plan {
    to: Option<Key>,
    stale: Vec<Stale>,
    unfinished: Vec<PathBuf>,
}

impl Plan {
    /// Looks at all files below `metas`, the directory of what is kept about databases.
    ///
    /// # Errors
    /// `MissingKey`, except for a file in quarantine, which the node never reads; `Io`.
    pub fn inspect(metas: &Path, keys: &Keys) -> Result<Plan, Error> {
        let mut plan = Plan {
            to: keys.current,
            ..Plan::default()
        };
        for meta in list(metas)? {
            if meta.is_dir() && meta.extension().is_none() && !super::original::is_original(&meta) {
                plan.add_dir(&meta, &meta, keys)?;
            }
        }
        Ok(plan)
    }

    fn add_dir(&mut self, meta: &Path, dir: &Path, keys: &Keys) -> Result<(), Error> {
        for path in list(dir)? {
            // A link in quarantine is a program's, and may lead anywhere.
            if path.is_symlink() && is_quarantined(meta, &path) {
                continue;
            }
            if path.is_dir() && path.extension().is_none() && !is_local_file(&path) {
                self.add_dir(meta, &path, keys)?;
            } else if path.ends_with(COPY) {
                self.unfinished.push(path);
            } else if let Some(layout) = Layout::of(&path).filter(|_| path.is_file()) {
                self.add_file(meta, path, layout, keys)?;
            }
        }
        Ok(())
    }

    fn add_file(
        &mut self,
        meta: &Path,
        path: PathBuf,
        layout: Layout,
        keys: &Keys,
    ) -> Result<(), Error> {
        let id = match layout.key(&path) {
            // The reader of the file reports it.
            Err(e) if e.kind() == ErrorKind::InvalidData => return Ok(()),
            id => id.map_err(failed(&path))?,
        };
        if id == self.to.as_ref().map(Key::id) {
            return Ok(());
        }
        match id.map(|id| keys.find(id).ok_or(id)).transpose() {
            Ok(key) => self.stale.push(Stale {
                path,
                meta: meta.to_owned(),
                layout,
                key,
            }),
            Err(_) if is_quarantined(meta, &path) => warn_of_damage(&path),
            Err(id) => return Err(Error::MissingKey { path, id }),
        }
        Ok(())
    }

    /// Returns how many files must be rewritten.
    #[must_use]
    pub fn file_count(&self) -> usize {
        self.stale.len()
    }

    /// Rewrites the files. No log may be open.
    ///
    /// # Errors
    /// `Io` or `Damaged`. Every file is whole then, with its former key or the current one.
    pub fn run(self, disk: &dyn Disk) -> Result<(), Error> {
        for path in &self.unfinished {
            disk.remove_file(steps::OPEN_REMOVE, path)
                .map_err(failed(path))?;
        }
        for file in &self.stale {
            let copy = file.meta.join(COPY);
            let Err(error) = file.replace(disk, &copy, self.to) else {
                continue;
            };
            let _ = disk.remove_file(steps::OPEN_REMOVE, &copy);
            if error.kind() != ErrorKind::InvalidData || !is_quarantined(&file.meta, &file.path) {
                return Err(failed(&file.path)(error));
            }
            warn_of_damage(&file.path);
        }
        Ok(())
    }
}

impl Stale {
    fn replace(&self, disk: &dyn Disk, copy: &Path, to: Option<Key>) -> io::Result<()> {
        let old = disk.open(steps::READ, &self.path, OpenMode::Read)?;
        let new = disk.open(steps::REOPEN_OPEN, copy, OpenMode::Truncate)?;
        disk.change(steps::REOPEN_WRITE, &mut || {
            new.set_permissions(old.metadata()?.permissions())?;
            let mut out = BufWriter::with_capacity(256 << 10, &new);
            match self.layout {
                Layout::Whole => rekey_whole(&old, self.key, to, &mut out)?,
                Layout::Segment => {
                    let is_in_log = self.path.starts_with(self.meta.join("log"));
                    if rekey_segment(disk, &old, self.key, to, is_in_log, &mut out)? > 0 {
                        warn_of_damage(&self.path);
                    }
                }
            }
            out.flush()
        })?;
        disk.sync_data(steps::REOPEN_SYNC, &new)?;
        disk.rename(steps::REOPEN_RENAME, copy, &self.path)
    }
}

fn rekey_whole(
    file: &File,
    from: Option<Key>,
    to: Option<Key>,
    out: &mut impl Write,
) -> io::Result<()> {
    let mut plain = encryption::plaintext(from, file)?;
    let Some(key) = to else {
        return io::copy(&mut plain, out).map(drop);
    };
    let mut writer = encryption::Writer::new(&key, out)?;
    io::copy(&mut plain, &mut writer)?;
    writer.finish().map(drop)
}

fn is_quarantined(meta: &Path, path: &Path) -> bool {
    path.starts_with(meta.join(QUARANTINE))
}

/// Returns whether this was moved out of the mount, and so belongs to a program.
fn is_local_file(path: &Path) -> bool {
    path.file_name()
        .is_some_and(|name| name.as_encoded_bytes().starts_with(b"local-file-"))
}

fn warn_of_damage(path: &Path) {
    tracing::warn!(
        path = %path.display(),
        "damaged data does not get the current encryption key; see `litefs lost list`"
    );
}

fn list(dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let entries = fs::read_dir(dir).map_err(failed(dir))?;
    entries
        .map(|entry| Ok(entry.map_err(failed(dir))?.path()))
        .collect()
}

#[cfg(test)]
mod log_tests;
