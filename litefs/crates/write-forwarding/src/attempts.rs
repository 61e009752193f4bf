//! Follows the attempts of programs to write a database that this node may not write. It does no
//! I/O.
//!
//! With a busy timeout, SQLite asks for the lock again after 1, 2, 5, and finally each 100 ms
//! (`sqliteDefaultBusyCallback` in main.c). It asks only once without a busy timeout, and in a
//! transaction that has read (`sqlite3BtreeBeginTrans` in btree.c). A loan would come too late for
//! such a program, and would only keep the primary from writing.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use litefs_base::DbName;

/// The time that a thread may need to wake up.
const WAKING: Duration = Duration::from_millis(50);
/// The longest pause of SQLite's busy handler, with that time.
const PAUSE: Duration = Duration::from_millis(100).saturating_add(WAKING);
/// Attempts belong to one series if they are at most so far apart. A program may have its own loop.
const LONGEST_GAP: Duration = Duration::from_millis(1100);
/// The proxy has dealt with a request by then, so a later attempt is that of a program's own loop.
const OWN_LOOP: Duration = Duration::from_millis(250);
/// A busy handler makes so many attempts within 8 ms. Fewer may be those of several requests.
const PATIENT_COUNT: u32 = 4;
/// So many waiting threads of a database are told apart.
const MAX_THREAD_COUNT: usize = 64;

/// The latest attempts, in the databases that the proxy's program uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Latest {
    /// When a thread last made its first attempt.
    pub began_at: Option<Instant>,
    /// When any thread last made one.
    pub refused_at: Option<Instant>,
    /// When a thread last made one that shows a busy handler.
    pub repeated_at: Option<Instant>,
    /// When the node last borrowed a database for a thread that still waited.
    pub granted_at: Option<Instant>,
    /// A thread that has made no further attempt by then has the lock, or has given up.
    pub expected_until: Option<Instant>,
}

/// The attempts on one database, without a long gap.
#[derive(Debug)]
pub(crate) struct Series {
    pub(crate) began_at: Instant,
    last_at: Instant,
    expected_until: Instant,
    /// The node's count of commits before the first attempt.
    pub(crate) commit_count: u64,
    /// The name of the first program, if this node can see it.
    pub(crate) program: Option<String>,
    /// The program has got the lock, or no primary lent the database.
    pub(crate) is_excused: bool,
    count: u32,
    /// The last thread has given up, if it has not tried again by then.
    silent_at: Instant,
    /// When a loan was last worth asking for.
    asked_at: Option<Instant>,
    /// The last attempt of each thread, and the count of its attempts.
    threads: HashMap<u32, (Instant, u32)>,
}

/// One refused lock.
pub(crate) struct Attempt<'a> {
    pub(crate) db: &'a DbName,
    pub(crate) thread: u32,
    pub(crate) is_proxied: bool,
    pub(crate) commit_count: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Attempts {
    series: HashMap<DbName, Series>,
    pub(crate) latest: Latest,
}

impl Attempts {
    /// Notes an attempt. Returns whether the program waits, so that a loan is worth asking for.
    pub(crate) fn note(
        &mut self,
        attempt: &Attempt<'_>,
        now: Instant,
        program: impl FnOnce() -> Option<String>,
    ) -> bool {
        let is_repeated = (self.series.get(attempt.db)).is_some_and(|it| now <= it.ends_at());
        let series = (self.series.entry(attempt.db.clone())).or_insert_with(|| Series {
            began_at: now,
            last_at: now,
            expected_until: now,
            commit_count: attempt.commit_count,
            program: program(),
            is_excused: false,
            count: 0,
            silent_at: now,
            asked_at: None,
            threads: HashMap::new(),
        });
        let gap = match is_repeated {
            true => now - series.last_at,
            false => Duration::ZERO,
        };
        series.last_at = now;
        series.expected_until = series.expected_until.max(now + gap + PAUSE);
        series.threads.retain(|_, (at, _)| now - *at < PAUSE);
        let count = series.threads.get(&attempt.thread).map_or(1, |it| it.1 + 1);
        if count > 1 || series.threads.len() < MAX_THREAD_COUNT {
            series.threads.insert(attempt.thread, (now, count));
        }
        series.count += 1;
        // A few in a row may be those of requests that have each given up.
        let waits = series.count >= PATIENT_COUNT || gap >= OWN_LOOP;
        let asks = waits && series.asked_at.is_none_or(|at| now - at >= WAKING);
        series.asked_at = asks.then_some(now).or(series.asked_at);
        let (is_new, is_patient) = (count == 1, count >= PATIENT_COUNT);
        // A busy handler's first pauses are short.
        series.silent_at = now + if is_patient { PAUSE } else { WAKING };
        if attempt.is_proxied {
            self.latest = Latest {
                began_at: is_new.then_some(now).or(self.latest.began_at),
                refused_at: Some(now),
                repeated_at: is_patient.then_some(now).or(self.latest.repeated_at),
                granted_at: self.latest.granted_at,
                expected_until: Some(series.silent_at),
            };
        }
        asks
    }

