//! Performs the actions of `protocol::takeover` on a simulated node.

use std::collections::BTreeSet;
use std::time::Duration;

use litefs_ltx::{Pos, Txid};

use super::client::News;
use super::fence::Fence;
use super::mutants::{Mutant, is_on};
use super::plots::Moment;
use super::stream::Frame;
use super::world::{Id, MS, Message, Us, What, World, us};
use crate::choice::Report;
use crate::takeover::{Action, Event, Positions, Stream, Won, fetch_outcome, is_unreported};
use crate::timing::FENCE_PATIENCE;
use crate::{epochs, role};
use litefs_base::DbName;

/// The syncs of `Roles::begin_promotion`: the logs, the accepted epoch, and the session. The model
/// has no database files and no hidden commits, which need more.
const ACCEPT_SYNCS: u64 = 3;

/// An action that takes time. The attempt cannot end before it does.
#[derive(Debug, Clone)]
pub(crate) enum Work {
    Fetch {
        node: Id,
        conn: u64,
        wanted: Positions,
    },
    Accept,
    Open,
}

/// A process's attempts to take over.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    /// Tells the events of the current attempt from those of earlier ones.
    current: u64,
    early: EarlyFences,
    /// The other nodes' reports in the current attempt.
    reports: Vec<Report>,
}

/// The fences that a candidate has sent with its requests for votes (`cluster::takeover`).
#[derive(Debug, Default)]
struct EarlyFences {
    epoch: u64,
    /// The attempt that takes them, if the candidate wins.
    attempt: u64,
    asked: BTreeSet<Id>,
    answers: Vec<Event>,
}

impl World {
    /// Fences the other voters before the votes are counted.
    pub(crate) fn fence_early(&mut self, id: Id, epoch: u64) {
        let early = &mut self.process(id).attempts.early;
        if is_on(Mutant::EarlyReportsKept) && early.epoch > 0 {
            early.epoch = epoch;
            return;
        }
        let (winner, attempt, mut asked) = (id, self.no(), self.nodes[&id].raft.voters());
        asked.remove(&id);
        for &node in &asked {
            let fence = Fence {
                winner,
                attempt,
                epoch,
            };
            self.send_fence(fence, node, us(FENCE_PATIENCE));
        }
        self.process(id).attempts.early = EarlyFences {
            epoch,
            attempt,
            asked,
            answers: Vec::new(),
        };
    }

    fn send_fence(&mut self, fence: Fence, node: Id, patience: Us) {
        self.send(fence.winner, node, Message::Fence(fence));
        let (attempt, answer) = (fence.attempt, Err(format!("{node} is silent")));
        let event = Box::new(Event::Answered { node, answer });
        let silence = What::Message(Message::Takeover { attempt, event });
        self.after(fence.winner, patience..patience + 200, silence);
    }

    /// Begins an attempt if this node has the lease and is not the primary yet.
    pub(crate) fn take_over(&mut self, id: Id) {
        let Some(epoch) = self.leased_epoch(id) else {
            return;
        };
        if self.is_primary_in(id, epoch) || !self.nodes[&id].process.takeover.is_idle() {
            return;
        }
        let node = &self.nodes[&id];
        let won = Won {
            node: id,
            epoch,
            voter_sets: node.raft.sets(),
            lateness: self.lateness(id),
            is_handed: epochs::is_handed(epoch, node.raft.handed_term == epoch, node.disk.accepted),
        };
        if won.is_handed {
            self.count("a winner waits for no stragglers");
            self.client.news.push(News::Hurries { epoch });
        }
        let mut early = std::mem::take(&mut self.process(id).attempts.early);
        if early.epoch != epoch {
            early = EarlyFences {
                attempt: self.no(),
                ..EarlyFences::default()
            };
        }
        let now = Duration::from_micros(self.clock(id));
        self.process(id).attempts.current = early.attempt;
        self.process(id).attempts.reports.clear();
        for action in self.process(id).takeover.begin(won, now) {
            if !matches!(action, Action::Fence { node, .. } if early.asked.contains(&node)) {
                self.perform(id, action);
            }
        }
        for answer in early.answers {
            self.takeover_event(id, early.attempt, answer);
        }
    }

