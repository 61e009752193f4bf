//! The kinds of deploys, as the acts of a platform and an operator.
//!
//! Each story begins once all nodes serve release 0. It ends once the expected release is current,
//! serves on all its nodes, and has confirmed a new write.

use super::deployer::Stage;
use super::programs::Code::{self, Answers500, Broken, Crashes, FailsHalfWay, Migrates, Plain};
use super::programs::{Data, IDS, index_of};
use super::world::{Volume, World};
use crate::deploys::history::Outcome;
use crate::deploys::steps::{Fitness, Service};
use Act::{
    Await, AwaitCommits, AwaitWrite, Destroy, Force, Mend, Order, Replace, Restore, Roll, Stop,
    Together,
};
use Stage::{Current, Failed, Forwarding};

/// The first number is a node, and the second a release, unless an act says otherwise.
#[derive(Debug, Clone, Copy)]
pub(super) enum Act {
    Stop(usize),
    /// Restarts a node with a release.
    Replace(usize, usize),
    /// Gives this release to each node that lacks it, and waits for its health.
    Roll(usize),
    /// Stops all nodes, and starts them with this release.
    Together(usize),
    /// Kills a node, and empties its volume.
    Destroy(usize),
    Await(usize, Stage),
    /// Waits until a node has a part of the migration of release 1, or that deploy has ended.
    AwaitCommits(usize),
    AwaitWrite,
    /// The operator accepts that this release meets any schema.
    Force(usize),
    /// The cause of all failures ends.
    Mend,
    /// `litefs deploy`, repeated until the release serves.
    Order(usize),
    /// `litefs restore --before-deploy`, unless release 1 has left no changes.
    Restore,
}

pub(super) struct Story {
    pub(super) name: &'static str,
    pub(super) codes: [Code; IDS.len()],
    pub(super) acts: &'static [Act],
    /// The release that is current at the end.
    winner: usize,
    pub(super) node_count: usize,
    pub(super) is_primary_only: bool,
    /// False with the durabilities `quorum` and `bounded`.
    pub(super) withholds: bool,
    /// Servers also write without a request.
    pub(super) has_timers: bool,
}

/// `code` is that of release 1.
const fn story(name: &'static str, code: Code, acts: &'static [Act], winner: usize) -> Story {
    Story {
        name,
        codes: [Plain, code, Migrates],
        acts,
        winner,
        node_count: 3,
        is_primary_only: false,
        withholds: true,
        has_timers: false,
    }
}

const GOOD: &[Act] = &[Roll(1)];
/// The rollout stops at the first machine, and the old release must serve beside it.
const STUCK: &[Act] = &[Replace(0, 1), Await(0, Failed)];
const TAKEN_BACK: &[Act] = &[Replace(0, 1), Await(0, Failed), Roll(0)];

