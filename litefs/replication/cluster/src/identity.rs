//! Tells a node that has moved from a copy of its volume.
//!
//! A copy has the id, the votes and the cluster of its original. Only its process differs, and
//! usually its address.
//!
//! INV-COPY-1: a node whose address has changed takes no part in its cluster until it is *settled*.
//! It sends and answers no message of Raft's, and follows no primary. It is settled once its former
//! address does not answer with its id, and one of these holds:
//! - Its `lease.peers` leads it to a settled node of its cluster. Or such a node invites it,
//!   because its own `lease.peers`, or `litefs cluster add`, leads here.
//! - No such node answers at an address that it remembers, and it is the only voter, or its
//!   `lease.peers` leads it to a node that has moved too.
//!
//! INV-COPY-2: of two processes with one id, the one at the address that the cluster lists keeps
//! it. The other one is *barred*: it stops, and its data directory does not start again.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use litefs_consensus::Member;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::election::Election;
use crate::peers::Peers;
use crate::ports::Ports;
use litefs_protocol::copies::{self, Answers, Heard};
use litefs_rpc::cluster::{Invitation, Overview, Process, show_id};
use litefs_store::identity::NEW_NODE;

/// How long a node that has moved looks for its cluster before it logs what it waits for.
const QUIET: Duration = Duration::from_secs(2);

/// What tells this process from others with the same id.
pub struct Identity {
    pub(crate) election: Arc<Election>,
    pub(crate) peers: Peers,
    pub(crate) ports: Arc<Ports>,
    pub(crate) target: watch::Sender<Option<String>>,
    pub(crate) instance: u64,
    pub(crate) started: Instant,
    pub(crate) deployment: litefs_rpc::layout::Deployment,
    /// The address at which the data directory was last used, if that is another one.
    pub(crate) former: Option<String>,
    /// Why this node must stop. A leaf lock.
    pub(crate) barred: Mutex<Option<String>>,
}

/// Returns whether two answers are from two processes with one id.
pub(super) fn are_twins(one: &Overview, other: &Overview) -> bool {
    one.node.id == other.node.id
        && (one.process.instance != other.process.instance || one.node.url != other.node.url)
}

fn is_settled(node: &Overview) -> bool {
    node.process.is_settled
}

fn best_of(nodes: &[Overview]) -> Heard {
    let heard = |node| match is_settled(node) {
        true => Heard::Settled,
        false => Heard::Moved,
    };
    nodes.iter().map(heard).max().unwrap_or(Heard::Nobody)
}

impl Identity {
    pub(super) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns why this node has stopped by itself, and what to do.
    pub fn barred(&self) -> Option<String> {
        let why = self.barred.lock().clone()?;
        Some(format!("{why}. {NEW_NODE}"))
    }

    /// Describes this process to other nodes.
    pub(super) fn process(&self) -> Process {
        Process {
            instance: show_id(self.instance),
            uptime_ms: litefs_base::clock::millis(self.uptime()),
            is_settled: self.election.is_settled(),
            is_ready: *self.ports.ready.borrow(),
            is_leaving: self.election.is_leaving(),
            seen_epoch: self.ports.newest_epoch(),
            log_end: self.election.cluster.log_end(),
            deployment: self.deployment.clone(),
        }
    }

    /// Returns whether an answer is from another process with this node's id.
    pub(super) fn is_twin(&self, node: &Overview) -> bool {
        node.node.id == show_id(self.election.node_id())
            && node.process.instance != show_id(self.instance)
    }

    /// Stops this node if its original answers at an address (INV-COPY-2).
    pub(super) async fn look_for_original(&self, url: &str) {
        let Ok(other) = self.peers.overview(url).await else {
            return;
        };
        if self.is_twin(&other) && is_settled(&other) {
            let Overview { node, .. } = other;
            self.bar(format!(
                "this data directory is a copy: its node id {} is in use by {} at {url}",
                node.id, node.hostname
            ))
            .await;
        }
    }

