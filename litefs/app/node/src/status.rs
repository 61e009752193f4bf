//! Builds the answer of `GET /v1/status`: asks all nodes, then calls [`put_together`].

mod databases;
mod followers;
mod handoffs;
mod pages;
mod readings;
mod releases;
mod streams;
mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::backups::Backups;
use super::checkup::Checker;
use super::diverged_index::DivergedIndex;
use crate::ask;
use crate::sleep::Sleeper;
use litefs_api::status::{
    Detail, LeaseLength, LeaseType, NodeFacts, NodeRole, NodeRow, NodeStatus, ReplicaSeen, Silence,
    Status,
};
use litefs_api::summary::Pick;
use litefs_base::clock::millis;
use litefs_base::illness::Condition;
use litefs_base::{DbName, clock};
use litefs_cluster::dns::Resolver;
use litefs_cluster::election::peers_of;
use litefs_cluster::election::{Election, peer};
use litefs_cluster::peers::Peers;
use litefs_cluster::ports::Ports;
use litefs_config::{NodeUrl, Resolved, Role, show_durability};
use litefs_db::Db;
use litefs_doctor as doctor;
use litefs_doctor::verdict::verdict;
use litefs_protocol::voter_selection::margin;
use litefs_proxy::Front;
use litefs_rpc::cluster::{DbPosition, Peer, parse_id, show_id, two_clusters};
use litefs_stream::replicas::{ReplicaStatus, Replicas};

/// How long a disconnected replica is listed. A member is always listed.
const SHOW_DEPARTED: Duration = Duration::from_secs(600);
const DAY_MS: i64 = 86_400_000;

pub(super) struct Desk {
    ledger: Arc<litefs_deploy::Ledger>,
    ports: Arc<Ports>,
    replicas: Arc<Replicas>,
    election: Option<Arc<Election>>,
    start: super::usage::Start,
    pub(super) peers: Peers,
    /// The address of the primary that this node follows.
    target: watch::Receiver<Option<String>>,
    is_candidate: bool,
    /// This node, as its configuration has it; of a static replica its own address is not known.
    pub(super) me: Peer,
    /// Where others may be, by configuration.
    configured: Vec<NodeUrl>,
    resolver: Resolver,
    checker: Arc<Checker>,
    sleeper: Arc<Sleeper>,
    front: Arc<Front>,
    readings: readings::Readings,
    introductions: followers::Introductions,
    may_sleep: bool,
    backups: Arc<Backups>,
    diverged: Arc<DivergedIndex>,
    files: Option<Arc<litefs_files::Files>>,
    home: Option<Arc<litefs_cluster::home::Keeper>>,
    data_dir: std::path::PathBuf,
    /// Says for each entry of `exec` whether it is a migration.
    migrates: Vec<bool>,
}

impl Desk {
    pub(super) fn new(
        config: &Resolved,
        (front, checker, sleeper): (Arc<Front>, Arc<Checker>, Arc<Sleeper>),
        backups: Arc<Backups>,
        (ports, ledger): (Arc<Ports>, Arc<litefs_deploy::Ledger>),
        replicas: Arc<Replicas>,
        election: Option<Arc<Election>>,
        diverged: Arc<DivergedIndex>,
    ) -> Desk {
        let lease = &config.lease;
        let is_static_replica = lease.role == Role::Replica;
        let mut configured = lease.election.peers.clone();
        if is_static_replica {
            configured.push(lease.advertise_url.clone());
        }
        let me = Peer {
            id: show_id(ports.node.node_id),
            hostname: ports.node.hostname.clone(),
            url: match is_static_replica {
                true => String::new(),
                false => lease.advertise_url.to_string(),
            },
            region: lease.election.region.clone(),
            priority: lease.election.priority,
        };
        Desk {
            ledger,
            checker,
            sleeper,
            // Voters keep their connections open.
            peers: (election.as_ref())
                .map_or_else(|| Peers::new(&ports.dialer), |e| e.peers.clone()),
            ports,
            replicas,
            election,
            start: super::usage::Start::now(),
            is_candidate: config.is_candidate(),
            me,
            configured,
            resolver: Resolver::default(),
            front,
            readings: readings::Readings::default(),
            introductions: followers::Introductions::default(),
            may_sleep: lease.election.sleep.is_some(),
            backups,
            diverged,
            target: watch::channel(None).1,
            files: None,
            home: None,
            data_dir: config.data.dir.clone(),
            migrates: config.exec.iter().map(|it| it.migrate).collect(),
        }
    }

