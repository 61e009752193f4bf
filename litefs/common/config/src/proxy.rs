//! Section `proxy`: the HTTP proxy in front of the program.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use super::{ConfigError, DatabaseFilter, ListenAddr, file};
use crate::{Consistency, PathPattern};
use litefs_base::DbPattern;

const DEFAULT_MAX_LAG: Duration = Duration::from_secs(10);
/// Between regions, a failover that needs a second election can take more than five seconds.
const DEFAULT_REDIRECT_TIMEOUT: Duration = Duration::from_secs(10);
const DEFAULT_WAIT_TIMEOUT: Duration = Duration::from_secs(5);
const DEFAULT_READ_HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// A balancer has to close an idle connection first. nginx and AWS's ALB keep one for 60 seconds.
const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// With `exec.if-primary`, a handoff includes the time that the program takes to end.
const PRIMARY_ONLY_REDIRECT_TIMEOUT: Duration = Duration::from_secs(30);
/// PHP, Java servlets, express-session and ASP.NET Core keep sessions on one machine by default.
const DEFAULT_SESSION_COOKIES: [&str; 4] = [
    "PHPSESSID",
    "JSESSIONID",
    "connect.sid",
    ".AspNetCore.Session",
];

/// Section `proxy`, where `proxy.target` is set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proxy {
    /// Where clients connect.
    pub addr: ListenAddr,
    /// The program.
    pub target: ProxyTarget,
    /// `proxy.db`. A token shows the names in it, and has aliases for all other databases.
    pub named: DatabaseFilter,
    /// Lag above which `/litefs/health` says so; `None` for any.
    pub max_lag: Option<Duration>,
    /// Whether each request is logged.
    pub debug: bool,
    /// Whether responses name the node that served them, and its region.
    pub shows_served_by: bool,
    /// Whether the program runs on the primary only (`exec.if-primary`).
    pub is_primary_only: bool,
    /// What a read promises that does not say.
    pub consistency: Consistency,
    /// How a write comes to the primary.
    pub redirect: Redirect,
    /// Exceptions to where a request goes.
    pub routing: ProxyRouting,
    /// How long the proxy waits.
    pub timeouts: ProxyTimeouts,
}

/// The keys of `proxy` that change the way of a request to its program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxyRouting {
    /// Paths that are handed to the program as they are.
    pub passthrough: Vec<PathPattern>,
    /// Paths whose reads go to the primary, too.
    pub always_forward: Vec<PathPattern>,
    /// Paths whose reads and sockets stay on the client's node.
    pub local: Vec<PathPattern>,
    /// Cookies whose sessions live in one node's program.
    pub session_cookies: Vec<PathPattern>,
    /// Whether a replica keeps the public responses of a program on the primary only.
    pub has_cache: bool,
    /// Paths whose responses that cache keeps although they are not `public` and `immutable`.
    pub cache_paths: Vec<PathPattern>,
    /// `deploy.check`: the page that shows whether the program serves. Without it, a connection
    /// does.
    pub check: Option<hyper::Uri>,
}

/// The keys `proxy.*-timeout`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxyTimeouts {
    /// How long a request waits for a primary.
    pub primary_redirect: Duration,
    /// How long a request may take to arrive; `None` for any time.
    pub read: Option<Duration>,
    /// How long an answer may take from the request's headers to its end.
    pub write: Option<Duration>,
    /// How long the headers of a request may take to arrive.
    pub read_header: Option<Duration>,
    /// How long a connection may wait for its next request.
    pub idle: Option<Duration>,
    /// How long a read waits for this node to catch up, before it goes to the primary.
    pub wait: Duration,
}

/// `proxy.redirect`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Redirect {
    /// Over the nodes' own connections.
    Forward,
    /// By the platform's proxy, which repeats the request there.
    FlyReplay,
}

/// `proxy.target`: `HOST:PORT` of the program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxyTarget(hyper::http::uri::Authority);

impl ProxyTarget {
    /// Host and port, as in a URL.
    #[must_use]
    pub fn authority(&self) -> &hyper::http::uri::Authority {
        &self.0
    }
}

impl fmt::Display for ProxyTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for ProxyTarget {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let text = text.strip_prefix("http://").unwrap_or(text);
        let text = text.strip_suffix('/').unwrap_or(text);
        // As Go: without a host, this machine.
        let text = match text.strip_prefix(':') {
            Some(port) => format!("localhost:{port}"),
            None => text.to_owned(),
        };
        let authority: hyper::http::uri::Authority = text.parse().map_err(drop)?;
        let is_good = !authority.host().is_empty()
            && authority.port_u16().is_some_and(|port| port > 0)
            && !text.contains('@');
        is_good.then_some(Self(authority)).ok_or(())
    }
}

