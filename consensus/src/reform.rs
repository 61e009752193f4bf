//! Gives a cluster new voters without a majority of the old ones.
//!
//! One node writes the new members into its own log, in a much later term, as if a leader had sent
//! and committed them. etcd's `--force-new-cluster` does the same to its files. An ordinary election
//! follows, which only that node can win, because its log is the newest.
//!
//! This breaks Raft's guarantees if the old majority still acts. So the old voters are expelled:
//! INV-RAFT-5: a node refuses the messages of an expelled node, and an expelled node that gets such
//! a refusal stops its Raft.

use std::collections::{BTreeMap, BTreeSet};

use openraft::raft::AppendEntriesRequest;
use openraft::{EntryPayload, Membership};

use crate::cluster::{Cluster, refused, stopped};
use crate::command::{Command, Proposal};
use crate::error::Error;
use crate::member::{Member, NOBODY, NodeId};
use crate::raft::{Entry, LogId, Vote, term_of};

/// How many epochs are skipped. Nodes that are away may have seen later ones than this node.
const EPOCH_GAP: u64 = 1000;

/// The members and settings with which a cluster goes on.
#[derive(Debug, Clone, Default)]
pub struct Reform {
    /// The new voters. This node is one of them in any case.
    pub voters: BTreeSet<NodeId>,
    /// All other members. None of them may have a newer log than this node.
    pub members: BTreeMap<NodeId, Member>,
    /// The newest epoch that any of them has seen.
    pub epoch: u64,
    /// Commands that are committed together with the members.
    pub commands: Vec<Command>,
}

impl Cluster {
    /// Returns the term and the index of the last entry of this node's log. Higher is newer.
    #[must_use]
    pub fn log_end(&self) -> Option<(u64, u64)> {
        let last = self.inner.network.log.last_log_id()?;
        Some((term_of(&last), last.index()))
    }

    /// Replaces the members. Returns once that is on this node's disk; an election follows.
    ///
    /// # Errors
    /// `Refused` if a leader has reached this node meanwhile; `Stopped`.
    pub async fn reform(&self, reform: Reform) -> Result<(), Error> {
        let inner = &self.inner;
        let (mut voters, mut members) = (reform.voters, reform.members);
        voters.insert(inner.node_id);
        members.insert(inner.node_id, inner.me.clone());
        let is_alone = voters.len() == 1;
        let membership = Membership::new(vec![voters], members).map_err(|e| refused(&e))?;
        let mut payloads = vec![EntryPayload::Membership(membership)];
        for command in &reform.commands {
            let proposal = Proposal::new(command).map_err(|e| refused(&e))?;
            payloads.push(EntryPayload::Normal(proposal));
        }
        let _order = inner.promise.order.lock().await;
        let term = reform.epoch.max(self.view().epoch) + EPOCH_GAP;
        let prev_log_id = inner.network.log.last_log_id();
        let indexes = prev_log_id.map_or(0, |last| last.index() + 1)..;
        let entries = payloads.into_iter().zip(indexes).map(|(payload, index)| {
            let log_id = LogId::new_term_index(term, index);
            Entry { log_id, payload }
        });
        let entries: Vec<Entry> = entries.collect();
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(term, NOBODY),
            prev_log_id,
            leader_commit: entries.last().map(|entry| entry.log_id),
            entries,
        };
        match inner.raft.append_entries(request).await {
            Ok(Ok(_)) => {}
            Ok(Err(rejected)) => return Err(refused(&rejected)),
            Err(error) => return Err(refused(&error)),
        }
        if is_alone {
            // A campaign that is under way waits for a response, and none will come.
            inner.raft.trigger().elect(false).await.map_err(stopped)?;
        }
        Ok(())
    }

    /// Says whether the cluster has gone on without another node.
    pub(crate) fn has_expelled(&self, id: NodeId) -> bool {
        self.inner.view.borrow().state.expelled.contains(&id)
    }

    /// Says whether the cluster has gone on without this node. Its Raft has stopped then.
    #[must_use]
    pub fn is_expelled(&self) -> bool {
        *self.inner.network.is_expelled.borrow()
    }
}
