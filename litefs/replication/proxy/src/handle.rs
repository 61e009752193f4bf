//! Routes a request to the local program or to another node. A forwarded request goes no further.
//!
//! ```text
//! passthrough ─────────────────────────────────────────────▶ program
//! local read ─▶ is this node current enough? ──yes─────────▶ program
//!             └─no, and waiting did not help─┐
//! other ─▶ is this node primary? ──yes───────┼─────────────▶ program
//!             └─no───────────────────────────┴▶ primary's node ─▶ its program
//! ```
//!
//! `routing` says which reads are local. `driver` has the one loop of a request, and `steps`
//! decides each step of it. `current` has the waits of a read, `call` asks this node's program, and
//! `relay` asks another node. `issue` makes the token.
//!
//! Invariants:
//! - INV-PROXY-1: a request that may change something reaches a program at most once. The proxy
//!   resends it only if nothing was listening, or if a node marks it as not seen by its program.
//! - INV-PROXY-2: the position in a response covers everything that the program had committed or
//!   read when it answered.
//! - INV-PROXY-3: only the primary lowers a token, and only in an epoch at least as new as the
//!   token's, or once a majority has confirmed that the token's epoch never began.
//! - INV-PROXY-4: a response never removes a position from a browser unless its own position covers
//!   it. This holds for any order of arrival.
//! - INV-PROXY-7: a read that may have reached a program runs again only if the user has listed its
//!   path, and its first run has not written. Clean runs are no evidence: a page may mail seldom.

mod call;
mod challenges;
mod current;
mod detour;
mod driver;
mod held;
mod issue;
mod observations;
mod options;
mod pages;
mod relay;
mod start;
mod steps;
#[cfg(test)]
mod steps_tests;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use hyper::body::Incoming;
use hyper::header::HeaderValue;
use hyper::{Method, Request, Response, StatusCode};

use self::current::Current;
use self::driver::drive;
pub use self::observations::ProgramObservations;
use self::steps::{Goal, Here, TAKEOVER};
use super::answer::{Answer, Refusal, Relayed, bad_request, no_memory};
use super::body::AnswerBody;
use super::cookies::Issued;
use super::forwarded::Client;
use super::freshness::Confirm;
use super::headers;
use super::health::Health;
use super::hosts::Hosts;
use super::inbound::{Detour, Inbound};
use super::last::Last;
use super::learning::{PageClassifier, Routed, Shapes};
use super::nodes::Nodes;
use super::port::{Identity, NodePorts, Primary};
use super::positions::Positions;
use super::program::Program;
use super::routing::{self, Asked, RunsOn, Why};
use super::sessions::Session;
use super::streams::Streams;
use super::token::Token;
use super::{cors, grpc, requests, sessions, spans};
use litefs_base::DbName;
use litefs_base::wait::RECHECK;
use litefs_config as config;
use litefs_net::as_last;

/// The proxy of a node.
pub(super) struct Proxy {
    pub(super) config: config::Proxy,
    node: Arc<NodePorts>,
    me: Identity,
    positions: Arc<Positions>,
    streams: Arc<Streams>,
    confirm: Arc<Confirm>,
    program: Program,
    pub(super) nodes: Arc<Nodes>,
    pub(super) health: Health,
    pub(super) requests: requests::Counter,
    pub(super) pages: pages::Pages,
    /// A request that may not run again holds a receiver of this channel until its response.
    /// A leaf lock.
    pub(super) writes: parking_lot::Mutex<tokio::sync::watch::Sender<()>>,
    have_programs_started: AtomicBool,
    /// Whether this node's program has answered a request since the node's start.
    has_program_answered: AtomicBool,
    pub(super) classifier: Arc<PageClassifier>,
    observer: observations::Observer,
    texts: Texts,
}

/// The values of headers that most requests share with the one before.
#[derive(Default)]
struct Texts {
    history: Last<u64, HeaderValue>,
    /// By the token, and whether a write gets it.
    issued: Last<(Token, bool), Arc<Issued>>,
}

