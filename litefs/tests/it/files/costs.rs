//! The work of a change follows its size.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};

use super::one_directory::to_append;
use super::{DB, assert_same_files, bytes, has_kept_any, options, pair, write};
use crate::harness::{Node, Options, wait_for};
use crate::old_kernels::OFF;

fn backing(node: &Node, name: &str) -> fs::Metadata {
    node.data().join("files").join(name).metadata().unwrap()
}

#[test]
fn a_replica_appends_in_place_unless_a_reader_has_the_old_version() {
    for fuse_keys in ["", OFF] {
        let dir = litefs_testkit::fixture!();
        let (primary, replica) = pair(
            dir.path(),
            &Options {
                fuse_keys: fuse_keys.into(),
                ..options("")
            },
        );
        let await_len = |len| {
            wait_for("the length", || {
                replica
                    .path("up/log")
                    .metadata()
                    .is_ok_and(|it| it.len() == len)
            })
        };
        write(&primary, "up/log", bytes(1, 2_000_000));
        await_len(2_000_000);
        let held = File::open(replica.data().join("files/up/log")).unwrap();
        to_append(&primary, "up/log")
            .write_all(&bytes(2, 300_000))
            .unwrap();
        await_len(2_300_000);
        assert_eq!(
            backing(&replica, "up/log").ino(),
            held.metadata().unwrap().ino()
        );
        assert_same_files(&primary, &replica);

        let reader = File::open(replica.path("up/log")).unwrap();
        let writer = to_append(&primary, "up/log");
        rustix::fs::fcntl_setfl(&writer, rustix::fs::OFlags::empty()).unwrap();
        writer
            .write_all_at(b"no append", 0)
            .and(writer.write_all_at(b"x", 2_300_000))
            .unwrap();
        drop(writer);
        assert_same_files(&primary, &replica);
        assert_eq!(reader.metadata().unwrap().len(), 2_300_000);
    }
}

#[test]
fn holes_take_no_room_and_can_be_filled_and_cut() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &options(""));
    write(&primary, "up/a", "first");
    for (len, offset) in [(16 << 20, 5), (16 << 20, 3 << 20), (2 << 20, 9)] {
        let file = File::options()
            .write(true)
            .open(primary.path("up/a"))
            .unwrap();
        file.set_len(len)
            .and(file.write_all_at(b"chunk", offset))
            .unwrap();
        drop(file);
        assert_same_files(&primary, &replica);
        assert!(backing(&replica, "up/a").blocks() * 512 < 1 << 20);
        assert!(backing(&replica, DB).len() < 4 << 20);
    }
}

#[test]
fn a_renamed_directory_arrives_whole_even_right_after_its_files() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &options(""));
    (0..60).for_each(|no| write(&primary, &format!("up/new/css/{no}"), no.to_string()));
    fs::rename(primary.path("up/new"), primary.path("up/theme")).unwrap();
    wait_for("the directory", || replica.path("up/theme").exists());
    assert_eq!(
        fs::read_dir(replica.path("up/theme/css")).unwrap().count(),
        60
    );
    assert_same_files(&primary, &replica);
    assert!(!has_kept_any(&replica));
}
