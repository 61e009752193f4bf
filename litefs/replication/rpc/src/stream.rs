//! `POST /stream`: an HTTP/1.1 request that turns the connection into a replication stream, from
//! both sides.
//!
//! ```text
//! POST /stream HTTP/1.1            HTTP/1.1 101 Switching Protocols
//! Connection: upgrade        ──▶   Connection: upgrade                 ──▶ frames, both ways
//! Upgrade: litefs-stream/1         Upgrade: litefs-stream/1
//! ```

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use bytes::Bytes;
use http_body_util::Empty;
use tokio::time::timeout;

use super::error::NodeError;
use super::routes::{Content, Kind, Need, Route, Table};
use super::upgrade;
use litefs_base::complaint::is_news;
use litefs_net::read_body;
use litefs_net::{Dialer, Stream, send_once};
use litefs_stream::conn::Conn;
use litefs_stream::message::PROTOCOL;
use litefs_stream::receive::{Dial, DialError, Dialing};
use litefs_stream::send::Sender;

/// Most of an error's body that is read.
const MAX_ERROR_BODY: usize = 16 << 10;

/// Header by which the winner of an election asks for what it lacks, before it takes writes.
pub(super) const TAKEOVER: &str = "litefs-takeover";

/// The streams that a node serves.
#[derive(Clone)]
pub struct Streams {
    pub for_replicas: Arc<Sender>,
    /// Serves the winner of an election with what it lacks.
    pub for_winner: Option<Arc<Sender>>,
    /// Returns the host name of the primary, which a refusal names.
    pub primary: Arc<dyn Fn() -> Option<String> + Send + Sync>,
}

impl Streams {
    pub(super) fn close(&self) {
        self.for_replicas.close();
        if let Some(sender) = &self.for_winner {
            sender.close();
        }
    }
}

/// Declares the route.
pub fn routes(streams: Option<Streams>) -> Table {
    let route = Route::post("/stream", Need::Node, Kind::Stream)
        .does("begins replication")
        .see("internals/formats/stream.md")
        .returns(Content::Upgrade(PROTOCOL))
        .to(accept);
    Table::new(streams, [route])
}

/// Answers a replica's request and serves it once the connection is upgraded.
async fn accept(
    State(streams): State<Streams>,
    request: Request<Body>,
) -> Result<Response<Body>, NodeError> {
    let sender = match streams.for_winner {
        Some(sender) if request.headers().contains_key(TAKEOVER) => sender,
        _ => streams.for_replicas,
    };
    if upgrade::asks_for(request.headers(), PROTOCOL) && sender.epoch().is_none() {
        let primary = (streams.primary)();
        return Err(NodeError::NotPrimary { primary });
    }
    upgrade::accept(request, PROTOCOL, |upgraded| {
        serve(sender, Conn::from_upgraded(upgraded))
    })
}

/// Serves a replica until its stream ends.
pub(super) async fn serve(sender: Arc<Sender>, conn: Conn) {
    let mut replica = None;
    if let Err(e) = sender.serve(conn, &mut replica).await {
        let error = litefs_base::chain(&e);
        // A replica that is refused asks again every second.
        if replica.is_some() || is_news("admit a replica", &error) {
            tracing::info!(replica, %error, "stream to a replica ended");
        }
    }
}

/// Reaches a primary by an upgrade of HTTP.
#[derive(Debug, Clone)]
pub struct HttpDial {
    /// How this node presents itself.
    pub dialer: Dialer,
    /// Bound of each step.
    pub step_timeout: Duration,
    /// Asks for what a node that is not primary has, as the winner of an election may.
    pub is_takeover: bool,
}

impl Default for HttpDial {
    fn default() -> HttpDial {
        HttpDial {
            dialer: Dialer::Plain,
            step_timeout: Duration::from_secs(5),
            is_takeover: false,
        }
    }
}

impl Dial for HttpDial {
    fn dial<'a>(&'a self, target: &'a str) -> Dialing<'a> {
        Box::pin(self.upgrade(target, "/stream", PROTOCOL))
    }
}

impl HttpDial {
    /// Connects to a node, and has a route turn the connection over to a protocol.
    pub(super) async fn upgrade(
        &self,
        target: &str,
        path: &'static str,
        protocol: &'static str,
    ) -> Result<Conn, DialError> {
        let failed = |source: io::Error| DialError::Connect {
            target: target.to_owned(),
            source,
        };
        let host = host_header(target)?;
        let connector = self.dialer.within(self.step_timeout);
        let stream = connector.connect(target).await.map_err(failed)?;
        stream.tune();
        let mut request = Request::new(Empty::<Bytes>::new());
        *request.method_mut() = Method::POST;
        *request.uri_mut() = Uri::from_static(path);
        upgrade::name(request.headers_mut(), protocol);
        request.headers_mut().insert(header::HOST, host);
        if self.is_takeover {
            let yes = HeaderValue::from_static("1");
            request.headers_mut().insert(TAKEOVER, yes);
        }
        timeout(self.step_timeout, ask(stream, request, target))
            .await
            .unwrap_or_else(|_| Err(failed(io::ErrorKind::TimedOut.into())))
    }
}

async fn ask(
    stream: Stream,
    request: Request<Empty<Bytes>>,
    target: &str,
) -> Result<Conn, DialError> {
    let failed = |e: hyper::Error| DialError::Connect {
        target: target.to_owned(),
        source: io::Error::other(e),
    };
    let response = send_once(stream, request).await.map_err(failed)?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let status = response.status().as_u16();
        let body = read_body(response, MAX_ERROR_BODY).await;
        let body = body.unwrap_or_else(|_| Bytes::from_static(b"(no readable body)"));
        return Err(DialError::Refused {
            target: target.to_owned(),
            status,
            body: String::from_utf8_lossy(&body).trim().to_owned(),
        });
    }
    let upgraded = hyper::upgrade::on(response).await.map_err(failed)?;
    Ok(Conn::from_upgraded(upgraded))
}

/// Checks the URL of a node, and returns its `HOST:PORT`.
fn host_header(target: &str) -> Result<HeaderValue, DialError> {
    let wrong = |why: &str| DialError::Address {
        target: target.to_owned(),
        why: why.to_owned(),
    };
    let uri: Uri = target
        .parse()
        .map_err(|_| wrong("write it as http://host:port"))?;
    if uri.scheme_str() != Some("http") {
        return Err(wrong("only http:// is supported by this dialler"));
    }
    let host = uri.host().ok_or_else(|| wrong("no host"))?;
    let authority = format!("{host}:{}", uri.port_u16().unwrap_or(80));
    HeaderValue::try_from(authority).map_err(|error| wrong(&error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets() {
        let parse = |t: &str| host_header(t).map_err(|e| e.to_string());
        assert_eq!(
            parse("http://ams:20202"),
            Ok(HeaderValue::from_static("ams:20202"))
        );
        assert_eq!(
            parse("http://[::1]:7/"),
            Ok(HeaderValue::from_static("[::1]:7"))
        );
        assert_eq!(parse("http://ams"), Ok(HeaderValue::from_static("ams:80")));
        for bad in ["", "ams:20202", "https://ams:20202", "http://"] {
            let e = parse(bad).unwrap_err();
            assert!(e.contains(&format!("{bad:?}")), "{e}");
        }
    }
}
