//! The next step of a node in a deploy. [`next`] is pure, and a node asks it after each step.
//!
//! ```text
//! claim ─▶ role ─▶ open ─▶ migrate ─┬─ has changed data ─▶ boot ─┬─ answers ─▶ share ─▶ current
//!   │                               │                       ▲    └─ fails ──▶ undo ──▶ failed
//!   │ no migration                  └─ has not ─▶ hand back │
//!   ▼                                              │        │ role, open
//! boot guarded ◀───────────────────────────────────┘        │
//!   ├─ writes or fails ─────────────────────────────────────┘
//!   └─ answers ─▶ role ─▶ current
//! ```

use litefs_mutation::mutated;

use super::history::{Baseline, Open, Outcome, Record, ReleaseState, Releases};
use super::plan::{Arrival, Plan, Vacancy};

const INTERRUPTED: &str = "its node stopped or lost the primary's role";

/// The rights with which a node's programs run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// They may only read, and the current release goes on meanwhile. No migration runs so.
    Guarded,
    /// They have the data to themselves, in this open deploy.
    Alone(u64),
    /// As on any node.
    Plain,
}

/// How far the programs of a deploy have come.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Progress {
    /// The migration runs, or the server boots.
    #[default]
    Starting,
    /// The migration has ended without a change, and no further entry has started.
    Unchanged,
    /// The server has answered below 500.
    Answers,
    /// They have failed, for this reason. That is no verdict on guarded ones.
    Failed(String),
}

/// The programs of a node, from their start until a [`Step::Stop`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Run {
    /// Their rights.
    pub(crate) mode: Mode,
    /// How far they are.
    pub(crate) progress: Progress,
}

/// The last step that a release need not repeat. The end of a deploy or an import resets it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Passed {
    #[default]
    Nothing,
    /// Its migration has run on some node, and has changed nothing.
    Migration,
    /// Its guarded start has ended without an answer, so it needs the data to itself.
    Guard,
}

/// The last result of a step that holds only while the node stays the primary without a break.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Done {
    /// There is none.
    #[default]
    Nothing,
    /// [`Step::Prepare`] has set the savepoint of the deploy with this number, at this time.
    Prepared(u64, Baseline, i64),
    /// [`Step::Share`] has ended. Says whether the release has changed data.
    Shared(bool),
    /// [`Step::Inspect`] has ended. Says whether the data may have the open deploy's migration.
    Inspected(bool),
    /// [`Step::Undo`] has ended, or has refused for this reason.
    Undone(Result<(), String>),
}

/// What a node knows.
#[derive(Debug, Clone)]
pub(crate) struct Facts<'a> {
    /// The newest releases that it has heard of. On the primary these are Raft's.
    pub(crate) releases: &'a Releases,
    /// Its own release.
    pub(crate) arrival: &'a Arrival,
    /// The result of [`Arrival::plan`].
    pub(crate) plan: Plan,
    /// The primary's reports about its program.
    pub(crate) vacancy: &'a Vacancy,
    /// Its host name.
    pub(crate) node: &'a str,
    /// Its clock, in milliseconds since 1970.
    pub(crate) now_ms: i64,
    /// Its programs, if they are started.
    pub(crate) run: Option<&'a Run>,
    /// See [`Passed`].
    pub(crate) passed: Passed,
    /// It is reset when the node's turn as the primary ends, and when a deploy ends.
    pub(crate) done: &'a Done,
    /// The savepoint of the open deploy is on its volume.
    pub(crate) has_savepoint: bool,
    /// The other facts.
    pub(crate) is: Flags,
}

/// The facts of a node that are true or false.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Flags {
    /// It is the primary, and has Raft's state of its epoch.
    pub(crate) primary: bool,
    /// Its data may be in the middle of a migration or an undo.
    pub(crate) exposed: bool,
    /// It may become the primary.
    pub(crate) candidate: bool,
    /// It is a candidate that has caught up once, and does not stop.
    pub(crate) able: bool,
    /// The primary has let it go first among the nodes of its release.
    pub(crate) first: bool,
    /// It notices each attempt of a program to write, and its program can run on a replica.
    pub(crate) watchful: bool,
    /// An entry of `exec` has `migrate`.
    pub(crate) migrator: bool,
    /// It is the primary, and has found no node of the current release.
    pub(crate) stand_in: bool,
    /// Its program runs on the primary only.
    pub(crate) primary_only: bool,
    /// Its order is that of `litefs deploy`, and is no older than the open deploy.
    pub(crate) commanded: bool,
}

