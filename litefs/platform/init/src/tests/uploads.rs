//! The directories that go into the mount.

use super::*;

fn with(files: &[(&str, &str)]) -> Dir {
    let dir = Dir::with(&[NODE[0], NODE[1], WITHOUT_PLACES]);
    dir.replace("Dockerfile", "ENV", "WORKDIR /app\nENV");
    files.iter().for_each(|(path, text)| dir.write(path, text));
    dir
}

#[test]
fn a_framework_or_a_volume_names_the_uploads() {
    for (files, name) in [
        (&[("requirements.txt", "Django")][..], "media"),
        (&[("config/storage.yml", "")], "storage"),
        (&[("uploads/views.py", "")], ""),
        (&[("app.js", "multer({ dest: '/tmp' })")], ""),
        (
            &[(
                "composer.json",
                r#"{"require": {"laravel/framework": "12"}}"#,
            )],
            "storage/app",
        ),
        (&[("public/uploads/.keep", "")], "public/uploads"),
        (
            &[(
                "compose.yml",
                "services: {a: {build: ., volumes: ['d:/app/d', '.:/app/src']}}",
            )],
            "d",
        ),
    ] {
        let want = (!name.is_empty()).then(|| format!("/litefs/{name}"));
        let report = with(files).init("--migrate none");
        assert_eq!(
            report.value("files"),
            want.unwrap_or("none".to_owned()),
            "{files:?}"
        );
    }
}

#[test]
fn a_data_directory_is_linked_before_the_program_and_only_its_top_has_local_files() {
    let dir = with(&[("uploads/.keep", "")]);
    let more = "VOLUME /data /tmp\nENV UPLOAD_DIR=/data/up\nEXPOSE";
    dir.replace("Dockerfile", "EXPOSE", more);
    dir.init("--runs-on all");
    dir.assert_has(
        "litefs.yml",
        &[
            "paths: [\"uploads/**\", \"data/**\"]",
            "except: [\"data/cache/**\", ",
            "\"data/*.sock\"]",
            "exec:\n  - cmd: \"litefs link uploads /litefs/uploads\"\n  - cmd: \"litefs link /data /litefs/data\"\n",
        ],
    );
    assert_eq!(dir.init("").0["outcome"], "up-to-date");
}

#[test]
fn a_directory_stays_in_the_mount_until_the_user_takes_it_out() {
    let dir = with(&[("uploads/.keep", "")]);
    dir.init("--files a");
    fs::remove_dir_all(dir.path("uploads")).unwrap();
    let names = dir.init("--files b").value("files");
    assert_eq!(names, "/litefs/a, /litefs/b, /litefs/uploads");
    assert_eq!(
        dir.init("--files none --files b").value("files"),
        "/litefs/b"
    );
    dir.init("--files none");
    assert!(!dir.read("litefs.yml").contains("files:"));
}

#[test]
fn a_directory_with_the_program_or_the_nodes_data_is_not_linked() {
    let fly = "app = 'a'\n[mounts]\nsource = 'd'\ndestination = '/data'\n";
    let dir = with(&[("fly.toml", fly)]);
    assert!(dir.init("").says("`--files /data/uploads`"));
    let report = dir.init("--files /data/uploads");
    assert_eq!(report.value("files"), "/litefs/data/uploads");
    assert!(!report.says("are not replicated"));
    for path in [
        ".", "/", "/app", "../up", "/var/lib", "/litefs", "/tmp", "/etc/", "~", "'a*'",
    ] {
        let report = with(&[]).init(&format!("--files {path}"));
        assert!(
            report.value("files") == "none" && report.says("are not replicated"),
            "{path}"
        );
    }
}

#[test]
fn the_plan_does_not_call_a_single_file_uploads() {
    let report = with(&[]).init("--file .migrate --files media");
    assert!(report.says(".migrate leads there, so it is replicated"));
    assert!(report.says("media leads there, so uploads are replicated"));
}
