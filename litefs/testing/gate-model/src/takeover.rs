//! The steps from an election to open writes. They follow `protocol` of the daemon.

use crate::history::{End, History};
use crate::mutant::Mutant;
use crate::state::{Role, Sent, State};
use crate::writes::require;

/// A node's answer to a fence. The greatest one wins, by the order of these fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Report {
    accepted: u8,
    epoch: u8,
    txid: u8,
    history: History,
}

/// A winner's try to fence a majority. The nodes that have answered are marked by their `Role`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Round {
    best: Report,
}

impl<const N: usize> State<N> {
    /// Makes a node refuse older epochs. A primary steps down, but its programs may still commit.
    pub(crate) fn observe_epoch(&mut self, n: usize, epoch: u8) -> Option<()> {
        require(self.nodes[n].seen <= epoch)?;
        if self.nodes[n].seen == epoch {
            return Some(());
        }
        self.end_round(n);
        let (discards, hides) = (Mutant::QueueDiscarded, Mutant::QueueNotReported);
        let (discards, hides) = (self.is(discards), self.is(hides));
        let node = &mut self.nodes[n];
        node.seen = epoch;
        if discards && !node.has_writers() {
            node.log.history = node.files;
            node.synced = node.log;
        }
        if !hides {
            node.show_queue();
        }
        Some(())
    }

    fn report(&self, n: usize) -> Report {
        let node = &self.nodes[n];
        let history = match self.is(Mutant::QueueNotReported) && !node.has_writers() {
            true => node.files,
            false => node.log.history,
        };
        Report {
            accepted: node.accepted,
            epoch: node.log.epoch,
            txid: history.txid(),
            history,
        }
    }

    /// A node wins the next election, and fences itself.
    pub(crate) fn elect(&mut self, n: usize) -> Option<()> {
        self.newest_epoch += 1;
        self.observe_epoch(n, self.newest_epoch)?;
        self.begin_round(n);
        Some(())
    }

    /// A winner begins again in the same epoch. A report was lost, or the fetch has failed.
    pub(crate) fn begin_round(&mut self, n: usize) {
        self.end_round(n);
        let best = self.report(n);
        self.nodes[n].round = Some(Round { best });
    }

    pub(crate) fn end_round(&mut self, n: usize) {
        if self.nodes[n].round.take().is_some() {
            let epoch = self.nodes[n].seen;
            for node in &mut self.nodes {
                node.part(epoch).role = Role::Replica;
            }
        }
    }

    /// A fence arrives. The winner gets the report, if it is still taking over.
    pub(crate) fn fence(&mut self, n: usize, epoch: u8) -> Option<()> {
        self.observe_epoch(n, epoch)?;
        require(self.nodes[n].round.is_none() && self.nodes[n].part(epoch).role == Role::Replica)?;
        let report = self.report(n);
        let winners = self.nodes.iter_mut().filter(|node| node.seen == epoch);
        let Some(round) = winners.filter_map(|node| node.round.as_mut()).next() else {
            return Some(());
        };
        let mut role = Role::Heard;
        if report > round.best {
            (round.best, role) = (report, Role::Source);
            if let Some(former) = self.source(epoch) {
                self.nodes[former].part(epoch).role = Role::Heard;
            }
        }
        self.nodes[n].part(epoch).role = role;
        Some(())
    }

    fn source(&self, epoch: u8) -> Option<usize> {
        (0..N).find(|n| self.nodes[*n].parts[usize::from(epoch)].role == Role::Source)
    }

    /// Returns the node that a winner has to fetch from, if any. Fails until a majority is fenced.
    fn plan(&self, n: usize) -> Option<Option<usize>> {
        let (node, epoch) = (&self.nodes[n], self.nodes[n].seen);
        let wanted = node.round?.best.history;
        let roles = self.nodes.iter().map(|n| n.parts[usize::from(epoch)].role);
        require(1 + roles.filter(|role| *role != Role::Replica).count() > N / 2)?;
        let is_needed = wanted != History::EMPTY
            && !(wanted.txid() == node.log.history.txid()
                && self.seems_to_contain(wanted, node.log.history));
        Some(self.source(epoch).filter(|_| is_needed))
    }

    /// A winner takes a record or a snapshot of what the source has now. That may be more or less
    /// than the source has reported, and it comes in the newest epoch that the source has seen.
    pub(crate) fn fetch(&mut self, n: usize, is_snapshot: bool) -> Option<()> {
        let source = self.nodes[self.plan(n)??];
        require(!source.is_primary())?;
        let (history, epoch) = (source.log.history, source.seen);
        require(history != History::EMPTY && history != self.nodes[n].log.history)?;
        self.observe_epoch(n, epoch)?;
        match is_snapshot {
            true => self.install(n, End { history, epoch }, 0),
            false => self.append(n, source.log, 0),
        }
    }

    /// A winner that has the best copy opens writes at once.
    pub(crate) fn open(&mut self, n: usize) -> Option<()> {
        require(self.plan(n)?.is_none() && !self.nodes[n].is_frozen())?;
        self.end_round(n);
        self.become_primary(n);
        Some(())
    }

    pub(crate) fn become_primary(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let (epoch, began) = (node.seen, node.log);
        node.show_queue();
        (node.accepted, node.writes_of) = (epoch, epoch);
        node.part(epoch).role = Role::Primary;
        if let Some(gate) = &mut node.gate {
            gate.end_from = 0;
        }
        self.sent[usize::from(epoch)] = Some(Sent {
            began,
            history: began.history,
            confirmed: History::EMPTY,
        });
        let former = (1..epoch).rfind(|former| self.nodes[n].has_led(*former));
        if let Some(former) = former.filter(|_| self.is(Mutant::OldEpochAcks)) {
            for node in &mut self.nodes {
                node.part(epoch).counted = node.part(former).counted;
            }
        }
        self.sync(n);
    }
}
