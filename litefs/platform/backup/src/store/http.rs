//! The HTTP client for `object_store`. Its own client would bring a second TLS library along.
//!
//! Every request has a deadline, so a server that falls silent cannot stop a backup or a restore.
//! HTTP/1.1 sends nothing on an idle connection.

use std::error::Error as StdError;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body as _, Incoming};
use hyper::header::{HeaderValue, USER_AGENT};
use hyper::{Method, Response};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::{Client, connect};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpResponseBody, HttpService,
};
use parking_lot::Mutex;

use super::Traffic;
use crate::Error;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a server may send nothing.
const SILENCE: Duration = Duration::from_secs(15);
/// An upload gets a second more for so many bytes.
const SLOWEST_LEN_PER_SECOND: u64 = 64 << 10;
/// S3 closes a connection after about 20 idle seconds.
const KEEP_IDLE: Duration = Duration::from_secs(15);
/// Discord's API reference demands this header, and firewalls refuse requests without it.
const CLIENT: &str = concat!("litefs/", env!("CARGO_PKG_VERSION"));

/// Tigris's page "Consistency" has said that this header makes a request consistent in all regions.
/// Litestream sends it too (`s3/replica_client.go`).
const TIGRIS_HEADER: &str = "x-tigris-consistent";
const TIGRIS_DOMAINS: [&str; 2] = [".tigris.dev", ".storage.dev"];

#[derive(Debug, Clone)]
pub(super) struct Http {
    client: Client<HttpsConnector<connect::HttpConnector>, HttpRequestBody>,
    pub(super) traffic: Arc<Mutex<Traffic>>,
}

impl Http {
    /// Trusts the machine's authorities, and Mozilla's: a small image has no certificates.
    pub(super) fn new() -> Result<Http, Error> {
        let mut roots = rustls::RootCertStore::from_iter(webpki_roots::TLS_SERVER_ROOTS.to_vec());
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        #[expect(deprecated, reason = "docs/internals/adr/0006-dependencies.md")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| Error::Local(format!("set up TLS: {error}")))?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let mut tcp = connect::HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let connector = (HttpsConnectorBuilder::new().with_tls_config(tls))
            .https_or_http()
            .enable_http1()
            .wrap_connector(tcp);
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(KEEP_IDLE)
            .http1_max_buf_size(128 << 10)
            .build(connector);
        let traffic = Arc::default();
        Ok(Http { client, traffic })
    }

    fn count(&self, request: &HttpRequest) {
        let query = request.uri().query().unwrap_or_default();
        let has = |words: [&str; 2]| query.split('&').any(|pair| words.contains(&pair));
        let mut traffic = self.traffic.lock();
        traffic.sent_len += request.body().content_length() as u64;
        match *request.method() {
            Method::GET if has(["list-type=2", "comp=list"]) => traffic.write_count += 1,
            Method::GET | Method::HEAD => traffic.read_count += 1,
            Method::DELETE => traffic.delete_count += 1,
            _ if has(["delete", "comp=batch"]) => traffic.delete_count += 1,
            _ => traffic.write_count += 1,
        }
    }
}

fn add_headers(request: &mut HttpRequest) {
    let host = request
        .uri()
        .host()
        .unwrap_or_default()
        .to_ascii_lowercase();
    let headers = request.headers_mut();
    (headers.entry(USER_AGENT)).or_insert(HeaderValue::from_static(CLIENT));
    if TIGRIS_DOMAINS.iter().any(|domain| host.ends_with(domain)) {
        headers.insert(TIGRIS_HEADER, HeaderValue::from_static("true"));
    }
}

fn failure(kind: HttpErrorKind, cause: &dyn StdError) -> HttpError {
    HttpError::new(kind, std::io::Error::other(crate::error::chain(cause)))
}

fn silence() -> HttpError {
    let cause = std::io::Error::other("the server does not respond in time");
    HttpError::new(HttpErrorKind::Timeout, cause)
}

fn with_deadlines(body: Incoming) -> HttpResponseBody {
    let frames = stream::unfold(body, |mut body| async move {
        let frame = match tokio::time::timeout(SILENCE, body.frame()).await {
            Ok(frame) => frame?.map_err(|error| failure(HttpErrorKind::Interrupted, &error)),
            Err(_) => Err(silence()),
        };
        Some((frame, body))
    });
    // `object_store` polls an empty body again after its end (`collect_bytes` in its util.rs).
    HttpResponseBody::new(StreamBody::new(frames.fuse()))
}

#[async_trait::async_trait]
impl HttpService for Http {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        add_headers(&mut request);
        self.count(&request);
        let sending = request.body().content_length() as u64 / SLOWEST_LEN_PER_SECOND;
        let patience = SILENCE + Duration::from_secs(sending);
        let response: Response<Incoming> =
            (tokio::time::timeout(patience, self.client.request(request)).await)
                .map_err(|_| silence())?
                // `object_store` repeats every request after an error of this kind. That is safe:
                // the writer expects that a first try may have succeeded.
                .map_err(|error| failure(HttpErrorKind::Request, &error))?;
        self.traffic.lock().received_len += response.body().size_hint().lower();
        Ok(response.map(with_deadlines))
    }
}

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tigris_is_asked_for_consistency_between_regions() {
        for (url, is_asked) in [
            ("https://fly.storage.tigris.dev/b/k", true),
            ("https://b.T3.storage.dev/k", true),
            ("https://s3.amazonaws.com/b/fly.storage.tigris.dev", false),
        ] {
            let mut request = HttpRequest::new(HttpRequestBody::empty());
            *request.uri_mut() = url.parse().unwrap();
            add_headers(&mut request);
            assert_eq!(request.headers().contains_key(TIGRIS_HEADER), is_asked);
        }
    }
}
