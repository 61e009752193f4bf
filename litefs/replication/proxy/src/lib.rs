//! The HTTP proxy in front of a program. It lets any node accept any request.
//!
//! ```text
//! client ─▶ server ─▶ inbound ─▶ handle ─┬─▶ program
//!             ▲                          └─▶ primary's node: rpc ─▶ handle
//!             └──────── upgrade ◀── answer + position ◀──────────┘
//! ```
//! `routing` gives a request its place, by what `learning` knows of its page.
//! `token` and the consistency level say how fresh a read must be, and `positions`
//! and `freshness` wait until it is.
//!
//! A client carries the positions that it has seen in a cookie or a header ([`token`]). A read
//! waits for those positions, or goes to the primary. `/v1/wait` offers the same wait to clients
//! that do not speak HTTP to the program. See docs/develop/proxy.md.
//!
//! This crate knows `rpc` and `net`, but no database. It reaches the node only through `port`.

mod activity;
mod alias;
mod answer;
mod api;
mod body;
mod browsers;
mod cache;
mod caching;
mod check;
mod confirmed;
mod cookies;
mod cors;
#[cfg(test)]
mod fake;
mod forwarded;
mod freshness;
#[doc(hidden)]
pub mod fuzz;
mod grpc;
mod handle;
mod headers;
mod health;
mod held_writes;
mod hold;
mod hops;
mod hosts;
mod inbound;
mod last;
mod learning;
mod links;
mod long_poll;
mod moment;
mod moves;
mod nodes;
mod outflow;
mod peer;
mod port;
mod positions;
mod program;
mod recent;
mod requests;
mod room;
mod routing;
mod runtime;
mod server;
mod sessions;
mod socket;
mod spans;
mod streams;
#[cfg(test)]
mod tests;
pub mod token;
mod upgrade;
mod window;

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::anyhow;
use axum::body::Body;
use hyper::body::Incoming;
use hyper::{HeaderMap, Request, Response};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use answer::Refusal;
use handle::Proxy;
use litefs_base::wait::Wait;
use litefs_config as config;
use litefs_net::Dialer;
use litefs_rpc::Forwarded;
use nodes::Nodes;
use positions::Positions;
use server::Running;

pub use api::{Waited, check_pos, routes, wait_path};
pub use check::Checked;
pub use confirmed::{Confirmed, Program, confirmed_path};
pub use handle::ProgramObservations;
pub use port::{
    ClusterPort, Confirming, DatabasePort, GatePort, HealthPort, Identity, InFlight, LoanPause,
    Marking, NodePorts, Primary, Readiness, RequestPort, Service, Waiting, WriteAttempts,
};
pub use requests::Requests;

/// How often the primary is asked for its positions. That also keeps one pooled connection open.
const WARM: Duration = Duration::from_secs(3);
/// How often a primary that did not answer is asked again.
const SILENT: Duration = Duration::from_millis(250);
/// How long a start waits for the primary's hosts.
const HOSTS: Duration = Duration::from_secs(2);

/// A node's proxy, if it has one, and what of it every node has.
pub struct Front {
    proxy: Option<Arc<Proxy>>,
    positions: Arc<Positions>,
    nodes: Arc<Nodes>,
    running: Mutex<Option<Running>>,
}

impl Front {
    /// Makes it; nothing is bound yet.
    #[must_use]
    pub fn new(
        node: Arc<NodePorts>,
        config: Option<&config::Proxy>,
        dialer: &Dialer,
    ) -> Arc<Front> {
        let nodes = Nodes::new(dialer, &node.requests.budget());
        let positions = Positions::new(node);
        let proxy =
            config.map(|config| Proxy::new(config.clone(), positions.clone(), nodes.clone()));
        Arc::new(Front {
            proxy: proxy.map(Arc::new),
            positions,
            nodes,
            running: Mutex::new(None),
        })
    }

    /// Takes clients from now on, if there is a proxy.
    ///
    /// # Errors
    /// Its address cannot be bound.
    pub async fn start(&self) -> anyhow::Result<()> {
        let Some(proxy) = &self.proxy else {
            return Ok(());
        };
        let runtime = runtime::RUNTIME.as_ref();
        let runtime = runtime.map_err(|error| anyhow!("start the proxy's thread: {error}"))?;
        let running = runtime.spawn(server::start(proxy.clone())).await??;
        *self.running.lock() = Some(running);
        let node = self.positions.node.cluster.clone();
        runtime.spawn(keep_muxes(Arc::downgrade(&self.nodes), node.clone()));
        runtime.spawn(keep_warm(Arc::downgrade(proxy), node));
        runtime.spawn(keep_learning(
            Arc::downgrade(proxy),
            proxy.health.hosts.clone(),
        ));
        Ok(())
    }

