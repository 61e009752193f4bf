//! Reads a series of files in order, while threads fetch the next parts.
//!
//! Each part is one request of a bounded size, with its own retries. So no connection lies idle,
//! and memory does not grow with the files.

use std::io::{self, Read};
use std::ops::Range;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use bytes::{Buf, Bytes};

use crate::Error;
use crate::store::Files;

/// The pause grows by so much with each try.
const PAUSE: Duration = Duration::from_millis(500);

/// How much is downloaded at a time.
#[derive(Debug, Clone, Copy)]
pub struct Pace {
    thread_count: usize,
    part_len: u64,
    /// The store has tried several times already for each of these tries.
    try_count: u32,
}

impl Pace {
    /// For a command that a person waits for: 18 MiB.
    pub const FAST: Pace = Pace::new(8, 2 << 20);
    /// For a node, whose memory belongs to the program: 5 MiB.
    pub const MODEST: Pace = Pace::new(4, 1 << 20);
    /// For a snapshot, which is lost if the download fails. It waits for the store for a minute.
    pub(crate) const PATIENT: Pace = Pace {
        try_count: 16,
        ..Pace::MODEST
    };

    pub(crate) const fn new(thread_count: usize, part_len: u64) -> Pace {
        Pace {
            thread_count,
            part_len,
            try_count: 4,
        }
    }
}

/// The parts of all files, in order.
pub(crate) struct Download {
    /// Thread `i` fetches every part whose index leaves the remainder `i`.
    threads: Vec<Receiver<Result<Bytes, Error>>>,
    next_index: usize,
    part_counts: std::vec::IntoIter<usize>,
}

/// Fetches a range of each file, and lets `read` read them.
pub(crate) fn download<T>(
    files: &dyn Files,
    wanted: &[(String, Range<u64>)],
    pace: Pace,
    read: impl FnOnce(&mut Download) -> Result<T, Error>,
) -> Result<T, Error> {
    let (mut parts, mut part_counts) = (Vec::new(), Vec::new());
    for (key, range) in wanted {
        let count = (range.end.saturating_sub(range.start)).div_ceil(pace.part_len);
        let starts = (0..count).map(|index| range.start + index * pace.part_len);
        let before = parts.len();
        parts.extend(starts.map(|start| (key, start..range.end.min(start + pace.part_len))));
        part_counts.push(parts.len() - before);
    }
    let thread_count = pace.thread_count.min(parts.len());
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for first in 0..thread_count {
            let (sender, receiver) = sync_channel(0);
            let own = parts.iter().skip(first).step_by(thread_count);
            let mut fetched = own.map(|(key, range)| fetch(files, key, range, pace));
            let thread = std::thread::Builder::new().name("backup-read".into());
            (thread.spawn_scoped(scope, move || {
                fetched.try_for_each(|part| sender.send(part))
            }))
            .map_err(|error| Error::Local(format!("start a thread: {error}")))?;
            threads.push(receiver);
        }
        read(&mut Download {
            threads,
            next_index: 0,
            part_counts: part_counts.into_iter(),
        })
    })
}

pub(crate) fn fetch(
    files: &dyn Files,
    key: &str,
    range: &Range<u64>,
    pace: Pace,
) -> Result<Bytes, Error> {
    for try_no in 1..pace.try_count {
        match files.read(key, range.clone()) {
            #[expect(clippy::disallowed_methods, reason = "backs off after a failure")]
            Err(Error::Store(_)) => std::thread::sleep(PAUSE * try_no),
            result => return result,
        }
    }
    files.read(key, range.clone())
}

impl Download {
    /// Returns the next file. The one before must have been read to its end.
    pub(crate) fn next_file(&mut self) -> FileBytes<'_> {
        FileBytes {
            left_count: self.part_counts.next().unwrap_or(0),
            download: self,
            part: Bytes::new(),
        }
    }
}

/// The bytes of one file. Its I/O errors wrap an [`Error`].
pub(crate) struct FileBytes<'a> {
    download: &'a mut Download,
    left_count: usize,
    part: Bytes,
}

impl Read for FileBytes<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.part.is_empty() && self.left_count > 0 {
            self.part = Bytes::new(); // frees the old part
            let Download {
                threads,
                next_index,
                ..
            } = &mut *self.download;
            let part = threads[*next_index % threads.len()].recv();
            let part = part.unwrap_or_else(|_| Err(Error::Local("a download panicked".into())));
            (*next_index, self.left_count) = (*next_index + 1, self.left_count - 1);
            self.part = part.map_err(io::Error::other)?;
        }
        let len = out.len().min(self.part.len());
        self.part.copy_to_slice(&mut out[..len]);
        Ok(len)
    }
}
