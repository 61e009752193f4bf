//! What a run writes, and what it leaves alone.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use super::{Dir, NODE};

#[test]
fn nothing_is_written_without_consent() {
    let dir = Dir::with(&NODE);
    for (flags, reply, code) in [
        ("", None, 1),
        ("", Some(false), 1),
        ("--json", Some(true), 1),
        ("--dry-run --yes", None, 0),
    ] {
        assert_eq!(dir.converse(flags, reply).unwrap().0, code, "{flags}");
        assert_eq!(fs::read_dir(dir.path("")).unwrap().count(), NODE.len());
    }
    let (code, out) = dir.converse("", Some(true)).unwrap();
    assert_eq!((code, out.matches("[y/N]").count()), (0, 2));
    assert_eq!(dir.init("").value("runs-on"), "all");
    assert!(out.contains("up --wait --no-recreate") && out.contains("Add a region"));
}

#[test]
fn a_missing_fact_names_its_flag_and_nothing_is_written() {
    let dir = Dir::with(&[]);
    let (code, out) = dir.converse("--yes --target fly", None).unwrap();
    assert_eq!((code, fs::read_dir(dir.path("")).unwrap().count()), (2, 0));
    for flag in ["--dockerfile", "--command", "--port", "--database"] {
        assert!(out.contains(flag), "{out}");
    }
}

#[test]
fn a_second_run_without_flags_changes_nothing() {
    for target in ["fly", "compose", "kubernetes", "systemd"] {
        let dir = Dir::with(&NODE);
        let flags = "--command 'app $PORT' --port 8080 --database a.db --migrate up --user app";
        assert_eq!(
            dir.init(&format!("--target {target} {flags}")).0["outcome"],
            "written"
        );
        let again = dir.init("");
        assert_eq!(again.0["outcome"], "up-to-date", "{}", again.0);
        assert_eq!(again.files("keep"), "");
    }
}

#[test]
fn a_program_gets_a_port_that_its_image_does_not_name() {
    for (port, is_read) in [(4000, true), (3000, false)] {
        let dir = Dir::with(&NODE);
        let first = dir.init(&format!("--target fly --port {port}"));
        assert_eq!(first.value("variable").contains("PORT=4000"), is_read);
        assert_eq!(dir.init("").0["outcome"], "up-to-date");
        assert!(!dir.init("--port 5000").says("sets PORT"));
        assert_eq!(dir.read("fly.toml").contains("PORT = \"5000\""), is_read);
        if is_read {
            dir.replace("fly.toml", "PORT = \"5000\"", "PORT = \"81\"");
            let warning = "fly.toml sets PORT to 81, but requests go to port 5000";
            assert!(dir.init("").says(warning));
            dir.assert_has("fly.toml", &["PORT = \"81\""]);
        }
    }
}

#[test]
fn a_web_program_is_gated_unless_a_flag_says_otherwise() {
    for (flags, level, reason) in [
        ("", "gated", "one round trip"),
        (
            "--target kubernetes --app-image a",
            "gated",
            "one round trip",
        ),
        ("--target fly --regions fra,ams", "gated", "one round trip"),
        (
            "--target systemd --regions a,b",
            "gated",
            "writes stop while",
        ),
        (
            "--regions a,b --durability gated",
            "gated",
            "one round trip",
        ),
        ("--durability async", "async", "can lose"),
    ] {
        let dir = Dir::with(&NODE);
        let report = dir.init(&format!("--command app --port 81 --database a.db {flags}"));
        assert_eq!(report.value("durability"), level, "{flags}");
        assert!(report.says(reason), "{flags}");
        dir.assert_has("litefs.yml", &[&format!("\ndurability: {level} ")]);
    }
}

