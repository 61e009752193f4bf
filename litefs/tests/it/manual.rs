//! Runs the commands of the manual as they stand there, against real nodes.
//!
//! The scripts in `manual/` set the scene and check the outcome. `docs_tests` in the library
//! checks that they leave out no command.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::find_program;

fn top() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Prepares a script with its own network, mounts and processes. The manual's ports are free there,
/// and nothing outlives the script. `litefs` and `programs` are in its `PATH`.
fn isolated(shell: &str, script: &str, dir: &Path, programs: &[PathBuf]) -> Command {
    let litefs = PathBuf::from(env!("CARGO_BIN_EXE_litefs"));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = [&litefs].into_iter().chain(programs);
    let dirs = dirs.map(|program| program.parent().unwrap().to_owned());
    let path = std::env::join_paths(dirs.chain(std::env::split_paths(&path))).unwrap();
    let mut command = Command::new("unshare");
    command
        .args(["--net", "--mount", "--pid", "--fork"])
        .args(["--mount-proc", "--kill-child"])
        .args(["timeout", "180", shell, "-euc"])
        .arg(format!("ip link set lo up\n{script}"))
        .env_clear()
        .env("PATH", path)
        .env("TOP", top())
        .current_dir(dir);
    command
}

/// Runs a script that must succeed, and returns its output. Returns `None` if the test is skipped.
fn run(shell: &str, script: &str, dir: &Path, needs: &[&str]) -> Option<String> {
    let probe = isolated(shell, "", dir, &[]).output();
    if !probe.is_ok_and(|done| done.status.success()) {
        litefs_testkit::note_skip("needs unshare and ip");
        return None;
    }
    let find = |name: &&str| find_program(name, &name.to_uppercase());
    let programs: Vec<PathBuf> = needs.iter().map(find).collect::<Option<_>>()?;
    let done = isolated(shell, script, dir, &programs).output().unwrap();
    let stdout = String::from_utf8_lossy(&done.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success(), "{}\n{stdout}\n{stderr}", done.status);
    Some(stdout)
}

/// Runs `manual/NAME.sh`, with a trace that shows which command failed.
fn follow(name: &str, needs: &[&str]) {
    let dir = litefs_testkit::fixture!();
    let scripts = "\"$TOP\"/litefs/tests/it/manual";
    let script = format!("set -xo pipefail; . {scripts}/common.sh; . {scripts}/{name}.sh");
    run("bash", &script, dir.path(), needs);
}

fn assert_empty(dir: &Path) {
    let left: Vec<_> = fs::read_dir(dir).unwrap().collect();
    assert!(left.is_empty(), "{left:?} stays");
}

#[test]
#[ignore = "nightly"]
fn the_quick_start_works_as_it_stands_in_the_manual() {
    let dir = litefs_testkit::fixture!();
    let page = fs::read_to_string(top().join("docs/start/quick-start.md")).unwrap();
    let blocks = page.split("```sh\n").skip(1);
    let script: String = blocks
        .map(|block| block.split("```").next().unwrap())
        .collect();
    if let Some(output) = run("sh", &script, dir.path(), &["sqlite3"]) {
        assert!(output.ends_with("\nhello\n"), "{output}");
        assert_empty(dir.path());
    }
}

#[test]
#[ignore = "nightly"]
fn the_demo_survives_the_death_of_its_primary_and_leaves_nothing() {
    let dir = litefs_testkit::fixture!();
    if !top().join("target/tools/apps/python/bin/python").exists() {
        litefs_testkit::skip!("no target/tools/apps/python: see what `make tools` says");
    }
    let script = r#"LITEFS=$(command -v litefs) TMPDIR=$PWD "$TOP/scripts/demo""#;
    if let Some(output) = run("sh", script, dir.path(), &["sqlite3", "python3"]) {
        for begin in ["Killed ", "Handed over to ", "Cut "] {
            let line = output.lines().find(|line| line.starts_with(begin));
            let loses_nothing = |line: &str| line.contains("go on in") && line.contains(" 0 of ");
            assert!(line.is_some_and(loses_nothing), "{begin}: {output}");
        }
        assert_empty(dir.path());
    }
}

