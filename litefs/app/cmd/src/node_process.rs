//! A node that runs as a child of this command, for `litefs dev` and `litefs-bench`.

use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use rustix::process::{Pid, Signal, kill_process, set_parent_process_death_signal};

use litefs_exec::{Signals, asks_to_stop};

const POLL: Duration = Duration::from_millis(5);

/// Whether a signal has asked this command to stop. Every wait looks at it.
static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Returns whether a signal has asked this command to stop.
pub fn is_interrupted() -> bool {
    INTERRUPTED.load(Ordering::Acquire)
}

/// Lets a signal end the waits of this command, which then stops its nodes in order.
pub fn stop_on_signals() -> anyhow::Result<()> {
    let runtime = crate::runtime()?;
    let mut signals = runtime.block_on(async { Signals::install() })?;
    std::thread::spawn(move || {
        runtime.block_on(async {
            loop {
                let signal = signals.recv().await;
                // A terminal that closes sends HUP.
                if asks_to_stop(signal) || signal == Signal::HUP {
                    INTERRUPTED.store(true, Ordering::Release);
                }
            }
        });
    });
    Ok(())
}

/// Waits for something to become true.
pub fn wait_until(
    what: &str,
    patience: Duration,
    mut is_so: impl FnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let began = Instant::now();
    while !is_so()? {
        if is_interrupted() {
            bail!("interrupted");
        }
        if began.elapsed() >= patience {
            bail!("timed out after {patience:?} waiting for {what}");
        }
        #[expect(clippy::disallowed_methods, reason = "polls a node")]
        std::thread::sleep(POLL);
    }
    Ok(())
}

/// Opens the log of a node for appending.
pub fn open_log(path: &Path) -> anyhow::Result<File> {
    let file = File::options().create(true).append(true).open(path);
    file.with_context(|| format!("open {}", path.display()))
}

/// The process of a node, while it has one, and its mount point.
pub struct NodeProcess {
    mount: PathBuf,
    child: Option<Child>,
}

impl NodeProcess {
    /// Starts no process yet.
    pub fn new(mount: PathBuf) -> NodeProcess {
        NodeProcess { mount, child: None }
    }

    /// Returns the command that runs the program `litefs` as a node with this file.
    pub fn command(litefs: &Path, config: &Path) -> Command {
        let mut command = Command::new(litefs);
        command
            .args(["mount", "--no-expand-env", "--config"])
            .arg(config)
            .env_remove("NOTIFY_SOCKET")
            .stdin(Stdio::null())
            // Ctrl-C reaches only this command, which ends the nodes in order.
            .process_group(0);
        let end_with_parent = || Ok(set_parent_process_death_signal(Some(Signal::TERM))?);
        // SAFETY: between fork and exec only a system call is made.
        unsafe { command.pre_exec(end_with_parent) };
        command
    }

    /// Starts the node. It ends with the calling thread (`PR_SET_PDEATHSIG`, prctl(2)), so call this
    /// on the main one.
    pub fn start(&mut self, command: &mut Command) -> anyhow::Result<()> {
        self.child = Some(command.spawn().context("start a node")?);
        Ok(())
    }

    /// Returns the mount point.
    pub fn mount(&self) -> &Path {
        &self.mount
    }

    /// Returns whether the node was started, and its end has not been seen.
    pub fn is_started(&self) -> bool {
        self.child.is_some()
    }

    /// Returns how the node has ended by itself, once.
    pub fn take_end(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().ok()??;
        self.child = None;
        Some(status)
    }

    /// Asks the node to stop.
    pub fn terminate(&self) {
        if let Some(child) = &self.child {
            // The process may have ended already.
            let _ = kill_process(Pid::from_child(child), Signal::TERM);
        }
    }

    /// Kills the node, and returns when that was.
    pub fn kill(&mut self) -> anyhow::Result<Instant> {
        let mut child = self.child.take().context("the node does not run")?;
        let at = Instant::now();
        let killed = child.kill();
        child.wait().context("wait for a node that was killed")?;
        killed.context("kill a node")?;
        Ok(at)
    }

    /// Waits for the node's end, and kills it at the deadline. Returns whether its mount is gone.
    pub fn finish(&mut self, deadline: Instant) -> bool {
        while self.is_started() && self.take_end().is_none() {
            if Instant::now() >= deadline && self.kill().is_ok() {
                eprintln!(
                    "litefs: the node of {} did not stop, and was killed",
                    self.mount.display()
                );
            }
            #[expect(clippy::disallowed_methods, reason = "polls another process")]
            std::thread::sleep(POLL);
        }
        self.unmount()
    }

    fn unmount(&self) -> bool {
        let mount = self.mount.display();
        if let Err(error) = litefs_fuse::clean_stale_mount(&self.mount) {
            eprintln!("litefs: unmount {mount}: {error}");
        }
        match litefs_fuse::is_mounted(&self.mount) {
            Ok(false) => true,
            // It may be gone with its directory.
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            _ => {
                eprintln!("litefs: {mount} is still mounted: remove the mount with umount -l");
                false
            }
        }
    }
}
