//! The section `sleep`, on a platform that starts a stopped machine for a request.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cli_cluster::litefs;
use crate::harness::{Node, Options, PATIENCE, free_ports, wait_for};

const AFTER: Duration = Duration::from_secs(2);
/// A POST returns the number of rows. `/socket` stays open, and so does a worker's last job.
const PROGRAM: &str = r#"
import http.server, os, signal, sqlite3, sys, time
task, mount, release, port = sys.argv[1:]
os.chdir(os.path.dirname(__file__))
def run(sql):
    with sqlite3.connect(mount + "/a.db", timeout=30) as db: return db.execute(sql).fetchall()
if task == "migrate":
    run("CREATE TABLE IF NOT EXISTS t(v)")
    print(release, file=open("migrations", "a"))
    sys.exit()
if task == "work":
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    signal.sigwait([signal.SIGTERM])
    open("last-job", "w")
    while os.path.exists("hold"): time.sleep(0.05)
    run("INSERT INTO t VALUES('job')")
    sys.exit()
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        is_socket = self.path == "/socket"
        if self.command == "POST": run("INSERT INTO t VALUES(1)")
        self.send_response_only(101 if is_socket else 200)
        if is_socket: self.send_header("Upgrade", "websocket"), self.send_header("Connection", "upgrade")
        self.end_headers()
        if is_socket: self.rfile.read()
        else: self.wfile.write(f"{release} {run('SELECT count(*) FROM t')[0][0]}".encode())
    do_POST = do_GET
http.server.ThreadingHTTPServer(("127.0.0.1", int(port)), Page).serve_forever()
"#;

struct Platform {
    nodes: Arc<Mutex<Vec<Node>>>,
    dir: PathBuf,
    /// The ports of each node's proxy and program.
    ports: Vec<Vec<u16>>,
    wake_port: u16,
}

fn boot(nodes: &Mutex<Vec<Node>>, index: usize) {
    let node = &mut nodes.lock().unwrap()[index];
    if node.has_ended() {
        node.spawn();
    }
}

impl Platform {
    /// Starts the candidates and then the followers, with a worker or without.
    fn start(dir: &Path, [candidate_count, follower_count]: [usize; 2], has_worker: bool) -> Self {
        std::fs::write(dir.join("app.py"), PROGRAM).unwrap();
        let (count, listener) = (
            candidate_count + follower_count,
            TcpListener::bind("127.0.0.1:0").unwrap(),
        );
        let ports = free_ports(count);
        let node = |index| {
            let is_candidate = index < candidate_count;
            let options = Options {
                lease_keys: format!(", layout: near, ttl: 2s, candidate: {is_candidate}"),
                ..Options::default()
            };
            Node::elector(dir, index, &ports, options)
        };
        let platform = Platform {
            nodes: Arc::new(Mutex::new((0..count).map(node).collect())),
            dir: dir.to_owned(),
            ports: (0..count).map(|_| free_ports(2)).collect(),
            wake_port: listener.local_addr().unwrap().port(),
        };
        let (nodes, wrong) = (Arc::downgrade(&platform.nodes), dir.join("wrong"));
        std::thread::spawn(move || {
            for mut tcp in listener.incoming().flatten() {
                let head = BufReader::new(&tcp).lines().map_while(Result::ok);
                let head = Vec::from_iter(head.take_while(|line| !line.is_empty()));
                let Some(nodes) = nodes.upgrade() else { return };
                boot(&nodes, head[0]["GET /node".len()..][..1].parse().unwrap());
                let status = if wrong.exists() { 404 } else { 200 };
                let _ = write!(tcp, "HTTP/1.0 {status} Woken\r\n\r\n");
            }
        });
        (0..count).for_each(|index| platform.update(index, "v1", has_worker));
        (0..count).for_each(|index| boot(&platform.nodes, index));
        platform
    }

