//! Each deployed release runs, and no node is ready unless a release serves.

use super::*;

fn roll(site: &mut Site, release: &str) {
    for i in (0..site.cluster.nodes.len()).rev() {
        site.replace(i, release);
        site.until_healthy(i);
    }
}

#[test]
fn a_rollback_after_a_cancelled_fix_serves_and_only_the_newest_release_migrates() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 3, USUAL, "v1");
    roll(&mut site, "v2");
    site.replace(2, "boots");
    site.until_at("boots");
    roll(&mut site, "v1");
    assert_eq!(site.post(0), "v1 2");
    roll(&mut site, "v2");
    assert_eq!(site.migrations(), "v1 v2 boots v2 ");
}

#[test]
fn a_stop_ends_a_migration_that_has_not_written_and_is_no_failure() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 3, USUAL, "v1");
    site.replace(2, "renames-reads");
    site.until_at("reads");
    let mut daemon = site.cluster.nodes[2].child.take().unwrap();
    let pid = rustix::process::Pid::from_child(&daemon);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    assert_eq!(daemon.wait().unwrap().code(), Some(0));
    assert_eq!(site.post(0), "v1 2");
    assert_eq!(site.migrations(), "v1 ");
}

#[test]
fn a_restart_tries_a_failed_release_again_and_nothing_else_does_while_another_serves() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 3, USUAL, "v1");
    std::fs::write(dir.path().join("outage"), "").unwrap();
    site.replace(2, "needs");
    site.until_stage(2, "failed");
    std::fs::remove_file(dir.path().join("outage")).unwrap();
    assert_eq!(site.post(0), "v1 2");
    assert_eq!(site.get(2, "/litefs/health").status, 503);
    site.replace(2, "needs");
    site.until_healthy(2);
    assert_eq!(site.post(0), "needs 3");
}

#[test]
fn one_machine_keeps_trying_a_release_that_an_outage_has_failed() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 1, USUAL, "v1");
    std::fs::write(dir.path().join("outage"), "").unwrap();
    site.replace(0, "renames-needs");
    site.until_stage(0, "failed");
    std::fs::remove_file(dir.path().join("outage")).unwrap();
    site.until_healthy(0);
    assert_eq!(site.post(0), "renames-needs 2");
    site.until_files(0, true);
}

#[test]
fn other_settings_get_a_trial_on_the_first_node_only() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 3, LONELY, "v1");
    site.replace(2, "v1+crashes");
    site.until_stage(2, "failed");
    assert_eq!(site.post(2), "v1 2");
    assert_eq!(site.get(2, "/litefs/health").status, 503);
    roll(&mut site, "v1");
    roll(&mut site, "v1+module");
    assert_eq!(site.post(0), "v1+module 3");
    assert_eq!(site.migrations(), "v1 v1+crashes v1 v1+module ");
}

#[test]
fn the_next_start_after_an_import_migrates_and_no_later_one() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 3, USUAL, "v1");
    let file = dir.path().join("staging.db");
    let staging = rusqlite::Connection::open(&file).unwrap();
    staging.execute_batch("create table notes(body)").unwrap();
    let words = ["import", "--name", "app.db", file.to_str().unwrap()];
    crate::cli_cluster::succeeds(&site.cluster.nodes[0], &words);
    assert_eq!(site.migrations(), "v1 ");
    roll(&mut site, "v1");
    assert_eq!(site.migrations(), "v1 v1 ");
}

#[test]
fn no_node_of_a_first_deploy_is_ready_before_the_primarys_program_answers() {
    let dir = litefs_testkit::fixture!();
    let site = Site::spawn_all(dir.path(), 3, LONELY, "boots");
    site.until_at("boots");
    for i in 0..3 {
        site.until_stage(i, "current");
        assert_eq!(site.get(i, "/litefs/health").status, 503);
    }
    site.go();
    (0..3).for_each(|i| site.until_healthy(i));
}

#[test]
#[ignore = "nightly"]
fn an_old_node_that_starts_without_the_current_release_serves_until_that_returns() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 3, USUAL, "v1");
    site.replace(2, "adds");
    site.until_healthy(2);
    site.cluster.nodes[2].stop();
    wait_for("the fault", || site.get(1, "/litefs/health").status == 503);
    site.replace(0, "v1");
    let began = std::time::Instant::now();
    wait_for("half of the absence", || {
        assert_eq!(site.get(0, "/litefs/health").status, 503);
        began.elapsed() > Duration::from_secs(20)
    });
    site.until_healthy(0);
    assert_eq!(site.post(1), "v1 2");
    site.spawn(2, "adds");
    site.until_healthy(2);
    assert_eq!(site.post(1), "adds 3");
}
