//! The loop of one node, as in `node::deploys`. A step that would wait there fails here, and
//! [`next`] asks for it again.

use std::rc::Rc;

use super::programs::{IDS, Program};
use super::world::World;
use super::{Mutant, is_on};
use crate::deploys::history::{Baseline, Open, Outcome, Releases};
use crate::deploys::plan::{Arrival, Plan, Vacancy};
use crate::deploys::proof::{Proof, Remains, State, States};
use crate::deploys::serving::{Fitness, Stage, stage};
use crate::deploys::steps::{Done, Facts, Flags, Mode, Run, Step, next};

/// A claim lasts so many ticks. Nothing renews it, so two nodes sometimes go first.
const CLAIM: u64 = 6;
/// A stop waits so many ticks for an undo.
const GRACE: u64 = 12;
/// One tick, for the times of a [`Vacancy`].
const TICK_MS: u64 = 500;

#[derive(Clone)]
pub(super) struct Copies {
    /// The number and the time of the deploy.
    deploy: (u64, i64),
    head: usize,
    /// The epochs in which this node has written for it.
    epochs: Vec<u64>,
}

#[derive(Clone, Default)]
pub(super) struct Deployer {
    pub(super) started_ms: i64,
    pub(super) has_caught_up: bool,
    pub(super) is_informed: bool,
    /// It has got SIGTERM, and ends by this tick.
    pub(super) stops_by: Option<u64>,
    commanded: Option<u64>,
    vacancy: Vacancy,
    pub(super) stage: Stage,
    pub(super) has_fault: bool,
    pub(super) program: Option<Program>,
    turn_no: Option<u64>,
    done: Done,
    stands_in: bool,
    /// The revision at which it may go first.
    claim: Option<u64>,
    /// On the primary: the release, the node and the tick of the last claim.
    granted: Option<(usize, usize, u64)>,
    holds_role: bool,
    tidied: Option<u64>,
}

impl Deployer {
    pub(super) fn run(&self) -> Option<&Run> {
        self.program.as_ref().map(|it| &it.run)
    }
}

/// Shows a step without the older records of a proposal.
struct Shown<'a>(&'a Step);

impl std::fmt::Display for Shown<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            Step::Propose(Releases {
                open: Some(open), ..
            }) => write!(f, "proposes {open:?}"),
            Step::Propose(next) => write!(f, "proposes {:?}", next.records.last()),
            step => write!(f, "{step:?}"),
        }
    }
}

impl World {
    pub(super) fn terminate(&mut self, me: usize) {
        if self.nodes[me].is_up {
            self.nodes[me]
                .deployer
                .stops_by
                .get_or_insert(self.tick + GRACE);
        }
    }

    pub(super) fn run_deployer(&mut self, me: usize) {
        if !self.nodes[me].is_up {
            return;
        }
        self.look_around(me);
        let (is_primary, releases) = (
            self.primary() == Some(me),
            self.nodes[me].ledger.releases.clone(),
        );
        if let Some((step, migrates, stage, has_fault)) = self.decide(me) {
            let own = &mut self.nodes[me].deployer;
            own.has_fault = has_fault;
            (own.stage, own.holds_role) =
                (stage, stage == Stage::Deploying || step == Step::TakeRole);
            if self.take(me, &step, migrates, &releases).is_some() {
                return self.step(me, format_args!("{stage:?}: {}", Shown(&step)));
            }
        }
        let (own, is_open) = (&self.nodes[me].deployer, releases.open.is_some());
        match own.stops_by {
            Some(end)
                if is_primary && is_open && own.stage == Stage::Deploying && self.tick < end => {}
            Some(_) => {
                if is_primary && let Some((_, to)) = self.fittest(me) {
                    self.hand_over(me, to);
                }
                self.kill(me);
                self.step(me, format_args!("has stopped"));
            }
            None if is_primary && !is_open && !own.holds_role => self.keep_or_pass_role(me),
            None => {}
        }
    }

