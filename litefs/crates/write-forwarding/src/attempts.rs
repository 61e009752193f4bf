//! Follows the attempts of programs to write a database that this node may not write. It does no
//! I/O.
//!
//! With a busy timeout, SQLite asks for the lock again after 1, 2, 5, and finally each 100 ms
//! (`sqliteDefaultBusyCallback` in main.c). It asks only once without a busy timeout, and in a
//! transaction that has read (`sqlite3BtreeBeginTrans` in btree.c). A loan would come too late for
//! such a program, and would only keep the primary from writing.
//!
//! A thread that stays silent for longer than its next pause has given up. The clock cannot measure
//! that, because a throttled machine stands still for 0.1 s or more. So silence is counted in ticks,
//! and a tick counts only if both this node and the thread have had the chance to run.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use litefs_base::DbName;

/// The most that one call of [`Attempts::tick`] adds to a thread's silence.
pub(crate) const TICK: Duration = Duration::from_millis(20);
/// The pauses of SQLite's busy handler, in milliseconds. The last one repeats.
const PAUSES_MS: [u64; 12] = [1, 2, 5, 10, 15, 20, 25, 25, 25, 50, 50, 100];
/// The time that a thread may need to wake up.
const WAKING: Duration = Duration::from_millis(40);
/// The longest pause, with that time.
const PAUSE: Duration = Duration::from_millis(100).saturating_add(WAKING);
/// A thread that has not run for so long is not waited for.
const LONGEST_STALL: Duration = Duration::from_secs(10);
/// Attempts belong to one series if they are at most so far apart. A program may have its own loop.
const LONGEST_GAP: Duration = Duration::from_millis(1100);
/// The proxy has dealt with a request by then, so a later attempt is that of a program's own loop.
const OWN_LOOP: Duration = Duration::from_millis(250);
/// A busy handler makes so many attempts within 8 ms. Fewer may be those of several requests.
const PATIENT_COUNT: u32 = 4;
/// So many waiting threads are told apart.
const MAX_THREAD_COUNT: usize = 64;

/// The latest attempts of the proxy's program, in its databases.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Latest {
    /// When a thread last made its first attempt.
    pub began_at: Option<Instant>,
    /// When any thread last made one.
    pub refused_at: Option<Instant>,
    /// When a thread last made one that shows a busy handler.
    pub repeated_at: Option<Instant>,
    /// When the node last borrowed a database for a thread in its busy handler.
    pub granted_at: Option<Instant>,
    /// The first attempt of the oldest thread that may still get the lock, or may have it.
    pub waiting_since: Option<Instant>,
    /// Another program was the last to ask for a lock, so the commits on this node are its own.
    pub is_outsiders_turn: bool,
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
    /// When a loan was last worth asking for.
    asked_at: Option<Instant>,
}

/// A thread that was refused a lock a moment ago.
#[derive(Debug)]
struct Waiter {
    db: DbName,
    pid: u32,
    /// It belongs to the proxy's program, and wants one of its databases.
    is_proxied: bool,
    began_at: Instant,
    last_at: Instant,
    count: u32,
    /// How long it could have tried again, and has not.
    silence: Duration,
    /// Its processor time at the last tick that found it awake.
    time: Option<u64>,
    /// A loan came while it waited, and is not over. The kernel does not report a granted lock.
    has_loan: bool,
}

/// One refused lock.
pub(crate) struct Attempt<'a> {
    pub(crate) db: &'a DbName,
    pub(crate) pid: u32,
    pub(crate) thread: u32,
    pub(crate) commit_count: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Attempts {
    series: HashMap<DbName, Series>,
    /// By the id of the thread.
    waiters: HashMap<u32, Waiter>,
    ticked_at: Option<Instant>,
    pub(crate) latest: Latest,
}

impl Attempts {
    /// Notes an attempt. Returns whether the program waits, so that a loan is worth asking for.
    /// `is_proxied` is asked once for each wait, and `program` once for each series.
    pub(crate) fn note(
        &mut self,
        attempt: &Attempt<'_>,
        now: Instant,
        is_proxied: impl FnOnce() -> bool,
        program: impl FnOnce() -> Option<String>,
    ) -> bool {
        let is_patient = self.note_waiter(attempt, now, is_proxied);
        let is_repeated = (self.series.get(attempt.db)).is_some_and(|it| now <= it.ends_at());
        let series = (self.series.entry(attempt.db.clone())).or_insert_with(|| Series {
            began_at: now,
            last_at: now,
            expected_until: now,
            commit_count: attempt.commit_count,
            program: program(),
            is_excused: false,
            count: 0,
            asked_at: None,
        });
        let gap = match is_repeated {
            true => now - series.last_at,
            false => Duration::ZERO,
        };
        series.last_at = now;
        series.expected_until = series.expected_until.max(now + gap + PAUSE);
        series.count += 1;
        // A few in a row may be those of requests that have each given up.
        let waits = is_patient || series.count >= PATIENT_COUNT || gap >= OWN_LOOP;
        let asks = waits && series.asked_at.is_none_or(|at| now - at >= WAKING);
        series.asked_at = asks.then_some(now).or(series.asked_at);
        asks
    }

