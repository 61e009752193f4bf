//! The tasks of a node that elects its primary: Raft, the election loop, and the lease guard.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use consensus::{Member, Options, View};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::dns::Resolver;
use super::election::Election;
use super::endpoints::Cluster;
use super::membership::{Joining, Members};
use super::peers::Peers;
use super::placement::Hold;
use super::roles::Roles;
use crate::api::cluster::ClusterApi;
use crate::config::{Resolved, Role};
use crate::replication::replicas::Replicas;
use crate::security::Security;
use crate::store::data_dir::DataDir;

/// How long a node that stops tries to give its role away.
const LEAVE: Duration = Duration::from_secs(10);

pub(crate) struct Elected {
    election: Arc<Election>,
    joining: Arc<Joining>,
    config: Resolved,
    /// Keeps the role here until the setup commands of `exec` have ended.
    setup: Arc<Mutex<Option<Hold>>>,
}

/// The thread that ends an epoch with its lease.
pub(crate) struct Guard {
    stop: std::sync::mpsc::Sender<()>,
    thread: std::thread::JoinHandle<()>,
}

impl Guard {
    pub(crate) fn stop(self) {
        drop(self.stop);
        if self.thread.join().is_err() {
            tracing::error!("the guard of the lease panicked");
        }
    }
}

/// Keeps the list of removed nodes current, until Raft stops.
async fn follow_members(security: Arc<Security>, mut views: watch::Receiver<View>) {
    loop {
        security.set_removed(removed(&views.borrow_and_update()));
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// A node is marked before its removal, which may fail. The mark counts once it is no member.
fn removed(view: &View) -> BTreeSet<u64> {
    let is_member = |id: &u64| view.voters.contains_key(id) || view.learners.contains_key(id);
    view.state
        .removed
        .iter()
        .copied()
        .filter(|id| !is_member(id))
        .collect()
}

fn wants_role(config: &Resolved) -> bool {
    config.lease.election.promote && config.lease.role == Role::Candidate
}

impl Elected {
    /// Opens Raft's files; nothing is decided yet.
    pub(crate) async fn start(
        config: &Resolved,
        data_dir: &DataDir,
        roles: Arc<Roles>,
        replicas: Arc<Replicas>,
        target: watch::Sender<Option<String>>,
    ) -> anyhow::Result<Elected> {
        let me = Member {
            hostname: config.lease.hostname.clone(),
            url: config.lease.advertise_url.to_string(),
            region: config.lease.election.region.clone(),
            priority: config.lease.election.priority,
        };
        let peers = Peers::new(&roles.ports.dialer);
        let ports = roles.ports.clone();
        let is_witness = config.lease.role == Role::Witness;
        if is_witness {
            super::witness::check_is_empty(&ports)?;
        }
        let cluster = consensus::Cluster::open(Options {
            dir: data_dir.raft(),
            node_id: ports.node.node_id,
            me: me.clone(),
            ttl: config.lease.election.ttl,
            transport: Arc::new(peers.clone()),
        });
        let cluster = cluster.await.context("open the files of the election")?;
        if let Some(security) = ports.dialer.security() {
            tokio::spawn(follow_members(security.clone(), cluster.watch()));
        }
        let election = Election::new(cluster, me, is_witness, roles, peers, replicas, target);
        let has_setup = wants_role(config) && config.exec.len() > 1;
        Ok(Elected {
            setup: Arc::new(Mutex::new(has_setup.then(|| election.holds.take()))),
            election,
            joining: Arc::new(Joining::new(&config.lease.election.peers)),
            config: config.clone(),
        })
    }

    pub(crate) fn api(&self) -> Arc<dyn ClusterApi> {
        Arc::new(Cluster {
            election: self.election.clone(),
            joining: self.joining.clone(),
            is_candidate: self.is_candidate(),
        })
    }

    pub(crate) fn election(&self) -> Arc<Election> {
        self.election.clone()
    }

    /// Returns a check of whether other nodes may need this node's vote, now or later.
    pub(crate) fn vote_is_needed(&self) -> impl Fn() -> bool + Send + 'static {
        let election = self.election.clone();
        let peers = &self.config.lease.election.peers;
        let names_others = peers.iter().any(|peer| peer.to_string() != election.me.url);
        let is_candidate = self.is_candidate();
        move || is_candidate && (names_others || election.cluster.view().voters.len() > 1)
    }

    /// Asks for the primary's role if `lease.promote` says so. The task ends with the outcome.
    pub(crate) fn promote(&self) -> Option<tokio::task::JoinHandle<()>> {
        wants_role(&self.config)
            .then(|| tokio::spawn(super::promote_at_start::take_role(self.election())))
    }

    /// Returns the hook that lets other nodes have the role again.
    pub(crate) fn after_setup(&self) -> impl Fn() + Clone + Send + 'static {
        let setup = self.setup.clone();
        move || drop(setup.lock().take())
    }

    fn is_candidate(&self) -> bool {
        self.config.lease.role == Role::Candidate
    }

    /// Begins to take part.
    pub(crate) fn run(&self) -> anyhow::Result<Guard> {
        let (stop, stopped) = std::sync::mpsc::channel();
        let election = self.election.clone();
        let thread = std::thread::Builder::new()
            .name("lease".into())
            .spawn(move || election.guard(&stopped))?;
        tokio::spawn(self.election.clone().run());
        tokio::spawn(self.election.clone().tell_accepted());
        tokio::spawn(super::warnings::run(self.election(), self.joining.clone()));
        tokio::spawn(super::placement::run(self.election()));
        tokio::spawn(super::give_away::run(self.election()));
        if self.election.is_witness {
            tokio::spawn(super::witness::keep_notes(self.election()));
        }
        let members = Members {
            election: self.election.clone(),
            peers: self.config.lease.election.peers.clone(),
            resolver: Resolver::new(),
            is_candidate: self.is_candidate(),
            joining: self.joining.clone(),
            durability: self.config.durability,
            followed_at: std::time::Instant::now(),
            asked_at: std::time::Instant::now(),
        };
        tokio::spawn(members.run());
        Ok(Guard { stop, thread })
    }

    /// Hands the role over, if this node has it. If that fails, the node stops Raft, so that the
    /// others need not wait for its last request before they elect. The lease guard keeps running.
    pub(crate) async fn leave(&self) {
        let election = &self.election;
        if !election.ports.node.is_primary() || election.cluster.view().voters.len() < 2 {
            return;
        }
        match tokio::time::timeout(LEAVE, election.hand_over(None)).await {
            Ok(Ok(_)) => return,
            Ok(Err(error)) => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "no node accepted the handoff; the others will elect a primary"
                );
            }
            Err(_) => tracing::warn!("the handoff takes too long; the others will elect a primary"),
        }
        self.shutdown().await;
    }

    pub(crate) async fn shutdown(&self) {
        self.election.cluster.shutdown().await;
    }
}
