//! Sends a request to another node because this node's program is the wrong one to answer it.
//!
//! A read may write, or need a session or a file that only one node has. The node is chosen before
//! the handler runs where that is possible: by the home of a session, or by what such a request
//! did before. A detour is tried once. It waits for no election and for no program.
//!
//! INV-PROXY-7: a read runs a second time only if no program on this node committed during the
//! first. The first has failed, has begun a session on a plain page, or waits for a write lock that
//! this node will not give.

use std::hash::Hash;
use std::time::{Duration, Instant};

use hyper::header::HOST;
use hyper::{HeaderMap, Method, Response, StatusCode};

use super::writing::Before;
use super::{Local, Proxy, Reason};
use crate::answer::{Answer, body_lost, outcome_unknown};
use crate::inbound::{Detour, Inbound};
use crate::memory::Memory;
use crate::port::Primary;
use crate::read_ahead::ReadAhead;
use crate::sessions;
use crate::token::Token;
use litefs_config::Redirect;

/// How long the primary may take to better a response that this node already has.
const SECOND_ANSWER: Duration = Duration::from_secs(10);
/// How long a page goes straight to the primary after it last began a session.
const BEGINNING: Duration = Duration::from_secs(7 * 24 * 3600);

/// The reads that belong on the primary, as earlier ones have shown.
pub(super) struct Learned {
    /// Pages that begin a session. Its writes will need it on the primary.
    beginning: Memory,
}

impl Default for Learned {
    fn default() -> Learned {
        Learned {
            beginning: Memory::new(BEGINNING),
        }
    }
}

/// Identifies a URL without the values in its query, which differ between visitors.
fn page(inbound: &Inbound) -> impl Hash {
    let pairs = inbound.path.query().into_iter().flat_map(|q| q.split('&'));
    let names: Vec<_> = pairs.filter_map(|pair| pair.split('=').next()).collect();
    (inbound.headers.get(HOST), inbound.path.path(), names)
}

impl Proxy {
    pub(super) fn sets_session(&self, answer: &HeaderMap) -> bool {
        sessions::sets_cookie(answer, &self.config.routing.session_cookies)
    }

    /// Has another node answer a read, if that is known to be the right one.
    pub(super) async fn first_answer(&self, inbound: &mut Inbound) -> Option<Answer> {
        if let Some(home) = self.home(inbound) {
            if home == self.me.id {
                return None;
            }
            if let Some(answer) = self.detour_home(inbound, home).await {
                return Some(answer);
            }
        }
        if self.is_writing(inbound) {
            inbound.suspect_if(self.node.primary() == Primary::Here);
            self.wait_for_loans(inbound).await;
            return self.write_on_primary(inbound).await;
        }
        if inbound.session().has_cookie {
            return self.detour(inbound).await;
        }
        let beginning = &self.learned.beginning;
        if inbound.method == Method::OPTIONS || !beginning.contains(page(inbound), inbound.started)
        {
            return None;
        }
        let answer = self.detour(inbound).await?;
        match self.sets_session(answer.headers()) {
            true => beginning.insert(page(inbound), inbound.started),
            false if answer.status() == StatusCode::OK => beginning.remove(page(inbound)),
            false => {}
        }
        Some(answer)
    }

    /// Returns whether the operator lets a read run twice.
    pub(super) fn may_run_twice(&self, inbound: &Inbound) -> bool {
        inbound.is_safe()
            && inbound.method != Method::OPTIONS
            && !self.config.routing.retry_on_primary.is_empty()
    }

    /// Hands a read to this node's program. The primary answers if that program gets stuck at a
    /// write.
    pub(super) async fn read_unless_stuck(
        &self,
        inbound: &mut Inbound,
        reason: Reason,
        before: Before,
    ) -> Local {
        let may_get_stuck = self.me.sees_refused_writes
            && !self.me.forwards_writes
            && self.may_run_twice(inbound)
            && !self.is_home(inbound)
            && self.primary_for_detour(inbound).is_some();
        if may_get_stuck {
            let may_write = tokio::select! {
                biased;
                local = self.to_target(inbound, reason) => return local,
                may_write = self.stuck(before) => may_write,
            };
            self.node.note_repeated();
            if may_write {
                self.suspect(&inbound.path);
            }
            match self.write_on_primary(inbound).await {
                Some(answer) => return Local::Failed(answer),
                // The first handler waits on, and this node may be about to become the primary.
                None if may_write => {
                    let why = "it waits to write, and the primary does not respond";
                    return Local::Failed(outcome_unknown("the program", why));
                }
                None => {}
            }
        }
        self.to_target(inbound, reason).await
    }

