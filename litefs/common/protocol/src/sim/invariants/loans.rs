//! One node at a time has a loan, within one epoch (INV-LOAN-3). Loans and short requests do not
//! overlap (INV-LOAN-4).
//!
//! A borrower whose clock has stood still may overrate its loan. The primary refuses its commits.

use super::Invariant;
use crate::loans::lending::OVERDUE;
use crate::loans::requests::LONG;
use crate::sim::client::News;
use crate::sim::loans::{Link, Step};
use crate::sim::world::{Forwarding, Id, World};

pub(super) struct Loans;

/// Returns whether the borrower still takes a loan for good.
fn is_relied_on(world: &World, link: &Link) -> Option<bool> {
    let node = world.nodes.get(&link.peer)?;
    let it = node.process.commits.loans.borrower.borrowed.get(&link.db)?;
    let has_true_clock = node.is_up && !node.is_frozen && node.stood_still == 0;
    let is_good = it.state.is_good(node.disk.seen, world.instant(node.id));
    Some(has_true_clock && it.link.loan == link.loan && is_good)
}

fn fault(world: &World, id: Id, step: &Step) -> Option<&'static str> {
    let lender = &world.nodes.get(&id)?.process.commits.loans.lender;
    let now = world.instant(id);
    match step {
        Step::Lends => (lender.requests.iter())
            .any(|it| it.lasts < LONG && it.began_at.is_some_and(|at| now < at + it.lasts))
            .then_some("a loan begins during a request"),
        Step::BeginsRequest => (lender.locked.values())
            .any(|(_, since)| now < *since + OVERDUE)
            .then_some("a request begins during a loan"),
        Step::Takes(link) => (lender.locked.get(&link.db))
            .is_none_or(|(lent, _)| lent != link)
            .then_some("a commit is taken without its loan"),
        Step::Expires(link) => {
            is_relied_on(world, link)?.then_some("a loan expires on the primary first")
        }
    }
}

impl Invariant for Loans {
    fn check(&mut self, world: &World) -> Result<(), String> {
        if world.setting.forwarding == Forwarding::Off {
            return Ok(());
        }
        for news in &world.client.news {
            if let News::Loan(id, step) = news
                && let Some(fault) = fault(world, *id, step)
            {
                return Err(format!("{fault}: {step:?} on {id}"));
            }
        }
        for node in world.nodes.values().filter(|node| node.is_up) {
            let (seen, now) = (node.disk.seen, world.instant(node.id));
            let mut all = node.process.commits.loans.borrower.borrowed.values();
            if let Some(it) = all.find(|it| it.epoch < seen && it.state.is_good(seen, now)) {
                return Err(format!("a loan outlives its epoch: {it:?} on {}", node.id));
            }
        }
        Ok(())
    }
}
