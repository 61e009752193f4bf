//! An incoming request, prepared for sending to the program or to the primary.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::body::Incoming;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::Extensions;
use hyper::http::uri::{Authority, PathAndQuery};
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, StatusCode, Uri, Version};
use tokio::sync::Notify;

use super::answer::{Answer, bad_request, say};
use super::body::{AttemptBody, KEPT_LEN, Pause, RequestBody};
use super::headers::{self, Hop};
use super::learning::{Routed, Sample};
use super::moment::Moment;
use super::port::LoanPause;
use super::program::Way;
use super::sessions::Session;
use super::streams::StreamCookie;
use super::token::Token;
use super::{cookies, cors, forwarded, grpc, hops, links, routing};
use litefs_config::Consistency;
use litefs_net::memory_budget::{self, Claim, MemoryBudget, Part, Use};
use litefs_traces::Span;

/// How long a server that is to ask for a body may take to do so (RFC 9110, 10.1.1: nobody waits
/// for ever).
const ASK_TARGET: Duration = Duration::from_secs(1);
const ASK_NODE: Duration = Duration::from_secs(5);
/// A body up to this length fits into the buffers of a TCP connection. A node that refuses a longer
/// one closes the connection while it is being written, and the refusal would be lost.
const BUFFERED_LEN: usize = 64 << 10;
/// The memory of a request with narrow reads: its task, its connection to the program or to another
/// node, and the chunks of its response.
const REQUEST_LEN: usize = 48 << 10;
/// The memory of the connection by which another node forwards a request. TLS buffers 64 KiB of a
/// stalled response, but most responses are short.
const NODE_LINK_LEN: usize = 48 << 10;
/// What follows the cluster's id where the expectation is the node's and not the client's.
const EXPECT_IS_OURS: &str = ";expect";

/// Why a request goes to another node although this node's program could answer it. That node
/// refuses it at once if its program does not listen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Detour {
    /// The primary's program may have a better response.
    Primary,
    /// The request is a read that may write. The response names the version of the table of pages.
    Unproven,
    /// The same from a node of 0.6.0 that has not heard of that table yet. The response says
    /// whether anything was committed.
    Write,
    /// The request's session lives on that node, which need not be the primary.
    Home,
}

const DETOURS: [(Detour, &str); 4] = [
    (Detour::Primary, "primary"),
    (Detour::Unproven, "unproven"),
    (Detour::Write, "write"),
    (Detour::Home, "home"),
];

/// A request.
pub(super) struct Inbound {
    pub(super) method: Method,
    pub(super) path: PathAndQuery,
    pub(super) headers: HeaderMap,
    pub(super) body: RequestBody,
    pub(super) upgrade: Option<OnUpgrade>,
    pub(super) started: Instant,
    pub(super) routed: Routed,
    pub(super) options: ReadOptions,
    pub(super) via: Via,
    pub(super) kept: Kept,
    /// It is a read that goes to the primary because it may write.
    may_write: bool,
    pub(super) is_grpc: bool,
    /// It ends when the head of the response is ready.
    pub(super) span: Span,
    /// Holds hyper's record of how the names of the headers were spelt.
    extensions: Extensions,
    hop: Hop,
    /// The client waits to be asked for the body.
    expects: bool,
    accepts_events: bool,
}

/// The session and the consistency that a request's cookies and headers ask for.
pub(super) struct ReadOptions {
    pub(super) session: Session,
    /// The positions that the client has seen.
    pub(super) token: Token,
    /// The streams through which the client may hear of further commits.
    pub(super) streams: Vec<StreamCookie>,
    pub(super) level: Consistency,
    /// The level is `strong` only for lack of a usable token.
    pub(super) is_tokenless: bool,
}

/// The way of a request so far.
#[derive(Default)]
pub(super) struct Via {
    pub(super) is_http2: bool,
    /// The client came to its node from a loopback address.
    pub(super) is_loopback: bool,
    /// The region of the node that has forwarded it. Version 0.4.0 leaves it empty.
    pub(super) entry: Option<HeaderValue>,
    /// The detour by which another node sent it here.
    pub(super) detour: Option<Detour>,
    /// When this node's program last got it.
    pub(super) ran_at: Option<Sample>,
    /// The primary has been asked in place of this node's program.
    pub(super) had_detour: bool,
    /// The node that has forwarded it can hold the response (`rpc::early`).
    pub(super) can_hold: bool,
    /// That node holds events until it shows their commits.
    pub(super) can_show: bool,
    /// The id of that node. Version 0.6.0 does not tell it.
    pub(super) entry_id: Option<u64>,
}

