//! Finds out whether the kernel keeps a pipe's lock while `splice` waits. The holder needs that.
//!
//! One thread waits in the call, and a second closes the pipe's reading end. The state of the second
//! thread gives the result, so a slow machine cannot change it: the thread either ends, or sleeps
//! uninterruptibly on the lock (`pipe_release` in fs/pipe.c).

use std::fs::File;
use std::io;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixDatagram;
use std::sync::OnceLock;
use std::thread::{Builder, Scope};
use std::time::{Duration, Instant};

use rustix::pipe::{PipeFlags, pipe_with};

/// A child process that has a copy of the reading end for a moment spoils a try.
const TRY_COUNT: usize = 3;
const PATIENCE: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_micros(100);

/// A thread's file `stat` (proc_pid_stat(5)), once the thread has opened it.
type Stat = OnceLock<io::Result<File>>;

/// Returns whether `call` holds the pipe's lock while it waits for the socket.
pub(super) fn is_held_by(call: impl Fn(&UnixDatagram, &OwnedFd) + Sync) -> io::Result<bool> {
    for _ in 0..TRY_COUNT {
        if try_once(&call)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn try_once(call: &(impl Fn(&UnixDatagram, &OwnedFd) + Sync)) -> io::Result<bool> {
    let (reading_end, writing_end) = pipe_with(PipeFlags::CLOEXEC)?;
    let socket = UnixDatagram::unbound()?;
    // The call ends by itself, should the shutdown fail.
    socket.set_read_timeout(Some(2 * PATIENCE))?;
    let (caller, closer) = (Stat::new(), Stat::new());
    std::thread::scope(|scope| {
        let is_held = match sleeps_in(scope, &caller, b'S', || call(&socket, &writing_end)) {
            Ok(true) => sleeps_in(scope, &closer, b'D', || drop(reading_end)),
            other => other,
        };
        socket.shutdown(Shutdown::Read)?;
        is_held
    })
}

/// Starts a thread. Returns `true` once it has the state, and `false` once it has ended.
fn sleeps_in<'scope>(
    scope: &'scope Scope<'scope, '_>,
    stat: &'scope Stat,
    state: u8,
    run: impl FnOnce() + Send + 'scope,
) -> io::Result<bool> {
    let thread = Builder::new().spawn_scoped(scope, move || {
        let _ = stat.set(File::open("/proc/thread-self/stat"));
        run();
    })?;
    let deadline = Instant::now() + PATIENCE;
    while Instant::now() < deadline {
        let has_state = match stat.get() {
            Some(Ok(file)) => state_of(file) == Some(state),
            Some(Err(error)) => return Err(error.kind().into()),
            None => false,
        };
        // After the look at the state, because a thread also sleeps while it ends.
        if thread.is_finished() {
            return Ok(false);
        }
        if has_state {
            return Ok(true);
        }
        #[expect(clippy::disallowed_methods, reason = "polls another process")]
        std::thread::sleep(POLL);
    }
    Err(io::ErrorKind::TimedOut.into())
}

/// Returns the letter after the thread's name, which is in brackets.
fn state_of(stat: &File) -> Option<u8> {
    let mut line = [0; 64];
    stat.read_at(&mut line, 0).ok()?;
    let name_end = line.iter().rposition(|byte| *byte == b')')?;
    line.get(name_end + 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A sleep for another reason can pass for the lock, so each case has several tries.
    fn is_ever_free(call: impl Fn(&UnixDatagram, &OwnedFd) + Sync) -> bool {
        litefs_testkit::best_of(20, "a free lock", || !is_held_by(&call).unwrap())
    }

    #[test]
    fn this_kernel_keeps_the_lock_while_splice_waits() {
        let splice = |from: &_, to: &_| _ = crate::cache::holder::splice(from, to, 1);
        let is_held = || is_held_by(splice).unwrap();
        assert!(litefs_testkit::best_of(20, "a held lock", is_held));
    }

    #[test]
    fn a_call_that_returns_or_waits_without_the_lock_is_found() {
        assert!(is_ever_free(|_, _| ()));
        assert!(is_ever_free(|socket, _| drop(socket.recv(&mut [0]))));
    }
}
