//! Answers `GET /litefs/health`, by which a balancer chooses nodes.
//!
//! Only `ready` is 200 by default, because a rolling deploy takes 200 as the sign to stop the next
//! node. `?accept=` lists further states that are good enough for the caller.

use std::time::{Duration, Instant};

use hyper::header::{self, HeaderValue};
use hyper::{Response, StatusCode};
use tokio::net::TcpStream;

use super::answer::Answer;
use super::body::AnswerBody;
use super::links::CONNECT;
use super::port::{Primary, ProxyNode};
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
    pub(super) node: &'a dyn ProxyNode,
    pub(super) health: &'a Health,
    pub(super) have_programs_started: bool,
    /// Another node is the primary, and responds.
    pub(super) can_forward: bool,
}

/// Knows when the program was last probed, and whether it listened.
#[derive(Default)]
pub(super) struct Health(tokio::sync::Mutex<Option<(Instant, bool)>>);

impl Check<'_> {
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
        if node.is_draining() {
            return Some((State::Draining, "this node is about to stop".to_owned()));
        }
        let should_listen = !config.is_primary_only || node.primary() == Primary::Here;
        // A replica does not run the program of `if-primary`, and forwards well without it.
        let counts = |illness: &Illness| should_listen || illness.cause.is_of_disk();
        if let Some(illness) = node.illness().filter(counts) {
            return Some((State::Ill, illness.why));
        }
        let without_program = match self.can_forward {
            true => State::Forwarding,
            false => State::Starting,
        };
        if !node.has_caught_up() && (self.can_forward || !self.have_programs_started) {
            return Some((
                without_program,
                "this node has not caught up yet".to_owned(),
            ));
        }
        if node.awaits_vote() {
            // A deploy must not stop the old voters before the new ones can take their place.
            return Some((without_program, "this node has no vote yet".to_owned()));
        }
        if let Some(held) = node.held_output().filter(|_| should_listen) {
            // Every visitor can read this, so it names no database.
            let why = format!("{}: {}", held.why(), held.cause.remedy());
            return Some((State::Held, why));
        }
        match config.max_lag.map(|limit| (limit, node.lag_ms())) {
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
        let why = "the program does not listen at proxy.target";
        (should_listen && !self.probe(config.target.authority().as_str()).await)
            .then(|| (without_program, why.to_owned()))
    }

    async fn probe(&self, target: &str) -> bool {
        let mut last = self.health.0.lock().await;
        if let Some((_, listens)) = last.filter(|(at, _)| at.elapsed() < REMEMBERED) {
            return listens;
        }
        let connected = tokio::time::timeout(CONNECT, TcpStream::connect(target)).await;
        let listens = matches!(connected, Ok(Ok(_)));
        *last = Some((Instant::now(), listens));
        listens
    }
}
