//! The loop of a request. It performs each step that `steps` decides, until one gives a response.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::time::{timeout, timeout_at};

use super::Proxy;
use super::call::{Call, Setback};
use super::current::Current;
use super::detour::{NO_PROGRAM, has_recent_primary};
use super::steps::{Attempt, Failure, Fitness, Goal, Here, Outcome, Situation, Step, There};
use crate::answer::{self, Answer, Refusal};
use crate::inbound::{Detour, Inbound};
use crate::port::{Primary, Waiting};
use crate::routing::{Class, RunsOn, Why};
use litefs_config::Redirect;
use litefs_traces as traces;

/// A shorter wait for a position gets no span.
const NOTABLE_WAIT: Duration = Duration::from_millis(1);
/// The pause before a program that does not listen is tried again.
const TARGET_PACE: Duration = Duration::from_millis(100);

/// The response of a step, or the reason to go on.
type Flow = ControlFlow<Answer, Outcome>;

/// One try to have the primary respond.
struct Round {
    /// Ends when the primary has changed since the round began.
    changed: Waiting,
    began: Instant,
    had_recent_primary: bool,
}

/// A request on its way to a response.
struct Driver<'a> {
    proxy: &'a Proxy,
    inbound: &'a mut Inbound,
    attempt: Attempt<'a>,
    round: Option<Round>,
    /// The call of this node's program, while it may be tried again.
    call: Option<Call>,
    /// The request has gone to the current release, which may lack an asset of this node's.
    has_left_release: bool,
}

/// Returns the response to a request.
pub(super) async fn drive(proxy: &Proxy, inbound: &mut Inbound, goal: Goal) -> Answer {
    let mut driver = Driver {
        attempt: Attempt::new(goal, inbound.started, &proxy.config.timeouts),
        proxy,
        inbound,
        round: None,
        call: None,
        has_left_release: false,
    };
    driver.run().await
}

