//! The undo of a migration: it follows the changed pages, keeps them, and shares none of them.

use std::fs;

use super::*;
use crate::cli_cluster::succeeds;

const GATED: &str = "durability: gated\nwrite-forwarding: sqlite\nmemory: 32MiB";
/// Runs `script.py` as the migration of a release with the word `scripted`.
const SCRIPTED: &str = "import sys\n\
    if sys.argv[1] == 'migrate' and 'scripted' in sys.argv[4]:\n    \
        exec(open(sys.argv[5] + '/script.py').read())\n";
const PRELUDE: &str = "import os, shutil, sqlite3\nos.chdir(sys.argv[3])\n\
    def sql(name, text):\n    \
        db = sqlite3.connect(name, timeout=10, isolation_level=None)\n    \
        db.executescript(text)\n    db.close()\n";
/// One transaction of over a quarter of the memory budget. It resets the log, so no former page can
/// come from there. The table `spare` leaves free pages.
const FILL: &str = "begin; create table t(x); create table small(x); create table spare(x);
    with recursive n(i) as (select 1 union all select i + 1 from n where i < 2200)
        insert into t select printf('%.3900c%d', 'a', i) from n;
    insert into small select x from t limit 20; insert into spare select x from small;
    drop table spare; commit";
const FILLED_LEN: u64 = 2200 * 4096;
/// Only a failed migration has this word.
const WORD: &str = "q7zk3vj9xw1";

/// A database, its journal mode, and the statements that the migration runs on it.
#[rustfmt::skip]
const CHANGES: &[(&str, &str, &str)] = &[
    ("column", "wal", "alter table t add q7zk3vj9xw1"),
    ("unsynced", "wal", "pragma synchronous=off; update small set x = 1; pragma wal_checkpoint"),
    ("rewritten", "wal", "update t set x = replace(x, 'a', 'b')"),
    ("shrunk", "wal", "delete from t where rowid > 9; vacuum"),
    ("resized", "wal", "drop table t; pragma journal_mode=delete; pragma page_size=1024; vacuum"),
    ("reused", "delete", "pragma secure_delete=off; drop table small; create table b(x); \
        insert into b values(randomblob(400000))"),
    ("packed", "truncate", "delete from t where rowid > 9; vacuum; pragma journal_mode=wal"),
    ("bare", "delete", "pragma journal_mode=off; update small set x = 1"),
];

fn start(dir: &Path, count: usize, keys: &'static str) -> Site {
    let site = Site::start(dir, count, keys, "v1");
    let program = format!("{SCRIPTED}{}", include_str!("../release.py"));
    fs::write(dir.join("release.py"), program).unwrap();
    site.cluster.promote(count - 1);
    site
}

/// Makes a large database on the last node, which is the primary.
fn fill(site: &Site, name: &str, mode: &str) {
    let db = site.cluster.nodes.last().unwrap().open(name);
    let text = format!("pragma journal_mode={mode}; {FILL}");
    db.execute_batch(&text).unwrap();
}

/// Returns all that a program can learn of a database.
fn contents(node: &Node, name: &str) -> rusqlite::Result<Vec<String>> {
    let flags = rusqlite::OpenFlags::SQLITE_OPEN_READ_WRITE;
    let db = rusqlite::Connection::open_with_flags(node.path(name), flags)?;
    let queries = [
        "pragma integrity_check",
        "select group_concat(sql) from sqlite_schema",
        "select count(*) || ' ' || sum(x = printf('%.3900c%d', 'a', rowid)) from t",
        "select count(*) || ' ' || sum(x = printf('%.3900c%d', 'a', rowid)) from small",
        "select '' || page_size from pragma_page_size",
    ];
    let answers = queries.map(|query| db.query_row(query, [], |row| row.get(0)));
    answers.into_iter().collect()
}

fn deploy(site: &mut Site, release: &str, script: &str) {
    fs::write(site.dir.join("script.py"), format!("{PRELUDE}{script}")).unwrap();
    site.replace(site.cluster.nodes.len() - 1, release);
}

fn until_as_before(site: &Site, name: &str, before: &[String]) {
    for node in &site.cluster.nodes {
        wait_for(name, || contents(node, name).is_ok_and(|now| now == before));
    }
}

fn has_word(dir: &Path) -> bool {
    let mut grep = std::process::Command::new("grep");
    grep.args(["-rqs", WORD])
        .arg(dir)
        .status()
        .unwrap()
        .success()
}

fn written_len(node: &Node) -> u64 {
    let io = fs::read_to_string(format!("/proc/{}/io", node.pid())).unwrap();
    let len = io.lines().find_map(|line| line.strip_prefix("wchar: "));
    len.unwrap().parse().unwrap()
}

