//! One node as its driver sees it. A call that blocks on a real node lets the others act meanwhile.

use std::cell::{RefCell, RefMut};
use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use litefs_ltx::{Pos, Txid};
use litefs_store::admission::{Admission, Fitness, StreamEnds};

use super::programs::Program;
use super::volume::{Savepoint, database};
use super::world::World;
use super::{Mutant, is_on};
use crate::history::{Baseline, DeployId, Open, Releases};
use crate::host::{Cluster, Data, Launch, Programs, Setup};
use crate::ledger::Ledger;
use crate::messages::{DeployStep, Reply};
use crate::plan::Arrival;
use crate::proof::Proof;
use crate::steps::{Mode, Progress};
use crate::{asking, driver};

pub(super) struct Host {
    world: Rc<RefCell<World>>,
    me: usize,
    ledger: Arc<Ledger>,
}

impl Host {
    pub(super) fn new(world: &Rc<RefCell<World>>, me: usize) -> Host {
        Host {
            world: world.clone(),
            me,
            ledger: world.borrow().nodes[me].ledger.clone(),
        }
    }

    fn world(&self) -> RefMut<'_, World> {
        self.world.borrow_mut()
    }

    async fn until(&self, is_done: impl Fn(&World) -> bool) {
        poll_fn(|_| match is_done(&self.world()) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        })
        .await;
    }

    /// Counts a step, and lets the others act. A fault may strike meanwhile.
    async fn step(&self, what: &str) {
        self.world().step(self.me, format_args!("{what}"));
        tokio::task::yield_now().await;
    }

    /// Runs the shipped driver until this node has got SIGTERM, and has stopped.
    pub(super) async fn run(self) {
        let setup = {
            let world = self.world();
            let is_primary_only = world.story.is_primary_only;
            Setup {
                hostname: String::new(),
                started_ms: world.nodes[self.me].life.started_ms,
                slept_ms: world.nodes[self.me].slept_ms,
                digest: Some(world.nodes[self.me].settings),
                is_candidate: true,
                is_watchful: !is_primary_only,
                has_migration: true,
                is_primary_only,
                boots: !is_primary_only,
                sees_locks: true,
            }
        };
        let stopping = async {
            self.until(|world| world.nodes[self.me].life.has_sigterm)
                .await;
            driver::before_stop(&self).await;
        };
        tokio::select! {
            biased;
            () = stopping => {}
            never = driver::run(&setup, &self, &self, &self) => match never {},
        }
        let mut world = self.world();
        if world.primary() == Some(self.me)
            && let Some((to, _)) = world.fittest(self.me)
        {
            world.hand_over(self.me, to);
        }
        world.kill(self.me);
        world.step(self.me, format_args!("has stopped"));
    }
}

impl Cluster for Host {
    type Hold = Rc<()>;

    fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    fn uptime(&self) -> Duration {
        self.world().uptime()
    }

    async fn sleep(&self, time: Duration) {
        let end = self.uptime() + time;
        self.until(|world| world.uptime() >= end).await;
    }

    fn news(&self) -> impl Future<Output = ()> {
        let (changes, me) = (self.ledger.changes(), self.me);
        let state = move |world: &World| {
            let node = &world.nodes[me];
            (node.machine.role(), node.life.has_caught_up)
        };
        let before = state(&self.world());
        self.until(move |world| state(world) != before || changes.has_changed().unwrap())
    }

    fn has_caught_up(&self) -> bool {
        let life = &mut self.world().nodes[self.me].life;
        life.is_informed = life.has_caught_up;
        life.has_caught_up
    }

    fn turn(&self) -> u64 {
        self.world().nodes[self.me].machine.role().turn_no
    }

    fn writing_epoch(&self) -> anyhow::Result<u64> {
        let world = self.world();
        ensure!(world.primary() == Some(self.me), "not the primary");
        Ok(world.raft.epoch)
    }

    fn hold_role(&self) -> Option<Rc<()>> {
        Some(self.world().nodes[self.me].life.holds.clone())
    }

    async fn expect_load(&self) -> Infallible {
        pending().await
    }

    async fn clear_way(&self) -> anyhow::Result<()> {
        Ok(())
    }

    async fn fittest(&self) -> Option<(u64, Fitness)> {
        let best = self.world().fittest(self.me);
        best.map(|(node, fitness)| (node as u64, fitness))
    }

    async fn pass_role(&self, to: u64) -> anyhow::Result<()> {
        let mut world = self.world();
        let is_free = Rc::strong_count(&world.nodes[self.me].life.holds) == 1;
        let may_pass = is_free && world.primary() == Some(self.me);
        ensure!(
            may_pass && world.hand_over(self.me, to.try_into()?),
            "the role stays"
        );
        Ok(())
    }

    async fn send(&self, wish: DeployStep) -> anyhow::Result<Reply> {
        let at = self.world().primary_of(self.me).context("no primary")?;
        let (primary, me) = (Host::new(&self.world, at), self.me as u64);
        let is_gone = |world: &World| {
            !world.are_linked(self.me, at) || !Arc::ptr_eq(&world.nodes[at].ledger, &primary.ledger)
        };
        let reply = tokio::select! {
            biased;
            () = self.until(is_gone) => bail!("the connection has ended"),
            reply = asking::grant(&primary, me, &wish) => reply?,
        };
        if let DeployStep::Role(_) = wish {
            primary.pass_role(me).await?;
        }
        self.step("has the primary's reply").await;
        Ok(reply)
    }

