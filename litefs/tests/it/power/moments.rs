//! Tests recovery from a power loss at specific moments.

use super::*;

/// Syncs what is in a directory below the data directory, and nothing else.
fn sync_below(dir: &Path) {
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_dir() {
            sync_below(&entry.path());
        } else {
            match File::open(entry.path()) {
                // The daemon renames its temporary files meanwhile.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                file => file.unwrap().sync_all().unwrap(),
            }
        }
    }
    File::open(dir).unwrap().sync_all().unwrap();
}

const NORMAL: Mode = MODES[1];

/// A primary on an image with one database of `synchronous=NORMAL`, a replica of it elsewhere, and a program that has it
/// open.
fn with_normal(dir: &Path) -> Option<(Image, Node, Node, Connection)> {
    if cannot_mount() {
        return None;
    }
    let image = Image::new(dir, "disk", 64)?;
    let primary = Node::primary_with(dir, on_image(&image, ""));
    let replica = Node::replica(dir, "replica", &primary, "");
    create(&primary, &NORMAL);
    let db = connect(&primary, &NORMAL).unwrap();
    db.execute_batch("PRAGMA wal_autocheckpoint=0").unwrap();
    Some((image, primary, replica, db))
}

/// Commits `count` transactions more, and waits until the replica has them: they are in the log then.
fn commit(primary: &Node, replica: &Node, db: &mut Connection, count: i64) -> i64 {
    let first = last(db).unwrap() + 1;
    for n in first..first + count {
        step(db, n).unwrap();
    }
    assert_same(primary, replica, NORMAL.name);
    last(db).unwrap()
}

/// The log is durable and the WAL is not: what was replicated must not be taken back.
fn only_the_log_has_them(before: impl Fn(&mut Connection, &Image)) {
    let dir = tempfile::tempdir().unwrap();
    let Some((image, mut primary, replica, mut db)) = with_normal(dir.path()) else {
        return;
    };
    commit(&primary, &replica, &mut db, 20);
    before(&mut db, &image);
    let n = commit(&primary, &replica, &mut db, 40);
    let pos = primary.pos(NORMAL.name);
    sync_below(&image.at.join("data/dbs"));
    image.cut();
    primary.kill();
    drop(db);
    come_back(&image, &mut primary);
    assert_eq!(check(&primary, &NORMAL), n, "{}", primary.log());
    assert_eq!(primary.pos(NORMAL.name), pos);
    assert!(
        primary.log().contains("written back from the log"),
        "the cut took nothing from the database, so nothing is shown: {}",
        primary.log()
    );
    go_on(&primary, &replica, &NORMAL);
}

#[test]
fn commits_that_only_the_log_has_survive_a_power_cut_in_a_wal_of_which_a_part_was_synced() {
    only_the_log_has_them(|_, image| sync_below(&image.at.join("data/files")));
}

#[test]
fn commits_that_only_the_log_has_survive_a_power_cut_in_a_wal_that_was_reset() {
    only_the_log_has_them(|db, _| checkpoint(db, &Known::default(), 1).unwrap());
}

#[test]
fn commits_that_only_the_log_has_survive_a_power_cut_in_a_wal_that_was_truncated() {
    only_the_log_has_them(|db, _| checkpoint(db, &Known::default(), 300).unwrap());
}

/// What damage left of the log ends before the file, in LTX files that say nothing of a WAL.
#[test]
fn a_checkpoint_stays_where_power_was_lost_and_the_segments_of_the_log_are_damaged() {
    let dir = litefs_testkit::fixture!();
    let Some(image) = Image::new(dir.path(), "disk", 64) else {
        return;
    };
    let options = on_image(&image, ", segment-size: 64KiB");
    let mut primary = Node::primary_with(dir.path(), options);
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    create(&primary, &NORMAL);
    let mut db = connect(&primary, &NORMAL).unwrap();
    let ltx = primary.meta(NORMAL.name).join("ltx");
    wait_for("the log to have an LTX file", || {
        commit(&primary, &replica, &mut db, 50);
        fs::read_dir(&ltx).is_ok_and(|mut files| files.next().is_some())
    });
    let n = commit(&primary, &replica, &mut db, 5);
    checkpoint(&db, &Known::default(), 300).unwrap();
    let synced = Command::new("sync").arg("-f").arg(&image.at).status();
    assert!(synced.unwrap().success());
    image.cut();
    primary.kill();
    drop(db);
    litefs_fuse::clean_stale_mount(&primary.dir.join("mnt")).unwrap();
    image.come_back();
    let segments = fs::read_dir(ltx.with_file_name("log")).unwrap();
    for path in segments.map(|entry| entry.unwrap().path()) {
        let file = File::options().write(true).open(path).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&file, &[0; 64], 0).unwrap();
    }
    primary.launch();
    assert_eq!(check(&primary, &NORMAL), n, "{}", primary.log());
    go_on(&primary, &replica, &NORMAL);
}

