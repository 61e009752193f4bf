//! Reads a litefs.yml that init did not write, usually one of LiteFS 0.5.
//!
//! Such a file stays the user's. Whole sections are replaced in its text, so comments elsewhere
//! and expressions like `${A == B}` stay as they are.

use yaml_serde::Value;

use super::compose::scalar;
use crate::Error;
use crate::quote::{mask_braces, unmask_braces};

/// The beginning of a litefs.yml that init has written.
pub(crate) const HEADER: &str = "# Written by `litefs init`.";

/// The project's own litefs.yml.
#[derive(Debug, Clone)]
pub(crate) struct OwnConfig {
    pub(crate) path: String,
    pub(crate) text: String,
    /// The keys as they were read. `with_section` does not change them.
    pub(crate) keys: Value,
}

impl OwnConfig {
    pub(crate) fn parse(path: &str, text: &str) -> Result<Self, Error> {
        let masked = mask_braces(text);
        Ok(Self {
            path: path.to_owned(),
            text: text.to_owned(),
            keys: yaml_serde::from_str(&masked).map_err(|error| Error::syntax(path, error))?,
        })
    }

    pub(crate) fn has(&self, section: &str) -> bool {
        !self.keys[section].is_null()
    }

    pub(crate) fn has_key(&self, section: &str, key: &str) -> bool {
        !self.keys[section][key].is_null()
    }

    /// Returns the value of a key that has no section.
    pub(crate) fn top(&self, key: &str) -> Option<String> {
        Some(unmask_braces(&scalar(&self.keys[key])?))
    }

    /// Returns a key's value, with its variables as they are written.
    pub(crate) fn get(&self, section: &str, key: &str) -> Option<String> {
        let value = &self.keys[section][key];
        let text = scalar(value).or(value.as_bool().map(|flag| flag.to_string()))?;
        Some(unmask_braces(&text))
    }

    /// Tells whether the file is one of LiteFS 0.5, or has a fixed primary.
    pub(crate) fn needs_election(&self) -> bool {
        match self.get("lease", "type") {
            Some(kind) => kind != "raft",
            None => !self.has_key("lease", "peers"),
        }
    }

    /// Replaces a section and the comment above it by `lines`. A new section goes to the end.
    pub(crate) fn with_section(&self, section: &str, lines: &str) -> Self {
        let all: Vec<&str> = self.text.lines().collect();
        let is_key = |line: &&str| line.starts_with(|c: char| c.is_alphabetic() || c == '"');
        let is_ours = |line: &&str| line.split(':').next() == Some(section);
        let key = all.iter().position(is_ours).unwrap_or(all.len());
        let after = all.iter().skip(key + 1).position(is_key);
        let mut end = after.map_or(all.len(), |index| key + 1 + index);
        while end > key && (all[end - 1].is_empty() || all[end - 1].starts_with('#')) {
            end -= 1;
        }
        let comment = all[..key].iter().rev().take_while(|it| it.starts_with('#'));
        let start = key - if key < end { comment.count() } else { 0 };
        let join = |lines: &[&str]| lines.iter().flat_map(|it| [*it, "\n"]).collect::<String>();
        Self {
            text: format!("{}{lines}{}", join(&all[..start]), join(&all[end..])),
            ..self.clone()
        }
    }
}
