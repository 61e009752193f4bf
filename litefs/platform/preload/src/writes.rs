//! *Relays* a write to a WAL: the mount gets its bytes, and makes the write itself.
//!
//! The mount can then delay or refuse a commit, although the kernel serves that descriptor.
//! `locks` decides when that is necessary. A relay may be short, and SQLite then writes the rest
//! (`unixWrite` in os_unix.c).

use core::ffi::c_int;
use core::mem::MaybeUninit;

use crate::heard::HEARD;
use crate::mount::Descriptor;
use crate::next;
use crate::sys::{Call, Errno};

const SEEK_SET: usize = 0;
const SEEK_CUR: usize = 1;
/// SQLite's paths have at most 512 bytes (`MAX_PATHNAME`). A signal handler's stack may be small.
const NAME_LEN: usize = 544;

/// The wrapper of `write` leads here while [`HEARD`] has a lock.
pub(crate) unsafe extern "C" fn relay_write(fd: c_int, data: *const u8, len: usize) -> isize {
    // SAFETY: the arguments are the program's.
    unsafe {
        let relayed = heard(data, len).and_then(|data| at_position(fd, data));
        relayed.map_or_else(|| next::write(fd, data, len), next::as_in_c)
    }
}

/// Returns the bytes of a write that the mount may have to hear. Most calls end here.
///
/// # Safety
/// `data` is null, or has `len` bytes.
pub(crate) unsafe fn heard<'a>(data: *const u8, len: usize) -> Option<&'a [u8]> {
    let is_heard = HEARD.is_any() && !data.is_null() && len.cast_signed() > 0;
    // SAFETY: the caller vouches for the bytes.
    is_heard.then(|| unsafe { core::slice::from_raw_parts(data, len) })
}

/// Handles `pwrite`. Returns nothing if the call is to go on as it is.
#[inline(never)]
pub(crate) fn at(fd: c_int, data: &[u8], offset: u64) -> Option<Result<usize, Errno>> {
    let file = Descriptor(fd);
    if !is_named_as_wal(fd).unwrap_or_else(|| file.takes_relays()) {
        return None;
    }
    Some(file.relay(data, offset)).filter(|result| !result.is_err_and(Errno::is_unknown_request))
}

/// Handles `write`. A SQLite that is built without `USE_PREAD` seeks, and then calls that.
#[inline(never)]
fn at_position(fd: c_int, data: &[u8]) -> Option<Result<usize, Errno>> {
    // SAFETY: the call takes no pointer.
    let seek = |offset, whence| unsafe { Call::LSEEK.on(fd, [offset, whence, 0]) };
    // Sockets and pipes end here.
    let offset = seek(0, SEEK_CUR).ok()?;
    let written = at(fd, data, offset as u64)?;
    Some(written.and_then(|len| seek(offset + len, SEEK_SET).map(|_| len)))
}

/// Returns nothing if the name is unknown, as without /proc. The name spares all other files of the
/// mount a request.
fn is_named_as_wal(fd: c_int) -> Option<bool> {
    let (link, mut name) = (link_of(fd), [MaybeUninit::<u8>::uninit(); NAME_LEN]);
    let arguments = [link.as_ptr() as usize, name.as_mut_ptr() as usize, NAME_LEN];
    // SAFETY: the link ends with a zero, and is absolute. The call fills at most `name`.
    let len = unsafe { Call::READLINKAT.on(-1, arguments) }.ok()?;
    // SAFETY: the call has filled so many bytes.
    let name = unsafe {
        name.get(..len)
            .filter(|_| len < NAME_LEN)?
            .assume_init_ref()
    };
    Some(name.ends_with(b"-wal") || name.ends_with(b"-wal (deleted)"))
}

/// Returns the path of a descriptor's link (proc_pid_fd(5)), with zeros behind it.
fn link_of(fd: c_int) -> [u8; 32] {
    let mut link = *b"/proc/thread-self/fd/\0\0\0\0\0\0\0\0\0\0\0";
    let mut rest = fd.cast_unsigned();
    let digit_count = rest.checked_ilog10().unwrap_or(0) as usize + 1;
    let free = link.iter_mut().skip(b"/proc/thread-self/fd/".len());
    for digit in free.take(digit_count).rev() {
        (*digit, rest) = (b'0' + (rest % 10) as u8, rest / 10);
    }
    link
}

#[cfg(test)]
mod tests {
    use std::ffi::CStr;
    use std::fs::File;
    use std::os::fd::AsRawFd as _;

    use super::*;

    #[test]
    fn a_link_has_the_descriptors_number() {
        for fd in [0, 9, 10, 1203, c_int::MAX] {
            let link = link_of(fd);
            let text = CStr::from_bytes_until_nul(&link).unwrap().to_str().unwrap();
            assert_eq!(text, format!("/proc/thread-self/fd/{fd}"));
        }
    }

    #[test]
    fn a_wal_is_known_by_its_name_also_after_its_removal() {
        let top = tempfile::tempdir().unwrap();
        let deep = vec!["d".repeat(200); 3].join("/") + "/a.db-wal";
        for (name, is_wal) in [
            ("a.db-wal", Some(true)),
            ("a.db", Some(false)),
            (&deep, None),
        ] {
            let path = top.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            let file = File::create(&path).unwrap();
            assert_eq!(is_named_as_wal(file.as_raw_fd()), is_wal);
            std::fs::remove_file(path).unwrap();
            assert_eq!(is_named_as_wal(file.as_raw_fd()), is_wal);
        }
    }

    #[test]
    fn writes_outside_the_mount_go_on_as_they_are() {
        let top = tempfile::tempdir().unwrap();
        let wal = File::create(top.path().join("a.db-wal")).unwrap();
        let (_reader, pipe) = std::io::pipe().unwrap();
        for fd in [wal.as_raw_fd(), pipe.as_raw_fd()] {
            assert_eq!(
                (at(fd, b"frame", 0), at_position(fd, b"frame")),
                (None, None)
            );
        }
        assert_eq!(wal.metadata().unwrap().len(), 0);
    }
}
