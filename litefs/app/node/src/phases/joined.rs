//! The fourth phase: the node has a role in its cluster, with the threads and tasks that keep it.

use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::sync::{broadcast, watch};

use super::{Mounted, Opened};
use crate::backups::destination::Destination;
use crate::diverged_index::DivergedIndex;
use crate::locks::Locks;
use crate::{api, bare_dir, disk_watch, diverged, maintenance, reports};
use anyhow::Context as _;
use litefs_api::Event;
use litefs_cluster::election::Election;
use litefs_cluster::ports::{Ports, StoreSource};
use litefs_cluster::primary_programs::PrimaryPrograms;
use litefs_cluster::role::Roles;
use litefs_cluster::standbys::Standbys;
use litefs_cluster::tasks::{Elected, Guard};
use litefs_config::{Resolved, Role};
use litefs_rpc::HttpDial;
use litefs_stream::receive::{ReceiveConfig, Receiver};
use litefs_stream::replicas::{Newcomer, Replicas};
use litefs_write_forwarding::{Borrower, Lender, Refusals, Served, Source};
use litefs_writer_fencing::lock_holders::Holders;

/// How long a node that elects its primary waits at first before it connects to it again.
const ELECTED_RECONNECT: Duration = Duration::from_millis(20);

/// How long programs have, when the node stops, to end their transactions in databases that it has
/// on loan.
const GIVE_BACK: Duration = Duration::from_secs(3);

pub(crate) struct Joined {
    pub(crate) roles: Arc<Roles>,
    /// `None` under a static lease.
    pub(crate) elected: Option<Arc<Elected>>,
    pub(super) source: Arc<StoreSource>,
    pub(super) replicas: Arc<Replicas>,
    pub(super) events: broadcast::Sender<Event>,
    pub(super) diverged: Arc<DivergedIndex>,
    /// The address of the node that the receiver follows.
    pub(super) target: watch::Sender<Option<String>>,
    pub(super) lender: Arc<Lender>,
    pub(super) borrower: Arc<Borrower>,
    pub(super) refusals: Arc<Refusals>,
    pub(crate) calls: Arc<crate::calls::Calls>,
    ledger: Arc<litefs_deploy::Ledger>,
    backup: Option<Arc<Destination>>,
    files: Option<Arc<litefs_files::Files>>,
    receiving: Option<tokio::task::JoinHandle<()>>,
    lease_guard: Option<Guard>,
    /// The thread ends when the sender is dropped.
    maintenance: Option<(mpsc::Sender<()>, std::thread::JoinHandle<()>)>,
}

/// Has the kernel and the programs' output tell of refused writes.
fn watch_refusals(
    config: &Resolved,
    mounted: &Mounted,
    borrower: &Arc<Borrower>,
) -> anyhow::Result<Arc<Refusals>> {
    let start = |source: Source<'_>| {
        let served = config.proxy.as_ref().map(|_| Served {
            is_in_exec: !config.exec.is_empty(),
        });
        Refusals::start(borrower, source, served).map_err(anyhow::Error::from)
    };
    let refusals = match &mounted.locks {
        Locks::Traced(tracing) => (mounted.connection.context("find the mount in /proc"))
            .and_then(|connection| start(Source::Kernel(tracing, connection))),
        Locks::Told(tracing) => (mounted.connection.context("find the mount in /proc"))
            .and_then(|connection| start(Source::Library(tracing.as_ref(), connection))),
        Locks::Served { .. } | Locks::Unseen => start(Source::None),
    };
    let refusals = match refusals {
        // Only write forwarding depends on the trace.
        Err(_) if !config.write_forwarding.is_on() => start(Source::None)?,
        refusals => refusals.context("trace the locks of the mount")?,
    };
    let told = refusals.clone();
    litefs_exec::output::on_refused_write(move || told.note_reported());
    Ok(refusals)
}

impl Joined {
    pub(crate) fn files(&self) -> Option<Arc<litefs_files::Files>> {
        self.files.clone()
    }

