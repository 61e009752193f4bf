//! Programs lock replicated files, or use names as locks.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, symlink};
use std::path::Path;

use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::faults::close;
use super::one_directory::{FORWARDING, settle, take_low_descriptors, to_append};
use super::{assert_same_files, bytes, has_kept_any, kept, options, pair, write};
use crate::harness::{Cluster, Node, Options, wait_for};
use crate::old_kernels::OFF;
use crate::refused_locks::doctor;

/// Runs a test on both FUSE paths, with a primary and a replica.
fn on_both_paths(keys: &str, test: impl Fn(&[Node; 2])) {
    let _low = take_low_descriptors();
    for fuse_keys in ["", OFF] {
        let dir = litefs_testkit::fixture!();
        let options = Options {
            fuse_keys: fuse_keys.into(),
            ..options(keys)
        };
        test(&pair(dir.path(), &options).into());
    }
}

fn to_update(node: &Node, name: &str) -> File {
    let opened = File::options().read(true).write(true).open(node.path(name));
    opened.unwrap()
}

fn text(node: &Node, name: &str) -> String {
    fs::read_to_string(node.path(name)).unwrap()
}

/// Waits until a node's placer has come past all changes of another.
fn follow(source: &Node, node: &Node) {
    let mark = format!("up/mark{}", rand::random::<u64>());
    write(source, &mark, "mark");
    wait_for("the mark", || node.path(&mark).exists());
}

/// Tries to take a record lock on a whole file.
fn try_record_lock(file: &File, command: i32, kind: i32) -> bool {
    // SAFETY: zeroes are a valid `flock`.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = i16::try_from(kind).unwrap();
    // SAFETY: the descriptor is open, and `lock` lives through the call.
    unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) == 0 }
}

/// Locks as PHP's sessions do, which ignore a failure.
fn lock_like_php(file: &File) {
    let _ = file.lock();
}

#[test]
fn only_the_primary_grants_an_exclusive_lock_on_a_replicated_file() {
    on_both_paths(FORWARDING, |nodes @ [primary, replica]| {
        write(primary, "up/job", "");
        settle(nodes);
        let [here, there] = nodes.each_ref().map(|it| to_update(it, "up/job"));
        here.lock().unwrap();
        assert_eq!(there.lock().unwrap_err().raw_os_error(), Some(libc::ENOLCK));
        assert!(!try_record_lock(&there, libc::F_OFD_SETLK, libc::F_WRLCK));
        assert!(replica.log().contains("refused an exclusive lock"));
        // A program that ignores the error still excludes those of its own node.
        let second = to_update(replica, "up/job");
        assert!(matches!(
            second.try_lock_shared(),
            Err(TryLockError::WouldBlock)
        ));
        drop(there);
        second.lock_shared().unwrap();
        File::create(replica.path("own.lock"))
            .unwrap()
            .lock()
            .unwrap();
    });
}

#[test]
fn flock_on_the_primary_behaves_as_in_a_plain_directory() {
    let dir = litefs_testkit::fixture!();
    let (primary, _replica) = pair(dir.path(), &options(FORWARDING));
    write(&primary, "up/job", "");
    fs::write(dir.path().join("job"), "").unwrap();
    let [plain, mounted] = [dir.path().join("job"), primary.path("up/job")].map(|path| {
        let open = || File::options().read(true).write(true).open(&path).unwrap();
        let (a, b) = (open(), open());
        let mut seen = vec![
            a.try_lock_shared().is_ok(),
            b.try_lock_shared().is_ok(),
            a.try_lock().is_ok(),
            b.try_lock().is_ok(),
            b.try_lock().is_ok(),
            try_record_lock(&a, libc::F_OFD_SETLK, libc::F_WRLCK),
        ];
        drop(b.try_clone());
        seen.push(a.try_lock_shared().is_ok());
        std::thread::scope(|scope| {
            scope.spawn(|| a.lock().unwrap());
            drop(b);
        });
        seen.push(open().try_lock_shared().is_ok());
        a.unlock().unwrap();
        seen.push(open().try_lock().is_ok());
        seen
    });
    assert_eq!(mounted, plain);
}

