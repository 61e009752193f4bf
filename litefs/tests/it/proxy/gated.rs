//! `durability: gated`: no client of the proxy learns of a commit that a failover can lose.

mod calls;
mod costs;
mod early;
mod features;
mod late_closes;
mod uncovered;
mod valves;

use std::net::TcpStream;

use super::*;

/// Lets the commits of the tests' own process return without a majority, as those of a program with
/// the library do.
const HASTY: &str = "calls-wait: false\n";

struct Gated {
    cluster: Cluster,
    proxies: Vec<u16>,
}

impl Gated {
    /// Starts voters that run `remembers.py`. The lease outlasts the first steps of each test.
    fn start(dir: &Path, count: usize, fuse_keys: &str, keys: &str) -> Gated {
        Gated::start_with(dir, count, fuse_keys, keys, |_| {})
    }

    /// The same, but each node serves all pages itself, and forwards no write.
    fn start_local(dir: &Path, count: usize, keys: &str) -> Gated {
        let keys = format!("{keys}write-forwarding: off\n");
        Gated::start_with(dir, count, "", &keys, |nodes| {
            for keys in nodes.iter_mut().map(|node| &mut node.options.keys) {
                *keys = keys.replace("proxy: {", "proxy: {local: ['*'], ");
            }
        })
    }

    /// The same, with a last change to the nodes before they start.
    fn start_with(
        dir: &Path,
        count: usize,
        fuse_keys: &str,
        keys: &str,
        change: impl FnOnce(&mut [Node]),
    ) -> Gated {
        std::fs::create_dir_all(dir).unwrap();
        let all = free_ports(3 * count);
        let [ports, proxies, programs] = [0, 1, 2].map(|i| all[i * count..][..count].to_vec());
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/proxy/remembers.py");
        let node = |i: usize| {
            let (proxy, program, at) = (proxies[i], programs[i], dir.display());
            let options = Options {
                keys: format!(
                    "exec: python3 {script} {program} {at}/node{i}/mnt\ndurability: gated\n{keys}\
                     proxy: {{addr: '127.0.0.1:{proxy}', target: '127.0.0.1:{program}', db: a.db}}\n"
                ),
                lease_keys: ", ttl: 4s".into(),
                fuse_keys: fuse_keys.into(),
                ..Options::default()
            };
            Node::elector(dir, i, &ports, options)
        };
        let mut nodes: Vec<Node> = (0..count).map(node).collect();
        change(&mut nodes);
        nodes.iter_mut().for_each(Node::spawn);
        nodes.iter_mut().for_each(Node::wait_until_ready);
        programs.into_iter().for_each(wait_for_proxy);
        let cluster = Cluster { nodes };
        cluster.wait_until_all_vote();
        let history = get(proxies[cluster.primary()], "/history", "").body;
        assert!(
            history.parse::<u64>().is_ok(),
            "before the first database: {history:?}"
        );
        let db = cluster.nodes[cluster.primary()].open("a.db");
        db.execute_batch("PRAGMA journal_mode=wal; CREATE TABLE t(v); INSERT INTO t VALUES('old')")
            .unwrap();
        cluster.wait_until_level("a.db");
        Gated { cluster, proxies }
    }

    fn add(&self, node: usize, db: &str, value: &str) {
        let answer = ask(self.proxies[node], "POST", &format!("/?{db}"), "", value);
        assert_eq!(answer.status, 200, "{answer:?}");
    }

    fn read(&self, node: usize, path: &str) -> String {
        let answer = get(self.proxies[node], path, "");
        assert_eq!(answer.status, 200, "{answer:?}");
        answer.body
    }

    /// Sends a request, and leaves its response unread.
    fn send(&self, node: usize, line: &str, body: &str) -> TcpStream {
        let mut tcp = connect(self.proxies[node]);
        let connection = match line.contains("/socket") {
            true => "upgrade\r\nUpgrade: websocket",
            false => "close",
        };
        let len = body.len();
        let head = format!("Host: a\r\nConnection: {connection}\r\nContent-Length: {len}");
        write!(tcp, "{line} HTTP/1.1\r\n{head}\r\n\r\n{body}").unwrap();
        tcp
    }

    /// Opens a stream and a WebSocket, and reads their first list of rows.
    fn listen(&self, node: usize) -> [TcpStream; 2] {
        [("stream", "old;\r\n"), ("socket", "old;")].map(|(kind, end)| {
            let mut tcp = self.send(node, &format!("GET /{kind}?a.db"), "");
            read_until(&mut tcp, end);
            tcp
        })
    }