impl Proxy {
    /// Checks the section; nothing without `proxy.target`, as in LiteFS.
    pub(super) fn from_file(
        file: file::Proxy,
        is_primary_only: bool,
    ) -> Result<Option<Self>, ConfigError> {
        let consistency = consistency(file.consistency.as_deref())?;
        let redirect = redirect(file.redirect.as_deref())?;
        let passthrough = patterns("proxy.passthrough", file.passthrough)?;
        let always_forward = patterns("proxy.always-forward", file.always_forward)?;
        let local = patterns("proxy.local", file.local)?;
        let mut listed = file.cache_paths.iter().flatten();
        if let Some(text) = listed.find(|text| !text.starts_with(['/', '*'])) {
            return Err(ConfigError::setting(
                "proxy.cache-paths",
                format!("{text:?} matches no path"),
                "write paths such as /images/* or *.png",
            ));
        }
        let cache_paths = patterns("proxy.cache-paths", file.cache_paths)?;
        let session_cookies = session_cookies(file.session_cookies)?;
        if file.transparent.is_some_and(|flag| !flag.0) {
            return Err(ConfigError::setting(
                "proxy.transparent",
                "`false` would show each visitor to the program as a local client",
                "remove the key, and have the program trust its own machine and one proxy less",
            ));
        }
        let Some(target) = file.target.filter(|text| !text.is_empty()) else {
            return Ok(None);
        };
        let target = target.parse().map_err(|()| {
            ConfigError::setting(
                "proxy.target",
                format!("`{target}` is not the address of a program"),
                "write HOST:PORT, such as localhost:3000",
            )
        })?;
        let addr = file.addr.filter(|text| !text.is_empty()).ok_or_else(|| {
            ConfigError::setting(
                "proxy.addr",
                "the proxy needs an address of its own, beside proxy.target",
                "write HOST:PORT, or :8080 for all interfaces",
            )
        })?;
        let addr: ListenAddr = addr.parse().map_err(|error: super::AddrError| {
            ConfigError::setting(
                "proxy.addr",
                error.to_string(),
                "name where clients connect",
            )
        })?;
        let or = |value: Option<super::duration::GoDuration>, default| {
            value.map_or(Some(default), |value| value.positive())
        };
        let redirect_timeout = match is_primary_only {
            true => PRIMARY_ONLY_REDIRECT_TIMEOUT,
            false => DEFAULT_REDIRECT_TIMEOUT,
        };
        Ok(Some(Self {
            addr,
            target,
            named: database_filter(
                "proxy.db",
                &file.db.map(|names| names.0).unwrap_or_default(),
            )?,
            max_lag: or(file.max_lag, DEFAULT_MAX_LAG),
            debug: file.debug.is_some_and(|flag| flag.0),
            shows_served_by: file.served_by.is_some_and(|flag| flag.0),
            routing: ProxyRouting {
                passthrough,
                always_forward,
                local,
                session_cookies,
                has_cache: is_primary_only && file.cache.is_some_and(|flag| flag.0),
                cache_paths,
                check: None,
            },
            is_primary_only,
            consistency,
            timeouts: ProxyTimeouts {
                primary_redirect: or(file.primary_redirect_timeout, redirect_timeout)
                    .unwrap_or_default(),
                read: file.read_timeout.and_then(|value| value.positive()),
                write: file.write_timeout.and_then(|value| value.positive()),
                read_header: or(file.read_header_timeout, DEFAULT_READ_HEADER_TIMEOUT),
                idle: or(file.idle_timeout, DEFAULT_IDLE_TIMEOUT),
                wait: or(file.wait_timeout, DEFAULT_WAIT_TIMEOUT).unwrap_or_default(),
            },
            redirect,
        }))
    }
}

fn consistency(text: Option<&str>) -> Result<Consistency, ConfigError> {
    let Some(text) = text.filter(|text| !text.is_empty()) else {
        return Ok(Consistency::Session);
    };
    text.parse().map_err(|_| {
        ConfigError::setting(
            "proxy.consistency",
            format!("`{text}` is not a level"),
            "write eventual, session, bounded=DURATION (such as bounded=500ms) or strong",
        )
    })
}

fn redirect(text: Option<&str>) -> Result<Redirect, ConfigError> {
    match text {
        None | Some("" | "forward") => Ok(Redirect::Forward),
        Some("fly-replay") => Ok(Redirect::FlyReplay),
        Some(other) => Err(ConfigError::setting(
            "proxy.redirect",
            format!("`{other}` is not a way to send writes to the primary"),
            "write forward or fly-replay",
        )),
    }
}

fn patterns(
    key: &'static str,
    texts: Option<Vec<String>>,
) -> Result<Vec<PathPattern>, ConfigError> {
    let texts = texts.unwrap_or_default().into_iter();
    let parse = |text: String| match text.is_empty() {
        false => Ok(PathPattern::new(text)),
        true => Err(ConfigError::setting(
            key,
            "an empty pattern matches no path",
            "write paths such as /static/* or *.png, or remove the entry",
        )),
    };
    texts.map(parse).collect()
}