fn undoes_every_kind_of_change(dir: &Path, count: usize, keys: &'static str) {
    let (mut site, last) = (start(dir, count, keys), count - 1);
    let mut script = String::new();
    for (name, mode, text) in CHANGES {
        fill(&site, name, mode);
        script += &format!("sql({name:?}, {text:?}); print('changed {name}', flush=True)\n");
    }
    let others = ["removed", "replaced", "overwritten"];
    others.iter().for_each(|name| fill(&site, name, "wal"));
    script += "os.remove('removed'); sql('made', 'create table m(x)')\n\
        shutil.copy('made', 'overwritten'); sql('overwritten', 'drop table m')\n\
        sql('moved', 'create table m(x)'); os.rename('moved', 'replaced')\n\
        sql('replaced', 'drop table m')\n";
    let before = contents(&site.cluster.nodes[last], "column").unwrap();
    let names = || CHANGES.iter().map(|change| change.0).chain(others);
    names().for_each(|name| until_as_before(&site, name, &before));
    let removed = site.cluster.nodes[last].path("removed");
    let mode = fs::metadata(&removed).unwrap().permissions();

    deploy(&mut site, "scripted-crashes", &script);
    let node = &site.cluster.nodes[last];
    for (name, ..) in CHANGES {
        wait_for(name, || node.log().contains(&format!("changed {name}")));
    }
    site.until_stage(last, "failed");
    assert!(
        node.log().contains("(exit code 4)"),
        "the script has failed"
    );
    names().for_each(|name| until_as_before(&site, name, &before));
    for (name, mode, _) in CHANGES {
        let mut head = [0; 20];
        let mut file = fs::File::open(node.path(name)).unwrap();
        file.read_exact(&mut head).unwrap();
        assert_eq!(head[18] == 2, *mode == "wal", "the mode of {name}");
    }
    assert_eq!(fs::metadata(&removed).unwrap().permissions(), mode);
    assert!(!node.path("made").exists() && !node.path("moved").exists());

    site.replace(last, "v1");
    site.until_healthy(last);
    site.cluster.promote(0);
    for name in names() {
        let db = site.cluster.nodes[0].open(name);
        db.execute_batch("delete from small").unwrap();
    }
}

#[test]
fn one_machine_without_write_forwarding_undoes_every_kind_of_change() {
    let dir = litefs_testkit::fixture!();
    undoes_every_kind_of_change(
        dir.path(),
        1,
        "durability: async\nmemory: 32MiB\nwrite-forwarding: off",
    );
}

#[test]
fn a_gated_cluster_undoes_every_kind_of_change() {
    let dir = litefs_testkit::fixture!();
    undoes_every_kind_of_change(dir.path(), 3, GATED);
}

#[test]
fn a_cluster_with_quorum_undoes_every_kind_of_change() {
    let dir = litefs_testkit::fixture!();
    undoes_every_kind_of_change(dir.path(), 3, "durability: quorum\nmemory: 32MiB");
}

/// Makes a large database and a large file. Returns a migration that changes little of either.
fn fill_for_a_small_migration(site: &Site) -> String {
    fill(site, "large.db", "wal");
    let node = site.cluster.nodes.last().unwrap();
    let album = node.path("media/album");
    fs::create_dir(&album).unwrap();
    fs::write(album.join("film"), vec![7; FILLED_LEN.try_into().unwrap()]).unwrap();
    until_sealed(node);
    format!(
        "sql('large.db', 'alter table t add {WORD}'); sql('app.db', 'create table {WORD}(x)')\n\
         open('media/photo', 'w').write('converted'); os.rename('media/album', 'media/moved')\n\
         os.rename('media/moved', 'media/album'); open('media/album/new', 'w').close()\n"
    )
}

/// Waits until no log has an earlier segment, which the node's next start would write again.
fn until_sealed(node: &Node) {
    for db in fs::read_dir(node.data().join("dbs")).unwrap() {
        let log = db.unwrap().path().join("log");
        let count = || fs::read_dir(&log).into_iter().flatten().count();
        wait_for("the sealing of the log", || count() <= 1);
    }
}

