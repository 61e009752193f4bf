//! Programs on several nodes use the same names.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use super::faults::close;
use super::rules::errno;
use super::{DB, assert_same_files, has_kept_any, kept, options, pair, write};
use crate::cli_cluster::{fails, succeeds};
use crate::harness::{Cluster, Node, Options, wait_for};
use crate::old_kernels::OFF;
use crate::regions::Regions;

pub(super) const FORWARDING: &str = "write-forwarding: sqlite";

/// Starts three nodes that are 20 ms apart, and have the directory `up`.
pub(super) fn apart(dir: &Path, is_cached: bool) -> Regions {
    let mut world = Regions::prepare(dir, &["iad", "ord", "yyz"], &options(FORWARDING));
    let fuse = if is_cached {
        "fuse: {passthrough: off, "
    } else {
        "fuse: {"
    };
    for node in &mut world.nodes {
        let config = node.options.config.as_mut().unwrap();
        *config = config
            .replace("fuse: {", fuse)
            .replace("durability: quorum", "durability: gated");
        node.spawn();
    }
    world.nodes.iter_mut().for_each(Node::wait_until_ready);
    world.wait_for_voters(3);
    wait_for("the table", || {
        world
            .nodes
            .iter()
            .all(|it| it.log().contains("files are replicated"))
    });
    fs::create_dir(world.nodes[0].path("up")).unwrap();
    settle(&world.nodes);
    world
}

/// Waits until all nodes show all changes so far.
pub(super) fn settle(nodes: &[Node]) {
    wait_for("one table", || {
        nodes.iter().all(|it| it.pos(DB) == nodes[0].pos(DB))
    });
    let mark = rand::random::<u64>().to_string();
    write(&nodes[0], "key.pem", &mark);
    wait_for("the mark", || {
        nodes
            .iter()
            .all(|it| fs::read_to_string(it.path("key.pem")).is_ok_and(|it| it == mark))
    });
    wait_for("one tree", || {
        let all = Vec::from_iter(nodes.iter().map(|it| super::listing(&it.path("up"), None)));
        all.iter().all(|it| it.is_some() && *it == all[0])
    });
}

pub(super) fn at_once<T: Send>(count: usize, work: impl Fn(usize) -> T + Sync) -> Vec<T> {
    let work = &work;
    std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..count).map(|no| scope.spawn(move || work(no))));
        threads.into_iter().map(|it| it.join().unwrap()).collect()
    })
}

/// This process has one path open on several nodes. At a low descriptor, a node would take
/// another's for the copy that a shell has saved, and put the close off
/// (`litefs_fuse::mirror::closes`).
pub(super) fn take_low_descriptors() -> [File; 13] {
    [(); 13].map(|()| File::open("/dev/null").unwrap())
}

pub(super) fn to_append(node: &Node, name: &str) -> File {
    File::options()
        .append(true)
        .create(true)
        .open(node.path(name))
        .unwrap()
}

#[test]
fn one_node_gets_a_name_and_the_others_find_it_at_once() {
    let dir = crate::regions::fixture!();
    let nodes = &apart(dir.path(), false).nodes;
    (0..3).for_each(|no| write(&nodes[no], &format!("up/own{no}"), no.to_string()));
    write(&nodes[0], "up/job", "job");
    settle(nodes);
    let calls: [fn(&Path, &Path) -> io::Result<()>; 3] = [
        |_, path| File::create_new(path)?.write_all(b"key"),
        |_, path| fs::create_dir(path),
        |own, path| fs::hard_link(own, path),
    ];
    for (kind, call) in calls.iter().enumerate() {
        let mut results = at_once(3, |no| {
            let path = nodes[no].path(&format!("up/{kind}"));
            (
                errno(call(&nodes[no].path(&format!("up/own{no}")), &path)),
                path.exists(),
            )
        });
        results.sort_unstable();
        assert_eq!(
            results,
            [None, Some(libc::EEXIST), Some(libc::EEXIST)].map(|it| (it, true)),
            "{kind}"
        );
    }
    let mut results = at_once(3, |no| {
        errno(fs::rename(
            nodes[no].path("up/job"),
            nodes[no].path(&format!("up/job{no}")),
        ))
    });
    results.sort_unstable();
    assert_eq!(results, [None, Some(libc::ENOENT), Some(libc::ENOENT)]);
    settle(nodes);
    assert!(!nodes.iter().any(has_kept_any));
}

#[test]
fn appends_in_turn_all_arrive_and_attributes_undo_none() {
    for is_cached in [false, true] {
        let dir = crate::regions::fixture!();
        let nodes = &apart(dir.path(), is_cached).nodes;
        for no in 0..9 {
            write!(to_append(&nodes[no % 3], "up/log"), "{no}").unwrap();
            let other = nodes[(no + 2) % 3].path("up/log");
            if no > 2 {
                fs::set_permissions(other, Permissions::from_mode(0o600)).unwrap();
            }
        }
        settle(nodes);
        assert_eq!(fs::read(nodes[0].path("up/log")).unwrap(), b"012345678");
        assert_eq!(
            nodes[0].path("up/log").metadata().unwrap().mode(),
            0o100_600
        );
        assert!(!nodes.iter().any(has_kept_any));
    }
}