    fn keep_or_pass_role(&mut self, me: usize) {
        let (own, best) = (self.fitness(me), self.fittest(me));
        if own == Fitness::Serving {
            let site = if self.answers(me) {
                own
            } else {
                Fitness::Booting
            };
            return self.nodes[me].ledger.tell_site(site);
        }
        let fitter = best.filter(|(fitness, _)| *fitness > own);
        let stands_in = !fitter.is_some_and(|(_, to)| self.hand_over(me, to));
        let node = &mut self.nodes[me];
        node.deployer.stands_in = stands_in;
        if stands_in {
            node.ledger
                .tell_site(own.of_site(best.map(|(fitness, _)| fitness)));
        }
    }

    /// `litefs deploy`
    pub(super) fn command(&mut self, me: usize) {
        let node = &mut self.nodes[me];
        let (all, arrival) = (&node.ledger.releases, &mut node.volume.arrival);
        if node.deployer.commanded.replace(all.revision) != Some(all.revision) {
            *arrival = arrival.take().map(|old| old.commanded(all, self.now_ms));
        }
    }

    fn fittest(&self, me: usize) -> Option<(Fitness, usize)> {
        let others = (0..self.nodes.len()).filter(|it| *it != me && self.are_linked(me, *it));
        others.map(|it| (self.fitness(it), it)).max()
    }

    /// Notes the arrival and a new turn, and removes what a deploy has left.
    fn look_around(&mut self, me: usize) {
        let turn_no = (self.primary() == Some(me)).then_some(self.raft.turn_no);
        let node = &mut self.nodes[me];
        let (own, volume, revision) = (
            &mut node.deployer,
            &mut node.volume,
            node.ledger.releases.revision,
        );
        if own.has_caught_up && !std::mem::replace(&mut own.is_informed, true) {
            let (all, release) = (&node.ledger.releases, IDS[node.release]);
            let mut saved = volume.arrival.take();
            if is_on(Mutant::SettingsIgnored) {
                saved
                    .iter_mut()
                    .for_each(|old| old.digest = Some(node.settings));
            }
            let is_known = all.served(release).is_some();
            let saved = saved.filter(|_| !is_known || !is_on(Mutant::RollbackIgnored));
            let arrival = Arrival::after(saved, release, Some(node.settings), all, own.started_ms);
            volume.arrival = Some(match is_on(Mutant::EachNodeMigrates) && node.release > 0 {
                true => arrival.commanded(all, own.started_ms),
                false => arrival,
            });
        }
        (own.vacancy).hear(
            &node.ledger.releases,
            node.ledger.site,
            (self.tick * TICK_MS).cast_signed(),
        );
        if let Some(arrival) = &mut volume.arrival {
            arrival.follow(&node.ledger.releases, &mut own.vacancy);
        }
        if own.turn_no != turn_no {
            (own.turn_no, own.done, own.stands_in) = (turn_no, Done::Nothing, false);
        }
        if node.ledger.releases.open.is_none()
            && own.is_informed
            && volume
                .copies
                .as_ref()
                .is_none_or(|it| it.deploy.0 <= revision)
            && own.tidied.replace(revision) != Some(revision)
        {
            (own.done, volume.copies) = (Done::Nothing, None);
            node.ledger.share();
        }
    }

    /// Returns the state of a node's database, for its proof.
    pub(super) fn states(&self, me: usize) -> States {
        let data = self.data(me);
        let schema = (data.schema.iter()).fold(0, |all, parts| all << 8 | u64::from(*parts));
        let state = State {
            txid: self.nodes[me].volume.head as u64,
            checksum: (data.row as u64) << 32 | schema,
            schema: Some(schema),
        };
        States::from([(String::new(), state)])
    }

    fn remains(&self, me: usize) -> Remains {
        match is_on(Mutant::JobsUndone) {
            true => Remains::Migration,
            false => self.nodes[me].volume.proof.remains(&self.states(me)),
        }
    }

    fn copies(&self, me: usize, open: &Open) -> Option<&Copies> {
        let copies = self.nodes[me].volume.copies.as_ref();
        copies.filter(|it| it.deploy == (open.record.no, open.record.began_ms))
    }

