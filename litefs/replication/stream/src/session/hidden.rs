//! Decides when to check whether a majority has a replica's hidden commit.
//!
//! The checks begin when the commit is sent. A far replica thus learns the outcome as soon as the
//! nearest majority has the commit, and not a round trip after its own acknowledgement.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use litefs_ltx::Pos;

use litefs_ranges::range::Applied;

/// The pause before the first check. A record that follows by then says as much, and costs nothing.
pub(super) const FIRST_PAUSE: Duration = Duration::from_millis(1);
pub(super) const LONGEST_PAUSE: Duration = Duration::from_millis(100);
/// The pause before an outcome is sent again that the replica has not acknowledged.
const REPEAT_PAUSE: Duration = Duration::from_secs(1);

/// The hidden commit of each database on one replica, by stream id.
#[derive(Debug, Default)]
pub(super) struct HiddenCommits(BTreeMap<u16, Check>);

#[derive(Debug)]
struct Check {
    /// The position after the commit.
    pos: Pos,
    /// `None` until the next turn, from which `pause` counts.
    at: Option<Instant>,
    pause: Duration,
    is_told: bool,
}

impl HiddenCommits {
    /// Notes a commit that the replica hides, or will hide once it has arrived.
    pub(super) fn add(&mut self, stream: u16, pos: Pos) {
        let check = Check {
            pos,
            at: None,
            pause: FIRST_PAUSE,
            is_told: false,
        };
        self.0.insert(stream, check);
    }

    /// Takes an acknowledgement. `is_complete` says that it covers all records that were sent.
    pub(super) fn acked(&mut self, stream: u16, applied: Applied, is_complete: bool) {
        let known = self.0.get(&stream).map(|check| check.pos);
        if known.is_some() && !is_complete {
            return;
        }
        if applied.durable.txid <= applied.pos.txid {
            self.0.remove(&stream);
        } else if known != Some(applied.durable) {
            self.add(stream, applied.durable);
        }
    }

    /// Ends the checks of a database that has become gated.
    pub(super) fn forget(&mut self, stream: u16) {
        self.0.remove(&stream);
    }

    /// Notes that the outcome was sent.
    pub(super) fn told(&mut self, stream: u16) {
        if let Some(check) = self.0.get_mut(&stream) {
            (check.at, check.pause, check.is_told) = (None, REPEAT_PAUSE, true);
        }
    }

    /// Returns whether an outcome has yet to be sent.
    pub(super) fn has_undecided(&self) -> bool {
        self.0.values().any(|check| !check.is_told)
    }

    /// Moves the checks of all undecided commits forward to `at`.
    pub(super) fn check_by(&mut self, at: Instant) {
        for check in self.0.values_mut().filter(|check| !check.is_told) {
            check.at = Some(check.at.map_or(at, |planned| planned.min(at)));
        }
    }

    /// Returns the time of the next check.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.0.values().filter_map(|check| check.at).min()
    }

    /// Returns a commit whose check is due, and plans the check after it.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<(u16, Pos)> {
        let mut due = None;
        for (stream, check) in &mut self.0 {
            match check.at {
                None => check.at = Some(now + check.pause),
                Some(at) if at <= now && due.is_none() => {
                    check.pause = (check.pause * 2).min(LONGEST_PAUSE);
                    check.at = Some(now + check.pause);
                    due = Some((*stream, check.pos));
                }
                Some(_) => {}
            }
        }
        due
    }
}
