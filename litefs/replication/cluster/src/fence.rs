//! Answers a fence: this node refuses older epochs, and reports its positions. `protocol::fence`
//! has the order of the steps.

use std::collections::BTreeMap;

use anyhow::Context;
use litefs_consensus::NodeId;

use crate::ports::Ports;
use crate::role::Roles;
use litefs_base::DbName;
use litefs_protocol::choice::{DbReport, Report};
use litefs_protocol::fence::Step;
use litefs_protocol::role::{Action, Event};
use litefs_rpc::cluster::{FenceReply, FencedDb, parse_id, show_id};

/// Ends older epochs on this node, and reports its positions. Blocks.
pub(crate) fn fence_here(roles: &Roles, epoch: u64) -> anyhow::Result<Report> {
    let ports = &roles.ports;
    let (mut next, mut report) = (Some(Step::FIRST), None);
    while let Some(step) = next {
        match step {
            Step::FinishLogged => finish_logged(ports),
            Step::ReportAndSync => {
                report = Some(report_of(ports));
                ports.store.sync_logs()?;
            }
            Step::RecordEpoch => ports.observe_epoch(epoch)?,
            Step::Demote(patience) => {
                let fenced = roles.send(Event::Fenced { epoch, patience });
                if let Ok(Some(Action::Revoke(turn, patience))) = fenced {
                    roles.revoke(turn, patience);
                }
            }
            Step::EndBorrowing(patience) => {
                if let Some(loans) = roles.loans.get() {
                    loans.end_borrowing(patience);
                }
            }
            Step::Report => report = Some(report_of(ports)),
        }
        let own = ports.node.role.now().unclosed_epoch();
        next = step.next(epoch, || *ports.epochs.seen.read(), own);
    }
    report.context("the fence ended without a report")
}

fn finish_logged(ports: &Ports) {
    let seen = ports.newest_epoch();
    for db in ports.store.all() {
        if let Err(error) = db.replica().finish_logged(seen) {
            tracing::warn!(db = %db.name(), error = litefs_base::chain(&error), "the files are behind the log");
        }
    }
}

fn report_of(ports: &Ports) -> Report {
    let mut is_damaged = ports.store.has_broken();
    let accepted = ports.epochs.accepted();
    // Programs may still commit. Read the files last, so that they cover all rows (INV-FILES-2).
    let mut all = ports.store.all();
    all.sort_by_key(|db| db.name().is_files());
    let databases = all.into_iter().filter_map(|db| {
        // The winner may need a snapshot with the queue. If this fails, the log still has it.
        let _ = db.replica().show_all();
        db.history().disown_loans_before(ports.newest_epoch());
        let pos = db.sound_pos();
        is_damaged |= pos.is_none();
        let end = db.log().end();
        let epoch = end.map_or(0, |end| match pos == Some(end.pos()) {
            true => end.epoch,
            // The log belongs to a snapshot that is not in the files.
            false => end.epoch.min(accepted),
        });
        let pos = pos?;
        let standing = DbReport {
            pos,
            epoch,
            made_in: db.history().epoch_at(pos.txid),
            disowned_after: db.history().disowned_after(pos.txid),
            unaccepted_after: db.history().later_after(accepted, pos.txid),
            is_awaited: db.gate().is_ahead(),
        };
        (standing.pos.txid.0 > 0).then(|| (db.name().clone(), standing))
    });
    let mut databases: BTreeMap<DbName, DbReport> = databases.collect();
    for (name, ended) in ports.store.all_ended() {
        let (pos, epoch) = (ended.pos, ended.epoch);
        databases.entry(name).or_insert(DbReport::new(pos, epoch));
    }
    Report {
        node: ports.node.node_id,
        accepted_epoch: accepted,
        databases,
        is_damaged,
    }
}

pub(super) fn read_reply(id: NodeId, reply: &FenceReply) -> anyhow::Result<Report> {
    let node = parse_id(&reply.node)?;
    anyhow::ensure!(
        node == id,
        "node {} answered for node {}",
        reply.node,
        show_id(id)
    );
    let databases = reply.databases.iter().map(|db| {
        let standing = DbReport {
            made_in: db.made_in,
            disowned_after: db.disowned_after.map(litefs_ltx::Txid),
            unaccepted_after: db.unaccepted_after.map(litefs_ltx::Txid),
            ..DbReport::new(db.pos.parse()?, db.epoch)
        };
        Ok((db.name.parse()?, standing))
    });
    Ok(Report {
        node,
        accepted_epoch: reply.accepted_epoch,
        databases: databases.collect::<anyhow::Result<_>>()?,
        is_damaged: reply.is_damaged,
    })
}

pub(crate) fn write_reply(report: &Report) -> FenceReply {
    FenceReply {
        node: show_id(report.node),
        accepted_epoch: report.accepted_epoch,
        databases: report
            .databases
            .iter()
            .map(|(name, standing)| FencedDb {
                name: name.to_string(),
                pos: standing.pos.to_string(),
                epoch: standing.epoch,
                made_in: standing.made_in,
                disowned_after: standing.disowned_after.map(|txid| txid.0),
                unaccepted_after: standing.unaccepted_after.map(|txid| txid.0),
            })
            .collect(),
        is_damaged: report.is_damaged,
        witnessed: None,
    }
}
