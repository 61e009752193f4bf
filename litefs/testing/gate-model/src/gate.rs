//! The output gate of one node, and one request to its proxy.
//!
//! ```text
//! request:  Noted ─▶ Read ─▶ Marked ─▶ Checked ─▶ released
//!             ▲───────┴────────┴─────────┘  the history number changes
//! snapshot: Idle ─▶ Frozen ─▶ Replaced ─▶ Idle
//! ```
//! The next request notes the history number as early as it can. That is the worst case, and it
//! also stands for a stream, whose chunks are read much later. A request survives a restart, as a
//! program does that calls `litefs wait -confirmed`.

use crate::history::{End, History};
use crate::mutant::Mutant;
use crate::state::{Node, State};
use crate::writes::require;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Gate {
    confirmed_txid: u8,
    /// The epoch whose primary sent the end of the log, or zero.
    pub(crate) end_from: u8,
    install: Install,
    pub(crate) request: Request,
}

/// The progress of a snapshot. `shown_txid` is the newest TXID that the old history showed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Install {
    #[default]
    Idle,
    Frozen,
    Replaced {
        shown_txid: u8,
    },
}

/// The progress of a request. `shows` is what the program has read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Request {
    #[default]
    Noted,
    /// Only a mutant has a mark by now.
    Read {
        shows: History,
        mark: Option<u8>,
    },
    Marked {
        shows: History,
        mark: u8,
    },
    /// The first of the two checks has passed.
    Checked {
        shows: History,
        mark: u8,
    },
}

impl Node {
    pub(crate) fn is_frozen(&self) -> bool {
        self.gate.is_some_and(|gate| gate.install != Install::Idle)
    }
}

impl<const N: usize> State<N> {
    /// `Confirmed(epoch, pos)` arrives, or the primary tells its own gate.
    pub(crate) fn believe(&mut self, n: usize, epoch: u8, pos: History) -> Option<()> {
        let (log, gate) = (self.nodes[n].log.history, self.nodes[n].gate?);
        require(gate.install == Install::Idle || self.is(Mutant::ConfirmsWhileFrozen))?;
        require(
            self.seems_to_contain(log, pos)
                || gate.end_from == epoch
                || gate.end_from > 0 && self.is(Mutant::BelievesAcrossEpochs)
                || self.is(Mutant::BelievesByTxid),
        )?;
        let txid = pos.txid().min(log.txid());
        require(txid > gate.confirmed_txid)?;
        let node = &mut self.nodes[n];
        node.gate.as_mut()?.confirmed_txid = txid;
        node.files = node.files.max(log.up_to(txid));
        Some(())
    }

    /// Does the next step of a snapshot: freezes the gate, or replaces the log and the files.
    /// `primary` is the epoch of the sender, or zero if the sender is no primary.
    pub(crate) fn install(&mut self, n: usize, end: End, primary: u8) -> Option<()> {
        let changes_first = self.is(Mutant::NumberChangesFirst);
        let node = &mut self.nodes[n];
        require(!node.has_writers())?;
        node.show_queue();
        if let Some(gate) = &mut node.gate {
            let shown_txid = node.files.txid();
            match gate.install {
                Install::Idle => {
                    gate.install = Install::Frozen;
                    if changes_first {
                        self.change_number(n);
                    }
                    return Some(());
                }
                Install::Frozen => gate.install = Install::Replaced { shown_txid },
                Install::Replaced { .. } => return None,
            }
            gate.end_from = primary;
        }
        (node.log, node.synced, node.files) = (end, end, end.history);
        Some(())
    }

    /// Ends a snapshot, once the files have the new state.
    pub(crate) fn thaw(&mut self, n: usize) -> Option<()> {
        let gate = self.nodes[n].gate.as_mut()?;
        let Install::Replaced { shown_txid } = std::mem::take(&mut gate.install) else {
            return None;
        };
        if shown_txid > std::mem::take(&mut gate.confirmed_txid)
            && !self.is(Mutant::NumberSurvivesSnapshot)
            && !self.is(Mutant::NumberChangesFirst)
        {
            // This mutant leaves time for the rest of a request that has its mark.
            let is_marked = matches!(self.nodes[n].gate?.request, Request::Marked { .. });
            if !(is_marked && self.is(Mutant::NumberChangesLast)) {
                self.change_number(n);
            }
        }
        Some(())
    }

    pub(crate) fn restart_gate(&mut self, n: usize) {
        if let Some(gate) = &mut self.nodes[n].gate {
            *gate = Gate {
                request: gate.request,
                ..Gate::default()
            };
        }
        if !self.is(Mutant::NumberSurvivesRestart) {
            self.change_number(n);
        }
    }

    /// Changes the history number. The proxy will refuse the request that has the old one.
    fn change_number(&mut self, n: usize) {
        let is_unnoticed = match self.nodes[n].gate.map(|gate| gate.request) {
            Some(Request::Read { .. }) => self.is(Mutant::NumberNotedLate),
            Some(Request::Checked { .. }) => self.is(Mutant::NumberCheckedFirst),
            _ => false,
        };
        if let Some(gate) = self.nodes[n].gate.as_mut().filter(|_| !is_unnoticed) {
            gate.request = Request::Noted;
        }
    }

    /// Does the next step of the request.
    pub(crate) fn serve(&mut self, n: usize) -> Option<()> {
        let gate = self.nodes[n].gate?;
        let is_covered = |mark| gate.confirmed_txid >= mark;
        let request = match gate.request {
            Request::Noted => {
                let shows = self.nodes[n].files;
                // A response that shows only confirmed commits cannot break the promise.
                require(!self.is_confirmed(shows))?;
                let mark = self.is(Mutant::MarkBeforeRead).then_some(shows.txid() - 1);
                Request::Read { shows, mark }
            }
            Request::Read { shows, mark } => {
                require(gate.install == Install::Idle || self.is(Mutant::MarksWhileFrozen))?;
                let mark = mark.unwrap_or_else(|| self.mark(n));
                Request::Marked { shows, mark }
            }
            Request::Marked { shows, mark } => {
                let is_skipped = [Mutant::NumberCheckedFirst, Mutant::MarkIgnored];
                require(is_covered(mark) || is_skipped.iter().any(|m| self.is(*m)))?;
                Request::Checked { shows, mark }
            }
            Request::Checked { shows, mark } => {
                require(is_covered(mark) || !self.is(Mutant::NumberCheckedFirst))?;
                if !self.is_confirmed(shows) {
                    self.released = shows;
                }
                Request::Noted
            }
        };
        self.nodes[n].gate = Some(Gate { request, ..gate });
        Some(())
    }

    /// Captures, and returns the newest TXID that the node has shown.
    fn mark(&mut self, n: usize) -> u8 {
        if !self.is(Mutant::MarkWithoutCapture) {
            self.capture(n);
        }
        let node = &self.nodes[n];
        node.files.txid().min(node.log.history.txid())
    }
}
