//! Finds the programs that lack the library of `sqlite-preload`. It does no I/O.
//!
//! SQLite opens a wal-index, and then takes its DMS lock on the same thread
//! (`unixOpenSharedMemory` in os_unix.c). The library tells the mount of that lock. So silence
//! after an open also shows a library that is loaded and bypassed, as by Go without cgo.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// A throttled machine may stand still for a while between the two.
const SILENCE: Duration = Duration::from_secs(2);
/// `doctor` names such a program for so long.
const REMEMBERED: Duration = Duration::from_secs(3600);
const MAX_THREAD_COUNT: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Openers {
    /// When each thread has opened a wal-index, and the name of its program.
    silent: HashMap<u32, (Instant, String)>,
}

impl Openers {
    pub(crate) fn note_open(&mut self, thread: u32, program: String, now: Instant) {
        if self.silent.len() >= MAX_THREAD_COUNT {
            // One of them is enough for the finding.
            let oldest = self.silent.iter().min_by_key(|it| it.1.0).map(|it| *it.0);
            self.silent.remove(&oldest.unwrap_or_default());
        }
        let first = self.silent.entry(thread).or_insert((now, program));
        if now - first.0 > REMEMBERED {
            first.0 = now;
        }
    }

    pub(crate) fn note_library(&mut self, thread: u32) {
        self.silent.remove(&thread);
    }

    /// Returns whether a thread has opened a wal-index after a moment, and has not told since.
    pub(crate) fn has_silence_after(&self, moment: Instant) -> bool {
        self.silent.values().any(|it| it.0 > moment)
    }

    /// Returns the last program that has stayed silent.
    pub(crate) fn without_library(&self, now: Instant) -> Option<&str> {
        let all = self.silent.values();
        let all = all.filter(|it| (SILENCE..REMEMBERED).contains(&(now - it.0)));
        all.max().map(|it| it.1.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_thread_that_stays_silent_after_its_open_is_named() {
        let (mut all, begin) = (Openers::default(), Instant::now());
        all.note_open(1, "node".into(), begin);
        all.note_library(1);
        assert_eq!(all.without_library(begin + SILENCE), None);
        all.note_open(2, "php".into(), begin);
        assert_eq!(all.without_library(begin), None);
        all.note_open(2, "php".into(), begin + SILENCE);
        assert_eq!(all.without_library(begin + SILENCE), Some("php"));
        assert_eq!(all.without_library(begin + REMEMBERED), None);
    }
}