    /// Tells it where the primary is, which chooses the databases of a summary, and of the files.
    pub(super) fn following(
        self,
        target: watch::Receiver<Option<String>>,
        files: Option<Arc<litefs_files::Files>>,
        home: Option<Arc<litefs_cluster::home::Keeper>>,
    ) -> Desk {
        Desk {
            target,
            files,
            home,
            ..self
        }
    }

    fn known_epoch(&self, of_election: Option<u64>, is_primary: bool) -> u64 {
        match of_election {
            Some(epoch) => epoch.max(self.ports.newest_epoch()),
            None if is_primary => self.ports.node.epoch(),
            None => self.ports.epochs.followed.load(Ordering::Acquire),
        }
    }

    /// Only the primary notes that a node is back, so the others' records may be out of date.
    fn missing(&self, is_primary: bool) -> Vec<Silence> {
        match is_primary {
            true => self.ports.node.hooks.observations.silences.lock().clone(),
            false => Vec::new(),
        }
    }

    /// Only the primary is sure to hear of each wake.
    fn sleepers(&self, view: Option<&litefs_consensus::View>) -> Vec<litefs_incident::Sleeper> {
        let Some(view) = view.filter(|_| self.ports.node.is_known_as_primary()) else {
            return Vec::new();
        };
        let mut all = self.ports.node.hooks.observations.sleepers.lock().clone();
        all.retain(|it| parse_id(&it.id).is_ok_and(|id| !view.state.is_shut_out(id)));
        all
    }

    fn local_databases(&self) -> Vec<String> {
        let all = self.ports.store.local();
        all.iter().map(|path| path.display().to_string()).collect()
    }

    fn damaged_databases(&self) -> BTreeMap<String, usize> {
        (self.ports.store.all().iter())
            .filter(|db| db.damaged_count() > 0)
            .map(|db| (db.name().to_string(), db.damaged_count()))
            .collect()
    }

    fn own_facts(&self, detail: Detail, is_primary: bool) -> NodeFacts {
        let lag = self.ports.lag.known_ms(is_primary);
        let failing_for = self.front.requests().and_then(|it| it.failing_for);
        NodeFacts {
            is_witness: self.election.as_ref().is_some_and(|e| e.is_witness()),
            candidate: self.is_candidate,
            may_sleep: self.may_sleep,
            up_ms: Some(self.start.elapsed_ms()),
            lease_length: self.election.as_ref().map(|election| LeaseLength {
                ms: millis(election.cluster.timing().lease),
                needed_ms: election.cluster.needed_ttl().map(millis),
            }),
            lag_ms: lag.map(i64::unsigned_abs),
            illness: self.ports.condition().illness(),
            programs: self.ports.condition().entries.list(),
            release: self.own_release(),
            held_output: self.ports.condition().held_output(),
            failing_for_ms: failing_for.map(millis),
            blocking_loans: (self.ports.store.loans.get())
                .map_or_else(Vec::new, |it| it.blocking()),
            is_draining: self.ports.condition().is_draining()
                || self.election.iter().any(|e| e.is_leaving()),
            local: self.local_databases(),
            replaced: (self.ports.store.all().iter())
                .filter(|db| db.primary().is_replaced_by_other())
                .map(|db| db.name().to_string())
                .collect(),
            damaged: self.damaged_databases(),
            unreplicated: self.ports.store.unreplicated(),
            outside: self.checker.watcher.outside(),
            misses_writes: self.checker.watcher.misses_writes(),
            has_unreadable_write: self.checker.watcher.has_unreadable_write(),
            files: crate::files::status(self.files.as_deref(), &self.ports.store, &self.data_dir),
            ill_for_ms: self.ports.condition().ill_for().map(millis),
            free_bytes: self.ports.condition().free_len(),
            diverged: (detail.has_databases())
                .then(|| self.diverged.summary())
                .flatten(),
            usage: (detail == Detail::Usage).then(|| {
                self.start
                    .usage(&self.ports, &self.backups, self.sleeper.hours())
            }),
            readings: match detail {
                Detail::History => self.readings.list(),
                _ => Vec::new(),
            },
            counters: (detail == Detail::Summary).then(|| self.counters()),
        }
    }

