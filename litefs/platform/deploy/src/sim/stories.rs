//! The kinds of deploys, as the acts of a platform and an operator.
//!
//! Each story begins once all nodes serve release 0. It ends once the expected release is current,
//! serves on all its nodes, and has confirmed a new write.

use litefs_store::admission::{Fitness, Service};

use super::programs::Code::{self, Answers500, Broken, Crashes, FailsHalfWay, Migrates, Plain};
use super::programs::{BAD_SETTINGS, Data, IDS, index_of};
use super::volume::Volume;
use super::world::{NOW_MS, World};
use crate::history::Outcome;
use crate::serving::Stage;
use Act::{
    Await, AwaitCommits, AwaitWrite, Deploy, Destroy, Force, Import, Mend, Order, Pass, Replace,
    Restore, Roll, Sleep, Stop, Together, Wake,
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
    /// Restarts each node that is awake with a release and settings, and waits for its health. A
    /// failure stops the rollout. The last number is the first node.
    Deploy(usize, u32, usize),
    /// Replaces the data by that from before the migration of the current release.
    Import,
    /// Stops a node as asleep. The number is that of the settings with which it will wake.
    Sleep(usize, u32),
    Wake(usize),
    /// Waits so many ticks.
    Pass(u64),
}

#[derive(Debug)]
pub(super) struct Story {
    pub(super) name: &'static str,
    pub(super) codes: [Code; IDS.len()],
    pub(super) acts: &'static [Act],
    /// The release that is current at the end.
    pub(super) winner: usize,
    pub(super) node_count: usize,
    pub(super) is_primary_only: bool,
    /// False with the durabilities `quorum` and `bounded`.
    pub(super) withholds: bool,
    /// Servers also write without a request.
    pub(super) has_timers: bool,
    /// They do so as soon as they listen, also on trial.
    pub(super) has_jobs: bool,
    /// The operator orders a release several times, so its migration may find no work.
    pub(super) has_repeats: bool,
}

