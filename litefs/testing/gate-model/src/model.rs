//! The model as the checker sees it: the steps, their bounds, and the properties.

use stateright::{Model, Property};

use crate::gate::{Gate, Request};
use crate::history::History;
use crate::mutant::Mutant;
use crate::state::{Node, State};

/// A released response shows only confirmed commits, or else `State::released` has it. So these two
/// properties together are the promise.
pub(crate) const CONFIRMED_STAYS: &str = "a confirmed commit is in each later epoch";
pub(crate) const RELEASED_STAYS: &str = "a released commit is in the newest epoch";
pub(crate) const OUTLASTS_THE_FIRST: &str = "a commit is confirmed only once others can elect";

/// The most that happens in one run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bounds {
    pub(crate) epochs: u8,
    pub(crate) commits: u8,
    /// Crashes and power cuts.
    pub(crate) restarts: u8,
    /// Whether a node has a gate and a request. Without them, far fewer states exist.
    pub(crate) has_request: bool,
    pub(crate) start: Start,
    /// Whether programs raise a counter, so that equally long histories have one position.
    pub(crate) has_counter: bool,
}

/// The state in which a run begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    /// All voters have the database.
    Database,
    /// The voters have no database yet.
    Voters,
    /// One node has begun the cluster, and the others do not vote yet.
    Birth,
}

/// A cluster of `N` voters.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cluster<const N: usize> {
    pub(crate) bounds: Bounds,
    pub(crate) mutant: Option<Mutant>,
}

/// A step of one node. A number is an epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Commit,
    Capture,
    Sync,
    RevokeWrites,
    Crash,
    PowerCut { files_keep: History },
    SeatVoters,
    Elect,
    Fence(u8),
    Retry,
    FetchRecord,
    FetchSnapshot,
    Open,
    Record(u8),
    Snapshot(u8, History),
    Accept(u8),
    Thaw,
    Confirmed(u8, History),
    Offered(u8, History),
    ShowQueue,
    Serve,
}

impl<const N: usize> Cluster<N> {
    /// Returns whether commits and streams of an epoch are left out. No later epoch can lose those
    /// of the last one, so they matter only to a request.
    fn is_idle(&self, epoch: u8) -> bool {
        epoch == self.bounds.epochs && !self.bounds.has_request
    }

    fn local_steps(&self, state: &State<N>, node: &Node, add: &mut impl FnMut(Step)) {
        let mut add_if = |is_possible: bool, step| is_possible.then(|| add(step));
        let (is_logged, is_synced) = (node.files == node.log.history, node.synced == node.log);
        let may_commit = state.commit_count < self.bounds.commits && !self.is_idle(node.writes_of);
        add_if(node.has_writers() && may_commit, Step::Commit);
        add_if(node.has_writers() && !is_logged, Step::Capture);
        add_if(!is_synced, Step::Sync);
        add_if(node.has_writers() && !node.is_primary(), Step::RevokeWrites);
        add_if(state.is_founding && node.is_primary(), Step::SeatVoters);
        let may_elect = state.newest_epoch < self.bounds.epochs && !state.is_founding;
        add_if(may_elect, Step::Elect);
        for step in [
            Step::Retry,
            Step::FetchRecord,
            Step::FetchSnapshot,
            Step::Open,
        ] {
            add_if(node.round.is_some(), step);
        }
        add_if(node.gate.is_some(), Step::Serve);
        add_if(node.is_frozen(), Step::Thaw);
        add_if(!node.has_writers() && !is_logged, Step::ShowQueue);
        // A restart changes nothing on a node whose state is all on disk.
        let has_memory = node.has_writers() || node.round.is_some() || node.gate.is_some();
        if state.restart_count < self.bounds.restarts {
            add_if(has_memory, Step::Crash);
            let files = match node.has_writers() {
                true => node.files,
                false => node.synced.history,
            };
            for files_keep in files.positions_from(node.synced.history.txid()) {
                let loses = !is_synced || files_keep != files;
                add_if(loses, Step::PowerCut { files_keep });
            }
        }
    }

    fn deliveries(&self, state: &State<N>, node: &Node, add: &mut impl FnMut(Step)) {
        for epoch in node.seen.max(2)..=state.newest_epoch {
            add(Step::Fence(epoch));
        }
        for (epoch, sent) in state.opened() {
            if node.gate.is_some() {
                for pos in sent.confirmed.positions_from(1) {
                    add(Step::Confirmed(epoch, pos));
                }
                for pos in sent.history.positions_from(sent.confirmed.txid().max(1)) {
                    add(Step::Offered(epoch, pos));
                }
            }
            if epoch < node.seen || node.has_led(epoch) || self.is_idle(epoch) {
                continue;
            }
            if node.accepted < epoch {
                add(Step::Accept(epoch));
            }
            if !node.has_writers() && node.log.history != sent.history {
                add(Step::Record(epoch));
                for pos in (sent.history).positions_from(sent.began.history.txid().max(1)) {
                    add(Step::Snapshot(epoch, pos));
                }
            }
        }
    }
}