    /// Returns the primary's response, if it is to replace the one of this node's program.
    /// `has_given_up` says that a write of that program has failed.
    pub(super) async fn second_answer(
        &self,
        inbound: &mut Inbound,
        first: &Response<ReadAhead>,
        before: Before,
        has_given_up: bool,
    ) -> Option<Answer> {
        if inbound.method == Method::OPTIONS {
            return None;
        }
        let status = first.status();
        let begins_session = self.sets_session(first.headers()) && !inbound.session().has_cookie;
        if begins_session {
            self.learned.beginning.insert(page(inbound), Instant::now());
        }
        // A form needs its session on the primary. A redirect or a query may have used up a code.
        let is_plain_page = status == StatusCode::OK && inbound.path.query().is_none();
        let moves_session = begins_session && is_plain_page && !self.me.forwards_writes;
        // A page that looks right is better than one without its session.
        let has_given_up = has_given_up && self.may_run_twice(inbound) && !self.is_home(inbound);
        let has_failed = (self.config.routing.retry_on_primary).contains(&status.as_u16());
        if !(has_failed || has_given_up || moves_session)
            || self.has_committed_since(before.commit_count).await
        {
            return None;
        }
        let had = self.here(&Token::default(), self.newest().names);
        let second = async {
            match has_given_up {
                true => {
                    self.primary_for_detour(inbound)?;
                    self.node.note_repeated();
                    self.write_on_primary(inbound).await
                }
                false => self.detour(inbound).await,
            }
        };
        let mut second = tokio::time::timeout(SECOND_ANSWER, second).await.ok()??;
        let is_mended = status.is_server_error() && second.status() < StatusCode::BAD_REQUEST;
        if is_mended {
            self.suspect(&inbound.path);
        }
        if is_mended && !self.me.forwards_writes {
            self.observer.note_writing(inbound.path.path());
        }
        if !has_given_up && has_failed && second.status().is_success() {
            self.observer
                .note_difference(inbound, status, &had, &second, before);
        }
        let is_trouble = |status: StatusCode| {
            status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS
        };
        let replaces_session = self.home(inbound).is_some() && self.sets_session(second.headers());
        let is_better = match has_failed {
            true => is_trouble(status) || !(is_trouble(second.status()) || replaces_session),
            // The write may have been another request's, and this one may have used up a code.
            false if has_given_up => {
                is_trouble(status) || second.status() < StatusCode::BAD_REQUEST
            }
            false => second.status() == status,
        };
        if status.is_server_error() && self.home(inbound).is_some() && !self.me.forwards_writes {
            // The request may have to write, so it would fail at home every time.
            sessions::set_home(second.headers_mut(), None);
        }
        if is_mended {
            self.node.note_repeated();
        }
        is_better.then_some(second)
    }

    /// Commits do not say which request made them, so any commit counts.
    pub(super) async fn has_committed_since(&self, commit_count: u64) -> bool {
        let (filter, only) = (&self.config.databases, self.config.only.as_ref());
        let names = self.positions.in_use(filter, only);
        self.positions.capture(&names).await;
        self.node.commit_count() != commit_count
    }

    /// Has the primary's program answer a read, if that is possible now.
    pub(super) async fn detour(&self, inbound: &mut Inbound) -> Option<Answer> {
        self.detour_as(inbound, Detour::Primary).await
    }

    pub(super) async fn detour_as(&self, inbound: &mut Inbound, detour: Detour) -> Option<Answer> {
        let url = self.primary_for_detour(inbound)?;
        inbound.had_detour = true;
        self.detour_to(inbound, &url, detour).await
    }

    fn primary_for_detour(&self, inbound: &Inbound) -> Option<String> {
        let Primary::At(url) = self.node.primary() else {
            return None;
        };
        let is_possible = self.config.redirect == Redirect::Forward
            && !self.confirm.is_primary_silent()
            && inbound.body.is_empty()
            && !inbound.had_detour;
        is_possible.then_some(url)
    }

    /// Has the program of a session's home answer, if that is possible now.
    pub(super) async fn detour_home(&self, inbound: &mut Inbound, home: u64) -> Option<Answer> {
        let url = self.node.url_of(home).filter(|_| inbound.body.is_whole())?;
        let answer = self.detour_to(inbound, &url, Detour::Home).await;
        answer.or_else(|| (!inbound.body.is_whole()).then(body_lost))
    }

    async fn detour_to(&self, inbound: &mut Inbound, url: &str, detour: Detour) -> Option<Answer> {
        let is_safe = self.may_repeat(inbound, Some(detour)) || detour == Detour::Primary;
        let answer = self.to_node(inbound, url, Some(detour)).await.ok()?;
        (!is_safe || answer.status() != StatusCode::BAD_GATEWAY).then_some(answer)
    }

    /// Warns once if the primary's program seems not to know a session that began here.
    pub(super) fn warn_of_split_session(&self, inbound: &Inbound, status: StatusCode) {
        if inbound.method == Method::POST
            && matches!(status, StatusCode::BAD_REQUEST | StatusCode::NOT_FOUND)
            && sessions::is_in_query(&inbound.path)
            && !sessions::is_paired(&inbound.path, &inbound.headers)
        {
            self.observer.split_session_warning.call_once(|| {
                tracing::warn!(
                    "the primary's program refused a POST that names a session; if a GET opens \
                     that session in memory, list the GET's path under proxy, such as \
                     `always-forward: [{:?}]`",
                    inbound.path.path()
                );
            });
        }
    }
}
