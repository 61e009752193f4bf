//! Gathers what the crate `sleep` decides by, and wakes other nodes. `host` has the steps of a
//! sleep.

mod host;

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use litefs_consensus::View;
use litefs_incident::Hours;
use litefs_sleep::decide::{self, Place, Situation, Step};
use litefs_sleep::ending::Ending;
use litefs_sleep::{Note, Visits, Waker, peers};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use self::host::Node;
pub(crate) use self::host::{Order, PATH};
use crate::backups::Backups;
use litefs_base::clock;
use litefs_base::complaint::is_news;
use litefs_cluster::attendance::VoterAttendance;
use litefs_cluster::primary_programs::PausedWorkers;
use litefs_cluster::tasks::Elected;
use litefs_config::{Resolved, Sleep};
use litefs_deploy::Stage;
use litefs_deploy::node::Site;
use litefs_rpc::NodeError;
use litefs_rpc::cluster::{AWAKE_PATH, parse_id};
use litefs_write_forwarding::{Borrower, Lender};

const FILE: &str = "sleep";
/// The pauses between the wakes of a node without a primary grow from the first to the second.
const WAKE_PAUSES: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(5)];

/// Returns a problem that only this node can tell of.
type OwnProblem = Box<dyn Fn() -> BoxFuture<'static, Option<String>> + Send + Sync>;

/// Lets a node sleep. Without the section `sleep` it does nothing.
pub(crate) struct Sleeper {
    config: Resolved,
    site: Arc<Site>,
    backups: Arc<Backups>,
    loans: (Arc<Lender>, Arc<Borrower>),
    waker: Option<Arc<Waker>>,
    started_at: Instant,
    /// How many commands have begun. Each holds a clone while it runs.
    commands: Arc<AtomicU64>,
    pub(crate) ending: Ending,
    /// Is cancelled when the node begins to fall asleep.
    pub(crate) closing: CancellationToken,
    pub(crate) own_problem: OnceLock<OwnProblem>,
    /// A leaf lock.
    state: Mutex<State>,
}

struct State {
    note: Note,
    visits: Visits,
    /// Whether the node has a primary, and since when. It is `None` until it has had one.
    steady: Option<(bool, Instant)>,
    short_since: Option<Instant>,
    workers: Option<PausedWorkers>,
}

fn path(config: &Resolved) -> PathBuf {
    config.data.dir.join(FILE)
}

/// Reads the node's note. That of a node which no longer sleeps would go out of date.
pub(crate) fn read_note(config: &Resolved) -> Note {
    if config.lease.election.sleep.is_none() {
        let _ = std::fs::remove_file(path(config));
    }
    let bytes = litefs_base::files::read_small(path(config)).unwrap_or_default();
    Note::from_bytes(&bytes, clock::wall_ms())
}

/// Adds the stopped machines to the peers of a node without a cluster. It then begins none beside
/// them.
pub(crate) async fn with_stopped_peers(config: &Resolved) -> Resolved {
    let is_on_fly = peers::is_machine_of(&config.lease.advertise_url, &config.lease.election.peers);
    let (mut config, own) = (config.clone(), &config.lease.hostname);
    let election = &mut config.lease.election;
    let wakes = election.sleep.as_ref().is_some_and(|it| it.wake.is_some());
    if !wakes && !is_on_fly {
        return config;
    }
    loop {
        match peers::on_fly(&election.peers).await {
            Ok(mut found) => {
                found.retain(|peer| peers::hostname(peer) != Some(own));
                election.peers.extend(found);
                break;
            }
            Err(error) if is_news("list the machines", &error) => {
                tracing::warn!(
                    error,
                    "waiting for DNS to tell whether the app has stopped machines"
                );
            }
            Err(_) => {}
        }
        clock::next_second().await;
    }
    config
}

/// Returns whether another member serves this node's region, and would not make way for it.
fn is_extra(view: &View) -> bool {
    let region = view.member(view.node_id).map_or("", |me| &me.region);
    let mut others = view
        .voters
        .iter()
        .chain(view.learners.range(..view.node_id));
    !region.is_empty() && others.any(|(_, other)| other.region == region)
}

impl Sleeper {
    pub(crate) fn new(
        config: &Resolved,
        mut note: Note,
        (site, backups): (&Arc<Site>, &Arc<Backups>),
        loans: (Arc<Lender>, Arc<Borrower>),
    ) -> Arc<Sleeper> {
        note.turn(false, clock::wall_ms());
        Arc::new(Sleeper {
            config: config.clone(),
            site: site.clone(),
            backups: backups.clone(),
            loans,
            waker: (config.lease.election.sleep.as_ref())
                .and_then(|it| it.wake.as_deref().map(Waker::new)),
            started_at: Instant::now(),
            commands: Arc::default(),
            ending: Ending::default(),
            closing: CancellationToken::new(),
            own_problem: OnceLock::new(),
            state: Mutex::new(State {
                note,
                visits: Visits::default(),
                steady: None,
                short_since: None,
                workers: None,
            }),
        })
    }

