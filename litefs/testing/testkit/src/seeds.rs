//! Chooses the seeds of random tests, and runs them.
//!
//! | variable | effect |
//! |---|---|
//! | `LITEFS_NIGHTLY` | the long runs, from this seed on; `make nightly` draws a new one each time |
//! | `LITEFS_SIM_FIRST`, `LITEFS_SIM_SEEDS` | the first seed and their number, in place of both |
//! | `LITEFS_SIM_SEED` | the seed whose story a simulation's `a_seed_replays` tells |

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

/// Returns the number in an environment variable, if it is set.
///
/// # Panics
/// It is no number.
#[must_use]
pub fn variable(name: &str) -> Option<u64> {
    let number = std::env::var(name).ok()?.parse();
    Some(number.unwrap_or_else(|_| panic!("{name} is no number")))
}

/// Returns the first seed that was asked for, or else that of the night.
#[must_use]
pub fn first() -> Option<u64> {
    variable("LITEFS_SIM_FIRST").or_else(|| variable("LITEFS_NIGHTLY"))
}

/// Returns the seeds of a test: always the same few, or at night many new ones.
#[must_use]
pub fn choose(quick_count: u64, nightly_count: u64) -> Range<u64> {
    let usual = variable("LITEFS_NIGHTLY").map_or(quick_count, |_| nightly_count);
    let first = first().unwrap_or(0);
    first..first + variable("LITEFS_SIM_SEEDS").unwrap_or(usual)
}

/// Runs seeds on all processors.
///
/// # Errors
/// Returns the failure of the lowest seed that fails.
///
/// # Panics
/// `run` panics. The message names the seed.
pub fn run<R: Send, F: Send>(
    seeds: Range<u64>,
    run: impl Fn(u64) -> Result<R, F> + Sync,
) -> Result<Vec<R>, F> {
    let (next, end) = (AtomicU64::new(seeds.start), AtomicU64::new(seeds.end));
    let work = || {
        let mut done = Vec::new();
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= end.load(Ordering::Relaxed) {
                return done;
            }
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| run(seed)));
            if !matches!(result, Ok(Ok(_))) {
                end.fetch_min(seed, Ordering::Relaxed);
            }
            done.push((seed, result));
        }
    };
    let thread_count = std::thread::available_parallelism().map_or(1, usize::from);
    let mut done: Vec<_> = std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..thread_count).map(|_| scope.spawn(work)));
        let joined = threads.into_iter().map(|thread| thread.join());
        joined.flat_map(|done| done.expect("no panic")).collect()
    });
    done.sort_by_key(|(seed, _)| *seed);
    let unwrap = |(seed, result): (u64, std::thread::Result<_>)| {
        result.unwrap_or_else(|_| panic!("seed {seed} panics, see above"))
    };
    done.into_iter().map(unwrap).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_lowest_failing_seed_is_reported() {
        let fails_from = |bad| move |seed| if seed < bad { Ok(seed) } else { Err(seed) };
        assert_eq!(super::run(3..6, fails_from(6)), Ok(vec![3, 4, 5]));
        assert_eq!(super::run(0..500, fails_from(41)), Err(41));
    }
}
