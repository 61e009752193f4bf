//! Finds the times in which a disk, a program or the backup failed, or writes were held.

use crate::derive::Draft;
use crate::words::show_duration;
use crate::{Fact, Kind, Topic, What};

/// One trouble, from its first report to its end.
pub(crate) struct Span<'a> {
    pub(crate) topic: &'a Topic,
    pub(crate) first: &'a Fact,
    pub(crate) end: Option<&'a Fact>,
}

pub(crate) fn spans(facts: &[Fact]) -> Vec<Span<'_>> {
    let mut spans: Vec<Span<'_>> = Vec::new();
    for fact in facts {
        let is_open =
            |span: &Span<'_>| span.end.is_none() && span.first.subject() == fact.subject();
        match (&fact.what, fact.topic()) {
            (What::Trouble { .. } | What::WritesHeld { .. }, Some(topic))
                if !spans.iter().any(|it| is_open(it) && it.topic == topic) =>
            {
                let (first, end) = (fact, None);
                spans.push(Span { topic, first, end });
            }
            (What::Mended { .. } | What::WritesResumed, Some(topic)) => (spans.iter_mut())
                .filter(|span| is_open(span) && span.topic == topic)
                .for_each(|span| span.end = Some(fact)),
            (What::Gone { .. }, _) => (spans.iter_mut())
                .filter(|span| is_open(span))
                .for_each(|span| span.end = Some(fact)),
            _ => {}
        }
    }
    spans
}

pub(crate) fn drafts(facts: &[Fact]) -> Vec<Draft<'_>> {
    (spans(facts).iter().filter_map(|span| draft(facts, span))).collect()
}

fn held_writes<'a>(span: &Span<'a>, why: &str) -> Draft<'a> {
    let mut draft = Draft::new(Kind::HeldWrites, vec![span.first], span.end);
    draft.title = format!("{} held all writes, because {why}", span.first.name);
    draft.writes_stopped_ms = span.end.map(|end| end.time_ms - draft.began_ms);
    let (lasted, advice) = match draft.writes_stopped_ms {
        Some(ms) => (
            format!("No write ran for {}.", show_duration(ms)),
            "It has ended. Keep slow work out of migrations and out of the server's start.",
        ),
        None => (
            "No write runs.".to_owned(),
            "Run `litefs status`, which says what the writes wait for.",
        ),
    };
    draft.impact =
        format!("{lasted} A request that has waited too long gets 503, and has not run.");
    advice.clone_into(&mut draft.advice);
    draft
}

fn draft<'a>(all: &'a [Fact], span: &Span<'a>) -> Option<Draft<'a>> {
    if let What::WritesHeld { why } = &span.first.what {
        return Some(held_writes(span, why));
    }
    let What::Trouble {
        why,
        remedy,
        stops_writes,
        ..
    } = &span.first.what
    else {
        return None;
    };
    let name = &span.first.name;
    let (kind, title, impact) = match span.topic {
        Topic::Disk => (
            Kind::IllNode,
            format!("{name} has a disk problem: {why}"),
            format!("{name} cannot store commits while this lasts, so its reads may be old."),
        ),
        Topic::Pages(db) => (
            Kind::IllNode,
            format!("The disk of {name} has damaged {db}: {why}"),
            "The damage is not replicated. litefs restores the pages from a good copy.".to_owned(),
        ),
        Topic::Program => (
            Kind::Program,
            format!("The program on {name} failed: {why}"),
            format!(
                "Until its program runs, {name} serves no page. A replica leaves its reads to the primary. No data is affected."
            ),
        ),
        Topic::Backup => (
            Kind::Backup,
            format!("The backup failed: {why}"),
            "Reads and writes go on. New commits are missing from the backup while this lasts."
                .to_owned(),
        ),
        Topic::Writes => return None,
    };
    let mut draft = Draft::new(kind, vec![span.first], span.end);
    draft.title = title;
    if *stops_writes {
        let opened = all.iter().find(|fact| {
            let is_opened = matches!(fact.what, What::Opened { .. });
            is_opened && fact.time_ms > draft.began_ms && fact.node != span.first.node
        });
        let relief = opened.into_iter().chain(span.end).min_by_key(|f| f.time_ms);
        draft.writes_stopped_ms = relief.map(|fact| fact.time_ms - draft.began_ms);
        draft.evidence.extend(relief);
        draft.impact = match draft.writes_stopped_ms {
            Some(ms) => format!(
                "It was the primary, so some or all writes failed for {}. ",
                show_duration(ms)
            ),
            None => "It is the primary, so writes fail. ".to_owned(),
        };
    }
    draft.impact += &impact;
    draft.advice = match span.end.map(|end| &end.what) {
        None => format!("To end it, {remedy}."),
        Some(What::Gone { .. }) => format!("If {name} comes back with it, {remedy}."),
        Some(_) => format!("It has ended. If it comes back, {remedy}."),
    };
    Some(draft)
}
