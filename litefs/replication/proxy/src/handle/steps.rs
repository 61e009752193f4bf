//! Decides the next step of a request. It reads no clock and does no I/O; `driver` acts.
//!
//! A read passes these stages in order, and skips each one whose reason does not apply:
//!
//! ```text
//! New ─▶ Home ─▶ PrimaryIfAny ─▶ UnprovenProgram ─▶ Starting ─▶ Stale ─▶ Local
//!  │                  │                                                    │
//!  └─ an old release ─┴─ it seems to write ─▶ Primary ◀─ not current enough┘
//! ```
//! A write begins in `Primary`. A request ends with the first step that gives a response, so an
//! [`Outcome`] is always a reason to go on.

use std::time::{Duration, Instant};

use crate::port::Service;
use crate::routing::RunsOn;
use litefs_base::timeouts::{DEPLOY_HOLD, TARGET_PATIENCE};
use litefs_config::ProxyTimeouts;

/// Tries of a request that breaks off, where it is safe to repeat.
const SAFE_TRIES: u32 = 3;
/// The shortest and the longest pause before the primary is tried again, unless another is known.
pub(super) const RETRY: Duration = Duration::from_millis(25);
const LONGEST_RETRY: Duration = Duration::from_millis(500);
/// The pause while no primary is known. No event tells of a handoff that came to nothing.
const UNKNOWN: Duration = Duration::from_millis(200);
/// How long a node that was elected holds a forwarded request until it takes writes. A refusal
/// would cost the request another round trip.
pub(super) const TAKEOVER: Duration = Duration::from_secs(2);
/// A write that comes within this time after a step of a deploy counts as held by it.
pub(super) const AFTER_DEPLOY: Duration = Duration::from_secs(4);

/// The way in which the caller wants a request served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    /// This node's program responds, without a token. The primary may stand in for a safe request.
    Passthrough { is_safe: bool },
    /// This node's program responds if it is current enough, and otherwise the primary's.
    Read,
    /// The primary's program responds, on whichever node that is.
    Primary,
    /// Another node has sent it. That node tries again if this one refuses.
    ForNode(Here),
    /// It is a platform's check of this node's program.
    Check,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Find the [`Fitness`] of this node.
    Inspect,
    /// Make the read a local one, because no primary serves it. Then inspect.
    FallBack,
    RunHere(Here),
    RunThere(There),
    /// Wait so long, or until the primary changes.
    WaitForPrimary(Duration),
    /// Give the program a moment to listen.
    WaitForProgram,
    Respond(Failure),
}

/// The condition under which this node's program gets a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Here {
    Passthrough,
    /// The caller has checked this node.
    AtOnce,
    WhenCurrent,
    /// A read may wait until then for the commits that it must see.
    AsPrimary(Instant),
    /// It is a further try of the last call.
    Again,
}

/// The node that gets a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum There {
    /// The replica on which the session began.
    Home,
    Primary,
    /// The primary, because it has the current release.
    CurrentRelease,
    /// The primary, for a read that may write. A silent primary is not tried.
    PrimaryIfAny,
    /// The primary, unless that is this node.
    OtherPrimary,
    /// The primary, if it responds now and has not stood in for this request before.
    Detour,
    /// The same, or a replay by the platform if that is how requests are redirected.
    DetourOrReplay,
}

/// A response of the proxy itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    NoPrimary {
        is_read: bool,
    },
    NoRelease,
    StillStarting,
    BodyLost,
    NoProgram,
    OutcomeUnknown,
    /// The node that has sent the request learns that this one is not the primary.
    RefuseAsReplica,
    /// That node learns that this one's program does not listen.
    RefuseDetour,
    /// The health check responds in place of the program.
    Health,
}

/// The result of a step that gave no response.
#[derive(Debug, Clone, Copy)]
pub(super) enum Outcome {
    Inspected(Fitness),
    /// This node is the primary. The round began then.
    IsPrimary(Instant),
    /// This node is not current enough for the read.
    Behind,
    /// No program has seen the request, or it may run again (INV-PROXY-1, INV-PROXY-7).
    Missed(Situation),
    /// The primary's program does not listen, or the body cannot be sent to it.
    Unreachable,
    /// This node's program does not listen.
    Refused {
        /// The time since the first try.
        waited: Duration,
        /// Another node has sent the request on a detour.
        is_detour: bool,
        may_detour: bool,
    },
    /// The connection to this node's program broke off before a response.
    Broken {
        may_repeat: bool,
    },
    /// A listed page has failed while the role moved.
    MetHandoff,
    Waited,
}

/// The reasons for which this node's program should not get a read.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fitness {
    /// The program's release may serve reads (INV-DEPLOY-2).
    pub(super) may_read: bool,
    /// It is `Local` on the home of the read's session.
    pub(super) place: RunsOn,
    /// The program has crashed lately, and the primary could respond.
    pub(super) has_unproven_program: bool,
    /// This node has no databases for its program yet.
    pub(super) is_starting: bool,
    /// Its databases are out of date, or its disk is ill.
    pub(super) is_stale: bool,
    /// The body can be sent from its beginning.
    pub(super) is_whole: bool,
}

