//! Names the largest cause for which visitors of other regions wait for the primary.

use std::collections::BTreeSet;

use super::{Finding, checks, some_of};
use litefs_rpc::pages::{BusyPage, why};

/// A cause is named from so many requests on, if it has a tenth of all.
const LEAST_COUNT: u64 = 20;
const LEAST_SHARE: u64 = 10;
/// A page beside commits counts if so many of its runs were unclear for each one that was not.
const UNCLEAR_COUNT: u64 = 100;

/// The reason in `litefs pages`, the problem and the fix.
const CAUSES: [(&str, &str, &str); 5] = [
    (
        why::UNCLEAR,
        "each run meets a commit",
        "If such a page only reads, add its path to proxy.local. If it writes, add it to \
         proxy.always-forward.",
    ),
    (
        why::QUERY,
        "they are POSTs that commit nothing",
        "If these are queries, as in GraphQL, have the client send them by GET.",
    ),
    (
        why::SESSION,
        "they have a session cookie",
        "If the sessions are in the database, or in a store that all nodes read, add \
         `session-cookies: []` under proxy.",
    ),
    (
        why::TOKENLESS,
        "their clients have no token",
        "Have these clients keep cookies, or send the header Litefs-Position back. If they need \
         not read their own writes at once, have them send `Litefs-Consistency: bounded=1s`.",
    ),
    (
        why::PRIMARY_ONLY,
        "the program runs there only, and may keep state in memory",
        "If it keeps no state and has no jobs of its own, run `litefs init --runs-on all`. \
         Otherwise ignore this check.",
    ),
];

/// Judges the rows of all nodes.
pub(super) fn check(rows: &[BusyPage], has_regions: bool) -> Option<Finding> {
    let sum = |counts: &mut dyn Iterator<Item = u64>| counts.fold(0, u64::saturating_add);
    let is_lasting = |row: &BusyPage| {
        let others = (rows.iter()).filter(|other| other.page == row.page && other.why != row.why);
        let other_count = sum(&mut others.map(|other| other.count));
        row.why != why::UNCLEAR || row.forwarded_count / UNCLEAR_COUNT > other_count
    };
    let has_one_copy = rows.iter().any(|row| row.why == why::PRIMARY_ONLY);
    if has_one_copy && !has_regions {
        return None;
    }
    // With one copy, a query by GET would travel too.
    let is_mendable = |row: &BusyPage| is_lasting(row) && !(has_one_copy && row.why == why::QUERY);
    // A replica serves a client without a token itself. Its question costs only between regions.
    let far_count = |row: &BusyPage| match row.why == why::TOKENLESS {
        true => row.count * u64::from(has_regions),
        false => row.forwarded_count,
    };
    let causes = CAUSES.map(|(why, problem, fix)| {
        let is_far = |row: &&BusyPage| row.why == why && far_count(row) > 0 && is_mendable(row);
        let far = Vec::from_iter(rows.iter().filter(is_far));
        let count = sum(&mut far.iter().map(|row| far_count(row)));
        (count, far, problem, fix)
    });
    let (count, far, problem, fix) = causes.into_iter().max_by_key(|cause| cause.0)?;
    let total = sum(&mut rows.iter().map(|row| row.count));
    // The text stays the same while the counts change, so the log has it once.
    let pages = some_of(BTreeSet::from_iter(far.iter().map(|row| &row.page)));
    (count >= LEAST_COUNT.max(total / LEAST_SHARE)).then(|| {
        checks::FAR_PAGES.found(
            format!("many requests travel to the primary, because {problem}: {pages}"),
            format!("{fix} `litefs pages` shows where all pages run."),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_largest_cause_is_named_and_only_if_it_matters() {
        let (local, bound) = ("has shown that it only reads", "wrote");
        for (rows, words) in [
            (
                &[("a", why::QUERY, 50), ("b", why::SESSION, 30)][..],
                "by GET",
            ),
            (
                &[("a", why::QUERY, 30), ("b", why::SESSION, 50)],
                "session-cookies",
            ),
            (
                &[("a", why::PRIMARY_ONLY, 20), ("b", why::QUERY, 50)],
                "state in memory",
            ),
            (
                &[("a", why::UNCLEAR, 100), ("b", bound, 200)],
                "proxy.local",
            ),
            (&[("a", why::UNCLEAR, 100), ("a", bound, 1)], ""),
            (&[("a", why::TOKENLESS, 20)], "keep cookies"),
            (&[("a", why::QUERY, 19)], ""),
            (&[("a", why::QUERY, 50), ("b", local, 500)], ""),
            (&[], ""),
        ] {
            let rows = Vec::from_iter(rows.iter().map(|&(page, why, count)| BusyPage {
                page: page.to_owned(),
                why: why.to_owned(),
                count,
                forwarded_count: if why == local { 0 } else { count },
                ..BusyPage::default()
            }));
            let is_named_nearby = !["", "state in memory", "keep cookies"].contains(&words);
            assert_eq!(check(&rows, false).is_some(), is_named_nearby, "{rows:?}");
            let text = check(&rows, true).map(|found| found.problem + &found.fix);
            assert_eq!(text.is_some(), !words.is_empty(), "{rows:?}");
            assert!(text.unwrap_or_default().contains(words), "{rows:?}");
        }
    }
}
