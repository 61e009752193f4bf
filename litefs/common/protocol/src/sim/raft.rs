//! A model of `consensus`. An election, a heartbeat and a change of the voters are one step each.
//!
//! An epoch has one leader. Its lease ends before another node is elected, unless its clock stands
//! still. A node waits after a restart before it votes. Voters change through two sets.
//! Voters that find their leader's address refusing campaign in turn when their promises end.
//! Across regions, a lease ends a round trip sooner, and an election counts a round trip later.
//! Each leader asks for a lease of its own length. A node that stands may lose, or have a rival.

use std::collections::{BTreeMap, BTreeSet};

use litefs_consensus::Timing;

use super::mutants::{Mutant, is_on};
use super::plots::Moment;
use super::world::{Id, MACHINE, Us, World, us};
use crate::members::is_quorum;
use litefs_base::DbName;

/// Voters: two sets while they change.
pub(crate) type Sets = Vec<BTreeSet<Id>>;

/// The guarantee that commits of a database wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Durability {
    #[default]
    Async,
    Bounded {
        ms: u64,
        transactions: u64,
    },
    Gated,
    Quorum,
}

/// Something that was agreed on, or is being.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    term: u64,
    sets: Sets,
    setting: Option<(DbName, Durability)>,
}

/// The result of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transfer {
    Done,
    /// Nothing has changed.
    NotBegun,
    /// The lease of this epoch is gone for good.
    Failed,
}

/// One node's part.
#[derive(Debug, Clone, Default)]
pub(crate) struct Raft {
    // Durable.
    pub(crate) term: u64,
    /// The last entry names the voters, committed or not. Settings count once they are committed.
    pub(crate) log: Vec<Entry>,
    committed: usize,
    applied: usize,
    settings: BTreeMap<DbName, Durability>,
    /// No promise that it has made lasts longer than this.
    longest_promise: Us,
    // Volatile.
    /// The times of the lease that it asks for as a leader.
    pub(crate) asked: Timing,
    /// The times of the last lease that it has granted.
    granted: Timing,
    pub(crate) leader: Option<Id>,
    /// Whether this process has applied all committed entries once.
    knows_settings: bool,
    /// Whether a quorum has the first entry of its term.
    is_ready: bool,
    /// When the votes have arrived, and that entry is on disk if the lease needs it.
    written_at: Us,
    /// Whether the machine stood still since the lease began, and no clock showed it.
    pub(crate) is_lease_stale: bool,
    surrendered: u64,
    lease_until: Option<Us>,
    /// Until when it refuses to vote, by its clock.
    bound_until: Us,
    /// The last term for which it stood because the leader handed over.
    pub(crate) handed_term: u64,
    /// Whether it has campaigned since it last heard a leader.
    has_campaigned: bool,
}

impl Raft {
    pub(crate) fn sets(&self) -> Sets {
        self.log
            .last()
            .map(|entry| entry.sets.clone())
            .unwrap_or_default()
    }

    pub(crate) fn voters(&self) -> BTreeSet<Id> {
        self.sets().into_iter().flatten().collect()
    }

    /// A voter whose removal is not committed may have the only log that can win.
    fn may_stand(&self, id: Id) -> bool {
        let open = self.log.iter().skip(self.applied.saturating_sub(1));
        open.flat_map(|entry| &entry.sets)
            .any(|set| set.contains(&id))
    }

    /// Forgets what only the process knew. The node waits for a promise that it may have made.
    pub(crate) fn restart(&mut self, clock: Us, asked: Timing) {
        let longest_promise = match is_on(Mutant::RestartForgetsLength) {
            true => us(asked.promise),
            false => us(asked.promise).max(self.longest_promise),
        };
        *self = Raft {
            term: self.term,
            log: std::mem::take(&mut self.log),
            committed: self.applied,
            applied: self.applied,
            settings: std::mem::take(&mut self.settings),
            longest_promise,
            asked,
            granted: asked,
            bound_until: clock + longest_promise,
            ..Raft::default()
        };
    }

    /// Promises to elect no other node while a lease lasts. An earlier promise may last longer.
    fn promise(&mut self, clock: Us, timing: Timing) {
        self.bound_until = self.bound_until.max(clock + us(timing.promise));
        (self.granted, self.longest_promise) = (timing, self.bound_until - clock);
    }

    /// Notes that the machine stops with its monotonic clock.
    pub(crate) fn note_stop(&mut self, is_shown: bool) {
        match is_shown {
            true => self.lease_until = None,
            false => self.is_lease_stale = true,
        }
    }

