//! Finds the diverged transactions that nodes have saved, and the failover that lost them.

use crate::derive::Draft;
use crate::words::{count_of, list};
use crate::{Fact, Kind, Lost, LostEntry, Promise, What};

/// Reports of one node that follow each other so closely are one incident.
const SAME_MS: i64 = 10_000;
/// The most entries that an incident lists.
const MAX_LISTED: usize = 100;

/// Entries of diverged transactions, each with the fact that reports it.
#[derive(Default)]
pub(crate) struct Losses<'a> {
    entries: Vec<(&'a Fact, &'a LostEntry)>,
}

fn entries_of(fact: &Fact) -> impl Iterator<Item = (&Fact, &LostEntry)> {
    let entries = match &fact.what {
        What::Diverged { entries, .. } => &entries[..],
        _ => &[],
    };
    entries.iter().map(move |entry| (fact, entry))
}

/// Returns the first takeover after the epoch of an entry. That takeover has lost it.
fn cause<'a>(all: &'a [Fact], report: &Fact, entry: &LostEntry) -> Option<&'a Fact> {
    let takeovers = all.iter().filter_map(|fact| match fact.what {
        What::Opened { epoch, .. } if epoch > entry.epoch => Some((epoch, fact)),
        _ => None,
    });
    let (_, first) = takeovers.min_by_key(|(epoch, _)| *epoch)?;
    (first.time_ms <= report.time_ms + SAME_MS).then_some(first)
}

/// Returns which commits a takeover has kept. After a recovery it has not asked a majority.
pub(crate) fn promise(all: &[Fact], opened: &Fact) -> Promise {
    let earlier = all
        .iter()
        .rev()
        .skip_while(|fact| fact.id != opened.id)
        .skip(1);
    let mut since_last = earlier.take_while(|fact| !matches!(fact.what, What::Opened { .. }));
    match opened.what {
        _ if since_last.any(|fact| fact.what == What::Recovered) => Promise::Nothing,
        What::Opened {
            is_quorum: true, ..
        } => Promise::Quorum,
        What::Opened { is_gated: true, .. } => Promise::Gated,
        _ => Promise::Nothing,
    }
}

/// Returns the number of transactions in the entries that a report does not list, if it is known.
fn unlisted_tx_count(report: &Fact) -> Option<u64> {
    match report.what {
        What::Diverged {
            unlisted_count: 1..,
            unlisted_tx_count,
            ..
        } => unlisted_tx_count,
        _ => Some(0),
    }
}

pub(crate) fn of_failover<'a>(all: &'a [Fact], opened: &Fact) -> Losses<'a> {
    let What::Opened { epoch, .. } = opened.what else {
        return Losses::default();
    };
    // Comparing epochs first keeps this linear for the many entries of other failovers.
    let earlier = all.iter().filter_map(|fact| match fact.what {
        What::Opened { epoch: other, .. } if other < epoch => Some(other),
        _ => None,
    });
    let epochs = earlier.max().unwrap_or(0)..epoch;
    let entries = all.iter().flat_map(entries_of).filter(|(fact, entry)| {
        epochs.contains(&entry.epoch) && cause(all, fact, entry).is_some_and(|c| c.id == opened.id)
    });
    let entries = entries.collect();
    Losses { entries }
}

pub(crate) fn drafts(all: &[Fact]) -> Vec<Draft<'_>> {
    let mut groups: Vec<Losses<'_>> = Vec::new();
    for (fact, entry) in all.iter().flat_map(entries_of) {
        let group = groups.iter_mut().rfind(|group| {
            (group.entries.last())
                .is_some_and(|(f, _)| f.node == fact.node && fact.time_ms - f.time_ms < SAME_MS)
        });
        match group {
            Some(group) => group.entries.push((fact, entry)),
            None => groups.push(Losses {
                entries: vec![(fact, entry)],
            }),
        }
    }
    groups.iter().map(|losses| losses.draft(all)).collect()
}

