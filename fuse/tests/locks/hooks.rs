//! The volume learns of locks that it cares for before they are granted, and after they have ended.

use std::ffi::OsString;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::channel;

use fuse::{
    Caller, Errno, Flow, Invalidator, LockKind, LockRange, LockRequest, Op, OpenAnswer,
    OpenRequest, VirtualFile, Volume,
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
type Ended = Box<dyn Fn(&Hooked) + Send + Sync>;

struct Hooked {
    before: Answer,
    ended: Ended,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    asked: usize,
    unlocked: usize,
    is_open: bool,
    /// The volume's own handle of the file, and a way to ask for locks. Its own requests are none that it is asked about.
    own: Option<Arc<(File, Invalidator)>>,
}

impl Hooked {
    fn new(
        before: impl Fn(&Hooked, &LockRequest) -> Result<(), Errno> + Send + Sync + 'static,
        ended: impl Fn(&Hooked) + Send + Sync + 'static,
    ) -> Arc<Hooked> {
        Arc::new(Hooked {
            before: Box::new(before),
            ended: Box::new(ended),
            state: Mutex::default(),
            changed: Condvar::new(),
        })
    }

    fn own(&self) -> Option<Arc<(File, Invalidator)>> {
        self.state.lock().own.clone()
    }

    /// Locks or unlocks the byte for the volume itself. Not with the state locked: the mount asks us.
    fn lock_own(&self, kind: i32) {
        let own = self.own().unwrap();
        fcntl(&own.0, libc::F_OFD_SETLK, kind, WRITE).unwrap();
    }

    fn counts(&self) -> (usize, usize) {
        let state = self.state.lock();
        (state.asked, state.unlocked)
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
    fn unlocked(&self, _path: &Path, range: LockRange) {
        assert_eq!(range, RANGE);
        (self.ended)(self);
        self.state.lock().unlocked += 1;
    }
}

/// A program that locks the volume's byte, and ends as it is told.
#[test]
fn lock_program() {
    let Some(told) = Program::told() else { return };
    let file = open(told[0].as_ref());
    fcntl(&file, libc::F_SETLK, libc::F_WRLCK, WRITE).unwrap();
    if told[1] == "unlock" {
        fcntl(&file, libc::F_SETLK, libc::F_UNLCK, (0, 0)).unwrap();
    }
    say("done");
    wait_to_go_on();
}

/// The volume holds the lock of writers itself, lends it to a program that wants it, and takes it back.
#[test]
fn a_volume_lends_its_own_lock() {
    let lend = |hooked: &Hooked, _: &LockRequest| {
        hooked.lock_own(libc::F_UNLCK);
        Ok(())
    };
    let take_back = |hooked: &Hooked| {
        let own = hooked.own().unwrap();
        assert_eq!(own.1.lock_holders("file".as_ref(), RANGE), []);
        hooked.lock_own(libc::F_WRLCK);
    };
    let volume = Hooked::new(lend, take_back);
    let mount = TestMount::start(testkit::fixture!(), volume.clone());
    let own = (open(&mount.path("file")), mount.invalidator());
    volume.state.lock().own = Some(Arc::new(own));
    volume.lock_own(libc::F_WRLCK);
    let is_ours = || {
        let holders = mount.holders("file");
        holders.len() == 1 && holders[0].pid == std::process::id()
    };
    for end in ["unlock", "close", "kill"] {
        let told = format!("{}\n{end}", mount.path("file").display());
        let mut program = Program::start("hooks::lock_program", &told);
        program.hear("done");
        assert_eq!(is_ours(), end == "unlock");
        match end {
            "kill" => program.kill(),
            _ => program.succeed(),
        }
        wait_for("the lock to be ours again", is_ours);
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
    let volume = Hooked::new(wait, |_| {});
    let mount = TestMount::start(testkit::fixture!(), volume.clone());
    let programs: Vec<_> = (0..WAITING)
        .map(|_| {
            let file = open(&mount.path("file"));
            std::thread::spawn(move || {
                fcntl(&file, libc::F_OFD_SETLKW, libc::F_WRLCK, WRITE).unwrap();
            })
        })
        .collect();
    wait_for("all to ask", || volume.counts().0 == WAITING);
    let (done, is_done) = channel();
    let (file, other) = (open(&mount.path("file")), mount.path("other"));
    std::thread::spawn(move || {
        fcntl(&file, libc::F_OFD_SETLK, libc::F_RDLCK, READ).unwrap();
        fcntl(&file, libc::F_OFD_SETLK, libc::F_UNLCK, READ).unwrap();
        done.send(std::fs::write(other, "x")).unwrap();
    });
    let served = is_done.recv_timeout(PATIENCE / 2);
    assert_eq!(volume.counts(), (WAITING, 0), "a reader was asked about");
    volume.state.lock().is_open = true;
    volume.changed.notify_all();
    for program in programs {
        program.join().unwrap();
    }
    served.unwrap().unwrap();
    wait_for("all to end", || volume.counts() == (WAITING, WAITING));
}

#[test]
fn a_lock_that_is_refused_or_taken_is_not_granted() {
    let answer = |hooked: &Hooked, _: &LockRequest| match hooked.state.lock().is_open {
        true => Ok(()),
        false => Err(Errno::EROFS),
    };
    let volume = Hooked::new(answer, |_| {});
    let mount = TestMount::start(testkit::fixture!(), volume.clone());
    let (a, b) = (open(&mount.path("file")), open(&mount.path("file")));
    let lock = |file, kind| {
        fcntl(file, libc::F_OFD_SETLK, kind, WRITE).map_err(|e| e.raw_os_error().unwrap())
    };
    assert_eq!(lock(&a, libc::F_WRLCK), Err(libc::EROFS));
    assert!(mount.holders("file").is_empty());
    volume.state.lock().is_open = true;
    lock(&a, libc::F_WRLCK).unwrap();
    assert_eq!(volume.counts(), (2, 0));
    // Allowed, but someone has it: the volume learns that it has come to nothing.
    assert_eq!(lock(&b, libc::F_WRLCK), Err(libc::EAGAIN));
    assert_eq!(volume.counts(), (3, 1));
    // Readers do not concern it; that there is no writer any more does.
    lock(&a, libc::F_RDLCK).unwrap();
    assert_eq!(volume.counts(), (3, 2));
    lock(&a, libc::F_UNLCK).unwrap();
    assert_eq!(volume.counts(), (3, 2));
}
