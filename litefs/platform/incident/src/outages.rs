//! Finds the times without a primary: failovers and lost majorities.
//!
//! An outage ends when a node opens writes, or serves pages if those need it. It began at the last
//! sign of the former primary that any node had. A node that reaches no primary shows an outage
//! that lasts, unless a primary has noted that this node is silent.

use crate::derive::Draft;
use crate::silences::Span;
use crate::words::{list, show_duration};
use crate::{Ending, Fact, Kind, Promise, What, losses};

/// A node may report that it follows a primary so long before that one reports its takeover,
/// because their clocks differ.
const SKEW_MS: i64 = 2000;
/// If commits paused for so much longer than the outage, the programs had nothing to write.
const IDLE_MS: i64 = 15_000;
/// The text names a pause of the commits that is so much longer than the outage.
const NOTABLE_MS: i64 = 500;

pub(crate) fn drafts<'a>(facts: &'a [Fact], silences: &[Span<'a>]) -> Vec<Draft<'a>> {
    let (mut found, mut cuts) = (Vec::new(), Vec::<&Fact>::new());
    let mut before: Option<&Fact> = None;
    for (index, fact) in facts.iter().enumerate() {
        match fact.what {
            What::Cut { .. } => cuts.push(fact),
            What::Opened { is_seen, .. } => {
                let since = fact.quiet_since().filter(|_| is_seen);
                // An earlier cut shows only that its node was cut off from a working primary.
                cuts.retain(|cut| since.is_none_or(|since| cut.time_ms >= since));
                let later = &facts[facts.partition_point(|f| f.time_ms < fact.time_ms - SKEW_MS)..];
                found.extend(ended(facts, later, before, fact, std::mem::take(&mut cuts)));
                before = Some(fact);
            }
            What::Followed { epoch, .. } if opens_soon(&facts[index..], epoch) => {}
            _ if fact.ends_cut() => cuts.retain(|cut| cut.node != fact.subject()),
            _ => {}
        }
    }
    cuts.retain(|cut| !silences.iter().any(|span| span.explains(cut)));
    found.extend((!cuts.is_empty()).then(|| lasting(before, cuts)));
    found
}

/// Returns whether an epoch opens right after the first of these facts.
fn opens_soon(facts: &[Fact], wanted: u64) -> bool {
    let mut soon = (facts.iter()).take_while(|f| f.time_ms <= facts[0].time_ms + SKEW_MS);
    soon.any(|fact| matches!(fact.what, What::Opened { epoch, .. } if epoch == wanted))
}

fn missing<'a>(cuts: &[&'a Fact]) -> Option<(&'a Fact, &'a str)> {
    cuts.iter().rev().find_map(|cut| match &cut.what {
        What::Cut { missing, .. } => Some((*cut, missing.as_deref()?)),
        _ => None,
    })
}

fn lasting<'a>(before: Option<&'a Fact>, cuts: Vec<&'a Fact>) -> Draft<'a> {
    let names = Vec::from_iter(cuts.iter().map(|cut| cut.name.as_str()));
    let lacking = missing(&cuts);
    let mut draft = Draft::new(Kind::Failover, cuts, None);
    draft.began_ms = began_ms(&draft.facts).unwrap_or(draft.began_ms);
    let reads = match draft.facts.iter().any(|cut| cut.needs_primary) {
        true => "No page is served there.",
        false => "Reads there may show old data. With `gated` they may fail.",
    };
    draft.impact = format!("Writes fail on {}. {reads}", list(&names));
    if let Some((cut, missing)) = lacking {
        draft.kind = Kind::LostMajority;
        draft.impact += " What the missing voters have on their volumes is not lost yet.";
        draft.title = format!("{} has no majority: it does not reach {missing}", cut.name);
        draft.advice = "Start the missing voters, or repair the network. If they are gone for \
                        good, run `litefs cluster recover`, which loses the commits that only \
                        they have."
            .to_owned();
    } else {
        draft.title = format!("No primary responds to {}", list(&names));
        let last = before.map_or("the primary", |opened| &opened.name);
        draft.advice = format!("Start {last}, or repair the network. Then see `litefs status`.");
    }
    draft.nodes = names;
    draft
}

/// Returns the last moment at which one of the nodes had a primary.
fn began_ms(facts: &[&Fact]) -> Option<i64> {
    let is_seen = |fact: &&&Fact| !matches!(fact.what, What::Opened { is_seen: false, .. });
    (facts
        .iter()
        .filter(is_seen)
        .filter_map(|fact| fact.quiet_since()))
    .max()
}

