//! The state of a run, its time and its faults.

use std::cell::Cell;
use std::fmt::{Arguments, Write as _};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::cluster::{Raft, Stream};
use super::programs::{Data, IDS, Program, Visitors};
use super::stories::{Platform, Story};
use super::volume::{Machine, Volume};
use super::{Mutant, is_on};
use crate::ledger::Ledger;

thread_local! {
    /// The wall clock. Each action takes one millisecond.
    pub(super) static NOW_MS: Cell<i64> = const { Cell::new(0) };
}

/// One tick, by the monotonic clock.
const TICK_MS: u64 = 500;
/// A story is stuck if one of its acts lasts so many ticks.
const MAX_TICKS: u64 = 1500;

#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    /// SIGKILL, and a start after so many ticks.
    Kill(u64),
    /// SIGTERM, and a start.
    Restart,
    /// A partition of so many ticks.
    Cut(u64),
}

/// The long faults outlast a failover. In the short cut, a lease lapses and its epoch goes on.
pub(super) const FAULTS: [Fault; 5] = [
    Fault::Kill(1),
    Fault::Kill(20),
    Fault::Restart,
    Fault::Cut(4),
    Fault::Cut(20),
];

#[derive(Debug, Clone, Copy)]
pub(super) struct Strike {
    pub(super) step_no: usize,
    pub(super) node: usize,
    pub(super) fault: Fault,
}

/// All commits form one tree, in `World::commits`. A node's log is the path to its head.
#[derive(Clone, Copy, Default)]
pub(super) struct Commit {
    pub(super) parent: usize,
    pub(super) epoch: u64,
    pub(super) data: Data,
}

/// The state of a node that ends with its process.
#[derive(Default)]
pub(super) struct Life {
    pub(super) started_ms: i64,
    pub(super) has_caught_up: bool,
    /// Its driver has seen that.
    pub(super) is_informed: bool,
    pub(super) has_sigterm: bool,
    pub(super) program: Option<Program>,
    /// Each clone keeps the role here.
    pub(super) holds: Rc<()>,
    pub(super) stream: Stream,
}

pub(super) struct Node {
    pub(super) volume: Volume,
    /// The index of its release.
    pub(super) release: usize,
    /// The digest of its settings.
    pub(super) settings: u32,
    /// The platform keeps it running.
    pub(super) is_wanted: bool,
    pub(super) is_up: bool,
    /// When it fell asleep, until it has noted its wake.
    pub(super) slept_ms: Option<i64>,
    /// It had the current release and no order then.
    pub(super) was_at_rest: bool,
    down_until: u64,
    cut_until: u64,
    pub(super) life: Life,
    pub(super) machine: Machine,
    pub(super) ledger: Arc<Ledger>,
}

fn open_ledger(machine: &Machine, release: usize, boots: bool) -> Arc<Ledger> {
    let (saved, release) = (machine.saved.lock().clone(), Some(IDS[release].to_owned()));
    Arc::new(Ledger::open(
        Box::new(machine.clone()),
        saved,
        release,
        boots,
    ))
}

#[derive(Clone, Copy)]
pub(super) enum Part {
    Raft,
    Platform,
    Stream,
    Driver,
    Program,
}

pub(super) struct World {
    pub(super) story: &'static Story,
    pub(super) rng: SmallRng,
    pub(super) tick: u64,
    /// The parts that have yet to act in this tick, each with its node.
    agenda: Vec<(Part, usize)>,
    /// Ordered by their steps.
    pub(super) strikes: Vec<Strike>,
    struck_count: usize,
    pub(super) step_count: usize,
    pub(super) nodes: Vec<Node>,
    pub(super) commits: Vec<Commit>,
    pub(super) raft: Raft,
    pub(super) visitors: Visitors,
    pub(super) platform: Platform,
    pub(super) violation: Option<&'static str>,
    /// Only the repetition of a failed run has one.
    pub(super) trace: Option<String>,
}

impl World {
    pub(super) fn new(
        story: &'static Story,
        seed: u64,
        strikes: &[Strike],
        trace: Option<String>,
    ) -> World {
        NOW_MS.set(0);
        let node = |_| Node {
            volume: Volume {
                is_voter: true,
                ..Volume::default()
            },
            release: 0,
            settings: 0,
            is_wanted: true,
            is_up: false,
            slept_ms: None,
            was_at_rest: false,
            down_until: 0,
            cut_until: 0,
            life: Life::default(),
            machine: Machine::default(),
            ledger: open_ledger(&Machine::default(), 0, false),
        };
        World {
            story,
            rng: SmallRng::seed_from_u64(seed),
            tick: 0,
            agenda: Vec::new(),
            strikes: strikes.to_vec(),
            struck_count: 0,
            step_count: 0,
            nodes: Vec::from_iter((0..story.node_count).map(node)),
            commits: vec![Commit::default()],
            raft: Raft::default(),
            visitors: Visitors::default(),
            platform: Platform::default(),
            violation: None,
            trace,
        }
    }