impl<const N: usize> Model for Cluster<N> {
    type State = State<N>;
    type Action = (usize, Step);

    /// The gate is on the first primary or on a replica.
    fn init_states(&self) -> Vec<State<N>> {
        let history = match self.bounds.start {
            Start::Database => History::BASE,
            Start::Voters | Start::Birth => History::EMPTY,
        };
        let state = State {
            epoch_of: self.bounds.has_counter.then_some([0; 8]),
            is_founding: self.bounds.start == Start::Birth,
            ..State::new(history, self.mutant)
        };
        let with_gate = |n: usize| {
            let mut state = state;
            state.nodes[n].gate = Some(Gate::default());
            state
        };
        match self.bounds.has_request {
            true => vec![with_gate(0), with_gate(1)],
            false => vec![state],
        }
    }

    fn actions(&self, state: &State<N>, actions: &mut Vec<(usize, Step)>) {
        for (n, node) in state.nodes.iter().enumerate() {
            let mut add = |step| actions.push((n, step));
            self.local_steps(state, node, &mut add);
            self.deliveries(state, node, &mut add);
        }
    }

    fn next_state(&self, before: &State<N>, (n, step): (usize, Step)) -> Option<State<N>> {
        let mut state = *before;
        match step {
            Step::Commit => state.commit(n),
            Step::Capture => state.capture(n),
            Step::Sync => state.sync(n),
            Step::RevokeWrites => state.revoke_writes(n),
            Step::Crash => state.restart(n),
            Step::PowerCut { files_keep } => state.cut_power(n, files_keep),
            Step::SeatVoters => state.seat_voters()?,
            Step::Elect => state.elect(n)?,
            Step::Fence(epoch) => state.fence(n, epoch)?,
            Step::Retry => state.begin_round(n),
            Step::FetchRecord => state.fetch(n, false)?,
            Step::FetchSnapshot => state.fetch(n, true)?,
            Step::Open => state.open(n)?,
            Step::Record(epoch) => state.take_record(n, epoch)?,
            Step::Snapshot(epoch, pos) => state.take_snapshot(n, epoch, pos)?,
            Step::Accept(epoch) => state.accept(n, epoch)?,
            Step::Thaw => state.thaw(n)?,
            Step::Confirmed(epoch, pos) => state.believe(n, epoch, pos)?,
            Step::Offered(epoch, pos) => state.take_offer(n, epoch, pos)?,
            Step::ShowQueue => state.nodes[n].show_queue(),
            Step::Serve => state.serve(n)?,
        }
        state.confirm();
        (state != *before).then_some(state)
    }

    /// The `sometimes` properties show that the bounds reach the cases that matter.
    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = vec![
            Property::always(CONFIRMED_STAYS, |_, state| confirmed_stays(state)),
            Property::always(OUTLASTS_THE_FIRST, |_, state: &State<N>| {
                let mut epochs = state.opened();
                !state.is_founding || epochs.all(|(_, sent)| sent.confirmed == History::EMPTY)
            }),
            Property::sometimes("a failover keeps a commit", |_, state: &State<N>| {
                let (_, first) = state.opened().next().expect("epoch 1 is open");
                let mut nodes = state.nodes.iter();
                first.confirmed != first.began.history
                    && nodes.any(|node| node.is_primary() && !node.has_led(1))
            }),
            Property::sometimes("a replica's commit is lost", |_, state: &State<N>| {
                let mut replicas = state.nodes.iter().filter(|node| !node.has_led(1));
                replicas.any(|node| !state.newest_history().contains(node.log.history))
            }),
        ];
        if self.bounds.has_request {
            all.extend([
                Property::always(RELEASED_STAYS, |_, state: &State<N>| {
                    state.newest_history().contains(state.released)
                }),
                Property::sometimes("a replica releases a response", |_, state| {
                    releases(state, |node| !node.has_writers())
                }),
                Property::sometimes("a new primary releases a response", |_, state| {
                    releases(state, |node| node.is_primary() && node.seen > 1)
                }),
                Property::sometimes("a response shows a lost commit, and is held", |_, state| {
                    holds_lost_commit(state)
                }),
            ]);
        }
        all
    }
}

fn confirmed_stays<const N: usize>(state: &State<N>) -> bool {
    state.opened().all(|(epoch, earlier)| {
        let mut later = state.opened().filter(|(other, _)| *other > epoch);
        later.all(|(_, sent)| sent.began.history.contains(earlier.confirmed))
    })
}

fn releases<const N: usize>(state: &State<N>, is_wanted: impl Fn(&Node) -> bool) -> bool {
    let is_checked = |gate: Gate| matches!(gate.request, Request::Checked { .. });
    let mut nodes = state.nodes.iter();
    nodes.any(|node| node.gate.is_some_and(is_checked) && is_wanted(node))
}

fn holds_lost_commit<const N: usize>(state: &State<N>) -> bool {
    let is_lost = |shows| !state.newest_history().contains(shows);
    let mut gates = state.nodes.iter().filter_map(|node| node.gate);
    gates.any(|gate| matches!(gate.request, Request::Marked { shows, .. } if is_lost(shows)))
}
