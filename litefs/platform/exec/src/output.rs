//! Copies a program's output for the dashboard, on its way to litefs's own stdout and stderr.
//!
//! ```text
//! program ─pipe─▶ keeper ─▶ stdout, stderr     every byte, in order
//!                   └─pipe─▶ node              a copy, dropped while that pipe is full
//! ```
//! The keeper copies because it lives as long as any process of the program, and does nothing else.
//! So a node that is busy, paused or dead cannot block a program or break its pipe. A terminal is
//! left to the program, and its output is not copied. A program with a name always gets pipes,
//! and the keeper puts the name before each of its lines.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, IsTerminal as _, PipeReader, Read as _, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileTypeExt as _;
use std::process::Command;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{Mode, OFlags, fchmod, fcntl_setfl, fstat};

use super::evidence::Evidence;
use litefs_base::clock;
use litefs_base::recent_lines::{RECENT, Source, for_each_line};

/// The default capacity of a pipe (pipe(7)). One read takes all of it, and so splits no write.
const PIPE_LEN: usize = 64 << 10;
/// Stands in the copy where output was dropped.
const GAP: &[u8] = b"[litefs: the program wrote too fast, and some output is missing here]\n";

/// SQLite's messages for a write on a replica (`sqlite3ErrStr` in main.c).
const REFUSED_WRITE: [&str; 2] = ["database is locked", "write a readonly database"];

static ON_REFUSED_WRITE: OnceLock<Box<dyn Fn() + Send + Sync>> = OnceLock::new();

/// Calls `tell` for each line in which a program says that SQLite has refused a write.
pub fn on_refused_write(tell: impl Fn() + Send + Sync + 'static) {
    let _ = ON_REFUSED_WRITE.set(Box::new(tell));
}

fn look_for_refused_write(line: &str) {
    if REFUSED_WRITE.iter().any(|text| line.contains(text)) {
        ON_REFUSED_WRITE.get().inspect(|tell| tell());
    }
}

/// Returns whether programs write to a terminal, so that their output is not copied.
#[must_use]
pub fn is_terminal() -> bool {
    io::stdout().is_terminal() || io::stderr().is_terminal()
}

/// In the node: returns the pipe for a keeper's copy. A thread keeps the lines until it is closed.
pub(super) fn collect(evidence: Arc<Evidence>) -> io::Result<OwnedFd> {
    let (from, to) = io::pipe()?;
    fcntl_setfl(&to, OFlags::NONBLOCK)?;
    thread::Builder::new()
        .name("output".into())
        .spawn(move || {
            for_each_line(io::BufReader::new(from), |line| {
                look_for_refused_write(line);
                evidence.note_line(line);
                RECENT.lock().push(Source::Program, line, clock::wall_ms());
            });
            evidence.end_output();
        })?;
    Ok(to.into())
}

/// In the keeper: the pipes that a program writes to.
#[derive(Default)]
pub(super) struct Taps(Vec<Arc<Tap>>);

struct Tap {
    from: PipeReader,
    /// Stands before each line.
    prefix: Option<String>,
    /// Held from a read until its bytes are written. A leaf lock.
    passing: Mutex<()>,
}

impl Taps {
    /// Gives `command` pipes in place of this process's stdout and stderr.
    pub(super) fn attach(
        command: &mut Command,
        name: Option<&str>,
        copy: &File,
    ) -> io::Result<Taps> {
        let (stdout, stderr, mut taps) = (io::stdout(), io::stderr(), Taps::default());
        let (out, err) = (fstat(&stdout)?, fstat(&stderr)?);
        if name.is_some() || !stdout.is_terminal() {
            let pipe = taps.open(&stdout, name, copy)?;
            // With two pipes for one file, their lines would change places.
            if (out.st_dev, out.st_ino) == (err.st_dev, err.st_ino) {
                command.stderr(pipe.try_clone()?).stdout(pipe);
                return Ok(taps);
            }
            command.stdout(pipe);
        }
        if name.is_some() || !stderr.is_terminal() {
            command.stderr(taps.open(&stderr, name, copy)?);
        }
        Ok(taps)
    }

    fn open(
        &mut self,
        to: impl AsFd,
        name: Option<&str>,
        copy: &File,
    ) -> io::Result<io::PipeWriter> {
        let (from, pipe) = io::pipe()?;
        // A program that has changed its user may open /dev/stdout again, which checks this mode.
        let _ = fchmod(&pipe, Mode::from_raw_mode(0o666));
        let (prefix, passing) = (name.map(|name| format!("{name} | ")), Mutex::default());
        let tap = Arc::new(Tap {
            from,
            prefix,
            passing,
        });
        let (to, copy) = (to.as_fd().try_clone_to_owned()?, copy.try_clone()?);
        self.0.push(tap.clone());
        thread::Builder::new().spawn(move || tap.pass_on(&to.into(), &copy))?;
        Ok(pipe)
    }

