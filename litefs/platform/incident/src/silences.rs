//! Finds the times in which a node was out of the cluster: it was silent, cut off, or had crashed.
//!
//! The primary sees a silence, and the node itself sees the other two. Reports that overlap are one
//! incident.

use litefs_types::observation::Silence;

use crate::derive::{Draft, show_id};
use crate::words::show_duration;
use crate::{Ending, Fact, Kind, What};

/// A node reports its crash or its return this much later than the primary hears it, at most.
const LATE_MS: i64 = 10_000;

/// A silent node has left after this time, if another node serves its region.
const LEFT_MS: i64 = 600_000;

pub(crate) fn silence_of(all: &[Fact], draft: &Draft<'_>) -> Silence {
    let first = draft.facts[0];
    Silence {
        id: first.subject().to_owned(),
        hostname: first.subject_name().to_owned(),
        region: region_of(all, first.subject()).to_owned(),
        incident: show_id(first),
        since_ms: draft.began_ms,
    }
}

fn region_of<'a>(all: &'a [Fact], node: &str) -> &'a str {
    let mut own = all.iter().rev().filter(|fact| fact.node == node);
    (own.find(|fact| !fact.region.is_empty())).map_or("", |fact| &fact.region)
}

/// Returns whether nobody needs to miss a silent node: it was told to stop, or one of the nodes
/// `present` has its place. `first` begins its silence.
pub(crate) fn has_left(all: &[Fact], first: &Fact, present: &[&str], now_ms: i64) -> bool {
    let (node, region) = (first.subject(), region_of(all, first.subject()));
    let last = all.iter().rfind(|fact| fact.node == node);
    let replaces = |other: &&str| {
        let oldest = all.iter().find(|fact| fact.node == *other);
        let is_new = oldest.is_some_and(|fact| {
            fact.time_ms >= first.time_ms && matches!(fact.what, What::Started { .. })
        });
        let is_near = region.is_empty() || region == region_of(all, other);
        oldest.is_some_and(|fact| fact.name == first.subject_name())
            || is_near && (is_new || now_ms - first.time_ms >= LEFT_MS)
    };
    last.is_some_and(|fact| fact.what == What::Stopping) || present.iter().any(replaces)
}

/// The facts of one absence, oldest first.
pub(crate) struct Span<'a> {
    pub(crate) facts: Vec<&'a Fact>,
    pub(crate) end: Option<&'a Fact>,
}

impl Span<'_> {
    fn silent(&self) -> Option<&Fact> {
        (self.facts.iter().copied()).find(|fact| matches!(fact.what, What::Silent { .. }))
    }

    /// Returns whether a primary was working while a node reached none.
    pub(crate) fn explains(&self, cut: &Fact) -> bool {
        let is_heard = (self.end).is_some_and(|end| matches!(end.what, What::Back { .. }));
        (self.silent().is_some() || is_heard) && self.facts.iter().any(|fact| fact.id == cut.id)
    }

    fn ending(&self) -> Option<Ending> {
        self.facts.iter().rev().find_map(|fact| match fact.what {
            What::Started { ending, .. } => Some(ending),
            _ => None,
        })
    }
}

pub(crate) fn spans(facts: &[Fact]) -> Vec<Span<'_>> {
    let mut spans: Vec<Span<'_>> = Vec::new();
    for fact in facts {
        let last = (spans.iter_mut()).rfind(|span| span.facts[0].subject() == fact.subject());
        let is_crash = matches!(fact.what, What::Started { ending, .. } if ending != Ending::Clean);
        let begins = matches!(fact.what, What::Silent { .. } | What::Cut { .. });
        match last {
            Some(span) if span.end.is_none() => {
                if begins || is_crash {
                    span.facts.push(fact);
                } else if fact.ends_cut() || matches!(fact.what, What::Back { .. }) {
                    span.end = Some(fact);
                }
            }
            Some(span)
                if is_crash
                    && span.ending().is_none()
                    && (span.end).is_some_and(|end| fact.time_ms - end.time_ms < LATE_MS) =>
            {
                span.facts.push(fact);
            }
            _ if begins || is_crash => spans.push(Span {
                facts: vec![fact],
                end: is_crash.then_some(fact),
            }),
            _ => {}
        }
    }
    spans
}

