//! Where workers and stages come from, and when init does not know.

use super::{Dir, NODE};

const RAILS: [(&str, &str); 3] = [
    ("Gemfile", "gem 'rails'\ngem 'solid_queue'\n"),
    (
        "Dockerfile",
        "FROM ruby\nENTRYPOINT [\"bin/enter\"]\nCMD [\"bin/rails\", \"server\"]\n",
    ),
    (crate::STATE_PATH, r#"{"databases": ["storage/a.sqlite3"]}"#),
];

#[test]
fn services_with_the_programs_image_become_workers_and_the_migration() {
    let dir = Dir::with(&NODE);
    dir.write(
        "compose.yml",
        "services:
  mail.out: {build: ., command: node mail.js, environment: {A: web, B: $$b}}
  by-role: {image: shop, environment: {ROLE: jobs}}
  prepare: {build: ., command: node migrate.js}
  tool: {build: ., command: sh, profiles: [tools]}
  redis: {image: redis}
  web:
    build: .
    image: shop
    ports: ['80:3000']
    environment: {A: web}
    depends_on: {prepare: {condition: service_completed_successfully}}
",
    );
    let plan = dir.init("");
    assert_eq!(
        plan.value("worker"),
        "mail-out: env 'B=$b' node mail.js, by-role: env ROLE=jobs node shop.js"
    );
    assert_eq!(plan.value("migrate"), "node migrate.js");
    assert!(plan.says("compose.litefs.yml: tool, redis."));
    dir.replace("compose.yml", "$$b", "$FROM_OUTSIDE");
    assert!(
        dir.init("")
            .says("mail.out in compose.yml has variables of its own")
    );
    let plan = dir.init("--worker 'mail-out: node mail.js'");
    assert_eq!(plan.value("worker"), "mail-out: node mail.js");
    dir.replace("compose.yml", "node migrate.js", "node assets.js");
    assert!(dir.init("").says("the program waits for prepare"));
}

#[test]
fn kamal_gives_roles_and_variables_and_leaves_the_reads_local() {
    let dir = Dir::with(&RAILS);
    dir.write(
        "config/deploy.yml",
        "<% require 'dotenv' %>\nservice: shop\nservers: {web: [192.0.2.1]}\nenv:\n  \
         secret: [KEY]\n  clear:\n    SOLID_QUEUE_IN_PUMA: true\n    A: 1\n    B: <%= b %>\n",
    );
    for target in ["--target compose", "--target fly", ""] {
        let plan = dir.init(target);
        assert_eq!(plan.value("worker"), "jobs: bin/enter bin/jobs");
        assert_eq!(plan.value("runs-on"), "all");
        assert!(plan.says("variables of config/deploy.yml: KEY, B."));
        dir.assert_has("Dockerfile", &["ENV A=1\n"]);
    }
    let roles = "{web: {cmd: bin/web}, mail: {cmd: bin/mail -q}}";
    dir.replace("config/deploy.yml", "{web: [192.0.2.1]}", roles);
    let plan = dir.init("");
    assert_eq!(plan.value("worker"), "mail: bin/enter bin/mail -q");
    assert_eq!(plan.value("command"), "bin/enter bin/web");
}

#[test]
fn a_job_queue_that_nothing_runs_is_a_stop() {
    let dir = Dir::with(&RAILS);
    dir.write("fly.toml", "[env]\nSOLID_QUEUE_THREADS = '1'\n");
    let plan = dir.init("");
    assert!(plan.value("worker") == "?" && plan.says("--worker 'jobs: bin/jobs'"));
    for (flags, path, text) in [
        ("--worker none", "a", ""),
        ("--worker 'a: b'", "a", ""),
        ("", "config/puma.rb", "plugin :solid_queue\n"),
        ("", "fly.toml", "[env]\nSOLID_QUEUE_IN_PUMA = 'true'\n"),
    ] {
        let dir = Dir::with(&RAILS);
        dir.write(path, text);
        assert_eq!(dir.init(flags).0["outcome"], "written", "{flags}{path}");
    }
}

#[test]
fn a_procfile_counts_only_beside_its_own_web_command() {
    for (web, workers) in [
        ("node ./shop.js --port 1", "jobs: node jobs.js"),
        ("node web.js", "?"),
    ] {
        let dir = Dir::with(&NODE);
        dir.write("Procfile", format!("web: {web}\njobs: node jobs.js\n"));
        assert_eq!(dir.init("").value("worker"), workers);
        assert_eq!(dir.init("--worker none").0["outcome"], "written");
    }
}

#[test]
fn a_procfile_without_a_server_has_only_workers() {
    let dir = Dir::with(&NODE);
    dir.write("Procfile", "jobs: node jobs.js\n");
    assert_eq!(dir.init("").value("worker"), "jobs: node jobs.js");
}

#[test]
fn the_stage_that_the_platform_builds_gets_litefs() {
    let stages = "FROM node AS base\nENV DATABASE_PATH=/litefs/a.db\nEXPOSE 3000\n\
                  FROM base AS Live\nCMD node a.js\nFROM base\nCMD nodemon\n";
    for (path, text) in [
        (
            "compose.yml",
            "services: {a: {build: {context: ., target: live}}}",
        ),
        ("fly.toml", "[build]\nbuild-target = 'live'\n"),
        ("config/deploy.yml", "service: a\nbuilder: {target: live}\n"),
    ] {
        let dir = Dir::with(&[("Dockerfile", stages), (path, text)]);
        for outcome in ["written", "up-to-date"] {
            let plan = dir.init("");
            assert_eq!(plan.value("command"), "node a.js", "{path}");
            assert_eq!(plan.0["outcome"], outcome, "{path}");
        }
        dir.assert_has("Dockerfile", &["again.\nFROM live\nCOPY"]);
        assert!(!dir.read(path).contains("build-target"));
        assert_eq!(dir.init("--stage other").value("stage"), "?");
    }
    // A deployed project does not change its stage unasked.
    let dir = Dir::with(&[("Dockerfile", stages)]);
    dir.init("");
    dir.write(
        "compose.yml",
        "services: {a: {build: {context: ., target: live}}}",
    );
    assert_eq!(dir.init("").value("stage"), "?");
}
