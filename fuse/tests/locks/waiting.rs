//! Who waits for a lock gets it when its holder goes, however he goes, and can be interrupted.

use std::fs::File;
use std::os::unix::thread::JoinHandleExt;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use crate::support::{
    PATIENCE, Plain, Program, TestMount, fcntl, open, say, wait_for, wait_to_go_on,
};

const BYTE: (i64, i64) = (120, 1);

/// A program that takes a lock, says so, and waits.
#[test]
fn child_takes_a_lock() {
    let Some(told) = Program::told() else { return };
    let file = open(told[0].as_ref());
    say("started");
    fcntl(&file, told[1].parse().unwrap(), libc::F_WRLCK, BYTE).unwrap();
    say("locked");
    wait_to_go_on();
}

fn program(mount: &TestMount, command: i32) -> Program {
    let path = mount.path("file");
    Program::start(
        "waiting::child_takes_a_lock",
        &format!("{}\n{command}", path.display()),
    )
}

/// Waits for a lock on another thread, by an open file description of its own.
fn wait_for_lock(mount: &TestMount) -> Receiver<std::io::Result<File>> {
    let file = open(&mount.path("file"));
    let (done, is_done) = channel();
    std::thread::spawn(move || {
        let locked = fcntl(&file, libc::F_OFD_SETLKW, libc::F_WRLCK, BYTE);
        done.send(locked.map(|_| file))
    });
    is_done
}

fn is_waited_for(mount: &TestMount) -> bool {
    mount.holders("file").iter().any(|holder| holder.is_waiting)
}

#[test]
fn a_killed_process_leaves_no_lock() {
    let mount = TestMount::start(litefs_testkit::fixture!(), Arc::new(Plain));
    for command in [libc::F_SETLK, libc::F_OFD_SETLK] {
        let mut holder = program(&mount, command);
        holder.hear("locked");
        let held = mount.holders("file");
        assert_eq!(held.len(), 1);
        assert_eq!(held[0].pid, holder.child.id());
        let waiting = wait_for_lock(&mount);
        wait_for("a waiter", || is_waited_for(&mount));
        holder.kill();
        drop(waiting.recv_timeout(PATIENCE).unwrap().unwrap());
        wait_for("no locks", || mount.holders("file").is_empty());
    }
}

#[test]
fn processes_wait_for_each_other() {
    let mount = TestMount::start(litefs_testkit::fixture!(), Arc::new(Plain));
    for command in [libc::F_SETLKW, libc::F_OFD_SETLKW] {
        let mut first = program(&mount, command);
        first.hear("locked");
        let mut second = program(&mount, command);
        second.hear("started");
        wait_for("a waiter", || is_waited_for(&mount));
        first.tell_to_go_on();
        second.hear("locked");
        first.succeed();
        second.tell_to_go_on();
        second.succeed();
    }
}

#[test]
fn a_program_that_waits_for_a_lock_can_be_killed() {
    let mount = TestMount::start(litefs_testkit::fixture!(), Arc::new(Plain));
    let file = open(&mount.path("file"));
    fcntl(&file, libc::F_OFD_SETLK, libc::F_WRLCK, BYTE).unwrap();
    // Twice: the kernel stops telling of signals if the daemon refuses the first.
    for _ in 0..2 {
        let mut waiter = program(&mount, libc::F_SETLKW);
        waiter.hear("started");
        wait_for("a waiter", || is_waited_for(&mount));
        waiter.kill();
        assert!(!is_waited_for(&mount));
    }
    assert_eq!(mount.holders("file").len(), 1);
}

extern "C" fn ignore(_signal: i32) {}

/// Installs a handler. Without `SA_RESTART`, a call that it interrupts ends.
fn handle(signal: i32, flags: i32) {
    // SAFETY: the handler does nothing.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        (action.sa_sigaction, action.sa_flags) = (ignore as *const () as usize, flags);
        libc::sigaction(signal, &raw const action, std::ptr::null_mut());
    }
}

/// Returns `SIGUSR1` as a set.
fn first_user_signal() -> libc::sigset_t {
    // SAFETY: zeroes are an empty set.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigaddset(&raw mut set, libc::SIGUSR1);
        set
    }
}

