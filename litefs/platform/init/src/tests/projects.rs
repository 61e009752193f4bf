//! What the command finds in projects of each kind.

use super::{Dir, NODE};

const PLAIN: (&str, &str) = ("Dockerfile", "FROM debian\nEXPOSE 3000\nCMD [\"app\"]\n");

#[test]
fn a_variable_keeps_its_scheme_and_its_query() {
    let dir = Dir::with(&NODE);
    dir.init("");
    dir.assert_has(
        "Dockerfile",
        &["ENV DATABASE_URL='file:/litefs/shop.db?mode=rwc'"],
    );
    dir.assert_has("litefs.yml", &["# databases: [\"shop.db\"]"]);
}

#[test]
fn rails_gets_links_its_user_and_a_migration() {
    let databases = "test:\n  database: storage/test.sqlite3\nproduction:\n  primary:\n    \
        database: <%= ENV.fetch(\"DB\") { \"storage/main.sqlite3\" } %>\n  queue:\n    \
        database: storage/queue.sqlite3 # jobs\n";
    let dir = Dir::with(&[
        (
            "Dockerfile",
            "FROM ruby\nUSER 1000:1000\nENTRYPOINT [\"in\"]\nCMD [\"rails\", \"s\"]",
        ),
        ("Gemfile", "gem 'rails'\n"),
        ("package.json", r#"{"dependencies": {"yjs": "13"}}"#),
        ("config/database.yml", databases),
    ]);
    assert_eq!(dir.init("").value("runs-on"), "all");
    let link = "ln -sf -- /litefs/queue.sqlite3 storage/queue.sqlite3";
    dir.assert_has(
        "Dockerfile",
        &[link, "ENV DB=/litefs/main.sqlite3", "USER 0:0"],
    );
    let migration = "exec.sh bin/rails db:prepare\"\n    if-candidate: true";
    dir.assert_has("litefs.yml", &[migration, "exec.sh in rails s", "/cable"]);
    dir.assert_has(".litefs/exec.sh", &["user=1000:1000"]);
}

#[test]
fn each_framework_reveals_its_database_and_its_migration() {
    let prisma = "datasource db {\n  provider = \"sqlite\"\n  url = env(\"DB_URL\")\n}";
    let django = "'ENGINE': 'django.db.backends.sqlite3',\n'NAME': BASE_DIR / 'db.sqlite3',";
    let cases: [(&[_], _, _); 5] = [
        (
            &[("manage.py", "import django"), ("site/settings.py", django)],
            "ln -sf -- /litefs/db.sqlite3 db.sqlite3",
            "python3 manage.py migrate --noinput",
        ),
        (
            &[
                (
                    "composer.json",
                    r#"{"require": {"laravel/framework": "12"}}"#,
                ),
                (".env.example", "DB_CONNECTION=sqlite"),
            ],
            "ENV DB_DATABASE=/litefs/database.sqlite",
            "php artisan migrate --force",
        ),
        (
            &[
                ("mix.exs", "{:phoenix, \"~> 1\"}"),
                ("config/runtime.exs", "System.get_env(\"DATABASE_PATH\") ||"),
                ("rel/overlays/bin/migrate", ""),
            ],
            "ENV DATABASE_PATH=/litefs/app.db",
            "bin/migrate",
        ),
        (
            &[
                ("package.json", r#"{"dependencies": {"next": "15"}}"#),
                ("prisma/schema.prisma", prisma),
                ("prisma/migrations/1.sql", ""),
            ],
            "ENV DB_URL=file:/litefs/app.db\nENV HOSTNAME=0.0.0.0",
            "npx prisma migrate deploy",
        ),
        (
            &[
                ("go.mod", ""),
                ("main.go", "sql.Open(\"sqlite3\", \"./todo.db?_fk=1\")"),
            ],
            "ln -sf -- /litefs/todo.db todo.db",
            "none",
        ),
    ];
    for (files, line, migration) in cases {
        let dir = Dir::with(&[files, &[PLAIN]].concat());
        assert_eq!(dir.init("").value("migrate"), migration);
        dir.assert_has("Dockerfile", &[line]);
    }
}

#[test]
fn a_path_with_unknown_parts_is_not_guessed() {
    for (path, text) in [
        (
            "main.go",
            "sql.Open(\"sqlite\", filepath.Join(dir, \"a.db\"))",
        ),
        ("main.go", "name := fmt.Sprintf(\"data/%s.db\", mode)"),
        ("main.py", "NAME = 'a.db'"),
        ("main.py", "connect('x/a.db')\nconnect('x/b.db')"),
        (
            "main.js",
            "new Database((process.env.HOME || '.') + '/a.db')",
        ),
        (
            "config/database.yml",
            "production:\n  database: t/%{tenant}/a.sqlite3",
        ),
    ] {
        let report = Dir::with(&[PLAIN, (path, text)]).init("");
        assert!(report.value("database").starts_with('?'), "{text}");
    }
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
    let fly = "# mine\napp = 'shop'\n[deploy]\nrelease_command = 'up now'\n[processes]\n\
        web = 'serve all'\n[[mounts]]\nsource = 'v'\ndestination = '/data'\n[http_service]\n\
        internal_port = 5000 # here\nchecks = [{path = '/up'}]\n";
    let dir = Dir::with(&[NODE[0], ("fly.toml", fly), super::WITHOUT_PLACES]);
    dir.init("");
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
        "up now\"\n    if-primary: true\n    name: migrate\n    migrate: true",
        "\"serve all\"",
    ];
    dir.assert_has("litefs.yml", &parts);
}

#[test]
fn a_compose_file_lends_its_variables_and_stays_as_it_is() {
    let compose = "services:\n  cache: {image: redis}\n  web:\n    build: .\n    \
        environment: [\"KEY=${KEY}\", DB=/data/a.db]\n    env_file: .env\n";
    let dir = Dir::with(&[PLAIN, ("compose.yml", compose)]);
    assert!(dir.init("").says("compose.litefs.yml: cache"));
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
