//! Clients of the proxy that take numbers, or sign up. Each stays with one node.

use std::io::Write as _;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::program::OWN_ROW;
use super::{OWN, Shared, TEMPLATE_ROW, rows};
use crate::checker::{Act, Change, Number};
use crate::dice::Dice;
use crate::history::now;
use crate::http::Setup;
use crate::http::wire::Message;

/// The longest pauses between two requests.
const NUMBER_PAUSE_MS: u64 = 400;
const TENANT_PAUSE_MS: u64 = 3000;
/// One of so many requests is for a report, apart from those after a change of the primary.
const REPORTS: u64 = 200;
/// The proxy waits longer for a large transaction than for others.
const REPORT_PATIENCE: Duration = Duration::from_secs(15);

pub(super) struct Customer {
    pub(super) setup: Setup,
    pub(super) shared: Arc<Shared>,
    pub(super) node: usize,
    pub(super) dice: Dice,
}

impl Customer {
    /// Returns the body of a response with the status 200.
    fn post(&self, route: &str, name: &str) -> Result<String> {
        let mut connection = self.setup.connect(self.node)?;
        if route == "report" {
            (connection.get_ref()).set_read_timeout(Some(REPORT_PATIENCE))?;
        }
        let request =
            format!("POST /shop/{route}/{name} HTTP/1.1\r\nHost: app\r\nContent-Length: 0\r\n\r\n");
        connection.get_ref().write_all(request.as_bytes())?;
        let response = Message::read(&mut connection)?.context("no response")?;
        let Message { first, body, .. } = &response;
        ensure!(response.status() == 200, "{first} {body}");
        Ok(response.body)
    }

    /// Takes numbers until the run is over.
    ///
    /// A report follows the first number of each new primary. That primary's log then lacks the
    /// commit with which a former primary could compare its own.
    pub(super) fn take_numbers(mut self, db: &'static str, has_reports: bool) {
        let mut is_new_primary = false;
        while is_new_primary || self.shared.pause(NUMBER_PAUSE_MS, &mut self.dice) {
            let is_large = is_new_primary || has_reports && self.dice.below(REPORTS) == 0;
            let begin = now();
            let body = self.post(if is_large { "report" } else { "number" }, db);
            let body = body.unwrap_or_default();
            let (value, server) = body.split_once(' ').unwrap_or_default();
            is_new_primary = false;
            // A request that failed promises nothing.
            let Ok(value) = value.parse() else { continue };
            self.shared.receipts().numbers.push(Number {
                db: db.to_owned(),
                value,
                is_large,
                node: self.node,
                begin,
                end: now(),
            });
            let mut servers = (self.shared.servers.lock()).unwrap_or_else(PoisonError::into_inner);
            let last = servers.insert(db, server.to_owned());
            is_new_primary = has_reports && last.is_some_and(|last| last != server);
        }
    }

    /// Signs new tenants up until the run is over.
    pub(super) fn sign_up(mut self) {
        let ways: [(&str, &[i64]); 3] = [
            ("copy", &[TEMPLATE_ROW]),
            ("rename", &[TEMPLATE_ROW]),
            ("fill", &[TEMPLATE_ROW, OWN_ROW]),
        ];
        for (no, (way, ids)) in (1_u64..).zip(ways.into_iter().cycle()) {
            let (name, begin) = (format!("{OWN}tenant-{}-{no}-{way}.db", self.node), now());
            let error = self.post(way, &name).err();
            self.shared.receipts().changes.push(Change {
                act: Act::SignUp,
                subject: name,
                value: rows(ids),
                node: self.node,
                begin,
                end: now(),
                error: error.map(|error| format!("{error:#}")),
            });
            if !self.shared.pause(TENANT_PAUSE_MS, &mut self.dice) {
                return;
            }
        }
    }
}
