//! Makes the key `durability` of litefs.yml count in a running cluster.
//!
//! The cluster switches once the files of all voters agree. So one forgotten file weakens nothing in
//! a failover, and a rolling restart switches once. `ClusterState::durability_with_file` says when
//! an operator's command stays in force.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use litefs_base::complaint::is_news;
use litefs_config::{parse_durability, show_durability};
use litefs_consensus::{Command, View};
use litefs_types::Durability;

use super::Members;

/// The least time between two questions to the voters.
const PAUSE: Duration = Duration::from_millis(500);

/// A voter that is not known to ask for this node's durability.
struct Dissent {
    /// The step that ends the dissent.
    obstacle: String,
    asks_for_safe: bool,
}

fn is_safe(durability: Durability) -> bool {
    matches!(durability, Durability::Gated | Durability::Quorum)
}

impl Members {
    /// Switches to the durability of the files, if they have changed. Only the primary calls this.
    pub(super) async fn follow_files(&mut self) -> anyhow::Result<()> {
        let (cluster, file) = (self.election.cluster.clone(), self.file.durability);
        let view = self.election.view_with_addresses();
        if view.state.file_durability == Some(file)
            || !view.is_current
            || self.node.is_founding()
            || (self.times.compared_at).is_some_and(|at| at.elapsed() < PAUSE)
        {
            return Ok(());
        }
        let (dissent, name) = (self.find_dissent(&view).await, show_durability(file));
        self.times.compared_at = Some(Instant::now());
        let state = cluster.view().state;
        let is_change = state.durability_with_file(file) != state.durability;
        if let Some(Dissent { obstacle, .. }) = dissent.first() {
            // Voters with and without a proxy have different defaults. `quorum` serves both.
            let all_are_safe = is_safe(file) && dissent.iter().all(|it| it.asks_for_safe);
            // Once `quorum` is noted, `async` is an operator's choice.
            let is_left = state.durability == Durability::Async
                && state.file_durability != Some(Durability::Quorum);
            if is_change && all_are_safe && is_left {
                let (db, value) = (None, Some(Durability::Quorum));
                cluster
                    .propose(Command::SetDurability { db, value })
                    .await?;
                tracing::info!("the durability is now `quorum`: no voter's file asks for less");
                self.ports.hold_commits().await;
                // Without this note, it would count as an operator's choice, and stay for good.
                (cluster.propose(Command::NoteFileDurability(Durability::Quorum))).await?;
            } else if is_change && is_news("switch the durability", obstacle) {
                let now = show_durability(state.durability);
                tracing::warn!(
                    "litefs.yml asks for the durability `{name}`, and the cluster keeps `{now}` \
                     until all voters do: {obstacle}"
                );
            }
            return Ok(());
        }
        if is_change {
            let (db, value) = (None, Some(file));
            cluster
                .propose(Command::SetDurability { db, value })
                .await?;
            tracing::info!("the durability is now `{name}`, as the files of all voters ask");
        }
        cluster.propose(Command::NoteFileDurability(file)).await?;
        self.ports.hold_commits().await;
        Ok(())
    }

    /// Lists the voters that are not known to ask for this node's durability.
    async fn find_dissent(&self, view: &View) -> Vec<Dissent> {
        let own = &show_durability(self.file.durability);
        let lease = self.election.cluster.timing().lease;
        let others = view.voters.iter().filter(|(id, _)| **id != view.node_id);
        let asked = others.map(|(id, member)| async move {
            let name = &member.hostname;
            // A question to a silent voter would hold up the care of the members.
            let answer = match self.voters.silence_of(*id) < lease {
                true => self.election.peers.overview(&member.url).await.ok(),
                false => None,
            };
            let file = answer.map(|overview| overview.file_durability);
            let obstacle = match &file {
                None => format!("start {name}, or remove it"),
                Some(None) => format!("upgrade litefs on {name}"),
                Some(Some(other)) if other != own => format!(
                    "{name} asks for `{other}`. Write the same value on all nodes, and restart them"
                ),
                Some(Some(_)) => return None,
            };
            let asks_for_safe =
                (file.flatten()).is_some_and(|it| parse_durability(&it).is_ok_and(is_safe));
            Some(Dissent {
                obstacle,
                asks_for_safe,
            })
        });
        let answers = join_all(Vec::from_iter(asked)).await;
        answers.into_iter().flatten().collect()
    }
}
