//! Files of the data directory are damaged.

use super::*;

fn flip(path: &Path, at: u64) {
    let file = fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open(path)
        .unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 0x10], at).unwrap();
}

fn flip_middle(path: &Path) {
    flip(path, fs::metadata(path).unwrap().len() / 2);
}

/// A primary and a replica of one database, with a log of sealed files and segments.
struct Pair {
    primary: Node,
    replica: Node,
    rows: i64,
    txid: u64,
    _dir: tempfile::TempDir,
}

const NAME: &str = "dir/a.db";

impl Pair {
    fn new(mode: &str) -> Pair {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            data_keys: ", segment-size: 64KiB, retain-without-replicas: true, compress: false"
                .into(),
            ..Options::default()
        };
        let primary = Node::primary_with(dir.path(), options.clone());
        let replica = Node::replica_with(dir.path(), "replica", &primary, options);
        fs::create_dir(primary.path("dir")).unwrap();
        let db = create(&primary, NAME);
        db.query_row(&format!("PRAGMA journal_mode={mode}"), [], |_| Ok(()))
            .unwrap();
        add(&db, 150, 3000);
        assert_same(&primary, &replica, NAME);
        for node in [&primary, &replica] {
            wait_for("a sealed file", || {
                !files(&node.meta(NAME).join("ltx"), ".ltx").is_empty()
            });
        }
        add(&db, 10, 1000);
        assert_same(&primary, &replica, NAME);
        let txid = txid(&primary, NAME);
        Pair {
            _dir: dir,
            primary,
            replica,
            rows: 160,
            txid,
        }
    }

    fn node(&self, on_primary: bool) -> &Node {
        match on_primary {
            true => &self.primary,
            false => &self.replica,
        }
    }

    /// Adds small records until the middle of the last segment is not in its last record. Damage
    /// there can look like an interrupted write.
    fn fill_last_segment(&mut self, on_primary: bool) {
        let db = self.primary.open(NAME);
        wait_for("a segment with several records", || {
            add(&db, 1, 100);
            self.rows += 1;
            assert_same(&self.primary, &self.replica, NAME);
            let segments = files(&self.node(on_primary).meta(NAME).join("log"), ".seg");
            let len = fs::metadata(segments.last().unwrap()).map_or(0, |m| m.len());
            (36 << 10..64 << 10).contains(&len)
        });
    }

    fn stop(&mut self, is_killed: bool) {
        for node in [&mut self.replica, &mut self.primary] {
            match is_killed {
                true => node.kill(),
                false => node.stop(),
            }
        }
    }

    /// Starts both, requires that nothing is lost and that they are the same, then that writes go on.
    fn check(&mut self, what: &str) {
        eprintln!("checking: {what}");
        self.primary.launch();
        self.replica.launch();
        let db = self.primary.open(NAME);
        assert_eq!(count(&db), self.rows, "{what}: acknowledged rows");
        assert_same(&self.primary, &self.replica, NAME);
        add(&db, 1, 100);
        self.rows += 1;
        assert_same(&self.primary, &self.replica, NAME);
        let txid = txid(&self.primary, NAME);
        assert!(txid > self.txid, "{what}: {txid} after {}", self.txid);
        self.txid = txid;
        no_panic(&[&self.primary, &self.replica]);
    }
}

/// Stops a pair in either way, damages something of either node, and requires that all is well afterwards, that the node
/// says what it found, and that what was damaged is kept.
fn damage(what: &str, mode: &str, harm: impl Fn(&Node), says: &[&str], kept: Option<&str>) {
    let mut pair = Pair::new(mode);
    let mut kept_before = [0, 0];
    for is_killed in [false, true] {
        for on_primary in [true, false] {
            let what = format!("{what}, {mode}, killed: {is_killed}, primary: {on_primary}");
            if kept == Some(".seg") {
                pair.fill_last_segment(on_primary);
            }
            pair.stop(is_killed);
            harm(pair.node(on_primary));
            pair.check(&what);
            let node = pair.node(on_primary);
            let log = node.log();
            for words in says {
                assert!(log.contains(words), "{what}: no {words:?} in\n{log}");
            }
            if let Some(kept) = kept {
                let found = files(&node.meta(NAME).join("quarantine"), "").into_iter();
                let found = found.filter(|p| p.to_str().unwrap().contains(kept)).count();
                let before = &mut kept_before[usize::from(on_primary)];
                assert!(found > *before, "{what}: nothing kept aside");
                *before = found;
            }
        }
    }
}

#[test]
#[ignore = "nightly"]
fn a_flipped_bit_in_the_log_is_healed_and_the_damaged_part_kept() {
    litefs_testkit::require_mount!();
    let harm = |node: &Node| {
        let segments = files(&node.meta(NAME).join("log"), ".seg");
        flip_middle(segments.last().unwrap());
    };
    for mode in ["wal", "delete"] {
        damage("log segment", mode, harm, &[".seg", "kept"], Some(".seg"));
    }
}

#[test]
#[ignore = "nightly"]
fn flipped_bits_in_page_checksums_are_noticed() {
    litefs_testkit::require_mount!();
    let harm = |node: &Node| {
        for file in ["page-checksums.0", "page-checksums.1"] {
            let path = node.meta(NAME).join(file);
            if let Ok(mut bytes) = fs::read(&path) {
                let middle = bytes.len() / 2;
                // Damaged still if it was before.
                bytes[middle..middle + 4].copy_from_slice(b"bad!");
                fs::write(&path, bytes).unwrap();
            }
        }
    };
    for mode in ["wal", "delete"] {
        damage("page checksums", mode, harm, &["page-checksums"], None);
    }
}