    /// Returns the user's databases that are wanted. The one of `litefs dev` is not among them.
    fn databases(&self, is_wanted: impl Fn(&Db) -> bool) -> Vec<Arc<Db>> {
        let is_users = |db: &Db| !litefs_deploy::is_probe(db.name().as_str());
        (self.ports.store).matching(|db| is_wanted(db) && is_users(db))
    }

    /// Does not block.
    fn own_status(&self, detail: Detail, pick: Option<&Pick>) -> NodeStatus {
        let node = &self.ports.node;
        let is_primary = node.is_known_as_primary();
        let view = self.election.as_ref().map(|e| e.cluster.view());
        let facts = self.own_facts(detail, is_primary);
        let is_whole = detail.has_databases() && pick.is_none();
        let is_picked = |name: &DbName| pick.is_some_and(|pick| pick.has(name.as_str()));
        let databases = self.databases(|db| is_whole || is_picked(db.name()));
        let names = (!is_whole).then(|| databases.iter().map(|db| db.name().clone()).collect());
        let state = view.as_ref().map(|v| &v.state);
        let peers = |of: fn(&litefs_consensus::View) -> Vec<Peer>| view.as_ref().map(of);
        NodeStatus {
            lease: match self.election {
                Some(_) => LeaseType::Raft,
                None => LeaseType::Static,
            },
            cluster_id: self.ports.cluster_id(),
            node: self.me.clone(),
            version: litefs_base::version::text().to_owned(),
            protection: litefs_rpc::Protection::Tls,
            is_primary,
            epoch: self.known_epoch(view.as_ref().map(|view| view.epoch), is_primary),
            releases: self.releases_if(is_primary && detail.has_databases()),
            durability: state.map(|s| show_durability(s.durability)),
            database_durability: state
                .iter()
                .flat_map(|s| &s.databases)
                .map(|(db, value)| (db.clone(), show_durability(*value)))
                .collect(),
            is_async_chosen: state.is_some_and(|s| s.is_async_chosen),
            file_durability: state.and_then(|s| s.file_durability.map(show_durability)),
            history: Some(self.ports.node.gates().history()),
            preferred_region: state
                .map(|s| s.preferred_region.clone())
                .unwrap_or_default(),
            home: self.home.as_ref().and_then(|it| it.show()),
            voters: peers(|v| peers_of(&v.voters)).unwrap_or_default(),
            learners: peers(|v| peers_of(&v.learners)).unwrap_or_default(),
            is_changing: view.as_ref().is_some_and(|v| v.voter_sets.len() > 1),
            databases: databases.iter().filter_map(|db| standing(db)).collect(),
            database_bytes: (databases.iter())
                .map(|db| (db.name().to_string(), size_of_db(db)))
                .collect(),
            unheld: match is_primary {
                true => self.ports.unheld(),
                false => Vec::new(),
            },
            replicas: self.replicas_seen(names),
            rivals: self.election.iter().flat_map(|e| e.rivals()).collect(),
            missing: self.missing(is_primary),
            sleepers: self.sleepers(view.as_ref()),
            checkup: None,
            backup: self.backups.status(),
            primary_heard_ms_ago: self.ports.lag.heard_ms_ago(is_primary),
            members_heard_ms_ago: self.members_heard_ms_ago(),
            database_count: pick.map(|_| self.databases(|db| db.pos().txid.0 > 0).len()),
            pages: self.own_pages(detail),
            facts,
        }
    }
}

/// Returns the size of a database's pages in bytes. Its WAL does not count.
fn size_of_db(db: &Db) -> u64 {
    let at = db.published();
    u64::from(at.page_count) * u64::from(at.page_size)
}

