//! Sends a request to another node's program, and decides how long its response is waited for.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::{Method, Response, StatusCode};
use hyper_util::client::legacy::connect::capture_connection;

use super::{Goal, Proxy, drive};
use crate::answer::{Answer, Refusal, Relayed, bad_body, outcome_unknown, say};
use crate::inbound::{Detour, Inbound};
use crate::links::SendError;
use crate::peer::Peer;
use crate::port::{ClusterPort, Primary, replaced};
use crate::routing::Why;
use crate::upgrade::LAST_WORDS;
use crate::{grpc, headers, room, spans, upgrade};
use litefs_config::Consistency;
use litefs_net::memory_budget::Use;
use litefs_net::mux::PIPE_WINDOW;
use litefs_rpc::early::{self, Holder, Pieces};
use litefs_traces::Kind;

/// A request that has waited so long has its node probed. The pauses double up to the second value.
const FIRST_PROBE: Duration = Duration::from_millis(500);
const RAREST_PROBE: Duration = Duration::from_secs(30);
/// How often a request looks at the result of a probe.
const LOOK: Duration = Duration::from_millis(50);
/// How long the cache may take to fetch an asset.
const FETCH: Duration = Duration::from_secs(30);
/// The bytes of a response that may lie unread in TLS: a record, and its plain text.
const TLS_LEN: u32 = 32 << 10;

impl Proxy {
    /// Responds from the cache if it can, and else has the primary respond.
    pub(super) async fn reuse_or_forward(self: &Arc<Self>, inbound: &mut Inbound) -> Answer {
        let may_reuse = inbound.routed.why == Why::PrimaryOnly
            && inbound.method == Method::GET
            && inbound.body.is_empty()
            && !inbound.is_endless()
            && (inbound.options.is_tokenless
                || matches!(
                    inbound.options.level,
                    Consistency::Eventual | Consistency::Session
                ))
            && matches!(self.node.cluster.primary(), Primary::At(_));
        let (cache, generation) = (
            &self.nodes.cache,
            self.node.health.cache_generation().filter(|_| may_reuse),
        );
        let mut lookup =
            generation.and_then(|it| cache.look_up(it, inbound.path.as_str(), &inbound.headers));
        if let Some(lookup) = &mut lookup {
            let mut paths = self.config.routing.cache_paths.iter();
            lookup.is_listed = paths.any(|pattern| pattern.matches(inbound.path.path()));
        }
        if let Some(answer) = lookup.as_ref().and_then(|it| it.reuse()) {
            return answer;
        }
        let mut answer = drive(self, inbound, Goal::Primary).await;
        let is_framed = answer.headers_mut().remove(headers::UNFRAMED).is_none();
        if !inbound.method.is_safe() && !answer.status().is_client_error() {
            cache.forget(inbound.path.as_str(), &inbound.headers);
        }
        match lookup.filter(|_| is_framed && answer.extensions().get::<Relayed>().is_some()) {
            Some(lookup) if lookup.wants_without_cookies(&answer) => {
                let mut own = Inbound::get(inbound.path.clone(), inbound.headers.clone());
                own.headers.remove(hyper::header::COOKIE);
                own.routed = inbound.routed.clone();
                tokio::spawn(tokio::time::timeout(FETCH, self.clone().fetch(own)));
                answer
            }
            Some(lookup) => lookup.keep(answer),
            None => answer,
        }
    }

