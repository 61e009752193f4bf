//! Handles hop-by-hop headers, lists in headers, and cookies.

use hyper::HeaderMap;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::http::Version;

use super::forwarded::{X_FORWARDED_FOR, X_FORWARDED_HOST, X_FORWARDED_PROTO};

/// Marks a request that another node forwards, with the id of its cluster.
pub(super) const FORWARDED_BY_NODE: HeaderName = HeaderName::from_static("litefs-forward");
/// A second value of that header, which asks for an early response. A header of its own would not
/// do: a node of 0.4.0 would pass it on for any client.
pub(super) const CAN_HOLD: HeaderValue = HeaderValue::from_static("early");
/// A further value, which asks for the primary's positions between events (INV-PROXY-12).
pub(super) const CAN_SHOW: HeaderValue = HeaderValue::from_static("shown");
/// Begins a further value, which has the id of the node that asks for those positions.
pub(super) const ENTRY_ID: &str = "node=";
/// A further value, which says that the client came to its node from a loopback address.
pub(super) const LOOPBACK: HeaderValue = HeaderValue::from_static("loopback");
/// Marks an answer of a node that did not give the request to its program, with the reason.
pub(super) const REFUSED: HeaderName = HeaderName::from_static("litefs-refused");
/// Marks a forwarded request that the sender's own program can answer too, with a [`Detour`].
///
/// [`Detour`]: super::inbound::Detour
pub(super) const DETOUR: HeaderName = HeaderName::from_static("litefs-detour");
/// Marks the response to a read that was likely to write, if the primary committed meanwhile.
pub(super) const COMMITTED: HeaderName = HeaderName::from_static("litefs-committed");
/// The program ends this body by closing its connection, so a cache cannot tell whether it is whole
/// (RFC 9112, 6.3).
pub(super) const UNFRAMED: HeaderName = HeaderName::from_static("litefs-unframed");
/// The version of the primary's table of pages, in the response to a read that is not local.
pub(super) const PAGES: HeaderName = HeaderName::from_static("litefs-pages");
/// The region in which a forwarded request has entered the cluster.
pub(super) const ENTRY: HeaderName = HeaderName::from_static("litefs-entry");
/// Name the node that served a response, and its region.
pub(super) const NODE: HeaderName = HeaderName::from_static("litefs-node");
pub(super) const REGION: HeaderName = HeaderName::from_static("litefs-region");
/// What a read is to promise.
pub(super) const CONSISTENCY: HeaderName = HeaderName::from_static("litefs-consistency");
/// Cookie of the same meaning.
pub(super) const CONSISTENCY_COOKIE: &str = "__litefs_consistency";
/// The history number, for the program.
pub(super) const HISTORY: HeaderName = HeaderName::from_static("litefs-history");
/// Asks Fly.io's proxy to send a request to another machine.
pub(super) const FLY_REPLAY: HeaderName = HeaderName::from_static("fly-replay");
/// Positions, both ways.
pub(super) const POSITION: HeaderName = HeaderName::from_static(super::token::HEADER);

const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
const PROXY_CONNECTION: HeaderName = HeaderName::from_static("proxy-connection");
/// Belongs to HTTP/2's own way of upgrading.
const HTTP2_SETTINGS: HeaderName = HeaderName::from_static("http2-settings");

/// Takes off what is for the connection that a message came by (RFC 9110, 7.6.1). Says what upgrade
/// was asked for, or was made, and whether trailers are welcome.
pub(super) fn strip_hop_by_hop(headers: &mut HeaderMap) -> Hop {
    let own = [
        &header::CONNECTION,
        &KEEP_ALIVE,
        &PROXY_CONNECTION,
        &header::PROXY_AUTHENTICATE,
        &header::PROXY_AUTHORIZATION,
        &header::TE,
        &header::TRANSFER_ENCODING,
        &header::UPGRADE,
        &HTTP2_SETTINGS,
    ];
    if !headers.keys().any(|name| own.contains(&name)) {
        return Hop::default();
    }
    let upgrade = match names_in(headers, &header::CONNECTION, "upgrade") {
        // HTTP/2 is offered by knowledge, not by upgrade.
        true => headers
            .get(header::UPGRADE)
            .filter(|value| !value.as_bytes().to_ascii_lowercase().starts_with(b"h2c"))
            .cloned(),
        false => None,
    };
    let wants_trailers = names_in(headers, &header::TE, "trailers");
    let named = list(headers, header::CONNECTION).filter_map(|name| name.parse().ok());
    for name in Vec::from_iter(named.filter(|name| !is_end_to_end(name))) {
        headers.remove(name);
    }
    remove_all(headers, &own);
    Hop {
        upgrade,
        wants_trailers,
    }
}

