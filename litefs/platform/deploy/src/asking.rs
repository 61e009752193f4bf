//! Changes the releases: a node's requests to the primary, and the primary's proposals to Raft.

use std::time::Duration;

use anyhow::{bail, ensure};

use crate::history::Releases;
use crate::host::{Cluster, until};
use crate::messages::{DeployStep, Reply};
use crate::serving::Stage;

/// How long Raft, or a primary that has nothing to wait for, may take.
pub(crate) const REPLY: Duration = Duration::from_secs(5);

/// Proposes the next revision, and waits until the ledger has it.
pub(crate) async fn propose(cluster: &impl Cluster, next: &Releases) -> anyhow::Result<()> {
    tokio::select! {
        biased;
        submitted = cluster.submit(next) => submitted?,
        () = cluster.sleep(REPLY) => bail!("Raft has not answered"),
    }
    until_revision(cluster, next.revision).await?;
    ensure!(
        *cluster.ledger().releases() == *next,
        "the releases have changed meanwhile"
    );
    Ok(())
}

async fn until_revision(cluster: &impl Cluster, revision: u64) -> anyhow::Result<()> {
    let has_it = || cluster.ledger().releases().revision >= revision;
    ensure!(
        until(cluster, REPLY, has_it).await,
        "the primary's releases have not arrived"
    );
    Ok(())
}

/// Asks the primary, which may be this node. Returns once this node has its releases.
pub(crate) async fn ask(cluster: &impl Cluster, wish: DeployStep) -> anyhow::Result<Reply> {
    let reply = cluster.send(wish).await?;
    until_revision(cluster, reply.revision).await?;
    Ok(reply)
}

/// Grants the part of a wish that concerns the releases. The caller moves the role.
pub(crate) async fn grant(
    cluster: &impl Cluster,
    node: u64,
    wish: &DeployStep,
) -> anyhow::Result<Reply> {
    let (ledger, releases) = (cluster.ledger(), cluster.ledger().releases());
    ensure!(ledger.leads(), "this node is not the primary");
    match wish {
        DeployStep::Claim(release) => ensure!(
            ledger.grant_claim(release, node, cluster.uptime()),
            "another node deploys this release"
        ),
        DeployStep::Note(record) => {
            ensure!(releases.open.is_none(), "another deploy is under way");
            propose(cluster, &releases.with_ended(record.clone())).await?;
        }
        DeployStep::Restored(no) => {
            ensure!(
                ledger.own().stage != Stage::Deploying,
                "the primary is deploying a release"
            );
            propose(cluster, &releases.with_restored(*no, ledger.wall_ms())).await?;
        }
        DeployStep::Role(_) => {}
    }
    Ok(Reply {
        revision: ledger.releases().revision,
    })
}

/// Notes that a database has been replaced, so that the next start migrates it.
pub(crate) async fn note_replacement(cluster: &impl Cluster) -> anyhow::Result<()> {
    let releases = cluster.ledger().releases();
    // A restore that ends an open deploy goes back to the data of the current release.
    if releases.is_replaced || releases.open.is_some() || releases.current().is_none() {
        return Ok(());
    }
    propose(cluster, &releases.with_replaced()).await
}
