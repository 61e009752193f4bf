//! Tells the program who the client is, in `X-Forwarded-*` and in `Forwarded` (RFC 7239).
//!
//! A balancer in front usually writes one form, and a program may read the other. So a missing
//! form starts as a translation of the form that came (RFC 7239, 7.4). Both lists always end with
//! the address that connected to this proxy.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use hyper::HeaderMap;
use hyper::header::{FORWARDED, HOST, HeaderName, HeaderValue};

use super::headers::{append, list};

pub(super) const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(super) const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
pub(super) const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const X_FORWARDED_SCHEME: HeaderName = HeaderName::from_static("x-forwarded-scheme");
const X_FORWARDED_SSL: HeaderName = HeaderName::from_static("x-forwarded-ssl");

/// Adds the client to what earlier proxies said.
pub(super) fn add_client(headers: &mut HeaderMap, client: IpAddr) {
    let client = client.to_canonical().to_string();
    let (host, proto) = (host(headers), proto(headers));
    let mut site = format!(";proto={}", quoted(&proto));
    if let Some(host) = &host {
        site.insert_str(0, &format!(";host={}", quoted(host)));
    }
    let (mut elements, mut addresses) = (Vec::new(), Vec::new());
    if !headers.contains_key(FORWARDED) {
        elements.extend(list(headers, X_FORWARDED_FOR).map(element));
    }
    if !headers.contains_key(X_FORWARDED_FOR) {
        addresses.extend(parameters(headers, "for").map(address));
    }
    // Some programs look for the site in the first element, and some in the last.
    if let Some(first) = elements.first_mut() {
        first.push_str(&site);
    }
    elements.push(element(&client) + &site);
    addresses.push(client);
    append(headers, FORWARDED, &elements.join(", "));
    append(headers, X_FORWARDED_FOR, &addresses.join(", "));
    for (name, text) in [(X_FORWARDED_HOST, host), (X_FORWARDED_PROTO, Some(proto))] {
        if let Some(Ok(value)) = text.map(HeaderValue::try_from) {
            headers.entry(name).or_insert(value);
        }
    }
}

fn host(headers: &HeaderMap) -> Option<String> {
    (list(headers, X_FORWARDED_HOST).next())
        .or_else(|| parameters(headers, "host").last())
        .or_else(|| list(headers, HOST).next())
        .map(str::to_owned)
}

fn proto(headers: &HeaderMap) -> String {
    let is_ssl = || list(headers, X_FORWARDED_SSL).any(|word| word.eq_ignore_ascii_case("on"));
    (list(headers, X_FORWARDED_PROTO).next())
        .or_else(|| list(headers, X_FORWARDED_SCHEME).next())
        .or_else(|| is_ssl().then_some("https"))
        .or_else(|| parameters(headers, "proto").last())
        .unwrap_or("http")
        .to_owned()
}

/// Returns the values of one parameter of `Forwarded`. Addresses and hosts contain no separators.
fn parameters<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = &'a str> {
    list(headers, FORWARDED)
        .flat_map(|element| element.split(';'))
        .filter_map(|pair| pair.trim().split_once('='))
        .filter(move |(found, _)| found.eq_ignore_ascii_case(name))
        .map(|(_, value)| value.trim_matches('"'))
}

/// Writes an address for `Forwarded`, where IPv6 needs brackets (RFC 7239, 6).
fn element(address: &str) -> String {
    match address.parse::<Ipv6Addr>() {
        Ok(v6) => format!("for=\"[{v6}]\""),
        Err(_) => format!("for={}", quoted(address)),
    }
}

/// Writes an address for `X-Forwarded-For`, without port and brackets.
fn address(node: &str) -> String {
    match node.parse::<SocketAddr>() {
        Ok(socket) => socket.ip().to_string(),
        Err(_) => node.trim_matches(['[', ']']).to_owned(),
    }
}

fn quoted(text: &str) -> String {
    let is_token = |b: u8| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b);
    if !text.is_empty() && text.bytes().all(is_token) {
        return text.to_owned();
    }
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
}

#[cfg(test)]
mod tests {
    use super::super::headers::tests::headers;
    use super::*;

    fn seen(sent: &[(&str, &str)]) -> HeaderMap {
        let mut map = headers(sent);
        map.insert(HOST, HeaderValue::from_static("inner:80"));
        add_client(&mut map, "::ffff:10.0.0.1".parse().unwrap());
        map
    }

    #[test]
    fn without_a_balancer_both_forms_name_the_peer() {
        let map = seen(&[]);
        assert_eq!(map[FORWARDED], "for=10.0.0.1;host=\"inner:80\";proto=http");
        assert_eq!(map[X_FORWARDED_FOR], "10.0.0.1");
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
                 for=10.0.0.1;host=shop;proto=https"
            );
            assert_eq!(map[X_FORWARDED_PROTO], "https");
        }
    }

    #[test]
    fn x_forwarded_repeats_what_forwarded_said() {
        let said = "For=\"[2001:db8::1]:4711\", for=192.0.2.1;proto=https;host=\"shop:8\"";
        let map = seen(&[("forwarded", said)]);
        assert_eq!(map[X_FORWARDED_FOR], "2001:db8::1, 192.0.2.1, 10.0.0.1");
        assert_eq!(map[X_FORWARDED_HOST], "shop:8");
        assert_eq!(map[X_FORWARDED_PROTO], "https");
        let ours = "for=10.0.0.1;host=\"shop:8\";proto=https";
        assert_eq!(map[FORWARDED], format!("{said}, {ours}"));
    }
}
