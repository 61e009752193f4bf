//! What `litefs dev` and `litefs init` tell each other.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Error;

/// The file in which `litefs dev` keeps what it has seen. The user commits it.
pub const STATE_PATH: &str = ".litefs/state.json";
/// A file without a version has the first: it lacks the keys from `command` on.
const VERSION: u32 = 2;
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
    /// The patterns of logs, locks and caches that the program has used in those directories.
    pub left_out: Vec<String>,
    /// Paths of which each node may have its own.
    pub local: Vec<String>,
    /// The port of a program that ignores `PORT`.
    pub port: Option<u16>,
    /// The program runs on the primary only.
    pub primary_only: bool,
    /// The command line that has served a page, with the paths of production.
    pub command: Option<String>,
    /// The line of `--setup`, likewise.
    pub setup: Option<String>,
    /// The variables by which the program has found its databases and its tools.
    pub variables: BTreeMap<String, String>,
    /// Guessed databases that the program has not opened, although it has opened another.
    pub unused: Vec<String>,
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
        let any: serde_json::Value = serde_json::from_str(text).map_err(refuse)?;
        if any["version"].as_u64() > Some(VERSION.into()) {
            let problem = "a newer litefs has written it";
            return Err(Error::file(STATE_PATH, problem, "use that version"));
        }
        let state = serde_json::from_str(text).map_err(refuse)?;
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

/// What `litefs init` guesses of a project.
#[derive(Debug, Default)]
pub struct Draft {
    /// The directories of uploads.
    pub directories: Vec<String>,
    /// The databases with a fixed path.
    pub databases: Vec<String>,
    /// The variables of the other databases, with values below `/litefs`.
    pub variables: Vec<(String, String)>,
    /// The paths of those guesses that a run can refute, also of doubtful ones.
    pub refutable: Vec<String>,
    /// The program's port.
    pub port: Option<u16>,
    /// The value of `write-forwarding`.
    pub write_forwarding: Option<String>,
    /// Why the program must run on the primary only.
    pub why_once: Option<String>,
}
