//! Gives the files of an image to the mount, each once.
//!
//! The mount's hidden directory `.litefs-given` has a note under the path of each. A directory's
//! note is a directory. Any other is a symbolic link, whose target is the checksum of the given
//! version.
//!
//! | the note | the mount's file | it gets |
//! |---|---|---|
//! | is missing | is missing | the image's |
//! | is of another version | is that version | the image's |
//! | otherwise | | nothing |
//!
//! An adopted volume has hidden the image's files, or has had them and lost them on purpose. So the
//! first image only leaves its notes there.

use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};

use litefs_base::files::{if_found, is_database};
use litefs_base::{GIVEN_DIR, GIVES_NOTHING};

/// Gives a file, or all below a directory, to `target`, whose parent exists.
pub(super) fn give(from: &Path, target: &Path) -> io::Result<()> {
    let above = || target.ancestors().skip(1);
    // Only a mount of litefs has the file `.lag`.
    let mount = (target.ancestors().find(|it| it.join(".lag").is_file())).or(above().next());
    let mount = mount.unwrap_or(target);
    let notes = mount
        .join(GIVEN_DIR)
        .join(target.strip_prefix(mount).unwrap_or(target));
    match from.metadata()? {
        _ if notes.join(GIVES_NOTHING).exists() => {
            note_below(from, &notes)?;
            if_found(fs::remove_dir(notes.join(GIVES_NOTHING))).map(drop)
        }
        about if about.is_dir() => {
            make_dir(&about, target).and_then(|()| give_below(from, target, &notes))
        }
        _ if is_of_database(from) => Ok(()),
        about => give_file(from, &about, target, &notes),
    }
}

fn note_below(from: &Path, notes: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (kind, note) = (entry.file_type()?, notes.join(entry.file_name()));
        if kind.is_dir() {
            write_note(&note, None).and_then(|()| note_below(&entry.path(), &note))?;
        } else if kind.is_symlink() || kind.is_file() {
            write_note(&note, checksum(&entry.path())?.as_deref())?;
        }
    }
    Ok(())
}

fn give_below(from: &Path, to: &Path, notes: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (name, from, about) = (entry.file_name(), entry.path(), entry.metadata()?);
        let (to, note) = (to.join(&name), notes.join(&name));
        if name == super::COPIED || name == "lost+found" {
            continue;
        }
        if about.is_dir() {
            if !note.is_dir() {
                make_dir(&about, &to)?;
                write_note(&note, None)?;
            }
            if to.is_dir() {
                give_below(&from, &to, &note)?;
            }
        } else if about.is_symlink() || about.is_file() && !is_of_database(&from) {
            give_file(&from, &about, &to, &note)?;
        }
    }
    Ok(())
}

fn give_file(from: &Path, about: &Metadata, to: &Path, note: &Path) -> io::Result<()> {
    let (new, given) = (checksum(from)?, note.read_link().ok());
    if given == new {
        return Ok(());
    }
    let present = checksum(to)?;
    if present == given {
        let how = match given {
            Some(_) => RenameFlags::empty(),
            None => RenameFlags::NOREPLACE,
        };
        put(to, how, |part| {
            match about.is_symlink() {
                true => symlink(from.read_link()?, part)?,
                false => drop(fs::copy(from, part)?),
            }
            own(about, part);
            Ok(())
        })?;
    } else if present.is_some() && present != new {
        eprintln!(
            "litefs: {} differs from the image's file, and stays",
            to.display()
        );
    }
    write_note(note, new.as_deref())
}

/// Makes a name in one step. Other nodes may do the same, and a crash must not leave a part there.
fn put(to: &Path, how: RenameFlags, make: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    let part = to.with_file_name(format!(".part-{:016x}", rand::random::<u64>()));
    let done = make(&part).and_then(|()| Ok(renameat_with(CWD, &part, CWD, to, how)?));
    unless_there(done.inspect_err(|_| drop(fs::remove_file(&part))))
}

fn write_note(note: &Path, checksum: Option<&Path>) -> io::Result<()> {
    let make_dirs = |dir| DirBuilder::new().recursive(true).mode(0o700).create(dir);
    let write = || {
        let old = if_found(note.symlink_metadata())?;
        // The image has a directory in place of a file now, or the reverse.
        if old
            .as_ref()
            .is_some_and(|it| it.is_dir() == checksum.is_some())
        {
            fs::remove_dir_all(note)?;
        }
        match checksum {
            None => make_dirs(note),
            Some(sum) if old.is_some() => {
                put(note, RenameFlags::empty(), |part| symlink(sum, part))
            }
            Some(sum) => make_dirs(note.parent().unwrap_or(note))
                .and_then(|()| unless_there(symlink(sum, note))),
        }
    };
    match write() {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            eprintln!(
                "litefs: this user cannot write {}, so the next image gives that file again",
                note.display()
            );
            Ok(())
        }
        written => written,
    }
}

fn make_dir(about: &Metadata, to: &Path) -> io::Result<()> {
    unless_there(
        DirBuilder::new()
            .mode(about.mode())
            .create(to)
            .and_then(|()| {
                own(about, to);
                fs::set_permissions(to, about.permissions())
            }),
    )
}

pub(super) fn own(about: &Metadata, path: &Path) {
    // Only root can give a file away.
    let _ = lchown(path, Some(about.uid()), Some(about.gid()));
}

fn unless_there(made: io::Result<()>) -> io::Result<()> {
    made.or_else(|error| {
        (error.kind() == ErrorKind::AlreadyExists)
            .then_some(())
            .ok_or(error)
    })
}

/// Describes the type and the contents of a name, if it exists.
fn checksum(path: &Path) -> io::Result<Option<PathBuf>> {
    let Some(about) = if_found(path.symlink_metadata())? else {
        return Ok(None);
    };
    let mut sum = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc64Nvme);
    if about.is_symlink() {
        sum.update(path.read_link()?.as_os_str().as_bytes());
    } else if about.is_file() {
        let (mut file, mut bytes) = (File::open(path)?, vec![0; 64 << 10]);
        while let len @ 1.. = file.read(&mut bytes)? {
            sum.update(&bytes[..len]);
        }
    }
    Ok(Some(
        format!("{:o}-{:016x}", about.mode() >> 12, sum.finalize()).into(),
    ))
}

/// A copy of such a file may be torn. `litefs import` brings a database in.
fn is_of_database(path: &Path) -> bool {
    let name = path.to_str().unwrap_or_default();
    let mut mains = ["-wal", "-shm", "-journal"].into_iter();
    if is_database(path) {
        eprintln!("litefs: the database {name} is left to `litefs import`");
        return true;
    }
    mains.any(|end| {
        name.strip_suffix(end)
            .is_some_and(|it| is_database(it.as_ref()))
    })
}
