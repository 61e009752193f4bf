//! The plan that the user sees: facts with their reasons, warnings, files and commands.

use serde::{Deserialize, Serialize};

use crate::changes::Change;

/// A value, and where it comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fact<T = String> {
    pub(crate) reason: String,
    pub(crate) value: T,
    /// The value comes from a setting that this run replaces, so later runs must remember it.
    #[serde(skip)]
    pub(crate) is_moved: bool,
}

impl<T> Fact<T> {
    pub(crate) fn new(value: T, reason: impl Into<String>) -> Self {
        Self {
            value,
            reason: reason.into(),
            is_moved: false,
        }
    }

    pub(crate) fn moved(value: T, reason: impl Into<String>) -> Self {
        Self {
            is_moved: true,
            ..Self::new(value, reason)
        }
    }
}

/// One line of the plan. A line without a value is a gap, and its reason names the remedy.
#[derive(Debug, Serialize)]
pub(crate) struct Line {
    /// What it is about, such as `command`.
    pub(crate) topic: &'static str,
    /// Nothing for a gap.
    pub(crate) value: Option<String>,
    pub(crate) reason: String,
}

/// Everything that the plan says before its files.
#[derive(Debug, Default)]
pub(crate) struct Reasons {
    pub(crate) lines: Vec<Line>,
    pub(crate) warnings: Vec<String>,
    /// Facts and warnings that later runs could not find again.
    pub(crate) kept: Vec<(&'static str, Fact)>,
    pub(crate) first_deploy: Vec<String>,
}

impl Reasons {
    pub(crate) fn say(&mut self, topic: &'static str, value: impl ToString, reason: &str) {
        self.lines.push(Line {
            topic,
            value: Some(value.to_string()),
            reason: reason.to_owned(),
        });
    }

    /// Shows a fact that the flag `--TOPIC` overrides, and remembers it if it is moved.
    pub(crate) fn settle<T: ToString>(&mut self, topic: &'static str, fact: Fact<T>) -> T {
        let value = fact.value.to_string();
        self.say(topic, &value, &fact.reason);
        if fact.is_moved {
            self.kept.push((topic, Fact::new(value, fact.reason)));
        }
        fact.value
    }

    pub(crate) fn lack(&mut self, topic: &'static str, remedy: impl Into<String>) {
        self.lines.push(Line {
            topic,
            value: None,
            reason: remedy.into(),
        });
    }

    pub(crate) fn warn(&mut self, warning: impl Into<String>) {
        self.warnings.push(warning.into());
    }

    /// Warns of a step that the first deploy needs. Later runs repeat the warning.
    pub(crate) fn warn_of_first_deploy(&mut self, step: &str) {
        let warning = format!("At the first deploy: {step}");
        if !self.first_deploy.contains(&warning) {
            self.first_deploy.push(warning);
        }
    }

    pub(crate) fn all_warnings(&self) -> Vec<&String> {
        self.first_deploy.iter().chain(&self.warnings).collect()
    }

    pub(crate) fn has_gaps(&self) -> bool {
        self.lines.iter().any(|line| line.value.is_none())
    }
}

/// What the user types next, in the project's directory.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Commands {
    pub(crate) deploy: String,
    pub(crate) rollback: String,
    pub(crate) doctor: String,
    pub(crate) admin: String,
    pub(crate) add_region: String,
}

/// The whole plan. One with a gap has no changes and no commands.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) reasons: Reasons,
    pub(crate) changes: Vec<Change>,
    pub(crate) commands: Option<Commands>,
    /// This run or an earlier one has had `--backup`, perhaps with `none`.
    pub(crate) has_chosen_backup: bool,
}
