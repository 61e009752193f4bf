//! System calls, with their errors as the kernel wants them in a reply.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use fuser::Errno;
use rustix::fs::{AtFlags, Stat};

pub(super) type Res<T> = Result<T, Errno>;

pub(super) fn errno(error: rustix::io::Errno) -> Errno {
    Errno::from_i32(error.raw_os_error())
}

pub(super) fn last() -> Errno {
    io::Error::last_os_error().into()
}

pub(super) fn check(r: libc::c_int) -> Res<libc::c_int> {
    if r < 0 { Err(last()) } else { Ok(r) }
}

pub(super) fn cstr(path: &Path) -> Res<CString> {
    let bytes = path.as_os_str().as_bytes();
    CString::new(if bytes.is_empty() { b"." } else { bytes }).map_err(|_| Errno::EINVAL)
}

pub(crate) fn is_dir(st: &Stat) -> bool {
    st.st_mode & libc::S_IFMT == libc::S_IFDIR
}

pub(super) fn sync(file: &File, is_data_only: bool) -> Res<()> {
    match is_data_only {
        true => Ok(file.sync_data()?),
        false => Ok(file.sync_all()?),
    }
}

pub(super) fn fstat(file: &File) -> Res<Stat> {
    rustix::fs::fstat(file).map_err(errno)
}

pub(crate) fn stat_at(root: &OwnedFd, path: &Path) -> Res<Stat> {
    rustix::fs::statat(root, cstr(path)?, AtFlags::SYMLINK_NOFOLLOW).map_err(errno)
}
