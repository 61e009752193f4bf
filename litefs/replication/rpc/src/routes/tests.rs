//! Checks how a request finds its route. The crate `node` checks the manual's tables.

use super::*;
use crate::limits::RULES;

/// Returns all routes of a node. A test of `node::routes` keeps the list current.
pub(crate) fn all() -> Vec<Route> {
    let list = include_str!("../../../../testdata/routes.txt");
    list.lines().map(read_route).collect()
}

fn read_route(line: &'static str) -> Route {
    fn named<T: fmt::Debug>(all: impl IntoIterator<Item = T>, name: &str) -> T {
        all.into_iter()
            .find(|value| format!("{value:?}") == name)
            .expect(name)
    }
    let [method, path, need, kind, takes_database] = Vec::from_iter(line.split(' '))[..] else {
        panic!("not a route: {line}");
    };
    let needs = [
        Need::Observer,
        Need::ObserverOrRemoved,
        Need::READ,
        Need::WRITE,
        Need::ADMIN,
        Need::Node,
        Need::NodeOrRemoved,
    ];
    let kinds = RULES.map(|rule| rule.kind);
    Route {
        method: method.parse().unwrap(),
        request: (takes_database == "true").then_some(Content::Database),
        ..Route::get(path, named(needs, need), named(kinds, kind))
    }
}

#[test]
fn a_request_finds_the_route_that_the_router_takes() {
    let mut routes = all();
    routes.push(Route::post("/v1/lost/all", Need::ADMIN, Kind::Change));
    for (method, path, want) in [
        (Method::GET, "/v1/lost/12", Some(Need::READ)),
        (Method::HEAD, "/v1/lost/12", Some(Need::READ)),
        (Method::DELETE, "/v1/lost/12", Some(Need::ADMIN)),
        (Method::POST, "/v1/lost/12", None),
        (Method::POST, "/v1/lost/all", Some(Need::ADMIN)),
        (Method::GET, "/v1/lost/all", None),
        (Method::GET, "/v1/lost/12/13", None),
        (Method::GET, "/info/", None),
        (Method::GET, "/v1", None),
    ] {
        let found = find(&routes, &method, path).filter(|route| serves(route, &method));
        assert_eq!(found.map(|route| route.need), want, "{method} {path}");
    }
}
