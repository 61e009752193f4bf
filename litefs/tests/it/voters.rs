//! The voters look after themselves while machines come and go.

use std::path::Path;

use serde_json::{Value, json};

use crate::cli_cluster::{fails, succeeds, write};
use crate::election::{count, signal};
use crate::harness::{Cluster, Node, Options, free_ports, wait_for};

pub(crate) fn quorum() -> Options {
    Options {
        keys: "durability: quorum\n".into(),
        ..Options::default()
    }
}

/// Starts a machine with an empty disk, whose peers are all nodes so far.
pub(crate) fn add_node(cluster: &mut Cluster, dir: &Path, options: Options) {
    let ports = cluster.nodes.iter().map(|node| node.port);
    let ports: Vec<u16> = ports.chain(free_ports(1)).collect();
    let mut node = Node::elector(dir, cluster.nodes.len(), &ports, options);
    node.launch();
    cluster.nodes.push(node);
}

/// Returns the numbers of the voters and of the standbys, unless they are being changed.
fn members(cluster: &Cluster) -> Option<[Vec<usize>; 2]> {
    members_on(&cluster.nodes[cluster.primary()])
}

pub(crate) fn members_on(node: &Node) -> Option<[Vec<usize>; 2]> {
    let answer = node.ask("GET", "/v1/cluster")?;
    let overview: Value = serde_json::from_str(answer.split_once("\r\n\r\n")?.1).ok()?;
    let numbers = |key: &str| {
        let number = |node: &Value| node["hostname"].as_str().unwrap()[4..].parse().unwrap();
        let mut all: Vec<usize> = overview[key]
            .as_array()
            .unwrap()
            .iter()
            .map(number)
            .collect();
        all.sort_unstable();
        all
    };
    (overview["isChanging"] == false).then(|| ["voters", "learners"].map(numbers))
}

pub(crate) fn wait_for_voters(cluster: &Cluster, voters: &[usize]) {
    wait_for(&format!("the voters to be {voters:?}"), || {
        members(cluster).is_some_and(|[now, standbys]| now == voters && standbys.is_empty())
    });
}

/// Waits until one node stands by beside so many voters, and returns that node.
fn standby_beside(cluster: &Cluster, voter_count: usize) -> usize {
    let (mut found, newest) = (None, cluster.nodes.len() - 1);
    wait_for("a standby", || {
        let seats = members(cluster).filter(|[voters, standbys]| {
            voters.len() == voter_count && standbys.len() == 1 && voters.contains(&newest)
        });
        found = seats.map(|[_, standbys]| standbys[0]);
        found.is_some()
    });
    found.unwrap()
}

fn rows(cluster: &Cluster) -> i64 {
    count(&cluster.nodes[cluster.primary()].open("a.db"))
}

#[test]
#[ignore = "nightly"]
fn three_new_machines_go_on_when_the_three_old_ones_stop_or_are_killed_at_once() {
    litefs_testkit::require_mount!();
    for signal in [libc::SIGTERM, libc::SIGKILL] {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::start(dir.path(), 3, &quorum());
        write(&cluster.nodes[cluster.primary()], 5);
        for _ in 0..3 {
            add_node(&mut cluster, dir.path(), quorum());
        }
        assert!(standby_beside(&cluster, 5) < 3);
        // The primary shows new members before it has replicated them.
        wait_for("the new nodes to know the members", || {
            let seats = members(&cluster);
            seats.is_some()
                && cluster.nodes[3..]
                    .iter()
                    .all(|node| members_on(node) == seats)
        });
        std::thread::scope(|scope| {
            for node in &mut cluster.nodes[..3] {
                scope.spawn(move || node.signal(signal));
            }
        });
        wait_for_voters(&cluster, &[3, 4, 5]);
        write(&cluster.nodes[cluster.primary()], 1);
        assert_eq!(rows(&cluster), 6);
        let status = succeeds(&cluster.nodes[3], &["status"]);
        assert!(status.contains("may fail    1 more node\n"), "{status}");
        assert!(!status.contains("warning:"), "{status}");
    }
}

#[test]
fn old_machines_that_stop_wait_until_the_new_ones_are_members() {
    old_machines_stop_early(false);
}

#[test]
#[ignore = "nightly"]
fn old_machines_wait_for_the_new_ones_also_after_their_primary_has_handed_over() {
    old_machines_stop_early(true);
}

