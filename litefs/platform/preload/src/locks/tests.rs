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
}
use Step::{Lock, Tell};

struct Script(RefCell<VecDeque<Step>>);

impl LockedFile for Script {
    fn lock(&self, _: Flock) -> Result<(), Errno> {
        match self.0.borrow_mut().pop_front() {
            Some(Lock(result)) => result,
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
    let script = Script(RefCell::new(steps.iter().copied().collect()));
    let result = set(&script, lock);
    assert!(script.0.borrow().is_empty(), "{:?} is left", script.0);
    result
}

#[test]
fn a_lock_has_the_layout_and_the_numbers_of_the_c_library() {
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
fn a_new_connection_is_told_and_goes_on_whatever_the_mount_says() {
    let lock = Flock::new(F_RDLCK, DMS, 1);
    assert_eq!(run(lock, &[Tell(Err(Errno::AGAIN))]), None);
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
