//! Opens a past state of the table that is on no disk, by a VFS (sqlite.org/c3ref/vfs.html).
//!
//! With `immutable=1`, SQLite takes no lock and opens no journal (sqlite.org/uri.html). So only
//! reads of the one file reach the VFS.

use std::ffi::{CString, c_char, c_int, c_void};
use std::io;

use rusqlite::{Connection, OpenFlags, ffi};

use crate::error::{Error, Result};

/// Reads the bytes at an offset, which lie within one page.
type ReadAt<'a> = &'a mut dyn FnMut(&mut [u8], u64) -> io::Result<()>;

struct Source<'a> {
    len: u64,
    read: ReadAt<'a>,
    /// SQLite passes on only a code.
    failure: Option<io::Error>,
}

#[repr(C)]
struct Open {
    base: ffi::sqlite3_file,
    source: *mut c_void,
}

/// Keeps a VFS registered.
struct Registered(*mut ffi::sqlite3_vfs);

impl Drop for Registered {
    fn drop(&mut self) {
        // SAFETY: the VFS outlives this value, and its connection is closed.
        unsafe { ffi::sqlite3_vfs_unregister(self.0) };
    }
}

static METHODS: ffi::sqlite3_io_methods = ffi::sqlite3_io_methods {
    iVersion: 1,
    xClose: Some(zero),
    xRead: Some(read),
    xWrite: None,
    xTruncate: None,
    xSync: None,
    xFileSize: Some(size),
    xLock: Some(lock),
    xUnlock: Some(lock),
    xCheckReservedLock: None,
    xFileControl: Some(control),
    xSectorSize: Some(zero),
    xDeviceCharacteristics: Some(zero),
    xShmMap: None,
    xShmLock: None,
    xShmBarrier: None,
    xShmUnmap: None,
    xFetch: None,
    xUnfetch: None,
};

extern "C" fn zero(_: *mut ffi::sqlite3_file) -> c_int {
    0
}

extern "C" fn lock(_: *mut ffi::sqlite3_file, _: c_int) -> c_int {
    ffi::SQLITE_OK
}

extern "C" fn control(_: *mut ffi::sqlite3_file, _: c_int, _: *mut c_void) -> c_int {
    ffi::SQLITE_NOTFOUND
}

unsafe extern "C" fn open(
    vfs: *mut ffi::sqlite3_vfs,
    _: *const c_char,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    if flags & ffi::SQLITE_OPEN_MAIN_DB == 0 {
        return ffi::SQLITE_CANTOPEN;
    }
    let base = ffi::sqlite3_file {
        pMethods: &raw const METHODS,
    };
    // SAFETY: SQLite passes our VFS, `szOsFile` aligned bytes, and an integer or null.
    unsafe {
        file.cast::<Open>().write(Open {
            base,
            source: (*vfs).pAppData,
        });
        out_flags.as_mut().into_iter().for_each(|it| *it = flags);
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn size(file: *mut ffi::sqlite3_file, out: *mut i64) -> c_int {
    // SAFETY: `open` has made the file, whose source outlives the connection.
    unsafe {
        *out = (*(*file.cast::<Open>()).source.cast::<Source<'_>>())
            .len
            .cast_signed()
    };
    ffi::SQLITE_OK
}

unsafe extern "C" fn read(
    file: *mut ffi::sqlite3_file,
    out: *mut c_void,
    len: c_int,
    offset: i64,
) -> c_int {
    let (out, len) = (out.cast::<u8>(), usize::try_from(len).unwrap_or(0));
    // SAFETY: as in `size`. SQLite passes a buffer of `len` bytes, which are initialised here.
    let (source, out) = unsafe {
        out.write_bytes(0, len);
        (
            &mut *(*file.cast::<Open>()).source.cast::<Source<'_>>(),
            std::slice::from_raw_parts_mut(out, len),
        )
    };
    if let Err(error) = (source.read)(out, offset.cast_unsigned()) {
        source.failure = Some(error);
        return ffi::SQLITE_IOERR_READ;
    }
    ffi::SQLITE_OK
}

/// A past state of the table, open for reading.
#[derive(Debug)]
pub struct Past(pub(crate) Connection);

impl Past {
    /// Takes a connection to a copy of the table.
    #[must_use]
    pub fn new(connection: Connection) -> Past {
        Past(connection)
    }

    /// Checks that a database is a table of files.
    ///
    /// # Errors
    /// It is another database.
    pub fn check(connection: &mut Connection) -> Result<()> {
        let table = &mut crate::sql::Session::new(connection);
        let text = "SELECT count(*) FROM sqlite_schema WHERE name IN ('names', 'pieces', 'uploads', 'garbage', 'changes', 'settings')";
        let is_ours = table.int(text, [])? == Some(6) && table.has_tables()?;
        is_ours
            .then_some(())
            .ok_or(Error::Damaged("it lacks its tables"))
    }

    /// Calls `work` with the database of `len` bytes that `read` gives.
    ///
    /// # Errors
    /// Those of `read` and of `work`.
    pub fn read<T>(
        len: u64,
        read: ReadAt<'_>,
        work: impl FnOnce(&mut Past) -> Result<T>,
    ) -> Result<T> {
        let name = format!("past-{:016x}", rand::random::<u64>());
        let c_name = CString::new(name.as_str()).map_err(io::Error::other)?;
        let mut source = Source {
            len,
            read,
            failure: None,
        };
        // SAFETY: the default VFS is static. Its functions other than `xOpen` ignore `pAppData`.
        let usual = unsafe { ffi::sqlite3_vfs_find(std::ptr::null()).as_ref() };
        let mut vfs = ffi::sqlite3_vfs {
            szOsFile: c_int::try_from(size_of::<Open>()).map_err(io::Error::other)?,
            zName: c_name.as_ptr(),
            pAppData: (&raw mut source).cast(),
            xOpen: Some(open),
            ..*usual.ok_or(rustix::io::Errno::NOMEM)?
        };
        let registered = Registered(&raw mut vfs);
        // SAFETY: the VFS, its name and its source outlive `registered`.
        unsafe { ffi::sqlite3_vfs_register(registered.0, 0) };
        let how = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
        let opened =
            Connection::open_with_flags(format!("file:/{name}?immutable=1&vfs={name}"), how);
        let done = opened
            .map_err(Error::from)
            .and_then(|it| work(&mut Past(it)));
        drop(registered);
        done.map_err(|error| source.failure.map_or(error, Error::from))
    }
}