/// Returns the incidents, except where an outage tells the whole story.
pub(crate) fn drafts<'a>(
    facts: &'a [Fact],
    spans: &[Span<'a>],
    outages: &[Draft<'a>],
) -> Vec<Draft<'a>> {
    // The outage in which a span begins. A node of that outage may report a little later.
    let outage_of = |span: &Span<'_>| {
        let (first, name) = (span.facts[0], span.facts[0].subject_name());
        outages.iter().find(|outage| {
            let until = outage.end.map_or(i64::MAX, |end| end.time_ms);
            let is_start = |fact: &Fact| matches!(fact.what, What::Started { .. });
            let is_earlier_start = |fact: &Fact| {
                let is_then = (outage.began_ms..first.time_ms).contains(&fact.time_ms);
                is_then && fact.node == first.node && is_start(fact)
            };
            let is_second_crash = || is_start(first) && facts.iter().any(is_earlier_start);
            let grace_ms = if outage.nodes.contains(&name) && !is_second_crash() {
                LATE_MS
            } else {
                0
            };
            (outage.began_ms..=until.saturating_add(grace_ms)).contains(&first.time_ms)
        })
    };
    let own = |span: &Span<'a>| {
        let (first, outage) = (span.facts[0], outage_of(span));
        // A new primary cannot tell since when the former one is silent.
        let of_former = outage.filter(|outage| outage.nodes.first() == Some(&first.subject_name()));
        let began_ms = of_former
            .map(|outage| outage.began_ms)
            .or(first.quiet_since());
        let began_ms = began_ms.unwrap_or(first.time_ms);
        let is_told = outage.is_some_and(|outage| {
            let ends = span.end.zip(outage.end);
            ends.is_none_or(|(own, of_outage)| own.time_ms <= of_outage.time_ms + LATE_MS)
        });
        (span.silent().is_some() || !is_told).then(|| draft(facts, span, began_ms))
    };
    spans.iter().filter_map(own).collect()
}

fn draft<'a>(all: &'a [Fact], span: &Span<'a>, began_ms: i64) -> Draft<'a> {
    let mut draft = Draft::new(Kind::SilentNode, span.facts.clone(), span.end);
    // The first reports name the incident. A node that crashes in a loop adds no more.
    draft.facts.truncate(8);
    let (first, name) = (span.facts[0], span.facts[0].subject_name());
    draft.began_ms = began_ms;
    let mut earlier = all.iter().filter(|fact| fact.time_ms < first.time_ms);
    let stop = earlier.rfind(|fact| fact.node == first.subject());
    let stop = stop.filter(|fact| fact.what == What::Stopping);
    draft.evidence.extend(stop);
    let is_cut = |fact: &&Fact| matches!(fact.what, What::Cut { .. });
    let was_cut_off = span.facts.iter().any(is_cut);
    draft.title = match (span.ending(), span.end) {
        (Some(Ending::PowerCut), _) => {
            format!("The machine or container of {name} went down abruptly")
        }
        (Some(_), _) => format!("{name} was killed, or crashed"),
        (None, None) if stop.is_some() => format!("{name} was stopped, and has not come back"),
        (None, _) if stop.is_some() => format!("{name} was stopped for a long time"),
        (None, _) if was_cut_off => format!("{name} was cut off from the primary"),
        (None, None) => format!("{name} does not respond"),
        (None, Some(_)) => format!("{name} did not respond"),
    };
    let votes = (span.silent()).is_some_and(|f| matches!(f.what, What::Silent { votes: true, .. }));
    draft.impact = match span.end {
        Some(end) if end.id == first.id => "It was back before the primary missed it. ".to_owned(),
        Some(end) if matches!(end.what, What::Gone { .. }) => {
            // A dismissal ends the incident of a voter too, and takes no vote away.
            "It had not come back when this incident was closed. ".to_owned()
        }
        Some(end) => format!(
            "It was away for {}. ",
            show_duration(end.time_ms - draft.began_ms)
        ),
        None => String::new(),
    };
    draft.impact += match (span.end, was_cut_off) {
        (None, _) => "It takes no writes, and its reads fail or show old data. ",
        (Some(_), true) => "Meanwhile it took no writes, and its reads may have shown old data. ",
        (Some(_), false) => "Its clients needed another node meanwhile. ",
    };
    if votes && span.end.is_none() {
        draft.impact += "Without its vote the cluster survives one failure less.";
    }
    draft.advice = match (span.end, span.ending()) {
        (None, _) => format!(
            "Start {name}, repair its network, or start a new node in its place. `litefs status` \
             says how many more nodes may fail. If {name} is gone for good, run `litefs incidents \
             dismiss {}`.",
            show_id(first)
        ),
        (Some(end), _) if votes && matches!(end.what, What::Gone { .. }) => format!(
            "If `litefs status` still lists {name} as a voter, the cluster survives one failure \
             less. Then start it, or start a new node in its place."
        ),
        (Some(_), Some(Ending::Killed)) => {
            format!("Find the cause in the logs of {name}. If it lacked memory, `dmesg` says so.")
        }
        (Some(_), _) => format!("Nothing is urgent. The logs of {name} may show the cause."),
    };
    draft
}
