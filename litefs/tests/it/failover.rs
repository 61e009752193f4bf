//! Primaries that are dead, that only seem to be, and that get their lease back.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::Connection;

use crate::fences::{insert, rows};
use crate::harness::{Cluster, Node, Options, free_ports, wait_for};

const HINT: &str = "its address refuses requests";
const DEMOTED: &str = "no longer the primary";
const FOLLOWS: &str = "following the primary";
const FENCED: &str = "fenced for a new epoch";

/// Returns options with a lease that a busy machine does not end.
fn options(durability: &str) -> Options {
    Options {
        lease_keys: ", ttl: 2s".into(),
        keys: format!("durability: {durability}\n"),
        ..Options::default()
    }
}

fn count_in_log(node: &Node, text: &str) -> usize {
    node.log().matches(text).count()
}

fn count_in_logs(cluster: &Cluster, text: &str) -> usize {
    let counts = cluster.nodes.iter().map(|node| count_in_log(node, text));
    counts.sum()
}

fn create(cluster: &Cluster, name: &str) -> Connection {
    let db = cluster.nodes[cluster.primary()].open(name);
    db.execute_batch("PRAGMA journal_mode=wal; CREATE TABLE t(v); INSERT INTO t VALUES('before')")
        .unwrap();
    cluster.wait_until_level(name);
    db
}

/// Passes connections on to a node, or closes them all, as a proxy in front of it may.
#[derive(Clone)]
struct Relay {
    /// The connections so far; `None` while the relay is closed.
    open: Arc<Mutex<Option<Vec<TcpStream>>>>,
}

impl Relay {
    /// Returns a relay to a port, and its own port. Its threads end with the test.
    fn before(to: u16) -> (Relay, u16) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let open = Arc::new(Mutex::new(Some(Vec::new())));
        let relay = Relay { open };
        let serving = relay.clone();
        std::thread::spawn(move || {
            for near in listener.incoming().map_while(Result::ok) {
                serving.pass_on(near, to);
            }
        });
        (relay, port)
    }

    fn pass_on(&self, near: TcpStream, to: u16) {
        let mut open = self.open.lock();
        let (Some(open), Ok(far)) = (&mut *open, TcpStream::connect(("127.0.0.1", to))) else {
            return;
        };
        for (from, to) in [(&near, &far), (&far, &near)] {
            let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
            to.set_nodelay(true).unwrap();
            std::thread::spawn(move || {
                let _ = std::io::copy(&mut from, &mut to);
                let _ = to.shutdown(Shutdown::Both);
            });
        }
        open.push(near);
    }

    fn set_open(&self, is_open: bool) {
        let before = std::mem::replace(&mut *self.open.lock(), is_open.then(Vec::new));
        for connection in before.into_iter().flatten() {
            let _ = connection.shutdown(Shutdown::Both);
        }
    }
}

/// Starts three nodes that reach each other only through their gates.
fn start_behind_gates(dir: &Path) -> (Cluster, Vec<Relay>) {
    let ports = free_ports(3);
    let (gates, advertised): (Vec<Relay>, Vec<u16>) =
        ports.iter().map(|p| Relay::before(*p)).unzip();
    let start = |(index, port): (usize, &u16)| {
        let mut node = Node::elector(dir, index, &advertised, options("async"));
        node.port = *port;
        node.spawn();
        node
    };
    let mut nodes: Vec<Node> = ports.iter().enumerate().map(start).collect();
    nodes.iter_mut().for_each(Node::wait_until_ready);
    let cluster = Cluster { nodes };
    cluster.wait_until_all_vote();
    (cluster, gates)
}

#[test]
#[ignore = "nightly"]
fn voters_tell_a_killed_primary_from_a_stopped_one() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &options("quorum"));
    drop(create(&cluster, "a.db"));
    let stopped = cluster.primary();
    cluster.nodes[stopped].suspend();
    wait_for("another primary", || {
        let mut others = cluster.others(stopped).into_iter();
        others.any(|i| cluster.nodes[i].is_primary())
    });
    cluster.nodes[stopped].resume();
    assert_eq!(count_in_logs(&cluster, HINT), 0);
    wait_for("the old primary to follow", || {
        count_in_log(&cluster.nodes[stopped], DEMOTED) > 0
    });

    insert(&cluster.nodes[cluster.primary()].open("a.db"), "second").unwrap();
    cluster.wait_until_level("a.db");
    let killed = cluster.primary();
    cluster.nodes[killed].kill();
    let db = cluster.nodes[cluster.primary()].open("a.db");
    assert!(count_in_logs(&cluster, HINT) > 0);
    insert(&db, "third").unwrap();
    assert_eq!(rows(&db), ["before", "second", "third"]);
}

#[test]
fn closed_connections_do_not_depose_a_live_primary() {
    let dir = litefs_testkit::fixture!();
    let (cluster, gates) = start_behind_gates(dir.path());
    let db = create(&cluster, "a.db");
    let primary = cluster.primary();
    let changes = || [DEMOTED, FENCED].map(|text| count_in_logs(&cluster, text));
    let before = changes();
    // This voter hears no primary, finds its address closed, and reaches the third node.
    let misled = cluster.others(primary)[0];
    gates[primary].set_open(false);
    gates[misled].set_open(false);
    wait_for("a voter to take the primary for dead", || {
        insert(&db, "meanwhile").unwrap();
        count_in_log(&cluster.nodes[misled], HINT) > 0
    });
    gates[primary].set_open(true);
    insert(&db, "after the campaign").unwrap();
    cluster.assert_same("a.db");
    assert_eq!((cluster.primary(), changes()), (primary, before));
}

#[test]
fn a_lease_that_comes_back_in_its_epoch_causes_no_takeover_and_ends_no_stream() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 3, &options("quorum"));
    // On a busy machine the voters may be continued so late that they elect another.
    for round in 0..5 {
        let name = format!("{round}.db");
        let db = create(&cluster, &name);
        let primary = cluster.primary();
        let node = &cluster.nodes[primary];
        let others = || {
            cluster
                .others(primary)
                .into_iter()
                .map(|i| &cluster.nodes[i])
        };
        let (demoted, fenced) = (count_in_log(node, DEMOTED), count_in_logs(&cluster, FENCED));
        let streams = count_in_logs(&cluster, FOLLOWS);
        others().for_each(Node::suspend);
        let in_doubt = insert(&db, "in doubt");
        wait_for("the lease to end", || count_in_log(node, DEMOTED) > demoted);
        others().for_each(Node::resume);
        in_doubt.expect_err("no majority has it");
        if cluster.primary() != primary || count_in_log(node, "the lease is back") == 0 {
            continue;
        }
        insert(&db, "after").unwrap();
        cluster.assert_same(&name);
        assert_eq!(rows(&db), ["before", "in doubt", "after"]);
        assert_eq!(count_in_logs(&cluster, FENCED), fenced);
        // A stream bears five seconds of silence.
        if count_in_logs(&cluster, FOLLOWS) == streams {
            return;
        }
    }
    panic!("the lease never came back in its epoch with all streams");
}
