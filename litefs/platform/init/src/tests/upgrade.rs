//! A project that `litefs init` of 0.6.0 has set up, mostly by its guesses.

use super::*;

#[test]
fn it_keeps_its_links_its_variables_its_migration_and_its_placement() {
    let dir = Dir::with(&[
        ("Dockerfile", include_str!("e56eb5d/Dockerfile.txt")),
        ("litefs.yml", include_str!("e56eb5d/litefs.yml.txt")),
        (".litefs/init.json", include_str!("e56eb5d/init.json.txt")),
        ("manage.py", "import django"),
    ]);
    let entries = |dir: &Dir| {
        dir.read("litefs.yml")
            .split_once("exec:")
            .unwrap()
            .1
            .to_owned()
    };
    let (image, exec) = (dir.read("Dockerfile"), entries(&dir));
    for outcome in ["written", "up-to-date"] {
        assert_eq!(dir.init("").0["outcome"], outcome);
        assert_eq!(
            (dir.read("Dockerfile"), entries(&dir)),
            (image.clone(), exec.clone())
        );
        dir.assert_has("litefs.yml", &[r#"except: ["data/cache/**", "#]);
        assert!(!dir.read("litefs.yml").contains("places"));
    }
    // They are remembered apart from the files.
    dir.init("--target systemd --command app --port 80");
    dir.assert_has(
        ".litefs/install.sh",
        &["link /litefs/db.sqlite3 db.sqlite3"],
    );
    dir.assert_has(
        ".litefs/litefs.conf",
        &["QUEUE_URL=sqlite:////litefs/queue.db"],
    );
}

#[test]
fn it_keeps_its_port_and_stops_if_its_links_are_gone() {
    let dir = Dir::with(&[
        ("Dockerfile", "FROM python\nCMD app\n"),
        ("litefs.yml", include_str!("e56eb5d/litefs.yml.txt")),
        (".litefs/init.json", include_str!("e56eb5d/init.json.txt")),
    ]);
    let report = dir.init("");
    assert_eq!(report.value("port"), "8000");
    assert!(report.0["outcome"] == "incomplete" && report.says("litefs.yml has queue.db,"));
}
