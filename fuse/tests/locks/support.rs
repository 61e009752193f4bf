//! A mount with locks in user space, locks by `fcntl`, and programs that hold them.

#![expect(clippy::disallowed_methods, reason = "tests let time pass")]

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use litefs_fuse::{
    Caller, Errno, Flow, LockHolder, LockRange, MountOptions, Mounted, Op, OpenAnswer, OpenRequest,
    Serve, VirtualFile, Volume,
};

/// Far more than anything here takes.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// A volume without any meaning of files.
pub(crate) struct Plain;

impl litefs_fuse::LockHooks for Plain {}

impl Volume for Plain {
    fn virtual_file(&self, _path: &Path) -> Option<VirtualFile> {
        None
    }
    fn is_virtual_name(&self, _path: &Path) -> bool {
        false
    }
    fn virtual_names(&self, _dir: &Path) -> Vec<OsString> {
        Vec::new()
    }
    fn open_may_block(&self, _request: &OpenRequest<'_>) -> bool {
        false
    }
    fn open(&self, request: &OpenRequest<'_>) -> Result<OpenAnswer, Errno> {
        let is_journal = request.path.to_string_lossy().ends_with("-journal");
        let serve = if is_journal {
            Serve::Direct
        } else {
            Serve::Kernel
        };
        Ok(OpenAnswer { serve, mark: 0 })
    }
    fn released(&self, _path: &Path, _writable: bool, _mark: u8) {}
    fn before(&self, _op: &Op<'_>, _caller: Caller) -> Result<Flow, Errno> {
        Ok(Flow::Proceed)
    }
    fn after(&self, _op: &Op<'_>, _caller: Caller) {}
}

pub(crate) struct TestMount {
    mounted: Option<Mounted>,
    dir: tempfile::TempDir,
}

impl TestMount {
    pub(crate) fn start<V: Volume>(dir: tempfile::TempDir, volume: Arc<V>) -> TestMount {
        let (backing, mount_point) = (dir.path().join("backing"), dir.path().join("mnt"));
        std::fs::create_dir(&backing).unwrap();
        std::fs::create_dir(&mount_point).unwrap();
        let options = MountOptions {
            mount_point,
            backing,
            allow_other: false,
            passthrough: true,
            threads: 4,
            user_space_locks: true,
        };
        TestMount {
            mounted: Some(litefs_fuse::mount(volume, &options).unwrap()),
            dir,
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("mnt").join(name)
    }

    /// Returns a path outside of the mount.
    pub(crate) fn plain_path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn invalidator(&self) -> litefs_fuse::Invalidator {
        self.mounted.as_ref().unwrap().invalidator()
    }

    pub(crate) fn holders(&self, name: &str) -> Vec<LockHolder> {
        self.invalidator()
            .lock_holders(Path::new(name), LockRange::ALL)
    }
}

impl Drop for TestMount {
    fn drop(&mut self) {
        if let Some(mounted) = self.mounted.take() {
            mounted.unmount(true).unwrap();
        }
    }
}

pub(crate) fn wait_for(what: &str, mut is_so: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_so() {
        assert!(start.elapsed() < PATIENCE, "waited in vain for {what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

pub(crate) fn open(path: &Path) -> File {
    let mut how = File::options();
    how.read(true).write(true).create(true).truncate(false);
    how.open(path).unwrap()
}

/// Does what `fcntl` does with locks of some bytes; returns the kind of lock that a test has found.
pub(crate) fn fcntl(
    file: &File,
    command: i32,
    kind: i32,
    (start, len): (i64, i64),
) -> io::Result<i32> {
    // SAFETY: zeroes are a valid `flock`.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = i16::try_from(kind).unwrap();
    (lock.l_start, lock.l_len) = (start, len);
    // SAFETY: the descriptor is open, `lock` lives through the call.
    if unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(i32::from(lock.l_type))
}

/// This very program, run once more for one of its tests, which then does as it is told.
pub(crate) struct Program {
    pub(crate) child: Child,
    said: BufReader<ChildStdout>,
}

impl Program {
    /// Runs `test` with `LOCKS_TEST` set to `what`.
    pub(crate) fn start(test: &str, what: &str) -> Program {
        // SAFETY: zeroes are an empty set.
        Program::start_blocking(test, what, unsafe { std::mem::zeroed() })
    }

    /// The same, with some signals blocked in all its threads.
    pub(crate) fn start_blocking(test: &str, what: &str, signals: libc::sigset_t) -> Program {
        let mut command = Command::new(std::env::current_exe().unwrap());
        // SAFETY: `sigprocmask` is async-signal-safe, and the closure owns the set.
        unsafe {
            command.pre_exec(move || {
                libc::sigprocmask(libc::SIG_BLOCK, &raw const signals, std::ptr::null_mut());
                Ok(())
            })
        };
        let mut child = command
            .args(["--exact", test, "--nocapture"])
            .env("LOCKS_TEST", what)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let said = BufReader::new(child.stdout.take().unwrap());
        Program { child, said }
    }

    /// What a program was told, if this is one.
    pub(crate) fn told() -> Option<Vec<String>> {
        let told = std::env::var("LOCKS_TEST").ok()?;
        Some(told.split('\n').map(str::to_owned).collect())
    }

    /// Waits until the program says something.
    pub(crate) fn hear(&mut self, what: &str) {
        let mut line = String::new();
        while !line.contains(what) {
            line.clear();
            let len = self.said.read_line(&mut line).unwrap();
            assert!(len > 0, "the program ended before it said {what:?}");
        }
    }

    pub(crate) fn tell_to_go_on(&mut self) {
        let stdin = self.child.stdin.as_mut().unwrap();
        stdin.write_all(b"go on\n").unwrap();
    }

    pub(crate) fn succeed(mut self) {
        drop(self.child.stdin.take());
        io::copy(&mut self.said, &mut io::stderr()).unwrap();
        let status = self.child.wait().unwrap();
        assert!(status.success(), "{status}");
    }

    pub(crate) fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Says something to whoever has started this program, on a line of its own.
pub(crate) fn say(what: &str) {
    println!("\n{what}");
    io::stdout().flush().unwrap();
}

pub(crate) fn wait_to_go_on() {
    let mut line = String::new();
    io::stdin().read_line(&mut line).unwrap();
}
