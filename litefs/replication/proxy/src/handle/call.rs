//! One call of this node's program: what it holds, each try, and the work on its response.

use std::sync::atomic::Ordering;
use std::time::Instant;

use futures_util::future::OptionFuture;
use hyper::body::Incoming;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE};
use hyper::{Response, StatusCode};
use tokio::sync::oneshot;

use super::steps::{AFTER_DEPLOY, Outcome};
use super::{Proxy, challenges};
use crate::answer::{Answer, bad_body, no_program, say};
use crate::hold::Hold;
use crate::inbound::Inbound;
use crate::learning::Run;
use crate::links::SendError;
use crate::port::{InFlight, Primary};
use crate::routing::{Class, Why};
use crate::token::Token;
use crate::{headers, spans, upgrade};
use litefs_config::Consistency;

/// Why a request goes to this node's program.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reason {
    Passthrough,
    /// This node is current enough. The primary could answer too.
    Current,
    /// This node is the primary, and has to be so when the request is sent.
    Primary,
}

/// The ways in which a call goes on without a response of the program.
pub(super) enum Setback {
    /// The proxy responds itself.
    Failed(Box<Answer>),
    /// This node may not serve the request any more, and another node may.
    Missed,
    /// The call stays open for a further try.
    Open(Outcome),
    /// A listed page has failed while the role moved.
    MetHandoff,
}

/// A request that this node's program is to answer.
pub(super) struct Call {
    reason: Reason,
    /// A read with an epoch begins only within it.
    leased_epoch: Option<u64>,
    began: Instant,
    /// Announces the last try to a handoff, until the next try or the response.
    in_flight: Option<InFlight>,
    last_error: Option<SendError>,
    /// A passthrough has none.
    watch: Option<Watch>,
}

/// The state before a call, with which its response is compared.
struct Watch {
    /// The position of this node, for an `eventual` read.
    before: Option<Token>,
    primary: Primary,
    run: Box<Run>,
    /// The place among the writes that a deploy has held.
    place: Option<oneshot::Sender<()>>,
}

impl Call {
    pub(super) fn passthrough() -> Call {
        Call::new(Reason::Passthrough, None, None)
    }

    fn new(reason: Reason, leased_epoch: Option<u64>, watch: Option<Watch>) -> Call {
        Call {
            reason,
            leased_epoch,
            began: Instant::now(),
            in_flight: None,
            last_error: None,
            watch,
        }
    }

    /// Waits for the turn of a request, and begins to watch it.
    pub(super) async fn begin(
        proxy: &Proxy,
        inbound: &mut Inbound,
        leased_epoch: Option<u64>,
    ) -> Call {
        let node = &proxy.node;
        let (class, level) = (inbound.routed.why.class(), inbound.options.level);
        let before = (class == Class::Read && level == Consistency::Eventual)
            .then(|| proxy.here(&inbound.options.token, proxy.streams.recent.newest().names));
        let reason = match class == Class::Write || leased_epoch.is_some() {
            true => Reason::Primary,
            false => Reason::Current,
        };
        let primary = node.cluster.primary();
        // A transaction that reads first would not wait for a lent database. Even a local page may
        // write.
        if proxy.me.forwards_writes
            && !matches!(inbound.routed.why, Why::ListedLocal | Why::Options)
            && primary == Primary::Here
        {
            inbound.kept.databases = None;
            let turn = (node.requests).take_turn(&inbound.method, inbound.path.as_str());
            inbound.kept.databases = Some(turn.await);
        }
        let was_held = class == Class::Write && node.health.deploy_age() < AFTER_DEPLOY;
        let place = OptionFuture::from(was_held.then(|| proxy.program.held_writes.place())).await;
        let watch = Watch {
            before,
            primary,
            run: proxy.classifier.begin(inbound.routed.clone()),
            place,
        };
        Call::new(reason, leased_epoch, Some(watch))
    }

    pub(super) fn last_error(&self) -> &str {
        self.last_error.as_ref().map_or("", SendError::why)
    }