#[test]
fn a_projects_own_file_gets_a_durability_that_loses_nothing_unless_it_names_one() {
    let proxy = "proxy: {addr: ':8080', target: 'localhost:3000', db: a.db}\n";
    for (keys, level) in [
        (format!("{proxy}lease: {{type: consul}}\n"), "gated"),
        (format!("{proxy}lease: {{type: raft}}\n"), "gated"),
        (
            format!("{proxy}lease: {{type: raft, witness: '${{W}}'}}\n"),
            "gated",
        ),
        (format!("{proxy}durability: async\n"), "async"),
        ("lease: {type: raft}\n".to_owned(), "quorum"),
    ] {
        let dir = Dir::with(&NODE);
        dir.write("litefs.yml", format!("exec: app\n{keys}"));
        assert_eq!(
            dir.init("--config litefs.yml").0["outcome"],
            "written",
            "{keys}"
        );
        let text = dir.read("litefs.yml");
        assert!(text.contains(&format!("durability: {level}")), "{text}");
        assert_eq!(dir.init("").0["outcome"], "up-to-date", "{keys}");
    }
}

#[test]
fn the_plan_shows_the_durability_of_an_edited_file() {
    for (edited, level) in [
        ("# durability: gated", "gated"),
        ("durability: quorum", "quorum"),
    ] {
        let dir = Dir::with(&NODE);
        dir.init("");
        dir.replace("litefs.yml", "durability: gated", edited);
        let report = dir.init("");
        assert_eq!(report.value("durability"), level);
    }
}

#[test]
fn a_new_region_changes_only_the_compose_file() {
    let dir = Dir::with(&NODE);
    dir.init("");
    let report = dir.init("--regions node1,node2,node3,syd");
    assert_eq!(
        report.files("update"),
        "compose.litefs.yml, .litefs/init.json"
    );
    assert_eq!(report.files("edit"), "");
}

