//! Prints the plan, for people and as JSON.

use litefs_base::paragraph;
use std::path::Path;

use serde_json::json;

use crate::changes::{Action, BACKUPS, Change};
use crate::plan::Plan;
use crate::quote;

/// A longer value has its reason on the next line.
const VALUE_WIDTH: usize = 30;

/// How a run ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Written,
    UpToDate,
    DryRun,
    NotConfirmed,
    Incomplete,
    Conflict,
}

impl Outcome {
    pub(crate) fn exit_code(self) -> i32 {
        match self {
            Self::Written | Self::UpToDate | Self::DryRun => 0,
            Self::NotConfirmed => 1,
            Self::Incomplete | Self::Conflict => 2,
        }
    }

    fn name_and_sentence(self) -> (&'static str, &'static str) {
        match self {
            Self::Written => ("written", "The files are written."),
            Self::UpToDate => ("up-to-date", "Nothing has to change."),
            Self::DryRun => ("dry-run", "Nothing was written, because of --dry-run."),
            Self::NotConfirmed => (
                "not-confirmed",
                "Nothing was written. To write these files, add --yes.",
            ),
            Self::Incomplete => (
                "incomplete",
                "Nothing was written. Each line with a ? says what is missing.",
            ),
            Self::Conflict => (
                "conflict",
                "Nothing was written. Each file with a conflict says what to do.",
            ),
        }
    }
}

fn action_and_reason(change: &Change) -> (&'static str, String) {
    let (path, reason) = (&change.output.path, change.output.reason.clone());
    match change.action {
        Action::Create => ("create", reason),
        Action::Unchanged => ("unchanged", reason),
        Action::Update => ("update", reason),
        Action::Keep => ("keep", "you have edited it".to_owned()),
        Action::Merge => ("merge", format!("{reason}; your edits stay")),
        Action::Conflict => (
            "conflict",
            format!(
                "you have edited it. Make the changes below by hand, and then add `--keep {}`",
                quote::shell(path)
            ),
        ),
        Action::Edit => ("edit", format!("{reason}; yours is copied to {BACKUPS}")),
        Action::Remove => ("remove", reason),
    }
}

fn difference(change: &Change) -> Option<String> {
    let text = || String::from_utf8_lossy(&change.output.content).into_owned();
    (change.action == Action::Conflict).then(text)
}

fn row(topic: &str, value: &str, reason: &str) -> String {
    // Text from the project must not steer the terminal.
    let plain = |text: &str| text.replace(char::is_control, " ");
    let (value, indent) = (plain(value), " ".repeat(VALUE_WIDTH + 16));
    let reason = paragraph(&indent, &plain(reason));
    let reason = reason.trim();
    match value.chars().count() > VALUE_WIDTH {
        true => format!("  {topic:<11} {value}\n{indent}{reason}\n"),
        false => format!("  {topic:<11} {value:<VALUE_WIDTH$}  {reason}\n"),
    }
}

pub(crate) fn plan(plan: &Plan) -> String {
    let mut out = "Plan\n".to_owned();
    for line in &plan.reasons.lines {
        let value = line.value.as_deref().unwrap_or("?");
        out += &row(line.topic, value, &line.reason);
    }
    if !plan.changes.is_empty() {
        out += "\nFiles\n";
    }
    for change in &plan.changes {
        let (action, reason) = action_and_reason(change);
        out += &row(action, &change.output.path, &reason);
    }
    for (change, text) in (plan.changes.iter()).filter_map(|it| Some((it, difference(it)?))) {
        let line = |line: &str| format!("  {}\n", line.replace(char::is_control, " "));
        out += &format!("\nChanges for {}\n", change.output.path);
        out.extend(text.lines().map(line));
    }
    let warnings = plan.reasons.all_warnings();
    if !warnings.is_empty() {
        out += "\nBefore you deploy\n";
    }
    for warning in warnings {
        out += &paragraph("  - ", &warning.replace(char::is_control, " "));
    }
    out
}

pub(crate) fn ending(plan: &Plan, outcome: Outcome, dir: &Path) -> String {
    let mut out = format!("\n{}\n", outcome.name_and_sentence().1);
    if let (Outcome::Written | Outcome::UpToDate, Some(commands)) = (outcome, &plan.commands) {
        if dir != Path::new(".") {
            let dir = quote::shell(&dir.to_string_lossy());
            out += &format!("Run the commands below in {dir}.\n");
        }
        out.push('\n');
        for (title, command) in [
            ("Deploy", &commands.deploy),
            ("Then look for traps", &commands.doctor),
            ("Run an admin command that writes", &commands.admin),
            ("Go back to the release before", &commands.rollback),
            ("Add a region", &commands.add_region),
        ] {
            // A line that broke in the comment would become a command.
            let (steps, comment) = command.split_at(command.find("    #").unwrap_or(command.len()));
            let steps = steps.replace(" && ", " &&\n    ");
            out += &format!("{title}:\n  {steps}{comment}\n");
        }
    }
    out
}

pub(crate) fn json(plan: &Plan, outcome: Outcome) -> String {
    let file = |change: &Change| {
        let (action, reason) = action_and_reason(change);
        let mut row = json!({"path": change.output.path, "action": action, "reason": reason});
        if let Some(text) = difference(change) {
            row["difference"] = text.into();
        }
        row
    };
    let all = json!({
        "outcome": outcome.name_and_sentence().0,
        "plan": plan.reasons.lines,
        "files": plan.changes.iter().map(file).collect::<Vec<_>>(),
        "warnings": plan.reasons.all_warnings(),
        "commands": plan.commands.as_ref().filter(|_| outcome.exit_code() != 2),
    });
    format!("{all:#}\n")
}
