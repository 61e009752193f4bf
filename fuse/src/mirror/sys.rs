//! System calls, with their errors as the kernel wants them in a reply.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::RawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use fuser::Errno;

pub(super) type Res<T> = Result<T, Errno>;

pub(super) fn os(e: &io::Error) -> Errno {
    Errno::from_i32(e.raw_os_error().unwrap_or(libc::EIO))
}

pub(super) fn last() -> Errno {
    os(&io::Error::last_os_error())
}

pub(super) fn check(r: libc::c_int) -> Res<libc::c_int> {
    if r < 0 { Err(last()) } else { Ok(r) }
}

pub(super) fn cstr(path: &Path) -> Res<CString> {
    let bytes = path.as_os_str().as_bytes();
    CString::new(if bytes.is_empty() { b"." } else { bytes }).map_err(|_| Errno::EINVAL)
}

pub(super) fn is_dir(st: &libc::stat) -> bool {
    st.st_mode & libc::S_IFMT == libc::S_IFDIR
}

pub(super) fn sync(file: &File, is_data_only: bool) -> Res<()> {
    let done = if is_data_only {
        file.sync_data()
    } else {
        file.sync_all()
    };
    done.map_err(|e| os(&e))
}

pub(super) fn fstat(fd: RawFd) -> Res<libc::stat> {
    // SAFETY: `st` is written by the call before it is read; zeroes are a valid `stat`.
    unsafe {
        let mut st: libc::stat = std::mem::zeroed();
        check(libc::fstat(fd, &raw mut st))?;
        Ok(st)
    }
}

pub(crate) fn stat_at(root: RawFd, path: &Path) -> Res<libc::stat> {
    let c = cstr(path)?;
    // SAFETY: as in `fstat`; `c` is NUL-terminated and lives through the call.
    unsafe {
        let mut st: libc::stat = std::mem::zeroed();
        check(libc::fstatat(
            root,
            c.as_ptr(),
            &raw mut st,
            libc::AT_SYMLINK_NOFOLLOW,
        ))?;
        Ok(st)
    }
}
