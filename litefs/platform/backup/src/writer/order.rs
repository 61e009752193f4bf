//! Keeps each database behind the one that goes first: a row never reaches the backup before the
//! file that it names (INV-FILES-2).

use litefs_ltx::Txid;

use super::board::Ticket;
use super::term::Term;

/// The commits of a database that wait for the first one.
#[derive(Debug, Clone, Copy)]
pub(super) struct Awaited {
    tip: Txid,
    /// The transaction of the first database that they need.
    needed: Txid,
    /// They serve only the requests for an upload up to this one.
    request: u64,
}

impl Term {
    /// Returns what the commits of a database so far need of the first one.
    pub(super) fn needed_by(&self, name: &str) -> Option<(String, Txid)> {
        self.node.goes_first().filter(|(first, _)| first != name)
    }

    /// Returns whether the backup has a transaction of the first database. If not, that one is due.
    pub(super) fn has_first(&self, first: &str, needed: Txid) -> bool {
        let known = self.board.lock().known(first);
        let is_ours =
            |pos| (self.node.database(first)).is_none_or(|db| db.has_passed(pos) != Some(false));
        if known.is_some_and(|pos| pos.txid >= needed && is_ours(pos)) {
            return true;
        }
        self.hurry(first);
        false
    }

    /// Returns how far a job may upload, if `tip` is confirmed. Both databases may grow all the
    /// time, so a job that must wait later takes the commits that it has found at first.
    pub(super) fn ordered_tip(&self, ticket: &Ticket, tip: Txid) -> Option<Txid> {
        let Some((first, needed)) = self.needed_by(&ticket.name) else {
            return Some(tip);
        };
        let (earlier, request) = (
            self.board.lock().track(&ticket.name).awaited.take(),
            ticket.request,
        );
        if self.has_first(&first, needed) {
            return Some(tip);
        }
        let awaited =
            (earlier.filter(|it| it.request == request && it.tip <= tip)).unwrap_or(Awaited {
                tip,
                needed,
                request,
            });
        if self.has_first(&first, awaited.needed) {
            return Some(awaited.tip);
        }
        self.board.lock().track(&ticket.name).awaited = Some(awaited);
        None
    }
}
