//! Reads what a client has seen, and decides how current its read has to be.
//!
//! INV-PROXY-13: a read at the level `session` is `strong` unless this node can tell what its client
//! has written.

use hyper::Method;

use super::Proxy;
use crate::headers::{self, CONSISTENCY, CONSISTENCY_COOKIE, POSITION};
use crate::inbound::Inbound;
use crate::streams::{StreamCookie, Streams};
use crate::token::{self, Token};
use crate::{browsers, cookies};
use litefs_config::Consistency;

/// What the cookies and the headers of a request say about its client's past.
#[derive(Default)]
struct Carried {
    token: Token,
    streams: Vec<StreamCookie>,
    /// A part of it cannot be compared with this node's positions.
    is_doubtful: bool,
}

impl Proxy {
    /// Notes what the client has seen, and which consistency it gets.
    pub(super) async fn read_options(&self, inbound: &mut Inbound) -> Result<(), String> {
        let (mut carried, cookie_level) = read_cookies(inbound, &self.streams);
        for value in inbound.headers.get_all(POSITION) {
            let text = value.to_str().unwrap_or("?");
            match Token::parse(text, None) {
                Ok(seen) => {
                    let seen = self.streams.recent.reveal(seen);
                    // A client that keeps its greatest position ignores all those after a restore.
                    carried.is_doubtful |= self.positions.has_lost(&seen);
                    carried.token.merge(seen);
                }
                Err(_) if token::is_nameless(text) => carried.is_doubtful = true,
                Err(error) => return Err(format!("Litefs-Position: {error}")),
            }
        }
        let level = match inbound.headers.get(CONSISTENCY) {
            Some(value) => (value.to_str().unwrap_or("?").trim().parse())
                .map_err(|error| format!("Litefs-Consistency: {error}"))?,
            // Preflights and the checks of balancers must not depend on a primary.
            None if inbound.method == Method::OPTIONS => Consistency::Eventual,
            None => cookie_level.unwrap_or(self.config.consistency),
        };
        let is_unknown = carried.is_doubtful
            || carried.token.is_empty() && !browsers::keeps_cookies(&inbound.headers);
        if (carried.streams.iter()).any(|stream| stream.node_id == Some(self.me.id)) {
            carried.token.merge(self.streams.passed()); // INV-PROXY-12
        }
        let options = &mut inbound.options;
        options.is_tokenless = level == Consistency::Session && is_unknown;
        options.level = match options.is_tokenless {
            true => Consistency::Strong,
            false => level,
        };
        options.streams = carried.streams;
        options.token = self.without_other_clusters(carried.token).await;
        Ok(())
    }
}

/// A cookie is a browser's, whose user cannot help what is in it. So none is an error.
fn read_cookies(inbound: &Inbound, streams: &Streams) -> (Carried, Option<Consistency>) {
    let (mut carried, mut level, mut open) = (Carried::default(), None, Vec::new());
    for (name, text) in headers::cookies(&inbound.headers) {
        if name == CONSISTENCY_COOKIE {
            level = level.or(text.parse().ok());
        } else if let Some(stream) = StreamCookie::parse(name, text) {
            carried.streams.push(stream);
        } else if cookies::has_token(name) && !text.is_empty() {
            let seen = Token::parse(text, None);
            carried.is_doubtful |= seen.is_err();
            let seen = streams.recent.reveal(seen.unwrap_or_default());
            open.extend(seen.rest.filter(|rest| rest.is_open()));
            carried.token.merge(seen);
        }
    }
    if open.len() > 1
        && let Some(open) = streams.join(&open)
        && !carried.token.is_newer_than(open.epoch)
    {
        carried.token.rest = Some(open);
    }
    (carried, level)
}
