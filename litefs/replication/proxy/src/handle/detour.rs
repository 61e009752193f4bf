//! Sends a request to another node because this node's program is the wrong one to answer it.
//!
//! `routing` and `steps` decide, and this module acts. A detour waits for no program.

use std::time::Duration;

use hyper::{HeaderMap, Method, StatusCode};

use super::{Proxy, TAKEOVER};
use crate::answer::Answer;
use crate::headers::PAGES;
use crate::inbound::{Detour, Inbound};
use crate::port::{NodePorts, Primary};
use crate::routing::{self, Class, Why};
use crate::sessions;
use litefs_config::Redirect;

pub(super) const NO_PROGRAM: &str = "its program does not listen";

/// The time without a primary counts as lag. So only a handoff is waited for.
pub(super) fn has_recent_primary(node: &NodePorts) -> bool {
    (node.health.lag_ms()).is_some_and(|ms| Duration::from_millis(ms.unsigned_abs()) < TAKEOVER)
}

impl Proxy {
    /// Returns whether a listed page has run while the role moved, and has committed nothing. Such
    /// pages go on during a handoff, which may refuse their writes. `before` was the primary.
    pub(super) async fn has_met_handoff(&self, inbound: &mut Inbound, before: &Primary) -> bool {
        let has_moved = (*before != self.node.cluster.primary() || *before == Primary::Unknown)
            && (*before == Primary::Here || has_recent_primary(&self.node));
        let is_read = inbound.is_safe() && inbound.body.is_whole() && !inbound.via.had_detour;
        if !(inbound.routed.is_listed && is_read && has_moved) {
            return false;
        }
        self.positions.capture(&self.node.databases.in_use()).await;
        (inbound.via.ran_at).is_some_and(|start| start.count == self.node.requests.commit_count())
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

    /// Sends a read that may write to the primary, whose response names its table of pages.
    pub(super) async fn try_on_primary(
        &self,
        inbound: &mut Inbound,
        url: &str,
    ) -> Result<Answer, String> {
        let mut answer = self.to_node(inbound, url, Some(Detour::Unproven)).await?;
        if let Some(version) = answer.headers_mut().remove(PAGES) {
            let version = version.to_str().ok().and_then(|text| text.parse().ok());
            self.classifier.note_version(version);
        }
        Ok(answer)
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

    /// Returns whether a request may run again (INV-PROXY-7). Locks and commits do not name their
    /// request, so any on this node counts.
    pub(super) async fn may_repeat(&self, inbound: &mut Inbound) -> bool {
        let is_read = routing::is_safe(&inbound.method) && inbound.upgrade.is_none();
        if !(inbound.routed.is_listed && is_read && inbound.body.is_whole()) {
            return false;
        }
        let (Some(start), requests) = (inbound.via.ran_at, &self.node.requests) else {
            return true;
        };
        // A run may have joined an open transaction, which needs no lock. Look before the capture,
        // because the loan ends only after that transaction's commit.
        let may_have_joined = requests.is_borrowing();
        self.positions.capture(&self.node.databases.in_use()).await;
        !may_have_joined
            && requests.write_attempts().began_at <= Some(start.at)
            && requests.commit_count() == start.count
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
