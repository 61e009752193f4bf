//! A declared volume is replicated whole, and its data arrives by itself.

use super::{Dir, NODE};

const FLY: &str = "app = 'shop'\n[env]\nDB = 'Data Source=/data/shop.db'\n\
                   [[mounts]]\nsource = 'store' # mine\ndestination = '/data/'\n";

fn compose(volumes: &str, more: &str) -> Dir {
    let dir = Dir::with(&[
        NODE[0],
        NODE[1],
        ("src/app.js", ""),
        ("site.conf", ""),
        ("pages/a.html", ""),
    ]);
    let web = format!("web: {{build: ., ports: ['80:3000'], volumes: [{volumes}]}}");
    dir.write(
        "compose.yml",
        format!("name: My.Shop\nservices:\n  {web}\n{more}"),
    );
    dir
}

#[test]
fn the_volume_of_fly_moves_and_the_program_keeps_its_variables_and_scripts() {
    let script = "#!/bin/sh\n[ -e /data/.seeded ] || seed /data/shop.db\nexec node shop.js\n";
    let dir = Dir::with(&[
        NODE[0],
        ("fly.toml", FLY),
        ("start.sh", script),
        ("uploads/a", ""),
    ]);
    dir.replace("Dockerfile", "node shop.js", "./start.sh");
    dir.write(
        crate::STATE_PATH,
        r#"{"variables": {"DATABASE_PATH": "/litefs/app.db"}, "databases": ["shop.db"]}"#,
    );
    for outcome in ["written", "up-to-date"] {
        let plan = dir.init("");
        assert_eq!(plan.0["outcome"], outcome);
        assert_eq!(
            [
                plan.value("state"),
                plan.value("database"),
                plan.value("files")
            ],
            ["/data", "/litefs/shop.db", ""]
        );
        assert!(plan.says("adopt --nothing"));
    }
    let keys = [
        "dir: \"/var/lib/litefs/.litefs\"",
        "adopt: {\"/data\": \"/var/lib/litefs\"}",
    ];
    dir.assert_has("litefs.yml", &keys);
    dir.assert_has(
        "fly.toml",
        &[
            "# mine\ndestination = \"/var/lib/litefs\"",
            "=/data/shop.db'",
        ],
    );
    assert!(
        !dir.read("Dockerfile").contains("ENV DATABASE_PATH") && dir.read("start.sh") == script
    );
    // Another target does not make it forget the volume.
    dir.init("--target kubernetes");
    assert!(!dir.read("litefs.yml").contains("adopt"));
    dir.init("--target fly");
    dir.assert_has("litefs.yml", &keys);
    std::fs::remove_file(dir.path(".litefs/init.json")).unwrap();
    assert!(dir.init("--port 1").says("restore that file"));
}

#[test]
fn a_project_that_was_set_up_without_places_keeps_its_names() {
    let dir = Dir::with(&[NODE[0], ("fly.toml", FLY)]);
    dir.replace("fly.toml", "Data Source=", "");
    dir.init("--volume none --database none");
    dir.replace(".litefs/init.json", "\"volume\"", "\"forgotten\"");
    let before = dir.read("litefs.yml");
    assert!(before.contains("dir: \"/data/litefs\"") && !before.contains("places"));
    dir.init("");
    assert_eq!(dir.read("litefs.yml"), before);
    assert_eq!(dir.init("--volume /data").value("volume"), "?");
}

