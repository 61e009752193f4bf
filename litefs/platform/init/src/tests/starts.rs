//! Start scripts and litestream.yml, as `fly launch` and people write them.

use super::*;

const IMAGE: &str = "FROM node:22\nWORKDIR /app\nENV DB=/app/db/shop.db\nVOLUME /disk\n\
    EXPOSE 3000\nENTRYPOINT [\"/usr/local/bin/go\"]\nCMD [\"npm\", \"start\"]\n";
const LITESTREAM: &str = "dbs:\n  - path: /data/shop.db\n    replicas:\n      \
    - {type: s3, bucket: $BUCKET_NAME, path: litestream/shop.db}\n";

fn with_script(line: &str) -> Dir {
    let script = format!("#!/bin/sh\n{line}\nexec \"$@\"\n");
    Dir::with(&[
        ("Dockerfile", IMAGE),
        ("docker/go", &script),
        WITHOUT_PLACES,
    ])
}

#[test]
fn a_start_script_looks_at_the_database_in_the_mount() {
    for (line, mended) in [
        (
            "[ -f /data/shop.db ] || seed",
            "[ -f /litefs/shop.db ] || seed",
        ),
        (
            "[ -f db/shop.db ] || seed",
            "[ -f /litefs/shop.db ] || seed",
        ),
        (
            "litefs import --name shop.db /data/shop.db && rm /data/shop.db",
            "litefs import --name shop.db /data/shop.db && rm /data/shop.db",
        ),
        ("F=${DB:-/disk/shop.db}", "F=${DB:-/litefs/shop.db}"),
        (
            "export DB=file:///data/shop.db?a=b",
            "export DB=file:///litefs/shop.db?a=b",
        ),
        ("join('/data', 'shop.db')", "join('/litefs', 'shop.db')"),
        (
            "mkdir /data; rm /data/shop.db-wal",
            "mkdir /data; rm /data/shop.db-wal",
        ),
        (
            "get s3://bucket/shop.db\n# /old/shop.db",
            "get s3://bucket/shop.db\n# /old/shop.db",
        ),
    ] {
        let dir = with_script(line);
        assert_eq!(dir.init("").0["outcome"], "written", "{line}");
        dir.assert_has("docker/go", &[mended]);
        assert_eq!(dir.init("").0["outcome"], "up-to-date", "{line}");
    }
}

#[test]
fn a_start_script_that_cannot_be_mended_stops_the_run() {
    for line in [
        "[ -f /srv/shop.db ] || seed",
        "[ -z $RESET ] || rm -f /data/shop.db",
        "fs.unlinkSync('/data/shop.db')",
        "[ -f $DIR/shop.db ] || seed",
        "[ -f ${DIR}/shop.db ] || seed",
        "[ -f /data/other.sqlite ] || seed",
        "[ -f /data/.done ] || seed",
        "[ -f $DB ] || cp shop.db $DB",
        "cd /data\n[ -f shop.db ] || seed",
    ] {
        let dir = with_script(line);
        let report = dir.init("");
        assert!(
            report.value("script") == "?" && report.says("docker/go:"),
            "{line}"
        );
        assert!(!dir.path("litefs.yml").exists());
    }
}

#[test]
fn a_script_behind_package_json_is_mended_as_it_was_saved() {
    let dir = with_script("");
    dir.write("package.json", r#"{"scripts": {"start": "sh up.sh"}}"#);
    dir.write("up.sh", "\u{feff}test -f /data/shop.db\r\nnpm start\r\n");
    dir.init("");
    assert_eq!(
        dir.read("up.sh"),
        "test -f /litefs/shop.db\r\nnpm start\r\n"
    );
    dir.assert_has(".litefs/backup/up.sh", &["/data/shop.db"]);
}

#[test]
fn all_paths_of_fly_launch_for_prisma_lead_to_one_file() {
    let script = "const source = path.resolve('./shop.db')\n\
        const target = '/data/' + path.basename(source)\n\
        if (!fs.existsSync(source) && fs.existsSync('/data')) fs.symlinkSync(target, source)\n\
        exec(`litestream replicate -config litestream.yml`)\n";
    let image = "FROM node:22\nWORKDIR /app\nEXPOSE 3000\n\
        ENTRYPOINT [\"/app/docker-entrypoint.js\"]\nCMD [\"npm\", \"run\", \"start\"]\n";
    let dir = Dir::with(&[
        ("Dockerfile", image),
        ("docker-entrypoint.js", script),
        ("litestream.yml", LITESTREAM),
        (
            "prisma/schema.prisma",
            "provider = \"sqlite\"\nurl = \"file:./shop.db\"\n",
        ),
    ]);
    assert_eq!(dir.init("").value("backup"), "Litestream");
    assert_eq!(
        dir.read("docker-entrypoint.js"),
        script.replace("'/data/'", "'/litefs/'")
    );
    assert_eq!(
        dir.read("litestream.yml"),
        LITESTREAM.replace("/data/", "/litefs/")
    );
    let links = [
        "/litefs/shop.db prisma/shop.db\n",
        "/litefs/shop.db shop.db\n",
    ];
    dir.assert_has("Dockerfile", &links);
    assert_eq!(dir.init("").0["outcome"], "up-to-date");
}

#[test]
fn a_litestream_that_would_not_copy_the_mount_from_one_node_stops_the_run() {
    for (path, text, flags) in [
        ("litestream.yml", LITESTREAM, "--runs-on all"),
        ("config/litestream.yml", "dbs: [{path: /data/other.db}]", ""),
        ("litestream.yml", "dbs: [", ""),
        ("lib/tasks/litestream.rake", "", ""),
        (
            "docker/go",
            "#!/bin/sh\nlitestream replicate \"$DB\" s3://b",
            "",
        ),
    ] {
        let dir = with_script("");
        dir.write(path, text);
        let report = dir.init(flags);
        assert!(
            report.0["outcome"] == "incomplete" && report.says(path),
            "{path}"
        );
    }
}

#[test]
fn a_script_in_the_command_is_mended_too() {
    let dir = with_script("");
    dir.init("--database-env DB --command 'test -f /data/shop.db || seed; exec app'");
    dir.assert_has("litefs.yml", &["test -f /litefs/shop.db || seed"]);
}

#[test]
fn a_replica_of_litestream_keeps_a_path_that_equals_the_databases() {
    let dir = with_script("exec litestream replicate -exec \"$*\"");
    let text = "dbs:\n  - replicas:\n      - {type: s3, path: shop.db}\n    path: shop.db\n";
    dir.write("litestream.yml", text);
    dir.init("");
    dir.assert_has(
        "litestream.yml",
        &["path: shop.db}\n    path: /litefs/shop.db\n"],
    );
}
