//! Tests handoffs: another node becomes the primary while programs are writing.

use super::*;

/// Hands the role around while programs on all nodes write whenever their node lets them.
fn survives_handoffs(mode: &str) {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), 3, &Options::default());
    let primary = cluster.primary();
    drop(create(&cluster.nodes[primary], "a.db", mode));
    cluster.wait_until_level("a.db");
    let (stop, written) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        for node in &cluster.nodes {
            let (stop, written) = (&stop, &written);
            scope.spawn(move || {
                let db = node.open("a.db");
                while !stop.load(Ordering::Acquire) {
                    db.execute("INSERT INTO t(v) VALUES(1)", []).unwrap();
                    written.fetch_add(1, Ordering::AcqRel);
                }
            });
        }
        // Also when something below fails.
        let stop = StopOnDrop(&stop);
        for round in 0..6 {
            let before = written.load(Ordering::Acquire);
            wait_for("writes", || written.load(Ordering::Acquire) > before + 20);
            let primary = cluster.primary();
            cluster.promote(cluster.others(primary)[round % 2]);
        }
        drop(stop);
        // Who waits for its node's turn gets one.
        for node in 0..cluster.nodes.len() {
            if cluster.primary() != node {
                cluster.promote(node);
            }
            let before = Instant::now();
            wait_for("a moment to write", || {
                before.elapsed() > Duration::from_millis(200)
            });
        }
    });
    cluster.assert_same("a.db");
    let db = cluster.nodes[cluster.primary()].open("a.db");
    assert_eq!(
        count(&db),
        i64::try_from(written.load(Ordering::Acquire)).unwrap()
    );
}

#[test]
fn a_handoff_loses_no_transaction_and_fails_none() {
    litefs_testkit::require_mount!();
    survives_handoffs("wal");
}

#[test]
#[ignore = "nightly"]
fn a_handoff_loses_no_transaction_in_a_rollback_mode() {
    litefs_testkit::require_mount!();
    survives_handoffs("delete");
}

/// Programs that had a database in a rollback mode open on a replica go on with our WAL when the node is primary. The file
/// alone, which only checkpoints bring on, was captured as a transaction of its own then: of an older state, or of half of
/// one. (litefs-jepsen, partition-half, seed 2.)
#[test]
fn only_commits_are_captured_in_a_rollback_mode_after_a_change_of_roles() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 2, &Options::default());
    let primary = cluster.primary();
    let other = cluster.others(primary)[0];
    drop(create(&cluster.nodes[primary], "a.db", "delete"));
    cluster.wait_until_level("a.db");
    let db = cluster.nodes[other].open("a.db");
    assert_eq!(count(&db), 0);
    cluster.promote(other);
    let txid = || {
        let pos = cluster.nodes[other].pos("a.db").unwrap();
        u64::from_str_radix(pos.split('/').next().unwrap(), 16).unwrap()
    };
    let before = txid();
    db.busy_timeout(Duration::from_secs(1)).unwrap();
    for i in 1..=40 {
        // On a machine that is slow now and then, the role may go.
        wait_for("a write", || {
            let insert = "INSERT INTO t(v) VALUES(randomblob(3000))";
            let is_done = db.execute(insert, []).is_ok();
            if !is_done {
                let _ = cluster.nodes[other].ask("POST", "/promote");
            }
            is_done
        });
        if i % 10 == 0 {
            let _ = db.query_row("PRAGMA wal_checkpoint", [], |_| Ok(()));
        } else if i % 10 == 5 {
            // Another program that could write comes and goes; the file is looked at then.
            let path = cluster.nodes[other].path("a.db");
            let mut sh = std::process::Command::new("sh");
            let done = sh.args(["-c", ": <> \"$0\""]).arg(path).status();
            assert!(done.unwrap().success());
            let at = Instant::now();
            wait_for("the file to be looked at", || {
                at.elapsed() > Duration::from_millis(200)
            });
        }
    }
    assert_eq!(txid() - before, 40);
    cluster.assert_same("a.db");
}

