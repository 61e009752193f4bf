//! Tests failovers: the primary dies or pauses, and another node becomes the primary.

use super::*;

/// Kills the primary again and again; programs on the others keep their connections.
fn survives_kills(options: &Options, mode: &str) {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 3, options);
    let mut primary = cluster.primary();
    drop(create(&cluster.nodes[primary], "a.db", mode));
    cluster.wait_until_level("a.db");
    let mut rows = 0;
    for _ in 0..3 {
        let others = cluster.others(primary);
        let open: Vec<Connection> = others
            .iter()
            .map(|i| cluster.nodes[*i].open("a.db"))
            .collect();
        let db = cluster.nodes[primary].open("a.db");
        for _ in 0..20 {
            db.execute("INSERT INTO t(v) VALUES(randomblob(500))", [])
                .unwrap();
            rows += 1;
        }
        for db in &open {
            wait_for("rows on a replica", || count(db) == rows);
            assert!(fails_busy(db), "a replica's database can be written");
        }
        cluster.nodes[primary].kill();
        drop(db);
        let next = cluster.primary();
        assert_ne!(next, primary);
        let db = &open[others.iter().position(|i| *i == next).unwrap()];
        db.execute("INSERT INTO t(v) VALUES('after')", []).unwrap();
        rows += 1;
        cluster.nodes[primary].launch();
        drop(open);
        cluster.assert_same("a.db");
        assert_eq!(count(&cluster.nodes[primary].open("a.db")), rows);
        primary = next;
    }
}

#[test]
fn a_primary_that_is_killed_is_followed_by_another() {
    litefs_testkit::require_mount!();
    survives_kills(&Options::default(), "wal");
}

#[test]
#[ignore = "nightly"]
fn a_killed_primary_is_replaced_in_a_rollback_mode() {
    litefs_testkit::require_mount!();
    survives_kills(&Options::default(), "delete");
}

#[test]
fn a_killed_primary_is_replaced_without_passthrough() {
    litefs_testkit::require_mount!();
    let options = Options {
        fuse_keys: ", passthrough: \"off\"".into(),
        ..Options::default()
    };
    survives_kills(&options, "wal");
}

/// A daemon that is stopped does not stop the programs on its node: what they write is another history by then.
#[test]
fn diverged_transactions_of_a_paused_primary_are_kept() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &Options::default());
    let primary = cluster.primary();
    let db = create(&cluster.nodes[primary], "a.db", "wal");
    // A sync would wait for the daemon.
    db.pragma_update(None, "synchronous", "normal").unwrap();
    db.execute("INSERT INTO t(v) VALUES('both')", []).unwrap();
    cluster.wait_until_level("a.db");
    cluster.nodes[primary].suspend();
    db.execute("INSERT INTO t(v) VALUES('lost')", []).unwrap();
    let others = cluster.others(primary);
    let mut next = None;
    wait_for("another primary", || {
        next = others
            .iter()
            .copied()
            .find(|i| cluster.nodes[*i].is_primary());
        next.is_some()
    });
    let next = next.unwrap();
    cluster.nodes[next]
        .open("a.db")
        .execute("INSERT INTO t(v) VALUES('kept')", [])
        .unwrap();
    cluster.nodes[primary].resume();
    wait_for("the node that was paused to follow", || {
        !cluster.nodes[primary].is_primary()
            && cluster.nodes[primary].pos("a.db") == cluster.nodes[next].pos("a.db")
    });
    cluster.assert_same("a.db");
    let texts: Vec<String> = db
        .prepare("SELECT v FROM t ORDER BY id")
        .unwrap()
        .query_map([], |r| r.get(0))
        .unwrap()
        .map(Result::unwrap)
        .collect();
    assert_eq!(
        texts,
        ["both", "kept"],
        "on a connection that was open throughout"
    );
    let kept = std::fs::read_dir(cluster.nodes[primary].meta("a.db").join("lost")).unwrap();
    let lost = kept.map(|entry| entry.unwrap().path()).find(|path| {
        Connection::open(path.join("database.db")).is_ok_and(|db| {
            db.query_row("SELECT v FROM t WHERE v='lost'", [], |r| {
                r.get::<_, String>(0)
            })
            .is_ok()
        })
    });
    assert!(lost.is_some(), "what was lost can be read");
    cluster.nodes[primary].stop();
}