    /// No renewal of a claim arrives, so two nodes sometimes go first.
    fn tell(&self, _: DeployStep) {}

    async fn submit(&self, next: &Releases) -> anyhow::Result<()> {
        let leads = |world: &World| world.leader() == Some(self.me);
        ensure!(leads(&self.world()), "not the leader");
        self.world().propose(self.me, next.clone());
        let has_ended = |world: &World| world.raft.releases.revision >= next.revision;
        self.until(|world| !leads(world) || has_ended(world)).await;
        ensure!(leads(&self.world()), "not the leader any more");
        Ok(())
    }

    async fn is_accepted(&self, epoch: u64) -> bool {
        let world = self.world();
        world.raft.epoch == epoch && world.is_confirmed(0)
    }
}

impl Programs for Host {
    fn run_plainly(&self) {
        let mut world = self.world();
        let program = &mut world.nodes[self.me].life.program;
        (program.get_or_insert_with(|| Program::new(Mode::Plain, None))).mode = Mode::Plain;
        world.step(self.me, format_args!("runs its programs"));
    }

    fn start_trial(&self, launch: Launch, is_alone: bool) {
        let mut world = self.world();
        let mode = match is_alone {
            true => world.alone(self.me),
            false => Mode::Guarded,
        };
        world.nodes[self.me].life.program = Some(Program::new(mode, Some(launch)));
        world.step(self.me, format_args!("starts {mode:?}"));
    }

    fn progress(&self) -> Option<Progress> {
        let world = self.world();
        let program = world.nodes[self.me].life.program.as_ref()?;
        (program.mode != Mode::Plain).then(|| program.progress.clone())
    }

    async fn news(&self) {
        pending::<()>().await;
    }

    fn set_outdated(&self, _: bool) {}

    async fn stop(&self, _: bool) -> anyhow::Result<()> {
        self.world().nodes[self.me].life.program = None;
        self.step("has stopped its programs").await;
        Ok(())
    }
}

impl Data for Host {
    fn arrival(&self) -> Option<Arrival> {
        self.world().nodes[self.me].volume.arrival.clone()
    }

    async fn store_arrival(&self, arrival: &Arrival) {
        let mut world = self.world();
        let node = &mut world.nodes[self.me];
        let before = node.volume.arrival.replace(arrival.clone());
        let is_ordered = before.is_some_and(|old| old.since.ms != arrival.since.ms);
        let is_staged = node.slept_ms.take().is_some() && arrival.change != 0 && is_ordered;
        let is_served = self.ledger.site() == Some(Fitness::Serving);
        let was_at_rest = world.nodes[self.me].was_at_rest;
        world.check(
            !(is_staged && is_served && was_at_rest),
            "a wake orders a deploy",
        );
        world.log(self.me, format_args!("{arrival:?}"));
    }

    async fn capture(&self) -> anyhow::Result<()> {
        Ok(())
    }

    async fn settle(&self) -> anyhow::Result<i64> {
        Ok(0)
    }

    fn savepoint(&self) -> Option<DeployId> {
        Some(self.world().nodes[self.me].volume.savepoint.as_ref()?.id)
    }

    async fn set_savepoint(&self, id: DeployId, epoch: u64, _: bool) -> anyhow::Result<()> {
        let proof = Proof::new(id, self.world().states(self.me));
        {
            let volume = &mut self.world().nodes[self.me].volume;
            let (head, epochs) = (volume.head, vec![epoch]);
            (volume.proof, volume.savepoint) = (proof, Some(Savepoint { id, head, epochs }));
        }
        self.step("has set the savepoint").await;
        Ok(())
    }

    async fn clear_savepoint(&self, _: bool) -> anyhow::Result<()> {
        self.world().nodes[self.me].volume.savepoint = None;
        Ok(())
    }

    fn withhold(&self) {
        let world = self.world();
        let node = &world.nodes[self.me];
        let end = Pos {
            txid: Txid(node.volume.head as u64),
            ..Pos::ZERO
        };
        if world.story.withholds {
            self.ledger.withhold(StreamEnds {
                epoch: node.machine.role().epoch,
                databases: [(database(), end)].into(),
                files: None,
            });
        }
    }

    fn baseline(&self, epoch: u64) -> Baseline {
        Baseline {
            epoch,
            commit_count: self.world().commit_count(self.me, epoch),
            database_count: 1,
        }
    }

    async fn until_shared(&self) {
        let head = self.world().nodes[self.me].volume.head;
        let is_shared =
            |world: &World| world.primary() == Some(self.me) && world.is_confirmed(head);
        if !is_on(Mutant::ShareSkipped) {
            self.step("shares").await;
            self.until(is_shared).await;
        }
    }

    fn has_own_commits(&self) -> bool {
        self.world().has_own_commits(self.me)
    }

    fn has_commits_of(&self, open: &Open) -> bool {
        self.world().commit_count(self.me, open.baseline.epoch) > open.baseline.commit_count
    }

    async fn has_migration(&self, _: DeployId) -> anyhow::Result<bool> {
        let world = self.world();
        Ok((world.nodes[self.me].volume.proof).has_migration(&world.states(self.me)))
    }

    async fn undo(&self, epoch: u64) -> anyhow::Result<()> {
        while self.world().undo_one(self.me, epoch)? {
            self.step("has undone a part").await;
        }
        Ok(())
    }
}