/// `code` is that of release 1.
pub(super) const fn story(
    name: &'static str,
    code: Code,
    acts: &'static [Act],
    winner: usize,
) -> Story {
    Story {
        name,
        codes: [Plain, code, Migrates],
        acts,
        winner,
        node_count: 3,
        is_primary_only: false,
        withholds: true,
        has_timers: false,
        has_jobs: false,
        has_repeats: false,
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
    story("migration that tests for a file", Code::TestsForFile, GOOD, 1),
    story("all at once, and nothing to migrate", Plain, &[Together(1)], 1),
    story("fails half way", FailsHalfWay, STUCK, 0),
    story("crashes", Crashes, STUCK, 0),
    story("answers 500", Answers500, TAKEN_BACK, 0),
    story("crashes without a migration", Broken, TAKEN_BACK, 0),
    story("same release again", Crashes,
        &[Replace(0, 1), Await(0, Failed), Mend, Deploy(1, 0, 0)], 1),
    story("back to machines that have the old release", Migrates,
        &[Replace(0, 1), Await(0, Current), Force(0), Destroy(0), Replace(0, 0), Deploy(0, 0, 1)], 0),
    story("import", Migrates, &[Roll(1), Force(1), Import, Deploy(1, 0, 0)], 1),
    Story { is_primary_only: true, ..story("bad settings", Plain,
        &[Deploy(0, BAD_SETTINGS, 0), Await(0, Failed)], 0) },
    Story { has_jobs: true, ..story("jobs", Answers500,
        &[Replace(0, 1), Await(0, Failed), Force(1), Mend, Deploy(1, 0, 0)], 1) },
    Story { node_count: 1, ..story("one machine, and an outage", Answers500,
        &[Replace(0, 1), Await(0, Failed), Mend], 1) },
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

#[derive(Default)]
pub(super) struct Platform {
    pub(super) has_begun: bool,
    pub(super) is_over: bool,
    pub(super) is_mended: bool,
    pub(super) is_forced: [bool; IDS.len()],
    done_count: usize,
    /// The tick at which the present act began.
    pub(super) began_at: u64,
    /// The steps that it has taken.
    step_count: usize,
    has_imported: bool,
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
            // A restart is a new try, which may leave changes too.
            None if matches!(self.story.acts.last(), Some(Restore)) && !self.restore() => return,
            None => {
                self.platform.is_over = self.serves(self.story.winner);
                let has_schema = self
                    .primary()
                    .is_some_and(|me| self.has_schema_of(self.data(me), self.story.winner));
                return self.check(
                    has_schema || !self.platform.is_over,
                    "the schema is missing",
                );
            }
        };
        if is_done {
            let platform = &mut self.platform;
            platform.done_count += usize::from(std::mem::replace(&mut platform.has_begun, true));
            (platform.revision, platform.unwell_count) =
                (self.raft.releases.revision, self.commits.len());
            (platform.began_at, platform.step_count) = (self.tick, 0);
            let next = self.story.acts.get(platform.done_count);
            self.log(0, format_args!("the next act is {next:?}"));
        }
    }

    /// A release that was interrupted three times waits for its next start.
    fn retry_after_interruptions(&mut self) {
        let releases = self.raft.releases.clone();
        for me in 0..self.nodes.len() {
            let (node, all) = (&self.nodes[me], releases.records.iter().rev());
            let own = all.filter(|record| record.release == IDS[node.release]);
            let interruptions = own.take_while(|record| record.outcome == Outcome::Interrupted);
            let is_refused = self.stage(me) == Some(Failed);
            if is_refused && interruptions.count() >= 3 && releases.open.is_none() {
                return self.terminate(me);
            }
        }
    }

    fn is_healthy(&self, me: usize) -> bool {
        let ledger = &self.nodes[me].ledger;
        self.stage(me) == Some(Current)
            && ledger.service() == Service::All
            && ledger.fitness() == Fitness::Serving
    }

    /// Returns the stage of a node whose driver has noted its start.
    fn stage(&self, me: usize) -> Option<Stage> {
        let node = &self.nodes[me];
        node.life.is_informed.then(|| node.ledger.own().stage)
    }

    fn serves(&mut self, release: usize) -> bool {
        let is_well = |me: usize| {
            let node = &self.nodes[me];
            self.primary_of(me).is_some()
                && node.ledger.releases().revision == self.raft.releases.revision
                && match node.release == release && node.settings != BAD_SETTINGS {
                    true => self.is_healthy(me),
                    false => matches!(self.stage(me), Some(Failed | Forwarding)),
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
            Await(me, stage) => return self.stage(me) == Some(stage),
            AwaitCommits(me) => {
                return self.data(me).schema[1] > 0 || self.raft.releases.last_of(IDS[1]).is_some();
            }
            Force(release) => self.platform.is_forced[release] = true,
            Mend => self.platform.is_mended = true,
            Order(me) => return self.order(me),
            Restore => return self.restore(),
            Deploy(release, settings, first) => return self.deploy(release, settings, first),
            Import => return self.import(),
            Sleep(me, settings) => {
                let was_at_rest = self.is_healthy(me) && self.raft.releases.open.is_none();
                let node = &mut self.nodes[me];
                if node.is_wanted {
                    node.was_at_rest = was_at_rest;
                }
                if !self.act(Stop(me)) {
                    return false;
                }
                (self.nodes[me].settings, self.nodes[me].slept_ms) = (settings, Some(NOW_MS.get()));
            }
            Wake(me) => self.nodes[me].is_wanted = true,
            Pass(ticks) => return self.tick >= self.platform.began_at + ticks,
        }
        true
    }

    fn order(&mut self, me: usize) -> bool {
        let (node, releases) = (&self.nodes[me], &self.raft.releases);
        let has_served = releases.current().is_some_and(|it| {
            it.no > self.platform.revision && index_of(&it.release) == node.release
        });
        if !has_served
            && self
                .stage(me)
                .is_some_and(|stage| stage != Stage::Deploying)
        {
            self.platform.is_forced[node.release] = true;
            let revision = node.ledger.releases().revision;
            node.ledger.change_own(|own| own.commanded = Some(revision));
        }
        has_served
    }

    /// Each node takes three steps: its stop, its start, and its health check.
    fn deploy(&mut self, release: usize, settings: u32, first: usize) -> bool {
        let (step, count) = (self.platform.step_count, self.nodes.len());
        let me = (first + step / 3) % count;
        let (node, stage) = (&self.nodes[me], self.stage(me));
        let is_ready =
            node.ledger.own().fault.is_none() && (stage == Some(Forwarding) || self.is_healthy(me));
        let has_sleeper = self.nodes.iter().any(|node| !node.is_wanted);
        let is_late = self.tick > self.platform.began_at + 400;
        let is_stranded = self.raft.releases.failures().any(|record| {
            record.outcome == Outcome::Unfinished && record.ended_ms > node.life.started_ms
        });
        let is_sound = settings != BAD_SETTINGS && self.code(release).is_sound();
        self.platform.step_count += match step % 3 {
            _ if step == 3 * count => return true,
            // The sleeper may be the one node that can undo its migration, or has its release.
            2 if has_sleeper && is_late => return true,
            // An earlier deploy has ended badly since this start. The operator begins again.
            2 if is_late && is_stranded => {
                (self.platform.step_count, self.platform.began_at) = (0, self.tick);
                return false;
            }
            0 if !node.is_wanted => {
                (self.nodes[me].release, self.nodes[me].settings) = (release, settings);
                3
            }
            0 => {
                self.act(Stop(me));
                1
            }
            1 if node.is_up => 0,
            1 => {
                self.nodes[me].settings = settings;
                usize::from(self.act(Replace(me, release)))
            }
            _ if stage == Some(Failed) && !is_sound => return true,
            // The health check times out at a machine whose order of that release has ended.
            _ if stage == Some(Forwarding) && !is_sound && is_late && !is_ready => return true,
            // A fault has made a sound release fail, so the operator deploys it again.
            _ if stage == Some(Failed) => {
                self.platform.step_count -= 2;
                return false;
            }
            _ => usize::from(is_ready),
        };
        false
    }

    fn import(&mut self) -> bool {
        let releases = self.raft.releases.clone();
        let Some(me) = self.primary().filter(|me| self.is_healthy(*me)) else {
            return false;
        };
        let (release, mut data) = (self.nodes[me].release, self.data(me));
        if releases.is_older(IDS[release]) {
            return true;
        }
        if !self.platform.has_imported && std::mem::take(&mut data.schema[release]) > 0 {
            self.commit(me, data);
        }
        let is_confirmed = self.is_confirmed(self.nodes[me].volume.head);
        self.platform.has_imported |= is_confirmed;
        let is_noted = releases.is_replaced;
        if self.platform.has_imported && !is_noted {
            self.propose(me, releases.with_replaced());
        }
        is_noted && std::mem::take(&mut self.platform.has_imported)
    }

    fn restore(&mut self) -> bool {
        let releases = self.raft.releases.clone();
        let last = releases.last_deploy(None);
        let Some(record) =
            last.filter(|it| it.release == IDS[1] && it.outcome != Outcome::Restored)
        else {
            return true;
        };
        let is_working = self
            .nodes
            .iter()
            .any(|it| it.ledger.own().stage == Stage::Deploying);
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
                self.propose(me, releases.with_restored(record.no, NOW_MS.get()))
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
