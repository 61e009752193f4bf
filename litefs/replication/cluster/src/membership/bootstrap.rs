//! Finds all nodes that may belong to a new cluster, and creates the cluster if this node is
//! chosen.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context;
use litefs_consensus::{Durability, Reform};

use super::{Answer, Members};
use crate::election::Election;
use crate::inheritance;
use crate::ports::Ports;
use litefs_protocol::beginning::{Adopted, Beginner, Newcomer, beginner, first_voter_count};
use litefs_rpc::cluster::{DbPosition, NamedPeer, Overview, show_id};
use litefs_store::data_dir::ADOPTS_NOTHING;

/// How long a node that finds no other listens before it begins a cluster. It may be a member's
/// machine with a new disk, and then that cluster calls it.
const LISTEN: Duration = Duration::from_secs(1);
/// How long such a call keeps it waiting.
const CALLED: Duration = Duration::from_secs(10);

/// Whether a node without data may begin a cluster (INV-BEGIN-4).
///
/// INV-BEGIN-4: with the key `adopt`, an empty node begins none while a node that it does not know
/// may have a volume's data. Only a backup or `litefs adopt --nothing` ends that wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EmptyStart {
    Allowed,
    NeedsOrder,
    /// It has found no backup either, and does not ask the store again.
    Waits,
}

impl Members {
    /// Begins a cluster, if that is this node's to do (INV-BEGIN-1).
    pub(crate) async fn begin(&mut self, overviews: Vec<Answer>) -> anyhow::Result<()> {
        let election = &self.election.clone();
        if overviews.is_empty() && self.times.started_at.elapsed() < LISTEN {
            return Ok(());
        }
        let mut peers = Vec::new();
        for (url, overview) in overviews {
            let overview = overview.with_context(|| {
                format!(
                    "waiting for {url} before a cluster is begun: start it, or remove it from \
                     lease.peers. If it is a stopped Machine that you destroy, restart this node"
                )
            })?;
            peers.push(overview);
        }
        let me = show_id(self.election.node_id());
        let own = Newcomer {
            is_candidate: election.is_candidate(),
            progress: progress(&self.ports),
            databases: self.ports.positions().len() as u64,
            has_cluster_id: self.ports.cluster_id().is_some(),
            adopted: by_name(&adopted(&self.ports)),
            names: Some(peers.iter().map(|peer| peer.node.id.clone()).collect()),
        };
        let found = self.find_all(&me, peers).await?;
        let waits = self.file.empty_start != EmptyStart::Allowed
            && (own.databases, own.has_cluster_id) == (0, false)
            && !adopts_nothing(&self.ports)
            && !found.values().any(|other| other.adopts_nothing);
        let asks_backup = !waits || self.file.empty_start != EmptyStart::Waits;
        let mut all: BTreeMap<String, Newcomer> = found
            .iter()
            .map(|(id, o)| (id.clone(), newcomer(o)))
            .collect();
        all.insert(me.clone(), own);
        let seen = found.values().map(Overview::newest_epoch).max();
        let is_called = (election.cluster.since_misdirected()).is_some_and(|ago| ago < CALLED);
        match beginner(&me, &all) {
            Beginner::This if is_called => anyhow::bail!(
                "a cluster has a member with this node's address and host name, so this node begins \
                 no cluster, and waits for an invitation of that primary"
            ),
            // Filling takes long, so the next look asks the other nodes again.
            Beginner::This if asks_backup && self.fill_from_backup(found.values()).await? => Ok(()),
            Beginner::This if waits => {
                self.file.empty_start = EmptyStart::Waits;
                anyhow::bail!(
                    "waiting for the node whose volume has the data (`adopt`), because all nodes so \
                     far are empty: start it. If the application is new, run `litefs adopt \
                     --nothing` on one node"
                )
            }
            Beginner::This => {
                let candidate_count = all.values().filter(|node| node.is_candidate).count();
                let witness_count = found.values().filter(|node| node.is_witness).count();
                let voter_count = first_voter_count(candidate_count, witness_count);
                let seen = seen.unwrap_or_default();
                begin_cluster(election, seen, voter_count, self.file.durability).await
            }
            Beginner::Other(_) => Ok(()),
            Beginner::Behind { node, db } => anyhow::bail!(
                "{} has a newer copy of {db} from LiteFS 0.5, so this node begins no cluster. \
                 Start the former primary as a candidate. If it is gone, start the node whose \
                 databases are to win without lease.peers: the others join it",
                found[&node].node.url
            ),
            Beginner::Unaware(id) => {
                let other = &found[&id].node;
                anyhow::bail!(
                    "{} at {} does not name this node in its lease.peers: this node begins no cluster, and joins the one that \
                     is begun there",
                    other.hostname,
                    other.url
                )
            }
        }
    }

    /// Restores the backup's databases, if no node has a past and `backup.restore` asks for that.
    /// Returns whether it did.
    async fn fill_from_backup(
        &self,
        others: impl Iterator<Item = &Overview>,
    ) -> anyhow::Result<bool> {
        let (ports, mut others) = (&self.ports, others);
        let has_past = others.any(|other| other.database_count > 0 || other.cluster_id.is_some());
        let backup = ports.store.backup.get().cloned();
        let Some(backup) = backup.filter(|_| ports.cluster_id().is_none()) else {
            return Ok(false);
        };
        let store = ports.store.clone();
        tokio::task::spawn_blocking(move || backup.seed(&store, has_past)).await?
    }

