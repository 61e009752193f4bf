//! Asks the program for the page of `deploy.check` as a visitor would.
//!
//! Many programs refuse an unknown host, or redirect to HTTPS, before any of their own code runs.
//! So the check follows redirects within the program, and names a host of its visitors (`hosts`).
//! Every request goes to `proxy.target`, whatever host it names.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use hyper::header::{self, HeaderValue};
use hyper::{Request, Uri};
use hyper_util::rt::TokioIo;

use super::hosts::{Host, Origin};
use super::program::MAX_HEADERS;
use super::{forwarded, links};
use litefs_config as config;

/// The health pages of Rails and Laravel, and two common others.
const USUAL_PAGES: [&str; 3] = ["/up", "/health", "/healthz"];
/// The usual way is to HTTPS, to the main host, to a language, and to a login.
const MAX_REDIRECT_COUNT: usize = 4;
/// How long the body of a response is read.
const BODY: Duration = Duration::from_millis(250);

/// The program's response to the check of a release.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checked {
    /// Its status.
    pub status: u16,
    /// The origin of visitors that the request has named, if any.
    pub(super) origin: Option<Origin>,
    /// The program refuses each host that it has served before.
    is_refused: bool,
}

impl Checked {
    pub(super) fn of(status: u16) -> Checked {
        Checked {
            status,
            origin: None,
            is_refused: false,
        }
    }

    /// Returns whether the release may serve.
    #[must_use]
    pub fn is_good(&self) -> bool {
        self.status < 500 && !self.is_refused
    }

    /// Returns whether the program is up, and fails. With 502 or 503 it may still boot.
    #[must_use]
    pub fn is_error(&self) -> bool {
        self.status == 500 || self.is_refused
    }
}

impl std::fmt::Display for Checked {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the program answers deploy.check with {}", self.status)?;
        if let Some(origin) = &self.origin {
            write!(f, " for {origin}")?;
        }
        match self.is_refused {
            true => f.write_str(
                ", which it has served before (if the site has moved, set deploy.check to its URL)",
            ),
            false => Ok(()),
        }
    }
}

/// Returns whether programs refuse a host with this status: Django, Rails, and RFC 9110, 15.5.20.
pub(super) fn may_refuse(status: u16) -> bool {
    matches!(status, 400 | 403 | 421)
}

pub(super) fn is_success(status: u16) -> bool {
    (200..300).contains(&status)
}

/// Connects to the program, if it listens.
pub(super) async fn connect(config: &config::Proxy) -> Option<tokio::net::TcpStream> {
    let tcp = tokio::net::TcpStream::connect(config.target.authority().as_str()).await;
    tcp.and_then(litefs_net::unless_mirrored).ok()
}

/// The page of the check.
#[derive(Clone, Copy)]
pub(super) struct Page<'a> {
    config: &'a config::Proxy,
    uri: &'a Uri,
}

