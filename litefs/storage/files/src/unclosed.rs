//! Notes in the local table which files are open for writing, while their drafts keep up.
//!
//! After a kill, such a file differs from the cluster's, although no close has promised its last
//! bytes. The note is the proof of that, so the placer keeps the file without an alarm. A note that
//! is missing only raises that alarm.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::Files;
use crate::entry::path_in;
use crate::error::Result;
use crate::local::Local;
use crate::sql::Value;
use crate::state::Check;

/// The beginning of a note's key in `settings`. The path follows.
const OPEN: &[u8] = b"open ";

/// The paths that have a note.
#[derive(Debug, Default)]
pub(crate) struct Unclosed {
    /// The files that were open when the last run ended, until the placer has compared them.
    pub(crate) left: BTreeSet<PathBuf>,
    noted: BTreeSet<PathBuf>,
}

impl Unclosed {
    pub(crate) fn load(local: &Local) -> Result<Unclosed> {
        let text = "SELECT substr(key, length(?1) + 1) FROM settings WHERE substr(key, 1, length(?1)) = ?1";
        let rows = local.read(|table| table.rows(text, [Value::Bytes(OPEN.into())]))?;
        Ok(Unclosed {
            left: rows.iter().flat_map(|row| path_in(&row[0])).collect(),
            noted: BTreeSet::new(),
        })
    }
}

fn write(files: &Files, path: &Path, is_open: bool) {
    let text = match is_open {
        true => "REPLACE INTO settings VALUES (?, NULL)",
        false => "DELETE FROM settings WHERE key = ?",
    };
    let key = Value::Bytes([OPEN, path.as_os_str().as_bytes()].concat());
    if let Err(error) = files.local.write(|table| table.queue(text, [key])) {
        tracing::debug!(%error, "cannot note an open file");
    }
}

/// Notes that a program has opened a file for writing, or that the last one has closed it.
pub(crate) fn note(files: &Files, path: &Path, is_open: bool) {
    let mut state = files.state.lock();
    let is_news = match is_open {
        true => state.own.open.unclosed.noted.insert(path.to_owned()),
        false => state.own.open.unclosed.noted.remove(path),
    };
    drop(state);
    if is_news {
        write(files, path, is_open);
    }
}

/// Returns the paths that have a note. Those of the last run count once they have served.
pub(crate) fn noted(files: &Files) -> BTreeSet<PathBuf> {
    let mut state = files.state.lock();
    let is_compared =
        !state.is_starting && state.work.check == Check::None && state.work.owed.is_empty();
    if is_compared {
        let mut left = std::mem::take(&mut state.own.open.unclosed.left);
        state.own.open.unclosed.noted.append(&mut left);
    }
    state.own.open.unclosed.noted.clone()
}

/// Has the notes follow renames and mappings. `noted` must be older than `open`, or the note of a
/// later open would be removed.
pub(crate) fn renew(files: &Files, noted: &BTreeSet<PathBuf>, open: &BTreeSet<PathBuf>) {
    for path in noted.symmetric_difference(open) {
        note(files, path, open.contains(path));
    }
}
