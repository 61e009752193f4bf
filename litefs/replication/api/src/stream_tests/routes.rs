//! The HTTP routes beside the stream, over a plain socket.

use super::*;

/// One request over a plain socket; the answer with its head.
async fn http(primary: &Primary, request: &str) -> String {
    let mut tcp = TcpStream::connect(primary.address).await.unwrap();
    tcp.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    soon(tcp.read_to_end(&mut answer)).await.unwrap();
    String::from_utf8_lossy(&answer).into_owned()
}

async fn get(primary: &Primary, path: &str) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    http(primary, &request).await
}

#[tokio::test(flavor = "multi_thread")]
async fn http_routes() {
    let primary = Primary::start().await;
    primary.source.commit("a", &[(1, 65), (2, 66)]);
    let sink = FakeSink::new(2);
    let _following = follow(&sink, &primary.url());
    converged(&primary, &sink, "a").await;

    let info = get(&primary, "/info").await;
    assert!(info.starts_with("HTTP/1.1 200"), "{info}");
    assert!(info.contains("litefs-id: 0000000000000001"), "{info}");
    let json = r#"{"clusterID":"LFSC00000000000000AA","isPrimary":true,"candidate":true,"path":"/litefs","ready":true}"#;
    assert!(info.ends_with(json), "{info}");

    let export = get(&primary, "/export?name=a").await;
    assert!(export.contains("content-length: 1024"), "{export}");
    assert!(export.ends_with(&"B".repeat(512)), "{export}");
    let missing = get(&primary, "/export?name=zzz").await;
    assert!(missing.starts_with("HTTP/1.1 404"), "{missing}");
    assert!(
        missing.contains(r#""action":"`litefs status` lists the databases"#),
        "{missing}"
    );
    let unnamed = get(&primary, "/export").await;
    assert!(unnamed.starts_with("HTTP/1.1 400"), "{unnamed}");
    let outside = get(&primary, "/export?name=../etc/passwd").await;
    assert!(outside.starts_with("HTTP/1.1 400"), "{outside}");

    let import = "POST /import?name=b HTTP/1.1\r\nhost: x\r\ncontent-length: 3\r\nconnection: close\r\n\r\nzzz";
    let imported = http(&primary, import).await;
    assert!(
        imported.contains(r#""txid":"0000000000000001""#),
        "{imported}"
    );
    converged(&primary, &sink, "b").await;

    let acked = "litefs_replica_db_txid{node=\"replica\",db=\"a\"}";
    let metrics = soon(async {
        loop {
            let metrics = get(&primary, "/metrics").await;
            if metrics.contains(acked) {
                return metrics;
            }
        }
    })
    .await;
    assert!(
        metrics.contains("\nlitefs_subscriber_count 1\n"),
        "{metrics}"
    );
    assert!(
        metrics.contains("\nlitefs_db_txid{db=\"a\"} 1\n"),
        "{metrics}"
    );
    let vars = get(&primary, "/debug/vars").await;
    assert!(
        vars.contains(&primary.source.pos("a").post_apply_checksum.to_string()),
        "{vars}"
    );

    let no_upgrade = "POST /stream HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
    let refused = http(&primary, no_upgrade).await;
    assert!(refused.starts_with("HTTP/1.1 426"), "{refused}");
    assert!(refused.contains("upgrade: litefs-stream/1"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn events_begin_with_init() {
    let primary = Primary::start().await;
    let mut tcp = TcpStream::connect(primary.address).await.unwrap();
    tcp.write_all(b"GET /events HTTP/1.1\r\nhost: x\r\n\r\n")
        .await
        .unwrap();
    let mut seen = String::new();
    let mut buf = [0; 4096];
    soon(async {
        while !seen.contains("\"type\":\"init\"") {
            let n = tcp.read(&mut buf).await.unwrap();
            seen.push_str(std::str::from_utf8(&buf[..n]).unwrap());
        }
        let change = Event::PrimaryChange {
            is_primary: false,
            hostname: Some("fra".to_owned()),
        };
        primary.events.send(change).unwrap();
        while !seen.contains("\"type\":\"primaryChange\"") {
            let n = tcp.read(&mut buf).await.unwrap();
            seen.push_str(std::str::from_utf8(&buf[..n]).unwrap());
        }
    })
    .await;
    assert!(
        seen.contains(r#"{"data":{"hostname":"fra","isPrimary":false},"type":"primaryChange"}"#)
    );
}
