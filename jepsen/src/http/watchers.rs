//! Clients of the proxy that learn of rows from errors, chunks and WebSocket messages.
//!
//! Each node has one watcher for each of the three. They write no row, and note what they are
//! shown.

use std::io::{self, BufReader, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use litefs_wan::Namespace;

use super::sessions::Setup;
use super::wire::{Message, UPGRADE, read_chunk, read_frame};
use crate::checker::{Output, Shown};
use crate::history::now;

/// All watchers of a run.
#[derive(Debug)]
pub(crate) struct Watchers {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Vec<Shown>>>,
}

struct Watcher {
    setup: Setup,
    node: usize,
    output: Output,
    shown: Vec<Shown>,
}

impl Watchers {
    /// Starts them, in the network that all nodes are on.
    pub(crate) fn start(setup: &Setup, net: &Namespace) -> Watchers {
        let stop = Arc::new(AtomicBool::new(false));
        let mut threads = Vec::new();
        for node in 0..setup.node_count {
            for output in [Output::Error, Output::Chunk, Output::Message] {
                let (setup, stop, shown) = (setup.clone(), stop.clone(), Vec::new());
                let watcher = Watcher {
                    setup,
                    node,
                    output,
                    shown,
                };
                threads.push(net.spawn(move || watcher.run(&stop)));
            }
        }
        Watchers { stop, threads }
    }

    /// Ends them, and returns what they were shown.
    pub(crate) fn stop(self) -> Vec<Shown> {
        self.stop.store(true, Ordering::Release);
        let ended = self.threads.into_iter().flat_map(JoinHandle::join);
        ended.flatten().collect()
    }
}

impl Watcher {
    fn run(mut self, stop: &AtomicBool) -> Vec<Shown> {
        while !stop.load(Ordering::Acquire) {
            // A connection may break at any byte. The rows that came before that still count.
            let _ = match self.output {
                Output::Chunk => self.watch_stream(),
                Output::Message => self.watch_socket(),
                _ => self.provoke_errors(),
            };
            std::thread::sleep(Duration::from_millis(20 + 2 * self.setup.pace_ms));
        }
        self.shown
    }

    fn ask(&self, request: &str, headers: &str) -> io::Result<BufReader<TcpStream>> {
        let connection = self.setup.connect(self.node)?;
        let request = format!(
            "{request} HTTP/1.1\r\nHost: app\r\nLitefs-Consistency: eventual\r\n{headers}\r\n"
        );
        connection.get_ref().write_all(request.as_bytes())?;
        Ok(connection)
    }

    /// Reads on the node itself, and then in a write transaction on the primary.
    fn provoke_errors(&mut self) -> io::Result<()> {
        for request in ["GET /error", "POST /conflict"] {
            let response = Message::read(&mut self.ask(request, "Content-Length: 0\r\n")?)?;
            self.note(&response.unwrap_or_default().body);
        }
        Ok(())
    }

    fn watch_stream(&mut self) -> io::Result<()> {
        let mut connection = self.ask("GET /stream", "")?;
        let head = Message::read_head(&mut connection)?.unwrap_or_default();
        // The proxy may split and join chunks.
        let mut text = String::new();
        while head.is_chunked()
            && let Some(chunk) = read_chunk(&mut connection)?
        {
            text += &String::from_utf8_lossy(&chunk);
            let lines = text.drain(..text.rfind('\n').map_or(0, |end| end + 1));
            self.note(lines.as_str());
        }
        Ok(())
    }

    fn watch_socket(&mut self) -> io::Result<()> {
        let mut connection = self.ask("GET /socket", UPGRADE)?;
        let head = Message::read_head(&mut connection)?.unwrap_or_default();
        if head.status() != 101 {
            return Ok(());
        }
        loop {
            self.note(&read_frame(&mut connection)?);
        }
    }

    /// Notes each whole line `row ID`.
    fn note(&mut self, text: &str) {
        let id = |line: &str| line.strip_prefix("row ")?.strip_suffix('\n')?.parse().ok();
        let (output, node, time) = (self.output, self.node, now());
        let rows = text.split_inclusive('\n').filter_map(id).map(|id| Shown {
            id,
            output,
            node,
            time,
        });
        self.shown.extend(rows);
    }
}