    /// Gives a machine another release, and does not start it.
    fn update(&self, index: usize, release: &str, has_worker: bool) {
        let node = &mut self.nodes.lock().unwrap()[index];
        let ([addr, target], dir) = ([0, 1].map(|it| self.ports[index][it]), self.dir.display());
        let cmd =
            |task| format!("python3 {dir}/app.py {task} {dir}/node{index}/mnt {release} {target}");
        let worker = format!(
            "{{cmd: '{}', background: true, if-primary: true}}, ",
            cmd("work")
        );
        node.options.keys = format!(
            "release: {release}\ndeploy: {{check: /up}}\ndurability: gated\n\
             sleep: {{after: {AFTER:?}, wake: 'http://127.0.0.1:{}/{{hostname}}'}}\n\
             backup: {{url: 'file://{dir}/bucket', interval: 1h}}\n\
             proxy: {{addr: '127.0.0.1:{addr}', target: '127.0.0.1:{target}', db: a.db}}\n\
             exec: [{{cmd: '{}', migrate: true, if-candidate: true}}, {}{{cmd: '{}'}}]\n",
            self.wake_port,
            cmd("migrate"),
            if has_worker { &worker } else { "" },
            cmd("serve"),
        );
    }

    fn logs(&self) -> String {
        Vec::from_iter(self.nodes.lock().unwrap().iter().map(Node::log)).join("\n")
    }

    /// Sends a request, and tries again only while nothing listens.
    fn send(&self, index: usize, head: &str) -> TcpStream {
        let mut found = None;
        wait_for("a listener", || {
            boot(&self.nodes, index);
            found = TcpStream::connect(("127.0.0.1", self.ports[index][0])).ok();
            found.is_some()
        });
        let mut tcp = found.unwrap();
        tcp.set_read_timeout(Some(PATIENCE)).unwrap();
        write!(tcp, "{head}\r\nHost: shop\r\n\r\n").unwrap();
        tcp
    }

    fn ask(&self, index: usize, line: &str) -> String {
        let (mut tcp, mut text) = (
            self.send(index, &format!("{line} HTTP/1.0\r\nContent-Length: 0")),
            String::new(),
        );
        tcp.read_to_string(&mut text).unwrap();
        text
    }

    fn visit(&self, index: usize, method: &str) -> String {
        let text = self.ask(index, &format!("{method} /"));
        assert!(text.contains(" 200 OK"), "{text}\n{}", self.logs());
        text.rsplit("\r\n").next().unwrap().to_owned()
    }

    /// Keeps a node awake until the result is dropped.
    fn socket(&self, index: usize) -> TcpStream {
        wait_for("a page", || self.ask(index, "GET /").contains(" 200 OK"));
        let head = "GET /socket HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: websocket";
        let (mut tcp, mut line) = (self.send(index, head), [0; 12]);
        tcp.read_exact(&mut line).unwrap();
        assert_eq!(&line, b"HTTP/1.1 101");
        tcp
    }

    fn awake(&self) -> Vec<usize> {
        let mut nodes = self.nodes.lock().unwrap();
        let codes = (nodes.iter_mut()).map(|it| it.child.as_mut().map(|it| it.try_wait().unwrap()));
        let codes = Vec::from_iter(codes);
        drop(nodes);
        let mut ended = codes.iter().flatten().flatten();
        assert!(ended.all(|it| it.success()), "{codes:?}\n{}", self.logs());
        Vec::from_iter((0..codes.len()).filter(|index| codes[*index] == Some(None)))
    }

    fn until_awake_count(&self, count: usize) {
        let deadline = Instant::now() + PATIENCE;
        wait_for("a sleep", || {
            assert!(Instant::now() + AFTER < deadline, "{}", self.logs());
            self.awake().len() == count
        });
    }

    fn run(&self, index: usize, words: &[&str]) -> String {
        litefs(&self.nodes.lock().unwrap()[index], words).1
    }

    fn json(&self, index: usize, command: &str) -> Value {
        serde_json::from_str(&self.run(index, &[command, "--json"])).unwrap_or_default()
    }

    fn voters(&self, index: usize) -> Vec<usize> {
        let status = self.json(index, "status");
        let rows = status["nodes"].as_array().into_iter().flatten();
        let voting = rows.filter(|row| row["votes"] == true && row["role"] != "unreachable");
        Vec::from_iter(voting.map(|row| row["hostname"].as_str().unwrap()[4..].parse().unwrap()))
    }

    fn assert_is_healthy(&self, index: usize) {
        wait_for("health", || {
            self.json(index, "status")["verdict"]["state"] == "healthy"
        });
        let incidents = &self.json(index, "incidents")["incidents"];
        assert_eq!(incidents, &Value::Array(Vec::new()), "{}", self.logs());
    }

