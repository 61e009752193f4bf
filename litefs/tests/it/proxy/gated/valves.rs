//! Relays between voters that stop one direction of a stream. Raft and forwarded requests go on.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Condvar, Mutex, OnceLock};

use crate::callers::{WIRETAP, as_node};
use crate::harness::Node;

/// A direction of a stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    Acks,
    Records,
}

#[derive(Default)]
pub(super) struct Valves {
    /// The primary and the replica of each stream that stands still.
    closed: Mutex<Vec<(usize, usize, Way)>>,
    opened: Condvar,
}

impl Valves {
    /// Puts a relay before each node.
    pub(super) fn install(self: &Arc<Self>, nodes: &mut [Node]) {
        let relay = |(index, node): (usize, &Node)| self.clone().listen(index, node.port);
        let relays = Vec::from_iter(nodes.iter().enumerate().map(relay));
        for (index, node) in nodes.iter_mut().enumerate() {
            let port = node.port;
            node.elects_at(index, &relays);
            node.port = port;
        }
    }

    pub(super) fn close(&self, primary: usize, replicas: &[usize], way: Way) {
        self.closed
            .lock()
            .unwrap()
            .extend(replicas.iter().map(|it| (primary, *it, way)));
    }

    pub(super) fn open(&self) {
        self.closed.lock().unwrap().clear();
        self.opened.notify_all();
    }

    fn listen(self: Arc<Self>, index: usize, to: u16) -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        std::thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let (Ok(client), Ok(node)) = (WIRETAP.accept(client), as_node(to)) else {
                    continue;
                };
                let this = self.clone();
                std::thread::spawn(move || {
                    let replica = OnceLock::new();
                    std::thread::scope(|scope| {
                        scope.spawn(|| this.pass(&client, &node, index, &replica, Way::Acks));
                        this.pass(&node, &client, index, &replica, Way::Records);
                    });
                });
            }
        });
        port
    }

    fn pass(
        &self,
        mut from: &UnixStream,
        mut to: &UnixStream,
        node: usize,
        replica: &OnceLock<usize>,
        way: Way,
    ) {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            // `Hello` has the host name, after its length.
            if way == Way::Acks
                && let Some(name) = buffer[..len]
                    .windows(13)
                    .find(|it| it.starts_with(b"\x05\0\0\0\0\0\0\0node"))
            {
                replica.get_or_init(|| usize::from(name[12] - b'0'));
            }
            let is_closed = |all: &mut Vec<_>| {
                replica
                    .get()
                    .is_some_and(|it| all.contains(&(node, *it, way)))
            };
            drop(
                self.opened
                    .wait_while(self.closed.lock().unwrap(), is_closed),
            );
            if to.write_all(&buffer[..len]).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Write);
    }
}
