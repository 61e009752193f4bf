//! Nodes that start or are ill: the primary answers in their place, and health names their state.

use super::*;

/// Waits until health names a state, and returns its status code.
fn health(port: u16, state: &str) -> u16 {
    let mut status = 0;
    wait_for(state, || {
        let answer = get(port, "/litefs/health", "");
        status = answer.status;
        answer.header("litefs-health") == Some(state)
    });
    status
}

#[test]
fn a_node_that_wakes_answers_through_the_primary_until_it_has_caught_up() {
    let dir = litefs_testkit::fixture!();
    let (primary, relay, mut replica) = pair(dir.path(), "");
    let port = replica.proxy;
    replica.node.stop();
    assert_eq!(ask(primary.proxy, "POST", "/add", "", "x").status, 201);
    relay.close();
    replica.node.spawn();
    wait_for_proxy(port);
    assert_eq!(get(port, "/count", "").body, "primary 2");
    assert_eq!(ask(port, "POST", "/add", "", "y").status, 201);
    assert_eq!(health(port, "forwarding"), 503);
    assert_eq!(
        get(port, "/litefs/health?accept=forwarding", "").status,
        200
    );
    assert_eq!(replica.app.state.requests.load(Ordering::Acquire), 0);
    relay.open();
    assert_eq!(health(port, "ready"), 200);
    assert_eq!(get(port, "/litefs/health", "").body, "OK\n");
    assert_eq!(get(port, "/count", "").body, "replica 3");
}

#[test]
fn an_empty_node_without_a_primary_is_starting_and_keeps_requests_from_its_program() {
    let dir = litefs_testkit::fixture!();
    let app = App::start(dir.path().join("new/mnt"), "new");
    let ports = free_ports(2);
    let options = options(&app, ports[0], ", primary-redirect-timeout: 200ms");
    let mut node = Node::replica_of_port(dir.path(), "new", ports[1], options);
    node.spawn();
    wait_for_proxy(ports[0]);
    assert_eq!(health(ports[0], "starting"), 503);
    let accepting = get(ports[0], "/litefs/health?accept=forwarding", "");
    assert_eq!(accepting.status, 503);
    assert_eq!(get(ports[0], "/count", "").status, 503);
    assert_eq!(app.state.requests.load(Ordering::Acquire), 0);
}

#[test]
#[ignore = "nightly"]
fn a_node_that_wakes_alone_names_the_missing_voters_and_serves_reads() {
    let dir = litefs_testkit::fixture!();
    let mut sites = three(dir.path(), ", primary-redirect-timeout: 25s");
    let (nodes, port) = (&mut sites.cluster.nodes, sites.proxies[0]);
    nodes.iter_mut().for_each(Node::stop);
    let started = dir.path().join("started");
    let program = format!("sh -c 'touch {}; exec sleep 1000'", started.display());
    nodes[0].options.keys += &format!("\nexec: \"{program}\"\n");
    nodes[0].spawn();
    wait_for_proxy(port);
    assert_eq!(get(port, "/count", "").body, "node0 0");
    wait_for("the program", || started.exists());
    assert_eq!(health(port, "behind"), 503);
    wait_for("the log to name the others", || {
        let log = nodes[0].log();
        let line = log.lines().find(|l| l.contains("waiting for a majority"));
        line.is_some_and(|line| line.contains("node1 (") && line.contains("node2 ("))
    });
    nodes[1].spawn();
    assert_eq!(health(port, "ready"), 200);
    assert_eq!(ask(port, "POST", "/add", "", "x").status, 201);
}

#[test]
#[ignore = "nightly"]
fn the_health_of_a_fixed_primary_names_its_full_disk_until_there_is_room() {
    let dir = litefs_testkit::fixture!();
    let Some(image) = crate::power::Image::new(dir.path(), "disk", 16) else {
        return;
    };
    let app = App::start(dir.path().join("primary/mnt"), "primary");
    let port = free_ports(1)[0];
    let mut options = options(&app, port, "");
    options.data = Some(image.at.join("data"));
    let _node = Node::primary_with(dir.path(), options);
    image.fill(0);
    assert_eq!(health(port, "ill"), 503);
    assert!(get(port, "/litefs/health", "").body.contains("is full"));
    image.free();
    assert_eq!(health(port, "ready"), 200);
}
