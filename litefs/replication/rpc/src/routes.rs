//! The table of routes. Each route is declared once, beside its handler.
//!
//! ```text
//! Route::get("/v1/lost/{id}", Need::READ, Kind::Report)   its callers and its limits
//!     .does("shows one entry")                            its text in OpenAPI and the manual
//!     .required("id", "the entry's id")
//!     .to(show)                                           its handler
//! ```
//!
//! The server accepts routes only in a [`Table`], so every route that it serves has a [`Need`] and
//! a [`Kind`].

use std::fmt;

use axum::Router;
use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::http::Method;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, on};

use litefs_security::Role;

/// The permission that a caller needs to use a route. Nodes of the cluster may use every route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// Any token, or any process of this machine. The route shows no content of a database.
    Observer,
    /// The same, or a removed node: it learns of its removal here.
    ObserverOrRemoved,
    /// A token with this role, or the node's owner.
    Role(Role),
    /// A node's certificate.
    Node,
    /// The same, even of a removed node. It may have been added again and elected meanwhile, and
    /// only Raft can tell that to a node which was away.
    NodeOrRemoved,
}

impl Need {
    /// The permission to read the content of databases.
    pub const READ: Need = Need::Role(Role::Read);
    /// The permission to read and to replace databases.
    pub const WRITE: Need = Need::Role(Role::Write);
    /// The permission to change the cluster, in addition to reading and replacing databases.
    pub const ADMIN: Need = Need::Role(Role::Admin);
}

/// Formats the permission with the name that the manual uses for it.
impl fmt::Display for Need {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Need::Observer => "local",
            Need::ObserverOrRemoved => "local, or a removed node",
            Need::Role(role) => return role.fmt(f),
            Need::Node => "node",
            Need::NodeOrRemoved => "node, or a removed node",
        })
    }
}

/// Requests that cost about the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The response comes from memory.
    Query,
    /// The request waits for events, and may stay open indefinitely.
    Subscription,
    /// The request takes more work the more databases there are.
    Report,
    /// The request uploads or downloads a whole database.
    Copy,
    /// An operator or a node changes the cluster.
    Change,
    /// A node forwards writes.
    Loan,
    /// The request verifies pages or repairs damaged pages.
    Repair,
    /// The connection becomes a replication stream.
    Stream,
    /// The request is part of an election, which is delayed until the response arrives.
    Election,
}

/// Everything about a route except its handler.
#[derive(Debug, Clone)]
pub struct Route {
    pub method: Method,
    /// The URL path. A segment in braces, such as `{id}`, matches any text.
    pub path: &'static str,
    pub need: Need,
    pub kind: Kind,
    pub summary: &'static str,
    /// The manual page with the details of this route, as a path relative to `docs`.
    pub page: Option<&'static str>,
    pub parameters: Vec<Parameter>,
    pub request: Option<Content>,
    pub response: Content,
    pub is_relayed: bool,
    /// Statuses of failure that only this route has, with their meanings.
    pub failures: Vec<(u16, &'static str)>,
}

/// A parameter of a route. It is a path parameter if the path contains `{name}`, and otherwise a
/// query parameter.
#[derive(Debug, Clone)]
pub struct Parameter {
    pub name: &'static str,
    pub meaning: &'static str,
    pub is_required: bool,
    pub form: Form,
}

/// The values of a parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// Text in a format that the parameter's meaning explains.
    Text,
    /// `true` or `false`.
    Flag,
    /// A whole number that is not negative.
    Count,
}

