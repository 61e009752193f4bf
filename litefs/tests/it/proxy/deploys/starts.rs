//! A migration starts once, on the primary. Only a server is first tried on a replica.

use super::*;

/// Deploys a release on the last node. Returns the starts of its programs.
fn deploy(site: &mut Site, release: &str) -> String {
    site.replace(2, release);
    site.until_healthy(2);
    std::fs::read_to_string(site.dir.join(format!("starts-{release}"))).unwrap()
}

fn assert_has_table(site: &Site, db: &str, table: &str) {
    let sql = format!("select count(*) from {table}");
    let db = site.cluster.nodes[2].open(db);
    assert_eq!(db.query_row(&sql, [], |row| row.get(0)), Ok(0));
}

fn migrates_as_on_one_machine(dir: &Path, keys: &'static str) {
    let mut site = Site::start(dir, 3, keys, "v1");
    for (release, db, table) in [
        ("tests", "tested.db", "made"),
        ("swaps", "old.db", "swapped"),
    ] {
        assert_eq!(deploy(&mut site, release), "migrate;serve;");
        assert_has_table(&site, db, table);
        for i in [1, 0] {
            site.replace(i, release);
            site.until_healthy(i);
        }
    }
}

#[test]
fn a_migration_that_tests_for_a_file_or_renames_a_copy_works_as_on_one_machine() {
    for keys in [USUAL, SERVED] {
        let dir = litefs_testkit::fixture!();
        migrates_as_on_one_machine(dir.path(), keys);
    }
}

#[test]
fn a_migration_with_an_exclusive_lock_deploys() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 3, USUAL, "v1");
    assert_eq!(deploy(&mut site, "exclusive"), "migrate;serve;");
    assert_has_table(&site, "app.db", "exclusive");
}

#[test]
fn a_write_waits_for_a_migration_that_has_only_read() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 3, BYPASSED, "v1");
    site.replace(2, "renames-reads");
    site.until_at("reads");
    std::thread::scope(|scope| {
        let write = scope.spawn(|| site.post(1));
        assert_eq!(site.get(0, "/").body, "v1 1");
        site.go();
        assert_eq!(write.join().unwrap(), "renames-reads 2");
    });
}

#[test]
fn a_server_boots_on_a_replica_after_a_migration_that_has_changed_nothing() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 3, USUAL, "v1");
    assert_eq!(deploy(&mut site, "v2"), "migrate;serve on a replica;");
}

fn starts_again_alone(dir: &Path, keys: &'static str, release: &str) -> Site {
    let mut site = Site::start(dir, 3, keys, "v1");
    let starts = deploy(&mut site, release);
    assert_eq!(starts, "migrate;serve on a replica;serve;");
    site
}

#[test]
fn the_first_start_of_a_server_leaves_no_file_that_its_second_could_find() {
    let dir = litefs_testkit::fixture!();
    let site = starts_again_alone(dir.path(), USUAL, "makes");
    assert_has_table(&site, "made.db", "made");
}

#[test]
fn the_failure_of_a_server_on_a_replica_is_no_verdict() {
    let dir = litefs_testkit::fixture!();
    starts_again_alone(dir.path(), USUAL, "insists");
}

#[test]
fn a_server_without_the_library_that_migrates_as_it_boots_starts_again_alone() {
    let dir = litefs_testkit::fixture!();
    require_tracing!();
    let site = starts_again_alone(dir.path(), BYPASSED, "itself");
    assert_has_table(&site, "app.db", "added");
}
