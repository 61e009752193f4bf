//! The steps from a program's commit to the primary's disk, and the restarts that interrupt them.
//!
//! Here and in the other modules, a step returns `None` if it cannot happen in this state.

use crate::history::{End, History};
use crate::mutant::Mutant;
use crate::state::State;

/// Returns `None` unless a condition of a step holds.
pub(crate) fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}

impl<const N: usize> State<N> {
    /// A program commits. Readers see the commit at once. The node may have been fenced.
    pub(crate) fn commit(&mut self, n: usize) {
        self.commit_count += 1;
        let node = &mut self.nodes[n];
        node.files = node.files.with(self.commit_count);
        if let Some(epoch_of) = &mut self.epoch_of {
            epoch_of[usize::from(self.commit_count)] = node.writes_of;
        }
    }

    /// Logs what programs have committed. A stream may send it even after a fence.
    pub(crate) fn capture(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        if !node.has_writers() || node.files == node.log.history {
            return;
        }
        let (history, epoch) = (node.files, node.writes_of);
        node.log = End { history, epoch };
        if let Some(sent) = &mut self.sent[usize::from(epoch)] {
            sent.history = history;
        }
        if self.is(Mutant::OwnLogNotSynced) {
            self.count_primary(n);
        }
    }

    pub(crate) fn sync(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        node.synced = node.log;
        self.count_primary(n);
    }

    /// Counts a node for its own log, if it is still the primary.
    fn count_primary(&mut self, n: usize) {
        let counts_late = self.is(Mutant::CountsAfterFence);
        let node = &mut self.nodes[n];
        if node.is_primary() || counts_late && node.has_writers() {
            node.part(node.writes_of).counted = node.log.history;
        }
    }

    /// The last program of a former primary ends its transaction.
    pub(crate) fn revoke_writes(&mut self, n: usize) {
        self.capture(n);
        self.nodes[n].writes_of = 0;
    }

    /// The power fails. The log loses its unsynced tail, and the files keep the commits `kept`.
    pub(crate) fn cut_power(&mut self, n: usize, kept: History) {
        let node = &mut self.nodes[n];
        (node.log, node.files) = (node.synced, kept);
        self.restart(n);
    }

    /// The process dies and starts again. Recovery logs the commits that only the files have.
    pub(crate) fn restart(&mut self, n: usize) {
        self.restart_count += 1;
        self.end_round(n);
        let is_in_seen_epoch = self.is(Mutant::RecoveredInSeenEpoch);
        let node = &mut self.nodes[n];
        if node.has_writers() && node.files != node.log.history {
            node.log.history = node.files;
            node.log.epoch = match is_in_seen_epoch {
                true => node.seen,
                false => node.writes_of,
            };
        }
        node.writes_of = 0;
        node.show_queue();
        self.restart_gate(n);
    }
}
