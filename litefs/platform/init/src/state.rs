//! What `litefs dev` and `litefs init` tell each other.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Error;

/// The file in which `litefs dev` keeps what it has seen. The user commits it.
pub const STATE_PATH: &str = ".litefs/state.json";
/// A file without a version has the first.
const VERSION: u32 = 3;
pub(crate) const SEEN: &str = "`litefs dev` has seen it";

/// The content of [`STATE_PATH`]. A path is relative to the project, absolute, or begins with `~/`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct State {
    /// The version of the format. It is 0 in memory.
    version: u32,
    /// Databases that get a link of their own.
    pub databases: Vec<String>,
    /// Directories that move into the mount, with their databases.
    pub directories: Vec<String>,
    /// Single files that move there.
    pub files: Vec<String>,
    /// Patterns for the names of the databases among those directories and files.
    pub databases_in_paths: Vec<String>,
    /// Paths of which each node may have its own.
    pub local: Vec<String>,
    /// The port of a program that ignores `PORT`.
    pub port: Option<u16>,
    /// The user's choice: `all` or `primary`.
    pub runs_on: Option<String>,
    /// The lines of `--worker`.
    pub workers: Vec<String>,
    /// The command line that has served a page, with the paths of production.
    pub command: Option<String>,
    /// The line of `--setup`, likewise.
    pub setup: Option<String>,
    /// The variables by which the program has found its databases and its tools.
    pub variables: BTreeMap<String, String>,
    /// Whether all programs had the library of `sqlite-preload`, if that was tried.
    pub takes_library: Option<bool>,
    /// Paths with state that were still outside the mount at the end of a run.
    pub outside: Vec<String>,
}

/// Returns the warning for an entry of [`State::outside`].
#[must_use]
pub fn left_outside(path: &str) -> String {
    format!(
        "`litefs dev` has seen the program write {path} outside the mount, where a deploy or a \
         failover loses it. Let the program write there in `litefs dev`, and follow the fix. If it \
         no longer writes there, remove the path from `outside` in {STATE_PATH}."
    )
}

impl State {
    /// Reads the file's text, if there is one.
    pub fn parse(text: Option<&str>) -> Result<State, Error> {
        let (text, refuse) = (text.unwrap_or("{}"), |it| Error::syntax(STATE_PATH, it));
        let mut any: serde_json::Value = serde_json::from_str(text).map_err(refuse)?;
        if any["version"].as_u64() > Some(VERSION.into()) {
            let problem = "a newer litefs has written it";
            return Err(Error::file(STATE_PATH, problem, "use that version"));
        }
        // Versions 1 and 2 have a switch for the placement, and two lists that corrected guesses.
        if let Some(keys) = any.as_object_mut() {
            keys.retain(|key, _| !["left-out", "unused"].contains(&key.as_str()));
            if keys.remove("primary-only") == Some(true.into()) {
                keys.insert("runs-on".to_owned(), "primary".into());
            }
        }
        let state = serde_json::from_value(any).map_err(refuse)?;
        Ok(State {
            version: 0,
            ..state
        })
    }

    /// Returns the file's text.
    pub fn to_text(&self) -> serde_json::Result<String> {
        let mut state = self.clone();
        state.version = VERSION;
        Ok(serde_json::to_string_pretty(&state)? + "\n")
    }
}