/// Returns where a database stands, if it has a commit.
fn standing(db: &Db) -> Option<DbPosition> {
    let at = db.published();
    (at.pos.txid.0 > 0).then(|| DbPosition {
        name: db.name().to_string(),
        pos: at.pos.to_string(),
        committed_ms: at.timestamp_ms,
    })
}

impl Desk {
    /// Returns this node's status with its findings.
    pub(crate) async fn checked_status(&self, detail: Detail, pick: Option<&Pick>) -> NodeStatus {
        let checkup = match detail.has_findings() {
            true => self.checker.checkup(detail == Detail::Checked).await,
            false => None,
        };
        NodeStatus {
            checkup,
            ..self.own_status(detail, pick)
        }
    }

    /// Returns a problem that only this node can tell of.
    pub(crate) async fn own_problem(&self) -> Option<String> {
        let find = |status: &Status| doctor::problems::first_of_node(status, &self.me.id);
        if self.diverged.summary().is_none() {
            return Some("it cannot tell yet whether it keeps diverged transactions".to_owned());
        }
        let own = self.own_status(Detail::Databases, None);
        find(&put_together(own, Vec::new(), clock::wall_ms()))?;
        // A file outside the mount is no problem if all nodes have written it alike.
        find(&self.gather(Detail::Databases, None).await)
    }

    /// Asks all nodes, for the picked databases or for all.
    pub(crate) async fn gather(&self, detail: Detail, pick: Option<&Pick>) -> Status {
        let own = self.checked_status(detail, pick).await;
        // Nodes tell ages as of now. A silent node delays only the end of the report.
        let time_ms = clock::wall_ms();
        // A configured name that does not resolve is skipped here. Cluster members are still
        // found, because their own URLs are added below.
        let mut urls = self.resolver.urls(&self.configured).await;
        urls.extend(
            own.voters
                .iter()
                .chain(&own.learners)
                .map(|p| p.url.clone()),
        );
        urls.extend(self.election.iter().flat_map(|e| e.voter_urls()));
        let urls: BTreeSet<String> = urls
            .into_iter()
            .map(|url| url.trim_end_matches('/').to_owned())
            .filter(|url| !url.is_empty() && *url != own.node.url.trim_end_matches('/'))
            .collect();
        let asked = self.ask_with_followers(&own, &urls, detail, pick).await;
        let (answers, trips): (Vec<_>, Vec<_>) = asked.into_iter().unzip();
        let trips: BTreeMap<String, Duration> = trips.into_iter().flatten().collect();
        // The wait for a silent node may have outlasted this node's role.
        let is_stale = own.is_primary != self.ports.node.is_known_as_primary();
        let mut own = if is_stale {
            NodeStatus {
                checkup: own.checkup,
                ..self.own_status(detail, pick)
            }
        } else {
            own
        };
        own.releases = (own.releases.take()).or_else(|| self.releases_if(detail.has_databases()));
        let from_primary =
            (detail == Detail::Summary).then(|| summary::trips_of_primary(&own, &answers));
        let pages = (detail == Detail::Summary).then(|| pages::busiest_of_all(&own, &answers));
        let mut status = put_together(own, answers, time_ms);
        if let Some(pages) = pages {
            (status.pages, status.page_gaps) = (pages, pages::gaps(&status));
        }
        handoffs::add_outlooks(&mut status);
        status.findings.take_if(|_| !detail.has_findings());
        for row in &mut status.nodes {
            row.round_trip_ms = trips.get(&row.node.id).copied().map(millis);
            if let Some(trips) = &from_primary {
                row.primary_round_trip_ms = trips.get(&row.node.id).copied();
            }
        }
        if let Some(view) = self.election.as_ref().map(|e| e.cluster.view()) {
            let departed = view
                .state
                .departed
                .iter()
                .filter(|(id, _)| !view.is_member(*id));
            status.departed = departed.map(|(id, member)| peer(*id, member)).collect();
        }
        status.incidents_ms = self
            .ports
            .node
            .hooks
            .observations
            .incidents_ms
            .lock()
            .clone();
        let failures = status
            .releases
            .iter()
            .flat_map(litefs_api::releases::failures);
        status
            .incidents_ms
            .extend(failures.map(|failure| failure.first.began_ms));
        status.incidents_ms.sort_unstable_by(|a, b| b.cmp(a));
        status.incidents_ms.retain(|ms| time_ms - ms < DAY_MS);
        status.verdict = detail.has_databases().then(|| verdict(&status));
        status
    }
}

