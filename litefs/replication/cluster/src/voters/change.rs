//! Changes the voters without losing a commit (INV-QUORUM-4).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Context;
use litefs_consensus::NodeId;
use litefs_ltx::Pos;

use super::Voters;
use crate::election::LOOK;
use crate::fence::read_reply;
use litefs_base::DbName;
use litefs_protocol::members;
use litefs_protocol::timing::FENCE_PATIENCE;
use litefs_protocol::witness::may_change_voters;

/// How long future voters may take to catch up.
const CATCH_UP: Duration = Duration::from_secs(2);

impl Voters {
    /// Changes the voters to `goal` (ids and addresses), once a majority of them has all commits so
    /// far. Later commits wait for that majority too (INV-QUORUM-4).
    ///
    /// # Errors
    /// Too few nodes catch up, or the change fails.
    pub(crate) async fn change_voters(
        &self,
        goal: BTreeMap<NodeId, String>,
        change: impl Future<Output = Result<(), litefs_consensus::Error>>,
    ) -> anyhow::Result<()> {
        let _one = self.changing.lock().await;
        let ids: BTreeSet<NodeId> = goal.keys().copied().collect();
        let epoch = self.node.epoch();
        self.election.quorum.expect_voters(Some(ids.clone()));
        let caught_up = self.until_caught_up(epoch, &goal).await;
        let is_begun = caught_up.is_ok();
        let changed = match caught_up {
            Ok(()) => change.await.context("change the voters"),
            Err(error) => Err(error),
        };
        // The view that commits use may show the change a little later.
        let mut views = self.cluster.watch();
        let known = views.wait_for(|view| view.voter_sets == [ids.clone()]);
        if is_begun {
            let _ = tokio::time::timeout(CATCH_UP, known).await;
        }
        self.election.quorum.expect_voters(None);
        changed
    }

    /// Waits until a majority of these nodes has on disk what this node has now.
    async fn until_caught_up(
        &self,
        epoch: u64,
        goal: &BTreeMap<NodeId, String>,
    ) -> anyhow::Result<()> {
        let floor: BTreeMap<DbName, Pos> = self.ports.positions().into_iter().collect();
        let request = self.election.request(epoch);
        let deadline = Instant::now() + CATCH_UP + self.peers.slack() * 2;
        loop {
            anyhow::ensure!(self.election.is_primary_in(epoch), "the epoch ended");
            // This node counts, because its disk has all commits.
            let others = goal.iter().filter(|(id, _)| **id != self.node.node_id);
            let asked = others.map(|(id, url)| async {
                let reply = self.peers.fence(url, &request, FENCE_PATIENCE).await?;
                let report = read_reply(*id, &reply)?;
                let is_witness = reply.witnessed.is_some();
                anyhow::Ok((members::is_caught_up(&report, epoch, &floor), is_witness))
            });
            let answers = futures_util::future::join_all(asked).await;
            let caught_up = answers
                .iter()
                .filter(|a| matches!(a, Ok((true, false))))
                .count();
            let witnesses = answers.iter().filter(|a| matches!(a, Ok((_, true))));
            let here = usize::from(goal.contains_key(&self.node.node_id));
            if may_change_voters(caught_up + here, witnesses.count(), goal.len()) {
                return Ok(());
            }
            anyhow::ensure!(
                Instant::now() < deadline,
                "the voters stay unchanged: only {caught_up} of the other future voters have all \
                 commits on disk"
            );
            #[expect(clippy::disallowed_methods, reason = "polls other nodes")]
            tokio::time::sleep(LOOK).await;
        }
    }
}
