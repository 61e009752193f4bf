//! Answers `GET /litefs/health`, by which a balancer chooses nodes.
//!
//! Only `ready` is 200 by default, because a rolling deploy takes 200 as the sign to stop the next
//! node. `?accept=` lists further states that are good enough for the caller.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hyper::header::{self, HeaderValue};
use hyper::{HeaderMap, Response, StatusCode};

use super::answer::Answer;
use super::body::AnswerBody;
use super::check::{Checked, Page};
use super::hosts::{Host, Hosts};
use super::inbound::Inbound;
use super::links::CONNECT;
use super::port::{NodePorts, Primary, Readiness, Service};
use litefs_base::illness::Illness;
use litefs_config as config;

/// Checks within this time share one connection to the program.
const REMEMBERED: Duration = Duration::from_millis(250);

/// The header that names the state.
const STATE: &str = "litefs-health";

/// How a node stands to its clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// Neither its own program nor that of a primary can answer.
    Starting,
    /// The primary answers in the place of its program.
    Forwarding,
    /// Its own program answers, from current databases.
    Ready,
    /// Its databases are older than `proxy.max-lag`.
    Behind,
    /// It holds the responses of its program, which then fail (`durability: gated`).
    Held,
    Ill,
    /// It is about to stop, and wants no more clients.
    Draining,
}

impl State {
    fn name(self) -> &'static str {
        match self {
            State::Starting => "starting",
            State::Forwarding => "forwarding",
            State::Ready => "ready",
            State::Behind => "behind",
            State::Held => "held",
            State::Ill => "ill",
            State::Draining => "draining",
        }
    }

    fn is_accepted_by(self, query: Option<&str>) -> bool {
        let pairs = query.into_iter().flat_map(|query| query.split('&'));
        let lists = pairs.filter_map(|pair| pair.strip_prefix("accept="));
        let mut names = lists.flat_map(|list| list.split(','));
        self == State::Ready || names.any(|name| name == self.name())
    }
}

/// One check of a node.
pub(super) struct Check<'a> {
    pub(super) config: &'a config::Proxy,
    pub(super) node: &'a NodePorts,
    pub(super) health: &'a Health,
    pub(super) have_programs_started: bool,
    /// Another node is the primary, and responds.
    pub(super) can_forward: bool,
}

/// What is known of the program.
pub(super) struct Health {
    pub(super) hosts: Arc<Hosts>,
    /// When it was last probed, and what was wrong.
    last: tokio::sync::Mutex<Option<(Instant, Option<String>)>>,
    /// Its last response was below 500, so a connection is proof enough.
    is_proven: AtomicBool,
}

impl Health {
    pub(super) fn new(hosts: Hosts) -> Health {
        Health {
            hosts: Arc::new(hosts),
            last: <_>::default(),
            is_proven: AtomicBool::new(false),
        }
    }

    /// Notes the host of a visitor's success. A platform's check may name a single machine.
    pub(super) fn note_visit(&self, config: &config::Proxy, inbound: &Inbound, status: StatusCode) {
        if status.is_success()
            && config.routing.check.is_some()
            && !is_check(config, inbound.path.path(), &inbound.headers)
        {
            self.hosts.note_success(&inbound.headers, inbound.started);
        }
    }

    /// Notes the status of a response of the program.
    pub(super) fn note(&self, status: StatusCode) {
        self.is_proven
            .store(!status.is_server_error(), Ordering::Relaxed);
    }
}

/// Returns whether a read is a platform's check of this node. The page may have visitors too.
pub(super) fn is_check(config: &config::Proxy, path: &str, headers: &HeaderMap) -> bool {
    let Some(check) = &config.routing.check else {
        return false;
    };
    let agent = headers
        .get(header::USER_AGENT)
        .map_or(&[][..], HeaderValue::as_bytes);
    let is_tool = agent.is_empty() || agent.starts_with(b"curl/") || agent.starts_with(b"Wget");
    // The kubelet's probes, and Fly's checks, which Consul's agent makes.
    (["kube-probe/", "Consul Health Check"].iter()).any(|it| agent.starts_with(it.as_bytes()))
        || path == check.path()
            && path != "/"
            && is_tool
            && !super::sessions::has_credentials(headers)
}

