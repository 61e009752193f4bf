//! The takeover: the steps from a won election to open writes, as a state machine.
//!
//! ```text
//! Idle ─▶ Fencing ─▶ Preparing ─▶ Fetching ─▶ Accepting ─▶ Opening ─▶ Idle
//!            └───────────┴─── failure ─┴──────────┴───────────┴─▶ (Resigning) ─▶ Resting ─▶ Idle
//! Idle ─▶ Resuming ─▶ Accepting, or Fencing if a database here is damaged
//! ```
//! Events go in and actions come out. `cluster::takeover` performs the actions on a node, and
//! `protocol::sim::takeover` in the simulation. Both drop the events of an earlier attempt.
//!
//! INV-ELECT-1: a primary grants writes only after a quorum of voters refuses all older epochs, and
//! after it has the most advanced copies among them (`choice`).
//!
//! INV-ELECT-4: a node resumes without a fence only an epoch that this process has opened, and only
//! with whole databases. Its lease is back, so a majority is still in that epoch, and no other node
//! has been the primary since. The first fence still holds, and no node has a newer commit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use litefs_ltx::{Pos, Txid};
use litefs_mutation::mutated;

use super::choice::{Report, Round, Wanted};
use super::members::is_quorum;
use super::timing::{FENCE_PATIENCE, RETRY, RETRY_BEHIND, STRAGGLERS, TAKEOVER_PATIENCE};
use super::witness::{Floor, TooFarBehind};
use litefs_base::DbName;

/// The positions that the winner fetches from one node.
pub type Positions = BTreeMap<DbName, Pos>;
/// A voter's report, with its note if it is a witness; or the reason why there is none.
pub(crate) type Answer = Result<(Report, Option<Floor>), String>;

/// Work for the driver, to be started in the given order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// End the stream from the former primary.
    Unfollow,
    /// Fence another voter, and send [`Event::Answered`] within `patience`.
    Fence { node: u64, patience: Duration },
    /// Fence this node (`protocol::fence`), and send [`Event::FencedHere`].
    FenceHere,
    /// Log that the lease is back. No other node is asked.
    Resume,
    /// Tell the operator that the newest rows of these databases may lack their files.
    ReportRows(Vec<DbName>),
    /// Cancel the open fences, inspect these databases here, and send [`Event::Prepared`].
    Prepare(Vec<Wanted>),
    /// Stream from a node until [`fetch_outcome`] has a result, and send [`Event::Fetched`].
    Fetch { node: u64, wanted: Positions },
    /// Sync all databases, record the epoch as accepted, and send [`Event::Accepted`].
    Accept,
    /// Grant writes if `protocol::role` agrees, and send [`Event::Opened`].
    Open,
    /// Tell the other nodes that writes are open.
    Announce,
    /// Log why the attempt failed.
    Warn(String),
    /// Give Raft's lead away, and send [`Event::Resigned`] whatever the result.
    Resign,
}

/// The result of an action, or the passing of time.
#[derive(Debug, Clone)]
pub enum Event {
    Answered {
        node: u64,
        answer: Answer,
    },
    FencedHere(Report),
    Prepared {
        /// The databases that need a fetch. A removed one that this node never had needs none.
        wanted: Vec<Wanted>,
        /// One of them that a program here can still write.
        writable: Option<DbName>,
    },
    Fetched {
        node: u64,
        result: Result<(), String>,
    },
    Accepted,
    Opened {
        is_open: bool,
    },
    Resigned,
    /// `FenceHere`, `Prepare`, `Accept` or `Open` failed.
    Failed(String),
    /// [`Takeover::deadline`] may have passed.
    Timer,
}

/// An election that this node has won.
#[derive(Debug, Clone, Default)]
pub struct Won {
    pub node: u64,
    pub epoch: u64,
    /// Two sets while the voters change, otherwise one.
    pub voter_sets: Vec<BTreeSet<u64>>,
    /// How much later than a majority the farthest voter answers.
    pub lateness: Duration,
    /// The former primary has handed over, after this node had all of its commits.
    pub is_handed: bool,
}