fn session_cookies(names: Option<Vec<String>>) -> Result<Vec<PathPattern>, ConfigError> {
    let names = names.unwrap_or_else(|| DEFAULT_SESSION_COOKIES.map(str::to_owned).to_vec());
    match names
        .iter()
        .find(|name| name.is_empty() || name.contains(['=', ';', ',', ' ']))
    {
        None => Ok(names.into_iter().map(PathPattern::new).collect()),
        Some(name) => Err(ConfigError::setting(
            "proxy.session-cookies",
            format!("{name:?} is not the name of a cookie"),
            "write names such as [PHPSESSID, \"shop_*\"], or [] for none",
        )),
    }
}

/// Parses the database name patterns that are listed under the configuration key `key`.
pub(super) fn database_filter(
    key: &'static str,
    names: &[String],
) -> Result<DatabaseFilter, ConfigError> {
    let parse = |text: &String| {
        text.parse::<DbPattern>().map_err(|_| {
            let problem = format!("{text:?} is empty, too long, or not relative to the mount");
            let remedy = "write names relative to the mount, such as app.db or tenants/*";
            ConfigError::setting(key, problem, remedy)
        })
    };
    let patterns = names.iter().map(parse).collect::<Result<_, _>>()?;
    Ok(DatabaseFilter::new(patterns))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn section(text: &str) -> Result<Option<Proxy>, String> {
        let file = file::File::parse(&format!("proxy: {{{text}}}")).map_err(|e| e.to_string())?;
        Proxy::from_file(file.proxy.unwrap_or_default(), false).map_err(|e| e.to_string())
    }

    #[test]
    fn without_a_target_there_is_none() {
        assert_eq!(section("addr: ':8080', db: app.db"), Ok(None));
        assert_eq!(section("target: ''"), Ok(None));
    }

    #[test]
    fn defaults_are_those_of_the_manual() {
        let proxy = section("addr: ':8080', target: 'localhost:3000', db: app.db");
        let proxy = proxy.unwrap().unwrap();
        assert_eq!(proxy.addr, ListenAddr::any(8080));
        assert_eq!(proxy.target.to_string(), "localhost:3000");
        assert_eq!(proxy.max_lag, Some(Duration::from_secs(10)));
        assert_eq!(proxy.timeouts.primary_redirect, Duration::from_secs(10));
        assert_eq!((proxy.timeouts.read, proxy.timeouts.write), (None, None));
        assert_eq!(proxy.timeouts.read_header, Some(Duration::from_secs(10)));
        assert_eq!(proxy.timeouts.idle, Some(Duration::from_secs(75)));
        assert_eq!(proxy.consistency, Consistency::Session);
        assert_eq!(proxy.timeouts.wait, Duration::from_secs(5));
        assert_eq!(proxy.redirect, Redirect::Forward);
        assert!(!proxy.debug && !proxy.shows_served_by && proxy.routing.passthrough.is_empty());
    }

    #[test]
    fn the_key_transparent_of_earlier_files_changes_nothing() {
        let short = "addr: ':1', target: ':3000'";
        let proxy = section(short).unwrap().unwrap();
        assert_eq!(proxy.target.to_string(), "localhost:3000");
        assert_eq!(
            section(&format!("{short}, transparent: true")),
            section(short)
        );
    }

    #[test]
    fn refusals_name_key_cause_and_remedy() {
        for (text, want) in [
            (
                "target: 'localhost'",
                "proxy.target: `localhost` is not the address of a program: write HOST:PORT",
            ),
            ("target: 'u@h:1', addr: ':1', db: a", "proxy.target: "),
            (
                "target: 'a:1'",
                "proxy.addr: the proxy needs an address of its own",
            ),
            (
                "target: 'a:1', addr: '80'",
                "proxy.addr: `80` is not an address",
            ),
            (
                "consistency: sometimes",
                "proxy.consistency: `sometimes` is not a level: write eventual",
            ),
            (
                "redirect: back",
                "proxy.redirect: `back` is not a way to send writes to the primary: write forward or fly-replay",
            ),
            ("passthrough: ['']", "proxy.passthrough: an empty pattern"),
            (
                "cache-paths: [a/*]",
                "proxy.cache-paths: \"a/*\" matches no",
            ),
            (
                "session-cookies: ['a=b']",
                "proxy.session-cookies: \"a=b\" is not",
            ),
            (
                "transparent: false",
                "proxy.transparent: `false` would show",
            ),
            (
                "retry-on-primary: [404]",
                "proxy.retry-on-primary: this key is gone",
            ),
        ] {
            let error = section(text).unwrap_err();
            assert!(error.starts_with(want), "{text}: {error}");
        }
    }
}
