//! Write forwarding. The shipped `protocol::loans` makes the decisions, and the steps follow
//! `write_forwarding`.
//!
//! In a run from [`FIRST_LOAN_SEED`] on, programs write on replicas too, and the primary serves
//! forms and long polls. The model differs from a node in two ways. A borrower logs its commit only
//! when the stream brings it back. No program has opened the WAL before its loan.

mod borrower;
mod lender;

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use litefs_ltx::Pos;

use super::world::{Forwarding, Id, Message, World};
use crate::loans::borrowing::Grant;
use litefs_base::DbName;

/// A seed from here on has the faults of the seed that is lower by this much.
pub(crate) const FIRST_LOAN_SEED: u64 = 2 * super::files::FIRST_FILES_SEED;

/// The loans of a process.
#[derive(Debug, Default)]
pub(crate) struct Loans {
    pub(crate) lender: lender::Lender,
    pub(crate) borrower: borrower::Borrower,
}

/// A loan, and the node at its other end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) peer: Id,
    pub(crate) db: DbName,
    pub(crate) loan: String,
}

/// A borrower's request.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Call {
    Ask(Instant),
    Renew(Instant),
    Commit { tx: u64, after: Pos },
    Return,
}

/// The lender's response.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Reply {
    Lent { epoch: u64, pos: Pos, grant: Grant },
    InUse,
    Renewed(Grant),
    Taken { tx: u64, pos: Pos, is_wanted: bool },
    Refused,
}

/// A step of a lender that `invariants::loans` checks.
#[derive(Debug, Clone)]
pub(crate) enum Step {
    Lends,
    Takes(Link),
    Expires(Link),
    BeginsRequest,
}

impl World {
    /// Returns a node's clock. Only differences count, so the origin changes no run.
    pub(crate) fn instant(&self, id: Id) -> Instant {
        static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
        *ORIGIN + Duration::from_micros(self.clock(id))
    }

    pub(crate) fn loans(&mut self, id: Id) -> &mut Loans {
        &mut self.process(id).commits.loans
    }

    pub(crate) fn tend_loans(&mut self, id: Id) {
        if self.setting.forwarding != Forwarding::Off {
            self.tend_lender(id);
            self.tend_borrower(id);
        }
    }

    fn call(&mut self, id: Id, link: &Link, call: Call) {
        let back = Link {
            peer: id,
            ..link.clone()
        };
        self.send(id, link.peer, Message::LoanCall(back, call));
    }

    fn reply(&mut self, id: Id, link: &Link, reply: Reply) {
        let back = Link {
            peer: id,
            ..link.clone()
        };
        self.send(id, link.peer, Message::LoanReply(back, reply));
    }

    /// Keeps the longest of some waits among the counts.
    fn note_wait(&mut self, what: &'static str, wait: Duration) {
        let longest = self.counts.entry(what).or_default();
        *longest = (super::world::us(wait) / super::world::MS).max(*longest);
    }
}
