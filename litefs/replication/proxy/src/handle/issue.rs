//! Issues the token that goes out with a response.
//!
//! INV-PROXY-6: a token that leaves out a position for lack of room has a moment that covers it.

use std::sync::Arc;

use hyper::body::{Body as _, Incoming};
use hyper::header::{HeaderValue, SET_COOKIE};
use hyper::{Response, StatusCode};

use super::Proxy;
use super::held::HeldAnswer;
use crate::answer::Answer;
use crate::cookies::Issued;
use crate::headers::POSITION;
use crate::inbound::Inbound;
use crate::learning::Run;
use crate::moment::Moment;
use crate::recent::Newest;
use crate::routing::{Class, RunsOn};
use crate::streams::StreamCookie;
use crate::token::{Seen, Token};
use crate::{alias, caching, upgrade};
use litefs_base::DbName;

/// A response deletes so many cookies of streams at most. Later responses delete the others.
const ENDED_COUNT: usize = 2;

impl Proxy {
    /// Gives the client the position with which this node answered (INV-PROXY-2).
    ///
    /// `before` is where this node was when an `eventual` read began. Such a read gets a cookie
    /// only if the node has moved since.
    pub(super) async fn finish(
        &self,
        inbound: &mut Inbound,
        answer: Response<Incoming>,
        before: Option<Token>,
        mut run: Box<Run>,
    ) -> Answer {
        let is_socket = answer.status() == StatusCode::SWITCHING_PROTOCOLS;
        let is_write = inbound.routed.why.class() == Class::Write;
        let now_ms = litefs_base::clock::wall_ms();
        let is_shared = !is_write && caching::is_shared(&inbound.headers, answer.headers(), now_ms);
        let is_streamed = answer.body().size_hint().exact().is_none() && !inbound.is_endless();
        if is_socket {
            inbound.kept.counted = self.count_entry(inbound, &run);
        }
        let is_unframed = is_streamed
            && !answer
                .headers()
                .contains_key(hyper::header::TRANSFER_ENCODING);
        let is_lasting = upgrade::is_lasting(inbound, &answer);
        let is_followed = !(is_shared || inbound.is_grpc || self.config.is_primary_only);
        let may_commit = (is_write || inbound.may_write())
            && (answer.body().size_hint().exact().is_none() || !inbound.method.is_safe())
            && is_followed
            && !is_lasting;
        let lasting = (is_lasting && is_followed).then(|| self.begin_stream(inbound));
        inbound.kept.stream = lasting.clone().flatten().filter(|_| is_socket);
        let mut answer = upgrade::pass(inbound, answer);
        if !inbound.method.is_safe()
            && let Some(closes) = self.node.gate.late_closes(inbound.started)
        {
            closes.await;
        }
        if is_shared && is_unframed && inbound.routed.is_forwarded && self.config.is_primary_only {
            answer
                .headers_mut()
                .insert(crate::headers::UNFRAMED, 1.into());
        }
        // A node of 0.6.0 would hold each piece until it shows its positions.
        let streams = (inbound.via.entry_id).map(|_| self.streams.clone());
        let held = HeldAnswer::mark(&mut answer, may_commit, streams).await;
        answer.body_mut().stream = match held.as_ref().is_some_and(|held| held.is_open) {
            true => self.begin_stream(inbound),
            false => lasting.flatten(),
        };
        if !is_shared {
            // Before the wait: a later position would make the client's next read wait longer.
            self.add_token(inbound, &mut answer, before).await;
        }
        run.note_head(answer.status());
        // A scanner's requests fail, and must not move the home.
        if !is_socket && answer.status() < StatusCode::BAD_REQUEST {
            self.count_entry(inbound, &run);
        }
        // The wait for a majority is no part of the run. A program that has stated a length has
        // made its page, but PHP saves a session just before it ends a response without one.
        answer.body_mut().run = is_streamed.then_some(run);
        if !is_streamed && !is_write {
            // A slow download must not delay a loan.
            inbound.kept.databases = None;
        }
        self.release(inbound, answer, held).await
    }

    /// Counts a request that needed the primary. One beside a commit waits as a write does.
    fn count_entry(&self, inbound: &Inbound, run: &Run) -> Option<Arc<()>> {
        (inbound.routed.why.place() != RunsOn::Local)
            .then(|| self.node.cluster.leased_epoch())??;
        let entry = (inbound.via.entry.as_ref()).map(|it| str::from_utf8(it.as_bytes()));
        let region = entry.unwrap_or(Ok(&self.me.region)).ok()?;
        let is_write =
            !inbound.method.is_safe() || self.node.requests.commit_count() != run.start.count;
        self.node.requests.count_entry(region, is_write)
    }

    /// Returns the node that learns of all commits before the pieces of a stream (INV-PROXY-12).
    fn showing_node(&self, inbound: &Inbound) -> Option<u64> {
        match inbound.routed.is_forwarded {
            true => inbound.via.entry_id.filter(|_| self.streams.marks_all()),
            false => Some(self.me.id),
        }
    }

    /// On the primary: opens a stream until the result is dropped.
    fn begin_stream(&self, inbound: &Inbound) -> Option<Arc<Moment>> {
        let (epoch, options) = (self.node.cluster.leased_epoch()?, &inbound.options);
        let node_id = self.showing_node(inbound);
        let alike = (options.streams.iter()).filter(|stream| stream.node_id == node_id);
        let others = (options.token.rest.into_iter()).chain(alike.map(|stream| stream.moment));
        Some(self.streams.begin(others, epoch))
    }