/// The facts after a miss. A round is one try to have the primary respond.
#[derive(Debug, Clone, Copy)]
pub(super) struct Situation {
    pub(super) now: Instant,
    pub(super) round_began: Instant,
    pub(super) service: Service,
    pub(super) deploy_age: Duration,
    pub(super) knows_primary: bool,
    /// The read may write, and a primary was heard shortly before the round.
    pub(super) had_recent_primary: bool,
    pub(super) is_whole: bool,
    /// A replica that is current enough could serve the request.
    pub(super) is_read: bool,
    /// The page seems to write.
    pub(super) is_writer: bool,
    pub(super) is_unproven: bool,
}

/// The order is that of the module's diagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    New,
    Home,
    PrimaryIfAny,
    UnprovenProgram,
    Starting,
    Stale,
    Local,
    /// A page that met a handoff tries a detour before it waits for the primary.
    Handoff,
    /// The deadline counts from the first round.
    Primary {
        deadline: Option<Instant>,
    },
}

/// The progress of one request.
#[derive(Debug)]
pub(super) struct Attempt<'a> {
    goal: Goal,
    started: Instant,
    timeouts: &'a ProxyTimeouts,
    stage: Stage,
    step: Step,
    /// The tries of the current call that broke off.
    broken_count: u32,
    /// The last try of the current call found no program listening.
    is_refused: bool,
}

