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

#[test]
fn the_state_of_release_0944188_opens_and_a_newer_one_is_refused() {
    let old = r#"{"databases": ["jobs"], "directories": ["media"], "files": [".key"],
        "databases-in-paths": [], "left-out": [], "local": [], "port": 7000, "primary-only": true}"#;
    let state = crate::State::parse(Some(old)).unwrap();
    assert_eq!((state.port, &*state.databases[0]), (Some(7000), "jobs"));
    let new = state.to_text().unwrap();
    assert_eq!(crate::State::parse(Some(&new)).unwrap(), state);
    let newer = new.replace("\"version\": 2", "\"version\": 3, \"more\": 1");
    let refusal = crate::State::parse(Some(&newer)).unwrap_err();
    assert!(refusal.to_string().contains("a newer litefs"));
}

const TRIED: (&str, &str) = (
    STATE_PATH,
    r#"{"command": "npm run dev", "setup": "npm run db:push", "port": 5173,
        "databases": ["prisma/dev.db"], "unused": ["old.db"],
        "variables": {"DATABASE_URL": "file:./dev.db", "PATH": "tools:/bin"}}"#,
);

#[test]
fn the_command_the_port_the_setup_and_the_variables_of_dev_count_and_a_refuted_guess_goes() {
    let dir = Dir::with(&[TRIED, ("db.js", "new Database('old.db')")]);
    let report = dir.init("");
    for (topic, value) in [
        ("command", "npm run dev"),
        ("port", "5173"),
        ("migrate", "npm run db:push"),
        ("database", "/litefs/dev.db"),
    ] {
        assert_eq!(report.value(topic), value);
    }
    assert!(report.value("unused") == "old.db" && !report.says("a guess"));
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
fn a_database_that_production_has_elsewhere_keeps_one_path() {
    for (variable, name) in [
        ("DATABASE_URL=file:/data/shop.db", "/litefs/shop.db"),
        ("STORE=/data/dev.db", "/litefs/dev.db"),
    ] {
        let image = format!("FROM node\nENV {variable}\n");
        let dir = Dir::with(&[TRIED, ("Dockerfile", &image)]);
        let report = dir.init("");
        assert_eq!(report.value("database"), name);
        assert!(!report.says("a guess") && !report.says("becomes a link"));
    }
    let seen = r#"{"command": "bin/rails s", "databases": ["db/development.sqlite3"]}"#;
    let settings = "adapter: sqlite3\nproduction:\n  database: db/production.sqlite3\n";
    let rails = [
        ("Gemfile", "gem 'rails'"),
        ("config/database.yml", settings),
    ];
    let dir = Dir::with(&[(STATE_PATH, seen), rails[0], rails[1]]);
    assert_eq!(dir.init("").value("database"), "/litefs/production.sqlite3");
}

#[test]
fn an_operator_of_the_shell_is_no_part_of_a_databases_name() {
    for script in [
        "a sqlite:///x.db; b sqlite:///x.db&&c x.db",
        "(a x.db)|b 'file:x.db?a=1&b=2' >log",
    ] {
        let command = crate::quote::shell(&format!("sh -c {}", crate::quote::shell(script)));
        let report = Dir::with(&[PLAIN]).init(&format!("--command {command}"));
        assert_eq!(report.value("database"), "/litefs/x.db", "{script}");
    }
}

#[test]
fn a_guess_does_not_read_as_a_fact_or_as_a_path() {
    let source = "url = f\"sqlite:///{name}\"\nMEDIA_ROOT = BASE_DIR / 'var/pictures'\n";
    let dir = Dir::with(&[PLAIN, ("app.py", source), ("requirements.txt", "django")]);
    let report = dir.init("");
    assert!(!report.says("--database '{name}'"));
    assert!(report.says("any uploads there are") && !report.says("so uploads are"));
}

#[test]
fn the_database_in_the_settings_that_productions_command_names_is_replicated() {
    let image = "FROM python\nEXPOSE 80\nCMD serve -c conf/production.ini\n";
    let settings = "# url = sqlite:///old.db\r\nurl = sqlite:///%(here)s/live.db\r\n";
    let dir = Dir::with(&[
        TRIED,
        ("Dockerfile", image),
        ("conf/production.ini", settings),
    ]);
    assert_eq!(
        dir.init("").value("database"),
        "/litefs/dev.db, /litefs/live.db"
    );
    dir.assert_has("Dockerfile", &["/litefs/live.db conf/live.db"]);
}
