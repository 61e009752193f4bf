//! Elections on disks that are slow.
//!
//! openraft gives a request for a vote up after `election_min`, and a later answer does not count.
//! But a vote must be on disk before it is given. So the disks are waited for in the round before,
//! in which a candidate asks whether it could win (pre-vote). That round binds nobody, and it may
//! take as long as the disks need:
//!
//! ```text
//! candidate                            voter
//!   │ would you elect me? ──────────▶    │ hears no leader, and misses nothing that the candidate lacks
//!   │ writes its vote down               │ writes its vote down (`LogStore::prepare_vote`)
//!   │ ◀────────────────────────── yes    │
//!   │ elect me ─────────────────────▶    │ the vote is on disk already
//!   │ ◀────────────────────────── yes    │
//! ```
//!
//! A "yes" that comes after openraft has given the round up begins another round, whose answers are
//! there at once.
//!
//! While votes are being written, a second candidate would have them written anew, and so would the
//! first one again. So a node that would elect a candidate does not campaign itself while that
//! candidate goes on asking ([`Turns`]). This is about order, not about safety: who gets a vote,
//! and when, is decided by openraft and `promise` alone.

use std::time::Duration;

use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::member::NodeId;
use crate::raft::{RaftInstant, TypeConfig, Vote};
use crate::storage::LogStore;
use crate::timing::Timing;

/// The state that a node's own campaigns share with its answers to other candidates.
#[derive(Debug)]
pub(crate) struct Campaign {
    pub(crate) log: LogStore,
    pub(crate) turns: Turns,
    /// Votes for which a "yes" came too late.
    late: mpsc::Sender<Vote>,
}

impl Campaign {
    /// Returns what is shared, and the votes for which another round is to begin.
    pub(crate) fn new(
        me: NodeId,
        log: LogStore,
        timing: &Timing,
    ) -> (Campaign, mpsc::Receiver<Vote>) {
        let (late, rounds) = mpsc::channel(1);
        let turns = Turns::new(me, timing);
        (Campaign { log, turns, late }, rounds)
    }

    /// Asks for another round: a voter has its vote on disk by now.
    pub(crate) fn ask_again(&self, vote: Vote) {
        // Where one is asked for already, that one does.
        let _ = self.late.try_send(vote);
    }
}

/// Which candidate a node lets go first.
#[derive(Debug)]
pub(crate) struct Turns {
    me: NodeId,
    /// How long a candidate may be silent until it counts as gone; longer than between two of its
    /// rounds.
    silence: Duration,
    /// How long a candidate that does not win is let go first.
    patience: Duration,
    turn: Mutex<Option<Turn>>,
}

#[derive(Debug, Clone, Copy)]
struct Turn {
    candidate: NodeId,
    since: RaftInstant,
    last_heard: RaftInstant,
}

impl Turns {
    fn new(me: NodeId, timing: &Timing) -> Turns {
        Turns {
            me,
            silence: timing.election_max + timing.heartbeat * 2,
            patience: timing.election_max * 10,
            turn: Mutex::new(None),
        }
    }

    /// Says whether this node may campaign, and notes that it does.
    pub(crate) fn is_mine(&self) -> bool {
        self.take(self.me, |turn| turn.candidate == self.me)
    }

    /// Says whether this node lets another candidate go first, and notes that it campaigns.
    pub(crate) fn is_of(&self, candidate: NodeId, has_longer_log: bool) -> bool {
        // Of two candidates, the one with the longer log goes first: it never gives way to the
        // other. With equal logs the higher id goes first. A third node prefers the candidate that
        // asks now, which may reach nodes that the earlier one does not.
        self.take(candidate, |turn| {
            turn.candidate != self.me || has_longer_log || candidate > self.me
        })
    }

    /// Learns that a voter has a longer log. If this node has campaigned in vain for a while, it
    /// pauses. The voter may be a candidate that never asks this node, because its log removes it.
    /// The other voters would then write down votes for both in turn, and always answer too late.
    pub(crate) fn met_longer_log(&self, voter: NodeId) {
        let now = TypeConfig::now();
        let a_while = self.silence * 2;
        let mut turn = self.turn.lock();
        if turn.is_some_and(|turn| turn.candidate == self.me && now >= turn.since + a_while) {
            *turn = Some(Turn {
                candidate: voter,
                since: now,
                last_heard: now + a_while,
            });
        }
    }

    fn take(&self, candidate: NodeId, gives_way: impl Fn(&Turn) -> bool) -> bool {
        let now = TypeConfig::now();
        let mut turn = self.turn.lock();
        let current = turn.filter(|turn| now < turn.last_heard + self.silence);
        let is_mine =
            current.is_none_or(|turn| now >= turn.since + self.patience || gives_way(&turn));
        if is_mine {
            let same = current.filter(|turn| turn.candidate == candidate);
            *turn = Some(Turn {
                candidate,
                since: same.map_or(now, |turn| turn.since),
                last_heard: now,
            });
        }
        is_mine
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::world;

    async fn after(ms: u64) {
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }

    #[test]
    fn a_node_lets_a_candidate_go_first_until_it_is_silent_or_does_not_win() {
        world::run(0, |_| async {
            let timing = Timing::default();
            let turns = Turns::new(2, &timing);
            assert!(turns.is_of(1, false) && !turns.is_mine());
            after(700).await;
            assert!(turns.is_of(1, false));
            after(700).await;
            assert!(!turns.is_mine(), "it asked 700 ms ago");
            after(100).await;
            assert!(turns.is_mine(), "it is silent");

            let turns = Turns::new(2, &timing);
            for _ in 0..12 {
                assert!(turns.is_of(1, false) && !turns.is_mine());
                after(470).await;
            }
            after(100).await;
            assert!(turns.is_mine(), "it had its time");
        });
    }

    #[test]
    fn a_candidate_with_a_longer_log_goes_before_a_higher_id() {
        world::run(0, |_| async {
            let high = Turns::new(2, &Timing::default());
            assert!(high.is_mine() && high.is_of(1, true) && !high.is_mine());
        });
    }

    #[test]
    fn of_two_that_begin_together_the_higher_id_goes_first() {
        world::run(0, |_| async {
            let (low, high) = (
                Turns::new(1, &Timing::default()),
                Turns::new(2, &Timing::default()),
            );
            assert!(low.is_mine() && high.is_mine());
            assert!(!high.is_of(1, false) && low.is_of(2, false));
            assert!(high.is_mine() && !low.is_mine());
            // A third node takes whoever asked last.
            let third = Turns::new(3, &Timing::default());
            assert!(third.is_of(2, false) && third.is_of(1, false) && !third.is_mine());
        });
    }
}