    /// Makes one try at the program.
    pub(super) async fn send(
        &mut self,
        proxy: &Proxy,
        inbound: &mut Inbound,
    ) -> Result<Response<Incoming>, Setback> {
        let (node, reason) = (&proxy.node, self.reason);
        // A handoff waits for these requests, because the next primary must not repeat them.
        let is_write = reason == Reason::Primary && !inbound.method.is_safe()
            || inbound.may_write()
            || inbound.routed.why == Why::PrimaryOnly && !inbound.is_endless();
        self.in_flight = None;
        self.in_flight = node.requests.begin_request(is_write, &inbound.method);
        if reason == Reason::Current && !proxy.may_read()
            || reason == Reason::Primary
                && (!node.cluster.confirm_lease().await
                    || node.cluster.primary() != Primary::Here
                    || is_over(proxy, self.leased_epoch))
        {
            return Err(Setback::Missed);
        }
        let history = proxy.note_history(inbound);
        inbound.via.ran_at = Some(proxy.classifier.sample());
        let sent = match node.gate.is_program_outdated() {
            true => Err(SendError::Refused(
                "it restarts after a failover".to_owned(),
            )),
            false => spans::ask_program(&proxy.program, inbound).await,
        };
        (inbound.via.ran_at).take_if(|_| matches!(sent, Err(SendError::Refused(_))));
        let mut answer = match sent {
            Ok(answer) => answer,
            Err(error) => return Err(Box::pin(self.judge(proxy, inbound, error)).await),
        };
        if reason != Reason::Passthrough {
            let is_shown = inbound.via.can_show && upgrade::is_lasting(inbound, &answer);
            answer.extensions_mut().insert(Hold {
                node: node.gate.clone(),
                history,
                asked_at: inbound.started,
                claim: inbound.claim().cloned(),
                is_early: inbound.via.can_hold,
                streams: is_shown.then(|| proxy.streams.clone()),
            });
        }
        if reason == Reason::Primary {
            upgrade::end_with_primary(inbound, &mut answer, node, None);
        }
        proxy.has_program_answered.store(true, Ordering::Relaxed);
        proxy.health.note(answer.status());
        // Only nodes say so.
        answer.headers_mut().remove(headers::REFUSED);
        litefs_rpc::early::strip(answer.headers_mut());
        if let Some(in_flight) = self.in_flight.take() {
            answer.extensions_mut().insert(in_flight);
        }
        Ok(answer)
    }

    /// Gathers the facts about a try that has failed.
    async fn judge(&mut self, proxy: &Proxy, inbound: &mut Inbound, error: SendError) -> Setback {
        match self.last_error.insert(error) {
            error @ SendError::Full => {
                let advice = "raise `memory` in litefs.yml if it lasts";
                Setback::Failed(say(StatusCode::SERVICE_UNAVAILABLE, error.why(), advice).into())
            }
            SendError::Connect(why) => {
                Setback::Failed(no_program(proxy.program.authority.as_str(), why).into())
            }
            SendError::Refused(_) => {
                // A page that the primary served needs its static files too.
                let is_early_passthrough = self.reason == Reason::Passthrough
                    && inbound.is_safe()
                    && !proxy.has_program_answered.load(Ordering::Relaxed);
                Setback::Open(Outcome::Refused {
                    waited: self.began.elapsed(),
                    is_detour: inbound.via.detour.is_some(),
                    may_detour: self.reason == Reason::Current || is_early_passthrough,
                })
            }
            SendError::Broken(_) => {
                if let Some(fault) = inbound.body.fault() {
                    return Setback::Failed(bad_body(fault).into());
                }
                let may_repeat = proxy.may_repeat(inbound).await;
                Setback::Open(Outcome::Broken { may_repeat })
            }
        }
    }

    /// Makes the client's response of the program's, unless the request is to run again.
    pub(super) async fn complete(
        &mut self,
        proxy: &Proxy,
        inbound: &mut Inbound,
        mut answer: Response<Incoming>,
    ) -> Result<Answer, Setback> {
        let Some(Watch {
            before,
            primary,
            mut run,
            place,
        }) = self.watch.take()
        else {
            (proxy.classifier.begin(inbound.routed.clone())).note_head(answer.status());
            return Ok(upgrade::pass(inbound, answer));
        };
        drop(place);
        // The lease held after the request had come, so this response meets every level. A
        // repetition is only newer.
        if is_over(proxy, self.leased_epoch) && proxy.may_repeat(inbound).await {
            return Err(Setback::Missed);
        }
        if answer.status().is_server_error() && proxy.has_met_handoff(inbound, &primary).await {
            // Its repetition may wait for the handoff, which must not wait for it.
            drop((answer, run, inbound.kept.databases.take()));
            return Err(Setback::MetHandoff);
        }
        (proxy.pages).note(inbound, answer.status(), proxy.node.health.lag_ms());
        (proxy.health).note_visit(&proxy.config, inbound, answer.status());
        let content = answer.headers().get(CONTENT_TYPE);
        run.is_bound = proxy.begins_session(inbound, answer.headers())
            || content.is_some_and(|value| value.as_bytes().starts_with(b"text/event-stream"));
        if self.reason == Reason::Current && proxy.node.cluster.leased_epoch().is_none() {
            proxy.note_home(inbound, answer.headers_mut());
            if headers::names_in(answer.headers(), &CACHE_CONTROL, "no-store") {
                let client = challenges::client(inbound);
                (proxy.observer.challenges.lock()).note_page(client, &inbound.routed.name);
            }
        }
        Ok(proxy.finish(inbound, answer, before, run).await)
    }
}

/// Returns whether a read has an epoch, and this node no longer has its lease.
fn is_over(proxy: &Proxy, leased_epoch: Option<u64>) -> bool {
    leased_epoch.is_some() && proxy.node.cluster.leased_epoch() != leased_epoch
}
