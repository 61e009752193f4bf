//! Chooses the kind of write forwarding.
//!
//! Each program gets the library that calls a shared C library for SQLite's locks. Only static
//! programs and Go's own code do not.

use crate::plan::Fact;
use crate::read::Inputs;

/// The drivers for Go that compile SQLite with cgo. GORM's needs the first.
const CGO_DRIVERS: [&str; 3] = [
    "github.com/mattn/go-sqlite3",
    "gorm.io/driver/sqlite",
    "crawshaw.io/sqlite",
];

pub(crate) fn choose(inputs: &Inputs<'_>) -> Fact {
    let framework = &inputs.framework;
    let lacks_cgo = framework.language == "Go" && !CGO_DRIVERS.iter().any(|it| framework.uses(it));
    // `litefs dev` runs another build than the Dockerfile's.
    let (has_library, reason) = match inputs.memory.seen.takes_library {
        _ if is_static(inputs) => (false, "a static program cannot load litefs's library"),
        Some(true) => (true, crate::SEEN),
        Some(false) => (
            false,
            "a program lacked litefs's library under `litefs dev`",
        ),
        None if lacks_cgo => (false, "Go without cgo bypasses litefs's library"),
        None if framework.language.is_empty() => {
            (false, "the program is unknown, and may be static")
        }
        None => (true, "the program can load litefs's library"),
    };
    let kind = if has_library {
        "sqlite-preload"
    } else {
        "sqlite"
    };
    Fact::new(kind.to_owned(), format!("{reason}; see --write-forwarding"))
}

/// Returns the present name of a kind that an earlier run has stored.
pub(super) fn renamed(kind: &str) -> &str {
    match kind {
        "off" => "off",
        "sqlite-preload" | "sqlite-immediate" => "sqlite-preload",
        // It serves any program.
        _ => "sqlite",
    }
}

/// Returns whether the Dockerfile builds a static program, or its image has no loader.
fn is_static(inputs: &Inputs<'_>) -> bool {
    let Some(dockerfile) = &inputs.dockerfile else {
        return false;
    };
    let (base, text) = (&dockerfile.stage.base, &dockerfile.around.0);
    let lines = text.lines().filter(|it| !it.trim_start().starts_with('#'));
    let mut words = lines.flat_map(|line| line.split([' ', '\t', '"', '\'', '=', ',']));
    // Rust links musl statically by default.
    let is_rust = inputs.framework.language == "Rust";
    let is_sign = |word: &str| {
        ["-static", "-static-pie", "+crt-static"].contains(&word)
            || is_rust && (word.contains("musl") || word.contains("alpine"))
    };
    base == "scratch" || base.contains("/static") || words.any(is_sign)
}
