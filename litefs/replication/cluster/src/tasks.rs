//! Makes the parts of a node that elects its primary, and starts their tasks.
//!
//! A part knows only those above it in this table. `scripts/shape` refuses a circle.
//!
//! | part | job |
//! |---|---|
//! | `Election` | says who this node is, and whether it has the lease |
//! | `Identity` | tells a node that has moved from a copy |
//! | `Follower` | points the receiver at the primary |
//! | `Winner` | takes over after an election |
//! | `Guard` | ends the role with the lease |
//! | `Confirmer` | confirms gated commits |
//! | `Keeper` | counts requests, and keeps the primary's home |
//! | `Voters` | watches and changes the members |
//! | `Handoff` | gives the role away |
//! | `Members` | finds this node's cluster, or begins one |
//! | `Endpoints` | answers requests |

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use anyhow::Context;
use litefs_consensus::{Options, View};
use parking_lot::Mutex;
use tokio::spawn;
use tokio::sync::watch;

use crate::dns::Resolver;
use crate::election::{Election, member_of};
use crate::endpoints::Endpoints;
use crate::following::{Follower, tell_accepted};
use crate::gating::confirmer::{self, Confirmer};
use crate::handoff::promote_at_start::take_role;
use crate::handoff::{Handoff, give_away, placement};
use crate::home::Keeper;
use crate::identity::Identity;
use crate::membership::{FileSettings, Members, Times, neighbours};
use crate::peers::Peers;
use crate::ports::StoreSource;
use crate::role::{Hold, Roles};
use crate::takeover::Winner;
use crate::voters::Voters;
use crate::voters::joining::Joining;
use crate::{election_loop, witness};
use litefs_base::timeouts::TARGET_PATIENCE;
use litefs_config::{Layout, Resolved, Role};
use litefs_rpc::layout::Deployment;
use litefs_store::data_dir::DataDir;
use litefs_stream::replicas::Replicas;

pub use crate::role::lease_guard::Guard;

/// Builds a part. It gets clones of the variables before the semicolon. Its own state follows.
macro_rules! part {
    ($part:ident: $($shared:ident)*; $($own:tt)*) => {
        $part { $($shared: $shared.clone(),)* $($own)* }
    };
}

