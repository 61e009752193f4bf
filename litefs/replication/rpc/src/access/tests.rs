//! The routes of docs/reference/http-api.md, checked by asking a server over real connections; and
//! what becomes of open connections when trust changes.

#![expect(clippy::disallowed_methods, reason = "tests let time pass")]

use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use futures_util::future::BoxFuture;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use super::*;
use crate::Forwarded;
use crate::connection::{Connections, Guards};
use crate::routes::tests::all;
use litefs_net::{Clients, Dialer, Lobby, LocalClients};
use litefs_security::{Identity, Keys, Role, Secrets, Security, Tokens, trusting};

const PATIENCE: Duration = Duration::from_secs(30);
const LOBBY: usize = 8;
const REMOVED: u64 = 9;

/// Makes a secret of each letter.
fn secrets(letters: &str) -> Secrets {
    let lines: String = letters
        .chars()
        .map(|c| c.to_string().repeat(32) + "\n")
        .collect();
    Secrets::parse(&lines).unwrap()
}

fn keys(letters: &str, node_id: u64) -> Keys {
    let identity = Identity {
        node_id,
        hosts: Vec::new(),
    };
    Keys::new(&secrets(letters), &identity).unwrap()
}

fn node(keys: Keys) -> Dialer {
    Dialer::Node(Security::new(keys, Tokens::default()))
}

fn without_certificate() -> Dialer {
    Dialer::Tls(trusting(&secrets("a").authorities().unwrap()[0].to_pem()).unwrap())
}

/// Returns a server's security. The text of each token is the name of its role.
fn guarded() -> Arc<Security> {
    let line = |role: Role| Token::new("test", role, &role.to_string()).to_string();
    let tokens = [Role::Read, Role::Write, Role::Admin].map(line).join("\n");
    let security = Security::new(keys("a", 1), Tokens::parse(&tokens).unwrap());
    security.set_removed([REMOVED].into());
    security
}

/// Answers 202 to a request that still has an internal header.
struct Program;

impl Forwarded for Program {
    fn takes(&self, headers: &HeaderMap) -> bool {
        headers
            .keys()
            .any(|name| name.as_str().starts_with("litefs"))
    }

    fn handle(&self, _: Request<Incoming>) -> BoxFuture<'static, Response> {
        Box::pin(async { hyper::StatusCode::ACCEPTED.into_response() })
    }
}

/// Starts a server whose routes all answer 200. With `is_far` it takes its clients for remote ones.
async fn serve(security: Arc<Security>, is_far: bool) -> String {
    litefs_testkit::survive_broken_pipes();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let local = LocalClients::beside(&listener).unwrap();
    let shared = Arc::new(Connections {
        lobby: Lobby::new(LOBBY),
        guards: Guards::new(Arc::default()),
        names: crate::OwnNames::default(),
        routes: all(),
        router: axum::Router::new().fallback(async || ()),
        forwarded: Some(Arc::new(Program)),
        forwarding: Arc::new(Semaphore::new(100)),
        security,
        retiring: <_>::default(),
        retired: <_>::default(),
        closing: tokio_util::sync::CancellationToken::new(),
    });
    let of_socket = shared.clone();
    tokio::spawn(async move {
        loop {
            let (slot, unix) = local.next().await;
            tokio::spawn(of_socket.clone().serve_local(slot, unix));
        }
    });
    let mut clients = Clients::new(listener, Arc::new(Semaphore::new(1000)));
    tokio::spawn(async move {
        loop {
            let (slot, tcp, mut from) = clients.next().await;
            if is_far {
                from.set_ip([192, 0, 2, 1].into());
            }
            tokio::spawn(shared.clone().serve_tcp(slot, tcp, from));
        }
    });
    url
}

struct Open(http1::SendRequest<String>);

impl Open {
    async fn to(url: &str, dialer: &Dialer) -> Open {
        let stream = dialer.within(PATIENCE).connect(url).await.unwrap();
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        Open(sender)
    }

