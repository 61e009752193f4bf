//! Knows whether this node can serve: it may be starting, far behind or ill, or have a release that
//! is not the current one.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use hyper::{Method, StatusCode, header};

use super::steps::RETRY;
use super::{Current, Goal, ProgramObservations, Proxy, drive};
use crate::answer::Answer;
use crate::health::{Check, State};
use crate::inbound::Inbound;
use crate::port::{Primary, Service};
use crate::{headers, spans, upgrade};
use litefs_config::Consistency;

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
        {
            return drive(self, inbound, Goal::Check).await;
        }
        self.check().answer(None).await
    }

    /// Returns whether this node's program may answer reads (INV-DEPLOY-2).
    pub(super) fn may_read(&self) -> bool {
        matches!(self.node.health.service(), Service::All | Service::Reads)
    }

    /// Replaces the current release's 404 by an asset that only this node's program has. A page of
    /// the former release may still ask for one. It gets those whose paths the user has listed.
    pub(super) async fn or_own_asset(&self, inbound: &mut Inbound, answer: Answer) -> Answer {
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

    /// Returns whether this node's databases are out of date for a read, or its disk is ill.
    pub(super) fn is_stale_for(&self, level: Consistency) -> bool {
        let lag = self.config.max_lag.zip(self.node.health.lag_ms());
        let is_behind =
            lag.is_some_and(|(max, ms)| u128::from(ms.unsigned_abs()) > max.as_millis());
        !self.node.health.has_caught_up()
            || is_behind && level != Consistency::Eventual
            || (self.node.health.condition().acute_illness()).is_some_and(|i| i.cause.is_of_disk())
    }
}
