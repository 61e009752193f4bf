//! Decides when a replica is told that a database is gated, and what is confirmed.

use std::collections::HashMap;

use ltx::Pos;

use super::message::Hello;

/// What one replica has been told, by stream id. `None` stands for a database that is not gated.
#[derive(Debug)]
pub(super) struct SentGates {
    takes_gates: bool,
    /// The replica has gated databases, so it must also hear of those that are not.
    has_gated: bool,
    /// Has only the databases that the primary knows.
    sent: HashMap<u16, Option<Pos>>,
}

/// The replica's version knows no gates, and its programs would show commits that can be lost.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TooOld;

impl SentGates {
    pub(super) fn new(hello: &Hello) -> SentGates {
        SentGates {
            takes_gates: hello.takes_gates,
            has_gated: hello.has_gated,
            sent: HashMap::new(),
        }
    }

    /// Returns whether the state of a database has been looked at before.
    pub(super) fn knows(&self, stream: u16) -> bool {
        self.sent.contains_key(&stream)
    }

    /// Returns whether the replica must be told this state, and takes it as told.
    pub(super) fn is_due(&mut self, stream: u16, confirmed: Option<Pos>) -> Result<bool, TooOld> {
        if confirmed.is_some() && !self.takes_gates {
            return Err(TooOld);
        }
        Ok(match self.sent.insert(stream, confirmed) {
            Some(before) => before != confirmed,
            None => confirmed.is_some() || self.has_gated,
        })
    }
}