/// What a node does next. Any step may fail, and is then asked for again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Nothing, until a fact changes.
    Wait,
    /// Ask the primary to go first.
    Claim,
    /// Start the programs. Those that run go on with the rights of `Mode::Plain`.
    Start(Mode),
    /// End all programs, and wait for that.
    Stop,
    /// The same, and give the role to a node of the current release.
    HandBack,
    /// Ask the primary for its role.
    TakeRole,
    /// End all loans, set the savepoint, and keep further commits from the replicas.
    Prepare(u64),
    /// Send all commits to the replicas, and wait until a majority has them.
    Share,
    /// Look for the open deploy's migration. Without one, wait until a majority has accepted
    /// this epoch, so that no takeover can bring it back, and has the commits of other writers.
    Inspect,
    /// Take the migration back unless anything else has committed since, and share the result.
    Undo,
    /// Put this revision into Raft.
    Propose(Releases),
}

/// Returns the next step.
pub(crate) fn next(facts: &Facts<'_>) -> Step {
    let Facts { plan, is, run, .. } = *facts;
    if let Some(open) = &facts.releases.open {
        return facts.in_open_deploy(open);
    }
    let release_state = facts.releases.release_state(&facts.arrival.release);
    match (plan, run) {
        (_, None) if is.exposed => Step::Wait,
        (Plan::Join, None) => Step::Start(Mode::Plain),
        (Plan::Forward, None) if is.stand_in && release_state == ReleaseState::Former => {
            Step::Start(Mode::Plain)
        }
        (Plan::Forward | Plan::Refuse, None) => Step::Wait,
        // A program may write by itself, and only a replica can refuse that.
        (Plan::Forward, Some(_)) if is.primary && release_state != ReleaseState::Former => {
            Step::Stop
        }
        (Plan::Join | Plan::Forward, Some(run)) if run.mode == Mode::Plain => Step::Wait,
        (Plan::Join, Some(run)) if run.progress == Progress::Answers => Step::Start(Mode::Plain),
        (Plan::Deploy, Some(run)) if run.progress == Progress::Unchanged => Step::HandBack,
        (Plan::Deploy, Some(run)) if run.mode == Mode::Guarded && is.able && facts.may_guard() => {
            match (&run.progress, is.primary) {
                (Progress::Answers, true) => facts.end(facts.record(Outcome::Served)),
                (Progress::Answers, false) => Step::TakeRole,
                (Progress::Starting, false) => Step::Wait,
                _ => Step::Stop,
            }
        }
        (_, Some(_)) => Step::Stop,
        (Plan::Deploy, None) if !is.able => Step::Wait,
        (Plan::Deploy, None) if !is.first => Step::Claim,
        (Plan::Deploy, None) if facts.may_guard() && !is.primary => Step::Start(Mode::Guarded),
        (Plan::Deploy, None) => facts.open(),
    }
}