/// An address, and the status of the node there or why there is none.
type Answer = (String, Result<NodeStatus, String>);
/// An answer, with the id of its node and the round trip to it.
type Asked = (Answer, Option<(String, Duration)>);

impl Desk {
    fn members_heard_ms_ago(&self) -> BTreeMap<String, u64> {
        let Some(cluster) = self.election.as_ref().map(|election| &election.cluster) else {
            return BTreeMap::new();
        };
        let view = cluster.view();
        let ids = view.voters.keys().chain(view.learners.keys());
        // A new primary has never heard the former one. The records of incidents have.
        let recorded = self.ports.node.hooks.observations.silences.lock().clone();
        let ago_ms = |id: u64| match cluster.silence_of(id) {
            Some(silence) => Some(millis(silence)),
            None => (clock::wall_ms() - recorded.iter().find(|it| it.id == show_id(id))?.since_ms)
                .try_into()
                .ok(),
        };
        ids.filter_map(|id| Some((show_id(*id), ago_ms(*id)?)))
            .collect()
    }

    /// Returns the round trips that Raft and the followers have measured, by id.
    fn measured_trips(&self) -> BTreeMap<u64, Duration> {
        let of_members = self.election.iter().flat_map(|e| e.cluster.round_trips());
        (self
            .introductions
            .round_trips()
            .into_iter()
            .chain(of_members))
        .collect()
    }

    fn replicas_seen(&self, only: Option<Vec<DbName>>) -> Vec<ReplicaSeen> {
        let mut replicas = match only {
            Some(names) => self.replicas.list_of(&names),
            None => self.replicas.list(),
        };
        let measured = self.measured_trips();
        for replica in &mut replicas {
            // The kernel measures a stream only up to the first relay, which may be on this machine.
            let of_kernel = replica.round_trip.filter(|trip| millis(*trip) > 0);
            replica.round_trip = measured.get(&replica.node_id).copied().or(of_kernel);
        }
        let mut all = seen(replicas, self.ports.condition(), Instant::now());
        for replica in &mut all {
            replica.introduction = self.introductions.of(&replica.id);
        }
        all
    }

    /// Asks a node for its status. Also returns its id, and the round trip to it.
    async fn ask(&self, url: String, detail: Detail, pick: Option<&Pick>) -> Asked {
        let asked = match pick {
            Some(pick) => ask::picked_status(&self.peers, &url, pick).await,
            None => ask::status(&self.peers, &url, detail).await,
        };
        let status = match asked {
            Ok(status) => status,
            Err(error) => return ((url, Err(format!("{error:#}"))), None),
        };
        let mut known = self.measured_trips().into_iter();
        let known = known.find(|(id, _)| show_id(*id) == status.node.id);
        let trip = match known {
            Some((_, trip)) => Some(trip),
            None => self.peers.round_trip(&url).await.ok(),
        };
        let trip = trip.map(|trip| (status.node.id.clone(), trip));
        ((url, Ok(status)), trip)
    }
}

fn seen(replicas: Vec<ReplicaStatus>, condition: &Condition, now: Instant) -> Vec<ReplicaSeen> {
    let ago = |r: &ReplicaStatus| now.saturating_duration_since(r.heard_at);
    let shown = replicas
        .into_iter()
        .filter(|r| r.is_connected || ago(r) < SHOW_DEPARTED);
    shown
        .map(|r| ReplicaSeen {
            id: show_id(r.node_id),
            hostname: r.hostname.clone(),
            is_connected: r.is_connected,
            connected_for_ms: (r.is_connected)
                .then(|| millis(now.saturating_duration_since(r.since))),
            introduction: None,
            illness: condition.illness_of(r.node_id),
            is_draining: condition.is_reported_draining(r.node_id),
            heard_ms_ago: millis(ago(&r)),
            round_trip_ms: r.round_trip.map(millis),
            databases: r
                .dbs
                .iter()
                .filter(|(_, at)| at.acked.pos.txid.0 > 0)
                .map(|(name, at)| DbPosition {
                    name: name.to_string(),
                    pos: at.acked.pos.to_string(),
                    committed_ms: 0,
                })
                .collect(),
        })
        .collect()
}

