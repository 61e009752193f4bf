//! Decides which database is uploaded next. It does no I/O.
//!
//! A database is due one `interval` after its last upload began, or at once if that is over. So a
//! lone commit is uploaded at once, and a busy database once in each interval.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use litefs_ltx::Pos;

use super::line::Line;
use super::look::Looks;
use super::seam::Seam;
use crate::Error;
use crate::layout::{File, Label, Number};

const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(20);
/// A commit that waits for a majority is looked at again no sooner than this.
const SHORTEST_WAIT: Duration = Duration::from_millis(20);
/// A failure on this machine is a problem when it has happened so often in a row. A snapshot may
/// fail once or twice because the database changes under it.
const TOLERATED_COUNT: u32 = 3;

/// The order of the databases is random, except in tests, where a seed must replay.
#[cfg(not(test))]
type Order = std::hash::RandomState;
#[cfg(test)]
type Order = std::hash::BuildHasherDefault<std::hash::DefaultHasher>;

/// Returns the pause after so many failures in a row.
pub(super) fn pause_after(failure_count: u32) -> Duration {
    LONGEST_PAUSE.min(FIRST_PAUSE * (1 << failure_count.saturating_sub(1).min(10)))
}

/// Whether this primary may write the backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ClaimState {
    /// It asks for the claim at `due`.
    Asking {
        due: Instant,
        is_forced: bool,
        has_lost: bool,
    },
    /// It has taken the claim with this generation.
    Writing(u32),
    /// With `awaits_commit`, the next commit is a reason to ask again (INV-BACKUP-6).
    Refused {
        awaits_commit: bool,
    },
    Over,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum JobState {
    #[default]
    Idle,
    Due(Instant),
    /// `changed_at` is the time of the first change since the job began.
    Running {
        changed_at: Option<Instant>,
    },
}

/// What is known about the backup of one database.
#[derive(Debug, Default)]
pub(super) struct Track {
    /// The position at which the backup ends.
    pub(super) known: Option<Pos>,
    /// The last upload. A job updates it while it has the line.
    pub(super) head: Option<(Number, Label)>,
    line: Option<Box<Line>>,
    /// A snapshot of the line that the next job has to learn of.
    pub(super) new_snapshot: Option<Box<File>>,
    /// The line cannot be restored, so the next job begins another.
    pub(super) is_broken: bool,
    /// The job that is running does that.
    is_mending: bool,
    /// When its files were last looked at, and whether the next look must include them.
    pub(super) looked_at: Option<Instant>,
    pub(super) is_suspect: bool,
    /// A look has yet to check it.
    pub(super) seam: Option<Box<Seam>>,
    pub(super) awaited: Option<super::order::Awaited>,
    turn: JobState,
    began_at: Option<Instant>,
    waiting_since: Option<Instant>,
    /// The newest request for an upload that this track has got, and the last that it has served.
    asked: u64,
    served: u64,
    failure: Option<Box<(u32, Error)>>,
}

impl Track {
    /// Returns whether the line has failed a check, and no new one has begun yet.
    pub(super) fn needs_new_line(&self) -> bool {
        self.is_broken || self.is_mending
    }
}

/// The right to upload one database, with what the job needs.
pub(super) struct Ticket {
    pub(super) name: Arc<str>,
    pub(super) writer: u32,
    pub(super) line: Option<Box<Line>>,
    pub(super) is_broken: bool,
    known: Option<Pos>,
    pub(super) request: u64,
}

/// How a job has ended without an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The backup has all that the database had at the start of the job.
    Complete,
    /// It has all confirmed commits, and another commit waits for a majority.
    Unconfirmed,
    /// The job has to wait for memory that other jobs use.
    Postponed,
}

#[derive(Debug)]
pub(super) struct Board {
    pub(super) claim_state: ClaimState,
    /// Why the claim could not be taken, and how often in a row.
    pub(super) claim_failure: Option<(u32, Error)>,
    /// When a primary that was refused asks once more, because it may have read an outdated claim.
    pub(super) ask_again_at: Option<Instant>,
    pub(super) tracks: HashMap<Arc<str>, Track, Order>,
    pub(super) looks: Looks,
    queue: BTreeSet<(Instant, Arc<str>)>,
    interval: Duration,
    /// While the store fails, all databases wait together.
    store_failures: (u32, Instant),
    request_count: u64,
}

impl Board {
    pub(super) fn new(interval: Duration, now: Instant) -> Board {
        Board {
            claim_state: ClaimState::Asking {
                due: now,
                is_forced: false,
                has_lost: false,
            },
            claim_failure: None,
            ask_again_at: None,
            tracks: HashMap::default(),
            looks: Looks::new(now),
            queue: BTreeSet::new(),
            interval,
            store_failures: (0, now),
            request_count: 0,
        }
    }

    pub(super) fn track(&mut self, name: &str) -> &mut Track {
        self.tracks.entry(name.into()).or_default()
    }

    pub(super) fn known(&self, name: &str) -> Option<Pos> {
        self.tracks.get(name)?.known
    }

