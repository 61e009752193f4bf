//! Runs both commands with real nodes. They need the `litefs` that a build of the workspace makes.

#![expect(clippy::unwrap_used, reason = "a test fails by a panic")]

use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

fn wait_for(what: &str, mut is_so: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !is_so() {
        assert!(Instant::now() < deadline, "waited in vain for: {what}");
        #[expect(clippy::disallowed_methods, reason = "polls other processes")]
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn failover(dir: &std::path::Path, words: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_litefs-bench"));
    command.args(["failover", "--dir"]).arg(dir).args(words);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

fn is_mounted_below(dir: &std::path::Path) -> bool {
    let mounts = std::fs::read_to_string("/proc/mounts").unwrap();
    mounts.contains(&dir.display().to_string())
}

#[test]
#[ignore = "nightly"]
fn failover_measures_and_leaves_nothing() {
    let dir = litefs_testkit::fixture!();
    let words = ["--kills", "1", "--handoffs", "2", "--durability", "quorum"];
    let Output {
        status,
        stdout,
        stderr,
    } = failover(dir.path(), &words).output().unwrap();
    let text = String::from_utf8(stdout).unwrap();
    let error = String::from_utf8(stderr).unwrap();
    assert!(status.success(), "{text}{error}");
    for want in [
        "durability quorum",
        "1 kills",
        "2 handoffs",
        ", failed: 0\n",
        ", missing at the end: 0\n",
    ] {
        assert!(text.contains(want), "{want:?} in\n{text}");
    }
    let rows = text.split("acknowledged rows: ").nth(1).unwrap();
    assert!(
        rows.split(',').next().unwrap().parse::<u64>().unwrap() > 20,
        "{text}"
    );
    assert!(!is_mounted_below(dir.path()));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn start_gets_only_good_responses_from_empty_nodes_and_leaves_nothing() {
    let dir = litefs_testkit::fixture!();
    let mut command = Command::new(env!("CARGO_BIN_EXE_litefs-bench"));
    command.args(["start", "--starts", "2", "--mib", "2", "--dir"]);
    let output = command.arg(dir.path()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(text.matches("ms: min").count(), 2, "{text}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

/// Processes whose command line has a text.
fn processes_of(text: &str) -> usize {
    let all = std::fs::read_dir("/proc").unwrap();
    all.filter_map(|entry| std::fs::read(entry.ok()?.path().join("cmdline")).ok())
        .filter(|line| String::from_utf8_lossy(line).contains(text))
        .count()
}

#[test]
fn failover_that_is_interrupted_or_killed_ends_its_nodes() {
    litefs_testkit::require_mount!();
    for signal in [libc::SIGINT, libc::SIGKILL] {
        let dir = tempfile::tempdir().unwrap();
        let place = dir.path().display().to_string();
        let mut child = failover(dir.path(), &["--kills", "1000"]).spawn().unwrap();
        wait_for("nodes to run", || {
            let mounts = std::fs::read_to_string("/proc/mounts").unwrap();
            mounts.matches(&place).count() == 3
        });
        let pid = i32::try_from(child.id()).unwrap();
        // SAFETY: the child is ours and not yet waited for.
        unsafe { libc::kill(pid, signal) };
        child.wait().unwrap();
        wait_for("nodes to end", || processes_of(&place) == 0);
        assert!(!is_mounted_below(dir.path()), "{signal}");
        if signal == libc::SIGINT {
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        }
    }
}
