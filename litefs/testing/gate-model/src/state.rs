//! The state of the nodes and of the network, and the rule that confirms a position.
//!
//! The network has no queues. It remembers all that each primary and each replica has ever sent,
//! and any step may deliver an old message. That covers loss, delay and duplicates. An
//! acknowledgement counts from the moment at which it can be sent, which is the worst case.

use crate::gate::Gate;
use crate::history::{End, History};
use crate::mutant::Mutant;
use crate::takeover::Round;
use crate::writes::require;

/// Epochs count from 1, and stay below this. Zero stands for none.
pub(crate) const EPOCH_LIMIT: usize = 5;

/// A voter. No field names another node, so the checker can sort the nodes to find equal states.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Node {
    pub(crate) seen: u8,
    pub(crate) accepted: u8,
    pub(crate) log: End,
    /// The part of the log that survives a power cut.
    pub(crate) synced: End,
    /// The state that programs see. It is ahead of the log until a capture, and behind it by the
    /// queue.
    pub(crate) files: History,
    /// The epoch in which programs got the right to write, while any of them can still commit.
    pub(crate) writes_of: u8,
    /// The takeover of the epoch `seen`.
    pub(crate) round: Option<Round>,
    pub(crate) parts: [Part; EPOCH_LIMIT],
    /// One node has a gate. Requests do not affect each other, so one of them stands for all.
    pub(crate) gate: Option<Gate>,
}

/// A node's part in one epoch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Part {
    pub(crate) role: Role,
    /// The newest position for which the primary counts this node, until that is confirmed.
    pub(crate) counted: History,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Role {
    #[default]
    Replica,
    /// The winner has this node's report.
    Heard,
    /// The winner has this node's report, and it is the best so far.
    Source,
    Primary,
}

/// All that the primary of an epoch has sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Sent {
    /// The primary's log when it opened writes.
    pub(crate) began: End,
    pub(crate) history: History,
    /// The newest position of a `Confirmed`.
    pub(crate) confirmed: History,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct State<const N: usize> {
    pub(crate) nodes: [Node; N],
    /// `None` for an epoch in which writes were not opened.
    pub(crate) sent: [Option<Sent>; EPOCH_LIMIT],
    pub(crate) newest_epoch: u8,
    pub(crate) commit_count: u8,
    pub(crate) restart_count: u8,
    /// The commits that a response has shown, although no primary had confirmed them.
    pub(crate) released: History,
    /// The epoch of each commit, in a run whose programs raise a counter. All positions with one
    /// TXID are equal then, and nodes compare epochs. In other runs all positions differ.
    pub(crate) epoch_of: Option<[u8; 8]>,
    /// The first primary is the only voter so far.
    pub(crate) is_founding: bool,
    pub(crate) mutant: Option<Mutant>,
}

impl Node {
    pub(crate) fn is_primary(&self) -> bool {
        self.writes_of == self.seen
    }

    pub(crate) fn has_writers(&self) -> bool {
        self.writes_of > 0
    }

    pub(crate) fn part(&mut self, epoch: u8) -> &mut Part {
        &mut self.parts[usize::from(epoch)]
    }

    pub(crate) fn has_led(&self, epoch: u8) -> bool {
        self.parts[usize::from(epoch)].role == Role::Primary
    }

    pub(crate) fn show_queue(&mut self) {
        if !self.has_writers() {
            self.files = self.log.history;
        }
    }
}

impl<const N: usize> State<N> {
    /// Returns a cluster in which node 0 is the primary of epoch 1. The others have accepted that
    /// epoch if the database exists.
    pub(crate) fn new(history: History, mutant: Option<Mutant>) -> Self {
        let epoch = u8::from(history != History::EMPTY);
        let log = End { history, epoch };
        let node = Node {
            seen: 1,
            accepted: epoch,
            log,
            synced: log,
            files: history,
            ..Node::default()
        };
        let mut state = State {
            nodes: [node; N],
            sent: [None; EPOCH_LIMIT],
            newest_epoch: 1,
            commit_count: 0,
            restart_count: 0,
            released: History::EMPTY,
            epoch_of: None,
            is_founding: false,
            mutant,
        };
        state.become_primary(0);
        state.confirm();
        state
    }

    pub(crate) fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// Returns whether a node finds that `theirs` continues `ours`. It compares the position at the
    /// end of `ours`, and the epoch of that commit.
    pub(crate) fn seems_to_contain(&self, theirs: History, ours: History) -> bool {
        let Some(epoch_of) = self.epoch_of.filter(|_| ours.txid() <= theirs.txid()) else {
            return theirs.contains(ours);
        };
        let epoch_at_end = |history: History| history.last_no().map(|no| epoch_of[no]);
        epoch_at_end(ours) == epoch_at_end(theirs.up_to(ours.txid()))
            || self.is(Mutant::KnownByPosition)
            || self.is(Mutant::CompactionForgetsEpochs) && ours.txid() < theirs.txid()
    }

    /// The other nodes of a new cluster get their votes, once one of them has all commits so far.
    pub(crate) fn seat_voters(&mut self) -> Option<()> {
        let all = self.newest_history();
        let has_all = |node: &&Node| node.accepted == 1 && node.synced.history == all;
        require(self.nodes.iter().filter(has_all).count() > N / 2)?;
        self.is_founding = false;
        Some(())
    }

    pub(crate) fn sent_in(&self, epoch: u8) -> Option<Sent> {
        self.sent[usize::from(epoch)]
    }

    /// Returns the epochs in which writes were opened, oldest first.
    pub(crate) fn opened(&self) -> impl DoubleEndedIterator<Item = (u8, Sent)> {
        (1..=self.newest_epoch).filter_map(|epoch| Some((epoch, self.sent_in(epoch)?)))
    }

    pub(crate) fn newest_history(&self) -> History {
        let (_, newest) = self.opened().next_back().expect("epoch 1 is open");
        newest.history
    }

    pub(crate) fn is_confirmed(&self, pos: History) -> bool {
        self.opened().any(|(_, sent)| sent.confirmed.contains(pos))
    }

    /// Lets each primary confirm as much as it may.
    pub(crate) fn confirm(&mut self) {
        self.acknowledge();
        for epoch in 1..=self.newest_epoch {
            let Some(mut sent) = self.sent_in(epoch) else {
                continue;
            };
            let mut newer = sent.history.positions_from(sent.confirmed.txid() + 1);
            let newest = newer.rfind(|pos| self.is_on_majority(epoch, *pos));
            sent.confirmed = newest.unwrap_or(sent.confirmed);
            self.sent[usize::from(epoch)] = Some(sent);
            for part in self.nodes.iter_mut().map(|node| node.part(epoch)) {
                if sent.confirmed.contains(part.counted) {
                    part.counted = History::EMPTY;
                }
            }
        }
    }

    /// Returns whether a majority holds a position or a later one. The primary must be part of it.
    pub(crate) fn is_on_majority(&self, epoch: u8, pos: History) -> bool {
        let holds = |node: &&Node| node.parts[usize::from(epoch)].counted.contains(pos);
        let holders = || self.nodes.iter().filter(holds);
        let are_enough = match self.is_founding {
            true => self.is(Mutant::OpensAlone),
            false => holders().count() > N / 2,
        };
        (are_enough || self.is(Mutant::MinorityConfirms))
            && (holders().any(|node| node.has_led(epoch)) || self.is(Mutant::PrimaryNotNeeded))
    }

    /// Returns the same state for all orders of the nodes.
    pub(crate) fn sorted(&self) -> Self {
        let mut state = *self;
        state.nodes.sort_unstable();
        state
    }
}
