//! The evidence for the cause of a program's failure: its last lines, and kills for lack of memory.
//!
//! The lines become a part of a deploy's record. More people can read that than the log, and Raft
//! carries it. So they are short, plain text, and lack the secrets of the environment.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use litefs_base::cgroup;

const MAX_LINE_COUNT: usize = 5;
/// The most bytes of one line, and of all.
const MAX_LINE_LEN: usize = 200;
const MAX_LEN: usize = 400;
/// The frames of a stack trace begin so in JavaScript and Java, Ruby, and Python.
const FRAMES: [&str; 3] = ["at ", "from ", "File \""];
/// A variable is a secret if its name has one of these parts, and its value has this length.
const SECRET_NAMES: [&str; 7] = [
    "SECRET",
    "PASS",
    "TOKEN",
    "KEY",
    "CREDENTIAL",
    "DSN",
    "HOOK",
];
const MIN_SECRET_LEN: usize = 6;
const HIDDEN: &str = "***";

/// The evidence from one start of a program.
#[derive(Debug)]
pub(super) struct Evidence {
    /// The keeper puts this before each line.
    prefix: String,
    /// Reads the kernel's count of kills for lack of memory.
    count_kills: fn() -> Option<u64>,
    /// That count at the start.
    kill_count: Option<u64>,
    /// A leaf lock.
    output: Mutex<Output>,
    ended: Condvar,
}

#[derive(Debug, Default)]
struct Output {
    /// The newest is the last.
    lines: VecDeque<String>,
    has_ended: bool,
}

impl Evidence {
    pub(super) fn begin(name: Option<&str>) -> Evidence {
        Evidence {
            prefix: name.map_or_else(String::new, |name| format!("{name} | ")),
            count_kills: cgroup::oom_kill_count,
            kill_count: cgroup::oom_kill_count(),
            output: Mutex::default(),
            ended: Condvar::new(),
        }
    }

    /// Keeps a line of output. Frames of a stack trace would push its message out.
    pub(super) fn note_line(&self, line: &str) {
        let line = line.strip_prefix(&self.prefix).unwrap_or(line);
        let text = line.trim();
        let is_frame = line.starts_with(char::is_whitespace)
            && FRAMES.iter().any(|start| text.starts_with(start));
        if is_frame || !text.contains(char::is_alphanumeric) {
            return;
        }
        let lines = &mut self.output.lock().lines;
        lines.retain(|known| known != text);
        if lines.len() == MAX_LINE_COUNT {
            lines.pop_front();
        }
        lines.push_back(text.to_owned());
    }

    pub(super) fn end_output(&self) {
        self.output.lock().has_ended = true;
        self.ended.notify_all();
    }

    /// Waits until all output has arrived. A process that the program has left may prevent that.
    pub(super) fn await_output(&self, patience: Duration) {
        let is_open = |output: &mut Output| !output.has_ended;
        (self.ended).wait_while_for(&mut self.output.lock(), is_open, patience);
    }

    /// Returns whether the kernel has killed a process for lack of memory since the start.
    pub(super) fn has_lacked_memory(&self) -> bool {
        (self.kill_count.zip((self.count_kills)())).is_some_and(|(then, now)| now > then)
    }

    /// Adds the evidence to the description of a failure.
    pub(super) fn explain(&self, failure: &str) -> String {
        let mut text = failure.to_owned();
        if !failure.contains(OUT_OF_MEMORY) && self.has_lacked_memory() {
            text = format!("{text}, {OUT_OF_MEMORY}");
        }
        let lines = self.output.lock().lines.clone();
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        match quote(&lines, &secrets(variables)).as_str() {
            "" => text,
            quoted => format!("{text}{LAST_LINES}\"{quoted}\""),
        }
    }
}

/// Stands between the description of a failure and the program's lines.
pub const LAST_LINES: &str = "; its last lines: ";

/// The killed process may be a worker of the program, so this claims no more than is known.
pub(super) const OUT_OF_MEMORY: &str = "after the kernel killed a process for lack of memory";

/// Returns the lines of all secrets, the longest first: one may contain another.
fn secrets(variables: impl Iterator<Item = (String, String)>) -> Vec<String> {
    let mut all = Vec::new();
    for (name, value) in variables {
        let name = name.to_ascii_uppercase();
        if SECRET_NAMES.iter().any(|part| name.contains(part)) {
            all.extend(value.lines().map(|line| line.trim().to_owned()));
        }
    }
    all.retain(|secret| secret.len() >= MIN_SECRET_LEN);
    all.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
    all
}