    pub(crate) fn last(&self) -> (u64, usize) {
        (
            self.log.last().map_or(0, |entry| entry.term),
            self.log.len(),
        )
    }

    /// Goes by what is committed.
    fn apply(&mut self, committed: usize) {
        self.committed = self.committed.max(committed);
        let end = self.committed.min(self.log.len());
        for entry in self.log.get(self.applied..end).unwrap_or_default() {
            if let Some((db, durability)) = &entry.setting {
                self.settings.insert(db.clone(), *durability);
            }
        }
        self.applied = self.applied.max(end);
        self.knows_settings = true;
    }

    pub(crate) fn durability_of(&self, db: &DbName) -> Durability {
        self.settings.get(db).copied().unwrap_or_default()
    }

    pub(crate) fn knows_settings(&self) -> bool {
        self.knows_settings
    }

    /// Whether commits of a database may wait for others, as far as is known here.
    pub(crate) fn waits(&self, db: &DbName) -> bool {
        !matches!(
            self.durability_of(db),
            Durability::Async | Durability::Gated
        ) || !self.knows_settings
    }
}

impl World {
    /// Draws how long a node waits to campaign after its promise to a leader has ended.
    pub(crate) fn election_timeout(&mut self, timing: Timing) -> Us {
        self.random(us(timing.grace())..us(timing.promise))
    }

    /// Draws the lease that a node asks for.
    pub(crate) fn some_lease(&mut self) -> Timing {
        let factor = match self.net.has_many_leases {
            true => self.pick(&[1, 1, 2, 4]),
            false => 1,
        };
        Timing::of_lease(self.net.timing.lease * factor)
    }

    /// Lets a running node ask for another lease, as after a stall.
    pub(crate) fn change_lease(&mut self, id: Id) {
        let asked = self.some_lease();
        if std::mem::replace(&mut self.node(id).raft.asked, asked) != asked {
            self.count("changes of the lease");
            self.note(|| format!("{id} asks for a lease of {:?}", asked.lease));
        }
    }

    /// Returns the epoch in which a node holds a lease, by its own clock.
    pub(crate) fn raft_lease(&self, id: Id) -> Option<u64> {
        let node = &self.nodes[&id];
        let raft = &node.raft;
        let leads = node.is_up && raft.leader == Some(id) && raft.is_ready;
        let is_current = self.clock(id) < raft.lease_until? && raft.surrendered < raft.term;
        (leads && is_current).then_some(raft.term)
    }

    /// Makes the first cluster.
    pub(crate) fn raft_form(&mut self, ids: &BTreeSet<Id>, dbs: &[(DbName, Durability)]) {
        let entry = |setting: Option<(DbName, Durability)>| Entry {
            term: 1,
            sets: vec![ids.clone()],
            setting,
        };
        for id in ids {
            let raft = &mut self.node(*id).raft;
            raft.log = vec![entry(None)];
            raft.log
                .extend(dbs.iter().cloned().map(|db| entry(Some(db))));
            raft.term = 1;
        }
    }

    /// Sends heartbeats or campaigns. Runs every few milliseconds.
    pub(crate) fn raft_tick(&mut self, id: Id) {
        let clock = self.clock(id);
        let Raft { asked, granted, .. } = self.nodes[&id].raft;
        if self.nodes[&id].raft.leader == Some(id) {
            if clock >= self.nodes[&id].raft_loop.due {
                self.heartbeat(id);
                self.node(id).raft_loop.due = clock + us(asked.heartbeat);
            }
            return;
        }
        let delay = self.successor_delay(id);
        if delay.is_some() && is_on(Mutant::HintEndsPromise) {
            self.node(id).raft.has_campaigned = true;
            self.campaign(id, true);
            return;
        }
        let patience = delay.unwrap_or(self.nodes[&id].raft_loop.patience);
        if clock >= self.nodes[&id].raft.bound_until + patience {
            if delay.is_some() {
                let is_up = |leader| self.nodes.get(&leader).is_some_and(|node| node.is_up);
                self.count(match self.nodes[&id].raft.leader.is_some_and(is_up) {
                    true => "campaigns against a live leader that seems gone",
                    false => "campaigns after a leader's process has ended",
                });
            }
            self.node(id).raft.has_campaigned = true;
            self.node(id).raft_loop.patience = self.election_timeout(granted);
            self.node(id).raft.bound_until = clock.max(self.nodes[&id].raft.bound_until);
            self.campaign(id, false);
        }
    }

