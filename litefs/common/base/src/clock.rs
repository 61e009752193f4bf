//! Wall time and the time since the boot, read in one place.

use std::sync::LazyLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;

/// Returns the whole milliseconds of a duration, or `u64::MAX` if they do not fit.
#[must_use]
pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Returns milliseconds since 1970 of a file's time; nothing before 1970.
#[must_use]
pub fn ms_of(time: SystemTime) -> Option<i64> {
    let since = time.duration_since(UNIX_EPOCH).ok()?;
    i64::try_from(since.as_millis()).ok()
}

/// Returns the time since 1970 by the wall clock.
#[must_use]
#[expect(
    clippy::disallowed_methods,
    reason = "the one place that reads the wall clock"
)]
pub fn since_1970() -> Duration {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.unwrap_or_default()
}

/// Returns milliseconds since 1970 by the wall clock.
#[must_use]
pub fn wall_ms() -> i64 {
    i64::try_from(since_1970().as_millis()).unwrap_or(i64::MAX)
}

/// Returns milliseconds since the boot. `CLOCK_BOOTTIME` is monotonic, and unlike the clock of
/// `Instant` it counts the time for which the machine was suspended (clock_gettime(2)).
#[must_use]
pub fn boot_ms() -> i64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    now.tv_sec * 1000 + now.tv_nsec / 1_000_000
}

/// Sleeps until the next whole second of this process. Loops that look once a second use it, so an
/// idle node wakes once for all of them.
#[expect(clippy::disallowed_methods, reason = "periodic work")]
pub fn next_second() -> tokio::time::Sleep {
    static BEGAN: LazyLock<Instant> = LazyLock::new(Instant::now);
    tokio::time::sleep_until(*BEGAN + Duration::from_secs(BEGAN.elapsed().as_secs() + 1))
}
