//! Checks each parser with arbitrary bytes: no panic, bounded memory, and round trips.
//!
//! libFuzzer drives these targets through `fuzz_targets/`, and the workspace's test `fuzz` through
//! `seeded.rs`. A target repairs the checksums of its input, so that changes reach the code behind.

#![expect(clippy::unwrap_used, reason = "a panic is how a target reports")]

mod backups;
mod btree;
mod log;
mod ltx;
mod memory;
#[cfg(test)]
mod seeded;
mod sqlite;
mod text;
mod wire;

use std::path::PathBuf;

pub use backups::BACKUP;
pub use btree::BTREE;
pub use log::{ENCRYPTED, SEGMENT};
pub use ltx::{LTX, LTX_V1};
pub use sqlite::{DB_HEADER, JOURNAL, WAL, WAL_INDEX};
pub use text::{CONFIG, CREDENTIALS, HEADERS, POSITION_TOKEN, PRICES, PROJECT};
pub use wire::{EARLY, EPOCHS, HEARTBEATS, PACKED, RAFT, STREAM};

const MIB: usize = 1 << 20;
/// Memory that a target may use for each byte of its input, beside its fixed amount.
const BYTES_PER_BYTE: usize = 256;

/// A parser and its checks.
pub struct Target {
    /// Panics at a fault. Returns `None` if the parser refuses the input.
    check: fn(&[u8]) -> Option<()>,
    /// Inputs that the parser accepts.
    seeds: fn() -> Vec<Vec<u8>>,
    /// Memory that the check may use however short the input is.
    fixed_bytes: usize,
}

impl Target {
    /// Checks an input, and returns whether the parser accepts it.
    pub fn run(&self, input: &[u8]) -> bool {
        let (accepted, peak) = memory::peak_of(|| (self.check)(input));
        let limit = self.fixed_bytes + BYTES_PER_BYTE * input.len();
        assert!(
            peak <= limit,
            "{} bytes of input took {peak} bytes of memory",
            input.len()
        );
        accepted.is_some()
    }

    /// Writes the seeds into libFuzzer's corpus, which is the first directory among the arguments.
    pub fn write_seeds(&self) {
        let mut paths = std::env::args_os().map(PathBuf::from);
        if let Some(corpus) = paths.find(|path| path.is_dir()) {
            for (i, seed) in (self.seeds)().iter().enumerate() {
                std::fs::write(corpus.join(format!("seed-{i}")), seed).unwrap();
            }
        }
    }
}

/// Returns a temporary directory, in memory where that is possible.
fn tempdir() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").unwrap_or_else(|_| tempfile::tempdir().unwrap())
}

fn be32(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_be_bytes(*bytes.get(offset..)?.first_chunk()?))
}

/// Overwrites a field, if the input is long enough to have it.
fn put(bytes: &mut [u8], offset: usize, field: &[u8]) -> Option<()> {
    bytes
        .get_mut(offset..offset + field.len())?
        .copy_from_slice(field);
    Some(())
}