    /// Returns the status of `/v1/wait?confirmed=true`.
    fn wait(&self, node: usize, query: &str) -> u16 {
        let path = format!("/v1/wait?confirmed=true&{query}");
        get(self.cluster.nodes[node].port, &path, "").status
    }

    fn is_gating(&self, node: usize) -> bool {
        let answer = get(self.cluster.nodes[node].port, "/v1/wait?confirmed=true", "");
        !answer.body.contains(r#""isGated":false"#)
    }

    fn set_durability(&self, primary: usize, level: &str) {
        let path = format!("/v1/cluster/durability?value={level}");
        let answer = self.cluster.nodes[primary].ask("POST", &path).unwrap();
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }

    fn suspend(&self, nodes: &[usize]) {
        nodes.iter().for_each(|i| self.cluster.nodes[*i].suspend());
    }

    fn resume(&self, nodes: &[usize]) {
        nodes.iter().for_each(|i| self.cluster.nodes[*i].resume());
    }

    /// Starts nodes again, and returns the one of `among` that becomes the primary.
    fn elect(&mut self, nodes: &[usize], among: &[usize]) -> usize {
        nodes.iter().for_each(|i| self.cluster.nodes[*i].spawn());
        let mut found = None;
        wait_for("a primary", || {
            found = among.iter().find(|i| self.cluster.nodes[**i].is_primary());
            found.is_some()
        });
        *found.unwrap()
    }

    fn wait_for_row(&self, node: usize, db: &str, value: &str) {
        wait_for("the commit to return", || {
            let sql = "SELECT 1 FROM t WHERE v = ?1";
            let node = &self.cluster.nodes[node];
            node.path(db).exists() && node.open(db).query_row(sql, [value], |_| Ok(())).is_ok()
        });
    }
}

fn read_until(tcp: &mut TcpStream, end: &str) {
    let mut seen = Vec::new();
    while !seen.ends_with(end.as_bytes()) {
        let mut byte = [0];
        tcp.read_exact(&mut byte).unwrap();
        seen.push(byte[0]);
    }
}

fn is_silent(socket: &impl std::os::fd::AsFd) -> bool {
    use rustix::net::{RecvFlags, recv};
    let peeked = recv(socket, &mut [0], RecvFlags::PEEK | RecvFlags::DONTWAIT);
    peeked.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
}

#[test]
#[ignore = "nightly"]
fn a_commit_returns_at_once_and_all_output_waits_for_a_majority() {
    let dir = litefs_testkit::fixture!();
    for (name, fuse_keys) in [("default", ""), ("cached", ", passthrough: \"off\"")] {
        let world = Gated::start(&dir.path().join(name), 3, fuse_keys, "");
        let primary = world.cluster.primary();
        // The second has a journal, and the third has none.
        for db in ["a.db", "journal.db", "memory.db"] {
            let listeners = (db == "a.db").then(|| world.listen(primary));
            world.suspend(&world.cluster.others(primary));
            let mut write = world.send(primary, &format!("POST /?{db}"), "new");
            world.wait_for_row(primary, db, "new");
            let mut read = world.send(primary, &format!("GET /?{db}"), "");
            let mut large = world.send(primary, "GET /large", "");
            assert_eq!(world.wait(primary, "timeout=300ms"), 504, "{db}");
            assert!([&write, &read, &large].into_iter().all(is_silent), "{db}");
            assert!(listeners.iter().flatten().all(is_silent));

            world.resume(&world.cluster.others(primary));
            assert_eq!(read_answer(&mut write).unwrap().body, "added", "{db}");
            assert!(read_answer(&mut read).unwrap().body.ends_with("new;"));
            assert_eq!(read_answer(&mut large).unwrap().body.len(), 32 << 20);
            for mut tcp in listeners.into_iter().flatten() {
                read_until(&mut tcp, "old;new;");
            }
            let history = world.read(primary, "/history");
            assert_eq!(world.wait(primary, &format!("history={history}")), 200);
            assert_eq!(world.wait(primary, "history=0"), 409);
            assert_eq!(world.wait(primary, "history="), 400);
        }
    }
}

#[test]
fn no_client_learns_of_a_lost_commit_and_the_program_forgets_it() {
    let dir = litefs_testkit::fixture!();
    // The next primary has another history of the first, and has never heard of the second.
    for db in ["a.db", "new.db"] {
        let mut world = Gated::start(&dir.path().join(db), 3, "", "");
        let old = world.cluster.primary();
        let (others, history) = (world.cluster.others(old), world.read(old, "/history"));
        let listeners = (db == "a.db").then(|| world.listen(old));
        others.iter().for_each(|i| world.cluster.nodes[*i].kill());
        let mut write = world.send(old, &format!("POST /?{db}"), "lost");
        world.wait_for_row(old, db, "lost");
        let mut read = world.send(old, "GET /memory", "");
        assert_eq!(world.wait(old, "timeout=100ms"), 504);

        world.suspend(&[old]);
        let next = world.elect(&others, &others);
        world.add(next, "a.db", "kept");
        world.resume(&[old]);

        assert_eq!(read_answer(&mut write).unwrap().status, 502, "{db}");
        let answer = read_answer(&mut read).unwrap();
        assert!(!answer.body.contains("lost"), "{db}: {answer:?}");
        for mut tcp in listeners.into_iter().flatten() {
            let mut rest = Vec::new();
            let _ = tcp.read_to_end(&mut rest); // the connection may be reset
            assert_eq!(String::from_utf8_lossy(&rest), "");
        }
        // The old primary's own program answers again: the other one remembers its row.
        wait_for("the program to restart", || {
            let answer = get(world.proxies[old], "/memory", "");
            assert!(!answer.body.contains("lost"), "{db}: {answer:?}");
            answer.status == 200 && answer.body.is_empty()
        });
        wait_for("the new history", || {
            world.read(old, "/?a.db") == "old;kept;"
        });
        assert_eq!(world.wait(old, &format!("history={history}")), 409);
        assert!(!world.cluster.nodes[old].path("new.db").exists());
        assert!(world.cluster.nodes[old].meta(db).join("lost").exists());
        world.add(old, db, "again");
        world.cluster.assert_same(db);
    }
}

#[test]
fn a_replica_hides_what_is_not_confirmed_and_keeps_it_for_the_next_primary() {
    let dir = litefs_testkit::fixture!();
    let mut world = Gated::start_local(dir.path(), 5, "");
    let old = world.cluster.primary();
    let others = world.cluster.others(old);
    let (replica, away) = (others[0], &others[1..]);
    away.iter().for_each(|i| world.cluster.nodes[*i].kill());
    let log_len = |node: &Node| -> u64 {
        let files = std::fs::read_dir(node.meta("a.db").join("log")).unwrap();
        let bytes = files.flat_map(|file| std::fs::read(file.unwrap().path()).unwrap());
        bytes.filter(|byte| *byte != 0).count() as u64
    };
    let before = log_len(&world.cluster.nodes[replica]);
    let _write = world.send(old, "POST /?a.db", "queued");
    wait_for("the replica to log the commit", || {
        log_len(&world.cluster.nodes[replica]) > before
    });
    assert_eq!(world.read(replica, "/?a.db"), "old;");

    world.cluster.nodes[old].kill();
    let next = world.elect(&away[..2], &others[..3]);
    assert_eq!(world.read(next, "/?a.db"), "old;queued;");
    wait_for("the replica to show it", || {
        world.read(replica, "/?a.db") == "old;queued;"
    });
    let log = world.cluster.nodes[replica].log();
    assert!(!log.contains("the program restarts"), "{log}");
}

#[test]
#[ignore = "nightly"]
fn every_kind_of_change_is_confirmed_and_restarts_no_program() {
    let dir = litefs_testkit::fixture!();
    let world = Gated::start(dir.path(), 3, "", "write-forwarding: sqlite\n");
    let nodes = &world.cluster.nodes;
    let settle = |what: &str| {
        world.cluster.wait_until_level("a.db");
        (0..3).for_each(|i| assert_eq!(world.wait(i, ""), 200, "{what} on node {i}"));
    };
    let primary = world.cluster.primary();
    let replica = world.cluster.others(primary)[0];
    for sql in [
        "INSERT INTO t VALUES(randomblob(70000000))",
        "DELETE FROM t WHERE v != 'old'; PRAGMA journal_mode=delete; PRAGMA page_size=1024; VACUUM",
        "PRAGMA journal_mode=wal",
    ] {
        nodes[primary].open("a.db").execute_batch(sql).unwrap();
        settle(sql);
    }
    let borrowed = nodes[replica].open("a.db");
    borrowed
        .execute_batch("INSERT INTO t VALUES('borrowed')")
        .unwrap();
    drop(borrowed);
    settle("a borrower's commit");
    for _ in 0..3 {
        (nodes[primary]
            .open("short.db")
            .execute_batch("CREATE TABLE t(v)"))
        .unwrap();

        std::fs::remove_file(nodes[primary].path("short.db")).unwrap();
        settle("a removal");
    }
    // An interrupted copy is no database, and has no commits to wait for.
    let copied = nodes[primary].open("copied.db");
    copied
        .execute_batch("CREATE TABLE t(v); INSERT INTO t VALUES(zeroblob(50000))")
        .unwrap();
    drop(copied);
    let bytes = std::fs::read(nodes[primary].path("copied.db")).unwrap();
    std::fs::write(nodes[primary].path("copied.db"), &bytes[..20_000]).unwrap();
    settle("half a copy");
    std::fs::write(nodes[primary].path("copied.db"), &bytes).unwrap();
    settle("a whole copy");
    for level in ["quorum", "gated", "async", "gated"] {
        world.set_durability(primary, level);
        world.add(replica, "a.db", level);
        settle(level);
        wait_for("the replica's gate", || {
            world.is_gating(replica) == (level == "gated")
        });
    }
    world.cluster.promote(replica);
    world.add(primary, "a.db", "handed");
    settle("a handoff");
    world.cluster.assert_same("a.db");
    for log in nodes.iter().map(Node::log) {
        assert!(!log.contains("the program restarts"), "{log}");
    }
}

#[test]
fn a_node_that_restarts_alone_answers_only_if_it_shows_nothing_unconfirmed() {
    let dir = litefs_testkit::fixture!();
    let mut world = Gated::start_local(dir.path(), 3, "skip-sync: true\n");
    let old = world.cluster.primary();
    let others = world.cluster.others(old);
    assert_eq!(world.wait(others[0], ""), 200);
    let node = &world.cluster.nodes[others[0]];
    wait_for("the confirmed position to be saved", || {
        let saved = std::fs::read_to_string(node.meta("a.db").join("gated")).unwrap();
        node.pos("a.db").is_some_and(|pos| pos.trim() == saved)
    });
    others.iter().for_each(|i| world.cluster.nodes[*i].kill());
    let _write = world.send(old, "POST /?a.db", "unconfirmed");
    world.wait_for_row(old, "a.db", "unconfirmed");
    world.cluster.nodes[old].kill();

    for (node, status) in [(old, 503), (others[0], 200)] {
        world.cluster.nodes[node].launch();
        wait_for_proxy(world.proxies[node]);
        let answer = get(world.proxies[node], "/?a.db", "");
        assert_eq!(answer.status, status, "{answer:?}");
        assert!(!answer.body.contains("unconfirmed;"), "{answer:?}");
        world.cluster.nodes[node].kill();
    }
}

#[test]
fn a_node_that_holds_its_output_says_so_everywhere_until_a_majority_is_back() {
    let dir = litefs_testkit::fixture!();
    let world = Gated::start(dir.path(), 3, "", "");
    let primary = world.cluster.primary();
    let (node, others) = (&world.cluster.nodes[primary], world.cluster.others(primary));
    let health = || get(world.proxies[primary], "/litefs/health", "");
    wait_for("health", || health().status == 200);

    world.suspend(&others);
    let _write = world.send(primary, "POST /?a.db", "unconfirmed");
    wait_for("the health check to fail", || {
        health().body.starts_with("held: ")
    });
    assert_eq!(health().status, 503);
    let status = get(node.port, "/v1/status", "").body;
    for part in [r#""kind":"held-output""#, r#""id":"held-output""#, "(a.db)"] {
        assert!(status.contains(part), "{part}: {status}");
    }
    wait_for("the log", || {
        node.log().contains("this node cannot respond")
    });

    world.resume(&others);
    wait_for("health", || health().status == 200);
    assert!(
        !get(node.port, "/v1/status", "")
            .body
            .contains("held-output")
    );
}

#[test]
fn a_database_that_comes_back_after_its_retention_is_gated_on_replicas() {
    let dir = litefs_testkit::fixture!();
    let mut world = Gated::start(dir.path(), 3, "", "");
    let primary = world.cluster.primary();
    let replica = world.cluster.others(primary)[0];
    let node = &mut world.cluster.nodes[replica];
    node.kill();
    node.options.data_keys = ", retention: 1ms, retention-monitor-interval: 10ms".into();
    node.launch();
    for _ in 0..2 {
        world.add(primary, "b.db", "row");
        world.cluster.wait_until_level("b.db");
        let meta = world.cluster.nodes[replica].meta("b.db");
        assert!(meta.join("gated").exists());
        std::fs::remove_file(world.cluster.nodes[primary].path("b.db")).unwrap();
        wait_for("the replica to forget the database", || !meta.exists());
    }
}

#[test]
fn output_waits_after_a_switch_to_quorum_while_a_program_has_the_wal_open() {
    let dir = litefs_testkit::fixture!();
    let world = Gated::start(dir.path(), 3, "", "");
    let primary = world.cluster.primary();
    let (node, others) = (&world.cluster.nodes[primary], world.cluster.others(primary));
    let open = node.open("a.db");
    open.execute_batch("INSERT INTO t VALUES('open')").unwrap();
    world.add(primary, "closed.db", "row");
    world.set_durability(primary, "quorum");
    wait_for("the gate of the closed database to go", || {
        !node.meta("closed.db").join("gated").exists()
    });

    world.suspend(&others);
    let mut write = world.send(primary, "POST /?a.db", "new");
    let patience = write.read_timeout().unwrap();
    write
        .set_read_timeout(Some(Duration::from_millis(700)))
        .unwrap();
    assert!(
        write.peek(&mut [0]).is_err(),
        "a response without a majority"
    );
    write.set_read_timeout(patience).unwrap();
    world.resume(&others);
    assert_eq!(read_answer(&mut write).unwrap().body, "added");
    wait_for("a replica to show it", || {
        world.read(others[0], "/?a.db") == "old;open;new;"
    });

    drop(open);
    wait_for("the last gate to go", || !world.is_gating(primary));
    world.add(others[0], "a.db", "last");
    world.cluster.assert_same("a.db");
}

#[test]
fn a_lost_commit_is_not_confirmed_by_a_primary_that_is_no_longer_gated() {
    let dir = litefs_testkit::fixture!();
    let mut world = Gated::start(dir.path(), 3, "", "");
    let old = world.cluster.primary();
    let (others, history) = (world.cluster.others(old), world.read(old, "/history"));
    others.iter().for_each(|i| world.cluster.nodes[*i].kill());
    let _write = world.send(old, "POST /?a.db", "lost");
    world.wait_for_row(old, "a.db", "lost");
    world.suspend(&[old]);
    let next = world.elect(&others, &others);
    world.set_durability(next, "quorum");
    world.add(next, "a.db", "kept");
    wait_for("the gate to go", || !world.is_gating(next));
    world.resume(&[old]);
    assert_eq!(world.wait(old, &format!("history={history}")), 409);
    wait_for("the former primary's gate to go", || {
        let answer = get(world.proxies[old], "/?a.db", "");
        assert!(!answer.body.contains("lost"), "{answer:?}");
        !world.cluster.nodes[old].meta("a.db").join("gated").exists()
    });
    world.cluster.assert_same("a.db");
}

#[test]
fn an_idle_exclusive_database_stops_no_response_and_what_is_not_captured_is_not_confirmed() {
    let dir = litefs_testkit::fixture!();
    let site = Gated::start(dir.path(), 1, "", "");
    let cache = site.cluster.nodes[0].open("cache.db");
    let tuned = "PRAGMA locking_mode=EXCLUSIVE; PRAGMA journal_mode=MEMORY";
    let sql = format!("CREATE TABLE t(v); {tuned}; INSERT INTO t VALUES(1); DELETE FROM t");
    cache.execute_batch(&sql).unwrap();
    assert!(site.read(0, "/?a.db").contains("old"));
    assert_eq!(site.wait(0, ""), 200);

    let [mut stream, _] = site.listen(0);
    let sql = "PRAGMA synchronous=OFF; INSERT INTO t VALUES(2)";
    cache.execute_batch(sql).unwrap();
    assert_eq!(site.wait(0, ""), 504);
    site.add(0, "a.db", "new");
    assert!(site.read(0, "/?a.db").contains("new"));
    // The request of this stream is older than the write, and may have made it.
    let mut rest = String::new();
    stream.read_to_string(&mut rest).unwrap();
    assert!(!rest.contains("new"), "{rest}");
    drop(cache);
    wait_for("the capture", || site.wait(0, "") == 200);
}
