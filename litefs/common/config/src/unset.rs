//! Refuses a file in which a missing variable would switch a protection off, or move the data.
//!
//! Variables are replaced before the file is parsed. So each missing one gets a mark in a second
//! expansion, and the parsed result shows in which keys the marks have landed.

use yaml_serde::Value;

use super::env::expand_with;
use super::{ConfigError, Env};

/// A variable in these keys needs a value. Elsewhere a missing one is empty, as in LiteFS.
const GUARDED: [&str; 11] = [
    "backup.url",
    "data.dir",
    "data.encryption-key-file",
    "files.paths",
    "fuse.dir",
    "lease.peers",
    "lease.type",
    "places",
    "security.secret-env",
    "security.secret-file",
    "security.tokens-file",
];
/// Stands before and after the name of a missing variable.
const MARK: &str = "-litefs-unset-";

/// Checks the text of a config file, before its expansion.
pub(super) fn check(text: &str, env: &Env) -> Result<(), ConfigError> {
    let marked = |marks_whole_lines: bool| {
        let text = expand_with(text, env, &|line, name| {
            let is_marked = marks_whole_lines || !line.trim_start().starts_with('$');
            match is_marked && env.lacks(name) {
                true => format!("{MARK}{name}{MARK}"),
                false => env.value(name).to_owned(),
            }
        });
        let text = text.ok().filter(|text| text.contains(MARK))?;
        super::check_yaml_size(&text).ok()?;
        yaml_serde::from_str::<Value>(&text).ok()
    };
    // A variable on a line of its own is a value, or else further keys. No mark can stand for keys.
    let Some(document) = marked(true).or_else(|| marked(false)) else {
        return Ok(());
    };
    let missing = |key| Some((key, missing_in(value_at(&document, key)?)?));
    let Some((key, name)) = GUARDED.into_iter().find_map(missing) else {
        return Ok(());
    };
    Err(ConfigError::setting(
        key,
        format!("it needs the variable {name}, which is not set or is empty"),
        format!("set that variable, or write ${{{name}:-}} if it may be empty"),
    ))
}

/// Returns the value of a key, or of its section if a variable stands for all of that.
fn value_at<'a>(document: &'a Value, key: &str) -> Option<&'a Value> {
    let Some((section, name)) = key.split_once('.') else {
        return document.get(key);
    };
    let section = document.get(section)?;
    section.get(name).or(section.is_string().then_some(section))
}

fn missing_in(value: &Value) -> Option<&str> {
    match value {
        Value::Sequence(items) => items.iter().find_map(missing_in),
        _ => value.as_str()?.split(MARK).nth(1),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::{Overrides, Resolved, parse};

    fn env() -> Env {
        let vars = [("EMPTY", ""), ("APP", "shop")];
        Env::new(vars.map(|(k, v)| (k.into(), v.into())), "box".into())
    }

    fn parsed(text: &str, env: &Env) -> Result<Resolved, String> {
        let text = format!("{text}\nlease: {{type: raft, region: '${{REGION}}'}}");
        parse(&text, &Overrides::default(), env).map_err(|error| error.to_string())
    }

    #[test]
    fn a_missing_variable_switches_no_protection_off_and_moves_no_data() {
        for (text, key, name) in [
            ("backup: {url: '${URL}'}", "backup.url", "URL"),
            ("backup:\n  url: $EMPTY", "backup.url", "EMPTY"),
            ("backup:\n  url:\n    ${URL}", "backup.url", "URL"),
            ("backup: ${ALL}", "backup.url", "ALL"),
            ("${MORE}\nbackup: {url: ${URL}}", "backup.url", "URL"),
            ("backup: {url: 's3://b/$APP/$STAGE'}", "backup.url", "STAGE"),
            ("data: {dir: '${VOLUME}/litefs'}", "data.dir", "VOLUME"),
            ("fuse:\r\n  dir: ${DIR}\r", "fuse.dir", "DIR"),
            ("files: {paths: [a, $DIR]}", "files.paths", "DIR"),
        ] {
            let error = parsed(text, &env()).unwrap_err();
            let begin = format!("{key}: it needs the variable {name},");
            assert!(error.starts_with(&begin), "{text}: {error}");
        }
    }

    #[test]
    fn a_default_or_a_stand_in_allows_an_empty_value() {
        let meant = parsed("backup: {url: '${URL:-}'} # or $OTHER", &env());
        assert_eq!(meant.unwrap().data.backup, None);
        let elsewhere = parsed("backup: {url: '${URL}'}", &env().with_unset_as(""));
        assert_eq!(elsewhere.unwrap().data.backup, None);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn each_guarded_key_names_its_missing_variable_in_any_style(
            key in prop::sample::select(&GUARDED[..]),
            name in "X[A-Za-z0-9_]{0,12}",
            (before, after) in ("[a-z/]{0,4}", "(/[a-z]{0,4})?"),
            quote in "['\"]?",
            style in prop::sample::select(&["S: {K: V}", "S:\n  K: V", "S:\r\n  K:\r\n  - V"][..]),
        ) {
            let (section, word) = key.split_once('.').unwrap_or((key, ""));
            let style = if word.is_empty() { "S:\n- V" } else { style };
            let value = format!("{quote}{before}${{{name}}}{after}{quote}");
            let text = style.replace('S', section).replace('K', word).replace('V', &value);
            let error = check(&text, &env()).unwrap_err().to_string();
            let begin = format!("{key}: it needs the variable {name},");
            prop_assert!(error.starts_with(&begin), "{}", error);
            let with_default = text.replace(&name, &format!("{name}:-"));
            prop_assert!(check(&with_default, &env()).is_ok());
        }
    }
}
