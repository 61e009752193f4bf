//! Decides where a request runs. The function [`route`] is pure.

use hyper::Method;

use super::sessions::Session;
use litefs_config::{self as config, PathPattern, Redirect};
use litefs_rpc::pages::why;

/// Path of the health check.
pub(super) const HEALTH: &str = "/litefs/health";

/// Where a request runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RunsOn {
    Local,
    /// On the replica where its session began.
    Home,
    /// On the primary, and here if there is none.
    PrimaryIfAny,
    /// On the primary. It waits for one.
    Primary,
}

/// Why a request runs in its place. [`Why::text`] describes each.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) enum Why {
    Health,
    Passthrough,
    ListedLocal,
    Options,
    Proven,
    Tokenless,
    NoPrimary,
    Home,
    Session,
    Unproven,
    Unclear,
    Bound,
    Status,
    StandIn,
    #[default]
    Method,
    Query,
    ListedForward,
    Lasting,
    PrimaryOnly,
}

impl RunsOn {
    pub(super) fn name(self) -> &'static str {
        match self {
            RunsOn::Local => "local",
            RunsOn::Home => "home",
            RunsOn::PrimaryIfAny | RunsOn::Primary => "primary",
        }
    }
}

impl Why {
    fn row(self) -> (RunsOn, &'static str) {
        use RunsOn::{Home, Local, Primary, PrimaryIfAny};
        match self {
            Why::Health => (Local, "is the health check"),
            Why::Passthrough => (Local, "is in proxy.passthrough"),
            Why::ListedLocal => (Local, "is in proxy.local"),
            Why::Options => (Local, "only asks for options"),
            Why::Proven => (Local, "has shown that it only reads"),
            Why::Tokenless => (Local, why::TOKENLESS),
            Why::NoPrimary => (Local, "could not reach the primary's program"),
            Why::Home => (Home, "has a session that began on a replica"),
            Why::Session => (PrimaryIfAny, why::SESSION),
            Why::Unproven => (PrimaryIfAny, "had yet to show that it only reads"),
            Why::Unclear => (PrimaryIfAny, why::UNCLEAR),
            Why::Bound => (PrimaryIfAny, "wrote, began a session or was a long poll"),
            Why::Status => (PrimaryIfAny, "ended with another status than 200"),
            Why::StandIn => (PrimaryIfAny, "could not be served by its replica"),
            Why::Method => (Primary, "has a method that writes"),
            Why::Query => (Primary, why::QUERY),
            Why::ListedForward => (Primary, "is in proxy.always-forward"),
            Why::Lasting => (Primary, "is a socket, an event stream or a long poll"),
            Why::PrimaryOnly => (Primary, why::PRIMARY_ONLY),
        }
    }

    pub(super) fn place(self) -> RunsOn {
        self.row().0
    }

    pub(super) fn text(self) -> &'static str {
        self.row().1
    }

    /// Returns whether the user has said that the page only reads.
    pub(super) fn is_listed(self) -> bool {
        matches!(self, Why::Passthrough | Why::ListedLocal)
    }

    pub(super) fn class(self) -> Class {
        match self {
            Why::Method | Why::ListedForward | Why::Lasting => Class::Write,
            _ => Class::Read,
        }
    }
}

/// The guarantee that a request gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    /// It sees data that is current enough.
    Read,
    /// It runs at most once, on the primary.
    Write,
}

/// The facts that decide a request's place.
#[derive(Debug, Clone, Copy)]
pub(super) struct Asked<'a> {
    pub(super) method: &'a Method,
    pub(super) path: &'a str,
    pub(super) session: Session,
    /// Another node has sent it.
    pub(super) is_forwarded: bool,
    /// It asks for an upgrade or for server-sent events.
    pub(super) is_endless: bool,
    /// Its protocol pairs `GET`s with `POST`s.
    pub(super) is_paired: bool,
    /// The table of pages has its shape as local.
    pub(super) is_local: bool,
}

