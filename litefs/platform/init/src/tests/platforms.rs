//! The files of each platform, in the spellings that it accepts.

use super::*;

const WEB: &str = "app = 'shop'\n[processes]\nweb = 'node shop.js'\n";
const SERVICE: &str = "[http_service]\ninternal_port = 3000\nprocesses = ['web']\n";

fn fly(text: &str) -> (Dir, Report, toml_edit::DocumentMut) {
    let dir = Dir::with(&[NODE[0], ("fly.toml", text)]);
    let report = dir.init("");
    assert_eq!(dir.init("").0["outcome"], "up-to-date", "{}", report.0);
    let written = dir.read("fly.toml").parse().unwrap();
    (dir, report, written)
}

#[test]
fn a_process_group_becomes_a_worker_on_the_primary() {
    let vm = "[[vm]]\nmemory = '1gb'\nprocesses = ['jobs']\n[[vm]]\nprocesses = ['web', 'jobs']\n";
    let (dir, _, written) = fly(&format!("{WEB}jobs = 'node jobs.js'\n{SERVICE}{vm}"));
    let entry =
        "cmd: \"node jobs.js\"\n    name: \"jobs\"\n    background: true\n    if-primary: true";
    dir.assert_has("litefs.yml", &[entry]);
    assert!(!written.to_string().contains("jobs"), "{written}");
    let report = dir.init("--worker 'mail: mail'");
    assert_eq!(report.value("worker"), "mail: mail, jobs: node jobs.js");
    assert_eq!(written["vm"].as_array_of_tables().unwrap().len(), 1);
}

#[test]
fn a_later_group_runs_in_exactly_one_place() {
    for is_edited in [false, true] {
        let (dir, _, _) = fly(&format!("{WEB}{SERVICE}"));
        dir.replace("fly.toml", "[processes]\n", "[processes]\njobs = 'jobs'\n");
        if is_edited {
            dir.replace("litefs.yml", "proxy:", "skip-sync: false\nproxy:");
        }
        dir.init("");
        let has_it = |path| dir.read(path).contains("jobs");
        assert!(!has_it("fly.toml") && has_it("litefs.yml"));
    }
}

#[test]
fn the_nodes_get_a_volume_although_another_group_has_one() {
    for own in ["processes = ['celery']\n", ""] {
        let mount = format!("[mount]\nsource = 's'\ndestination = '/scratch'\n{own}");
        let (_, report, written) = fly(&format!("{WEB}celery = 'celery'\n{SERVICE}{mount}"));
        assert!(report.says("`celery` has a service or a volume"));
        let ours = &written["mounts"][1];
        assert_eq!(ours["destination"].as_str(), Some("/var/lib/litefs"));
        assert_eq!(ours["processes"][0].as_str(), Some("web"));
    }
}

#[test]
fn a_fly_toml_is_read_in_every_spelling_that_flyctl_accepts() {
    let (dir, report, written) = fly("app = 'shop'\nprocesses = []\n\
        mount = [{source = 'data', destination = '/data/'}]\n\
        [build]\ndockerfile = '/Dockerfile'\n[[env]]\nDEBUG = false\n\
        [experimental]\nkill_timeout = '5m0s'\n\
        [[services]]\ninternal_port = 22\n\
        [[services]]\ninternal_port = '4000'\n[[services.ports]]\nhandlers = ['tls', 'http']\n");
    assert_eq!(report.value("port"), "4000");
    dir.assert_has("litefs.yml", &["places: [\"/data\"]"]);
    assert_eq!(
        written["mounts"][0]["destination"].as_str(),
        Some("/var/lib/litefs")
    );
    assert_eq!(written["kill_timeout"].as_str(), Some("5m0s"));
    assert_eq!(
        written["services"][0]["internal_port"].as_integer(),
        Some(22)
    );
    assert_eq!(written["env"]["DEBUG"].as_bool(), Some(false));
    let (_, report, _) = fly("[services]\ninternal_port = 4000\n");
    assert_eq!(report.value("port"), "4000");
    for (given, want) in [("'5s'", "60"), ("'1m30s'", "'1m30s'"), ("90.0", "90.0")] {
        let (_, _, written) = fly(&format!("kill_timeout = {given}\n"));
        assert_eq!(written["kill_timeout"].to_string().trim(), want);
    }
    let dir = Dir::with(&[NODE[0], ("fly.toml", "[build]\nbuild_target = 'other'\n")]);
    assert!(dir.init("").says("names the stage other"));
}

