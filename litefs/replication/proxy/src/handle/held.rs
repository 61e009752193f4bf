//! Makes the head of a response wait for its mark, and answers in its place if it may not leave.

use std::sync::Arc;

use hyper::StatusCode;
use hyper::body::Body as _;
use hyper::header::HeaderValue;

use super::Proxy;
use crate::answer::{Answer, say};
use crate::body::Theirs;
use crate::headers::HISTORY;
use crate::hold::{Held, Hold};
use crate::inbound::Inbound;
use crate::streams::Streams;
use litefs_rpc::early::{self, Leaving};
use litefs_traces::Kind;

/// The body of a response, and the mark for which its head waits.
pub(super) struct HeldAnswer {
    body: Box<Held<Theirs>>,
    head: Option<Leaving>,
    /// The program may commit after the head.
    pub(super) is_open: bool,
}

impl HeldAnswer {
    /// Takes the body out of a response of the program, and marks its head. `may_commit` says that
    /// the program may write until the body ends. `streams` then marks the later frames.
    pub(super) async fn mark(
        answer: &mut Answer,
        may_commit: bool,
        streams: Option<Arc<Streams>>,
    ) -> Option<HeldAnswer> {
        let hold = answer.extensions_mut().remove::<Hold>()?;
        let mut body = answer.body_mut().hold(hold);
        let is_open = may_commit && !body.ends_soon().await;
        let head = body.mark_head().await;
        if is_open {
            body.show(streams);
        }
        Some(HeldAnswer {
            body,
            head,
            is_open,
        })
    }
}

impl Proxy {
    /// Returns the history number, and passes it to the program for `/v1/wait`. It does so with
    /// every durability, because the request may create the first gated database.
    pub(super) fn note_history(&self, inbound: &mut Inbound) -> u64 {
        let history = self.node.gate.history();
        let text = (self.texts.history).get(history, |number| HeaderValue::from(*number));
        inbound.headers.insert(HISTORY, text);
        history
    }

    /// Returns the program's response once it may leave, or else another one.
    pub(super) async fn release(
        &self,
        inbound: &mut Inbound,
        mut answer: Answer,
        held: Option<HeldAnswer>,
    ) -> Answer {
        let Some(HeldAnswer { mut body, head, .. }) = held else {
            return answer;
        };
        let is_upgrade = answer.status() == StatusCode::SWITCHING_PROTOCOLS;
        if let Some(head) = head {
            let mut span = inbound.span.child("wait for majority", Kind::Internal);
            let Some(mark) = body.wait_for_head(head).await else {
                span.fail("not confirmed");
                // The client's connection is spent on the first upgrade.
                inbound.via.had_detour |= is_upgrade;
                drop((span, answer, body));
                return self.answer_for_unconfirmed(inbound).await;
            };
            early::put_mark(answer.headers_mut(), mark);
        } else if !inbound.method.is_safe()
            && answer.status() < StatusCode::BAD_REQUEST
            && self.node.gate.uncaptured_at() >= Some(inbound.started)
        {
            // INV-FILES-1: its row may be confirmed, although its upload was refused.
            return unconfirmed();
        }
        // The trailers of gRPC need a body of unknown length.
        let len = body
            .size_hint()
            .exact()
            .filter(|_| !is_upgrade && !inbound.is_grpc);
        if body.begin_pieces(is_upgrade) {
            early::announce_pieces(answer.headers_mut(), len);
        }
        answer.body_mut().release(body);
        answer
    }

    async fn answer_for_unconfirmed(&self, inbound: &mut Inbound) -> Answer {
        if !self.may_repeat(inbound).await {
            return unconfirmed();
        }
        self.detour(inbound).await.unwrap_or_else(|| {
            say(
                StatusCode::SERVICE_UNAVAILABLE,
                "no majority has confirmed the commits that this request saw",
                "send it again in a moment; see `litefs status` if it lasts",
            )
        })
    }
}

/// The response in place of an unconfirmed one, if the request cannot be repeated (INV-PROXY-1).
pub(super) fn unconfirmed() -> Answer {
    say(
        StatusCode::BAD_GATEWAY,
        "no majority has confirmed the commits that this request made or saw: whether it was done \
         is not known",
        "check whether it was done before you send it again",
    )
}