/// Everything about one node that was found out.
struct Found {
    row: NodeRow,
    databases: BTreeMap<String, DbPosition>,
    database_bytes: BTreeMap<String, u64>,
}

impl Found {
    /// Returns a node that has not told its own status.
    fn unheard(row: NodeRow, databases: &[DbPosition]) -> Found {
        Found {
            row,
            databases: by_name(databases),
            database_bytes: BTreeMap::new(),
        }
    }
}

fn by_name(databases: &[DbPosition]) -> BTreeMap<String, DbPosition> {
    let named = databases.iter().map(|db| (db.name.clone(), db.clone()));
    named.collect()
}

/// Combines this node's status with the answers from these addresses.
fn put_together(own: NodeStatus, answers: Vec<Answer>, time_ms: i64) -> Status {
    let is_ours = |s: &NodeStatus| {
        own.cluster_id.is_none() || s.cluster_id.is_none() || s.cluster_id == own.cluster_id
    };
    let heard: Vec<&NodeStatus> = std::iter::once(&own)
        .chain(answers.iter().filter_map(|(_, a)| a.as_ref().ok()))
        .filter(|s| is_ours(s))
        .collect();
    let primary = heard
        .iter()
        .filter(|s| s.is_primary)
        .max_by_key(|s| s.epoch);
    // The primary has the best list of members. The node with the highest epoch comes next.
    let newest = heard
        .iter()
        .copied()
        .max_by_key(|s| (s.is_primary, s.epoch, s.voters.len()));
    let newest = newest.unwrap_or(&own);
    let primary_id = primary.map(|p| p.node.id.clone());

    let mut found = members_of(&heard, newest, primary_id.as_ref(), &answers);
    add_replicas(&mut found, &heard);
    for sleeper in primary.iter().flat_map(|it| &it.sleepers) {
        // A voter that sleeps beside a primary is missed.
        let is_known = |it: &Found| it.row.votes || it.row.role != NodeRole::Unreachable;
        if !found.get(&sleeper.id).is_some_and(is_known) {
            found.insert(sleeper.id.clone(), asleep(sleeper, time_ms));
        }
    }
    let mut rows: Vec<Found> = found.into_values().collect();
    rows.sort_by_cached_key(|Found { row, .. }| {
        (row.role, row.node.hostname.clone(), row.node.id.clone())
    });
    let databases = databases::rows(&rows, newest, primary_id.as_deref());
    let mut nodes: Vec<NodeRow> = rows.into_iter().map(|f| f.row).collect();
    if let Some(primary) = primary {
        streams::describe(&mut nodes, primary, &databases);
    }
    for (url, answer) in &answers {
        // Members have rows of their own; a list of peers that is out of date does no harm.
        if answer.is_ok() || newest.voters.is_empty() {
            nodes.extend(outsider(url, answer, &own, &nodes));
        }
    }
    let silent = (answers.iter()).filter(|(url, answer)| answer.is_err() && !has_row(&nodes, url));
    let answering = (nodes.iter()).filter(|row| row.votes && row.role != NodeRole::Unreachable);
    let answering = answering.filter(|row| {
        row.illness
            .as_ref()
            .is_none_or(|ill| !ill.cause.is_of_disk())
    });
    let voter_count = newest.voters.len();
    let mut status = Status {
        verdict: None,
        time_ms: Some(time_ms),
        primary_heard_ms_ago: (heard.iter().filter_map(|s| s.primary_heard_ms_ago).min())
            .filter(|_| primary.is_none()),
        findings: None,
        failure_tolerance: (voter_count > 0).then(|| margin(voter_count, answering.count())),
        departed: Vec::new(),
        missing: primary.map(|it| it.missing.clone()).unwrap_or_default(),
        rivals: heard.iter().flat_map(|s| s.rivals.clone()).collect(),
        incidents_ms: Vec::new(),
        silent_peers: silent.map(|(url, _)| url.clone()).collect(),
        lease: own.lease,
        cluster_id: newest.cluster_id.clone().or_else(|| own.cluster_id.clone()),
        epoch: heard.iter().map(|s| s.epoch).max().unwrap_or(0),
        durability: newest.durability.clone(),
        preferred_region: newest.preferred_region.clone(),
        home: primary.and_then(|it| it.home.clone()),
        is_changing: newest.is_changing,
        unheld: newest.unheld.clone(),
        // Without a primary, a node that cannot fill its new cluster says why.
        backup: match primary {
            Some(primary) => primary.backup.clone(),
            None => heard.iter().find_map(|node| node.backup.clone()),
        },
        releases: (primary.and_then(|it| it.releases.clone())).or_else(|| own.releases.clone()),
        asked: own.node.id.clone(),
        primary: primary_id,
        nodes,
        databases,
        database_counts: None,
        pages: Vec::new(),
        page_gaps: Vec::new(),
    };
    status.findings = Some(doctor::cluster::check(&status, &heard));
    status
}