#[test]
fn a_migration_and_its_undo_write_a_small_part_of_large_data() {
    let dir = litefs_testkit::fixture!();
    let mut site = start(dir.path(), 1, GATED);
    let script = fill_for_a_small_migration(&site);
    // A start writes the film's last pieces twice more: from the WAL, and from the last segment.
    site.replace(0, "v1");
    site.until_healthy(0);
    fs::write(site.cluster.nodes[0].path("media/small"), "small").unwrap();
    until_sealed(&site.cluster.nodes[0]);

    deploy(&mut site, "scripted-crashes", &script);
    let node = &site.cluster.nodes[0];
    wait_for("the undo", || {
        node.log().contains("the migration is undone")
    });
    let len = written_len(node);
    assert!(len < FILLED_LEN / 8, "the node has written {len} bytes");
}

#[test]
fn a_failed_migration_costs_its_pages_reaches_no_replica_and_stays_until_it_is_discarded() {
    let dir = litefs_testkit::fixture!();
    let mut site = start(dir.path(), 3, GATED);
    let script = fill_for_a_small_migration(&site);
    let before = contents(&site.cluster.nodes[2], "large.db").unwrap();
    until_as_before(&site, "large.db", &before);
    deploy(&mut site, "scripted-crashes", &script);
    site.until_stage(2, "failed");
    assert_eq!(site.post(0), "v1 2");
    let len = written_len(&site.cluster.nodes[2]);
    // No replica has got a copy of the database or of the film. The count includes sockets, and on
    // a busy machine the proxies take each other for far, and exchange megabytes of padding.
    assert!(len < FILLED_LEN, "the node has written {len} bytes");
    until_as_before(&site, "large.db", &before);
    for (i, node) in site.cluster.nodes.iter().enumerate() {
        site.until_files(i, false);
        assert!(!node.path("media/album/new").exists() && node.path("media/album/film").exists());
        assert_eq!(has_word(&node.data()), i == 2, "node {i}");
    }

    site.replace(2, "renames");
    site.until_healthy(2);
    let node = &site.cluster.nodes[2];
    assert!(!succeeds(node, &["status"]).contains("diverged"));
    let listing = succeeds(node, &["lost", "list", "--json"]);
    let listing: serde_json::Value = serde_json::from_str(&listing).unwrap();
    let files = Path::new(listing["files"][0]["path"].as_str().unwrap());
    assert_eq!(fs::read(files.join("media/photo")).unwrap(), b"converted");
    let entries = listing["lost"].as_array().unwrap();
    assert_eq!(entries.len(), 2, "{listing}");
    for entry in entries {
        let (id, is_small) = (entry["id"].as_str().unwrap(), entry["database"] == "app.db");
        let out = dir.path().join(id);
        let export = ["lost", "export", id, "-o", out.to_str().unwrap(), "--ltx"];
        succeeds(node, &export[..export.len() - usize::from(is_small)]);
        assert!(has_word(&out) && entry["isUndone"] == true, "{entry}");
        succeeds(node, &["lost", "discard", id, "--yes"]);
    }
    let id = listing["files"][0]["id"].as_str().unwrap();
    succeeds(node, &["lost", "discard", id, "--yes"]);
    assert!(succeeds(node, &["lost", "list"]).contains("nothing is kept"));
}

#[test]
fn an_undo_keeps_nothing_more_once_earlier_ones_take_half_of_the_room() {
    let dir = litefs_testkit::fixture!();
    let mut site = start(dir.path(), 1, GATED);
    let earlier = site.cluster.nodes[0].data().join("undone-files/files-1");
    fs::create_dir_all(&earlier).unwrap();
    // The file is a hole. Other tests change the free space meanwhile.
    let len = 2 * litefs_base::files::free_len(&earlier).unwrap();
    let film = fs::File::create(earlier.join("film")).unwrap();
    film.set_len(len).unwrap();

    site.replace(0, "renames-fails");
    let node = &site.cluster.nodes[0];
    wait_for("the undo", || {
        node.log().contains("the migration is undone")
    });
    let listing = succeeds(node, &["lost", "list", "--json"]);
    let listing: serde_json::Value = serde_json::from_str(&listing).unwrap();
    let counts = ["lost", "files"].map(|kind| listing[kind].as_array().unwrap().len());
    assert_eq!(counts, [0, 1], "{listing}");
    assert!(node.log().contains("`litefs lost discard`"));
}

