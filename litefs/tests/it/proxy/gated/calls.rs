//! A process calls nobody until a majority has its commits.

use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::sync::mpsc::{Receiver, channel};

use super::*;

const WAL: &str = "PRAGMA journal_mode=wal; PRAGMA synchronous=normal";
const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/proxy/gated");
const SERVER: &str = "server";
const WORKER: &str = "worker";
const SELECT: &str = "SELECT * FROM t";
const INSERT: &str = "INSERT INTO t VALUES('claim')";

/// A server outside the cluster.
struct Outside {
    port: u16,
    /// The text of each connection that has ended.
    texts: Receiver<String>,
}

impl Outside {
    fn start() -> Outside {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (port, (sender, texts)) = (listener.local_addr().unwrap().port(), channel());
        std::thread::spawn(move || {
            for tcp in listener.incoming() {
                let (sender, mut bytes) = (sender.clone(), [0; 99]);
                std::thread::spawn(move || {
                    let len = tcp.unwrap().read(&mut bytes).unwrap_or(0);
                    let text = String::from_utf8_lossy(&bytes[..len]).into_owned();
                    let _ = (len > 0).then(|| sender.send(text));
                });
            }
        });
        Outside { port, texts }
    }
}

/// Starts nodes whose `exec` has two launchers: one that counts as a server, and a worker.
fn start(dir: &Path, count: usize, keys: &str) -> (Gated, Outside) {
    let launcher = format!("python3 {SCRIPTS}/launcher.py");
    let site = Gated::start_with(dir, count, "", keys, |nodes| {
        for node in nodes {
            let [server, worker] = [SERVER, WORKER].map(|kind| socket(node, kind));
            let (last, rest) = node.options.keys.split_once('\n').unwrap();
            node.options.keys = format!(
                "exec:\n- cmd: sh -c '{launcher} {server} &'\n\
                 - {{cmd: {launcher} {worker}, background: true}}\n{}\n{rest}",
                last.replace("exec:", "- cmd:")
            );
        }
    });
    (site, Outside::start())
}

fn socket(node: &Node, kind: &str) -> String {
    node.data().with_file_name(kind).display().to_string()
}

/// A run of `caller.py`.
struct Caller(BufReader<UnixStream>);

impl Caller {
    fn start(node: &Node, outside: &Outside, [kind, name, rest @ ..]: [&str; 5]) -> Caller {
        let table = "CREATE TABLE IF NOT EXISTS t(v)";
        node.open(name).execute_batch(table).unwrap();
        let mut unix = None;
        wait_for("the launcher", || {
            unix = UnixStream::connect(socket(node, kind)).ok();
            unix.is_some()
        });
        let (mut unix, path) = (unix.unwrap(), node.path(name));
        let (rest, port) = (rest.join("\t"), outside.port);
        writeln!(unix, "{}\t{rest}\t{port}", path.display()).unwrap();
        let mut caller = Caller(BufReader::new(unix));
        caller.expect("ready");
        caller
    }

    fn expect(&mut self, wanted: &str) {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        assert_eq!(line.trim(), wanted);
    }

    fn go(&mut self) {
        writeln!(self.0.get_ref()).unwrap();
        self.expect("done");
    }

    fn is_silent(&mut self) -> bool {
        self.0.get_ref().set_nonblocking(true).unwrap();
        let is_silent = self.0.fill_buf().is_err();
        self.0.get_ref().set_nonblocking(false).unwrap();
        is_silent
    }
}

/// Returns after half a second in which no majority has had a node's commits.
pub(super) fn assert_is_unconfirmed(node: &Node) {
    let answer = get(node.port, "/v1/wait?confirmed=true&timeout=500ms", "");
    assert_eq!(answer.status, 504, "{answer:?}");
}

#[test]
fn connections_children_and_the_exit_wait_for_a_majority_and_other_output_does_not() {
    let exclusive = format!("PRAGMA locking_mode=exclusive; {WAL}");
    for forwarding in ["off", "sqlite", "sqlite-preload"] {
        let dir = litefs_testkit::fixture!();
        let keys = format!("write-forwarding: {forwarding}\n");
        let (site, outside) = start(dir.path(), 2, &keys);
        let primary = site.cluster.primary();
        let [node, other] = [primary, 1 - primary].map(|it| &site.cluster.nodes[it]);
        let mut callers = [
            [SERVER, "a.db", WAL, INSERT, "others"],
            [SERVER, "1.db", WAL, INSERT, "connect"],
            [SERVER, "2.db", "PRAGMA journal_mode=delete", INSERT, "send"],
            [SERVER, "a.db", "PRAGMA synchronous=full", INSERT, "exit"],
            [SERVER, "3.db", &exclusive, INSERT, "write"],
            [SERVER, "4.db", WAL, INSERT, "child"],
            [SERVER, "5.db", WAL, INSERT, "dup2"],
            [SERVER, "6.db", WAL, INSERT, "reuse"],
            [SERVER, "a.db", WAL, INSERT, "descriptors"],
            [SERVER, "a.db", WAL, INSERT, "exit"],
            [SERVER, "a.db", WAL, INSERT, "_exit"],
            [WORKER, "1.db", WAL, SELECT, "send"],
            [WORKER, "2.db", "", SELECT, "send"],
        ]
        .map(|arguments| Caller::start(node, &outside, arguments));
        let mut reader = Caller::start(node, &outside, [SERVER, "a.db", "", SELECT, "send"]);
        other.suspend();
        callers.iter_mut().for_each(Caller::go);
        callers[0].expect("passed");
        reader.go();
        assert_eq!(outside.texts.recv().unwrap(), "a.db");
        assert_is_unconfirmed(node);
        assert_eq!(outside.texts.try_recv().ok(), None, "{forwarding}");
        assert!(callers.iter_mut().all(Caller::is_silent), "{forwarding}");
        other.resume();
        callers.iter_mut().for_each(|it| it.expect("ended with 0"));
        let mut texts = Vec::from_iter(outside.texts.iter().take(8));
        texts.sort();
        assert_eq!(texts.concat().replace(".db", ""), "11223456");
    }
}