#[test]
fn a_write_back_from_the_log_that_dies_is_done_again() {
    let dir = tempfile::tempdir().unwrap();
    let Some((image, mut primary, replica, mut db)) = with_normal(dir.path()) else {
        return;
    };
    for power_is_cut_again in [false, true] {
        checkpoint(&db, &Known::default(), 300).unwrap();
        let n = commit(&primary, &replica, &mut db, 30);
        sync_below(&image.at.join("data/dbs"));
        image.cut();
        primary.kill();
        drop(db);
        litefs_fuse::clean_stale_mount(&primary.dir.join("mnt")).unwrap();
        image.come_back();
        primary.options.env = vec![("LITEFS_CRASH_AT".into(), "recover.heal:page:4".into())];
        primary.spawn();
        let died = primary.child.take().unwrap().wait().unwrap();
        assert!(!died.success(), "{}", primary.log());
        primary.options.env.clear();
        if power_is_cut_again {
            sync_below(&image.at.join("data"));
            image.cut();
            image.come_back();
        }
        primary.launch();
        assert!(primary.log().contains("trust=Nothing"), "{}", primary.log());
        assert_eq!(check(&primary, &NORMAL), n, "{}", primary.log());
        go_on(&primary, &replica, &NORMAL);
        db = connect(&primary, &NORMAL).unwrap();
        db.execute_batch("PRAGMA wal_autocheckpoint=0").unwrap();
    }
}

#[test]
fn a_power_cut_right_after_a_checkpoint_loses_nothing_before_it() {
    let dir = tempfile::tempdir().unwrap();
    let Some((image, mut primary, replica, mut db)) = with_normal(dir.path()) else {
        return;
    };
    for how in [1, 300, 1, 300] {
        let known = Known::default();
        let n = commit(&primary, &replica, &mut db, 150);
        checkpoint(&db, &known, how).unwrap();
        assert_eq!(known.checkpointed.load(Ordering::Acquire), how, "not busy");
        image.cut();
        primary.kill();
        drop(db);
        come_back(&image, &mut primary);
        assert!(check(&primary, &NORMAL) >= n, "{}", primary.log());
        go_on(&primary, &replica, &NORMAL);
        db = connect(&primary, &NORMAL).unwrap();
    }
}

#[test]
fn a_replica_whose_power_is_cut_becomes_the_same_again() {
    litefs_testkit::require_mount!();
    let mut dice = Dice(5);
    let dir = tempfile::tempdir().unwrap();
    let Some(image) = Image::new(dir.path(), "disk", 256) else {
        return;
    };
    let primary = Node::primary(dir.path(), "");
    for mode in &MODES {
        create(&primary, mode);
    }
    let mut replica = Node::replica_with(
        dir.path(),
        "replica",
        &primary,
        on_image(&image, ", segment-size: 64KiB"),
    );
    for round in 0..4 {
        // Read through a WAL of ours, or written straight into the file.
        let readers: Vec<Connection> = MODES
            .iter()
            .filter(|_| round % 2 == 0)
            .map(|mode| {
                assert_same(&primary, &replica, mode.name);
                let db = replica.open(mode.name);
                last(&db).unwrap();
                db
            })
            .collect();
        let writers = Writers::start(&primary, &MODES);
        let until = Instant::now() + Duration::from_millis(5 + dice.roll(1500));
        while Instant::now() < until {
            std::thread::sleep(Duration::from_millis(5 + dice.roll(60)));
            write_back(&image, &mut dice);
        }
        image.cut();
        replica.kill();
        drop(readers);
        // It comes back behind, and by more than what it lost.
        writers.stop();
        come_back(&image, &mut replica);
        for mode in &MODES {
            go_on(&primary, &replica, mode);
        }
    }
}

