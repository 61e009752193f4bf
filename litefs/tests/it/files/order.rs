//! A row never overtakes the file that was written before it, and a removal never overtakes a row.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::{DB, assert_same_files, bytes, create_table, options, pair, write};
use crate::cli_cluster::succeeds;
use crate::harness::{Cluster, Node, Options, wait_for};

/// Reads each new row on a replica, and opens its file at once.
fn read_behind_a_writer(writer: &Node, reader: &Node, count: u32) {
    let len_of = |no: u32| {
        if no.is_multiple_of(50) {
            2_000_000
        } else {
            1000 + no
        }
    };
    wait_for("the table", || {
        reader.pos("app.db").is_some() && reader.pos("app.db") == writer.pos("app.db")
    });
    fs::create_dir(writer.path("up")).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let db = writer.open("app.db");
            for no in 1..=count {
                write(
                    writer,
                    &format!("up/{no}"),
                    bytes(no.into(), len_of(no) as usize),
                );
                db.execute("INSERT INTO pictures VALUES (?, ?)", [no, len_of(no)])
                    .unwrap();
            }
        });
        let (db, mut seen) = (reader.open("app.db"), 0);
        while seen < count {
            let mut last = seen;
            wait_for("the next row", || {
                // The kernel remembers that the name is missing.
                let _ = reader.path(&format!("up/{}", seen + 1)).exists();
                last = db
                    .query_row("SELECT count(*) FROM pictures", [], |row| row.get(0))
                    .unwrap();
                last > seen
            });
            for no in (seen + 1..=last).rev() {
                let file = fs::read(reader.path(&format!("up/{no}")));
                assert!(
                    file.is_ok_and(|it| it == bytes(no.into(), len_of(no) as usize)),
                    "row {no}"
                );
            }
            seen = last;
        }
    });
}

#[test]
fn a_reader_on_a_replica_finds_the_file_of_each_row() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &options(""));
    create_table(&primary);
    read_behind_a_writer(&primary, &replica, 200);
}

#[test]
#[ignore = "nightly"]
fn a_reader_on_a_replica_finds_the_files_of_ten_thousand_rows() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &options(""));
    create_table(&primary);
    read_behind_a_writer(&primary, &replica, 10_000);
}

#[test]
fn a_reader_on_the_primary_finds_the_file_of_each_forwarded_row() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &options("write-forwarding: sqlite"));
    create_table(&primary);
    read_behind_a_writer(&replica, &primary, 60);
}

fn read_in_a_cluster(durability: &str) {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(
        dir.path(),
        3,
        &options(&format!("durability: {durability}")),
    );
    let primary = cluster.primary();
    create_table(&cluster.nodes[primary]);
    read_behind_a_writer(
        &cluster.nodes[primary],
        &cluster.nodes[(primary + 1) % 3],
        60,
    );
}

#[test]
fn a_reader_finds_the_file_of_each_gated_row() {
    read_in_a_cluster("gated");
}

#[test]
fn a_reader_finds_the_file_of_each_row_of_a_quorum() {
    read_in_a_cluster("quorum");
}

fn with_backup(store: &Path) -> Options {
    options(&format!(
        "backup: {{url: \"file://{}\", databases: [app.db], restore: if-empty}}",
        store.display()
    ))
}

fn copy(from: &Path, to: &Path) {
    assert!(
        Command::new("cp")
            .arg("-aT")
            .args([from, to])
            .status()
            .unwrap()
            .success()
    );
}

#[test]
fn a_new_cluster_restores_its_files_after_the_databases_among_them() {
    let dir = litefs_testkit::fixture!();
    let store = dir.path().join("store");
    let url = store.display();
    let options = options(&format!(
        "backup: {{url: \"file://{url}\", restore: if-empty}}"
    ));
    let mut old = Node::primary_with(&dir.path().join("old"), options.clone());
    // The table of files keeps this entry.
    write(&old, "up/a.db", "");
    let sql = "CREATE TABLE t AS SELECT randomblob(4000000) AS x";
    old.open("up/a.db").execute_batch(sql).unwrap();
    succeeds(&old, &["backup", "now"]);
    old.kill();

    let cluster = Cluster::start(&dir.path().join("new"), 1, &options);
    let (node, sql) = (&cluster.nodes[0], "SELECT length(x) FROM t");
    let len = (node.open("up/a.db")).query_row(sql, [], |row| row.get::<_, i64>(0));
    assert_eq!(len, Ok(4_000_000));
    let log = node.log();
    let last = log
        .lines()
        .rfind(|it| it.contains("restored from the backup"));
    assert!(last.unwrap().contains("files.db"), "{log}");
    assert!(!super::has_kept_any(node));
}

#[test]
#[ignore = "nightly"]
fn a_cluster_that_has_lost_all_disks_gets_its_files_from_the_backup() {
    let dir = litefs_testkit::fixture!();
    let options = with_backup(&dir.path().join("store"));
    let mut old = Node::primary_with(&dir.path().join("old"), options.clone());
    create_table(&old);
    write(&old, "up/a/1", bytes(1, 700_000));
    old.open("app.db")
        .execute_batch("INSERT INTO pictures VALUES (1, 700000)")
        .unwrap();
    // The upload of the rows alone takes the files with it.
    succeeds(&old, &["backup", "now", "--db", "app.db"]);
    old.kill();

    let cluster = Cluster::start(&dir.path().join("new"), 3, &options);
    for node in &cluster.nodes {
        assert!(fs::read(node.path("up/a/1")).unwrap() == bytes(1, 700_000));
    }
}