#[rustfmt::skip]
pub(super) const STORIES: &[Story] = &[
    Story { codes: [Migrates; 3], ..story("first deploy", Migrates, &[], 0) },
    story("no migration", Plain, GOOD, 1),
    story("migration", Migrates, GOOD, 1),
    story("fails half way", FailsHalfWay, STUCK, 0),
    story("crashes", Crashes, STUCK, 0),
    story("answers 500", Answers500, TAKEN_BACK, 0),
    story("crashes without a migration", Broken, TAKEN_BACK, 0),
    story("comes up late", Broken, &[Replace(0, 1), Await(0, Failed), Mend, Roll(1)], 1),
    story("rollback", Plain, &[Roll(1), Roll(0)], 0),
    story("rollback after a migration", Migrates,
        &[Replace(0, 1), Await(0, Current), Force(0), Roll(0)], 0),
    story("rollback during a migration", Crashes, &[Replace(0, 1), AwaitCommits(0), Roll(0)], 0),
    story("old machine wakes", Migrates,
        &[Stop(2), Replace(0, 1), Await(0, Current), Replace(2, 0), Await(2, Forwarding)], 1),
    story("empty machine with the old image", Migrates,
        &[Replace(0, 1), Await(0, Current), Destroy(2), Replace(2, 0), Await(2, Forwarding)], 1),
    story("former release stands in", Plain,
        &[Replace(0, 1), Await(0, Current), Stop(0), AwaitWrite, Roll(1)], 1),
    story("second deploy", Migrates,
        &[Replace(0, 1), AwaitCommits(0), Replace(1, 2), Await(1, Current), Roll(2)], 2),
    story("fix during a migration", Answers500, &[Replace(0, 1), AwaitCommits(0), Roll(2)], 2),
    story("its node never returns", Crashes,
        &[Replace(0, 1), AwaitCommits(0), Destroy(0), Restore, AwaitWrite, Replace(0, 0)], 0),
    story("all at once", Migrates, &[Together(1)], 1),
    story("all at once, and bad", Crashes, &[Together(1), Await(0, Failed), Together(0)], 0),
    story("restore", Migrates, &[Replace(0, 1), Await(0, Current), Force(1), Restore, Roll(0)], 0),
    story("order to try again", FailsHalfWay, &[Replace(0, 1), Await(0, Failed), Mend, Order(0)], 1),
    story("order of the current release", Plain, &[Order(0)], 0),
    story("order on a new volume", Plain,
        &[Replace(0, 1), Await(0, Current), Destroy(2), Replace(2, 0), Order(2)], 0),
    Story { withholds: false, ..story("order after the node is gone", Answers500,
        &[Replace(0, 1), AwaitCommits(1), Destroy(0), Replace(0, 0), Force(0), Order(1)], 0) },
    Story { withholds: false, ..story("restore after the node is gone", Answers500,
        &[Replace(0, 1), AwaitCommits(1), Destroy(0), Replace(0, 0), Restore], 0) },
    Story { withholds: false, ..story("quorum", Migrates, GOOD, 1) },
    Story { has_timers: true, ..story("timers", Crashes,
        &[Replace(0, 1), Await(0, Failed), Restore], 0) },
    Story { node_count: 1, ..story("one machine", Migrates, GOOD, 1) },
    Story { node_count: 1, ..story("one machine, and bad", FailsHalfWay, TAKEN_BACK, 0) },
    Story { is_primary_only: true, ..story("primary only", Migrates, GOOD, 1) },
    Story { is_primary_only: true, ..story("primary only, and bad", Answers500, STUCK, 0) },
];

#[derive(Clone, Default)]
pub(super) struct Platform {
    pub(super) has_begun: bool,
    pub(super) is_over: bool,
    pub(super) is_mended: bool,
    pub(super) is_forced: [bool; IDS.len()],
    done_count: usize,
    /// The revision at which the present act began.
    revision: u64,
    /// The number of commits when that act began, or the site was last found unwell.
    unwell_count: usize,
}

impl World {
    pub(super) fn run_platform(&mut self) {
        self.retry_after_interruptions();
        let is_done = match self.story.acts.get(self.platform.done_count) {
            _ if !self.platform.has_begun => self.serves(0),
            Some(act) => self.act(*act),
            None => return self.platform.is_over = self.serves(self.story.winner),
        };
        if is_done {
            let platform = &mut self.platform;
            platform.done_count += usize::from(std::mem::replace(&mut platform.has_begun, true));
            (platform.revision, platform.unwell_count) =
                (self.raft.releases.revision, self.commits.len());
            let next = self.story.acts.get(platform.done_count);
            self.log(0, format_args!("the next act is {next:?}"));
        }
    }

    /// A release that was interrupted three times waits for `litefs deploy`.
    fn retry_after_interruptions(&mut self) {
        let releases = &self.raft.releases;
        for node in self
            .nodes
            .iter_mut()
            .filter(|it| it.deployer.stage == Failed)
        {
            let own = releases
                .records
                .iter()
                .rev()
                .filter(|it| it.release == IDS[node.release]);

            if own
                .take_while(|it| it.outcome == Outcome::Interrupted)
                .count()
                >= 3
                && releases.open.is_none()
            {
                return node.deployer.ordered = Some(releases.revision);
            }
        }
    }

