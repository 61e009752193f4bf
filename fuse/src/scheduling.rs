//! Asks the scheduler to run session threads soon after they wake.
//!
//! A program waits for each answer. With busy cores a session thread would wait for another task's
//! whole time slice first. From Linux 6.12 on, a task with a shorter slice preempts the others when
//! it wakes, and gets no larger share (Documentation/scheduler/sched-eevdf.rst). Older kernels
//! ignore the request. It needs no privilege.

use std::io;

/// The shortest slice that the kernel grants (`__setparam_fair` in kernel/sched/fair.c).
const SLICE_NS: u64 = 100_000;

/// Calls `start` on a thread with a short time slice. The threads that it starts inherit the slice.
pub(crate) fn with_short_slice<T: Send>(
    start: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || {
            if let Err(error) = shorten_slice() {
                tracing::debug!(%error, "cannot shorten the time slice");
            }
            start()
        })?;
        (thread.join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Changes only the slice of this thread, and keeps its policy and its nice value.
fn shorten_slice() -> io::Result<()> {
    let mut attributes = own_attributes()?;
    if attributes.sched_policy != libc::SCHED_OTHER.cast_unsigned() {
        return Ok(());
    }
    attributes.sched_runtime = SLICE_NS;
    // SAFETY: the structure lives through the call, and the kernel has set its size.
    match unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

fn own_attributes() -> io::Result<libc::sched_attr> {
    let len = size_of::<libc::sched_attr>();
    // SAFETY: all zeros is a valid structure, and the kernel writes at most `len` bytes.
    unsafe {
        let mut attributes: libc::sched_attr = std::mem::zeroed();
        match libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, len, 0) {
            0 => Ok(attributes),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_started_threads_get_the_short_slice() {
        let before = own_attributes().unwrap();
        if before.sched_runtime == 0 || before.sched_policy != 0 {
            litefs_testkit::skip!("this thread has no time slice that it could choose");
        }
        let started = with_short_slice(|| Ok(std::thread::spawn(own_attributes))).unwrap();
        let started = started.join().unwrap().unwrap();
        assert_eq!(started.sched_runtime, SLICE_NS);
        assert_eq!(started.sched_nice, before.sched_nice);
        assert_eq!(
            own_attributes().unwrap().sched_runtime,
            before.sched_runtime
        );
    }
}
