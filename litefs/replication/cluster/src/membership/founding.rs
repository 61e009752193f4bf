//! The time between the beginning of a cluster and the first votes of its other nodes.
//!
//! Raft begins with one voter, which alone is a majority.
//!
//! INV-BEGIN-3: unless the durability is `async`, that node confirms nothing and starts no program
//! until the nodes that were there at the beginning vote. The file `founding` says how many voters
//! that takes, so the wait outlasts a restart.

use std::time::Duration;

use litefs_consensus::{Command, Durability};

use super::Members;
use litefs_protocol::beginning::is_founded;

/// After this time the log says what the node waits for.
const QUIET: Duration = Duration::from_secs(5);

impl Members {
    /// Ends the founding once enough nodes vote. Only the primary calls this.
    pub(super) async fn look_after_founding(&self) -> anyhow::Result<()> {
        let (election, ports) = (&self.election, &self.ports);
        if !self.node.is_founding() {
            return Ok(());
        }
        let (view, first) = (election.cluster.view(), self.file.durability);
        if view.state.durability == Durability::Async && first != Durability::Async {
            // The last run ended before it had set the durability.
            let (db, value) = (None, Some(first));
            let set = Command::SetDurability { db, value };
            election.cluster.propose(set).await?;
        }
        let wanted = (ports.data_dir.founding()).filter(|_| !self.peers.is_empty());
        let waited = self.voters.opened_at.lock().elapsed();
        if !is_founded(wanted.unwrap_or(1), &view.voter_sets, waited) {
            anyhow::ensure!(
                waited < QUIET,
                "this cluster is new, and takes no write until another node has caught up and \
                 votes: start the nodes of lease.peers. To go on with this node alone, restart it \
                 without lease.peers"
            );
            return Ok(());
        }
        let (election, roles) = (election.clone(), self.follower.roles.clone());
        tokio::task::spawn_blocking(move || {
            election.ports.data_dir.set_founding(None)?;
            roles.tell(litefs_protocol::role::Event::Founded);
            election.quorum.confirm_all();
            Ok(())
        })
        .await?
    }
}
