//! Sends a request to another node because this node's program is the wrong one to answer it.
//!
//! `routing` decides, and this module acts. A detour waits for no election and for no program.

use std::time::{Duration, Instant};

use hyper::body::Incoming;
use hyper::{HeaderMap, Method, Response, StatusCode};

use super::{Proxy, RETRY, TAKEOVER};
use crate::answer::{Answer, body_lost};
use crate::headers::{COMMITTED, PAGES};
use crate::inbound::{Detour, Inbound};
use crate::learning::{Outcome, Run, outcome_of};
use crate::port::{NodePorts, Primary, Service};
use crate::repeat::{self, Cause, Facts};
use crate::routing::{self, Class, Why};
use crate::sessions;
use crate::token::Token;
use litefs_config::Redirect;

/// How long the primary may take to better a response that this node already has.
const SECOND_ANSWER: Duration = Duration::from_secs(10);
pub(super) const NO_PROGRAM: &str = "its program does not listen";

/// The time without a primary counts as lag. So only a handoff is waited for.
fn has_recent_primary(node: &NodePorts) -> bool {
    (node.health.lag_ms()).is_some_and(|ms| Duration::from_millis(ms.unsigned_abs()) < TAKEOVER)
}

impl Proxy {
    /// Returns whether the role has changed hands since `before`, or was on its way then.
    pub(super) fn has_role_moved(&self, before: &Primary) -> bool {
        (*before != self.node.cluster.primary() || *before == Primary::Unknown)
            && (*before == Primary::Here || has_recent_primary(&self.node))
    }

    fn sets_session(&self, answer: &HeaderMap) -> bool {
        sessions::sets_cookie(answer, &self.config.routing.session_cookies)
    }

    pub(super) fn begins_session(&self, inbound: &Inbound, answer: &HeaderMap) -> bool {
        !inbound.options.session.has_cookie && self.sets_session(answer)
    }

    /// Returns whether this node is a replica on which the session of a read began.
    pub(super) fn is_home(&self, inbound: &Inbound) -> bool {
        inbound.routed.why == Why::Home
            && inbound.options.session.home == Some(self.me.id)
            && self.node.cluster.leased_epoch().is_none()
    }

    /// Has the right program answer a read that is not local. Returns nothing if this replica's
    /// program has to do that.
    pub(super) async fn first_answer(&self, inbound: &mut Inbound) -> Option<Answer> {
        let why = inbound.routed.why;
        let home = inbound
            .options
            .session
            .home
            .filter(|id| why == Why::Home && *id != self.me.id);
        if let Some(url) = home.and_then(|id| self.node.cluster.url_of(id))
            && let Ok(answer) = self.to_node(inbound, &url, Some(Detour::Home)).await
        {
            return Some(answer);
        }
        inbound.set_may_write(true);
        // A handoff may first wait that long for a running request.
        let deadline = inbound.started + 2 * TAKEOVER;
        while inbound.body.is_whole() {
            let changed = self.node.cluster.primary_changed();
            let is_recent = inbound.may_write() && has_recent_primary(&self.node);
            let answer = match self.node.cluster.primary() {
                Primary::Here => self.answer_as_primary(inbound, deadline).await,
                Primary::Unknown => None,
                Primary::At(_) if self.confirm.is_primary_silent() && !is_recent => None,
                Primary::At(_) if self.config.redirect == Redirect::FlyReplay => self.replay(),
                Primary::At(url) => match self.try_on_primary(inbound, &url).await {
                    Err(why) if why == NO_PROGRAM => break,
                    answer => answer.ok(),
                },
            };
            if answer.is_some() {
                return answer;
            }
            let is_over = match self.node.health.service() {
                Service::All => !is_recent || Instant::now() >= deadline,
                // A short migration is waited for. In a long one, reads go on here.
                Service::Reads if !inbound.routed.is_writer => {
                    self.node.health.deploy_age() >= TAKEOVER
                }
                _ => return Some(self.answer_from_current(inbound).await),
            };
            if is_over {
                break;
            }
            let _ = tokio::time::timeout(RETRY, changed).await;
        }
        inbound.kept.databases = None;
        inbound.set_may_write(false);
        inbound.routed.why = Why::NoPrimary;
        (!inbound.body.is_whole()).then(body_lost)
    }

    /// Sends a read that may write to the primary. If that has no table of pages, this node learns.
    pub(super) async fn try_on_primary(
        &self,
        inbound: &mut Inbound,
        url: &str,
    ) -> Result<Answer, String> {
        let detour = match self.classifier.has_learning_primary() {
            true => Detour::Unproven,
            false => Detour::Write,
        };
        let mut answer = self.to_node(inbound, url, Some(detour)).await?;
        let has_committed = answer.headers_mut().remove(COMMITTED).is_some();
        if let Some(version) = answer.headers_mut().remove(PAGES) {
            (self.classifier).note_version(version.to_str().ok().and_then(|it| it.parse().ok()));
        }
        let is_bound = self.begins_session(inbound, answer.headers());
        if let (Detour::Write, Some(shapes)) = (detour, &inbound.routed.shapes) {
            match outcome_of(answer.status(), is_bound) {
                Some(_) if has_committed => self.classifier.note_run(shapes, Outcome::Unclear),
                Some(outcome) => self.classifier.note_run(shapes, outcome),
                None => {}
            }
        }
        Ok(answer)
    }

