//! Tells the program who the client is, in `X-Forwarded-*` and in `Forwarded` (RFC 7239).
//!
//! A balancer in front usually writes one form, and a program may read the other. So a missing
//! form starts as a translation of the form that came (RFC 7239, 7.4). Both lists usually end with
//! the address that connected to this proxy. A `Forwarded` that cannot be read is dropped, because
//! an open quote in it would swallow that last element.
//!
//! The lists of a balancer get no further element, because a program that trusts one proxy
//! takes the last one for the visitor. Only a private address counts as a balancer's: a
//! program that trusts such addresses would otherwise believe any stranger's list.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use hyper::HeaderMap;
use hyper::header::{FORWARDED, HOST, HeaderName, HeaderValue};

use super::headers::{self, elements, list};

pub(super) const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(super) const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
pub(super) const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
/// The standard has four parameters for an element.
const MAX_PAIRS: usize = 16;
/// The headers that the proxy adds to a request: these four, `Via` and the history number.
const ADDED_COUNT: usize = 6;

/// The address that connected to this proxy, written once for all requests of its connection.
#[derive(Debug, Clone)]
pub(super) struct Client {
    text: HeaderValue,
    pub(super) is_loopback: bool,
    /// The lists that it sends stay as they are.
    is_balancer: bool,
}

impl Client {
    pub(super) fn new(address: IpAddr) -> Client {
        let address = address.to_canonical();
        let is_private = match address {
            // 100.64.0.0/10 is the shared space of RFC 6598.
            IpAddr::V4(v4) => v4.is_private() || matches!(v4.octets(), [100, 64..128, ..]),
            IpAddr::V6(v6) => v6.is_unique_local(),
        };
        let text = HeaderValue::try_from(address.to_string());
        Client {
            text: text.unwrap_or(HeaderValue::from_static("unknown")),
            is_loopback: address.is_loopback(),
            is_balancer: is_private || address.is_loopback(),
        }
    }
}

/// The first element of each header that says where a request went.
#[derive(Default)]
struct Found<'a> {
    has_forwarded: bool,
    has_for: bool,
    has_host: bool,
    has_proto: bool,
    host: Option<&'a str>,
    own_host: Option<&'a str>,
    proto: Option<&'a str>,
    scheme: Option<&'a str>,
    is_ssl: bool,
}