/// Joins as many of the newest lines as fit.
fn quote(lines: &VecDeque<String>, secrets: &[String]) -> String {
    const JOINT: &str = " | ";
    let (mut shown, mut len) = (Vec::new(), 0);
    for line in lines.iter().rev() {
        let hide = |line: String, secret: &String| line.replace(secret, HIDDEN);
        let line = plain(&secrets.iter().fold(line.clone(), hide));
        let mut line = Vec::from_iter(line.split_whitespace().map(without_login)).join(" ");
        if line.len() > MAX_LINE_LEN {
            line.truncate(line.floor_char_boundary(MAX_LINE_LEN));
            line.push('…');
        }
        len += line.len() + JOINT.len();
        if len > MAX_LEN {
            break;
        }
        shown.insert(0, line);
    }
    shown.join(JOINT)
}

/// Hides the user and the password of a URL.
fn without_login(word: &str) -> String {
    let parts = word.split_once("://");
    match parts.and_then(|(scheme, rest)| Some((scheme, rest.rsplit_once('@')?.1))) {
        Some((scheme, rest)) => format!("{scheme}://{HIDDEN}@{rest}"),
        None => word.to_owned(),
    }
}

/// Removes colours, and all that could steer a terminal or turn the text around. Reports show the
/// text between backticks as a command to run, so those go too.
fn plain(line: &str) -> String {
    let (mut text, mut chars) = (String::new(), line.chars().peekable());
    while let Some(next) = chars.next() {
        match next {
            // A control sequence ends with a byte of this range (ECMA-48, 5.4).
            '\x1b' if chars.next_if_eq(&'[').is_some() => {
                chars.find(|last| ('@'..='~').contains(last));
            }
            '`' => text.push('\''),
            '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {}
            _ if next.is_control() => text.push(' '),
            _ => text.push(next),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quoted(output: &str, variables: &[(&str, &str)]) -> String {
        let evidence = Evidence::begin(Some("web"));
        output.lines().for_each(|line| evidence.note_line(line));
        let variables =
            (variables.iter()).map(|(name, value)| (name.to_string(), value.to_string()));
        quote(&evidence.output.lock().lines, &secrets(variables))
    }

    #[test]
    fn the_message_of_an_error_outlasts_its_stack_trace_and_repeated_lines() {
        let frames =
            String::from_iter((0..30).map(|no| format!("web |     at load (a.js:{no})\n")));
        let output =
            format!("web | Error: no module\n{frames}web | }}\n\n") + &"GET 500\n".repeat(9);
        assert_eq!(quoted(&output, &[]), "Error: no module | GET 500");
    }

    #[test]
    fn the_lines_are_short_plain_text() {
        let wild = "\x1b[1;31mred\x1b[0m\rrun `litefs drain`\x07\u{202e}\x1b]0;x";
        assert_eq!(quoted(wild, &[]), "red run 'litefs drain' ]0;x");
        let long = String::from_iter((0..50).map(|no| format!("{no} {}\n", "€".repeat(600))));
        let text = quoted(&long, &[]);
        assert!(text.len() <= MAX_LEN && text.contains("49 €"), "{text}");
    }

    #[test]
    fn secrets_of_the_environment_and_logins_of_urls_are_hidden() {
        let variables = [
            ("api_key", "sk-12345"),
            ("HOME", "/home/app"),
            ("KEYS", "2"),
        ];
        let output = "sk-12345 is wrong in /home/app\ncannot reach redis://me:p@ss@cache:1/2";
        assert_eq!(
            quoted(output, &variables),
            "*** is wrong in /home/app | cannot reach redis://***@cache:1/2"
        );
    }

    #[test]
    fn memory_is_named_only_if_the_count_of_kills_has_grown() {
        for (then, is_named) in [(None, false), (Some(7), false), (Some(6), true)] {
            let mut evidence = Evidence::begin(None);
            (evidence.kill_count, evidence.count_kills) = (then, || Some(7));
            assert_eq!(
                evidence.explain("it is silent").contains("memory"),
                is_named
            );
        }
    }
}
