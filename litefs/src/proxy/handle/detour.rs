//! Sends a read to the primary because this node's program is the wrong one to answer it.
//!
//! The read may write, or need a session or a file that only the primary's program has. A detour
//! is tried once and waits for no election: without a primary, this node's program answers.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use hyper::body::Incoming;
use hyper::{Method, Response, StatusCode};
use parking_lot::Mutex;

use super::Proxy;
use crate::config::Redirect;
use crate::proxy::answer::Answer;
use crate::proxy::inbound::Inbound;
use crate::proxy::port::Primary;
use crate::proxy::sessions;

/// How long the primary may take to better a response that this node already has.
const SECOND_ANSWER: Duration = Duration::from_secs(10);
/// How long a path goes straight to the primary after it failed here and succeeded there.
const REMEMBERED: Duration = Duration::from_secs(300);
const MAX_PATHS: usize = 1024;
const MAX_PATH_LEN: usize = 1024;

/// Paths whose `GET` seems to write. Each try on a replica would cost the program's busy timeout.
#[derive(Default)]
pub(super) struct WritingPaths(Mutex<HashMap<String, Instant>>);

impl WritingPaths {
    fn contains(&self, path: &str, now: Instant) -> bool {
        self.0.lock().get(path).is_some_and(|until| now < *until)
    }

    /// Returns whether the path is new, and there was room for it.
    fn insert(&self, path: &str, now: Instant) -> bool {
        let mut paths = self.0.lock();
        paths.retain(|_, until| now < *until);
        let has_room = paths.len() < MAX_PATHS && path.len() <= MAX_PATH_LEN;
        has_room && paths.insert(path.to_owned(), now + REMEMBERED).is_none()
    }
}

impl Proxy {
    /// Returns whether the primary should be asked before this node's program.
    pub(super) fn prefers_primary(&self, inbound: &Inbound) -> bool {
        sessions::has_cookie(&inbound.headers, &self.config.routing.session_cookies)
            || (self.writing_paths).contains(inbound.path.path(), inbound.started)
    }

    /// Returns the primary's response, if it is to replace the one of this node's program.
    pub(super) async fn second_answer(
        &self,
        inbound: &mut Inbound,
        first: &Response<Incoming>,
    ) -> Option<Answer> {
        let status = first.status();
        // Not after a redirect: a login by link ends in one, and its link works only once.
        let begins_session = status == StatusCode::OK
            && sessions::sets_cookie(first.headers(), &self.config.routing.session_cookies);
        let has_failed = self
            .config
            .routing
            .retry_on_primary
            .contains(&status.as_u16());
        if inbound.method == Method::OPTIONS || !(begins_session || has_failed) {
            return None;
        }
        let second = tokio::time::timeout(SECOND_ANSWER, self.detour(inbound));
        let second = second.await.ok()??;
        let path = inbound.path.path();
        if status.is_server_error()
            && second.status() < StatusCode::BAD_REQUEST
            && self.writing_paths.insert(path, Instant::now())
        {
            tracing::warn!(
                path,
                status = status.as_u16(),
                "a read failed on this replica and succeeded on the primary; if it writes, add \
                 its path to proxy.always-forward, or set `write-forwarding: sqlite`"
            );
        }
        (has_failed || second.status() == status).then_some(second)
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
        let answer = tokio::select! {
            answer = self.to_node(inbound, &url) => answer.ok()?,
            () = self.silence_of(&url) => return None,
        };
        (answer.status() != StatusCode::BAD_GATEWAY).then_some(answer)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remembered_paths_are_bounded_in_number_and_time() {
        let (paths, now) = (WritingPaths::default(), Instant::now());
        assert!((0..MAX_PATHS).all(|i| paths.insert(&format!("/{i}"), now)));
        assert!(!paths.insert("/more", now));
        assert!(paths.contains("/7", now) && !paths.contains("/7", now + REMEMBERED));
        assert!(paths.insert("/more", now + REMEMBERED));
    }
}