/// The log of a replica that got a snapshot begins with it, and has what came since.
#[test]
fn commits_after_a_snapshot_survive_a_power_cut_of_the_replica() {
    let dir = litefs_testkit::fixture!();
    let Some(image) = Image::new(dir.path(), "disk", 64) else {
        return;
    };
    let alone = Options {
        data_keys: ", segment-size: 64KiB".into(),
        ..Options::default()
    };
    let mut primary = Node::primary_with(dir.path(), alone);
    create(&primary, &NORMAL);
    let mut db = connect(&primary, &NORMAL).unwrap();
    wait_for("the log to begin anew", || {
        let n = last(&db).unwrap() + 1;
        step(&mut db, n).unwrap();
        first_in_log(&primary.meta(NORMAL.name)) > 1
    });
    let on_disk = on_image(&image, "");
    let mut replica = Node::replica_with(dir.path(), "replica", &primary, on_disk);
    assert_same(&primary, &replica, NORMAL.name);
    let n = commit(&primary, &replica, &mut db, 40);
    let log = replica.log();
    assert!(log.contains("snapshot is in place"), "{log}");
    sync_below(&image.at.join("data/dbs"));
    image.cut();
    replica.kill();
    drop(db);
    primary.stop();
    replica.become_primary();
    come_back(&image, &mut replica);
    let log = replica.log();
    assert_eq!(check(&replica, &NORMAL), n, "{log}");
    assert!(log.contains("written back from the log"), "{log}");
    // As the primary it is believed for its WAL, which has more than the log.
    let full = Mode {
        synchronous: "full",
        ..NORMAL
    };
    let mut db = connect(&replica, &full).unwrap();
    for n in n + 1..=n + 20 {
        step(&mut db, n).unwrap();
    }
    image.cut();
    replica.kill();
    drop(db);
    come_back(&image, &mut replica);
    assert_eq!(check(&replica, &full), n + 20, "{}", replica.log());
}

/// jepsen, `large+schema+vacuum`, `power-all`, seed 21002: with a reader, a copy and what follows come by a WAL, which begins again
/// once the file has what is in it.
#[test]
fn a_snapshot_applied_through_the_wal_survives_a_power_cut_of_the_replica() {
    let dir = litefs_testkit::fixture!();
    let Some(image) = Image::new(dir.path(), "disk", 128) else {
        return;
    };
    let forgetful = Options {
        data_keys: ", retention: 100ms, retention-size: 64KiB, segment-size: 64KiB, retention-monitor-interval: 20ms".into(),
        ..Options::default()
    };
    let mut primary = Node::primary_with(dir.path(), forgetful);
    create(&primary, &NORMAL);
    let mut db = connect(&primary, &NORMAL).unwrap();
    let mut replica = Node::replica_with(dir.path(), "replica", &primary, on_image(&image, ""));
    let was = commit(&primary, &replica, &mut db, 3);
    replica.stop();
    wait_for("the log to forget where the replica was", || {
        let n = last(&db).unwrap() + 1;
        step(&mut db, n).unwrap();
        first_in_log(&primary.meta(NORMAL.name)) > 30
    });
    drop(db);
    primary.stop();
    replica.spawn();
    wait_for("the mount", || replica.log().contains(": mounted "));
    let reader = replica.open(NORMAL.name);
    assert_eq!(last(&reader).unwrap(), was);
    primary.launch();
    replica.wait_until_ready();
    let log = replica.log();
    assert!(log.contains("difference=true"), "{log}");
    let mut db = connect(&primary, &NORMAL).unwrap();
    let wal = image.at.join("data/files").join("normal.db-wal");
    let head = || fs::read(&wal).unwrap()[..32].to_vec();
    let copied_by = head();
    wait_for("the WAL to begin again", || {
        commit(&primary, &replica, &mut db, 50);
        head() != copied_by
    });
    let n = commit(&primary, &replica, &mut db, 5);
    sync_below(&image.at.join("data/dbs"));
    image.cut();
    replica.kill();
    drop((reader, db));
    primary.stop();
    replica.become_primary();
    come_back(&image, &mut replica);
    assert_eq!(check(&replica, &NORMAL), n, "{}", replica.log());
}