/// Says why a request runs where. The first rule that fits decides.
pub(super) fn route(asked: &Asked<'_>, config: &config::Proxy) -> Why {
    let is_in = |patterns: &[PathPattern]| patterns.iter().any(|it| it.matches(asked.path));
    let (lists, Session { has_cookie, home }) = (&config.routing, asked.session);
    let may_pass = !config.is_primary_only && !asked.is_forwarded;
    let forwards = config.redirect == Redirect::Forward;
    match asked.is_local {
        _ if may_pass && is_in(&lists.passthrough) => Why::Passthrough,
        _ if !is_safe(asked.method) => Why::Method,
        _ if asked.path == HEALTH => Why::Health,
        _ if is_in(&lists.always_forward) => Why::ListedForward,
        _ if !config.is_primary_only && is_in(&lists.local) => Why::ListedLocal,
        _ if asked.is_paired => Why::Lasting,
        _ if config.is_primary_only => Why::PrimaryOnly,
        _ if asked.is_endless => Why::Lasting,
        _ if has_cookie && forwards && home.is_some() => Why::Home,
        _ if has_cookie => Why::Session,
        _ if asked.method == Method::OPTIONS => Why::Options,
        true => Why::Proven,
        false => Why::Unproven,
    }
}

/// Returns whether a method is meant for reading (RFC 9110, 9.2.1).
#[must_use]
pub(super) fn is_safe(method: &Method) -> bool {
    matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_anchored_and_know_only_the_star() {
        for (pattern, path, want) in [
            ("/a", "/a", true),
            ("/a", "/ab", false),
            ("*.png", "/x/y.png", true),
            ("*.png", "/x/y.png.html", false),
            ("/static/*", "/static/", true),
            ("/static/*", "/static", false),
            ("*", "", true),
            ("/a*b*c", "/aXbXbXc", true),
            ("/a*b*c", "/aXc", false),
            ("/a*a", "/a", false),
            ("/a.b", "/aXb", false),
            ("/[a]?", "/[a]?", true),
        ] {
            assert_eq!(
                PathPattern::new(pattern.into()).matches(path),
                want,
                "{pattern} {path}"
            );
        }
        let hostile = PathPattern::new("*a*a*a*a*a*a*a*a*b".into());
        assert!(!hostile.matches(&"a".repeat(60_000)));
    }

    fn config(facts: &str) -> config::Proxy {
        let mut config = crate::tests::config(":1");
        let list = |all: &str| Vec::from_iter(all.split(' ').map(|it| PathPattern::new(it.into())));
        config.routing.passthrough = list("*.png");
        config.routing.always_forward = list("/admin/* /feed/own");
        config.routing.local = list("/feed*");
        config.is_primary_only = facts.contains("primary-only");
        if facts.contains("replay") {
            config.redirect = Redirect::FlyReplay;
        }
        config
    }

    #[test]
    fn each_request_has_its_place() {
        use Why::*;
        for (method, path, facts, want) in [
            ("GET", "/", "", Unproven),
            ("HEAD", "/", "", Unproven),
            ("GET", "/", "proven", Proven),
            ("GET", "/", "replay", Unproven),
            ("OPTIONS", "/", "", Options),
            ("POST", "/", "proven", Method),
            ("PROPFIND", "/", "", Method),
            ("GET", "/", "proven session", Session),
            ("GET", "/", "replay session home", Session),
            ("GET", "/", "session home", Home),
            ("GET", "/", "proven home", Proven),
            ("POST", "/", "session home", Method),
            ("GET", "/", "endless proven", Lasting),
            ("GET", "/", "endless session home", Lasting),
            ("GET", "/", "paired proven", Lasting),
            ("GET", "/admin/x", "proven", ListedForward),
            ("OPTIONS", "/admin/x", "", ListedForward),
            ("GET", "/feed", "endless session", ListedLocal),
            ("GET", "/feed", "", ListedLocal),
            ("POST", "/feed", "", Method),
            ("GET", "/feed/own", "", ListedForward),
            ("GET", "/feed", "primary-only", PrimaryOnly),
            ("POST", "/x.png", "", Passthrough),
            ("POST", "/x.png", "forwarded", Method),
            ("GET", "/x.png", "primary-only", PrimaryOnly),
            ("OPTIONS", HEALTH, "primary-only", Health),
            ("POST", HEALTH, "", Method),
        ] {
            let has = |fact| facts.contains(fact);
            let asked = Asked {
                method: &method.parse().unwrap(),
                path,
                session: crate::sessions::Session {
                    has_cookie: has("session"),
                    home: has("home").then_some(7),
                },
                is_forwarded: has("forwarded"),
                is_endless: has("endless"),
                is_paired: has("paired"),
                is_local: has("proven"),
            };
            assert_eq!(route(&asked, &config(facts)), want, "{asked:?}");
        }
    }
}
