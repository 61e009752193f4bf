//! gRPC and the spelling of headers survive the way through two nodes.

use std::convert::Infallible;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, BodyStream, Empty, StreamBody};
use hyper::body::{Body, Frame, Incoming};
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::*;

/// Starts a primary and a replica in front of one listener. Returns the ports of their proxies.
fn in_front_of(dir: &Path, program: std::net::SocketAddr) -> ([Node; 2], Vec<u16>) {
    let ports = free_ports(2);
    let options = |port: u16| Options {
        keys: format!("proxy: {{addr: '127.0.0.1:{port}', target: '{program}', db: app.db}}"),
        ..Options::default()
    };
    let primary = Node::primary_with(dir, options(ports[0]));
    let replica = Node::replica_with(dir, "replica", &primary, options(ports[1]));
    ports.iter().copied().for_each(wait_for_proxy);
    ([primary, replica], ports)
}

#[test]
fn names_of_headers_keep_their_case_and_http_1_0_is_not_handed_on() {
    let dir = litefs_testkit::fixture!();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (_nodes, ports) = in_front_of(dir.path(), listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for tcp in listener.incoming().take(2).map_while(Result::ok) {
            let lines = std::io::BufRead::lines(std::io::BufReader::new(&tcp));
            let head = lines.map_while(Result::ok).take_while(|l| !l.is_empty());
            let head = head.collect::<Vec<_>>().join("\n");
            write!(&tcp, "HTTP/1.0 200 OK\r\nETag: 1\r\n\r\n{head}\n").unwrap();
        }
    });
    for port in ports {
        let sent = "X-API-key: k\r\nCookie: a=1; __txid_3=x; b=2\r\n";
        let answer = ask(port, "POST", "/", sent, "");
        assert!(
            answer.head.starts_with("HTTP/1.1 200") && answer.head.contains("\nETag: 1"),
            "{answer:?}"
        );
        for line in ["X-API-key: k\n", "Cookie: a=1; b=2\n", "X-Forwarded-For: "] {
            assert!(answer.body.contains(line), "{answer:?}");
        }
    }
}

fn trailers() -> HeaderMap {
    let pairs = [("grpc-status", "0"), ("own", "a, b"), ("own", "c")];
    (pairs.iter())
        .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
        .collect()
}

/// Echoes each message and ends with trailers. Refuses `/unknown` by a head alone, as gRPC does.
async fn serve_grpc(listener: tokio::net::TcpListener) {
    let echo = |request: Request<Incoming>| async move {
        assert_eq!(request.headers()["te"], "trailers");
        if request.uri().path() == "/unknown" {
            let nothing = Empty::new().map_err(|never| match never {}).boxed_unsync();
            return Response::builder()
                .header("grpc-status", "12")
                .body(nothing);
        }
        let end = stream::iter([Ok(Frame::trailers(trailers()))]);
        let frames = BodyStream::new(request.into_body()).chain(end);
        Response::builder().body(StreamBody::new(frames).boxed_unsync())
    };
    while let Ok((tcp, _)) = listener.accept().await {
        let http = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        tokio::spawn(http.serve_connection(TokioIo::new(tcp), hyper::service::service_fn(echo)));
    }
}

async fn call_grpc(port: u16) {
    let tcp = tokio::net::TcpStream::connect(("127.0.0.1", port))
        .await
        .unwrap();
    let http = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(tcp));
    let (mut client, http) = http.await.unwrap();
    tokio::spawn(http);
    let mut call = |path: &str| {
        let (send, mut sent) = tokio::sync::mpsc::channel::<Bytes>(1);
        let frames = stream::poll_fn(move |cx| sent.poll_recv(cx));
        let frames = frames.map(|data| Ok::<_, Infallible>(Frame::data(data)));
        let request = Request::post(format!("http://app.example{path}"))
            .header("content-type", "application/grpc+proto")
            .header("te", "trailers");
        (
            send,
            client.send_request(request.body(StreamBody::new(frames)).unwrap()),
        )
    };
    let (send, answer) = call("/echo");
    let mut body = answer.await.unwrap().into_body();
    for message in ["a", "b"] {
        send.send(message.into()).await.unwrap();
        let frame = body.frame().await.unwrap().unwrap();
        assert_eq!(frame.into_data().unwrap(), message);
    }
    drop(send);
    assert_eq!(body.collect().await.unwrap().trailers(), Some(&trailers()));
    let (_send, refused) = call("/unknown");
    let refused = refused.await.unwrap();
    assert_eq!(refused.headers()["grpc-status"], "12");
    assert!(refused.body().is_end_stream());
}

#[test]
fn grpc_streams_both_ways_and_keeps_its_trailers() {
    let dir = litefs_testkit::fixture!();
    let listener = runtime()
        .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
        .unwrap();
    let (_nodes, ports) = in_front_of(dir.path(), listener.local_addr().unwrap());
    let program = runtime().spawn(serve_grpc(listener));
    for port in ports {
        let called =
            async { tokio::time::timeout(crate::harness::PATIENCE, call_grpc(port)).await };
        runtime().block_on(called).unwrap();
    }
    program.abort();
}