    /// Connects the parts, and opens Raft's files. The role does not change before [`Joined::run`].
    pub(crate) async fn start(
        config: &Resolved,
        opened: &Opened,
        mounted: &Mounted,
    ) -> anyhow::Result<Joined> {
        let (node, store, data_dir) = (&opened.node, &opened.store, &opened.data_dir);
        let ports = Ports::new(
            node.clone(),
            store.clone(),
            data_dir.clone(),
            mounted.lag.clone(),
            opened.dialer.clone(),
            config.lease.databases.clone(),
            opened.last_run,
        )?;
        crate::incidents::observe_start(&ports);
        let ledger = litefs_deploy::node::open_ledger(config, &ports);
        let (events, _) = broadcast::channel(1024);
        let replicas = Replicas::new(node.history.clone());
        let is_empty = || ports.positions().iter().all(|(name, _)| name.is_files());
        let is_listening = config.lease.role == Role::Primary && is_empty();
        (replicas.newcomer.is_listening).store(is_listening, Ordering::Release);
        let diverged = Arc::<DivergedIndex>::default();
        let teller = diverged::teller(events.clone(), diverged.clone());
        let _ = node.hooks.on_diverged.set(teller);
        diverged.load(node.dirs.metas.clone());
        tokio::spawn(api::publish_roles(
            ports.clone(),
            events.clone(),
            node.hostname.clone(),
        ));
        let (tell, files) = (
            api::tx_events(events.clone()),
            opened.files.as_ref().map(Arc::downgrade),
        );
        let _ = node.hooks.on_position.set(Box::new(move |name, at| {
            tell(name, at);
            (files.as_ref().and_then(std::sync::Weak::upgrade)).inspect(|it| it.notice(name));
        }));
        let target = watch::Sender::new(None);
        let roles = Roles::new(
            ports.clone(),
            mounted.watcher.clone(),
            PrimaryPrograms::new(config),
            Holders::new(opened.survivors.clone(), data_dir.clone()),
            target.clone(),
        );
        let elected = match config.lease.role.is_elected() {
            true => {
                let (roles, replicas, target) = (roles.clone(), replicas.clone(), target.clone());
                let elected = Elected::start(config, data_dir, roles, replicas, target);
                Some(Arc::new(elected.await?))
            }
            false => None,
        };
        let lender = Lender::new(roles.clone());
        let serves_locks = mounted.locks.are_served();
        let borrower = Borrower::new(roles.clone(), lender.clone(), target.clone(), serves_locks);
        if node.role.forwards_writes {
            borrower.keep_connected();
        }
        let _ = roles.loans.set(borrower.clone());
        let _ = store.loans.set(borrower.clone());
        Ok(Joined {
            ledger,
            source: StoreSource::new(roles.ports.clone()),
            refusals: watch_refusals(config, mounted, &borrower)?,
            backup: opened.backup.clone(),
            calls: mounted.calls.clone(),
            files: opened.files.clone(),
            roles,
            elected,
            replicas,
            events,
            diverged,
            target,
            lender,
            borrower,
            receiving: None,
            lease_guard: None,
            maintenance: None,
        })
    }

    pub(crate) fn election(&self) -> Option<Arc<Election>> {
        self.elected.as_ref().map(|it| it.election.clone())
    }

    pub(crate) fn newcomer(&self) -> &Newcomer {
        &self.replicas.newcomer
    }

    pub(super) fn ledger(&self) -> Arc<litefs_deploy::Ledger> {
        self.ledger.clone()
    }

    pub(super) fn backup(&self) -> Option<Arc<Destination>> {
        self.backup.clone()
    }

    pub(crate) fn home(&self) -> Option<Arc<litefs_cluster::home::Keeper>> {
        self.elected.as_ref().map(|it| it.home.clone())
    }

