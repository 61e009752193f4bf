//! Has the primary answer reads while this node cannot: it is starting, far behind or ill, or its
//! program crashes.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::net::TcpStream;

use super::{Proxy, RETRY, Sightings};
use crate::answer::{Answer, body_lost, still_starting};
use crate::health::Check;
use crate::inbound::Inbound;
use crate::port::Primary;
use litefs_config::{Consistency, Redirect};

/// The longest pause between two looks at a program that serves nothing.
const LONGEST_LOOK: Duration = Duration::from_secs(2);

impl Proxy {
    pub(crate) fn sightings(&self) -> Sightings {
        let should_run = self.have_programs_started.load(Ordering::Acquire)
            && (!self.config.is_primary_only || self.node.primary() == Primary::Here);
        let is_unheard = should_run && !self.has_program_answered.load(Ordering::Acquire);
        Sightings {
            unheard_target: is_unheard.then(|| self.config.target.to_string()),
            far_pages: (self.learner.tally.lock()).far_pages(litefs_base::clock::wall_ms()),
            ..self.observer.sightings.lock().clone()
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
        let target = self.config.target.authority().as_str();
        loop {
            let now = self.requests.read();
            if now.served_count > before
                || now.running_count == 0 && TcpStream::connect(target).await.is_ok()
            {
                return;
            }
            tokio::time::sleep((began.elapsed() / 50).clamp(RETRY, LONGEST_LOOK)).await;
        }
    }

    pub(crate) fn check(&self) -> Check<'_> {
        Check {
            config: &self.config,
            node: &*self.node,
            health: &self.health,
            have_programs_started: self.have_programs_started.load(Ordering::Acquire),
            can_forward: matches!(self.node.primary(), Primary::At(_))
                && self.node.cluster_id().is_some()
                && !self.confirm.is_primary_silent(),
        }
    }

    /// Has the primary answer until this node has databases for its program. Returns nothing from
    /// then on, also to a request that was waiting for a primary.
    ///
    /// A program that has crashed is starting too. Servers such as Gunicorn listen before they load
    /// the program, so a request would wait there for the next crash.
    pub(super) async fn answer_while_starting(&self, inbound: &mut Inbound) -> Option<Answer> {
        if self.node.has_unproven_program() && self.check().can_forward && !self.is_home(inbound) {
            let answer = match self.config.redirect {
                Redirect::FlyReplay => self.replay(),
                _ => self.detour(inbound).await,
            };
            if answer.is_some() {
                return answer;
            }
        }
        let deadline = inbound.started + self.config.timeouts.primary_redirect;
        while !self.have_programs_started.load(Ordering::Acquire) && !self.node.has_caught_up() {
            let changed = self.node.primary_changed();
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
        let lag = self.config.max_lag.zip(self.node.lag_ms());
        let is_behind =
            lag.is_some_and(|(max, ms)| u128::from(ms.unsigned_abs()) > max.as_millis());
        let is_stale = !self.node.has_caught_up()
            || is_behind && inbound.wish.level != Consistency::Eventual
            || self.node.illness().is_some_and(|i| i.cause.is_of_disk());
        match is_stale && !self.is_home(inbound) {
            true => self.detour(inbound).await,
            false => None,
        }
    }
}