impl Check<'_> {
    /// Returns whether this node's program is meant to serve now.
    pub(super) fn should_run(&self) -> bool {
        self.have_programs_started
            && self.node.health.service() == Service::All
            && (!self.config.is_primary_only || self.node.cluster.primary() == Primary::Here)
    }

    pub(super) async fn answer(&self, query: Option<&str>) -> Answer {
        let (state, text) = self.state().await;
        let status = match state.is_accepted_by(query) {
            true => StatusCode::OK,
            false => StatusCode::SERVICE_UNAVAILABLE,
        };
        let mut answer = Response::new(AnswerBody::ours(text + "\n"));
        *answer.status_mut() = status;
        let headers = answer.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(STATE, HeaderValue::from_static(state.name()));
        answer
    }

    /// Returns the state, and the text of the response.
    pub(super) async fn state(&self) -> (State, String) {
        match self.fault().await {
            Some((state, why)) => (state, format!("{}: {why}", state.name())),
            None => (State::Ready, "OK".to_owned()),
        }
    }

    async fn fault(&self) -> Option<(State, String)> {
        let (config, node) = (self.config, self.node);
        if node.health.condition().is_draining() {
            return Some((State::Draining, "this node is about to stop".to_owned()));
        }
        let readiness = node.health.readiness();
        let should_listen = readiness == Readiness::Own
            && (!config.is_primary_only || node.cluster.primary() == Primary::Here);
        // A replica does not run the program of `if-primary`, and forwards well without it.
        let counts = |illness: &Illness| should_listen || illness.cause.is_of_disk();
        if let Some(illness) = node.health.condition().acute_illness().filter(counts) {
            return Some((State::Ill, illness.why));
        }
        let without_program = match self.can_forward {
            true => State::Forwarding,
            false => State::Starting,
        };
        if !node.health.has_caught_up() && (self.can_forward || !self.have_programs_started) {
            return Some((
                without_program,
                "this node has not caught up yet".to_owned(),
            ));
        }
        if let Readiness::Not(why) = readiness {
            // A check that accepts `forwarding` must still stop the rollout of a bad release.
            return Some((State::Starting, why));
        }
        if let Some(why) = node.health.unfinished_start() {
            return Some((without_program, why.to_owned()));
        }
        if node.health.awaits_vote() {
            // A deploy must not stop the old voters before the new ones can take their place.
            return Some((without_program, "this node has no vote yet".to_owned()));
        }
        if let Some(held) = node
            .health
            .condition()
            .held_output()
            .filter(|_| should_listen)
        {
            // Every visitor can read this, so it names no database.
            let why = format!("{}: {}", held.why(), held.cause.remedy());
            return Some((State::Held, why));
        }
        match config.max_lag.map(|limit| (limit, node.health.lag_ms())) {
            Some((_, None)) => {
                let why = "this node has reached no primary since its start";
                return Some((State::Behind, why.to_owned()));
            }
            Some((limit, Some(lag))) if u128::from(lag.unsigned_abs()) > limit.as_millis() => {
                let why = format!("lag is {lag} ms, more than proxy.max-lag");
                return Some((State::Behind, why));
            }
            _ => {}
        }
        match should_listen {
            true => Some((without_program, self.probe().await?)),
            false => None,
        }
    }

    /// Returns what is wrong with the program.
    async fn probe(&self) -> Option<String> {
        let mut last = self.health.last.lock().await;
        if let Some((_, fault)) = last.as_ref().filter(|(at, _)| at.elapsed() < REMEMBERED) {
            return fault.clone();
        }
        // Gunicorn listens before it loads the program, also after a crash.
        let is_proven = self.health.is_proven.load(Ordering::Relaxed)
            && !self.node.health.condition().has_unproven_program();
        let asking = async {
            match is_proven || self.node.health.service() != Service::All {
                true => crate::check::connect(self.config).await.map(|_| 200),
                false => self.ask().await,
            }
        };
        let fault = match tokio::time::timeout(CONNECT, asking).await {
            Ok(Some(..500)) => None,
            Ok(Some(status)) => Some(format!("the program answers deploy.check with {status}")),
            Ok(None) => Some("the program does not listen at proxy.target".to_owned()),
            Err(_) => Some("the program does not answer at proxy.target".to_owned()),
        };
        (self.health.is_proven).fetch_and(fault.is_none(), Ordering::Relaxed);
        last.insert((Instant::now(), fault)).1.clone()
    }

    /// See [`Front::probe`](crate::Front::probe).
    pub(super) async fn ask(&self) -> Option<u16> {
        let Some(page) = Page::of(self.config) else {
            return crate::check::connect(self.config).await.map(|_| 200);
        };
        let mut status = page.glance().await?;
        self.health.hosts.note_glance(status);
        // The page may need the host of a visitor.
        let hosts = self.health.hosts.all();
        if status >= 500 && hosts.iter().any(Host::is_proven) {
            status = page.judge(&hosts).await?.status;
        }
        self.health.note(StatusCode::from_u16(status).ok()?);
        Some(status)
    }

    /// See [`Front::check`](crate::Front::check).
    pub(super) async fn judge(&self) -> Option<Checked> {
        let Some(page) = Page::of(self.config) else {
            return crate::check::connect(self.config)
                .await
                .map(|_| Checked::of(200));
        };
        let checked = page.judge(&self.health.hosts.all()).await?;
        self.health.hosts.note_verdict(&checked);
        self.health.note(StatusCode::from_u16(checked.status).ok()?);
        Some(checked)
    }
}
