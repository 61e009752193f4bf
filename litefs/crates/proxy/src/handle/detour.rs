//! Sends a request to another node because this node's program is the wrong one to answer it.
//!
//! A read may write, or need a session or a file that only one node has. The node is chosen before
//! the handler runs where that is possible: by the home of a session, or by what such a request
//! did before. A detour is tried once. It waits for no election and for no program.
//!
//! INV-PROXY-7: a read runs a second time only if no program on this node committed during the
//! first, and the first failed or began a session on a plain page.

use std::hash::Hash;
use std::time::{Duration, Instant};

use hyper::body::Incoming;
use hyper::header::HOST;
use hyper::{HeaderMap, Method, Response, StatusCode};

use super::Proxy;
use crate::answer::{Answer, body_lost};
use crate::inbound::{Detour, Inbound};
use crate::memory::Memory;
use crate::port::Primary;
use crate::sessions;
use litefs_config::Redirect;

/// How long the primary may take to better a response that this node already has.
const SECOND_ANSWER: Duration = Duration::from_secs(10);
/// How long a URL goes straight to the primary after it failed here and succeeded there.
const WRITING: Duration = Duration::from_secs(300);
/// How long a page goes straight to the primary after it last began a session.
const BEGINNING: Duration = Duration::from_secs(7 * 24 * 3600);

/// The reads that belong on the primary, as earlier ones have shown.
pub(super) struct Learned {
    /// URLs that seem to write. Each try on a replica would cost the program's busy timeout.
    writing: Memory,
    /// Pages that begin a session. Its writes will need it on the primary.
    beginning: Memory,
    /// Paths that the log has named.
    logged: Memory,
}

impl Default for Learned {
    fn default() -> Learned {
        Learned {
            writing: Memory::new(WRITING),
            beginning: Memory::new(BEGINNING),
            logged: Memory::new(WRITING),
        }
    }
}

fn url(inbound: &Inbound) -> impl Hash {
    (inbound.headers.get(HOST), inbound.path.as_str())
}

/// Identifies a URL without the values in its query, which differ between visitors.
fn page(inbound: &Inbound) -> impl Hash {
    let pairs = inbound.path.query().into_iter().flat_map(|q| q.split('&'));
    let names: Vec<_> = pairs.filter_map(|pair| pair.split('=').next()).collect();
    (inbound.headers.get(HOST), inbound.path.path(), names)
}

impl Proxy {
    pub(super) fn has_session(&self, inbound: &Inbound) -> bool {
        sessions::has_cookie(&inbound.headers, &self.config.routing.session_cookies)
    }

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
        let Learned {
            writing, beginning, ..
        } = &self.learned;
        if self.has_session(inbound) || writing.contains(url(inbound), inbound.started) {
            return self.detour(inbound).await;
        }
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

    /// Returns the primary's response, if it is to replace the one of this node's program.
    /// `commit_count` is the node's from before that program ran.
    pub(super) async fn second_answer(
        &self,
        inbound: &mut Inbound,
        first: &Response<Incoming>,
        commit_count: u64,
    ) -> Option<Answer> {
        if inbound.method == Method::OPTIONS {
            return None;
        }
        let status = first.status();
        let begins_session = self.sets_session(first.headers()) && !self.has_session(inbound);
        if begins_session {
            self.learned.beginning.insert(page(inbound), Instant::now());
        }
        // A form needs its session on the primary. A redirect or a query may have used up a code.
        let is_plain_page = status == StatusCode::OK && inbound.path.query().is_none();
        let moves_session = begins_session && is_plain_page && !self.me.forwards_writes;
        let has_failed = (self.config.routing.retry_on_primary).contains(&status.as_u16());
        if !(has_failed || moves_session) || self.has_committed_since(commit_count).await {
            return None;
        }
        let second = tokio::time::timeout(SECOND_ANSWER, self.detour(inbound));
        let mut second = second.await.ok()??;
        if status.is_server_error() && second.status() < StatusCode::BAD_REQUEST {
            self.note_writing(inbound, status);
        }
        let is_trouble = |status: StatusCode| {
            status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS
        };
        let replaces_session = self.home(inbound).is_some() && self.sets_session(second.headers());
        let is_better = match has_failed {
            true => is_trouble(status) || !(is_trouble(second.status()) || replaces_session),
            false => second.status() == status,
        };
        if status.is_server_error() && self.home(inbound).is_some() && !self.me.forwards_writes {
            // The request may have to write, so it would fail at home every time.
            sessions::set_home(second.headers_mut(), None);
        }
        is_better.then_some(second)
    }

    /// Commits do not say which request made them, so any commit counts.
    async fn has_committed_since(&self, commit_count: u64) -> bool {
        let (filter, only) = (&self.config.databases, self.config.only.as_ref());
        let names = self.positions.names(filter, only);
        self.positions.capture(&names).await;
        self.node.commit_count() != commit_count
    }

    fn note_writing(&self, inbound: &Inbound, status: StatusCode) {
        let (path, now) = (inbound.path.path(), Instant::now());
        self.learned.writing.insert(url(inbound), now);
        if !self.learned.logged.contains(path, now) {
            self.learned.logged.insert(path, now);
            self.sightings.lock().writing_path = Some(path.to_owned());
            tracing::warn!(
                path,
                status = status.as_u16(),
                "a read failed on this replica and succeeded on the primary; if it writes, add \
                 its path to proxy.always-forward, or set `write-forwarding: sqlite`"
            );
        }
    }

    /// Has the primary's program answer a read, if that is possible now.
    pub(super) async fn detour(&self, inbound: &mut Inbound) -> Option<Answer> {
        let Primary::At(url) = self.node.primary() else {
            return None;
        };
        if self.config.redirect == Redirect::FlyReplay
            || self.confirm.is_primary_silent()
            || !inbound.body.is_empty()
            || std::mem::replace(&mut inbound.had_detour, true)
        {
            return None;
        }
        self.detour_to(inbound, &url, Detour::Primary).await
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
            self.split_session_warning.call_once(|| {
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
