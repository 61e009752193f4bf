//! Puts a revision of the releases into Raft.

use std::time::Duration;

use anyhow::{Context, ensure};
use litefs_consensus::Command;
use tokio::time::timeout;

use litefs_cluster::ledger::ReleaseLedger;
use litefs_cluster::tasks::Elected;
use litefs_rpc::deploys::Releases;

/// How long Raft, or a primary that has nothing to wait for, may take.
pub(crate) const REPLY: Duration = Duration::from_secs(5);

/// Proposes the next revision, and waits until the ledger has it.
pub(crate) async fn propose(
    elected: &Elected,
    ledger: &ReleaseLedger,
    next: Releases,
) -> anyhow::Result<()> {
    let command = Command::SetReleases(next.revision, serde_json::to_value(&next)?);
    timeout(REPLY, elected.election.cluster.propose(command)).await??;
    until_revision(ledger, next.revision).await?;
    ensure!(
        *ledger.releases() == next,
        "the releases have changed meanwhile"
    );
    Ok(())
}

pub(crate) async fn until_revision(ledger: &ReleaseLedger, revision: u64) -> anyhow::Result<()> {
    let mut changes = ledger.changes();
    while ledger.releases().revision < revision {
        timeout(REPLY, changes.changed())
            .await
            .context("wait for the primary's releases")??;
    }
    Ok(())
}

/// Notes that a database has been replaced, so that the next start migrates it. Blocks.
pub(crate) fn note_replacement(elected: &Elected, ledger: &ReleaseLedger) {
    let releases = ledger.releases();
    // A restore that ends an open deploy goes back to the data of the current release.
    if releases.is_replaced || releases.open.is_some() || releases.current().is_none() {
        return;
    }
    let proposing = propose(elected, ledger, releases.with_replaced());
    if let Err(error) = tokio::runtime::Handle::current().block_on(proposing) {
        tracing::warn!(
            error = format!("{error:#}"),
            "the next start may not migrate the new database; `litefs deploy` does"
        );
    }
}
