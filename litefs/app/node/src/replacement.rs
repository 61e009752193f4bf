//! What each restore into the cluster does beside the import, whichever backup its state is from.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, chown};
use std::path::Path;
use std::time::{Duration, Instant};

use litefs_backup::{Error, Private};
use litefs_ltx::Txid;

use super::api::Api;
use litefs_base::DbName;
use litefs_base::files::{if_found, with_suffix};
use litefs_rpc::NodeError;

/// How long a restore keeps writers waiting for the upload of the state that it replaces.
pub(super) const LOCKED_UPLOAD: Duration = Duration::from_secs(5);

/// Uploads the present state of a database, and returns its TXID. The caller has the write lock.
/// Returns `None` if there is nothing to go back to.
pub(super) fn undo_point(api: &Api, name: &DbName) -> Result<Option<Txid>, Error> {
    let db = api.ports.store.get(name.as_str());
    if db.is_none_or(|db| db.published().page_count == 0) {
        return Ok(None);
    }
    let (writer, until) = (api.backups.writer()?, Instant::now() + LOCKED_UPLOAD);
    let mut ends = writer.upload(Some(name.as_str()), until)?;
    Ok(ends.pop().map(|(_, pos)| pos.txid))
}

/// Makes a database private before it gets the pages of a private one. One that is private already
/// keeps its owner and mode.
pub(super) fn keep_private(
    api: &Api,
    name: &DbName,
    private: Option<Private>,
) -> Result<(), NodeError> {
    let restricted = private.map(|private| restrict(&api.mount.join(name.as_str()), private));
    (restricted.unwrap_or(Ok(()))).map_err(|e| NodeError::io(format!("make {name} private"), e))
}

/// Works by paths: to close a descriptor of a database would end this process's locks on it.
fn restrict(main: &Path, Private { mode, owner }: Private) -> io::Result<()> {
    match if_found(main.metadata())? {
        Some(found) if found.permissions().mode() & libc::S_IROTH == 0 => return Ok(()),
        Some(_) => {}
        None => {
            fs::create_dir_all(main.parent().unwrap_or(main))?;
            let mut options = OpenOptions::new();
            drop((options.write(true).create_new(true).mode(0o600)).open(main)?);
        }
    }
    for path in ["", "-wal", "-shm", "-journal"].map(|suffix| with_suffix(main, suffix)) {
        match if_found(chown(&path, Some(owner.0), Some(owner.1))) {
            // litefs is not root, or its user namespace lacks the id. The file keeps its owner.
            Err(e)
                if matches!(
                    e.kind(),
                    ErrorKind::PermissionDenied | ErrorKind::InvalidInput
                ) => {}
            changed => drop(changed?),
        }
        let mode = Permissions::from_mode(mode & 0o777);
        if_found(fs::set_permissions(&path, mode))?;
    }
    Ok(())
}
