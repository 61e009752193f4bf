//! Runs jobs that wait for a disk at the same time, so that their waits do not add up.

use std::fs::File;
use std::io;
use std::path::Path;

/// More jobs than this share threads.
const MAX_THREAD_COUNT: usize = 32;

/// Calls `job` with each item, on several threads. Returns the results in the order of the items.
pub fn map<T: Sync, R: Send>(items: &[T], job: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let run = |share: &[T]| share.iter().map(&job).collect::<Vec<R>>();
    if items.len() <= 1 {
        return run(items);
    }
    let mut shares = items.chunks(items.len().div_ceil(MAX_THREAD_COUNT).max(1));
    let own = shares.next().unwrap_or_default();
    std::thread::scope(|scope| {
        let start = |share| std::thread::Builder::new().spawn_scoped(scope, move || run(share));
        let others: Vec<_> = shares.map(|share| (share, start(share))).collect();
        let mut results = run(own);
        for (share, thread) in others {
            results.extend(match thread {
                Ok(thread) => thread
                    .join()
                    .unwrap_or_else(|p| std::panic::resume_unwind(p)),
                Err(_) => run(share), // the process is at its limit of threads
            });
        }
        results
    })
}

/// Like [`map`], for jobs that can fail. Runs all of them, and returns the first error.
///
/// # Errors
/// Those of `job`.
pub fn try_each<T: Sync, E: Send>(
    items: &[T],
    job: impl Fn(&T) -> Result<(), E> + Sync,
) -> Result<(), E> {
    map(items, job).into_iter().collect()
}

/// Creates an empty file durably, in the time of one sync. Only its existence has a meaning.
///
/// # Errors
/// As `open(2)` and `fsync(2)`.
pub fn create_marker(path: &Path) -> io::Result<()> {
    let dir = File::open(path.parent().unwrap_or(path))?;
    try_each(&[File::create(path)?, dir], File::sync_all)
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn results_keep_the_order_of_any_number_of_items() {
        for count in [0, 1, 2, 32, 33, 1000] {
            let items: Vec<u32> = (0..count).collect();
            assert_eq!(map(&items, |item| *item), items);
        }
    }

    #[test]
    fn jobs_wait_at_the_same_time() {
        let all = Barrier::new(MAX_THREAD_COUNT);
        let leaders = map(&[(); MAX_THREAD_COUNT], |()| all.wait().is_leader());
        assert_eq!(leaders.iter().filter(|is_leader| **is_leader).count(), 1);
    }
}
