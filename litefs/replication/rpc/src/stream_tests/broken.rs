//! Streams that are cut at any byte, or that carry garbage.

use super::*;

/// Passes bytes on in both directions until `limit` of them went the way that is cut.
async fn relay(
    to: SocketAddr,
    cuts_replies: bool,
    limit: usize,
) -> (SocketAddr, JoinHandle<usize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let task = tokio::spawn(async move {
        let (client, _) = listener.accept().await.unwrap();
        let server = TcpStream::connect(to).await.unwrap();
        let (client_read, client_write) = client.into_split();
        let (mut server_read, server_write) = server.into_split();
        let (up, down) = match cuts_replies {
            true => (usize::MAX, limit),
            false => (limit, usize::MAX),
        };
        let up = pass(client_read, server_write, up);
        let down = pass(&mut server_read, client_write, down);
        // Either end takes both with it.
        let passed = tokio::select! { n = up => n, n = down => n };
        // Wait for the primary's end. A hello that it read after that of the next connection would
        // count as the newer one, and close that connection.
        let _ = tokio::io::copy(&mut server_read, &mut tokio::io::sink()).await;
        passed
    });
    (address, task)
}

async fn pass(
    mut from: impl tokio::io::AsyncRead + Unpin,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    limit: usize,
) -> usize {
    let mut buf = vec![0; 4096];
    let mut passed = 0;
    while passed < limit {
        let want = buf.len().min(limit - passed);
        match from.read(&mut buf[..want]).await {
            Ok(n) if n > 0 && to.write_all(&buf[..n]).await.is_ok() => passed += n,
            _ => break,
        }
    }
    passed
}

/// Cuts the stream after n bytes, for every n of a session with a delta snapshot, records and acks,
/// then lets it connect again with what it has: it must end where the primary is.
async fn cut_everywhere(cuts_replies: bool) {
    let limits = Limits {
        turn_bytes: PAGE,
        ..Limits::default()
    };
    let primary = Primary::with(SendConfig {
        limits,
        ..SendConfig::default()
    })
    .await;
    primary
        .source
        .commit("copied", &[(1, 1), (2, 2), (3, 3), (4, 4)]);
    primary.source.forget_log("copied");
    primary.source.commit("copied", &[(2, 5)]);
    primary.source.commit("logged", &[(1, 1)]);
    primary.source.commit("logged", &[(1, 2), (2, 2)]);
    let mut resumed = 0;
    let mut length = 0;
    for limit in 0.. {
        // Another identity each time: the primary may not have noticed yet that the one before is
        // gone.
        let sink = FakeSink::new(2 + limit as u64);
        let receiver = receiver(&sink);
        let (relay_address, relaying) = relay(primary.address, cuts_replies, limit).await;
        let first = follow_with(Arc::clone(&receiver), &format!("http://{relay_address}"));
        let both_there = async {
            sink.until_at("copied", primary.source.pos("copied")).await;
            sink.until_at("logged", primary.source.pos("logged")).await;
        };
        let cut = soon(async {
            tokio::select! {
                cut = relaying => Some(cut.unwrap()),
                () = both_there => None,
            }
        })
        .await;
        drop(first);
        if cut.is_none() {
            length = limit;
            break;
        }
        let mut second = follow_with(receiver, &primary.url());
        let both = async {
            converged(&primary, &sink, "copied").await;
            converged(&primary, &sink, "logged").await;
        };
        tokio::select! {
            () = both => {}
            ended = &mut second.0 => panic!("cut after {limit}: {}", ended.unwrap()),
        }
        let starts = sink.snapshots();
        resumed += usize::from(starts.iter().any(|s| s.next > Pgno::ONE));
    }
    // Acks that come together are one: how long the session is depends on the machine.
    assert!(length > 200, "the session was cut in only {length} places");
    if cuts_replies {
        assert!(length > 4 * PAGE, "the pages were never cut");
        assert!(resumed > 0, "no cut led to a resumed copy");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "nightly"]
async fn cut_at_every_byte_from_the_primary() {
    cut_everywhere(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cut_at_every_byte_from_the_replica() {
    cut_everywhere(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hostile_bytes_after_the_upgrade_are_refused_and_the_server_lives() {
    let primary = Primary::start().await;
    for garbage in [&[0xff; 4096][..], &[0; 4096][..], b"GET / HTTP/1.1\r\n\r\n"] {
        let dial = HttpDial::default();
        let url = primary.url();
        let mut conn = super::receive::Dial::dial(&dial, &url).await.unwrap();
        conn.write.write_all(garbage).await.unwrap();
        let mut answer = Vec::new();
        let _ = soon(conn.read.read_to_end(&mut answer)).await;
        assert!(
            answer.len() > 12 && answer[4] == 33,
            "a Refuse frame: {answer:?}"
        );
    }
    primary.source.commit("a", &[(1, 1)]);
    let sink = FakeSink::new(2);
    let _following = follow(&sink, &primary.url());
    converged(&primary, &sink, "a").await;
}