    /// Returns the status, or nothing if the connection has ended.
    async fn ask(&mut self, route: &str, headers: &[(&str, &str)]) -> Option<u16> {
        let (method, path) = route.split_once(' ').unwrap();
        let mut request = Request::builder()
            .method(method)
            .uri(path.replace("{id}", "1234"));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.0.ready().await.ok()?;
        let answer = self
            .0
            .send_request(request.body(String::new()).unwrap())
            .await
            .ok()?;
        let status = answer.status().as_u16();
        answer.collect().await.ok().map(|_| status)
    }
}

/// Returns the statuses that a cell of the manual's column "needs" promises to these callers: a
/// local process, the tokens `read`, `write` and `admin`, the owner, a node, and a removed node.
fn promised(needs: &str) -> [u16; 7] {
    match needs {
        "local" => [200, 200, 200, 200, 200, 200, 403],
        "local, or a removed node" => [200; 7],
        "read" => [401, 200, 200, 200, 200, 200, 403],
        "write" => [401, 403, 200, 200, 200, 200, 403],
        "admin" => [401, 403, 403, 200, 200, 200, 403],
        "node" => [401, 403, 403, 403, 403, 200, 403],
        "node, or a removed node" => [401, 403, 403, 403, 403, 200, 200],
        other => panic!("docs/reference/http-api.md does not explain the need {other:?}"),
    }
}

#[tokio::test]
async fn every_route_answers_every_caller_as_the_manual_says() {
    let (near, far) = (serve(guarded(), false).await, serve(guarded(), true).await);
    let columns = [
        ("local", &near, Dialer::Plain, ""),
        ("`read`", &far, without_certificate(), "Bearer read"),
        ("`write`", &far, without_certificate(), "Bearer write"),
        ("`admin`", &far, without_certificate(), "bearer admin"),
        ("owner", &near, Dialer::Local, ""),
        ("node", &far, node(keys("a", 2)), ""),
        ("removed node", &far, node(keys("a", REMOVED)), ""),
    ];
    for route in all() {
        let needs = route.need.to_string();
        let route = format!("{} {}", route.method, route.path);
        for ((caller, url, dialer, token), want) in columns.iter().zip(promised(&needs)) {
            let mut open = Open::to(url, dialer).await;
            let status = open.ask(&route, &[("authorization", *token)]).await;
            assert_eq!(
                status,
                Some(want),
                "{route} needs {needs}; asked by {caller}"
            );
        }
    }
}

#[tokio::test]
async fn every_route_refuses_every_stranger() {
    let url = serve(guarded(), true).await;
    for (stranger, dialer, token, want) in [
        ("no TLS", Dialer::Plain, None, Some(401)),
        (
            "a token without TLS",
            Dialer::Plain,
            Some("Bearer admin"),
            Some(401),
        ),
        ("no token", without_certificate(), None, Some(401)),
        (
            "an unknown token",
            without_certificate(),
            Some("Bearer x"),
            Some(401),
        ),
        ("another cluster", node(keys("ba", 2)), None, None),
    ] {
        let header = token.map(|token| ("authorization", token));
        let routes = all().into_iter();
        let routes = routes.map(|route| format!("{} {}", route.method, route.path));
        for route in routes.chain(["GET /unlisted".to_owned()]) {
            let mut open = Open::to(&url, &dialer).await;
            assert_eq!(
                open.ask(&route, header.as_slice()).await,
                want,
                "{stranger}: {route}"
            );
            assert_eq!(
                open.ask(&route, &[]).await,
                None,
                "{stranger} stays connected"
            );
        }
    }
}

#[tokio::test]
async fn internal_headers_count_only_from_nodes() {
    let url = serve(guarded(), false).await;
    for name in ["litefs-forward", "litefs-relayed", "litefs-takeover"] {
        let headers = [(name, "1"), ("authorization", "Bearer admin")];
        for (dialer, listed, unlisted) in [
            (node(keys("a", 2)), 202, 202),
            (node(keys("a", REMOVED)), 200, 403),
            (without_certificate(), 200, 404),
            (Dialer::Plain, 200, 404),
            (Dialer::Local, 200, 404),
        ] {
            let mut open = Open::to(&url, &dialer).await;
            assert_eq!(open.ask("GET /v1/cluster", &headers).await, Some(listed));
            assert_eq!(open.ask("POST /orders", &headers).await, Some(unlisted));
        }
    }
    let mut open = Open::to(&url, &Dialer::Plain).await;
    assert_eq!(open.ask("POST /info", &[]).await, Some(405));
}

