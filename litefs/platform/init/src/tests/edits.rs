//! The user's edits of generated files, and the way back.

use super::{Dir, NODE};

#[test]
fn a_new_region_and_new_files_join_the_users_edits() {
    let dir = Dir::with(&NODE);
    dir.init("--regions a,b,c");
    dir.replace("compose.litefs.yml", "volumes: [", "volumes: [../b:/b, ");
    dir.replace("litefs.yml", "check: \"/\"", "check: /up");
    dir.replace("Dockerfile", "STOPSIGNAL", "LABEL mine=1\nSTOPSIGNAL");
    let plan = dir.init("--regions a,b,c,syd --files /srv/pictures --user node");
    assert_eq!(
        plan.files("merge"),
        "litefs.yml, Dockerfile, compose.litefs.yml"
    );
    dir.assert_has("compose.litefs.yml", &["[../b:/b, \"c:", "[\"syd:"]);
    dir.assert_has("litefs.yml", &["check: /up", "srv/pictures", "home: \"a\""]);
    dir.assert_has(
        "Dockerfile",
        &["LABEL mine=1\n", "litefs-exec.sh", "CMD node shop.js"],
    );
    assert_eq!(dir.init("").0["outcome"], "up-to-date");
    assert!(!dir.read(".litefs/init.json").contains("stop-timeout"));
}

#[test]
fn a_conflict_writes_nothing_and_shows_the_change_until_the_user_keeps_the_file() {
    let forget_outlines = |dir: &Dir| dir.replace(".litefs/init.json", "\"outlines\"", "\"none\"");
    let same_line = |dir: &Dir| dir.replace("litefs.yml", "localhost:3000", "127.0.0.1:3000");
    let same_key = |dir: &Dir| dir.replace("litefs.yml", "\ndata:", "\nplaces: [/b]\ndata:");
    for edit in [forget_outlines, same_line, same_key] {
        let dir = Dir::with(&NODE);
        dir.init("");
        dir.write("litefs.yml", dir.read("litefs.yml") + "# mine\n");
        edit(&dir);
        let files = || ["litefs.yml", "Dockerfile", ".litefs/init.json"].map(|it| dir.read(it));
        let (before, flags) = (files(), "--yes --port 4000 --files /srv/a");
        let (code, out) = dir.converse(flags, None).unwrap();
        assert_eq!((code, files()), (2, before.clone()), "{out}");
        assert!(
            out.contains("+  target: \"localhost:4000\"") && !out.contains("Deploy:"),
            "{out}"
        );
        assert!(out.contains("`--keep litefs.yml`"), "{out}");
        for flags in [format!("{flags} --keep ./litefs.yml"), String::new()] {
            assert_eq!(dir.converse(&flags, None).unwrap().0, 0);
            assert_eq!(dir.read("litefs.yml"), before[0]);
        }
    }
}

#[test]
fn remove_gives_the_project_back_with_the_users_later_edits() {
    let fly = "# mine\r\napp = 'shop'\r\n\r\n[deploy]\r\nrelease_command = 'node migrate.js'\r\n\r\n\
               [http_service]\r\ninternal_port = 3000\r\n";
    for target in [
        "fly",
        "compose",
        "kubernetes",
        "systemd --command a --port 1 --database a.db",
    ] {
        let dir = Dir::with(&NODE);
        dir.write("fly.toml", fly);
        dir.init(&format!("--target {target}"));
        dir.replace("fly.toml", "# mine", "# changed");
        dir.init("--regions fra,ams,cdg --user node");
        let plan = dir.init("--remove");
        assert_eq!(plan.0["outcome"], "written");
        assert_eq!(dir.read("fly.toml"), fly.replace("# mine", "# changed"));
        assert_eq!(dir.read("Dockerfile"), NODE[0].1);
        let left = [
            "litefs.yml",
            "compose.litefs.yml",
            "deploy/litefs.k8s.yml",
            ".litefs/exec.sh",
        ];
        assert!(!left.iter().any(|it| dir.path(it).exists()) && !plan.says("by hand"));
        assert!(
            dir.path("litefs.secret").exists() && dir.path(".litefs/backup/litefs.yml").exists()
        );
        assert!(dir.converse("--remove", None).is_err());
    }
}

#[test]
fn remove_names_a_file_whose_edits_another_clone_has_made() {
    let dir = Dir::with(&NODE);
    dir.write("fly.toml", "app = 'shop'\n");
    dir.init("");
    std::fs::remove_dir_all(dir.path(".litefs/backup")).unwrap();
    dir.init("--regions fra");
    dir.write("Dockerfile", NODE[0].1);
    let before = dir.read("fly.toml");
    assert!(dir.init("--remove").says("out of fly.toml by hand"));
    assert_eq!(
        [dir.read("fly.toml"), dir.read("Dockerfile")],
        [&before, NODE[0].1]
    );
}
