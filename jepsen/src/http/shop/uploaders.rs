//! Clients that upload a picture, look at it on another node, and remove it some time later.

use std::collections::{BTreeMap, VecDeque};
use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::Shared;
use super::pictures::sum;
use crate::checker::{Promise, Sent};
use crate::dice::Dice;
use crate::http::Setup;
use crate::http::wire::Message;

pub(super) const UPLOADER_COUNT: u64 = 16;
/// The longest pause between two uploads.
const PAUSE_MS: u64 = 3000;
/// A client keeps so many pictures, so that the nodes' small disks do not fill.
const KEPT_COUNT: usize = 3;
const LARGEST_LEN: u64 = 20_000_000;
const PATIENCE: Duration = Duration::from_secs(30);

pub(super) struct Uploader {
    pub(super) setup: Setup,
    pub(super) shared: Arc<Shared>,
    pub(super) no: u64,
    pub(super) dice: Dice,
    pub(super) cookies: BTreeMap<String, String>,
}

impl Uploader {
    /// Asks any node. Returns the body of a response with the status 200.
    fn ask(&mut self, request: &str, body: &[u8]) -> Result<String> {
        let node = usize::try_from(self.dice.below(self.setup.node_count as u64))?;
        let mut connection = self.setup.connect(node)?;
        let mut stream = connection.get_ref();
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.set_write_timeout(Some(PATIENCE))?;
        let cookies = Vec::from_iter(self.cookies.iter().map(|(k, v)| format!("{k}={v}")));
        let (cookies, len) = (cookies.join("; "), body.len());
        let head = format!(
            "{request} HTTP/1.1\r\nHost: app\r\nCookie: {cookies}\r\nContent-Length: {len}\r\n\r\n"
        );
        stream.write_all(&[head.as_bytes(), body].concat())?;
        let response = Message::read(&mut connection)?.context("no response")?;
        for (_, cookie) in response.headers.iter().filter(|(k, _)| k == "set-cookie") {
            let pair = cookie.split(';').next().and_then(|it| it.split_once('='));
            (self.cookies).extend(pair.map(|(k, v)| (k.to_owned(), v.to_owned())));
        }
        ensure!(response.status() == 200, "{}", response.first);
        Ok(response.body)
    }

    fn picture(&mut self, count: u64) -> Vec<u8> {
        let len = match self.dice.below(200) {
            _ if (self.no, count) == (0, 2) => LARGEST_LEN,
            0 => self.dice.below(LARGEST_LEN),
            1..12 => self.dice.below(2_000_000),
            _ => self.dice.below(100_000),
        };
        let mut bytes = self.dice.bytes(usize::try_from(len.max(1000)).unwrap_or(0));
        // The program reads bodies as text.
        bytes.iter_mut().for_each(|byte| *byte &= 0x7f);
        bytes
    }

    fn promise(&self, name: &str, promise: Promise) {
        if let Some(upload) = self.shared.receipts().uploads.sent.get_mut(name) {
            upload.promise = promise;
        }
    }

    /// Works until the run is over.
    pub(super) fn run(mut self) {
        let mut kept = VecDeque::new();
        for count in 0_u64.. {
            let (name, bytes) = (format!("{}-{count}", self.no), self.picture(count));
            let (sum, promise) = (sum(&bytes), Promise::None);
            (self.shared.receipts().uploads.sent).insert(name.clone(), Sent { sum, promise });
            if self
                .ask(&format!("POST /pictures/add/{name}"), &bytes)
                .is_ok()
            {
                self.promise(&name, Promise::Kept);
                if let Ok(faults) = self.ask(&format!("GET /pictures/look/{name}"), &[]) {
                    let uploads = &mut self.shared.receipts().uploads;
                    uploads.look_count += 1;
                    (uploads.faults).extend((!faults.is_empty()).then_some(faults));
                }
                kept.push_back(name);
            }
            if let Some(name) = (kept.len() > KEPT_COUNT)
                .then(|| kept.pop_front())
                .flatten()
            {
                let removed = self.ask(&format!("POST /pictures/remove/{name}"), &[]);
                self.promise(&name, removed.map_or(Promise::None, |_| Promise::Removed));
            }
            if !self.shared.pause(PAUSE_MS, &mut self.dice) {
                return;
            }
        }
    }
}