impl Proxy {
    pub(super) fn new(
        config: config::Proxy,
        positions: Arc<Positions>,
        nodes: Arc<Nodes>,
    ) -> Proxy {
        let budget = positions.node.requests.budget();
        let classifier = PageClassifier::new(positions.clone());
        let me = positions.node.cluster.identity();
        Proxy {
            node: positions.node.clone(),
            observer: observations::Observer::default(),
            streams: Streams::new(positions.clone(), &config),
            confirm: Arc::new(Confirm::of_proxy(
                positions.clone(),
                nodes.clone(),
                classifier.clone(),
            )),
            program: Program::new(config.target.authority(), &budget),
            config,
            positions,
            nodes,
            health: Health::new(Hosts::load(me.hosts_file.clone())),
            me,
            requests: requests::Counter::default(),
            pages: pages::Pages::default(),
            writes: parking_lot::Mutex::default(),
            have_programs_started: AtomicBool::new(false),
            has_program_answered: AtomicBool::new(false),
            classifier,
            texts: Texts::default(),
        }
    }

    pub(super) fn budget(&self) -> Arc<litefs_net::memory_budget::MemoryBudget> {
        self.node.requests.budget()
    }

    /// Asks the primary where it is, if it is another node. Returns false if none answers.
    pub(super) async fn look_at_primary(&self) -> bool {
        self.node.cluster.primary() == Primary::Here
            || self.confirm.ask(Instant::now()).await.is_some()
    }

    /// Answers a client.
    pub(super) async fn serve(
        self: Arc<Self>,
        request: Request<Incoming>,
        client: Client,
    ) -> Answer {
        let inbound = Inbound::from_client(request, &client, self.config.timeouts.read);
        let mut inbound = match inbound {
            Ok(inbound) => inbound,
            Err(answer) => return as_last(*answer),
        };
        let started = inbound.started;
        let why = self.route(&mut inbound, false);
        let is_check = why != Why::Health
            && inbound.method.is_safe()
            && super::health::is_check(&self.config, inbound.path.path(), &inbound.headers);
        let why = if is_check { Why::Health } else { why };
        let unanswered = (why != Why::Health).then(|| self.requests.note_client(started));
        let running = (why != Why::Health).then(|| {
            spans::begin(&mut inbound);
            self.requests.run(&mut inbound)
        });
        let may_write = !inbound.method.is_safe() || !why.is_listed();
        let _write = (why != Why::Health && may_write).then(|| self.writes.lock().subscribe());
        let has_memory = why == Why::Health || inbound.take_memory(&self.budget()).await;
        let mut answer = match why {
            _ if !has_memory => no_memory(),
            _ if is_check => Box::pin(self.answer_check(&mut inbound)).await,
            Why::Passthrough if self.may_read() => {
                let is_safe = inbound.is_safe();
                drive(&self, &mut inbound, Goal::Passthrough { is_safe }).await
            }
            Why::Health => Box::pin(self.check().answer(inbound.path.query())).await,
            _ => match self.read_options(&mut inbound).await {
                Ok(()) if why.place() == RunsOn::Primary && self.config.routing.has_cache => {
                    Box::pin(self.reuse_or_forward(&mut inbound)).await
                }
                Ok(()) if why.place() == RunsOn::Primary => {
                    drive(&self, &mut inbound, Goal::Primary).await
                }
                Ok(()) if !routing::is_safe(&inbound.method) => {
                    inbound.routed.why = Why::Method;
                    drive(&self, &mut inbound, Goal::Primary).await
                }
                Ok(()) => drive(&self, &mut inbound, Goal::Read).await,
                Err(why) => bad_request(&why),
            },
        };
        self.forget_home(&inbound, &mut answer);
        if inbound.method == Method::POST {
            let client = challenges::client(&inbound);
            (self.observer.challenges.lock()).note_post(client, answer.status());
        }
        if let Some(request) = unanswered {
            self.requests.note_response(request, &answer);
        }
        if self.config.debug {
            tracing::info!(
                method = %inbound.method, path = inbound.path.path(), class = ?why.class(), ?why,
                status = answer.status().as_u16(), elapsed_us = started.elapsed().as_micros(), "proxied"
            );
        }
        let is_upgrade = answer.status() == StatusCode::SWITCHING_PROTOCOLS;
        if !inbound.via.is_http2 && !is_upgrade && self.node.health.condition().is_draining() {
            // A balancer of connections can send the client elsewhere only with a new connection.
            answer = as_last(answer);
        }
        answer.body_mut().running = running;
        self.deliver(&mut inbound, answer)
    }

