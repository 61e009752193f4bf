//! What programs are answered in the mount is what the kernel answers for a plain file.

use std::fs::File;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};

use crate::support::{Plain, TestMount, fcntl, open, wait_for};

const BYTES: i64 = 8;
/// Tables of descriptors, each of which is one owner of locks as a process is.
const PROCESSES: usize = 3;
/// Open file descriptions of each.
const HANDLES: usize = 2;

#[derive(Debug, Clone, Copy)]
struct Step {
    process: usize,
    handle: usize,
    what: What,
}

#[derive(Debug, Clone, Copy)]
enum What {
    Fcntl {
        command: i32,
        kind: i32,
        range: (i64, i64),
    },
    Reopen,
}

/// A thread with descriptors of its own: locks see it as a process.
struct Process {
    steps: Sender<Step>,
    answers: Receiver<(Answer, Answer)>,
    thread: JoinHandle<()>,
}

type Answer = Result<i32, Option<i32>>;

impl Process {
    fn start(mount: &TestMount) -> Process {
        let (steps, next) = channel::<Step>();
        let (answer, answers) = channel();
        let paths = [mount.path("file"), mount.plain_path("file")];
        let thread = std::thread::spawn(move || {
            let (none, all, unshare) = (3, libc::c_uint::MAX, libc::CLOSE_RANGE_UNSHARE);
            // SAFETY: this thread uses no descriptor but those that it opens from now on; the others keep theirs.
            let done = unsafe { libc::syscall(libc::SYS_close_range, none, all, unshare) };
            assert_eq!(done, 0);
            let mut files = [(); HANDLES].map(|()| paths.clone().map(|path| open(&path)));
            for Step { handle, what, .. } in next {
                let [mounted, plain] = &mut files[handle];
                let did = |file: &mut File, path| match what {
                    What::Fcntl {
                        command,
                        kind,
                        range,
                    } => fcntl(file, command, kind, range).map_err(|e| e.raw_os_error()),
                    What::Reopen => {
                        *file = open(path);
                        Ok(0)
                    }
                };
                let both = (did(mounted, &paths[0]), did(plain, &paths[1]));
                answer.send(both).unwrap();
            }
        });
        Process {
            steps,
            answers,
            thread,
        }
    }

    fn end(self) {
        drop(self.steps);
        self.thread.join().unwrap();
    }
}

fn any_step() -> impl Strategy<Value = Step> {
    let commands = [
        libc::F_SETLK,
        libc::F_SETLK,
        libc::F_OFD_SETLK,
        libc::F_OFD_SETLK,
        libc::F_GETLK,
        libc::F_OFD_GETLK,
    ];
    let kinds = [libc::F_RDLCK, libc::F_WRLCK, libc::F_UNLCK];
    // A length of 0 means to the end, however far that is.
    let range = (0..BYTES, 0..BYTES);
    let fcntl = (
        prop::sample::select(commands.to_vec()),
        prop::sample::select(kinds.to_vec()),
        range,
    );
    let what = prop_oneof![
        12 => fcntl.prop_map(|(command, kind, range)| {
            let is_test = command == libc::F_GETLK || command == libc::F_OFD_GETLK;
            let kind = if is_test && kind == libc::F_UNLCK { libc::F_RDLCK } else { kind };
            What::Fcntl { command, kind, range }
        }),
        1 => Just(What::Reopen),
    ];
    (0..PROCESSES, 0..HANDLES, what).prop_map(|(process, handle, what)| Step {
        process,
        handle,
        what,
    })
}

#[test]
fn answers_are_those_of_the_kernel() {
    let mount = TestMount::start(litefs_testkit::fixture!(), Arc::new(Plain));
    let config = Config {
        cases: 100,
        failure_persistence: None,
        ..Config::default()
    };
    let steps = prop::collection::vec(any_step(), 1..60);
    TestRunner::new(config)
        .run(&steps, |steps| {
            let processes: Vec<Process> = (0..PROCESSES).map(|_| Process::start(&mount)).collect();
            let all = u32::try_from(PROCESSES * HANDLES).unwrap();
            let handle_count = || mount.invalidator().handle_count("file".as_ref());
            wait_for("all to open the file", || handle_count() == all);
            for step in steps {
                let process = &processes[step.process];
                process.steps.send(step).unwrap();
                let (mounted, plain) = process.answers.recv().unwrap();
                if matches!(step.what, What::Reopen) {
                    // The locks of an open file description go a moment after it is closed.
                    wait_for("the release", || handle_count() == all);
                }
                // What is in the way may be any of several locks.
                let is_test = matches!(step.what, What::Fcntl { command, .. }
                    if command == libc::F_GETLK || command == libc::F_OFD_GETLK);
                let is_free = |answer| answer == Ok(libc::F_UNLCK);
                match is_test {
                    true => prop_assert_eq!(is_free(mounted), is_free(plain)),
                    false => prop_assert_eq!(mounted, plain),
                }
            }
            processes.into_iter().for_each(Process::end);
            wait_for("all to close the file", || handle_count() == 0);
            prop_assert_eq!(mount.holders("file"), []);
            Ok(())
        })
        .unwrap();
}
