//! Gives the commits of one database their true times. It does no I/O.
//!
//! A commit has the time of a wall clock, which may have jumped since. So the writer looks at each
//! database just after its commits, and notes the wall clock's origin for their TXIDs. That works
//! while the store is down. Where two times are possible the later one counts, because an early
//! time would put a later commit into a restore.

use litefs_ltx::Txid;

use super::clock::{Clock, JUMP_MS, PRECISION_MS, Reading};

/// The writer sees a new commit within this time. An older time is that of another clock, such as
/// a borrower's.
const FRESH_MS: i64 = 5000;
/// So many spans are remembered. A jump takes two.
const MAX_SPAN_COUNT: usize = 64;

/// Commits that follow those of the span before.
#[derive(Debug, Clone, Copy)]
struct Span {
    last: Txid,
    /// When the last commit was seen, by the boot clock.
    seen_ms: i64,
    /// The origin of the wall clock then.
    origin_ms: i64,
    kind: Kind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// The commits up to the first look. An earlier primary may have made them.
    Inherited,
    /// All have the span's origin.
    Steady,
    /// Some may have the origin of the span before.
    Jump,
    /// Their origins are forgotten.
    Forgotten,
}

/// The writer's observations of one database's commits, oldest first.
#[derive(Debug, Default)]
pub(super) struct Dating {
    spans: Vec<Span>,
}

impl Dating {
    /// Notes the newest commit, with the time that it has in the log.
    pub(super) fn see(&mut self, txid: Txid, committed_ms: i64, now: Reading) {
        let mut new = Span {
            last: txid,
            seen_ms: now.boot_ms,
            origin_ms: now.origin_ms(),
            kind: Kind::Inherited,
        };
        match self.spans.last() {
            Some(old) if old.last == txid => return,
            Some(old) if old.last < txid => {
                if !(now.wall_ms - FRESH_MS..now.wall_ms + JUMP_MS).contains(&committed_ms) {
                    new.origin_ms = committed_ms.saturating_sub(now.boot_ms);
                }
                new.kind = Kind::Jump;
                if new.origin_ms.abs_diff(old.origin_ms) < JUMP_MS.unsigned_abs() {
                    new.kind = Kind::Steady;
                    let extended = self.spans.pop_if(|old| old.kind == Kind::Steady);
                    new.origin_ms = extended.map_or(new.origin_ms, |old| old.origin_ms);
                }
            }
            _ => self.spans.clear(),
        }
        if self.spans.len() == MAX_SPAN_COUNT {
            self.spans.remove(0);
            self.spans[0].kind = Kind::Forgotten;
        }
        self.spans.reserve_exact(1);
        self.spans.push(new);
    }

    /// Returns the true time of a commit. The commit before is from `earliest_ms`.
    pub(super) fn date(&self, clock: Clock, txid: Txid, time_ms: i64, earliest_ms: i64) -> i64 {
        let index = self.spans.partition_point(|span| span.last < txid);
        let Some(span) = self.spans.get(index) else {
            return clock.correct(time_ms, clock.wall_origin_ms); // it was logged just now
        };
        let seen_ms = clock.true_ms(span.seen_ms);
        let by = |span: &Span| clock.correct(time_ms, span.origin_ms);
        let (times_ms, lowest_ms) = match span.kind {
            // A commit that seems older than the one before had a clock that was behind.
            Kind::Inherited => ([by(span), time_ms], earliest_ms - PRECISION_MS),
            Kind::Steady => ([by(span); 2], i64::MIN),
            Kind::Jump => ([by(span), by(&self.spans[index - 1])], i64::MIN),
            Kind::Forgotten => return seen_ms,
        };
        let possible = times_ms
            .into_iter()
            .filter(|ms| (lowest_ms..seen_ms + JUMP_MS).contains(ms));
        possible.max().unwrap_or(seen_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOOT: i64 = 1_800_000_000_123;
    const HOUR: i64 = 3_600_000;

    fn reading(boot_ms: i64, error_ms: i64) -> Reading {
        let wall_ms = BOOT + boot_ms + error_ms;
        Reading { wall_ms, boot_ms }
    }

    /// Commits once an hour, and returns how late each commit is dated. Each pair has the error of
    /// the commit's time, and the error of the wall clock 50 ms later, when the commit is seen.
    fn lateness(errors_ms: &[(i64, i64)]) -> Vec<i64> {
        let (mut dating, clock) = (Dating::default(), Clock::new(reading(0, 0), BOOT, None));
        let commits = Vec::from_iter((1..).zip(errors_ms).map(|(no, (made_ms, seen_ms))| {
            let (txid, boot_ms) = (Txid(no), HOUR * no.cast_signed());
            let time_ms = reading(boot_ms, *made_ms).wall_ms;
            dating.see(txid, time_ms, reading(boot_ms + 50, *seen_ms));
            (txid, time_ms, BOOT + boot_ms)
        }));
        assert!(dating.spans.len() <= MAX_SPAN_COUNT);
        let late = |(txid, time_ms, true_ms)| dating.date(clock, txid, time_ms, 0) - true_ms;
        commits.into_iter().map(late).collect()
    }

    #[test]
    fn a_jump_that_is_shorter_than_the_pause_before_a_commit_is_corrected() {
        let errors_ms = [0, 0, -1500, -1500, 0, -HOUR / 2, HOUR, 0].map(|ms| (ms, ms));
        assert_eq!(lateness(&errors_ms), [0; 8]);
    }

    #[test]
    fn a_commit_with_the_time_of_another_clock_counts_as_made_when_it_was_seen() {
        let errors_ms = [(0, 0), (-30_000, 0), (-30_000, 0), (HOUR, 0), (0, 0)];
        assert_eq!(lateness(&errors_ms), [0, 50, 50, 50, 0]);
    }

    #[test]
    fn a_jump_between_a_commit_and_the_look_at_it_makes_the_commit_no_earlier() {
        for error_ms in [-HOUR, -3000, 3000, HOUR] {
            let late_ms = lateness(&[(0, 0), (0, error_ms)])[1];
            assert!((0..=50).contains(&late_ms), "{error_ms}: {late_ms}");
        }
    }

    #[test]
    fn too_many_jumps_make_only_the_oldest_commits_late() {
        let errors_ms = Vec::from_iter((0..100).map(|no| (no % 2 * -HOUR, no % 2 * -HOUR)));
        let late_ms = lateness(&errors_ms);
        assert!(late_ms.iter().all(|ms| *ms >= 0));
        assert_eq!(late_ms[40..], [0; 60]);
    }

    #[test]
    fn an_inherited_commit_keeps_its_time_unless_that_is_impossible() {
        let (mut dating, clock) = (Dating::default(), Clock::new(reading(0, 0), BOOT, None));
        dating.see(Txid(9), BOOT - HOUR, reading(0, 0));
        dating.see(Txid(10), BOOT + HOUR, reading(HOUR, 0));
        let date = |time_ms, earliest_ms| dating.date(clock, Txid(5), time_ms, earliest_ms);
        assert_eq!(date(BOOT - HOUR, BOOT - 2 * HOUR), BOOT - HOUR);
        assert_eq!(date(BOOT - HOUR, BOOT - HOUR + 5000), BOOT);
        assert_eq!(date(BOOT + HOUR, 0), BOOT);
    }
}
