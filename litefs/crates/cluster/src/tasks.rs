//! The tasks of a node that elects its primary: Raft, the election loop, and the lease guard.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::Context;
use consensus::{Options, View};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::dns::Resolver;
use super::election::{Election, member_of};
use super::endpoints::Cluster;
use super::identity::Identity;
use super::lease_guard::Call;
use super::membership::Members;
use super::peers::Peers;
use super::placement::Hold;
use super::ports::StoreSource;
use super::roles::Roles;
use litefs_api::cluster::ClusterApi;
use litefs_config::{Resolved, Role};
use litefs_replication::replicas::Replicas;
use litefs_store::data_dir::DataDir;

pub struct Elected {
    election: Arc<Election>,
    config: Resolved,
    /// Keeps the role here until the setup commands of `exec` have ended.
    setup: Arc<Mutex<Option<Hold>>>,
}

/// The thread that ends an epoch with its lease.
pub struct Guard {
    calls: std::sync::mpsc::Sender<Call>,
    thread: std::thread::JoinHandle<()>,
}

impl Guard {
    pub fn stop(self) {
        // A guard that has panicked takes no call.
        let _ = self.calls.send(Call::Stop);
        if self.thread.join().is_err() {
            tracing::error!("the guard of the lease panicked");
        }
    }
}

/// Calls `apply` with the current view of the cluster, and again whenever the view changes.
async fn follow(mut views: watch::Receiver<View>, apply: impl Fn(&View)) {
    loop {
        apply(&views.borrow_and_update());
        if views.changed().await.is_err() {
            return;
        }
    }
}

/// A node is marked before its removal, which may fail. The mark counts once it is no member.
fn removed(view: &View) -> BTreeSet<u64> {
    (view.state.removed.union(&view.state.expelled))
        .copied()
        .filter(|id| !view.is_member(*id))
        .collect()
}

fn wants_role(config: &Resolved) -> bool {
    config.lease.election.promote && config.lease.role == Role::Candidate
}

impl Elected {
    /// Opens Raft's files; nothing is decided yet.
    pub async fn start(
        config: &Resolved,
        data_dir: &DataDir,
        roles: Arc<Roles>,
        replicas: Arc<Replicas>,
        target: watch::Sender<Option<String>>,
    ) -> anyhow::Result<Elected> {
        let me = member_of(config);
        let address = data_dir.address();
        if address.is_none() {
            data_dir.set_address(&me.url)?;
        }
        let identity = Identity::new(address.filter(|former| *former != me.url));
        let peers = Peers::new(&roles.ports.dialer).with_raft(identity.settled_flag());
        let ports = roles.ports.clone();
        if config.lease.role == Role::Witness {
            super::witness::check_is_empty(&ports)?;
        }
        let cluster = consensus::Cluster::open(Options {
            dir: data_dir.raft(),
            node_id: ports.node.node_id,
            me,
            ttl: config.lease.election.ttl,
            transport: Arc::new(peers.clone()),
        });
        let cluster = cluster.await.context("open the files of the election")?;
        cluster.expect_stalls(litefs_base::cpu_quota::expected_stall());
        if let Some(security) = ports.dialer.security() {
            let security = security.clone();
            let shut_out = move |view: &View| security.set_removed(removed(view));
            tokio::spawn(follow(cluster.watch(), shut_out));
        }
        let election = Election::new(cluster, config, identity, roles, peers, replicas, target);
        let has_setup = wants_role(config) && config.exec.len() > 1;
        Ok(Elected {
            setup: Arc::new(Mutex::new(has_setup.then(|| election.holds.take()))),
            election,
            config: config.clone(),
        })
    }

    pub fn api(&self) -> Arc<dyn ClusterApi> {
        Arc::new(Cluster {
            election: self.election.clone(),
        })
    }

    pub fn election(&self) -> Arc<Election> {
        self.election.clone()
    }

    /// Returns a check of whether other nodes may need this node's vote, now or later.
    pub fn vote_is_needed(&self) -> impl Fn() -> bool + Send + 'static {
        let election = self.election.clone();
        let peers = &self.config.lease.election.peers;
        let names_others = peers.iter().any(|peer| peer.to_string() != election.me.url);
        let is_candidate = election.is_candidate();
        move || is_candidate && (names_others || election.cluster.view().voters.len() > 1)
    }

    /// Asks for the primary's role if `lease.promote` says so. The task ends with the outcome.
    pub fn promote(&self) -> Option<tokio::task::JoinHandle<()>> {
        wants_role(&self.config)
            .then(|| tokio::spawn(super::promote_at_start::take_role(self.election())))
    }

    /// Returns the hook that lets other nodes have the role again.
    pub fn after_setup(&self) -> impl Fn() + Clone + Send + 'static {
        let setup = self.setup.clone();
        move || drop(setup.lock().take())
    }

    /// Begins to take part.
    pub fn run(&self, source: Arc<StoreSource>) -> anyhow::Result<Guard> {
        let (calls, called) = std::sync::mpsc::channel();
        let _ = self.election.roles.guard.set(calls.clone());
        let election = self.election.clone();
        let thread = std::thread::Builder::new()
            .name("lease".into())
            .spawn(move || election.guard(&called))?;
        tokio::spawn(self.election.clone().run());
        tokio::spawn(self.election.clone().tell_accepted());
        let refuse_streams = move |view: &View| source.set_expelled(view.state.expelled.clone());
        tokio::spawn(follow(self.election.cluster.watch(), refuse_streams));
        tokio::spawn(super::warnings::run(self.election()));
        let peers = self.config.lease.election.peers.clone();
        tokio::spawn(super::neighbours::run(self.election(), peers));
        // A copy that has the same litefs.yml advertises the address of its original.
        let election = self.election();
        tokio::spawn(async move { election.look_for_original(&election.me.url).await });
        tokio::spawn(super::gating::confirmer::run(self.election()));
        tokio::spawn(super::placement::run(self.election()));
        tokio::spawn(super::give_away::run(self.election()));
        if self.election.is_witness() {
            tokio::spawn(super::witness::keep_notes(self.election()));
        }
        let members = Members {
            election: self.election.clone(),
            peers: self.config.lease.election.peers.clone(),
            resolver: Resolver::default(),
            started_at: std::time::Instant::now(),
            followed_at: std::time::Instant::now(),
            asked_at: std::time::Instant::now(),
            resigned_at: None,
        };
        tokio::spawn(members.run());
        Ok(Guard { calls, thread })
    }
}
