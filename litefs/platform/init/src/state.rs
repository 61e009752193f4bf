//! What `litefs dev` and `litefs init` tell each other.

use serde::{Deserialize, Serialize};

use crate::Error;

/// The file in which `litefs dev` keeps what it has seen. The user commits it.
pub const STATE_PATH: &str = ".litefs/state.json";
pub(crate) const SEEN: &str = "`litefs dev` has seen it";

/// The content of [`STATE_PATH`]. A path is relative to the project, absolute, or begins with `~/`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct State {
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
}

impl State {
    /// Reads the file's text, if there is one.
    pub fn parse(text: Option<&str>) -> Result<State, Error> {
        serde_json::from_str(text.unwrap_or("{}")).map_err(|it| Error::syntax(STATE_PATH, it))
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
    /// The program's port.
    pub port: Option<u16>,
    /// Why the program must run on the primary only.
    pub why_once: Option<String>,
}