#[test]
fn a_program_that_has_taken_a_name_sees_all_earlier_changes() {
    let calls: [fn(&Path, &Path) -> io::Result<()>; 5] = [
        |_, lock| File::create_new(lock).map(drop),
        |_, lock| fs::create_dir(lock),
        |own, lock| symlink(own, lock),
        |own, lock| fs::hard_link(own, lock),
        |own, lock| Ok(renameat_with(CWD, own, CWD, lock, RenameFlags::NOREPLACE)?),
    ];
    on_both_paths(FORWARDING, |nodes| {
        let names = ["up/index", "up/closed", "up/own", "up/sub/0"];
        names.iter().for_each(|it| write(&nodes[0], it, "old"));
        for (no, call) in calls.iter().enumerate() {
            let (writer, holder) = (&nodes[no % 2], &nodes[(no + 1) % 2]);
            settle(nodes);
            let _reader = File::open(holder.path("up/index")).unwrap();
            let (old, new) = (format!("up/sub/{no}"), format!("up/sub/{}", no + 1));
            let version = "new".repeat(no + 2);
            // The placer needs a while for this.
            (0..40).for_each(|it| write(writer, &format!("up/{it}"), bytes(no as u64, 9000)));
            names[..2].iter().for_each(|it| write(writer, it, &version));
            write(writer, &new, "new");
            fs::remove_file(writer.path(&old)).unwrap();
            call(
                &holder.path("up/own"),
                &holder.path(&format!("up/lock{no}")),
            )
            .unwrap();
            assert_eq!(text(holder, "up/index"), version, "call {no}");
            let len = holder.path("up/closed").metadata().unwrap().len();
            assert_eq!(len, version.len() as u64, "call {no}");
            let listed = fs::read_dir(holder.path("up/sub")).unwrap();
            let listed = Vec::from_iter(listed.map(|it| it.unwrap().path()));
            assert_eq!(listed, [holder.path(&new)], "call {no}");
        }
    });
}

/// Requires that each kind of lock excludes on the replica while the primary writes the file.
fn exclude_during_a_write([primary, replica]: &[Node; 2]) {
    for command in [None, Some(libc::F_SETLK), Some(libc::F_OFD_SETLK)] {
        let name = &format!("up/{command:?}");
        write(primary, name, "old");
        follow(primary, replica);
        let first = File::open(replica.path(name)).unwrap();
        assert!(match command {
            Some(command) => try_record_lock(&first, command, libc::F_RDLCK),
            None => first.try_lock_shared().is_ok(),
        });
        write(primary, name, "newer");
        follow(primary, replica);
        let second = to_update(replica, name);
        let has_lock = match command {
            Some(_) => try_record_lock(&second, libc::F_OFD_SETLK, libc::F_WRLCK),
            None => !matches!(second.try_lock(), Err(TryLockError::WouldBlock)),
        };
        assert!(!has_lock, "{command:?}");
        drop((first, second));
        wait_for("the new version", || text(replica, name) == "newer");
    }
    assert!(![primary, replica].into_iter().any(has_kept_any));
}

#[test]
fn a_lock_in_the_mount_excludes_while_another_node_writes_the_file() {
    on_both_paths(FORWARDING, exclude_during_a_write);
}

#[test]
fn a_lock_in_the_kernel_excludes_while_another_node_writes_the_file() {
    on_both_paths("write-forwarding: sqlite-preload", exclude_during_a_write);
}

