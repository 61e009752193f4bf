//! The SQL helper: a child process that runs the SQL on the hidden database, as any program of the
//! mount would.
//!
//! The daemon cannot keep such a connection itself. Each close of one of its own descriptors would
//! drop the connection's locks (fcntl(2)). The SQL helper stays connected, because a request that
//! waits for it may hold the mount's root directory.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use rusqlite::Connection;
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};

use crate::Files;
use crate::error::{Error, Result};
use crate::sql::{self, Row, Sql, Statement};

/// A commit may wait for other nodes, on a machine with a small share of a core.
const PATIENCE: Duration = Duration::from_secs(60);

type Reply = std::result::Result<Vec<Row>, (i32, String)>;

/// The daemon's side.
#[derive(Debug)]
pub(crate) struct SqlHelper {
    /// The database, in the mount.
    path: PathBuf,
    socket: Option<UnixStream>,
    /// The process's id, or zero.
    pid: Arc<AtomicU32>,
    /// Learns that the process has ended.
    files: Weak<Files>,
}

impl SqlHelper {
    /// Starts nothing yet.
    pub(crate) fn new(path: PathBuf, pid: Arc<AtomicU32>, files: Weak<Files>) -> SqlHelper {
        SqlHelper {
            path,
            socket: None,
            pid,
            files,
        }
    }

    fn start(&self) -> io::Result<UnixStream> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(PATIENCE))?;
        ours.set_write_timeout(Some(PATIENCE))?;
        let mut command = Command::new("/proc/self/exe");
        // A name of its own: `killall litefs` is not for it.
        command.arg0("scribe").arg("scribe").arg(&self.path);
        command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null());
        let mut child = command.current_dir("/").env_clear().spawn()?;
        self.pid.store(child.id(), Ordering::Release);
        let (pid, files) = (self.pid.clone(), self.files.clone());
        std::thread::Builder::new()
            .name("scribe".into())
            .spawn(move || {
                let _ = child.wait();
                let _ = pid.compare_exchange(child.id(), 0, Ordering::AcqRel, Ordering::Acquire);
                // The placer starts the next one, while the kernel still knows the names.
                if let Some(files) = files.upgrade() {
                    files.notice(&litefs_base::DbName::files());
                }
            })?;
        Ok(ours)
    }

    /// Lets the next batch start a process, if the last one has ended. No transaction may be open.
    pub(crate) fn forget_if_ended(&mut self) {
        let how = RecvFlags::PEEK | RecvFlags::DONTWAIT;
        (self.socket).take_if(|socket| recv(&*socket, &mut [0; 1], how) != Err(Errno::AGAIN));
    }

    /// Makes the process end. The next batch starts another.
    pub(crate) fn end(&mut self) {
        self.socket = None;
    }
}

impl Sql for SqlHelper {
    fn run(&mut self, batch: &[Statement]) -> Result<Vec<Row>> {
        let mut socket = self.socket.take().map_or_else(|| self.start(), Ok)?;
        send(&mut socket, wincode::serialize(batch))?;
        let reply: Reply =
            wincode::deserialize(&receive(&mut socket)?).map_err(io::Error::other)?;
        let result = reply.map_err(|(code, message)| Error::Sql { code, message });
        // A connection whose files were cut off or replaced never works again.
        let is_sound = |error: &Error| {
            error.is_busy()
                || matches!(
                    error,
                    Error::Sql {
                        code: rusqlite::ffi::SQLITE_ERROR | rusqlite::ffi::SQLITE_FULL,
                        ..
                    }
                )
        };
        if result.as_ref().err().is_none_or(is_sound) {
            self.socket = Some(socket);
        }
        result
    }
}

fn send(socket: &mut UnixStream, message: wincode::WriteResult<Vec<u8>>) -> io::Result<()> {
    let message = message.map_err(io::Error::other)?;
    let len = u32::try_from(message.len()).map_err(io::Error::other)?;
    socket.write_all(&[&len.to_le_bytes()[..], &message].concat())
}

fn receive(socket: &mut UnixStream) -> io::Result<Vec<u8>> {
    let mut len = [0; 4];
    socket.read_exact(&mut len)?;
    let mut message = vec![0; u32::from_le_bytes(len) as usize];
    socket.read_exact(&mut message).map(|()| message)
}

/// Runs the SQL helper until the daemon closes its standard input.
///
/// # Errors
/// The daemon's messages are not those of this version.
pub fn run_sql_helper(database: &Path) -> io::Result<()> {
    // A service manager or a terminal signals all processes, and the daemon still needs this one.
    for signal in [libc::SIGTERM, libc::SIGINT, libc::SIGHUP] {
        // SAFETY: no handler is installed.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    let mut socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    // It is never closed: that would write to a mount whose daemon may be gone.
    let mut connection = std::mem::ManuallyDrop::new(None);
    while let Ok(message) = receive(&mut socket) {
        let batch: Vec<Statement> = wincode::deserialize(&message).map_err(io::Error::other)?;
        let result = match &mut *connection {
            Some(connection) => Ok(connection),
            none => connect(database).map(|opened| none.insert(opened)),
        };
        let reply: Reply = match result.and_then(|connection| connection.run(&batch)) {
            Ok(rows) => Ok(rows),
            Err(Error::Sql { code, message }) => Err((code, message)),
            Err(other) => Err((0, other.to_string())),
        };
        if send(&mut socket, wincode::serialize(&reply)).is_err() {
            break;
        }
    }
    Ok(())
}

fn connect(database: &Path) -> Result<Connection> {
    // Even a needless `mkdir` waits for the root directory (`filename_create` in fs/namei.c).
    if let Some(dir) = database.parent().filter(|dir| !dir.exists()) {
        std::fs::create_dir(dir)?;
    }
    let connection = Connection::open(database)?;
    sql::configure(&connection)?;
    Ok(connection)
}