    /// Returns how long after its promise a voter campaigns, if its leader's address refuses
    /// connections. The hint is false if the leader is only cut off.
    fn successor_delay(&self, id: Id) -> Option<Us> {
        let raft = &self.nodes[&id].raft;
        let leader = raft.leader.filter(|_| !raft.has_campaigned)?;
        let is_refused = self.net.refusing.contains(&(leader % MACHINE))
            && (self.net.cut.contains(&(id % MACHINE, leader % MACHINE))
                || self.nodes.get(&leader).is_none_or(|node| !node.is_up));
        is_refused.then(|| {
            let before = |voter: &Id| *voter > id && *voter != leader;
            let place = raft.voters().into_iter().filter(before).count();
            let place = u32::try_from(place).unwrap_or(u32::MAX);
            us((raft.granted).successor_delay(place, std::time::Duration::ZERO))
        })
    }

    fn heartbeat(&mut self, id: Id) {
        let sent_at = self.clock(id);
        let Raft { term, asked, .. } = self.nodes[&id].raft;
        let (log, committed) = (
            self.nodes[&id].raft.log.clone(),
            self.nodes[&id].raft.committed,
        );
        // After a failed transfer a leader sends its log, but no heartbeats.
        let is_silent = self.nodes[&id].raft.surrendered == term;
        let mut acked = BTreeSet::from([id]);
        let others: Vec<Id> = self.nodes.keys().copied().filter(|o| *o != id).collect();
        for other in others {
            if !self.comes_through(id, other) {
                continue;
            }
            let clock = self.clock(other);
            let raft = &mut self.node(other).raft;
            if raft.term <= term {
                if raft.term < term || raft.leader != Some(id) {
                    raft.is_ready = false;
                    raft.lease_until = None;
                }
                raft.term = term;
                raft.leader = Some(id);
                if !is_silent {
                    raft.has_campaigned = false;
                    raft.promise(clock, asked);
                }
                raft.log.clone_from(&log);
                raft.apply(committed);
            }
            let theirs = self.nodes[&other].raft.term;
            if !self.comes_through(other, id) {
                continue;
            }
            if theirs > term {
                self.step_down(id, theirs);
                return;
            }
            acked.insert(other);
        }
        let (now, sets) = (self.now, self.nodes[&id].raft.sets());
        // The responses that arrive now are to the heartbeat of a round trip ago.
        let sent_at = sent_at.saturating_sub(self.quorum_round_trip(id, &sets, &acked));
        let raft = &mut self.node(id).raft;
        if is_quorum(&sets, &acked) && now >= raft.written_at {
            raft.is_lease_stale = false;
            raft.is_ready = true;
            raft.lease_until = raft.lease_until.max(Some(sent_at + us(asked.lease)));
            let committed = raft.log.len();
            raft.apply(committed);
            // All it has is committed: the second half of a change follows.
            if let [_, new] = sets.as_slice() {
                let sets = vec![new.clone()];
                raft.log.push(Entry {
                    term,
                    sets,
                    setting: None,
                });
            } else {
                self.node(id).raft_loop.is_changing_members = false;
            }
        }
    }

    fn step_down(&mut self, id: Id, term: u64) {
        let clock = self.clock(id);
        let raft = &mut self.node(id).raft;
        raft.term = raft.term.max(term);
        raft.leader = None;
        raft.is_ready = false;
        raft.lease_until = None;
        raft.bound_until = raft.bound_until.max(clock);
    }