#[test]
fn the_first_node_of_compose_gets_the_volumes_once_the_service_has_stopped() {
    let volumes = "'db:/data', '${MEDIA:-./media}:/media/', 'logs:/logs', './src:/app/src', \
                   './site.conf:/etc/site.conf:ro', '/app/node_modules'";
    let dir = compose(
        volumes,
        "  jobs: {build: ., command: jobs, volumes: ['db:/data']}\n",
    );
    assert!(
        dir.init("")
            .says("`--volume /data --volume /media --volume /logs`")
    );
    let plan = dir.init("--volume /data --volume /media --regions a,b,c");
    assert!(plan.says("docker compose stop web jobs && docker compose -f compose.litefs.yml up"));
    assert!(plan.says("/logs is not replicated") && plan.says("docker volume create myshop_db"));
    assert!(plan.says("ports 8080 to 8082 replace those that `web` publishes"));
    let parts = [
        "LITEFS_NODE: \"a\"}\n    ports: [\"808",
        "[\"myshop_db:/var/lib/litefs\", \"${MEDIA:-./media}:/var/lib/litefs-2\", \"./site.conf:/etc/site.conf:ro\"]",
        "[\"b:/var/lib/litefs\", \"b-2:/var/lib/litefs-2\", \"./site.conf",
        "\"myshop_db\": {external: true}\n",
    ];
    dir.assert_has("compose.litefs.yml", &parts);
    dir.init("--regions b,a,c");
    dir.assert_has("compose.litefs.yml", &parts);
    assert_eq!(dir.init("--regions b,c,d").value("regions"), "b, c, d, ?");
}

#[test]
fn a_directory_of_the_project_stays_out_of_the_image_and_other_state_gets_a_name_of_its_own() {
    let dir = compose("'./store:/data'", "");
    dir.replace("Dockerfile", "EXPOSE", "WORKDIR /app\nEXPOSE");
    let plan = dir.init("--files data --files /data/pictures");
    assert_eq!(plan.value("files"), "/litefs/app/data");
    dir.assert_has(".dockerignore", &["\nstore\n"]);
    assert!(!dir.read("litefs.yml").contains("files:"));
}

#[test]
fn a_volume_that_cannot_be_a_place_is_a_stop() {
    for (volumes, more, flags, said) in [
        (
            "'db:/data'",
            "  web2: {image: nginx, volumes: ['db:/srv:ro']}\n",
            "",
            "web2 mounts db too",
        ),
        (
            "'db:/data', './site.conf:/data/a'",
            "",
            "",
            "would hide /data/a",
        ),
        (
            "'db:/data', './a.db:/srv/a.db'",
            "",
            "",
            "mount its directory",
        ),
        ("'db:/var/lib'", "", "", "the machine's files"),
        ("", "", "--volume data", "no plain path"),
        ("'./a.db:/srv/a.db'", "", "", "mount its directory"),
        (
            "'./d/:/data'",
            "  web2: {image: nginx, volumes: ['./d/media:/srv']}\n",
            "",
            "web2 mounts",
        ),
        ("'./src:/app/src'", "", "", "That is source code"),
        (
            "'./src:/app/src'",
            "",
            "--volume /app/src",
            "mounts source code",
        ),
        ("'./pages:/app/pages'", "", "", "`--volume /app/pages`"),
    ] {
        let plan = compose(volumes, more).init(flags);
        assert!(plan.value("volume") == "?" && plan.says(said), "{}", plan.0);
    }
}

#[test]
fn a_database_beside_the_volume_is_a_question_and_one_below_it_stays_out_of_the_image() {
    let dir = compose("'media:/app/media'", "");
    dir.replace(
        "Dockerfile",
        "EXPOSE",
        "WORKDIR /app\nENV DB=/data/shop.db\nEXPOSE",
    );
    dir.write("media/dev", "SQLite format 3");
    assert!(dir.init("").says("`--database /data/shop.db`"));
    assert_eq!(dir.init("--database none").0["outcome"], "written");
    dir.assert_has(".dockerignore", &["\nmedia/dev\n"]);
}

#[test]
fn a_volume_whose_data_is_out_of_reach_starts_empty_and_says_so() {
    let kamal = (
        "config/deploy.yml",
        "service: a\nvolumes: ['a_storage:/data']\n",
    );
    let image = format!("{}VOLUME /data\n", NODE[0].1);
    for files in [&[NODE[0], kamal][..], &[("Dockerfile", &image)]] {
        let dir = Dir::with(files);
        assert!(dir.init("").says("/data starts empty"));
        dir.assert_has(
            "litefs.yml",
            &["places: [\"/data\"]", "dir: \"/var/lib/litefs\" "],
        );
        assert_eq!(dir.init("").0["outcome"], "up-to-date");
    }
}