#[test]
fn the_workers_of_a_procfile_are_started_once() {
    let procfile = "web: node shop.js\r\nmail: node mail.js --all\r\nconsole: node\r\n#old: x\r\n\
        db-seed: node seed.js\r\ntest: jest\r\nstyles: sass --watch a b\r\n";
    let dir = Dir::with(&[NODE[0], ("Procfile", procfile)]);
    assert_eq!(dir.init("").value("worker"), "mail: node mail.js --all");
    let report = dir.init("--command 'foreman start'");
    assert!(report.value("worker").is_empty() && report.says("each job may run several times"));
    assert_eq!(dir.init("--worker 'a: b c'").value("worker"), "a: b c");
    dir.init("--worker none");
    assert!(!dir.read("litefs.yml").contains("background"));
}

#[test]
fn a_backup_in_the_users_file_stays_unless_it_is_that_of_litefs_cloud() {
    for (keys, stays) in [("url: s3://notes/a", true), ("type: litefs-cloud", false)] {
        let own = format!("data: {{dir: /v}}\nexec: app\nbackup:\n  {keys}\n");
        let image = "FROM alpine\nENV PORT=81\nCOPY litefs.yml /etc\nENTRYPOINT litefs mount";
        let dir = Dir::with(&[
            ("Dockerfile", image),
            ("litefs.yml", &own),
            ("fly.toml", ""),
        ]);
        dir.init("");
        assert_eq!(dir.read("litefs.yml").contains(keys), stays, "{keys}");
    }
}

#[test]
fn a_machine_advertises_its_entry_of_the_regions() {
    let dir = Dir::with(&[]);
    let flags =
        "--command app --port 3000 --database-env DB --regions fra.a.test,iad.a.test,sin.a.test";
    dir.init(flags);
    let install = |variable: (&str, &str)| {
        let mut sh = std::process::Command::new("sh");
        sh.arg(dir.path(".litefs/install.sh"));
        let sh = sh.env("DESTDIR", dir.path("root")).envs([variable]);
        sh.output().unwrap().status.success()
    };
    assert!(!install(("HOSTNAME", "gru")));
    assert!(install(("HOSTNAME", "IAD")));
    dir.assert_has("root/etc/litefs.yml", &["url: \"http://iad.a.test:20202"]);
    assert!(install(("LITEFS_HOST", "gru.a.test")));
    dir.assert_has("root/etc/litefs.yml", &["url: \"http://gru.a.test:20202"]);
}

#[test]
fn pods_avoid_each_others_host_and_drain_before_they_stop() {
    let dir = Dir::with(&NODE);
    assert!(dir.init("--target kubernetes").says("rollout status"));
    let wanted = ["kubernetes.io/hostname", "[litefs, drain"];
    dir.assert_has("deploy/litefs.k8s.yml", &wanted);
}

#[test]
fn a_uri_names_the_file_that_sqlite_opens() {
    let dir = Dir::with(&[("Dockerfile", "FROM node\nEXPOSE 3000\nCMD [\"shop\"]\n")]);
    dir.init("--database file:data/my%20shop.db?mode=rwc");
    dir.assert_has("Dockerfile", &["'/litefs/my shop.db' 'data/my shop.db'"]);
    dir.init("--database-env URL");
    dir.assert_has("Dockerfile", &["file:/litefs/my%20shop.db?mode=rwc"]);
    dir.assert_has("litefs.yml", &["# databases: [\"my shop.db\"]"]);
    assert_eq!(
        dir.init("--database none --database sqlite:a%20b.db")
            .value("database"),
        "?"
    );
}

#[test]
fn a_file_past_a_limit_is_refused_in_words() {
    for (path, text) in [
        ("Dockerfile", "FROM a\n".repeat(400)),
        ("Dockerfile", "ENV A=1\n".repeat(3000)),
        ("package.json", " ".repeat(2 << 20)),
    ] {
        let dir = Dir::with(&NODE);
        dir.write(path, text);
        let error = dir.converse("", None).unwrap_err();
        let text = error.to_string();
        assert!(error.is_usage() && text.starts_with(path) && text.contains("more than"));
    }
}

#[test]
fn each_service_of_the_program_leads_to_the_proxy_and_none_stops_a_machine() {
    let service = |port: &str, more: &str| {
        format!("[[services]]\ninternal_port = {port}\nauto_stop_machines = 'stop'\n{more}\n")
    };
    let others = service("'3000'", "") + &service("22", "") + &service("3000", "processes = ['b']");
    for first in [SERVICE.to_owned(), service("3000", "")] {
        let (dir, _, written) = fly(&format!("{WEB}b = 'b'\n{first}{others}"));
        let all = written["services"].as_array_of_tables().unwrap().iter();
        let found = Vec::from_iter(all.map(|it| {
            let has_check = it.contains_key("http_checks");
            format!(
                "{}{} {has_check}",
                it["internal_port"], it["auto_stop_machines"]
            )
        }));
        let wanted = [
            " 8080 \"off\" true",
            " 22 \"off\" false",
            " 3000 'stop' false",
        ];
        assert_eq!(found[found.len() - 3..], wanted);
        // Machines that sleep have a strict check beside those of the services.
        let strict_count = usize::from(written.contains_key("checks"));
        assert_eq!(
            written.to_string().matches("/litefs/health").count(),
            2 + strict_count
        );
        // An earlier version has left such a service.
        dir.write("fly.toml", dir.read("fly.toml") + &service("3000", ""));
        dir.init("");
        let text = dir.read("fly.toml");
        assert_eq!(text.matches("internal_port = 8080").count(), 3);
    }
}

