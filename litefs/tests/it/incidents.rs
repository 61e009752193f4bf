//! The records of incidents, against real nodes.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use serde_json::Value;

use crate::cli_cluster::{fails, succeeds};
use crate::election::{create, pause};
use crate::harness::{Cluster, Node, Options, free_ports, wait_for};
use crate::lost::{commit_alone, insert, long_lease};
use crate::power::Image;

fn incidents(node: &Node) -> Vec<Value> {
    let report: Value = serde_json::from_str(&succeeds(node, &["incidents", "--json"])).unwrap();
    report["incidents"].as_array().unwrap().clone()
}

/// Waits for an incident of a kind that has ended, or has not.
fn incident(node: &Node, kind: &str, has_ended: bool) -> Value {
    let mut found = None;
    wait_for(&format!("an incident {kind}, ended: {has_ended}"), || {
        let is_it = |it: &Value| it["kind"] == kind && it["endedMs"].is_i64() == has_ended;
        found = incidents(node).into_iter().find(is_it);
        found.is_some()
    });
    found.unwrap()
}

/// A lease that a busy machine does not end.
fn calm(keys: &str) -> Options {
    Options {
        lease_keys: ", ttl: 3s".into(),
        keys: keys.into(),
        ..Options::default()
    }
}

/// Starts a webhook that refuses its first request. Returns its setting, and the bodies that it
/// took.
pub(crate) fn webhook() -> (String, Arc<Mutex<Vec<Value>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let bodies = Arc::<Mutex<Vec<Value>>>::default();
    let taken = bodies.clone();
    std::thread::spawn(move || {
        for (index, stream) in listener.incoming().flatten().enumerate() {
            let mut reader = BufReader::new(&stream);
            let head = reader.by_ref().lines().map_while(Result::ok);
            let head = Vec::from_iter(head.take_while(|line| !line.is_empty()));
            let len = head
                .iter()
                .find_map(|it| it.strip_prefix("content-length: "));
            let mut body = vec![0; len.unwrap().parse().unwrap()];
            reader.read_exact(&mut body).unwrap();
            let status = if index == 0 { 503 } else { 200 };
            if status == 200 {
                taken
                    .lock()
                    .unwrap()
                    .push(serde_json::from_slice(&body).unwrap());
            }
            let _ = write!(&stream, "HTTP/1.1 {status} x\r\ncontent-length: 0\r\n\r\n");
        }
    });
    (
        format!("incidents: {{webhook: \"http://{address}/sEcret\"}}\n"),
        bodies,
    )
}

#[test]
#[ignore = "nightly"]
fn a_failover_tells_every_node_for_how_long_writes_stopped_and_which_commits_were_lost() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &long_lease());
    let former = cluster.primary();
    let db = create(&cluster.nodes[former], "a.db", "wal");
    insert(&db, "everywhere");
    cluster.wait_until_level("a.db");

    let others = cluster.others(former);
    commit_alone(&mut cluster, former, &db, 7);
    cluster.nodes[former].kill();
    drop(db);
    others
        .iter()
        .for_each(|other| cluster.nodes[*other].spawn());
    others
        .iter()
        .for_each(|other| cluster.nodes[*other].wait_until_ready());
    let winner = cluster.primary();
    insert(&cluster.nodes[winner].open("a.db"), "kept");
    let is_outage = |it: &Value| it["writesStoppedMs"].is_i64();
    let early = incidents(&cluster.nodes[winner])
        .into_iter()
        .find(is_outage)
        .unwrap();
    assert!(
        early["impact"].as_str().unwrap().contains("may be lost"),
        "{early}"
    );

    cluster.nodes[former].launch();
    cluster.assert_same("a.db");
    let lost = &incident(&cluster.nodes[winner], "divergence", true)["lost"][0];
    assert_eq!(
        (&lost["count"], &lost["isExact"]),
        (&7.into(), &true.into()),
        "{lost}"
    );
    assert_eq!(lost["node"], format!("node{former}"));

    // The record outlives the node that knew of the loss, and a restart of the others.
    cluster.nodes.iter_mut().for_each(Node::stop);
    std::fs::remove_dir_all(cluster.nodes[former].data()).unwrap();
    others
        .iter()
        .for_each(|other| cluster.nodes[*other].spawn());
    for other in others {
        cluster.nodes[other].wait_until_ready();
        let id = early["id"].as_str().unwrap();
        let text = succeeds(
            &cluster.nodes[other],
            &["incidents", "show", id, "--markdown"],
        );
        assert!(text.contains("Lost: 7 transactions of a.db"), "{text}");
    }
    let refusal = fails(&cluster.nodes[winner], &["incidents", "show", "0123456789"]);
    assert!(refusal.contains("no incident has the id"), "{refusal}");
}

