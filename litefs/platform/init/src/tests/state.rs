//! What `litefs dev` has seen, and how that adds up with flags and guesses.

use super::*;
use crate::STATE_PATH;

const PLAIN: (&str, &str) = ("Dockerfile", "FROM debian\nEXPOSE 3000\nCMD [\"app\"]\n");

#[test]
fn what_dev_has_seen_needs_no_flag() {
    let seen = "\u{feff}{\"directories\": [\"~/.shop\"], \"files\": [\"version\"],\r\n\
        \"databases-in-paths\": [\"home/.shop/**\"], \"local\": [\"thumbs\"]}";
    let dir = Dir::with(&[PLAIN, (STATE_PATH, seen)]);
    dir.init("--user app:app");
    let link = "link '~app/.shop' /litefs/home/.shop";
    dir.assert_has(
        "litefs.yml",
        &[
            link,
            "link --file version /litefs/version",
            "db: [\"home/.shop/**\"]",
            "state:thumbs",
        ],
    );
    assert_eq!(dir.init("").0["outcome"], "up-to-date");
    dir.write(STATE_PATH, "{\"directorys\": []}");
    assert!(
        dir.converse("", None)
            .unwrap_err()
            .to_string()
            .starts_with(STATE_PATH)
    );
}

#[test]
fn a_directory_that_dev_has_seen_lacks_only_the_logs_that_its_program_writes() {
    let seen = r#"{"directories": ["share", "~/.shop"], "databases": ["a.db"],
        "left-out": ["~/.shop/logs/**"]}"#;
    let dir = Dir::with(&[PLAIN, (STATE_PATH, seen)]);
    dir.init("");
    dir.assert_has("litefs.yml", &[r#"except: ["home/.shop/logs/**"]"#]);
    assert_eq!(dir.init("").0["outcome"], "up-to-date");
}

#[test]
fn a_command_that_takes_its_port_from_the_variable_needs_no_flag() {
    let dir = Dir::with(&[("Dockerfile", "FROM debian\nCMD app --listen $PORT\n")]);
    assert_eq!(dir.init("--database a.db").value("port"), "8000");
    dir.assert_has("Dockerfile", &["PORT=8000"]);
}

#[test]
fn databases_add_up_until_the_user_drops_them() {
    let dir = Dir::with(&[PLAIN, ("app.py", "sqlite3.connect('shop.db')")]);
    assert!(dir.init("").says("a guess from app.py:1"));
    dir.init("--database a.db");
    let all = dir.init("--database b.db").value("database");
    assert_eq!(all, "/litefs/a.db, /litefs/b.db, /litefs/shop.db");
    let report = dir.init("--database none --database b.db");
    assert!(
        report.value("database") == "/litefs/b.db" && report.says("drops the database shop.db")
    );
}

#[test]
fn a_second_database_does_not_take_the_variable_of_the_first() {
    for first in ["", "--database app.db"] {
        let dir = Dir::with(&[PLAIN]);
        dir.init(&format!("--database-env DB {first}"));
        dir.init("--database queue.db");
        dir.assert_has(
            "Dockerfile",
            &["DB=/litefs/app.db", "/litefs/queue.db queue.db"],
        );
    }
}

#[test]
fn a_variable_that_is_appended_to_a_directory_is_left_alone() {
    let dir = Dir::with(&[
        PLAIN,
        (
            "db.js",
            "path.join(__dirname, env('STORE', '.tmp/data.db'))",
        ),
    ]);
    assert_eq!(dir.init("").value("database"), "?");
    dir.write(STATE_PATH, "{\"databases\": [\".tmp/data.db\"]}");
    assert!(!dir.init("").says("STORE"));
    dir.assert_has("Dockerfile", &["/litefs/data.db .tmp/data.db"]);
}

#[test]
fn uploads_of_elixir_are_linked_in_a_release_of_any_version() {
    let dir = Dir::with(&[
        NODE[0],
        ("mix.exs", "[app: :shop, version: \"1\"]"),
        ("priv/static/uploads/.keep", ""),
    ]);
    dir.init("");
    dir.assert_has(
        "litefs.yml",
        &["'lib/shop-*/priv/static/uploads' /litefs/priv/static/uploads"],
    );
}

#[test]
fn a_worker_of_fly_takes_its_files_to_the_nodes() {
    let fly = "[processes]\nweb = 'a'\njobs = 'b'\n[[files]]\nguest_path = '/key'\nprocesses = ['jobs']\n";
    let dir = Dir::with(&[NODE[0], ("fly.toml", fly)]);
    dir.init("");
    dir.assert_has("fly.toml", &["'/key'\nprocesses = [\"web\"]"]);
}

#[test]
fn a_database_does_not_replace_another_of_the_same_name() {
    let dir = Dir::with(&[PLAIN]);
    dir.init("--database main/data.db");
    assert!(dir.init("--database jobs/data.db").says("named alike"));
}

#[test]
fn a_flag_hides_no_other_database_of_the_same_name() {
    let files = [PLAIN, (STATE_PATH, r#"{"databases": ["data.db"]}"#)];
    let plan = |flags| Dir::with(&files).init(flags);
    assert_eq!(
        plan("--database ./data.db").value("database"),
        "/litefs/data.db"
    );
    assert!(plan("--database jobs/data.db").says("named alike"));
}

#[test]
fn a_placeholder_of_dev_gets_a_warning() {
    let warns = |flags| Dir::with(&[PLAIN]).init(flags).says("fills in {port}");
    assert!(warns("--database a.db --command 'app :{port}'"));
    assert!(!warns("--database a.db --command 'app :${port}'"));
}
