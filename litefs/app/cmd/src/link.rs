//! `litefs link`: makes a directory or a file of the program lead into the mount.
//!
//! It runs at each start, and not at an image's build, because a volume hides what the image has at
//! its path. It removes no file, and replaces none that was changed.

mod given;
pub(crate) mod patterns;

use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_bind, mount_change, unmount};

use litefs_base::files::{if_found, is_database, with_suffix};

/// A directory with this file has been copied. A second copy would bring removed files back.
const COPIED: &str = ".litefs-copied";

/// Make a directory or a file of your program lead into the mount.
///
/// The mount gets each file once, except databases. A file that is removed stays removed, and an
/// unchanged one follows a new version in PATH. PATH then becomes a link, and the old
/// directory stays as PATH.before-litefs. A directory that cannot be moved, such as a volume, is
/// covered by a bind mount. Run it in exec, before the program.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The directory, as the program names it. It may begin with ~/, and a name in it may end
    /// with *.
    path: PathBuf,
    /// Its place in the mount, which files.paths should cover.
    target: PathBuf,
    /// PATH is a single file, even if it does not exist yet.
    #[arg(long)]
    file: bool,
    /// Only copy, as `litefs dev` does from the user's own directory.
    #[arg(long, hide = true)]
    only_copy: bool,
    /// Only copy, from the directory that the node has covered as one of its places.
    #[arg(long, hide = true)]
    covered: bool,
}

pub(super) fn run(args: &Args) -> anyhow::Result<i32> {
    if args.covered {
        let copied = uncover(&args.path).and_then(|()| fill(&args.path, &args.target, false));
        let context = || {
            format!(
                "give the image's files in {} to the mount",
                args.path.display()
            )
        };
        return copied.map(|_| 0).with_context(context);
    }
    let whole = |path: &Path| std::path::absolute(path).map(|it| it.components().collect());
    for path in patterns::matches(&patterns::with_home(&args.path)?) {
        let (path, target): (PathBuf, PathBuf) = (whole(&path)?, whole(&args.target)?);
        let done = match args.only_copy {
            true => fill(&path, &target, args.file).map(drop),
            false => link(&path, &target, args.file),
        };
        done.with_context(|| format!("link {} to {}", path.display(), target.display()))?;
    }
    Ok(0)
}

/// Removes the bind mount at a path, for this process alone (mount_namespaces(7)).
fn uncover(path: &Path) -> anyhow::Result<()> {
    // SAFETY: the call takes a number, and leaves the descriptors as they are.
    if unsafe { libc::unshare(libc::CLONE_NEWNS) } != 0 {
        return Err(std::io::Error::last_os_error()).context("make a mount namespace");
    }
    mount_change(
        "/",
        MountPropagationFlags::PRIVATE | MountPropagationFlags::REC,
    )
    .and_then(|()| unmount(path, UnmountFlags::DETACH))
    .context("look below the mount")
}

/// Returns whether a path shows the mount of a node that has ended, or a directory that an undo has
/// removed. Linux marks the root of the latter (`dentry_path` in `fs/d_path.c`).
fn is_dead_bind(path: &Path) -> bool {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    // The table has no links in its paths.
    let dir = path.parent().and_then(|it| it.canonicalize().ok());
    let real = dir.zip(path.file_name()).map(|(dir, name)| dir.join(name));
    let top = litefs_fuse::parse_mountinfo(&table).filter(|it| Some(&it.at) == real.as_ref());
    (top.last()).is_some_and(|it| it.root.to_string_lossy().ends_with("//deleted"))
        || (path.metadata()).is_err_and(|error| error.kind() == ErrorKind::NotConnected)
}

fn link(path: &Path, target: &Path, is_file: bool) -> anyhow::Result<()> {
    ensure!(
        !target.starts_with(path) && !path.starts_with(target),
        "one contains the other; name a directory outside the mount, and one inside"
    );
    if is_dead_bind(path) {
        unmount(path, UnmountFlags::DETACH).context("remove the old bind mount")?;
    }
    let id = |path: &Path| path.metadata().ok().map(|it| (it.dev(), it.ino()));
    if id(path).is_some() && id(path) == id(target) {
        return Ok(());
    }
    let is_copied = path.join(COPIED).exists() && target.exists() || fill(path, target, is_file)?;
    if path.read_link().is_ok_and(|it| it == target) {
        return Ok(());
    }
    let names = (1..).map(|no| match no {
        1 => with_suffix(path, ".before-litefs"),
        no => with_suffix(path, &format!(".before-litefs-{no}")),
    });
    let aside = (names.take(1000)).find(|it| it.symlink_metadata().is_err());
    let aside = aside.context("remove the old directories that end in .before-litefs")?;
    #[expect(clippy::disallowed_methods, reason = "the next start repeats it")]
    match fs::rename(path, &aside).map_err(|error| (error.kind(), error)) {
        Ok(()) => {
            for end in ["-wal", "-shm", "-journal"]
                .iter()
                .filter(|_| is_database(&aside))
            {
                if_found(fs::rename(with_suffix(path, end), with_suffix(&aside, end)))?;
            }
            eprintln!(
                "litefs: the old {} stays as {}",
                path.display(),
                aside.display()
            );
        }
        Err((ErrorKind::NotFound, _)) => make_parents(path)?,
        // A mount point, or a directory of an image's layer (filesystems/overlayfs.rst, "Renaming
        // directories").
        Err((
            ErrorKind::ResourceBusy | ErrorKind::CrossesDevices | ErrorKind::ReadOnlyFilesystem,
            _,
        )) => {
            if is_copied {
                // A volume may be read-only.
                let _ = fs::write(path.join(COPIED), "");
            }
            return mount_bind(target, path).context("bind it, which needs root");
        }
        Err((_, error)) => return Err(error).context("move the old directory away"),
    }
    Ok(symlink(target, path)?)
}

