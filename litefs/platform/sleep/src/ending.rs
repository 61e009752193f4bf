//! Takes a node from its decision to sleep to its end. The node and the simulation both run this.
//!
//! ```text
//! primary                                          each other voter
//!   Ask ────────────────────────────────────────▶  says how long it must stay
//!   uploads, lets its jobs finish, asks again
//!   Close ──────────────────────────────────────▶  takes no clients, ends its programs
//!   takes no clients, ends its programs, uploads
//!   End ────────────────────────────────────────▶  ends
//! ```
//! So the last requests and programs have a primary and a majority. A node without a vote goes the
//! same way alone, and leaves as at any stop.

use std::time::Duration;

use litefs_mutation::mutated;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::decide::{self, Situation, Step};

/// How often a node looks whether it may sleep, and whether it still may. Clients give no event.
const LOOK: Duration = Duration::from_secs(1);

/// How a node falls asleep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// It has no vote.
    Alone,
    /// With all voters, as the primary of this epoch.
    Leading(u64),
    /// With the primary of this epoch.
    Led(u64),
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Awake,
    /// The last requests finish.
    Closing(Way),
    /// The programs are to end.
    Due(Way),
    /// A voter waits for the word of its primary.
    Closed,
    /// The node ends, for whatever reason.
    Stopping,
}

/// The primary's message to the other voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Word {
    /// How long must you stay?
    Ask,
    /// Take no more clients, and end your programs.
    Close,
    /// End.
    End,
}

/// The parts of a node on which its sleep acts.
pub trait Host {
    /// The workers start again when this is dropped.
    type Rest;

    /// Returns the present facts.
    fn situation(&self) -> Situation;
    /// Returns whether `litefs status` names a problem that only this node can tell of.
    fn has_problem(&self) -> impl Future<Output = bool>;
    /// Returns its epoch, if it is the primary.
    fn primary_epoch(&self) -> Option<u64>;
    /// Lets a time pass.
    fn pause(&self, time: Duration) -> impl Future<Output = ()>;
    /// Lets the jobs and the uploads finish while the node still serves. Returns nothing if it must
    /// stay. Dropping the call starts the workers again.
    fn finish_work(&self, way: Way) -> impl Future<Output = Option<Self::Rest>>;
    /// Sends a word to the other voters. Returns the longest of their delays, and `Duration::MAX`
    /// if one does not reply.
    fn tell(&self, epoch: u64, word: Word) -> impl Future<Output = Duration>;
    /// Takes no further client, and finishes the requests of the present ones.
    fn close(&self, way: Way) -> impl Future<Output = ()>;
    /// Does the same for the requests of other nodes. The workers never start again.
    fn finish_requests(&self, rest: Option<Self::Rest>) -> impl Future<Output = ()>;
    /// Notes the sleep on the volume. A node without a vote then leaves, and a primary waits until
    /// the voters have its commits.
    fn settle(&self, way: Way) -> impl Future<Output = ()>;
    /// Ends when the primary of an epoch is gone, or has had all its time.
    fn until_deserted(&self, epoch: u64) -> impl Future<Output = ()>;
}

/// The way of one node to its end.
#[derive(Debug, Default)]
pub struct Ending(watch::Sender<Phase>);

impl Ending {
    /// Returns whether the node has not begun to end.
    #[must_use]
    pub fn is_awake(&self) -> bool {
        *self.0.borrow() == Phase::Awake
    }

    /// Returns how the node falls asleep, once it has served its last request.
    #[must_use]
    pub fn way(&self) -> Option<Way> {
        match *self.0.borrow() {
            Phase::Due(way) => Some(way),
            _ => None,
        }
    }

    /// Learns that the node was told to stop. It no longer falls asleep.
    pub fn give_up(&self) {
        self.0.send_replace(Phase::Stopping);
    }

    async fn until(&self, is_due: impl Fn(&Phase) -> bool) {
        // This value owns the sender.
        let _ = self.0.subscribe().wait_for(is_due).await;
    }

    /// Returns once the node has served its last request.
    pub async fn until_due(&self) {
        self.until(|phase| matches!(phase, Phase::Due(_))).await;
    }

