//! A program with its state in memory runs on the primary only (`exec.if-primary`).

use super::*;

/// Three nodes that run `counter.py`.
struct Counters {
    cluster: Cluster,
    proxies: Vec<u16>,
    programs: Vec<u16>,
}

impl Counters {
    /// The lease is to outlast a stall of the machine: a failover would lose the count.
    fn start(dir: &Path) -> Counters {
        let all = free_ports(9);
        let [ports, proxies, programs] = [0, 3, 6].map(|at| all[at..at + 3].to_vec());
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/proxy/counter.py");
        let node = |i: usize| {
            let (proxy, program, at) = (proxies[i], programs[i], dir.display());
            let options = Options {
                keys: format!(
                    "exec: [{{cmd: python3 {script} {program} {at}/node{i}/mnt/app.db, if-primary: true}}]\n\
                     proxy: {{addr: '127.0.0.1:{proxy}', target: '127.0.0.1:{program}', db: app.db, \
                     passthrough: ['/static/*'], cache: true, cache-paths: ['/listed/*']}}"
                ),
                lease_keys: ", ttl: 4s".into(),
                ..Options::default()
            };
            Node::elector(dir, i, &ports, options)
        };
        let mut nodes: Vec<Node> = (0..3).map(node).collect();
        nodes.iter_mut().for_each(Node::spawn);
        nodes.iter_mut().for_each(Node::wait_until_ready);
        proxies.iter().copied().for_each(wait_for_proxy);
        let cluster = Cluster { nodes };
        cluster.wait_until_all_vote();
        Counters {
            cluster,
            proxies,
            programs,
        }
    }

    fn running(&self) -> Vec<usize> {
        let listens =
            |i: &usize| std::net::TcpStream::connect(("127.0.0.1", self.programs[*i])).is_ok();
        (0..3).filter(listens).collect()
    }

    fn add(&self, through: usize, want: usize) {
        assert_eq!(
            ask(self.proxies[through], "POST", "/", "", "").body,
            want.to_string()
        );
    }
}

#[test]
fn a_handoff_loses_neither_a_request_nor_the_memory_of_a_program_that_follows_the_role() {
    let dir = litefs_testkit::fixture!();
    let mut site = Counters::start(dir.path());
    let first = site.cluster.primary();
    let other = site.cluster.others(first)[0];
    let mut count = 1;
    site.add(other, count);
    for to in [other, first] {
        std::thread::scope(|scope| {
            let handoff = scope.spawn(|| site.cluster.promote(to));
            while !handoff.is_finished() {
                count += 1;
                site.add(count % 3, count);
            }
        });
        for port in &site.proxies {
            assert_eq!(get(*port, "/static/x", "").body, count.to_string());
            wait_for("health", || get(*port, "/litefs/health", "").status == 200);
        }
        assert_eq!(site.running(), [to]);
    }
    site.add(other, count + 1);
    site.cluster.nodes[first].stop();
    site.add(other, count + 2);
}

#[test]
fn a_replica_keeps_an_asset_until_a_write_to_it_an_import_or_another_primary() {
    let dir = litefs_testkit::fixture!();
    let site = Counters::start(dir.path());
    let primary = site.cluster.primary();
    let others = site.cluster.others(primary);
    let port = site.proxies[others[0]];
    let wait_until_kept = |count: &str| {
        wait_for(&format!("the cache to have {count}"), || {
            let answer = get(port, "/a.css", "");
            answer.header("age").is_some() && answer.body == count
        });
    };
    wait_until_kept("0");
    site.add(primary, 1);
    assert_eq!(get(port, "/a.css", "Cookie: a=b\r\n").body, "0");
    for header in ["Authorization: a\r\n", "Litefs-Consistency: strong\r\n"] {
        assert_eq!(get(port, "/a.css", header).body, "1");
    }
    assert_eq!(ask(port, "POST", "/a.css", "", "").body, "2");
    wait_until_kept("2");

    site.add(primary, 3);
    let file = dir.path().join("new.db");
    (rusqlite::Connection::open(&file).unwrap())
        .execute_batch("CREATE TABLE t(x)")
        .unwrap();
    let bytes = std::fs::read(file).unwrap();
    let head = format!(
        "POST /import?name=new.db HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
         Content-Length: {}\r\n\r\n",
        bytes.len()
    );
    let mut socket = crate::callers::as_owner(site.cluster.nodes[primary].port).unwrap();
    std::io::Write::write_all(&mut socket, &[head.as_bytes(), &bytes].concat()).unwrap();
    let imported = read_answer(&mut socket);
    assert_eq!(imported.unwrap().status, 200);
    wait_until_kept("3");

    site.add(primary, 4);
    site.cluster.promote(others[1]);
    wait_until_kept("4");
}

#[test]
fn a_replica_keeps_immutable_assets_despite_a_cookie_and_other_files_only_if_they_are_listed() {
    let dir = litefs_testkit::fixture!();
    let site = Counters::start(dir.path());
    let primary = site.cluster.primary();
    let port = site.proxies[site.cluster.others(primary)[0]];
    wait_for("the cache to have the asset", || {
        let answer = get(port, "/a.css", "Cookie: csrf=1\r\n");
        answer.header("age").is_some() && answer.header("had-cookie") == Some("False")
    });
    let bodies = || ["/listed/a.jpg", "/upload.jpg"].map(|path| get(port, path, "").body);
    assert_eq!(bodies(), ["0", "0"]);
    site.add(primary, 1);
    assert_eq!(bodies(), ["0", "1"]);
}

#[test]
#[ignore = "nightly"]
fn a_program_for_the_primary_runs_again_after_a_failed_handoff_and_ends_with_the_lease() {
    let dir = litefs_testkit::fixture!();
    let mut site = Counters::start(dir.path());
    let primary = site.cluster.primary();
    let others = site.cluster.others(primary);
    site.add(others[0], 1);
    let node = &site.cluster.nodes[primary];
    let writer = node.open("other.db");
    writer.execute_batch("CREATE TABLE t(x)").unwrap();
    site.cluster.wait_until_level("other.db");
    writer
        .execute_batch("BEGIN; INSERT INTO t VALUES(1)")
        .unwrap();
    assert!(
        node.ask("POST", "/handoff")
            .unwrap()
            .starts_with("HTTP/1.1 409")
    );
    drop(writer);
    assert!(node.log().contains("program ended"));
    site.add(others[0], 2);
    for other in &others {
        site.cluster.nodes[*other].kill();
    }
    wait_for("the program to end", || site.running().is_empty());
    site.cluster.nodes[others[0]].launch();
    // The second request was only in memory.
    assert_eq!(get(site.proxies[primary], "/", "").body, "1");
}