/// All parts. Each task gets only those that it needs.
pub struct Elected {
    pub election: Arc<Election>,
    pub identity: Arc<Identity>,
    pub follower: Arc<Follower>,
    pub(crate) voters: Arc<Voters>,
    pub handoff: Arc<Handoff>,
    pub home: Arc<Keeper>,
    pub api: Arc<Endpoints>,
    config: Resolved,
    /// Keeps the role here until the setup commands of `exec` have ended.
    setup: Arc<Mutex<Option<Hold>>>,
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
        let (former, started) = (address.filter(|former| *former != me.url), Instant::now());
        let ports = &roles.ports;
        let (node, store) = (&ports.node, &ports.store);
        let peers = Peers::new(&ports.dialer);
        peers.is_settled.store(former.is_none(), Ordering::Release);
        if config.lease.role == Role::Witness {
            witness::check_is_empty(store, data_dir)?;
        }
        let cluster = litefs_consensus::Cluster::open(Options {
            dir: data_dir.raft(),
            node_id: node.node_id,
            me,
            ttl: config.lease.election.ttl,
            transport: Arc::new(peers.clone()),
        });
        let cluster = cluster.await.context("open the files of the election")?;
        cluster.expect_stalls(litefs_base::cpu_quota::expected_stall());
        if let Some(security) = ports.dialer.security() {
            let security = security.clone();
            let shut_out = move |view: &View| security.set_removed(removed(view));
            spawn(follow(cluster.watch(), shut_out));
        }
        let _ = roles.cluster.set(cluster.clone());
        let election = Election::new(&cluster, config, ports, &peers, &replicas);
        let joining = Arc::new(Joining::new(&config.lease.election.peers));
        let deployment = Deployment {
            created_ms: data_dir.created_ms(),
            is_first_run: !cluster.is_initialized(),
            release: config.lease.election.release.clone(),
            home: match &config.lease.election.layout {
                Layout::All => None,
                Layout::Near { home } => Some(home.clone()),
            },
        };
        let (region, configured) = (&election.me.region, deployment.home.clone());
        let home = Arc::new(Keeper::new(&cluster, &replicas, region, configured));
        let identity = Arc::new(part! { Identity: election peers ports target deployment;
        instance: rand::random(), started, former, barred: Mutex::default() });
        let follower = Arc::new(part! { Follower: election roles target; });
        let voters = Arc::new(
            part! { Voters: election cluster peers ports node replicas joining identity home;
            review: <_>::default(), changing: <_>::default(), opened_at: Instant::now().into() },
        );
        let handoff = Arc::new(
            part! { Handoff: election cluster peers ports node store roles
            replicas voters; },
        );
        let file_durability = config.file_durability();
        let api = Arc::new(
            part! { Endpoints: election cluster peers ports node identity follower
            joining voters handoff; file_durability },
        );
        let has_setup = wants_role(config) && config.exec.len() > 1;
        let setup = Arc::new(Mutex::new(has_setup.then(|| roles.hold())));
        Ok(part! { Elected: election identity follower voters handoff home config; api, setup })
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
        let (election, programs) = (self.election.clone(), self.follower.roles.programs.clone());
        wants_role(&self.config).then(|| spawn(take_role(election, programs)))
    }

    /// Returns the hook that lets other nodes have the role again.
    pub fn after_setup(&self) -> impl Fn() + Clone + Send + 'static {
        let setup = self.setup.clone();
        move || drop(setup.lock().take())
    }

    /// Begins to take part.
    pub fn run(&self, source: Arc<StoreSource>) -> anyhow::Result<Guard> {
        let (election, identity, follower) = (&self.election, &self.identity, &self.follower);
        let (voters, handoff) = (&self.voters, &self.handoff);
        let peers = &self.config.lease.election.peers;
        let (cluster, quorum, joining) = (&election.cluster, &election.quorum, &voters.joining);
        let Follower { roles, target, .. } = &**follower;
        let ports = &roles.ports;
        let (node, store) = (&ports.node, &ports.store);
        let guard = Guard::start(roles, cluster, quorum)?;
        let winner = Arc::new(part! { Winner: election ports store roles target; });
        let acting = election_loop::run(winner, follower.clone(), handoff.clone());
        spawn(acting);
        spawn(tell_accepted(election.clone()));
        let refuse_streams = move |view: &View| source.set_expelled(view.state.expelled.clone());
        spawn(follow(cluster.watch(), refuse_streams));
        let own = ports.clone();
        spawn(follow(cluster.watch(), move |view| {
            own.announce_lead(view);
            own.node.hooks.role_changed.notify();
        }));
        let looking = neighbours::run(identity.clone(), voters.clone(), peers.clone());
        spawn(looking);
        // A copy that has the same litefs.yml advertises the address of its original.
        let (this, url) = (identity.clone(), election.me.url.clone());
        spawn(async move { this.look_for_original(&url).await });
        let gates = part! { Confirmer: cluster ports node store quorum; };
        let named = std::thread::Builder::new().name("confirmer".into());
        named.spawn(move || confirmer::run(&gates))?;
        spawn(placement::run(handoff.clone()));
        let deploy = self.config.lease.election.deploy.as_ref();
        let boot = deploy.map_or(TARGET_PATIENCE, |deploy| deploy.start_timeout);
        spawn(placement::arrive(election.clone(), boot));
        spawn(give_away::run(handoff.clone()));
        if election.is_witness() {
            spawn(witness::keep_notes(election.clone()));
        }
        let (file, times) = (FileSettings::new(&self.config), Times::new(Instant::now()));
        let members = part! { Members: election ports node identity follower joining voters handoff
        peers; file, resolver: Resolver::default(), times };
        spawn(members.run());
        Ok(guard)
    }
}
