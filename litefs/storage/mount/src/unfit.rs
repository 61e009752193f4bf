//! Refuses the writes that other nodes would not get, or not get whole.
//!
//! | the database | is refused |
//! |---|---|
//! | has no SQLite header, as with SQLCipher's default | a write to its journal or WAL, or else its sync. `db::primary::journal` refuses the commit that would take the header away |
//! | has a name that litefs cannot replicate | the open of its journal or WAL |
//! | is being copied to a node that is not the primary | the write of its header |
//! | shares a transaction with another, while programs read on replicas | the removal of the super-journal |
//!
//! Other programs use SQLite's suffixes too. So the written bytes decide, and not the name.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;

use litefs_fuse::{Caller, Errno, OpenRequest};
use litefs_sqlite_format::header::{DB_HEADER_LEN, DB_MAGIC, DbHeader};
use litefs_sqlite_format::journal::{JOURNAL_HEADER_LEN, JOURNAL_MAGIC, JournalHeader};
use litefs_sqlite_format::wal::{WAL_HEADER_LEN, WalHeader};

use super::names::Role;
use super::{LiteVolume, lockless};
use crate::watcher::may_become_database;
use litefs_base::DbName;
use litefs_base::complaint::is_news;
use litefs_base::files::{current_len, open_regular, with_suffix};
use litefs_db::NO_HEADER_ADVICE;

/// The length of each database is a multiple of this.
const MIN_PAGE_LEN: u64 = 512;

/// Returns whether bytes begin a journal. SQLite leaves the magic out until it has synced the
/// journal (`writeJournalHdr` in pager.c).
fn begins_journal(data: &[u8]) -> bool {
    let Some(mut head) = data.first_chunk::<JOURNAL_HEADER_LEN>().copied() else {
        return false;
    };
    if head.starts_with(&[0; JOURNAL_MAGIC.len()]) {
        head[..JOURNAL_MAGIC.len()].copy_from_slice(&JOURNAL_MAGIC);
    }
    JournalHeader::parse(&head).is_ok()
}

/// Returns whether a write goes to a file that is SQLite's WAL, or makes it one.
fn writes_wal(file: &File, offset: u64, data: &[u8]) -> bool {
    let mut head = [0; WAL_HEADER_LEN];
    match data.first_chunk().filter(|_| offset == 0) {
        Some(new) => head = *new,
        None if file.read_exact_at(&mut head, 0).is_err() => return false,
        None => {}
    }
    WalHeader::decode(&head).is_ok()
}

fn refuse(path: &Path, why: &str, errno: Errno) -> Result<(), Errno> {
    if is_news(format_args!("write {}", path.display()), why) {
        tracing::error!(file = %path.display(), "refused a write that would not be replicated: {why}");
    }
    Err(errno)
}

/// Returns whether a file could be a database, and has no SQLite header.
fn lacks_header(volume: &LiteVolume, main: &Path) -> bool {
    if volume.has_pages(main) {
        return false;
    }
    let file = volume.node.dirs.files.join(main);
    let len = current_len(&file);
    len > 0 && len.is_multiple_of(MIN_PAGE_LEN) && file.is_file() && !may_become_database(&file)
}

/// Returns whether a database at this path would stay on this node by mistake.
fn would_stay_local(volume: &LiteVolume, path: &Path) -> bool {
    !volume.is_primary_at(path)
        && !volume.node.is_primary()
        && !volume.has_pages(path)
        && !(volume.files.as_ref()).is_some_and(|it| it.accounts_for(path))
}

/// Returns whether [`refuse_write`](refuse_write) must see the writes of a
/// handle. Programs copy through a handle that only writes, and cannot map that.
pub(super) fn must_see_writes(volume: &LiteVolume, request: &OpenRequest<'_>) -> bool {
    let is_copy = request.flags & (libc::O_ACCMODE | libc::O_APPEND) == libc::O_WRONLY;
    match Role::of(request.path) {
        Role::Wal(main) | Role::Journal(main) => request.writable && lacks_header(volume, &main),
        Role::Main => is_copy && would_stay_local(volume, request.path),
        Role::Shm(_) => false,
    }
}

