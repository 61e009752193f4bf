//! The votes spread over regions, and stay with the machines that a platform keeps.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use crate::cli_cluster::{litefs, succeeds};
use crate::harness::{Cluster, Node, Options, free_ports, wait_for};
use crate::voters::{add_node, members_on};

const REGIONS: [&str; 3] = ["iad", "fra", "sin"];
const NEAR: &str = ", layout: near, home: iad";

fn machine(region: &str, keys: &str, release: &str) -> Options {
    Options {
        lease_keys: format!(", region: {region}{keys}"),
        keys: format!("durability: quorum\nrelease: {release}\n"),
        ..Options::default()
    }
}

/// Starts three machines that are a day old, and commits a row on the first.
fn site(dir: &Path, regions: [&str; 3], keys: &str) -> Cluster {
    let ports = free_ports(3);
    let nodes = regions.into_iter().enumerate().map(|(no, region)| {
        let mut node = Node::elector(dir, no, &ports, machine(region, keys, "blue"));
        let id = node.data().join("node-id");
        std::fs::create_dir_all(node.data()).unwrap();
        std::fs::write(&id, format!("{:016X}\n", no + 1)).unwrap();
        let yesterday = id.metadata().unwrap().modified().unwrap() - Duration::from_hours(24);
        File::open(id).unwrap().set_modified(yesterday).unwrap();
        node.spawn();
        node
    });
    let mut cluster = Cluster {
        nodes: nodes.collect(),
    };
    cluster.nodes.iter_mut().for_each(Node::wait_until_ready);
    cluster.wait_until_all_vote();
    cluster.promote(0);
    let sql = "CREATE TABLE t(v); INSERT INTO t VALUES('before')";
    cluster.nodes[0].open("a.db").execute_batch(sql).unwrap();
    cluster
}

fn wait_for_seats(cluster: &Cluster, voters: &[usize], standbys: &[usize]) {
    wait_for(
        &format!("{voters:?} to vote, and {standbys:?} to stand by"),
        || {
            cluster
                .nodes
                .iter()
                .all(|it| members_on(it).is_some_and(|now| now == [voters, standbys]))
        },
    );
}

fn goes_on_without(cluster: &mut Cluster, killed: &[usize]) {
    for no in killed {
        cluster.nodes[*no].suspend();
    }
    for no in killed {
        cluster.nodes[*no].kill();
    }
    wait_for("a write that finds the first row", || {
        let db = cluster.nodes[cluster.primary()].open("a.db");
        db.execute("INSERT INTO t SELECT 'after' FROM t WHERE v = 'before'", []) == Ok(1)
    });
}

#[test]
fn a_region_with_the_majority_is_named_and_loses_it_once_a_third_has_a_candidate() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = site(dir.path(), ["iad", "iad", "fra"], "");
    let said = |cluster: &Cluster, command| litefs(&cluster.nodes[2], &[command]).1;
    wait_for("status and doctor to name iad", || {
        said(&cluster, "status").contains("writes stop if iad fails")
            && said(&cluster, "doctor").contains("region iad fails")
    });
    add_node(&mut cluster, dir.path(), machine("sin", "", "blue"));
    wait_for_seats(&cluster, &[0, 2, 3], &[1]);
    assert!(!said(&cluster, "doctor").contains("vital-region"));
    cluster.promote(1);
    wait_for_seats(&cluster, &[1, 2, 3], &[0]);
    goes_on_without(&mut cluster, &[0, 1]);
}

#[test]
fn the_machines_that_were_added_may_be_killed_together() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = site(dir.path(), REGIONS, NEAR);
    for region in REGIONS {
        add_node(&mut cluster, dir.path(), machine(region, NEAR, "blue"));
    }
    wait_for_seats(&cluster, &[0, 1, 2], &[3, 4, 5]);
    let status = succeeds(&cluster.nodes[0], &["status"]);
    assert!(
        status.contains("node3, node4, node5, together with any 1 of"),
        "{status}"
    );
    goes_on_without(&mut cluster, &[3, 4, 5]);
}

#[test]
fn the_machines_of_the_former_release_may_be_killed_together() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = site(dir.path(), REGIONS, NEAR);
    for region in REGIONS {
        add_node(&mut cluster, dir.path(), machine(region, NEAR, "green"));
    }
    wait_for_seats(&cluster, &[0, 4, 5], &[1, 2, 3]);
    goes_on_without(&mut cluster, &[0, 1, 2]);
}

#[test]
fn voters_that_all_stop_at_once_pass_their_votes_to_the_standbys() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = site(dir.path(), REGIONS, NEAR);
    for region in REGIONS {
        add_node(&mut cluster, dir.path(), machine(region, NEAR, "blue"));
    }
    wait_for_seats(&cluster, &[0, 1, 2], &[3, 4, 5]);
    std::thread::scope(|scope| {
        for node in &mut cluster.nodes[..3] {
            scope.spawn(|| node.stop());
        }
    });
    goes_on_without(&mut cluster, &[]);
}
