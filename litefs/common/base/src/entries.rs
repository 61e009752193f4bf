//! The state of each entry of `exec`. `exec` writes it, and the status shows it.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::illness::{Failures, ProgramEvent};

/// An entry that keeps later ones waiting for so long may be one that never ends.
pub const LONG_SETUP: Duration = Duration::from_secs(10);
/// The advice for an entry that does not end.
pub const NEVER_ENDS: &str = "If it is meant to keep running, put the web server last in exec, \
                              and give each other entry that keeps running the line `background: true`";

/// The phase of an entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Its program runs.
    Running,
    /// Its program has ended, and starts again after a pause.
    Restarting,
    /// It has ended with success, or is not for this node.
    Done,
    /// It waits for an earlier entry, or for the role. A phase of a later release counts as this.
    #[default]
    #[serde(other)]
    Waiting,
}

/// One entry of `exec` on one node. It has no arguments, because they may hold secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct EntryStatus {
    /// Its `name`, or else its program.
    pub name: String,
    /// Whether the list goes on without waiting for it.
    pub is_background: bool,
    /// Whether it runs only on the primary.
    pub if_primary: bool,
    /// The entry's phase.
    pub phase: Phase,
    /// For how long, in milliseconds.
    pub for_ms: u64,
    /// How often it has failed since the node's start.
    pub failure_count: u64,
    /// How it last failed, while it keeps failing.
    pub failure: Option<String>,
}

#[derive(Debug)]
struct Entry {
    status: EntryStatus,
    since: Instant,
    failures: Failures,
}

/// The entries of this node, in their order. A leaf lock.
#[derive(Debug, Default)]
pub struct Entries(Mutex<Vec<Entry>>);

impl Entries {
    /// Adds an entry at the end.
    pub fn add(&self, status: EntryStatus) {
        self.0.lock().push(Entry {
            status,
            since: Instant::now(),
            failures: Failures::default(),
        });
    }

    /// Notes what happened to an entry.
    pub fn note(&self, index: usize, event: ProgramEvent) {
        let mut entries = self.0.lock();
        let Some(entry) = entries.get_mut(index) else {
            return;
        };
        entry.status.phase = match event {
            ProgramEvent::LastStarted => Phase::Running,
            ProgramEvent::Succeeded if !entry.status.is_background => Phase::Done,
            ProgramEvent::Succeeded | ProgramEvent::Failed(_) => Phase::Restarting,
            ProgramEvent::Stopped => Phase::Waiting,
        };
        entry.status.failure_count += u64::from(matches!(event, ProgramEvent::Failed(_)));
        entry.since = Instant::now();
        entry.failures.note(event, entry.since);
    }

    /// Returns what the entries do now.
    #[must_use]
    pub fn list(&self) -> Vec<EntryStatus> {
        let now = Instant::now();
        let status = |entry: &mut Entry| EntryStatus {
            for_ms: crate::clock::millis(now - entry.since),
            failure: (entry.failures.illness(now).map(|illness| illness.why))
                .filter(|_| entry.status.phase != Phase::Waiting),
            ..entry.status.clone()
        };
        self.0.lock().iter_mut().map(status).collect()
    }
}
