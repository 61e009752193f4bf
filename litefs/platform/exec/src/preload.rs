//! Gives programs the library of the crate `litefs-preload`.
//!
//! A program hands the file's path down to its children for as long as it runs. So no other user
//! may be able to put a file there, even after a cleaning job has removed ours. That rules out /tmp.
//! A file of the mount would keep each program from outliving the daemon.

use std::ffi::{OsStr, OsString};
use std::fs::{self, Permissions};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use rustix::fs::StatVfsMountFlags;

const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/preload.so"));
/// The name of the file's directory.
const DIR: &str = "litefs-preload";
/// All users can read these, so root's programs may change their user. Debian's /run has `noexec`.
/// In a read-only container, only /dev is writable.
const SHARED_PARENTS: [&str; 3] = ["/run", "/var/cache", "/dev"];
/// The loader splits `LD_PRELOAD` at these (ld.so(8)).
const SEPARATORS: &[u8] = b": ";

/// The parent of the file's directory.
static PARENT: OnceLock<PathBuf> = OnceLock::new();

/// Writes the file, unless it is there. All programs that this process starts from now on get it.
///
/// A user other than root takes root's file if there is one, and otherwise tries `private` and
/// `~/.cache`.
///
/// # Errors
/// No directory is fit. The text names each with its cause.
pub fn install(private: Option<&Path>) -> Result<(), String> {
    let mut parents = SHARED_PARENTS.map(PathBuf::from).to_vec();
    if root().is_ok_and(|root| root != user()) {
        parents.extend(private.map(Path::to_owned));
        parents.extend(std::env::home_dir().map(|home| home.join(".cache")));
    }
    let mut causes = Vec::new();
    for parent in parents {
        match place_below(&parent) {
            Ok(_) => {
                PARENT.get_or_init(|| parent);
                return Ok(());
            }
            Err(error) => causes.push(format!("{}: {error}", parent.display())),
        }
    }
    Err(causes.join("; "))
}

/// Returns the directory that [`install`] has chosen.
#[must_use]
pub fn parent() -> Option<&'static Path> {
    PARENT.get().map(PathBuf::as_path)
}

/// Adds the library to a program's environment, if it is installed. A removed file is written again.
pub(crate) fn give(command: &mut Command) {
    match parent().map(place_below) {
        Some(Ok(path)) => {
            let list = std::env::var_os("LD_PRELOAD").unwrap_or_default();
            command.env("LD_PRELOAD", add_to(&list, &path));
            // gcc's AddressSanitizer aborts unless its own library comes first. The last value of
            // an option counts.
            let mut options = OsString::from("verify_asan_link_order=0:");
            options.extend(std::env::var_os("ASAN_OPTIONS"));
            command.env("ASAN_OPTIONS", options);
        }
        Some(Err(error)) => tracing::warn!(
            dir = ?parent(), %error,
            "a program starts without the library of litefs, so its writes may fail on a replica, \
             and a failover may repeat its mails; restart the node, which then looks for another directory"
        ),
        None => {}
    }
}

/// Puts the library behind the user's own, because an allocator must come first. It takes the place
/// of a copy that another litefs has added.
fn add_to(list: &OsStr, library: &Path) -> OsString {
    let is_copy = |entry: &OsStr| {
        let dir = Path::new(entry).parent().and_then(Path::file_name);
        dir.is_some_and(|dir| dir.as_bytes().starts_with(DIR.as_bytes()))
    };
    let entries = list.as_bytes().split(|byte| SEPARATORS.contains(byte));
    let kept =
        (entries.map(OsStr::from_bytes)).filter(|entry| !entry.is_empty() && !is_copy(entry));
    Vec::from_iter(kept.chain([library.as_os_str()])).join(OsStr::new(":"))
}

fn user() -> u32 {
    rustix::process::geteuid().as_raw()
}

/// Returns the id of the machine's root, which is not 0 in some user namespaces.
fn root() -> io::Result<u32> {
    Ok(fs::metadata("/")?.uid())
}

/// Returns the path of the file, which it writes if that is necessary.
fn place_below(parent: &Path) -> io::Result<PathBuf> {
    make_dir(parent)?;
    let parent = parent.canonicalize()?;
    if (parent.as_os_str().as_bytes().iter()).any(|byte| SEPARATORS.contains(byte)) {
        return Err(io::Error::other("its path has a colon or a space"));
    }
    if (rustix::fs::statvfs(&parent)?.f_flag).contains(StatVfsMountFlags::NOEXEC) {
        return Err(io::Error::other("it is mounted with noexec"));
    }
    for above in parent.ancestors().skip(1) {
        // In a sticky directory of root's, other users cannot move what is there (inode(7)).
        let about = above.metadata()?;
        if about.mode() & libc::S_ISVTX == 0 || about.uid() != root()? {
            refuse_shared(above)?;
        }
    }
    refuse_shared(&parent)?;
    let dir = parent.join(DIR);
    make_dir(&dir)?;
    refuse_shared(&dir)?;
    // Programs of another version of litefs may run beside ours.
    let mut version = DefaultHasher::new();
    LIBRARY.hash(&mut version);
    let path = dir.join(format!("{:016x}.so", version.finish()));
    if refuse_shared(&path).is_err() || fs::read(&path)? != LIBRARY {
        let part = tempfile::NamedTempFile::new_in(&dir)?;
        fs::write(&part, LIBRARY)?;
        (part.as_file()).set_permissions(Permissions::from_mode(0o444))?;
        // After a power cut, a job may start before litefs. The loader would map a torn file.
        part.as_file().sync_all()?;
        part.persist(&path)?;
    }
    Ok(path)
}

/// Makes a directory that all users can read, whatever the umask, unless it is there.
fn make_dir(dir: &Path) -> io::Result<()> {
    match fs::DirBuilder::new().mode(0o755).create(dir) {
        Ok(()) => fs::set_permissions(dir, Permissions::from_mode(0o755)),
        Err(_) if dir.exists() => Ok(()),
        Err(error) => Err(error),
    }
}

/// Fails if a user other than root and this one can change a path. A link has the mode 777.
fn refuse_shared(path: &Path) -> io::Result<()> {
    let about = path.symlink_metadata()?;
    match [root()?, user()].contains(&about.uid()) && about.mode() & 0o022 == 0 {
        true => Ok(()),
        false => Err(io::Error::other(format!(
            "another user can write {}",
            path.display()
        ))),
    }
}

#[cfg(test)]
mod tests;
