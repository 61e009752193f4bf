//! Remembers the last program that lacks the library of `sqlite-preload`. It does no I/O.
//!
//! SQLite locks a database before it opens the wal-index, and the library tells the mount of that
//! lock. So the mount also notices a library that is loaded and bypassed, as by Go without cgo.

use std::time::{Duration, Instant};

/// `doctor` names such a program for so long.
const REMEMBERED: Duration = Duration::from_secs(3600);

#[derive(Debug)]
struct Open {
    at: Instant,
    thread: u32,
    program: String,
}

/// The last open of a wal-index by such a program.
#[derive(Debug, Default)]
pub(crate) struct Openers(Option<Open>);

impl Openers {
    pub(crate) fn note_open(&mut self, thread: u32, program: String, at: Instant) {
        self.0 = Some(Open {
            at,
            thread,
            program,
        });
    }

    /// Notes a further open of the last thread, whose name is known. Returns whether it is that one.
    pub(crate) fn note_repeat(&mut self, thread: u32, now: Instant) -> bool {
        let last = self.0.as_mut().filter(|last| last.thread == thread);
        last.map(|last| last.at = now).is_some()
    }

    pub(crate) fn has_open_after(&self, moment: Instant) -> bool {
        self.0.as_ref().is_some_and(|last| last.at > moment)
    }

    pub(crate) fn without_library(&self, now: Instant) -> Option<&str> {
        let last = self.0.as_ref().filter(|last| now - last.at < REMEMBERED);
        last.map(|last| last.program.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_named_for_an_hour_after_its_last_open() {
        let (mut all, begin) = (Openers::default(), Instant::now());
        assert!(!all.note_repeat(1, begin));
        all.note_open(1, "shop".into(), begin);
        assert_eq!(all.without_library(begin), Some("shop"));
        let later = begin + REMEMBERED;
        assert!(!all.note_repeat(2, later) && !all.has_open_after(begin));
        assert_eq!(all.without_library(later), None);
        assert!(all.note_repeat(1, later) && all.has_open_after(begin));
        assert_eq!(all.without_library(later), Some("shop"));
    }
}