/// Makes the directories above a path. Each gets the owner of its parent, such as the user's home.
fn make_parents(path: &Path) -> std::io::Result<()> {
    let missing = Vec::from_iter(path.ancestors().skip(1).take_while(|it| !it.exists()));
    missing.into_iter().rev().try_for_each(|dir| {
        fs::create_dir_all(dir)?;
        dir.join("..")
            .metadata()
            .map(|parent| given::own(&parent, dir))
    })
}

/// The program may run as any user. The sticky bit keeps other users from replacing its files.
fn make_open_dir(dir: &Path) -> std::io::Result<()> {
    match dir.exists() {
        true => Ok(()),
        false => fs::create_dir_all(dir)
            .and_then(|()| fs::set_permissions(dir, Permissions::from_mode(0o1777))),
    }
}

/// Makes the target, and copies the files that it lacks. Returns false if this node cannot write.
fn fill(from: &Path, target: &Path, is_file: bool) -> anyhow::Result<bool> {
    let parent = target.parent().unwrap_or(target);
    let copied = match from.metadata() {
        Ok(it) if it.is_dir() => {
            fs::create_dir_all(parent).and_then(|()| given::give(from, target))
        }
        Ok(it) if it.is_file() => make_open_dir(parent).and_then(|()| given::give(from, target)),
        Ok(_) => bail!("it is neither a directory nor a file"),
        Err(_) if is_file => make_open_dir(parent),
        Err(_) => make_open_dir(target),
    };
    match copied {
        Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => {
            eprintln!(
                "litefs: this node is a replica, so the mount gets only the primary's files of {}",
                from.display()
            );
            Ok(false)
        }
        // The program has to start, so that its users can remove files.
        Err(error) if error.kind() == ErrorKind::StorageFull => {
            eprintln!(
                "litefs: a volume is full, so the mount lacks some files of {}; see `litefs doctor`",
                from.display()
            );
            Ok(false)
        }
        copied => copied.map(|()| true).context("copy its files"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mount_gets_the_files_that_it_lacks_once_and_the_old_directory_stays() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        let text = |path: &str| fs::read_to_string(at(path)).ok();
        for (path, text) in [
            ("media/a/new", "1"),
            ("media/both", "2"),
            ("mnt/m/both", "3"),
        ] {
            fs::create_dir_all(at(path).parent().unwrap()).unwrap();
            fs::write(at(path), text).unwrap();
        }
        symlink("a/new", at("media/link")).unwrap();
        let db = rusqlite::Connection::open(at("media/site.db")).unwrap();
        (db.execute_batch("PRAGMA journal_mode=wal; CREATE TABLE t(x)")).unwrap();
        link(&at("media"), &at("mnt/m"), false).unwrap();
        assert_eq!(fs::read_dir(at("mnt/m")).unwrap().count(), 3);
        assert_eq!(text("mnt/m/link").unwrap(), "1");
        assert_eq!(text("media/both").unwrap(), "3");
        assert_eq!(text("media.before-litefs/both").unwrap(), "2");

        fs::remove_file(at("media/a/new")).unwrap();
        link(&at("media"), &at("mnt/m"), false).unwrap();
        assert_eq!(text("mnt/m/a/new"), None);
    }

    #[test]
    fn a_missing_directory_is_made_and_a_parent_of_the_mount_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        link(&at("public/uploads"), &at("mnt/public/uploads"), false).unwrap();
        fs::write(at("public/uploads/cat"), "").unwrap();
        assert!(at("mnt/public/uploads/cat").is_file());
        assert!(link(dir.path(), &at("mnt/all"), false).is_err());
    }

    #[test]
    fn a_new_image_replaces_only_the_files_that_are_as_the_last_one_gave_them() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        let deploy = |image: &str, names: &[&str]| {
            for path in names.iter().map(|name| at(image).join(name)) {
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, image).unwrap();
            }
            link(&at(image), &at("mnt/m"), false).unwrap();
        };
        let names = ["same", "edited", "removed", "gone/a", "new"];
        deploy("one", &names[..4]);
        fs::write(at("mnt/m/edited"), "own").unwrap();
        fs::remove_file(at("mnt/m/removed")).unwrap();
        fs::remove_dir_all(at("mnt/m/gone")).unwrap();
        for image in ["two", "three"] {
            deploy(image, &names);
            let texts =
                names.map(|it| fs::read_to_string(at("mnt/m").join(it)).unwrap_or_default());
            assert_eq!(texts, [image, "own", "", "", image]);
            assert!(!at("mnt/m/gone").exists());
        }
    }

    #[test]
    fn a_single_file_leads_into_the_mount_before_it_exists_and_outlasts_its_image() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        link(&at("one/key"), &at("mnt/key"), true).unwrap();
        assert!(!at("one/key").exists());
        fs::write(at("one/key"), "made").unwrap();
        fs::write(at("key"), "shipped").unwrap();
        link(&at("key"), &at("mnt/key"), true).unwrap();
        assert_eq!(fs::read(at("key")).unwrap(), b"made");
        link(&at("key.before-litefs"), &at("mnt/other"), true).unwrap();
        assert_eq!(fs::read(at("mnt/other")).unwrap(), b"shipped");
    }
}
