//! Raft, takeovers and streams.

use std::collections::VecDeque;
use std::rc::Rc;

use litefs_store::admission::{Admission, Fitness};
use rand::RngExt;

use super::volume::{Role, database};
use super::world::{NOW_MS, World};
use crate::history::{Outcome, Releases};

/// A primary without a majority stops writing after so many ticks.
const LEASE: u64 = 2;
/// The others elect after so many.
const ELECTION: u64 = 6;

#[derive(Clone, Copy)]
pub(super) struct Leader {
    pub(super) node: usize,
    /// The commit with which its epoch begins.
    first: usize,
    is_primary: bool,
}

#[derive(Default)]
pub(super) struct Raft {
    pub(super) releases: Rc<Releases>,
    /// The same, as Raft has them.
    value: Option<serde_json::Value>,
    /// Their outcome is unknown. The next leader has any prefix of them.
    pub(super) proposals: VecDeque<Rc<Releases>>,
    pub(super) leader: Option<Leader>,
    pub(super) epoch: u64,
    /// Counts how often a node has begun to take writes.
    pub(super) turn_no: u64,
    /// The last tick in which the leader had a majority.
    renewed: u64,
}

enum Frame {
    Notice(String),
    /// Leads to this commit. A replica first discards its diverged ones.
    Commits(usize),
    CaughtUp(i64),
}

/// The stream from the primary to one replica.
#[derive(Default)]
pub(super) struct Stream {
    turn_no: u64,
    notice_no: u64,
    frames: VecDeque<Frame>,
}

impl World {
    pub(super) fn primary(&self) -> Option<usize> {
        Some(self.raft.leader.filter(|it| it.is_primary)?.node)
    }

    pub(super) fn leader(&self) -> Option<usize> {
        Some(self.raft.leader?.node)
    }

    /// Tells each node whether it is the primary.
    fn show_roles(&self) {
        for (me, node) in self.nodes.iter().enumerate() {
            let mut role = node.machine.role.lock();
            role.is_primary = false;
            if self.primary() == Some(me) {
                *role = Role {
                    is_primary: true,
                    epoch: self.raft.epoch,
                    turn_no: self.raft.turn_no,
                };
            }
        }
    }

    pub(super) fn fittest(&self, me: usize) -> Option<(usize, Fitness)> {
        let others = (0..self.nodes.len()).filter(|to| *to != me && self.are_linked(me, *to));
        let ranked = others.map(|to| (to, self.nodes[to].ledger.fitness()));
        ranked.max_by_key(|(_, fitness)| *fitness)
    }

    pub(super) fn propose(&mut self, me: usize, next: Releases) {
        if self.raft.proposals.iter().all(|earlier| **earlier != next) {
            match &next.open {
                Some(open) => self.step(me, format_args!("proposes {open:?}")),
                None => self.step(me, format_args!("proposes {:?}", next.records.last())),
            }
            self.raft.proposals.push_back(Rc::new(next));
        }
    }

    /// Returns the primary if a node can reach it.
    pub(super) fn primary_of(&self, me: usize) -> Option<usize> {
        self.primary().filter(|it| self.are_linked(me, *it))
    }

    fn is_majority(&self, counts: impl Fn(usize) -> bool) -> bool {
        let all = 0..self.nodes.len();
        2 * all
            .filter(|it| self.nodes[*it].volume.is_voter && counts(*it))
            .count()
            > self.nodes.len()
    }

    fn reaches_majority(&self, me: usize) -> bool {
        self.is_majority(|other| self.are_linked(me, other))
    }

    /// Returns whether a majority has accepted the present epoch, and has this commit.
    pub(super) fn is_confirmed(&self, commit: usize) -> bool {
        self.is_majority(|node| {
            let volume = &self.nodes[node].volume;
            volume.accepted_epoch == self.raft.epoch && self.leads_to(commit, volume.head)
        })
    }

    pub(super) fn run_raft(&mut self) {
        let Some(leader) = self.raft.leader.filter(|it| self.reaches_majority(it.node)) else {
            return self.miss_leader();
        };
        let me = leader.node;
        self.raft.renewed = self.tick;
        if self.rng.random_ratio(2, 3) && self.apply_proposal() {
            self.learn(me);
            self.step(me, format_args!("Raft has its proposal"));
        } else if !leader.is_primary
            && (self.nodes[me].volume.accepted_epoch == self.raft.epoch
                || self.fetch(me, leader.first))
        {
            self.raft.leader = Some(Leader {
                is_primary: true,
                ..leader
            });
            self.raft.turn_no += 1;
            self.nodes[me].volume.accepted_epoch = self.raft.epoch;
            self.nodes[me].life.has_caught_up = true;
            self.show_roles();
            self.learn(me);
            self.step(me, format_args!("is the primary"));
        }
    }

    fn miss_leader(&mut self) {
        let silence = self.tick - self.raft.renewed;
        if let Some(leader) = &mut self.raft.leader {
            leader.is_primary &= silence < LEASE;
        }
        self.show_roles();
        let any = self.rng.random_range(0..self.nodes.len());
        if silence >= ELECTION && self.can_lead(any) {
            self.elect(any, None);
        }
    }

    fn can_lead(&self, me: usize) -> bool {
        self.nodes[me].volume.is_voter && self.reaches_majority(me)
    }