impl Won {
    fn voters(&self) -> BTreeSet<u64> {
        self.voter_sets.iter().flatten().copied().collect()
    }

    fn is_fenced(&self, round: &Round) -> bool {
        is_quorum(&self.voter_sets, round.granted())
            || mutated!(FenceSkipped)
            || mutated!(MinorityFenced)
    }
}

/// A node's attempts to take over, one at a time. Times count from any fixed moment.
#[derive(Debug, Default)]
pub struct Takeover {
    won: Won,
    began: Duration,
    state: State,
    /// The epoch that this node may resume (INV-ELECT-4).
    opened: Option<u64>,
    /// An epoch, and the start of its first failed attempt.
    failing_since: Option<(u64, Duration)>,
    last_warning: Option<String>,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Idle,
    /// The lease is back in an epoch that was open. This node checks its own databases.
    Resuming,
    Fencing(Fencing),
    Preparing,
    Fetching {
        pending: BTreeSet<u64>,
        failures: BTreeMap<u64, String>,
        /// The databases that wait for the files (INV-FILES-2).
        later: Vec<Wanted>,
    },
    Accepting,
    Opening,
    Resigning,
    Resting {
        until: Duration,
    },
}

#[derive(Debug, Default)]
struct Fencing {
    /// Voters that have not answered yet.
    pending: BTreeSet<u64>,
    /// Answers that came before this node's own report.
    early: Vec<Answer>,
    /// Begins with this node's own report.
    round: Option<Round>,
    floors: Vec<Floor>,
    failures: Vec<String>,
    /// Set once a majority has answered.
    stragglers_until: Option<Duration>,
}

impl Fencing {
    fn add(&mut self, answer: Answer, won: &Won, now: Duration) {
        match (&mut self.round, answer) {
            (None, answer) => self.early.push(answer),
            (Some(_), Err(why)) => self.failures.push(why),
            (Some(round), Ok((report, floor))) => {
                round.heard(report);
                self.floors.extend(floor);
                self.note_majority(won, now);
            }
        }
    }

    fn add_own(&mut self, report: Report, won: &Won, now: Duration) {
        self.round = Some(Round::new(report));
        self.note_majority(won, now);
        for answer in std::mem::take(&mut self.early) {
            self.add(answer, won, now);
        }
    }

    fn note_majority(&mut self, won: &Won, now: Duration) {
        if let Some(round) = &self.round
            && self.stragglers_until.is_none()
            && won.is_fenced(round)
        {
            let needs_more = round.is_damaged() || self.check_floors(round).is_err();
            let patience = match (needs_more, won.is_handed) {
                (true, _) => FENCE_PATIENCE + won.lateness,
                (false, false) => STRAGGLERS + won.lateness,
                (false, true) => Duration::ZERO,
            };
            self.stragglers_until = Some(now + patience);
        }
    }

    fn check_floors(&self, round: &Round) -> Result<(), TooFarBehind> {
        self.floors
            .iter()
            .try_for_each(|f| f.check(&round.reports()))
    }
}

impl Takeover {
    /// Returns whether no attempt is under way, so that the next one may begin.
    pub fn is_idle(&self) -> bool {
        matches!(self.state, State::Idle)
    }

    /// Returns the epoch of the latest attempt.
    #[cfg(test)]
    pub fn epoch(&self) -> u64 {
        self.won.epoch
    }

    /// Returns when the driver must send [`Event::Timer`].
    pub fn deadline(&self) -> Option<Duration> {
        match &self.state {
            State::Fencing(fencing) => fencing.stragglers_until,
            State::Resting { until } => Some(*until),
            _ => None,
        }
    }

    /// Begins an attempt. In a new epoch, all voters write it to disk at the same time.
    pub fn begin(&mut self, won: Won, now: Duration) -> Vec<Action> {
        debug_assert!(self.is_idle(), "{:?}", self.state);
        (self.won, self.began) = (won, now);
        let is_back = |epoch| epoch == self.won.epoch || mutated!(ResumesAnyEpoch);
        let mut actions = vec![Action::Unfollow];
        match self.opened.is_some_and(is_back) {
            true => self.state = State::Resuming,
            false => actions.extend(self.fence_others()),
        }
        actions.push(Action::FenceHere);
        actions
    }

