//! The real files below one directory. No call follows a symbolic link, because programs and other
//! nodes can put one anywhere.

use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid};
use rustix::io::Errno;

use crate::entry::{Attributes, Entry};
use crate::error::Result;
use litefs_base::FilePatterns;

const NO_LINK: OFlags = OFlags::NOFOLLOW.union(OFlags::CLOEXEC);

#[derive(Debug)]
pub(crate) struct Tree {
    root: OwnedFd,
}

/// A name in a directory that is open.
#[derive(Debug)]
pub(crate) struct Spot<'a> {
    dir: OwnedFd,
    name: &'a OsStr,
}

impl Tree {
    pub(crate) fn open(root: &Path) -> Result<Tree> {
        let root = File::open(root)?.into();
        Ok(Tree { root })
    }

    fn dir(&self, path: &Path) -> Result<Option<OwnedFd>> {
        let mut dir = self.root.try_clone()?;
        for part in path {
            let how = NO_LINK | OFlags::PATH | OFlags::DIRECTORY;
            match fs::openat(&dir, part, how, Mode::empty()) {
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
                opened => dir = opened?,
            }
        }
        Ok(Some(dir))
    }

    /// Returns the place of a path, if its directory exists.
    pub(crate) fn spot<'a>(&self, path: &'a Path) -> Result<Option<Spot<'a>>> {
        let Some((parent, name)) = path.parent().zip(path.file_name()) else {
            return Ok(None);
        };
        Ok(self.dir(parent)?.map(|dir| Spot { dir, name }))
    }

    /// Returns the attributes of a path, if it exists.
    pub(crate) fn look(&self, path: &Path) -> Result<Option<Attributes>> {
        self.spot(path)?.map_or(Ok(None), |spot| spot.look())
    }

    /// Returns the place of a path whose directory must exist.
    pub(crate) fn existing<'a>(&self, path: &'a Path) -> Result<Spot<'a>> {
        Ok(self.spot(path)?.ok_or(Errno::NOENT)?)
    }

    /// Returns the inode number of a file that has several names.
    pub(crate) fn linked(&self, path: &Path) -> Option<u64> {
        let st = self.existing(path).ok()?.stat().ok()?;
        (st.st_nlink > 1 && !Attributes::of(&st).is_dir()).then_some(st.st_ino)
    }

    /// Calls `visit` for all names below a directory, parents first. It says whether to enter one.
    pub(crate) fn walk(
        &self,
        dir: &Path,
        visit: &mut dyn FnMut(&Path) -> Result<bool>,
    ) -> Result<()> {
        self.walk_with_types(dir, &mut |path, _| visit(path))
    }

    /// Removes the sockets and pipes of killed programs, which would keep the next from `bind`. A
    /// new primary would lack them too. No program can use one through a later mount: the kernel
    /// finds both by their inodes (`unix_find_socket_byinode` in net/unix/af_unix.c).
    pub(crate) fn remove_endpoints(&self, patterns: &FilePatterns) {
        let walked = self.walk_with_types(Path::new(""), &mut |path, kind| {
            if matches!(kind, FileType::Socket | FileType::Fifo) && patterns.covers(path) {
                self.existing(path)?.remove(false)?;
                tracing::info!(file = %path.display(), "removed a socket or a pipe of the last run");
            }
            Ok(kind.is_dir() && !patterns.excepts(path))
        });
        if let Err(error) = walked {
            tracing::warn!(%error, "cannot remove the sockets and pipes of the last run: if a program cannot listen, remove its socket");
        }
    }

    fn walk_with_types(
        &self,
        dir: &Path,
        visit: &mut dyn FnMut(&Path, FileType) -> Result<bool>,
    ) -> Result<()> {
        let mut left = vec![dir.to_owned()];
        while let Some(dir) = left.pop() {
            let Some(found) = self.dir(&dir)? else {
                continue;
            };
            let how = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
            let mut names = Vec::new();
            for entry in fs::Dir::new(fs::openat(found, ".", how, Mode::empty())?)? {
                let entry = entry?;
                let name = PathBuf::from(OsStr::from_bytes(entry.file_name().to_bytes()));
                names.push((name, entry.file_type()));
            }
            for (name, mut kind) in names.into_iter().filter(|(it, _)| it.file_name().is_some()) {
                let path = dir.join(name);
                // Some file systems list no types (readdir(3)).
                if kind == FileType::Unknown {
                    kind = self.look(&path)?.map_or(kind, |it| it.kind());
                }
                if visit(&path, kind)? && kind.is_dir() {
                    left.push(path);
                }
            }
        }
        Ok(())
    }

    /// Makes all changes durable.
    pub(crate) fn sync(&self) -> Result<()> {
        Ok(fs::syncfs(&self.root)?)
    }
}

