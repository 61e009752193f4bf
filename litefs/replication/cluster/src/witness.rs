//! A witness: a voter without a mount and without databases (adr/0013).
//!
//! To Raft it is an ordinary voter. If it is elected, it passes the lead on at once. It follows no
//! stream. Every few seconds it notes the primary's positions, and it shows that note to the winner
//! of an election (`protocol::witness`).

use std::sync::Arc;
use std::time::Duration;

use crate::election::Election;
use litefs_protocol::witness::Floor;
use litefs_rpc::cluster::FenceReply;
use litefs_store::Store;
use litefs_store::data_dir::{DataDir, Witnessed};

/// How often the primary is asked. An answer is written down only when the next one arrives, so
/// a replica that lags by less than this can always take over.
const NOTE_INTERVAL: Duration = Duration::from_secs(5);

/// Refuses to make a witness of a node whose copies may have counted for commits.
pub(crate) fn check_is_empty(store: &Store, data_dir: &DataDir) -> anyhow::Result<()> {
    anyhow::ensure!(
        store.all().is_empty() && data_dir.accepted_epoch() == 0,
        "lease.witness: data.dir belongs to a node with databases: give the witness an empty one"
    );
    Ok(())
}

/// Notes the primary's positions. Runs until the process ends.
pub(crate) async fn keep_notes(election: Arc<Election>) {
    let mut last = None;
    loop {
        #[expect(clippy::disallowed_methods, reason = "periodic work")]
        tokio::time::sleep(NOTE_INTERVAL).await;
        let now = ask_primary(&election).await;
        let Some(aged) = now.and_then(|now| last.replace(now)) else {
            continue;
        };
        let data_dir = election.ports.data_dir.clone();
        let written = tokio::task::spawn_blocking(move || data_dir.set_witnessed(&aged)).await;
        if let Ok(Err(error)) = written {
            tracing::error!(error = format!("{error:#}"), "note the primary's positions");
        }
    }
}

async fn ask_primary(election: &Election) -> Option<Witnessed> {
    let view = election.view_with_addresses();
    let url = view.leader?.1.url;
    let status = election.peers.positions(&url).await.ok()?;
    let is_ours = status.cluster_id == Some(election.cluster.cluster_id());
    let positions = status.databases.into_iter().map(|db| (db.name, db.pos));
    (status.is_primary && is_ours).then(|| Witnessed {
        epoch: status.epoch,
        positions: positions.collect(),
    })
}

/// Gives the lead to a candidate. The caller tries again as long as this node leads, and keeps the
/// last warning in `said`.
pub(crate) async fn pass_lead_on(election: &Election, said: &mut String) {
    let view = election.view_with_addresses();
    let candidates = view.voters.iter().map(|(id, member)| {
        Box::pin(async move {
            let overview = election.peers.overview(&member.url).await?;
            anyhow::ensure!(overview.candidate, "no candidate answers");
            Ok(*id)
        })
    });
    let passed = async {
        let (first, _) = futures_util::future::select_ok(candidates).await?;
        anyhow::Ok(election.cluster.transfer(first).await?)
    };
    let what = match election.is_witness() {
        true => "this witness was elected",
        false => "this node was elected with lease.candidate: false",
    };
    let error = passed.await.err().map(|error| format!("{error:#}"));
    match &error {
        None => tracing::info!("{what}, and passed the lead on"),
        Some(error) if error == said => {}
        Some(error) => tracing::warn!(error, "{what}, and waits for a candidate to take the lead"),
    }
    *said = error.unwrap_or_default();
}

/// Reads the note in a witness's answer to the winner of an election.
pub(crate) fn floor_in(reply: &FenceReply) -> anyhow::Result<Option<Floor>> {
    let Some(Witnessed { epoch, positions }) = &reply.witnessed else {
        return Ok(None);
    };
    let databases = positions
        .iter()
        .map(|(db, pos)| Ok((db.parse()?, pos.parse()?)));
    Ok(Some(Floor {
        epoch: *epoch,
        databases: databases.collect::<anyhow::Result<_>>()?,
    }))
}