impl<'a> Losses<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn facts(&self) -> impl Iterator<Item = &'a Fact> {
        let mut facts = Vec::from_iter(self.entries.iter().map(|(fact, _)| *fact));
        facts.dedup_by_key(|fact| fact.id);
        facts.into_iter()
    }

    fn draft(&self, all: &'a [Fact]) -> Draft<'a> {
        let (first, entry) = self.entries[0];
        let mut draft = Draft::new(Kind::Divergence, self.facts().collect(), Some(first));
        let cause = cause(all, first, entry);
        draft.title = format!(
            "{} keeps {} that the cluster has lost",
            first.name,
            self.count()
        );
        draft.impact = self.impact(cause.map_or(Promise::Nothing, |opened| promise(all, opened)));
        (draft.advice, draft.lost) = (self.advice(), self.lost());
        draft.evidence.extend(cause);
        draft
    }

    pub(crate) fn lost(&self) -> Vec<Lost> {
        let lost = self.entries.iter().map(|(fact, entry)| Lost {
            node: fact.name.clone(),
            entry: (*entry).clone(),
        });
        lost.take(MAX_LISTED).collect()
    }

    /// Says how many transactions were lost. Replicas of the former primary keep some of the same
    /// transactions, so the longest entry of each database counts.
    fn count(&self) -> String {
        let mut entries = Vec::from_iter(self.entries.iter().map(|(_, entry)| *entry));
        entries.sort_by_key(|entry| (&entry.database, entry.epoch, std::cmp::Reverse(&entry.last)));
        entries.dedup_by_key(|entry| (entry.database.clone(), entry.epoch));
        let counts = entries.iter().map(|entry| entry.count);
        let unlisted = Vec::from_iter(self.facts().map(unlisted_tx_count));
        // Unlisted entries of two nodes may hold the same transactions.
        let may_overlap = unlisted.iter().any(|count| *count != Some(0))
            && self.facts().any(|fact| fact.node != self.entries[0].0.node);
        let sum = (counts.chain(unlisted)).try_fold(0, |sum: u64, count| sum.checked_add(count?));
        let exact = entries.iter().filter(|entry| entry.is_exact);
        let least = (exact.clone().filter_map(|entry| entry.count)).fold(0, u64::saturating_add);
        match sum.map(|sum| count_of(sum, "transaction")) {
            Some(text) if exact.count() == entries.len() && !may_overlap => text,
            Some(text) => format!("up to {text}"),
            None if least > 0 => format!("at least {}", count_of(least, "transaction")),
            None => "an unknown number of transactions".to_owned(),
        }
    }

    pub(crate) fn impact(&self, promise: Promise) -> String {
        let dbs = Vec::from_iter(self.entries.iter().map(|(_, e)| e.database.as_str()));
        let nodes = Vec::from_iter(self.facts().map(|fact| fact.name.as_str()));
        let told = match promise {
            Promise::Quorum => "With `quorum`, no program was told that they had succeeded.",
            Promise::Gated => "With `gated`, no client of the proxy has learned of them.",
            Promise::Nothing => {
                "Programs may have been told that they had succeeded; `durability: gated` hides \
                 such commits from the proxy's clients, and `quorum` from programs too."
            }
        };
        let (count, dbs, nodes) = (self.count(), list(&dbs), list(&nodes));
        format!("Lost: {count} of {dbs}, kept on {nodes}. {told}")
    }

    pub(crate) fn advice(&self) -> String {
        let Some((fact, entry)) = self.entries.first() else {
            return String::new();
        };
        let (flag, place) = match &fact.what {
            What::Diverged { url, .. } if !url.is_empty() => {
                (format!(" --url {url}"), String::new())
            }
            _ => (String::new(), format!(" on {}", fact.name)),
        };
        let command = match self.entries.len() {
            1 => format!("show {}", entry.entry),
            _ => "list".to_owned(),
        };
        format!(
            "Run `litefs lost {command}{flag}`{place}. With the same arguments as `show`, `litefs \
             lost export` writes the database as it was there, and `litefs lost discard` deletes it."
        )
    }
}