/// A program whose only thread that takes `SIGUSR1` is not its first, and waits for a lock.
#[test]
fn child_waits_on_a_second_thread() {
    let Some(told) = Program::told() else { return };
    handle(libc::SIGUSR1, 0);
    let wait = move || {
        // SAFETY: the set lives through the call.
        unsafe {
            libc::pthread_sigmask(
                libc::SIG_UNBLOCK,
                &first_user_signal(),
                std::ptr::null_mut(),
            )
        };
        fcntl(&open(told[0].as_ref()), libc::F_SETLKW, libc::F_WRLCK, BYTE)
    };
    let error = std::thread::spawn(wait).join().unwrap().unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::EINTR), "{error}");
}

#[test]
fn a_signal_to_the_process_ends_the_wait_of_the_thread_that_gets_it() {
    let mount = TestMount::start(litefs_testkit::fixture!(), Arc::new(Plain));
    let holder = open(&mount.path("file"));
    fcntl(&holder, libc::F_OFD_SETLK, libc::F_WRLCK, BYTE).unwrap();
    let (test, path) = (
        "waiting::child_waits_on_a_second_thread",
        mount.path("file"),
    );
    let waiter = Program::start_blocking(test, path.to_str().unwrap(), first_user_signal());
    wait_for("a waiter", || is_waited_for(&mount));
    // SAFETY: the child has not been reaped.
    unsafe { libc::kill(waiter.child.id().cast_signed(), libc::SIGUSR1) };
    wait_for("the end of the wait", || !is_waited_for(&mount));
    waiter.succeed();
}

#[test]
fn a_wait_goes_on_through_signals_that_restart_it() {
    let mount = TestMount::start(litefs_testkit::fixture!(), Arc::new(Plain));
    handle(libc::SIGURG, libc::SA_RESTART);
    let (holder, file) = (open(&mount.path("file")), open(&mount.path("file")));
    fcntl(&holder, libc::F_OFD_SETLK, libc::F_WRLCK, BYTE).unwrap();
    let waiter = std::thread::spawn(move || fcntl(&file, libc::F_OFD_SETLKW, libc::F_WRLCK, BYTE));
    for _ in 0..200 {
        wait_for("a waiter", || is_waited_for(&mount));
        // SAFETY: the thread has not been joined, and the signal has a handler.
        unsafe {
            libc::pthread_kill(waiter.as_pthread_t(), libc::SIGURG);
            libc::kill(libc::getpid(), libc::SIGURG);
        }
    }
    drop(holder);
    waiter.join().unwrap().unwrap();
}

#[test]
fn a_signal_ends_the_wait() {
    let mount = TestMount::start(litefs_testkit::fixture!(), Arc::new(Plain));
    handle(libc::SIGUSR2, 0);
    let holder = open(&mount.path("file"));
    fcntl(&holder, libc::F_OFD_SETLK, libc::F_WRLCK, BYTE).unwrap();
    let file = open(&mount.path("file"));
    let (named, name) = channel();
    let waiter = std::thread::spawn(move || {
        // SAFETY: no conditions.
        named.send(unsafe { libc::pthread_self() }).unwrap();
        fcntl(&file, libc::F_OFD_SETLKW, libc::F_WRLCK, BYTE)
    });
    let thread = name.recv().unwrap();
    wait_for("a waiter", || is_waited_for(&mount));
    // SAFETY: the thread has not been joined.
    unsafe { libc::pthread_kill(thread, libc::SIGUSR2) };
    let error = waiter.join().unwrap().unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::EINTR), "{error}");
}

#[test]
fn a_wait_without_end_is_refused() {
    let mount = TestMount::start(litefs_testkit::fixture!(), Arc::new(Plain));
    let (a, b) = (open(&mount.path("file")), open(&mount.path("file")));
    let exclusive = |file: &File, command, byte| fcntl(file, command, libc::F_WRLCK, (byte, 1));
    exclusive(&a, libc::F_OFD_SETLK, 0).unwrap();
    exclusive(&b, libc::F_OFD_SETLK, 1).unwrap();
    std::thread::scope(|scope| {
        let waiter = scope.spawn(|| exclusive(&a, libc::F_OFD_SETLKW, 1));
        wait_for("a waiter", || is_waited_for(&mount));
        let error = exclusive(&b, libc::F_OFD_SETLKW, 0).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EDEADLK), "{error}");
        fcntl(&b, libc::F_OFD_SETLK, libc::F_UNLCK, (1, 1)).unwrap();
        waiter.join().unwrap().unwrap();
    });
}
