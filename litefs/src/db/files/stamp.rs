//! Tells by its size, time and inode whether a file was written.

use std::fs::File;

/// The metadata that changes when a file is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::db) struct Stamp {
    pub(in crate::db) size: u64,
    pub(in crate::db) mtime: (i64, i64),
    pub(in crate::db) ino: u64,
}

impl Stamp {
    pub(in crate::db) fn of(file: &File) -> std::io::Result<Stamp> {
        Ok(Stamp::from(&file.metadata()?))
    }

    /// Returns whether any later write changes the stamp. Before Linux 6.13, file times are as
    /// coarse as the kernel's tick.
    pub(in crate::db) fn is_settled(&self) -> bool {
        if has_fine_times() {
            return true;
        }
        let now = i128::from(crate::base::clock::wall_ms());
        let mtime = i128::from(self.mtime.0) * 1000 + i128::from(self.mtime.1) / 1_000_000;
        (now - mtime).unsigned_abs() > COARSE_TICK_MS
    }
}

/// Longer than a tick of any kernel.
const COARSE_TICK_MS: u128 = 20;

fn has_fine_times() -> bool {
    static FINE: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
    *FINE.get_or_init(|| {
        let uname = rustix::system::uname();
        let release = uname.release().to_string_lossy();
        let mut numbers = release.split(['.', '-']).map(|part| part.parse::<u32>());
        match (numbers.next(), numbers.next()) {
            (Some(Ok(major)), Some(Ok(minor))) => (major, minor) >= (6, 13),
            _ => false,
        }
    })
}

impl From<&std::fs::Metadata> for Stamp {
    fn from(m: &std::fs::Metadata) -> Stamp {
        use std::os::unix::fs::MetadataExt;
        Stamp {
            size: m.len(),
            mtime: (m.mtime(), m.mtime_nsec()),
            ino: m.ino(),
        }
    }
}