/// The resources that a request holds, and passes on to its response.
#[derive(Default)]
pub(super) struct Kept {
    /// Its parts of the memory budget.
    pub(super) memory: Vec<Part>,
    /// Keeps the databases that it is to write on this node.
    pub(super) databases: Option<LoanPause>,
    /// The primary counts it in each minute until this is dropped.
    pub(super) counted: Option<Arc<()>>,
    /// A WebSocket is a client until this is dropped.
    pub(super) endless: Option<Arc<()>>,
    /// The stream of a WebSocket is open until this is dropped.
    pub(super) stream: Option<Arc<Moment>>,
}

impl Inbound {
    pub(super) fn set_may_write(&mut self, may_write: bool) {
        self.may_write = may_write && self.method != Method::OPTIONS;
    }

    pub(super) fn may_write(&self) -> bool {
        self.may_write
    }

    /// Returns the memory of the request and its response.
    pub(super) fn memory_len(&self) -> usize {
        let head_len = memory_budget::head_len(self.path.as_str(), &self.headers);
        let link_len = if self.via.entry.is_some() {
            NODE_LINK_LEN
        } else {
            0
        };
        REQUEST_LEN + head_len + self.body.held_len() + link_len
    }

    /// Returns whether its connection from another node is detached while it is idle (`net::idle`).
    pub(super) fn may_idle(&self) -> bool {
        self.via.entry.is_some()
            && self.method == Method::GET
            && self.body.is_empty()
            && self.upgrade.is_none()
    }

    /// Copies the head out of hyper's buffer, and returns its memory. The spelling of the names lies
    /// in that buffer too, so a further try sends them in title case.
    pub(super) fn compact(&mut self) -> usize {
        self.extensions = Extensions::new();
        self.path = self
            .path
            .as_str()
            .parse()
            .unwrap_or_else(|_| self.path.clone());
        for value in self.headers.values_mut().chain(&mut self.via.entry) {
            *value = HeaderValue::from_bytes(value.as_bytes()).unwrap_or_else(|_| value.clone());
        }
        memory_budget::head_len(self.path.as_str(), &self.headers) / 2
    }

    /// Takes the memory for the request. Returns `false` if there is no room in time.
    pub(super) async fn take_memory(&mut self, all: &Arc<MemoryBudget>) -> bool {
        let usage = match self.is_endless() {
            true => Use::Lasting,
            false if self.method.is_safe() => Use::Read,
            false => Use::Request,
        };
        let claim = all.claim_for(self.via.entry.is_some());
        let taken = claim.take_in_time(usage, self.memory_len()).await;
        // A call of gRPC may be silent for any time.
        if !self.is_grpc {
            self.body.report_to(&claim);
        }
        self.kept.memory.extend(taken);
        !self.kept.memory.is_empty()
    }

    /// Returns its claim, once it has memory.
    pub(super) fn claim(&self) -> Option<&Arc<Claim>> {
        self.kept.memory.first().map(Part::claim)
    }

    /// Takes a client's request.
    ///
    /// # Errors
    /// The answer to one that is no request.
    pub(super) fn from_client(
        request: Request<Incoming>,
        client: &forwarded::Client,
        timeout: Option<Duration>,
    ) -> Result<Inbound, Box<Answer>> {
        let version = request.version();
        let mut inbound = Inbound::new(request, timeout)?;
        // Between nodes these mean what a client must not say.
        let of_nodes = [
            &headers::FORWARDED_BY_NODE,
            &headers::REFUSED,
            &headers::DETOUR,
            &headers::ENTRY,
            &grpc::BETWEEN_NODES,
        ];
        headers::remove_all(&mut inbound.headers, &of_nodes);
        inbound.is_grpc = inbound.via.is_http2 && grpc::is_call(&inbound.headers);
        inbound.via.is_loopback = client.is_loopback;
        forwarded::add_client(&mut inbound.headers, client);
        hops::count(&inbound.method, version, &mut inbound.headers)?;
        Ok(inbound)
    }