    /// Also says whether a deploy migrates, and whether the node has a fault.
    fn decide(&self, me: usize) -> Option<(Step, bool, Stage, bool)> {
        let node = &self.nodes[me];
        let (own, releases) = (&node.deployer, &*node.ledger.releases);
        let arrival = node
            .volume
            .arrival
            .as_ref()
            .filter(|it| it.release == IDS[node.release])?;
        let plan = match arrival.plan(releases, &own.vacancy) {
            Plan::Forward
                if is_on(Mutant::WakingRollsBack)
                    && own.run().is_none_or(|it| it.mode != Mode::Plain) =>
            {
                Plan::Deploy
            }
            plan => plan,
        };
        let open = releases.open.as_ref();
        let facts = Facts {
            releases,
            arrival,
            plan,
            vacancy: &own.vacancy,
            node: "",
            now_ms: self.now_ms,
            run: own.run(),
            done: &own.done,
            copies: open
                .and_then(|it| self.copies(me, it))
                .map(|it| it.deploy.0),
            is: Flags {
                primary: own.turn_no.is_some(),
                exposed: self.is_exposed(me),
                candidate: true,
                primary_only: self.story.is_primary_only,
                able: own.is_informed && own.stops_by.is_none(),
                first: own.claim == Some(releases.revision),
                watchful: !self.story.is_primary_only,
                stand_in: own.stands_in,
                commanded: own.commanded.is_some_and(|at| match open {
                    Some(open) => open.record.no <= at,
                    None => arrival.is_ordered(releases),
                }),
            },
        };
        let step = match next(&facts) {
            Step::Propose(_)
                if is_on(Mutant::UndoBeforeVerdict) && own.done == Done::Inspected(true) =>
            {
                Step::Undo
            }
            step => step,
        };
        let migrates = facts.migrates() || is_on(Mutant::OlderReleaseMigrates);
        let (stage, fault) = stage(&facts);
        Some((step, migrates, stage, fault.is_some()))
    }

    /// Returns `None` if the step has to be repeated.
    fn take(&mut self, me: usize, step: &Step, migrates: bool, releases: &Releases) -> Option<()> {
        match step {
            Step::Wait => return None,
            Step::Claim => {
                let (primary, release, now) =
                    (self.primary_of(me)?, self.nodes[me].release, self.tick);
                let granted = &mut self.nodes[primary].deployer.granted;
                if granted.is_some_and(|(of, by, at)| of == release && by != me && now < at + CLAIM)
                {
                    return None;
                }
                *granted = Some((release, me, now));
                self.nodes[me].deployer.claim = Some(releases.revision);
            }
            Step::Start(mode) => {
                let node = &mut self.nodes[me];
                let try_revision = node.volume.arrival.as_ref()?.try_revision;
                if *mode != Mode::Plain {
                    node.deployer.vacancy.count_try();
                }
                node.deployer.program = Some(Program::new(*mode, try_revision, migrates));
            }
            Step::Allow(mode) => self.allow(me, *mode),
            Step::Stop => self.nodes[me].deployer.program = None,
            Step::TakeRole => {
                let from = self
                    .primary_of(me)
                    .filter(|it| !self.nodes[*it].deployer.holds_role)?;
                self.hand_over(from, me).then_some(())?;
            }
            Step::Prepare(no) => self.nodes[me].deployer.done = self.prepare(me, *no),
            Step::Share => {
                self.share(me)
                    .or(is_on(Mutant::ShareSkipped).then_some(()))?;
                self.nodes[me].deployer.done =
                    Done::Shared(self.has_commits(me, releases.open.as_ref()?));
            }
            Step::Inspect => {
                let open = releases.open.as_ref()?;
                let mut has_commits = self.has_commits(me, open);
                if has_commits
                    && self.copies(me, open).is_some()
                    && self.remains(me) == Remains::Others
                {
                    self.share(me)?;
                    has_commits = false;
                }
                let is_sure = has_commits
                    || self.raft.epoch == open.baseline.epoch
                    || self.is_confirmed(0)
                    || is_on(Mutant::AcceptanceSkipped);
                self.nodes[me].deployer.done = is_sure.then_some(Done::Inspected(has_commits))?;
            }
            Step::Undo => {
                let result = self.undo(me)?;
                self.share(me)?;
                self.nodes[me].deployer.done = Done::Undone(result);
            }
            Step::Propose(next) => self.propose(next.clone())?,
            Step::Report(record) => {
                let known = &self.nodes[self.primary_of(me)?].ledger.releases;
                self.propose(
                    known
                        .open
                        .is_none()
                        .then(|| known.with_ended(record.clone()))?,
                )?;
            }
        }
        Some(())
    }