#[test]
fn a_former_primary_gives_up_a_late_commit_while_another_transaction_stays_open() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 3, &Options::default());
    let primary = cluster.primary();
    let old = &cluster.nodes[primary];
    let names = ["late.db", "open.db", "other.db"];
    let [late, open, other] = names.map(|name| create(old, name, "wal"));
    for name in names {
        cluster.wait_until_level(name);
    }
    for db in [&late, &open] {
        db.execute_batch("BEGIN IMMEDIATE; INSERT INTO t(v) VALUES(1)")
            .unwrap();
    }
    old.suspend();
    let others = cluster.others(primary);
    let mut next = None;
    wait_for("another primary", || {
        next = others.iter().find(|i| cluster.nodes[**i].is_primary());
        next.is_some()
    });
    let new = cluster.nodes[*next.unwrap()].open("other.db");
    new.execute("INSERT INTO t(v) VALUES(2)", []).unwrap();
    old.resume();
    wait_for("the former primary to follow", || count(&other) == 1);
    late.execute_batch("COMMIT").unwrap();
    wait_for("the late commit to be undone", || count(&late) == 0);
    assert!(old.meta("late.db").join("lost").exists(), "{}", old.log());
    assert!(!open.is_autocommit());
}

/// Returns how often a node opened writes in each epoch.
fn turns(node: &Node) -> std::collections::BTreeMap<String, usize> {
    let mut turns = std::collections::BTreeMap::new();
    for line in node.log().lines() {
        if let Some((_, epoch)) = line.split_once("this node is the primary epoch=") {
            *turns.entry(epoch.trim().to_owned()).or_default() += 1;
        }
    }
    turns
}

#[test]
fn a_node_that_is_elected_again_keeps_its_role_while_a_program_is_in_a_write_transaction() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 3, &Options::default());
    // The node that was the primary need not be the one that is elected.
    for round in 0..12 {
        let primary = cluster.primary();
        let node = &cluster.nodes[primary];
        let others = cluster.others(primary);
        let names = ["long", "locked", "other"].map(|name| format!("{name}{round}.db"));
        let [long, locked, other] = names.map(|name| create(node, &name, "wal"));
        long.execute_batch("BEGIN IMMEDIATE; INSERT INTO t(v) VALUES(1)")
            .unwrap();
        locked
            .execute_batch("PRAGMA locking_mode=exclusive; INSERT INTO t(v) VALUES(1)")
            .unwrap();
        let before = node.log().matches("no longer the primary").count();
        others.iter().for_each(|i| cluster.nodes[*i].suspend());
        wait_for("the lease to end", || {
            node.log().matches("no longer the primary").count() > before
        });
        // Others would mostly be elected if they came back sooner.
        std::thread::sleep(Duration::from_secs(1));
        others.iter().for_each(|i| cluster.nodes[*i].resume());
        if cluster.primary() != primary {
            continue;
        }
        let first = turns(node);
        let until = Instant::now() + Duration::from_secs(2);
        while Instant::now() < until {
            other.execute("INSERT INTO t(v) VALUES(1)", []).unwrap();
        }
        let turns = turns(node);
        // One more may be the machine's fault; it was several a second.
        assert!(turns.values().all(|count| *count <= 2), "{turns:?}");
        assert!(turns.len() <= first.len() + 1, "{turns:?}");
        long.execute_batch("COMMIT").unwrap();
        return;
    }
    panic!("no node was elected again");
}

#[test]
fn one_node_alone_is_a_cluster() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 1, &Options::default());
    drop(create(&cluster.nodes[0], "a.db", "wal"));
    for clean in [true, false] {
        let db = cluster.nodes[0].open("a.db");
        db.execute("INSERT INTO t(v) VALUES(1)", []).unwrap();
        match clean {
            true => cluster.nodes[0].stop(),
            false => cluster.nodes[0].kill(),
        }
        cluster.nodes[0].launch();
    }
    assert_eq!(count(&cluster.nodes[0].open("a.db")), 2);
}

/// What it wrote to the WAL for its readers is in its log, and no news once it is the primary.
#[test]
fn a_primary_killed_before_its_first_commit_captures_nothing_again() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 2, &Options::default());
    let first = cluster.primary();
    let db = create(&cluster.nodes[first], "a.db", "wal");
    cluster.wait_until_level("a.db");
    let reader = cluster.nodes[1 - first].open("a.db");
    assert_eq!(count(&reader), 0);
    for n in 1..=20 {
        db.execute("INSERT INTO t(v) VALUES(?)", [n]).unwrap();
    }
    cluster.wait_until_level("a.db");
    cluster.promote(1 - first);
    let pos = cluster.nodes[1 - first].pos("a.db");
    cluster.nodes.iter_mut().for_each(Node::kill);
    drop((db, reader));
    cluster.nodes.iter_mut().for_each(Node::spawn);
    cluster.nodes.iter_mut().for_each(Node::wait_until_ready);
    cluster.assert_same("a.db");
    assert_eq!(cluster.nodes[0].pos("a.db"), pos);
}
