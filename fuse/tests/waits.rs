//! Who is served, and when: others while more programs than a mount has threads wait for other nodes, and nobody before the volume
//! knows of the mount.

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use litefs_fuse::{
    Caller, Errno, Flow, Invalidator, MountOptions, Mounted, Op, OpenAnswer, OpenRequest, Serve,
    VirtualFile, Volume,
};
use parking_lot::{Condvar, Mutex};

const PATIENCE: Duration = Duration::from_secs(20);
/// Long enough for a request to be served, if it is.
const SOON: Duration = Duration::from_millis(300);
/// More than there are threads.
const WAITING: usize = 6;

/// What is done to files named `held` waits until it is allowed.
#[derive(Default)]
struct Holding {
    state: Mutex<State>,
    changed: Condvar,
    /// A file in the mount that a program asks for as soon as there is a mount, and that program.
    asked_at_once: Option<PathBuf>,
    program: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Default)]
struct State {
    waiting: usize,
    is_allowed: bool,
    is_asked: bool,
    was_asked_early: bool,
}

impl Holding {
    fn wait_until(&self, is_so: impl Fn(&State) -> bool) -> bool {
        let mut state = self.state.lock();
        let not_so = |state: &mut State| !is_so(state);
        !self
            .changed
            .wait_while_for(&mut state, not_so, PATIENCE)
            .timed_out()
    }

    fn allow(&self) {
        self.state.lock().is_allowed = true;
        self.changed.notify_all();
    }
}

fn is_held(path: &Path) -> bool {
    path.to_string_lossy().starts_with("held")
}

impl litefs_fuse::LockHooks for Holding {}

