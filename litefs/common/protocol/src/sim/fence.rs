//! Performs the steps of `protocol::fence` on a simulated node.

use super::mutants::{Mutant, is_on};
use super::plots::Moment;
use super::role::Then;
use super::world::{Id, MS, Message, Thread, What, World, us};
use crate::choice::{DbReport, Report};
use crate::fence::Step;
use crate::takeover::Event;
use crate::timing::ELECTION_NEWS;
use crate::{epochs, role};
use litefs_base::DbName;

/// A winner's request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Fence {
    pub(crate) winner: Id,
    pub(crate) attempt: u64,
    pub(crate) epoch: u64,
}

/// A request that a node is working on.
#[derive(Debug, Clone)]
pub(crate) struct Answering {
    fence: Fence,
    step: Step,
    report: Option<Report>,
}

impl World {
    pub(crate) fn asked_to_fence(&mut self, id: Id, fence: Fence) {
        let node = &self.nodes[&id];
        if node.raft.term >= fence.epoch || node.disk.seen >= fence.epoch {
            self.fence_here(id, fence);
        } else if self.one_in(us(ELECTION_NEWS) / (20 * MS)) {
            self.answer_fence(id, fence, Err("no such election is known".into()));
        } else {
            self.after(id, 19 * MS..20 * MS, What::Message(Message::Fence(fence)));
        }
    }

    pub(crate) fn fence_here(&mut self, id: Id, fence: Fence) {
        self.fence_step(
            id,
            Answering {
                fence,
                step: Step::FIRST,
                report: None,
            },
        );
    }

    fn fence_step(&mut self, id: Id, mut answering: Answering) {
        let fence = answering.fence;
        if matches!(answering.step, Step::Report | Step::ReportAndSync) {
            self.show_queues(id);
        }
        let sync_count = match answering.step {
            // The model has no database files.
            Step::FinishLogged => 0,
            Step::EndBorrowing(_) => {
                self.end_borrowing(id);
                0
            }
            Step::RecordEpoch if self.observe_epoch(id, fence.epoch) => 1,
            Step::RecordEpoch => {
                return self.answer_fence(id, fence, Err("a newer epoch is known".into()));
            }
            Step::Demote(patience) => {
                let epoch = fence.epoch;
                let action = self.role_event(id, role::Event::Fenced { epoch, patience });
                if let Some(Some(role::Action::Revoke(turn, patience))) = action {
                    return self.demote(id, turn, patience, Then::Answer(answering));
                }
                0
            }
            Step::Report => {
                answering.report = Some(self.report(id));
                0
            }
            Step::ReportAndSync => {
                answering.report = Some(self.report(id));
                self.node(id).disk.sync_all();
                1
            }
        };
        match self.syncs_take(id, sync_count) {
            0 => self.fence_step_done(id, answering),
            time => self.at(self.now + time, id, What::FenceStepDone(answering)),
        }
    }

    pub(crate) fn fence_step_done(&mut self, id: Id, answering: Answering) {
        let (fence, seen) = (answering.fence, || self.nodes[&id].disk.seen);
        let state = self.nodes[&id].process.role;
        let own = match is_on(Mutant::ReportsWhileDemoting) {
            true => state.primary_epoch(),
            false => state.unclosed_epoch(),
        };
        match answering.step.next(fence.epoch, seen, own) {
            Some(step) => self.fence_step(id, Answering { step, ..answering }),
            None => self.answer_fence(id, fence, Ok(answering.report.expect("a report"))),
        }
    }

    fn answer_fence(&mut self, id: Id, fence: Fence, report: Result<Report, String>) {
        if fence.winner == id {
            let event = report.map_or_else(Event::Failed, Event::FencedHere);
            return self.takeover_event(id, fence.attempt, event);
        }
        if report.is_ok() {
            self.moment(id, Moment::Fenced);
            self.expect_primary(id, fence);
        }
        let (attempt, answer) = (fence.attempt, report.map(|report| (report, None)));
        let event = Box::new(Event::Answered { node: id, answer });
        self.send(id, fence.winner, Message::Takeover { attempt, event });
    }

    /// Follows the node that has sent a fence, although it may lose (`endpoints::expect_primary`).
    fn expect_primary(&mut self, id: Id, fence: Fence) {
        let node = &self.nodes[&id];
        // Another task changes the stream, and the old one goes on until that task runs.
        let is_late = node.delays.stalled.get(&Thread::Loop) > Some(&self.now);
        if !is_late
            && fence.epoch >= node.raft.term.max(node.disk.seen)
            && node.raft.leader.is_none_or(|leader| leader == fence.winner)
            && node.raft.voters().contains(&fence.winner)
            && !node.process.is_primary()
            && !node.process.role.is_changing()
        {
            self.follow_node(id, Some(fence.winner));
        }
    }

    /// Takes in that there is an epoch; says whether there is none newer.
    pub(crate) fn observe_epoch(&mut self, id: Id, epoch: u64) -> bool {
        let disk = &mut self.node(id).disk;
        if !epochs::may_take(epoch, disk.seen) {
            return false;
        }
        disk.seen = epoch.max(disk.seen);
        true
    }

    pub(crate) fn report(&self, id: Id) -> Report {
        let disk = &self.nodes[&id].disk;
        let of = |(db, copy): (&DbName, &super::store::Copy)| {
            let gate = self.nodes[&id].process.commits.gates.dbs.get(db);
            // A real node has a table of epochs for each database. The model keeps one behind a gate.
            let made_in = match gate {
                Some(_) => copy.epochs.epoch_at(copy.pos().txid),
                None => (copy.log.last().map(|tx| tx.epoch)).filter(|_| db.is_files()),
            };
            let standing = DbReport {
                made_in,
                unaccepted_after: gate
                    .and_then(|_| copy.epochs.later_after(disk.accepted, copy.pos().txid)),
                is_awaited: gate.is_some_and(|gate| gate.known.is_ahead()),
                ..DbReport::new(copy.pos(), copy.label)
            };
            (!copy.log.is_empty()).then(|| (db.clone(), standing))
        };
        Report {
            node: id,
            accepted_epoch: disk.accepted,
            databases: disk.dbs.iter().filter_map(of).collect(),
            is_damaged: false,
        }
    }
}