#[test]
fn a_workflow_deploys_in_order_and_is_told_what_a_clone_lacks() {
    let (path, workflow) = (
        ".github/workflows/fly-deploy.yml",
        "# fly deploy\r\n- name: fly deploy\r\n  run: flyctl deploy --remote-only\r\n",
    );
    let dir = Dir::with(&[NODE[0], ("fly.toml", ""), (path, workflow), ("litefs", "x")]);
    dir.write(".github/workflows/test.yml", "run: composer install\n");
    assert!(!dir.init("").says("git add -f"));
    let wanted = workflow.replace("--remote", "--deploy-retries=0 --remote");
    assert_eq!(dir.read(path), wanted);
    assert_eq!(dir.init("").0["outcome"], "up-to-date");
    let project = crate::Project::open(&dir.path(""), &Fake).unwrap();
    let binary = ("binary", dir.path("litefs").display().to_string());
    let plan = crate::make_plan(vec![binary], &[], &project).unwrap();
    let mut told = plan.reasons.warnings;
    told.retain(|warning| warning.contains("`git add -f .litefs/litefs`"));
    assert!(told.len() == 1 && told[0].contains(path), "{told:?}");
}

#[test]
fn each_target_runs_an_admin_command_on_the_primary_as_the_programs_user() {
    for target in ["fly", "compose", "kubernetes", "systemd"] {
        let flags = "--command app --port 3000 --database-env DB --user app";
        let report = Dir::with(&NODE).init(&format!("--target {target} {flags}"));
        let admin = report.0["commands"]["admin"].as_str().unwrap();
        assert!(admin.contains("litefs run --promote -- sh /etc/litefs-exec.sh COMMAND"));
        assert_eq!(admin.contains("-E DB=/litefs/app.db"), target == "systemd");
    }
}

#[test]
fn a_release_on_fly_has_time_for_a_throttled_boot() {
    fly("").0.assert_has("litefs.yml", &["start-timeout: 10m"]);
}

#[test]
fn machines_sleep_where_fly_toml_had_autostop_and_all_of_them_only_on_request() {
    let autostop = format!("{WEB}{SERVICE}auto_stop_machines = 'stop'\n");
    let (dir, report, written) = fly(&format!("{autostop}[[restart]]\npolicy = 'always'\n"));
    assert!(report.says("not been tried on Fly"));
    dir.assert_has("litefs.yml", &["after: 5m"]);
    assert!(!dir.read("litefs.yml").contains("wake"));
    let service = &written["http_service"];
    for (item, wanted) in [
        (&service["auto_stop_machines"], "off"),
        (
            &service["checks"][0]["path"],
            "/litefs/health?accept=forwarding",
        ),
        (&written["checks"]["litefs"]["path"], "/litefs/health"),
        (&written["checks"]["litefs"]["processes"][0], "web"),
        (&written["restart"][0]["policy"], "on-failure"),
    ] {
        assert_eq!(item.as_str(), Some(wanted), "{written}");
    }
    assert!(dir.init("--sleep all").says("--build-only --push && curl"));
    dir.assert_has("litefs.yml", &["wake: \"https://${FLY_APP_NAME}.fly.dev/"]);
    assert!(
        dir.init("--worker 'jobs: jobs'")
            .says("would miss its jobs")
    );
    let workflow = "jobs: {deploy: {steps: [{run: flyctl deploy}]}}\n";
    let (other, ..) = fly(&autostop);
    other.write(".github/workflows/fly.yml", workflow);
    assert!(other.init("--sleep all").says("does not wake the app"));
    let manifest = r#"{"dependencies": {"socket.io": "4", "node-cron": "3"}}"#;
    other.write("package.json", manifest);
    assert!(other.init("--sleep all").says("node-cron runs jobs"));
    dir.init("--sleep off");
    assert!(!dir.read("litefs.yml").contains("sleep"));
    for text in [
        format!("{WEB}{SERVICE}"),
        format!("{autostop}auto_start_machines = false\n"),
    ] {
        assert!(!fly(&text).0.read("litefs.yml").contains("sleep"));
    }
}
