//! The last phase: the node answers on its port, and its proxy can start.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FusedFuture as _, FutureExt as _};
use tokio::sync::oneshot;

use super::Joined;
use crate::api::Api;
use crate::backups::{Backups, WriterContext};
use crate::checkup::Checker;
use crate::drain::Drain;
use crate::feed::Feeds;
use crate::incidents::Recorder;
use crate::restores::Restores;
use crate::routes::{Handlers, Life, Reports, table};
use crate::sleep::{self, Sleeper};
use crate::{diverged, output_watch, proxied, status, verify};
use litefs_base::timeouts::LAST_UPLOAD;
use litefs_base::wait::Wait;
use litefs_cluster::fetch::FetchSource;
use litefs_cluster::gating::marks::Marks;
use litefs_cluster::handoff::fittest;
use litefs_cluster::ports::Ports;
use litefs_cluster::routes::Member;
use litefs_config::{Resolved, Role};
use litefs_db::NodeContext;
use litefs_deploy::node::Site;
use litefs_net::LocalClients;
use litefs_net::memory_budget::MemoryBudget;
use litefs_rpc::Server;
use litefs_rpc::stream::Streams;
use litefs_stream::replicas::Replicas;
use litefs_stream::send::{SendConfig, Sender};
use litefs_stream::session::Limits;

/// How long a primary that stops keeps its port open after the handoff. Proxies that still forward
/// to it get a refusal and try the new primary; a closed connection would leave the write in doubt.
const LINGER: Duration = Duration::from_millis(500);

/// The node's sockets, bound but not served yet.
pub(crate) struct Listeners {
    pub(super) port: tokio::net::TcpListener,
    pub(super) local: LocalClients,
    pub(super) security: Arc<litefs_security::Security>,
}

pub(crate) struct Serving {
    pub(crate) front: Arc<litefs_proxy::Front>,
    pub(crate) deploys: Arc<Site>,
    pub(crate) sleeper: Arc<Sleeper>,
    stop_http: oneshot::Sender<()>,
    http: tokio::task::JoinHandle<()>,
    backups: Arc<Backups>,
    recorder: Arc<Recorder>,
    feeds: Arc<Feeds>,
    /// They check the pages, and run the backup.
    tasks: tokio::task::JoinSet<()>,
}

fn context(config: &Resolved, joined: &Joined) -> WriterContext {
    WriterContext {
        url: config.lease.advertise_url.to_string(),
        cluster: joined.election().map(|it| it.cluster.clone()),
        roles: joined.roles.clone(),
        events: joined.events.clone(),
        primary: config.is_candidate().then(|| joined.target.subscribe()),
    }
}

fn send_config(ports: &Ports) -> SendConfig {
    SendConfig {
        hostname: ports.node.hostname.clone(),
        limits: Limits::within(ports.node.memory.for_stream()),
        ..SendConfig::default()
    }
}

/// Makes the sender from which the winner of an election fetches what it lacks.
fn sender_for_winner(joined: &Joined) -> Arc<Sender> {
    let ports = &joined.roles.ports;
    let source = Arc::new(FetchSource(joined.source.clone()));
    let readers = Replicas::new(ports.node.history.clone());
    Sender::new(source, readers, send_config(ports))
}

fn streams(joined: &Joined, api: &Arc<Api>) -> Streams {
    let (api, config) = (api.clone(), send_config(&joined.roles.ports));
    Streams {
        for_replicas: Sender::new(joined.source.clone(), joined.replicas.clone(), config),
        for_winner: joined.elected.as_ref().map(|_| sender_for_winner(joined)),
        primary: Arc::new(move || api.primary_hostname()),
    }
}

fn desk(
    config: &Resolved,
    joined: &Joined,
    (front, sleeper): (&Arc<litefs_proxy::Front>, &Arc<Sleeper>),
    backups: &Arc<Backups>,
) -> Arc<status::Desk> {
    let ports = &joined.roles.ports;
    let writes = (joined.calls.clone(), joined.refusals.clone());
    let checker = Checker::start(
        config,
        ports.clone(),
        joined.ledger(),
        front.clone(),
        writes,
    );
    let desk = status::Desk::new(
        config,
        (front.clone(), checker, sleeper.clone()),
        backups.clone(),
        (ports.clone(), joined.ledger()),
        joined.replicas.clone(),
        joined.election(),
        joined.diverged.clone(),
    );
    let desk = Arc::new(desk.following(joined.target.subscribe(), joined.files(), joined.home()));
    let weak = Arc::downgrade(&desk);
    let find = move || {
        let desk = weak.upgrade();
        async move { desk?.own_problem().await }.boxed()
    };
    sleeper.own_problem.get_or_init(|| Box::new(find));
    desk
}