/// Adds the replicas that the nodes list, and their positions where they have not told them.
fn add_replicas(found: &mut BTreeMap<String, Found>, heard: &[&NodeStatus]) {
    // A former primary still lists the replicas that have left it for the new one.
    let listed = (heard.iter()).flat_map(|s| s.replicas.iter().map(move |replica| (replica, *s)));
    let mut replicas = Vec::from_iter(listed);
    replicas.sort_by_key(|(replica, _)| (!replica.is_connected, replica.heard_ms_ago));
    for (replica, lister) in replicas {
        match found.get_mut(&replica.id) {
            // Reached by others, if not from here.
            Some(known) if known.databases.is_empty() && replica.is_connected => {
                known.databases = by_name(&replica.databases);
            }
            Some(_) => {}
            None => {
                found.insert(replica.id.clone(), unlisted(replica, lister));
            }
        }
    }
}

/// Returns the nodes that answered and the members that did not, by id.
fn members_of(
    heard: &[&NodeStatus],
    newest: &NodeStatus,
    primary_id: Option<&String>,
    answers: &[Answer],
) -> BTreeMap<String, Found> {
    let mut found: BTreeMap<String, Found> = BTreeMap::new();
    for status in heard {
        let is_voter = newest.voters.iter().any(|v| v.id == status.node.id);
        let role = match () {
            () if Some(&status.node.id) == primary_id => NodeRole::Primary,
            () if is_voter => NodeRole::Voter,
            () => NodeRole::Follower,
        };
        let entry = Found {
            row: NodeRow {
                node: status.node.clone(),
                role,
                votes: is_voter,
                stands_by: newest.learners.iter().any(|l| l.id == status.node.id),
                round_trip_ms: None,
                primary_round_trip_ms: None,
                version: Some(status.version.clone()),
                protection: Some(status.protection),
                write_forwarding: (status.checkup.as_ref())
                    .and_then(|it| it.write_forwarding.clone()),
                error: None,
                heard_ms_ago: None,
                asleep: None,
                stream: None,
                handoff: None,
                facts: status.facts.clone(),
            },
            databases: by_name(&status.databases),
            database_bytes: status.database_bytes.clone(),
        };
        found.entry(status.node.id.clone()).or_insert(entry);
    }
    let error_of = |url: &str| {
        let at = answers
            .iter()
            .find(|(asked, _)| asked == url.trim_end_matches('/'));
        match at {
            Some((_, Err(error))) => error.clone(),
            Some((_, Ok(other))) => format!("another node, {}, answers there", other.node.hostname),
            None => "this node has not heard of it yet".to_owned(),
        }
    };
    for (member, votes) in newest
        .voters
        .iter()
        .map(|m| (m, true))
        .chain(newest.learners.iter().map(|m| (m, false)))
    {
        found.entry(member.id.clone()).or_insert_with(|| {
            let row = NodeRow {
                votes,
                stands_by: !votes,
                error: Some(error_of(&member.url)),
                heard_ms_ago: (newest.members_heard_ms_ago.get(&member.id).copied())
                    .filter(|_| newest.is_primary),
                ..bare_row(member.clone(), NodeRole::Unreachable)
            };
            Found::unheard(row, &[])
        });
    }
    found
}

