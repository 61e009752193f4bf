//! The section `deploy`, and the commands that roll a release out.

use super::*;

/// Runs a printed command with a shell function for each tool. Returns its calls with their input,
/// and whether it has succeeded. A call fails if it matches `failing`.
fn run(dir: &Dir, command: &Value, failing: &str) -> (String, bool) {
    let script = format!(
        "tool() {{ echo \"$*\" >>calls; case $* in {failing}) return 1;; get*) echo 3;; \
         apply*) cat >>calls;; inspect*|*' ps '*) echo ID;; esac; }}\n\
         docker() {{ tool \"$@\"; }}\nkubectl() {{ tool \"$@\"; }}\ndate() {{ echo NOW; }}\n{}",
        command.as_str().unwrap()
    );
    dir.write("calls", "");
    let mut sh = std::process::Command::new("/bin/sh");
    let status = sh.args(["-c", &script]).current_dir(dir.path("")).status();
    let calls = dir.read("calls");
    (
        calls.replace("compose -f compose.litefs.yml ", ""),
        status.unwrap().success(),
    )
}

fn deploy(target: &str, failing: &str) -> (String, bool) {
    let dir = Dir::with(&NODE);
    let report = dir.init(&format!("--name shop --target {target}"));
    run(&dir, &report.0["commands"]["deploy"], failing)
}

#[test]
fn compose_replaces_one_node_at_a_time_and_stops_at_an_unhealthy_one() {
    let (calls, is_done) = deploy("compose", "*node2*health*");
    let step =
        |node| format!("up -d {node}\nexec -T {node} litefs health --port 8080 --wait 15m\n");
    let end = format!("up -d --no-recreate\n{}{}", step("node1"), step("node2"));
    assert!(calls.ends_with(&end), "{calls}");
    assert!(!is_done && deploy("compose", "none").1);
}

#[test]
fn compose_names_the_release_of_the_last_node_before_it_builds_and_goes_back_to_it() {
    let image = "localhost/shop-litefs";
    let steps = format!(
        "ps -aq node3\ninspect -f {{{{.Image}}}} ID\ntag ID {image}:previous\nbuild\n\
         tag {image} {image}:NOW\n"
    );
    let (calls, _) = deploy("compose", "none");
    assert!(calls.starts_with(&steps), "{calls}");
    assert!(deploy("compose", "inspect*|*previous").1, "a first deploy");
    let dir = Dir::with(&NODE);
    let (calls, _) = run(
        &dir,
        &dir.init("--name shop").0["commands"]["rollback"],
        "none",
    );
    assert!(calls.starts_with(&format!("tag {image}:previous {image}\nup ")));
}

#[test]
fn each_release_on_kubernetes_has_its_own_image_name() {
    for (given, pushed) in [
        ("r.test/shop", "r.test/shop:NOW"),
        ("r.test:5000/shop", "r.test:5000/shop:NOW"),
        ("r.test/shop:v1", "r.test/shop:v1-NOW"),
    ] {
        for quote in ["\"", "'", ""] {
            let dir = Dir::with(&NODE);
            let report = dir.init(&format!("--target kubernetes --app-image {given}"));
            let (path, sidecar) = ("deploy/litefs.k8s.yml", format!("image: {given}-x\r\n"));
            dir.replace(
                path,
                &format!("\"{given}\""),
                &[quote, given, quote].concat(),
            );
            dir.write(path, dir.read(path).replace('\n', "\r\n") + &sidecar);
            let (calls, _) = run(&dir, &report.0["commands"]["deploy"], "none");
            for part in [
                format!("push {pushed}\n"),
                format!("image: {pushed} "),
                sidecar,
            ] {
                assert!(calls.contains(&part), "{part}: {calls}");
            }
            assert!(!dir.init("").says("changes no pod"));
            dir.replace(path, given, "other");
            assert!(dir.init("").says("changes no pod"));
        }
    }
}

#[test]
fn each_try_on_fly_begins_at_the_same_machine() {
    let report = Dir::with(&NODE).init("--target fly");
    let commands = report.0["commands"].to_string();
    let sorted = commands.matches("fly deploy --deploy-retries=0").count();
    assert_eq!(commands.matches("fly deploy").count(), sorted);
}

#[test]
fn kubernetes_takes_the_fix_for_a_stuck_rollout_and_stops_no_second_pod() {
    for (failing, restarts, succeeds) in [
        ("none", true, true),
        ("get*replicas*|wait*--1|*status*=2m", true, true),
        ("wait*-2|*status*=2m", true, true),
        ("*status*=2m", false, false),
        ("*status*=15m", true, false),
    ] {
        let (calls, is_done) = deploy("kubernetes", failing);
        assert_eq!(
            (calls.contains("kind: StatefulSet"), is_done),
            (restarts, succeeds),
            "{calls}"
        );
    }
}

#[test]
fn a_fix_on_kubernetes_removes_the_failed_revision_once_it_is_applied() {
    let (calls, _) = deploy("kubernetes", "none");
    let (before, _) = calls.split_once("controllerrevision 3\n").unwrap();
    assert!(before.contains("kind: StatefulSet"), "{calls}");
}

