//! The flag `--backup`, and the question in its place.

use super::*;

#[test]
fn a_plan_without_a_backup_says_what_would_be_lost() {
    let dir = Dir::with(&NODE);
    let report = dir.init("");
    assert!(report.value("backup") == "none" && report.says("lost for good"));
    dir.write(
        "litefs.yml",
        dir.read("litefs.yml") + "backup: {url: 's3://b'}\n",
    );
    assert!(!dir.init("").says("lost for good"));
    assert!(dir.init("--backup s3://other").says("has no effect"));
}

#[test]
fn only_three_machines_that_keep_each_seen_commit_get_the_longer_interval() {
    for (flags, interval) in [
        ("", "10s"),
        ("--target fly --regions iad --files media", "20s"),
        ("--durability async", "1s"),
        ("--regions a", "1s"),
    ] {
        let dir = Dir::with(&NODE);
        dir.init(&format!("--backup 's3://${{BUCKET}}/app' {flags}"));
        let line = format!(
            "backup: {{url: \"s3://${{BUCKET}}/app\", restore: if-empty, interval: {interval}}}\n"
        );
        dir.assert_has("litefs.yml", &[&line]);
        assert_eq!(dir.init("").0["outcome"], "up-to-date");
    }
}

#[test]
fn each_target_has_a_place_for_the_credentials_that_is_not_committed() {
    for (target, place) in [
        (
            "fly",
            "fly secrets set --stage LITEFS_BACKUP_AWS_ACCESS_KEY_ID",
        ),
        ("compose", "litefs.env, which Git ignores"),
        (
            "kubernetes",
            "--from-literal=LITEFS_BACKUP_AWS_ACCESS_KEY_ID",
        ),
        ("systemd", "/etc/litefs.env, with mode 600"),
    ] {
        let dir = Dir::with(&NODE);
        let flags = "--command app --port 3000 --database-env DB --backup s3://b/app";
        let report = dir.init(&format!("--target {target} {flags}"));
        assert!(report.says(place), "{}", report.0);
        assert_eq!(report.says("set-locations b "), target == "fly");
        if target == "compose" {
            for path in [".gitignore", ".dockerignore", "compose.litefs.yml"] {
                dir.assert_has(path, &["litefs.env"]);
            }
        }
    }
}

#[test]
fn a_url_with_a_key_is_neither_shown_nor_stored() {
    let dir = Dir::with(&NODE);
    let error = dir
        .converse("--yes --backup s3://id:KEY@b", None)
        .unwrap_err();
    assert!(error.is_usage() && !error.to_string().contains("KEY"));
    assert!(!dir.path(".litefs").exists());
}

#[test]
fn a_terminal_is_asked_once_for_the_bucket() {
    for (reply, value) in [("s3://b/app", "s3://b/app"), ("", "none")] {
        let dir = Dir::with(&NODE);
        let is_asked = |flags: &str| {
            let replies = std::cell::RefCell::new(vec!["y", reply]);
            let ask = || replies.borrow_mut().pop().unwrap().to_owned();
            let run = dir.converse_with(&format!("--runs-on all {flags}"), Some(&ask));
            run.unwrap().1.contains("Where shall the backup go?")
        };
        assert!(!is_asked("--dry-run") && !is_asked("--json") && !is_asked("--yes"));
        assert!(is_asked("") && !is_asked(""));
        assert_eq!(dir.init("").value("backup"), value);
    }
}

#[test]
fn the_flag_replaces_the_backup_of_litefs_cloud() {
    let own = "exec: app\nproxy: {target: 'localhost:81'}\nbackup:\n  type: litefs-cloud\n";
    let dir = Dir::with(&[NODE[0], ("litefs.yml", own)]);
    dir.init("--backup s3://b/app --config litefs.yml");
    dir.assert_has("litefs.yml", &["backup: {url: \"s3://b/app\""]);
    assert!(!dir.read("litefs.yml").contains("cloud"));
}
