//! Builds files outside the mount, so that each gets its name whole.
//!
//! A large file is built while its pieces arrive. Rows then need not wait for it.

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use crate::entry::{Entry, INDEX_BITS, PIECE_LEN, Piece, ZEROS, checksum, read_piece, write_piece};
use crate::error::{Error, Result};
use crate::sql::{Row, Value};
use crate::tree::{Spot, set_attributes};

/// A name outside the mount, which is removed unless its file has left.
#[derive(Debug)]
pub(crate) struct Staged(PathBuf);

impl Staged {
    pub(crate) fn new(tmp: &Path) -> Staged {
        Staged(tmp.join(format!("{:016x}.file", rand::random::<u64>())))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// Makes a second name of a file, with other attributes.
    pub(crate) fn link(tmp: &Path, from: &Spot<'_>, entry: &Entry) -> Result<Staged> {
        let staged = Staged::new(tmp);
        from.link(&staged.0)?;
        from.set(&entry.attributes).map(|()| staged)
    }

    pub(crate) fn symlink(tmp: &Path, entry: &Entry) -> Result<Staged> {
        let staged = Staged::new(tmp);
        std::os::unix::fs::symlink(std::ffi::OsStr::from_bytes(&entry.target), &staged.0)?;
        Ok(staged)
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        if std::fs::remove_file(&self.0)
            .is_err_and(|it| it.kind() == std::io::ErrorKind::IsADirectory)
        {
            let _ = std::fs::remove_dir_all(&self.0);
        }
    }
}

/// A file that has some of its pieces.
#[derive(Debug)]
pub(crate) struct Partial {
    staged: Staged,
    file: File,
    /// The checksums of those pieces, by index.
    pieces: HashMap<usize, u64>,
    last_id: Option<i64>,
}

impl Partial {
    pub(crate) fn new(tmp: &Path) -> Result<Partial> {
        let staged = Staged::new(tmp);
        let file = File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&staged.0)?;
        Ok(Partial {
            staged,
            file,
            pieces: HashMap::new(),
            last_id: None,
        })
    }

    /// Writes a piece. Zeros stay a hole.
    fn write(&mut self, index: usize, bytes: &[u8], checksum: u64) -> Result<()> {
        if self.pieces.contains_key(&index) || !ZEROS.starts_with(bytes) {
            write_piece(&self.file, index, bytes)?;
        }
        self.pieces.insert(index, checksum);
        Ok(())
    }

    /// Adds some pieces of an entry, which `read` returns if the table has them.
    pub(crate) fn fill(
        &mut self,
        entry: &Entry,
        indices: impl Iterator<Item = usize>,
        mut read: impl FnMut(Piece) -> Result<Option<Vec<u8>>>,
    ) -> Result<()> {
        for (index, piece) in indices.map(|index| (index, entry.pieces[index])) {
            let present = self.pieces.get(&index);
            if present.map_or(!piece.is_hole(), |sum| *sum != piece.checksum) {
                let bytes = read(piece)?.ok_or(Error::Damaged("a piece is missing"))?;
                self.write(index, &bytes, piece.checksum)?;
            }
        }
        Ok(self.file.set_len(entry.attributes.len)?)
    }

    /// Adds all missing pieces.
    pub(crate) fn finish(
        mut self,
        entry: &Entry,
        read: impl FnMut(Piece) -> Result<Option<Vec<u8>>>,
    ) -> Result<Staged> {
        self.fill(entry, 0..entry.pieces.len(), read)?;
        set_attributes(&self.file, &entry.attributes)?;
        Ok(self.staged)
    }

    /// Moves some of its pieces into a file that has the others.
    pub(crate) fn patch(&self, file: &File, entry: &Entry, indices: &[usize]) -> Result<()> {
        use rustix::fs::{FallocateFlags, fallocate};
        for &index in indices {
            let bytes = read_piece(&self.file, index, entry.attributes.len)?;
            // So the move needs no further room. Some file systems cannot punch holes.
            let how = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            let punch = |file| fallocate(file, how, (index * PIECE_LEN) as u64, PIECE_LEN as u64);
            let _ = punch(&self.file);
            if !ZEROS.starts_with(&bytes) || punch(file).is_err() {
                write_piece(file, index, &bytes)?;
            }
        }
        file.set_len(entry.attributes.len)?;
        set_attributes(file, &entry.attributes)
    }
}

/// The files of the uploads that other nodes have begun, by the upload's number.
#[derive(Debug, Default)]
pub(crate) struct Arriving(HashMap<i64, Partial>);

impl Arriving {
    /// Takes the file that has pieces of an entry.
    pub(crate) fn take_for(&mut self, entry: &Entry) -> Option<Partial> {
        (entry.pieces.iter()).find_map(|piece| self.0.remove(&(piece.id >> INDEX_BITS)))
    }

    pub(crate) fn keep_only(&mut self, uploads: &[i64]) {
        self.0.retain(|no, _| uploads.contains(no));
    }

    /// Adds the next pieces of an upload, which `query` reads. Returns whether there were any.
    pub(crate) fn extend(
        &mut self,
        tmp: &Path,
        no: i64,
        query: impl FnOnce(&str, [Value; 2]) -> Result<Vec<Row>>,
    ) -> Result<bool> {
        let partial = match self.0.entry(no) {
            std::collections::hash_map::Entry::Occupied(known) => known.into_mut(),
            std::collections::hash_map::Entry::Vacant(new) => new.insert(Partial::new(tmp)?),
        };
        let first = no.saturating_mul(1 << INDEX_BITS);
        let bounds = [
            partial.last_id.map_or(first, |id| id + 1),
            first.saturating_add(1 << INDEX_BITS),
        ];
        let text = "SELECT id, bytes FROM pieces WHERE id >= ? AND id < ? ORDER BY id LIMIT 2";
        let rows = query(text, bounds.map(Value::Int))?;
        for row in &rows {
            let (id, bytes) = (row[0].int().unwrap_or(first), row[1].bytes());
            partial.write(
                usize::try_from(id - first).unwrap_or(0),
                bytes,
                checksum(bytes),
            )?;
            partial.last_id = Some(id);
        }
        Ok(!rows.is_empty())
    }
}
