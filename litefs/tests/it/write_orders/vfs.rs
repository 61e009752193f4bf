//! A VFS over SQLite's own that reorders, splits and joins writes.
//!
//! It collects the writes to one file, and makes them before any other call, before a write that
//! overlaps one of them, and when a transaction ends. SQLite's formats promise nothing about the
//! order between two such moments (sqlite.org/atomiccommit.html, "Hardware Assumptions").

use std::cell::RefCell;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::fs::{File, OpenOptions};
use std::io::IoSlice;
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::{Once, OnceLock};

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rusqlite::ffi::{self, sqlite3_file, sqlite3_io_methods, sqlite3_vfs};

pub(crate) const NAME: &str = "write-orders";
const FRAME_HEADER_LEN: usize = 24;
const JOURNAL_HEADER_LEN: usize = 28;

/// The order and the pieces in which the VFS makes the collected writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Habit {
    /// A frame's page comes before its header, as from SQLite 3.55 on.
    PageFirst,
    /// Adjacent writes become one.
    Joined,
    /// Adjacent writes to a WAL become one `pwritev`.
    Vectored,
    Reversed,
    /// All pages come first, and then all headers.
    HeadersLast,
    /// Writes are cut at any byte, and keep their order.
    Split,
    /// Writes are joined, cut at any byte, and shuffled.
    Shuffled,
}

pub(crate) const HABITS: [Habit; 7] = [
    Habit::PageFirst,
    Habit::Joined,
    Habit::Vectored,
    Habit::Reversed,
    Habit::HeadersLast,
    Habit::Split,
    Habit::Shuffled,
];

type Write = (i64, Vec<u8>);

/// The writer on this thread.
struct Writer {
    habit: Habit,
    random: StdRng,
    /// A sync follows each commit, so its frames can wait for their padding.
    syncs_commits: bool,
    file: *mut sqlite3_file,
    writes: Vec<Write>,
    /// The open WAL, and a descriptor of it for `pwritev`. SQLite has no locks on that file.
    wal: Option<(*mut sqlite3_file, File)>,
    /// Where the page of the last commit frame begins.
    commit_page: Option<i64>,
    /// The last call read from there. SQLite does so before it rewrites a frame's header.
    read_at: Option<i64>,
    /// The bytes of the last write to the WAL.
    last: Range<i64>,
    is_synced: bool,
}

thread_local! {
    static WRITER: RefCell<Option<Writer>> = const { RefCell::new(None) };
}

/// The methods of SQLite's own files. Journals and WALs have others than databases.
static METHODS: [OnceLock<(sqlite3_io_methods, sqlite3_io_methods)>; 2] =
    [OnceLock::new(), OnceLock::new()];

/// Sets the habit of the one connection that this thread opens next with the VFS [`NAME`].
pub(crate) fn choose(habit: Habit, seed: u64, syncs_commits: bool) {
    static REGISTER: Once = Once::new();
    // SAFETY: the copy of the default VFS is never freed.
    REGISTER.call_once(|| unsafe {
        let mut vfs = *ffi::sqlite3_vfs_find(std::ptr::null());
        vfs.zName = c"write-orders".as_ptr();
        vfs.xOpen = Some(open);
        assert_eq!(ffi::sqlite3_vfs_register(Box::leak(Box::new(vfs)), 0), 0);
    });
    WRITER.set(Some(Writer {
        habit,
        random: StdRng::seed_from_u64(seed),
        syncs_commits,
        file: std::ptr::null_mut(),
        writes: Vec::new(),
        wal: None,
        commit_page: None,
        read_at: None,
        last: 0..0,
        is_synced: false,
    }));
}

fn with_writer<T>(act: impl FnOnce(&mut Writer) -> T) -> T {
    WRITER.with_borrow_mut(|writer| act(writer.as_mut().unwrap()))
}

/// Returns SQLite's own methods for a file that [`open`] has opened.
fn own(file: *mut sqlite3_file) -> &'static sqlite3_io_methods {
    // SAFETY: SQLite passes only open files.
    let ours = unsafe { (*file).pMethods };
    let mut known = METHODS.iter().filter_map(OnceLock::get);
    &known
        .find(|(_, wrapped)| std::ptr::eq(wrapped, ours))
        .unwrap()
        .0
}

