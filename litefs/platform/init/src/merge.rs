//! Merges the user's edits of a generated text with what init wants now.
//!
//! The memory is committed, and a generated file may hold a password. So the memory has only an
//! *outline* of the text that init generated last: a short digest of each line.

use std::collections::HashMap;

use crate::memory::hash;
use crate::quote::mask_braces;

/// Stands for a line that neither side has any more.
const GONE: &str = "(a line that you have changed too)\n";

fn key(line: &str) -> String {
    format!("{:08x}", hash(line.as_bytes()) >> 32)
}

pub(crate) fn outline(text: &str) -> String {
    Vec::from_iter(text.split_inclusive('\n').map(key)).join(" ")
}

/// Returns the merged text, or else the difference that the user has to bring in.
pub(crate) fn merge(
    path: &str,
    outline: Option<&str>,
    found: &str,
    wanted: &str,
) -> Result<String, String> {
    let Some(outline) = outline else {
        return Err(difference(found, wanted));
    };
    // An editor may drop the last line's end.
    let found = format!("{}\n", found.strip_suffix('\n').unwrap_or(found));
    let lines = found
        .split_inclusive('\n')
        .chain(wanted.split_inclusive('\n'));
    let lines: HashMap<_, _> = lines.map(|line| (key(line), line)).collect();
    let line = |key| lines.get(key).copied().unwrap_or(GONE);
    let base = String::from_iter(outline.split_whitespace().map(line));
    // Both sides may add one key, at different places.
    let is_yaml =
        |text: &str| yaml_serde::from_str::<yaml_serde::Value>(&mask_braces(text)).is_ok();
    let is_sound = |text: &String| !path.ends_with("ml") || is_yaml(text) || !is_yaml(wanted);
    (diffy::merge(&base, &found, wanted).ok())
        .filter(is_sound)
        .ok_or_else(|| difference(&base, wanted))
}

fn difference(old: &str, new: &str) -> String {
    let patch = diffy::create_patch(old, new).to_string();
    String::from_iter(patch.split_inclusive('\n').skip(2))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn an_outline_merges_as_the_text_itself_does(texts in ["([a-f]\n){1,9}", "([a-f]\n){1,9}", "([a-f]\n){1,9}"]) {
            let [base, found, wanted] = &texts;
            let merged = merge("a.sh", Some(&outline(base)), found, wanted).ok();
            prop_assert_eq!(merged, diffy::merge(base, found, wanted).ok());
        }
    }
}