/// A replica writes its files without a sync, because its log has everything; a primary is believed for its files.
#[test]
fn a_power_cut_right_after_a_change_of_roles_damages_nothing() {
    let dir = litefs_testkit::fixture!();
    let Some(image) = Image::new(dir.path(), "disk", 64) else {
        return;
    };
    let ports = free_ports(2);
    let options = [on_image(&image, ""), Options::default()];
    let nodes = options.into_iter().enumerate();
    let nodes = nodes.map(|(i, options)| Node::elector(dir.path(), i, &ports, options));
    let mut cluster = Cluster {
        nodes: nodes.collect(),
    };
    let start = |cluster: &mut Cluster| {
        cluster.nodes.iter_mut().for_each(Node::spawn);
        cluster.nodes.iter_mut().for_each(Node::wait_until_ready);
        cluster.wait_until_all_vote();
    };
    start(&mut cluster);
    if !cluster.nodes[1].is_primary() {
        cluster.promote(1);
    }
    let mode = &MODES[0];
    create(&cluster.nodes[1], mode);
    let mut db = connect(&cluster.nodes[1], mode).unwrap();
    for n in 1..=30 {
        step(&mut db, n).unwrap();
    }
    drop(db);
    cluster.wait_until_level(mode.name);
    cluster.promote(0);
    let mut db = connect(&cluster.nodes[0], mode).unwrap();
    step(&mut db, 31).unwrap();
    cluster.wait_until_level(mode.name);
    image.cut();
    cluster.nodes.iter_mut().for_each(Node::kill);
    drop(db);
    litefs_fuse::clean_stale_mount(&cluster.nodes[0].dir.join("mnt")).unwrap();
    image.come_back();
    start(&mut cluster);
    cluster.assert_same(mode.name);
    assert_eq!(check(&cluster.nodes[0], mode), 31);
}

#[test]
fn a_commit_of_a_program_that_locks_for_good_survives_a_power_cut() {
    let dir = litefs_testkit::fixture!();
    let Some(image) = Image::new(dir.path(), "disk", 64) else {
        return;
    };
    let mut primary = Node::primary_with(dir.path(), on_image(&image, ""));
    let mode = mode("x.db", "delete", "extra", 0);
    create(&primary, &mode);
    let mut db = connect(&primary, &mode).unwrap();
    db.query_row("PRAGMA locking_mode=exclusive", [], |_| Ok(()))
        .unwrap();
    for n in 1..=20 {
        step(&mut db, n).unwrap();
    }
    // All of that is in the log, and durable.
    let mut pos = primary.pos(mode.name);
    wait_for("the log to be still", || {
        std::thread::sleep(Duration::from_millis(2500));
        std::mem::replace(&mut pos, primary.pos(mode.name)) == pos
    });
    // Page 1 is not among what changes, so the change counter stays as it is.
    db.execute("UPDATE t SET v=zeroblob(length(v)) WHERE id=9", [])
        .unwrap();
    image.cut();
    primary.kill();
    drop(db);
    come_back(&image, &mut primary);
    let is_there: bool = primary
        .open(mode.name)
        .query_row(
            "SELECT v=zeroblob(length(v)) FROM t WHERE id=9",
            [],
            |row| row.get(0),
        )
        .unwrap();
    assert!(is_there, "lost what was acknowledged\n{}", primary.log());
}

#[test]
fn a_database_that_was_removed_and_made_again_survives_a_power_cut() {
    let dir = litefs_testkit::fixture!();
    let Some(image) = Image::new(dir.path(), "disk", 64) else {
        return;
    };
    let mut primary = Node::primary_with(dir.path(), on_image(&image, ""));
    let mode = mode("x.db", "delete", "extra", 0);
    create(&primary, &mode);
    let mut db = connect(&primary, &mode).unwrap();
    for n in 1..=20 {
        step(&mut db, n).unwrap();
    }
    drop(db);
    sync_below(&image.at.join("data/dbs"));
    fs::remove_file(primary.path(mode.name)).unwrap();
    create(&primary, &mode);
    let mut db = connect(&primary, &mode).unwrap();
    for n in 1..=2 {
        step(&mut db, n).unwrap();
    }
    image.cut();
    primary.kill();
    drop(db);
    come_back(&image, &mut primary);
    let n = check(&primary, &mode);
    assert_eq!(
        n,
        2,
        "the database that was removed is back\n{}",
        primary.log()
    );
}

