//! The proxy's own error responses. Like those of the API, each names the problem and the remedy.

use hyper::header::{self, HeaderValue};
use hyper::{Response, StatusCode};

use super::body::{AnswerBody, Fault};
use super::headers::REFUSED;
use litefs_net::as_last;

/// An answer on its way to a client.
pub(super) type Answer = Response<AnswerBody>;

/// Marks a response that another node served, among its extensions.
#[derive(Clone)]
pub(super) struct Relayed;

/// Why a node does not give a forwarded request to its program, which has seen nothing of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    /// It is not the primary, or not any more.
    NotPrimary,
    /// It has no proxy.
    NoProxy,
    /// It is of another cluster.
    OtherCluster,
    /// Its program does not listen, and the request is a detour.
    NoProgram,
}

impl Refusal {
    const ALL: [Refusal; 4] = [
        Refusal::NotPrimary,
        Refusal::NoProxy,
        Refusal::OtherCluster,
        Refusal::NoProgram,
    ];

    fn name(self) -> &'static str {
        match self {
            Refusal::NotPrimary => "not-primary",
            Refusal::NoProxy => "no-proxy",
            Refusal::OtherCluster => "other-cluster",
            Refusal::NoProgram => "no-program",
        }
    }

    /// Reads the mark of an answer.
    pub(super) fn of<B>(answer: &Response<B>) -> Option<Refusal> {
        let mark = answer.headers().get(REFUSED)?;
        Refusal::ALL
            .into_iter()
            .find(|r| mark.as_bytes() == r.name().as_bytes())
    }

    /// The answer of the node that refuses.
    pub(super) fn answer(self) -> Answer {
        let (what, remedy) = match self {
            Refusal::NotPrimary => (
                "this node is not the primary",
                "send the request to the primary",
            ),
            Refusal::NoProxy => (
                "this node has no proxy",
                "set proxy.target and proxy.addr in its litefs.yml, as on the other nodes",
            ),
            Refusal::OtherCluster => (
                "this node belongs to another cluster",
                "check lease.advertise-url",
            ),
            Refusal::NoProgram => (
                "this node's program does not listen",
                "check that it runs, and listens at proxy.target",
            ),
        };
        let mut answer = say(StatusCode::SERVICE_UNAVAILABLE, what, remedy);
        answer
            .headers_mut()
            .insert(REFUSED, HeaderValue::from_static(self.name()));
        answer
    }
}

/// An answer in our own words.
pub(super) fn say(status: StatusCode, error: &str, action: &str) -> Answer {
    let text = serde_json::json!({ "error": error, "action": action }).to_string();
    let mut answer = Response::new(AnswerBody::ours(text + "\n"));
    *answer.status_mut() = status;
    let headers = answer.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/json"),
    );
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if status == StatusCode::SERVICE_UNAVAILABLE {
        headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    answer
}

/// The request was refused as it stands. Nobody knows where the next one would begin.
pub(super) fn bad_request(what: &str) -> Answer {
    as_last(say(
        StatusCode::BAD_REQUEST,
        what,
        "send a request that follows RFC 9110 and 9112",
    ))
}

/// The body of the request did not come in whole: the program has seen a request that broke off.
pub(super) fn bad_body(fault: Fault) -> Answer {
    as_last(match fault {
        Fault::Broken => {
            bad_request("the request body is incomplete, or its chunked encoding is invalid")
        }
        Fault::Late => say(
            StatusCode::REQUEST_TIMEOUT,
            "the request took longer to arrive than proxy.read-timeout",
            "send it faster, or in parts",
        ),
        Fault::Stalled => say(
            StatusCode::REQUEST_TIMEOUT,
            "the request body stalled while this node was short of memory for other clients",
            "send it again",
        ),
    })
}

/// The node has no memory for the request, and nothing of it was done.
pub(super) fn no_memory() -> Answer {
    as_last(say(
        StatusCode::SERVICE_UNAVAILABLE,
        "other clients have used up the memory of this node; nothing of this request was done",
        "send it again in a moment; raise `memory` in litefs.yml if it lasts",
    ))
}

/// Nothing of the request was done.
pub(super) fn no_primary(is_read: bool) -> Answer {
    match is_read {
        true => say(
            StatusCode::GATEWAY_TIMEOUT,
            "this node may lack what this client has written or seen, and knows no primary",
            "try again; or ask for less with the header Litefs-Consistency: eventual",
        ),
        false => say(
            StatusCode::SERVICE_UNAVAILABLE,
            "no primary takes writes at the moment; nothing of this request was done",
            "send it again in a moment; see `litefs status` if it lasts",
        ),
    }
}

/// Nothing of the request was done.
pub(super) fn no_release() -> Answer {
    say(
        StatusCode::SERVICE_UNAVAILABLE,
        "a deploy is under way, or no node with the current release is up; nothing of this request was done",
        "send it again in a moment; see `litefs status` if it lasts",
    )
}

/// Neither this node nor a primary could answer in time.
pub(super) fn still_starting() -> Answer {
    say(
        StatusCode::SERVICE_UNAVAILABLE,
        "this node is starting, and reaches no primary that could answer in its place",
        "send the request again in a moment; see the node's log if it lasts",
    )
}

/// Nothing of the request was done, and its body cannot be sent again.
pub(super) fn body_lost() -> Answer {
    say(
        StatusCode::SERVICE_UNAVAILABLE,
        "the primary changed while the body of this request came in; nothing of it was done",
        "send it again",
    )
}

/// This node's program does not listen, and nothing of the request was done.
pub(super) fn no_program(target: &str, why: &str) -> Answer {
    say(
        StatusCode::BAD_GATEWAY,
        &format!(
            "the program at {target} cannot be reached ({why}); nothing of this request was done"
        ),
        "check that it runs, and listens at proxy.target",
    )
}

/// Nobody knows whether the request was done.
pub(super) fn outcome_unknown(whom: &str, why: &str) -> Answer {
    say(
        StatusCode::BAD_GATEWAY,
        &format!(
            "the connection to {whom} broke off before there was an answer ({why}): whether this request was done is not known"
        ),
        "check whether it was done before you send it again",
    )
}
