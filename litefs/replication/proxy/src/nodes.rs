//! Sends requests to other nodes: by a warm mux connection where `peer` has one, else by a pooled
//! connection.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::http::uri::Authority;
use hyper::{Method, Request, Response};
use parking_lot::Mutex;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::body::AttemptBody;
use super::cache::Cache;
use super::inbound::Inbound;
use super::links::{self, CONNECT, Link, SendError};
use super::peer::Peer;
use super::room::{MuxSlot, Room, SHORT_LEN};
use litefs_net::memory_budget::MemoryBudget;
use litefs_net::mux::MuxConnection;
use litefs_net::{Connector, Dialer};

/// How long a probe waits. A late response still ends the node's silence.
const PROBE_PATIENCE: Duration = Duration::from_secs(3);
/// Tries of a request to a node's own route, while its connections break.
const TRIES: u32 = 4;
const MAX_JSON_LEN: usize = 32 << 20;

/// The other nodes.
pub(super) struct Nodes {
    pool: Link,
    connector: Connector,
    room: Room,
    /// The primary's public responses.
    pub(super) cache: Arc<Cache>,
    /// A leaf lock.
    peers: Mutex<HashMap<Authority, Arc<Peer>>>,
}

/// The way of one request to a node.
pub(super) struct Route {
    pool: Link,
    peer: Arc<Peer>,
    mux: Option<MuxConnection>,
    slot: Option<MuxSlot>,
}

impl Nodes {
    pub(super) fn new(dialer: &Dialer, budget: &Arc<MemoryBudget>) -> Arc<Nodes> {
        Arc::new(Nodes {
            pool: Link::to_nodes(dialer, budget),
            connector: dialer.within(CONNECT).with_keepalive(),
            room: Room::new(budget.max_len() / 2),
            cache: Cache::new(budget.clone()),
            peers: Mutex::default(),
        })
    }

    /// Returns the node at a URL.
    pub(super) fn peer(&self, url: &str) -> Option<Arc<Peer>> {
        let mut peers = self.peers.lock();
        let peer = (peers.entry(links::authority_of(url)?))
            .or_insert_with_key(|at| Peer::new(at.clone(), self.connector.clone()));
        Some(peer.clone())
    }

    /// Keeps mux connections to the primary and to the nodes that may follow it, and forgets other
    /// nodes.
    pub(super) fn keep_warm(&self, primary: Option<&str>, voters: &[String]) {
        let primary = primary.and_then(|url| self.peer(url));
        let voters: Vec<_> = voters.iter().filter_map(|url| self.peer(url)).collect();
        let is_primary = |peer: &Arc<Peer>| primary.as_ref().is_some_and(|p| Arc::ptr_eq(p, peer));
        for peer in voters.iter().chain(&primary) {
            peer.keep_warm(is_primary(peer));
        }
        (self.peers.lock()).retain(|_, peer| Arc::strong_count(peer) > 1);
    }

    /// Chooses the way for a client's request. An endless exchange would keep its slot, and each of
    /// its small frames that is unread would keep a whole read buffer of h2.
    pub(super) fn choose(&self, peer: &Arc<Peer>, inbound: &Inbound) -> Route {
        let body_len = inbound.body.len();
        let mut slot = self.room.take(body_len).filter(|_| !inbound.is_endless());
        if let Some(slot) = slot
            .as_mut()
            .filter(|_| body_len.is_some_and(|len| len <= SHORT_LEN))
        {
            slot.if_late = peer.round_trip().zip(inbound.claim().cloned());
        }
        let mux = slot.as_ref().and_then(|_| peer.mux_for(body_len));
        Route {
            slot: slot.filter(|_| mux.is_some()),
            ..self.route_over(peer, mux)
        }
    }

    fn route_over(&self, peer: &Arc<Peer>, mux: Option<MuxConnection>) -> Route {
        Route {
            pool: self.pool.clone(),
            mux,
            slot: None,
            peer: peer.clone(),
        }
    }

    /// Returns the JSON of one of a node's own routes. Such requests are few and are read at once,
    /// so they need no slot.
    pub(super) async fn fetch<T: DeserializeOwned>(
        &self,
        peer: &Arc<Peer>,
        method: Method,
        path: &str,
    ) -> Option<T> {
        for _ in 0..TRIES {
            let mut request = Request::new(AttemptBody::default());
            *request.method_mut() = method.clone();
            *request.uri_mut() = links::uri(&peer.authority, &path.parse().ok()?);
            let route = self.route_over(peer, peer.mux_for(Some(0)));
            match route.send(request).await {
                Ok(response) if response.status().is_success() => {
                    let body = litefs_net::read_body(response, MAX_JSON_LEN).await;
                    return serde_json::from_slice(&body.ok()?).ok();
                }
                // The other node may have closed a kept connection.
                Err(SendError::Broken(_)) => {}
                _ => break,
            }
        }
        None
    }

    /// Has [`Peer::is_silent`] find out whether a node responds. All callers share one request.
    pub(super) fn probe(self: &Arc<Self>, peer: &Arc<Peer>) {
        if !peer.begin_probe() {
            return;
        }
        let (this, peer) = (self.clone(), peer.clone());
        tokio::spawn(async move {
            let asked = this.fetch::<IgnoredAny>(&peer, Method::GET, "/info");
            let _ = tokio::time::timeout(PROBE_PATIENCE, asked).await;
            peer.end_probe();
        });
    }
}

impl Route {
    pub(super) fn is_mux(&self) -> bool {
        self.mux.is_some()
    }

    pub(super) async fn send(
        self,
        request: Request<AttemptBody>,
    ) -> Result<Response<Incoming>, SendError> {
        let response = match &self.mux {
            Some(mux) => links::send_by_mux(mux, self.slot, request).await?,
            None => self.pool.send(request).await?,
        };
        self.peer.note_response();
        Ok(response)
    }
}
