//! The fixture of tests that mount a file system, the one way to skip a test, and their [`seeds`].
//!
//! Rust's test harness cannot skip a test while it runs: a test that returns early has passed. So
//! every skip goes through [`note_skip`], and `scripts/test` corrects its counts from these notes.
//!
//! | variable | effect |
//! |---|---|
//! | `LITEFS_TEST_SKIPS` | a file that gets the line `test<TAB>reason` for each skip |
//! | `LITEFS_TEST_REPEATS` | the same for each test that has taken the best of several tries |
//! | `LITEFS_TEST_MUST_MOUNT` | if set, a test that cannot mount fails; `.ci/run` sets it |

pub mod seeds;

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

pub use tempfile::TempDir;

/// Returns a temporary directory to mount in, or skips the test where nothing can be mounted.
#[macro_export]
macro_rules! fixture {
    () => {{
        $crate::require_mount!();
        $crate::TempDir::new().expect("create a temporary directory")
    }};
}

/// Skips the test where nothing can be mounted. For tests that create their directories later.
#[macro_export]
macro_rules! require_mount {
    () => {
        if $crate::cannot_mount() {
            return;
        }
    };
}

/// Skips the rest of the test, with a reason in the syntax of `format!`.
#[macro_export]
macro_rules! skip {
    ($($reason:tt)+) => {{
        $crate::note_skip(&format!($($reason)+));
        return;
    }};
}

/// Records that the running test is skipped, wholly or in part.
pub fn note_skip(reason: &str) {
    eprintln!("skipped: {reason}");
    append("LITEFS_TEST_SKIPS", reason);
}

/// Records that the running test has taken the best of several tries. `scripts/test` lists it.
pub fn note_repeat(what: &str) {
    eprintln!("repeated: {what}");
    append("LITEFS_TEST_REPEATS", what);
}

/// Returns whether one of `count` tries passes, and records it if that is not the first.
#[must_use]
pub fn best_of(count: u32, what: &str, mut passes: impl FnMut() -> bool) -> bool {
    let passed = (1..=count).find(|_| passes());
    if let Some(try_no @ 2..) = passed {
        note_repeat(&format!("{what}: passed in try {try_no} of {count}"));
    }
    passed.is_some()
}

fn append(variable: &str, reason: &str) {
    let Some(path) = std::env::var_os(variable) else {
        return;
    };
    // The harness names each thread after its test. One write keeps the lines of tests apart.
    let thread = std::thread::current();
    let line = format!("{}\t{reason}\n", thread.name().unwrap_or("a test"));
    let file = File::options().create(true).append(true).open(path);
    file.and_then(|mut file| file.write_all(line.as_bytes()))
        .unwrap_or_else(|error| panic!("append to ${variable}: {error}"));
}

/// Returns true, and records the skip, if this process cannot mount.
///
/// # Panics
/// Instead of returning true, if `LITEFS_TEST_MUST_MOUNT` is set.
pub fn cannot_mount() -> bool {
    const REASON: &str = "mounting needs root and /dev/fuse";
    let is_root = fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0);
    if is_root && Path::new("/dev/fuse").exists() {
        return false;
    }
    assert!(
        std::env::var_os("LITEFS_TEST_MUST_MOUNT").is_none(),
        "{REASON}, and LITEFS_TEST_MUST_MOUNT forbids skipping this test"
    );
    note_skip(REASON);
    true
}

/// Makes a write to a closed connection fail. In a test binary it would otherwise end all tests.
pub fn survive_broken_pipes() {
    // SAFETY: no handler runs, and no test depends on the signal.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
}

/// Unpacks the data directories `primary` and `replica` that LiteFS 0.5 has written.
///
/// # Panics
/// `tar` fails.
#[must_use]
pub fn litefs_0_5_data() -> TempDir {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let archive = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../testdata/litefs-0.5.tar.gz"
    );
    let mut tar = std::process::Command::new("tar");
    let unpacked = tar.args(["-xzf", archive, "-C"]).arg(dir.path()).status();
    assert!(unpacked.expect("run tar").success());
    dir
}
