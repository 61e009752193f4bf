//! A client reads its own writes.

use super::*;

#[test]
fn a_client_reads_its_writes_on_a_replica_that_is_late() {
    let dir = litefs_testkit::fixture!();
    let (primary, relay, replica) = pair(dir.path(), ", wait-timeout: 10s");
    let port = replica.proxy;
    let first = get(port, "/count", "");
    assert_eq!((first.status, first.body.as_str()), (200, "replica 1"));
    relay.close();
    let added = ask(port, "POST", "/add", "", "one");
    assert_eq!(
        (added.status, added.body.as_str()),
        (201, "primary added"),
        "{added:?}"
    );
    let token = added.cookie().unwrap();
    assert_eq!(added.header("litefs-position"), Some(token.as_str()));
    let attributes = added.header("set-cookie").unwrap();
    for attribute in ["Path=/", "HttpOnly", "Max-Age=300", "SameSite=Lax"] {
        assert!(attributes.contains(attribute), "{attributes}");
    }
    // Who asks for less sees the past, which shows that the replica is late.
    let stale = get(
        port,
        "/count",
        &format!("{}Litefs-Consistency: eventual\r\n", with(&token)),
    );
    assert_eq!(stale.body, "replica 1");
    let stale = get(
        port,
        "/count",
        &with(&format!("{token}; __litefs_consistency=eventual")),
    );
    assert_eq!(stale.body, "replica 1");
    // The read waits, and is answered by the replica once that has come level.
    std::thread::scope(|scope| {
        let reading = scope.spawn(|| get(port, "/count", &with(&token)));
        std::thread::sleep(Duration::from_millis(300));
        assert!(!reading.is_finished());
        relay.open();
        assert_eq!(reading.join().unwrap().body, "replica 2");
    });
    // LiteFS's cookie does the same, and so does the header.
    for (i, as_cookie) in [true, false].into_iter().enumerate() {
        relay.close();
        let added = ask(primary.proxy, "POST", "/add", "", "more");
        let txid = added.cookie().unwrap();
        // The position of the files comes first.
        let of_db = txid.rsplit('~').next().unwrap();
        let txid = of_db.split([':', '/']).nth(1).unwrap().to_owned();
        let headers = match as_cookie {
            true => with(&txid),
            false => format!("Litefs-Position: {txid}\r\n"),
        };
        std::thread::scope(|scope| {
            let reading = scope.spawn(|| get(port, "/count", &headers));
            std::thread::sleep(Duration::from_millis(200));
            assert!(!reading.is_finished(), "{headers}");
            relay.open();
            assert_eq!(reading.join().unwrap().body, format!("replica {}", 3 + i));
        });
    }
}

#[test]
fn a_read_goes_to_the_primary_when_the_replica_does_not_catch_up() {
    let dir = litefs_testkit::fixture!();
    let (primary, relay, replica) = pair(
        dir.path(),
        ", wait-timeout: 300ms, primary-redirect-timeout: 500ms, local: [/count]",
    );
    let port = replica.proxy;
    let level = get(port, "/count", "Litefs-Consistency: strong\r\n");
    assert_eq!(level.body, "replica 1");
    relay.close();
    let token = ask(port, "POST", "/add", "", "one").cookie().unwrap();
    let began = Instant::now();
    let read = get(port, "/count", &with(&token));
    assert_eq!(read.body, "primary 2");
    assert!(
        began.elapsed() >= Duration::from_millis(290),
        "{:?}",
        began.elapsed()
    );
    // A bound and a confirmation do not wait for ever either.
    for level in ["bounded=100ms", "strong"] {
        let read = get(port, "/count", &format!("Litefs-Consistency: {level}\r\n"));
        assert_eq!(read.body, "primary 2", "{level}");
    }
    let read = get(port, "/count", "Litefs-Consistency: bounded=1h\r\n");
    assert_eq!(read.body, "replica 1");
    relay.open();
    wait_for("the replica to be level", || {
        get(port, "/count", "").body == "replica 2"
    });
    for level in ["bounded=100ms", "strong"] {
        let read = get(port, "/count", &format!("Litefs-Consistency: {level}\r\n"));
        assert_eq!(read.body, "replica 2", "{level}");
    }
    // Without any primary there is nothing left to try.
    relay.close();
    let token = ask(port, "POST", "/add", "", "two").cookie().unwrap();
    let direct = Site::replica(
        dir.path(),
        "direct",
        primary.node.port,
        ", primary-redirect-timeout: 500ms, local: [/count]",
    );
    let Site { mut node, .. } = primary;
    node.kill();
    let read = get(port, "/count", &with(&token));
    assert_eq!(read.status, 504, "{read:?}");
    let written = ask(direct.proxy, "POST", "/add", "", "three");
    assert_eq!(written.status, 503, "{written:?}");
    assert_eq!(written.header("retry-after"), Some("1"));
    assert!(
        written.body.contains("nothing of this request was done"),
        "{written:?}"
    );
    relay.open();
}

