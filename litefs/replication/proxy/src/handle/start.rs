//! Has the primary answer reads while this node cannot: it is starting, far behind or ill, its
//! program crashes, or its release is not the current one.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use hyper::{Method, StatusCode, header};

use super::{Current, ProgramObservations, Proxy, RETRY};
use crate::answer::{Answer, body_lost, still_starting};
use crate::health::{Check, State};
use crate::inbound::Inbound;
use crate::port::{Primary, Service};
use crate::{headers, spans, upgrade};
use litefs_config::{Consistency, Redirect};

/// The longest pause between two looks at a program that serves nothing.
const LONGEST_LOOK: Duration = Duration::from_secs(2);

impl Proxy {
    pub(crate) fn observations(&self) -> ProgramObservations {
        let is_unheard =
            self.check().should_run() && !self.has_program_answered.load(Ordering::Acquire);
        ProgramObservations {
            has_only_loopback: litefs_net::HAS_ONLY_LOOPBACK.load(Ordering::Relaxed),
            unheard_target: is_unheard.then(|| self.config.target.to_string()),
            challenge_pages: self.observer.challenges.lock().pages(),
        }
    }

    /// Learns that the node's programs start, whether it has caught up or not.
    pub(crate) fn programs_start(&self) {
        self.have_programs_started.store(true, Ordering::Release);
    }

    /// Returns once this node's program serves pages. One that listens while requests wait may
    /// still be loading.
    pub(crate) async fn until_serving(&self) {
        let (before, began) = (self.requests.read().served_count, Instant::now());
        loop {
            let now = self.requests.read();
            if now.served_count > before
                || now.running_count == 0 && crate::check::connect(&self.config).await.is_some()
            {
                return;
            }
            #[expect(clippy::disallowed_methods, reason = "polls the program")]
            tokio::time::sleep((began.elapsed() / 50).clamp(RETRY, LONGEST_LOOK)).await;
        }
    }

    pub(crate) fn check(&self) -> Check<'_> {
        Check {
            config: &self.config,
            node: &self.node,
            health: &self.health,
            have_programs_started: self.have_programs_started.load(Ordering::Acquire),
            can_forward: matches!(self.node.cluster.primary(), Primary::At(_))
                && self.node.cluster.cluster_id().is_some()
                && !self.confirm.is_primary_silent(),
        }
    }

    /// Answers a platform's check of the program's own page. No other node does that.
    pub(super) async fn answer_check(&self, inbound: &mut Inbound) -> Answer {
        (
            inbound.via.had_detour,
            inbound.routed.why,
            inbound.routed.shapes,
        ) = (true, super::Why::ListedLocal, None);
        if (!self.config.is_primary_only || self.node.cluster.primary() == Primary::Here)
            && self.check().state().await.0 == State::Ready
            && let Some(answer) = self.answer(inbound, None).await
        {
            return answer;
        }
        self.check().answer(None).await
    }

    /// Returns whether this node's program may answer reads (INV-DEPLOY-2).
    pub(super) fn may_read(&self) -> bool {
        matches!(self.node.health.service(), Service::All | Service::Reads)
    }

    /// Has the current release answer a read. A page of the former release may still ask for its
    /// assets, which only this node's program has. It gets those whose paths the user has listed.
    pub(super) async fn answer_from_current(&self, inbound: &mut Inbound) -> Answer {
        inbound.set_may_write(inbound.routed.why.place() != super::RunsOn::Local);
        let answer = self.forward(inbound).await;
        if answer.status() != StatusCode::NOT_FOUND
            || inbound.method != Method::GET
            || !self.may_repeat(inbound).await
            || headers::names_in(&inbound.headers, &header::ACCEPT, "text/html")
            || self.node.health.readiness() != crate::Readiness::Excused
            || self.node.gate.mark().is_some()
            || !matches!(
                self.make_current(inbound.started, &inbound.options).await,
                Current::Yes
            )
        {
            return answer;
        }
        let own = spans::ask_program(&self.program, inbound).await.ok();
        let own = own.filter(|it| {
            let kind = it
                .headers()
                .get(header::CONTENT_TYPE)
                .and_then(|it| it.to_str().ok());
            it.status().is_success()
                && !kind.is_some_and(|it| it.contains("html") || it.contains("json"))
        });
        own.map_or(answer, |own| upgrade::pass(inbound, own))
    }

    /// Has the primary answer until this node has databases for its program. Returns nothing from
    /// then on, also to a request that was waiting for a primary.
    ///
    /// A program that has crashed is starting too. Servers such as Gunicorn listen before they load
    /// the program, so a request would wait there for the next crash.
    pub(super) async fn answer_while_starting(&self, inbound: &mut Inbound) -> Option<Answer> {
        if self.node.health.condition().has_unproven_program()
            && self.check().can_forward
            && !self.is_home(inbound)
        {
            let answer = match self.config.redirect {
                Redirect::FlyReplay => self.replay(),
                _ => self.detour(inbound).await,
            };
            if answer.is_some() {
                return answer;
            }
        }
        let deadline = inbound.started + self.config.timeouts.primary_redirect;
        while !self.have_programs_started.load(Ordering::Acquire)
            && !self.node.health.has_caught_up()
        {
            let changed = self.node.cluster.primary_changed();
            if let Some(answer) = self.hand_to_primary(inbound).await {
                return Some(answer);
            }
            if !inbound.body.is_whole() {
                return Some(body_lost());
            }
            if Instant::now() >= deadline {
                return Some(still_starting());
            }
            let _ = tokio::time::timeout(RETRY, changed).await;
        }
        None
    }

    /// Has the primary answer, if this node's databases are out of date and a primary is there.
    pub(super) async fn answer_while_stale(&self, inbound: &mut Inbound) -> Option<Answer> {
        let lag = self.config.max_lag.zip(self.node.health.lag_ms());
        let is_behind =
            lag.is_some_and(|(max, ms)| u128::from(ms.unsigned_abs()) > max.as_millis());
        let is_stale = !self.node.health.has_caught_up()
            || is_behind && inbound.options.level != Consistency::Eventual
            || (self.node.health.condition().acute_illness()).is_some_and(|i| i.cause.is_of_disk());
        match is_stale && !self.is_home(inbound) {
            true => self.detour(inbound).await,
            false => None,
        }
    }
}