    fn node(&self) -> Option<Node<'_>> {
        Some(Node {
            sleeper: self,
            settings: self.config.lease.election.sleep.as_ref()?,
            elected: self.site.elected.as_deref()?,
        })
    }

    /// Keeps the node awake until the result is dropped.
    pub(crate) fn begin_command(&self) -> impl Send + Sync + use<> {
        self.commands.fetch_add(1, Ordering::Relaxed);
        self.commands.clone()
    }

    /// Like [`Self::begin_command`], for a program of `litefs run`.
    ///
    /// # Errors
    /// The node never sleeps, or is about to end.
    pub(crate) fn begin_job(&self) -> Result<impl Send + Sync + use<>, NodeError> {
        let running = self.begin_command();
        match (self.node(), self.ending.is_awake()) {
            (None, _) => Err(NodeError::NoEndpoint(format!("POST {AWAKE_PATH}"))),
            (_, true) => Ok(running),
            _ => Err(NodeError::conflict(
                "this node is about to end",
                "start its machine again, and repeat the command",
            )),
        }
    }

    /// Returns the node's hours, if it sleeps at times.
    pub(crate) fn hours(&self) -> Option<Hours> {
        self.node()?;
        Some(self.state.lock().note.hours(clock::wall_ms()))
    }

    /// Wakes other nodes and puts this one to sleep, until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let Some(node) = self.node() else {
            return;
        };
        tokio::select! {
            () = self.ending.until_stopping() => {}
            () = self.keep_looking(node.settings, node.elected) => {}
            () = self.ending.fall_asleep(&node) => {}
        }
    }

    fn has_primary(&self, Elected { election, .. }: &Elected) -> bool {
        let ports = &self.site.roles.ports;
        ports.node.is_primary()
            || ports.is_connected.load(Ordering::Acquire)
            || election.is_witness() && election.cluster.is_led()
    }

    fn has_work(&self, elected: &Elected, view: &View) -> bool {
        let (ports, ledger) = (&self.site.roles.ports, &self.site.ledger);
        let is_deploying = matches!(ledger.own().stage, Stage::Deploying | Stage::Waiting);
        !*ports.ready.borrow()
            || ports.condition().illness().is_some()
            || ports.condition().is_draining()
            || ports.node.is_founding()
            || ledger.releases().open.is_some()
            || is_deploying && ports.admission().release().is_some()
            || self.loans.0.has_loans()
            || !self.loans.1.names().is_empty()
            || ports.node.role.now().is_held()
            || elected.election.awaits_vote()
            || view.voter_sets.len() > 1 && !elected.election.is_outsider()
    }

    fn situation(&self, settings: &Sleep, elected: &Elected) -> Situation {
        let (view, has_primary) = (elected.election.cluster.view(), self.has_primary(elected));
        let (site, has_work) = (&self.site, self.has_work(elected, &view));
        let has_guests = !view.learners.is_empty()
            || (site.replicas.connected().iter()).any(|id| !view.voters.contains_key(id));
        let ended_ms = site.ledger.releases().records.last().map(|it| it.ended_ms);
        let deploy_age_ms = ended_ms.map_or(i64::MAX, |ms| clock::wall_ms() - ms);
        let requests = site.front.requests().unwrap_or_default();
        let count =
            requests.begun_count + requests.served_count + self.commands.load(Ordering::Relaxed);
        let has_sockets = requests.endless_count > 0 || Arc::strong_count(&self.commands) > 1;
        let is_open = has_sockets || requests.running_count > 0;
        let is_member = !elected.election.is_outsider();
        let is_primary = site.roles.ports.node.is_primary();
        let state = &mut *self.state.lock();
        (state.visits).look(self.started_at.elapsed(), count, is_open, settings.after);
        if state.steady.is_some_and(|it| it.0) != has_primary {
            state.steady = Some((has_primary, Instant::now()));
        }
        Situation {
            after: settings.after,
            can_wake: settings.wake.is_some(),
            place: match () {
                () if !has_primary => Place::Alone {
                    is_starting: state.steady.is_none(),
                },
                () if is_primary => Place::Primary {
                    has_guests,
                    short_for: state.short_since.map(|at| at.elapsed()),
                },
                () if is_member && view.voters.contains_key(&view.node_id) => Place::Voter,
                () => Place::Guest {
                    is_spare: is_member && is_extra(&view) && state.visits.is_slack() && !is_open,
                },
            },
            steady_for: state.steady.map_or(self.started_at, |it| it.1).elapsed(),
            idle_for: state.visits.idle_for(),
            has_work,
            deploy_age: Duration::from_millis(deploy_age_ms.unsigned_abs()),
        }
    }

    /// Never ends.
    async fn keep_looking(&self, settings: &Sleep, elected: &Elected) {
        let mut noted = None;
        loop {
            let candidates = self.wanted_sleepers(elected).await;
            let now = self.situation(settings, elected);
            let names = match decide::step(&now) {
                Step::WakeVoters => self.known(elected, false),
                Step::WakeAll => self.known(elected, true),
                Step::WakeCandidate(turn) => {
                    let index = usize::try_from(turn).unwrap_or(0) % candidates.len().max(1);
                    Vec::from_iter(candidates.into_iter().nth(index))
                }
                _ => Vec::new(),
            };
            for (waker, name) in self.waker.iter().cycle().zip(&names) {
                if *name != self.config.lease.hostname && self.ending.is_awake() {
                    waker.wake(name);
                }
            }
            if let Place::Alone { .. } = now.place {
                let pause = (now.steady_for / 10).clamp(WAKE_PAUSES[0], WAKE_PAUSES[1]);
                #[expect(clippy::disallowed_methods, reason = "polls other nodes")]
                tokio::time::sleep(pause).await;
                continue;
            }
            let members = (
                elected.election.voter_urls(),
                elected.election.cluster.view().learners,
            );
            if !now.has_work && noted.as_ref() != Some(&members) && self.note_members(elected).await
            {
                noted = Some(members);
            }
            clock::next_second().await;
        }
    }

    /// Returns the host names of the voters, or of all machines.
    fn known(&self, elected: &Elected, is_all: bool) -> Vec<String> {
        let (note, sleepers) = (self.state.lock().note.clone(), self.sleepers());
        let is_new = note.voters.is_empty();
        let named = (self.config.lease.election.peers.iter()).filter_map(peers::hostname);
        let named = named.filter(|_| is_new).map(str::to_owned);
        let others = (note.standbys.into_iter()).chain(sleepers.into_iter().map(|it| it.hostname));
        // A node can be stopped between its first vote and its first note.
        let of_raft = litefs_cluster::election::peers_of(&elected.election.cluster.view().voters);
        let of_raft = of_raft.into_iter().map(|voter| voter.hostname);
        let all = (note.voters.into_iter().chain(named)).chain(of_raft.filter(|_| is_new));
        Vec::from_iter(all.chain(others.filter(|_| is_all)))
    }

    fn sleepers(&self) -> Vec<litefs_incident::Sleeper> {
        let observations = &self.site.roles.ports.node.hooks.observations;
        observations.sleepers.lock().clone()
    }

    /// Returns the sleepers that could be the voter which this primary lacks, the voters first.
    async fn wanted_sleepers(&self, elected: &Elected) -> Vec<String> {
        let (mut wanted, view) = (Vec::new(), elected.election.cluster.view());
        if self.site.roles.ports.node.is_primary() {
            let voters = VoterAttendance::of(elected).await.voters;
            let is_silent = |id: &str| voters.iter().any(|it| it.node.id == id && it.is_silent);
            let is_short = voters.iter().filter(|it| !it.is_silent).count() < 3;
            let may_vote = |id| view.learners.contains_key(&id) || view.state.may_return(id);
            wanted = self.sleepers();
            wanted
                .retain(|it| is_silent(&it.id) || is_short && parse_id(&it.id).is_ok_and(may_vote));
            wanted.sort_by_key(|it| !is_silent(&it.id));
        }
        let since = &mut self.state.lock().short_since;
        *since = (!wanted.is_empty()).then(|| since.unwrap_or_else(Instant::now));
        Vec::from_iter(wanted.into_iter().map(|it| it.hostname))
    }

    /// Writes the members down. Only the primary can tell them to a node that is none.
    async fn note_members(&self, Elected { election, .. }: &Elected) -> bool {
        let view = election.cluster.view();
        let mut members = [&view.voters, &view.learners].map(litefs_cluster::election::peers_of);
        if election.is_outsider() || !view.is_member(view.node_id) {
            let url = self.site.target.borrow().clone().unwrap_or_default();
            let Ok(primary) = election.peers.overview(&url).await else {
                return false;
            };
            members = [primary.voters, primary.learners];
        }
        let [voters, standbys] =
            members.map(|all| Vec::from_iter(all.into_iter().map(|it| it.hostname)));
        self.change_note(|note| (note.voters, note.standbys) = (voters, standbys))
            .await
    }

    /// Returns whether the changed note is on the volume.
    async fn change_note(&self, change: impl FnOnce(&mut Note)) -> bool {
        let bytes = {
            let note = &mut self.state.lock().note;
            change(note);
            note.to_bytes()
        };
        let path = path(&self.config);
        let writing = tokio::task::spawn_blocking(move || crate::incidents::write(&path, &bytes));
        // A disk that fails makes the node ill, and the log says so.
        writing.await.is_ok_and(|written| written.is_ok())
    }
}
