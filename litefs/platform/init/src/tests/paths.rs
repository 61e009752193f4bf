//! The directories that go into the mount.

use super::*;

fn with(files: &[(&str, &str)]) -> Dir {
    let dir = Dir::with(&[NODE[0], NODE[1], WITHOUT_PLACES]);
    dir.replace("Dockerfile", "ENV", "WORKDIR /app\nENV");
    files.iter().for_each(|(path, text)| dir.write(path, text));
    dir
}

#[test]
fn a_directory_of_an_image_is_a_place_and_other_paths_are_links() {
    let dir = with(&[("up/dev.db", "SQLite format 3")]);
    dir.init("--runs-on all --files /app/up --files /data --files ~/.shop --file key");
    let places = r#"places: ["up", "/data"] "#;
    let links = [
        "link --file key /litefs/key",
        "link '~/.shop' /litefs/home/.shop",
    ];
    dir.assert_has("litefs.yml", &[places, links[0], links[1]]);
    dir.assert_has(".dockerignore", &["up/dev.db\n"]);
    assert!(!dir.read("litefs.yml").contains("files:"));
    assert_eq!(dir.init("").0["outcome"], "up-to-date");

    let machine = with(&[]);
    machine.init("--target systemd --command app --port 80 --files up");
    machine.assert_has("litefs.yml", &["litefs link up /litefs/up"]);
}

#[test]
fn a_database_in_such_a_directory_needs_no_link() {
    let dir = with(&[]);
    dir.init("--files storage --database storage/a.db");
    assert!(!dir.read("Dockerfile").contains("ln -sf"));
}

#[test]
fn a_directory_stays_in_the_mount_until_the_user_takes_it_out() {
    let dir = with(&[]);
    dir.init("--files a");
    assert_eq!(dir.init("--files b").value("files"), "/litefs/a, /litefs/b");
    assert_eq!(
        dir.init("--files none --files b").value("files"),
        "/litefs/b"
    );
    dir.init("--files none");
    assert!(!dir.read("litefs.yml").contains("places:"));
}

#[test]
fn a_directory_with_the_program_or_the_nodes_data_is_a_stop() {
    let fly = "app = 'a'\n[mounts]\nsource = 'd'\ndestination = '/data'\n";
    let dir = with(&[("fly.toml", fly)]);
    assert!(dir.init("--files /data").says("`--files /data/uploads`"));
    assert_eq!(
        dir.init("--files /data/uploads").value("files"),
        "/litefs/data/uploads"
    );
    for path in [
        ".", "/", "/app", "../up", "/var/lib", "/litefs", "/tmp", "/etc/", "~", "'a*'",
    ] {
        let report = with(&[]).init(&format!("--files {path}"));
        assert_eq!(report.value("files"), "?", "{path}");
    }
}

#[test]
fn a_database_of_the_project_beside_its_uploads_is_a_question() {
    let image = ("Dockerfile", "FROM a\nWORKDIR /app\nEXPOSE 80\nCMD app\n");
    for flags in ["--files media", "--volume /app/media"] {
        let dir = Dir::with(&[image, ("site.db", "SQLite format 3")]);
        assert!(dir.init(flags).says("`--database site.db`"), "{flags}");
        dir.write("media/main", "SQLite format 3");
        assert_eq!(dir.init(flags).0["outcome"], "written", "{flags}");
    }
}
