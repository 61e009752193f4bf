//! Performs the actions of a takeover on a node. `protocol::takeover` decides them, and their
//! order.
//!
//! An attempt runs on a blocking thread, because it waits for the disk and keeps its `Promotion`
//! from `Accept` to `Open`. Requests to other nodes are tasks. All results come through one queue.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use anyhow::Context;
use futures_util::future::OptionFuture;
use litefs_consensus::{NodeId, View};
use litefs_ltx::{Checksum, Pos};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use crate::election::{Election, LOOK};
use crate::fence::{fence_here, read_reply};
use crate::fetch::FetchSink;
use crate::ports::Ports;
use crate::role::{Promotion, Roles};
use crate::witness;
use litefs_base::{DbName, chain};
use litefs_db::Ended;
use litefs_protocol::choice::Wanted;
use litefs_protocol::takeover::{Action, Event, Positions, Stream, Takeover, Won, fetch_outcome};
use litefs_protocol::timing::FENCE_PATIENCE;
use litefs_protocol::{epochs, role};
use litefs_rpc::HttpDial;
use litefs_rpc::cluster::{FenceReply, show_id};
use litefs_store::Store;
use litefs_stream::receive::{ReceiveConfig, Receiver};

/// The queue of one attempt. Each action adds at most one event. `None` cancels the attempt.
type Events = mpsc::Sender<Option<Event>>;

/// The fences that a candidate has sent together with its requests for votes.
///
/// That saves a round trip, and the reports stay true. A voter answers once its Raft is in the
/// epoch. From then on it takes nothing older, and nothing of this epoch unless this node wins.
/// A candidate that loses has done no harm, because those voters had left the old epoch anyway.
#[derive(Debug, Default)]
pub(super) struct EarlyFences {
    epoch: u64,
    replies: HashMap<NodeId, JoinHandle<anyhow::Result<FenceReply>>>,
}

impl EarlyFences {
    /// Fences the other voters, once for each epoch.
    pub(super) fn send(&mut self, election: &Election, view: &View) {
        if self.epoch >= view.epoch {
            return;
        }
        let others = view.voters.iter().filter(|(id, _)| **id != view.node_id);
        let fences = others.map(|(id, member)| {
            let (peers, url) = (election.peers.clone(), member.url.clone());
            let request = election.request(view.epoch);
            let fence = async move { peers.fence(&url, &request, FENCE_PATIENCE).await };
            (*id, tokio::spawn(fence))
        });
        (self.epoch, self.replies) = (view.epoch, fences.collect());
    }

    /// Returns the fences of an epoch, for its first attempt only.
    pub(super) fn take(&mut self, epoch: u64) -> EarlyFences {
        let mut replies = std::mem::take(&mut self.replies);
        replies.retain(|_, _| self.epoch == epoch);
        EarlyFences { epoch, replies }
    }
}

fn is_unanswered(error: &anyhow::Error) -> bool {
    error.is::<std::io::Error>()
}

/// Cancels an attempt when the runtime stops, because its requests never finish then.
struct CancelOnDrop(Events);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        let _ = self.0.send(None);
    }
}

struct Attempt<'a> {
    winner: &'a Arc<Winner>,
    epoch: u64,
    view: View,
    early: EarlyFences,
    began: Instant,
    events: Events,
    requests: JoinSet<()>,
    promotion: Option<Promotion<'a>>,
    /// Whether the former primary has handed its role over.
    is_handed: bool,
}

