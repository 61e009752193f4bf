//! Ends reads by a wal-index that a program has mapped from a dead mount without passthrough.
//!
//! Such a wal-index is in the page cache of the dead mount, and its backing file no longer matters.
//! While its header stays the same, SQLite answers from its own cache and never asks the kernel.
//! Nothing can open or write a file in a dead mount. So litefs copies the program's descriptor
//! (`pidfd_getfd`, Linux 5.6), maps the file, and changes the header in memory. That takes the
//! right to trace the program.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, RawFd};

use memmap2::{MmapOptions, MmapRaw};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use super::frozen::{IndexHeaders, refused_headers};
use super::survivors::Survivor;

/// Makes the wal-index that a program has open useless for transactions that begin from now on.
pub(super) fn end(survivor: &Survivor) -> io::Result<()> {
    let Some(index) = copy_descriptor(survivor.pid, survivor.fd)? else {
        return Ok(());
    };
    let map = MmapOptions::new()
        .len(size_of::<IndexHeaders>())
        .map_raw(&index)?;
    match refused_headers(&load(&map)?) {
        Some(headers) => store(&map, &headers),
        None => Ok(()),
    }
}

/// Copies a descriptor of another process, if it still stands for a file in a dead mount.
fn copy_descriptor(pid: i32, fd: RawFd) -> io::Result<Option<File>> {
    use rustix::io::Errno;
    let copied = Pid::from_raw(pid)
        .ok_or(Errno::SRCH)
        .and_then(|pid| pidfd_open(pid, PidfdFlags::empty()))
        .and_then(|process| pidfd_getfd(process, fd, PidfdGetfdFlags::empty()));
    let file = match copied {
        Err(Errno::SRCH | Errno::BADF) => return Ok(None),
        copied => File::from(copied?),
    };
    // The program may have closed the descriptor and got its number again for another file.
    let is_dead = matches!(rustix::fs::fstatfs(&file), Err(Errno::NOTCONN));
    Ok(is_dead.then_some(file))
}

/// Reads mapped bytes through a pipe. A page that was evicted is then an error, and not a SIGBUS.
fn load(map: &MmapRaw) -> io::Result<IndexHeaders> {
    let (mut reader, writer) = io::pipe()?;
    // SAFETY: the kernel reads exactly the mapping, which lives through the call.
    check_whole(unsafe { libc::write(writer.as_raw_fd(), map.as_ptr().cast(), map.len()) })?;
    let mut headers = [0; size_of::<IndexHeaders>()];
    reader.read_exact(&mut headers)?;
    Ok(headers)
}

/// Writes mapped bytes through a pipe, for the same reason as [`load`].
fn store(map: &MmapRaw, headers: &IndexHeaders) -> io::Result<()> {
    let (reader, mut writer) = io::pipe()?;
    writer.write_all(headers)?;
    // SAFETY: the kernel writes exactly the mapping, to which no reference exists.
    check_whole(unsafe { libc::read(reader.as_raw_fd(), map.as_mut_ptr().cast(), map.len()) })
}

fn check_whole(copied: isize) -> io::Result<()> {
    match usize::try_from(copied) {
        Ok(len) if len == size_of::<IndexHeaders>() => Ok(()),
        Ok(_) => Err(io::ErrorKind::UnexpectedEof.into()),
        Err(_) => Err(io::Error::last_os_error()),
    }
}