fn end_of((offset, bytes): &Write) -> i64 {
    offset + i64::try_from(bytes.len()).unwrap()
}

fn adjacent(writes: &[Write]) -> impl Iterator<Item = &[Write]> {
    writes.chunk_by(|first, second| end_of(first) == second.0)
}

fn joined(writes: &[Write]) -> Vec<Write> {
    let bytes = |run: &[Write]| run.iter().flat_map(|write| write.1.clone()).collect();
    adjacent(writes).map(|run| (run[0].0, bytes(run))).collect()
}

impl Writer {
    fn split(&mut self, writes: Vec<Write>) -> Vec<Write> {
        let mut pieces = Vec::new();
        for (mut offset, mut bytes) in writes {
            while !bytes.is_empty() {
                // Short pieces cut headers too.
                let most = [16, 64, bytes.len(), 2 * bytes.len()][self.random.random_range(0..4)];
                let rest = bytes.split_off(self.random.random_range(1..=most).min(bytes.len()));
                pieces.push((offset, std::mem::replace(&mut bytes, rest)));
                offset = end_of(pieces.last().unwrap());
            }
        }
        pieces
    }

    fn flush(&mut self) -> c_int {
        let mut writes = std::mem::take(&mut self.writes);
        let is_header = |write: &Write| write.1.len() == FRAME_HEADER_LEN;
        // The habits begin from the order of the file, whichever SQLite has chosen.
        let is_page_first = |a: &Write, b: &Write| is_header(b) && end_of(b) == a.0;
        writes.chunk_by_mut(is_page_first).for_each(<[_]>::reverse);
        match (self.habit, &self.wal) {
            (Habit::Vectored, Some((file, wal))) if *file == self.file => {
                return write_vectored(wal, &writes);
            }
            (Habit::Joined | Habit::Vectored, _) => writes = joined(&writes),
            (Habit::PageFirst, _) => {
                let is_frame = |a: &Write, b: &Write| is_header(a) && end_of(a) == b.0;
                writes.chunk_by_mut(is_frame).for_each(<[_]>::reverse);
            }
            (Habit::Reversed, _) => writes.reverse(),
            (Habit::HeadersLast, _) => writes.sort_by_key(is_header),
            (Habit::Split, _) => writes = self.split(writes),
            (Habit::Shuffled, _) => {
                writes = self.split(joined(&writes));
                writes.shuffle(&mut self.random);
            }
        }
        for (offset, bytes) in &writes {
            // `unixWrite` takes less than 128 KiB.
            for (at, piece) in (*offset..).step_by(1 << 16).zip(bytes.chunks(1 << 16)) {
                let (write, len) = (
                    own(self.file).xWrite.unwrap(),
                    piece.len().try_into().unwrap(),
                );
                // SAFETY: the file is open, because a close flushes.
                let code = unsafe { write(self.file, piece.as_ptr().cast(), len, at) };
                if code != ffi::SQLITE_OK {
                    return code;
                }
            }
        }
        ffi::SQLITE_OK
    }

    fn write(&mut self, file: *mut sqlite3_file, write: Write) -> c_int {
        let overlaps = |other: &Write| other.0 < end_of(&write) && write.0 < end_of(other);
        if file != self.file || self.writes.iter().any(overlaps) {
            let code = self.flush();
            if code != ffi::SQLITE_OK {
                return code;
            }
        }
        let ends_transaction = self.ends_transaction(file, &write);
        self.file = file;
        self.writes.push(write);
        match ends_transaction {
            true => self.flush(),
            false => ffi::SQLITE_OK,
        }
    }

    /// Returns whether SQLite may show a commit after this write, with no call that could fail.
    fn ends_transaction(&mut self, file: *mut sqlite3_file, write: &Write) -> bool {
        let (offset, bytes) = write;
        if self.wal.as_ref().is_none_or(|(wal, _)| *wal != file) {
            return *offset == 0 && bytes.len() == JOURNAL_HEADER_LEN;
        }
        let is_rewritten = self.read_at.take() == Some(*offset);
        let is_header = bytes.len() == FRAME_HEADER_LEN;
        if is_header || *offset == 0 {
            self.commit_page = (is_header && bytes[4..8] != [0; 4]).then(|| end_of(write));
            self.is_synced = false;
        }
        let last = std::mem::replace(&mut self.last, *offset..end_of(write));
        let ends_frame = match is_header {
            true => is_rewritten || last.start == end_of(write),
            false => last.end == *offset,
        };
        self.commit_page.is_some() && ends_frame && (!self.syncs_commits || self.is_synced)
    }
}

