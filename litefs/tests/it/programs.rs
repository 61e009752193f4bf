//! The programs that a node runs: what they inherit, and what is left of them and of the node when
//! either ends.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::harness::{Cluster, Node, Options, free_ports, wait_for};

fn exec(command: &str) -> Options {
    Options {
        keys: format!("exec: \"{command}\"\n"),
        ..Options::default()
    }
}

#[test]
fn children_of_a_program_end_with_the_node_however_it_stops() {
    let dir = litefs_testkit::fixture!();
    let worker = dir.path().join("worker");
    // A server whose worker has a session and a user of its own, and keeps its port.
    let port = free_ports(1)[0];
    let script = dir.path().join("server.py");
    let server = format!(
        "import os, socket, time\n\
         s = socket.create_server(('127.0.0.1', {port}))\n\
         if os.fork() == 0:\n\
         \x20   os.setsid(); os.setuid(65534); time.sleep(1000)\n\
         open('{0}.new', 'w').write('x'); os.rename('{0}.new', '{0}')\n\
         os.setuid(65534); time.sleep(1000)\n",
        worker.display()
    );
    fs::write(&script, server).unwrap();
    let mut node = Node::primary_with(dir.path(), exec(&format!("python3 {}", script.display())));
    for signal in [libc::SIGTERM, libc::SIGKILL, libc::SIGKILL] {
        wait_for("the server", || worker.exists());
        fs::remove_file(&worker).unwrap();
        node.signal(signal);
        // At once: the next server needs the port.
        node.launch();
    }
    wait_for("the last server", || worker.exists());
}

#[test]
fn a_program_has_the_limit_of_open_files_that_litefs_was_started_with() {
    let dir = litefs_testkit::fixture!();
    let at = dir.path().display();
    let config = format!(
        "data: {{dir: {at}/data}}\nfuse: {{dir: {at}/mnt}}\nhttp: {{addr: \"127.0.0.1:0\"}}\nlease: {{type: static, candidate: true}}\n"
    );
    fs::write(dir.path().join("litefs.yml"), config).unwrap();
    let litefs = env!("CARGO_BIN_EXE_litefs");
    let script = format!(
        "ulimit -Sn 250; exec {litefs} mount -config {at}/litefs.yml -- sh -c 'ulimit -Sn; ulimit -Hn'"
    );
    let run = |script: &str| {
        let run = Command::new("sh")
            .args(["-c", script])
            .stderr(Stdio::null())
            .output();
        String::from_utf8(run.unwrap().stdout).unwrap()
    };
    assert_eq!(run(&script), run("ulimit -Sn 250; ulimit -Sn; ulimit -Hn"));
}

#[test]
#[ignore = "nightly"]
fn a_program_that_fails_does_not_take_its_nodes_vote() {
    let dir = litefs_testkit::fixture!();
    let may_run = dir.path().join("may-run");
    let command = format!(
        "sh -c 'test -e {} || exit 7; sleep 1000'",
        may_run.display()
    );
    let mut cluster = Cluster::start(dir.path(), 3, &exec(&command));
    for node in &cluster.nodes {
        wait_for("the program to fail twice", || {
            node.log().matches("program failed").count() >= 2
        });
    }
    assert!(cluster.nodes.iter_mut().all(|node| !node.has_ended()));
    fs::write(&may_run, "").unwrap();
    for node in &cluster.nodes {
        let starts = node.log().matches("program started").count();
        wait_for("the program to run", || {
            let log = node.log();
            log.matches("program started").count() >= starts
                && log.rfind("program started") > log.rfind("program ended")
        });
    }
    cluster.primary();
}

#[test]
fn a_node_that_elects_itself_alone_ends_with_its_program_and_its_code() {
    let dir = litefs_testkit::fixture!();
    let mut node = Node::elector(dir.path(), 0, &free_ports(1), exec("sh -c 'exit 5'"));
    node.spawn();
    let code = node.child.take().unwrap().wait().unwrap().code();
    assert_eq!(code, Some(5), "{}", node.log());
    assert!(!Path::new(&node.path("")).join(".lag").exists());
}