    fn migrations(&self) -> String {
        std::fs::read_to_string(self.dir.join("migrations")).unwrap()
    }
}

#[test]
fn a_standby_sleeps_without_alarm_and_wakes_for_a_visitor_or_a_vote() {
    let dir = litefs_testkit::fixture!();
    let platform = Platform::start(dir.path(), [4, 0], false);
    let sockets = Vec::from_iter((0..4).map(|index| platform.socket(index)));
    wait_for("three voters", || platform.voters(0).len() == 3);
    drop(sockets);
    let _socket = platform.socket(platform.voters(0)[0]);
    platform.until_awake_count(3);
    let awake = platform.awake();
    let sleeper = (0..4).find(|it| !awake.contains(it)).unwrap();
    platform.assert_is_healthy(awake[0]);
    let status = platform.run(awake[0], &["status"]);
    assert!(
        status.contains(&format!("node{sleeper}  asleep")),
        "{status}"
    );
    assert!(!status.contains("do not answer"), "{status}");
    assert!(
        platform
            .run(awake[0], &["cost"])
            .contains("Nodes that sleep")
    );

    assert_eq!(platform.visit(awake[0], "POST"), "v1 1");
    assert_eq!(platform.visit(sleeper, "POST"), "v1 2");
    platform.until_awake_count(3);
    let [primary, victim, _] = platform.voters(platform.awake()[0])[..] else {
        panic!("{}", platform.logs());
    };
    let _socket = platform.socket(primary);
    // The machine is gone for good, so no wake starts it.
    platform.nodes.lock().unwrap()[victim].options.wrapper = vec!["true".to_owned()];
    platform.nodes.lock().unwrap()[victim].kill();
    wait_for("another voter", || {
        let voters = platform.voters(primary);
        voters.len() == 3 && !voters.contains(&victim)
    });
}

#[test]
fn all_sleep_after_their_job_and_their_upload_and_a_follower_wakes_them() {
    for voter_count in [1, 3] {
        let dir = litefs_testkit::fixture!();
        std::fs::write(dir.path().join("hold"), "").unwrap();
        let platform = Platform::start(dir.path(), [voter_count, 1], true);
        drop(platform.socket(voter_count));
        assert_eq!(platform.visit(voter_count, "POST"), "v1 1");
        wait_for("the last job", || {
            // Checks are no clients.
            platform.ask(0, "GET /litefs/health");
            dir.path().join("last-job").exists()
        });
        assert_eq!(platform.awake(), Vec::from_iter(0..voter_count));
        std::fs::remove_file(dir.path().join("hold")).unwrap();
        platform.until_awake_count(0);
        let logs = platform.logs();
        assert!(
            !logs.contains("ERROR") && !logs.contains(" lease "),
            "{logs}"
        );

        let (bucket, copy) = (dir.path().join("bucket"), dir.path().join("copy.db"));
        let mut restore = std::process::Command::new(env!("CARGO_BIN_EXE_litefs"));
        restore.args(["restore", "--db", "a.db", "--from"]);
        restore.arg(format!("file://{}", bucket.display()));
        let restored = restore.arg("-o").arg(&copy).output().unwrap();
        assert!(restored.status.success(), "{restored:?}");
        assert_eq!(
            crate::election::count(&rusqlite::Connection::open(copy).unwrap()),
            2
        );

        // While the follower's server boots, the voters may stop their worker for the next sleep.
        std::fs::write(dir.path().join("hold"), "").unwrap();
        assert_eq!(platform.visit(voter_count, "GET"), "v1 2");
        std::fs::remove_file(dir.path().join("hold")).unwrap();
        let _socket = platform.socket(voter_count);
        platform.assert_is_healthy(0);
        assert_eq!(platform.migrations(), "v1\n");
    }
}

#[test]
fn a_woken_voter_asks_for_the_lease_of_a_busy_machine() {
    let dir = litefs_testkit::fixture!();
    let platform = Platform::start(dir.path(), [1, 0], false);
    drop(platform.socket(0));
    platform.until_awake_count(0);
    for node in platform.nodes.lock().unwrap().iter_mut() {
        node.options.lease = (node.options.lease.take()).map(|it| it.replace(", ttl: 2s", ""));
    }
    let _socket = platform.socket(0);
    let row = &platform.json(0, "status")["nodes"][0];
    let is_late = row["upMs"].as_u64().unwrap() > 12_000;
    assert!(
        row["leaseLength"]["ms"].as_u64().unwrap() >= 2500 || is_late,
        "{row}"
    );
}