impl<'a> Found<'a> {
    /// One pass over the map is cheaper than a hash of each name.
    fn new(headers: &'a HeaderMap) -> Found<'a> {
        let mut found = Found::default();
        for (name, value) in headers {
            let first = |known: Option<&'a str>| known.or_else(|| elements(value).next());
            match name.as_str() {
                "host" => found.own_host = first(found.own_host),
                "forwarded" => found.has_forwarded = true,
                "x-forwarded-for" => found.has_for = true,
                "x-forwarded-host" => (found.has_host, found.host) = (true, first(found.host)),
                "x-forwarded-proto" => (found.has_proto, found.proto) = (true, first(found.proto)),
                "x-forwarded-scheme" => found.scheme = first(found.scheme),
                "x-forwarded-ssl" => {
                    found.is_ssl |= elements(value).any(|word| word.eq_ignore_ascii_case("on"));
                }
                _ => {}
            }
        }
        found
    }

    fn host(&self, said: &'a [Element]) -> Option<&'a str> {
        (self.host.or_else(|| parameters(said, "host").last())).or(self.own_host)
    }

    fn proto(&self, said: &'a [Element]) -> &'a str {
        (self.proto.or(self.scheme))
            .or(self.is_ssl.then_some("https"))
            .or_else(|| parameters(said, "proto").last())
            .unwrap_or("http")
    }
}

/// Adds the client to what earlier proxies said.
pub(super) fn add_client(headers: &mut HeaderMap, peer: &Client) {
    let client = &peer.text;
    let found = Found::new(headers);
    let said = found.has_forwarded.then(|| read(headers));
    let said = said.flatten().unwrap_or_default();
    let (host, proto) = (found.host(&said), found.proto(&said));
    let add_site = |text: &mut String| {
        host.inspect(|host| add_pair(text, ";host", host));
        add_pair(text, ";proto", proto);
    };
    let (mut elements, mut addresses) = (String::with_capacity(128), Vec::new());
    for pairs in &said {
        for (name, value) in pairs {
            add_pair(&mut elements, name, value);
            elements.push(';');
        }
        elements.pop();
        elements.push_str(", ");
    }
    if !found.has_for {
        addresses.extend(parameters(&said, "for").flat_map(|it| (address(it) + ", ").into_bytes()));
    } else {
        addresses = headers::joined(headers, &X_FORWARDED_FOR, client.len());
        for (index, address) in
            (list(headers, X_FORWARDED_FOR).take_while(|_| said.is_empty())).enumerate()
        {
            add_address(&mut elements, address);
            // Some programs look for the site in the first element, and some in the last.
            if index == 0 {
                add_site(&mut elements);
            }
            elements.push_str(", ");
        }
    }
    if peer.is_balancer && !addresses.is_empty() && !elements.is_empty() {
        // Both lists end with a comma and a space.
        addresses.truncate(addresses.len().saturating_sub(2));
        elements.truncate(elements.len() - 2);
    } else {
        add_address(&mut elements, client.to_str().unwrap_or_default());
        add_site(&mut elements);
        addresses.extend_from_slice(client.as_bytes());
    }
    let host = host.filter(|_| !found.has_host);
    let proto = (!found.has_proto).then_some(proto);
    let added = [
        (FORWARDED, HeaderValue::try_from(elements).ok()),
        (X_FORWARDED_FOR, HeaderValue::try_from(addresses).ok()),
        (X_FORWARDED_HOST, host.and_then(|it| value(it, headers))),
        (X_FORWARDED_PROTO, proto.and_then(|it| value(it, headers))),
    ];
    // The map grows only once. A failure means that it is full, which hyper's limit prevents.
    let _ = headers.try_reserve(ADDED_COUNT);
    for (name, value) in added {
        match value {
            Some(value) => drop(headers.insert(name, value)),
            None if name == FORWARDED => drop(headers.remove(name)),
            None => {}
        }
    }
}

/// Makes the value of a header. The usual ones need no copy.
fn value(text: &str, headers: &HeaderMap) -> Option<HeaderValue> {
    match text {
        "http" => Some(const { HeaderValue::from_static("http") }),
        _ => (headers.get(HOST).filter(|host| *host == text).cloned())
            .or_else(|| HeaderValue::from_str(text).ok()),
    }
}

/// The names and values that one proxy wrote.
type Element = Vec<(String, String)>;

/// Reads `Forwarded` (RFC 7239, 4). Balancers often omit the quotes around a port, so that passes.
pub(super) fn read(headers: &HeaderMap) -> Option<Vec<Element>> {
    let mut elements = Vec::new();
    for line in headers.get_all(FORWARDED) {
        let (mut rest, mut pairs) = (std::str::from_utf8(line.as_bytes()).ok()?, Element::new());
        loop {
            rest = rest.trim_start_matches([' ', '\t', ';']);
            if rest.is_empty() || rest.starts_with(',') {
                elements.extend((!pairs.is_empty()).then(|| std::mem::take(&mut pairs)));
                let Some(next) = rest.get(1..) else { break };
                rest = next;
                continue;
            }
            let (name, after) = rest.split_once('=')?;
            let (value, after) = read_value(after)?;
            rest = after.trim_ascii_start();
            let is_repeated = pairs
                .iter()
                .any(|(other, _)| other.eq_ignore_ascii_case(name));
            let is_ended = rest.is_empty() || rest.starts_with([';', ',']);
            if !is_token(name) || is_repeated || !is_ended || pairs.len() == MAX_PAIRS {
                return None;
            }
            pairs.push((name.to_owned(), value));
        }
    }
    Some(elements)
}

/// Returns the value with which a text begins, and the rest of the text.
fn read_value(text: &str) -> Option<(String, &str)> {
    let Some(inner) = text.strip_prefix('"') else {
        let (value, rest) =
            text.split_at(text.find([';', ',', ' ', '\t', '"']).unwrap_or(text.len()));
        return Some((value.to_owned(), rest));
    };
    let (mut value, mut chars) = (String::new(), inner.chars());
    loop {
        match chars.next()? {
            '"' => return Some((value, chars.as_str())),
            '\\' => value.push(chars.next()?),
            other => value.push(other),
        }
    }
}

/// Returns the values of one parameter of `Forwarded`.
fn parameters<'a>(said: &'a [Element], name: &'a str) -> impl Iterator<Item = &'a str> {
    (said.iter().flatten())
        .filter(move |(found, _)| found.eq_ignore_ascii_case(name))
        .map(|(_, value)| value.as_str())
}

/// Writes an address for `Forwarded`, where IPv6 needs brackets (RFC 7239, 6).
fn add_address(text: &mut String, address: &str) {
    match address.contains(':').then(|| address.parse::<Ipv6Addr>()) {
        // Writing to a string does not fail.
        Some(Ok(v6)) => _ = write!(text, "for=\"[{v6}]\""),
        _ => add_pair(text, "for", address),
    }
}

/// Writes an address for `X-Forwarded-For`, without port and brackets.
fn address(node: &str) -> String {
    match node.parse::<SocketAddr>() {
        Ok(socket) => socket.ip().to_string(),
        Err(_) => node.trim_matches(['[', ']']).to_owned(),
    }
}

fn is_token(text: &str) -> bool {
    // Letters, digits and !#$%&'*+-.^_`|~ (RFC 9110, 5.6.2).
    let is_part = |b: u8| {
        b.is_ascii_alphanumeric()
            || matches!(b, b'!' | b'#'..=b'\'' | b'*' | b'+' | b'-' | b'.')
            || matches!(b, b'^'..=b'`' | b'|' | b'~')
    };
    !text.is_empty() && text.bytes().all(is_part)
}

/// Writes `NAME=VALUE`, with quotes where the value needs them.
fn add_pair(text: &mut String, name: &str, value: &str) {
    text.push_str(name);
    text.push('=');
    if is_token(value) {
        return text.push_str(value);
    }
    text.push('"');
    match value.bytes().any(|byte| matches!(byte, b'\\' | b'"')) {
        true => text.push_str(&value.replace('\\', "\\\\").replace('"', "\\\"")),
        false => text.push_str(value),
    }
    text.push('"');
}

#[cfg(test)]
mod tests {
    use super::super::headers::tests::headers;
    use super::*;

    fn seen(sent: &[(&str, &str)]) -> HeaderMap {
        let mut map = headers(sent);
        map.insert(HOST, HeaderValue::from_static("inner:80"));
        let address: IpAddr = "::ffff:203.0.113.9".parse().unwrap();
        add_client(&mut map, &Client::new(address));
        map
    }

    #[test]
    fn the_proxy_adds_no_hop_to_the_list_of_a_private_balancer() {
        let (of_x, of_standard) = (
            ("x-forwarded-for", "192.0.2.1"),
            ("forwarded", "for=192.0.2.1"),
        );
        for (peer, sent, want) in [
            ("10.0.0.1", &[of_x][..], "192.0.2.1"),
            ("fdaa::3", &[of_standard], "192.0.2.1"),
            ("127.0.0.1", &[of_x, of_standard], "192.0.2.1"),
            ("10.0.0.1", &[], "10.0.0.1"),
            ("10.0.0.1", &[("x-forwarded-for", "")], "10.0.0.1"),
            ("203.0.113.9", &[of_x], "192.0.2.1, 203.0.113.9"),
        ] {
            let mut map = headers(sent);
            add_client(&mut map, &Client::new(peer.parse().unwrap()));
            assert_eq!(
                map[X_FORWARDED_FOR]
                    .to_str()
                    .unwrap()
                    .trim_start_matches([',', ' ']),
                want
            );
            let elements = read(&map).unwrap();
            assert_eq!(
                Vec::from_iter(parameters(&elements, "for")).join(", "),
                want
            );
        }
    }

    #[test]
    fn without_a_balancer_both_forms_name_the_peer() {
        let map = seen(&[]);
        assert_eq!(
            map[FORWARDED],
            "for=203.0.113.9;host=\"inner:80\";proto=http"
        );
        assert_eq!(map[X_FORWARDED_FOR], "203.0.113.9");
        assert_eq!(map[X_FORWARDED_HOST], "inner:80");
        assert_eq!(map[X_FORWARDED_PROTO], "http");
    }

    #[test]
    fn forwarded_repeats_what_x_forwarded_said() {
        for tls in [
            ("x-forwarded-proto", "https"),
            ("x-forwarded-scheme", "https"),
            ("x-forwarded-ssl", "on"),
        ] {
            let clients = ("x-forwarded-for", "2001:db8::1, 192.0.2.1");
            let map = seen(&[clients, ("x-forwarded-host", "shop"), tls]);
            assert_eq!(
                map[FORWARDED],
                "for=\"[2001:db8::1]\";host=shop;proto=https, for=192.0.2.1, \
                 for=203.0.113.9;host=shop;proto=https"
            );
            assert_eq!(map[X_FORWARDED_PROTO], "https");
        }
    }

    #[test]
    fn a_malformed_forwarded_is_replaced_and_a_sloppy_one_mended() {
        let ours = "for=203.0.113.9;host=\"inner:80\";proto=http";
        for bad in [
            "for=192.0.2.7;by=\"",
            "for=\"a\\\"",
            "for=a\"b",
            "for",
            "for=a;For=b",
            "\"=a",
        ] {
            let map = seen(&[("forwarded", bad)]);
            assert_eq!(map[FORWARDED], ours, "{bad}");
            assert_eq!(map[X_FORWARDED_FOR], "203.0.113.9", "{bad}");
        }
        let map = seen(&[("forwarded", "for=192.0.2.7:80; by=\"a,for=b\",,")]);
        assert_eq!(
            map[FORWARDED],
            format!("for=\"192.0.2.7:80\";by=\"a,for=b\", {ours}")
        );
        assert_eq!(map[X_FORWARDED_FOR], "192.0.2.7, 203.0.113.9");
    }

    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config {
            rng_seed: proptest::test_runner::RngSeed::Fixed(7239),
            ..Default::default()
        })]
        #[test]
        fn the_last_element_is_always_the_proxys_own(said in "(for=|by=|host=|[\"\\\\,; a:=]){0,12}") {
            let elements = read(&seen(&[("forwarded", &said)])).unwrap();
            assert_eq!(elements.last().unwrap()[0], ("for".into(), "203.0.113.9".into()));
        }
    }

    #[test]
    fn x_forwarded_repeats_what_forwarded_said() {
        let said = "For=\"[2001:db8::1]:4711\", for=192.0.2.1;proto=https;host=\"shop:8\"";
        let map = seen(&[("forwarded", said)]);
        assert_eq!(map[X_FORWARDED_FOR], "2001:db8::1, 192.0.2.1, 203.0.113.9");
        assert_eq!(map[X_FORWARDED_HOST], "shop:8");
        assert_eq!(map[X_FORWARDED_PROTO], "https");
        let ours = "for=203.0.113.9;host=\"shop:8\";proto=https";
        assert_eq!(map[FORWARDED], format!("{said}, {ours}"));
    }
}
