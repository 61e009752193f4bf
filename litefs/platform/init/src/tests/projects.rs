//! What the command finds in projects of each kind.

use super::{Dir, NODE};

const PLAIN: (&str, &str) = ("Dockerfile", "FROM debian\nEXPOSE 3000\nCMD [\"app\"]\n");

#[test]
fn a_variable_keeps_its_scheme_and_its_query() {
    let dir = Dir::with(&NODE);
    dir.replace("Dockerfile", "/litefs/", "/data/");
    dir.init("--database-env DATABASE_URL");
    dir.assert_has(
        "Dockerfile",
        &["ENV DATABASE_URL='file:/litefs/shop.db?mode=rwc'"],
    );
    dir.assert_has("litefs.yml", &["# databases: [\"shop.db\"]"]);
}

#[test]
fn rails_gets_its_user_and_a_migration() {
    let dir = Dir::with(&[
        (
            "Dockerfile",
            "FROM ruby\nUSER 1000:1000\nENTRYPOINT [\"in\"]\nCMD [\"rails\", \"s\"]",
        ),
        ("Gemfile", "gem 'rails'\n"),
        ("package.json", r#"{"dependencies": {"yjs": "13"}}"#),
    ]);
    assert_eq!(dir.init("--files storage").value("runs-on"), "all");
    dir.assert_has("Dockerfile", &["USER 0:0"]);
    let migration = "exec.sh bin/rails db:prepare\"\n    if-candidate: true";
    dir.assert_has("litefs.yml", &[migration, "exec.sh in rails s", "/cable"]);
    dir.assert_has(".litefs/exec.sh", &["user=1000:1000"]);
}

#[test]
fn each_framework_reveals_its_migration() {
    let laravel = r#"{"require": {"laravel/framework": "12"}}"#;
    let cases: [(&[_], _); 5] = [
        (
            &[("manage.py", "import django")],
            "python3 manage.py migrate --noinput",
        ),
        (&[("composer.json", laravel)], "php artisan migrate --force"),
        (
            &[
                ("mix.exs", "{:phoenix, \"~> 1\"}"),
                ("rel/overlays/bin/migrate", ""),
            ],
            "bin/migrate",
        ),
        (
            &[NODE[1], ("prisma/migrations/1.sql", "")],
            "npx prisma migrate deploy",
        ),
        (&[("go.mod", "")], "none"),
    ];
    for (files, migration) in cases {
        let dir = Dir::with(&[files, &[PLAIN]].concat());
        assert_eq!(dir.init("--volume /data").value("migrate"), migration);
    }
}

#[test]
fn a_start_script_runs_as_one_copy_and_keeps_its_migration() {
    for (start, nodes, migration) in [
        ("./entrypoint.sh", "primary", "none"),
        ("supervisord -n", "primary", "none"),
        (
            "./entrypoint.sh gunicorn a",
            "all",
            "python3 manage.py migrate --noinput",
        ),
    ] {
        let dir = Dir::with(&[PLAIN, ("manage.py", "import django")]);
        let report = dir.init(&format!("--volume /data --command '{start}'"));
        assert_eq!(
            [report.value("runs-on"), report.value("migrate")],
            [nodes, migration]
        );
    }
}

#[test]
fn no_path_and_no_variable_comes_from_source_code() {
    let dir = Dir::with(&[
        PLAIN,
        ("manage.py", "import django"),
        ("site/settings.py", "'NAME': BASE_DIR / 'db.sqlite3',"),
        ("db.py", "connect(os.environ['DATABASE_PATH'])"),
        ("uploads/a.png", ""),
    ]);
    let report = dir.init("");
    assert!(report.value("state") == "?" && report.says("--volume DIR"));
    let report = dir.init("--volume /data");
    assert_eq!(report.0["outcome"], "written");
    for part in [
        "db.sqlite3",
        "DATABASE_PATH",
        "uploads are",
        "/litefs/media",
    ] {
        assert!(!report.says(part), "{part}");
    }
}

#[test]
fn a_database_of_the_deployment_that_is_not_replicated_is_a_stop() {
    for (line, flag) in [
        ("ENV DB=file:/data/a.db", "--volume /data"),
        ("ENV DB='Data Source=/data/a.db'", "--volume /data"),
        ("CMD app --db=/app/a.db", "--database /app/a.db"),
        ("CMD a sqlite:///x.db; b&&c", "--database x.db"),
    ] {
        let image = format!("{}WORKDIR /app\n{line}\n", PLAIN.1);
        let seen = (crate::STATE_PATH, r#"{"databases": ["dev.db"]}"#);
        let dir = Dir::with(&[("Dockerfile", &image), seen]);
        let report = dir.init("");
        assert!(
            report.0["outcome"] == "incomplete" && report.says(&format!("`{flag}`")),
            "{line}"
        );
        assert_eq!(dir.init(flag).0["outcome"], "written", "{line}");
    }
}

#[test]
fn a_litestream_that_would_not_copy_the_databases_from_one_node_is_a_stop() {
    for (path, flags, outcome) in [
        ("/data/a.db", "--volume /data", "written"),
        ("/data/a.db", "--volume /data --runs-on all", "incomplete"),
        ("/data/a.db", "--database /data/a.db", "incomplete"),
        ("/litefs/a.db", "--database /data/a.db", "written"),
    ] {
        let dir = Dir::with(&[
            PLAIN,
            ("litestream.yml", &format!("dbs: [{{path: {path}}}]")),
        ]);
        assert_eq!(dir.init(flags).0["outcome"], outcome, "{path} {flags}");
    }
}

#[test]
fn a_release_command_that_may_be_no_migration_is_a_question() {
    let fly = "[deploy]\nrelease_command = 'bin/notify'\n[http_service]\ninternal_port = 3000\n";
    let dir = Dir::with(&[NODE[0], ("fly.toml", fly)]);
    assert!(dir.init("").says("`--migrate bin/notify`"));
    assert_eq!(dir.init("--migrate up").0["outcome"], "written");
    dir.assert_has("fly.toml", &["release_command = 'bin/notify'"]);
}

#[test]
fn a_program_with_state_in_memory_runs_on_the_primary_only() {
    for (dependencies, flags, wanted) in [
        (r#""@hocuspocus/server": "3""#, "", "primary"),
        (r#""socket.io": "4""#, "", "primary"),
        (
            r#""socket.io": "4", "@socket.io/redis-adapter": "8""#,
            "--command 'gunicorn -w 2'",
            "all",
        ),
        (r#""express": "5""#, "", "primary"),
        (
            r#""express": "5""#,
            "--command 'uvicorn --workers=1'",
            "primary",
        ),
        (r#""yjs": "13""#, "--runs-on all", "all"),
    ] {
        let package = format!("{{\"dependencies\": {{{dependencies}}}}}");
        let dir = Dir::with(&[NODE[0], ("package.json", &package)]);
        assert_eq!(
            dir.init(&format!("--migrate up {flags}")).value("runs-on"),
            wanted
        );
        let count = dir.read("litefs.yml").matches("if-primary: true").count();
        assert_eq!(count, if wanted == "all" { 0 } else { 2 });
        assert_eq!(dir.read("litefs.yml").contains("  cache: true"), count > 0);
    }
}

#[test]
fn an_image_without_a_shell_gets_no_script() {
    let dockerfile =
        "FROM gcr.io/distroless/static\nUSER 9\nCMD [\"/app\", \"-p\", \"80\", \"a?\"]";
    let dir = Dir::with(&[("Dockerfile", dockerfile)]);
    let report = dir.init("--database a.db");
    assert_eq!([report.value("user"), report.value("database")], ["?", "?"]);
    dir.init("--user root --database-env DB --migrate '/app up'");
    dir.assert_has(
        "litefs.yml",
        &["cmd: \"/app up\"", "migrate: true", "\"/app -p 80 'a?'\""],
    );
    assert!(!dir.path(".litefs/exec.sh").exists());
}

#[test]
fn a_fly_toml_keeps_its_comments_and_what_it_loses_is_remembered() {
    let fly = "# mine\napp = 'shop'\n[deploy]\nrelease_command = 'migrate now'\n[processes]\n\
        web = 'serve all'\n[[mounts]]\nsource = 'v'\ndestination = '/data'\n[http_service]\n\
        internal_port = 5000 # here\nchecks = [{path = '/up'}]\n";
    let dir = Dir::with(&[NODE[0], ("fly.toml", fly), super::WITHOUT_PLACES]);
    dir.init("--database-env DATABASE_URL --database /data/shop.db");
    let parts = [
        "# mine\napp = 'shop'",
        "8080 # here",
        "'/up'}, { path = \"/litefs/health\"",
    ];
    dir.assert_has("fly.toml", &parts);
    assert!(!dir.read("fly.toml").contains("release_command"));
    let again = dir.init("");
    assert_eq!(again.0["outcome"], "up-to-date");
    assert!(again.says("litefs import --name shop.db /data/shop.db"));
    assert!(again.says("run `litefs deploy`"));
    let parts = [
        "/data/litefs",
        "localhost:5000",
        "migrate now\"\n    if-primary: true\n    name: migrate\n    migrate: true",
        "\"serve all\"",
    ];
    dir.assert_has("litefs.yml", &parts);
}

#[test]
fn a_compose_file_lends_its_variables_and_stays_as_it_is() {
    let compose = "services:\n  cache: {image: redis}\n  web:\n    build: .\n    \
        environment: [\"KEY=${KEY}\", DB=/data/a.db]\n    env_file: .env\n";
    let dir = Dir::with(&[PLAIN, ("compose.yml", compose)]);
    assert!(
        dir.init("--database-env DB")
            .says("compose.litefs.yml: cache")
    );
    assert_eq!(dir.read("compose.yml"), compose);
    let parts = [
        "\"KEY\": \"${KEY}\"",
        "\"DB\": \"/litefs/a.db\"",
        "env_file: \".env\"",
    ];
    dir.assert_has("compose.litefs.yml", &parts);
}

#[test]
fn a_configuration_of_litefs_0_5_gets_an_election_and_keeps_the_rest() {
    let kept =
        "# mine\ndata: {dir: ${DATA}}\nproxy: {addr: ':80', target: 'localhost:${PORT}', db: db}\n";
    let lease = "lease:\n  type: consul\n  candidate: ${FLY_REGION == PRIMARY_REGION}\n  \
        consul:\n    url: x\ntracing: {path: /t}\n\n# the program\nexec: app\n";
    let dockerfile =
        "FROM alpine\nENV PORT=81 DATA=/v\nCOPY a/litefs.yml /etc\nENTRYPOINT litefs mount";
    let old = format!("{kept}{lease}");
    let dir = Dir::with(&[
        ("Dockerfile", dockerfile),
        ("a/litefs.yml", &old),
        ("fly.toml", ""),
    ]);
    assert_eq!(dir.init("").value("port"), "81");
    let parts = [
        kept,
        "type: raft",
        "== PRIMARY_REGION}\n\n# the program\nexec: app\ndurability: gated\nsecurity:",
    ];
    dir.assert_has("a/litefs.yml", &parts);
    assert!(!dir.read("a/litefs.yml").contains("consul"));
    dir.assert_has(
        "fly.toml",
        &["destination = \"/v\"", "internal_port = 80\n"],
    );
    let again = dir.init("");
    assert!(again.0["outcome"] == "up-to-date" && again.says("rolling deploy fails"));
}

#[test]
fn several_processes_are_evidence_only_beside_a_known_migration() {
    for (flags, nodes) in [("", "primary"), ("--migrate none", "all")] {
        let report = Dir::with(&NODE).init(&format!("--command 'gunicorn -w 4' {flags}"));
        assert_eq!(report.value("runs-on"), nodes);
    }
}