    pub(crate) fn takeover_event(&mut self, id: Id, attempt: u64, event: Event) {
        let (now, leased) = (Duration::from_micros(self.clock(id)), self.leased_epoch(id));
        let process = self.process(id);
        if process.attempts.early.attempt == attempt {
            return process.attempts.early.answers.push(event);
        }
        if process.attempts.current != attempt {
            return;
        }
        if let Event::Answered {
            answer: Ok((report, _)),
            ..
        } = &event
        {
            process.attempts.reports.push(report.clone());
        }
        let actions = process.takeover.handle(event, now, leased);
        if let Some(deadline) = process.takeover.deadline() {
            self.event_after(id, us(deadline.saturating_sub(now)), Event::Timer);
        }
        for action in actions {
            self.perform(id, action);
        }
    }

    /// Delivers an event as a step of its own, so that any fault can come before it.
    fn event_after(&mut self, id: Id, wait: Us, event: Event) {
        let (attempt, event) = (self.nodes[&id].process.attempts.current, Box::new(event));
        self.after(
            id,
            wait + 10..wait + 200,
            What::Message(Message::Takeover { attempt, event }),
        );
    }

    fn perform(&mut self, id: Id, action: Action) {
        let process = &self.nodes[&id].process;
        let epoch = process.takeover.epoch();
        let fence = Fence {
            winner: id,
            attempt: process.attempts.current,
            epoch,
        };
        match action {
            Action::Unfollow => self.unfollow(id),
            Action::Fence { node, patience } => self.send_fence(fence, node, us(patience)),
            Action::FenceHere => self.fence_here(id, fence),
            Action::Resume => {
                self.count("a lease comes back in its epoch");
                self.lengthen_lease(id);
            }
            Action::ReportRows(dbs) => {
                self.count("a winner reports rows that may lack files");
                self.client.news.push(News::Reports { dbs });
            }
            Action::Prepare(wanted) => {
                self.note_unknown_databases(id);
                let dbs = &self.nodes[&id].disk.dbs;
                let mut names = wanted.iter().map(|w| w.db.clone());
                let writable = names.find(|db| dbs.get(db).is_some_and(|copy| copy.is_primary));
                self.event_after(id, 0, Event::Prepared { wanted, writable });
            }
            Action::Fetch { node, wanted } => {
                self.count("fetched from another node");
                self.moment(id, Moment::Fetching);
                for (db, pos) in &wanted {
                    self.note_twin(id, db, *pos);
                    self.note(|| format!("{id} fetches {db} at {} from {node}", pos.txid.0));
                }
                let conn = self.connect(id, node, Some(wanted.clone()));
                self.work(id, Work::Fetch { node, conn, wanted });
            }
            Action::Accept => {
                self.note_chosen(id);
                let disk = &mut self.node(id).disk;
                disk.was_primary = true;
                disk.sync_all();
                let time = self.syncs_take(id, ACCEPT_SYNCS);
                self.after(id, time + 100..time + 10 * MS, What::Work(Work::Accept));
            }
            Action::Open => self.work(id, Work::Open),
            // Replicas of the model find the primary by themselves.
            Action::Announce => {}
            Action::Warn(why) => self.note(|| format!("{id} cannot open {epoch}: {why}")),
            Action::Resign => {
                self.count("a winner gives up");
                if let Some(to) = self.nodes[&id].raft.voters().into_iter().find(|v| *v != id) {
                    self.drive_role(id, role::Event::PassOn { epoch }, to);
                }
                self.event_after(id, 0, Event::Resigned);
            }
        }
    }

    /// Tells the invariants which databases stay on a winner by INV-TAKEOVER-3.
    fn note_unknown_databases(&mut self, node: Id) {
        let own = self.report(node);
        let all = || {
            self.nodes[&node]
                .process
                .attempts
                .reports
                .iter()
                .chain([&own])
        };
        let newest = all().map(|it| it.accepted_epoch).max();
        let is_known = |db: &DbName| {
            all().any(|it| Some(it.accepted_epoch) == newest && it.databases.contains_key(db))
        };
        let dbs = Vec::from_iter(own.databases.keys().filter(|db| !is_known(db)).cloned());
        self.client.news.push(News::KeepsUnknown { node, dbs });
    }

