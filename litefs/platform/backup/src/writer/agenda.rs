//! Decides which slow work is next. Each chore fails and is repeated by itself, so one database
//! cannot keep the others from their snapshots and checks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::Error;

/// The pause doubles with each failure, because a chore may move a whole database.
const FIRST_PAUSE: Duration = Duration::from_secs(4);
const LONGEST_PAUSE: Duration = Duration::from_secs(6 * 3600);
/// A chore that has failed so often in a row is a problem.
const TOLERATED_COUNT: u32 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// Finds the databases that need one of the others.
    DailyCheck,
    Snapshot,
    Verify,
    Prune,
    Erase,
}

/// Its kind and its database.
pub(super) type Chore = (Kind, Arc<str>);

#[derive(Debug)]
struct Entry {
    due: Instant,
    failure: Option<(u32, Error)>,
}

#[derive(Debug, Default)]
pub(super) struct Agenda(BTreeMap<Chore, Entry>);

impl Agenda {
    /// Adds a chore, unless it is there already.
    pub(super) fn add(&mut self, kind: Kind, name: &str, due: Instant) {
        (self.0.entry((kind, name.into()))).or_insert(Entry { due, failure: None });
    }

    /// Returns the chore that is due first. It stays until it is finished.
    pub(super) fn next(&self) -> Option<(Instant, Chore)> {
        let (chore, entry) = self.0.iter().min_by_key(|(_, entry)| entry.due)?;
        Some((entry.due, chore.clone()))
    }

    /// Returns the databases for which a kind of chore is due.
    pub(super) fn due(&self, kind: Kind, now: Instant) -> Vec<String> {
        let due = self
            .0
            .iter()
            .filter(|((of, _), entry)| *of == kind && entry.due <= now);
        due.map(|((_, name), _)| name.to_string()).collect()
    }

    pub(super) fn finish(&mut self, chore: &Chore, result: Result<(), Error>, now: Instant) {
        match (result, self.0.get_mut(chore)) {
            (Err(Error::Superseded), Some(entry)) => entry.due = now + FIRST_PAUSE,
            (Err(error), Some(entry)) => {
                tracing::debug!(?chore, %error, "a chore of the backup has failed");
                let count = entry.failure.as_ref().map_or(0, |(count, _)| *count);
                entry.due = now + LONGEST_PAUSE.min(FIRST_PAUSE * (1 << count.min(16)));
                entry.failure = Some((count + 1, error));
            }
            _ => drop(self.0.remove(chore)),
        }
    }

    /// Describes a chore that keeps failing.
    pub(super) fn failure(&self) -> Option<String> {
        self.0.iter().find_map(|((kind, name), entry)| {
            let (_, error) = entry
                .failure
                .as_ref()
                .filter(|(count, _)| *count >= TOLERATED_COUNT)?;
            Some(match kind {
                Kind::DailyCheck => format!("the daily check fails: {error}"),
                Kind::Snapshot => format!("{name} gets no new snapshot: {error}"),
                Kind::Verify => format!("{name} cannot be checked: {error}"),
                Kind::Prune | Kind::Erase => {
                    format!("old files of {name} cannot be deleted: {error}")
                }
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chore_that_always_fails_is_reported_and_rarely_repeated_while_others_go_on() {
        let (mut agenda, start) = (Agenda::default(), Instant::now());
        agenda.add(Kind::Verify, "bad", start);
        let mut try_count = 0;
        while let Some((now, chore)) = agenda
            .next()
            .filter(|(due, _)| *due < start + LONGEST_PAUSE * 4)
        {
            agenda.finish(&chore, Err(Error::Store("403".into())), now);
            agenda.add(Kind::Snapshot, "good", now);
            let (_, next) = agenda.next().unwrap();
            assert_eq!(next.0, Kind::Snapshot);
            agenda.finish(&next, Ok(()), now);
            try_count += 1;
        }
        assert!((10..20).contains(&try_count), "{try_count}");
        assert_eq!(
            agenda.failure().as_deref(),
            Some("bad cannot be checked: 403")
        );
    }
}
