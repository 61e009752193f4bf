//! The busiest pages of a program: what they are called, where they run, and why.
//!
//! Observers read these names without a token, and a URL may hold a key. So a name shows only the
//! parts that look like words.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// How many rows a node reports, and how many a status has.
const MAX_ROW_COUNT: usize = 30;
/// How many segments of a path a name has, and how many names of its query.
const MAX_PART_COUNT: usize = 6;

/// The values of [`BusyPage::why`] for which `litefs doctor` has a fix.
pub mod why {
    /// No run of the page was without a commit.
    pub const UNCLEAR: &str = "ran beside a commit, perhaps its own";
    /// The request seems to be a query.
    pub const QUERY: &str = "is a POST that committed nothing";
    /// The session may be in the memory of the primary's program.
    pub const SESSION: &str = "has a cookie of proxy.session-cookies";
    /// A replica has served it as a `strong` read.
    pub const TOKENLESS: &str = "asked the primary first, because its client has no token";
    /// No replica has a program.
    pub const PRIMARY_ONLY: &str = "its program runs on the primary only";
}

/// The requests of one name that ran in one place for one reason.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BusyPage {
    /// The method and the URL, such as `GET /issues/*/edit`.
    pub page: String,
    /// `local`, `primary` or `home`.
    pub runs: String,
    /// The reason, in words.
    pub why: String,
    /// The requests of the last 30 to 60 minutes.
    pub count: u64,
    /// Those that came from another node.
    pub forwarded_count: u64,
}

/// Adds up equal rows, and returns the busiest first.
pub fn busiest(rows: impl IntoIterator<Item = BusyPage>) -> Vec<BusyPage> {
    let mut sums = BTreeMap::new();
    for row in rows {
        let add = |sum: &mut BusyPage| {
            sum.count = sum.count.saturating_add(row.count);
            sum.forwarded_count = sum.forwarded_count.saturating_add(row.forwarded_count);
        };
        let key = (row.page.clone(), row.why.clone());
        sums.entry(key).and_modify(add).or_insert(row);
    }
    let mut rows = Vec::from_iter(sums.into_values());
    rows.sort_by_key(|row| Reverse(row.count));
    rows.truncate(MAX_ROW_COUNT);
    rows
}

/// Returns the name of a request. It has no value of the query.
#[must_use]
pub fn name(method: &str, path: &str, query: Option<&str>) -> String {
    let mut name = String::with_capacity(64);
    name.extend(method.chars().take(12).chain([' ']));
    for (index, segment) in path.splitn(MAX_PART_COUNT + 1, '/').skip(1).enumerate() {
        // Further down, several words are a slug.
        let is_shown = is_words(segment) && (index == 0 || !segment.contains('-'));
        name.extend(["/", if is_shown { segment } else { "*" }]);
    }
    let pairs = query.into_iter().flat_map(|query| query.split('&'));
    for (index, pair) in pairs.take(MAX_PART_COUNT).enumerate() {
        let key = pair.split_once('=').map(|(key, _)| key);
        let key = key.filter(|key| is_words(key)).unwrap_or("*");
        name.extend([if index == 0 { "?" } else { "&" }, key]);
    }
    name
}

/// Returns whether a part of a URL is one or two lowercase words that can be spoken.
#[must_use]
pub fn is_words(part: &str) -> bool {
    const MAX_LETTER_COUNT: usize = 14;
    const MAX_CONSONANT_COUNT: usize = 4;
    let is_word = |word: &str| {
        let mut consonants = word.split(|c: char| !c.is_ascii() || "aeiouy".contains(c));
        word.chars().all(|c| c.is_alphabetic() && !c.is_uppercase())
            && word.chars().count() <= MAX_LETTER_COUNT
            && consonants.all(|run| run.len() <= MAX_CONSONANT_COUNT)
    };
    let text = percent_encoding::percent_decode_str(part).decode_utf8_lossy();
    text.splitn(2, ['-', '_', '.']).all(is_word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_shows_words_and_hides_what_may_be_a_key() {
        for (url, expected) in [
            ("/", "/"),
            ("/issues/12/edit/", "/issues/*/edit/"),
            ("/sign-up", "/sign-up"),
            ("/%C3%BCber/uns", "/%C3%BCber/uns"),
            ("/index.php?title=Main&k7Qx", "/index.php?title&*"),
            ("/callback?code=secret", "/callback?code"),
            ("/k7Qx2LmZ9vT4bWn8RcYp-", "/*"),
            ("/abc-defg-hij", "/*"),
            ("/share/xkqzvbnmwr", "/share/*"),
            ("/reset/secret-token", "/reset/*"),
            ("/a/b/c/d/e/f/g/h", "/a/b/c/d/e/*"),
            ("/<b>/%1b", "/*/*"),
        ] {
            let mut parts = url.split('?');
            let found = name("GET", parts.next().unwrap(), parts.next());
            assert_eq!(found, format!("GET {expected}"));
        }
    }

    #[test]
    fn the_rows_of_all_nodes_are_added_up() {
        let row = |page: &str, count| BusyPage {
            page: page.to_owned(),
            count,
            ..BusyPage::default()
        };
        let rows = busiest([row("a", 3), row("b", 2), row("b", 2)]);
        assert_eq!(rows, [row("b", 4), row("a", 3)]);
    }
}