/// Returns the row of a replica that is not a member, and has not responded.
fn unlisted(replica: &ReplicaSeen, lister: &NodeStatus) -> Found {
    // Since an earlier epoch of the lister, the replica may have followed another, or been primary.
    let is_of_this_epoch =
        |ms: &u64| lister.is_primary && lister.primary_heard_ms_ago.is_none_or(|since| *ms < since);
    let heard_ms_ago = Some(replica.heard_ms_ago).filter(is_of_this_epoch);
    let error = match heard_ms_ago {
        Some(ms) => format!("last heard {} s ago by the primary", ms / 1000),
        None => "not heard since the primary changed".to_owned(),
    };
    let told = replica.introduction.as_ref();
    let node = Peer {
        id: replica.id.clone(),
        hostname: replica.hostname.clone(),
        ..told.map(|it| it.node.clone()).unwrap_or_default()
    };
    let mut row = match replica.is_connected {
        true => NodeRow {
            primary_round_trip_ms: replica.round_trip_ms,
            ..bare_row(node, NodeRole::Follower)
        },
        false => NodeRow {
            error: Some(error),
            heard_ms_ago,
            ..bare_row(node, NodeRole::Unreachable)
        },
    };
    (row.illness, row.is_draining) = (replica.illness.clone(), replica.is_draining);
    Found::unheard(row, &replica.databases)
}

fn asleep(sleeper: &litefs_incident::Sleeper, time_ms: i64) -> Found {
    let node = Peer {
        id: sleeper.id.clone(),
        hostname: sleeper.hostname.clone(),
        url: sleeper.url.clone(),
        region: sleeper.region.clone(),
        ..Peer::default()
    };
    let slept_ms = time_ms - sleeper.since_ms;
    let row = NodeRow {
        heard_ms_ago: slept_ms.try_into().ok(),
        asleep: Some(sleeper.hours.and(slept_ms, true)),
        ..bare_row(node, NodeRole::Unreachable)
    };
    Found::unheard(row, &[])
}

/// Returns the row of a node that has not told its own status.
fn bare_row(node: Peer, role: NodeRole) -> NodeRow {
    NodeRow {
        node,
        role,
        ..NodeRow::default()
    }
}

fn has_row(nodes: &[NodeRow], url: &str) -> bool {
    (nodes.iter()).any(|row| row.node.url.trim_end_matches('/') == url)
}

/// Returns the row of an address that is silent, or belongs to another cluster.
fn outsider(
    url: &str,
    answer: &Result<NodeStatus, String>,
    own: &NodeStatus,
    nodes: &[NodeRow],
) -> Option<NodeRow> {
    let row = |node: Peer, role, version, error| NodeRow {
        version,
        error: Some(error),
        ..bare_row(node, role)
    };
    match answer {
        Err(_) if has_row(nodes, url) => None,
        Err(error) => {
            let node = Peer {
                url: url.to_owned(),
                ..Peer::default()
            };
            Some(row(node, NodeRole::Unreachable, None, error.clone()))
        }
        Ok(other) => match (&other.cluster_id, &own.cluster_id) {
            (Some(theirs), Some(ours)) if theirs != ours => {
                let count =
                    |node: &NodeStatus| node.database_count.unwrap_or(node.databases.len()) as u64;
                let error = two_clusters(theirs, count(other), count(own));
                let version = Some(other.version.clone());
                Some(row(other.node.clone(), NodeRole::Stranger, version, error))
            }
            _ => None,
        },
    }
}

#[cfg(test)]
mod tests;