/// Refuses a write of SQLite beside a file without a header, and the copy of a database to a
/// replica.
pub(super) fn refuse_write(
    volume: &LiteVolume,
    path: &Path,
    file: &File,
    offset: u64,
    data: &[u8],
) -> Result<(), Errno> {
    let begins_database = || {
        data.first_chunk::<DB_HEADER_LEN>()
            .is_some_and(|it| DbHeader::parse(it).is_some())
    };
    match Role::of(path) {
        Role::Journal(main)
            if offset == 0 && begins_journal(data) && lacks_header(volume, &main) =>
        {
            refuse(&main, NO_HEADER_ADVICE, Errno::EIO)
        }
        Role::Wal(main) if lacks_header(volume, &main) && writes_wal(file, offset, data) => {
            refuse(&main, NO_HEADER_ADVICE, Errno::EIO)
        }
        Role::Main if offset == 0 && begins_database() && would_stay_local(volume, path) => {
            let why = "this node is not the primary; copy the database there, or use `litefs \
                       import` on any node";
            refuse(path, why, Errno::EROFS)
        }
        _ => Ok(()),
    }
}

/// Refuses the commit of a file without a header that has no journal, as with `journal_mode`
/// MEMORY. With a journal or a WAL, a sync belongs to a rollback or a checkpoint.
pub(super) fn refuse_sync(volume: &LiteVolume, path: &Path, caller: Caller) -> Result<(), Errno> {
    if Role::of(path) != Role::Main || volume.has_pages(path) {
        return Ok(());
    }
    // A hook of the file must not read it through the mount. The kernel has written it back.
    let main = volume.node.dirs.files.join(path);
    let is_foreign = |file: File| {
        let mut head = [0; DB_MAGIC.len()];
        file.metadata()
            .is_ok_and(|it| it.len().is_multiple_of(MIN_PAGE_LEN))
            && file.read_exact_at(&mut head, 0).is_ok()
            && head[..] != DB_MAGIC[..]
    };
    let has_bytes = |suffix| {
        with_suffix(&main, suffix)
            .metadata()
            .is_ok_and(|it| it.len() > 0)
    };
    match open_regular(&main).is_ok_and(is_foreign)
        && !["-journal", "-wal"].into_iter().any(has_bytes)
        && lockless::has_sqlite_lock(volume, path, caller) == Some(true)
    {
        true => refuse(path, NO_HEADER_ADVICE, Errno::EIO),
        false => Ok(()),
    }
}

/// Refuses to commit a transaction over several databases while programs read on replicas.
/// Those get each database's part separately, and SQLite promises that none is seen alone.
pub(super) fn refuse_visible_halves(
    volume: &LiteVolume,
    super_journal: &Path,
) -> Result<(), Errno> {
    let has_replicas = || !volume.node.is_primary() || volume.node.history.seen_ms().is_some();
    if !volume.node.mount.has_programs_on_replicas
        || volume.databases_of(super_journal).len() < 2
        || !has_replicas()
    {
        return Ok(());
    }
    let why = "programs on replicas would see half of this transaction over several databases \
               (ATTACH); put its tables into one database, run the program with `if-primary`, \
               or use WAL mode, in which SQLite commits each database by itself";
    if is_news("commit several databases", why) {
        tracing::error!(file = %super_journal.display(), "refused a commit: {why}");
    }
    Err(Errno::EIO)
}

/// Refuses to open the journal or the WAL of a database whose path is no [`DbName`].
pub(super) fn refuse_name(volume: &LiteVolume, request: &OpenRequest<'_>) -> Result<(), Errno> {
    let name = request.path.as_os_str().as_bytes();
    let main = (name.strip_suffix(b"-journal")).or_else(|| name.strip_suffix(b"-wal"));
    let Some(main) = main.map(|it| Path::new(OsStr::from_bytes(it))) else {
        return Ok(());
    };
    if !request.writable
        || main.to_str().is_some_and(|it| it.parse::<DbName>().is_ok())
        || !may_become_database(&volume.node.dirs.files.join(main))
    {
        return Ok(());
    }
    let why = "the database's path is not UTF-8, or is too long; give it another name";
    refuse(main, why, Errno::EINVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_journal_is_told_by_its_sizes_with_or_without_its_magic() {
        let mut head = [0; JOURNAL_HEADER_LEN];
        assert!(!begins_journal(&head), "the end of a kept journal");
        head[20..24].copy_from_slice(&512_u32.to_be_bytes());
        head[24..28].copy_from_slice(&4096_u32.to_be_bytes());
        assert!(begins_journal(&head) && !begins_journal(&head[..27]));
        head[..8].copy_from_slice(&JOURNAL_MAGIC);
        assert!(begins_journal(&head));
        head[0] = b'x';
        assert!(!begins_journal(&head));
    }
}
