//! Runs the shipped decisions and the shipped way to sleep on one to six machines, with visitors,
//! kills and lost wakes. One seed decides everything.
//!
//! | a run fails as | unless |
//! |---|---|
//! | `Unserved` | each visitor's machine has a primary within `Sleep::PATIENCE` |
//! | `Awake` | all machines have ended some time after the last visitor |
//! | `Alone` | a voter ends only with all others, when no other node runs and none had a client |
//! | `Resting` | the workers run again soon after a client has come to a voter |
//! | `Hidden` | a node with a problem stays awake |
//!
//! Elections and votes are models. `litefs_protocol::sim` checks that a sleep loses no commit.

mod host;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::task::{Context, Waker};
use std::time::Duration;

use litefs_config::Sleep;
use litefs_testkit::seeds;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::decide::{Place, Situation, Step, step};
use crate::ending::Ending;

const TICK: Duration = Duration::from_millis(250);
const AFTER: Duration = Duration::from_secs(20);
/// A majority elects a primary in this time, and a primary moves a vote in it.
const ELECTION: Duration = Duration::from_secs(2);
/// Visitors and kills come for so long.
const VISITED: Duration = Duration::from_secs(1500);
/// A lost machine returns after so long. Its visitors go elsewhere meanwhile.
const LOST: Duration = Duration::from_secs(90);
const LOST_WAKE_SHARE: f64 = 0.3;

/// Workers rest no longer than this after a client has come.
const RESUMED: Duration = Duration::from_secs(2);