impl Driver<'_> {
    #[expect(clippy::disallowed_methods, reason = "polls the program")]
    async fn run(&mut self) -> Answer {
        let answer = loop {
            let flow = match self.attempt.step() {
                Step::Inspect => Continue(self.inspect()),
                Step::FallBack => {
                    self.inbound.kept.databases = None;
                    self.inbound.set_may_write(false);
                    self.inbound.routed.why = Why::NoPrimary;
                    Continue(self.inspect())
                }
                Step::RunHere(here) => self.run_here(here).await,
                Step::RunThere(there) => self.run_there(there).await,
                Step::WaitForPrimary(pause) => {
                    if let Some(round) = self.round.take() {
                        let _ = timeout(pause, round.changed).await;
                    }
                    Continue(Outcome::Waited)
                }
                Step::WaitForProgram => {
                    tokio::time::sleep(TARGET_PACE).await;
                    Continue(Outcome::Waited)
                }
                Step::Respond(failure) => Break(self.fail(failure).await),
            };
            match flow {
                Break(answer) => break answer,
                Continue(outcome) => self.attempt.next(outcome),
            }
        };
        self.call = None;
        match self.has_left_release {
            true => Box::pin(self.proxy.or_own_asset(self.inbound, answer)).await,
            false => answer,
        }
    }

    fn inspect(&self) -> Outcome {
        let (proxy, inbound) = (self.proxy, &*self.inbound);
        let (health, is_home) = (&proxy.node.health, proxy.is_home(inbound));
        let is_read = self.attempt.is_read();
        Outcome::Inspected(Fitness {
            may_read: !is_read || proxy.may_read(),
            place: match is_home {
                true => RunsOn::Local,
                false => inbound.routed.why.place(),
            },
            // Servers such as Gunicorn listen before they load the program, so a request would wait
            // there for the next crash.
            has_unproven_program: !is_home
                && health.condition().has_unproven_program()
                && proxy.check().can_forward,
            is_starting: !proxy.have_programs_started.load(Ordering::Acquire)
                && !health.has_caught_up(),
            is_stale: is_read && !is_home && proxy.is_stale_for(inbound.options.level),
            is_whole: inbound.body.is_whole(),
        })
    }

    fn missed(&self) -> Flow {
        let (node, inbound, now) = (&self.proxy.node, &*self.inbound, Instant::now());
        let round = self.round.as_ref();
        Continue(Outcome::Missed(Situation {
            now,
            round_began: round.map_or(now, |round| round.began),
            service: node.health.service(),
            deploy_age: node.health.deploy_age(),
            knows_primary: node.cluster.primary() != Primary::Unknown,
            had_recent_primary: round.is_some_and(|round| round.had_recent_primary),
            is_whole: inbound.body.is_whole(),
            is_read: inbound.routed.why.place() != RunsOn::Primary && !inbound.may_write(),
            is_writer: inbound.routed.is_writer,
            is_unproven: inbound.routed.why == Why::Unproven,
        }))
    }

    async fn run_here(&mut self, here: Here) -> Flow {
        let (proxy, inbound) = (self.proxy, &mut *self.inbound);
        let leased_epoch = match here {
            Here::WhenCurrent => {
                let span = (inbound.span).child("wait for position", traces::Kind::Internal);
                let current = proxy.make_current(inbound.started, &inbound.options).await;
                span.end_if_longer(NOTABLE_WAIT);
                let leased_epoch = match current {
                    _ if !proxy.may_read() => return Continue(Outcome::Behind),
                    Current::No => return Continue(Outcome::Behind),
                    Current::Yes => None,
                    Current::InEpoch(epoch) => Some(epoch),
                };
                inbound.routed.has_asked_primary =
                    inbound.options.is_tokenless && leased_epoch.is_none();
                leased_epoch
            }
            Here::AsPrimary(deadline) if inbound.routed.why.class() == Class::Read => {
                let lead = proxy.lead(&inbound.options.token, inbound.options.level);
                let Ok(Some(epoch)) = timeout_at(deadline.into(), lead).await else {
                    return self.missed();
                };
                Some(epoch)
            }
            Here::AsPrimary(_) | Here::AtOnce | Here::Passthrough | Here::Again => None,
        };
        let call = match &mut self.call {
            Some(call) => call,
            none if here == Here::Passthrough => none.insert(Call::passthrough()),
            none => none.insert(Call::begin(proxy, inbound, leased_epoch).await),
        };
        let setback = match call.send(proxy, inbound).await {
            Ok(answer) => match call.complete(proxy, inbound, answer).await {
                Ok(answer) => return Break(answer),
                Err(setback) => setback,
            },
            Err(setback) => setback,
        };
        self.call.take_if(|_| !matches!(setback, Setback::Open(_)));
        match setback {
            Setback::Failed(answer) => Break(*answer),
            Setback::Open(outcome) => Continue(outcome),
            Setback::Missed => self.missed(),
            Setback::MetHandoff => Continue(Outcome::MetHandoff),
        }
    }

    /// Begins a round, and returns the primary. A later change ends the round's wait.
    fn begin_round(&mut self, had_recent_primary: bool) -> (Primary, Instant) {
        let cluster = &self.proxy.node.cluster;
        let round = self.round.insert(Round {
            changed: cluster.primary_changed(),
            began: Instant::now(),
            had_recent_primary,
        });
        (cluster.primary(), round.began)
    }

    async fn run_there(&mut self, there: There) -> Flow {
        let proxy = self.proxy;
        let replays = proxy.config.redirect == Redirect::FlyReplay;
        let mut is_recent = false;
        match there {
            There::Home => return self.run_at_home().await,
            There::DetourOrReplay if replays => return self.or_missed(proxy.replay()),
            There::Detour | There::DetourOrReplay => {
                let answer = proxy.detour(self.inbound).await;
                return self.or_missed(answer);
            }
            There::CurrentRelease => {
                let place = self.inbound.routed.why.place();
                self.inbound.set_may_write(place != RunsOn::Local);
                self.has_left_release = true;
            }
            There::PrimaryIfAny if !self.inbound.body.is_whole() => {
                return Continue(Outcome::Unreachable);
            }
            There::PrimaryIfAny => {
                self.inbound.set_may_write(true);
                is_recent = self.inbound.may_write() && has_recent_primary(&proxy.node);
            }
            There::Primary | There::OtherPrimary => {}
        }
        let is_optional = there == There::PrimaryIfAny;
        let url = match self.begin_round(is_recent) {
            (Primary::Here, began) if there != There::OtherPrimary => {
                return Continue(Outcome::IsPrimary(began));
            }
            (Primary::Here | Primary::Unknown, _) => return self.missed(),
            _ if is_optional && !is_recent && proxy.confirm.is_primary_silent() => {
                return self.missed();
            }
            _ if replays => return self.or_missed(proxy.replay()),
            (Primary::At(url), _) => url,
        };
        // The primary must neither repeat such a read nor hand its role over beneath it.
        let sent = match is_optional || self.inbound.may_write() {
            true => proxy.try_on_primary(self.inbound, &url).await,
            false => proxy.to_node(self.inbound, &url, None).await,
        };
        match sent {
            Ok(answer) => Break(answer),
            Err(why) if is_optional && why == NO_PROGRAM => Continue(Outcome::Unreachable),
            Err(why) => {
                tracing::debug!(%url, why, "the primary has not taken a request");
                self.missed()
            }
        }
    }

    async fn run_at_home(&mut self) -> Flow {
        let (proxy, inbound) = (self.proxy, &mut *self.inbound);
        let home = inbound.options.session.home.filter(|id| *id != proxy.me.id);
        let Some(url) = home.and_then(|id| proxy.node.cluster.url_of(id)) else {
            return self.missed();
        };
        let sent = proxy.to_node(inbound, &url, Some(Detour::Home)).await;
        self.or_missed(sent.ok())
    }

    fn or_missed(&self, answer: Option<Answer>) -> Flow {
        answer.map_or_else(|| self.missed(), Break)
    }

    async fn fail(&mut self, failure: Failure) -> Answer {
        let why = self.call.as_ref().map_or("", Call::last_error);
        match failure {
            Failure::NoPrimary { is_read } => answer::no_primary(is_read),
            Failure::NoRelease => answer::no_release(),
            Failure::StillStarting => answer::still_starting(),
            Failure::BodyLost => answer::body_lost(),
            Failure::NoProgram => answer::no_program(self.proxy.program.authority.as_str(), why),
            Failure::OutcomeUnknown => answer::outcome_unknown("the program", why),
            Failure::RefuseAsReplica => Refusal::NotPrimary.answer(),
            Failure::RefuseDetour => Refusal::NoProgram.answer(),
            Failure::Health => Box::pin(self.proxy.check().answer(None)).await,
        }
    }
}
