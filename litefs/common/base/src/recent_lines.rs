//! The newest lines of the node's log and of its programs' output, in memory, for the dashboard.
//!
//! Each source has a ring of its own, so that a talkative program cannot push the node's log out.

use std::collections::VecDeque;
use std::io::{BufRead, Read as _};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The memory of one ring.
const MAX_RING_LEN: usize = 128 << 10;
/// A longer line is cut.
const MAX_LINE_LEN: usize = 2000;

/// The lines of this process. A leaf lock.
pub static RECENT: Mutex<RecentLines> = Mutex::new(RecentLines::new());

/// Where a line comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// The stdout or stderr of a program.
    Program,
    /// An error in the node's log.
    Error,
    /// A warning in the node's log.
    Warning,
    /// Any other line of the node's log.
    #[serde(other)]
    Info,
}

/// One line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Line {
    /// Grows with each line. It follows the clock, so it also grows across a restart.
    pub no: i64,
    /// When the node got it, in milliseconds since 1970.
    pub time_ms: i64,
    /// Where it comes from.
    pub source: Source,
    /// Without its line break.
    pub text: String,
}

impl Line {
    fn memory_len(&self) -> usize {
        size_of::<Line>() + self.text.len()
    }
}

#[derive(Debug)]
struct Ring {
    lines: VecDeque<Line>,
    len: usize,
}

impl Ring {
    const EMPTY: Ring = Ring {
        lines: VecDeque::new(),
        len: 0,
    };

    fn push(&mut self, line: Line) {
        self.len += line.memory_len();
        while self.len > MAX_RING_LEN
            && let Some(oldest) = self.lines.pop_front()
        {
            self.len -= oldest.memory_len();
        }
        self.lines.push_back(line);
    }
}

/// The newest lines of both sources.
#[derive(Debug)]
pub struct RecentLines {
    of_node: Ring,
    of_programs: Ring,
    last_no: i64,
}

impl RecentLines {
    const fn new() -> RecentLines {
        RecentLines {
            of_node: Ring::EMPTY,
            of_programs: Ring::EMPTY,
            last_no: 0,
        }
    }

    /// Adds a line, and forgets the oldest ones if its ring is full.
    pub fn push(&mut self, source: Source, text: &str, time_ms: i64) {
        self.last_no = (self.last_no + 1).max(time_ms.saturating_mul(1000));
        let text = match text.len() > MAX_LINE_LEN {
            true => format!("{}…", &text[..text.floor_char_boundary(MAX_LINE_LEN)]),
            false => text.to_owned(),
        };
        let ring = match source {
            Source::Program => &mut self.of_programs,
            _ => &mut self.of_node,
        };
        ring.push(Line {
            no: self.last_no,
            time_ms,
            source,
            text,
        });
    }

    /// Returns the lines whose number is above `no`, the oldest first.
    #[must_use]
    pub fn after(&self, no: i64) -> Vec<Line> {
        let all = self.of_node.lines.iter().chain(&self.of_programs.lines);
        let mut lines = Vec::from_iter(all.filter(|line| line.no > no).cloned());
        lines.sort_by_key(|line| line.no);
        lines
    }
}

/// Passes each line of `input` to `take`, until the input ends. Memory is bounded however long a
/// line is.
pub fn for_each_line(mut input: impl BufRead, mut take: impl FnMut(&str)) {
    // The extra bytes show that a line is too long, and complete its last character.
    const READ_LEN: u64 = MAX_LINE_LEN as u64 + 4;
    let mut line = Vec::new();
    while let Ok(1..) = (&mut input).take(READ_LEN).read_until(b'\n', &mut line) {
        take(String::from_utf8_lossy(&line).trim_end_matches(['\r', '\n']));
        if !line.ends_with(b"\n") && input.skip_until(b'\n').is_err() {
            return;
        }
        line.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(recent: &RecentLines, after: i64) -> Vec<String> {
        Vec::from_iter(recent.after(after).into_iter().map(|line| line.text))
    }

    #[test]
    fn a_talkative_program_does_not_push_the_log_of_the_node_out() {
        let mut recent = RecentLines::new();
        recent.push(Source::Warning, "early", 5);
        for no in 0..100_000 {
            recent.push(Source::Program, &no.to_string(), 5);
        }
        let lines = recent.after(0);
        assert_eq!(lines[0].text, "early");
        assert!(lines[1..].iter().map(Line::memory_len).sum::<usize>() <= MAX_RING_LEN);
        assert_eq!(texts(&recent, lines[lines.len() - 2].no), ["99999"]);
    }

    #[test]
    fn numbers_grow_when_the_clock_goes_back() {
        let mut recent = RecentLines::new();
        recent.push(Source::Program, "a", 9);
        recent.push(Source::Info, "b", 3);
        assert_eq!(texts(&recent, 0), ["a", "b"]);
        assert_eq!(texts(&recent, 9000), ["b"]);
    }

    #[test]
    fn long_lines_are_cut_between_characters_and_other_bytes_become_text() {
        let long = "€".repeat(5000);
        let input = [b"a\r\n\n", long.as_bytes(), b"\n\xffb\nlast"].concat();
        let mut recent = RecentLines::new();
        for_each_line(&input[..], |line| recent.push(Source::Program, line, 1));
        let cut = "€".repeat(MAX_LINE_LEN / 3) + "…";
        assert_eq!(texts(&recent, 0), ["a", "", &cut, "\u{fffd}b", "last"]);
    }
}
