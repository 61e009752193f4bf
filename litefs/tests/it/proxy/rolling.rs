//! A cluster switches TLS on node by node (docs/operate/security.md), while clients write through it.
//!
//! With `LITEFS_OLD_BIN`, the nodes start as that earlier release.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use super::*;

pub(super) fn start(dir: &Path) -> (Cluster, Vec<u16>) {
    let all = free_ports(9);
    let [ports, proxies, programs] = [0, 3, 6].map(|at| all[at..at + 3].to_vec());
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/proxy/rows.py");
    let node = |i: usize| {
        let (proxy, program, at) = (proxies[i], programs[i], dir.display());
        let options = Options {
            keys: format!(
                "exec: python3 {script} {program} {at}/node{i}/mnt/app.db\ndurability: quorum\n\
                 proxy: {{addr: '127.0.0.1:{proxy}', target: '127.0.0.1:{program}', db: app.db}}\n"
            ),
            lease_keys: ", ttl: 4s".into(),
            program: std::env::var("LITEFS_OLD_BIN").ok(),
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
    (cluster, proxies)
}

/// Runs `change` while a client writes through each of `proxies`. Returns how many rows they added.
fn under_load(proxies: &[u16], change: impl FnOnce() + Send) -> usize {
    let rows = AtomicUsize::new(0);
    let some_writes = || {
        let goal = rows.load(SeqCst) + 10;
        wait_for("writes", || rows.load(SeqCst) >= goal);
    };
    std::thread::scope(|scope| {
        let changing = scope.spawn(|| {
            some_writes();
            change();
            some_writes();
        });
        std::thread::scope(|scope| {
            for port in proxies {
                scope.spawn(|| {
                    while !changing.is_finished() {
                        let answer = ask(*port, "POST", "/", "", "");
                        assert_eq!(answer.status, 204, "{}", answer.body);
                        rows.fetch_add(1, SeqCst);
                    }
                });
            }
        });
    });
    rows.into_inner()
}

#[test]
fn restarts_that_switch_tls_on_and_a_handoff_refuse_no_write_and_lose_none() {
    let dir = litefs_testkit::fixture!();
    let (mut cluster, proxies) = start(dir.path());
    let secret = dir.path().join("secret");
    std::fs::write(&secret, "the-same-secret-on-every-node-of-this-test").unwrap();
    let first = cluster.primary();
    let before = crate::loans::count(&crate::election::create(
        &cluster.nodes[first],
        "app.db",
        "wal",
    ));
    let keys: Vec<String> = cluster
        .nodes
        .iter()
        .map(|node| node.options.keys.clone())
        .collect();
    let mut rows = 0;
    for more in [", allow-plaintext: true", ""] {
        let primary = cluster.primary();
        for index in cluster.others(primary).into_iter().chain([primary]) {
            // A balancer sends no client to the node that restarts.
            let others: Vec<u16> = cluster.others(index).iter().map(|i| proxies[*i]).collect();
            let node = &mut cluster.nodes[index];
            node.options.program = None;
            node.options.keys = format!(
                "{}security: {{secret-file: {}{more}}}",
                keys[index],
                secret.display()
            );
            rows += under_load(&others, || {
                node.stop();
                node.launch();
                wait_for_proxy(proxies[index]);
            });
        }
    }
    let primary = &cluster.nodes[cluster.primary()];
    rows += under_load(&proxies, || {
        drop(crate::cli_cluster::succeeds(primary, &["handoff"]))
    });
    cluster.assert_same("app.db");
    let after = crate::loans::count(&cluster.nodes[0].open("app.db"));
    assert_eq!(usize::try_from(after - before), Ok(rows));
    println!("{rows} writes, none refused, none lost");
}
