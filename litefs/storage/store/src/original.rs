//! The data directory of the original LiteFS 0.5, which has the same default path as ours.
//!
//! ```text
//! DATA/clusterid, DATA/dbs/<name>/{database,wal,journal,shm,ltx/}    the original's
//! DATA/upgraded/                                                     ours, once it is adopted
//! ```
//!
//! The original opens every directory in `dbs` as a database, so all our files are in `upgraded`.
//!
//! INV-ADOPT-1: the files of the original are only read. They are the way back to it.

mod adoption;
pub(super) mod ltx_v1;
mod recovery;
#[cfg(test)]
mod tests;

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

pub use adoption::{adopt, awaits_adoption, data_root};
pub use recovery::recover;

use litefs_ltx::{Checksum, Pos};

use litefs_base::files::if_found;
use litefs_db::DbError;

/// The original's names for a database's file, WAL, rollback journal and directory of LTX files.
pub const DATABASE: &str = "database";
pub const WAL: &str = "wal";
pub const JOURNAL: &str = "journal";
pub const LTX: &str = "ltx";

/// Why data of the original cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Io(#[from] DbError),
    #[error(
        "the pages have checksum {found}, but the last LTX file ends at {expected}: `wal` or \
         `journal` is missing, a file is damaged, or LiteFS is still writing"
    )]
    Mismatch { found: Checksum, expected: Pos },
    #[error(
        "cannot take over {dir} from LiteFS 0.5 ({why}). Its files are unchanged. Remove the \
         cause and start again, or:\n\
         1. Start LiteFS 0.5 on a node that has the database, and run: \
         litefs export -name {name} FILE\n\
         2. Move {dir} out of data.dir, and start this node without `exec`.\n\
         3. Unless the database arrives from another node, run: litefs import -name {name} FILE"
    )]
    Database {
        dir: String,
        name: String,
        why: String,
    },
    #[error(
        "LiteFS 0.5 has written {name} since this node took its databases over, so there are two \
         versions. To go on with LiteFS's, move {ours} out of data.dir on all nodes. To go on \
         with this program's, move {theirs} out of data.dir"
    )]
    WrittenSince {
        name: String,
        ours: String,
        theirs: String,
    },
}

/// Returns whether a directory in `dbs` is one of the original: of a database, or of one that was
/// removed.
pub(crate) fn is_original(meta: &Path) -> bool {
    let has_name = match std::fs::symlink_metadata(meta.join("name")) {
        Ok(_) => true,
        Err(error) => error.kind() != ErrorKind::NotFound,
    };
    let is_ours = |name: &str| name.len() == 16 && name.bytes().all(|b| b.is_ascii_hexdigit());
    let name = meta.file_name().and_then(|name| name.to_str());
    meta.is_dir() && !has_name && (!name.is_some_and(is_ours) || meta.join(DATABASE).exists())
}

/// Returns the command that copies a database of the original into the cluster.
pub(crate) fn import_command(meta: &Path) -> String {
    let name = quoted(meta.file_name().unwrap_or_default());
    format!("litefs import -name {name} {}", quoted(meta.join(DATABASE)))
}

/// Writes a path as a shell reads it.
fn quoted(path: impl AsRef<Path>) -> String {
    litefs_base::shell::word(path.as_ref())
}

/// Lists a directory in the order of its names. A missing directory is empty.
fn list(dir: &Path) -> Result<Vec<PathBuf>, DbError> {
    let entries = if_found(std::fs::read_dir(dir)).map_err(DbError::io("list", dir))?;
    let paths = entries.into_iter().flatten().map(|entry| Ok(entry?.path()));
    let paths: io::Result<Vec<PathBuf>> = paths.collect();
    let mut paths = paths.map_err(DbError::io("list", dir))?;
    paths.sort();
    Ok(paths)
}
