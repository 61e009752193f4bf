//! Which caller may use which route.
//!
//! This module checks the permissions of every request before a handler or the proxy sees it. A
//! request that matches no route is refused unless it comes from a node.

use axum::http::{HeaderMap, HeaderName, Request, header};

use super::NodeError;
use super::routes::{self, Need, Route};
use litefs_base::complaint::is_news;
use litefs_net::Origin;
use litefs_security::{Role, Token};

/// The role of a caller that is no node, in the extensions of its request. A process of the
/// machine has none.
#[derive(Debug, Clone, Copy)]
pub struct Granted(pub Option<Role>);

/// The sender of a request.
enum Caller {
    Stranger(&'static str),
    Machine,
    Owner,
    Token(Token),
    RemovedNode,
    Node,
}

impl Caller {
    fn of(origin: &Origin, headers: &HeaderMap) -> Caller {
        match origin {
            Origin::Network => {
                Caller::Stranger("the request came from another machine without TLS")
            }
            Origin::Machine => Caller::Machine,
            Origin::Owner => Caller::Owner,
            Origin::Tls(session) if session.is_removed() => Caller::RemovedNode,
            // The `Authorization` of a forwarded request is for the program.
            Origin::Tls(session) if session.is_node() => Caller::Node,
            Origin::Tls(session) => match bearer(headers).map(|text| session.present(text)) {
                Some(Some(token)) => Caller::Token(token),
                Some(None) => Caller::Stranger(
                    "the token is not in this node's security.tokens-file, or that file has an \
                     error: see the node's log",
                ),
                None => Caller::Stranger("the request has no token"),
            },
        }
    }

    fn role(&self) -> Option<Role> {
        match self {
            Caller::Owner | Caller::Node => Some(Role::Admin),
            Caller::Token(token) => Some(token.role),
            Caller::Stranger(_) | Caller::Machine | Caller::RemovedNode => None,
        }
    }

    fn check(&self, need: Need) -> Result<(), NodeError> {
        let forbidden = |what: String, remedy: String| Err(NodeError::Forbidden { what, remedy });
        match (self, need) {
            (Caller::Stranger(why), _) => Err(NodeError::Unauthorized(why)),
            (Caller::Node, _)
            | (Caller::RemovedNode, Need::ObserverOrRemoved | Need::NodeOrRemoved) => Ok(()),
            (Caller::RemovedNode, _) => forbidden(
                "the node that asks was removed from the cluster".to_owned(),
                "stop it, or run `litefs cluster add` with its URL on a member".to_owned(),
            ),
            (_, Need::Observer | Need::ObserverOrRemoved) | (Caller::Owner, Need::Role(_)) => {
                Ok(())
            }
            (Caller::Machine, _) => Err(NodeError::Unauthorized(
                "the request came neither by TLS nor from the node's user",
            )),
            (Caller::Token(token), Need::Role(role)) if token.role >= role => Ok(()),
            (Caller::Token(token), Need::Role(role)) => forbidden(
                format!("the token {} has the role {}", token.name, token.role),
                format!("use a token with the role {role}"),
            ),
            (_, Need::Node | Need::NodeOrRemoved) => forbidden(
                "only nodes may use this route".to_owned(),
                "see the routes in docs/reference/http-api.md".to_owned(),
            ),
        }
    }
}

/// Judges a request, and removes the headers that count only between nodes.
pub(super) fn check<B>(
    routes: &[Route],
    origin: &Origin,
    request: &mut Request<B>,
) -> Result<(), NodeError> {
    let caller = Caller::of(origin, request.headers());
    if let (Caller::Node, Origin::Tls(session)) = (&caller, origin) {
        if request.headers().contains_key(header::UPGRADE) {
            session.mark_as_stream();
        }
        return Ok(());
    }
    remove_internal(request.headers_mut());
    request.extensions_mut().insert(Granted(caller.role()));
    let (method, uri) = (request.method(), request.uri());
    if matches!((&caller, uri.path()), (Caller::Stranger(_), "/")) {
        let why = "a browser on another machine needs `litefs dashboard`";
        return Err(NodeError::Unauthorized(why));
    }
    let route = routes::find(routes, method, uri.path());
    let Some(&Route { need, .. }) = route.filter(|route| routes::serves(route, method)) else {
        caller.check(Need::Observer)?;
        let request = format!("{method} {}", uri.path());
        return Err(match route {
            Some(route) => NodeError::WrongMethod {
                request,
                allowed: routes::methods_of(routes, route.path),
            },
            None => NodeError::NoEndpoint(request),
        });
    };
    let verdict = caller.check(need);
    if let Caller::Token(token) = &caller
        && !matches!(need, Need::Observer | Need::ObserverOrRemoved)
        // The dashboard asks all the time, and would fill the log that it shows.
        && (uri.path() != "/v1/logs" || is_news(uri.path(), &token.name))
    {
        tracing::info!(token = token.name, %method, %uri, allowed = verdict.is_ok(), "request");
    }
    verdict
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers
        .get(header::AUTHORIZATION)?
        .to_str()
        .ok()?
        .split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

fn remove_internal(headers: &mut HeaderMap) {
    let names = headers
        .keys()
        .filter(|name| name.as_str().starts_with("litefs-"));
    for name in names.cloned().collect::<Vec<HeaderName>>() {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests;