#[test]
fn a_database_that_could_not_be_opened_is_refused_until_a_start_can_open_it() {
    let dir = tempfile::tempdir().unwrap();
    let Some((image, mut primary, replica, mut db)) = with_normal(dir.path()) else {
        return;
    };
    commit(&primary, &replica, &mut db, 20);
    checkpoint(&db, &Known::default(), 1).unwrap();
    commit(&primary, &replica, &mut db, 40);
    sync_below(&image.at.join("data/dbs"));
    image.cut();
    primary.kill();
    drop(db);
    litefs_fuse::clean_stale_mount(&primary.dir.join("mnt")).unwrap();
    image.come_back();
    // Something keeps the node from writing to the database, for a moment.
    let main = image.at.join("data/files").join(NORMAL.name);
    let chattr = |flag: &str| {
        let done = Command::new("chattr").arg(flag).arg(&main).status();
        assert!(done.unwrap().success());
    };
    chattr("+i");
    primary.launch();
    chattr("-i");
    let said = primary.log();
    assert!(said.contains("cannot be opened"), "{said}");
    let refused = Connection::open(primary.path(NORMAL.name))
        .and_then(|db| db.execute_batch("PRAGMA synchronous=full; CREATE TABLE lost(n)"));
    assert!(refused.is_err(), "what it writes is not captured");
    primary.stop();
    primary.launch();
    assert!(check(&primary, &NORMAL) >= 20, "{}", primary.log());
    go_on(&primary, &replica, &NORMAL);
}

#[test]
fn a_database_that_could_not_be_compared_after_a_power_cut_is_compared_by_the_next_start() {
    let dir = tempfile::tempdir().unwrap();
    let Some((image, mut primary, replica, mut db)) = with_normal(dir.path()) else {
        return;
    };
    commit(&primary, &replica, &mut db, 20);
    sync_below(&image.at.join("data/dbs"));
    commit(&primary, &replica, &mut db, 60);
    checkpoint(&db, &Known::default(), 1).unwrap();
    let n = last(&db).unwrap() + 1;
    step(&mut db, n).unwrap();
    // A close writes the kernel's cache back, where that serves the files.
    drop(fs::File::open(primary.path(&format!("{}-wal", NORMAL.name))).unwrap());
    sync_below(&image.at.join("data/files"));
    image.cut();
    primary.kill();
    drop(db);
    litefs_fuse::clean_stale_mount(&primary.dir.join("mnt")).unwrap();
    image.come_back();
    // Something keeps the node from the log of the database, for now.
    let log = primary.meta(NORMAL.name).join("log");
    let segment = fs::read_dir(log).unwrap().last().unwrap().unwrap().path();
    let chattr = |flag: &str| {
        let done = Command::new("chattr").arg(flag).arg(&segment).status();
        assert!(done.unwrap().success());
    };
    chattr("+i");
    primary.launch();
    chattr("-i");
    let said = primary.log();
    assert!(said.contains("cannot be opened"), "{said}");
    primary.kill();
    primary.launch();
    assert_eq!(check(&primary, &NORMAL), n, "{}", primary.log());
    go_on(&primary, &replica, &NORMAL);
}

#[test]
fn commits_that_only_the_wal_has_get_their_positions_back_after_a_power_cut() {
    let dir = tempfile::tempdir().unwrap();
    let Some((image, mut primary, mut replica, mut db)) = with_normal(dir.path()) else {
        return;
    };
    commit(&primary, &replica, &mut db, 2);
    sync_below(&image.at.join("data"));
    db.execute_batch("PRAGMA synchronous=FULL").unwrap();
    let n = commit(&primary, &replica, &mut db, 3);
    replica.kill();
    step(&mut db, n + 1).unwrap();
    image.cut();
    primary.kill();
    drop(db);
    come_back(&image, &mut primary);
    assert_eq!(check(&primary, &NORMAL), n + 1);
    replica.launch();
    assert_same(&primary, &replica, NORMAL.name);
    assert!(
        !replica.log().contains("is not in this history"),
        "{}",
        replica.log()
    );
}