#[test]
fn a_damaged_database_name_is_reported_and_its_directory_kept() {
    litefs_testkit::require_mount!();
    let mut pair = Pair::new("wal");
    for on_primary in [true, false] {
        pair.stop(false);
        let meta = pair.node(on_primary).meta(NAME);
        // Not UTF-8 any more.
        let path = meta.join("name");
        let mut bytes = fs::read(&path).unwrap();
        bytes[2] = 0xff;
        fs::write(&path, bytes).unwrap();
        pair.check(&format!("name file, primary: {on_primary}"));
        let log = pair.node(on_primary).log();
        assert!(log.contains(path.to_str().unwrap()), "{log}");
        assert!(path.with_extension("damaged").exists());
        fs::remove_file(path.with_extension("damaged")).unwrap();
    }
}

#[test]
fn a_directory_of_a_database_that_was_never_made_goes_without_an_error() {
    litefs_testkit::require_mount!();
    let mut pair = Pair::new("wal");
    pair.stop(false);
    let dirs = [0, 1, 2].map(|no| pair.primary.data().join(format!("dbs/{no:016x}")));
    for dir in &dirs {
        fs::create_dir(dir).unwrap();
    }
    fs::write(dirs[1].join("name"), "").unwrap();
    fs::write(dirs[2].join("name"), "").unwrap();
    fs::write(dirs[2].join("other"), "may be needed").unwrap();
    pair.check("directories without a name");
    let log = pair.primary.log();
    let fates = dirs.map(|dir| (dir.exists(), log.contains(dir.to_str().unwrap())));
    assert_eq!(fates, [(false, false), (false, false), (true, true)]);
}

#[test]
#[ignore = "nightly"]
fn damaged_files_about_the_node_do_not_keep_it_from_starting() {
    litefs_testkit::require_mount!();
    for file in ["session", "epoch"] {
        let harm = |node: &Node| fs::write(node.data().join(file), b"\xff\xfe\x00{").unwrap();
        let path = format!("/{file}");
        damage(file, "wal", harm, &[&path], None);
    }
}

#[test]
#[ignore = "nightly"]
fn a_damaged_database_file_is_healed_from_the_log_or_the_primary() {
    litefs_testkit::require_mount!();
    for mode in ["wal", "delete"] {
        let mut pair = Pair::new(mode);
        for is_killed in [false, true] {
            // On a replica, a page that is in its log, and one that is not.
            for page in [3, 60] {
                pair.stop(is_killed);
                let path = pair.replica.data().join("files").join(NAME);
                flip(&path, page * 4096 + 100);
                pair.check(&format!(
                    "replica's page {page}, {mode}, killed: {is_killed}"
                ));
            }
        }
    }
}

#[test]
fn a_primary_notices_that_its_database_was_replaced_while_it_was_stopped() {
    litefs_testkit::require_mount!();
    for mode in ["wal", "delete"] {
        let mut pair = Pair::new(mode);
        pair.stop(false);
        // As from a backup, with plain SQLite and beside the mount.
        let path = pair.primary.data().join("files").join(NAME);
        let other = path.with_extension("other");
        fs::copy(&path, &other).unwrap();
        let db = Connection::open(&other).unwrap();
        db.execute_batch("DELETE FROM t WHERE id>100; PRAGMA wal_checkpoint(TRUNCATE)")
            .unwrap();
        drop(db);
        fs::remove_file(&path).unwrap();
        fs::copy(&other, &path).unwrap();
        fs::remove_file(&other).unwrap();
        pair.rows = 100;
        pair.check("a database from a backup");
    }
}

#[test]
#[ignore = "nightly"]
fn a_snapshot_is_sent_instead_of_a_damaged_sealed_file() {
    litefs_testkit::require_mount!();
    let mut pair = Pair::new("wal");
    for restart_primary in [false, true] {
        let was = txid(&pair.replica, NAME);
        pair.replica.stop();
        let meta = pair.primary.meta(NAME);
        let db = pair.primary.open(NAME);
        let first = |path: &PathBuf| {
            let name = path.file_name().unwrap().to_str().unwrap();
            u64::from_str_radix(&name[..16], 16).unwrap()
        };
        let lacking = || -> Vec<PathBuf> {
            let sealed = files(&meta.join("ltx"), ".ltx").into_iter();
            sealed.filter(|path| first(path) > was).collect()
        };
        let before = pair.rows;
        // More than the primary keeps in memory, so that the file is what it reads.
        wait_for("sealed files that the replica has not", || {
            add(&db, 20, 3000);
            pair.rows += 20;
            pair.rows - before > 800 && lacking().len() >= 3
        });
        drop(db);
        if restart_primary {
            pair.primary.stop();
        }
        let bad = &lacking()[0];
        flip_middle(bad);
        let bytes = fs::read(bad).unwrap();
        if restart_primary {
            pair.primary.launch();
        }
        pair.replica.launch();
        assert_same(&pair.primary, &pair.replica, NAME);
        let log = pair.primary.log();
        let name = bad.file_name().unwrap();
        assert!(log.contains(name.to_str().unwrap()), "{log}");
        let kept = meta.join("quarantine").join(name);
        let kept = fs::read(bad).or_else(|_| fs::read(kept)).unwrap();
        assert!(kept == bytes, "the damaged file is kept");
        pair.stop(false);
        pair.check("after a damaged sealed file");
    }
}
