use std::cell::RefCell;
use std::collections::VecDeque;
use std::mem::offset_of;

use super::*;

const NOTTY: Errno = Errno(libc::ENOTTY);

/// A call that the library must make, with its result.
#[derive(Debug, Clone, Copy)]
enum Step {
    Tell(Result<usize, Errno>),
    Lock(Result<(), Errno>),
    Unlock,
    Mark(u8),
    Introduce(bool),
}
use Step::{Introduce, Lock, Mark, Tell, Unlock};

struct Script(RefCell<VecDeque<Step>>);

impl LockedFile for Script {
    fn number(&self) -> c_int {
        3
    }

    fn read_byte(&self, offset: usize) -> Option<u8> {
        match self.0.borrow_mut().pop_front() {
            Some(Mark(byte)) if offset == 120 => Some(byte),
            step => panic!("it reads in place of {step:?}"),
        }
    }

    fn introduce(&self, lock: Flock) -> bool {
        match self.0.borrow_mut().pop_front() {
            Some(Introduce(has_passthrough)) if lock.kind == F_RDLCK => has_passthrough,
            step => panic!("it introduces itself in place of {step:?}"),
        }
    }

    fn lock(&self, lock: Flock) -> Result<(), Errno> {
        match self.0.borrow_mut().pop_front() {
            Some(Lock(result)) if lock.kind == F_WRLCK => result,
            Some(Unlock) if lock.kind == F_UNLCK => Ok(()),
            step => panic!("it locks in place of {step:?}"),
        }
    }

    fn tell(&self, _: Flock) -> Result<usize, Errno> {
        match self.0.borrow_mut().pop_front() {
            Some(Tell(result)) => result,
            step => panic!("it tells in place of {step:?}"),
        }
    }
}

/// Sets a lock, which must take exactly these steps.
fn run(lock: Flock, steps: &[Step]) -> Option<Result<(), Errno>> {
    run_in(&Heard::new(), lock, steps)
}

fn run_in(heard: &Heard, lock: Flock, steps: &[Step]) -> Option<Result<(), Errno>> {
    let script = Script(RefCell::new(steps.iter().copied().collect()));
    let result = set(&script, lock, heard);
    assert!(script.0.borrow().is_empty(), "{:?} is left", script.0);
    result
}

#[test]
fn a_lock_has_the_layout_and_the_numbers_of_the_c_library() {
    assert_eq!(libc::F_UNLCK, F_UNLCK.into());
    assert_eq!(size_of::<Flock>(), size_of::<libc::flock>());
    assert_eq!(offset_of!(Flock, whence), offset_of!(libc::flock, l_whence));
    assert_eq!(offset_of!(Flock, start), offset_of!(libc::flock, l_start));
    assert_eq!(offset_of!(Flock, len), offset_of!(libc::flock, l_len));
    assert_eq!(
        [F_SETLK, F_RDLCK.into(), F_WRLCK.into(), SEEK_SET.into()],
        [libc::F_SETLK, libc::F_RDLCK, libc::F_WRLCK, libc::SEEK_SET]
    );
}

#[test]
fn a_write_lock_follows_the_mount_and_then_the_kernel() {
    let (busy, bad) = (Err(Errno::AGAIN), Err(Errno(libc::EBADF)));
    let cases: [(&[Step], _); 7] = [
        (&[Tell(Ok(0)), Lock(Ok(()))], Ok(())),
        (&[Tell(Err(Errno::AGAIN))], busy),
        (&[Tell(Ok(0)), Lock(bad)], bad),
        (
            &[Tell(Ok(0)), Lock(busy), Tell(Ok(0)), Lock(Ok(()))],
            Ok(()),
        ),
        (&[Tell(Ok(0)), Lock(busy), Tell(Ok(0)), Lock(busy)], busy),
        (&[Tell(Err(NOTTY)), Lock(Ok(()))], Ok(())),
        (&[Tell(Err(NOTTY)), Lock(busy)], busy),
    ];
    for (steps, result) in cases {
        for byte in [WRITE, RESERVED] {
            assert_eq!(run(Flock::new(F_WRLCK, byte, 1), steps), Some(result));
        }
    }
}

#[test]
fn writes_are_relayed_unless_the_mark_is_there_under_the_lock_or_the_file_is_elsewhere() {
    let (told, locked, busy) = (Tell(Ok(0)), Lock(Ok(())), Lock(Err(Errno::AGAIN)));
    let (quiet, loud) = (Mark(QUIET), Mark(0));
    let cases: [(&[Step], bool); 7] = [
        (&[quiet, locked, quiet], false),
        (&[quiet, locked, loud, Unlock, told, locked, loud], true),
        (&[quiet, busy, told, locked, quiet], false),
        (&[loud, told, locked, loud], true),
        (&[loud, told, locked, quiet], false),
        (
            &[loud, Tell(Err(Errno(libc::ENOTCONN))), locked, loud],
            true,
        ),
        (&[loud, Tell(Err(NOTTY)), locked], false),
    ];
    for (steps, is_heard) in cases {
        let heard = Heard::new();
        let first = Flock::new(F_RDLCK, SHARED, SHARED_LEN);
        assert_eq!(run_in(&heard, first, &[Introduce(true)]), None);
        let result = run_in(&heard, Flock::new(F_WRLCK, WRITE, 1), steps);
        assert_eq!(
            (result, heard.is_any()),
            (Some(Ok(())), is_heard),
            "{steps:?}"
        );
        assert_eq!(run_in(&heard, Flock::new(F_UNLCK, WRITE, 1), &[]), None);
        assert!(!heard.is_any());
    }
}

#[test]
fn writes_are_relayed_for_as_long_as_a_database_in_the_mount_is_locked_exclusively() {
    let (heard, ours) = (Heard::new(), Introduce(true));
    let [shared, exclusive] = [F_RDLCK, F_WRLCK].map(|kind| Flock::new(kind, SHARED, SHARED_LEN));
    let calls: [(Flock, &[Step], bool); 7] = [
        (exclusive, &[Introduce(false)], false),
        (exclusive, &[ours, Lock(Err(Errno::AGAIN))], false),
        (exclusive, &[ours, Lock(Ok(()))], true),
        (shared, &[ours], false),
        (exclusive, &[ours, Lock(Ok(()))], true),
        (Flock::new(F_UNLCK, RESERVED - 1, 2), &[], true),
        (Flock::new(F_UNLCK, 0, 0), &[], false),
    ];
    for (lock, steps, is_heard) in calls {
        run_in(&heard, lock, steps);
        assert_eq!(heard.is_any(), is_heard, "{lock:?}");
    }
}

#[test]
fn other_locks_go_on_as_they_are() {
    let mut relative = Flock::new(F_WRLCK, WRITE, 1);
    relative.whence = 1;
    for lock in [
        relative,
        Flock::new(F_RDLCK, WRITE, 1),
        Flock::new(F_WRLCK, WRITE, 2),
        Flock::new(F_WRLCK, WRITE + 1, 1),
        Flock::new(F_WRLCK, 0, 0),
    ] {
        assert_eq!(run(lock, &[]), None);
    }
}
