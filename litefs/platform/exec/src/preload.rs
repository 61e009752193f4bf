//! Gives programs the library of `write-forwarding: sqlite-preload` (preload.c).
//!
//! Each user must be able to map its file, and only this one to write it. `data.dir` is private, and
//! a file of the mount would keep each program from outliving the daemon. So the file has a
//! directory of its own among the machine's temporary ones.

use std::fs::{self, File, Permissions};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use rustix::fs::{FlockOperation, Mode, OFlags, StatVfsMountFlags};

const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/preload.so"));
/// The first that this user can write, and that may have code, gets the directory.
const PARENTS: [&str; 4] = ["/run", "/tmp", "/var/tmp", "/dev/shm"];

/// The file, and its locked directory. systemd-tmpfiles leaves such a directory alone (tmpfiles.d(5),
/// "Age"), so no other user can make it again.
static INSTALLED: OnceLock<(PathBuf, File)> = OnceLock::new();

/// Writes the file. All programs that this process starts from now on get it.
///
/// # Errors
/// No directory is fit. The text names each with its cause.
pub fn install() -> Result<(), String> {
    let mut causes = Vec::new();
    for parent in PARENTS {
        match write_below(parent.as_ref()) {
            Ok(installed) => {
                INSTALLED.get_or_init(|| installed);
                return Ok(());
            }
            Err(error) => causes.push(format!("{parent}: {error}")),
        }
    }
    Err(causes.join("; "))
}

/// Adds the library behind the user's own, if it is installed. An allocator must come first.
pub(crate) fn give(command: &mut Command) {
    let Some((path, _)) = INSTALLED.get() else {
        return;
    };
    let mut list = std::env::var_os("LD_PRELOAD").unwrap_or_default();
    if !list.to_string_lossy().contains(&*path.to_string_lossy()) {
        list.push(if list.is_empty() { "" } else { ":" });
        list.push(path);
    }
    command.env("LD_PRELOAD", list);
}

fn write_below(parent: &Path) -> io::Result<(PathBuf, File)> {
    if (rustix::fs::statvfs(parent)?.f_flag).contains(StatVfsMountFlags::NOEXEC) {
        return Err(io::Error::other("it is mounted with noexec"));
    }
    let user = rustix::process::geteuid().as_raw();
    let dir = parent.join(format!("litefs-preload-{user}"));
    match fs::DirBuilder::new().mode(0o755).create(&dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let held = File::from(rustix::fs::open(&dir, flags, Mode::empty())?);
    let about = held.metadata()?;
    if about.uid() != user || about.mode() & 0o022 != 0 {
        return Err(io::Error::other(format!(
            "another user can write {}",
            dir.display()
        )));
    }
    rustix::fs::flock(&held, FlockOperation::NonBlockingLockShared)?;
    held.set_permissions(Permissions::from_mode(0o755))?;
    // Programs of another version of litefs may run beside ours.
    let mut version = DefaultHasher::new();
    LIBRARY.hash(&mut version);
    let path = dir.join(format!("{:016x}.so", version.finish()));
    if fs::read(&path).ok().as_deref() != Some(LIBRARY) {
        let part = tempfile::NamedTempFile::new_in(&dir)?;
        fs::write(&part, LIBRARY)?;
        (part.as_file()).set_permissions(Permissions::from_mode(0o444))?;
        part.persist(&path)?;
    }
    Ok((path, held))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_users_can_read_the_file_and_a_directory_that_others_can_write_is_refused() {
        let parent = tempfile::tempdir().unwrap();
        let (path, _held) = write_below(parent.path()).unwrap();
        let dir = path.parent().unwrap();
        let mode = |path: &Path| path.metadata().unwrap().mode() & 0o777;
        assert_eq!((mode(dir), mode(&path)), (0o755, 0o444));

        fs::remove_file(&path).unwrap();
        fs::write(&path, "torn").unwrap();
        write_below(parent.path()).unwrap();
        assert_eq!(fs::read(&path).unwrap(), LIBRARY);

        fs::set_permissions(dir, Permissions::from_mode(0o777)).unwrap();
        assert!(write_below(parent.path()).is_err());
        fs::remove_dir_all(dir).unwrap();
        std::os::unix::fs::symlink(parent.path(), dir).unwrap();
        assert!(write_below(parent.path()).is_err());
    }
}
