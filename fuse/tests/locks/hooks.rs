//! Tests that the volume is told about the locks that it watches before they are granted.

use std::ffi::OsString;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::channel;

use litefs_fuse::{
    Caller, Errno, Flow, LockKind, LockRange, LockRequest, Op, OpenAnswer, OpenRequest,
    VirtualFile, Volume,
};
use parking_lot::{Condvar, Mutex};

use crate::support::{
    PATIENCE, Plain, Program, TestMount, fcntl, open, say, wait_for, wait_to_go_on,
};

/// The byte that the volume cares for, and one that it does not.
const WRITE: (i64, i64) = (120, 1);
const READ: (i64, i64) = (123, 1);
const RANGE: LockRange = LockRange {
    start: 120,
    end: 120,
};

/// What to do when someone wants to write.
type Answer = Box<dyn Fn(&Hooked, &LockRequest) -> Result<(), Errno> + Send + Sync>;

struct Hooked {
    before: Answer,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    asked: usize,
    is_open: bool,
    /// The handle through which the volume itself locks the file. Lock requests through this handle
    /// do not call the volume's hook.
    own: Option<Arc<File>>,
}

impl Hooked {
    fn new(
        before: impl Fn(&Hooked, &LockRequest) -> Result<(), Errno> + Send + Sync + 'static,
    ) -> Arc<Hooked> {
        Arc::new(Hooked {
            before: Box::new(before),
            state: Mutex::default(),
            changed: Condvar::new(),
        })
    }

    fn own(&self) -> Option<Arc<File>> {
        self.state.lock().own.clone()
    }

    /// Locks or unlocks the byte for the volume itself. Not with the state locked: the mount asks us.
    fn lock_own(&self, kind: i32) {
        let own = self.own().unwrap();
        fcntl(&own, libc::F_OFD_SETLK, kind, WRITE).unwrap();
    }

    fn asked_count(&self) -> usize {
        self.state.lock().asked
    }
}

