//! Random operations, against a plain directory as the oracle.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::{assert_same_files, bytes, has_kept_any, listing, options};
use crate::election::pause;
use crate::harness::{Node, Options, wait_for};

const NAMES: [&[u8]; 5] = [b"a", b"a.b", b"b c", b"caf\xe9", b"x-journal"];
const PIECE: usize = 256 << 10;

fn any_path(random: &mut StdRng) -> PathBuf {
    let depth = [1, 1, 2, 2, 3][random.random_range(0..5)];
    (0..depth)
        .map(|_| OsStr::from_bytes(NAMES[random.random_range(0..NAMES.len())]))
        .collect()
}

/// Does the operation that a seed chooses, below `root`.
fn operate(root: &Path, seed: u64) -> io::Result<()> {
    let random = &mut StdRng::seed_from_u64(seed);
    let [path, other] = [(); 2].map(|()| root.join(any_path(random)));
    let len = [0, 1, 5000, 5000, PIECE, PIECE + 1, 5 * PIECE + 7][random.random_range(0..7)];
    let is_linked = path
        .metadata()
        .is_ok_and(|it| it.is_file() && it.nlink() > 1);
    let open = || File::options().write(true).open(&path);
    match random.random_range(0..20) {
        // A change through one of several names would not reach the others.
        0..=8 if is_linked => fs::remove_file(&path),
        0..=2 => fs::write(&path, bytes(seed, len)),
        3 => File::options()
            .append(true)
            .open(&path)?
            .write_all(&bytes(seed, len)),
        4 => open()?.write_all_at(&bytes(seed, 100), len as u64),
        5 => open()?.set_len(len as u64),
        6 => {
            let mut file = File::create(&path)?;
            file.write_all(&bytes(seed, len))?;
            file.sync_all()?;
            fs::rename(&path, &other)?;
            file.write_all(b"after the rename")
        }
        7 => fs::set_permissions(
            &path,
            Permissions::from_mode(random.random_range(0o700..=0o777)),
        ),
        8 => File::open(&path)?.set_modified(UNIX_EPOCH + Duration::from_nanos(seed >> 4)),
        9..=11 => fs::create_dir_all(&path),
        12..=14 => fs::rename(&path, &other),
        15 => Ok(renameat_with(
            CWD,
            &path,
            CWD,
            &other,
            RenameFlags::EXCHANGE,
        )?),
        16 => std::os::unix::fs::symlink("/nowhere/at/all", &path),
        17 => fs::hard_link(&path, &other),
        18 => fs::remove_file(&path),
        _ => fs::remove_dir_all(&path),
    }
}

/// The program writes on the primary, or on a replica that forwards. Another replica is away for
/// some of the time.
fn run(seed: u64, options: &Options, is_on_replica: bool) {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary_with(dir.path(), options.clone());
    let near = Node::replica_with(dir.path(), "near", &primary, options.clone());
    let mut away = Node::replica_with(dir.path(), "away", &primary, options.clone());
    let writer = if is_on_replica { &near } else { &primary };
    let (oracle, up) = (dir.path().join("oracle"), writer.path("up"));
    [&oracle, &up].iter().try_for_each(fs::create_dir).unwrap();
    let random = &mut StdRng::seed_from_u64(seed);
    for step in 0..240 {
        let seed = random.random();
        let [expected, found] =
            [&oracle, &up].map(|root| operate(root, seed).map_err(|it| it.raw_os_error()));
        assert_eq!(found, expected, "step {step}: {}", writer.log());
        match step {
            80 => away.stop(),
            160 => away.launch(),
            _ if step % 40 == 0 => {
                assert_eq!(listing(&up, None), listing(&oracle, None), "step {step}");
                [&primary, &near]
                    .iter()
                    .for_each(|node| assert_same_files(writer, node));
            }
            _ => {}
        }
    }
    let new = Node::replica_with(dir.path(), "new", &primary, options.clone());
    assert_eq!(listing(&up, None), listing(&oracle, None));
    for node in [&primary, &near, &away, &new] {
        assert_same_files(writer, node);
        assert!(!has_kept_any(node), "{}", node.log());
    }
}

fn run_seeds(options: &Options, is_on_replica: bool) {
    for seed in litefs_testkit::seeds::choose(1, 12) {
        eprintln!("seed {seed}");
        run(seed, options, is_on_replica);
    }
}

#[test]
fn all_nodes_have_what_a_plain_directory_has() {
    run_seeds(&options(""), false);
}

fn without_passthrough() -> Options {
    Options {
        fuse_keys: ", passthrough: off".to_owned(),
        ..options("")
    }
}

#[test]
fn all_nodes_have_what_a_plain_directory_has_without_passthrough() {
    run_seeds(&without_passthrough(), false);
}

#[test]
fn a_write_changes_the_time_of_a_file_that_is_named_like_a_journal() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = super::pair(dir.path(), &without_passthrough());
    super::write(&primary, "up/my-journal", "a day");
    let path = primary.path("up/my-journal");
    File::open(&path).unwrap().set_modified(UNIX_EPOCH).unwrap();
    let file = File::options().write(true).open(&path).unwrap();
    file.write_all_at(b"A", 0).unwrap();
    drop(file);
    assert_ne!(path.metadata().unwrap().mtime(), 0);
    assert_same_files(&primary, &replica);
}

#[test]
fn a_directory_that_returns_while_a_replica_empties_it_has_all_its_files() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = super::pair(dir.path(), &options(""));
    (100..400).for_each(|no| super::write(&primary, &format!("up/a/{no}"), "inner"));
    assert_same_files(&primary, &replica);
    let [a, b] = ["up/a", "up/b"].map(|it| primary.path(it));
    pause(&replica);
    fs::rename(&a, &b).unwrap();
    fs::write(&a, "outer").unwrap();
    replica.resume();
    // The mount shows the removals only once all are done.
    let first = replica.data().join("files/up/a/100");
    wait_for("the first removal", || !first.exists());
    pause(&replica);
    fs::remove_file(&a).unwrap();
    fs::rename(&b, &a).unwrap();
    replica.resume();
    assert_same_files(&primary, &replica);
    assert!(!has_kept_any(&replica), "{}", replica.log());
}

#[test]
fn all_nodes_have_what_a_plain_directory_has_when_a_replica_writes() {
    run_seeds(&options("write-forwarding: sqlite"), true);
}
