//! How much of a volume replicated files may take.
//!
//! | room that is left | effect |
//! |---|---|
//! | less than the *reserve*, an eighth of the volume | programs cannot create replicated files |
//! | less than the *floor*, half of the reserve | no file is stored; the rest is for rows and removals |

use std::path::Path;

use serde::{Deserialize, Serialize};

/// The floor of a tiny volume holds one WAL, and a large volume needs no sixteenth.
const LEAST_FLOOR_LEN: u64 = 4 << 20;
const MOST_FLOOR_LEN: u64 = 256 << 20;

/// The volume of one node at one moment, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Room {
    /// The size of the volume.
    pub volume_bytes: u64,
    /// The free space.
    pub free_bytes: u64,
    /// The part of the logs that gives way.
    pub log_bytes: u64,
    /// The node's copy of the table of files.
    pub table_bytes: u64,
}

impl Room {
    /// Measures the volume of a directory, unless it has no limit.
    #[must_use]
    pub fn of(dir: &Path) -> Option<Room> {
        let stat = rustix::fs::statvfs(dir).ok()?;
        (stat.f_blocks > 0).then(|| Room {
            volume_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
            free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
            ..Room::default()
        })
    }

    /// Returns the room that files never take.
    #[must_use]
    pub fn floor(&self) -> u64 {
        (self.volume_bytes / 16).clamp(LEAST_FLOOR_LEN, MOST_FLOOR_LEN)
    }

    /// Returns the room below which no file is created.
    #[must_use]
    pub fn reserve(&self) -> u64 {
        2 * self.floor()
    }

    /// Returns the free space once the logs have given way.
    #[must_use]
    pub fn left(&self) -> u64 {
        self.free_bytes.saturating_add(self.log_bytes)
    }

    /// Predicts the room once the table has grown to a length. Each byte is in the table and in a
    /// file, and for a while also in the WAL and the log. Freed bytes count only when measured.
    #[must_use]
    pub fn with_table(&self, table_bytes: u64) -> Room {
        let twice = table_bytes
            .saturating_sub(self.table_bytes)
            .saturating_mul(2);
        let free_bytes = self.free_bytes.saturating_sub(twice).saturating_sub(twice);
        Room {
            free_bytes,
            log_bytes: self.left().saturating_sub(twice) - free_bytes,
            table_bytes: table_bytes.max(self.table_bytes),
            ..*self
        }
    }

    /// Returns the size of a volume on which the files could grow by half.
    #[must_use]
    pub fn advised_len(&self) -> u64 {
        let used = self.volume_bytes.saturating_sub(self.left());
        used.saturating_add(self.table_bytes)
            .saturating_add(4 * self.reserve())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_lags_is_judged_by_what_it_has_yet_to_receive() {
        let room = Room {
            volume_bytes: 1000,
            free_bytes: 400,
            log_bytes: 100,
            table_bytes: 200,
        };
        let at = |len| (room.with_table(len).left(), room.with_table(len).free_bytes);
        assert_eq!(
            [0, 250, 400, 900].map(at),
            [(500, 400), (400, 200), (100, 0), (0, 0)]
        );
    }
}