    fn is_healthy(&self, me: usize) -> bool {
        let own = &self.nodes[me].deployer;
        own.is_informed
            && own.stage == Current
            && self.service(me) == Service::All
            && self.fitness(me) == Fitness::Serving
    }

    fn serves(&mut self, release: usize) -> bool {
        let is_well = |me: usize| {
            let node = &self.nodes[me];
            self.primary_of(me).is_some()
                && node.deployer.is_informed
                && node.ledger.releases.revision == self.raft.releases.revision
                && match node.release == release {
                    true => self.is_healthy(me),
                    false => matches!(node.deployer.stage, Failed | Forwarding),
                }
        };
        if !(0..self.nodes.len()).all(is_well) {
            self.platform.unwell_count = self.commits.len();
        }
        self.visitors.told_row >= self.platform.unwell_count
    }

    /// Works on an act, and returns whether it is done.
    fn act(&mut self, act: Act) -> bool {
        let mut all = 0..self.nodes.len();
        match act {
            Stop(me) => {
                self.nodes[me].is_wanted = false;
                self.terminate(me);
                return !self.nodes[me].is_up;
            }
            Replace(me, _) if !self.act(Stop(me)) => return false,
            Replace(me, release) => {
                (self.nodes[me].release, self.nodes[me].is_wanted) = (release, true)
            }
            Roll(release) => {
                return all.all(|me| {
                    let has_it = self.nodes[me].release == release && self.nodes[me].is_wanted;
                    (has_it || self.act(Replace(me, release))) && self.is_healthy(me)
                });
            }
            Together(release) => {
                let running_count = all.clone().filter(|me| !self.act(Stop(*me))).count();
                return running_count == 0 && all.all(|me| self.act(Replace(me, release)));
            }
            Destroy(me) => {
                self.kill(me);
                (self.nodes[me].volume, self.nodes[me].is_wanted) = (Volume::default(), false);
            }
            AwaitWrite => return self.visitors.told_row >= self.platform.unwell_count,
            Await(me, stage) => {
                let own = &self.nodes[me].deployer;
                return own.is_informed && own.stage == stage;
            }
            AwaitCommits(me) => {
                return self.data(me).schema[1] > 0 || self.raft.releases.last_of(IDS[1]).is_some();
            }
            Force(release) => self.platform.is_forced[release] = true,
            Mend => self.platform.is_mended = true,
            Order(me) => return self.order(me),
            Restore => return self.restore(),
        }
        true
    }

    fn order(&mut self, me: usize) -> bool {
        let (node, releases) = (&mut self.nodes[me], &self.raft.releases);
        let has_served = releases.current().is_some_and(|it| {
            it.no > self.platform.revision && index_of(&it.release) == node.release
        });
        if !has_served && node.deployer.is_informed && node.deployer.stage != Stage::Deploying {
            node.deployer.ordered = Some(node.ledger.releases.revision);
        }
        has_served
    }

    fn restore(&mut self) -> bool {
        let releases = self.raft.releases.clone();
        let last = releases.last_deploy();
        let Some(record) =
            last.filter(|it| it.release == IDS[1] && it.outcome != Outcome::Restored)
        else {
            return true;
        };
        let is_working = self
            .nodes
            .iter()
            .any(|it| it.deployer.stage == Stage::Deploying);
        let Some(me) = self.primary().filter(|_| !is_working) else {
            return false;
        };
        let head = self.nodes[me].volume.head;
        let has_changes = |at: &usize| self.commits[*at].data.schema != Data::default().schema;
        let restored = self.path(head).take_while(|at| !has_changes(at)).last();
        match restored {
            // A primary that has no commit of the deploy needs no operator.
            Some(0) => {}
            Some(commit) if self.is_confirmed(commit) => {
                _ = self.propose(releases.with_restored(record.no, self.now_ms))
            }
            Some(_) => {}
            None => {
                let before = self.path(head).find(|at| !has_changes(at)).unwrap();
                let data = self.commits[before].data;
                self.visitors.told_row = self.visitors.told_row.min(data.row);
                self.commit(me, data);
                self.step(me, format_args!("restores {data:?}"));
            }
        }
        false
    }
}