    /// Learns that the node's programs start. Until then the primary answers in their place.
    pub async fn programs_start(&self) {
        if let Some(proxy) = &self.proxy {
            // A new release may be the primary before its first check.
            let fetching = proxy.clone();
            let _ = (runtime::handle().spawn(async move { fetch_hosts(&fetching).await })).await;
            proxy.programs_start();
        }
    }

    /// Returns what the proxy has seen of its program.
    #[must_use]
    pub fn observations(&self) -> ProgramObservations {
        (self.proxy.as_ref())
            .map_or_else(ProgramObservations::default, |proxy| proxy.observations())
    }

    /// Returns the program's last responses to GETs.
    #[must_use]
    pub fn pages(&self) -> Vec<litefs_rpc::behaviour::Page> {
        (self.proxy.as_ref()).map_or_else(Vec::new, |proxy| proxy.pages.all())
    }

    /// Returns the pages that this node's program has served most.
    #[must_use]
    pub fn busiest_pages(&self) -> Vec<litefs_rpc::pages::BusyPage> {
        let now_ms = litefs_base::clock::wall_ms();
        (self.proxy.as_ref()).map_or_else(Vec::new, |it| it.classifier.tally.lock().busiest(now_ms))
    }

    /// Returns the path of a POST of another node whose id the program did not know.
    #[must_use]
    pub fn missed_post(&self) -> Option<String> {
        self.proxy.as_ref()?.pages.missed_post.get().cloned()
    }

    /// Counts the proxy's requests, if there is a proxy.
    #[must_use]
    pub fn requests(&self) -> Option<Requests> {
        self.proxy.as_ref().map(|proxy| proxy.requests.read())
    }

    /// Returns once this node's program serves pages, or at once without a proxy.
    pub async fn until_serving(&self) {
        if let Some(proxy) = &self.proxy {
            proxy.until_serving().await;
        }
    }

    /// Waits for the responses to the requests that the proxy has now, and that may not run again.
    pub async fn outlast_writes(&self) {
        if let Some(proxy) = &self.proxy {
            let writes = std::mem::take(&mut *proxy.writes.lock());
            writes.closed().await;
        }
    }

    /// Asks the program for the page of `deploy.check`, and returns its status if it answers. A
    /// connection counts as 200 without such a page.
    pub async fn probe(&self) -> Option<u16> {
        self.proxy.as_ref()?.check().ask().await
    }

    /// Judges a release that has not served. Unlike [`probe`](Self::probe), it follows redirects,
    /// and asks with the host and the scheme of visitors. Returns nothing without a response.
    pub async fn check(&self) -> Option<Checked> {
        self.proxy.as_ref()?.check().judge().await
    }

    /// Returns the status of that check. It stays once it was a success.
    #[must_use]
    pub fn check_status(&self) -> Option<u16> {
        self.proxy.as_ref()?.health.hosts.status()
    }

    /// Begins to take a mark, as a response does. Returns nothing if a response could leave now.
    #[must_use]
    pub fn mark(&self) -> Option<Marking> {
        let node = &self.positions.node;
        // A deploy keeps its commits from the voters, and no response waits for them.
        (node.health.service() != Service::Waits).then(|| node.gate.mark())?
    }

    /// Returns how much longer than usual a mark may wait, because of a large commit.
    #[must_use]
    pub fn snapshot_time(&self) -> std::time::Duration {
        self.positions.node.gate.snapshot_time()
    }

    /// Returns the text of `GET /litefs/health`, if there is a proxy.
    pub async fn health(&self) -> Option<String> {
        Some(self.proxy.as_ref()?.check().state().await.1)
    }

    /// Takes no more connections, and serves all that have come. Their requests get `patience`.
    pub async fn close(&self, patience: Duration) {
        let Some(running) = self.running.lock().take() else {
            return;
        };
        running.close().await;
        self.until_idle(patience).await;
        running.stop().await;
    }

    /// Waits until no request of a client or a node runs.
    pub async fn until_idle(&self, patience: Duration) {
        let is_idle = || self.requests().is_none_or(|it| it.running_count == 0);
        // The stop logs the requests that it cuts off.
        let _ = Wait::poll(SILENT / 10)
            .within(patience)
            .until(is_idle)
            .await;
    }

    /// Takes no more clients, and gives their requests a moment.
    pub async fn stop(self: Arc<Self>) {
        self.proxy.iter().for_each(|proxy| proxy.classifier.store());
        let running = self.running.lock().take();
        if let Some(running) = running {
            running.stop().await;
        }
    }
}