    /// Fills the cache by a request of the proxy's own. The program has marked its URL as public.
    fn fetch(self: Arc<Self>, mut inbound: Inbound) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if inbound.take_memory(&self.budget()).await {
                let mut body = self.reuse_or_forward(&mut inbound).await.into_body();
                while let Some(Ok(_)) = body.frame().await {}
            }
        })
    }

    /// Sends a request to the node that should be the primary, or on a detour. An error is a reason to try again:
    /// its program has not seen the request, or may see it twice.
    ///
    /// The future is boxed, because every request would otherwise copy its size several times.
    pub(super) fn to_node(
        &self,
        inbound: &mut Inbound,
        url: &str,
        detour: Option<Detour>,
    ) -> impl Future<Output = Result<Answer, String>> {
        Box::pin(self.relay(inbound, url, detour))
    }

    async fn relay(
        &self,
        inbound: &mut Inbound,
        url: &str,
        detour: Option<Detour>,
    ) -> Result<Answer, String> {
        (inbound.kept.databases, inbound.via.ran_at) = (None, None);
        let may_repeat = self.may_repeat(inbound).await;
        // A new node learns the id from its stream.
        let cluster = self
            .node
            .cluster
            .cluster_id()
            .ok_or("this node has no cluster yet")?;
        let peer = self.nodes.peer(url).ok_or("its address is not a URL")?;
        if peer.is_silent() {
            // A request that is held back can still go to the next primary.
            self.nodes.probe(&peer);
            return Err("it does not respond".to_owned());
        }
        let route = self.nodes.choose(&peer, inbound);
        let is_mux = route.is_mux();
        let mut request = inbound.for_node(&peer.authority, &cluster, detour, is_mux);
        if let Ok(region) = self.me.region.parse() {
            request.headers_mut().insert(headers::ENTRY, region);
        }
        let holder = self
            .node
            .gate
            .holder()
            .filter(|_| detour != Some(Detour::Home));
        if holder.is_some() {
            (request.headers_mut()).append(headers::FORWARDED_BY_NODE, headers::CAN_HOLD);
        }
        if !self.config.is_primary_only
            && let Ok(id) = format!("{}{:x}", headers::ENTRY_ID, self.me.id).try_into()
        {
            (request.headers_mut()).append(headers::FORWARDED_BY_NODE, headers::CAN_SHOW);
            (request.headers_mut()).append(headers::FORWARDED_BY_NODE, id);
        }
        let mut span = inbound.span.child("forward", Kind::Client);
        span.text("server.address", peer.authority.host());
        span.add_to(request.headers_mut());
        let connection = capture_connection(&mut request);
        let has_left = || is_mux || connection.connection_metadata().is_some();
        let sent = tokio::select! {
            biased;
            sent = route.send(request) => sent,
            never = self.keep_probing(&peer) => never,
            () = self.silence(&peer, inbound.may_write()), if detour.is_some() => Err(match has_left() {
                true => SendError::Broken("it does not respond".to_owned()),
                false => SendError::Connect("it does not respond".to_owned()),
            }),
            error = self.give_up(url, &peer, may_repeat, has_left), if detour != Some(Detour::Home) => Err(error),
        };
        spans::note_outcome(&mut span, &sent);
        let mut answer = match sent {
            Ok(answer) => answer,
            Err(SendError::Broken(why)) => {
                if let Some(fault) = inbound.body.fault() {
                    return Ok(bad_body(fault));
                }
                return match may_repeat && inbound.body.is_whole() {
                    true => Err(why),
                    false => Ok(outcome_unknown(
                        if detour.is_some() { url } else { "the primary" },
                        &why,
                    )),
                };
            }
            Err(error) => return Err(error.why().to_owned()),
        };
        match Refusal::of(&answer) {
            None => {
                self.warn_of_split_session(inbound, answer.status());
                drop(span);
                let is_lasting = upgrade::is_lasting(inbound, &answer);
                let holder = Some(self.streams.clone().holder(holder, is_lasting));
                if !receive(inbound, &mut answer, is_mux, holder).await {
                    return match may_repeat && inbound.body.is_whole() {
                        true => Err("no majority has confirmed its response".to_owned()),
                        false => Ok(super::held::unconfirmed()),
                    };
                }
                if detour != Some(Detour::Home) {
                    upgrade::end_with_primary(inbound, &mut answer, &self.node, Some(url));
                }
                let mut answer = grpc::unpack(upgrade::pass(inbound, answer));
                answer.extensions_mut().insert(Relayed);
                Ok(answer)
            }
            Some(refusal) => explain(&*self.node.cluster, refusal, url),
        }
    }

    /// Ends once a response is not worth waiting for: another node is the primary, and this one is
    /// silent or the request can go there instead.
    async fn give_up(
        &self,
        url: &str,
        peer: &Arc<Peer>,
        may_repeat: bool,
        has_left: impl Fn() -> bool,
    ) -> SendError {
        replaced(&*self.node.cluster, url).await;
        if !has_left() {
            return SendError::Connect("another node is the primary now".to_owned());
        }
        let (since, mut probe_at) = (Instant::now(), Instant::now());
        while !(peer.is_silent() || may_repeat && since.elapsed() >= LAST_WORDS) {
            if probe_at <= Instant::now() {
                self.nodes.probe(peer);
                probe_at = Instant::now() + LAST_WORDS;
            }
            #[expect(clippy::disallowed_methods, reason = "polls other nodes")]
            tokio::time::sleep(LOOK).await;
        }
        SendError::Broken("another node is primary now, and it does not answer".to_owned())
    }

    /// Probes while a request waits, so that the verdict is ready when the next primary is.
    async fn keep_probing(&self, peer: &Arc<Peer>) -> ! {
        let mut pause = FIRST_PROBE;
        loop {
            #[expect(clippy::disallowed_methods, reason = "periodic work")]
            tokio::time::sleep(pause).await;
            self.nodes.probe(peer);
            pause = (2 * pause).min(RAREST_PROBE);
        }
    }

    /// Ends once a node is silent. A read that may write cannot go elsewhere, so it waits longer.
    #[expect(clippy::disallowed_methods, reason = "polls other nodes")]
    async fn silence(&self, peer: &Arc<Peer>, may_write: bool) {
        if may_write {
            tokio::time::sleep(self.config.timeouts.primary_redirect).await;
        }
        while !peer.is_silent() {
            tokio::time::sleep(FIRST_PROBE).await;
        }
    }
}