impl<'a> Page<'a> {
    /// Returns nothing if a connection is check enough.
    pub(super) fn of(config: &'a config::Proxy) -> Option<Page<'a>> {
        let uri = config.routing.check.as_ref()?;
        Some(Page { config, uri })
    }

    /// Returns the origin that `deploy.check` names, or else that of `proxy.target`.
    pub(super) fn own_origin(self) -> Origin {
        let host = (self.uri.authority()).unwrap_or(self.config.target.authority());
        Origin::new(host.as_str(), self.uri.scheme_str() == Some("https"))
    }

    /// Judges a release. The oldest host that it does not refuse decides, so a visitor cannot
    /// change the verdict with a further one.
    pub(super) async fn judge(self, hosts: &[Host]) -> Option<Checked> {
        let proven = Vec::from_iter(hosts.iter().filter(|host| host.is_proven()));
        let is_named = self.uri.authority().is_some();
        if is_named || proven.is_empty() {
            let own = self.visit(&self.own_origin()).await?;
            if !(300..500).contains(&own) || is_named && !may_refuse(own) {
                return Some(Checked::of(own));
            }
            if proven.is_empty() {
                return self.try_unproven(hosts, own).await;
            }
        }
        let mut refusal = None;
        for host in proven {
            let status = self.visit(&host.origin).await?;
            let checked = Checked {
                status,
                origin: Some(host.origin.clone()),
                is_refused: host.is_refused_by(status),
            };
            if !checked.is_refused {
                return Some(checked);
            }
            refusal.get_or_insert(checked);
        }
        refusal
    }

    /// The former release took any host, so a visitor may have made these up. Their refusal is no
    /// failure.
    async fn try_unproven(self, hosts: &[Host], own: u16) -> Option<Checked> {
        for host in hosts {
            let status = self.visit(&host.origin).await?;
            if status != own && !may_refuse(status) {
                let origin = Some(host.origin.clone());
                return Some(Checked {
                    origin,
                    ..Checked::of(status)
                });
            }
        }
        Some(Checked::of(own))
    }

    /// Returns the status of the page without a host of visitors, and follows no redirect.
    pub(super) async fn glance(self) -> Option<u16> {
        self.ask(&self.own_origin(), 0).await
    }

    /// Returns the status of the page at an origin, behind its redirects.
    pub(super) async fn visit(self, origin: &Origin) -> Option<u16> {
        self.ask(origin, MAX_REDIRECT_COUNT).await
    }

    async fn ask(self, origin: &Origin, redirect_count: usize) -> Option<u16> {
        let mut at = (origin.clone(), self.uri.path_and_query()?.to_string());
        let (mut status, mut location) = self.get(&at.0, &at.1).await?;
        for _ in 0..redirect_count {
            let Some(next) = location.and_then(|location| follow(&at, &location)) else {
                break;
            };
            match self.get(&next.0, &next.1).await? {
                // Another server may have that page, or it needs a cookie.
                (400..500, _) => break,
                response => (at, (status, location)) = (next, response),
            }
        }
        // The default is a guess: an API may have no front page.
        if status == 500 && self.uri == "/" {
            for path in USUAL_PAGES {
                if let Some((200, _)) = self.get(&at.0, path).await {
                    return Some(200);
                }
            }
        }
        Some(status)
    }

    /// Returns the status of one request, and the address that it redirects to.
    async fn get(self, origin: &Origin, path: &str) -> Option<(u16, Option<HeaderValue>)> {
        let tcp = connect(self.config).await;
        let request = Request::get(path)
            .header(header::HOST, &origin.host)
            .header(header::USER_AGENT, "litefs-check")
            .header(forwarded::X_FORWARDED_PROTO, origin.scheme());
        let mut request = request.body(String::new()).ok()?;
        if *origin != self.own_origin() {
            // Programs read the host and the scheme from any of the headers that visitors get.
            let client = forwarded::Client::new(IpAddr::from(Ipv4Addr::LOCALHOST));
            forwarded::add_client(request.headers_mut(), &client);
        }
        let shaken = links::http1(MAX_HEADERS).handshake(TokioIo::new(tcp?));
        let (mut sender, connection) = shaken.await.ok()?;
        tokio::spawn(connection);
        let (mut head, body) = sender.send_request(request).await.ok()?.into_parts();
        // Many servers log an error if their client leaves early.
        let body = http_body_util::Limited::new(body, 1 << 20);
        let _ = tokio::time::timeout(BODY, http_body_util::BodyExt::collect(body)).await;
        let location = head.headers.remove(header::LOCATION);
        let is_redirect = head.status.is_redirection();
        Some((head.status.as_u16(), location.filter(|_| is_redirect)))
    }
}

/// Returns where a redirect leads, if that is the same program: the same host, or the same page at
/// its main host.
fn follow(from: &(Origin, String), location: &HeaderValue) -> Option<(Origin, String)> {
    let ((origin, path), location) = (from, location.to_str().ok()?);
    let address = match location {
        _ if location.starts_with("//") => format!("{}:{location}", origin.scheme()),
        _ if location.starts_with('/') => format!("{origin}{location}"),
        _ if location.split(['/', '?']).next()?.contains(':') => location.to_owned(),
        _ => {
            let (dir, _) = path.split('?').next()?.rsplit_once('/')?;
            format!("{origin}{dir}/{}", location.trim_start_matches("./"))
        }
    };
    let uri: Uri = address.parse().ok()?;
    let to_origin = Origin::new(uri.authority()?.as_str(), uri.scheme_str()? == "https");
    let to_path = (uri.query()).map_or_else(
        || uri.path().to_owned(),
        |query| format!("{}?{query}", uri.path()),
    );
    let is_same = to_origin.name() == origin.name() || to_path == *path;
    Some((to_origin, to_path)).filter(|to| is_same && to != from)
}

#[cfg(test)]
mod tests;
