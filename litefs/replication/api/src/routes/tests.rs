//! Checks how a request finds its route. The crate `node` checks the manual's tables.

use std::sync::Arc;

use litefs_base::DbName;

use super::*;
use crate::NodeError;
use crate::verify::{Exchange, Verified, VerifyApi};

enum NoNode {}

impl VerifyApi for NoNode {
    async fn verify(self: Arc<Self>, _: Option<DbName>) -> Result<Verified, NodeError> {
        match *self {}
    }

    fn exchange(&self, _: Exchange) -> Exchange {
        match *self {}
    }
}

/// Returns all routes of a node, but those of the proxy.
pub(crate) fn all() -> Vec<Route> {
    crate::table::table::<NoNode>(None, Table::default()).routes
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
