//! Requests to other nodes that fit in memory, over connections that are kept.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::Response;
use hyper::http::request;
use hyper_util::client::legacy;
use hyper_util::rt::{TokioExecutor, TokioTimer};

use super::dial::{Connector, Dialer, in_time};

/// How long an idle connection to a node is kept. The node closes it after ten seconds.
pub const NODE_IDLE: Duration = Duration::from_secs(6);
/// How long it may take to connect.
const CONNECT: Duration = Duration::from_secs(1);
/// The longest answer: a node's status lists all databases, for itself and for each replica.
const MAX_ANSWER_LEN: usize = 256 << 20;

/// Connections to other nodes.
#[derive(Debug, Clone)]
pub struct Pool(legacy::Client<Connector, Full<Bytes>>);

impl Pool {
    /// Makes an empty pool.
    #[must_use]
    pub fn new(dialer: &Dialer) -> Pool {
        let mut builder = legacy::Client::builder(TokioExecutor::new());
        builder
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(NODE_IDLE);
        Pool(builder.build(dialer.within(CONNECT).with_keepalive()))
    }

    /// Sends a request and reads the whole answer, whatever its status.
    ///
    /// # Errors
    /// No whole answer came within `patience`. The node may have done the request.
    pub async fn ask(
        &self,
        head: request::Builder,
        body: Bytes,
        patience: Duration,
    ) -> io::Result<Response<Bytes>> {
        let request = head.body(Full::new(body)).map_err(io::Error::other)?;
        let exchange = async {
            let answer = self.0.request(request).await.map_err(io::Error::other)?;
            let (head, body) = answer.into_parts();
            let body = Limited::new(body, MAX_ANSWER_LEN).collect().await;
            Ok(Response::from_parts(
                head,
                body.map_err(io::Error::other)?.to_bytes(),
            ))
        };
        in_time(patience, exchange).await?
    }
}