// The rules that a test switches off.
litefs_mutation::mutants! {
    /// Voters neither end nor wake others.
    NothingDone,
    VoterEndsAlone,
    /// A node wakes only the voters of its note.
    OnlyVotersWoken,
    CloseLost,
    /// A preparation goes on although a client has come.
    ClientIgnored,
    ProblemIgnored,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failure {
    Unserved,
    Awake,
    Alone,
    Resting,
    Hidden,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Asleep,
    /// It boots until then.
    Booting(Duration),
    Running,
}

#[derive(Debug, Clone, Default)]
struct Node {
    state: State,
    /// Whether it has a primary. It is `None` until it has had one since its start.
    has_primary: Option<bool>,
    steady_at: Duration,
    visited_at: Duration,
    /// When its oldest waiting visitor came.
    waiting_at: Option<Duration>,
    /// The voters in its note, which go out of date while it sleeps.
    known: BTreeSet<usize>,
    /// It has a problem of its own until then.
    mended_at: Duration,
    /// That of its present run.
    ending: Rc<Ending>,
    /// Each clone keeps its workers from running.
    rests: Rc<()>,
}

#[derive(Debug, Default)]
struct Counts {
    served: u64,
    full_sleeps: u64,
    kills: u64,
    moved_votes: u64,
}

struct World {
    rng: SmallRng,
    now: Duration,
    nodes: Vec<Node>,
    voters: BTreeSet<usize>,
    primary: Option<usize>,
    epoch: u64,
    failure: Option<Failure>,
    /// Since when a majority has lacked a primary, or the primary a voter.
    lacking_at: Option<Duration>,
    /// No kill comes before this time, so that one machine at most is lost.
    calm_until: Duration,
    counts: Counts,
}

impl World {
    fn new(seed: u64) -> World {
        let mut rng = SmallRng::seed_from_u64(seed);
        let count = rng.random_range(1..=6);
        let voters = BTreeSet::from_iter(0..count.min(if rng.random_bool(0.2) { 1 } else { 3 }));
        let node = Node {
            known: voters.clone(),
            ..Node::default()
        };
        let mut nodes = vec![node; count];
        if count > voters.len() && rng.random_bool(0.3) {
            // All voters of its note were destroyed while it slept.
            nodes[count - 1].known.clear();
        }
        World {
            rng,
            now: Duration::ZERO,
            nodes,
            voters,
            primary: None,
            epoch: 0,
            failure: None,
            lacking_at: None,
            calm_until: Duration::ZERO,
            counts: Counts::default(),
        }
    }

    fn those(&self, is: impl Fn(State) -> bool) -> BTreeSet<usize> {
        (0..self.nodes.len())
            .filter(|id| is(self.nodes[*id].state))
            .collect()
    }

    fn running(&self) -> BTreeSet<usize> {
        self.those(|state| state == State::Running)
    }

    fn is_awake(&self, id: usize) -> bool {
        self.nodes[id].state == State::Running && self.nodes[id].ending.is_awake()
    }

    fn check(&mut self, holds: bool, otherwise: Failure) {
        self.failure = self.failure.or((!holds).then_some(otherwise));
    }

    /// Returns the sleepers that could be a voter which the primary lacks.
    fn candidates(&self) -> Vec<usize> {
        let is_short = !self.voters.is_subset(&self.running());
        let sleepers = self.those(|state| state == State::Asleep).into_iter();
        sleepers.filter(|_| is_short).collect()
    }

    fn boot(&mut self, id: usize) {
        if self.nodes[id].state == State::Asleep {
            self.nodes[id].state = State::Booting(self.now + TICK * self.rng.random_range(1..12));
        }
    }

    fn disturb(&mut self) {
        let id = self.rng.random_range(0..self.nodes.len());
        let state = self.nodes[id].state;
        let is_lost = matches!(state, State::Booting(until) if until > self.now + LOST / 10);
        // Visitors come about as often as the cluster could fall asleep.
        if self.rng.random_bool(0.006) && !is_lost {
            self.nodes[id].waiting_at.get_or_insert(self.now);
        } else if self.rng.random_bool(0.0005) && self.is_awake(id) {
            self.nodes[id].mended_at = (self.now + 3 * AFTER).min(VISITED);
        } else if self.rng.random_bool(0.004)
            && state == State::Running
            && self.now > self.calm_until
        {
            self.counts.kills += 1;
            self.nodes[id].state = State::Asleep;
            self.boot(id);
            self.calm_until = self.now + LOST;
            if self.voters.len() == 3 && self.rng.random_bool(0.5) {
                self.nodes[id].state = State::Booting(self.calm_until);
                self.nodes[id].waiting_at = None;
            }
        }
    }

    /// Elects a primary, and gives the vote of a missing node to a running one.
    fn elect(&mut self) {
        let running = self.running();
        let (present, missing) = (&self.voters & &running, &self.voters - &running);
        let has_majority = present.len() > missing.len();
        let before = self.primary;
        self.primary = before.filter(|id| has_majority && present.contains(id));
        let is_lacking = has_majority && (self.primary.is_none() || !missing.is_empty());
        let since = self.lacking_at.filter(|_| before == self.primary);
        self.lacking_at = is_lacking.then(|| since.unwrap_or(self.now));
        if self.lacking_at.is_none_or(|at| self.now < at + ELECTION) {
            return;
        }
        if self.primary.is_none() {
            (self.primary, self.lacking_at) = (present.first().copied(), None);
            self.epoch += 1;
        } else if let Some(guest) = (&running - &present).iter().find(|id| self.is_awake(**id)) {
            self.voters = &present | &BTreeSet::from([*guest]);
            self.counts.moved_votes += 1;
        }
    }

    fn serve(&mut self, id: usize) {
        if let Some(at) = self.nodes[id].waiting_at {
            self.check(self.now <= at + Sleep::PATIENCE, Failure::Unserved);
            self.boot(id);
            self.nodes[id].visited_at = self.now;
        }
        let (now, has_primary, node) = (self.now, self.primary.is_some(), &mut self.nodes[id]);
        match node.state {
            State::Booting(until) if until <= now => {
                (node.state, node.has_primary) = (State::Running, None);
                (node.steady_at, node.visited_at) = (now, now);
                (node.ending, node.rests) = Default::default();
            }
            State::Running if node.has_primary.unwrap_or(false) != has_primary => {
                (node.has_primary, node.steady_at) = (Some(has_primary), now);
            }
            State::Running if has_primary && node.ending.is_awake() => {
                node.known.clone_from(&self.voters);
                self.counts.served += u64::from(node.waiting_at.take().is_some());
            }
            _ => {}
        }
    }

    fn check_workers(&mut self, id: usize) {
        let has_client = |voter: &usize| {
            let idle_for = self.now.saturating_sub(self.nodes[*voter].visited_at);
            self.is_awake(*voter) && (RESUMED..AFTER).contains(&idle_for)
        };
        let rests = self.primary == Some(id)
            && self.is_awake(id)
            && Rc::strong_count(&self.nodes[id].rests) > 1;
        self.check(
            !(rests && self.voters.iter().any(has_client)),
            Failure::Resting,
        );
    }

    fn situation(&self, id: usize) -> Situation {
        let node = &self.nodes[id];
        let short_at = self.lacking_at.filter(|_| !self.candidates().is_empty());
        Situation {
            after: AFTER,
            can_wake: true,
            place: match node.has_primary {
                None | Some(false) => Place::Alone {
                    is_starting: node.has_primary.is_none(),
                },
                _ if self.primary == Some(id) => Place::Primary {
                    has_guests: !self.running().is_subset(&self.voters),
                    short_for: short_at.map(|at| self.now.saturating_sub(at)),
                },
                _ if self.voters.contains(&id) => Place::Voter,
                _ => Place::Guest { is_spare: false },
            },
            steady_for: self.now.saturating_sub(node.steady_at),
            idle_for: self.now.saturating_sub(node.visited_at),
            has_work: false,
            deploy_age: Duration::MAX,
        }
    }

    fn wake_others(&mut self, id: usize) {
        let woken = match step(&self.situation(id)) {
            Step::Stay | Step::Sleep | Step::SleepTogether => Vec::new(),
            Step::WakeVoters => Vec::from_iter(self.nodes[id].known.clone()),
            Step::WakeAll => Vec::from_iter(0..self.nodes.len()),
            Step::WakeCandidate(turn) => {
                let (all, turn) = (self.candidates(), usize::try_from(turn).unwrap());
                vec![all[turn % all.len()]]
            }
        };
        for other in woken {
            if !self.rng.random_bool(LOST_WAKE_SHARE) {
                self.boot(other);
            }
        }
    }
}

fn run(seed: u64, mutants: &[Mutant]) -> Result<Counts, (u64, Failure)> {
    litefs_mutation::set(mutants);
    let shared = Rc::new(RefCell::new(World::new(seed)));
    let mut lives = Vec::from_iter(shared.borrow().nodes.iter().map(|_| None));
    // A lost machine returns and wakes the others. The guests then end, and then the voters.
    while shared.borrow().now < VISITED + LOST + Sleep::PATIENCE + 5 * AFTER {
        let mut world = shared.borrow_mut();
        world.now += TICK;
        if world.now < VISITED {
            world.disturb();
        }
        world.elect();
        drop(world);
        for (id, life) in lives.iter_mut().enumerate() {
            life.take_if(|_| shared.borrow().nodes[id].state != State::Running);
            shared.borrow_mut().serve(id);
            if shared.borrow().nodes[id].state == State::Running {
                let life = life.get_or_insert_with(|| Box::pin(host::live(shared.clone(), id)));
                if life
                    .as_mut()
                    .poll(&mut Context::from_waker(Waker::noop()))
                    .is_ready()
                {
                    shared.borrow_mut().nodes[id].state = State::Asleep;
                }
            }
            let mut world = shared.borrow_mut();
            if world.is_awake(id) {
                world.check_workers(id);
                world.wake_others(id);
            }
        }
        if let Some(failure) = shared.borrow().failure {
            return Err((seed, failure));
        }
    }
    let mut world = shared.borrow_mut();
    match (world.those(|state| state != State::Asleep)).is_empty() {
        true => Ok(std::mem::take(&mut world.counts)),
        false => Err((seed, Failure::Awake)),
    }
}

#[test]
fn visitors_are_served_an_idle_cluster_ends_and_no_voter_sleeps_alone() {
    let all = seeds::run(seeds::choose(200, 5000), |seed| run(seed, &[])).unwrap();
    let sum = |of: fn(&Counts) -> u64| all.iter().map(of).sum::<u64>();
    let sums = [
        ("visitors", sum(|it| it.served)),
        ("full sleeps", sum(|it| it.full_sleeps)),
        ("kills", sum(|it| it.kills)),
        ("moved votes", sum(|it| it.moved_votes)),
    ];
    println!("{} seeds: {sums:?}", all.len());
    assert!(sums.iter().all(|(_, sum)| *sum > 0), "{sums:?}");
}

#[test]
fn each_rule_that_is_switched_off_is_noticed() {
    for (mutant, wanted) in [
        (Mutant::NothingDone, Failure::Awake),
        (Mutant::VoterEndsAlone, Failure::Alone),
        (Mutant::OnlyVotersWoken, Failure::Unserved),
        (Mutant::CloseLost, Failure::Alone),
        (Mutant::ClientIgnored, Failure::Resting),
        (Mutant::ProblemIgnored, Failure::Hidden),
    ] {
        let mut failures = (0..200).filter_map(|seed| run(seed, &[mutant]).err());
        assert!(failures.any(|(_, failure)| failure == wanted), "{mutant:?}");
    }
}
