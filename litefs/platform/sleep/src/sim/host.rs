//! One machine as its way to sleep sees it. A word arrives at once, unless its node is gone.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use rand::RngExt as _;

use super::{AFTER, Failure, State, TICK, World};
use crate::decide::Situation;
use crate::ending::{Host, Way, Word};

struct Machine(Rc<RefCell<World>>, usize);

/// Runs a node from its start until it sleeps.
pub(super) async fn live(world: Rc<RefCell<World>>, id: usize) {
    let ending = world.borrow().nodes[id].ending.clone();
    let machine = Machine(world, id);
    ending.fall_asleep(&machine).await;
    let way = ending.way().unwrap();
    ending.end(&machine, way).await;
}

impl Machine {
    async fn until(&self, is_done: impl Fn(&World) -> bool) {
        poll_fn(|_| match is_done(&self.0.borrow()) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        })
        .await;
    }

    async fn take_up_to(&self, tick_count: u32) {
        let time = TICK * self.0.borrow_mut().rng.random_range(0..=tick_count);
        self.pause(time).await;
    }
}

impl Host for Machine {
    type Rest = Rc<()>;

    fn situation(&self) -> Situation {
        self.0.borrow().situation(self.1)
    }

    async fn has_problem(&self) -> bool {
        let world = self.0.borrow();
        world.nodes[self.1].mended_at > world.now
    }

    fn primary_epoch(&self) -> Option<u64> {
        let world = self.0.borrow();
        (world.primary == Some(self.1)).then_some(world.epoch)
    }

    async fn pause(&self, time: Duration) {
        let end = self.0.borrow().now + time;
        self.until(|world| world.now >= end).await;
    }

    async fn finish_work(&self, _: Way) -> Option<Rc<()>> {
        let rest = self.0.borrow().nodes[self.1].rests.clone();
        self.take_up_to(40).await;
        Some(rest)
    }

    async fn tell(&self, epoch: u64, word: Word) -> Duration {
        let voters = self.0.borrow().voters.clone();
        let told = voters
            .into_iter()
            .filter(|id| *id != self.1)
            .map(async |id| {
                let voter = Machine(self.0.clone(), id);
                let ending = self.0.borrow().nodes[id].ending.clone();
                let is_gone = |world: &World| {
                    let node = &world.nodes[id];
                    node.state != State::Running || !Rc::ptr_eq(&node.ending, &ending)
                };
                tokio::select! {
                    biased;
                    () = self.until(is_gone) => Duration::MAX,
                    delay = ending.obey(&voter, epoch, word) => delay,
                }
            });
        let delays = futures_util::future::join_all(told).await;
        delays.into_iter().max().unwrap_or_default()
    }

    async fn close(&self, way: Way) {
        {
            let mut world = self.0.borrow_mut();
            let is_idle = |id: &usize| world.nodes[*id].visited_at + AFTER <= world.now;
            let has_problem = |id: &usize| world.nodes[*id].mended_at > world.now;
            let (is_allowed, hides) = match way {
                Way::Alone => (!world.voters.contains(&self.1), has_problem(&self.1)),
                Way::Leading(_) => (
                    world.voters == world.running() && world.voters.iter().all(is_idle),
                    world.voters.iter().any(has_problem),
                ),
                Way::Led(_) => (true, false),
            };
            world.check(is_allowed, Failure::Alone);
            world.check(!hides, Failure::Hidden);
            world.counts.full_sleeps += u64::from(matches!(way, Way::Leading(_)));
        }
        self.take_up_to(2).await;
    }

    async fn finish_requests(&self, _: Option<Rc<()>>) {
        self.take_up_to(2).await;
    }

    async fn settle(&self, way: Way) {
        let mut world = self.0.borrow_mut();
        // A voter that has started again since the word is excused.
        let is_left =
            |id: &usize| world.is_awake(*id) && world.nodes[*id].steady_at + AFTER <= world.now;
        let leaves_one = matches!(way, Way::Leading(_)) && world.voters.iter().any(is_left);
        world.check(!leaves_one, Failure::Alone);
    }

    async fn until_deserted(&self, epoch: u64) {
        self.until(|world| world.primary.is_none() || world.epoch != epoch)
            .await;
    }
}
