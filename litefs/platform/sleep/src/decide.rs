//! Decides when a node sleeps, and whom it wakes.
//!
//! 1. A node without a vote ends once it has had no client for `sleep.after`.
//! 2. The voters end together, once no other node is left and each of them is idle.
//! 3. A node without a primary wakes the voters, and then all machines. A primary that lacks a
//!    voter wakes one sleeper after the other.

use std::time::Duration;

use litefs_mutation::mutated;

/// A handoff takes less, and wakes nobody.
const HANDOFF: Duration = Duration::from_secs(1);
/// After this time, the voters that a node knows may have lost their votes.
const VOTERS_ONLY: Duration = Duration::from_secs(3);
/// A node gives up waking so long after it has lost its primary, and after its last client.
const PERSISTENCE: Duration = Duration::from_secs(60);
/// A sleeper gets this long to take a vote, before the next one is woken.
const TURN_SECONDS: u64 = 4;
/// After a deploy the voters stay for so many times `sleep.after`. A platform may update a stopped
/// machine without starting it, and so without checking it.
const ROLLOUT: u32 = 3;
/// Work that postpones a sleep is looked at again after this time.
const AGAIN: Duration = Duration::from_secs(1);

/// A node's place in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// It takes writes.
    Primary {
        /// It has a standby or a follower. That node sleeps by itself, or has clients.
        has_guests: bool,
        /// For how long it has lacked a voter that a sleeping candidate could be.
        short_for: Option<Duration>,
    },
    /// It votes, and has a primary.
    Voter,
    /// It has a primary, and no vote.
    Guest {
        /// Another machine serves its region, and it is seldom busy. A balancer never leaves such
        /// a machine without clients.
        is_spare: bool,
    },
    /// It has no primary.
    Alone {
        /// It has had none since its start.
        is_starting: bool,
    },
}

/// The facts that a node has at one moment.
#[derive(Debug, Clone, Copy)]
pub struct Situation {
    /// `sleep.after`.
    pub after: Duration,
    /// `sleep.wake` is set.
    pub can_wake: bool,
    /// Its place.
    pub place: Place,
    /// For how long it has had a primary, or none.
    pub steady_for: Duration,
    /// For how long it has had no client.
    pub idle_for: Duration,
    /// It catches up, is ill, or takes part in a deploy, a loan, a command or a change of votes.
    pub has_work: bool,
    /// How long ago the last deploy ended.
    pub deploy_age: Duration,
}

/// The next action of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Nothing.
    Stay,
    /// It ends.
    Sleep,
    /// It asks the other voters for their [`delay`]. If none has one, they all end.
    SleepTogether,
    /// It wakes the voters that it knows.
    WakeVoters,
    /// It wakes all machines that it knows.
    WakeAll,
    /// It wakes the sleeping candidate with this index, modulo their number.
    WakeCandidate(u64),
}

/// Returns how much longer a node has to stay at least, for its own sake.
#[must_use]
pub fn delay(it: &Situation) -> Duration {
    let quiet_for = match it.place {
        Place::Alone { .. } => Duration::ZERO,
        Place::Guest { is_spare: true } => it.steady_for,
        Place::Guest { .. } => it.steady_for.min(it.idle_for),
        _ if !it.can_wake => Duration::ZERO,
        _ => (it.steady_for.min(it.idle_for)).min(it.deploy_age / ROLLOUT),
    };
    (it.after.saturating_sub(quiet_for)).max(AGAIN * u32::from(it.has_work))
}