#[test]
fn a_connection_string_is_never_rewritten() {
    let image = "FROM aspnet\nENV SHOP=\"Data Source=/data/shop.db\"\nEXPOSE 5000\nCMD shop\n";
    assert_eq!(
        Dir::with(&[("Dockerfile", image)])
            .init("")
            .value("database"),
        "?"
    );
    for flag in ["--volume /data", "--database /data/shop.db"] {
        let dir = Dir::with(&[("Dockerfile", image)]);
        assert_eq!(dir.init(flag).0["outcome"], "written", "{flag}");
        assert_eq!(dir.read("Dockerfile").matches("SHOP=").count(), 1, "{flag}");
    }
}

#[test]
fn a_service_that_runs_the_published_image_gives_its_volume() {
    let app = "app: {image: 'example/shop:2', ports: ['80:3000'], volumes: ['./d:/data']}";
    let other = "mail: {image: mailpit, ports: ['8025:8025'], volumes: ['m:/data']}";
    let image = ("Dockerfile", "FROM node\nEXPOSE 3000\nCMD node shop.js\n");
    let dir = Dir::with(&[image, ("compose.yml", &format!("services: {{{other}}}"))]);
    assert_eq!(dir.init("").value("state"), "?");
    dir.write("compose.yml", format!("services: {{{other}, {app}}}"));
    assert!(dir.init("").says("takes the data of ./d over"));
    assert_eq!(dir.init("").0["outcome"], "up-to-date");
}

#[test]
fn the_command_of_a_service_counts_unless_it_mounts_the_project() {
    for (image, service, command) in [
        (
            "FROM a\nENTRYPOINT [\"shop\"]",
            "build: ., volumes: ['d:/d']",
            "shop serve",
        ),
        (
            "FROM a\nCMD [\"shop\"]",
            "build: ., volumes: ['d:/d', '.:/app']",
            "shop",
        ),
        (
            "FROM example/shop",
            "image: 'example/shop:2', volumes: ['d:/d']",
            "?",
        ),
    ] {
        let file = format!("services: {{a: {{{service}, command: serve, ports: ['80:80']}}}}");
        let dir = Dir::with(&[("Dockerfile", image), ("compose.yml", &file)]);
        for _ in 0..2 {
            assert_eq!(dir.init("").value("command"), command);
        }
    }
}

#[test]
fn all_volumes_of_the_program_and_its_workers_are_taken() {
    let job = "  job: {build: ., command: a, volumes: ['${OUT:?a:b}:/out']}\n";
    let plan = compose("'db:/data', 'books:/books'", job).init("");
    assert_eq!(plan.value("state"), "/data, /books, /out");
    assert_eq!(plan.0["outcome"], "written");
}

#[test]
fn of_several_ports_only_one_may_serve_http() {
    for (exposed, published, port) in [
        ("1025/tcp 1110 8025/tcp", "", "8025"),
        ("8000 9090", "", "?"),
        ("8000 9090", "'80:9090', '25:25'", "9090"),
    ] {
        let image = format!("FROM a\nEXPOSE {exposed}\nCMD app\n");
        let file =
            format!("services: {{a: {{build: ., ports: [{published}], volumes: ['d:/d']}}}}");
        let dir = Dir::with(&[("Dockerfile", &image), ("compose.yml", &file)]);
        assert_eq!(dir.init("").value("port"), port);
    }
}

#[test]
fn each_key_of_the_service_is_taken_or_named() {
    let keys = "user: '7:7', sysctls: {a.b: 0}, networks: [x], ports: ['80:3000', '25:25']";
    let file = format!("services: {{a: {{build: ., volumes: ['d:/var/tmp'], {keys}}}}}");
    let dir = Dir::with(&[NODE[0], ("compose.yml", &file)]);
    assert!(
        dir.init("")
            .says("lacks this of your service: networks, the port 25.")
    );
    dir.assert_has("compose.litefs.yml", &["  sysctls: {\"a.b\":0}\n"]);
    assert_eq!(dir.init("").value("user"), "7:7");
}
