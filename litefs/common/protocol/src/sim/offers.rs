//! Offers, and responses that wait on a voter. The steps follow `cluster::quorum::offers` and
//! `cluster::gating::early`. The shipped code of `protocol::offers` makes the decisions.

use std::collections::BTreeMap;

use litefs_ltx::{Pos, Txid};

use super::loans::FIRST_LOAN_SEED;
use super::mutants::{Mutant, is_on};
use super::world::{Id, World};
use crate::epochs;
use crate::members::is_commit_quorum;
use crate::offers::Confirmed;
use litefs_base::DbName;

/// A seed from here on is the seed that is lower by this much, with offers on all streams.
pub(crate) const FIRST_OFFER_SEED: u64 = 2 * FIRST_LOAN_SEED;

/// The nodes that confirm commits in a run.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Confirmers {
    #[default]
    Primary,
    Voters,
}

/// What a replica has heard of each database.
#[derive(Debug, Default)]
pub(crate) struct Heard {
    /// The last offer, with its connection and its epoch.
    pub(crate) offers: BTreeMap<DbName, (u64, u64, Pos)>,
    confirmed: BTreeMap<DbName, Confirmed>,
}

impl Heard {
    pub(crate) fn confirm(&mut self, db: &DbName, epoch: u64, txid: Txid) {
        let known = self.confirmed.entry(db.clone()).or_default();
        *known = Confirmed { epoch, txid }.max(*known);
    }
}

impl World {
    /// Returns the primary's offer to a node.
    pub(crate) fn offer(&mut self, id: Id, voter: Id, epoch: u64, db: &DbName) -> Option<Pos> {
        if self.setting.confirmers == Confirmers::Primary {
            return None;
        }
        let voter = (voter, self.nodes.get(&voter)?.run);
        let node = Some(self.node(id)).filter(|node| node.disk.founding.is_none())?;
        let (process, end) = (&mut node.process, node.disk.dbs.get(db)?.pos());
        let known = &process.commits.gates.dbs.get(db)?.known;
        let (sets, coming) = (node.raft.sets(), process.change.as_ref().map(|it| &it.goal));
        let offer = process.commits.acks.offer(
            epoch,
            db,
            id,
            voter,
            |pos| known.has(pos),
            |nodes| is_commit_quorum(&sets, coming, nodes),
        )?;
        // INV-QUORUM-4: the floor of a later change of the voters is this end, or a later one.
        assert!(
            offer.txid <= end.txid || !process.is_primary(),
            "{offer} is offered at {end}"
        );
        Some(if is_on(Mutant::OfferBeforeSync) {
            end
        } else {
            offer
        })
    }

    /// Confirms as much of the last offer of a connection as the disk has now.
    pub(crate) fn take_offer(&mut self, id: Id, conn: u64, db: &DbName) -> Option<()> {
        let node = &self.nodes[&id];
        let (came_by, epoch, offer) = *node.process.commits.gates.heard.offers.get(db)?;
        let is_valid = match came_by == conn {
            true => epochs::may_take(epoch, node.disk.seen) || is_on(Mutant::OfferTakenAfterFence),
            false => is_on(Mutant::OfferOutlivesStream),
        };
        let (gate, copy) = self.gate(id, db).filter(|_| is_valid)?;
        let before = gate.known.confirmed();
        let txid = gate.known.take_offer(epoch, offer, copy.durable)?;
        if txid > before {
            self.count("offers that confirm a commit");
        }
        self.process(id)
            .commits
            .gates
            .heard
            .confirm(db, epoch, txid);
        self.show_confirmed(id, db)
    }

    /// Returns the nodes that may have forwarded a request to a primary, and can hold its response.
    pub(crate) fn holders_for(&self, primary: Id) -> Vec<Id> {
        let has_offer = |id: &Id| !self.nodes[id].process.commits.gates.heard.offers.is_empty();
        let others = self.nodes.keys().copied().filter(has_offer);
        others
            .filter(|id| *id != primary && self.can_reach(primary, *id))
            .collect()
    }

    /// Decides on a node about one end of another node's mark.
    pub(crate) fn verdict(&mut self, id: Id, db: &DbName, epoch: u64, txid: Txid) -> Option<bool> {
        let node = &self.nodes[&id];
        let gates = &node.process.commits.gates;
        let (known, table) = match self.primary_epoch(id) {
            Some(epoch) => {
                let txid = gates.dbs.get(db)?.known.told_in(epoch)?.txid;
                (Confirmed { epoch, txid }, &node.disk.dbs.get(db)?.epochs)
            }
            None => {
                let known = *gates.heard.confirmed.get(db)?;
                let upstream = gates.upstreams.get(db);
                (
                    known,
                    &upstream
                        .filter(|it| it.epoch == known.epoch || known.epoch == epoch)?
                        .table,
                )
            }
        };
        let is_kept = known.verdict(epoch, txid, table.epoch_at(txid))?;
        self.count(match is_kept {
            true if known.epoch == epoch => "early responses released",
            true => "early responses released in a later epoch",
            false => "early responses refused",
        });
        Some(is_kept)
    }
}