    async fn add_token(&self, inbound: &mut Inbound, answer: &mut Answer, before: Option<Token>) {
        let is_write = inbound.routed.why.class() == Class::Write;
        let leased_epoch = self.node.cluster.leased_epoch();
        // A stream that has ended by now has its commits in the positions below.
        let stream = (inbound.options.token.rest).and_then(|rest| self.streams.find(rest));
        let has_ended = |stream: &StreamCookie| {
            leased_epoch.is_some() && self.streams.find(stream.moment).is_none()
        };
        let ended = inbound.options.streams.iter().copied().filter(has_ended);
        let ended = Vec::from_iter(ended.take(ENDED_COUNT));
        if leased_epoch.is_some() || is_write {
            let mut names = self.node.databases.in_use();
            names.retain(|db| !self.node.gate.is_gated(db));
            self.positions.capture(&names).await;
        }
        let Newest { names, has_more } = self.streams.recent.newest();
        // A node of 0.6.0 ignores an alias, and heeds a moment.
        let is_lost = |db| alias::is_lost_on_old_nodes(&self.config.named, db);
        let has_more =
            has_more || (leased_epoch.is_some() || is_write) && names.iter().any(is_lost);
        let caller = &inbound.options.token;
        let here = self.here(caller, names);
        let is_unmoved = before.as_ref() == Some(&here);
        let mut token = self.advanced(caller, here, leased_epoch);
        if token.rest.is_some_and(Moment::is_undated) {
            token.rest = self.confirm.moment_since(inbound.started).or(token.rest);
        }
        token.rest = token.rest.max(stream.as_deref().copied()); // INV-PROXY-11
        let for_client = |token: &Token| self.streams.recent.hide(token);
        let own = answer.body().stream.as_deref().copied();
        let of_stream = own.and_then(|moment| {
            let mut token = token.clone();
            token.rest = token.rest.max(Some(moment));
            let token = for_client(&self.shortened(token, has_more));
            HeaderValue::try_from(token.to_text()).ok()
        });
        let token = self.shortened(token, has_more);
        let needs_cookie = is_write || !ended.is_empty() || !is_unmoved && token != *caller;
        let issued = (self.texts.issued).get((token, is_write), |(token, ..)| {
            Arc::new(Issued::new(&for_client(token), is_write))
        });
        let headers = answer.headers_mut();
        let begun = own.map(|moment| StreamCookie {
            moment,
            node_id: self.showing_node(inbound),
        });
        let deletions = ended.into_iter().filter_map(StreamCookie::deletion);
        for cookie in deletions.chain(begun.and_then(StreamCookie::setting)) {
            headers.append(SET_COOKIE, cookie);
        }
        if needs_cookie {
            issued.replace_cookies(&inbound.headers, headers);
        }
        if let Some(position) = of_stream.or_else(|| issued.position.clone()) {
            headers.insert(POSITION, position);
        }
    }

    /// Combines what the client had seen with the positions of this node.
    fn advanced(&self, caller: &Token, here: Token, leased_epoch: Option<u64>) -> Token {
        if caller.is_empty() {
            return here;
        }
        let mut token = caller.clone();
        for (db, seen) in here.iter() {
            let epoch = caller.get(db).and_then(|seen| seen.epoch);
            match leased_epoch.is_some() && epoch <= leased_epoch {
                true => token.set(db.clone(), *seen), // INV-PROXY-3
                false => token.advance(db.clone(), *seen),
            }
        }
        if let Some(epoch) = leased_epoch {
            // A position that the primary does not have belongs to diverged transactions.
            let is_here = |db: &DbName, seen: &Seen| {
                here.get(db) == Some(seen) || self.positions.has_one(db, seen)
            };
            token.retain(|db, seen| is_here(db, seen) || seen.epoch > leased_epoch);
            // The positions cover a stream that has ended, and `shortened` covers those left out.
            token
                .rest
                .take_if(|rest| rest.is_open() && rest.epoch <= epoch);
            if let Some(rest) = token.rest.as_mut().filter(|rest| rest.epoch == epoch) {
                *rest = Moment::now(epoch).min(*rest);
            }
        }
        token
    }

    /// Makes a token short enough to issue. `has_more` says that it lacks recent positions already.
    fn shortened(&self, mut token: Token, has_more: bool) -> Token {
        let mut left_out = self.positions.shorten(&mut token, &self.config.named);
        if left_out.is_empty() && !has_more {
            return token;
        }
        let moment = match self.node.cluster.leased_epoch() {
            Some(epoch) => Some(Moment::now(epoch)),
            // One position stands for all those that the token has never had.
            None => self.confirm.moment_after(&mut left_out, |list, left_out| {
                let unlisted = has_more.then(|| self.streams.recent.unlisted(list, &token));
                if let Some((db, seen)) = unlisted.flatten() {
                    left_out.advance(db, seen);
                }
            }),
        };
        let moment = match moment {
            Some(moment) if !left_out.is_newer_than(moment.epoch) => moment,
            _ => {
                let epochs = left_out.iter().filter_map(|(_, seen)| seen.epoch);
                Moment::end_of(epochs.max().unwrap_or_default())
            }
        };
        token.rest = token.rest.max(Some(moment));
        token
    }
}