#[test]
fn a_token_of_a_diverged_transaction_does_not_lock_its_client_out() {
    let dir = litefs_testkit::fixture!();
    let (primary, _relay, replica) = pair(dir.path(), ", db: app.db");
    let here = get(primary.proxy, "/count", "").cookie().unwrap();
    for lost in [
        "app.db:00000000000fffff/8000000000000001@1",
        "app.db:00000000000fffff",
    ] {
        for site in [&primary, &replica] {
            let began = Instant::now();
            let read = get(site.proxy, "/count", &with(lost));
            assert_eq!(
                (read.status, read.body.as_str()),
                (200, "primary 1"),
                "{lost}"
            );
            assert_eq!(read.cookie().as_deref(), Some(here.as_str()), "{lost}");
            assert!(
                began.elapsed() < Duration::from_secs(3),
                "{lost}: {:?}",
                began.elapsed()
            );
        }
        assert_eq!(get(replica.proxy, "/count", &with(&here)).body, "replica 1");
    }
    // The same transaction, but another one.
    let forged = format!("{}/8123456789abcdef@1", here.split('/').next().unwrap());
    let read = get(primary.proxy, "/count", &with(&forged));
    assert_eq!(read.cookie().as_deref(), Some(here.as_str()));
}

/// After 1,000 pages a replica checkpoints, between showing a commit and publishing its position.
#[test]
fn a_replica_answers_with_a_position_that_includes_what_the_client_read() {
    let dir = litefs_testkit::fixture!();
    let (primary, _relay, replica) = pair(dir.path(), "");
    let db = primary.node.open("app.db");
    for _ in 0..5 {
        let before = get(replica.proxy, "/count", "");
        let after = std::thread::scope(|scope| {
            let until = std::time::Instant::now() + crate::harness::PATIENCE;
            let (port, old) = (replica.proxy, &before.body);
            let reader = scope.spawn(move || {
                std::iter::repeat_with(|| get(port, "/count", ""))
                    .find(|answer| answer.body != *old || std::time::Instant::now() > until)
            });
            db.execute("INSERT INTO t(v) VALUES(zeroblob(9000000))", [])
                .unwrap();
            reader.join().unwrap().unwrap()
        });
        assert_ne!(
            after.header("litefs-position"),
            before.header("litefs-position")
        );
    }
}

#[test]
fn a_get_that_writes_is_noticed_and_a_read_is_followed() {
    let dir = litefs_testkit::fixture!();
    let (primary, _relay, replica) = pair(dir.path(), "");
    let before = get(primary.proxy, "/count", "").cookie().unwrap();
    // Nothing is new to who is level.
    let again = get(primary.proxy, "/count", &with(&before));
    assert_eq!(
        (again.cookie(), again.header("litefs-position")),
        (None, Some(before.as_str()))
    );
    let written = get(primary.proxy, "/add-by-get", &with(&before));
    assert_eq!(written.status, 201);
    let token = written.cookie().unwrap();
    assert!(token > before, "{token} {before}");
    assert_eq!(
        get(replica.proxy, "/count", &with(&token)).body,
        "replica 2"
    );
    let forwarded = get(replica.proxy, "/also-forwarded", &with(&token));
    assert_eq!(forwarded.body, "primary added");
    assert!(forwarded.cookie().unwrap() > token);
    // Caches that many share get no cookie of one.
    let shared = get(primary.proxy, "/public", "");
    assert_eq!(
        (shared.status, shared.cookie(), shared.header("x-private")),
        (200, None, None)
    );
    assert_eq!(shared.header("litefs-position"), None);
    // Paths that are passed through are nobody's business.
    let passed = get(replica.proxy, "/pass/x", &with("0000ffffffffffff"));
    assert_eq!(
        (passed.status, passed.body.as_str()),
        (404, "replica no /pass/x")
    );
    assert_eq!(
        (passed.cookie(), passed.header("litefs-position")),
        (None, None)
    );
    // A bad cookie is replaced.
    let read = get(primary.proxy, "/count", &with("..;%00"));
    assert_eq!((read.status, read.cookie().is_some()), (200, true));
}