#[test]
fn voters_stay_awake_while_their_wake_fails() {
    let dir = litefs_testkit::fixture!();
    let platform = Platform::start(dir.path(), [1, 0], false);
    let socket = platform.socket(0);
    std::fs::write(dir.path().join("wrong"), "").unwrap();
    drop(socket);
    wait_for("the warning", || {
        platform.logs().contains("sleep.wake fails")
    });
    assert_eq!(platform.awake(), [0]);
    std::fs::remove_file(dir.path().join("wrong")).unwrap();
    platform.until_awake_count(0);
}

#[test]
fn voters_stay_awake_while_one_has_a_problem_of_its_own() {
    let dir = litefs_testkit::fixture!();
    let platform = Platform::start(dir.path(), [3, 0], false);
    let socket = platform.socket(0);
    wait_for("three voters", || platform.voters(0).len() == 3);
    // The primary is the first.
    let voter = platform.voters(0)[2];
    let lost = platform.nodes.lock().unwrap()[voter]
        .data()
        .join("lost-files");
    std::fs::create_dir_all(lost.join("1")).unwrap();
    std::fs::write(lost.join("1/photo"), "only here").unwrap();
    wait_for("the problem", || {
        platform.json(0, "status")["verdict"]["state"] == "degraded"
    });
    drop(socket);
    wait_for("the warning", || {
        platform.logs().contains("this node stays awake")
    });
    assert_eq!(platform.awake(), [0, 1, 2]);
    std::fs::remove_dir_all(lost).unwrap();
    platform.until_awake_count(0);
}

#[test]
fn voters_that_boot_slowly_are_no_incident() {
    let dir = litefs_testkit::fixture!();
    let platform = Platform::start(dir.path(), [3, 0], false);
    let socket = platform.socket(0);
    wait_for("three voters", || platform.voters(0).len() == 3);
    drop(socket);
    platform.until_awake_count(0);
    for node in &mut platform.nodes.lock().unwrap()[1..] {
        node.options.wrapper = ["sh", "-c", "sleep 7; exec \"$@\"", "-"]
            .map(Into::into)
            .into();
    }
    assert_eq!(platform.visit(0, "POST"), "v1 1");
    let _socket = platform.socket(0);
    platform.assert_is_healthy(0);
}

#[test]
fn a_program_of_litefs_run_keeps_its_node_awake() {
    let dir = litefs_testkit::fixture!();
    let platform = Platform::start(dir.path(), [1, 0], false);
    let socket = platform.socket(0);
    // It outlasts the time after a deploy, too.
    let script = format!("echo; sleep {}; test -r a.db", 5 * AFTER.as_secs());
    let mut job = crate::preload::run(&platform.nodes.lock().unwrap()[0], &["sh", "-c", &script]);
    let mut job = job.stdout(std::process::Stdio::piped()).spawn().unwrap();
    job.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
    drop(socket);
    assert!(job.wait().unwrap().success());
    assert!(!platform.logs().contains("asleep"), "{}", platform.logs());
    platform.until_awake_count(0);
}

#[test]
fn a_release_that_comes_in_a_sleep_migrates_once_and_a_late_sleeper_takes_none_back() {
    let dir = litefs_testkit::fixture!();
    let platform = Platform::start(dir.path(), [4, 0], false);
    drop(Vec::from_iter((0..4).map(|index| platform.socket(index))));
    platform.until_awake_count(3);
    let voters = platform.awake();
    let late = (0..4).find(|it| !voters.contains(it)).unwrap();
    // No wake must reach it meanwhile.
    let wrapper = |words: Vec<String>| platform.nodes.lock().unwrap()[late].options.wrapper = words;
    wrapper(vec!["true".to_owned()]);
    for release in ["v2", "v3"] {
        platform.until_awake_count(0);
        (voters.iter()).for_each(|index| platform.update(*index, release, false));
        assert_eq!(platform.visit(voters[0], "GET"), format!("{release} 0"));
    }
    platform.update(late, "v2", false);
    wrapper(Vec::new());
    assert_eq!(platform.visit(late, "POST"), "v3 1");
    platform.until_awake_count(0);
    assert_eq!(platform.migrations(), "v1\nv2\nv3\n");
}