fn old_machines_stop_early(is_primary_first: bool) {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &quorum());
    write(&cluster.nodes[cluster.primary()], 5);
    let ports = cluster.nodes.iter().map(|node| node.port);
    let ports: Vec<u16> = ports.chain(free_ports(3)).collect();
    let new = (3..6).map(|i| Node::elector(dir.path(), i, &ports, quorum()));
    cluster.nodes.extend(new);
    cluster.nodes[3..].iter_mut().for_each(Node::spawn);
    cluster.nodes[3..]
        .iter_mut()
        .for_each(Node::wait_until_ready);
    let first = is_primary_first.then(|| cluster.primary());
    if let Some(primary) = first.map(|index| &cluster.nodes[index]) {
        signal(primary, libc::SIGTERM);
        wait_for("the handoff", || {
            primary.log().contains("no longer the primary")
        });
    }
    std::thread::scope(|scope| {
        for (index, node) in cluster.nodes[..3].iter_mut().enumerate() {
            scope.spawn(move || match first == Some(index) {
                true => wait_for("its end", || node.has_ended()),
                false => node.stop(),
            });
        }
    });
    wait_for_voters(&cluster, &[3, 4, 5]);
    write(&cluster.nodes[cluster.primary()], 1);
    assert_eq!(rows(&cluster), 6);
}

#[test]
#[ignore = "nightly"]
fn a_silent_voter_loses_its_vote_to_a_new_node_and_returns_unless_it_is_removed() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &quorum());
    let primary = cluster.primary();
    let [dead, other] = cluster.others(primary)[..] else {
        panic!("three nodes")
    };
    write(&cluster.nodes[primary], 1);
    cluster.nodes[dead].kill();
    let warning = format!("voters do not answer: node{dead}; writes stop if one more fails");
    wait_for("the warning", || {
        cluster.nodes[cluster.primary()].log().contains(&warning)
    });
    assert!(succeeds(&cluster.nodes[other], &["status"]).contains(&warning));
    let metrics = cluster.nodes[cluster.primary()].ask("GET", "/metrics");
    assert!(metrics.unwrap().contains("\nlitefs_failure_tolerance 0"));

    add_node(&mut cluster, dir.path(), quorum());
    let rest = [primary.min(other), primary.max(other), 3];
    wait_for_voters(&cluster, &rest);
    cluster.nodes[dead].launch();
    wait_for("the node to be a member again", || {
        members(&cluster).is_some_and(|[voters, _]| voters.contains(&dead))
    });
    cluster.nodes[dead].stop();
    wait_for_voters(&cluster, &rest);
    succeeds(
        &cluster.nodes[3],
        &["cluster", "remove", &format!("node{dead}")],
    );
    cluster.nodes[dead].launch();
    wait_for("the node to know of its removal", || {
        cluster.nodes[dead].log().contains("this node was removed")
    });
    wait_for_voters(&cluster, &rest);
}

#[test]
fn a_node_that_returns_to_another_primary_counts_for_commits() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &quorum());
    let former = cluster.primary();
    write(&cluster.nodes[former], 1);
    add_node(&mut cluster, dir.path(), quorum());
    let away = standby_beside(&cluster, 3);
    let others = Vec::from_iter(cluster.others(former).into_iter().filter(|it| *it != away));
    let [next, leaving] = others[..] else {
        panic!("four nodes")
    };
    let all_but = |but| Vec::from_iter((0..4).filter(|it| *it != but));
    // It remembers the former leader, and that one still responds.
    cluster.nodes[away].stop();
    wait_for_voters(&cluster, &all_but(away));
    cluster.promote(next);
    cluster.nodes[away].launch();
    wait_for("its return", || {
        members(&cluster).is_some_and(|all| all.concat().contains(&away))
    });
    cluster.nodes[leaving].stop();
    wait_for_voters(&cluster, &all_but(leaving));
    cluster.nodes[former].kill();
    write(&cluster.nodes[next], 1);
    assert_eq!(rows(&cluster), 2);
}