/// Of a database in a rollback mode, what came while its node was a replica is in a WAL, which a program finds also if it opened the
/// database before, and reads it only now.
#[test]
#[ignore = "nightly"]
fn the_first_reader_after_a_change_of_roles_sees_every_commit() {
    litefs_testkit::require_mount!();
    for keys in ["", "durability: quorum\n"] {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            keys: keys.into(),
            ..Options::default()
        };
        let mut cluster = Cluster::start(dir.path(), 3, &options);
        let primary = cluster.primary();
        let db = create(&cluster.nodes[primary], "a.db", "delete");
        cluster.wait_until_level("a.db");
        let others = cluster.others(primary);
        let late: Vec<Connection> = (others.iter())
            .map(|i| cluster.nodes[*i].open("a.db"))
            .collect();
        let readers: Vec<Connection> = (others.iter())
            .map(|i| cluster.nodes[*i].open("a.db"))
            .collect();
        assert!(readers.iter().all(|reader| count(reader) == 0));
        for _ in 0..20 {
            db.execute("INSERT INTO t(v) VALUES(randomblob(3000))", [])
                .unwrap();
        }
        cluster.wait_until_level("a.db");
        cluster.nodes[primary].kill();
        drop(db);
        let next = cluster.primary();
        let at = others.iter().position(|i| *i == next).unwrap();
        assert_eq!(count(&late[at]), 20);
        let insert = "BEGIN IMMEDIATE; INSERT INTO t(v) VALUES(1); COMMIT";
        late[at].execute_batch(insert).unwrap();
        assert_eq!(count(&readers[at]), 21);
        cluster.assert_same("a.db");
    }
}

#[test]
#[ignore = "nightly"]
fn a_handoff_waits_for_no_program_that_sits_in_a_transaction() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 2, &Options::default());
    let primary = cluster.primary();
    let other = cluster.others(primary)[0];
    let db = create(&cluster.nodes[primary], "a.db", "wal");
    cluster.wait_until_level("a.db");
    db.execute_batch("BEGIN IMMEDIATE; INSERT INTO t(v) VALUES(1)")
        .unwrap();
    let answer = cluster.nodes[other].ask("POST", "/promote").unwrap();
    assert!(
        answer.starts_with("HTTP/1.1 409") && answer.contains("write transaction"),
        "{answer}"
    );
    db.execute_batch("COMMIT").unwrap();
    db.execute("INSERT INTO t(v) VALUES(2)", []).unwrap();
    cluster.promote(other);
    assert!(fails_busy(&db));
    cluster.nodes[other]
        .open("a.db")
        .execute("INSERT INTO t(v) VALUES(3)", [])
        .unwrap();
    cluster.assert_same("a.db");
    assert_eq!(count(&db), 3);
}

/// A primary that stops, and whose role nobody can take, because a program sits in a transaction, lets the others elect one while it
/// waits for its last requests.
#[test]
#[ignore = "nightly"]
fn a_stopping_primary_does_not_block_the_election() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &Options::default());
    let primary = cluster.primary();
    let db = create(&cluster.nodes[primary], "a.db", "wal");
    cluster.wait_until_level("a.db");
    db.execute_batch("BEGIN IMMEDIATE").unwrap();
    let gap = std::thread::scope(|scope| {
        let node = &cluster.nodes[primary];
        scope.spawn(|| node.ask("GET", "/v1/wait?db=a.db&pos=000000000000ffff&timeout=30s"));
        signal(node, libc::SIGTERM);
        wait_for("the node to give up its role", || {
            node.log().contains("the others will elect a primary")
        });
        let begin = Instant::now();
        wait_for("another primary", || {
            let mut others = cluster.others(primary).into_iter();
            others.any(|i| cluster.nodes[i].is_primary())
        });
        begin.elapsed()
    });
    assert!(gap < Duration::from_secs(4), "{gap:?}");
    drop(db);
    wait_for("the node to end", || cluster.nodes[primary].has_ended());
    cluster.nodes[primary].launch();
    cluster.assert_same("a.db");
}

/// Who asked for it, and left, has kept nobody from writing.
#[test]
fn a_handoff_completes_after_its_caller_has_gone() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 3, &Options::default());
    let primary = &cluster.nodes[cluster.primary()];
    let db = create(primary, "a.db", "wal");
    cluster.wait_until_level("a.db");
    db.execute_batch("BEGIN IMMEDIATE; INSERT INTO t(v) VALUES(1)")
        .unwrap();
    let mut asking = crate::callers::as_owner(primary.port).unwrap();
    let request = b"POST /handoff HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n";
    std::io::Write::write_all(&mut asking, request).unwrap();
    // For as long as a program may take.
    std::thread::sleep(Duration::from_millis(500));
    drop(asking);
    std::thread::sleep(Duration::from_millis(500));
    db.execute_batch("COMMIT").unwrap();
    wait_for("writes to go on", || {
        let db = cluster.nodes[cluster.primary()].open("a.db");
        // It may be the primary that was, for a moment.
        db.busy_timeout(Duration::from_secs(1)).unwrap();
        db.execute("INSERT INTO t(v) VALUES(2)", []).is_ok()
    });
    cluster.assert_same("a.db");
}