#[test]
fn the_secret_is_private_and_ignored_after_every_exception() {
    let dir = Dir::with(&NODE);
    dir.write(".dockerignore", "*\nlitefs.secret\n!litefs.*");
    dir.write("Dockerfile.dockerignore", "");
    dir.init("");
    let mode = fs::metadata(dir.path("litefs.secret"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);
    for path in [".gitignore", ".dockerignore", "Dockerfile.dockerignore"] {
        assert!(dir.read(path).ends_with("litefs.secret\n"), "{path}");
    }
}

#[test]
fn a_clone_without_the_secret_gets_no_new_one() {
    let dir = Dir::with(&NODE);
    dir.init("");
    fs::remove_file(dir.path("litefs.secret")).unwrap();
    assert!(dir.init("").says("litefs.secret is missing"));
    assert!(!dir.path("litefs.secret").exists());
}

#[test]
fn edits_survive_later_runs() {
    let dir = Dir::with(&NODE);
    dir.init("--target fly");
    dir.replace("litefs.yml", "# Written by", "# Mine, after");
    dir.replace("fly.toml", "\"off\"", "\"stop\"");
    dir.replace("Dockerfile", "STOPSIGNAL", "LABEL a=b\nSTOPSIGNAL");
    assert_eq!(
        dir.init("").files("keep"),
        "litefs.yml, Dockerfile, fly.toml"
    );
    assert_eq!(dir.init("--port 4000").files("merge"), "litefs.yml");
    dir.assert_has("litefs.yml", &["# Mine", "localhost:4000"]);
}

#[test]
fn a_changed_dockerfile_reaches_the_configuration() {
    let dir = Dir::with(&NODE);
    dir.init("");
    dir.replace("Dockerfile", "shop.js", "main.js");
    assert_eq!(
        dir.init("").files("update"),
        "litefs.yml, .litefs/init.json"
    );
    dir.assert_has("litefs.yml", &["node main.js"]);
}

#[test]
fn files_of_the_user_are_copied_before_each_change() {
    let dir = Dir::with(&NODE);
    dir.write("compose.litefs.yml", "mine");
    dir.init("");
    assert_eq!(dir.read(".litefs/backup/compose.litefs.yml"), "mine");
    dir.write("Dockerfile", format!("{}USER app\n", NODE[0].1));
    dir.init("");
    assert_eq!(dir.read(".litefs/backup/Dockerfile"), NODE[0].1);
    dir.assert_has(".litefs/backup/Dockerfile.2", &["USER app"]);
}

#[test]
fn files_from_windows_are_read_and_keep_their_line_ends() {
    let dir = Dir::with(&[]);
    let text = NODE[0]
        .1
        .replace("CMD node", "CMD node \\\n")
        .replace('\n', "\r\n");
    let wide = text.bytes().flat_map(|byte| [byte, 0]);
    dir.write(
        "Dockerfile",
        [0xff, 0xfe].into_iter().chain(wide).collect::<Vec<u8>>(),
    );
    dir.write(
        "package.json",
        "\u{feff}{\"dependencies\": {\"yjs\": \"13\"}}",
    );
    let report = dir.init("");
    assert_eq!(report.value("command"), "node shop.js");
    assert_eq!(report.value("runs-on"), "primary");
    dir.assert_has("Dockerfile", &[&text, "# litefs init: end\r\n"]);
    assert_eq!(dir.init("").0["outcome"], "up-to-date");
}

#[test]
fn a_file_that_cannot_be_used_is_named() {
    for (path, flags) in [
        ("fly.toml", ""),
        ("compose.yml", ""),
        ("litefs.yml", ""),
        (".litefs/init.json", ""),
        ("../Dockerfile", "--dockerfile ../Dockerfile"),
    ] {
        let dir = Dir::with(&NODE);
        if flags.is_empty() {
            dir.write(path, "a: [");
        }
        let error = dir.converse(flags, None).unwrap_err();
        assert!(
            error.is_usage() && error.to_string().starts_with(path),
            "{error}"
        );
    }
}

#[test]
fn a_litefs_yml_that_the_image_never_ran_counts_only_if_it_is_named() {
    let own = "exec: app\nhttp: {addr: '${API}'}\n";
    let image = format!("{}ENV API=:20101 DB=/data/shop.db\n", NODE[0].1);
    let dir = Dir::with(&[("Dockerfile", &image), ("litefs.yml", own)]);
    let plan = dir.init("");
    assert!(plan.value("command") == "?" && plan.says("`--config litefs.yml`"));
    assert!(
        dir.init("--config litefs.yml")
            .says("/data/shop.db, which is not replicated")
    );
    dir.assert_has("litefs.yml", &["node1:20101"]);
}

#[test]
fn a_project_whose_cluster_has_a_secret_gets_no_new_one() {
    let own = "security: {secret-env: S}\nlease: {type: raft}\nexec: app\n";
    let dir = Dir::with(&[NODE[0], ("litefs.yml", own)]);
    assert!(
        dir.init("--config litefs.yml")
            .says("litefs.secret is missing")
    );
    assert!(!dir.path("litefs.secret").exists());

    let clone = Dir::with(&NODE);
    clone.init("");
    for path in ["litefs.secret", ".litefs/init.json"] {
        fs::remove_file(clone.path(path)).unwrap();
    }
    assert!(clone.init("").says("litefs.secret is missing"));
}

#[test]
fn every_run_after_a_move_from_litefs_starts_the_former_primary_first() {
    let own = "http: {addr: ':20101'}\nlease: {type: consul, databases: [a.db]}\nexec: app\n";
    let dir = Dir::with(&[NODE[0], ("litefs.yml", own)]);
    for _ in 0..2 {
        let report = dir.init("--target fly --config litefs.yml");
        assert!(report.says("--only-machines FORMER_PRIMARY") && report.says("lease.databases"));
    }
    dir.assert_has("litefs.yml", &[".internal:20101"]);
}

#[test]
fn a_service_on_loopback_stays_there() {
    let compose = "services: {web: {build: ., ports: ['127.0.0.1:80:3000']}}";
    let dir = Dir::with(&[NODE[0], ("compose.yml", compose)]);
    dir.init("");
    dir.assert_has("compose.litefs.yml", &["127.0.0.1:8082:8080"]);
}

#[test]
fn a_program_on_all_nodes_may_write_there_unless_that_is_refused() {
    let dir = Dir::with(&NODE);
    dir.init("--runs-on all");
    dir.assert_has("litefs.yml", &["write-forwarding: sqlite-preload "]);
    assert!(dir.init("--write-forwarding off").says("fail on replicas"));
    dir.assert_has("litefs.yml", &["write-forwarding: off "]);
}

#[test]
fn the_databases_of_an_earlier_run_are_known_from_its_file() {
    let of_0_6_0 = "proxy:\n  db: [\"a b.db\", \"t/*\"]\n";
    assert_eq!(crate::planned_databases(of_0_6_0), ["a b.db", "t/*"]);
    let dir = Dir::with(&NODE);
    dir.init("--database a.db");
    let file = dir.read("litefs.yml");
    assert_eq!(crate::planned_databases(&file).len(), 1, "{file}");
    assert!(!file.contains(" db:") && !file.contains("transparent"));
}

#[test]
fn a_later_run_keeps_the_kind_of_write_forwarding() {
    let dir = Dir::with(&[NODE[0], ("go.mod", "")]);
    dir.init("--runs-on all");
    dir.write(crate::STATE_PATH, r#"{"takes-library": true}"#);
    assert!(dir.init("").says("an earlier run chose sqlite;"));
    dir.assert_has("litefs.yml", &["write-forwarding: sqlite "]);
}

#[test]
fn the_library_does_not_switch_off_the_jemalloc_of_a_rails_image() {
    let script = "#!/bin/bash -e\nif [ -z \"${LD_PRELOAD+x}\" ]; then\n\
                  LD_PRELOAD=$(find /usr/lib -name libjemalloc.so.2 -print -quit)\n\
                  export LD_PRELOAD\nfi\nexec \"${@}\"\n";
    for (line, is_set) in [
        ("RUN apt-get install libjemalloc2", true),
        ("RUN apt-get install curl", false),
        ("ENV LD_PRELOAD=/lib/libjemalloc.so", false),
    ] {
        let dir = Dir::with(&NODE);
        dir.write("Dockerfile", format!("{}{line}\n", dir.read("Dockerfile")));
        dir.write("bin/docker-entrypoint", script);
        for _ in 0..2 {
            dir.init("");
            let text = dir.read("Dockerfile");
            assert_eq!(text.contains("=libjemalloc.so.2"), is_set, "{text}");
        }
    }
}

#[test]
fn the_library_is_chosen_unless_the_program_may_be_static_or_go_without_cgo() {
    let (library, served) = ("sqlite-preload", "sqlite");
    let python = ("requirements.txt", "");
    let prisma = (
        "package.json",
        r#"{"dependencies": {"@prisma/client": "6"}}"#,
    );
    let cgo = ("go.mod", "require github.com/mattn/go-sqlite3 v1.14.0");
    let go = ("go.mod", "require modernc.org/sqlite v1.38.0");
    let linked = "FROM debian\nRUN go build -ldflags '-extldflags \"-static\"'";
    for (manifest, image, is_seen, kind) in [
        (python, "FROM python:alpine", None, library),
        (
            python,
            "FROM python\nRUN mv dist-static x\n# -static",
            None,
            library,
        ),
        (python, "FROM python", Some(false), served),
        (("composer.json", ""), "FROM php", None, library),
        (prisma, "FROM node", None, library),
        (cgo, "FROM debian", None, library),
        (cgo, linked, Some(true), served),
        (cgo, "FROM scratch", None, served),
        (cgo, "FROM gcr.io/distroless/static", None, served),
        (go, "FROM debian", None, served),
        (go, "FROM debian", Some(true), library),
        (("Cargo.toml", ""), "FROM rust", None, library),
        (
            ("Cargo.toml", ""),
            "FROM rust:alpine\nFROM debian",
            None,
            served,
        ),
        (("notes.txt", ""), "FROM debian", None, served),
        (("notes.txt", ""), "FROM debian", Some(true), library),
    ] {
        let dockerfile = format!(
            "{image}\nENV DATABASE_URL=file:/litefs/shop.db\nEXPOSE 3000\nCMD [\"/shop\"]\n"
        );
        let dir = Dir::with(&[("Dockerfile", &dockerfile), manifest]);
        if let Some(is_so) = is_seen {
            dir.write(crate::STATE_PATH, format!("{{\"takes-library\": {is_so}}}"));
        }
        dir.init("--runs-on all");
        dir.assert_has("litefs.yml", &[&format!("write-forwarding: {kind} ")]);
    }
}

#[test]
fn a_driver_that_does_not_sync_is_named() {
    let dockerfile = "FROM debian\nENV DATABASE_URL=file:/litefs/a.db\nEXPOSE 3000\nCMD [\"/a\"]\n";
    for (driver, is_named) in [
        ("github.com/mattn/go-sqlite3", true),
        ("modernc.org/sqlite", false),
    ] {
        let manifest = format!("require {driver} v1.14.0");
        let dir = Dir::with(&[("Dockerfile", dockerfile), ("go.mod", &manifest)]);
        assert_eq!(dir.init("").says("_synchronous=FULL"), is_named, "{driver}");
    }
}

#[test]
fn a_migration_as_root_beside_a_server_that_changes_its_user_is_named() {
    let dockerfile =
        "FROM debian\nENV DATABASE_URL=file:/litefs/a.db\nEXPOSE 3000\nCMD [\"/entry.sh\"]\n";
    for (script, flags, is_named) in [
        ("exec /usr/bin/gosu app /a", "--migrate /migrate", true),
        ("exec gosu app /a", "--migrate none", false),
        ("exec gosu app /a", "--migrate /migrate --user app", false),
        ("exec /a", "--migrate /migrate", false),
    ] {
        let dir = Dir::with(&[("Dockerfile", dockerfile), ("entry.sh", script)]);
        assert_eq!(
            dir.init(flags).says("changes its user"),
            is_named,
            "{flags}"
        );
    }
}

#[test]
fn a_later_run_writes_the_kind_that_replaces_a_former_one() {
    for (former, kind) in [
        ("sqlite-immediate", "sqlite-preload"),
        ("sqlite-blocking", "sqlite"),
    ] {
        let dir = Dir::with(&NODE);
        dir.init("--runs-on all --write-forwarding off");
        dir.replace(crate::memory::PATH, "\"off\"", &format!("\"{former}\""));
        dir.init("");
        dir.assert_has("litefs.yml", &[&format!("write-forwarding: {kind} ")]);
    }
}

#[test]
fn sessions_in_the_database_are_named() {
    let dir = Dir::with(&NODE);
    dir.write(".env.example", "SESSION_DRIVER=database\n");
    assert!(dir.init("--runs-on all").says("every page writes"));
}

#[test]
fn a_migration_at_the_front_of_the_command_becomes_an_entry_of_its_own() {
    for command in [
        "node migrate.js && node shop.js",
        r#"["sh", "-c", "node migrate.js && node shop.js"]"#,
    ] {
        let dir = Dir::with(&NODE);
        dir.replace("Dockerfile", "node shop.js", command);
        dir.init("");
        dir.assert_has(
            "litefs.yml",
            &[
                "cmd: \"node migrate.js\"",
                "migrate: true",
                "cmd: \"node shop.js\"",
            ],
        );
        assert_eq!(dir.init("").0["outcome"], "up-to-date");
    }
}

#[test]
fn a_project_keeps_the_nodes_of_its_earlier_run() {
    let dir = Dir::with(&NODE);
    dir.init("--runs-on all");
    dir.replace(".litefs/init.json", "\"runs-on\"", "\"forgotten\"");
    assert_eq!(dir.init("").value("runs-on"), "all");
}