    pub(super) fn uptime(&self) -> Duration {
        Duration::from_millis(self.tick * TICK_MS)
    }

    /// Lets the faults that are due strike, and returns the next part to act with its node.
    pub(super) fn next_part(&mut self) -> Option<(Part, usize)> {
        let is_due = |strike: &&Strike, step_count| strike.step_no <= step_count;
        while let Some(&strike) =
            (self.strikes.get(self.struck_count)).filter(|strike| is_due(strike, self.step_count))
        {
            self.strike(strike);
        }
        if self.violation.is_some() || self.platform.is_over {
            return None;
        }
        if self.agenda.is_empty() {
            self.begin_tick();
        }
        NOW_MS.set(NOW_MS.get() + 1);
        let index = self.rng.random_range(0..self.agenda.len());
        Some(self.agenda.swap_remove(index))
    }

    fn begin_tick(&mut self) {
        self.tick += 1;
        let is_in_time = self.tick < self.platform.began_at + MAX_TICKS;
        self.check(is_in_time, "the site does not serve again");
        self.agenda.extend([(Part::Raft, 0), (Part::Platform, 0)]);
        let newest = self.nodes.iter().map(|node| node.release).max();
        for (me, node) in self.nodes.iter_mut().enumerate() {
            if node.is_wanted && !node.is_up && node.down_until <= self.tick {
                // A machine that wakes with an untried release orders it, also after a newer one.
                let id = IDS[node.release];
                let is_new = (node.volume.arrival.as_ref()).is_some_and(|it| it.release != id);
                let is_untried = is_new && self.raft.releases.served(id).is_none();
                self.platform.is_forced[node.release] |= is_untried && Some(node.release) < newest;
                node.machine = Machine {
                    saved: node.volume.ledger.clone(),
                    ..Machine::default()
                };
                node.ledger = open_ledger(&node.machine, node.release, !self.story.is_primary_only);
                (node.is_up, node.life.started_ms) = (true, NOW_MS.get());
                if is_on(Mutant::EachNodeMigrates) && node.release > 0 {
                    node.ledger.change_own(|own| own.commanded = Some(0));
                }
            }
            (self.agenda)
                .extend([Part::Stream, Part::Driver, Part::Program].map(|part| (part, me)));
        }
    }

    fn strike(&mut self, Strike { node, fault, .. }: Strike) {
        self.struck_count += 1;
        self.log(node, format_args!("{fault:?}"));
        match fault {
            Fault::Kill(ticks) => {
                self.kill(node);
                self.nodes[node].down_until = self.tick + ticks;
            }
            Fault::Restart => self.terminate(node),
            Fault::Cut(ticks) => self.nodes[node].cut_until = self.tick + ticks,
        }
    }

    pub(super) fn terminate(&mut self, me: usize) {
        let node = &mut self.nodes[me];
        node.life.has_sigterm = node.is_up;
    }

    pub(super) fn kill(&mut self, me: usize) {
        let node = &mut self.nodes[me];
        (node.is_up, node.life, node.machine) = Default::default();
        node.ledger = open_ledger(&node.machine, node.release, false);
        self.raft.leader.take_if(|leader| leader.node == me);
    }

    pub(super) fn are_linked(&self, a: usize, b: usize) -> bool {
        let is_there = |node: &Node| node.is_up && (a == b || node.cut_until <= self.tick);
        is_there(&self.nodes[a]) && is_there(&self.nodes[b])
    }

    pub(super) fn check(&mut self, holds: bool, otherwise: &'static str) {
        self.violation = self.violation.or((!holds).then_some(otherwise));
    }

    /// Counts a step, after which a fault may strike.
    pub(super) fn step(&mut self, node: usize, what: Arguments<'_>) {
        self.step_count += usize::from(self.platform.has_begun || self.story.acts.is_empty());
        self.log(node, what);
    }

    pub(super) fn log(&mut self, node: usize, what: Arguments<'_>) {
        if let Some(trace) = &mut self.trace {
            let (release, stage) = (
                self.nodes[node].release,
                self.nodes[node].ledger.own().stage,
            );
            writeln!(
                trace,
                "{:4} n{node} v{release} {stage:?}: {what}",
                self.tick
            )
            .unwrap();
        }
    }

    pub(super) fn data(&self, node: usize) -> Data {
        self.commits[self.nodes[node].volume.head].data
    }

    pub(super) fn commit(&mut self, node: usize, data: Data) {
        let parent = std::mem::replace(&mut self.nodes[node].volume.head, self.commits.len());
        let epoch = self.raft.epoch;
        self.commits.push(Commit {
            parent,
            epoch,
            data,
        });
    }

    /// Returns the commits that lead to `head`, newest first.
    pub(super) fn path(&self, head: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(head), |at| (*at > 0).then(|| self.commits[*at].parent))
    }

    pub(super) fn leads_to(&self, commit: usize, head: usize) -> bool {
        self.path(head).find(|at| *at <= commit) == Some(commit)
    }
}
