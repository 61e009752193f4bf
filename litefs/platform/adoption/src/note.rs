//! The file `volumes` in the data directory. docs/internals/formats/data-dir.md has its format.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};

use litefs_base::files::{if_found, read_small};
use litefs_store::data_dir::DataDir;

const FILE: &str = "volumes";
const VERSION: u32 = 1;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Note {
    version: u32,
    /// By the place's path in the mount.
    pub(crate) adopted: BTreeMap<PathBuf, Adopted>,
    pub(crate) left: Option<Left>,
}

/// The originals on one volume.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Adopted {
    pub(crate) digest: u64,
    /// Relative to the volume.
    pub(crate) databases: Vec<PathBuf>,
}

/// The data with which a node leaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Left {
    /// That of the cluster.
    AsNow,
    /// The originals.
    AsBefore,
}

impl Note {
    pub(crate) fn new() -> Note {
        Note {
            version: VERSION,
            adopted: BTreeMap::new(),
            left: None,
        }
    }

    /// Returns an empty note if there is no file.
    pub(crate) fn read(data_dir: &Path) -> anyhow::Result<Note> {
        let path = data_dir.join(FILE);
        let read = || {
            let Some(bytes) = if_found(read_small(&path))? else {
                return Ok(Note::new());
            };
            let note: Note = serde_json::from_slice(&bytes)?;
            ensure!(
                note.version == VERSION,
                "a later litefs has written it: upgrade this one"
            );
            Ok(note)
        };
        read().with_context(|| format!("read {}", path.display()))
    }

    pub(crate) fn write(&self, data_dir: &DataDir) -> anyhow::Result<()> {
        data_dir.write_durably(&data_dir.file(FILE), &serde_json::to_vec(self)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_of_version_one_is_read() {
        let text = r#"{"version":1,"adopted":{"data":{"digest":7,"databases":["a/b.db"]}},"left":"as-before"}"#;
        let note: Note = serde_json::from_str(text).unwrap();
        assert_eq!(note.left, Some(Left::AsBefore));
        assert_eq!(serde_json::to_string(&note).unwrap(), text);
    }
}
