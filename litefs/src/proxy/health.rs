//! Answers `GET /litefs/health`, by which a balancer chooses nodes.

use std::time::{Duration, Instant};

use hyper::header::{self, HeaderValue};
use hyper::{Response, StatusCode};
use tokio::net::TcpStream;

use super::answer::Answer;
use super::body::AnswerBody;
use super::links::CONNECT;
use super::port::{Primary, ProxyNode};
use crate::config;

/// Checks within this time share one connection to the program.
const REMEMBERED: Duration = Duration::from_millis(250);

/// Knows when the program was last probed, and whether it listened.
#[derive(Default)]
pub(super) struct Health(tokio::sync::Mutex<Option<(Instant, bool)>>);

impl Health {
    pub(super) async fn answer(&self, config: &config::Proxy, node: &dyn ProxyNode) -> Answer {
        let (status, text) = match self.fault(config, node).await {
            Some(fault) => (StatusCode::SERVICE_UNAVAILABLE, fault),
            None => (StatusCode::OK, "OK".to_owned()),
        };
        let mut answer = Response::new(AnswerBody::ours(text + "\n"));
        *answer.status_mut() = status;
        let headers = answer.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        answer
    }

    async fn fault(&self, config: &config::Proxy, node: &dyn ProxyNode) -> Option<String> {
        if let Some((limit, lag)) = config.max_lag.zip(node.lag_ms())
            && u128::from(lag.unsigned_abs()) > limit.as_millis()
        {
            return Some(format!("lag is {lag} ms, more than proxy.max-lag"));
        }
        let should_listen = !config.is_primary_only || node.primary() == Primary::Here;
        (should_listen && !self.probe(config.target.authority().as_str()).await)
            .then(|| "the program does not listen at proxy.target".to_owned())
    }

    async fn probe(&self, target: &str) -> bool {
        let mut last = self.0.lock().await;
        if let Some((_, listens)) = last.filter(|(at, _)| at.elapsed() < REMEMBERED) {
            return listens;
        }
        let connected = tokio::time::timeout(CONNECT, TcpStream::connect(target)).await;
        let listens = matches!(connected, Ok(Ok(_)));
        *last = Some((Instant::now(), listens));
        listens
    }
}