/// Returns each node's first report that it has caught up with this epoch or a later one.
fn followers(later: &[Fact], opened_epoch: u64) -> Vec<&Fact> {
    let mut found: Vec<&Fact> = Vec::new();
    for fact in later {
        let is_current = match fact.what {
            What::Followed { epoch, .. } | What::Opened { epoch, .. } => epoch >= opened_epoch,
            _ => false,
        };
        if is_current && !found.iter().any(|known| known.node == fact.node) {
            found.push(fact);
        }
    }
    found
}

fn ended<'a>(
    all: &'a [Fact],
    later: &'a [Fact],
    before: Option<&'a Fact>,
    opened: &'a Fact,
    mut facts: Vec<&'a Fact>,
) -> Option<Draft<'a>> {
    let What::Opened {
        epoch,
        former,
        is_planned,
        is_seen,
        ..
    } = &opened.what
    else {
        return None;
    };
    let is_unnoticed = *is_planned && facts.is_empty();
    if is_unnoticed && *is_seen {
        return None;
    }
    let lacking = missing(&facts);
    facts.push(opened);
    let former = former.as_deref().or(before.map(|fact| fact.name.as_str()));
    let mut followers = followers(later, *epoch);
    let is_of_epoch =
        |fact: &&Fact| matches!(fact.what, What::Followed { epoch: e, .. } if e == *epoch);
    let returned = (followers.iter().copied()).find(|fact| Some(fact.name.as_str()) == former);
    followers.retain(|fact| is_of_epoch(fact) && Some(fact.name.as_str()) != former);

    let seen_ms = began_ms(&[&facts[..], &followers[..]].concat());
    let seen_ms = seen_ms.filter(|ms| *ms <= opened.time_ms);
    let last_words = |is_meant: fn(&What) -> bool| {
        let before = before?;
        let mut between =
            (all.iter()).filter(|f| (before.time_ms..opened.time_ms).contains(&f.time_ms));
        between.rfind(|fact| fact.node == before.node && is_meant(&fact.what))
    };
    let stop = last_words(|what| *what == What::Stopping);
    let lease_end = last_words(|what| matches!(what, What::LeaseEnded { .. }));
    // A node that has started in order takes its win for planned. A replica may know better.
    if is_unnoticed && (stop.is_some() || seen_ms.is_none() || is_unknown(all, before, opened)) {
        return None;
    }
    let own_ms = winners_sign_ms(all, opened);
    let began_ms = match seen_ms {
        Some(ms) if facts.len() == 1 && !is_planned => ms.max(own_ms),
        Some(ms) => ms,
        None => (own_ms.min(facts[0].time_ms)).max(stop.map_or(0, |it| needed_ms(all, it, opened))),
    };
    let mut draft = Draft::new(Kind::Failover, facts, Some(opened));
    // A network that heals delivers old heartbeats, so the former primary knows better.
    let known_ms = lease_end.and_then(Fact::quiet_since).unwrap_or(began_ms);
    draft.began_ms = began_ms
        .min(known_ms)
        .max(before.map_or(0, |it| it.time_ms));
    let stopped_ms = opened.time_ms - draft.began_ms;
    draft.writes_stopped_ms = Some(stopped_ms);
    draft.nodes = former.into_iter().chain([opened.name.as_str()]).collect();
    draft.title = match (lacking, former) {
        (Some((_, missing)), _) => {
            draft.kind = Kind::LostMajority;
            format!("The cluster had no majority while {missing} did not respond")
        }
        (None, Some(former)) if stop.is_some() => {
            format!("The primary {former} was stopped, and no node took over at once")
        }
        (None, Some(former)) if former != opened.name => {
            format!("The primary {former} failed, and {} took over", opened.name)
        }
        (None, _) if *is_seen => format!("The primary {} lost its role for a while", opened.name),
        (None, _) => format!("{} opened writes again after a restart", opened.name),
    };
    draft.impact = match seen_ms {
        Some(_) => format!("Writes stopped for {}. ", show_duration(stopped_ms)),
        None => format!(
            "Writes stopped for at most {}: no node saw when they stopped. ",
            show_duration(stopped_ms)
        ),
    };
    add_commit_gap(&mut draft, all, opened, stopped_ms);
    add_reads(&mut draft, all, opened, &followers);
    let crashed = add_crashes(&mut draft, all, opened);
    let suspects = match (lacking, former) {
        (Some((_, missing)), _) => missing.to_owned(),
        (None, former) => list(&Vec::from_iter(former.into_iter().chain(crashed))),
    };
    add_losses(&mut draft, all, opened, former, returned, &suspects);
    draft.evidence.extend(followers.into_iter().take(8));
    draft
        .evidence
        .extend(returned.into_iter().chain(stop).chain(lease_end));
    Some(draft)
}