/// Counts the memory of a response, and holds it if it is early. Returns whether it may leave.
async fn receive(
    inbound: &mut Inbound,
    answer: &mut Response<Incoming>,
    is_mux: bool,
    holder: Option<Holder>,
) -> bool {
    let confirming = early::receive(answer, holder);
    let most = match is_mux {
        true if answer.extensions().get::<room::Late>().is_some() => 0,
        true => PIPE_WINDOW,
        false if inbound.is_endless() => TLS_LEN / 4,
        false => TLS_LEN,
    };
    let in_pieces = answer.extensions().get::<Pieces>().and_then(|it| it.len);
    let len = in_pieces
        .or(answer.body().size_hint().exact())
        .unwrap_or(u64::MAX);
    let len = usize::try_from(len.min(most.into())).unwrap_or_default();
    let unread = inbound.claim().map(|claim| claim.add(Use::Speed, len));
    if let Some(confirming) = confirming {
        let mut span = inbound.span.child("wait for majority", Kind::Internal);
        if !confirming.await {
            span.fail("not confirmed");
            return false;
        }
    }
    inbound.kept.memory.extend(unread);
    true
}

/// Returns the response for the client, or why another node may be tried.
fn explain(cluster: &dyn ClusterPort, refusal: Refusal, url: &str) -> Result<Answer, String> {
    match refusal {
        Refusal::NoProgram => Err(super::detour::NO_PROGRAM.to_owned()),
        Refusal::NotPrimary => Err("it is not the primary".to_owned()),
        Refusal::NoProxy => Ok(say(
            StatusCode::BAD_GATEWAY,
            &format!(
                "the primary, {}, has no proxy, so requests cannot be forwarded to its program",
                cluster.primary_hostname().as_deref().unwrap_or(url)
            ),
            "set proxy.target and proxy.addr in the litefs.yml of every node that may be primary",
        )),
        Refusal::OtherCluster => Ok(say(
            StatusCode::BAD_GATEWAY,
            &format!("the node at {url} belongs to another cluster"),
            "check lease.advertise-url of all nodes",
        )),
    }
}