    /// Waits until the output so far has been passed on, but not for a reader that has stopped.
    pub(super) fn flush(&self, patience: Duration) {
        let deadline = Instant::now() + patience;
        for tap in &self.0 {
            while !tap.is_empty(deadline) && Instant::now() < deadline {
                #[expect(clippy::disallowed_methods, reason = "polls a pipe")]
                thread::sleep(Duration::from_millis(1));
            }
        }
    }
}

impl Tap {
    fn is_empty(&self, deadline: Instant) -> bool {
        let passing = self.passing.try_lock_until(deadline);
        passing.is_some() && rustix::io::ioctl_fionread(&self.from).unwrap_or(0) == 0
    }

    /// Runs until all processes have closed the pipe.
    fn pass_on(&self, to: &File, mut copy: &File) {
        let (mut buffer, mut has_gap) = (vec![0; PIPE_LEN], false);
        let mut is_in_line = false;
        let is_pipe = to.metadata().is_ok_and(|it| it.file_type().is_fifo());
        loop {
            wait_for(&self.from, PollFlags::IN);
            let _passing = self.passing.lock();
            let len = match (&self.from).read(&mut buffer) {
                Ok(0) => return,
                Ok(len) => len,
                // A signal. No other error is possible for a blocking pipe (read(2)).
                Err(_) => continue,
            };
            let bytes = match &self.prefix {
                Some(prefix) => Cow::Owned(prefixed(prefix, &buffer[..len], &mut is_in_line)),
                None => Cow::Borrowed(&buffer[..len]),
            };
            for piece in pieces(&bytes) {
                has_gap = has_gap && copy.write(GAP).is_err() || copy.write(piece).is_err();
            }
            // A file or a socket takes a long write whole.
            match is_pipe {
                true => pieces(&bytes).for_each(|piece| write_patiently(to, piece)),
                false => write_patiently(to, &bytes),
            }
        }
    }
}

/// Puts `prefix` before each line that begins in `bytes`.
fn prefixed(prefix: &str, bytes: &[u8], is_in_line: &mut bool) -> Vec<u8> {
    let mut all = Vec::new();
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        if !std::mem::replace(is_in_line, !line.ends_with(b"\n")) {
            all.extend(prefix.as_bytes());
        }
        all.extend(line);
    }
    all
}

fn wait_for(file: impl AsFd, event: PollFlags) {
    while poll(&mut [PollFd::new(&file, event)], None) == Err(rustix::io::Errno::INTR) {}
}

/// Waits for a slow reader, as the program would have. Drops what a closed pipe or a full disk
/// refuses.
fn write_patiently(mut to: &File, mut bytes: &[u8]) {
    while !bytes.is_empty() {
        match to.write(bytes).map_err(|error| error.kind()) {
            Ok(len @ 1..) => bytes = &bytes[len..],
            Err(io::ErrorKind::Interrupted) => {}
            Err(io::ErrorKind::WouldBlock) => wait_for(to, PollFlags::OUT),
            _ => return,
        }
    }
}

/// Splits bytes behind line breaks, into pieces that a pipe takes whole (pipe(7), `PIPE_BUF`). So
/// the node's log cannot land inside a program's line.
fn pieces(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let len = match rest.get(..libc::PIPE_BUF) {
            Some(most) => {
                (most.iter().rposition(|byte| *byte == b'\n')).map_or(most.len(), |index| index + 1)
            }
            None => rest.len(),
        };
        rest.split_off(..len).filter(|piece| !piece.is_empty())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_keep_every_byte_and_split_only_lines_that_a_pipe_cannot_take_whole() {
        let lines = ["a".repeat(3000), "b".repeat(3000), "c".repeat(5000)];
        let bytes = lines.join("\n").into_bytes();
        let split = Vec::from_iter(pieces(&bytes));
        assert_eq!(split.concat(), bytes);
        let lens = Vec::from_iter(split.iter().map(|piece| piece.len()));
        assert_eq!(lens, [3001, 3001, 4096, 904]);
    }

    #[test]
    fn a_line_gets_its_name_once_however_it_is_read() {
        let mut is_in_line = false;
        let parts =
            ["a\nb", "c", "\n\n"].map(|it| prefixed("w | ", it.as_bytes(), &mut is_in_line));
        assert_eq!(parts.concat(), b"w | a\nw | bc\nw | \n");
    }

    #[test]
    fn a_node_that_reads_no_copy_neither_blocks_the_program_nor_costs_it_output() {
        let (_unread, copy) = io::pipe().unwrap();
        fcntl_setfl(&copy, OFlags::NONBLOCK).unwrap();
        let (file, mut taps) = (tempfile::NamedTempFile::new().unwrap(), Taps::default());
        let mut pipe = taps.open(&file, None, &OwnedFd::from(copy).into()).unwrap();
        let output = "a line\n".repeat(200_000);
        pipe.write_all(output.as_bytes()).unwrap();
        taps.flush(Duration::from_secs(60));
        assert!(std::fs::read_to_string(&file).unwrap() == output);
    }
}
