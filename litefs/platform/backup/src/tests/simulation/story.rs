//! The simulated time, and the record of what has happened in a run.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::writer::stepped;

const START_MS: i64 = 1_800_000_000_000;

pub(super) fn boot_ms() -> i64 {
    stepped::elapsed().unwrap().as_millis().try_into().unwrap()
}

pub(super) fn now_ms() -> i64 {
    START_MS + boot_ms()
}

/// Returns the moment that is so many milliseconds away.
pub(super) fn after(ms: u64) -> Instant {
    stepped::now().unwrap() + Duration::from_millis(ms)
}

macro_rules! events {
    ($($name:ident)*) => {
        /// A kind of fault or step. The default run must have each.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub(super) enum Event { $($name),* }

        pub(super) const EVENTS: &[Event] = &[$(Event::$name),*];
    };
}

events! {
    Outage FailedRequest LostResponse LateWrite Throttled StaleListing CreatedTwice
    Archived LostFile LostFolder LostBucket Expired
    Commit EqualCommit Removal LogReset Reported
    Handoff Failover LossyFailover RegionChange OldVolume Recovery SecondRecovery
    RoleMovesAfterRecovery Expulsion OldMachineRefused
    VolumeClone FilledClone Stranger CopyRefused CopyWrites TakenBack TakeOver TakeOverBack
    BehindReported DamageReported OtherHistory Dropped ForeignTimeRefused
}

#[derive(Default)]
struct Record {
    lines: Vec<String>,
    counts: BTreeMap<Event, u64>,
}

#[derive(Clone, Default)]
pub(super) struct Story(Arc<Mutex<Record>>);

impl Story {
    pub(super) fn tell(&self, what: impl Display) {
        self.0.lock().lines.push(format!("{:>9} {what}", boot_ms()));
    }

    pub(super) fn note(&self, event: Event, detail: impl Display) {
        self.count(event);
        self.tell(format_args!("{event:?} {detail}"));
    }

    pub(super) fn count(&self, event: Event) {
        *self.0.lock().counts.entry(event).or_default() += 1;
    }

    pub(super) fn counts(&self) -> BTreeMap<Event, u64> {
        self.0.lock().counts.clone()
    }

    pub(super) fn text(&self) -> String {
        self.0.lock().lines.join("\n")
    }
}
