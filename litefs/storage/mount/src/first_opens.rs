//! Spaces out the opens of a new database.
//!
//! Workers that start together all wait until the database's log exists, and would then continue in
//! step. `PRAGMA journal_mode=wal` reads before it writes, so it ignores the busy timeout when
//! another connection holds RESERVED (`btreeBeginTrans` in btree.c). A head start lets the first
//! worker reach its exclusive lock, for which the others do wait.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const HEAD_START: Duration = Duration::from_millis(10);
const MAX_DELAY: Duration = Duration::from_millis(100);

/// For each new database, the moment when its next open may return. A leaf lock.
#[derive(Debug, Default)]
pub(super) struct FirstOpens(Mutex<HashMap<PathBuf, Instant>>);

impl FirstOpens {
    /// Books a turn for an open of an empty database, and returns the time until that turn.
    pub(super) fn book(&self, path: &Path, now: Instant) -> Duration {
        let mut turns = self.0.lock();
        turns.retain(|_, turn| *turn > now);
        let turn = turns.entry(path.to_owned()).or_insert(now);
        let delay = MAX_DELAY.min(*turn - now);
        *turn = now + delay + HEAD_START;
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_simultaneous_opens_of_one_database_wait_and_not_for_long() {
        let (opens, now) = (FirstOpens::default(), Instant::now());
        for n in 0..20 {
            assert_eq!(opens.book("a".as_ref(), now), MAX_DELAY.min(HEAD_START * n));
        }
        assert_eq!(opens.book("b".as_ref(), now), Duration::ZERO);
        assert_eq!(
            opens.book("a".as_ref(), now + MAX_DELAY * 2),
            Duration::ZERO
        );
    }
}