impl Forwarded for Front {
    fn takes(&self, headers: &HeaderMap) -> bool {
        headers.contains_key(headers::FORWARDED_BY_NODE)
    }

    fn runtime(&self) -> Option<Handle> {
        self.proxy.as_ref().map(|_| runtime::handle())
    }

    fn handle(
        &self,
        request: Request<Incoming>,
    ) -> Pin<Box<dyn Future<Output = Response<Body>> + Send>> {
        let proxy = self.proxy.clone();
        Box::pin(async move {
            let answer = match proxy {
                Some(proxy) => proxy.serve_for_node(request).await,
                None => Refusal::NoProxy.answer(),
            };
            answer.map(Body::new)
        })
    }
}

/// Keeps mux connections to the primary and to every voter, so that no request waits for a dial.
async fn keep_muxes(nodes: Weak<Nodes>, node: Arc<dyn ClusterPort>) {
    loop {
        let changed = node.primary_changed();
        let primary = match node.primary() {
            Primary::At(url) => Some(url),
            Primary::Here | Primary::Unknown => None,
        };
        let Some(nodes) = nodes.upgrade() else {
            return;
        };
        nodes.keep_warm(primary.as_deref(), &node.voter_urls());
        if node.primary() == Primary::Here {
            nodes.cache.clear();
        }
        drop(nodes);
        let _ =
            tokio::time::timeout_at(litefs_base::clock::next_second().deadline(), changed).await;
    }
}

/// Asks the primary now and then where it is: a connection is there when a write comes, and what
/// `bounded` goes by. It also keeps the table of pages current.
#[expect(clippy::disallowed_methods, reason = "limits the rate")]
async fn keep_warm(proxy: Weak<Proxy>, node: Arc<dyn ClusterPort>) {
    loop {
        let changed = node.primary_changed();
        let began = tokio::time::Instant::now();
        let Some(proxy) = proxy.upgrade() else {
            return;
        };
        let (is_heard, _) = tokio::join!(proxy.look_at_primary(), share_pages(&proxy));
        if is_heard && proxy.health.hosts.is_lacking() {
            fetch_hosts(&proxy).await;
        }
        proxy.classifier.store();
        let is_due = proxy.classifier.sharing.is_due.clone();
        drop(proxy);
        tokio::select! {
            _ = tokio::time::timeout(if is_heard { WARM } else { SILENT }, changed) => {}
            // A table that changes at each request is not fetched at each.
            () = is_due.notified() => tokio::time::sleep_until(began + SILENT / 2).await,
        }
    }
}

/// Takes the hosts of the primary's visitors, if it is another node and responds soon.
async fn fetch_hosts(proxy: &Proxy) -> Option<()> {
    proxy.config.routing.check.as_ref()?;
    let Primary::At(url) = proxy.check().node.cluster.primary() else {
        return None;
    };
    let peer = proxy.nodes.peer(&url)?;
    let taking = async {
        let list = proxy.nodes.fetch(&peer, hyper::Method::GET, hosts::PATH);
        proxy.health.hosts.adopt(list.await?).await;
        Some(())
    };
    tokio::time::timeout(HOSTS, taking).await.ok()?
}

/// Tries the hosts of visitors on the program, whenever there are new ones.
async fn keep_learning(proxy: Weak<Proxy>, hosts: Arc<hosts::Hosts>) {
    loop {
        hosts.is_due.notified().await;
        let Some(proxy) = proxy.upgrade() else {
            return;
        };
        if let Some(page) = check::Page::of(&proxy.config).filter(|_| proxy.check().should_run()) {
            hosts.learn(page).await;
        }
    }
}

/// Exchanges this node's report for the primary's table of pages, if the two tables differ.
async fn share_pages(proxy: &Proxy) -> Option<()> {
    let (url, report) = proxy.classifier.due_report()?;
    let (peer, text) = (
        proxy.nodes.peer(&url)?,
        serde_json::to_string(&report).ok()?,
    );
    let path = litefs_rpc::client::path_with_query("/v1/routing", "report", &text);
    let verdicts = proxy.nodes.fetch(&peer, hyper::Method::POST, &path);
    let verdicts = tokio::time::timeout(WARM, verdicts).await.ok()??;
    proxy.classifier.adopt(verdicts, &report);
    Some(())
}

#[cfg(test)]
litefs_mutation::mutants! {
    /// The proxy does not wait until this node has what its client saw.
    PositionIgnored,
    /// A program's call does not wait for its commits.
    CallsGoAtOnce,
}