impl<'a> Attempt<'a> {
    pub(super) fn new(goal: Goal, started: Instant, timeouts: &'a ProxyTimeouts) -> Attempt<'a> {
        let (stage, step) = match goal {
            Goal::Read | Goal::Passthrough { is_safe: true } => (Stage::New, Step::Inspect),
            Goal::Passthrough { .. } => (Stage::Local, Step::RunHere(Here::Passthrough)),
            Goal::ForNode(here) => (Stage::Local, Step::RunHere(here)),
            Goal::Check => (Stage::Local, Step::RunHere(Here::AtOnce)),
            Goal::Primary => (
                Stage::Primary { deadline: None },
                Step::RunThere(There::Primary),
            ),
        };
        Attempt {
            goal,
            started,
            timeouts,
            stage,
            step,
            broken_count: 0,
            is_refused: false,
        }
    }

    /// Returns the step that is due.
    pub(super) fn step(&self) -> Step {
        self.step
    }

    pub(super) fn is_read(&self) -> bool {
        self.goal == Goal::Read
    }

    /// Takes the outcome of the step that was due, and decides the next one.
    pub(super) fn next(&mut self, outcome: Outcome) {
        if matches!(self.step, Step::RunHere(_)) {
            self.is_refused = matches!(outcome, Outcome::Refused { .. });
            if self.step != Step::RunHere(Here::Again) {
                self.broken_count = 0;
            }
        }
        self.step = match outcome {
            Outcome::Inspected(fitness) => self.after_inspection(fitness),
            Outcome::IsPrimary(began) => Step::RunHere(Here::AsPrimary(self.deadline(began))),
            Outcome::Behind => self.seek_primary(There::Primary),
            Outcome::Missed(_) if self.is_refused => Step::WaitForProgram,
            Outcome::Missed(situation) => self.after_miss(&situation),
            Outcome::Unreachable => Step::FallBack,
            Outcome::Refused {
                waited,
                is_detour,
                may_detour,
            } => match may_detour {
                _ if is_detour => Step::Respond(Failure::RefuseDetour),
                _ if waited >= TARGET_PATIENCE => Step::Respond(Failure::NoProgram),
                true => Step::RunThere(There::Detour),
                false => Step::WaitForProgram,
            },
            Outcome::Broken { may_repeat } => {
                self.broken_count += 1;
                match may_repeat && self.broken_count < SAFE_TRIES {
                    true => Step::RunHere(Here::Again),
                    false => Step::Respond(Failure::OutcomeUnknown),
                }
            }
            Outcome::MetHandoff => self.enter(Stage::Handoff, There::Detour),
            Outcome::Waited => match self.stage {
                _ if self.is_refused => Step::RunHere(Here::Again),
                Stage::Starting => Step::Inspect,
                Stage::PrimaryIfAny => Step::RunThere(There::PrimaryIfAny),
                _ => Step::RunThere(There::Primary),
            },
        };
    }

    fn enter(&mut self, stage: Stage, there: There) -> Step {
        self.stage = stage;
        Step::RunThere(there)
    }

    fn seek_primary(&mut self, there: There) -> Step {
        self.enter(Stage::Primary { deadline: None }, there)
    }

    /// Returns until when the primary is tried. `began` is the start of the current round.
    fn deadline(&mut self, began: Instant) -> Instant {
        match &mut self.stage {
            Stage::Primary { deadline } => {
                *deadline.get_or_insert(began + self.timeouts.primary_redirect)
            }
            // A handoff may first wait that long for a running request.
            _ => self.started + 2 * TAKEOVER,
        }
    }

    /// Enters the first of the remaining stages whose reason applies.
    fn after_inspection(&mut self, fitness: Fitness) -> Step {
        let (stage, is_read) = (self.stage, self.is_read());
        let is_new_read = is_read && stage == Stage::New;
        if is_new_read && !fitness.may_read {
            self.seek_primary(There::CurrentRelease)
        } else if is_new_read && fitness.place == RunsOn::Home {
            self.enter(Stage::Home, There::Home)
        } else if is_new_read && fitness.place != RunsOn::Local {
            self.enter(Stage::PrimaryIfAny, There::PrimaryIfAny)
        } else if stage == Stage::PrimaryIfAny && !fitness.is_whole {
            Step::Respond(Failure::BodyLost)
        } else if stage < Stage::UnprovenProgram && fitness.has_unproven_program {
            self.enter(Stage::UnprovenProgram, There::DetourOrReplay)
        } else if stage <= Stage::Starting && fitness.is_starting {
            self.enter(Stage::Starting, There::OtherPrimary)
        } else if is_read && fitness.is_stale {
            self.enter(Stage::Stale, There::Detour)
        } else {
            self.run_locally()
        }
    }

    fn run_locally(&mut self) -> Step {
        self.stage = Stage::Local;
        Step::RunHere(match self.is_read() {
            true => Here::WhenCurrent,
            false => Here::Passthrough,
        })
    }

    fn after_miss(&mut self, situation: &Situation) -> Step {
        let (elapsed, redirect) = (situation.now - self.started, self.timeouts.primary_redirect);
        match self.stage {
            Stage::New | Stage::UnprovenProgram => Step::Inspect,
            Stage::Home => self.enter(Stage::PrimaryIfAny, There::PrimaryIfAny),
            Stage::PrimaryIfAny => self.after_optional_primary(situation),
            Stage::Starting if !situation.is_whole => Step::Respond(Failure::BodyLost),
            Stage::Starting if elapsed >= redirect => Step::Respond(Failure::StillStarting),
            Stage::Starting => Step::WaitForPrimary(RETRY),
            Stage::Stale => self.run_locally(),
            Stage::Local => match self.goal {
                Goal::ForNode(_) => Step::Respond(Failure::RefuseAsReplica),
                Goal::Check => Step::Respond(Failure::Health),
                Goal::Read if situation.is_whole && elapsed < redirect + self.timeouts.wait => {
                    self.run_locally()
                }
                _ => Step::Respond(Failure::NoPrimary {
                    is_read: self.is_read(),
                }),
            },
            Stage::Handoff => self.seek_primary(There::Primary),
            Stage::Primary { .. } => self.after_primary(situation),
        }
    }

    /// Decides about a read that runs here if there is no primary.
    fn after_optional_primary(&mut self, situation: &Situation) -> Step {
        let deadline = self.deadline(situation.round_began);
        let is_over = match situation.service {
            // Only a handoff is waited for.
            Service::All => !situation.had_recent_primary || situation.now >= deadline,
            // A short migration is waited for. In a long one, reads go on here.
            Service::Reads if !situation.is_writer => situation.deploy_age >= TAKEOVER,
            _ => return self.seek_primary(There::CurrentRelease),
        };
        match is_over {
            // Without a primary its write would fail here, and its handler may hide that.
            true if situation.is_unproven && situation.is_writer => {
                self.seek_primary(There::Primary)
            }
            true => Step::FallBack,
            false => Step::WaitForPrimary(RETRY),
        }
    }

    /// Decides about a request that waits for a primary.
    fn after_primary(&mut self, situation: &Situation) -> Step {
        let Situation { now, is_read, .. } = *situation;
        let mut deadline = self.deadline(situation.round_began);
        let awaits_release = situation.service != Service::All;
        // A write that has queued behind the held ones may meet the deploy's next handoff.
        let waited = now - self.started;
        if awaits_release || !is_read && situation.deploy_age < waited + AFTER_DEPLOY {
            deadline = deadline.max(self.started + DEPLOY_HOLD);
            self.stage = Stage::Primary {
                deadline: Some(deadline),
            };
        }
        let pause = match situation.knows_primary {
            // The end of a deploy wakes it. Each try takes CPU time from the migration.
            true if awaits_release && waited > 4 * LONGEST_RETRY => (waited / 4).min(TAKEOVER),
            // A request on its way to a far node that refuses it misses the next primary.
            true => (now - situation.round_began).clamp(RETRY, LONGEST_RETRY),
            false => UNKNOWN,
        };
        match now >= deadline {
            true if awaits_release => Step::Respond(Failure::NoRelease),
            true => Step::Respond(Failure::NoPrimary { is_read }),
            false if !situation.is_whole => Step::Respond(Failure::BodyLost),
            false => Step::WaitForPrimary(pause.min(deadline - now)),
        }
    }
}