impl Facts<'_> {
    /// Returns whether a deploy of this node runs the migration. `litefs deploy` runs that of the
    /// current release in any case.
    pub(crate) fn migrates(&self) -> bool {
        let release = &self.arrival.release;
        let is_current = self.releases.release_state(release) == ReleaseState::Current;
        match &self.releases.open {
            _ if mutated!(OlderReleaseMigrates) => true,
            Some(open) => !open.record.is_rollback,
            None => !self.releases.is_older(release) || self.is.commanded && is_current,
        }
    }

    /// Returns whether the next start of the programs has the migration (INV-DEPLOY-1).
    pub(crate) fn starts_migration(&self) -> bool {
        self.is.migrator && self.passed == Passed::Nothing && self.migrates()
    }

    fn may_guard(&self) -> bool {
        self.is.watchful
            && self.passed < Passed::Guard
            && (!self.starts_migration() || mutated!(MigrationGuarded))
    }

    /// Works towards an open deploy.
    fn open(&self) -> Step {
        let no = self.releases.revision + 1;
        match *self.done {
            _ if !self.is.primary => Step::TakeRole,
            Done::Prepared(of, baseline, began_ms) if of == no => {
                let record = Record {
                    no,
                    began_ms,
                    ended_ms: 0,
                    ..self.record(Outcome::Unfinished)
                };
                Step::Propose(self.releases.with_open(Open { record, baseline }))
            }
            _ => Step::Prepare(no),
        }
    }

    fn in_open_deploy(&self, open: &Open) -> Step {
        let (no, is) = (open.record.no, self.is);
        let is_undecided = open.record.outcome == Outcome::Unfinished;
        let is_unbroken = match *self.done {
            // Raft may have taken the proposal of an earlier turn, whose savepoint is gone.
            Done::Prepared(of, baseline, began_ms) => {
                (of, baseline, began_ms) == (no, open.baseline, open.record.began_ms)
            }
            Done::Shared(_) => true,
            _ => false,
        };
        if is_unbroken && is_undecided && is.able {
            return self.while_alone(open);
        }
        let mut record = open.record.clone();
        if is_undecided {
            (record.outcome, record.why) = (Outcome::Interrupted, INTERRUPTED.to_owned());
        }
        match self.done {
            _ if self.run.is_some_and(|it| it.mode != Mode::Plain) => Step::Stop,
            _ if !is.primary && (self.has_savepoint || is.commanded) => Step::TakeRole,
            _ if !is.primary => Step::Wait,
            Done::Nothing | Done::Prepared(..) | Done::Shared(_) => Step::Inspect,
            Done::Inspected(false) => self.end(record),
            _ if self.run.is_some() => Step::Stop,
            _ if !self.has_savepoint && is.commanded => self.end(open.given_up(self.now_ms)),
            _ if !self.has_savepoint => Step::Wait,
            // INV-DEPLOY-4: a proposal to accept the release may still be on its way.
            _ if is_undecided && !mutated!(UndoBeforeVerdict) => {
                Step::Propose(self.releases.with_open(Open { record, ..*open }))
            }
            Done::Inspected(true) => Step::Undo,
            Done::Undone(result) => {
                record.has_migrated = true;
                if let Err(obstacle) = result {
                    record.outcome = Outcome::Unfinished;
                    record.why = format!("{}; it is not undone, because {obstacle}", record.why);
                }
                self.end(record)
            }
        }
    }

    fn while_alone(&self, open: &Open) -> Step {
        let mode = Mode::Alone(open.record.no);
        let Some(run) = self.run else {
            return Step::Start(mode);
        };
        let mut record = open.record.clone();
        match (&run.progress, self.done) {
            _ if run.mode != mode => Step::Stop,
            (Progress::Starting, _) => Step::Wait,
            (Progress::Unchanged, _) => Step::Propose(self.releases.with_closed()),
            (Progress::Answers, Done::Shared(has_migrated)) => {
                (record.outcome, record.has_migrated) = (Outcome::Served, *has_migrated);
                self.end(record)
            }
            (Progress::Answers, _) => Step::Share,
            (Progress::Failed(why), _) => {
                (record.outcome, record.why) = (Outcome::Failed, why.clone());
                Step::Propose(self.releases.with_open(Open { record, ..*open }))
            }
        }
    }

    fn record(&self, outcome: Outcome) -> Record {
        Record {
            release: self.arrival.release.clone(),
            node: self.node.to_owned(),
            arrived_ms: self.arrival.order_ms(self.releases, self.now_ms),
            began_ms: self.now_ms,
            ended_ms: self.now_ms,
            outcome,
            is_rollback: !self.migrates(),
            is_stopgap: !self.arrival.is_ordered(self.releases),
            change: self.arrival.change,
            ..Record::default()
        }
    }

    fn end(&self, record: Record) -> Step {
        let ended_ms = self.now_ms;
        Step::Propose(self.releases.with_ended(Record { ended_ms, ..record }))
    }
}