#[test]
fn a_removed_file_comes_back_if_the_removal_of_its_row_is_lost() {
    let dir = litefs_testkit::fixture!();
    let (store, earlier) = (dir.path().join("store"), dir.path().join("earlier"));
    let mut old = Node::primary_with(&dir.path().join("old"), with_backup(&store));
    create_table(&old);
    let db = old.open("app.db");
    for no in [1, 2] {
        write(&old, &format!("up/{no}/picture"), "picture");
        db.execute("INSERT INTO pictures VALUES (?, 7)", [no])
            .unwrap();
    }
    let remove = |no: u32| {
        db.execute("DELETE FROM pictures WHERE no = ?", [no])
            .unwrap();
        fs::remove_dir_all(old.path(&format!("up/{no}"))).unwrap();
    };
    remove(1);
    succeeds(&old, &["backup", "now"]);
    copy(&store, &earlier);
    // The rows do not reach the backup any more, so the removal is never forgotten.
    let uploads = store.join("app.db/ltx/0");
    fs::remove_dir_all(&uploads).unwrap();
    fs::write(&uploads, "").unwrap();
    remove(2);
    succeeds(&old, &["backup", "now", "--db", DB]);
    drop(db);
    old.kill();
    fs::remove_dir_all(store.join("app.db")).unwrap();
    copy(&earlier.join("app.db"), &store.join("app.db"));

    let (primary, replica) = pair(&dir.path().join("new"), &with_backup(&store));
    assert_eq!(fs::read(primary.path("up/2/picture")).unwrap(), b"picture");
    assert!(!primary.path("up/1").exists());
    // This commit has the TXID of the lost one.
    primary
        .open("app.db")
        .execute_batch("INSERT INTO pictures VALUES (3, 0)")
        .unwrap();
    wait_for("the table to have it", || {
        primary.log().contains("removed files are back")
    });
    write(&primary, "up/3", "");
    assert_same_files(&primary, &replica);
    assert!(replica.path("up/2/picture").exists());
}

#[test]
fn a_restore_brings_back_rows_and_files_of_one_moment_or_a_single_file() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &with_backup(&dir.path().join("store")));
    create_table(&primary);
    let db = primary.open("app.db");
    write(&primary, "up/a/1", bytes(1, 600_000));
    db.execute_batch("INSERT INTO pictures VALUES (1, 600000)")
        .unwrap();
    succeeds(&primary, &["backup", "now"]);
    let then_ms = litefs_base::clock::wall_ms();
    // The store's clock corrects the times of commits.
    wait_for("a later time", || {
        litefs_base::clock::wall_ms() > then_ms + 200
    });
    let then = litefs_backup::show_time(then_ms + 100);
    db.execute_batch("UPDATE pictures SET no = 2").unwrap();
    fs::remove_dir_all(primary.path("up/a")).unwrap();
    write(&primary, "up/2", "later");
    succeeds(&primary, &["backup", "now"]);

    let restore = |words: &[&str]| {
        succeeds(
            &primary,
            &[&["restore", "--timestamp", &then], words].concat(),
        )
    };
    for (what, name) in [("--all", "all"), ("--file=up/a/1", "one")] {
        let out = dir.path().join(name);
        restore(&[what, "-o", out.to_str().unwrap()]);
        assert!(fs::read(out.join("up/a/1")).unwrap() == bytes(1, 600_000));
        assert!(!out.join("up/2").exists() && !out.join(".litefs-files").exists());
        assert_eq!(out.join("app.db").exists(), name == "all");
    }
    let from = format!("--from=file://{}", dir.path().join("store").display());
    let has_note = |what: &[&str]| {
        let words = [&["restore", "--timestamp", &then, "--into-cluster"], what].concat();
        let (is_ok, _, notes) = crate::cli_cluster::litefs(&primary, &words);
        assert!(is_ok, "{notes}");
        notes.contains("files are not restored")
    };
    assert!(has_note(&["--db=app.db"]) && has_note(&["--db=app.db", &from]));
    // Those two have brought the row back without its file.
    db.execute_batch("UPDATE pictures SET no = 3").unwrap();
    let no = || {
        replica
            .open("app.db")
            .query_row("SELECT no FROM pictures", [], |row| row.get(0))
    };
    wait_for("another row", || no() == Ok(3));
    assert!(!has_note(&["--all"]));
    for node in [&primary, &replica] {
        let no = || {
            node.open("app.db")
                .query_row("SELECT no FROM pictures", [], |row| row.get(0))
        };
        wait_for("the row", || no() == Ok(1));
        assert!(fs::read(node.path("up/a/1")).unwrap() == bytes(1, 600_000));
        wait_for("the later file to go", || !node.path("up/2").exists());
    }
    write(&primary, "up/3", "after the restore");
    assert_same_files(&primary, &replica);
}

#[test]
fn the_backup_gets_a_new_file_once() {
    let dir = litefs_testkit::fixture!();
    let store = dir.path().join("store");
    let primary = Node::primary_with(dir.path(), with_backup(&store));
    let stored_len = || {
        succeeds(&primary, &["backup", "now"]);
        let du = std::process::Command::new("du")
            .arg("-sb")
            .arg(&store)
            .output()
            .unwrap();
        let du = String::from_utf8(du.stdout).unwrap();
        du.split('\t').next().unwrap().parse::<usize>().unwrap()
    };
    write(&primary, "up/first", "first");
    let before = stored_len();
    write(&primary, "up/picture", bytes(1, 1_000_000));
    let added = stored_len() - before;
    assert!((1_000_000..1_300_000).contains(&added), "{added}");
}
