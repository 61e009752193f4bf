//! The mount as users and operators meet it: ordinary programs on ordinary files, other users, the command line.

mod commands;
mod ordinary_files;
mod users;

use std::ffi::{CString, OsStr};
use std::fmt::Write as _;
use std::fs::{self, File, OpenOptions};
use std::io::{Read, Seek, SeekFrom, Write as _};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::harness::{Node, assert_same, wait_for};

/// What was done to a directory, and what came of it.
struct Transcript(String);

impl Transcript {
    fn note(&mut self, what: &str, result: impl std::fmt::Debug) {
        writeln!(self.0, "{what}: {result:?}").unwrap();
    }

    /// Notes a result, an error by its number.
    fn io<T: std::fmt::Debug>(&mut self, what: &str, result: std::io::Result<T>) {
        match result {
            Ok(value) => self.note(what, value),
            Err(e) => self.note(what, e.raw_os_error()),
        }
    }

    /// Notes what a system call returns.
    fn call(&mut self, what: &str, returned: impl Into<i64>) {
        let result = returned.into();
        if result < 0 {
            self.io::<()>(what, Err(std::io::Error::last_os_error()));
        } else {
            self.note(what, result);
        }
    }

    /// Notes kind, mode, links, owner, size and times that were set.
    fn stat(&mut self, path: &Path) {
        let m = fs::symlink_metadata(path).map(|m| {
            let size = if m.is_dir() { 0 } else { m.len() };
            (format!("{:o}", m.mode()), m.uid(), m.gid(), size)
        });
        self.io("stat", m);
    }
}

fn rw(path: &Path) -> File {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
        .unwrap()
}

/// Lists a directory, without the names that only a mount has.
fn names(dir: &Path) -> Vec<Vec<u8>> {
    let mut names: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|e| e.unwrap().file_name().as_bytes().to_vec())
        .filter(|n| n != b".lag" && n != b".primary")
        .collect();
    names.sort();
    names
}

/// Runs a script in a directory, and notes what it prints.
fn script(t: &mut Transcript, dir: &Path, what: &str, text: &str) {
    let out = Command::new("bash")
        .args(["-c", text, "bash"])
        .current_dir(dir)
        .env("HOME", dir.parent().unwrap())
        .env("LC_ALL", "C")
        .env("GIT_CONFIG_NOSYSTEM", "1")
        .env("GIT_AUTHOR_DATE", "2020-01-01T00:00:00Z")
        .env("GIT_COMMITTER_DATE", "2020-01-01T00:00:00Z")
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let place = dir.display().to_string();
    let show = |bytes: &[u8]| String::from_utf8_lossy(bytes).replace(&place, "DIR");
    writeln!(
        t.0,
        "{what}: {:?}\n{}{}",
        out.status.code(),
        show(&out.stdout),
        show(&out.stderr)
    )
    .unwrap();
}

#[test]
fn a_pipe_in_the_mount_stops_nothing() {
    let dir = litefs_testkit::fixture!();
    let mut primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    let mut t = Transcript(String::new());
    script(
        &mut t,
        &primary.path(""),
        "pipes",
        "mkfifo pipe pipe.db pipe.db-wal; mkdir d; mkfifo d/pipe; mv d e; mv e/pipe e/p2; ls",
    );
    let write = |primary: &Node| {
        let db = primary.open("a.db");
        db.query_row("PRAGMA journal_mode=wal", [], |_| Ok(()))
            .unwrap();
        db.execute_batch("CREATE TABLE IF NOT EXISTS t(x); INSERT INTO t VALUES(1)")
            .unwrap();
    };
    write(&primary);
    assert_same(&primary, &replica, "a.db");
    for end in [libc::SIGTERM, libc::SIGKILL] {
        primary.signal(end);
        primary.launch();
        write(&primary);
        assert_same(&primary, &replica, "a.db");
    }
}