fn api(
    config: &Resolved,
    joined: &Joined,
    backups: &Arc<Backups>,
    deploys: &Arc<Site>,
) -> Arc<Api> {
    let ports = &joined.roles.ports;
    Arc::new(Api {
        deploys: deploys.clone(),
        files: joined.files(),
        backups: backups.clone(),
        ports: ports.clone(),
        hostname: ports.node.hostname.clone(),
        is_candidate: config.is_candidate(),
        mount: config.fuse.dir.clone(),
        replicas: joined.replicas.clone(),
        events: joined.events.clone(),
        elected: joined.elected.clone(),
        roles: joined.roles.clone(),
        target: joined.target.subscribe(),
    })
}

fn deploys(
    config: &Resolved,
    joined: &Joined,
    front: &Arc<litefs_proxy::Front>,
    backups: &Arc<Backups>,
) -> (Arc<Site>, Arc<Sleeper>) {
    let note = sleep::read_note(config);
    if let (Some(_), Some(elected)) = (note.slept_ms(), &joined.elected) {
        // A wake boots the programs of all voters at once, and no stall is measured yet.
        elected.election.cluster.expect_load();
    }
    let site = Arc::new(Site {
        ledger: joined.ledger(),
        roles: joined.roles.clone(),
        elected: joined.elected.clone(),
        replicas: joined.replicas.clone(),
        target: joined.target.subscribe(),
        files: joined.files(),
        front: front.clone(),
        traced: (!joined.calls.locks.are_served()).then(|| joined.refusals.clone()),
        is_candidate: config.is_candidate(),
        started_ms: litefs_base::clock::wall_ms(),
        slept_ms: note.slept_ms(),
    });
    let loans = (joined.lender.clone(), joined.borrower.clone());
    let sleeper = Sleeper::new(config, note, (&site, backups), loans);
    (site, sleeper)
}

/// A node that wakes forwards to its former primary before it has heard from that. Its request
/// comes two or three round trips after its connection.
fn linger(config: &Resolved) -> Duration {
    (config.lease.election.sleep.as_ref()).map_or(Duration::ZERO, |_| LINGER * 2)
}

/// Runs a task unless the node's start is refused. A refused node must not claim the backup.
async fn once_begun(node: Arc<NodeContext>, task: impl Future<Output = ()>) {
    let wait = Wait::on([&node.hooks.role_changed]);
    if wait.until(|| node.mount.start.is_open()).await.is_ok() {
        task.await;
    }
}

impl Serving {
    pub(crate) fn start(config: &Resolved, joined: &Joined, listeners: Listeners) -> Serving {
        let (elected, replicas, target) = (&joined.elected, &joined.replicas, &joined.target);
        let ports = &joined.roles.ports;
        let (dialer, node, store) = (&ports.dialer, &ports.node, &ports.store);
        let backups = Backups::new(ports.clone(), joined.ledger(), joined.backup());
        let memory = node.memory;
        let budget = Arc::new(MemoryBudget::new(memory.for_clients(), memory.for_output()));
        let front = front(config, joined, budget.clone());
        let (deploys, sleeper) = deploys(config, joined, &front, &backups);
        let api = api(config, joined, &backups, &deploys);
        let desk = desk(config, joined, (&front, &sleeper), &backups);
        let recorder = Recorder::start(
            config,
            (ports, &joined.ledger()),
            joined.election(),
            &desk.me,
            replicas,
            target,
            &backups,
        );
        let fixed_primary = (config.lease.role == Role::Primary).then(|| desk.me.clone());
        let server = Server {
            streams: streams(joined, &api),
            forwarded: Some(front.clone()),
            security: listeners.security,
            local: listeners.local,
            names: litefs_rpc::OwnNames::new(config.lease.host_names()),
            budget,
            linger: linger(config),
            retiring: sleeper.closing.clone(),
            closing: <_>::default(),
        };
        let verifier = verify::Verifier::new(
            ports,
            replicas.clone(),
            joined.election(),
            target.subscribe(),
            joined.files(),
        );
        let sender = &server.streams.for_replicas;
        let feeds = Feeds::new(store.clone(), node.memory.for_feeds());
        let reading = desk.clone().keep_reading();
        let introducing = desk.clone().keep_introducing();
        let drain = Drain::new(ports, &desk, &front, &joined.borrower);
        let handlers = Handlers {
            server: &server,
            api: api.clone(),
            front: front.clone(),
            life: Life::new(&deploys, &sleeper, drain),
            reports: Reports {
                incidents: recorder.clone(),
                logs: crate::logs::LogReader::new(config, desk.clone(), front.clone()),
                changes: feeds.clone(),
                status: desk,
            },
            diverged: Arc::new(diverged::Diverged {
                node: node.clone(),
                store: store.clone(),
                index: joined.diverged.clone(),
                data_dir: config.data.dir.clone(),
            }),
            verifier: verifier.clone(),
            backup: Arc::new(Restores {
                watcher: joined.roles.watcher.clone(),
                api,
            }),
            loans: joined.lender.clone(),
            member: match elected {
                Some(elected) => Member::Elected(elected.api.clone(), dialer.clone()),
                None => Member::Static(fixed_primary),
            },
            standby: (joined.election()).map(|it| (sender.clone(), it.opened.subscribe())),
        };
        let table = table(Some(&handlers));
        let (stop_http, http_stopped) = oneshot::channel::<()>();
        let stopped = http_stopped.map(drop);
        let http = tokio::spawn(async move { server.serve(listeners.port, table, stopped).await });
        let mut tasks = verifier.start();
        let backing_up = backups.clone().follow_role(context(config, joined));
        tasks.spawn(once_begun(node.clone(), backing_up));
        let condition = ports.condition().clone();
        tasks.spawn(output_watch::run(front.clone(), store.clone(), condition));
        tasks.spawn(reading);
        tasks.spawn(introducing);
        tasks.spawn(recorder.clone().watch_pages(front.clone()));
        tasks.spawn(sleeper.clone().run());
        Serving {
            deploys,
            sleeper,
            front,
            stop_http,
            http,
            backups,
            recorder,
            feeds,
            tasks,
        }
    }