impl Attempt<'_> {
    fn run(
        mut self,
        takeover: &mut Takeover,
        clock: Instant,
        queue: &mpsc::Receiver<Option<Event>>,
    ) {
        let (election, epoch) = (&self.winner.election, self.epoch);
        let farthest = election.cluster.round_trips().into_values().max();
        let to_majority = election.cluster.round_trip_to_majority(election.node_id());
        let accepted = election.ports.epochs.accepted();
        let won = Won {
            node: election.node_id(),
            epoch,
            voter_sets: self.view.voter_sets.clone(),
            lateness: (farthest.unwrap_or_default())
                .saturating_sub(to_majority.unwrap_or_default()),
            is_handed: epochs::is_handed(epoch, election.cluster.was_handed(epoch), accepted),
        };
        self.is_handed = won.is_handed;
        let mut actions = takeover.begin(won, clock.elapsed());
        loop {
            for action in actions {
                // A panic counts as a failure too, so that another node gets its chance.
                match catch_unwind(AssertUnwindSafe(|| self.perform(action))) {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => self.send(Event::Failed(format!("{error:#}"))),
                    Err(_) => self.send(Event::Failed("a step of the takeover panicked".into())),
                }
            }
            if takeover.is_idle() {
                return;
            }
            let deadline = takeover.deadline().unwrap_or(Duration::MAX);
            let event = match queue.recv_timeout(deadline.saturating_sub(clock.elapsed())) {
                Ok(Some(event)) => event,
                Ok(None) | Err(mpsc::RecvTimeoutError::Disconnected) => return,
                Err(mpsc::RecvTimeoutError::Timeout) => Event::Timer,
            };
            let leased = election.epoch_of_lease();
            actions = takeover.handle(event, clock.elapsed(), leased);
        }
    }

    fn perform(&mut self, action: Action) -> anyhow::Result<()> {
        let (winner, election, epoch) = (self.winner, self.winner.election.clone(), self.epoch);
        match action {
            Action::Unfollow => drop(winner.target.send_replace(None)),
            Action::Fence { node, patience } => {
                let (url, early) = (self.url_of(node), self.early.replies.remove(&node));
                self.spawn(async move {
                    let early = OptionFuture::from(early).await.and_then(Result::ok);
                    let reply = match early {
                        // A refusal may only mean that the voter was still writing its vote.
                        Some(reply) if reply.as_ref().err().is_none_or(is_unanswered) => reply,
                        _ => {
                            let request = election.request(epoch);
                            election.peers.fence(&url, &request, patience).await
                        }
                    };
                    let answer =
                        reply.and_then(|r| Ok((read_reply(node, &r)?, witness::floor_in(&r)?)));
                    let answer = answer.map_err(|error| format!("{error:#}"));
                    Event::Answered { node, answer }
                });
            }
            Action::FenceHere => self.send(Event::FencedHere(fence_here(&winner.roles, epoch)?)),
            Action::Resume => tracing::info!(epoch, "the lease is back in the same epoch"),
            Action::ReportRows(dbs) => {
                (winner.ports.node.placed_files()).inspect(|files| files.report_rows(&dbs));
            }
            Action::Prepare(wanted) => {
                self.requests.abort_all();
                let wanted = winner.note_removed(epoch, wanted)?;
                let mut dbs = (wanted.iter()).filter_map(|w| winner.store.get(w.db.as_str()));
                let writable = dbs.find(|db| db.is_writable()).map(|db| db.name().clone());
                self.send(Event::Prepared { wanted, writable });
            }
            Action::Fetch { node, wanted } => {
                if !wanted.keys().any(DbName::is_files) {
                    winner.await_files()?;
                }
                for (db, pos) in &wanted {
                    // Programs here may see the wanted position. Then its commit is another one,
                    // or a hidden commit follows it. Only a snapshot ends either.
                    if let Some(here) = winner.store.get(db.as_str()) {
                        here.replica().note_twin(*pos);
                    }
                    tracing::info!(%db, from = election.name_of(node), %pos, epoch, "fetching newer transactions from another node");
                }
                let (winner, url) = (winner.clone(), self.url_of(node));
                self.spawn(async move {
                    let result = winner.fetch(epoch, &url, wanted).await;
                    Event::Fetched { node, result }
                });
            }
            Action::Accept => {
                for db in winner.store.all() {
                    db.replica().note_chosen();
                }
                winner.await_files()?;
                (winner.ports.node.placed_files()).inspect(|files| files.begin_epoch());
                self.promotion = Some(winner.roles.begin_promotion(epoch)?);
                self.send(Event::Accepted);
            }
            Action::Open => {
                let promotion = self.promotion.take().context("the epoch is not accepted")?;
                let state = &self.view.state;
                let levels = state.databases.values().chain([&state.durability]);
                winner.ports.begin_opening(self.is_handed, levels.copied());
                let is_open = winner.roles.open_writes(promotion);
                self.send(Event::Opened { is_open });
            }
            Action::Announce => {
                let elapsed_ms = self.began.elapsed().as_millis();
                tracing::info!(epoch, elapsed_ms, "writes are open");
                election.opened.send_replace(epoch);
                winner.ports.warn_of_unheld();
                winner.announce(epoch, &self.view);
            }
            Action::Warn(error) => {
                tracing::warn!(epoch, error, "elected, but writes cannot be opened yet");
            }
            Action::Resign => {
                let winner = winner.clone();
                self.spawn(async move {
                    winner.resign(epoch).await;
                    Event::Resigned
                });
            }
        }
        Ok(())
    }

    /// Returns a voter's address. A request to an empty address fails like any other.
    fn url_of(&self, node: NodeId) -> String {
        let member = self.view.voters.get(&node);
        member.map(|member| member.url.clone()).unwrap_or_default()
    }

    fn send(&self, event: Event) {
        // The queue outlives the attempt.
        let _ = self.events.send(Some(event));
    }

    fn spawn(&mut self, request: impl Future<Output = Event> + Send + 'static) {
        let events = self.events.clone();
        self.requests.spawn(async move {
            // The attempt may have ended without this answer.
            let _ = events.send(Some(request.await));
        });
    }
}

/// Makes this node the primary after it has won an election.
pub(crate) struct Winner {
    pub(crate) election: Arc<Election>,
    pub(crate) ports: Arc<Ports>,
    pub(crate) store: Arc<Store>,
    pub(crate) roles: Arc<Roles>,
    pub(crate) target: watch::Sender<Option<String>>,
}

impl Winner {
    /// Waits until programs see the files that this node has (INV-FILES-2). Blocks.
    fn await_files(&self) -> anyhow::Result<()> {
        let is_done = self.store.await_files(Duration::from_secs(2));
        anyhow::ensure!(is_done, "files are still being placed");
        Ok(())
    }

