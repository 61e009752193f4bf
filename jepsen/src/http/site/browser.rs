//! The browser of one visit. It keeps cookies, and records everything that it is told.

use std::collections::BTreeMap;
use std::io::{BufReader, Write as _};
use std::net::TcpStream;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::pages::SHOWS;
use super::server::FROM_REPLICA;
use super::tables::MAIN;
use crate::checker::Visit;
use crate::history::{Event, Level, Op, Outcome, now};
use crate::http::Setup;
use crate::http::wire::{BROWSER, Message, UPGRADE, masked_frame, read_frame};

/// Longer than the proxy waits for a primary.
const PATIENCE: Duration = Duration::from_secs(15);
const RELOAD: Duration = Duration::from_millis(250);

type Socket = BufReader<TcpStream>;

pub(super) struct Browser<'a> {
    setup: &'a Setup,
    /// The node that gets the next request.
    node: usize,
    pub(super) cookies: BTreeMap<String, String>,
    pub(super) visit: Visit,
}

impl<'a> Browser<'a> {
    pub(super) fn new(setup: &'a Setup, kind: &'static str, id: i64, node: usize) -> Browser<'a> {
        Browser {
            setup,
            node,
            // The proxy tells visitors with cookies apart. A seldom write must not differ so.
            cookies: [("theme".to_owned(), "dark".to_owned())].into(),
            visit: Visit {
                kind,
                id,
                node,
                begin: now(),
                ..Visit::default()
            },
        }
    }

    /// Lets the balancer choose another node.
    pub(super) fn change_node(&mut self) -> &mut Self {
        self.node = (self.node + 1) % self.setup.node_count;
        self
    }

    /// Sends a request such as `GET /`. A status from 400 on is an error, and ends the visit.
    pub(super) fn ask(&mut self, line: &str) -> Result<()> {
        self.upload(line, &[])
    }

    pub(super) fn ask_with(&mut self, line: &str, header: &str) -> Result<()> {
        self.request(line, &format!("{header}\r\n"), &[]).map(drop)
    }

    /// Sends a request without this browser's cookies, and keeps none of the response.
    pub(super) fn ask_as_new_visitor(&mut self, line: &str) -> Result<()> {
        let own = std::mem::take(&mut self.cookies);
        let result = self.ask(line);
        self.cookies = own;
        result
    }

    pub(super) fn upload(&mut self, line: &str, body: &[u8]) -> Result<()> {
        self.request(line, "", body).map(drop)
    }

    /// Sends a request that adds the visit's row.
    pub(super) fn write(&mut self, line: &str) -> Result<()> {
        self.writing(|browser| browser.ask(line))
    }

    /// Sends a request whose worker dies, and which may add the visit's row. The proxy must respond
    /// with 502. The plain machine closes the connection.
    pub(super) fn write_in_vain(&mut self, line: &str) -> Result<()> {
        let place = format!("{line} at n{}", self.node);
        self.note_write(None);
        let response =
            (self.send(line, "", &[])).and_then(|mut from| Ok(Message::read(&mut from)?));
        self.note_write(Some(Outcome::Info));
        if let Some(response) = response.context(place.clone())? {
            let (status, text) = (response.status(), response.body.trim());
            ensure!(status == 502, "{place}: {status} {text}");
        }
        Ok(())
    }

    /// Repeats a request until its response has this body. Only that response is compared.
    pub(super) fn reload_until(&mut self, line: &str, body: &str) -> Result<()> {
        let began = Instant::now();
        while self.request(line, "", &[])?.0.body != body {
            self.visit.responses.pop();
            ensure!(
                began.elapsed() < PATIENCE,
                "{line}: not {body:?} after {PATIENCE:?}"
            );
            std::thread::sleep(RELOAD);
        }
        Ok(())
    }

    pub(super) fn open_socket(&mut self, line: &str) -> Result<Socket> {
        Ok(self.request(line, UPGRADE, &[])?.1)
    }

    /// Sends a message that adds the visit's row, and waits for its echo.
    pub(super) fn say(&mut self, socket: &mut Socket) -> Result<()> {
        self.writing(|browser| {
            let frame = masked_frame(&browser.visit.id.to_string());
            socket.get_ref().write_all(&frame)?;
            browser.hear(socket).context("the sender")
        })
    }

    pub(super) fn hear(&mut self, socket: &mut Socket) -> Result<()> {
        let text = read_frame(socket).context("no message came")?;
        self.visit.responses.push(format!("message {text}"));
        Ok(())
    }

    /// Enters a write into the history, so that the checkers of rows judge it too.
    fn writing(&mut self, write: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        self.note_write(None);
        let result = write(self);
        self.note_write(Some(
            result.as_ref().map_or(Outcome::Info, |()| Outcome::Ok),
        ));
        result
    }

    fn note_write(&self, outcome: Option<Outcome>) {
        let events = self.setup.events.lock();
        events.unwrap_or_else(PoisonError::into_inner).push(Event {
            time: now(),
            process: format!("{} {}", self.visit.kind, self.visit.id),
            node: self.node,
            db: MAIN.to_owned(),
            op: Op::Write(self.visit.id),
            steps: Vec::new(),
            level: Some(Level::Session),
            outcome,
            seen: None,
            error: None,
        });
    }

    fn request(&mut self, line: &str, headers: &str, body: &[u8]) -> Result<(Message, Socket)> {
        let place = format!("{line} at n{}", self.node);
        let (response, socket) = self.exchange(line, headers, body).context(place.clone())?;
        for (name, value) in &response.headers {
            self.note_header(name, value);
        }
        let (status, text) = (response.status(), response.body.trim());
        ensure!(status < 400, "{place}: {status} {text}");
        self.visit
            .responses
            .push(format!("{line}: {status} {text}"));
        self.visit.request_count += 1;
        self.visit.replica_count += usize::from(
            response
                .header(FROM_REPLICA)
                .or(response.header("age"))
                .is_some(),
        );
        Ok((response, socket))
    }

    fn exchange(&self, line: &str, headers: &str, body: &[u8]) -> Result<(Message, Socket)> {
        let mut socket = self.send(line, headers, body)?;
        Ok((Message::read(&mut socket)?.context("no response")?, socket))
    }

    fn send(&self, line: &str, headers: &str, body: &[u8]) -> Result<Socket> {
        let mut head = format!("{line} HTTP/1.1\r\nHost: site\r\n{BROWSER}{headers}");
        if !self.cookies.is_empty() {
            let pairs = (self.cookies.iter()).map(|(name, value)| format!("{name}={value}"));
            head += &format!("Cookie: {}\r\n", Vec::from_iter(pairs).join("; "));
        }
        if !line.starts_with("GET") {
            head += &format!("Content-Length: {}\r\n", body.len());
        }
        let socket = self.setup.connect(self.node)?;
        let mut stream = socket.get_ref();
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.set_write_timeout(Some(PATIENCE))?;
        stream.write_all(&[head.as_bytes(), b"\r\n", body].concat())?;
        Ok(socket)
    }

    fn note_header(&mut self, name: &str, value: &str) {
        if name == SHOWS
            && let Some((db, id)) = value.split_once(' ')
        {
            (self.visit.rows).extend(id.parse().map(|id| (db.to_owned(), id)));
        } else if name == "set-cookie"
            && let Some((name, value)) = value.split(';').next().and_then(|it| it.split_once('='))
        {
            self.cookies.insert(name.to_owned(), value.to_owned());
            self.cookies.retain(|_, value| !value.is_empty());
        }
    }
}