    /// Makes a database due at `due` at the latest.
    fn schedule(&mut self, name: &str, due: Instant, now: Instant) {
        let name: Arc<str> = name.into();
        let track = self.tracks.entry(name.clone()).or_default();
        track.waiting_since.get_or_insert(now);
        match &mut track.turn {
            JobState::Running { changed_at } => return *changed_at = changed_at.or(Some(now)),
            JobState::Due(sooner) if *sooner <= due => return,
            JobState::Due(later) => drop(self.queue.remove(&(*later, name.clone()))),
            JobState::Idle => {}
        }
        track.turn = JobState::Due(due);
        self.queue.insert((due, name));
    }

    /// Notes that a database has commits that the backup lacks.
    pub(super) fn changed(&mut self, name: &str, now: Instant) {
        let interval = self.interval;
        let track = self.track(name);
        if !matches!(track.turn, JobState::Due(_)) {
            let due = track
                .began_at
                .map_or(now, |began| now.max(began + interval));
            self.schedule(name, due, now);
        }
    }

    /// Makes a database due at once, unless it pauses after a failure.
    pub(super) fn bring_forward(&mut self, name: &str, now: Instant) {
        if self.track(name).failure.is_none() {
            self.schedule(name, now, now);
        }
    }

    /// Makes databases due at once, and returns the number of this request.
    pub(super) fn hurry(&mut self, names: &[String], now: Instant) -> u64 {
        self.request_count += 1;
        self.store_failures.1 = now;
        for name in names {
            self.track(name).asked = self.request_count;
            self.schedule(name, now, now);
        }
        self.request_count
    }

    /// Returns the result of the job that has served a request, once there is one.
    pub(super) fn result(&self, name: &str, request: u64) -> Option<Result<(), Error>> {
        let track = self.tracks.get(name).filter(|t| t.served >= request)?;
        Some(track.failure.as_ref().map_or(Ok(()), |f| Err(f.1.clone())))
    }

    /// Forgets what was known under an earlier claim. A seam still needs its check, unless another
    /// node has had the claim since.
    pub(super) fn begin_writing(&mut self, writer: u32, has_moved: bool) {
        (self.claim_state, self.claim_failure) = (ClaimState::Writing(writer), None);
        for track in self.tracks.values_mut() {
            (track.known, track.head) = (None, None);
            (track.line, track.new_snapshot) = (None, None);
            track.seam.take_if(|_| has_moved);
        }
    }

    /// Returns when the next job is due.
    pub(super) fn next_due(&self) -> Option<Instant> {
        let (due, _) = self.queue.first()?;
        matches!(self.claim_state, ClaimState::Writing(_)).then(|| self.store_failures.1.max(*due))
    }

    /// Begins the next job, if it is due.
    pub(super) fn take(&mut self, now: Instant) -> Option<Ticket> {
        self.next_due().filter(|due| *due <= now)?;
        let (_, name) = self.queue.pop_first()?;
        self.begin(name, now)
    }

    /// Takes the ticket of a database that has nothing to upload.
    pub(super) fn reserve(&mut self, name: &str, now: Instant) -> Option<Ticket> {
        (self.track(name).turn == JobState::Idle).then(|| self.begin(name.into(), now))?
    }

    fn begin(&mut self, name: Arc<str>, now: Instant) -> Option<Ticket> {
        let ClaimState::Writing(writer) = self.claim_state else {
            return None;
        };
        let track = self.tracks.get_mut(&name)?;
        (track.turn, track.began_at) = (JobState::Running { changed_at: None }, Some(now));
        let mut line = track.line.take();
        if let (Some(line), Some(snapshot)) = (&mut line, track.new_snapshot.take()) {
            line.rebase(*snapshot);
        }
        track.is_mending = std::mem::take(&mut track.is_broken);
        Some(Ticket {
            name,
            writer,
            line,
            is_broken: track.is_mending,
            known: track.known,
            request: track.asked,
        })
    }

    /// Ends a job, and schedules the next one if there is more to do.
    pub(super) fn finish(&mut self, ticket: Ticket, result: Result<Outcome, Error>, now: Instant) {
        let (name, interval) = (ticket.name, self.interval.max(SHORTEST_WAIT));
        let is_current = self.claim_state == ClaimState::Writing(ticket.writer);
        let track = self.tracks.entry(name.clone()).or_default();
        let changed_at = match std::mem::take(&mut track.turn) {
            JobState::Running { changed_at } => changed_at,
            _ => None,
        };
        track.line = ticket.line.filter(|_| is_current);
        track.is_broken |= ticket.is_broken;
        track.is_mending = false;
        let next = track.began_at.map_or(now, |began| began + interval);
        let next = if track.asked > ticket.request {
            now
        } else {
            next
        };
        let due = match result {
            _ if !is_current => Some(now),
            Ok(Outcome::Postponed) | Err(Error::Superseded) => Some(now + FIRST_PAUSE),
            Ok(outcome) => {
                (track.served, track.failure) = (ticket.request, None);
                // A commit that still waits for a majority has waited since before this job.
                if outcome == Outcome::Complete || track.known != ticket.known {
                    track.waiting_since = changed_at;
                }
                self.store_failures = (0, now);
                (changed_at.is_some() || outcome == Outcome::Unconfirmed).then_some(next)
            }
            Err(error) => {
                if matches!(error, Error::Store(_)) && self.store_failures.1 <= now {
                    let count = self.store_failures.0 + 1;
                    self.store_failures = (count, now + pause_after(count));
                }
                let count = track.failure.as_ref().map_or(1, |failure| failure.0 + 1);
                let is_asked = track.asked > ticket.request;
                (track.served, track.failure) = (ticket.request, Some(Box::new((count, error))));
                Some(if is_asked {
                    now
                } else {
                    now + pause_after(count)
                })
            }
        };
        if let Some(due) = due {
            self.schedule(&name, due, now);
        }
    }

