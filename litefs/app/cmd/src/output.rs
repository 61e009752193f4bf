//! The result of a command that changes something: a sentence, or JSON for scripts.

use std::io::Write as _;

/// The flag `--json`.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(super) struct Output {
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

impl Output {
    /// Prints the result in the form that was asked for, and returns the exit code of success.
    pub(super) fn done(self, text: impl std::fmt::Display, json: &serde_json::Value) -> i32 {
        // The work is done, also if a reader such as `head` has left.
        let _ = match self.json {
            true => writeln!(std::io::stdout(), "{json:#}"),
            false => writeln!(std::io::stdout(), "{text}"),
        };
        0
    }

    /// Prints further lines for people. Beside JSON they go to stderr.
    pub(super) fn remark(self, lines: &str) {
        match self.json {
            true => eprint!("{lines}"),
            false => print!("{lines}"),
        }
    }
}