/// Returns the time of the primary's stop. If it fell asleep, returns that of the next start.
fn needed_ms(all: &[Fact], stop: &Fact, opened: &Fact) -> i64 {
    let mut between = (all.iter()).filter(|f| (stop.time_ms..opened.time_ms).contains(&f.time_ms));
    let wake =
        between.find(|fact| stop.sleep.is_some() && matches!(fact.what, What::Started { .. }));
    wake.unwrap_or(stop).time_ms
}

/// Returns whether the journal cannot tell how the former primary has ended. Many sleeps push the
/// earlier stops out of it, the winner's own among them.
fn is_unknown(all: &[Fact], before: Option<&Fact>, opened: &Fact) -> bool {
    before.is_none_or(|before| {
        let is_between = |f: &&Fact| (before.time_ms..opened.time_ms).contains(&f.time_ms);
        let is_own_stop = |f: &Fact| f.node == opened.node && f.what == What::Stopping;
        all.iter().any(|f| f.sleep.is_some()) && !all.iter().filter(is_between).any(is_own_stop)
    })
}

/// Returns the winner's last sign of a primary. After crashes that is the end of the last run in
/// which it had one.
fn winners_sign_ms(all: &[Fact], opened: &Fact) -> i64 {
    let told_ms = opened.quiet_since().unwrap_or(opened.time_ms);
    let earlier =
        (all.iter().rev()).filter(|f| f.node == opened.node && f.time_ms < opened.time_ms);
    let lonely = earlier.take_while(|fact| !fact.ends_cut() && fact.what != What::Stopping);
    let ends_ms = Vec::from_iter(lonely.filter_map(|fact| match fact.what {
        What::Started { down_ms, .. } => Some(fact.time_ms - i64::from(down_ms?)),
        _ => None,
    }));
    match (&opened.what, &ends_ms[..]) {
        (What::Opened { is_seen: false, .. }, [_, .., first_ms]) => {
            let commit_ms = first_commit(all, opened).map_or(0, |(fact, ms)| fact.time_ms - ms);
            commit_ms.max(*first_ms).min(told_ms)
        }
        _ => told_ms,
    }
}

/// Returns the first commit after a takeover, and its distance from the commit before it.
fn first_commit<'a>(all: &'a [Fact], opened: &Fact) -> Option<(&'a Fact, i64)> {
    let later = &all[all.partition_point(|fact| fact.time_ms < opened.time_ms)..];
    (later
        .iter()
        .filter(|fact| fact.node == opened.node && fact.id != opened.id))
    .take_while(|fact| !matches!(fact.what, What::Opened { .. }))
    .find_map(|fact| match fact.what {
        What::Committed { gap_ms } => Some((fact, gap_ms.into())),
        _ => None,
    })
}

/// Adds the time from the last commit before an outage to the first one after it.
fn add_commit_gap<'a>(draft: &mut Draft<'a>, all: &'a [Fact], opened: &Fact, stopped_ms: i64) {
    let Some((fact, gap_ms)) = first_commit(all, opened) else {
        return;
    };
    // A commit that is dated within the outage was captured late, or had no majority.
    let gap_ms = gap_ms.max(fact.time_ms - draft.began_ms);
    if gap_ms >= stopped_ms + IDLE_MS {
        return;
    }
    draft.commit_gap_ms = Some(gap_ms);
    draft.evidence.push(fact);
    if gap_ms > stopped_ms + NOTABLE_MS {
        let gap = show_duration(gap_ms);
        draft.impact += &format!("The commits before and after were {gap} apart. ");
    }
}

/// Names the nodes that started after a crash during an outage, and returns them.
fn add_crashes<'a>(draft: &mut Draft<'a>, all: &'a [Fact], opened: &Fact) -> Vec<&'a str> {
    let during = (all.iter()).filter(|f| (draft.began_ms..=opened.time_ms).contains(&f.time_ms));
    let starts = during
        .filter(|f| matches!(f.what, What::Started { ending, .. } if ending != Ending::Clean));
    let names = Vec::from_iter(starts.map(|fact| fact.name.as_str()));
    let mut others = names.clone();
    others.retain(|name| draft.nodes.first() != Some(name));
    if !others.is_empty() && draft.kind == Kind::Failover {
        draft.title += &format!("; {} had crashed too", list(&others));
    }
    draft.nodes.extend(others);
    names
}