impl Volume for Hooked {
    fn virtual_file(&self, path: &Path) -> Option<VirtualFile> {
        Plain.virtual_file(path)
    }
    fn is_virtual_name(&self, path: &Path) -> bool {
        Plain.is_virtual_name(path)
    }
    fn virtual_names(&self, dir: &Path) -> Vec<OsString> {
        Plain.virtual_names(dir)
    }
    fn open_may_block(&self, request: &OpenRequest<'_>) -> bool {
        Plain.open_may_block(request)
    }
    fn open(&self, request: &OpenRequest<'_>) -> Result<OpenAnswer, Errno> {
        Plain.open(request)
    }
    fn released(&self, _path: &Path, _writable: bool, _mark: u8) {}
    fn before(&self, _op: &Op<'_>, _caller: Caller) -> Result<Flow, Errno> {
        Ok(Flow::Proceed)
    }
    fn after(&self, _op: &Op<'_>, _caller: Caller) {}
}

impl litefs_fuse::LockHooks for Hooked {
    fn lock_may_wait(&self, path: &Path, request: &LockRequest) -> bool {
        let is_own = self.own().is_some() && request.pid == std::process::id();
        path == Path::new("file")
            && !is_own
            && request.kind == LockKind::Exclusive
            && request.range.overlaps(RANGE)
    }
    fn before_lock(&self, _path: &Path, request: &LockRequest) -> Result<(), Errno> {
        self.state.lock().asked += 1;
        self.changed.notify_all();
        (self.before)(self, request)
    }
}

/// A program that locks the volume's byte, and ends as it is told.
#[test]
fn child_takes_a_lock() {
    let Some(told) = Program::told() else { return };
    let file = open(told[0].as_ref());
    fcntl(&file, libc::F_SETLK, libc::F_WRLCK, WRITE).unwrap();
    if told[1] == "unlock" {
        fcntl(&file, libc::F_SETLK, libc::F_UNLCK, (0, 0)).unwrap();
    }
    say("done");
    wait_to_go_on();
}

/// The volume holds the write lock itself, and releases it when a program requests it. The volume
/// can take the lock again after the program has released it.
#[test]
fn a_volume_lends_its_own_lock() {
    let lend = |hooked: &Hooked, _: &LockRequest| {
        hooked.lock_own(libc::F_UNLCK);
        Ok(())
    };

    let volume = Hooked::new(lend);
    let mount = TestMount::start(litefs_testkit::fixture!(), volume.clone());
    let own = open(&mount.path("file"));
    volume.state.lock().own = Some(Arc::new(own));
    volume.lock_own(libc::F_WRLCK);
    let is_ours = || {
        let holders = mount.holders("file");
        holders.len() == 1 && holders[0].pid == std::process::id()
    };
    for end in ["unlock", "close", "kill"] {
        let told = format!("{}\n{end}", mount.path("file").display());
        let mut program = Program::start("hooks::child_takes_a_lock", &told);
        program.hear("done");
        assert_eq!(mount.holders("file").is_empty(), end == "unlock");
        match end {
            "kill" => program.kill(),
            _ => program.succeed(),
        }
        wait_for("the lock to end", || mount.holders("file").is_empty());
        volume.lock_own(libc::F_WRLCK);
        assert!(is_ours());
    }
    volume.state.lock().own = None;
}

#[test]
fn others_are_served_while_many_wait_for_a_lock() {
    const WAITING: usize = 8;
    let wait = |hooked: &Hooked, _: &LockRequest| {
        let mut state = hooked.state.lock();
        let is_closed = |state: &mut State| !state.is_open;
        hooked
            .changed
            .wait_while_for(&mut state, is_closed, PATIENCE);
        Ok(())
    };
    let volume = Hooked::new(wait);
    let mount = TestMount::start(litefs_testkit::fixture!(), volume.clone());
    let programs: Vec<_> = (0..WAITING)
        .map(|_| {
            let file = open(&mount.path("file"));
            std::thread::spawn(move || {
                fcntl(&file, libc::F_OFD_SETLKW, libc::F_WRLCK, WRITE).unwrap();
            })
        })
        .collect();
    wait_for("all to ask", || volume.asked_count() == WAITING);
    let (done, is_done) = channel();
    let (file, other) = (open(&mount.path("file")), mount.path("other"));
    std::thread::spawn(move || {
        fcntl(&file, libc::F_OFD_SETLK, libc::F_RDLCK, READ).unwrap();
        fcntl(&file, libc::F_OFD_SETLK, libc::F_UNLCK, READ).unwrap();
        done.send(std::fs::write(other, "x")).unwrap();
    });
    let served = is_done.recv_timeout(PATIENCE / 2);
    assert_eq!(volume.asked_count(), WAITING, "a reader was asked about");
    volume.state.lock().is_open = true;
    volume.changed.notify_all();
    for program in programs {
        program.join().unwrap();
    }
    served.unwrap().unwrap();
    wait_for("all to end", || mount.holders("file").is_empty());
}

#[test]
fn a_lock_that_is_refused_or_taken_is_not_granted() {
    let answer = |hooked: &Hooked, _: &LockRequest| match hooked.state.lock().is_open {
        true => Ok(()),
        false => Err(Errno::EROFS),
    };
    let volume = Hooked::new(answer);
    let mount = TestMount::start(litefs_testkit::fixture!(), volume.clone());
    let (a, b) = (open(&mount.path("file")), open(&mount.path("file")));
    let lock = |file, kind| {
        fcntl(file, libc::F_OFD_SETLK, kind, WRITE).map_err(|e| e.raw_os_error().unwrap())
    };
    assert_eq!(lock(&a, libc::F_WRLCK), Err(libc::EROFS));
    assert!(mount.holders("file").is_empty());
    volume.state.lock().is_open = true;
    lock(&a, libc::F_WRLCK).unwrap();
    assert_eq!(volume.asked_count(), 2);
    // The volume allows the request, but handle `a` already holds the lock.
    assert_eq!(lock(&b, libc::F_WRLCK), Err(libc::EAGAIN));
    assert_eq!(volume.asked_count(), 3);
    // A request for a read lock does not call the volume's hook.
    lock(&a, libc::F_RDLCK).unwrap();
    assert_eq!(volume.asked_count(), 3);
    lock(&a, libc::F_UNLCK).unwrap();
    assert_eq!(volume.asked_count(), 3);
}
