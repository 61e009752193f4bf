//! Small helpers that read files and build their names.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

pub use litefs_disk::{if_found, read_full};
use litefs_fuse::{Current, CurrentMetadata};
use litefs_sqlite_format::header::{DB_HEADER_LEN, DbHeader};

/// Appends to the last part of a path.
#[must_use]
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut s = path.as_os_str().to_owned();
    s.push(suffix);
    s.into()
}

/// Reads a whole file that is expected to be small.
///
/// # Errors
/// It cannot be read, or has more than 16 MiB.
pub fn read_small(path: impl AsRef<Path>) -> std::io::Result<Vec<u8>> {
    read_at_most(path.as_ref(), 16)
}

/// Reads the same as text.
///
/// # Errors
/// As [`read_small`], or it is not UTF-8.
pub fn read_small_text(path: impl AsRef<Path>) -> std::io::Result<String> {
    let text = String::from_utf8(read_small(path)?);
    text.map_err(|error| std::io::Error::new(std::io::ErrorKind::InvalidData, error))
}

/// Reads a whole file, which may be a pipe.
///
/// # Errors
/// It cannot be read, or is longer.
pub fn read_at_most(path: &Path, mib: u64) -> std::io::Result<Vec<u8>> {
    use std::io::Read as _;
    let mut bytes = Vec::new();
    (File::open(path)?.take((mib << 20) + 1)).read_to_end(&mut bytes)?;
    match bytes.len() as u64 > mib << 20 {
        true => Err(std::io::Error::new(
            std::io::ErrorKind::FileTooLarge,
            format!("it has more than {mib} MiB, which is the limit for this file"),
        )),
        false => Ok(bytes),
    }
}

/// Fills `buf` from a file. Any part of `buf` beyond the end of the file is filled with zeros.
pub fn read_padded(file: &File, buf: &mut [u8], offset: u64) -> std::io::Result<()> {
    let len = read_full(file, buf, offset)?;
    buf[len..].fill(0);
    Ok(())
}

/// Returns the length of a backing file as programs see it, or 0 if there is no such file.
pub fn current_len(path: &Path) -> u64 {
    CurrentMetadata::at(path).map_or(0, |metadata| metadata.len)
}

/// Returns how many bytes are free on the volume of a directory, unless it has no limit.
pub fn free_len(dir: &Path) -> Option<u64> {
    let stat = rustix::fs::statvfs(dir).ok()?;
    (stat.f_blocks > 0).then(|| stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Returns whether a path names an ordinary file that programs see as empty.
pub fn is_empty_file(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|file| {
        file.is_file() && CurrentMetadata::of(&file).is_ok_and(|current| current.len == 0)
    })
}

/// Returns whether a file has the content of a SQLite database.
#[must_use]
pub fn is_database(path: &Path) -> bool {
    let mut head = [0; DB_HEADER_LEN];
    (open_regular(path).and_then(Current::of))
        .and_then(|file| file.read_exact_at(&mut head, 0))
        .is_ok_and(|()| DbHeader::parse(&head).is_some())
}

/// Opens an ordinary file for reading. It does not block on a pipe or a device.
///
/// # Errors
/// As `open`; `InvalidInput` for what is no ordinary file.
pub fn open_regular(path: &Path) -> std::io::Result<fs::File> {
    use std::os::unix::fs::OpenOptionsExt;
    let file = fs::OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_NONBLOCK | libc::O_NOFOLLOW)
        .open(path)?;
    if file.metadata()?.is_file() {
        Ok(file)
    } else {
        Err(std::io::ErrorKind::InvalidInput.into())
    }
}
