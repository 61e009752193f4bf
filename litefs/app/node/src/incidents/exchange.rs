//! Exchanges facts of incidents with other nodes.
//!
//! A node sends its new facts to the primary and the voters, so they outlive its volume. A node
//! that is asked for the incidents first exchanges facts with all members.
//!
//! Only the node that asks converts times between the two clocks, because only it knows the round
//! trip. So it sends its own facts in a second request.

use std::collections::BTreeMap;

use anyhow::ensure;
use futures_util::future::join_all;
use litefs_incident::{Incident, What};

use super::Recorder;
use crate::ask;
use litefs_api::incidents::{Facts, Incidents};
use litefs_api::releases::newest_first;
use litefs_base::clock;
use litefs_rpc::NodeError;

/// The bytes of facts in one request. With the ids, it stays below the limit of a body.
const MAX_SENT_LEN: usize = 32 << 10;
/// So many requests carry a whole journal.
const MAX_REQUEST_COUNT: usize = 10;
/// Clocks that differ by less count as equal.
const SAME_CLOCK_MS: i64 = 500;

/// Host names by address. A name is empty if it is not known.
type Nodes = BTreeMap<String, String>;

/// Returns how far this node's clock is ahead of another. That one showed `theirs_ms` at some
/// moment of a round trip that began at `sent_ms`.
fn ahead_ms(sent_ms: i64, trip_ms: i64, theirs_ms: i64) -> i64 {
    let ahead_ms = (sent_ms + trip_ms / 2)
        .saturating_sub(theirs_ms)
        .max(-i64::MAX);
    if ahead_ms.abs() > trip_ms / 2 + SAME_CLOCK_MS {
        ahead_ms
    } else {
        0
    }
}

impl Recorder {
    /// Returns the nodes that keep this node's facts.
    pub(super) fn keepers(&self) -> Nodes {
        let voters = self.election.iter().flat_map(|e| e.voter_urls());
        let urls = voters.chain(self.target.borrow().clone());
        (urls.map(|url| (url.trim_end_matches('/').to_owned(), String::new()))).collect()
    }

    fn members(&self) -> Nodes {
        let mut nodes = self.keepers();
        if let Some(election) = &self.election {
            let view = election.view_with_addresses();
            let members = view.voters.into_iter().chain(view.learners);
            let others = members.filter(|(id, m)| *id != election.node_id() && !m.url.is_empty());
            nodes.extend(others.map(|(_, m)| (m.url.trim_end_matches('/').to_owned(), m.hostname)));
        }
        nodes
    }

    /// Returns the nodes with which the exchange has failed.
    pub(super) async fn exchange_with(&self, nodes: Nodes) -> Vec<String> {
        let each = nodes.into_iter().map(|(url, name)| async move {
            let error = self.exchange_at(&url).await.err()?;
            tracing::debug!(
                error = format!("{error:#}"),
                "cannot exchange facts of incidents"
            );
            Some(if name.is_empty() { url } else { name })
        });
        join_all(each).await.into_iter().flatten().collect()
    }

    async fn exchange_at(&self, url: &str) -> anyhow::Result<()> {
        let mut ours = self.offer(Vec::new());
        ensure!(ours.cluster_id.is_some(), "this node has joined no cluster");
        for _ in 0..MAX_REQUEST_COUNT {
            let (sent_ms, began_ms) = (clock::wall_ms(), clock::boot_ms());
            let theirs = ask::exchange_facts(&self.peers, url, &ours).await?;
            let ahead_ms = ahead_ms(sent_ms, clock::boot_ms() - began_ms, theirs.now_ms);
            self.take(theirs.facts, ahead_ms);
            // The other node drops facts that are too old for it. They are not offered twice.
            let offered = ours.facts.iter().map(|fact| fact.id);
            let known = Vec::from_iter(theirs.known.into_iter().chain(offered));
            let mut missing = self.state.lock().journal.missing(&known, MAX_SENT_LEN);
            if missing.is_empty() {
                break;
            }
            for fact in &mut missing {
                fact.time_ms = fact.time_ms.saturating_sub(ahead_ms);
            }
            ours = self.offer(missing);
        }
        Ok(())
    }

    fn offer(&self, facts: Vec<litefs_incident::Fact>) -> Facts {
        let known = self
            .state
            .lock()
            .journal
            .facts()
            .iter()
            .map(|f| f.id)
            .collect();
        Facts {
            cluster_id: self.ports.cluster_id(),
            now_ms: clock::wall_ms(),
            known,
            facts,
        }
    }

    fn take(&self, facts: Vec<litefs_incident::Fact>, shift_ms: i64) {
        let mut state = self.state.lock();
        if state.journal.merge(facts, shift_ms) {
            self.note_change(&mut state);
        }
    }

    /// Asks the other nodes for their facts, and derives the incidents.
    pub(crate) async fn incidents(&self) -> Result<Incidents, NodeError> {
        self.collect();
        let unreached = self.exchange_with(self.members()).await;
        let releases = self.ledger.report().releases;
        let mut incidents = self.state.lock().journal.incidents();
        super::deploys::add(&mut incidents, &releases);
        Ok(Incidents {
            time_ms: clock::wall_ms(),
            unreached,
            incidents,
            deploys: newest_first(&releases).cloned().collect(),
        })
    }

    /// Ends the incident of a silent node that is gone for good, and returns its record.
    pub(crate) async fn dismiss(&self, id: String) -> Result<Incident, NodeError> {
        let find = |all: Vec<Incident>| {
            let found = all.into_iter().find(|it| it.is_called(&id));
            found.ok_or_else(|| NodeError::NoIncident(id.clone()))
        };
        let incident = find(self.incidents().await?.incidents)?;
        if incident.ended_ms.is_some() {
            return Ok(incident);
        }
        let silence = (self.state.lock().journal.silences()).find(|it| it.incident == incident.id);
        let silence = silence.ok_or_else(|| NodeError::Conflict {
            what: format!("incident {} is not about a silent node", incident.id),
            remedy: "remove its cause, and it ends by itself".to_owned(),
        })?;
        let (id, name) = (silence.id, silence.hostname);
        self.node.hooks.observations.note(What::Gone { id, name });
        self.collect();
        self.exchange_with(self.keepers()).await;
        find(self.state.lock().journal.incidents())
    }

    /// Takes another node's facts, and returns those that it lacks.
    ///
    /// # Errors
    /// That node is of another cluster.
    pub(crate) fn exchange(&self, theirs: Facts) -> Result<Facts, NodeError> {
        if theirs.cluster_id.is_none() || theirs.cluster_id != self.ports.cluster_id() {
            return Err(NodeError::Conflict {
                what: "the facts are of another cluster".to_owned(),
                remedy: "correct lease.peers".to_owned(),
            });
        }
        self.collect();
        self.take(theirs.facts, 0);
        let missing = self.state.lock().journal.missing(&theirs.known, usize::MAX);
        Ok(self.offer(missing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_difference_that_the_round_trip_cannot_explain_shifts_times() {
        assert_eq!(ahead_ms(10_000, 300, 10_290), 0);
        assert_eq!(ahead_ms(10_000, 60_000, 10_001), 0, "this node was paused");
        assert_eq!(ahead_ms(10_000, 200, 3_610_100), -3_600_000);
        assert_eq!(ahead_ms(0, 0, i64::MIN), i64::MAX);
    }
}