fn write_vectored(wal: &File, writes: &[Write]) -> c_int {
    for run in adjacent(writes).flat_map(|run| run.chunks(64)) {
        let slices = Vec::from_iter(run.iter().map(|write| IoSlice::new(&write.1)));
        let len = slices.iter().map(|slice| slice.len()).sum();
        if rustix::io::pwritev(wal, &slices, run[0].0.cast_unsigned()) != Ok(len) {
            return ffi::SQLITE_IOERR_WRITE;
        }
    }
    ffi::SQLITE_OK
}

/// Defines a method that makes the collected writes, and then calls SQLite's own.
macro_rules! after_flush {
    ($name:ident, $method:ident, ($($argument:ident: $type:ty),*), $note:expr) => {
        unsafe extern "C" fn $name(file: *mut sqlite3_file, $($argument: $type),*) -> c_int {
            let note: &dyn Fn(&mut Writer, *mut sqlite3_file) = &$note;
            let flushed = with_writer(|writer| (writer.flush(), note(writer, file)).0);
            // SAFETY: these are SQLite's arguments for this method.
            let code = unsafe { own(file).$method.unwrap()(file, $($argument),*) };
            if flushed == ffi::SQLITE_OK { code } else { flushed }
        }
    };
}

after_flush!(close, xClose, (), |writer, file| {
    writer.wal.take_if(|(wal, _)| *wal == file);
});
after_flush!(read, xRead, (to: *mut c_void, len: c_int, offset: i64), |writer, _| {
    writer.read_at = Some(offset);
});
after_flush!(sync, xSync, (flags: c_int), |writer, _| writer.is_synced = true);
after_flush!(truncate, xTruncate, (len: i64), |_, _| {});
after_flush!(file_size, xFileSize, (len: *mut i64), |_, _| {});
after_flush!(unlock, xUnlock, (level: c_int), |_, _| {});
after_flush!(control, xFileControl, (what: c_int, with: *mut c_void), |_, _| {});
after_flush!(shm_lock, xShmLock, (first: c_int, count: c_int, flags: c_int), |_, _| {});

unsafe extern "C" fn write(
    file: *mut sqlite3_file,
    bytes: *const c_void,
    len: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: SQLite passes so many bytes.
    let bytes = unsafe { std::slice::from_raw_parts(bytes.cast::<u8>(), len.try_into().unwrap()) };
    with_writer(|writer| writer.write(file, (offset, bytes.to_vec())))
}

unsafe extern "C" fn open(
    _: *mut sqlite3_vfs,
    name: *const c_char,
    file: *mut sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    // SAFETY: these are SQLite's arguments, and the file has the size of the default VFS's.
    unsafe {
        let vfs = ffi::sqlite3_vfs_find(std::ptr::null());
        let code = (*vfs).xOpen.unwrap()(vfs, name, file, flags, out_flags);
        let is_database = flags & ffi::SQLITE_OPEN_MAIN_DB != 0;
        let is_wal = flags & ffi::SQLITE_OPEN_WAL != 0;
        let is_journal = flags & ffi::SQLITE_OPEN_MAIN_JOURNAL != 0;
        if code != ffi::SQLITE_OK || !(is_database || is_wal || is_journal) {
            return code;
        }
        let own = *(*file).pMethods;
        let wrapped = sqlite3_io_methods {
            xClose: Some(close),
            xRead: Some(read),
            xWrite: Some(write),
            xTruncate: Some(truncate),
            xSync: Some(sync),
            xFileSize: Some(file_size),
            xUnlock: Some(unlock),
            xFileControl: Some(control),
            xShmLock: own.xShmLock.and(Some(shm_lock)),
            ..own
        };
        (*file).pMethods = &METHODS[usize::from(is_database)]
            .get_or_init(|| (own, wrapped))
            .1;
        if is_wal {
            let mut how = OpenOptions::new();
            how.read(true).write(true).custom_flags(libc::O_NOFOLLOW);
            let wal = how.open(CStr::from_ptr(name).to_str().unwrap()).unwrap();
            with_writer(|writer| writer.wal = Some((file, wal)));
        }
        code
    }
}
