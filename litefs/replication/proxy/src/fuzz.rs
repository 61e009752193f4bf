//! Gives litefs/fuzz access to the functions that read headers.

use std::net::IpAddr;

use hyper::header::{self, HeaderName, HeaderValue};
use hyper::http::uri::PathAndQuery;
use hyper::{HeaderMap, StatusCode, Version};

use super::cache::policy::{Asked, Stored};
use super::{caching, cors, forwarded, headers};
use litefs_traces::Context;

/// Reads the headers of a request, and returns whether the proxy accepts them.
///
/// # Panics
/// If a header of the connection would be passed on, a cookie would not, `Forwarded` would
/// not end with the client, `traceparent` would change its meaning, or a response to credentials
/// would be stored.
#[must_use]
pub fn check_headers(request: Vec<(HeaderName, HeaderValue)>) -> bool {
    let request = HeaderMap::from_iter(request);
    let urls = (request.values()).filter_map(|it| PathAndQuery::try_from(it.as_bytes()).ok());
    urls.for_each(|url| check_url(&url));
    let mut passed = request.clone();
    headers::strip_hop_by_hop(&mut passed);
    for name in [
        header::CONNECTION,
        header::TRANSFER_ENCODING,
        header::UPGRADE,
    ] {
        assert!(!passed.contains_key(name));
    }
    assert!(headers::cookies(&passed).eq(headers::cookies(&request)));
    assert_eq!(passed.get(header::HOST), request.get(header::HOST));
    forwarded::add_client(
        &mut passed,
        &forwarded::Client::new(IpAddr::from([192, 0, 2, 1])),
    );
    let elements = forwarded::read(&passed).unwrap_or_default();
    assert_eq!(elements.last().map(|pairs| &*pairs[0].1), Some("192.0.2.1"));
    if let Some(context) = Context::take_from(&mut passed) {
        context.add_to(&mut passed);
        assert_eq!(Context::take_from(&mut passed), Some(context));
    }
    cors::hide_from_program(&mut passed);
    cors::allow(&request, &mut passed);
    let _ = caching::is_shared(&request, &passed, 0);
    let stored = Asked::new(&passed).and_then(|it| Stored::new(&it, StatusCode::OK, &request));
    assert!(stored.is_none() || !crate::sessions::has_credentials(&passed));
    headers::fault(Version::HTTP_11, &request, false).is_none()
}

/// Panics unless a URL has a few shapes that all differ, and a short name.
pub(crate) fn check_url(url: &PathAndQuery) {
    let keys = Vec::from_iter(
        crate::learning::Shapes::of(url, false)
            .all()
            .map(|it| it.key),
    );
    assert!(keys.len() <= 17 && (0..keys.len()).all(|at| !keys[..at].contains(&keys[at])));
    assert!(litefs_rpc::pages::name("GET", url.path(), url.query()).len() < 4200);
}