#[test]
#[ignore = "nightly"]
fn the_gap_of_a_failover_is_the_one_that_a_writer_saw_and_a_lost_majority_lasts_until_a_voter_is_back()
 {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &calm(""));
    let first = cluster.primary();
    let db = create(&cluster.nodes[first], "a.db", "wal");
    let before = Instant::now();
    insert(&db, "last");
    cluster.wait_until_level("a.db");
    cluster.nodes[first].kill();
    let killed = Instant::now();
    let second = cluster.primary();
    let least_ms = killed.elapsed().as_millis().saturating_sub(1000);
    insert(&cluster.nodes[second].open("a.db"), "next");
    let most_ms = before.elapsed().as_millis() + 100;
    let failover = incident(&cluster.nodes[second], "failover", true);
    let stopped_ms = u128::from(failover["writesStoppedMs"].as_u64().unwrap());
    assert!(
        (least_ms..=most_ms).contains(&stopped_ms),
        "{least_ms} {most_ms} {failover}"
    );
    wait_for("the gap between the commits", || {
        let failover = incident(&cluster.nodes[second], "failover", true);
        let gap_ms = failover["commitGapMs"].as_u64().map(u128::from);
        gap_ms.is_some_and(|ms| (least_ms..=most_ms).contains(&ms))
    });
    let title = format!("The primary node{first} failed, and node{second} took over");
    assert_eq!(failover["title"], title);

    let third = 3 - first - second;
    cluster.nodes[third].kill();
    let lasting = incident(&cluster.nodes[second], "lost-majority", false);
    cluster.nodes[third].launch();
    let ended = incident(&cluster.nodes[third], "lost-majority", true);
    assert_eq!(ended["id"], lasting["id"]);
}

#[test]
#[ignore = "nightly"]
fn a_deploy_leaves_no_incident_and_a_silent_voter_calls_the_webhook_twice() {
    let dir = litefs_testkit::fixture!();
    let (keys, bodies) = webhook();
    let mut cluster = Cluster::start(dir.path(), 3, &calm(&keys));
    // A primary that stops right after another voter has restarted may leave a real gap.
    let next = cluster.others(cluster.primary())[0];
    cluster.promote(next);
    for index in cluster.others(next) {
        cluster.nodes[index].stop();
        cluster.nodes[index].launch();
        cluster.wait_until_all_vote();
    }
    let primary = &cluster.nodes[cluster.primary()];
    assert_eq!(succeeds(primary, &["incidents"]), "no incidents\n");

    let index = cluster.others(cluster.primary())[0];
    let told = |has_ended: bool| {
        let bodies = bodies.lock().unwrap();
        let mut all = bodies.iter().map(|body| body["incident"].clone());
        all.find(|it| it["endedMs"].is_i64() == has_ended)
    };
    pause(&cluster.nodes[index]);
    wait_for("the first message", || told(false).is_some());
    cluster.nodes[index].resume();
    wait_for("the second message", || told(true).is_some());
    let (began, ended) = (told(false).unwrap(), told(true).unwrap());
    assert_eq!(began["title"], format!("node{index} does not respond"));
    assert_eq!(began["id"], ended["id"]);
    let log = primary.log();
    assert!(
        log.contains("it responded 503") && !log.contains("sEcret"),
        "{log}"
    );
}

#[test]
#[ignore = "nightly"]
fn a_replica_of_a_fixed_primary_reports_its_full_disk_there() {
    let dir = litefs_testkit::fixture!();
    let Some(image) = Image::new(dir.path(), "disk", 32) else {
        return;
    };
    let primary = Node::primary(dir.path(), "");
    let options = Options {
        data: Some(image.at.join("data")),
        ..Options::default()
    };
    let _replica = Node::replica_with(dir.path(), "replica", &primary, options);
    image.fill(0);
    let full = incident(&primary, "ill-node", false);
    assert!(
        full["title"].as_str().unwrap().contains("is full"),
        "{full}"
    );
    assert_eq!(full["writesStoppedMs"], Value::Null);
    image.free();
    assert_eq!(incident(&primary, "ill-node", true)["id"], full["id"]);
}

#[test]
fn a_program_that_takes_its_only_node_down_and_a_failing_backup_are_recorded() {
    let dir = litefs_testkit::fixture!();
    let mut node = Node::primary(dir.path(), "");
    node.stop();
    node.options.keys = "exec: sh -c 'exit 3'\n".into();
    node.spawn();
    wait_for("the node to end", || node.has_ended());

    let store = dir.path().join("store");
    std::fs::write(&store, "a file is in the way").unwrap();
    node.options.keys = format!("backup: {{url: \"file://{}/app\"}}\n", store.display());
    node.launch();
    let program = incident(&node, "program", false);
    assert!(
        program["title"].as_str().unwrap().contains("exit code 3"),
        "{program}"
    );
    drop(create(&node, "a.db", "wal"));
    incident(&node, "backup", false);
    std::fs::remove_file(&store).unwrap();
    succeeds(&node, &["backup", "now"]);
    incident(&node, "backup", true);
}