#[test]
fn changes_that_wait_together_share_their_commits() {
    let dir = crate::regions::fixture!();
    let world = apart(dir.path(), false);
    let replica = &world.nodes[(world.index(&world.primary()) + 1) % 3];
    let txid = || u64::from_str_radix(&replica.pos(DB).unwrap()[..16], 16).unwrap();
    let (before, written) = (txid(), std::sync::Barrier::new(40));
    at_once(40, |no| {
        let file = File::create(replica.path(&format!("up/{no}")))
            .and_then(|mut it| it.write_all(b"small").map(|()| it));
        written.wait();
        file.and_then(close).unwrap();
    });
    assert!(txid() - before <= 20, "{}", txid() - before);
    settle(&world.nodes);
}

#[test]
fn of_two_writers_at_once_the_later_wins_and_keeps_the_other_version() {
    let _low = take_low_descriptors();
    for fuse_keys in ["", OFF] {
        let dir = litefs_testkit::fixture!();
        let (primary, replica) = pair(
            dir.path(),
            &Options {
                fuse_keys: fuse_keys.into(),
                ..options(FORWARDING)
            },
        );
        let names = ["up/busy", "up/idle", "up/removed"];
        names.iter().for_each(|it| write(&primary, it, "old"));
        assert_same_files(&primary, &replica);
        let [mut busy, mut idle, mut removed] = names.map(|it| to_append(&replica, it));
        busy.write_all(b", ours")
            .and(removed.write_all(b", ours"))
            .unwrap();
        fs::remove_file(primary.path("up/removed")).unwrap();
        names[..2]
            .iter()
            .for_each(|it| write(&primary, it, "theirs"));
        wait_for("the new version beside an idle writer", || {
            fs::read(replica.path("up/idle")).is_ok_and(|it| it == b"theirs")
        });
        idle.write_all(b", ours")
            .and(close(idle))
            .and(close(busy))
            .unwrap();
        drop(removed);
        assert_same_files(&replica, &primary);
        for name in &names[..2] {
            assert_eq!(fs::read(primary.path(name)).unwrap(), b"old, ours");
            assert_eq!(kept(&replica, name), [b"theirs"]);
        }
        assert_eq!(kept(&replica, "up/removed"), [b"old, ours"]);
        assert!(!primary.path("up/removed").exists());
    }
}

#[test]
fn a_marker_is_replicated_and_an_exclusive_file_only_once_it_is_closed() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &options(FORWARDING));
    ["up/my", "up/my-journal", "up/my-wal"]
        .iter()
        .for_each(|it| write(&replica, it, "text"));
    let unfinished = File::create_new(replica.path("up/unfinished")).unwrap();
    File::options()
        .read(true)
        .custom_flags(libc::O_CREAT)
        .open(replica.path("up/marker"))
        .unwrap();
    wait_for("the marker", || primary.path("up/marker").exists());
    assert!(!primary.path("up/unfinished").exists());
    fs::remove_file(replica.path("up/unfinished"))
        .and(close(unfinished))
        .unwrap();
    File::create_new(primary.path("up/unfinished")).unwrap();
    assert_same_files(&primary, &replica);
}

#[test]
#[ignore = "nightly"]
fn a_call_that_fails_without_a_primary_has_no_later_effect() {
    let dir = litefs_testkit::fixture!();
    let (mut primary, replica) = pair(dir.path(), &options(FORWARDING));
    let names = ["up/0/a", "up/1/a"];
    names.iter().for_each(|it| write(&primary, it, "a"));
    assert_same_files(&primary, &replica);
    primary.stop();
    let results = at_once(2, |no| match no {
        0 => errno(fs::remove_file(replica.path(names[0]))),
        _ => errno(fs::rename(replica.path(names[1]), replica.path("up/1/b"))),
    });
    assert_eq!(results, [Some(libc::EIO); 2]);
    primary.launch();
    write(&replica, "up/later", "later");
    assert_same_files(&replica, &primary);
    assert!(names.iter().all(|it| primary.path(it).exists()));
}

#[test]
fn the_primarys_copies_win_when_the_patterns_widen() {
    let dir = litefs_testkit::fixture!();
    let (mut primary, replica) = pair(dir.path(), &options(FORWARDING));
    let names = Vec::from_iter((0..60).map(|no| format!("media/{no}")));
    for name in &names {
        write(&primary, name, "current");
        write(&replica, name, "old");
    }
    write(&replica, "media/own", "own");
    primary.stop();
    primary.options.keys = "files: {paths: [media]}".into();
    primary.launch();
    wait_for("the replica's own file", || {
        primary.path("media/own").exists()
    });
    assert!(
        names
            .iter()
            .all(|it| fs::read(primary.path(it)).unwrap() == b"current")
    );
}

#[test]
#[ignore = "nightly"]
fn a_voter_without_the_section_does_not_take_the_role() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &options(""));
    let primary = cluster.primary();
    write(&cluster.nodes[primary], "up/a", "a");
    cluster.wait_until_level(DB);
    let lacking = &mut cluster.nodes[(primary + 1) % 3];
    lacking.stop();
    lacking.options.keys.clear();
    lacking.launch();
    assert!(fails(lacking, &["promote"]).contains("lacks the section"));
    cluster.nodes[primary].kill();
    assert_eq!(cluster.primary(), (primary + 2) % 3);
}

#[test]
fn no_other_database_is_imported_as_the_table() {
    let dir = litefs_testkit::fixture!();
    let (primary, other) = (
        Node::primary_with(dir.path(), options("")),
        dir.path().join("other.db"),
    );
    rusqlite::Connection::open(&other)
        .unwrap()
        .execute_batch("CREATE TABLE t(x)")
        .unwrap();
    assert!(
        fails(&primary, &["import", "--name", DB, other.to_str().unwrap()]).contains("reserved")
    );
    write(&primary, "up/a", "a");
    assert!(succeeds(&primary, &["status"]).contains("healthy"));
}
