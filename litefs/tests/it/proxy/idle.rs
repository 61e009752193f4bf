//! The primary carries the idle WebSockets, event streams and long polls of all nodes.

use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;

use super::*;
use crate::election::{pause, signal};

const SOCKET: &str = "Connection: upgrade\r\nUpgrade: websocket\r\n";
const EVENTS: &str = "Accept: text/event-stream\r\n";
const SWITCHED: &str = "HTTP/1.1 101 Go\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n";
const STREAM: &str =
    "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n";
const NEWS: &str = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 4\r\n\r\nnews";

/// Three nodes with TLS. The first is the primary, with half the budget of a machine of 256 MB. The
/// test plays their program.
struct World {
    cluster: Cluster,
    proxies: Vec<u16>,
    requests: mpsc::Receiver<TcpStream>,
}

fn read_until(tcp: &mut TcpStream, end: &str) -> String {
    let (mut text, mut byte) = (String::new(), [0]);
    while !text.ends_with(end) && tcp.read_exact(&mut byte).is_ok() {
        text.push(byte[0].into());
    }
    text
}

impl World {
    fn start(dir: &Path) -> World {
        raise_files(8000);
        let program = TcpListener::bind("127.0.0.1:0").unwrap();
        let (target, (got, requests)) = (program.local_addr().unwrap(), mpsc::channel());
        std::thread::spawn(move || {
            for mut tcp in program.incoming().map_while(Result::ok) {
                tcp.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
                match read_until(&mut tcp, "\r\n\r\n").starts_with("GET /idle") {
                    true => drop(got.send(tcp)),
                    false => drop(tcp.write_all(NEWS.as_bytes())),
                }
            }
        });
        let secret = dir.join("secret");
        std::fs::write(&secret, "the-same-secret-on-every-node-of-this-test").unwrap();
        let mut ports = free_ports(6);
        let proxies = ports.split_off(3);
        let node = |index: usize| {
            let keys = format!(
                "memory: {}MiB\nsecurity: {{secret-file: {}}}\nproxy: {{addr: '127.0.0.1:{}', \
                 target: '{target}', db: app.db, always-forward: ['/idle', '/page']}}",
                if index == 0 { 32 } else { 512 },
                secret.display(),
                proxies[index]
            );
            Node::elector(
                dir,
                index,
                &ports,
                Options {
                    keys,
                    lease_keys: ", ttl: 4s".into(),
                    ..Options::default()
                },
            )
        };
        let mut cluster = Cluster {
            nodes: Vec::from_iter((0..3).map(node)),
        };
        cluster.nodes.iter_mut().for_each(Node::spawn);
        cluster.nodes.iter_mut().for_each(Node::wait_until_ready);
        cluster.wait_until_all_vote();
        let world = World {
            cluster,
            proxies,
            requests,
        };
        world.promote(0);
        world.proxies.iter().copied().for_each(wait_for_proxy);
        assert_eq!(get(world.proxies[1], "/page", "").status, 200);
        world
    }

    /// Only the command has the right to do this on a node with a secret.
    fn promote(&self, index: usize) {
        let node = &self.cluster.nodes[index];
        let url = format!("http://127.0.0.1:{}", node.port);
        wait_for("the promotion", || {
            let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_litefs"));
            command.args(["promote", "--url", &url]).output().unwrap();
            node.is_primary()
        });
    }

    fn ask(&self, index: usize, headers: &str) -> TcpStream {
        let mut client = connect(self.proxies[index]);
        let request = format!("GET /idle HTTP/1.1\r\nHost: a\r\n{headers}\r\n");
        client.write_all(request.as_bytes()).unwrap();
        client
    }

    /// Returns the client's end and the program's, after the program has sent `head`.
    fn open(&self, index: usize, headers: &str, head: &str) -> [TcpStream; 2] {
        let mut client = self.ask(index, headers);
        let mut program = self.requests.recv_timeout(Duration::from_secs(30)).unwrap();
        program.write_all(head.as_bytes()).unwrap();
        if let Some(status) = head.get(..12) {
            assert!(read_until(&mut client, "\r\n\r\n").starts_with(status));
        }
        [client, program]
    }
}

fn carries(count: usize, headers: &str, head: &str, news: &str) {
    let dir = litefs_testkit::fixture!();
    let world = World::start(dir.path());
    let before = peak_kb(&world.cluster.nodes[0]);
    let mut tabs = Vec::from_iter((0..count).map(|_| world.open(1, headers, head)));
    let grown = peak_kb(&world.cluster.nodes[0]) - before;
    assert!(
        grown < 16 << 10,
        "{grown} KiB are more than the clients' share"
    );

    let mut further = Vec::new();
    let is_refused = |tab: &TcpStream| {
        let mut status = [0; 12];
        tab.peek(&mut status).is_ok() && status.ends_with(b"503")
    };
    let mut programs = Vec::new();
    while !further.iter().any(is_refused) {
        assert!(further.len() < count, "no client was refused");
        let tab = world.ask(1, headers);
        tab.set_nonblocking(true).unwrap();
        further.push(tab);
        if let Ok(mut program) = world.requests.recv_timeout(Duration::from_secs(1)) {
            program.write_all(head.as_bytes()).unwrap();
            programs.push(program);
        }
    }
    for proxy in &world.proxies {
        assert_eq!(get(*proxy, "/page", "").status, 200);
    }

    // The program learns of a client that leaves.
    let [client, mut program] = tabs.swap_remove(0);
    drop(client);
    assert_eq!(program.read(&mut [0]).unwrap(), 0);
    for [_, program] in &mut tabs {
        program.write_all(news.as_bytes()).unwrap();
    }
    let end = &news[news.find("news").unwrap()..];
    for [client, _] in &mut tabs {
        let text = read_until(client, end);
        assert!(text.ends_with(end), "{text}");
    }
}

#[test]
fn the_least_budget_carries_1500_websockets_and_refuses_more_while_it_serves_pages() {
    carries(1500, SOCKET, SWITCHED, "news");
}

#[test]
fn the_least_budget_carries_1500_event_streams_and_refuses_more_while_it_serves_pages() {
    carries(1500, EVENTS, STREAM, "4\r\nnews\r\n0\r\n\r\n");
}

#[test]
fn the_least_budget_carries_500_long_polls_and_refuses_more_while_it_serves_pages() {
    carries(500, "", "", NEWS);
}

fn assert_close(world: &World, indexes: &[usize], change: impl FnOnce()) {
    let kinds = [(SOCKET, SWITCHED), (EVENTS, STREAM), ("", STREAM)];
    let open = |index: &usize| kinds.map(|(headers, head)| world.open(*index, headers, head));
    let tabs = Vec::from_iter(indexes.iter().flat_map(open));
    change();
    for [mut client, _program] in tabs {
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
    }
}

#[test]
fn a_handoff_closes_the_sockets_and_event_streams_of_all_nodes() {
    let dir = litefs_testkit::fixture!();
    let world = World::start(dir.path());
    assert_close(&world, &[0, 1, 2], || world.promote(1));
}

#[test]
fn forwarded_sockets_and_event_streams_leave_a_silent_primary() {
    let dir = litefs_testkit::fixture!();
    let world = World::start(dir.path());
    assert_close(&world, &[1, 2], || pause(&world.cluster.nodes[0]));
    signal(&world.cluster.nodes[0], libc::SIGCONT);
}