#[tokio::test]
async fn a_connection_outlives_a_renewal_and_ends_with_its_secret_on_either_side() {
    for is_withdrawn_by_server in [true, false] {
        let (server, client) = (guarded(), guarded());
        let url = serve(server.clone(), true).await;
        let mut open = Open::to(&url, &Dialer::Node(client.clone())).await;
        let side = if is_withdrawn_by_server {
            server
        } else {
            client
        };
        for (letters, want) in [("a", Some(200)), ("ab", Some(200)), ("b", None)] {
            side.set_keys(keys(letters, 1));
            assert_eq!(open.ask("GET /info", &[]).await, want, "{letters}");
        }
    }
}

#[tokio::test]
async fn a_connection_of_a_secret_that_is_being_replaced_ends_between_two_requests() {
    let security = guarded();
    let url = serve(security.clone(), true).await;
    let mut open = Open::to(&url, &node(keys("ab", 2))).await;
    security.set_keys(keys("ba", 1));
    let requests = async {
        while open.0.ready().await.is_ok() {
            assert_eq!(open.ask("POST /tx", &[]).await, Some(200));
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(PATIENCE, requests).await.unwrap();
}

#[tokio::test]
async fn a_revoked_token_loses_its_open_connection() {
    let security = guarded();
    let url = serve(security.clone(), true).await;
    let mut open = Open::to(&url, &without_certificate()).await;
    let token = [("authorization", "Bearer read")];
    assert_eq!(open.ask("GET /events", &token).await, Some(200));
    security.set_tokens(Tokens::default());
    assert_eq!(open.ask("GET /events", &token).await, None);
}

#[tokio::test]
async fn a_node_sends_nothing_to_a_server_without_a_valid_certificate_and_says_why() {
    let plain = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let without_tls = format!("http://{}", plain.local_addr().unwrap());
    tokio::spawn(axum::serve(plain, axum::Router::new()).into_future());
    let of_another = serve(Security::new(keys("ba", 1), Tokens::default()), true).await;
    for (url, why) in [
        (without_tls, "has no secret"),
        (of_another, "has another secret"),
    ] {
        let connector = node(keys("a", 2)).within(PATIENCE);
        let error = connector.connect(&url).await.err().unwrap();
        assert!(error.to_string().contains(why), "{error}");
    }
}

#[tokio::test]
async fn http2_without_tls_is_answered_under_the_same_rules() {
    let url = serve(guarded(), false).await;
    let io = TokioIo::new(Dialer::Plain.within(PATIENCE).connect(&url).await.unwrap());
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), io).await.unwrap();
    tokio::spawn(connection);
    for (path, want) in [("/info", 200), ("/export", 401)] {
        let request = Request::get(format!("{url}{path}")).body(String::new());
        let response = sender.send_request(request.unwrap()).await.unwrap();
        assert_eq!(response.status(), want);
    }
}

#[tokio::test]
async fn silent_strangers_make_room_and_clients_with_a_token_stay() {
    let url = serve(guarded(), true).await;
    let token = [("authorization", "Bearer read")];
    let mut known = Open::to(&url, &without_certificate()).await;
    assert_eq!(known.ask("GET /info", &token).await, Some(200));
    let mut silent = Vec::new();
    for _ in 0..2 * LOBBY {
        silent.push(Open::to(&url, &without_certificate()).await);
    }
    assert_eq!(silent[0].ask("GET /info", &token).await, None);
    assert_eq!(known.ask("GET /info", &token).await, Some(200));
    let mut late = Open::to(&url, &node(keys("a", 2))).await;
    assert_eq!(late.ask("POST /v1/raft", &[]).await, Some(200));
}