fn status(node: &Node) -> Value {
    let response = node.ask("GET", "/v1/status").unwrap();
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

/// Starts three voters and a standby.
fn four_regions(dir: &std::path::Path, options: &Options) -> Cluster {
    let ports = free_ports(4);
    let node = |i: usize| {
        let mut options = options.clone();
        options.lease_keys += &format!(", region: r{i}");
        Node::elector(dir, i, &ports, options)
    };
    let mut nodes = Vec::from_iter((0..4).map(node));
    nodes.iter_mut().for_each(Node::spawn);
    nodes.iter_mut().for_each(Node::wait_until_ready);
    wait_for("three voters and a standby", || {
        let now = status(&nodes[0]);
        let stands_by = |row: &Value| row["standsBy"] == true;
        now["failureTolerance"] == 1 && now["nodes"].as_array().unwrap().iter().any(stands_by)
    });
    Cluster { nodes }
}

/// With the default lease, the vote moves before the silence is long enough for an incident.
#[test]
fn a_former_primary_is_missed_although_a_standby_has_taken_its_vote_at_once() {
    let dir = litefs_testkit::fixture!();
    let cluster = four_regions(dir.path(), &Options::default());
    let lost = cluster.primary();
    let asked = &cluster.nodes[cluster.others(lost)[0]];
    wait_for("its facts to spread", || {
        let journal = std::fs::read_to_string(asked.data().join("incidents"));
        journal.is_ok_and(|it| it.contains(&format!("\"name\":\"node{lost}\"")))
    });
    pause(&cluster.nodes[lost]);
    let open = std::panic::catch_unwind(|| incident(asked, "silent-node", false));
    cluster.nodes[lost].resume();
    let open = open.unwrap();
    assert_eq!(open["title"], format!("node{lost} does not respond"));
    assert_eq!(incident(asked, "silent-node", true)["nodes"], open["nodes"]);
}

#[test]
#[ignore = "nightly"]
fn a_lost_region_degrades_the_cluster_after_its_vote_has_moved_and_until_it_is_dismissed() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = four_regions(dir.path(), &calm(""));
    let lost = cluster.primary();
    let asked = cluster.others(lost)[0];
    cluster.nodes[lost].kill();
    let asked = &cluster.nodes[asked];
    wait_for("the vote to move", || {
        status(asked)["verdict"]["problems"][0]["kind"] == "missing-node"
    });
    // The primary gives up on nodes only after its first ten seconds.
    let open = incident(asked, "silent-node", false);
    wait_for("the primary to settle", || {
        let now = status(asked);
        assert_eq!(now["verdict"]["state"], "degraded", "{now}");
        now["timeMs"].as_i64().unwrap() - open["beganMs"].as_i64().unwrap() > 18_000
    });
    succeeds(
        asked,
        &["incidents", "dismiss", open["id"].as_str().unwrap()],
    );
    wait_for("health", || status(asked)["verdict"]["state"] == "healthy");
    assert_eq!(incident(asked, "silent-node", true)["id"], open["id"]);
}

#[test]
#[ignore = "nightly"]
fn a_node_that_leads_again_does_not_date_a_silence_from_its_own_handoff() {
    let dir = litefs_testkit::fixture!();
    let (ports, follower) = (free_ports(4), 3);
    let node = |i: usize| {
        let mut options = Options::default();
        options.lease_keys += &format!(", candidate: {}", i != follower);
        Node::elector(dir.path(), i, &ports, options)
    };
    let mut nodes = Vec::from_iter((0..4).map(node));
    nodes.iter_mut().for_each(Node::spawn);
    nodes.iter_mut().for_each(Node::wait_until_ready);
    let mut cluster = Cluster { nodes };
    crate::voters::wait_for_voters(&cluster, &[0, 1, 2]);
    let first = cluster.primary();
    let second = cluster.others(first)[0];
    succeeds(&cluster.nodes[second], &["promote"]);
    // The second primary is well for this long.
    std::thread::sleep(std::time::Duration::from_secs(4));
    let killed_ms = litefs::base::clock::wall_ms();
    cluster.nodes[follower].kill();
    cluster.nodes[second].kill();
    if cluster.primary() != first {
        succeeds(&cluster.nodes[first], &["promote"]);
    }

    let mut silent_ms = Vec::new();
    wait_for("a note of both silences", || {
        let text = std::fs::read(cluster.nodes[first].data().join("incidents"));
        let journal: Value = serde_json::from_slice(&text.unwrap_or_default()).unwrap_or_default();
        let facts = journal["facts"].as_array().into_iter().flatten();
        let silent = facts.filter(|fact| fact["what"]["type"] == "silent");
        silent_ms = silent.filter_map(|fact| fact["timeMs"].as_i64()).collect();
        silent_ms.len() == 2
    });
    let early_ms = killed_ms - silent_ms.iter().min().unwrap();
    assert!(early_ms < 2000, "it begins {early_ms} ms before the kill");
}