    /// Asks all for their votes; a transfer lets them break their promises.
    fn campaign(&mut self, id: Id, is_transfer: bool) -> bool {
        let raft = &self.nodes[&id].raft;
        if !raft.may_stand(id) || self.illness(id).is_some() {
            return false;
        }
        let (term, last, sets) = (raft.term + 1, raft.last(), raft.sets());
        let mut votes = BTreeSet::from([id]);
        let mut newest = term - 1;
        for other in raft.voters() {
            let Some(voter) = self.nodes.get(&other).filter(|_| other != id) else {
                continue;
            };
            if self.can_reach(id, other) && self.can_reach(other, id) {
                newest = newest.max(voter.raft.term);
            }
            let is_free = is_transfer || self.clock(other) >= voter.raft.bound_until;
            if is_free
                && self.illness(other).is_none()
                && !voter.raft.log.is_empty()
                && voter.raft.term < term
                && voter.raft.last() <= last
                && self.comes_through(id, other)
                && self.comes_through(other, id)
            {
                votes.insert(other);
            }
        }
        if !is_quorum(&sets, &votes) {
            // It learns of a newer term, and asks again.
            self.node(id).raft.term = newest;
            return false;
        }
        if is_transfer {
            self.node(id).raft.handed_term = term;
        }
        self.stand(id, term, &mut votes);
        // The votes carry the first lease. Entries that are still open need a second round.
        let raft = &self.nodes[&id].raft;
        let (asked, rounds) = (raft.asked, 1 + u64::from(raft.committed < raft.log.len()));
        let mut written_at = self.now + self.syncs_take(id, rounds);
        let round_trips = rounds * self.quorum_round_trip(id, &sets, &votes);
        for &voter in votes.iter().filter(|voter| **voter != id) {
            written_at = written_at.max(self.now + self.syncs_take(voter, rounds));
            self.step_down(voter, term);
            let clock = self.clock(voter);
            self.node(voter).raft.promise(clock, asked);
        }
        if !is_quorum(&sets, &votes) {
            self.count("a candidate fences, and loses");
            self.note(|| format!("{id} loses {term}"));
            return false;
        }
        self.note(|| format!("{id} is elected in {term}"));
        self.moment(id, Moment::Elected);
        let due = self.clock(id);
        let node = self.node(id);
        node.raft.leader = Some(id);
        node.raft.written_at = written_at + round_trips;
        node.raft.log.push(Entry {
            term,
            sets,
            setting: None,
        });
        node.raft_loop.due = due;
        true
    }

    /// Lets a node stand that a majority would elect. It may lose some of those `votes`: a rival
    /// stands in the same term, or a bad network drops the second round of requests.
    fn stand(&mut self, id: Id, term: u64, votes: &mut BTreeSet<Id>) {
        let sets = self.nodes[&id].raft.sets();
        let is_bad = self.net.lose_percent > 0 || !self.net.cut.is_empty();
        let rival = self.pick(&self.ids());
        let is_free = self.clock(rival) >= self.nodes[&rival].raft.bound_until;
        let mut without = votes.clone();
        if rival != id
            && without.remove(&rival)
            && is_free
            && (is_bad || is_quorum(&sets, &without))
            && self.one_in(2)
        {
            self.count("two candidates fence in one epoch");
            self.note(|| format!("{rival} stands in {term} too"));
            *votes = without;
            self.step_down(rival, term);
            self.fence_early(rival, term);
        }
        if is_bad && self.one_in(6) {
            votes.retain(|voter| *voter == id || self.one_in(3));
        }
        self.step_down(id, term);
        self.fence_early(id, term);
    }

    /// Hands the lead over.
    pub(crate) fn raft_transfer(&mut self, id: Id, to: Id, is_drained: bool) -> Transfer {
        // The other may not have the log.
        if self.nodes[&id].raft.leader != Some(id) || self.one_in(5) {
            return Transfer::NotBegun;
        }
        let raft = &mut self.node(id).raft;
        raft.surrendered = raft.term;
        let (term, log) = (raft.term, raft.log.clone());
        if !self.comes_through(id, to) || self.nodes[&to].raft.term > term {
            return Transfer::Failed;
        }
        let raft = &mut self.node(to).raft;
        raft.term = term;
        raft.log = log;
        let is_elected = self.campaign(to, true);
        if !is_drained {
            self.node(to).raft.handed_term = 0;
        }
        match is_elected {
            true => Transfer::Done,
            false => Transfer::Failed,
        }
    }

    /// Begins a change of the voters. Returns whether it could.
    pub(crate) fn raft_change(&mut self, id: Id, new: BTreeSet<Id>) -> bool {
        if self.raft_lease(id).is_none() || self.nodes[&id].raft_loop.is_changing_members {
            return false;
        }
        let raft = &mut self.node(id).raft;
        let term = raft.term;
        let [now] = raft.sets().try_into().unwrap_or_default();
        if now == new || now.is_empty() {
            return false;
        }
        raft.log.push(Entry {
            term,
            sets: vec![now, new.clone()],
            setting: None,
        });
        self.node(id).raft_loop.is_changing_members = true;
        self.note(|| format!("{id} makes {new:?} the voters"));
        true
    }

    /// Proposes a database's durability. A gated one stays gated.
    pub(crate) fn raft_set(&mut self, id: Id, db: &DbName, durability: Durability) {
        if self.raft_lease(id).is_none() || self.setting.is_gated {
            return;
        }
        self.note(|| format!("{id} sets {db} to {durability:?}"));
        self.count("changes of the durability");
        let raft = &mut self.node(id).raft;
        let (term, sets) = (raft.term, raft.sets());
        raft.log.push(Entry {
            term,
            sets,
            setting: Some((db.clone(), durability)),
        });
    }
}
