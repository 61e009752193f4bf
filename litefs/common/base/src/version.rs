//! The version of this build, such as `1.2.3+0d54981`.

use std::sync::OnceLock;

const NUMBER: &str = env!("CARGO_PKG_VERSION");

static WITH_COMMIT: OnceLock<String> = OnceLock::new();

/// Names the commit of this build. Only `main` knows it, so a new commit compiles nothing else.
pub fn set_commit(commit: &str) {
    let _ = WITH_COMMIT.set(format!("{NUMBER}+{commit}"));
}

/// Returns the version, with the commit if the build knew it.
#[must_use]
pub fn text() -> &'static str {
    WITH_COMMIT.get().map_or(NUMBER, String::as_str)
}