    /// Makes one attempt to become the primary of an epoch. Times count from `clock`.
    pub(super) async fn take_over(
        self: &Arc<Self>,
        mut takeover: Takeover,
        clock: Instant,
        epoch: u64,
        view: View,
        early: EarlyFences,
    ) -> Takeover {
        let (events, queue) = mpsc::channel();
        let _cancel = CancelOnDrop(events.clone());
        let this = self.clone();
        let running = tokio::task::spawn_blocking(move || {
            let attempt = Attempt {
                winner: &this,
                epoch,
                view,
                early,
                began: Instant::now(),
                events,
                requests: JoinSet::new(),
                promotion: None,
                is_handed: false,
            };
            attempt.run(&mut takeover, clock, &queue);
            takeover
        });
        running.await.unwrap_or_default()
    }

    /// Gives Raft's lead to any other voter, unless a transfer runs already.
    async fn resign(&self, epoch: u64) {
        if self.roles.send(role::Event::PassOn { epoch }).is_err() {
            return;
        }
        tracing::error!(epoch, "stepping down, so that another node can take over");
        let result = self.election.cluster.step_down().await;
        let is_done = result.is_ok();
        self.roles.tell(role::Event::Transferred { epoch, is_done });
        if let Err(error) = result {
            tracing::warn!(error = chain(&error), "cannot give the role up");
        }
    }

    /// Records databases that were removed before this node heard of them, and returns the others.
    /// A new database of such a name continues after the recorded position.
    fn note_removed(&self, epoch: u64, wanted: Vec<Wanted>) -> anyhow::Result<Vec<Wanted>> {
        let is_removed = |w: &Wanted| {
            let is_new_here = self.ports.logged_pos(&w.db) == Pos::ZERO;
            is_new_here && w.pos.post_apply_checksum == Checksum::EMPTY
        };
        let (removed, wanted): (Vec<Wanted>, Vec<Wanted>) =
            wanted.into_iter().partition(is_removed);
        let when_ms = litefs_base::clock::wall_ms();
        let ended = |pos| Ended {
            pos,
            epoch,
            when_ms,
        };
        let removed: Vec<_> = removed.into_iter().map(|w| (w.db, ended(w.pos))).collect();
        self.store.note_ended(&removed)?;
        Ok(wanted)
    }

    /// Brings databases to the positions that another node has reported.
    #[expect(clippy::disallowed_methods, reason = "a deadline")]
    async fn fetch(&self, epoch: u64, url: &str, wanted: Positions) -> Result<(), String> {
        let mut changes = self.ports.node.hub.subscribe();
        let sink = Arc::new(FetchSink {
            sink: self.roles.sink.for_fetch(),
            wanted: wanted.clone(),
            stream: watch::Sender::new(Stream::Sending),
        });
        let mut stream = sink.stream.subscribe();
        let config = ReceiveConfig {
            hostname: self.election.me.hostname.clone(),
            ..ReceiveConfig::default()
        };
        let dial = HttpDial {
            dialer: self.ports.dialer.clone(),
            is_takeover: true,
            ..HttpDial::default()
        };
        let receiver = Receiver::new(sink, Arc::new(dial), config);
        let mut following = std::pin::pin!(receiver.follow(url));
        let mut ended = None;
        let mut twins = wanted.clone();
        twins.retain(|db, pos| self.ports.logged_pos(db) == *pos);
        loop {
            let state = (ended.take()).unwrap_or_else(|| stream.borrow_and_update().clone());
            let has_lease = self.election.epoch_of_lease() == Some(epoch);
            // A twin's position does not show whether the other commit has arrived.
            let is_caught_up = state == Stream::CaughtUp;
            let is_twin = |db: &DbName| {
                let here = self.store.get(db.as_str());
                twins.contains_key(db) && !is_caught_up
                    || here.is_some_and(|here| here.replica().is_twin())
            };
            let pos_of = |db: &DbName| match is_twin(db) {
                true => Pos::ZERO,
                false => self.ports.logged_pos(db),
            };
            if let Some(result) = fetch_outcome(url, state, has_lease, &wanted, pos_of) {
                return result;
            }
            tokio::select! {
                result = &mut following => {
                    let why = result.map_or_else(|e| chain(&e), |()| "the stream ended".into());
                    ended = Some(Stream::Ended(why));
                }
                _ = stream.changed() => {}
                _ = changes.recv() => {}
                () = tokio::time::sleep(LOOK) => {}
            }
        }
    }

    /// Tells all members that writes are open. Learners hear of a new primary this way.
    fn announce(&self, epoch: u64, view: &View) {
        let request = self.election.request(epoch);
        let all = view.voters.iter().chain(&view.learners);
        for (id, member) in all.filter(|(id, _)| **id != self.election.node_id()) {
            let (peers, request) = (self.election.peers.clone(), request.clone());
            let (url, id) = (member.url.clone(), *id);
            tokio::spawn(async move {
                if let Err(error) = peers.opened(&url, &request).await {
                    tracing::debug!(
                        node = show_id(id),
                        error = format!("{error:#}"),
                        "cannot announce the new primary"
                    );
                }
            });
        }
    }
}
