//! Makes real files of a copy of the hidden database, such as a restored one.

use std::path::Path;

use crate::Past;
use crate::entry::Named;
use crate::error::{Error, Result};
use crate::sql::Session;
use crate::staging::{Partial, Staged};
use crate::table::Below;
use crate::tree::Tree;

/// What [`extract`] has written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Extracted {
    /// The number of files, directories and links.
    pub count: u64,
    /// The bytes of all files.
    pub len: u64,
}

/// Writes the files at and below the path `only` into the directory `into`, each with its path in
/// the mount. An empty path means all. Every piece is checked.
///
/// `restored` returns the TXID of a database that is restored with the files, and that keeps its
/// name. A removed file is written if such a database lacks a transaction that came before the
/// removal (INV-FILES-3). Another name that exists is replaced only with `may_replace`.
///
/// # Errors
/// The database is not one of files, a name exists, the files do not fit, or the disk fails.
pub fn extract(
    past: &mut Past,
    only: &Path,
    into: &Path,
    may_replace: bool,
    restored: &dyn Fn(&str) -> Option<u64>,
) -> Result<Extracted> {
    let table = &mut Session::new(&mut past.0);
    let (tree, mut done, mut dirs) = (Tree::open(into)?, Extracted::default(), Vec::new());
    if !table.has_tables()? {
        return Ok(done);
    }
    let all = choose(table, only, restored)?;
    let is_new = |it: &&Named| matches!(tree.look(&it.path), Ok(None));
    let len_of = |it: &Named| it.entry.stored_len().next_multiple_of(4096);
    let replaced = all.iter().filter(|it| !is_new(it)).map(len_of).max();
    check_output(
        into,
        all.iter().filter(is_new).map(len_of).chain(replaced).sum(),
    )?;
    for Named { path, entry, .. } in all {
        let (it, parents) = (entry.attributes, Vec::from_iter(path.ancestors().skip(1)));
        for dir in parents
            .into_iter()
            .rev()
            .chain(it.is_dir().then_some(&*path))
        {
            if let Some(spot) = tree
                .spot(dir)?
                .filter(|spot| matches!(spot.look(), Ok(None)))
            {
                spot.make_dir()?;
                dirs.extend(
                    table
                        .get(dir)?
                        .map(|named| (named.path, named.entry.attributes)),
                );
            }
        }
        let spot = tree
            .spot(&path)?
            .ok_or(Error::Damaged("a name is below a file"))?;
        match spot.look()? {
            Some(real) if it.is_dir() && real.is_dir() => {
                // A directory that was there before must not show private files.
                if dirs.last().is_none_or(|(made, _)| *made != path) {
                    dirs.push((
                        path.clone(),
                        crate::entry::Attributes {
                            mode: it.mode & real.mode,
                            ..it
                        },
                    ));
                }
            }
            // An interrupted restore has written it.
            Some(real) if real == it && spot.has_contents(&real, &entry, false)? => {}
            Some(_) if it.kind().is_file() && it.len == 0 => continue,
            Some(_) if !may_replace || it.is_dir() => {
                let what = format!("{} exists already", into.join(&path).display());
                return Err(std::io::Error::new(std::io::ErrorKind::AlreadyExists, what).into());
            }
            _ if it.kind().is_symlink() => {
                spot.take(Staged::symlink(into, &entry)?.path())?;
                spot.set(&it)?;
            }
            _ => spot.take(
                Partial::new(into)?
                    .finish(&entry, |piece| table.piece(piece))?
                    .path(),
            )?,
        }
        (done.count, done.len) = (done.count + 1, done.len + it.len);
    }
    for (dir, attributes) in dirs.iter().rev().filter(|(_, it)| it.is_dir()) {
        tree.spot(dir)?
            .map(|spot| spot.set(attributes))
            .transpose()?;
    }
    tree.sync().map(|()| done)
}

/// Returns the names to write, in the order of their pieces.
fn choose(
    table: &mut Session<'_>,
    only: &Path,
    restored: &dyn Fn(&str) -> Option<u64>,
) -> Result<Vec<Named>> {
    let (mut all, mut below) = (Vec::from_iter(table.get(only)?), Below::new(only));
    while let Some(named) = below.next(|dir, after| table.below(dir, after))? {
        all.push(named);
    }
    let has_rows = |(db, txid): &(String, u64)| restored(db).is_none_or(|it| it >= *txid);
    all.retain(|it| {
        !(it.removal.as_ref()).is_some_and(|needs| needs.iter().all(has_rows))
            && it.path.to_str().and_then(restored).is_none()
    });
    all.sort_by_key(|it| it.entry.age());
    Ok(all)
}

/// Refuses to restore `len` bytes into a directory if they would fill its volume.
///
/// # Errors
/// They would.
pub fn check_output(dir: &Path, len: u64) -> std::io::Result<()> {
    let Some(room) = litefs_base::room::Room::of(dir) else {
        return Ok(());
    };
    // A node may be running on that volume.
    let (needed, free) = (len + len.min(room.floor() / 2), room.free_bytes);
    (needed <= free).then_some(()).ok_or_else(|| {
        let what = format!("no space left: this needs {needed} bytes in {}, which has {free} free; restore to another volume", dir.display());
        std::io::Error::new(std::io::ErrorKind::StorageFull, what)
    })
}
