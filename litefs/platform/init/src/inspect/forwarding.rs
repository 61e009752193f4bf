//! Chooses the kind of write forwarding.
//!
//! `sqlite-immediate` fails the writes of a program without a busy timeout and `BEGIN IMMEDIATE`.
//! So only a framework's settings count, which hold for all of its transactions.

use crate::plan::Fact;
use crate::read::Inputs;

/// A shorter busy timeout may end before a loan has come.
const LEAST_SECONDS: u32 = 5;

pub(super) fn choose(inputs: &Inputs<'_>) -> Fact {
    let has_settings = match inputs.framework.name {
        "Django" => is_django_immediate(inputs),
        "Rails" => is_rails_immediate(inputs),
        _ => false,
    };
    let (kind, reason) = match has_settings {
        true => (
            "sqlite-immediate",
            "its settings have a busy timeout and BEGIN IMMEDIATE",
        ),
        false => (
            "sqlite",
            "it may write in a GET or at its start. Give it a busy timeout",
        ),
    };
    Fact::new(kind.to_owned(), format!("{reason}; see --write-forwarding"))
}

/// Each database needs `transaction_mode`. The default timeout of `sqlite3.connect` is 5 s.
fn is_django_immediate(inputs: &Inputs<'_>) -> bool {
    const ENGINE: &str = "django.db.backends.sqlite3";
    let files = inputs.sources.iter().filter(|it| it.text.contains(ENGINE));
    let text = String::from_iter(files.map(|it| bare(&it.text)));
    let count = text.matches("transaction_mode:IMMEDIATE").count();
    count >= text.matches(ENGINE).count().max(1) && has_no_timeout_below(&text, LEAST_SECONDS)
}

/// `BEGIN IMMEDIATE` is the default from Rails 8 on. Its timeout is in milliseconds.
fn is_rails_immediate(inputs: &Inputs<'_>) -> bool {
    let read = |path| bare(&inputs.project.text(path).unwrap_or_default());
    let (gems, text) = (read("Gemfile.lock"), read("config/database.yml"));
    numbers_after(&gems, "\nrails(").any(|major| major >= Some(8))
        && text.contains("\ntimeout:")
        && !text.contains("transaction_mode")
        && has_no_timeout_below(&text.replace("_timeout", ""), 1000 * LEAST_SECONDS)
}

/// Removes comments, spaces and quotes.
fn bare(text: &str) -> String {
    let lines = text.lines().filter_map(|line| line.split('#').next());
    String::from_iter(lines.map(|line| line.replace([' ', '"', '\''], "") + "\n"))
}

/// A timeout that the program computes counts as too short.
fn has_no_timeout_below(text: &str, least: u32) -> bool {
    numbers_after(text, "timeout:").all(|timeout| timeout >= Some(least))
}

fn numbers_after(text: &str, key: &str) -> impl Iterator<Item = Option<u32>> {
    let number = |rest: &str| {
        rest.split(|c: char| !c.is_ascii_digit())
            .next()?
            .parse()
            .ok()
    };
    text.split(key).skip(1).map(number)
}