#[test]
fn a_command_whose_commit_is_lost_ends_before_its_call() {
    use std::os::unix::process::ExitStatusExt as _;
    let dir = litefs_testkit::fixture!();
    let (mut site, outside) = (Gated::start(dir.path(), 3, "", ""), Outside::start());
    let (old, cluster) = (site.cluster.primary(), &mut site.cluster);
    let (others, port) = (cluster.others(old), outside.port.to_string());
    let script = format!("{SCRIPTS}/caller.py");
    let words = ["python3", &script, "a.db", WAL, INSERT, "send", &port];
    let mut run = crate::preload::run(&cluster.nodes[old], &words);
    run.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = run.stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "ready");
    others.iter().for_each(|it| cluster.nodes[*it].kill());
    writeln!(child.stdin.as_ref().unwrap()).unwrap();
    assert_eq!(lines.next().unwrap().unwrap(), "done");
    cluster.nodes[old].suspend();
    others.iter().for_each(|it| cluster.nodes[*it].spawn());
    wait_for("a primary without that commit", || {
        others.iter().any(|it| cluster.nodes[*it].is_primary())
    });
    cluster.nodes[old].resume();
    let ended = child.wait_with_output().unwrap();
    assert_eq!(ended.status.signal(), Some(libc::SIGKILL));
    assert!(String::from_utf8_lossy(&ended.stderr).contains("has lost commits"));
    assert_eq!(outside.texts.try_recv().ok(), None);
}

#[test]
fn a_process_whose_commit_is_damaged_ends_before_its_call() {
    let dir = litefs_testkit::fixture!();
    let (site, outside) = start(dir.path(), 2, "");
    let node = &site.cluster.nodes[site.cluster.primary()];
    let mut caller = Caller::start(node, &outside, [WORKER, "a.db", WAL, SELECT, "send"]);
    let db = node.open("a.db");
    db.execute_batch(WAL).unwrap();
    crate::bad_frames::commit_damaged(node, &db);
    drop(db);
    caller.go();
    let mut said = String::new();
    caller.0.read_to_string(&mut said).unwrap();
    assert!(said.contains("has lost commits"), "{said}");
    // Its end lets the node restart its programs, and the launcher may end before it has reported.
    let rest = said.split_once("repeat its work\n").map(|it| it.1);
    assert!(matches!(rest, Some("" | "ended with -9\n")), "{said}");
    assert_eq!(outside.texts.try_recv().ok(), None);
}

#[test]
fn a_key_lets_calls_go_on_at_once() {
    let dir = litefs_testkit::fixture!();
    let keys = "calls-wait: false\nwrite-forwarding: sqlite-preload\n";
    let (site, outside) = start(dir.path(), 2, keys);
    let primary = site.cluster.primary();
    let [node, other] = [primary, 1 - primary].map(|it| &site.cluster.nodes[it]);
    let mut caller = Caller::start(node, &outside, [WORKER, "a.db", WAL, INSERT, "connect"]);
    other.suspend();
    caller.go();
    assert_eq!(outside.texts.recv().unwrap(), "a.db");
    assert_is_unconfirmed(node);
    other.resume();
}

#[test]
fn a_call_within_a_transaction_does_not_wait_for_its_own_lock() {
    let dir = litefs_testkit::fixture!();
    let (site, outside) = start(dir.path(), 2, "");
    let node = &site.cluster.nodes[site.cluster.primary()];
    let spills = "PRAGMA cache_size=2; BEGIN; INSERT INTO t VALUES(zeroblob(99999))";
    for (name, pragmas) in [
        ("wal.db", format!("{WAL}; {spills}")),
        ("delete.db", spills.to_owned()),
        ("off.db", format!("PRAGMA journal_mode=off; {spills}")),
    ] {
        let mut caller = Caller::start(node, &outside, [SERVER, name, &pragmas, INSERT, "connect"]);
        caller.go();
        assert_eq!(outside.texts.recv().unwrap(), name);
    }
}