/// Removes the headers with these names. One pass over the map is cheaper than a hash of each name.
pub(super) fn remove_all(headers: &mut HeaderMap, names: &[&HeaderName]) {
    while let Some(name) = headers.keys().find(|name| names.contains(name)).cloned() {
        headers.remove(name);
    }
}

/// What a message said about its connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Hop {
    /// The protocol to change to.
    pub upgrade: Option<HeaderValue>,
    /// Whether trailers are welcome.
    pub wants_trailers: bool,
}

impl Hop {
    /// Says the same on the next connection.
    pub(super) fn restore(&self, headers: &mut HeaderMap) {
        if let Some(protocol) = &self.upgrade {
            headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
            headers.insert(header::UPGRADE, protocol.clone());
        }
        if self.wants_trailers {
            headers.insert(header::TE, HeaderValue::from_static("trailers"));
            if self.upgrade.is_none() {
                headers.insert(header::CONNECTION, HeaderValue::from_static("te"));
            }
        }
    }
}

/// A sender cannot have these taken off by naming them: what comes after would be understood
/// otherwise.
fn is_end_to_end(name: &HeaderName) -> bool {
    [
        header::HOST,
        header::CONTENT_LENGTH,
        header::CONTENT_TYPE,
        header::COOKIE,
        header::AUTHORIZATION,
        header::TRAILER,
        header::EXPECT,
        header::FORWARDED,
        X_FORWARDED_FOR,
        X_FORWARDED_HOST,
        X_FORWARDED_PROTO,
        POSITION,
        CONSISTENCY,
        FORWARDED_BY_NODE,
    ]
    .contains(name)
}

/// Whether a list header has a token in it.
pub(super) fn names_in(headers: &HeaderMap, name: &HeaderName, token: &str) -> bool {
    let mut words = list(headers, name.clone()).flat_map(|element| element.split(';'));
    words.any(|word| word.trim().eq_ignore_ascii_case(token))
}

/// Returns the elements of a header that is a list with commas.
pub(super) fn list(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    headers.get_all(name).into_iter().flat_map(elements)
}

/// Returns the elements of one line of such a header.
pub(super) fn elements(value: &HeaderValue) -> impl Iterator<Item = &str> {
    (value.as_bytes().split(|byte| *byte == b','))
        .filter_map(|element| std::str::from_utf8(element.trim_ascii()).ok())
        .filter(|element| !element.is_empty())
}

/// Adds an element to a list, of which there is then one header.
pub(super) fn append(headers: &mut HeaderMap, name: HeaderName, element: &str) {
    let mut text = joined(headers, &name, element.len());
    text.extend_from_slice(element.as_bytes());
    // Made of header values, it is one.
    if let Ok(value) = HeaderValue::try_from(text) {
        headers.insert(name, value);
    }
}

/// Returns all lines of a list, each with a comma after it, and with room for one more element.
pub(super) fn joined(headers: &HeaderMap, name: &HeaderName, more_len: usize) -> Vec<u8> {
    let mut text = Vec::new();
    for value in headers.get_all(name) {
        text.reserve(value.len() + 2 + more_len);
        text.extend_from_slice(value.as_bytes());
        text.extend_from_slice(b", ");
    }
    text
}

/// Returns each cookie as `NAME=VALUE`. A program's cookies may be in any encoding.
pub(super) fn raw_cookies(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    (headers.get_all(header::COOKIE).into_iter())
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b';'))
        .map(<[u8]>::trim_ascii)
}

/// Returns the cookies that are text, as names and values.
pub(super) fn cookies(headers: &HeaderMap) -> impl Iterator<Item = (&str, &str)> {
    raw_cookies(headers)
        .filter_map(|pair| std::str::from_utf8(pair).ok()?.split_once('='))
        .map(|(name, value)| {
            let quoted = value.strip_prefix('"').and_then(|v| v.strip_suffix('"'));
            (name, quoted.unwrap_or(value))
        })
}