    /// Starts to follow, to act on elections, and to maintain the databases. The API must be
    /// served.
    pub(crate) fn run(&mut self, config: &Resolved) -> anyhow::Result<()> {
        let (ports, role) = (&self.roles.ports, config.lease.role);
        if let Some(files) = &self.files {
            files.start(
                crate::files::agreement(self.election()),
                crate::voter_rooms::survey(self.election()),
            )?;
        }
        if !matches!(role, Role::Primary | Role::Witness) {
            let standbys = Standbys::new(HttpDial {
                dialer: ports.dialer.clone(),
                ..HttpDial::default()
            });
            if let Some(elected) = &self.elected {
                tokio::spawn(standbys.clone().run(elected.follower.clone()));
            }
            let receiver = Receiver::new(
                self.roles.sink.clone(),
                standbys,
                ReceiveConfig {
                    hostname: ports.node.hostname.clone(),
                    reconnect_delay: match role.is_elected() {
                        true => config.lease.reconnect_delay.min(ELECTED_RECONNECT),
                        false => config.lease.reconnect_delay,
                    },
                    ..ReceiveConfig::default()
                },
            );
            self.receiving = Some(tokio::spawn(receiver.run(self.target.subscribe())));
            if role == Role::Replica {
                self.target
                    .send_replace(Some(config.lease.advertise_url.to_string()));
            }
        }
        let run = |elected: &Elected| elected.run(self.source.clone());
        self.lease_guard = self.elected.as_deref().map(run).transpose()?;
        if let Some(elected) = &self.elected {
            tokio::spawn(crate::warnings::run(
                elected.clone(),
                ports.clone(),
                crate::warnings::wake_time(config),
            ));
        }
        tokio::spawn(disk_watch::run(
            ports.data_dir.probe(),
            ports.condition().clone(),
        ));
        let target = self.target.subscribe();
        tokio::spawn(reports::run(ports.clone(), self.election(), target));
        let (stop, stopped) = mpsc::channel();
        let (store, pace) = (ports.store.clone(), config.data.retention_monitor_interval);
        let attendance = maintenance::Attendance {
            node: ports.node.clone(),
            data_dir: ports.data_dir.clone(),
            replicas: self.replicas.clone(),
            written_ms: i64::MIN,
        };
        let below = bare_dir::Below::new(ports.node.clone());
        let watcher = self.roles.watcher.clone();
        let thread = std::thread::Builder::new()
            .name("upkeep".into())
            .spawn(move || maintenance::run(&store, &watcher, pace, attendance, below, &stopped))?;
        self.maintenance = Some((stop, thread));
        Ok(())
    }

    /// Returns all borrowed databases to the primary.
    pub(super) async fn return_loans(&self) {
        let borrower = self.borrower.clone();
        let given_back = tokio::task::spawn_blocking(move || borrower.stop());
        if tokio::time::timeout(GIVE_BACK, given_back).await.is_err() {
            tracing::warn!("programs are still in transactions on borrowed databases");
        }
    }

    /// Ends Raft, the stream and the threads. Returns whether the node ends as the primary.
    pub(crate) async fn stop(self) -> anyhow::Result<bool> {
        if let Some(guard) = self.lease_guard {
            guard.stop();
        }
        let is_primary = self.roles.ports.node.is_primary();
        if let Some(elected) = &self.elected {
            elected.election.cluster.shutdown().await;
        }
        if let Some(receiving) = self.receiving {
            receiving.abort();
        }
        self.borrower.stopped.cancel();
        self.refusals.stop();
        let maintenance = self.maintenance.map(|(stop, thread)| {
            drop(stop);
            thread
        });
        let ending = tokio::task::spawn_blocking(move || {
            self.lender.stop();
            for db in self.roles.ports.store.all() {
                // The next start would write the queue too, and warn of lost pages.
                let _ = db.replica().show_all();
            }
            if maintenance.is_some_and(|thread| thread.join().is_err()) {
                tracing::error!("the upkeep thread panicked");
            }
        });
        ending.await?;
        Ok(is_primary)
    }
}