    /// Returns once the node is to end at once.
    pub async fn until_stopping(&self) {
        self.until(|phase| *phase == Phase::Stopping).await;
    }

    fn change(&self, from: Phase, to: Phase) -> bool {
        self.0.send_if_modified(|phase| {
            let is_there = *phase == from;
            *phase = if is_there { to } else { *phase };
            is_there
        })
    }

    /// Waits until it is time to sleep, and then finishes the last requests.
    pub async fn fall_asleep(&self, host: &impl Host) {
        let rest = tokio::select! {
            biased;
            () = self.until(|phase| *phase != Phase::Awake) => None,
            (way, rest) = until_idle(host) => {
                self.change(Phase::Awake, Phase::Closing(way)).then_some(rest)
            }
        };
        let Phase::Closing(way) = *self.0.borrow() else {
            return;
        };
        let others = async {
            if let Way::Leading(epoch) = way
                && !mutated!(CloseLost)
            {
                host.tell(epoch, Word::Close).await;
            }
        };
        tokio::join!(biased; host.close(way), others);
        host.finish_requests(rest).await;
        self.change(Phase::Closing(way), Phase::Due(way));
    }

    /// Answers the primary of an epoch. Returns how much longer this voter has to stay at least.
    pub async fn obey(&self, host: &impl Host, epoch: u64, word: Word) -> Duration {
        match word {
            Word::Ask => {
                let situation = host.situation();
                return match decide::delay(&situation) {
                    _ if !self.is_awake() => situation.after,
                    Duration::ZERO if must_report(host).await => situation.after,
                    delay => delay,
                };
            }
            Word::Close => {
                self.change(Phase::Awake, Phase::Closing(Way::Led(epoch)));
                (self.until(|phase| matches!(phase, Phase::Closed | Phase::Stopping))).await;
            }
            Word::End => _ = self.change(Phase::Closed, Phase::Stopping),
        }
        Duration::ZERO
    }

    /// Takes the last steps, once the programs have ended. A voter waits until all may end.
    pub async fn end(&self, host: &impl Host, way: Way) {
        host.settle(way).await;
        match way {
            Way::Alone => {}
            Way::Leading(epoch) => _ = host.tell(epoch, Word::End).await,
            Way::Led(epoch) => {
                self.0.send_replace(Phase::Closed);
                tokio::select! {
                    biased;
                    () = self.until_stopping() => {}
                    () = host.until_deserted(epoch) => {}
                }
            }
        }
    }
}

/// A node that sleeps would take its warnings along.
async fn must_report(host: &impl Host) -> bool {
    !mutated!(ProblemIgnored) && host.has_problem().await
}

async fn until_idle<H: Host>(host: &H) -> (Way, H::Rest) {
    loop {
        host.pause(LOOK).await;
        match prepare(host).await {
            Ok(ready) => return ready,
            Err(delay) => host.pause(delay.min(host.situation().after)).await,
        }
    }
}

/// Ends the jobs and the uploads, unless a client comes to any voter meanwhile. Fails with the time
/// until another try may succeed.
async fn prepare<H: Host>(host: &H) -> Result<(Way, H::Rest), Duration> {
    let way = agree(host).await?;
    let objection = async {
        loop {
            host.pause(LOOK).await;
            if let Err(delay) = agree(host).await {
                return delay;
            }
        }
    };
    let rest = tokio::select! {
        biased;
        rest = host.finish_work(way) => rest.ok_or(Duration::MAX)?,
        delay = objection, if !mutated!(ClientIgnored) => return Err(delay),
    };
    match agree(host).await? {
        still if still == way => Ok((way, rest)),
        _ => Err(Duration::ZERO),
    }
}

async fn agree(host: &impl Host) -> Result<Way, Duration> {
    let step = || decide::step(&host.situation());
    match (step(), host.primary_epoch()) {
        (Step::Sleep | Step::SleepTogether, _) if must_report(host).await => Err(Duration::MAX),
        (Step::Sleep, _) => Ok(Way::Alone),
        (Step::SleepTogether, Some(epoch)) => match host.tell(epoch, Word::Ask).await {
            Duration::ZERO if step() == Step::SleepTogether => Ok(Way::Leading(epoch)),
            delay => Err(delay),
        },
        _ => Err(Duration::ZERO),
    }
}
