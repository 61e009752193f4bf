//! Makes a database private before a restore or an undo writes private pages to it.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, chown};
use std::path::Path;

use litefs_base::files::{if_found, with_suffix};

/// Gives a database its owner and mode, before its pages. One that is private keeps its own.
///
/// It works by paths: to close a descriptor of a database would end this process's locks on it.
///
/// # Errors
/// A file cannot be made or changed.
pub fn restrict(main: &Path, mode: u32, owner: (u32, u32)) -> io::Result<()> {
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