impl Volume for Holding {
    fn mounted(&self, _invalidator: Invalidator, _passthrough: bool) {
        let Some(path) = self.asked_at_once.clone() else {
            return;
        };
        let program = std::thread::spawn(move || drop(std::fs::metadata(path)));
        *self.program.lock() = Some(program);
        let mut state = self.state.lock();
        let not_asked = |state: &mut State| !state.is_asked;
        let waited = (self.changed).wait_while_for(&mut state, not_asked, SOON);
        state.was_asked_early = !waited.timed_out();
    }
    fn virtual_file(&self, _path: &Path) -> Option<VirtualFile> {
        None
    }
    fn is_virtual_name(&self, _path: &Path) -> bool {
        self.state.lock().is_asked = true;
        self.changed.notify_all();
        false
    }
    fn virtual_names(&self, _dir: &Path) -> Vec<OsString> {
        Vec::new()
    }
    fn open_may_block(&self, _request: &OpenRequest<'_>) -> bool {
        false
    }
    fn open(&self, _request: &OpenRequest<'_>) -> Result<OpenAnswer, Errno> {
        let serve = Serve::Direct;
        Ok(OpenAnswer { serve, mark: 0 })
    }
    fn released(&self, _path: &Path, _writable: bool, _mark: u8) {}
    fn may_wait(&self, path: &Path) -> bool {
        is_held(path)
    }
    fn before(&self, op: &Op<'_>, _caller: Caller) -> Result<Flow, Errno> {
        let waits = match op {
            Op::Write { path, .. } | Op::Truncate { path, .. } | Op::Unlink { path } => {
                is_held(path)
            }
            // A slow disk, of which `may_wait` knows nothing.
            Op::Fsync { .. } => true,
            _ => false,
        };
        if waits {
            self.state.lock().waiting += 1;
            self.changed.notify_all();
            self.wait_until(|state| state.is_allowed);
        }
        Ok(Flow::Proceed)
    }
    fn after(&self, _op: &Op<'_>, _caller: Caller) {}
}

/// Mounts `backing` at `mnt`, both new in a directory; `None` where that cannot be done.
fn mount(dir: &Path, volume: &Arc<Holding>, passthrough: bool) -> Option<Mounted> {
    if litefs_testkit::cannot_mount() {
        return None;
    }
    let (backing, mount_point) = (dir.join("backing"), dir.join("mnt"));
    std::fs::create_dir(&backing).expect("a new directory");
    std::fs::create_dir(&mount_point).expect("a new directory");
    let options = MountOptions {
        mount_point,
        backing,
        allow_other: false,
        passthrough,
        threads: 4,
        user_space_locks: false,
    };
    Some(litefs_fuse::mount(volume.clone(), &options).expect("a mount"))
}

#[test]
fn nobody_is_served_before_the_volume_knows_of_the_mount() {
    let dir = tempfile::tempdir().unwrap();
    let volume = Arc::new(Holding {
        asked_at_once: Some(dir.path().join("mnt/file")),
        ..Holding::default()
    });
    let Some(mounted) = mount(dir.path(), &volume, false) else {
        return;
    };
    assert!(
        volume.wait_until(|state| state.is_asked),
        "the program was never served"
    );
    // This process cannot end while one of its threads waits for another.
    let program = volume.program.lock().take().unwrap();
    program.join().unwrap();
    mounted.unmount(false).unwrap();
    assert!(!volume.state.lock().was_asked_early);
}

#[test]
fn others_are_served_while_many_wait() {
    let dir = tempfile::tempdir().unwrap();
    let (backing, mount_point) = (dir.path().join("backing"), dir.path().join("mnt"));
    let volume = Arc::new(Holding::default());
    let Some(mounted) = mount(dir.path(), &volume, false) else {
        return;
    };
    let (ended, ends) = mpsc::channel();
    let mut programs = Vec::new();
    for n in 0..WAITING {
        // Each in a directory of its own: the kernel locks that of a file while it is removed.
        let path = mount_point.join(format!("held{n}/file"));
        std::fs::create_dir(path.parent().unwrap()).unwrap();
        let mut file = File::create(&path).unwrap();
        let ended = ended.clone();
        programs.push(std::thread::spawn(move || {
            let done = match n % 3 {
                0 => file.write_all(b"x"),
                1 => file.set_len(100),
                _ => std::fs::remove_file(&path),
            };
            ended.send((n, done)).unwrap();
        }));
    }
    let all_wait = volume.wait_until(|state| state.waiting >= WAITING);
    // All of them are under way, none can end.
    let (served, serving) = mpsc::channel();
    let path = mount_point.join("other");
    let other = std::thread::spawn(move || {
        let made = OpenOptions::new()
            .create_new(true)
            .write(true)
            .open(&path)
            .and_then(|mut file| file.write_all(b"other"));
        served.send(made).unwrap();
    });
    let is_served = serving.recv_timeout(PATIENCE / 4);
    let early = ends.try_recv();
    volume.allow();
    for program in programs {
        program.join().unwrap();
    }
    other.join().unwrap();
    mounted.unmount(false).unwrap();
    assert!(all_wait, "not all came to wait");
    assert!(early.is_err(), "one did not wait: {early:?}");
    assert!(
        matches!(is_served, Ok(Ok(()))),
        "another program was not served: {is_served:?}"
    );
    for (n, done) in ends.try_iter() {
        done.unwrap_or_else(|e| panic!("program {n}: {e}"));
    }
    assert_eq!(std::fs::read(backing.join("held0/file")).unwrap()[0], b'x');
    let cut = std::fs::metadata(backing.join("held1/file")).unwrap();
    assert_eq!(cut.len(), 100);
    assert!(!backing.join("held2/file").exists());
    assert_eq!(std::fs::read(backing.join("other")).unwrap(), b"other");
}

#[test]
fn slow_syncs_do_not_wait_for_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let volume = Arc::new(Holding::default());
    let Some(mounted) = mount(dir.path(), &volume, true) else {
        return;
    };
    if !mounted.passthrough() {
        litefs_testkit::note_skip("the kernel has no passthrough");
        mounted.unmount(false).unwrap();
        return;
    }
    let create = |n| File::create(dir.path().join(format!("mnt/file{n}"))).unwrap();
    let files: Vec<File> = (0..WAITING).map(create).collect();
    let sync = |file: File| std::thread::spawn(move || file.sync_data());
    let programs: Vec<_> = files.into_iter().map(sync).collect();
    let mut state = volume.state.lock();
    let is_short = |state: &mut State| state.waiting < WAITING;
    let waited = (volume.changed).wait_while_for(&mut state, is_short, PATIENCE / 4);
    drop(state);
    volume.allow();
    for program in programs {
        program.join().unwrap().unwrap();
    }
    mounted.unmount(false).unwrap();
    assert!(!waited.timed_out(), "not all syncs had begun");
}
