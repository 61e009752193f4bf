//! What `litefs dev` has seen, and how that adds up with flags.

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
            "# databases: [\"home/.shop/**\"]",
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
fn state_that_dev_has_left_outside_the_mount_is_named_until_it_is_replicated() {
    let seen = r#"{"outside": ["sessions/", "thumbs/"], "local": ["thumbs"]}"#;
    let dir = Dir::with(&[PLAIN, (STATE_PATH, seen)]);
    let report = dir.init("--database a.db");
    assert!(report.says("write sessions/ outside") && !report.says("write thumbs/"));
    assert!(!dir.init("--files sessions").says("outside the mount"));
}

#[test]
fn only_the_user_leaves_files_of_a_directory_out() {
    let seen = r#"{"directories": ["share"], "databases": ["a.db"], "local": ["share/cache"]}"#;
    let dir = Dir::with(&[PLAIN, (STATE_PATH, seen)]);
    dir.init("");
    dir.assert_has("litefs.yml", &[r#"except: ["share/cache"] "#]);
    assert_eq!(dir.init("").0["outcome"], "up-to-date");
}

#[test]
fn the_plan_has_the_placement_and_the_workers_that_dev_has_run() {
    let seen = r#"{"databases": ["a.db"], "runs-on": "all", "workers": ["jobs: work"]}"#;
    let dir = Dir::with(&[PLAIN, (STATE_PATH, seen)]);
    let state = crate::State::parse(Some(seen)).unwrap();
    let draft = crate::draft(dir.0.path(), &Fake, state).unwrap();
    assert!(draft.why_once.is_none() && draft.workers[0].1 == ["work"]);
    let report = dir.init("");
    assert_eq!(
        [report.value("runs-on"), report.value("worker")],
        ["all", "jobs: work"]
    );
}

#[test]
fn dev_gets_the_links_and_variables_of_each_target() {
    for target in ["compose", "systemd"] {
        let dir = Dir::with(&[("Dockerfile", "FROM python\nWORKDIR /app\n")]);
        dir.init(&format!(
            "--target {target} --port 8000 --command app --database 'my data/site.db'"
        ));
        let draft = crate::draft(dir.0.path(), &Fake, crate::State::default()).unwrap();
        let link = ("/litefs/site.db".to_owned(), "my data/site.db".to_owned());
        assert_eq!(
            (draft.links, &*draft.variables["PORT"]),
            (vec![link], "8000")
        );
    }
}

#[test]
fn a_command_that_takes_its_port_from_the_variable_needs_no_flag() {
    let dir = Dir::with(&[("Dockerfile", "FROM debian\nCMD app --listen $PORT\n")]);
    assert_eq!(dir.init("--database a.db").value("port"), "8000");
    dir.assert_has("Dockerfile", &["PORT=8000"]);
}

#[test]
fn databases_add_up_until_the_user_drops_them() {
    let dir = Dir::with(&[PLAIN]);
    dir.init("--database a.db");
    let all = dir.init("--database b.db").value("database");
    assert_eq!(all, "/litefs/a.db, /litefs/b.db");
    let report = dir.init("--database none --database b.db");
    assert_eq!(report.value("database"), "/litefs/b.db");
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
fn uploads_of_elixir_are_linked_in_a_release_of_any_version() {
    let dir = Dir::with(&[NODE[0], ("mix.exs", "[app: :shop, version: \"1\"]")]);
    dir.init("--files priv/static/uploads");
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

#[test]
fn the_state_of_release_0944188_opens_and_a_newer_one_is_refused() {
    let old = r#"{"databases": ["jobs"], "directories": ["media"], "files": [".key"],
        "databases-in-paths": [], "left-out": [], "local": [], "port": 7000, "primary-only": true}"#;
    let state = crate::State::parse(Some(old)).unwrap();
    assert_eq!((state.port, &*state.databases[0]), (Some(7000), "jobs"));
    assert_eq!(state.runs_on.as_deref(), Some("primary"));
    let new = state.to_text().unwrap();
    assert_eq!(crate::State::parse(Some(&new)).unwrap(), state);
    let newer = new.replace("\"version\": 3", "\"version\": 4, \"more\": 1");
    let refusal = crate::State::parse(Some(&newer)).unwrap_err();
    assert!(refusal.to_string().contains("a newer litefs"));
}

const TRIED: (&str, &str) = (
    STATE_PATH,
    r#"{"version": 2, "primary-only": false, "left-out": [],
        "command": "npm run dev", "setup": "npm run db:push", "port": 5173,
        "databases": ["prisma/dev.db"], "unused": ["old.db"],
        "variables": {"DATABASE_URL": "file:./dev.db", "PATH": "tools:/bin"}}"#,
);

#[test]
fn the_command_the_port_the_setup_and_the_variables_of_dev_count() {
    let dir = Dir::with(&[TRIED]);
    let report = dir.init("");
    for (topic, value) in [
        ("command", "npm run dev"),
        ("port", "5173"),
        ("migrate", "npm run db:push"),
        ("database", "/litefs/dev.db"),
    ] {
        assert_eq!(report.value(topic), value);
    }
    let variables = ["DATABASE_URL=file:./dev.db", "PATH=tools:/bin"];
    dir.assert_has(".litefs/litefs.conf", &variables);
}

#[test]
fn a_command_for_production_beats_that_of_dev_and_has_its_own_port() {
    let package = r#"{"scripts": {"start": "next start"}, "dependencies": {"next": "16"}}"#;
    let image = ("Dockerfile", "FROM node\n");
    let dir = Dir::with(&[TRIED, image, ("package.json", package), ("fly.toml", "")]);
    let report = dir.init("");
    assert_eq!(report.value("command"), "npm start");
    assert_eq!(report.value("port"), "3000");
    assert!(!report.says("PATH=tools"));
    dir.assert_has("fly.toml", &["file:./dev.db"]);
    assert_eq!(dir.init("").0["outcome"], "up-to-date");
}

#[test]
fn a_variable_that_dev_has_seen_leads_the_database_of_production_into_the_mount() {
    let seen = r#"{"variables": {"DATABASE_PATH": "/litefs/app.db"}}"#;
    let image = format!("{}ENV DATABASE_PATH=/data/shop.db\n", PLAIN.1);
    let dir = Dir::with(&[(STATE_PATH, seen), ("Dockerfile", &image)]);
    assert_eq!(dir.init("").value("database"), "/litefs/shop.db");
    assert_eq!(dir.init("").0["outcome"], "up-to-date");
}

#[test]
fn the_database_of_rails_for_development_is_not_that_of_production() {
    let seen = r#"{"command": "bin/rails s", "databases": ["db/development.sqlite3"]}"#;
    let dir = Dir::with(&[(STATE_PATH, seen), ("Gemfile", "gem 'rails'")]);
    assert_eq!(dir.init("").value("state"), "?");
    dir.write(
        "config/database.yml",
        "production: {database: db/production.sqlite3}",
    );
    assert_eq!(dir.init("").value("database"), "/litefs/production.sqlite3");
}

#[test]
fn a_trial_with_dev_drops_no_worker_and_runs_no_timer_twice() {
    let dir = Dir::with(&[
        NODE[0],
        ("package.json", r#"{"dependencies": {"node-cron": "4"}}"#),
        ("Procfile", "jobs: node jobs.js\n"),
        (
            STATE_PATH,
            r#"{"runs-on": "all", "workers": ["mail: send"]}"#,
        ),
    ]);
    let report = dir.init("");
    assert_eq!(report.value("worker"), "mail: send, jobs: node jobs.js");
    assert_eq!(report.value("runs-on"), "primary");
}

#[test]
fn none_drops_only_what_came_before_it() {
    let dir = Dir::with(&[PLAIN]);
    dir.init("--database none --database a.db");
    dir.init("--database-env DB");
    dir.assert_has("Dockerfile", &["/litefs/a.db a.db", "DB=/litefs/a.db"]);
}

#[test]
fn a_start_script_with_its_own_path_for_a_moved_database_is_named() {
    for (line, is_named) in [
        ("[ -e /data/a.db ] || seed", true),
        ("seed ${DB:-a.db}", false),
    ] {
        let dir = Dir::with(&[PLAIN, ("start.sh", line)]);
        let report = dir.init("--command 'sh start.sh' --database-env DB --database a.db");
        assert_eq!(report.says("start.sh has its own path"), is_named);
    }
}

#[test]
fn dev_gets_no_port_that_the_program_may_not_have() {
    let state = crate::State::parse(Some(r#"{"command": "app"}"#)).unwrap();
    let draft = crate::draft(Dir::with(&[]).0.path(), &Fake, state).unwrap();
    assert_eq!(draft.port, None);
}
