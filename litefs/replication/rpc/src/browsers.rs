//! Keeps web pages from using the node's port through a visitor's browser.
//!
//! A browser reaches ports that its pages cannot, such as those on 127.0.0.1. The node's only
//! page is its dashboard. It refuses both ways in for all others:
//!
//! | a page sends its request | the node sees |
//! |---|---|
//! | to the node's address | another `Origin` on a POST or DELETE, and `Sec-Fetch-Site` (Fetch standard) |
//! | to its own name, which it has pointed at the node (DNS rebinding) | that name in `Host` |
//!
//! A request from the network needs TLS and a token, and a page has neither.

use std::net::IpAddr;

use axum::http::uri::Authority;
use axum::http::{HeaderName, Method, Request, header};

use super::NodeError;
use litefs_net::Origin;

/// No web site can have a name below these: RFC 6761, 6762 and 8375, and ICANN's `internal`.
const PRIVATE_DOMAINS: [&str; 4] = [".localhost", ".local", ".home.arpa", ".internal"];
/// A browser sends all of these, and a page can remove none. Nodes and commands send none.
const OF_BROWSERS: [HeaderName; 3] = [header::ACCEPT, header::ACCEPT_ENCODING, header::USER_AGENT];

/// The host names by which clients may call this node, besides those that no web site can have.
#[derive(Debug, Clone, Default)]
pub struct OwnNames(Vec<String>);

impl OwnNames {
    /// Takes the names in the configuration, and adds this machine's.
    #[must_use]
    pub fn new<'a>(configured: impl IntoIterator<Item = &'a str>) -> OwnNames {
        let hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
        let mut names: Vec<String> = configured.into_iter().map(normalize).collect();
        names.push(normalize(&litefs_config::os_hostname()));
        names.extend(names_in(&hosts).take(1000).map(normalize));
        OwnNames(names)
    }

    fn has(&self, host: &str) -> bool {
        let host = normalize(host);
        !host.contains('.')
            || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || PRIVATE_DOMAINS.iter().any(|end| host.ends_with(end))
            || self.0.contains(&host)
    }
}

fn normalize(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

/// Returns the names in a file of hosts(5). No web site can point those elsewhere.
fn names_in(hosts: &str) -> impl Iterator<Item = &str> {
    let entries = hosts.lines().filter_map(|line| line.split('#').next());
    entries.flat_map(|entry| entry.split_whitespace().skip(1))
}

/// Refuses a request that another site's page may have made. A client of TLS has checked the node's
/// name, and has a token or a certificate.
pub fn check<B>(names: &OwnNames, origin: &Origin, request: &Request<B>) -> Result<(), NodeError> {
    let headers = request.headers();
    let text = |name: &str| headers.get(name).map(|v| v.to_str().unwrap_or_default());
    if matches!(origin, Origin::Tls(_) | Origin::Owner) {
        return Ok(());
    }
    let may_be_browser = OF_BROWSERS.iter().any(|name| headers.contains_key(name));
    // HTTP/2 has the name in the URI.
    let called = (request.uri().authority().map(Authority::as_str)).or(text("host"));
    // An origin has the port too, so a page on another port of this host is foreign.
    let is_own = |page: &str| {
        page.split_once("://")
            .is_some_and(|(_, at)| Some(at) == called)
    };
    // A link may open the dashboard in a tab. Its site gets nothing by that.
    let is_link = (request.method(), request.uri().path()) == (&Method::GET, "/")
        && text("sec-fetch-dest") == Some("document");
    let is_of_another_site = matches!(text("sec-fetch-site"), Some("cross-site" | "same-site"));
    if is_of_another_site && !is_link || text("origin").is_some_and(|page| !is_own(page)) {
        return Err(NodeError::Forbidden {
            what: "a web page sent this request".to_owned(),
            remedy: "send it from a server or a command line".to_owned(),
        });
    }
    let Some(called) = called.filter(|_| may_be_browser || text("origin").is_some()) else {
        return Ok(());
    };
    match called.parse::<Authority>() {
        Ok(authority) if names.has(authority.host()) => Ok(()),
        _ => Err(NodeError::Forbidden {
            what: format!("the request is for {called:?}, which is not a name of this node"),
            remedy: "use the node's IP address or the host of its lease.advertise-url; or add \
                     the name to /etc/hosts on the node, and restart litefs"
                .to_owned(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CURL: (&str, &str) = ("user-agent", "curl/8.14.1");
    const BROWSER: (&str, &str) = ("user-agent", "Mozilla/5.0 (X11; Linux x86_64)");

    fn is_allowed(origin: &Origin, headers: &[(&str, &str)]) -> bool {
        let mut request = Request::builder();
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let names = OwnNames::new(["DB1.example.com"]);
        check(&names, origin, &request.body(()).unwrap()).is_ok()
    }

    #[test]
    fn a_request_of_another_page_is_refused_from_every_address() {
        for origin in [Origin::Machine, Origin::Network] {
            for (header, expected) in [
                (("origin", "https://other.example"), false),
                (("origin", "null"), false),
                (("origin", "http://127.0.0.1:8080"), false),
                (("origin", "http://127.0.0.1:20202"), true),
                (("sec-fetch-site", "cross-site"), false),
                (("sec-fetch-site", "same-site"), false),
                (("sec-fetch-site", "none"), true),
            ] {
                let headers = [("host", "127.0.0.1:20202"), BROWSER, header];
                assert_eq!(is_allowed(&origin, &headers), expected, "{header:?}");
            }
        }
    }

    #[test]
    fn a_page_whose_name_points_at_the_node_is_refused_although_its_origin_fits() {
        let headers = [("host", "a.example"), ("origin", "http://a.example")];
        assert!(!is_allowed(&Origin::Machine, &headers));
        assert!(!is_allowed(&Origin::Network, &headers));
    }

    #[test]
    fn another_site_may_link_to_the_dashboard_and_may_not_frame_it() {
        for (destination, expected) in [("document", true), ("iframe", false), ("empty", false)] {
            let site = ("sec-fetch-site", "cross-site");
            let headers = [("host", "localhost"), site, ("sec-fetch-dest", destination)];
            assert_eq!(is_allowed(&Origin::Machine, &headers), expected);
        }
    }

    #[test]
    fn only_a_name_that_a_web_site_could_have_is_foreign() {
        for (host, expected) in [
            ("localhost:20202", true),
            ("node1", true),
            ("10.0.0.1:20202", true),
            ("[::ffff:127.0.0.1]:20202", true),
            ("db1.example.com.:20202", true),
            ("e2865.vm.shop.internal:20202", true),
            ("litefs-0.litefs.default.svc.cluster.local", true),
            ("other.example:20202", false),
            ("localhost.other.example", false),
            ("127.0.0.1.other.example", false),
            ("db1.example.com.other.example", false),
            ("a b", false),
        ] {
            let headers = [("host", host), CURL];
            assert_eq!(is_allowed(&Origin::Machine, &headers), expected, "{host}");
        }
    }

    #[test]
    fn a_client_that_is_no_browser_may_use_any_name() {
        let host = ("host", "balancer.example.com");
        assert!(is_allowed(&Origin::Machine, &[host]));
        assert!(!is_allowed(&Origin::Machine, &[host, BROWSER]));
    }

    #[test]
    fn the_names_of_a_hosts_file_count_and_its_comments_do_not() {
        let hosts = "# a.example\n127.0.1.1\tb.example b # c.example\n\n::1 d\n";
        assert_eq!(names_in(hosts).collect::<Vec<_>>(), ["b.example", "b", "d"]);
    }
}