    /// Takes a request that a node forwards. Returns the cluster it says it is of, too.
    ///
    /// # Errors
    /// The answer to one that is no request.
    pub(super) fn from_node(
        request: Request<Incoming>,
        timeout: Option<Duration>,
    ) -> Result<(Inbound, String), Box<Answer>> {
        let mut inbound = Inbound::new(request, timeout)?;
        inbound.is_grpc = inbound.headers.remove(grpc::BETWEEN_NODES).is_some();
        inbound.via.detour = (inbound.headers.remove(headers::DETOUR)).map(|to| {
            let known = DETOURS.iter().find(|(_, name)| to == name);
            known.map_or(Detour::Primary, |it| it.0)
        });
        let entry = inbound.headers.remove(headers::ENTRY);
        inbound.via.entry = entry.or(Some(HeaderValue::from_static("")));
        let values = inbound.headers.get_all(headers::FORWARDED_BY_NODE);
        inbound.via.can_hold = values.iter().any(|it| it == headers::CAN_HOLD);
        inbound.via.is_loopback = values.iter().any(|value| value == headers::LOOPBACK);
        inbound.via.can_show = values.iter().any(|value| value == headers::CAN_SHOW);
        inbound.via.entry_id = values.iter().find_map(|value| {
            let id = value.to_str().ok()?.strip_prefix(headers::ENTRY_ID)?;
            u64::from_str_radix(id, 16).ok()
        });
        let mark = inbound.headers.remove(headers::FORWARDED_BY_NODE);
        let mark = mark
            .as_ref()
            .and_then(|mark| mark.to_str().ok())
            .unwrap_or_default();
        let cluster = mark.strip_suffix(EXPECT_IS_OURS);
        if cluster.is_some() {
            inbound.expects = false;
            inbound.headers.remove(header::EXPECT);
        }

        Ok((inbound, cluster.unwrap_or(mark).to_owned()))
    }

    fn new(
        mut request: Request<Incoming>,
        timeout: Option<Duration>,
    ) -> Result<Inbound, Box<Answer>> {
        let refuse = |what: &str| Box::new(bad_request(what));
        let has_authority = request.uri().authority().is_some();
        if let Some(fault) = headers::fault(request.version(), request.headers(), has_authority) {
            return Err(refuse(fault));
        }
        if *request.method() == Method::CONNECT {
            return Err(Box::new(say(
                StatusCode::METHOD_NOT_ALLOWED,
                "this proxy does not support CONNECT",
                "send an ordinary request for the program behind this proxy",
            )));
        }
        let path = request.uri().path_and_query();
        let path = path
            .cloned()
            .unwrap_or_else(|| PathAndQuery::from_static("/"));
        let version = request.version();
        let has_upgrade =
            request.headers().contains_key(header::UPGRADE) && version == Version::HTTP_11;
        let upgrade = has_upgrade.then(|| hyper::upgrade::on(&mut request));
        let (parts, body) = request.into_parts();
        let mut headers = parts.headers;
        let hop = headers::strip_hop_by_hop(&mut headers);
        // Of the two, the address in the request line counts (RFC 9112, 3.2.2).
        if let Some(authority) = parts.uri.authority() {
            let host = authority.as_str().rsplit('@').next().unwrap_or_default();
            let host = HeaderValue::from_str(host).map_err(|_| refuse("Host is no host"))?;
            headers.insert(header::HOST, host);
        }
        if version == Version::HTTP_2 {
            join_cookies(&mut headers);
        }
        let body = RequestBody::new(body, timeout);
        let expects = match headers.get(header::EXPECT) {
            None => false,
            Some(value) if value.as_bytes().eq_ignore_ascii_case(b"100-continue") => true,
            Some(_) => {
                return Err(Box::new(say(
                    StatusCode::EXPECTATION_FAILED,
                    "the only supported expectation is 100-continue",
                    "send the request without the header Expect",
                )));
            }
        };
        let expects = expects && !body.is_empty() && version == Version::HTTP_11;
        if !expects {
            headers.remove(header::EXPECT);
        }
        Ok(Inbound {
            accepts_events: headers::names_in(&headers, &header::ACCEPT, "text/event-stream"),
            method: parts.method,
            body,
            upgrade: upgrade.filter(|_| hop.upgrade.is_some()),
            via: Via {
                is_http2: version == Version::HTTP_2,
                ..Via::default()
            },
            extensions: parts.extensions,
            hop,
            expects,
            ..Inbound::get(path, headers)
        })
    }

    /// Makes a `GET` without a body.
    pub(super) fn get(path: PathAndQuery, headers: HeaderMap) -> Inbound {
        Inbound {
            method: Method::GET,
            path,
            headers,
            body: RequestBody::EMPTY,
            upgrade: None,
            started: Instant::now(),
            routed: Routed::default(),
            options: ReadOptions {
                session: Session::default(),
                token: Token::default(),
                streams: Vec::new(),
                level: Consistency::Eventual,
                is_tokenless: false,
            },
            via: Via::default(),
            kept: Kept::default(),
            may_write: false,
            is_grpc: false,
            span: Span::NONE,
            extensions: Extensions::new(),
            hop: Hop::default(),
            expects: false,
            accepts_events: false,
        }
    }

    /// Returns whether the request is routed as a read. That alone allows no repetition.
    pub(super) fn is_safe(&self) -> bool {
        let is_read = self.routed.why.class() == routing::Class::Read && !self.may_write;
        (is_read || self.method == Method::OPTIONS)
            && self.upgrade.is_none()
            && routing::is_safe(&self.method)
    }