    /// Hands the role over before the program is asked to end, which may take long. The program
    /// must be able to write as a replica, or have said by the section `deploy` that it need not.
    pub(crate) async fn hand_over_first(&self, config: &Resolved, joined: &Joined) {
        let may_leave = config.write_forwarding.is_on() || config.lease.election.deploy.is_some();
        if let Some(elected) = &joined.elected
            && may_leave
            && joined.ledger().releases().open.is_none()
            && joined.roles.ports.node.is_primary()
            && config.proxy.iter().any(|it| !it.is_primary_only)
        {
            if let Ok(writer) = self.backups.writer() {
                // The next primary uploads the rest, or logs why it cannot.
                let until = std::time::Instant::now() + LAST_UPLOAD;
                let upload = tokio::task::spawn_blocking(move || writer.upload(None, until));
                let _ = tokio::time::timeout(LAST_UPLOAD, upload).await;
            }
            if fittest::before_stop(&elected.handoff).await {
                #[expect(clippy::disallowed_methods, reason = "a grace period")]
                tokio::time::sleep(LINGER).await;
            }
        }
    }

    /// Returns loans and hands the role over while other nodes can reach this one, then closes the
    /// port.
    pub(crate) async fn stop(self, config: &Resolved, joined: &Joined) {
        let way = self.sleeper.ending.way();
        let mut recording = tokio::spawn(self.recorder.stop(way.and(self.sleeper.hours()))).fuse();
        drop(self.tasks);
        let node = &joined.roles.ports.node;
        joined.return_loans().await;
        let clients = tokio::spawn(self.front.stop());
        self.backups.close().await;
        if let Some(elected) = &joined.elected {
            let was_primary = node.is_primary();
            match way {
                Some(way) => {
                    // The other nodes must still listen.
                    let _ = (&mut recording).await;
                    self.sleeper.end(way).await;
                }
                None => elected.handoff.leave().await,
            }
            if was_primary && !node.is_primary() && config.proxy.is_some() {
                #[expect(clippy::disallowed_methods, reason = "a grace period")]
                tokio::time::sleep(LINGER).await;
            }
        }
        self.feeds.close();
        let _ = self.stop_http.send(());
        // The proxy logs the clients that it cuts off.
        let _ = clients.await;
        if let Err(error) = self.http.await {
            tracing::warn!(%error, "http server");
        }
        if !recording.is_terminated() {
            // A panic is in the log.
            let _ = recording.await;
        }
    }
}

/// Makes the proxy, and the routes that every node has of it.
fn front(
    config: &Resolved,
    joined: &Joined,
    budget: Arc<MemoryBudget>,
) -> Arc<litefs_proxy::Front> {
    let ports = &joined.roles.ports;
    // The settings may have changed, so that no primary confirms a database here any more.
    let (node, store) = (&ports.node, &ports.store);
    let is_fixed = joined.elected.is_none() && node.is_primary();
    for db in store.matching(|db| is_fixed || !ports.follows(db.name())) {
        // A marker that stays is tried again at the next start.
        let _ = db.gate().switch_off();
    }
    if config.proxy.iter().any(|it| it.routing.has_cache) {
        joined.ledger().name_generations();
    }
    let node = proxied::Proxied {
        ledger: joined.ledger(),
        region: config.lease.election.region.clone(),
        // A replayed request seems to come from the primary's own region.
        home: joined.home().filter(|_| {
            config
                .proxy
                .iter()
                .all(|it| it.redirect == litefs_config::Redirect::Forward)
        }),
        files: joined.files(),
        output: proxied::Output {
            marks: Marks::new(node.clone(), store.clone(), joined.roles.watcher.clone()),
            calls: joined.calls.clone(),
        },
        budget,
        roles: joined.roles.clone(),
        borrower: joined.borrower.clone(),
        refusals: joined.refusals.clone(),
        ports: ports.clone(),
        election: joined.election(),
        target: joined.target.subscribe(),
    };
    let node = litefs_proxy::NodePorts::of(&Arc::new(node));
    litefs_proxy::Front::new(node, config.proxy.as_ref(), &ports.dialer)
}