#[test]
fn the_check_is_the_users_own_or_the_frameworks() {
    let image = |line: &str| format!("{}HEALTHCHECK --interval=5s CMD {line}\n", NODE[0].1);
    let fly = "[http_service]\ninternal_port = 3000\n[[http_service.checks]]\npath = '/up'\n\
        headers = {Host = 'shop.test', X-Forwarded-Proto = 'https'}";
    let named = "[checks.a]\nport = 9\npath = '/a'\n[checks.b]\nport = 3000\npath = 'b'";
    let service =
        "services: {web: {build: ., healthcheck: {test: [CMD, wget, 'localhost:3000/ok']}}}";
    let rails = "# get 'old' => 'rails/health#show'\nget \"up\" => \"rails/health#show\"";
    let cases: [(&[(&str, &str)], &str); 10] = [
        (&[], "/"),
        (&[("fly.toml", fly)], "https://shop.test/up"),
        (&[("fly.toml", named)], "/b"),
        (&[("compose.yml", service)], "/ok"),
        (
            &[(
                "Dockerfile",
                &image("curl -H 'Host: a.test' http://127.0.0.1:$PORT/h?x=1||exit 1"),
            )],
            "http://a.test/h?x=1",
        ),
        (&[("Dockerfile", &image("curl localhost:9000/other"))], "/"),
        (
            &[("Dockerfile", &image("curl localhost:3000/$UNKNOWN"))],
            "/",
        ),
        (
            &[("Gemfile", "gem 'rails'"), ("config/routes.rb", rails)],
            "/up",
        ),
        (
            &[
                (
                    "composer.json",
                    r#"{"require": {"laravel/framework": "12"}}"#,
                ),
                ("bootstrap/app.php", "    health: '/ok',"),
            ],
            "/ok",
        ),
        (
            &[
                ("manage.py", "import django"),
                ("settings.py", "\nALLOWED_HOSTS = [\n '.a.test']"),
            ],
            "https://a.test/",
        ),
    ];
    for (files, check) in cases {
        let dir = Dir::with(&[&NODE, files].concat());
        assert_eq!(dir.init("").value("check"), check);
        assert_eq!(dir.init("").0["outcome"], "up-to-date");
        dir.assert_has("litefs.yml", &[&format!("check: \"{check}\"")]);
    }
}

#[test]
fn the_time_to_stop_follows_the_platforms_file() {
    for (target, path, from, to, seconds) in [
        (
            "fly",
            "fly.toml",
            "kill_timeout = 60",
            "kill_timeout = '5m'",
            300,
        ),
        (
            "fly",
            "fly.toml",
            "kill_timeout = 60",
            "kill_timeout = 20",
            20,
        ),
        (
            "compose",
            "compose.litefs.yml",
            "period: 60s",
            "period: 1m30s",
            90,
        ),
        (
            "kubernetes",
            "deploy/litefs.k8s.yml",
            "Seconds: 75",
            "Seconds: 615",
            600,
        ),
        (
            "systemd",
            ".litefs/litefs.conf",
            "[Service]",
            "[Service]\nTimeoutStopSec=2min 5s",
            125,
        ),
    ] {
        let dir = Dir::with(&NODE);
        dir.init(&format!(
            "--target {target} --command app --port 3000 --database a.db"
        ));
        dir.assert_has("litefs.yml", &["stop-timeout: 60s"]);
        dir.replace(path, from, to);
        dir.init("");
        dir.assert_has("litefs.yml", &[&format!("stop-timeout: {seconds}s")]);
        dir.assert_has(path, &[to]);
    }
    let dir = Dir::with(&[
        NODE[0],
        (
            "compose.yml",
            "services: {a: {build: ., stop_grace_period: 3m}}",
        ),
    ]);
    dir.init("");
    dir.assert_has("litefs.yml", &["stop-timeout: 180s"]);
    dir.assert_has("compose.litefs.yml", &["stop_grace_period: 180s"]);
}

#[test]
fn an_image_is_stamped_last_and_a_machine_hashes_only_its_own_code() {
    let dir = Dir::with(&NODE);
    dir.init("");
    dir.assert_has("Dockerfile", &["\"stamp\"]\n# litefs init: end"]);
    for (command, is_own) in [
        ("python3 app.py", true),
        ("./server", true),
        ("gitea -c ./app.ini", false),
    ] {
        let dir = Dir::with(&[]);
        let report = dir.init(&format!(
            "--command '{command}' --port 3000 --database a.db"
        ));
        assert_eq!(dir.read("litefs.yml").contains("sources:"), is_own);
        assert_eq!(report.says("outside this directory"), !is_own);
    }
}

#[test]
fn an_edited_file_that_migrates_through_the_script_is_refused() {
    let dir = Dir::with(&NODE);
    dir.init("--migrate up");
    dir.replace(
        "litefs.yml",
        "\"up\"",
        "\"sh /etc/litefs-exec.sh --migrate up\"",
    );
    let refusal = dir.converse("--yes", None).unwrap_err().to_string();
    assert!(refusal.contains("`migrate: true`"), "{refusal}");
}