/// One program writes two databases at once (ATTACH), another is in a transaction of one of them nearly all the time. A
/// handoff that held one database while it waited for the other kept the first program from ending.
#[test]
#[ignore = "nightly"]
fn a_handoff_finds_its_moment_between_transactions_of_several_databases() {
    litefs_testkit::require_mount!();
    const HELD: Duration = Duration::from_millis(300);
    // Longer than SQLite's busy handler sleeps, or the first program waits for the second for ever.
    const PAUSE: Duration = Duration::from_millis(150);
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 2, &Options::default());
    let mut primary = cluster.primary();
    for name in ["a.db", "b.db"] {
        drop(create(&cluster.nodes[primary], name, "wal"));
        cluster.wait_until_level(name);
    }
    let (stop, written) = (AtomicBool::new(false), AtomicU64::new(0));
    let paths = |node: &Node| ["a.db", "b.db"].map(|name| node.path(name));
    let paths: Vec<_> = cluster.nodes.iter().map(paths).collect();
    std::thread::scope(|scope| {
        for (node, with_both) in paths.iter().flat_map(|p| [(p, [0, 1]), (p, [1, 1])]) {
            let (stop, written) = (&stop, &written);
            scope.spawn(move || {
                let db = Connection::open(&node[with_both[0]]).unwrap();
                db.busy_timeout(Duration::from_secs(2)).unwrap();
                if with_both[0] != with_both[1] {
                    let other = node[with_both[1]].to_str();
                    db.execute("ATTACH ?1 AS other", [other]).unwrap();
                }
                let write = || {
                    db.execute_batch("BEGIN IMMEDIATE; INSERT INTO main.t(v) VALUES(1)")?;
                    std::thread::sleep(HELD);
                    db.execute_batch("COMMIT")?;
                    std::thread::sleep(PAUSE);
                    Ok::<_, rusqlite::Error>(())
                };
                while !stop.load(Ordering::Acquire) {
                    match write() {
                        Ok(()) => written.fetch_add(1, Ordering::AcqRel),
                        // Not its node's turn, or the daemon is gone.
                        Err(_) => u64::from(db.execute_batch("ROLLBACK").is_ok()),
                    };
                }
            });
        }
        let stop = StopOnDrop(&stop);
        for _ in 0..4 {
            let before = written.load(Ordering::Acquire);
            wait_for("writes", || written.load(Ordering::Acquire) > before + 3);
            let next = cluster.others(primary)[0];
            wait_for("the role to be handed over", || {
                let answer = cluster.nodes[next].ask("POST", "/promote").unwrap();
                assert!(!answer.contains("write transaction"), "{answer}");
                answer.starts_with("HTTP/1.1 200")
            });
            primary = next;
        }
        cluster.nodes[primary].stop();
        let log = cluster.nodes[primary].log();
        let end = log.split("stopping").nth(1).unwrap_or_default();
        assert!(end.contains("handed the primary's role over"), "{end}");
        drop(stop);
    });
}

/// A node that is told to stop while programs have its databases open: they must not be told that something is committed
/// which then nobody has. (litefs-jepsen, rolling.)
#[test]
#[ignore = "nightly"]
fn writes_on_a_stopping_node_are_refused_or_kept() {
    litefs_testkit::require_mount!();
    for mode in ["delete", "wal"] {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::start(dir.path(), 3, &Options::default());
        let primary = cluster.primary();
        drop(create(&cluster.nodes[primary], "a.db", mode));
        cluster.wait_until_level("a.db");
        let stopped = cluster.others(primary)[0];
        let path = cluster.nodes[stopped].path("a.db");
        let db = Connection::open(&path).unwrap();
        assert_eq!(count(&db), 0);
        let stop = AtomicBool::new(false);
        let written = std::thread::scope(|scope| {
            let is_over = &stop;
            let writer = scope.spawn(move || {
                let mut written = 0;
                while !is_over.load(Ordering::Acquire) {
                    written += i64::from(db.execute("INSERT INTO t(v) VALUES(1)", []).is_ok());
                }
                written
            });
            let stop = StopOnDrop(&stop);
            cluster.nodes[stopped].stop();
            let at = Instant::now();
            wait_for("a moment to write", || {
                at.elapsed() > Duration::from_millis(200)
            });
            drop(stop);
            writer.join().unwrap()
        });
        cluster.nodes[stopped].launch();
        cluster.assert_same("a.db");
        let there = count(&cluster.nodes[primary].open("a.db"));
        assert_eq!(there, written, "{mode}");
    }
}

#[test]
fn a_promotion_that_meets_another_handoff_asks_the_next_primary() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 3, &Options::default());
    let others = cluster.others(cluster.primary());
    let promote = |node: usize| cluster.nodes[node].ask("POST", "/promote").unwrap();
    let responses = std::thread::scope(|scope| {
        let first = scope.spawn(|| promote(others[0]));
        [promote(others[1]), first.join().unwrap()]
    });
    for response in &responses {
        // The first may pass the role on before it has seen that it has it.
        let was_handed = response.contains("200 OK") || response.contains("did not become the");
        assert!(was_handed, "{response}");
    }
    assert!(responses.iter().any(|it| it.contains("200 OK")));
}