    /// Answers a node, if this one is the primary or the home of the session.
    pub(super) async fn serve_for_node(&self, request: Request<Incoming>) -> Answer {
        let (mut inbound, cluster) = match Inbound::from_node(request, self.config.timeouts.read) {
            Ok(inbound) => inbound,
            Err(answer) => return as_last(*answer),
        };
        match self.node.cluster.cluster_id() {
            Some(ours) if ours == cluster => {}
            Some(_) => return Refusal::OtherCluster.answer(),
            // A node with an empty disk may have the address of the former primary.
            None => return Refusal::NotPrimary.answer(),
        }
        if !inbound.take_memory(&self.budget()).await {
            return no_memory();
        }
        spans::begin(&mut inbound);
        let running = self.requests.run(&mut inbound);
        if let Err(why) = self.read_options(&mut inbound).await {
            return bad_request(&why);
        }
        self.route(&mut inbound, true);
        let cluster = &self.node.cluster;
        let is_elected = || cluster.primary() != Primary::Here && cluster.is_taking_over();
        while is_elected() && inbound.started.elapsed() < TAKEOVER {
            let changed = cluster.primary_changed();
            if is_elected() {
                let _ = tokio::time::timeout(RECHECK, changed).await;
            }
        }
        let deadline = Instant::now() + self.config.timeouts.wait;
        let is_for_home = inbound.via.detour == Some(Detour::Home) && self.is_home(&inbound);
        let commit_count = self.node.requests.commit_count();
        // The sessions of a draining node move to the primary, as they would after its stop.
        let here = if is_for_home && !self.node.health.condition().is_draining() {
            let current = self.make_current(inbound.started, &inbound.options).await;
            (matches!(current, Current::Yes) && self.may_read()).then_some(Here::AtOnce)
        } else {
            Some(Here::AsPrimary(deadline))
        };
        let mut answer = match here {
            Some(here) => drive(self, &mut inbound, Goal::ForNode(here)).await,
            None => Refusal::NotPrimary.answer(),
        };
        answer.headers_mut().extend(match inbound.via.detour {
            Some(Detour::Unproven) => Some((headers::PAGES, self.classifier.version().into())),
            Some(Detour::Write) if self.node.requests.commit_count() != commit_count => {
                Some((headers::COMMITTED, HeaderValue::from(1)))
            }
            _ => None,
        });
        self.requests.note_own(&answer);
        answer.body_mut().running = Some(running);
        match inbound.is_grpc {
            true => self.deliver(&mut inbound, grpc::pack(answer)),
            false => self.deliver(&mut inbound, answer),
        }
    }

