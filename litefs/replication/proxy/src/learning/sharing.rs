//! Gives all nodes the primary's table of pages, and keeps it through a restart.
//!
//! The primary names its table's version in the responses that a replica gets anyway. A replica
//! with another version sends its report, and gets the verdicts. A lost table costs only time.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::PageClassifier;
use super::table::{Report, Table, Verdicts};
use crate::port::Primary;
use litefs_base::clock::wall_ms;
use litefs_base::files;

#[derive(Default)]
pub(crate) struct Sharing {
    /// The version of the primary's table, once this node has heard it. A leaf lock.
    of_primary: Mutex<Option<u64>>,
    stored_version: AtomicU64,
    /// Wakes the task that calls [`PageClassifier::due_report`].
    pub(crate) is_due: std::sync::Arc<Notify>,
}

/// Returns the stored table, or an empty one.
pub(super) fn load(path: &Path) -> Table {
    let mut table = Table::default();
    if let Ok(verdicts) = serde_json::from_slice(&files::read_small(path).unwrap_or_default()) {
        table.adopt(verdicts, &Report::default(), wall_ms());
    }
    table
}

impl PageClassifier {
    pub(crate) fn version(&self) -> u64 {
        self.table.lock().version
    }

    /// Notes the version of the primary's table.
    pub(crate) fn note_version(&self, version: Option<u64>) {
        let former = std::mem::replace(&mut *self.sharing.of_primary.lock(), version);
        if former != version && version.is_some_and(|it| it != self.version()) {
            self.sharing.is_due.notify_one();
        }
    }

    /// On the primary: takes a replica's report.
    pub(crate) fn hear(&self, report: &Report) -> Verdicts {
        let mut table = self.table.lock();
        table.hear(report, wall_ms());
        table.verdicts()
    }

    /// Returns the primary's URL and a report for it, if its table differs from this node's.
    pub(crate) fn due_report(&self) -> Option<(String, Report)> {
        let version = (*self.sharing.of_primary.lock())?;
        match self.node.cluster.primary() {
            Primary::At(url) if version != self.version() => {
                Some((url, self.table.lock().report()))
            }
            _ => None,
        }
    }

    /// Takes the primary's response to a report.
    pub(crate) fn adopt(&self, verdicts: Verdicts, report: &Report) {
        self.table.lock().adopt(verdicts, report, wall_ms());
    }

    /// Begins to store the table if it has changed. No caller has to wait for a slow disk.
    pub(crate) fn store(&self) {
        let (mut table, path) = (self.table.lock(), self.me.pages_file.clone());
        table.publish_counts(wall_ms());
        if (self.sharing.stored_version).swap(table.version, Ordering::Relaxed) != table.version {
            let (verdicts, new) = (table.verdicts(), files::with_suffix(&path, ".new"));
            tokio::task::spawn_blocking(move || {
                static ONE_WRITER: Mutex<()> = Mutex::new(());
                let _writing = ONE_WRITER.lock();
                std::fs::write(&new, serde_json::to_vec(&verdicts)?)?;
                #[allow(clippy::disallowed_methods, reason = "a lost table costs only time")]
                std::fs::rename(new, path)
            });
        }
    }
}
