//! The state of a run, its time and its faults. In each tick, all parts act once in any order.

use std::fmt::{Arguments, Write as _};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::cluster::{Raft, Stream};
use super::deployer::{Copies, Deployer};
use super::ledger::{Ledger, Saved};
use super::programs::{Data, Visitors};
use super::stories::{Platform, Story};
use crate::deploys::plan::Arrival;
use crate::deploys::proof::Proof;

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

/// The state that survives a restart.
#[derive(Clone, Default)]
pub(super) struct Volume {
    pub(super) head: usize,
    pub(super) accepted_epoch: u64,
    /// An empty volume gets a vote once it has caught up.
    pub(super) is_voter: bool,
    pub(super) ledger: Saved,
    pub(super) arrival: Option<Arrival>,
    pub(super) copies: Option<Copies>,
    pub(super) proof: Proof,
}

#[derive(Clone, Default)]
pub(super) struct Node {
    pub(super) volume: Volume,
    /// The index of its release.
    pub(super) release: usize,
    /// The digest of its settings.
    pub(super) settings: u32,
    /// The platform keeps it running.
    pub(super) is_wanted: bool,
    pub(super) is_up: bool,
    down_until: u64,
    cut_until: u64,
    pub(super) stream: Stream,
    pub(super) ledger: Ledger,
    pub(super) deployer: Deployer,
}

type Part = fn(&mut World, usize);

#[derive(Clone)]
pub(super) struct World {
    pub(super) story: &'static Story,
    seed: u64,
    pub(super) rng: SmallRng,
    pub(super) tick: u64,
    /// Each action takes one millisecond.
    pub(super) now_ms: i64,
    /// The parts that have yet to act in this tick, each with its node.
    agenda: Vec<(Part, usize)>,
    /// Ordered by their steps.
    pub(super) strikes: Vec<Strike>,
    struck_count: usize,
    step_count: usize,
    pub(super) nodes: Vec<Node>,
    pub(super) commits: Vec<Commit>,
    pub(super) raft: Raft,
    pub(super) visitors: Visitors,
    pub(super) platform: Platform,
    violation: Option<&'static str>,
    /// Only the repetition of a failed run has one.
    trace: Option<String>,
}

impl World {
    pub(super) fn new(story: &'static Story, seed: u64) -> World {
        let mut node = Node::default();
        (node.is_wanted, node.volume.is_voter) = (true, true);
        World {
            story,
            seed,
            rng: SmallRng::seed_from_u64(seed),
            tick: 0,
            now_ms: 0,
            agenda: Vec::new(),
            strikes: Vec::new(),
            struck_count: 0,
            step_count: 0,
            nodes: vec![node; story.node_count],
            commits: vec![Commit::default()],
            raft: Raft::default(),
            visitors: Visitors::default(),
            platform: Platform::default(),
            violation: None,
            trace: None,
        }
    }

    /// Runs to the end. An error has all steps, and the violation.
    pub(super) fn finish(mut self) -> Result<(), String> {
        while self.next_step().is_some() {}
        let World {
            story,
            seed,
            strikes,
            ..
        } = self;
        match (self.violation, self.trace) {
            (None, _) => Ok(()),
            (Some(what), Some(trace)) => Err(format!(
                "{trace}{story:?}, seed {seed}, {strikes:?}: {what}"
            )),
            (Some(_), None) => {
                let mut again = World::new(story, seed);
                (again.strikes, again.trace) = (strikes, Some(String::new()));
                Err(again.finish().expect_err("a seed decides everything"))
            }
        }
    }

    /// Runs until a step is taken, and returns its number. Returns `None` at the end.
    pub(super) fn next_step(&mut self) -> Option<usize> {
        let before = self.step_count;
        while let Some(&strike) = self
            .strikes
            .get(self.struck_count)
            .filter(|it| it.step_no <= before)
        {
            self.strike(strike);
        }
        while self.step_count == before {
            if self.violation.is_some() || self.platform.is_over {
                return None;
            }
            if self.agenda.is_empty() {
                self.begin_tick();
            }
            let index = self.rng.random_range(0..self.agenda.len());
            let (part, node) = self.agenda.swap_remove(index);
            self.now_ms += 1;
            part(self, node);
        }
        Some(self.step_count)
    }

    fn begin_tick(&mut self) {
        self.tick += 1;
        let is_in_time = self.tick < self.platform.began_at + MAX_TICKS;
        self.check(is_in_time, "the site does not serve again");
        self.agenda.push((|world, _| world.run_raft(), 0));
        self.agenda.push((|world, _| world.run_platform(), 0));
        for (me, node) in self.nodes.iter_mut().enumerate() {
            if node.is_wanted && !node.is_up && node.down_until <= self.tick {
                node.is_up = true;
                node.ledger = Ledger::open(&node.volume.ledger);
                node.deployer.started_ms = self.now_ms;
            }
            let parts: [Part; 3] = [World::run_stream, World::run_deployer, World::run_program];
            self.agenda.extend(parts.map(|part| (part, me)));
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

    pub(super) fn kill(&mut self, me: usize) {
        let node = &mut self.nodes[me];
        (node.is_up, node.stream, node.ledger, node.deployer) = Default::default();
        self.raft.leader.take_if(|it| it.node == me);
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
            let release = self.nodes[node].release;
            writeln!(trace, "{:4} n{node} v{release}: {what}", self.tick).unwrap();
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
