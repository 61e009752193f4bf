//! The quick start of the manual, typed as it stands there.

use std::fs;
use std::path::Path;
use std::process::Command;

/// Runs a script with a network, mounts and processes of its own: ports of the manual are free
/// there, and nothing stays.
fn alone(script: &str, dir: &Path) -> Command {
    let litefs = Path::new(env!("CARGO_BIN_EXE_litefs"));
    let path = std::env::var("PATH").unwrap_or_default();
    let mut command = Command::new("unshare");
    command
        .args([
            "--net",
            "--mount",
            "--pid",
            "--fork",
            "--mount-proc",
            "--kill-child",
        ])
        .args(["timeout", "120", "sh", "-euc"])
        .arg(format!("ip link set lo up\n{script}"))
        .env(
            "PATH",
            format!("{}:{path}", litefs.parent().unwrap().display()),
        )
        .current_dir(dir);
    command
}

#[test]
fn the_quick_start_works_as_it_stands_in_the_manual() {
    let dir = testkit::fixture!();
    if !alone("ip link show lo", dir.path())
        .output()
        .is_ok_and(|done| done.status.success())
    {
        testkit::skip!("needs unshare and ip");
    }
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/quick-start.md");
    let page = fs::read_to_string(page).unwrap();
    let blocks = page.split("```sh\n").skip(1);
    let script: String = blocks
        .map(|block| block.split("```").next().unwrap())
        .collect();
    let done = alone(&script, dir.path()).output().unwrap();
    let said = String::from_utf8_lossy(&done.stdout);
    let complaints = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success(), "{said}\n{complaints}");
    assert!(
        said.ends_with("hello\nstill here\n"),
        "{said}\n{complaints}"
    );
    let left: Vec<_> = fs::read_dir(dir.path()).unwrap().collect();
    assert!(left.is_empty(), "{left:?} stays");
}