#[test]
fn a_client_can_wait_for_a_position_without_the_proxy() {
    let dir = litefs_testkit::fixture!();
    let (primary, relay, replica) = pair(dir.path(), "");
    let wait = |site: &Site, query: &str| -> Answer {
        get(site.node.port, &format!("/v1/wait?{query}"), "")
    };
    let pos = primary.node.pos("app.db").unwrap();
    let pos = pos.trim();
    assert_eq!(wait(&replica, &format!("db=app.db&pos={pos}")).status, 200);
    relay.close();
    primary
        .node
        .open("app.db")
        .execute("INSERT INTO t(v) VALUES('x')", [])
        .unwrap();
    let next = primary.node.pos("app.db").unwrap();
    let next = next.trim();
    for query in [
        format!("pos={next}"),
        format!("pos={}", &next[..16]),
        "consistency=strong".into(),
        "consistency=bounded%3D10ms".into(),
    ] {
        let late = wait(&replica, &format!("db=app.db&timeout=100ms&{query}"));
        assert_eq!(late.status, 504, "{query}: {late:?}");
        assert!(late.body.contains(pos), "{late:?}");
    }
    assert_eq!(wait(&replica, "db=app.db&consistency=eventual").status, 200);
    std::thread::scope(|scope| {
        let there = scope.spawn(|| wait(&replica, &format!("db=app.db&pos={next}")));
        let strong = scope.spawn(|| wait(&replica, "db=app.db&consistency=strong"));
        let run = scope.spawn(|| {
            std::process::Command::new(env!("CARGO_BIN_EXE_litefs"))
                .args([
                    "wait", "-db", "app.db", "-pos", next, "-timeout", "20s", "-url",
                ])
                .arg(format!("http://127.0.0.1:{}", replica.node.port))
                .output()
                .unwrap()
        });
        std::thread::sleep(Duration::from_millis(300));
        assert!(!there.is_finished() && !strong.is_finished() && !run.is_finished());
        relay.open();
        for answer in [there.join().unwrap(), strong.join().unwrap()] {
            assert_eq!(answer.status, 200, "{answer:?}");
            assert!(answer.body.contains(next), "{answer:?}");
        }
        let run = run.join().unwrap();
        assert!(run.status.success(), "{run:?}");
        assert_eq!(String::from_utf8_lossy(&run.stdout).trim(), next);
    });
    // A database that is not there yet may come.
    std::thread::scope(|scope| {
        let coming = scope.spawn(|| wait(&replica, "db=new.db&pos=0000000000000001"));
        std::thread::sleep(Duration::from_millis(100));
        assert!(!coming.is_finished());
        primary
            .node
            .open("new.db")
            .execute_batch("PRAGMA journal_mode=wal; CREATE TABLE t(v)")
            .unwrap();
        assert_eq!(coming.join().unwrap().status, 200);
    });
    for (query, status) in [
        ("", 400),
        ("db=app.db", 400),
        ("db=../x&pos=0000000000000001", 400),
        ("db=app.db&pos=1", 400),
        ("db=app.db&pos=other.db:0000000000000001", 400),
        ("db=app.db&pos=0000000000000001&timeout=soon", 400),
        ("db=app.db&pos=0000000000000001&consistency=strong", 400),
        ("db=app.db&consistency=session", 400),
        ("db=app.db&consistency=perfect", 400),
        ("db=app.db-wal&pos=0000000000000001", 404),
    ] {
        assert_eq!(wait(&replica, query).status, status, "{query}");
    }
}