    /// Settles a node that has moved, if it can (INV-COPY-1). `named` has the addresses of its
    /// `lease.peers`, and of an invitation.
    ///
    /// # Errors
    /// The node waits, and the error says for what.
    pub(super) async fn settle(&self, named: &[String]) -> anyhow::Result<()> {
        let view = self.election.cluster.view();
        let Some(former) = self.former.as_ref() else {
            return Ok(());
        };
        let members = view.voters.values().chain(view.learners.values());
        let mut remembered: Vec<String> = members.map(|member| member.url.clone()).collect();
        remembered.extend(self.ports.data_dir.voters());
        remembered.sort_unstable();
        remembered.dedup();
        let ((), named, remembered) = tokio::join!(
            self.look_for_original(former),
            self.others_of_cluster(named),
            self.others_of_cluster(&remembered)
        );
        let is_alone =
            view.voters.keys().eq([&self.election.node_id()]) || self.ports.cluster_id().is_none();
        let has_moved = copies::has_moved(Answers {
            named: best_of(&named),
            remembered: best_of(&remembered),
            is_alone,
        });
        if self.barred.lock().is_some() || !has_moved && self.uptime() < QUIET {
            return Ok(());
        }
        anyhow::ensure!(
            has_moved,
            "this data directory was last used at {former}, and no node of its cluster answers in \
             lease.peers, so this node waits. If it has moved, name a member there. If it is a \
             copy, it must not vote. {NEW_NODE}"
        );
        tracing::info!(from = former, "this node has moved");
        self.ports.data_dir.set_address(&self.election.me.url)?;
        self.peers.is_settled.store(true, Ordering::Release);
        Ok(())
    }

    async fn others_of_cluster(&self, urls: &[String]) -> Vec<Overview> {
        let (ours, me) = (self.ports.cluster_id(), show_id(self.election.node_id()));
        let asked = urls.iter().filter(|url| !url.is_empty());
        let answers = join_all(asked.map(|url| self.peers.overview(url))).await;
        let answers = answers.into_iter().flatten();
        answers
            .filter(|node| node.cluster_id == ours && node.node.id != me)
            .collect()
    }

    /// Takes this node out of its cluster for good, and stops it.
    pub(super) async fn bar(&self, why: String) {
        self.peers.is_settled.store(false, Ordering::Release);
        self.target.send_replace(None);
        if self.barred.lock().replace(why.clone()).is_some() {
            return;
        }
        self.election.cluster.shutdown().await;
        tracing::error!("{why}; this node stops");
        if let Err(error) = self.ports.data_dir.bar(&why) {
            tracing::error!(error = format!("{error:#}"), "note that the node is barred");
        }
        // The node and its programs stop as they do for an operator. A process may signal itself.
        let this = rustix::process::getpid();
        let _ = rustix::process::kill_process(this, rustix::process::Signal::TERM);
    }
}

/// Refuses a member's new address while the member still answers at the listed one.
pub(crate) async fn check_is_no_copy(
    peers: &Peers,
    moved: &Overview,
    listed: &Member,
) -> anyhow::Result<()> {
    if listed.url.is_empty() || listed.url == moved.node.url {
        return Ok(());
    }
    let original = peers.overview(&listed.url).await;
    anyhow::ensure!(
        !original.is_ok_and(|original| are_twins(moved, &original) && is_settled(&original)),
        "{} at {} runs on a copy of the data directory of {} at {}, and does not get its \
         place. {NEW_NODE}",
        moved.node.hostname,
        moved.node.url,
        listed.hostname,
        listed.url
    );
    Ok(())
}

/// Tells a node that waits at a new address that its cluster looks for it there.
pub(crate) async fn invite_if_moved(election: &Election, node: &Overview) {
    if !is_settled(node) && node.cluster_id == election.ports.cluster_id() {
        invite(election, &node.node.url).await;
    }
}

/// Invites the node at an address. The caller's next round tries again.
pub(crate) async fn invite(election: &Election, url: &str) {
    if let Some(cluster_id) = election.ports.cluster_id() {
        let invitation = Invitation {
            cluster_id,
            url: election.me.url.clone(),
        };
        let _ = election.peers.invite(url, &invitation).await;
    }
}
