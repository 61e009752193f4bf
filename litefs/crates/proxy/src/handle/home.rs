//! Serves a session on the replica where it began, and moves it to the primary when it has to write
//! and the replica cannot.

use std::time::Instant;

use hyper::StatusCode;

use super::current::Current;
use super::{Kind, Local, Proxy, Reason, UNKNOWN};
use crate::answer::{Answer, no_primary};
use crate::inbound::Inbound;
use crate::rules::Class;
use crate::sessions;
use crate::token::Token;
use litefs_config::{Consistency, Redirect};

impl Proxy {
    /// Returns the replica on which the session of a request began.
    pub(super) fn home(&self, inbound: &Inbound) -> Option<u64> {
        let is_used = self.config.redirect == Redirect::Forward && !self.config.is_primary_only;
        (inbound.session().home).filter(|_| is_used && inbound.session().has_cookie)
    }

    /// Returns whether this node is a replica on which the session of a request began.
    pub(super) fn is_home(&self, inbound: &Inbound) -> bool {
        self.home(inbound) == Some(self.me.id) && self.node.leased_epoch().is_none()
    }

    /// Has this replica's program answer a request of its own session. Returns nothing if the node
    /// is too far behind, or cannot write.
    pub(super) async fn answer_at_home(
        &self,
        inbound: &mut Inbound,
        token: &Token,
        class: Class,
        level: Consistency,
    ) -> Option<Answer> {
        let is_write = class == Class::Write;
        if is_write && !self.me.forwards_writes
            || !matches!(
                self.make_current(inbound.started, token, level).await,
                Current::Yes
            )
        {
            return None;
        }
        let kind = match is_write {
            true => Kind::Write { is_at_home: true },
            false => self.kind(class, level, token),
        };
        // A client's own read goes to the primary while the program does not listen.
        let reason = match is_write || inbound.detour.is_some() {
            true => Reason::Home,
            false => Reason::Current,
        };
        // The session is not on the primary, so this node borrows the database for a write.
        let mut is_writing = is_write || self.me.forwards_writes && self.is_writing(inbound);
        let mut answer = loop {
            if is_write && !self.await_loan(inbound).await {
                return Some(no_primary(false));
            } else if is_writing && !is_write {
                self.make_writable(inbound).await;
            }
            let before = self.before();
            let known_write = is_writing.then(|| self.begin_known_write());
            let local = self.to_target(inbound, reason).await;
            drop(known_write);
            let mut answer = match local {
                Local::Answered(answer) => answer,
                Local::Failed(answer) => return Some(answer),
                Local::NotPrimary => return None,
            };
            if is_write {
                break answer;
            }
            let has_given_up = self.has_given_up(inbound, &mut answer, before).await;
            let has_committed = self.node.commit_count() != before.commit_count;
            if is_writing {
                self.note_outcome(inbound, has_committed);
            } else if has_given_up
                && !has_committed
                && self.me.forwards_writes
                && self.may_run_twice(inbound)
                && inbound.body.is_whole()
            {
                self.node.note_repeated();
                is_writing = true;
                continue;
            }
            // Only this node knows whether its program committed, so it asks the primary itself.
            match self
                .second_answer(inbound, &answer, before, has_given_up)
                .await
            {
                Some(second) => return Some(second),
                None => break answer,
            }
        };
        if is_write || self.sets_session(answer.headers()) {
            sessions::set_home(answer.headers_mut(), Some(self.me.id));
        }
        Some(self.finish(inbound, answer, token, kind).await)
    }

    /// Waits for a loan as other writes wait for a primary. Returns `false` if there is no primary.
    /// If one only keeps the database, the program's busy timeout decides.
    async fn await_loan(&self, inbound: &mut Inbound) -> bool {
        let deadline = Instant::now() + self.config.timeouts.primary_redirect;
        if self.make_writable(inbound).await {
            return true;
        }
        while Instant::now() < deadline {
            let changed = self.node.primary_changed();
            if self.look_at_primary().await {
                self.make_writable(inbound).await;
                return true;
            }
            let _ = tokio::time::timeout(UNKNOWN, changed).await;
        }
        false
    }

    /// Takes the cookie of a home away once the session has moved to the primary: it got a write,
    /// failed as a write on a replica does, or began anew there.
    pub(super) fn forget_home(&self, inbound: &Inbound, is_write: bool, answer: &mut Answer) {
        let has_moved = match answer.status() {
            StatusCode::INTERNAL_SERVER_ERROR => !self.me.forwards_writes,
            status => is_write && !status.is_server_error(),
        };
        if inbound.session().home.is_some()
            && (has_moved || self.sets_session(answer.headers()))
            && !sessions::sets_home(answer.headers())
        {
            sessions::set_home(answer.headers_mut(), None);
        }
    }
}