    /// Returns whether the thread shows a busy handler.
    fn note_waiter(
        &mut self,
        attempt: &Attempt<'_>,
        now: Instant,
        is_proxied: impl FnOnce() -> bool,
    ) -> bool {
        let goes_on = |it: &Waiter| it.db == *attempt.db && it.silence < PAUSE;
        let (began_at, count, is_proxied) = match self.waiters.remove(&attempt.thread) {
            Some(old) if goes_on(&old) => (old.began_at, old.count + 1, old.is_proxied),
            _ => (now, 1, is_proxied()),
        };
        if self.waiters.len() < MAX_THREAD_COUNT {
            let waiter = Waiter {
                db: attempt.db.clone(),
                pid: attempt.pid,
                is_proxied,
                began_at,
                last_at: now,
                count,
                silence: Duration::ZERO,
                time: None,
                has_loan: false,
            };
            self.waiters.insert(attempt.thread, waiter);
        }
        let (is_patient, latest) = (count >= PATIENT_COUNT, &mut self.latest);
        if is_proxied {
            latest.refused_at = Some(now);
            latest.began_at = (count == 1).then_some(now).or(latest.began_at);
            latest.repeated_at = is_patient.then_some(now).or(latest.repeated_at);
            self.find_oldest_waiter();
        }
        is_patient
    }

    /// Adds to the silence of each thread that sleeps or has run. The caller has noted all attempts
    /// until `now`. `time_if_awake` takes a process and its thread.
    pub(crate) fn tick(
        &mut self,
        now: Instant,
        time_if_awake: impl Fn(u32, u32) -> Option<u64>,
        is_on_loan: impl Fn(&DbName) -> bool,
    ) {
        if self.ticked_at.is_some_and(|at| now - at < TICK) {
            return;
        }
        self.ticked_at = Some(now);
        self.waiters.retain(|thread, it| {
            let (time, waited) = (time_if_awake(it.pid, *thread), now - it.last_at);
            let has_run = it.time.is_some_and(|before| time > Some(before));
            if time.is_none() || has_run || waited > LONGEST_STALL {
                it.silence += TICK.min(waited);
            }
            it.time = time.or(it.time);
            it.has_loan = it.has_loan && waited < LONGEST_STALL && is_on_loan(&it.db);
            it.silence < PAUSE || it.has_loan
        });
        self.find_oldest_waiter();
    }

    fn find_oldest_waiter(&mut self) {
        let may_write = |it: &&Waiter| it.is_proxied && (it.waits() || it.has_loan);
        let waiters = self.waiters.values().filter(may_write);
        self.latest.waiting_since = waiters.map(|it| it.began_at).min();
    }

    /// Returns whether [`Attempts::tick`] has work.
    pub(crate) fn has_waiters(&self) -> bool {
        !self.waiters.is_empty()
    }

    /// Forgets the series without a waiting thread, because the proxy repeats their requests.
    pub(crate) fn forget_given_up(&mut self) {
        let waiters = &self.waiters;
        (self.series).retain(|db, _| waiters.values().any(|it| it.waits_for(db)));
    }

    /// Returns whether a program is likely to ask for a database's lock again.
    pub(crate) fn expects(&self, db: &DbName, now: Instant) -> bool {
        (self.series.get(db)).is_some_and(|series| now < series.expected_until)
            || self.waiters.values().any(|it| it.waits_for(db))
    }