    /// Returns whether the role has moved.
    pub(super) fn hand_over(&mut self, from: usize, to: usize) -> bool {
        let is_possible = self.are_linked(from, to) && self.can_lead(to);
        if is_possible {
            self.elect(to, Some(from));
        }
        is_possible
    }

    /// Fences any majority, and chooses its most advanced log.
    fn elect(&mut self, node: usize, former: Option<usize>) {
        while self.rng.random() && self.apply_proposal() {}
        self.raft.proposals.clear();
        let (count, offset) = (self.nodes.len(), self.rng.random_range(0..self.nodes.len()));
        let mut others = (0..count).map(|it| (it + offset) % count);
        let other = former.or_else(|| others.find(|it| *it != node && self.can_lead(*it)));
        let [own, theirs] = [node, other.unwrap_or(node)].map(|it| {
            let volume = &self.nodes[it].volume;
            (volume.accepted_epoch, volume.head)
        });
        self.raft.leader = Some(Leader {
            node,
            first: own.max(theirs).1,
            is_primary: false,
        });
        (self.raft.epoch, self.raft.renewed) = (self.raft.epoch + 1, self.tick);
        self.show_roles();
        self.learn(node);
        self.step(node, format_args!("is elected"));
    }

    fn learn(&mut self, me: usize) {
        let ledger = &self.nodes[me].ledger;
        ledger.lead(self.raft.epoch, self.raft.value.as_ref());
        ledger.save().unwrap();
    }

    /// Applies the first proposal that has the next revision. Returns whether there was one.
    fn apply_proposal(&mut self) -> bool {
        let revision = self.raft.releases.revision + 1;
        self.raft.proposals.retain(|it| it.revision == revision);
        let Some(next) = self.raft.proposals.pop_front() else {
            return false;
        };
        if let Some(record) = next.records.last()
            && record.outcome == Outcome::Served
            && record.no > self.raft.releases.settled_revision()
        {
            let release = super::programs::index_of(&record.release);
            let is_shared = self.is_majority(|node| self.has_schema_of(self.data(node), release));
            self.check(is_shared, "INV-DEPLOY-3: no majority has the migration");
            if !self.visitors.served.contains(&release) {
                self.visitors.served.push(release);
            }
            self.check(
                self.visitors.has_answered[release],
                "INV-DEPLOY-3: the program has not answered",
            );
        }
        self.raft.value = Some(serde_json::to_value(&*next).unwrap());
        self.raft.releases = next;
        true
    }

    /// Moves a node towards a commit, up to the next change of the schema. Returns whether it is
    /// there.
    fn fetch(&mut self, me: usize, end: usize) -> bool {
        let (head, schema) = (self.nodes[me].volume.head, self.data(me).schema);
        let missing = self.path(end).take_while(|at| !self.leads_to(*at, head));
        let next = missing
            .filter(|at| self.commits[*at].data.schema != schema)
            .last();
        self.nodes[me].volume.head = next.unwrap_or(end);
        let data = self.data(me);
        if data.schema != schema {
            self.step(me, format_args!("applies {data:?}"));
        }
        self.nodes[me].volume.head == end
    }

    pub(super) fn run_stream(&mut self, me: usize) {
        let Some(primary) = self.primary_of(me).filter(|it| *it != me) else {
            return self.nodes[me].life.stream.turn_no = 0;
        };
        self.send(primary, me);
        let first = self.raft.leader.map_or(0, |it| it.first);
        while self.rng.random_ratio(4, 5)
            && let Some(frame) = self.nodes[me].life.stream.frames.pop_front()
        {
            let node = &mut self.nodes[me];
            match frame {
                Frame::Notice(notice) => {
                    node.ledger.hear(&notice).unwrap();
                    let revision = node.ledger.releases().revision;
                    return self.step(me, format_args!("hears revision {revision}"));
                }
                Frame::Commits(end) => {
                    let is_there = self.fetch(me, end);
                    if self.leads_to(first, self.nodes[me].volume.head) {
                        self.nodes[me].volume.accepted_epoch = self.raft.epoch;
                    }
                    if !is_there {
                        return self.nodes[me].life.stream.frames.push_front(frame);
                    }
                }
                Frame::CaughtUp(primary_ms) => {
                    node.ledger.caught_up(primary_ms);
                    node.ledger.save().unwrap();
                    (node.volume.is_voter, node.life.has_caught_up) = (true, true);
                }
            }
        }
    }

    /// Fills an empty stream. So a slow replica gets the newest notice before older commits.
    fn send(&mut self, primary: usize, to: usize) {
        let [from, to] = self.nodes.get_disjoint_mut([primary, to]).unwrap();
        let (ledger, stream) = (&from.ledger, &mut to.life.stream);
        if std::mem::replace(&mut stream.turn_no, self.raft.turn_no) != self.raft.turn_no {
            stream.frames.clear();
            stream.notice_no = 0;
        }
        if !stream.frames.is_empty() {
            return;
        }
        if let Some((no, notice)) = ledger.notice(stream.notice_no) {
            stream.notice_no = no;
            stream.frames.push_back(Frame::Notice(notice));
        }
        let end =
            (ledger.stream_ends()).map(|ends| ends.of(&database()).txid.0.try_into().unwrap());
        (stream.frames).push_back(Frame::Commits(end.unwrap_or(from.volume.head)));
        stream.frames.push_back(Frame::CaughtUp(NOW_MS.get()));
    }
}