    /// Finishes an action, or looks at it again later.
    pub(crate) fn work(&mut self, id: Id, work: Work) {
        let process = &self.nodes[&id].process;
        let epoch = process.takeover.epoch();
        let event = match &work {
            Work::Fetch { node, conn, wanted } => self.fetched(id, epoch, *node, *conn, wanted),
            // A revocation holds the lock that a promotion needs.
            Work::Accept | Work::Open if !process.demotions.is_empty() => None,
            Work::Accept if self.role_event(id, role::Event::Accept).is_none() => None,
            Work::Accept => {
                let disk = &mut self.node(id).disk;
                if epochs::may_accept(epoch, disk.seen) {
                    disk.accepted = disk.accepted.max(epoch);
                }
                Some(Event::Accepted)
            }
            Work::Open => Some(Event::Opened {
                is_open: self.open(id, epoch),
            }),
        };
        match event {
            Some(event) => self.event_after(id, 0, event),
            None => self.after(id, 2 * MS..4 * MS, What::Work(work)),
        }
    }

    /// Cuts a fetched frame at the position that its source has reported (`cluster::fetch::Limit`).
    /// A later snapshot ends the fetch.
    pub(crate) fn reported_part(&mut self, conn: u64, mut frame: Frame) -> Option<Frame> {
        let wanted = self.conns[&conn].wanted.as_ref();
        let is_late = |db: &DbName, txid: u64| {
            (wanted.and_then(|all| all.get(db))).is_some_and(|pos| is_unreported(Txid(txid), *pos))
        };
        match &mut frame {
            Frame::Records {
                db,
                after,
                txs,
                label,
                ..
            } => {
                while !txs.is_empty() && is_late(db, after.txid.0 + txs.len() as u64) {
                    txs.pop();
                    *label = txs.last().map_or(0, |last| last.epoch.min(*label));
                }
                (!txs.is_empty()).then_some(frame)
            }
            Frame::Pages { db, log, .. } if is_late(db, log.len() as u64) => {
                self.break_conn(conn);
                None
            }
            _ => Some(frame),
        }
    }

    fn fetched(
        &mut self,
        id: Id,
        epoch: u64,
        node: Id,
        conn: u64,
        wanted: &Positions,
    ) -> Option<Event> {
        let stream = match self.conns.get(&conn) {
            None => Stream::Ended("the stream broke".into()),
            Some(conn) if conn.is_all => Stream::CaughtUp,
            Some(_) => Stream::Sending,
        };
        let dbs = &self.nodes[&id].disk.dbs;
        let pos_of = |db: &DbName| {
            let copy = dbs.get(db).filter(|_| !self.is_twin(id, db));
            copy.map_or(Pos::ZERO, super::store::Copy::pos)
        };
        let has_lease = self.leased_epoch(id) == Some(epoch);
        let result = fetch_outcome(&node.to_string(), stream, has_lease, wanted, pos_of)?;
        if result.is_err() {
            self.count("a fetch fails");
        }
        self.break_conn(conn);
        Some(Event::Fetched { node, result })
    }

    fn open(&mut self, id: Id, epoch: u64) -> bool {
        let open = role::Event::Open {
            epoch,
            lease: self.raft_lease(id),
            seen: self.nodes[&id].disk.seen,
            standing: role::Standing::Known,
        };
        let Some(Some(role::Action::Grant(turn))) = self.role_event(id, open) else {
            return false;
        };
        self.node(id).disk.led = self.setting.is_gated.then_some(epoch);
        self.show_queues(id);
        self.promote_all(id);
        self.role_event(id, role::Event::Granted(turn));
        self.client.opened(id, epoch, &self.nodes[&id].disk);
        self.count("epochs");
        self.moment(id, Moment::Opened);
        let positions = self.positions(id);
        self.note(|| format!("{id} opens writes in {epoch}: {positions}"));
        true
    }

    pub(crate) fn positions(&self, id: Id) -> String {
        let dbs = &self.nodes[&id].disk.dbs;
        let one =
            |(db, copy): (&DbName, &super::store::Copy)| format!("{db} {}", copy.pos().txid.0);
        dbs.iter().map(one).collect::<Vec<_>>().join(", ")
    }
}