    fn fence_others(&mut self) -> Vec<Action> {
        // A fetch that breaks off may leave a database whole, and behind.
        self.opened = None;
        let mut pending = self.won.voters();
        pending.retain(|node| *node != self.won.node && !mutated!(FenceSkipped));
        let patience = FENCE_PATIENCE;
        let fence = |&node| Action::Fence { node, patience };
        let actions: Vec<Action> = pending.iter().map(fence).collect();
        let fencing = Fencing {
            pending,
            ..Fencing::default()
        };
        self.enter(State::Fencing(fencing), actions)
    }

    /// Takes an event. `leased` is the epoch in which the node may act as the primary now.
    pub fn handle(&mut self, event: Event, now: Duration, leased: Option<u64>) -> Vec<Action> {
        let is_due = self.deadline().is_some_and(|at| at <= now);
        match (&mut self.state, event) {
            (State::Resuming, Event::FencedHere(report)) if report.is_damaged => {
                let mut actions = self.fence_others();
                actions.extend(self.handle(Event::FencedHere(report), now, leased));
                actions
            }
            (State::Resuming, Event::FencedHere(_)) => {
                [vec![Action::Resume], self.accept(leased)].concat()
            }
            (State::Fencing(fencing), Event::Answered { node, answer }) => {
                if fencing.pending.remove(&node) {
                    fencing.add(answer, &self.won, now);
                }
                self.choose(now)
            }
            (State::Fencing(fencing), Event::FencedHere(report)) => {
                fencing.add_own(report, &self.won, now);
                self.choose(now)
            }
            (State::Fencing(fencing), Event::Timer) if is_due => {
                fencing.pending.clear();
                self.choose(now)
            }
            (State::Preparing, Event::Prepared { wanted, writable }) => match writable {
                None => self.fetch(wanted, leased),
                Some(db) => {
                    let why = format!(
                        "{db}: another node is ahead, and a program here is still in a write \
                         transaction of an earlier epoch"
                    );
                    self.fail(why, now)
                }
            },
            (
                State::Fetching {
                    pending,
                    failures,
                    later,
                },
                Event::Fetched { node, result },
            ) => {
                pending.remove(&node);
                failures.extend(result.err().map(|why| (node, why)));
                if !pending.is_empty() {
                    return Vec::new();
                }
                match (failures.pop_first(), std::mem::take(later)) {
                    (Some((_, why)), _) => self.fail(why, now),
                    (None, later) => self.fetch(later, leased),
                }
            }
            (State::Accepting, Event::Accepted) => self.enter(State::Opening, [Action::Open]),
            (State::Opening, Event::Opened { is_open: true }) => {
                (self.opened, self.last_warning) = (Some(self.won.epoch), None);
                self.enter(State::Idle, [Action::Announce])
            }
            (State::Opening, Event::Opened { is_open: false }) => self.enter(State::Idle, []),
            (State::Resigning, Event::Resigned) => {
                self.enter(State::Resting { until: now + RETRY }, [])
            }
            (State::Resting { .. }, Event::Timer) if is_due => self.enter(State::Idle, []),
            (_, Event::Failed(why)) => self.fail(why, now),
            // A late answer, or an early timer.
            _ => Vec::new(),
        }
    }

    fn enter(&mut self, state: State, actions: impl IntoIterator<Item = Action>) -> Vec<Action> {
        self.state = state;
        actions.into_iter().collect()
    }