#[test]
fn a_lock_excludes_through_a_handoff() {
    let dir = litefs_testkit::fixture!();
    let cluster = Cluster::start(dir.path(), 3, &options(""));
    let next = (cluster.primary() + 1) % 3;
    let (old, new) = (&cluster.nodes[cluster.primary()], &cluster.nodes[next]);
    write(old, "up/job", "old");
    let first = to_update(old, "up/job");
    first.try_lock().unwrap();
    cluster.promote(next);
    write(new, "up/job", "newer");
    follow(new, old);
    let second = File::open(old.path("up/job")).unwrap().try_lock();
    assert!(matches!(second, Err(TryLockError::WouldBlock)));
    drop(first);
    assert_same_files(new, old);
}

#[test]
fn a_reader_without_a_lock_does_not_keep_a_file_old_that_was_locked_before() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &options(""));
    write(&primary, "up/log", "old");
    follow(&primary, &replica);
    let [_reader, holder] = [(); 2].map(|()| File::open(replica.path("up/log")).unwrap());
    holder.try_lock_shared().unwrap();
    write(&primary, "up/log", "newer");
    follow(&primary, &replica);
    assert_eq!(replica.path("up/log").metadata().unwrap().len(), 3);
    drop(holder);
    wait_for("the new version", || {
        replica.path("up/log").metadata().unwrap().len() == 5
    });
}

#[test]
fn a_lock_on_a_replaced_version_is_a_named_problem() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &options(""));
    write(&primary, "up/job", "old");
    follow(&primary, &replica);
    let old = File::open(replica.path("up/job")).unwrap();
    write(&primary, "up/job", "newer");
    follow(&primary, &replica);
    assert_eq!(text(&replica, "up/job"), "newer");
    let is_named = || doctor(&replica).contains("missing-files");
    assert!(!is_named());
    old.try_lock_shared().unwrap();
    wait_for("the problem", is_named);
    drop(old);
    wait_for("its end", || !is_named());
}

#[test]
fn two_updates_that_give_the_same_bytes_are_a_named_problem() {
    on_both_paths(FORWARDING, |nodes @ [primary, replica]| {
        let names = ["up/counter", "up/log", "up/copy"];
        names.iter().for_each(|it| write(primary, it, "0"));
        settle(nodes);
        for file in nodes.each_ref().map(|it| to_update(it, names[0])) {
            lock_like_php(&file);
            file.write_all_at(b"1", 0).unwrap();
            file.unlock().and(close(file)).unwrap();
        }
        for mut file in nodes.each_ref().map(|it| to_append(it, names[1])) {
            file.write_all(b"1").and(close(file)).unwrap();
        }
        // Go's `os.Create` opens so.
        let mut how = File::options();
        how.read(true).write(true).truncate(true);
        for mut file in (nodes.each_ref()).map(|it| how.open(it.path(names[2])).unwrap()) {
            file.write_all(b"1").and(close(file)).unwrap();
        }
        assert_eq!(kept(replica, names[0]), [b"1"]);
        assert_eq!(kept(replica, names[1]), [b"01"]);
        assert!(kept(replica, names[2]).is_empty(), "a copy loses nothing");
        wait_for("the problem", || doctor(primary).contains("diverged"));
    });
}

#[test]
fn an_update_that_is_lost_under_a_lock_on_another_file_is_kept() {
    on_both_paths(FORWARDING, |nodes @ [primary, replica]| {
        let names = ["up/written", "up/renamed", "up/reread", "up/unlocked"];
        names.iter().for_each(|it| write(primary, it, "0"));
        write(primary, "up/lock", "");
        settle(nodes);
        let locks = (nodes.each_ref()).map(|it| File::open(it.path("up/lock")).unwrap());
        locks.iter().for_each(lock_like_php);
        for name in names {
            assert_eq!(text(replica, name), "0");
            write(primary, name, "1");
        }
        write(replica, names[0], "1");
        write(replica, "up/new", "1");
        fs::rename(replica.path("up/new"), replica.path(names[1])).unwrap();
        assert_eq!(text(replica, names[2]), "1");
        write(replica, names[2], "2");
        drop(locks);
        write(replica, names[3], "1");
        let counts = names.map(|it| kept(replica, it).len());
        assert_eq!(counts, [1, 1, 0, 0]);
    });
}