impl Spot<'_> {
    pub(crate) fn look(&self) -> Result<Option<Attributes>> {
        match fs::statat(&self.dir, self.name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => Ok(None),
            found => Ok(Some(Attributes::of(&found?))),
        }
    }

    /// Opens a file or a directory for reading.
    pub(crate) fn open(&self) -> Result<File> {
        let how = NO_LINK | OFlags::RDONLY | OFlags::NONBLOCK;
        let open = || fs::openat(&self.dir, self.name, how, Mode::empty());
        match open() {
            Err(Errno::ACCESS) => {}
            other => return Ok(other?.into()),
        }
        // Without root, its own mode can keep the owner out.
        let held = fs::openat(&self.dir, self.name, NO_LINK | OFlags::PATH, Mode::empty())?;
        Ok(with_rights(&held, open)?.into())
    }

    pub(crate) fn target(&self) -> Result<Vec<u8>> {
        Ok(fs::readlinkat(&self.dir, self.name, Vec::new())?.into_bytes())
    }

    /// Returns whether what is here, with the attributes `real`, has the contents of an entry.
    /// With `trusts_stamp`, a file with the entry's length and time is not read.
    pub(crate) fn has_contents(
        &self,
        real: &Attributes,
        entry: &Entry,
        trusts_stamp: bool,
    ) -> Result<bool> {
        let wanted = &entry.attributes;
        if (real.kind(), real.len) != (wanted.kind(), wanted.len) {
            return Ok(false);
        }
        if real.kind().is_symlink() {
            return Ok(self.target()? == entry.target);
        }
        if real.len == 0 || trusts_stamp && real.has_stamp_of(wanted) {
            return Ok(true);
        }
        Ok(entry.is_in(&self.open()?)?)
    }

    pub(crate) fn stat(&self) -> Result<fs::Stat> {
        Ok(fs::statat(&self.dir, self.name, AtFlags::SYMLINK_NOFOLLOW)?)
    }

    pub(crate) fn open_to_write(&self) -> Result<File> {
        let how = NO_LINK | OFlags::WRONLY | OFlags::NONBLOCK;
        Ok(fs::openat(&self.dir, self.name, how, Mode::empty())?.into())
    }

    /// Like [`take`](Self::take), with the flags of renameat2(2).
    pub(crate) fn take_with(&self, from: &Path, how: fs::RenameFlags) -> Result<()> {
        self.change(|| fs::renameat_with(fs::CWD, from, &self.dir, self.name, how))
    }

    /// Changes the directory. Without root, one that its owner may not write is opened for that.
    fn change(&self, act: impl Fn() -> rustix::io::Result<()>) -> Result<()> {
        match act() {
            Err(Errno::ACCESS) => {}
            other => return Ok(other?),
        }
        Ok(with_rights(&self.dir, act)?)
    }

    pub(crate) fn make_dir(&self) -> Result<()> {
        self.change(|| fs::mkdirat(&self.dir, self.name, Mode::RWXU))
    }

    pub(crate) fn remove(&self, is_dir: bool) -> Result<()> {
        let how = if is_dir {
            AtFlags::REMOVEDIR
        } else {
            AtFlags::empty()
        };
        self.change(|| fs::unlinkat(&self.dir, self.name, how))
    }

    /// Gives a file from outside the tree this name.
    pub(crate) fn take(&self, from: &Path) -> Result<()> {
        self.change(|| fs::renameat(fs::CWD, from, &self.dir, self.name))
    }

    /// Moves what is here out of the tree.
    pub(crate) fn give(&self, to: &Path) -> Result<()> {
        self.change(|| fs::renameat(&self.dir, self.name, fs::CWD, to))
    }

    /// Gives what is here a second name outside the tree.
    pub(crate) fn link(&self, to: &Path) -> Result<()> {
        Ok(fs::linkat(
            &self.dir,
            self.name,
            fs::CWD,
            to,
            AtFlags::empty(),
        )?)
    }

    pub(crate) fn set(&self, wanted: &Attributes) -> Result<()> {
        if wanted.kind().is_symlink() {
            let (uid, gid) = owner(wanted);
            let how = AtFlags::SYMLINK_NOFOLLOW;
            return Ok(if_allowed(fs::chownat(
                &self.dir, self.name, uid, gid, how,
            ))?);
        }
        let file = self.open()?;
        if wanted.is_dir() {
            // It would be removed with its last database (`db::files::dirs`). Most have no mark.
            let _ = fs::fremovexattr(&file, "user.litefs.made");
        }
        set_attributes(&file, wanted)
    }
}

/// Gives the owner all rights to a file for a moment. `fchmod` refuses `O_PATH` (open(2)).
fn with_rights<T>(
    held: &OwnedFd,
    act: impl Fn() -> rustix::io::Result<T>,
) -> rustix::io::Result<T> {
    let path = format!("/proc/thread-self/fd/{}", held.as_raw_fd());
    let mode = Mode::from_raw_mode(fs::fstat(held)?.st_mode);
    fs::chmod(&path, mode | Mode::RWXU)?;
    let done = act();
    fs::chmod(&path, mode).and(done)
}

fn owner(wanted: &Attributes) -> (Option<Uid>, Option<Gid>) {
    let known = |id| Some(id).filter(|id| *id != u32::MAX);
    (
        known(wanted.uid).map(Uid::from_raw),
        known(wanted.gid).map(Gid::from_raw),
    )
}

/// Only root gives files away, and only to users that its namespace has (chown(2)).
fn if_allowed(changed: rustix::io::Result<()>) -> rustix::io::Result<()> {
    changed.or_else(|errno| {
        matches!(errno, Errno::PERM | Errno::INVAL)
            .then_some(())
            .ok_or(errno)
    })
}

/// Sets the owner, the mode, and the time of a file.
pub(crate) fn set_attributes(file: impl AsFd, wanted: &Attributes) -> Result<()> {
    let (uid, gid) = owner(wanted);
    let is_given = fs::fchown(&file, uid, gid);
    if_allowed(is_given)?;
    // A file must not run as a user that it does not belong to.
    let mask = if is_given.is_ok() || wanted.is_dir() {
        0o7777
    } else {
        0o1777
    };
    fs::fchmod(&file, Mode::from_raw_mode(wanted.mode & mask))?;
    if wanted.kind().is_file() {
        let time = Timespec {
            tv_sec: wanted.mtime_ns.div_euclid(1_000_000_000),
            tv_nsec: wanted.mtime_ns.rem_euclid(1_000_000_000),
        };
        let times = Timestamps {
            last_access: time,
            last_modification: time,
        };
        fs::futimens(&file, &times)?;
    }
    Ok(())
}
