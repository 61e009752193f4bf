//! `litefs cluster recover`: the survivors become the voters when the majority is gone for good.
//!
//! The survivor with the newest Raft log replaces the members (`litefs_consensus::Reform`). An
//! ordinary takeover follows, so the primary begins with the newest copy of each database among
//! them.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use futures_util::future::join_all;
use litefs_consensus::{Command, Durability, NodeId, Reform, View};

use super::bootstrap::begin_cluster;
use crate::election::Election;
use crate::peers::Peers;
use crate::voters::joining::Joining;
use crate::voters::names;
use litefs_rpc::cluster::{Overview, parse_id};
use litefs_rpc::layout::check_is_lost;
use litefs_types::observation::What;

/// Goes on with the nodes that answer. `own` is this node's overview. Each of `expected` must
/// answer, because the operator has agreed to the loss of the others only.
///
/// Returns the address of the survivor that must do this instead, if there is one.
///
/// # Errors
/// The cluster needs no recovery, or a survivor cannot take part.
pub(crate) async fn recover(
    election: &Election,
    own: Overview,
    (expected, is_forced): (&[String], bool),
    joining: &Joining,
    durability: Durability,
) -> anyhow::Result<Option<String>> {
    let (view, hostname) = (election.view_with_addresses(), &election.me.hostname);
    let survivors = find_survivors(&election.peers, &view, own, joining, is_forced).await?;
    for id in expected {
        let answers = survivors.contains_key(&parse_id(id)?);
        anyhow::ensure!(answers, "node {id} does not answer {hostname}");
    }
    let rank = |node: &&Overview| (node.process.log_end, node.candidate, node.progress());
    let first = survivors.values().max_by_key(rank).context("no survivor")?;
    if rank(&first) > rank(&&survivors[&election.node_id()]) {
        return Ok(Some(first.node.url.clone()));
    }
    let epoch = survivors.values().map(Overview::newest_epoch).max();
    let epoch = epoch.unwrap_or_default();
    if !election.cluster.is_initialized() {
        let is_candidate = election.is_candidate();
        anyhow::ensure!(is_candidate, "no candidate has survived: start one");
        return (begin_cluster(election, epoch, 1, durability).await).map(|()| None);
    }
    let is_there = |id: &NodeId| survivors.get(id).is_some_and(|node| node.is_member);
    let present: BTreeSet<NodeId> = view.voters.keys().copied().filter(is_there).collect();
    anyhow::ensure!(
        !view.is_quorum(&present),
        "a majority of the voters answers, so they can elect a primary: see their logs"
    );
    let members = view.voters.iter().chain(&view.learners);
    let (stay, gone): (BTreeMap<_, _>, BTreeMap<_, _>) = members
        .map(|(id, member)| (*id, member.clone()))
        .partition(|(id, _)| is_there(id));
    let voters: BTreeSet<NodeId> = (stay.keys().copied())
        .filter(|id| survivors[id].candidate)
        .collect();
    anyhow::ensure!(
        !voters.is_empty(),
        "no candidate among the members has survived"
    );
    tracing::warn!(
        survivors = names(stay.values()),
        lost = names(gone.values()),
        "recovering: the cluster goes on without its majority"
    );
    (election.ports.node.hooks.observations).note(What::Recovered);
    let (lost, standbys): (BTreeMap<_, _>, BTreeMap<_, _>) =
        (gone.into_iter()).partition(|(id, _)| view.voters.contains_key(id));
    let departed = standbys
        .into_iter()
        .map(|(id, m)| Command::SetDeparted(id, m));
    let expel = Command::Expel(lost.into_keys().collect());
    let reform = Reform {
        voters,
        members: stay,
        epoch,
        commands: departed.chain([expel]).collect(),
    };
    election.cluster.reform(reform).await?;
    Ok(None)
}

/// Asks the members and the nodes of `lease.peers`. Returns those of this cluster, by id.
async fn find_survivors(
    peers: &Peers,
    view: &View,
    own: Overview,
    joining: &Joining,
    is_forced: bool,
) -> anyhow::Result<BTreeMap<NodeId, Overview>> {
    anyhow::ensure!(own.cluster_id.is_some(), "this node belongs to no cluster");
    let members = view.voters.values().chain(view.learners.values());
    let mut urls: BTreeSet<String> = members.map(|member| member.url.clone()).collect();
    urls.extend(joining.named().into_iter().map(|peer| peer.url));
    urls.retain(|url| !url.is_empty());
    let answers = join_all(urls.iter().map(|url| peers.overview(url))).await;
    for error in answers.iter().filter_map(|it| it.as_ref().err()) {
        check_is_lost(&format!("{error:#}"), is_forced).map_err(anyhow::Error::msg)?;
    }
    let answers = answers.into_iter().flatten();
    let mut found: Vec<Overview> = answers.filter(|o| o.cluster_id == own.cluster_id).collect();
    found.push(own);
    let mut survivors = BTreeMap::new();
    for node in found {
        let name = &node.node.hostname;
        anyhow::ensure!(!node.is_primary, "the cluster has a primary, {name}");
        anyhow::ensure!(
            node.process.is_settled,
            "{name} has another address than before, and waits: see its log"
        );
        survivors.insert(parse_id(&node.node.id)?, node);
    }
    Ok(survivors)
}