    /// Forgets the series without a waiting thread, because the proxy repeats their requests.
    pub(crate) fn forget_given_up(&mut self, now: Instant) {
        self.series.retain(|_, it| now < it.silent_at);
    }

    /// Returns whether a program is likely to ask for a database's lock again.
    pub(crate) fn expects(&self, db: &DbName, now: Instant) -> bool {
        (self.series.get(db)).is_some_and(|series| now < series.expected_until)
    }

    /// Notes that the node has borrowed a database. No pause of the busy handler is much longer than
    /// all before it together, so a longer silence shows that the program has given up.
    pub(crate) fn granted(&mut self, db: &DbName, is_proxied: bool, now: Instant) {
        let is_waiting = |it: &&mut Series| now - it.last_at <= it.last_at - it.began_at + WAKING;
        if let Some(series) = self.series.get_mut(db).filter(is_waiting) {
            series.is_excused = true;
            self.latest.granted_at = is_proxied.then_some(now).or(self.latest.granted_at);
        }
    }

    /// Notes that the primary has not lent a database.
    pub(crate) fn excuse(&mut self, db: &DbName) {
        if let Some(series) = self.series.get_mut(db) {
            series.is_excused = true;
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.series.is_empty()
    }

    /// Removes the series that have ended, unless a program may still be writing.
    pub(crate) fn take_ended(
        &mut self,
        now: Instant,
        may_be_written: impl Fn(&DbName) -> bool,
    ) -> Vec<(DbName, Series)> {
        let has_ended = |db: &DbName, it: &mut Series| now > it.ends_at() && !may_be_written(db);
        self.series.extract_if(has_ended).collect()
    }
}

impl Series {
    fn ends_at(&self) -> Instant {
        self.last_at + LONGEST_GAP
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(attempts: &mut Attempts, db: &str, thread: u32, now: Instant) -> bool {
        let attempt = Attempt {
            db: &db.parse().unwrap(),
            thread,
            is_proxied: db == "app.db",
            commit_count: 0,
        };
        attempts.note(&attempt, now, || None)
    }

    #[test]
    fn only_a_program_that_tries_again_is_worth_a_loan() {
        let (mut attempts, begin) = (Attempts::default(), Instant::now());
        let at = |ms| begin + Duration::from_millis(ms);
        assert!(!note(&mut attempts, "app.db", 1, at(0)));
        assert!(!note(&mut attempts, "other.db", 1, at(1)));
        let asks = [1, 3, 8, 18, 103].map(|ms| note(&mut attempts, "app.db", 1, at(ms)));
        assert_eq!(asks, [false, false, true, false, true]);
        attempts.forget_given_up(at(300));
        assert!(!note(&mut attempts, "app.db", 1, at(600)));
    }

    #[test]
    fn a_program_with_a_slow_loop_of_its_own_is_expected_for_its_next_try() {
        let (mut attempts, begin) = (Attempts::default(), Instant::now());
        let (at, db) = (|ms| begin + Duration::from_millis(ms), "app.db".parse());
        let db = db.unwrap();
        note(&mut attempts, "app.db", 1, at(0));
        assert!(note(&mut attempts, "app.db", 2, at(1000)));
        assert!(attempts.expects(&db, at(2100)) && !attempts.expects(&db, at(2200)));
        assert!(attempts.take_ended(at(2000), |_| false).is_empty());
        assert!(attempts.take_ended(at(9000), |_| true).is_empty());
        assert_eq!(attempts.take_ended(at(9000), |_| false).len(), 1);
        assert!(attempts.is_empty());
    }

    #[test]
    fn the_proxy_hears_when_a_thread_begins_to_wait_for_its_databases() {
        let (mut attempts, begin) = (Attempts::default(), Instant::now());
        let at = |ms| begin + Duration::from_millis(ms);
        for (db, thread, ms, began_ms) in [
            ("app.db", 1, 0, 0),
            ("app.db", 1, 100, 0),
            ("other.db", 3, 110, 0),
            ("app.db", 2, 120, 120),
            ("app.db", 1, 200, 120),
            ("app.db", 1, 500, 500),
        ] {
            note(&mut attempts, db, thread, at(ms));
            assert_eq!(attempts.latest.began_at, Some(at(began_ms)), "at {ms}");
        }
    }
}
