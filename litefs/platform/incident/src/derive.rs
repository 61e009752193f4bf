//! Collects the incidents that the rules find, and gives each its timeline.

use crate::words::{describe, plain};
use crate::{Fact, Incident, Kind, Line, Lost, What, losses, outages, silences, troubles};

/// Older incidents are forgotten.
const MAX_COUNT: usize = 100;
/// A timeline has the facts of its incident, and this many others from the same time.
const CONTEXT_COUNT: usize = 24;
/// That time reaches so far beyond both ends of the incident.
const CONTEXT_MS: i64 = 2000;

/// An incident without its timeline.
pub(crate) struct Draft<'a> {
    pub(crate) kind: Kind,
    /// The facts that it is made of. The first gives it its id.
    pub(crate) facts: Vec<&'a Fact>,
    /// Further facts that its texts rest on.
    pub(crate) evidence: Vec<&'a Fact>,
    pub(crate) began_ms: i64,
    /// The fact that ended it.
    pub(crate) end: Option<&'a Fact>,
    pub(crate) nodes: Vec<&'a str>,
    pub(crate) writes_stopped_ms: Option<i64>,
    pub(crate) commit_gap_ms: Option<i64>,
    pub(crate) lost: Vec<Lost>,
    pub(crate) title: String,
    pub(crate) impact: String,
    pub(crate) advice: String,
}

/// Returns the incidents, newest first. `facts` are in the order of their times.
pub(crate) fn drafts(facts: &[Fact]) -> Vec<Draft<'_>> {
    let silences = silences::spans(facts);
    let outages = outages::drafts(facts, &silences);
    let mut all = silences::drafts(facts, &silences, &outages);
    all.extend(outages);
    all.extend(troubles::drafts(facts));
    all.extend(losses::drafts(facts));
    all.sort_by_key(|draft| (draft.end.is_some(), -draft.began_ms));
    all.truncate(MAX_COUNT);
    all.sort_by_key(|draft| (-draft.began_ms, draft.facts[0].id));
    all
}

pub(crate) fn show_id(fact: &Fact) -> String {
    format!("{:08x}", fact.id)
}

impl<'a> Draft<'a> {
    /// Begins a draft at its first fact.
    pub(crate) fn new(kind: Kind, facts: Vec<&'a Fact>, end: Option<&'a Fact>) -> Draft<'a> {
        Draft {
            kind,
            began_ms: facts[0].time_ms,
            nodes: vec![facts[0].subject_name()],
            facts,
            evidence: Vec::new(),
            end,
            writes_stopped_ms: None,
            commit_gap_ms: None,
            lost: Vec::new(),
            title: String::new(),
            impact: String::new(),
            advice: String::new(),
        }
    }

    /// Returns the length of an outage that has ended, if pages need a primary.
    pub(crate) fn pages_stopped_ms(&self) -> Option<i64> {
        let last = self.facts.last()?;
        let is_outage = last.needs_primary && matches!(last.what, What::Opened { .. });
        Some(self.end.filter(|_| is_outage)?.time_ms - self.began_ms)
    }

    pub(crate) fn timeline(&self, all: &'a [Fact]) -> Vec<&'a Fact> {
        let until = self.end.map_or(i64::MAX, |end| end.time_ms + CONTEXT_MS);
        let from = all.partition_point(|fact| fact.time_ms < self.began_ms - CONTEXT_MS);
        let context = all[from..].iter().take_while(|fact| fact.time_ms <= until);
        let own = self.facts.iter().chain(&self.evidence).chain(&self.end);
        let mut lines = Vec::from_iter(own.copied().chain(context.take(CONTEXT_COUNT)));
        lines.sort_by_key(|fact| (fact.time_ms, fact.id));
        lines.dedup_by_key(|fact| fact.id);
        lines
    }

    pub(crate) fn finish(self, all: &'a [Fact]) -> Incident {
        let line = |fact: &Fact| Line {
            time_ms: fact.time_ms,
            node: plain(&fact.name),
            text: plain(&describe(&fact.what)),
        };
        let mut nodes = Vec::from_iter(self.nodes.iter().map(|name| plain(name)));
        nodes.sort();
        nodes.dedup();
        let mut timeline = Vec::from_iter(self.timeline(all).into_iter().map(line));
        if matches!(self.kind, Kind::Failover | Kind::LostMajority) {
            let (time_ms, node) = (self.began_ms, "cluster".to_owned());
            let text = "shows the last sign of a working primary".to_owned();
            let index = timeline.partition_point(|line| line.time_ms < time_ms);
            timeline.insert(
                index,
                Line {
                    time_ms,
                    node,
                    text,
                },
            );
        }
        Incident {
            timeline,
            id: show_id(self.facts[0]),
            aliases: self.facts[1..].iter().map(|fact| show_id(fact)).collect(),
            end_id: self.end.map(show_id),
            kind: self.kind,
            title: plain(&self.title),
            began_ms: self.began_ms,
            ended_ms: self.end.map(|end| end.time_ms.max(self.began_ms)),
            nodes,
            writes_stopped_ms: self.writes_stopped_ms,
            commit_gap_ms: self.commit_gap_ms,
            pages_stopped_ms: self.pages_stopped_ms(),
            impact: plain(self.impact.trim()),
            lost: self.lost,
            advice: plain(self.advice.trim()),
        }
    }
}