    /// Finds the nodes that these name, and those that they name.
    async fn find_all(
        &self,
        me: &str,
        mut open: Vec<Overview>,
    ) -> anyhow::Result<BTreeMap<String, Overview>> {
        let mut found = BTreeMap::new();
        while let Some(node) = open.pop() {
            if node.is_member {
                // If a direct peer knew a primary, this node would follow it already.
                let next = match node.primary {
                    Some(_) => "this node joins it once one of its lease.peers has joined",
                    None => {
                        "it has no primary now: start more of its nodes, or run `litefs cluster \
                         recover` if they are gone for good"
                    }
                };
                anyhow::bail!("{} is a member of a cluster; {next}", node.node.url);
            }
            for NamedPeer { url, id } in node.peers.iter().flatten() {
                let (host, at) = (&node.node.hostname, &node.node.url);
                let waiting = || {
                    format!(
                        "waiting for {url} to answer before a cluster is begun: {host} at {at} names it in lease.peers. If that \
                         lasts, start it, or remove it there"
                    )
                };
                let id = id.as_deref().with_context(|| {
                    format!(
                        "waiting for {host} at {at} to reach {url}, which is in its lease.peers. \
                         If that lasts, start that node, or remove it there"
                    )
                })?;
                let is_known = id == me
                    || id == node.node.id
                    || found.contains_key(id)
                    || open.iter().any(|other| other.node.id == id);
                if !is_known {
                    let overview = self.election.peers.overview(url).await;
                    let overview = overview.with_context(waiting)?;
                    anyhow::ensure!(
                        overview.node.id == id,
                        "{}; another node answers there",
                        waiting()
                    );
                    open.push(overview);
                }
            }
            found.insert(node.node.id.clone(), node);
        }
        Ok(found)
    }
}

/// Makes this node a cluster of one. `seen` is the newest epoch of the nodes that will join.
/// Unless the durability is `async`, writes wait until there are `voter_count` voters.
pub(super) async fn begin_cluster(
    election: &Election,
    seen: u64,
    voter_count: usize,
    durability: Durability,
) -> anyhow::Result<()> {
    let ports = &election.ports;
    let origin = ports.store.backup.get().and_then(|it| it.origin());
    let commands = inheritance::first_commands(origin, durability)?;
    let id = match ports.cluster_id() {
        Some(id) => id,
        None => {
            let id = format!("LFSC{:016X}", rand::random::<u64>());
            ports.adopt_cluster_id(&id)?;
            id
        }
    };
    tracing::info!(cluster = id, "beginning a cluster");
    let is_durable = commands.iter().any(inheritance::is_durable);
    (ports.data_dir).set_founding(is_durable.then_some(voter_count))?;
    election.cluster.initialize(id).await?;
    for command in commands {
        election.cluster.propose(command).await?;
    }
    match seen.max(ports.newest_epoch()) > 1 {
        true => skip_epochs(election, seen).await,
        false => Ok(()),
    }
}

/// Takes a cluster of one past an epoch, and past this node's own. Raft begins with epoch 1,
/// and databases refuse an epoch older than one that they have seen.
pub(super) async fn skip_epochs(election: &Election, seen: u64) -> anyhow::Result<()> {
    let reform = Reform {
        epoch: seen.max(election.ports.newest_epoch()),
        ..Reform::default()
    };
    Ok(election.cluster.reform(reform).await?)
}

pub(crate) fn adopts_nothing(ports: &Ports) -> bool {
    ports.data_dir.file(ADOPTS_NOTHING).exists()
}

/// Returns how far a node's databases have come: its accepted epoch, and the sum of their TXIDs.
pub(crate) fn progress(ports: &Ports) -> (u64, u64) {
    let txids = ports.store.all().into_iter().map(|db| db.pos().txid.0);
    let accepted = ports.epochs.accepted();
    (accepted, txids.fold(0, u64::saturating_add))
}

/// Lists the databases of a node that has never seen an epoch. They came from LiteFS 0.5, or from
/// a volume.
pub(crate) fn adopted(ports: &Ports) -> Vec<DbPosition> {
    if ports.newest_epoch() > 0 {
        return Vec::new();
    }
    let open = ports.store.all().into_iter().map(|db| {
        let at = db.published();
        (db.name().clone(), at.pos, at.timestamp_ms)
    });
    let removed = ports.store.all_ended().into_iter();
    open.chain(removed.map(|(name, ended)| (name, ended.pos, ended.when_ms)))
        .filter(|(_, pos, _)| pos.txid.0 > 0)
        .map(|(name, pos, committed_ms)| DbPosition {
            name: name.to_string(),
            pos: pos.to_string(),
            committed_ms,
        })
        .collect()
}

fn by_name(databases: &[DbPosition]) -> BTreeMap<String, Adopted> {
    let entry = |db: &DbPosition| {
        let (pos, committed_ms) = (db.pos.parse().ok()?, db.committed_ms);
        Some((db.name.clone(), Adopted { pos, committed_ms }))
    };
    databases.iter().filter_map(entry).collect()
}

fn newcomer(overview: &Overview) -> Newcomer {
    let names = |peers: &Vec<NamedPeer>| -> BTreeSet<String> {
        peers.iter().filter_map(|peer| peer.id.clone()).collect()
    };
    Newcomer {
        is_candidate: overview.candidate,
        progress: overview.progress(),
        databases: overview.database_count,
        has_cluster_id: overview.cluster_id.is_some(),
        adopted: by_name(&overview.adopted),
        names: overview.peers.as_ref().map(names),
    }
}
