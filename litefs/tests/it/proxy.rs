//! The HTTP proxy, with real nodes, a real program behind each, and clients that send what they like.

mod app;
mod bad_clients;
mod browser;
mod client;
mod deploys;
mod detours;
mod distance;
mod drains;
mod gated;
mod home;
mod idle;
mod loans;
mod moves;
mod outages;
mod primary_only;
mod protocols;
mod requests;
mod rolling;
mod sessions;
mod stalled;
mod starts;
mod streams;
mod tokens;
mod workers;
mod writing_reads;

use std::io::{Read, Write};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::harness::{Cluster, Node, Options, free_ports, wait_for};
use app::{App, runtime};
use client::{Answer, Relay, ask, connect, get, parse, raw, read_answer};

/// A node with a program behind its proxy.
struct Site {
    node: Node,
    app: App,
    proxy: u16,
}

/// Lists all pages as local, unless `more` has a list of its own, or names `write-forwarding`.
fn options(app: &App, proxy: u16, more: &str) -> Options {
    let local = match more.contains(" local:") || more.contains("write-forwarding") {
        true => "",
        false => ", local: ['*']",
    };
    Options {
        keys: format!(
            "proxy: {{addr: '127.0.0.1:{proxy}', target: '127.0.0.1:{}'{local}{more}}}",
            app.port
        ),
        ..Options::default()
    }
}

/// Leaves the place of each page to the proxy.
const UNLISTED: &str = ", local: []";
const PRIMARY_ONLY: &str = ", always-forward: ['/ws', '/slow', '/also-forwarded', '/events-of-primary'], passthrough: ['/pass*']";

impl Site {
    fn primary(dir: &Path, more: &str) -> Site {
        let app = App::start(dir.join("primary/mnt"), "primary");
        let proxy = free_ports(1)[0];
        let node = Node::primary_with(dir, options(&app, proxy, &format!("{PRIMARY_ONLY}{more}")));
        let db = node.open("app.db");
        db.execute_batch("PRAGMA journal_mode=wal; CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT); INSERT INTO t(v) VALUES('first');")
            .unwrap();
        drop(db);
        let site = Site { node, app, proxy };
        wait_for_proxy(site.proxy);
        site
    }

    fn replica(dir: &Path, name: &str, port: u16, more: &str) -> Site {
        let app = App::start(dir.join(name).join("mnt"), name);
        let proxy = free_ports(1)[0];
        let options = options(&app, proxy, &format!("{PRIMARY_ONLY}{more}"));
        let mut node = Node::replica_of_port(dir, name, port, options);
        node.launch();
        let site = Site { node, app, proxy };
        wait_for_proxy(site.proxy);
        site
    }
}

fn wait_for_proxy(port: u16) {
    wait_for("the proxy to listen", || {
        std::net::TcpStream::connect(("127.0.0.1", port)).is_ok()
    });
}

/// A primary, and a replica whose stream comes through a relay.
fn pair(dir: &Path, more: &str) -> (Site, Relay, Site) {
    let primary = Site::primary(dir, more);
    let relay = Relay::start(primary.node.port);
    let replica = Site::replica(dir, "replica", relay.port, more);
    wait_for("the replica to be level", || {
        replica.node.pos("app.db").is_some()
            && replica.node.pos("app.db") == primary.node.pos("app.db")
    });
    (primary, relay, replica)
}

fn with(token: &str) -> String {
    format!("Cookie: theme=dark; __txid={token}\r\n")
}

fn rows(node: &Node, sql: &str) -> i64 {
    node.open("app.db")
        .query_row(sql, [], |r| r.get(0))
        .unwrap()
}

fn cluster_of(node: &Node) -> String {
    let info = node.ask("GET", "/info").unwrap();
    let cluster = info.split("\"clusterID\":\"").nth(1).unwrap();
    cluster.split('"').next().unwrap().to_owned()
}

fn peak_kb(node: &Node) -> i64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let line = status
        .lines()
        .find(|line| line.starts_with("VmHWM:"))
        .unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

fn raise_files(want: u64) -> Option<i64> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let most = limit.maximum.unwrap_or(want).min(want);
    let raised = Rlimit {
        current: Some(most.max(limit.current.unwrap_or(0))),
        maximum: limit.maximum,
    };
    setrlimit(Resource::Nofile, raised).ok()?;
    i64::try_from(most).ok()
}

/// Three nodes that elect their primary, each with a program.
struct Sites {
    cluster: Cluster,
    apps: Vec<App>,
    proxies: Vec<u16>,
}

fn three(dir: &Path, more: &str) -> Sites {
    let apps: Vec<App> = (0..3)
        .map(|i| App::start(dir.join(format!("node{i}/mnt")), &format!("node{i}")))
        .collect();
    let mut ports = free_ports(6);
    let proxies = ports.split_off(3);
    let mut nodes: Vec<Node> = (0..3)
        .map(|i| {
            Node::elector(
                dir,
                i,
                &ports,
                options(&apps[i], proxies[i], &format!("{PRIMARY_ONLY}{more}")),
            )
        })
        .collect();
    for node in &mut nodes {
        node.spawn();
    }
    for node in &mut nodes {
        node.wait_until_ready();
    }
    let cluster = Cluster { nodes };
    cluster.wait_until_all_vote();
    let primary = cluster.primary();
    cluster.nodes[primary]
        .open("app.db")
        .execute_batch(
            "PRAGMA journal_mode=wal; CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT UNIQUE)",
        )
        .unwrap();
    cluster.wait_until_level("app.db");
    Sites {
        cluster,
        apps,
        proxies,
    }
}