    pub(super) fn is_idle(&self, name: &str) -> bool {
        (self.tracks.get(name)).is_some_and(|track| track.turn == JobState::Idle)
    }

    /// Frees the memory of an idle database's line.
    pub(super) fn forget_line(&mut self, name: &str) {
        self.track(name).line = None;
    }

    /// Returns the databases that wait for an upload or have one under way.
    pub(super) fn waiting(&self) -> impl Iterator<Item = (&Arc<str>, Instant)> {
        (self.tracks.iter()).filter_map(|(name, track)| Some((name, track.waiting_since?)))
    }

    /// Returns the names of those that were not refused.
    pub(super) fn waiting_to_upload(&self) -> Vec<String> {
        let is_refused = |name: &str| {
            matches!(
                self.tracks[name].failure.as_deref(),
                Some((_, Error::Refused(_)))
            )
        };
        let names = self.waiting().map(|(name, _)| name);
        names
            .filter(|name| !is_refused(name))
            .map(ToString::to_string)
            .collect()
    }

    /// Returns the failure of the first database by name, and how many databases fail.
    pub(super) fn failure(&self) -> Option<(&str, &Error, usize)> {
        let failing = self.tracks.iter().filter_map(|(name, track)| {
            let (count, error) = track.failure.as_deref()?;
            let is_lasting = *count >= TOLERATED_COUNT || !matches!(error, Error::Local(_));
            is_lasting.then_some((&**name, error))
        });
        let (name, error) = failing.clone().min_by_key(|(name, _)| *name)?;
        Some((name, error, failing.count()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn board() -> (Board, Instant) {
        let now = Instant::now();
        let mut board = Board::new(SECOND, now);
        board.begin_writing(1, true);
        (board, now)
    }

    #[test]
    fn a_lone_commit_goes_at_once_and_later_ones_once_in_each_interval() {
        let (mut board, start) = board();
        assert_eq!(board.next_due(), None);
        board.changed("a", start);
        let ticket = board.take(start).unwrap();
        board.changed("a", start);
        assert!(board.take(start + SECOND).is_none(), "one job at a time");
        board.finish(ticket, Ok(Outcome::Complete), start);
        assert_eq!(board.next_due(), Some(start + SECOND));
        let ticket = board.take(start + SECOND).unwrap();
        board.finish(ticket, Ok(Outcome::Complete), start + SECOND);
        assert_eq!((board.next_due(), board.waiting().count()), (None, 0));
    }

    #[test]
    fn a_request_is_served_only_by_a_job_that_began_after_it() {
        let (mut board, now) = board();
        board.changed("a", now);
        let earlier = board.take(now).unwrap();
        let request = board.hurry(&["a".into()], now);
        board.finish(earlier, Ok(Outcome::Complete), now);
        assert_eq!(board.result("a", request), None);
        let later = board.take(now).unwrap();
        board.finish(later, Ok(Outcome::Complete), now);
        assert_eq!(board.result("a", request), Some(Ok(())));
    }

    #[test]
    fn the_lag_grows_while_a_commit_waits_for_a_majority() {
        let (mut board, start) = board();
        board.changed("a", start);
        let ticket = board.take(start).unwrap();
        board.finish(ticket, Ok(Outcome::Unconfirmed), start + SECOND);
        assert_eq!(board.waiting().next().unwrap().1, start);
    }

    #[test]
    fn a_store_that_is_down_for_a_day_gets_few_requests_whatever_the_number_of_databases() {
        let (mut board, start) = board();
        (0..1000).for_each(|no| board.changed(&no.to_string(), start));
        let mut try_count = 0;
        while let Some(now) = board
            .next_due()
            .filter(|due| *due < start + SECOND * 86_400)
        {
            let ticket = board.take(now).unwrap();
            board.finish(ticket, Err(Error::Store("down".into())), now);
            try_count += 1;
        }
        assert!((4000..4400).contains(&try_count), "{try_count}");
        assert_eq!(board.failure().map(|(.., count)| count), Some(1000));
    }
}
