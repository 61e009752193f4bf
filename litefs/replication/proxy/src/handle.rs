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
//! `routing` says which reads are local, and `current` has their waits. `start` and `detour` take
//! reads to other nodes, and `relay` sends a request there. `issue` makes the token.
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

mod challenges;
mod current;
mod detour;
mod held;
mod issue;
mod observations;
mod options;
mod pages;
mod relay;
mod start;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::OptionFuture;
use hyper::body::Incoming;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use tokio::time::timeout_at;

use self::current::Current;
pub use self::observations::ProgramObservations;
use super::answer::{
    Answer, Refusal, Relayed, bad_body, bad_request, body_lost, no_memory, no_primary, no_release,
    outcome_unknown, say,
};
use super::body::AnswerBody;
use super::cookies::Issued;
use super::forwarded::Client;
use super::freshness::Confirm;
use super::headers;
use super::health::Health;
use super::hold::Hold;
use super::hosts::Hosts;
use super::inbound::{Detour, Inbound};
use super::last::Last;
use super::learning::{PageClassifier, Routed, Shapes};
use super::links::SendError;
use super::nodes::Nodes;
use super::port::{Identity, NodePorts, Primary, Service};
use super::positions::Positions;
use super::program::Program;
use super::routing::{self, Asked, Class, RunsOn, Why};
use super::sessions::Session;
use super::streams::Streams;
use super::token::Token;
use super::{cors, grpc, requests, sessions, spans, upgrade};
use litefs_base::DbName;
use litefs_base::timeouts::{DEPLOY_HOLD, TARGET_PATIENCE};
use litefs_base::wait::RECHECK;
use litefs_config::{self as config, Consistency, Redirect};
use litefs_net::as_last;
use litefs_traces as traces;

/// A shorter wait for a position gets no span.
const NOTABLE_WAIT: Duration = Duration::from_millis(1);
const TARGET_PACE: Duration = Duration::from_millis(100);
/// Tries of a request that breaks off, where it is safe to repeat.
const SAFE_TRIES: u32 = 3;
/// The shortest and the longest pause before the primary is tried again, unless another is known.
const RETRY: Duration = Duration::from_millis(25);
const LONGEST_RETRY: Duration = Duration::from_millis(500);
/// How often is looked whether there is one, beside being told.
const UNKNOWN: Duration = Duration::from_millis(200);
/// How long a node that was elected holds a forwarded request until it takes writes. A refusal
/// would cost the request another round trip.
const TAKEOVER: Duration = Duration::from_secs(2);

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

/// What became of a request that this node's program should answer.
enum Local {
    Answered(Response<Incoming>),
    /// The program does not answer. The client gets an error, or the primary's response.
    Failed(Answer),
    /// This node is not primary any more, and the program has not seen the request.
    NotPrimary,
}

