//! The HTTP client: [`Pool`] keeps its connections, and [`send_once`] uses one for a single
//! request. The proxy adds its own settings to [`pool_builder`].

use std::error::Error;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper::http::request;
use hyper::{Request, Response};
use hyper_util::client::legacy;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};

use super::Stream;
use super::dial::{Connector, Dialer, in_time};

/// How long an idle connection to a node is kept. The node closes it after ten seconds.
pub const NODE_IDLE: Duration = Duration::from_secs(6);
/// How long each step of a new connection may take. Linux repeats a lost SYN after a second.
const CONNECT: Duration = Duration::from_secs(3);
/// The longest answer: a node's status lists all databases, for itself and for each replica.
const MAX_ANSWER_LEN: usize = 256 << 20;

/// Connections to other nodes.
#[derive(Debug, Clone)]
pub struct Pool(legacy::Client<Connector, Full<Bytes>>);

impl Pool {
    /// Makes an empty pool.
    #[must_use]
    pub fn new(dialer: &Dialer) -> Pool {
        let mut builder = pool_builder();
        builder.pool_idle_timeout(NODE_IDLE);
        Pool(builder.build(dialer.within(CONNECT).with_keepalive()))
    }

    /// Sends a request and reads the whole answer, whatever its status.
    ///
    /// # Errors
    /// No whole answer came within `patience`. The node may have done the request.
    pub fn ask(
        &self,
        head: request::Builder,
        body: Bytes,
        patience: Duration,
    ) -> BoxFuture<'_, io::Result<Response<Bytes>>> {
        // The crate that awaits an `async fn` compiles it, and so all of hyper's client.
        Box::pin(self.exchange(head, body, patience))
    }

    async fn exchange(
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

/// Returns the settings that all pools begin with.
#[must_use]
pub fn pool_builder() -> legacy::Builder {
    let mut builder = legacy::Client::builder(TokioExecutor::new());
    builder.pool_timer(TokioTimer::new());
    builder
}

/// Sends a request over a connection of its own. Both bodies are streamed, and the answer may
/// upgrade the connection.
///
/// # Errors
/// The exchange broke off. The other end may have done the request.
pub fn send_once<B>(
    stream: Stream,
    request: Request<B>,
) -> BoxFuture<'static, hyper::Result<Response<Incoming>>>
where
    B: Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    let request = request.map(|body| UnsyncBoxBody::new(body.map_err(io::Error::other)));
    send_boxed(stream, request)
}

/// Takes one type of body and boxes its future, so that only this crate compiles the connection.
fn send_boxed(
    stream: Stream,
    request: Request<UnsyncBoxBody<Bytes, io::Error>>,
) -> BoxFuture<'static, hyper::Result<Response<Incoming>>> {
    Box::pin(async move {
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // The task ends with an upgrade, with the body of the answer, or when that body is dropped.
        tokio::spawn(connection.with_upgrades());
        sender.send_request(request).await
    })
}

/// Reads the whole body of a response.
///
/// # Errors
/// Fails if the transfer is interrupted, or if the body is longer than `max_len` bytes.
pub async fn read_body(
    response: Response<Incoming>,
    max_len: usize,
) -> Result<Bytes, Box<dyn Error + Send + Sync>> {
    let body = Limited::new(response.into_body(), max_len);
    Ok(body.collect().await?.to_bytes())
}
