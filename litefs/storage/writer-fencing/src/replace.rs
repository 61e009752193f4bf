//! Freezes the files that programs have open (makes them immutable), and replaces them with copies.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use super::survivors::{Survivor, main_of};
use super::{frozen, mapped_index};
use litefs_base::files::{if_found, read_small_text, with_suffix};
use litefs_db::DbError;

/// Why programs could not be cut off.
#[derive(Debug, thiserror::Error)]
pub enum CutOffError {
    /// Files cannot be made immutable here, so the programs could go on writing.
    #[error("cannot make {path} immutable, which ends writes through open descriptors")]
    CannotFreeze {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A file could not be replaced.
    #[error(transparent)]
    Io(#[from] DbError),
}

/// Cuts programs off from the databases that they have open: puts copies in the files' places.
///
/// `marker` names a file that says, while this is under way, which files are immutable; [`resume`]
/// undoes that after an interruption. With `may_write` the programs may have written.
///
/// # Errors
/// Nothing is lost by any: at worst a file stays immutable until [`resume`].
pub fn cut_off(
    found: &[Survivor],
    files: &Path,
    tmp: &Path,
    marker: &Path,
    may_write: bool,
) -> Result<(), CutOffError> {
    let mains: BTreeSet<PathBuf> = found.iter().map(|s| main_of(&s.path)).collect();
    for main in mains {
        replace(&files.join(main), tmp, marker, may_write)?;
    }
    for survivor in found.iter().filter(|s| {
        s.path
            .to_string_lossy()
            .trim_end_matches(" (deleted)")
            .ends_with("-shm")
    }) {
        if let Err(error) = mapped_index::end(survivor) {
            tracing::warn!(
                %survivor, %error,
                "cannot reach the wal-index of a program that outlived the daemon (that takes \
                 CAP_SYS_PTRACE): without passthrough it may read old data until you restart it"
            );
        }
    }
    Ok(())
}

/// Puts copies in the places of a database's files, and ends what is done to the old ones.
/// Arguments are as for [`cut_off`].
///
/// # Errors
/// As for [`cut_off`].
pub fn replace(main: &Path, tmp: &Path, marker: &Path, may_write: bool) -> Result<(), CutOffError> {
    let names = ["", "-wal", "-journal"].map(|suffix| with_suffix(main, suffix));
    let names: Vec<PathBuf> = names.into_iter().filter(|p| p.is_file()).collect();
    let text: Vec<String> = names.iter().map(|p| p.display().to_string()).collect();
    write_synced(marker, text.join("\n").as_bytes()).map_err(DbError::io("write", marker))?;
    let shm = with_suffix(main, "-shm");
    let result = replace_all(&names, &shm, tmp, may_write);
    if result.is_err() {
        resume(marker);
        result?;
    }
    Ok(fs::remove_file(marker).map_err(DbError::io("remove", marker))?)
}

/// Makes files writable again that an interrupted [`cut_off`] or `last_writers` left immutable.
pub fn resume(marker: &Path) {
    let Ok(text) = read_small_text(marker) else {
        return;
    };
    for path in text.lines().map(Path::new) {
        if let Ok(file) = File::open(path)
            && let Err(error) = set_immutable(&file, false)
        {
            tracing::error!(path = %path.display(), %error, "file may be immutable; run chattr -i on it");
        }
    }
    let _ = fs::remove_file(marker);
}

/// One file on its way to be replaced.
struct Old {
    path: PathBuf,
    file: File,
    stamp: (u64, i64, i64),
}

fn stamp(file: &File) -> io::Result<(u64, i64, i64)> {
    let m = file.metadata()?;
    Ok((m.len(), m.mtime(), m.mtime_nsec()))
}

fn replace_all(
    names: &[PathBuf],
    shm: &Path,
    tmp: &Path,
    may_write: bool,
) -> Result<(), CutOffError> {
    let mut olds = Vec::new();
    for path in names {
        let mut how = File::options();
        how.read(true).write(main_of(path) == *path);
        let file = how.open(path).map_err(DbError::io("open", path))?;
        if may_write {
            freeze(&file, path)?;
        }
        let stamp = stamp(&file).map_err(DbError::io("stat", path))?;
        olds.push(Old {
            path: path.clone(),
            file,
            stamp,
        });
    }
    let mut copies = Vec::new();
    for old in &olds {
        let copy = tmp.join(format!("{:016x}", rand::random::<u64>()));
        let made = copy_file(&old.file, &copy).map_err(DbError::io("copy", &old.path))?;
        if may_write {
            // The name of an immutable file cannot be replaced.
            set_immutable(&old.file, false).map_err(DbError::io("unlock", &old.path))?;
        }
        #[expect(
            clippy::disallowed_methods,
            reason = "the copy was synced, the directory is at the end"
        )]
        let renamed = fs::rename(&copy, &old.path);
        if may_write {
            freeze(&old.file, &old.path)?;
        }
        renamed.map_err(DbError::io("replace", &old.path))?;
        copies.push((old, made));
    }
    // A program may have written while the file was not frozen. No program uses the copy yet.
    for (old, copy) in &copies {
        if stamp(&old.file).map_err(DbError::io("stat", &old.path))? != old.stamp {
            copy_into(&old.file, copy).map_err(DbError::io("copy", &old.path))?;
        }
    }
    if let Some(dir) = names.first().and_then(|p| p.parent()) {
        File::open(dir)
            .and_then(|d| d.sync_all())
            .map_err(DbError::io("sync directory", dir))?;
    }
    end_index(shm)?;
    // Not before: after a power cut the name might stand for the old file.
    for (old, copy) in &copies {
        if main_of(&old.path) == old.path {
            end_reads(old, copy, may_write)?;
        }
    }
    Ok(())
}

