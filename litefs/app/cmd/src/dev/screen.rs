//! Prints lines. On a terminal, some further lines stay below all others.

use std::io::{IsTerminal as _, Write as _};

use parking_lot::Mutex;

/// It is held during each write.
static FOOTER: Mutex<Vec<String>> = Mutex::new(Vec::new());

pub(super) fn say(line: impl std::fmt::Display) {
    let footer = FOOTER.lock();
    draw(footer.len(), &format!("{line}\n"), &footer);
}

pub(super) fn keep_in_sight(lines: Vec<String>) {
    let mut footer = FOOTER.lock();
    let is_dumb = std::env::var_os("TERM").is_some_and(|it| it == "dumb");
    if *footer != lines && std::io::stdout().is_terminal() && !is_dumb {
        draw(footer.len(), "", &lines);
        *footer = lines;
    }
}

/// A line of the footer does not wrap, so it takes one row at any width (console_codes(4)).
fn draw(old_count: usize, text: &str, footer: &[String]) {
    let mut out = "\x1b[A\x1b[2K".repeat(old_count) + text;
    for line in footer {
        out.extend([
            "\x1b[?7l\x1b[7m",
            &line.replace(char::is_control, " "),
            "\x1b[m\x1b[?7h\n",
        ]);
    }
    // A closed terminal or pipe must not keep the nodes from being stopped.
    let _ = std::io::stdout().write_all(out.as_bytes());
}