#[test]
fn only_the_leader_of_an_epoch_takes_its_acceptance() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 3, &quorum());
    let primary = cluster.primary();
    write(&cluster.nodes[primary], 1);
    let status_for = |at: usize, epochs_ahead: u64| {
        let node = &cluster.nodes[at];
        let answer = node.ask("GET", "/v1/cluster").unwrap();
        let overview: Value =
            serde_json::from_str(answer.split_once("\r\n\r\n").unwrap().1).unwrap();
        let epoch = overview["epoch"].as_u64().unwrap() + epochs_ahead;
        let body = json!({ "clusterID": overview["clusterID"], "epoch": epoch, "node": "00000000000000AB" });
        let answer = node.ask_as_node("POST", "/v1/cluster/accepted", Some(&body.to_string()));
        answer.unwrap().split(' ').nth(1).unwrap().to_owned()
    };
    assert_eq!(status_for(cluster.others(primary)[0], 0), "409");
    assert_eq!(status_for(primary, 1), "409");
    assert_eq!(status_for(primary, 0), "200");
}

#[test]
fn a_standby_can_be_promoted() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &quorum());
    write(&cluster.nodes[cluster.primary()], 1);
    add_node(&mut cluster, dir.path(), quorum());
    let standby = standby_beside(&cluster, 3);
    let status = succeeds(&cluster.nodes[3], &["status"]);
    assert!(
        status.contains(&format!("node{standby}  standby")),
        "{status}"
    );
    assert!(!status.contains("warning:"), "{status}");
    cluster.promote(standby);
    write(&cluster.nodes[standby], 1);
    assert_ne!(standby_beside(&cluster, 3), standby);
    cluster.assert_same("a.db");
}

#[test]
fn a_voter_that_is_no_candidate_any_more_loses_its_vote_and_follows() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &Options::default());
    let ports: Vec<u16> = cluster.nodes.iter().map(|node| node.port).collect();
    let node = &mut cluster.nodes[2];
    node.stop();
    node.options.lease_keys = ", candidate: false".into();
    node.elects_at(2, &ports);
    node.launch();
    assert!(fails(node, &["promote"]).contains("lease.candidate: false"));
    wait_for_voters(&cluster, &[0, 1]);
    cluster.promote(1 - cluster.primary());
    write(&cluster.nodes[cluster.primary()], 1);
    cluster.assert_same("a.db");
}

#[test]
#[ignore = "nightly"]
fn the_survivors_recover_with_their_newest_commit_and_the_lost_voters_stay_out() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &quorum());
    let refusal = fails(&cluster.nodes[0], &["cluster", "recover", "--yes"]);
    assert!(refusal.contains("needs no recovery"), "{refusal}");
    add_node(&mut cluster, dir.path(), quorum());
    let standby = standby_beside(&cluster, 3);
    write(&cluster.nodes[cluster.primary()], 2);
    cluster.wait_until_level("a.db");
    // The standby misses three commits, and is asked all the same.
    cluster.nodes[standby].kill();
    write(&cluster.nodes[cluster.primary()], 3);
    cluster.wait_until_level("a.db");
    let lost: Vec<usize> = (0..3).filter(|node| *node != standby).collect();
    for node in &lost {
        cluster.nodes[*node].kill();
    }
    cluster.nodes[standby].spawn();
    let at = &cluster.nodes[standby];
    wait_for("the standby to answer", || at.ask("GET", "/info").is_some());
    wait_for("the role to end", || !cluster.nodes[3].is_primary());
    assert!(succeeds(at, &["status"]).contains("litefs cluster recover"));
    assert!(fails(at, &["cluster", "recover"]).contains("nothing was changed"));
    let said = succeeds(at, &["cluster", "recover", "--yes"]);
    assert!(said.contains("a.db goes on after transaction"), "{said}");
    assert_eq!(rows(&cluster), 5);
    write(&cluster.nodes[cluster.primary()], 1);

    for node in &lost {
        cluster.nodes[*node].spawn();
    }
    for node in &lost {
        let node = &mut cluster.nodes[*node];
        wait_for("a lost voter to stop", || node.has_ended());
        assert!(node.log().contains("has gone on without this node"));
        assert!(!node.log().contains("following"), "{}", node.log());
        node.stop();
    }
    let ports: Vec<u16> = cluster.nodes.iter().map(|node| node.port).collect();
    let node = &mut cluster.nodes[lost[0]];
    node.options.lease_keys = ", if-copied: new-node".into();
    node.elects_at(lost[0], &ports);
    node.launch();
    wait_for_voters(&cluster, &[standby.min(lost[0]), standby.max(lost[0]), 3]);
    cluster.assert_same("a.db");
    assert_eq!(rows(&cluster), 6);
}