#[test]
fn an_undo_goes_on_after_a_kill_at_any_of_its_steps() {
    let dir = litefs_testkit::fixture!();
    let mut site = start(dir.path(), 1, GATED);
    let script = "sql('a.db', 'update small set x = 1'); sql('b.db', 'update t set x = 1; vacuum')";
    for step in ["keep:6", "undo:2", "undone:1"] {
        for (name, mode) in [("a.db", "delete"), ("b.db", "wal")] {
            let _ = fs::remove_file(site.cluster.nodes[0].path(name));
            fill(&site, name, mode);
        }
        let before = contents(&site.cluster.nodes[0], "a.db").unwrap();
        let crash = ("LITEFS_CRASH_AT".into(), format!("savepoint:{step}"));
        site.cluster.nodes[0].options.env = vec![crash];
        let release = format!("scripted-fails-{}", step.replace(':', "-"));
        deploy(&mut site, &release, script);
        wait_for(step, || site.cluster.nodes[0].has_ended());
        site.cluster.nodes[0].kill();
        site.cluster.nodes[0].options.env.clear();
        site.spawn(0, "v1");
        site.until_healthy(0);
        for name in ["a.db", "b.db"] {
            assert_eq!(contents(&site.cluster.nodes[0], name).unwrap(), before);
        }
    }
}

#[test]
fn no_database_goes_back_if_a_former_page_of_one_is_damaged() {
    let dir = litefs_testkit::fixture!();
    let mut site = start(dir.path(), 1, GATED);
    fill(&site, "large.db", "wal");
    let script = "sql('large.db', 'update small set x = 1')";
    deploy(&mut site, "scripted-renames-stalls", script);
    site.until_at("stalls");
    site.cluster.nodes[0].kill();
    for db in fs::read_dir(site.cluster.nodes[0].data().join("deploy/savepoint")).unwrap() {
        let pages = db.unwrap().path().join("pages");
        if let Ok(len) = pages.metadata().map(|found| found.len()) {
            fs::write(pages, vec![1; len.try_into().unwrap()]).unwrap();
        }
    }
    site.spawn(0, "v1");
    let node = &site.cluster.nodes[0];
    wait_for("the refusal", || {
        let releases = node.ask("GET", "/v1/releases").unwrap_or_default();
        releases.contains("large.db cannot go back: its page")
    });
    site.until_files(0, true);
}

#[test]
fn the_first_page_of_an_encrypted_database_is_not_changed() {
    let dir = litefs_testkit::fixture!();
    let mut site = start(dir.path(), 1, GATED);
    let plain = dir.path().join("plain.db");
    let db = rusqlite::Connection::open(&plain).unwrap();
    db.execute_batch("create table t(x)").unwrap();
    // SQLite ignores these bytes, and SQLCipher encrypts them also behind a plain header.
    let mut bytes = fs::read(plain).unwrap();
    bytes[72..92].fill(0x5a);
    fs::write(site.cluster.nodes[0].path("secret.db"), bytes).unwrap();
    wait_for("the copy", || {
        site.cluster.nodes[0].pos("secret.db").is_some()
    });
    let script = "sql('secret.db', 'insert into t values(1)')";
    deploy(&mut site, "scripted-fails", script);
    wait_for("the refusal", || {
        let releases = site.cluster.nodes[0].ask("GET", "/v1/releases");
        (releases.unwrap_or_default()).contains("secret.db cannot go back: its program encrypts it")
    });
}

#[test]
fn a_deploy_that_an_older_litefs_has_left_open_is_undone_from_its_whole_copies() {
    let dir = litefs_testkit::fixture!();
    let mut site = start(dir.path(), 1, GATED);
    let (data, names) = (site.cluster.nodes[0].data(), ["app.db", "old.db"]);
    let copies = dir.path().join("copies");
    fs::create_dir_all(copies.join(".litefs-files")).unwrap();
    for name in names.into_iter().chain([".litefs-files/files.db"]) {
        let copy = copies.join(name);
        succeeds(
            &site.cluster.nodes[0],
            &["export", "--name", name, copy.to_str().unwrap()],
        );
    }
    site.replace(0, "renames-stalls");
    site.until_at("stalls");
    site.cluster.nodes[0].kill();
    // These are the files of release 0.5.0.
    let (deploy, undone) = (data.join("deploy"), data.join("deploy/undone/app.db"));
    fs::remove_dir_all(deploy.join("savepoint")).unwrap();
    fs::rename(copies, deploy.join("copies")).unwrap();
    let index = fs::read_to_string(deploy.join("index")).unwrap();
    let index = index.replace(r#""has_copy":false"#, r#""has_copy":true"#);
    fs::write(deploy.join("index"), index).unwrap();
    fs::create_dir(deploy.join("undone")).unwrap();
    fs::write(&undone, "an earlier migration").unwrap();

    site.spawn(0, "v1");
    site.until_healthy(0);
    assert_eq!(site.post(0), "v1 2");
    site.until_files(0, false);
    site.replace(0, "renames");
    site.until_healthy(0);
    wait_for("the removal of the copies", || {
        !deploy.join("copies").exists() && !deploy.join("savepoint").exists()
    });
    assert!(undone.exists());
}
