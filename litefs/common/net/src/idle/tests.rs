use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream};
use http_body_util::BodyExt as _;
use hyper::client::conn::http1::Builder;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

use super::*;

async fn text(chunks: Chunks) -> Option<String> {
    String::from_utf8(chunks.try_collect::<Vec<_>>().await.ok()?.concat()).ok()
}

#[tokio::test]
async fn chunks_are_decoded_however_they_arrive_and_a_broken_stream_is_an_error() {
    let decode = |coded: &'static str, len| {
        let parts = coded.as_bytes().chunks(len).map(Bytes::from_static);
        text(chunks::decode_chunked(stream::iter(parts.map(Ok))))
    };
    let coded = "2;a=b\r\n\r\n\r\n00A\r\n0123456789\r\n0\r\n";
    for len in 1..=coded.len() {
        assert_eq!(decode(coded, len).await.unwrap(), "\r\n0123456789");
        assert_eq!(decode(&coded[..len - 1], 3).await, None);
    }
    for bad in [
        "\r\n0\r\n",
        "1\r\nab\r\n0\r\n",
        "10000000000000000\r\n",
        "x\r\n",
    ] {
        assert_eq!(decode(bad, 3).await, None, "{bad}");
    }
}

#[tokio::test]
async fn a_detached_request_is_sent_once_and_gets_its_whole_response() {
    const EVENTS: &str = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream";
    for (first, is_detached) in [
        (format!("{EVENTS}\r\n\r\na"), true),
        (format!("{EVENTS}\n\na"), true),
        (
            format!("HTTP/1.1 103 Hints\r\n\r\n{EVENTS}\r\n\r\na"),
            false,
        ),
        (
            "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\na".to_owned(),
            false,
        ),
    ] {
        let (ours, mut server) = tokio::io::duplex(999);
        let mut io = Detachable::new(ours);
        io.write_all(b"request").await.unwrap();
        assert!(Unanswered::detach(&io).is_none());
        io.flush().await.unwrap();
        let mut request = Unanswered::detach(&io).unwrap();
        server.write_all(first.as_bytes()).await.unwrap();
        request.until_answered().await;
        let mut response = request.response(Builder::new()).await.unwrap();
        let events = Recording::<DuplexStream>::events(&mut response, None);
        assert_eq!(events.is_some(), is_detached, "{first}");
        server.write_all(b"b").await.unwrap();
        server.shutdown().await.unwrap();
        match events {
            Some(events) => assert_eq!(text(events).await.unwrap(), "ab"),
            None => assert_eq!(response.collect().await.unwrap().to_bytes(), "ab"),
        }
        let mut sent = String::new();
        server.read_to_string(&mut sent).await.unwrap();
        assert_eq!(sent, "request");
    }
}