    /// Returns the primary's response, if it is to replace the one of this replica's program.
    pub(super) async fn second_answer(
        &self,
        inbound: &mut Inbound,
        first: &Response<Incoming>,
        run: &mut Run,
        met_handoff: bool,
    ) -> Option<Answer> {
        let status = first.status();
        let is_listed = (self.config.routing.retry_on_primary).contains(&status.as_u16());
        // Its form will need the session on the primary. A redirect or a query may use up a code.
        let moves_session = status == StatusCode::OK
            && !self.me.forwards_writes
            && inbound.path.query().is_none()
            && self.begins_session(inbound, first.headers());
        if inbound.method == Method::OPTIONS || !(is_listed || moves_session) {
            return None;
        }
        let cause = match status.is_server_error() {
            true if met_handoff => Cause::Handoff,
            true => Cause::Failed,
            false => Cause::Missed,
        };
        if !self.may_repeat(inbound, cause).await {
            if cause == Cause::Failed && inbound.routed.why == Why::Presumed {
                run.note_presumed_write();
                self.observer.note_writing(inbound.path.path());
            }
            return None;
        }
        // The run may have met a deploy or a handoff. The next primary will do better.
        let may_wait = status.is_server_error()
            && !inbound.via.had_detour
            && (self.node.health.service() != Service::All
                || met_handoff
                || self.node.health.deploy_age() < inbound.started.elapsed());
        let had = self.here(&Token::default(), self.newest().names);
        let second = tokio::time::timeout(SECOND_ANSWER, self.detour(inbound));
        let second = match second.await.ok()? {
            None if may_wait => Box::pin(self.forward(inbound)).await,
            second => second?,
        };
        if moves_session {
            return Some(second).filter(|it| it.status() == status);
        }
        if status.is_server_error() && second.status() < StatusCode::BAD_REQUEST {
            run.is_bound = true;
            if !self.me.forwards_writes {
                self.observer.note_writing(inbound.path.path());
            }
        }
        if second.status().is_success() && !met_handoff {
            (self.observer).note_difference(inbound, status, &had, &second);
        }
        let is_trouble =
            |it: StatusCode| it.is_server_error() || it == StatusCode::TOO_MANY_REQUESTS;
        let replaces_session =
            inbound.routed.why == Why::Home && self.sets_session(second.headers());
        (is_trouble(status) || !(is_trouble(second.status()) || replaces_session)).then_some(second)
    }

    /// Makes this replica the home of a session that began here. A session that began elsewhere
    /// does not move when its cookie is renewed.
    pub(super) fn note_home(&self, inbound: &Inbound, answer: &mut HeaderMap) {
        if self.sets_session(answer)
            && (!inbound.options.session.has_cookie || self.is_home(inbound))
            && self.config.redirect == Redirect::Forward
        {
            sessions::set_home(answer, Some(self.me.id));
        }
    }

    /// Takes the cookie of a home away once the session has moved to the primary: it got a write,
    /// failed as a write on a replica does, or began anew there.
    pub(super) fn forget_home(&self, inbound: &Inbound, answer: &mut Answer) {
        let has_moved = match answer.status() {
            StatusCode::INTERNAL_SERVER_ERROR => !self.me.forwards_writes,
            _ if inbound.is_endless() && inbound.method.is_safe() => false,
            status => inbound.routed.why.class() == Class::Write && !status.is_server_error(),
        };
        if inbound.options.session.home.is_some()
            && (has_moved || self.sets_session(answer.headers()))
            && !sessions::sets_home(answer.headers())
        {
            sessions::set_home(answer.headers_mut(), None);
        }
    }

    /// Returns whether a request may run again. This node sees only its own program's writes.
    pub(super) async fn may_repeat(&self, inbound: &mut Inbound, cause: Cause) -> bool {
        let (ran_at, requests) = (inbound.via.ran_at, &self.node.requests);
        // A run may have joined an open transaction, which needs no lock. Look before the capture,
        // because the loan ends only after that transaction's commit.
        let may_have_joined = ran_at.is_some() && requests.is_borrowing(&self.config.databases);
        if ran_at.is_some() {
            let (filter, only) = (&self.config.databases, self.config.only.as_ref());
            let names = self.positions.in_use(filter, only);
            self.positions.capture(&names).await;
        }
        let facts = Facts {
            is_read: routing::is_safe(&inbound.method)
                && inbound.upgrade.is_none()
                && inbound.body.is_whole(),
            page: inbound.routed.page,
            has_asked_to_write: may_have_joined
                || ran_at.is_some_and(|start| requests.write_attempts().began_at > Some(start.at)),
            has_committed: ran_at.is_some_and(|start| requests.commit_count() != start.count),
        };
        repeat::is_allowed(facts, cause)
    }

    /// Has the primary's program answer a read, if that is possible now.
    pub(super) async fn detour(&self, inbound: &mut Inbound) -> Option<Answer> {
        let Primary::At(url) = self.node.cluster.primary() else {
            return None;
        };
        let is_possible = self.config.redirect == Redirect::Forward
            && !self.confirm.is_primary_silent()
            && inbound.body.is_empty();
        if !is_possible || std::mem::replace(&mut inbound.via.had_detour, true) {
            return None;
        }
        // A 502 of the primary is final: only that node knows whether the run has written.
        (self.to_node(inbound, &url, Some(Detour::Primary)).await).ok()
    }

    /// Warns once if the primary's program seems not to know a session that began here.
    pub(super) fn warn_of_split_session(&self, inbound: &Inbound, status: StatusCode) {
        if inbound.method == Method::POST
            && matches!(status, StatusCode::BAD_REQUEST | StatusCode::NOT_FOUND)
            && sessions::is_in_query(&inbound.path)
            && !sessions::is_paired(&inbound.path, &inbound.headers)
        {
            self.observer.split_session_warning.get_or_init(|| {
                tracing::warn!(
                    "the primary's program refused a POST that names a session; if a GET opens \
                     that session in memory, list the GET's path under proxy, such as \
                     `always-forward: [{:?}]`",
                    super::observations::without_keys(inbound.path.path())
                );
            });
        }
    }
}