    /// Returns whether the request asks for an upgrade or for server-sent events.
    pub(super) fn is_endless(&self) -> bool {
        self.upgrade.is_some() || self.accepts_events
    }

    /// Returns the connection to the program that the request needs.
    pub(super) fn way(&self) -> Way {
        match self.is_grpc {
            true => Way::Grpc,
            false if self.is_endless() => Way::Endless,
            false => Way::Plain,
        }
    }

    /// The request for the program.
    pub(super) fn for_target(&self, authority: &Authority) -> Request<AttemptBody> {
        let uri = match self.is_grpc {
            true => links::uri(authority, &self.path),
            // An empty path reads as `/`, but would be written as it is.
            false if self.path.as_str() == "/" => Uri::default(),
            false => self.path.clone().into(),
        };
        let mut request = self.outbound(uri, self.expects.then_some(ASK_TARGET), false);
        cookies::hide_from_program(request.headers_mut());
        cors::hide_from_program(request.headers_mut());
        if self.is_grpc {
            // `Host` must not differ from `:authority` (RFC 9113, 8.3.1). hyper would remove `TE`,
            // which gRPC needs, if `Connection` named it.
            request.headers_mut().remove(header::HOST);
            request.headers_mut().remove(header::CONNECTION);
        }
        request
    }

    /// The request for the node at an address.
    pub(super) fn for_node(
        &self,
        authority: &Authority,
        cluster: &str,
        detour: Option<Detour>,
        is_mux: bool,
    ) -> Request<AttemptBody> {
        // What cannot be sent again is sent once the other node has asked for it.
        let short_len = if is_mux { KEPT_LEN } else { BUFFERED_LEN };
        let is_long =
            !self.body.is_empty() && self.body.len().is_none_or(|len| len > short_len as u64);
        let is_ours = is_long && !self.expects;
        // On a mux connection, a short body is cheaper than the round trip that its client offers
        // to wait.
        let waits = is_long || self.expects && !is_mux;
        let uri = links::uri(authority, &self.path);
        let mut request = self.outbound(uri, waits.then_some(ASK_NODE), is_ours && is_mux);
        let headers = request.headers_mut();
        if is_ours {
            headers.insert(header::EXPECT, HeaderValue::from_static("100-continue"));
        } else if !waits {
            headers.remove(header::EXPECT);
        }
        let suffix = if is_ours { EXPECT_IS_OURS } else { "" };
        // The id was read from a file of ours.
        let mark = HeaderValue::try_from(format!("{cluster}{suffix}"));
        let mark = mark.unwrap_or(HeaderValue::from_static("?"));
        headers.insert(headers::FORWARDED_BY_NODE, mark);
        if self.via.is_loopback {
            headers.append(headers::FORWARDED_BY_NODE, headers::LOOPBACK);
        }
        if self.is_grpc {
            headers.insert(grpc::BETWEEN_NODES, HeaderValue::from_static("1"));
        }
        if let Some((_, name)) = DETOURS.iter().find(|it| Some(it.0) == detour) {
            headers.insert(headers::DETOUR, HeaderValue::from_static(name));
        }
        request
    }

    fn outbound(
        &self,
        uri: Uri,
        waits: Option<Duration>,
        passes_kept: bool,
    ) -> Request<AttemptBody> {
        let asked = waits.map(|limit| (limit, Arc::new(Notify::new())));
        let pause = asked.clone().map(|(limit, asked)| Pause {
            passes_kept,
            opened: Box::pin(async move {
                // Not asked is asked, in the end.
                let _ = tokio::time::timeout(limit, asked.notified()).await;
            }),
        });
        let mut request = Request::new(self.body.for_attempt(pause));
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = uri;
        *request.headers_mut() = self.headers.clone();
        *request.extensions_mut() = self.extensions.clone();
        self.hop.restore(request.headers_mut());
        if !self.body.is_empty() && self.body.len().is_none() {
            // Of a GET, hyper takes for granted that it has no body.
            let chunked = HeaderValue::from_static("chunked");
            request
                .headers_mut()
                .insert(header::TRANSFER_ENCODING, chunked);
        }
        if let Some((_, asked)) = asked {
            hyper::ext::on_informational(&mut request, move |answer| {
                if answer.status() == StatusCode::CONTINUE {
                    asked.notify_one();
                }
            });
        }
        request
    }
}

/// HTTP/2 may send each cookie by itself, HTTP/1.1 may not (RFC 9113, 8.2.3).
fn join_cookies(headers: &mut HeaderMap) {
    let cookies: Vec<&[u8]> = headers
        .get_all(header::COOKIE)
        .iter()
        .map(HeaderValue::as_bytes)
        .collect();
    if cookies.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))
    {
        headers.insert(header::COOKIE, joined);
    }
}
