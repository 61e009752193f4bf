//! Where any part of a node leaves an observation for the records of incidents.
//!
//! Noting one never waits and does no I/O. `node::incidents` collects them.

use incident::{LostEntry, What};
use parking_lot::Mutex;

use super::clock;

/// Further observations are dropped until the next collection.
const MAX_COUNT: usize = 64;
/// One observation lists so many entries of diverged transactions, and counts the others.
const MAX_ENTRY_COUNT: usize = 12;

/// The observations since the last collection, each with its time by the wall clock.
#[derive(Debug, Default)]
pub struct Observations {
    /// A leaf lock.
    new: Mutex<Vec<(i64, What)>>,
    noted: tokio::sync::Notify,
    /// After a failover and until the first commit: the time of the newest commit, by
    /// [`clock::boot_ms`]. A leaf lock.
    pub last_commit_ms: Mutex<Option<i64>>,
    /// When each known incident began, for the status. A leaf lock.
    pub incidents_ms: Mutex<Vec<i64>>,
}

impl Observations {
    /// Notes something that happens now.
    pub fn note(&self, what: What) {
        self.note_past(0, what);
    }

    /// Notes something that happened `ago_ms` before now.
    pub fn note_past(&self, ago_ms: u32, what: What) {
        let mut new = self.new.lock();
        if new.len() < MAX_COUNT {
            new.push((clock::wall_ms() - i64::from(ago_ms), what));
        }
        self.noted.notify_one();
    }

    /// Notes a commit of this node, if it is the first after a failover.
    pub fn note_commit(&self) {
        let last_ms = self.last_commit_ms.lock().take();
        if let Some(last_ms) = last_ms {
            let gap_ms = span_ms(clock::boot_ms().saturating_sub(last_ms));
            self.note(What::Committed { gap_ms });
        }
    }

    /// Notes an entry of diverged transactions. A failover may cause one for each database, so they
    /// share an observation, which waits for the next collection.
    pub fn note_lost(&self, entry: LostEntry) {
        let mut new = self.new.lock();
        let Some((
            _,
            What::Diverged {
                entries,
                unlisted_count,
                ..
            },
        )) = new
            .iter_mut()
            .rfind(|(_, what)| matches!(what, What::Diverged { .. }))
        else {
            let (url, entries, unlisted_count) = (String::new(), vec![entry], 0);
            return new.push((
                clock::wall_ms(),
                What::Diverged {
                    url,
                    entries,
                    unlisted_count,
                },
            ));
        };
        match entries.len() < MAX_ENTRY_COUNT {
            true => entries.push(entry),
            false => *unlisted_count = unlisted_count.saturating_add(1),
        }
    }

    /// Returns once there is an observation that should not wait.
    pub async fn until_noted(&self) {
        self.noted.notified().await;
    }

    /// Takes the observations, oldest first.
    pub fn collect(&self) -> Vec<(i64, What)> {
        std::mem::take(&mut self.new.lock())
    }
}

/// Converts milliseconds to the type that facts have for them, which ends at 49 days.
pub(crate) fn span_ms(ms: impl TryInto<i64>) -> u32 {
    u32::try_from(ms.try_into().unwrap_or(i64::MAX).max(0)).unwrap_or(u32::MAX)
}