    /// Notes that the node has borrowed a database.
    pub(crate) fn granted(&mut self, db: &DbName, now: Instant) {
        for waiter in self.waiters.values_mut().filter(|it| it.waits_for(db)) {
            waiter.has_loan = true;
            // A thread without a busy handler may have failed just before another one's loan came.
            if waiter.is_proxied && waiter.count >= PATIENT_COUNT {
                self.latest.granted_at = Some(now);
            }
            if let Some(series) = self.series.get_mut(db) {
                series.is_excused = true;
            }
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

impl Waiter {
    fn waits(&self) -> bool {
        let index = PAUSES_MS.len().min(self.count as usize) - 1;
        self.silence < Duration::from_millis(PAUSES_MS[index]) + WAKING
    }

    fn waits_for(&self, db: &DbName) -> bool {
        self.db == *db && self.waits()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Attempts with a clock in milliseconds. Only app.db is the proxy's.
    struct Scene {
        attempts: Attempts,
        begin: Instant,
        ms: u64,
        is_on_loan: bool,
    }

    impl Scene {
        fn new() -> Scene {
            Scene {
                attempts: Attempts::default(),
                begin: Instant::now(),
                ms: 0,
                is_on_loan: false,
            }
        }

        fn at(&self, ms: u64) -> Instant {
            self.begin + Duration::from_millis(ms)
        }

        /// Ticks until `ms`. `time` gives the threads' processor time at a moment, if they are awake.
        fn pass(&mut self, ms: u64, time: fn(u64) -> Option<u64>) {
            for ms in self.ms..=ms {
                (self.attempts).tick(self.at(ms), |_, _| time(ms), |_| self.is_on_loan);
            }
            self.ms = ms;
        }

        fn note(&mut self, db: &str, thread: u32, ms: u64) -> bool {
            self.pass(ms, |_| None);
            let attempt = Attempt {
                db: &db.parse().unwrap(),
                pid: 1,
                thread,
                commit_count: 0,
            };
            (self.attempts).note(&attempt, self.at(ms), || db == "app.db", || None)
        }

        fn waits(&self) -> bool {
            self.attempts.latest.waiting_since.is_some()
        }
    }

    fn app() -> DbName {
        "app.db".parse().unwrap()
    }

    #[test]
    fn only_a_program_that_tries_again_is_worth_a_loan() {
        let mut scene = Scene::new();
        assert!(!scene.note("app.db", 1, 0));
        assert!(!scene.note("other.db", 2, 1));
        let asks = [1, 3, 8, 18, 103].map(|ms| scene.note("app.db", 1, ms));
        assert_eq!(asks, [false, false, true, false, true]);
        scene.pass(300, |_| None);
        scene.attempts.forget_given_up();
        assert!(!scene.note("app.db", 1, 600));
    }

    #[test]
    fn a_program_with_a_slow_loop_of_its_own_is_expected_for_its_next_try() {
        let mut scene = Scene::new();
        scene.note("app.db", 1, 0);
        assert!(scene.note("app.db", 2, 1000));
        scene.pass(2000, |_| None);
        let [early, soon, late, end] = [2000, 2100, 2200, 9000].map(|ms| scene.at(ms));
        let attempts = &mut scene.attempts;
        assert!(attempts.expects(&app(), soon) && !attempts.expects(&app(), late));
        assert!(attempts.take_ended(early, |_| false).is_empty());
        assert!(attempts.take_ended(end, |_| true).is_empty());
        assert_eq!(attempts.take_ended(end, |_| false).len(), 1);
        assert!(attempts.is_empty());
    }

    #[test]
    fn the_proxy_hears_when_a_thread_begins_to_wait_for_its_databases() {
        let mut scene = Scene::new();
        for (db, thread, ms, began_ms) in [
            ("app.db", 1, 0, 0),
            ("app.db", 1, 100, 0),
            ("other.db", 3, 110, 0),
            ("app.db", 2, 120, 120),
            ("app.db", 1, 200, 120),
            ("app.db", 1, 500, 500),
        ] {
            scene.note(db, thread, ms);
            let began_at = scene.attempts.latest.began_at;
            assert_eq!(began_at, Some(scene.at(began_ms)), "at {ms}");
        }
    }

    #[test]
    fn a_thread_has_given_up_only_once_it_has_slept_or_run_for_longer_than_its_pause() {
        let (asleep, busy, throttled) = (|_| None, |ms| Some(ms / 10), |_| Some(7));
        for (time, ms, waits) in [
            (asleep as fn(u64) -> Option<u64>, 30, true),
            (asleep, 60, false),
            (busy, 80, false),
            (throttled, 9000, true),
            (throttled, 11_000, false),
        ] {
            let mut scene = Scene::new();
            scene.note("app.db", 1, 0);
            scene.pass(ms, time);
            assert_eq!(scene.waits(), waits, "at {ms}");
            assert_eq!(scene.attempts.expects(&app(), scene.at(20_000)), waits);
        }
    }

    #[test]
    fn a_machine_that_stands_still_does_not_end_a_wait() {
        let mut scene = Scene::new();
        let asks = [0, 200, 400, 600].map(|ms| {
            scene.ms = ms;
            scene.pass(ms, |_| None);
            assert_eq!(scene.waits(), ms > 0);
            scene.attempts.forget_given_up();
            scene.note("app.db", 1, ms)
        });
        assert_eq!(asks, [false, false, false, true]);
        assert_eq!(scene.attempts.latest.repeated_at, Some(scene.at(600)));
    }

    #[test]
    fn repeated_requests_do_not_keep_a_waiting_thread_from_its_loan() {
        let mut scene = Scene::new();
        let asks = [0, 100, 200, 300].map(|ms| {
            scene.pass(ms, |_| None);
            scene.attempts.forget_given_up();
            scene.note("app.db", 1, ms)
        });
        assert_eq!(asks, [false, false, false, true]);
    }

    #[test]
    fn a_thread_that_waited_for_a_loan_may_write_until_that_is_over() {
        for (granted_ms, may_write) in [(10, true), (100, false)] {
            let mut scene = Scene::new();
            scene.note("app.db", 1, 0);
            scene.pass(granted_ms, |_| None);
            scene.attempts.granted(&app(), scene.at(granted_ms));
            assert_eq!(scene.attempts.latest.granted_at, None);
            scene.is_on_loan = true;
            scene.pass(1000, |_| None);
            assert_eq!(scene.waits(), may_write);
            scene.is_on_loan = false;
            scene.pass(1020, |_| None);
            assert!(!scene.waits() && !scene.attempts.has_waiters());
        }
    }
}
