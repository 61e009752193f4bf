//! Words for facts, times and numbers.

use jiff::Timestamp;

use crate::{Ending, Topic, What};

/// Replaces control characters, so that a name cannot break a line or steer a terminal.
#[must_use]
pub fn plain(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Returns a time in UTC, to the millisecond: `2026-12-01 14:00:03.250`.
#[must_use]
pub fn show_time(ms: i64) -> String {
    let nearest = if ms < 0 {
        Timestamp::MIN
    } else {
        Timestamp::MAX
    };
    let at = Timestamp::from_millisecond(ms).unwrap_or(nearest);
    at.strftime("%Y-%m-%d %H:%M:%S%.3f").to_string()
}

/// Returns a duration in its one or two largest units.
#[must_use]
pub fn show_duration(ms: i64) -> String {
    let (ms, seconds) = (ms.max(0), ms / 1000);
    match seconds {
        ..60 => format!("{}.{} s", (ms + 50) / 1000, (ms + 50) % 1000 / 100),
        60..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        3600..172_800 => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Returns a count with its noun: `1 node`, `2 nodes`.
#[must_use]
pub fn count_of(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Lists the first few of some names, each once.
pub(crate) fn list(names: &[&str]) -> String {
    let mut names = names.to_vec();
    names.sort_unstable();
    names.dedup();
    match names.split_at_checked(5) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

/// Returns the rest of a sentence that begins with the name of the observing node.
pub(crate) fn describe(what: &What) -> String {
    match what {
        What::Started { ending, .. } => match ending {
            Ending::Clean => "starts",
            Ending::Killed => "starts after it was killed or had crashed",
            Ending::PowerCut => "starts after its machine or container went down abruptly",
        }
        .to_owned(),
        What::Stopping => "is told to stop".to_owned(),
        What::Opened {
            epoch,
            former: Some(former),
            is_planned: true,
            is_seen: true,
            ..
        } => format!("takes the role that {former} hands over, and opens writes in epoch {epoch}"),
        What::Opened { epoch, .. } => format!("opens writes as the primary of epoch {epoch}"),
        What::Committed { .. } => "makes its first commit".to_owned(),
        What::Served => "serves pages".to_owned(),
        What::Recovered => "recovers the cluster without its majority".to_owned(),
        What::LeaseEnded { .. } => "stops writes: no majority has renewed its lease".to_owned(),
        What::Followed { primary, .. } => format!("has caught up with {primary}"),
        What::Cut { missing: None, .. } => "reaches no primary".to_owned(),
        What::Cut {
            missing: Some(missing),
            ..
        } => format!("has no majority: it does not reach {missing}"),
        What::Silent { name, .. } => format!("no longer hears {name}"),
        What::Back { name, .. } => format!("hears {name} again"),
        What::Gone { name, .. } => format!("no longer expects {name} to come back"),
        What::Trouble { topic, why, .. } => format!("has a problem with {}: {why}", of(topic)),
        What::Mended { topic } => format!("has no more problem with {}", of(topic)),
        What::WritesHeld { why } => format!("holds all writes, because {why}"),
        What::WritesResumed => "takes writes again".to_owned(),
        What::Diverged {
            entries,
            unlisted_count,
            ..
        } => {
            let names = Vec::from_iter(entries.iter().map(|entry| entry.database.as_str()));
            let more = match unlisted_count {
                0 => String::new(),
                count => format!(", and of {count} further databases"),
            };
            format!("saves diverged transactions of {}{more}", list(&names))
        }
        What::Unknown => String::new(),
    }
}

fn of(topic: &Topic) -> String {
    match topic {
        Topic::Disk => "its disk".to_owned(),
        Topic::Pages(db) => format!("pages of {db}"),
        Topic::Program => "its program".to_owned(),
        Topic::Backup => "the backup".to_owned(),
        Topic::Writes => "writes".to_owned(),
    }
}
