//! The replication lag of a node, and the name of its primary.

use parking_lot::{Mutex, RwLock};

use crate::clock;

/// The values that `.lag` and `.primary` show.
#[derive(Debug, Default)]
pub struct Lag {
    times: Mutex<Times>,
    hostname: RwLock<Option<String>>,
}

/// The value of `.lag` before the first synchronisation, as in LiteFS.
const UNKNOWN_MS: i64 = 2_147_483_647;
/// A replica that has caught up and heard its primary so recently is not behind: heartbeats come
/// each second.
const HEARTBEAT_MS: i64 = 1500;

#[derive(Debug, Default)]
struct Times {
    /// When this node last had everything, by [`clock::boot_ms`].
    current_at_ms: Option<i64>,
    /// The primary's clock at that moment, unless this node was the primary itself.
    current_primary_ms: Option<i64>,
    /// The primary's clock as last heard, milliseconds since 1970.
    primary_ms: i64,
    /// When this node last heard a primary or was one, by [`clock::boot_ms`].
    heard_at_ms: Option<i64>,
    /// When it last heard another node as the primary.
    followed_at_ms: Option<i64>,
    /// Whether it was the primary at that moment.
    has_led: bool,
    /// For how long its commits had then been waiting for a majority.
    stalled_ms: i64,
}

impl Times {
    fn lag_ms(&self, now_ms: i64) -> Option<i64> {
        let silent = now_ms - self.current_at_ms?;
        let silent = if silent <= HEARTBEAT_MS { 0 } else { silent };
        // The primary's clock can only add to the lag, so setting it back hides nothing.
        let behind = (self.current_primary_ms).map_or(0, |at| self.primary_ms.saturating_sub(at));
        Some(behind.max(silent).min(UNKNOWN_MS - 1))
    }
}

impl Lag {
    /// Takes a heartbeat: the primary's clock, and whether everything it then had is applied here.
    pub fn heard(&self, primary_ms: i64, caught_up: bool) {
        let mut times = self.times.lock();
        (times.primary_ms, times.has_led) = (primary_ms, false);
        times.heard_at_ms = Some(clock::boot_ms());
        times.followed_at_ms = times.heard_at_ms;
        if caught_up {
            times.current_at_ms = Some(clock::boot_ms());
            times.current_primary_ms = Some(primary_ms);
        }
    }

    /// Notes that this node is the primary right now. Its lag counts from the last such moment.
    /// For the last `stalled_ms`, it could acknowledge no write although it had its lease.
    pub fn led(&self, stalled_ms: u32) {
        let mut times = self.times.lock();
        times.stalled_ms = stalled_ms.into();
        times.current_at_ms = Some(clock::boot_ms());
        times.current_primary_ms = None;
        (times.heard_at_ms, times.has_led) = (times.current_at_ms, true);
    }

    /// Returns whether the last primary that this node has known is this node.
    #[must_use]
    pub fn has_led(&self) -> bool {
        self.times.lock().has_led
    }

    /// Returns how long ago a primary was last known to work, in milliseconds. `commit_ms` is the
    /// time of the newest commit by the primary's clock, which may be after its last heartbeat.
    #[must_use]
    pub fn quiet_ms(&self, commit_ms: i64) -> Option<i64> {
        let times = self.times.lock();
        let later_ms = match times.has_led {
            true => -times.stalled_ms,
            false => commit_ms.saturating_sub(times.primary_ms).max(0),
        };
        Some(
            (clock::boot_ms() - times.heard_at_ms?)
                .saturating_sub(later_ms)
                .max(0),
        )
    }

    /// Converts a time of the last primary's clock to one of [`clock::boot_ms`].
    #[must_use]
    pub fn boot_ms_of(&self, primary_ms: i64) -> i64 {
        let times = self.times.lock();
        let (ours, theirs) = match times.heard_at_ms.filter(|_| !times.has_led) {
            Some(heard_at_ms) => (heard_at_ms, times.primary_ms),
            None => (clock::boot_ms(), clock::wall_ms()),
        };
        ours.saturating_add(primary_ms.saturating_sub(theirs))
    }

    /// Returns how long ago this node last had everything, in milliseconds.
    #[must_use]
    pub fn current_ms_ago(&self) -> Option<i64> {
        Some(clock::boot_ms() - self.times.lock().current_at_ms?)
    }

    /// Returns whether this node has caught up with another after `at_ms`, by [`clock::boot_ms`].
    #[must_use]
    pub fn has_caught_up_since(&self, at_ms: i64) -> bool {
        let times = self.times.lock();
        times.current_primary_ms.is_some() && times.current_at_ms > Some(at_ms)
    }

    /// Returns how long ago this node last heard a primary or was one, in milliseconds. The
    /// primary returns how long ago it heard its predecessor.
    #[must_use]
    pub fn heard_ms_ago(&self, is_primary: bool) -> Option<u64> {
        let times = self.times.lock();
        let at_ms = match is_primary {
            true => times.followed_at_ms?,
            false => times.heard_at_ms?,
        };
        u64::try_from(clock::boot_ms() - at_ms).ok()
    }

    /// Sets the name of the primary; `None` if it is unknown.
    pub fn set_primary(&self, hostname: Option<String>) {
        *self.hostname.write() = hostname;
    }

    /// Returns the primary's host name.
    #[must_use]
    pub fn primary_hostname(&self) -> Option<String> {
        self.hostname.read().clone()
    }

    /// Returns the primary's clock as last heard, milliseconds since 1970.
    #[must_use]
    pub fn primary_ms(&self) -> i64 {
        self.times.lock().primary_ms
    }

    /// Returns how old our state is at most, in milliseconds: zero on the primary.
    ///
    /// Heartbeats come every second while nothing happens, so an idle replica that hears its
    /// primary is at zero.
    #[must_use]
    pub fn ms(&self, is_primary: bool) -> i64 {
        self.known_ms(is_primary).unwrap_or(UNKNOWN_MS)
    }

    /// Returns the same, or nothing before the first synchronisation.
    #[must_use]
    pub fn known_ms(&self, is_primary: bool) -> Option<i64> {
        match is_primary {
            true => Some(0),
            false => self.times.lock().lag_ms(clock::boot_ms()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(lag: &Lag, ms: i64) -> Option<i64> {
        let times = lag.times.lock();
        times.lag_ms(times.current_at_ms.unwrap_or(0) + ms)
    }

    #[test]
    fn a_primarys_clock_that_is_set_back_hides_no_lag() {
        let lag = Lag::default();
        assert_eq!(after(&lag, 0), None);
        lag.heard(9_000_000, true);
        assert_eq!(after(&lag, 1000), Some(0));
        lag.heard(5_000_000, false);
        assert_eq!(after(&lag, 7000), Some(7000));
    }

    #[test]
    fn the_lag_of_a_former_primary_counts_from_the_end_of_its_role() {
        let lag = Lag::default();
        lag.heard(1000, true);
        lag.led(0);
        lag.heard(9_000_000, false);
        assert_eq!(after(&lag, 2500), Some(2500));
    }
}