/// Says what visitors got. Where pages need a primary, the outage lasts until one serves them.
fn add_reads<'a>(draft: &mut Draft<'a>, all: &'a [Fact], opened: &'a Fact, followers: &[&Fact]) {
    if !opened.needs_primary {
        draft.impact += &reads(followers);
        return;
    }
    let mut later = all.iter().skip_while(|fact| fact.id != opened.id);
    draft.end = later.find(|fact| match fact.what {
        What::Served => true,
        What::Opened { .. } => !fact.needs_primary,
        _ => false,
    });
    draft.impact += &match draft.pages_stopped_ms() {
        Some(ms) => format!("No page was served for {}. ", show_duration(ms)),
        None => format!(
            "No page is served until the program on {} responds. ",
            opened.name
        ),
    };
}

fn reads(followers: &[&Fact]) -> String {
    let stale = followers
        .iter()
        .filter_map(|fact| Some((fact.time_ms - fact.quiet_since()?, &fact.name)));
    match stale.max() {
        Some((ms, name)) => format!(
            "Reads went on; {name} was the last to catch up, after {}. ",
            show_duration(ms)
        ),
        None => "Reads went on where a node ran. ".to_owned(),
    }
}

/// Says what was lost, or that this is not known yet. `returned` shows that the former primary has
/// caught up since.
fn add_losses<'a>(
    draft: &mut Draft<'a>,
    all: &'a [Fact],
    opened: &'a Fact,
    former: Option<&str>,
    returned: Option<&'a Fact>,
    suspects: &str,
) {
    let (losses, promise) = (
        losses::of_failover(all, opened),
        losses::promise(all, opened),
    );
    let name = former.unwrap_or("the former primary");
    // A node of the same name may have come with an empty volume.
    let proof = returned.and_then(|back| {
        all.iter().rfind(|fact| {
            let is_crash =
                matches!(fact.what, What::Started { ending, .. } if ending != Ending::Clean);
            let has_run_on = fact.id == back.id && back.quiet_since().is_some();
            let is_earlier =
                fact.time_ms < draft.began_ms || is_crash && fact.time_ms < back.time_ms;
            fact.node == back.node && (is_earlier || has_run_on)
        })
    });
    let back =
        (returned.filter(|_| proof.is_some())).or((former == Some(&opened.name)).then_some(opened));
    let start = back.and_then(|back| {
        let mut since =
            (all.iter()).filter(|f| (draft.began_ms..=back.time_ms).contains(&f.time_ms));
        since.rfind(|fact| fact.node == back.node && matches!(fact.what, What::Started { .. }))
    });
    let lost_power = start.is_some_and(|start| {
        matches!(
            start.what,
            What::Started {
                ending: Ending::PowerCut,
                ..
            }
        )
    });
    let cause = match suspects {
        "" => "Find the cause in the logs of the nodes and of their machines.".to_owned(),
        names => format!("Find the cause in the logs of litefs and of the machine, on {names}."),
    };
    let may_lose = promise != Promise::Quorum;
    let is_awaited = may_lose
        && back.is_none()
        && !losses
            .facts()
            .any(|fact| former.is_none_or(|name| fact.name == name));
    draft.impact += &match promise {
        _ if !losses.is_empty() => losses.impact(promise) + " ",
        Promise::Quorum => "No acknowledged commit was lost.".to_owned(),
        _ if !is_awaited && !lost_power => "Nothing was lost.".to_owned(),
        Promise::Gated => "Nothing that a client of the proxy has seen was lost. ".to_owned(),
        Promise::Nothing if is_awaited => String::new(),
        Promise::Nothing => "No node keeps diverged transactions. ".to_owned(),
    };
    if is_awaited {
        let commits = if losses.is_empty() {
            "Commits"
        } else {
            "Further commits"
        };
        draft.impact += &format!(
            "{commits} that only {name} had may be lost; it reports them when it is back with its \
             volume."
        );
        draft.advice = format!("Start {name} with its volume, and keep that volume until then. ");
    } else if may_lose && lost_power {
        draft.impact += &format!(
            "If the machine of {name} lost its power, commits that it had neither synced nor \
             replicated are gone without a trace."
        );
    }
    draft.advice += &if losses.is_empty() {
        cause
    } else {
        losses.advice()
    };
    draft.lost = losses.lost();
    draft
        .evidence
        .extend(losses.facts().take(8).chain(start).chain(proof));
}