#[test]
#[ignore = "nightly"]
fn the_commands_for_operating_a_cluster_work() {
    follow("operations", &["sqlite3"]);
}

#[test]
#[ignore = "nightly"]
fn the_commands_for_migrations_and_jobs_work() {
    follow("jobs", &["sqlite3", "python3"]);
}

#[test]
fn verify_names_inverted_pages_and_the_manual_brings_their_rows_back() {
    follow("inverted-pages", &["sqlite3", "python3"]);
}

#[test]
fn the_commands_for_diverged_transactions_bring_a_row_back() {
    follow("diverged", &["sqlite3"]);
}

#[test]
#[ignore = "nightly"]
fn the_commands_for_backups_restore_a_deleted_row() {
    follow("backups", &["litestream", "sqlite3", "curl"]);
}

#[test]
#[ignore = "nightly"]
fn the_cost_is_predicted_from_a_description_and_from_counters() {
    follow("cost", &["sqlite3", "python3", "iconv"]);
}

#[test]
fn the_commands_for_a_secret_and_a_token_work() {
    follow("security", &["sqlite3", "curl"]);
}

#[test]
#[ignore = "nightly"]
fn the_doctor_finds_the_traps_of_a_file_and_of_a_machine() {
    follow("traps", &["cc", "setpriv", "prlimit"]);
}

#[test]
#[ignore = "nightly"]
fn the_doctor_finds_nothing_in_a_healthy_cluster_and_then_each_trap() {
    follow("doctor", &["sqlite3", "python3", "curl"]);
}

#[test]
#[ignore = "nightly"]
fn the_doctor_says_what_far_voters_cost() {
    follow("distance", &[]);
}

#[test]
#[ignore = "nightly"]
fn the_doctor_names_a_program_that_waits_much_for_far_voters() {
    follow("waits", &["sqlite3"]);
}

#[test]
#[ignore = "nightly"]
fn a_local_cluster_runs_a_program_for_a_user_who_is_not_root() {
    follow(
        "dev",
        &["sqlite3", "python3", "curl", "setpriv", "fusermount3"],
    );
}

#[test]
#[ignore = "nightly"]
fn a_local_cluster_runs_what_init_wrote_and_names_the_programs_traps() {
    follow("dev_project", &["python3", "curl"]);
}

#[test]
#[ignore = "nightly"]
fn the_uploads_of_a_project_reach_every_region() {
    follow("dev_files", &["python3", "curl"]);
}

#[test]
fn dev_takes_the_database_of_a_directory_outside_the_project() {
    follow("dev_absolute", &["python3", "curl"]);
}

#[test]
fn files_are_restored_as_the_manual_says() {
    follow("files", &[]);
}

#[test]
fn the_files_of_init_have_no_finding_and_their_node_watches_as_process_1() {
    follow("init", &["python3"]);
}

#[test]
#[ignore = "nightly"]
fn dev_rehearses_a_good_deploy_and_undoes_a_bad_one() {
    follow("dev_deploy", &["sqlite3", "python3", "curl"]);
}

#[test]
fn as_process_1_a_node_names_state_outside_the_mount_until_it_is_linked() {
    follow("state", &["python3"]);
}

#[test]
fn among_other_processes_a_node_names_state_outside_the_mount_until_it_is_linked() {
    follow("state_on_host", &["python3"]);
}

#[test]
#[ignore = "nightly"]
fn dev_without_root_learns_the_state_of_a_program_and_init_takes_it() {
    follow("dev_state", &["python3", "curl", "setpriv", "fusermount3"]);
}

#[test]
fn dev_begins_with_a_projects_data_and_init_asks_nothing_that_it_has_seen() {
    follow("dev_starter", &["python3", "curl"]);
}

#[test]
fn dev_finds_the_port_of_a_site_among_others_and_a_404_is_no_page() {
    follow("dev_ports", &["python3", "curl", "sqlite3"]);
}

#[test]
#[ignore = "nightly"]
fn uploads_outside_the_mount_are_remembered_after_a_kill_and_a_run_without_any() {
    follow("dev_left_outside", &["python3", "curl"]);
}

#[test]
fn dev_finishes_a_move_that_was_interrupted() {
    follow("dev_interrupted_move", &["python3", "curl"]);
}