/// Returns the next step.
#[must_use]
pub fn step(it: &Situation) -> Step {
    match it.place {
        Place::Guest { .. } if delay(it).is_zero() => Step::Sleep,
        Place::Voter if mutated!(VoterEndsAlone) && delay(it).is_zero() => Step::Sleep,
        _ if !it.can_wake || mutated!(NothingDone) => Step::Stay,
        Place::Alone { is_starting } => match it.steady_for {
            lasted if lasted.min(it.idle_for) >= PERSISTENCE => Step::Stay,
            lasted if lasted >= VOTERS_ONLY && !mutated!(OnlyVotersWoken) => Step::WakeAll,
            lasted if lasted >= HANDOFF || is_starting => Step::WakeVoters,
            _ => Step::Stay,
        },
        Place::Primary {
            has_guests,
            short_for,
        } => match short_for {
            Some(lasted) if lasted < PERSISTENCE => {
                Step::WakeCandidate(lasted.as_secs() / TURN_SECONDS)
            }
            // The sleepers may have been destroyed, so one is tried in each minute.
            Some(lasted) if lasted.as_secs() % PERSISTENCE.as_secs() < TURN_SECONDS => {
                Step::WakeCandidate(lasted.as_secs() / PERSISTENCE.as_secs())
            }
            _ if !has_guests && delay(it).is_zero() => Step::SleepTogether,
            _ => Step::Stay,
        },
        Place::Voter | Place::Guest { .. } => Step::Stay,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    const GUEST: Place = Place::Guest { is_spare: false };

    fn primary(has_guests: bool, short_for: Option<Duration>) -> Place {
        Place::Primary {
            has_guests,
            short_for,
        }
    }

    fn idle(place: Place, change: impl Fn(&mut Situation)) -> Situation {
        let mut it = Situation {
            after: s(300),
            can_wake: true,
            place,
            steady_for: s(300),
            idle_for: s(300),
            has_work: false,
            deploy_age: s(900),
        };
        change(&mut it);
        it
    }

    #[test]
    fn clients_work_and_a_new_primary_postpone_any_sleep() {
        for (place, sleep) in [
            (GUEST, Step::Sleep),
            (primary(false, None), Step::SleepTogether),
        ] {
            assert_eq!(step(&idle(place, |_| {})), sleep);
            assert_eq!(step(&idle(place, |it| it.idle_for = s(299))), Step::Stay);
            assert_eq!(step(&idle(place, |it| it.steady_for = s(299))), Step::Stay);
            assert_eq!(step(&idle(place, |it| it.has_work = true)), Step::Stay);
        }
        let spare = Place::Guest { is_spare: true };
        assert_eq!(step(&idle(spare, |it| it.idle_for = s(0))), Step::Sleep);
    }

    #[test]
    fn voters_sleep_only_together_and_where_they_can_be_woken() {
        assert_eq!(step(&idle(Place::Voter, |_| {})), Step::Stay);
        assert_eq!(delay(&idle(Place::Voter, |_| {})), s(0));
        assert_eq!(delay(&idle(Place::Voter, |it| it.idle_for = s(10))), s(290));
        assert_eq!(delay(&idle(Place::Voter, |it| it.can_wake = false)), s(300));
        assert_eq!(step(&idle(primary(true, None), |_| {})), Step::Stay);
        let changes: [fn(&mut Situation); 2] =
            [|it| it.can_wake = false, |it| it.deploy_age = s(897)];
        for change in changes {
            assert_eq!(step(&idle(primary(false, None), change)), Step::Stay);
            assert_eq!(step(&idle(GUEST, change)), Step::Sleep);
        }
    }

    #[test]
    fn a_node_without_a_primary_wakes_others_for_a_minute_or_for_its_clients() {
        for (is_starting, alone, quiet, wanted) in [
            (true, 0, 0, Step::WakeVoters),
            (false, 0, 0, Step::Stay),
            (false, 1, 500, Step::WakeVoters),
            (true, 3, 3, Step::WakeAll),
            (true, 60, 60, Step::Stay),
            (true, 600, 1, Step::WakeAll),
        ] {
            let times = |it: &mut Situation| (it.steady_for, it.idle_for) = (s(alone), s(quiet));
            assert_eq!(step(&idle(Place::Alone { is_starting }, times)), wanted);
        }
        let short = |seconds| step(&idle(primary(false, Some(s(seconds))), |_| {}));
        assert_eq!([3, 4].map(short), [0, 1].map(Step::WakeCandidate));
        assert_eq!(
            [70, 121].map(short),
            [Step::SleepTogether, Step::WakeCandidate(2)]
        );
    }
}