    /// Decides where a request runs, and notes that in it.
    fn route(&self, inbound: &mut Inbound, is_forwarded: bool) -> Why {
        inbound.options.session =
            Session::of(&inbound.headers, &self.config.routing.session_cookies);
        let (method, url) = (&inbound.method, &inbound.path);
        let shapes = matches!(*method, Method::GET | Method::HEAD).then(|| {
            let mut shapes = Shapes::of(url, sessions::has_credentials(&inbound.headers));
            shapes.begins_visit = sessions::begins_visit(&inbound.headers);
            shapes
        });
        let is_local = (shapes.as_ref()).and_then(|shapes| self.classifier.visit(shapes));
        let asked = Asked {
            method,
            path: url.path(),
            session: inbound.options.session,
            is_forwarded,
            is_endless: inbound.is_endless(),
            is_paired: sessions::is_paired(url, &inbound.headers),
            is_local: is_local == Some(true),
        };
        let may_write = matches!(inbound.via.detour, Some(Detour::Unproven | Detour::Write));
        let why = routing::route(&asked, &self.config);
        let is_listed = why.is_listed() && !may_write;
        let why = match why {
            _ if !is_forwarded || why.place() != RunsOn::Local => why,
            _ if may_write => Why::Unproven,
            _ => Why::StandIn,
        };
        // A handler may leave out its write for a HEAD.
        let teaches = matches!(why, Why::Proven | Why::Unproven) && method == Method::GET;
        let may_work_once = shapes.as_ref().is_some_and(Shapes::may_work_once);
        inbound.routed = Routed {
            name: litefs_rpc::pages::name(method.as_str(), url.path(), url.query()),
            why,
            is_listed,
            has_asked_primary: false,
            is_forwarded,
            is_writer: is_local.map_or(may_work_once, |is_local| !is_local),
            shapes: shapes.filter(|_| teaches),
        };
        inbound.set_may_write(may_write);
        why
    }

    /// Completes any response, the program's or the proxy's own.
    #[expect(clippy::disallowed_methods, reason = "a deadline")]
    fn deliver(&self, inbound: &mut Inbound, mut answer: Answer) -> Answer {
        spans::note_status(&mut inbound.span, answer.status());
        cors::allow(&inbound.headers, answer.headers_mut());
        self.sign(&mut answer);
        let is_upgrade = answer.status() == StatusCode::SWITCHING_PROTOCOLS;
        if !inbound.body.is_done() && !inbound.via.is_http2 && !is_upgrade {
            // hyper closes a connection with an unread body. A next request on it would be lost.
            answer = as_last(answer);
        }
        answer.body_mut().databases = inbound
            .kept
            .databases
            .take()
            .filter(|_| !inbound.is_endless());
        let deadline = (self.config.timeouts.write).map(|limit| (inbound.started + limit).into());
        answer.body_mut().deadline = deadline.map(|at| Box::pin(tokio::time::sleep_until(at)));
        answer.map(|body| body.keeping(std::mem::take(&mut inbound.kept.memory)))
    }

    /// Names this node in a response that it served, if the operator wants that.
    fn sign(&self, answer: &mut Answer) {
        if !self.config.shows_served_by || answer.extensions().get::<Relayed>().is_some() {
            return;
        }
        for (name, text) in [
            (headers::NODE, &self.me.hostname),
            (headers::REGION, &self.me.region),
        ] {
            if let Some(value) = HeaderValue::try_from(text)
                .ok()
                .filter(|value| !value.is_empty())
            {
                answer.headers_mut().insert(name, value);
            }
        }
    }

    fn replay(&self) -> Option<Answer> {
        let instance = self.node.cluster.primary_hostname()?;
        let value = HeaderValue::try_from(format!("instance={instance}")).ok()?;
        let mut answer = Response::new(AnswerBody::ours(""));
        answer.headers_mut().insert(headers::FLY_REPLAY, value);
        Some(answer)
    }

    /// Returns where this node is in the client's databases, in the files, and in `names`.
    fn here(&self, caller: &Token, mut names: Vec<DbName>) -> Token {
        if self.node.databases.has_files() && !names.iter().any(DbName::is_files) {
            names.push(DbName::files());
        }
        for (db, _) in caller.iter() {
            if !names.contains(db) {
                names.push(db.clone());
            }
        }
        self.positions.token(&names)
    }
}