    /// Chooses the copies to start from, once no more reports are awaited.
    fn choose(&mut self, now: Duration) -> Vec<Action> {
        let State::Fencing(fencing) = &self.state else {
            return Vec::new();
        };
        let (Some(round), true) = (&fencing.round, fencing.pending.is_empty()) else {
            return Vec::new();
        };
        let (answered, all) = (round.granted().len(), self.won.voters().len());
        if !self.won.is_fenced(round) {
            let why = fencing.failures.join("; ");
            return self.fail(format!("{answered} of {all} voters answered; {why}"), now);
        }
        // INV-WITNESS-1. No other node that answers could do better, so this one keeps the lead.
        if answered < all
            && let Err(behind) = fencing.check_floors(round)
        {
            let (until, warning) = (now + RETRY_BEHIND, self.warn_once(behind.to_string()));
            return self.enter(State::Resting { until }, warning);
        }
        let doubted = Some(round.doubted_rows()).filter(|it| !it.is_empty());
        let actions = doubted.map(Action::ReportRows).into_iter();
        self.enter(
            State::Preparing,
            actions.chain([Action::Prepare(round.plan())]),
        )
    }

    fn fetch(&mut self, wanted: Vec<Wanted>, leased: Option<u64>) -> Vec<Action> {
        if wanted.is_empty() || mutated!(OpensBeforeFetch) {
            return self.accept(leased);
        }
        let has_files = wanted.iter().any(|it| it.db.is_files());
        let (wanted, later): (Vec<_>, _) = (wanted.into_iter())
            .partition(|it| it.db.is_files() == has_files || mutated!(FilesFetchedWithRows));
        let mut by_node: BTreeMap<u64, Positions> = BTreeMap::new();
        for Wanted { db, from, pos } in wanted {
            by_node.entry(from).or_default().insert(db, pos);
        }
        let state = State::Fetching {
            pending: by_node.keys().copied().collect(),
            failures: BTreeMap::new(),
            later,
        };
        let fetch = |(node, wanted)| Action::Fetch { node, wanted };
        self.enter(state, by_node.into_iter().map(fetch))
    }

    fn accept(&mut self, leased: Option<u64>) -> Vec<Action> {
        match leased == Some(self.won.epoch) {
            true => self.enter(State::Accepting, [Action::Accept]),
            false => self.enter(State::Idle, []),
        }
    }

    fn fail(&mut self, why: String, now: Duration) -> Vec<Action> {
        let warning = self.warn_once(why);
        let since = match self.failing_since {
            Some((epoch, since)) if epoch == self.won.epoch => since,
            _ => self.failing_since.insert((self.won.epoch, self.began)).1,
        };
        if now > since + TAKEOVER_PATIENCE && self.won.voters().len() > 1 {
            return self.enter(
                State::Resigning,
                warning.into_iter().chain([Action::Resign]),
            );
        }
        self.enter(State::Resting { until: now + RETRY }, warning)
    }

    fn warn_once(&mut self, why: String) -> Option<Action> {
        let last = self.last_warning.replace(why.clone());
        (last.as_ref() != Some(&why)).then_some(Action::Warn(why))
    }
}

/// The state of the stream that a fetch reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stream {
    Sending,
    /// The winner has received everything that the other node has.
    CaughtUp,
    /// It has ended, for this reason.
    Ended(String),
}

/// Returns whether a fetch must refuse a transaction, because its source has not reported it.
///
/// A program on a former primary can commit after the report. Such a row may name a file that the
/// winner does not fetch (INV-FILES-2).
pub fn is_unreported(txid: Txid, reported: Pos) -> bool {
    txid > reported.txid && !mutated!(TakesUnreported)
}

/// Returns the result of a fetch from the node called `source`, or `None` while it goes on.
pub fn fetch_outcome(
    source: &str,
    stream: Stream,
    has_lease: bool,
    wanted: &Positions,
    pos_of: impl Fn(&DbName) -> Pos,
) -> Option<Result<(), String>> {
    if wanted.iter().all(|(db, pos)| pos_of(db) == *pos) {
        return Some(Ok(()));
    }
    Some(Err(match stream {
        Stream::Ended(why) => format!("fetch from {source}: {why}"),
        _ if !has_lease => "the lease ended while databases were fetched".to_owned(),
        // A power cut took the position from that node, or a program there went on writing.
        Stream::CaughtUp if !mutated!(WaitsForever) => {
            format!("{source} no longer has the position that it reported")
        }
        Stream::CaughtUp | Stream::Sending => return None,
    }))
}

#[cfg(test)]
mod tests;
