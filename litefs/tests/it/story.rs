//! The log and the metrics tell an operator what has happened.

use crate::cli_cluster::write;
use crate::election::pause;
use crate::harness::{Cluster, Node, Options, wait_for};

fn has_line(log: &str, parts: &[&str]) -> bool {
    (log.lines()).any(|line| parts.iter().all(|part| line.contains(part)))
}

fn metric(node: &Node, series: &str) -> Option<u64> {
    let text = node.ask("GET", "/metrics")?;
    let value = text.lines().find_map(|line| line.strip_prefix(series))?;
    value.trim().parse().ok()
}

#[test]
#[ignore = "nightly"]
fn the_log_of_a_failover_is_short_and_a_lost_majority_is_explained() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &Options::default());
    let lens: Vec<usize> = cluster.nodes.iter().map(|node| node.log().len()).collect();
    let first = cluster.primary();
    cluster.nodes[first].kill();
    let second = cluster.primary();
    let log = cluster.nodes[second].log().split_off(lens[second]);
    assert!(log.matches("connecting again").count() <= 5, "{log}");
    let line = log.lines().find(|line| line.contains(" WARN litefs: "));
    let time = line.and_then(|line| line.split(' ').next());
    assert!(time.is_some_and(|time| time.ends_with('Z')), "{log}");

    let third = 3 - first - second;
    let winner = format!("winner=\"node{second}\"");
    wait_for("the winner's name", || {
        cluster.nodes[third].log().contains(&winner)
    });
    cluster.nodes[third].kill();
    let [one, other] = [first, third].map(|index| format!("node{index}"));
    wait_for("a warning that names the missing voters", || {
        let parts = ["WARN", "needs a majority", &one, &other];
        has_line(&cluster.nodes[second].log(), &parts)
    });
    cluster.nodes[third].launch();
    wait_for("the end of the warning", || {
        cluster.nodes[second].log().contains("or a majority again")
    });
}

#[test]
fn a_silent_voter_is_named_in_the_log_and_keeps_its_series() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 3, &Options::default());
    let index = cluster.others(cluster.primary())[0];
    let (primary, voter) = (&cluster.nodes[cluster.primary()], &cluster.nodes[index]);
    let name = format!("node{index}");
    let up = format!("litefs_member_up{{node=\"{name}\"}}");
    let connected = format!("litefs_replica_connected{{node=\"{name}\"}}");
    let lag = format!("litefs_replica_db_lag_transactions{{node=\"{name}\",db=\"a.db\"}}");
    write(primary, 1);
    wait_for("the voter to catch up", || metric(primary, &lag) == Some(0));

    pause(voter);
    wait_for("the voter to be down", || {
        [&up, &connected].map(|series| metric(primary, series)) == [Some(0); 2]
    });
    write(primary, 3);
    assert!(metric(primary, &lag) >= Some(3));
    wait_for("the log to name the voter", || {
        let log = primary.log();
        has_line(&log, &["WARN", "voters do not answer", &name])
            && has_line(&log, &["stream to a replica ended", &name])
    });

    voter.resume();
    wait_for("the voter to be up", || {
        metric(primary, &up) == Some(1) && primary.log().contains("all voters answer")
    });
}
