//! A cluster is restarted node by node, while clients write through it.
//!
//! With `LITEFS_OLD_BIN`, the nodes start as that earlier release.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use super::*;

/// 0.6.0 takes only a secret that its file names.
fn security(dir: &Path, more: &str) -> String {
    let file = dir.join("node0/litefs.secret");
    format!("security: {{secret-file: {}{more}}}\n", file.display())
}

pub(super) fn start(dir: &Path) -> (Cluster, Vec<u16>) {
    start_with(dir, &format!("durability: quorum\n{}", security(dir, "")))
}

fn start_with(dir: &Path, keys: &str) -> (Cluster, Vec<u16>) {
    let all = free_ports(9);
    let [ports, proxies, programs] = [0, 3, 6].map(|at| all[at..at + 3].to_vec());
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/proxy/rows.py");
    let node = |i: usize| {
        let (proxy, program, at) = (proxies[i], programs[i], dir.display());
        let options = Options {
            keys: format!(
                "exec: python3 {script} {program} {at}/node{i}/mnt/app.db\n{keys}\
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

/// Follows the changelog's steps for a short file, which names no secret and no durability.
#[test]
fn a_rolling_upgrade_and_a_handoff_refuse_no_write_and_lose_none() {
    let dir = litefs_testkit::fixture!();
    let (mut cluster, proxies) = start_with(dir.path(), "");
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
    let with_secret = |old| (Some(old), security(dir.path(), ", allow-plaintext: true"));
    let first_step = std::env::var("LITEFS_OLD_BIN").ok().map(with_secret);
    for (program, more) in first_step.into_iter().chain([(None, String::new())]) {
        let primary = cluster.primary();
        for index in cluster.others(primary).into_iter().chain([primary]) {
            // A balancer sends no client to the node that restarts.
            let others: Vec<u16> = cluster.others(index).iter().map(|i| proxies[*i]).collect();
            let node = &mut cluster.nodes[index];
            node.options.program.clone_from(&program);
            node.options.keys = format!("{}{more}", keys[index]);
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