    /// Returns `None` if a proposal with the same effect is on its way.
    pub(super) fn propose(&mut self, next: Releases) -> Option<()> {
        let effect = |it: &Releases| {
            (
                it.revision,
                it.records.last().map(|it| it.outcome),
                it.open
                    .as_ref()
                    .map(|it| (it.record.outcome, it.record.began_ms)),
            )
        };
        let is_new = self
            .raft
            .proposals
            .iter()
            .all(|it| effect(it) != effect(&next));
        is_new.then(|| self.raft.proposals.push_back(Rc::new(next)))
    }

    fn prepare(&mut self, me: usize, no: u64) -> Done {
        self.nodes[me].volume.proof = Proof::new((no, self.now_ms), self.states(me));
        let (epoch, node) = (self.raft.epoch, &mut self.nodes[me]);
        let head = node.volume.head;
        node.volume.copies = Some(Copies {
            deploy: (no, self.now_ms),
            head,
            epochs: vec![epoch],
        });
        node.ledger.withheld = self.story.withholds.then_some((epoch, head));
        let baseline = Baseline {
            epoch,
            commit_count: self.commit_count(me, epoch),
            database_count: 1,
        };
        Done::Prepared(no, baseline, self.now_ms)
    }

    fn share(&mut self, me: usize) -> Option<()> {
        self.nodes[me].ledger.share();
        self.is_confirmed(self.nodes[me].volume.head).then_some(())
    }

    fn epochs_after(&self, me: usize, commit: usize) -> impl Iterator<Item = u64> {
        let later = self
            .path(self.nodes[me].volume.head)
            .take_while(move |at| *at > commit);
        later.map(|at| self.commits[at].epoch)
    }

    fn commit_count(&self, me: usize, epoch: u64) -> u64 {
        self.epochs_after(me, 0).filter(|it| *it == epoch).count() as u64
    }

    fn has_commits(&self, me: usize, open: &Open) -> bool {
        match self.copies(me, open) {
            Some(copies) => self
                .epochs_after(me, copies.head)
                .any(|it| copies.epochs.contains(&it)),
            None => self.commit_count(me, open.baseline.epoch) > open.baseline.commit_count,
        }
    }

    /// Takes back one part of the migration. Returns the result once none is left.
    fn undo(&mut self, me: usize) -> Option<Result<(), String>> {
        if self.remains(me) != Remains::Migration && !is_on(Mutant::UndoNeverRefuses) {
            return Some(Err("its server has written too".to_owned()));
        }
        self.nodes[me].volume.proof.before_undo();
        let copies = self.nodes[me].volume.copies.as_mut()?;
        copies.epochs.push(self.raft.epoch);
        let copies = copies.clone();
        if self
            .epochs_after(me, copies.head)
            .any(|it| !copies.epochs.contains(&it))
            && !is_on(Mutant::UndoNeverRefuses)
        {
            return Some(Err("another primary has written".to_owned()));
        }
        let (before, mut data) = (self.commits[copies.head].data, self.data(me));
        let verdict = self.raft.releases.open.as_ref().map(|it| it.record.outcome);
        let has_verdict = matches!(verdict, Some(Outcome::Failed | Outcome::Interrupted));
        self.check(has_verdict, "INV-DEPLOY-4: Raft lacks the failure");
        self.check(
            data.row == before.row,
            "INV-DEPLOY-4: the undo takes back a row",
        );
        let changed = data
            .schema
            .iter_mut()
            .zip(before.schema)
            .find(|(now, then)| **now > *then);
        let Some((part_count, _)) = changed.filter(|_| !is_on(Mutant::UndoSkipped)) else {
            return Some(Ok(()));
        };
        *part_count -= 1;
        self.commit(me, data);
        self.step(me, format_args!("undoes to {data:?}"));
        None
    }
}