/// Why a request goes to this node's program.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reason {
    Passthrough,
    /// This node is current enough. The primary could answer too.
    Current,
    /// This node is the primary, and has to be so when the request is sent.
    Primary,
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
            Why::Passthrough if self.may_read() => self.pass_through(&mut inbound).await,
            Why::Health => Box::pin(self.check().answer(inbound.path.query())).await,
            _ => match self.read_options(&mut inbound).await {
                Ok(()) if why.place() == RunsOn::Primary && self.config.routing.has_cache => {
                    Box::pin(self.reuse_or_forward(&mut inbound)).await
                }
                Ok(()) if why.place() == RunsOn::Primary => self.forward(&mut inbound).await,
                Ok(()) if !routing::is_safe(&inbound.method) => {
                    inbound.routed.why = Why::Method;
                    self.forward(&mut inbound).await
                }
                Ok(()) => self.read(&mut inbound).await,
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
        let answer = if is_for_home && !self.node.health.condition().is_draining() {
            match self.make_current(inbound.started, &inbound.options).await {
                Current::Yes if self.may_read() => self.answer(&mut inbound, None).await,
                _ => None,
            }
        } else {
            self.answer_as_primary(&mut inbound, deadline).await
        };
        let mut answer = answer.unwrap_or_else(|| Refusal::NotPrimary.answer());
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

    async fn pass_through(&self, inbound: &mut Inbound) -> Answer {
        if inbound.is_safe()
            && let Some(answer) = self.answer_while_starting(inbound).await
        {
            return answer;
        }
        match self.to_target(inbound, Reason::Passthrough, None).await {
            Local::Answered(answer) => {
                (self.classifier.begin(inbound.routed.clone())).note_head(answer.status());
                upgrade::pass(inbound, answer)
            }
            Local::Failed(answer) => answer,
            Local::NotPrimary => no_primary(false),
        }
    }

    async fn read(&self, inbound: &mut Inbound) -> Answer {
        if !self.may_read() {
            return Box::pin(self.answer_from_current(inbound)).await;
        }
        if inbound.routed.why.place() != RunsOn::Local
            && !self.is_home(inbound)
            && let Some(answer) = Box::pin(self.first_answer(inbound)).await
        {
            return answer;
        }
        if let Some(answer) = self.answer_while_starting(inbound).await {
            return answer;
        }
        if let Some(answer) = self.answer_while_stale(inbound).await {
            return answer;
        }
        loop {
            let span = (inbound.span).child("wait for position", traces::Kind::Internal);
            let current = self.make_current(inbound.started, &inbound.options).await;
            span.end_if_longer(NOTABLE_WAIT);
            let leased_epoch = match current {
                _ if !self.may_read() => return self.forward(inbound).await,
                Current::Yes => None,
                Current::InEpoch(epoch) => Some(epoch),
                Current::No => return self.forward(inbound).await,
            };
            inbound.routed.has_asked_primary =
                inbound.options.is_tokenless && leased_epoch.is_none();
            if let Some(answer) = self.answer(inbound, leased_epoch).await {
                return answer;
            }
            let patience = self.config.timeouts.primary_redirect + self.config.timeouts.wait;
            if inbound.started.elapsed() >= patience || !inbound.body.is_whole() {
                return no_primary(true);
            }
        }
    }

    /// Has the primary answer, whoever that is.
    async fn forward(&self, inbound: &mut Inbound) -> Answer {
        let is_behind = inbound.routed.why.place() != RunsOn::Primary && !inbound.may_write();
        let mut deadline = Instant::now() + self.config.timeouts.primary_redirect;
        loop {
            let (changed, began) = (self.node.cluster.primary_changed(), Instant::now());
            let answer = match self.node.cluster.primary() {
                Primary::Here => self.answer_as_primary(inbound, deadline).await,
                _ => self.hand_to_primary(inbound).await,
            };
            if let Some(answer) = answer {
                return answer;
            }
            let now = Instant::now();
            let awaits_release = self.node.health.service() != Service::All;
            if awaits_release {
                deadline = deadline.max(inbound.started + DEPLOY_HOLD);
            }
            if now >= deadline {
                return if awaits_release {
                    no_release()
                } else {
                    no_primary(is_behind)
                };
            }
            if !inbound.body.is_whole() {
                return body_lost();
            }
            let pause = match self.node.cluster.primary() {
                // A handoff that came to nothing is told to nobody.
                Primary::Unknown => UNKNOWN.min(deadline - now),
                // A request on its way to a far node that refuses it misses the next primary.
                _ => (now - began)
                    .clamp(RETRY, LONGEST_RETRY)
                    .min(deadline - now),
            };
            let _ = tokio::time::timeout(pause, changed).await;
        }
    }

    /// Has this node's program answer as the primary's. Nothing if this node is not the primary, or
    /// has no right to answer a read by then.
    async fn answer_as_primary(&self, inbound: &mut Inbound, deadline: Instant) -> Option<Answer> {
        let mut leased_epoch = None;
        if inbound.routed.why.class() == Class::Read {
            let lead = self.lead(&inbound.options.token, inbound.options.level);
            leased_epoch = Some(timeout_at(deadline.into(), lead).await.ok()??);
        }
        self.answer(inbound, leased_epoch).await
    }

    /// Returns whether a read has an epoch, and this node no longer has its lease.
    fn is_over(&self, leased_epoch: Option<u64>) -> bool {
        leased_epoch.is_some() && self.node.cluster.leased_epoch() != leased_epoch
    }

    /// Has this node's program answer. Nothing if a write came after this node was primary, or if a
    /// read's epoch is over and the read may run elsewhere.
    async fn answer(&self, inbound: &mut Inbound, leased_epoch: Option<u64>) -> Option<Answer> {
        let (class, level) = (inbound.routed.why.class(), inbound.options.level);
        let before = (class == Class::Read && level == Consistency::Eventual)
            .then(|| self.here(&inbound.options.token, self.streams.recent.newest().names));
        let reason = match class == Class::Write || leased_epoch.is_some() {
            true => Reason::Primary,
            false => Reason::Current,
        };
        let primary = self.node.cluster.primary();
        // A transaction that reads first would not wait for a lent database. Even a local page may
        // write.
        if self.me.forwards_writes
            && !matches!(inbound.routed.why, Why::ListedLocal | Why::Options)
            && primary == Primary::Here
        {
            inbound.kept.databases = None;
            let turn = self
                .node
                .requests
                .take_turn(&inbound.method, inbound.path.as_str());
            inbound.kept.databases = Some(turn.await);
        }
        let was_held = class == Class::Write && self.node.health.deploy_age() < 2 * TAKEOVER;
        let place = OptionFuture::from(was_held.then(|| self.program.queue())).await;
        let mut run = self.classifier.begin(inbound.routed.clone());
        let mut answer = match self.to_target(inbound, reason, leased_epoch).await {
            Local::NotPrimary => return None,
            Local::Failed(answer) => return Some(answer),
            Local::Answered(answer) => answer,
        };
        drop(place);
        // The lease held after the request had come, so this response meets every level. A
        // repetition is only newer.
        if self.is_over(leased_epoch) && self.may_repeat(inbound).await {
            return None;
        }
        if answer.status().is_server_error() && self.has_met_handoff(inbound, &primary).await {
            // Its repetition may wait for the handoff, which must not wait for it.
            drop((answer, run, inbound.kept.databases.take()));
            return Some(match self.detour(inbound).await {
                Some(answer) => answer,
                None => Box::pin(self.forward(inbound)).await,
            });
        }
        self.pages
            .note(inbound, answer.status(), self.node.health.lag_ms());
        (self.health).note_visit(&self.config, inbound, answer.status());
        let content = answer.headers().get(CONTENT_TYPE);
        run.is_bound = self.begins_session(inbound, answer.headers())
            || content.is_some_and(|it| it.as_bytes().starts_with(b"text/event-stream"));
        let is_replicas = reason == Reason::Current && self.node.cluster.leased_epoch().is_none();
        if is_replicas {
            self.note_home(inbound, answer.headers_mut());
            if headers::names_in(answer.headers(), &CACHE_CONTROL, "no-store") {
                let client = challenges::client(inbound);
                (self.observer.challenges.lock()).note_page(client, &inbound.routed.name);
            }
        }
        Some(self.finish(inbound, answer, before, run).await)
    }

    /// Makes one try to have another node answer as the primary.
    async fn hand_to_primary(&self, inbound: &mut Inbound) -> Option<Answer> {
        match self.node.cluster.primary() {
            Primary::At(_) if self.config.redirect == Redirect::FlyReplay => self.replay(),
            // The primary must neither repeat such a read nor hand its role over beneath it.
            Primary::At(url) if inbound.may_write() => {
                self.try_on_primary(inbound, &url).await.ok()
            }
            Primary::At(url) => (self.to_node(inbound, &url, None).await)
                .inspect_err(|why| tracing::debug!(%url, why, "the primary is tried again"))
                .ok(),
            Primary::Here | Primary::Unknown => None,
        }
    }

    fn replay(&self) -> Option<Answer> {
        let instance = self.node.cluster.primary_hostname()?;
        let value = HeaderValue::try_from(format!("instance={instance}")).ok()?;
        let mut answer = Response::new(AnswerBody::ours(""));
        answer.headers_mut().insert(headers::FLY_REPLAY, value);
        Some(answer)
    }

    /// Hands a request to this node's program. A read with an epoch begins only within it.
    async fn to_target(&self, inbound: &mut Inbound, reason: Reason, epoch: Option<u64>) -> Local {
        let target = self.config.target.authority();
        let deadline = Instant::now() + TARGET_PATIENCE;
        // A handoff waits for these requests, because the next primary must not repeat them.
        let is_write = reason == Reason::Primary && !inbound.method.is_safe()
            || inbound.may_write()
            || inbound.routed.why == Why::PrimaryOnly && !inbound.is_endless();
        let mut broken = 0;
        loop {
            let in_flight = self.node.requests.begin_request(is_write, &inbound.method);
            if reason == Reason::Current && !self.may_read()
                || reason == Reason::Primary
                    && (!self.node.cluster.confirm_lease().await
                        || self.node.cluster.primary() != Primary::Here
                        || self.is_over(epoch))
            {
                return Local::NotPrimary;
            }
            let history = self.note_history(inbound);
            inbound.via.ran_at = Some(self.classifier.sample());
            let sent = match self.node.gate.is_program_outdated() {
                true => Err(SendError::Refused(
                    "it restarts after a failover".to_owned(),
                )),
                false => spans::ask_program(&self.program, inbound).await,
            };
            (inbound.via.ran_at).take_if(|_| matches!(sent, Err(SendError::Refused(_))));
            let error = match sent {
                Ok(mut answer) => {
                    if reason != Reason::Passthrough {
                        let is_shown =
                            inbound.via.can_show && upgrade::is_lasting(inbound, &answer);
                        answer.extensions_mut().insert(Hold {
                            node: self.node.gate.clone(),
                            history,
                            asked_at: inbound.started,
                            claim: inbound.claim().cloned(),
                            is_early: inbound.via.can_hold,
                            streams: is_shown.then(|| self.streams.clone()),
                        });
                    }
                    if reason == Reason::Primary {
                        upgrade::end_with_primary(inbound, &mut answer, &self.node, None);
                    }
                    self.has_program_answered.store(true, Ordering::Relaxed);
                    self.health.note(answer.status());
                    // Only nodes say so.
                    answer.headers_mut().remove(headers::REFUSED);
                    litefs_rpc::early::strip(answer.headers_mut());
                    if let Some(in_flight) = in_flight {
                        answer.extensions_mut().insert(in_flight);
                    }
                    return Local::Answered(answer);
                }
                Err(error) => error,
            };
            match &error {
                SendError::Full => {
                    let advice = "raise `memory` in litefs.yml if it lasts";
                    return Local::Failed(say(
                        StatusCode::SERVICE_UNAVAILABLE,
                        error.why(),
                        advice,
                    ));
                }
                SendError::Refused(_) if inbound.via.detour.is_some() => {
                    return Local::Failed(Refusal::NoProgram.answer());
                }
                SendError::Refused(_) if Instant::now() < deadline => {
                    // A page that the primary served needs its static files too.
                    let is_early_passthrough = reason == Reason::Passthrough
                        && inbound.is_safe()
                        && !self.has_program_answered.load(Ordering::Relaxed);
                    if (reason == Reason::Current || is_early_passthrough)
                        && let Some(answer) = self.detour(inbound).await
                    {
                        return Local::Failed(answer);
                    }
                    #[expect(clippy::disallowed_methods, reason = "polls the program")]
                    tokio::time::sleep(TARGET_PACE).await;
                }
                SendError::Refused(why) | SendError::Connect(why) => {
                    return Local::Failed(no_program(target.as_str(), why));
                }
                SendError::Broken(why) => {
                    if let Some(fault) = inbound.body.fault() {
                        return Local::Failed(bad_body(fault));
                    }
                    broken += 1;
                    if broken >= SAFE_TRIES || !self.may_repeat(inbound).await {
                        return Local::Failed(outcome_unknown("the program", why));
                    }
                }
            }
        }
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

fn no_program(target: &str, why: &str) -> Answer {
    say(
        StatusCode::BAD_GATEWAY,
        &format!(
            "the program at {target} cannot be reached ({why}); nothing of this request was done"
        ),
        "check that it runs, and listens at proxy.target",
    )
}
