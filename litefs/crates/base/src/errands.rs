//! Lets a thread do the small job for which it would wake another.
//!
//! A wake-up costs more than sending a small commit. So the waker of an errand wakes nobody if it
//! is called within [`run_after`]. The caller does the errand afterwards, when it holds no lock.

use std::cell::RefCell;
use std::sync::Arc;
use std::task::{Wake, Waker};
use std::thread::{self, Thread};

/// The slowest thing that an errand may touch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Needs {
    /// It waits for nothing, so it may run in a task.
    Memory,
    /// It may read a file.
    Disk,
}

struct Errand {
    owner: Thread,
    needs: Needs,
    /// Returns whether it has left nothing for the owner.
    job: Box<dyn Fn() -> bool + Send + Sync>,
}

/// Wakes the owner when it is dropped, also by a panic.
struct Due(Option<Arc<Errand>>);

impl Drop for Due {
    fn drop(&mut self) {
        self.0.iter().for_each(|errand| errand.owner.unpark());
    }
}

type Scope = Option<(Needs, Vec<Due>)>;

thread_local! {
    static SCOPE: RefCell<Scope> = const { RefCell::new(None) };
}

/// Puts the scope from before back when it is dropped.
struct Outer(Scope);

impl Drop for Outer {
    fn drop(&mut self) {
        SCOPE.set(self.0.take());
    }
}

impl Wake for Errand {
    fn wake(self: Arc<Self>) {
        let (needs, due) = (self.needs, Due(Some(self)));
        // A thread that ends has no scope any more.
        let _ = SCOPE.try_with(|scope| match &mut *scope.borrow_mut() {
            Some((allowed, list)) if needs <= *allowed => list.push(due),
            _ => drop(due),
        });
    }
}

/// Returns a waker for the calling thread, whose `job` another thread may do in its place.
pub fn waker(needs: Needs, job: impl Fn() -> bool + Send + Sync + 'static) -> Waker {
    let (owner, job) = (thread::current(), Box::new(job));
    Arc::new(Errand { owner, needs, job }).into()
}

/// Runs `work`, and then the errands that it has caused, if `is_small` says so afterwards.
/// Otherwise it wakes their owners.
pub fn run_after<T>(
    allowed: Needs,
    work: impl FnOnce() -> T,
    is_small: impl FnOnce() -> bool,
) -> T {
    let outer = Outer(SCOPE.replace(Some((allowed, Vec::new()))));
    let done = work();
    let list = SCOPE.take().map(|(_, list)| list).unwrap_or_default();
    drop(outer);
    if !list.is_empty() && is_small() {
        for mut due in list {
            due.0.take_if(|errand| (errand.job)());
        }
    }
    done
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::sync::mpsc;

    use super::*;

    /// Has a thread sleep on an errand. Returns how often its job ran, once `wake` has woken it.
    fn runs_until_woken(needs: Needs, wake: impl FnOnce(&Waker)) -> u32 {
        let (count, (sender, made)) = (Arc::new(AtomicU32::new(0)), mpsc::channel());
        let counted = count.clone();
        let owner = thread::spawn(move || {
            let job = move || counted.fetch_add(1, Ordering::SeqCst) == 0;
            sender.send(waker(needs, job)).unwrap();
            thread::park();
        });
        wake(&made.recv().unwrap());
        owner.join().unwrap();
        count.load(Ordering::SeqCst)
    }

    #[test]
    fn the_owner_is_woken_for_whatever_its_errand_does_not_do() {
        let within = |allowed, is_small: bool| {
            move |waker: &Waker| run_after(allowed, || waker.wake_by_ref(), || is_small)
        };
        assert_eq!(runs_until_woken(Needs::Memory, Waker::wake_by_ref), 0);
        assert_eq!(
            runs_until_woken(Needs::Disk, within(Needs::Memory, true)),
            0
        );
        assert_eq!(runs_until_woken(Needs::Disk, within(Needs::Disk, false)), 0);
        // The second run of the job leaves work.
        let twice = |waker: &Waker| (0..2).for_each(|_| within(Needs::Disk, true)(waker));
        assert_eq!(runs_until_woken(Needs::Memory, twice), 2);
        let panics = |waker: &Waker| {
            let work = || {
                waker.wake_by_ref();
                panic!("in a test");
            };
            let caught = std::panic::catch_unwind(|| run_after::<()>(Needs::Disk, work, || true));
            assert!(caught.is_err());
        };
        assert_eq!(runs_until_woken(Needs::Disk, panics), 0);
    }
}