/// Removes a wal-index: its mapping belongs to the old mount, and the next opener makes another.
fn end_index(shm: &Path) -> Result<(), DbError> {
    let index = File::options().read(true).write(true).open(shm);
    if_found(fs::remove_file(shm)).map_err(DbError::io("remove", shm))?;
    match index {
        Ok(index) => frozen::end_by_index(&index).map_err(DbError::io("write", shm)),
        Err(_) => Ok(()),
    }
}

/// Ends the reading of a main file whose copy is in its place.
fn end_reads(old: &Old, copy: &File, may_write: bool) -> Result<(), CutOffError> {
    let io = |what| DbError::io(what, &old.path);
    let mut header = [0; frozen::DATABASE_HEADER_LEN];
    if copy.read_at(&mut header, 0).map_err(io("read"))? < header.len() {
        return Ok(()); // not yet a database
    }
    if may_write {
        set_immutable(&old.file, false).map_err(io("unlock"))?;
    }
    let ended = frozen::end_by_header(&old.file);
    if may_write {
        freeze(&old.file, &old.path)?;
    }
    ended.map_err(io("write"))?;
    // Written in the moment in which it could be, as above.
    if may_write && frozen::differ(&old.file, copy).map_err(io("read"))? {
        copy_into(&old.file, copy).map_err(io("copy"))?;
        frozen::repair_header(copy, &header).map_err(io("write"))?;
    }
    Ok(())
}

/// Ends writes to an inode, through descriptors that are open as well.
///
/// # Errors
/// `CannotFreeze` where that cannot be done.
pub fn freeze(file: &File, path: &Path) -> Result<(), CutOffError> {
    let cannot_freeze = |source| CutOffError::CannotFreeze {
        path: path.to_owned(),
        source,
    };
    if !is_on_ext4(file) {
        // Others look at the flag when a file is opened, not at each write.
        return Err(cannot_freeze(io::Error::other(
            "only ext4 looks at the flag at each write",
        )));
    }
    set_immutable(file, true).map_err(cannot_freeze)
}

pub(super) fn is_on_ext4(file: &File) -> bool {
    const EXT4_MAGIC: rustix::fs::FsWord = 0xef53;
    rustix::fs::fstatfs(file).is_ok_and(|found| found.f_type == EXT4_MAGIC)
}

pub(super) fn set_immutable(file: &File, is_immutable: bool) -> io::Result<()> {
    use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
    let mut flags = ioctl_getflags(file)?;
    flags.set(IFlags::IMMUTABLE, is_immutable);
    Ok(ioctl_setflags(file, flags)?)
}

fn copy_file(from: &File, to: &Path) -> io::Result<File> {
    let made = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .open(to)?;
    let m = from.metadata()?;
    made.set_permissions(fs::Permissions::from_mode(m.mode() & 0o7777))?;
    std::os::unix::fs::fchown(&made, Some(m.uid()), Some(m.gid()))?;
    copy_into(from, &made)?;
    Ok(made)
}

/// Makes `to` what `from` is, durably: by sharing blocks where the file system can.
fn copy_into(from: &File, to: &File) -> io::Result<()> {
    if rustix::fs::ioctl_ficlone(to, from).is_err() {
        let len = from.metadata()?.len();
        to.set_len(len)?;
        let mut buf = vec![0; 1 << 20];
        let mut at = 0;
        while at < len {
            let n = from.read_at(&mut buf, at)?;
            if n == 0 {
                break;
            }
            to.write_all_at(&buf[..n], at)?;
            at += n as u64;
        }
    }
    to.sync_all()
}

fn write_synced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    use std::io::Write;
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    match path.parent() {
        Some(dir) => File::open(dir)?.sync_all(),
        None => Ok(()),
    }
}
