//! A moment of the primary's clock, which stands in a token for the databases that it leaves out.
//!
//! The primary dates each list of positions that it gives out (`freshness`). A node that has
//! reached a list has every commit from before the list's moment. Only moments of one primary are
//! compared by their time, so the clocks of the nodes need not be in sync.

use std::fmt;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// Set in the text of a time. A node of an earlier release then takes the moment for the position
/// of an unknown database, with a valid checksum, and does not refuse the token.
const FLAG: u64 = 1 << 63;
/// Set in the time of a stream. That puts it after the year 2116, so no list covers it, also on a
/// node of an earlier release.
const STREAM: u64 = 1 << 62;

/// A moment in an epoch. A later moment covers all commits that an earlier one covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Moment {
    pub(super) epoch: u64,
    pub(super) nanos: u64,
}

impl Moment {
    /// Reads this node's clock. It is monotonic, and starts at the wall time because a static
    /// primary keeps its epoch over a restart.
    pub(super) fn now(epoch: u64) -> Moment {
        static START: LazyLock<(i64, Instant)> =
            LazyLock::new(|| (litefs_base::clock::wall_ms(), Instant::now()));
        let (wall_ms, start) = *START;
        let since_1970 = Duration::from_millis(wall_ms.unsigned_abs()) + start.elapsed();
        Moment { epoch, nanos: 0 }.plus(since_1970)
    }

    /// Returns a moment that names a stream which begins now (INV-PROXY-11).
    pub(super) fn of_stream(epoch: u64) -> Moment {
        let nanos = Moment::now(epoch).nanos | STREAM;
        Moment { epoch, nanos }
    }

    /// Returns whether only the primary can tell which commits it covers.
    pub(super) fn is_open(self) -> bool {
        self.nanos & STREAM != 0
    }

    /// Returns the moment that covers a whole epoch.
    pub(super) fn end_of(epoch: u64) -> Moment {
        Moment {
            epoch,
            nanos: !FLAG,
        }
    }

    /// Returns a moment that no list of its epoch covers. A list that is asked for later can take
    /// its place, unlike that of a stream.
    pub(super) fn undated(epoch: u64) -> Moment {
        Moment {
            epoch,
            nanos: STREAM - 1,
        }
    }

    pub(super) fn is_undated(self) -> bool {
        self == Moment::undated(self.epoch)
    }

    pub(super) fn plus(self, time: Duration) -> Moment {
        let more = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let nanos = self.nanos.saturating_add(more).min(!FLAG);
        Moment { nanos, ..self }
    }

    /// Reads `EPOCH/TIME`, each as 16 hexadecimal digits.
    pub(super) fn parse(text: &str) -> Option<Moment> {
        let hex = |text: &str| {
            u64::from_str_radix(text, 16)
                .ok()
                .filter(|_| text.len() == 16)
        };
        let (epoch, nanos) = text.split_once('/')?;
        Some(Moment {
            epoch: hex(epoch)?,
            nanos: hex(nanos)? & !FLAG,
        })
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}/{:016x}", self.epoch, self.nanos | FLAG)
    }
}
