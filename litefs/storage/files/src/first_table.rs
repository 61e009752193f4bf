//! Makes the hidden database and the local table of the files in a new data directory.
//!
//! A running node would store them one by one, and programs on other nodes would start with a part.

use std::fs::{DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use rusqlite::Connection;

use crate::entry::{Attributes, Entry, INDEX_BITS, Piece, ZEROS, checksum, read_piece};
use crate::error::{Error, Result};
use crate::local::Local;
use crate::sql::{Session, Value};
use crate::state::{ID, OWN, SECTION, section_text};
use crate::table::{NAMES, SETTINGS, SHARED, VERSION};
use crate::tree::Tree;
use crate::{MAX_FILE_LEN, place};
use litefs_base::{FILES_DB, FILES_DIR, FilePatterns};

/// Writes both tables for the names in `files`, the directory that the mount will show. `admit`
/// gets each ordinary file with its length, and returns `false` for a database. Nothing is synced.
///
/// # Errors
/// The disk fails, or a file is too large.
pub fn make_first_table(
    (data_dir, files): (&Path, &Path),
    patterns: &FilePatterns,
    admit: &mut dyn FnMut(&Path, u64) -> bool,
) -> Result<()> {
    DirBuilder::new()
        .mode(0o700)
        .create(files.join(FILES_DIR))?;
    let path = files.join(FILES_DB);
    File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path)?;
    let (mut connection, tree) = (Connection::open(path)?, Tree::open(files)?);
    // After a failure the caller removes the whole directory, so no journal is needed.
    connection.execute_batch(
        "PRAGMA page_size = 4096; PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = OFF;
         PRAGMA synchronous = OFF",
    )?;
    let mut fill = |shared: &mut Session<'_>, local: &mut Session<'_>| {
        ([NAMES, SETTINGS].into_iter().chain(SHARED)).for_each(|text| shared.queue(text, []));
        shared.queue(format!("PRAGMA user_version = {VERSION}"), []);
        let mut upload_nos = 1..;
        tree.walk(Path::new(""), &mut |path| {
            let is_replicated = |it: &Attributes| match it.is_dir() {
                true => !patterns.excepts(path),
                false => it.is_ordinary() && patterns.covers(path),
            };
            let Some(real) = tree.look(path)?.filter(is_replicated) else {
                return Ok(false);
            };
            let mut entry = Entry::without_contents(real);
            if real.kind().is_symlink() {
                entry.target = tree.existing(path)?.target()?;
            } else if real.kind().is_file() {
                if !admit(path, real.len) {
                    return Ok(false);
                }
                let (file, no) = (tree.existing(path)?.open()?, upload_nos.next().unwrap_or(0));
                entry.pieces = store(shared, &file, &real, no)?;
            }
            shared.put(path, &entry);
            local.put(path, &entry);
            shared.flush().and_then(|()| local.flush()).map(|()| true)
        })?;
        shared.note_change(Path::new(""), true);
        let (id, cursor) = (Value::Int(rand::random()), shared.last_change()?);
        for (key, value) in [(ID, id), (SECTION, section_text(patterns).as_str().into())] {
            shared.set(key, value.clone());
            local.set(key, value);
        }
        local.set_cursor(place::CURSOR, cursor);
        local.set_cursor(OWN, cursor);
        Ok(())
    };
    Local::open(data_dir)?.read(|local| {
        local.transact(|local| Session::new(&mut connection).transact(|shared| fill(shared, local)))
    })?;
    connection.execute_batch("PRAGMA journal_mode = WAL")?;
    connection.close().map_err(|(_, error)| error.into())
}

/// Writes the pieces of a file as the upload `no`.
fn store(table: &mut Session<'_>, file: &File, real: &Attributes, no: i64) -> Result<Vec<Piece>> {
    if real.len > MAX_FILE_LEN {
        return Err(Error::TooLarge);
    }
    let piece = |(index, id): (usize, i64)| {
        let bytes = read_piece(file, index, real.len)?;
        if index + 1 < real.piece_count() && bytes == *ZEROS {
            return table.add_hole().map(|()| Piece::hole());
        }
        let checksum = checksum(&bytes);
        table.rows(
            "INSERT INTO pieces VALUES (?, ?)",
            [id.into(), Value::Bytes(bytes)],
        )?;
        Ok(Piece { id, checksum })
    };
    (0..real.piece_count())
        .zip(no << INDEX_BITS..)
        .map(piece)
        .collect()
}
