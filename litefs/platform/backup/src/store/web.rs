//! Lends the stores' HTTPS client to other senders, so that the binary has only one.

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::{Request, StatusCode};
use object_store::client::HttpService as _;

use super::http::Http;
use crate::Error;

/// So much of a response is read, so that its connection can carry the next request.
const MAX_READ_LEN: usize = 64 << 10;

/// A client for servers outside the cluster, by HTTP or HTTPS. It follows no redirect.
#[derive(Debug, Clone)]
pub struct Web(Http);

impl Web {
    /// Makes a client, without a connection.
    ///
    /// # Errors
    /// TLS cannot be set up.
    pub fn new() -> Result<Web, Error> {
        Http::new().map(Web)
    }

    /// Sends a request, and returns the status of the response.
    ///
    /// # Errors
    /// No response came in time. The text says why.
    pub async fn send(&self, request: Request<Bytes>) -> Result<StatusCode, String> {
        let response = self.0.call(request.map(Into::into)).await;
        let (head, mut body) = response.map_err(|e| crate::error::chain(&e))?.into_parts();
        let mut read_len = 0;
        while read_len < MAX_READ_LEN
            && let Some(Ok(frame)) = body.frame().await
        {
            read_len += frame.data_ref().map_or(1, Bytes::len);
        }
        Ok(head.status)
    }
}