/// The body of a request, or of a successful response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    /// No body.
    Empty,
    /// One JSON object.
    Json,
    /// Bytes of this media type.
    Media(&'static str),
    /// A SQLite file. In a request, only the free disk space limits its length.
    Database,
    /// Status 101: the connection changes to this protocol.
    Upgrade(&'static str),
}

impl Route {
    /// Declares a `GET` route, which also serves `HEAD`.
    pub fn get(path: &'static str, need: Need, kind: Kind) -> Route {
        Route {
            method: Method::GET,
            path,
            need,
            kind,
            summary: "",
            page: None,
            parameters: Vec::new(),
            request: None,
            response: Content::Json,
            is_relayed: false,
            failures: Vec::new(),
        }
    }

    /// Declares a `POST` route.
    pub fn post(path: &'static str, need: Need, kind: Kind) -> Route {
        let mut route = Route::get(path, need, kind);
        route.method = Method::POST;
        route
    }

    /// Declares a `DELETE` route.
    pub fn delete(path: &'static str, need: Need, kind: Kind) -> Route {
        let mut route = Route::get(path, need, kind);
        route.method = Method::DELETE;
        route
    }

    /// Sets the summary of the route, which OpenAPI and the manual show.
    pub fn does(self, summary: &'static str) -> Route {
        Route { summary, ..self }
    }

    /// Sets the manual page with the details of this route, as a path relative to `docs`.
    pub fn see(mut self, page: &'static str) -> Route {
        self.page = Some(page);
        self
    }

    /// Describes a parameter that a request must have.
    pub fn required(self, name: &'static str, meaning: &'static str) -> Route {
        self.parameter(name, meaning, true)
    }

    /// Describes a parameter that a request may have.
    pub fn optional(self, name: &'static str, meaning: &'static str) -> Route {
        self.parameter(name, meaning, false)
    }

    fn parameter(mut self, name: &'static str, meaning: &'static str, is_required: bool) -> Route {
        self.parameters.push(Parameter {
            name,
            meaning,
            is_required,
            form: Form::Text,
        });
        self
    }

    /// Sets the form of the last parameter. By default it is text.
    pub fn of(mut self, form: Form) -> Route {
        self.parameters.last_mut().expect("a parameter").form = form;
        self
    }

    /// Describes a status with which only this route fails.
    pub fn may_fail(mut self, status: u16, meaning: &'static str) -> Route {
        self.failures.push((status, meaning));
        self
    }

    /// Describes the body of a request. By default there is none.
    pub fn takes(mut self, request: Content) -> Route {
        self.request = Some(request);
        self
    }

    /// Describes the response. By default it is JSON.
    pub fn returns(self, response: Content) -> Route {
        Route { response, ..self }
    }

    /// Records, for the documentation, that a replica relays this request to the primary.
    pub fn relayed(mut self) -> Route {
        self.is_relayed = true;
        self
    }

    /// Attaches the handler, which completes the declaration of the route.
    pub fn to<S, T>(self, handler: impl Handler<T, S>) -> (Route, MethodRouter<S>)
    where
        S: Clone + Send + Sync + 'static,
        T: 'static,
    {
        let method = MethodFilter::try_from(self.method.clone());
        (self, on(method.expect("a standard method"), handler))
    }

    fn matches(&self, path: &str) -> bool {
        let mut given = path.split('/');
        let fits = |wanted: &str| {
            (given.next()).is_some_and(|given| wanted == given || wanted.starts_with('{'))
        };
        self.path.split('/').all(fits) && given.next().is_none()
    }
}

/// A list of declared routes, with a handler for each route that this node serves.
#[derive(Default)]
pub struct Table {
    /// In the order of their declaration.
    pub routes: Vec<Route>,
    pub(super) router: Router,
}

impl Table {
    /// Builds a table of routes whose handlers share `state`. If `state` is `None`, the routes are
    /// listed but not served.
    pub fn new<S: Clone + Send + Sync + 'static>(
        state: Option<S>,
        declared: impl IntoIterator<Item = (Route, MethodRouter<S>)>,
    ) -> Table {
        let mut table = Table::default();
        for (route, handler) in declared {
            if let Some(state) = state.clone() {
                table.router = table.router.route(route.path, handler.with_state(state));
            }
            table.routes.push(route);
        }
        table
    }

    /// Adds the routes of another table.
    #[must_use]
    pub fn merge(mut self, other: Table) -> Table {
        self.routes.extend(other.routes);
        self.router = self.router.merge(other.router);
        self
    }

    /// Sets the handler of the requests that no route takes.
    #[must_use]
    pub fn fallback<T: 'static>(mut self, handler: impl Handler<T, ()>) -> Table {
        self.router = self.router.fallback(handler);
        self
    }

    /// Passes each request for these routes through `middleware`.
    #[must_use]
    pub fn behind<S, M, F>(mut self, middleware: M, state: Option<S>) -> Table
    where
        S: Clone + Send + Sync + 'static,
        M: Fn(State<S>, Request, Next) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Response> + Send + 'static,
    {
        if let Some(state) = state {
            self.router = (self.router).route_layer(from_fn_with_state(state, middleware));
        }
        self
    }
}

/// Finds the route that matches a request. If the path matches but the method does not, returns a
/// route for that path with a different method. Call [`serves`] to detect that case.
pub(super) fn find<'a>(routes: &'a [Route], method: &Method, path: &str) -> Option<&'a Route> {
    let matching = routes.iter().filter(|route| route.matches(path));
    // Prefer a literal path segment to a `{parameter}` segment, as axum's router does.
    matching.min_by_key(|route| (route.path.contains('{'), !serves(route, method)))
}

/// Lists the methods of a route's path, as the header `Allow` does.
pub(super) fn methods_of(routes: &[Route], path: &str) -> String {
    let of_path = routes.iter().filter(|route| route.path == path);
    let methods = of_path.map(|route| match route.method {
        Method::GET => "GET,HEAD",
        _ => route.method.as_str(),
    });
    Vec::from_iter(methods).join(",")
}

/// Says whether a route takes requests with this method.
pub(super) fn serves(route: &Route, method: &Method) -> bool {
    route.method == method || (route.method == Method::GET && method == Method::HEAD)
}

#[cfg(test)]
pub(super) mod tests;