/// Why a request is refused before anybody looks at what it asks for.
pub(super) fn fault(
    version: Version,
    headers: &HeaderMap,
    has_authority: bool,
) -> Option<&'static str> {
    let mut hosts = headers.get_all(header::HOST).iter();
    let host = hosts.next();
    if hosts.next().is_some() {
        return Some("more than one Host");
    }
    if host.is_none() && !has_authority && version == Version::HTTP_11 {
        return Some("no Host");
    }
    let is_bad_host = |value: &HeaderValue| {
        value
            .as_bytes()
            .iter()
            .any(|b| b.is_ascii_whitespace() || b",/@?#\\".contains(b))
    };
    if host.is_some_and(is_bad_host) {
        return Some("Host is no host");
    }
    if headers.contains_key(header::CONTENT_LENGTH)
        && headers.contains_key(header::TRANSFER_ENCODING)
    {
        return Some("both Content-Length and Transfer-Encoding");
    }
    if headers.get_all(header::CONTENT_LENGTH).iter().count() > 1 {
        return Some("more than one Content-Length");
    }
    None
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
        let mut map = HeaderMap::new();
        for (name, value) in pairs {
            map.append(
                name.parse::<HeaderName>().unwrap(),
                HeaderValue::from_str(value).unwrap(),
            );
        }
        map
    }

    #[test]
    fn what_is_for_one_connection_goes_no_further() {
        let mut map = headers(&[
            ("connection", "close, X-Private"),
            ("connection", "cookie, Host"),
            ("x-private", "1"),
            ("keep-alive", "timeout=5"),
            ("te", "trailers, gzip"),
            ("transfer-encoding", "chunked"),
            ("proxy-authorization", "x"),
            ("upgrade", "websocket"),
            ("cookie", "a=b"),
            ("host", "h"),
            ("trailer", "x-sum"),
        ]);
        let hop = strip_hop_by_hop(&mut map);
        assert_eq!(
            map,
            headers(&[("cookie", "a=b"), ("host", "h"), ("trailer", "x-sum")])
        );
        assert_eq!(
            hop,
            Hop {
                upgrade: None,
                wants_trailers: true
            }
        );
    }

    #[test]
    fn upgrades_are_said_again() {
        let mut map = headers(&[
            ("connection", "keep-alive, Upgrade"),
            ("upgrade", "websocket"),
        ]);
        let hop = strip_hop_by_hop(&mut map);
        assert!(map.is_empty());
        hop.restore(&mut map);
        assert_eq!(
            map,
            headers(&[("connection", "upgrade"), ("upgrade", "websocket")])
        );
        let mut h2c = headers(&[
            ("connection", "Upgrade, HTTP2-Settings"),
            ("upgrade", "h2c"),
            ("http2-settings", "x"),
        ]);
        assert_eq!(strip_hop_by_hop(&mut h2c), Hop::default());
        assert!(h2c.is_empty());
    }

    #[test]
    fn a_cookie_is_found_by_its_name() {
        fn cookie<'a>(map: &'a HeaderMap, name: &str) -> Option<&'a str> {
            cookies(map).find_map(|(found, value)| (found == name).then_some(value))
        }
        let map = headers(&[
            ("cookie", "a=1; __txid=x:y/z@1"),
            ("cookie", "__txid=second; b=\"q\""),
        ]);
        assert_eq!(cookie(&map, "__txid"), Some("x:y/z@1"));
        assert_eq!(cookie(&map, "b"), Some("q"));
        assert_eq!(cookie(&map, "_txid"), None);
        let mut odd = HeaderMap::new();
        odd.insert(
            header::COOKIE,
            HeaderValue::from_bytes(b"n=\xc3\xa9; __txid=1").unwrap(),
        );
        assert_eq!(cookie(&odd, "__txid"), Some("1"));
        odd.insert(
            header::COOKIE,
            HeaderValue::from_bytes(b"n=\xff; __txid=1").unwrap(),
        );
        assert_eq!(cookie(&odd, "__txid"), Some("1"));
    }

    #[test]
    fn invalid_request_headers_are_detected() {
        let v11 = Version::HTTP_11;
        assert_eq!(fault(v11, &headers(&[("host", "h")]), false), None);
        assert_eq!(fault(Version::HTTP_10, &headers(&[]), false), None);
        assert_eq!(fault(Version::HTTP_2, &headers(&[]), true), None);
        for bad in [
            &[][..],
            &[("host", "a"), ("host", "b")],
            &[("host", "a b")],
            &[("host", "a,b")],
            &[("host", "a/b")],
            &[("host", "u@h")],
            &[
                ("host", "h"),
                ("content-length", "1"),
                ("transfer-encoding", "chunked"),
            ],
            &[
                ("host", "h"),
                ("content-length", "1"),
                ("content-length", "1"),
            ],
        ] {
            assert!(fault(v11, &headers(bad), false).is_some(), "{bad:?}");
        }
    }
}
