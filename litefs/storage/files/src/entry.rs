//! One name in the table of files, and its form as a row. docs/internals/formats/files.md has the
//! format.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Stat};

use crate::MAX_FILE_LEN;
use crate::error::{Error, Result};
use crate::sql::Value;

/// The bytes of each piece but a file's last.
pub(crate) const PIECE_LEN: usize = 256 << 10;
/// The lowest bits of a piece's id are its index. The others are the number of its upload.
pub(crate) const INDEX_BITS: u32 = 14;
const _: () = assert!((PIECE_LEN as u64) << INDEX_BITS == MAX_FILE_LEN);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Piece {
    pub(crate) id: i64,
    pub(crate) checksum: u64,
}

/// The id of the one piece of zeros, which all files share. A file's last piece is never this one,
/// so two files never have the same list of pieces.
pub(crate) const HOLE_ID: i64 = -1;
pub(crate) static ZEROS: std::sync::LazyLock<Vec<u8>> =
    std::sync::LazyLock::new(|| vec![0; PIECE_LEN]);

impl Piece {
    pub(crate) fn hole() -> Piece {
        static SUM: std::sync::LazyLock<u64> = std::sync::LazyLock::new(|| checksum(&ZEROS));
        Piece {
            id: HOLE_ID,
            checksum: *SUM,
        }
    }

    pub(crate) fn is_hole(self) -> bool {
        self.id == HOLE_ID
    }

    /// Returns whether its id is only its index, because its upload has no number yet.
    pub(crate) fn is_provisional(self) -> bool {
        self.id >> INDEX_BITS == 0
    }
}

/// Reads the column `contents` of a file.
pub(crate) fn pieces_in(contents: &[u8]) -> Vec<Piece> {
    let piece = |[id, checksum]: &[[u8; 8]; 2]| Piece {
        id: i64::from_be_bytes(*id),
        checksum: u64::from_be_bytes(*checksum),
    };
    let (numbers, _) = contents.as_chunks::<8>();
    numbers.as_chunks::<2>().0.iter().map(piece).collect()
}

/// Returns whether a file system has no data for a whole piece (`SEEK_DATA` in lseek(2)).
pub(crate) fn is_unallocated(file: &File, index: usize) -> bool {
    let offset = (index * PIECE_LEN) as u64;
    match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(offset)) {
        Ok(data) => data >= offset + PIECE_LEN as u64,
        Err(errno) => errno == rustix::io::Errno::NXIO,
    }
}

pub(crate) fn checksum(bytes: &[u8]) -> u64 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Nvme, bytes)
}

/// Reads a piece of a file that has `len` bytes. It is shorter if the file has shrunk.
pub(crate) fn read_piece(file: &File, index: usize, len: u64) -> io::Result<Vec<u8>> {
    let offset = (index * PIECE_LEN) as u64;
    let left = usize::try_from(len.saturating_sub(offset)).unwrap_or(PIECE_LEN);
    let mut bytes = vec![0; left.min(PIECE_LEN)];
    let read_len = litefs_base::files::read_full(file, &mut bytes, offset)?;
    bytes.truncate(read_len);
    Ok(bytes)
}

pub(crate) fn write_piece(file: &File, index: usize, bytes: &[u8]) -> io::Result<()> {
    file.write_all_at(bytes, (index * PIECE_LEN) as u64)
}

/// What `lstat` says of a name, as far as it is replicated. Only files have a time and a length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Attributes {
    /// With the type.
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) mtime_ns: i64,
    pub(crate) len: u64,
}

impl Attributes {
    pub(crate) fn of(st: &Stat) -> Attributes {
        let is_file = FileType::from_raw_mode(st.st_mode).is_file();
        let ns = i64::try_from(st.st_mtime_nsec).unwrap_or(0);
        let mtime_ns = st.st_mtime.saturating_mul(1_000_000_000).saturating_add(ns);
        Attributes {
            mode: st.st_mode,
            uid: st.st_uid,
            gid: st.st_gid,
            mtime_ns: if is_file { mtime_ns } else { 0 },
            len: if is_file {
                st.st_size.cast_unsigned()
            } else {
                0
            },
        }
    }

    pub(crate) fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }

    pub(crate) fn is_dir(&self) -> bool {
        self.kind().is_dir()
    }

    /// Returns whether it is no socket, pipe or device. Those stay on their node.
    pub(crate) fn is_ordinary(&self) -> bool {
        self.kind().is_file() || self.is_dir() || self.kind().is_symlink()
    }

    /// Returns whether nothing shows that the contents differ.
    pub(crate) fn has_stamp_of(&self, other: &Attributes) -> bool {
        (self.kind(), self.len, self.mtime_ns) == (other.kind(), other.len, other.mtime_ns)
    }

    /// Returns the fields in which other attributes differ.
    pub(crate) fn differing(&self, other: &Attributes) -> litefs_fuse::Fields {
        litefs_fuse::Fields {
            mode: self.mode != other.mode,
            uid: self.uid != other.uid,
            gid: self.gid != other.gid,
            mtime: self.mtime_ns != other.mtime_ns,
        }
    }

    /// Returns these attributes with some fields of others.
    pub(crate) fn with(self, fields: litefs_fuse::Fields, other: &Attributes) -> Attributes {
        let pick = |is_set| if is_set { other } else { &self };
        Attributes {
            mode: pick(fields.mode).mode,
            uid: pick(fields.uid).uid,
            gid: pick(fields.gid).gid,
            mtime_ns: pick(fields.mtime).mtime_ns,
            len: self.len,
        }
    }

    pub(crate) fn piece_count(&self) -> usize {
        usize::try_from(self.len.div_ceil(PIECE_LEN as u64)).unwrap_or(usize::MAX)
    }
}

/// A file, a directory or a symbolic link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) attributes: Attributes,
    pub(crate) pieces: Vec<Piece>,
    /// Where a link leads.
    pub(crate) target: Vec<u8>,
}

/// The transactions that came before a removal, by database (INV-FILES-3).
pub(crate) type Needs = Vec<(String, u64)>;

/// A row of the table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Named {
    pub(crate) path: PathBuf,
    pub(crate) entry: Entry,
    /// The name is removed for each node that has these.
    pub(crate) removal: Option<Needs>,
}

impl Entry {
    pub(crate) fn without_contents(attributes: Attributes) -> Entry {
        Entry {
            attributes,
            pieces: Vec::new(),
            target: Vec::new(),
        }
    }

    pub(crate) fn with_attributes(&self, attributes: Attributes) -> Entry {
        Entry {
            attributes,
            ..self.clone()
        }
    }

    /// Returns whether both have one type and the same bytes, in whichever pieces.
    pub(crate) fn has_contents_of(&self, other: &Entry) -> bool {
        let shape = |it: &Entry| (it.attributes.kind(), it.attributes.len);
        shape(self) == shape(other)
            && self.target == other.target
            && (self.pieces.iter().zip(&other.pieces)).all(|(a, b)| a.checksum == b.checksum)
    }

    /// Returns whether a file of the entry's length has its bytes.
    pub(crate) fn is_in(&self, file: &File) -> io::Result<bool> {
        for (index, piece) in self.pieces.iter().enumerate() {
            let is_hole = piece.is_hole() && is_unallocated(file, index);
            if !is_hole
                && checksum(&read_piece(file, index, self.attributes.len)?) != piece.checksum
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns its bytes without the holes.
    pub(crate) fn stored_len(&self) -> u64 {
        let hole_count = self.pieces.iter().filter(|it| it.is_hole()).count();
        (self.attributes.len).saturating_sub((hole_count * PIECE_LEN) as u64)
    }

    /// Returns a key that sorts files as their pieces were stored, and directories first.
    pub(crate) fn age(&self) -> (bool, Option<i64>) {
        (
            !self.attributes.is_dir(),
            self.pieces.last().map(|it| it.id),
        )
    }

    pub(crate) fn contents(&self) -> Value {
        let each = |piece: &Piece| [piece.id.to_be_bytes(), piece.checksum.to_be_bytes()];
        let pieces = self.pieces.iter().flat_map(each).flatten();
        Value::Bytes(pieces.chain(self.target.iter().copied()).collect())
    }

    /// Returns the values of `table::COLUMNS`, up to the contents.
    pub(crate) fn to_row(&self, path: &Path) -> Vec<Value> {
        let it = &self.attributes;
        let numbers = [
            it.mode.into(),
            it.uid.into(),
            it.gid.into(),
            it.mtime_ns,
            it.len.cast_signed(),
        ];
        let numbers = numbers.into_iter().map(Value::Int);
        [path.into()]
            .into_iter()
            .chain(numbers)
            .chain([self.contents()])
            .collect()
    }
}

/// Reads a path that stays within the mount, in the one spelling that litefs writes.
pub(crate) fn path_in(value: &Value) -> Result<PathBuf> {
    let is_name = |part: &[u8]| !matches!(part, b"" | b"." | b"..") && !part.contains(&0);
    match value.bytes().split(|byte| *byte == b'/').all(is_name) {
        true => Ok(OsStr::from_bytes(value.bytes()).into()),
        false => Err(Error::Damaged("a path leaves the mount")),
    }
}

impl Named {
    /// Reads the values of `table::COLUMNS`.
    pub(crate) fn from_row(row: &[Value]) -> Result<Named> {
        let read = || {
            let [_, mode, uid, gid, mtime_ns, len, contents, needs] = row else {
                return None;
            };
            let small = |value: &Value| u32::try_from(value.int()?).ok();
            let mut entry = Entry::without_contents(Attributes {
                mode: small(mode)?,
                uid: small(uid)?,
                gid: small(gid)?,
                mtime_ns: mtime_ns.int()?,
                len: u64::try_from(len.int()?)
                    .ok()
                    .filter(|len| *len <= MAX_FILE_LEN)?,
            });
            if entry.attributes.kind().is_symlink() {
                entry.target = contents.bytes().to_vec();
            } else {
                entry.pieces = pieces_in(contents.bytes());
            }
            let removal = match needs {
                Value::Null => None,
                text => Some(serde_json::from_slice(text.bytes()).ok()?),
            };
            let it = &entry.attributes;
            (it.is_ordinary() && entry.pieces.len() == it.piece_count()).then_some((entry, removal))
        };
        let (entry, removal) = read().ok_or(Error::Damaged("a row is not a file"))?;
        let path = path_in(&row[0])?;
        Ok(Named {
            path,
            entry,
            removal,
        })
    }

    /// Returns the node on which a program has created the name, and has not closed its file yet.
    pub(crate) fn reserved_by(&self) -> Option<u64> {
        let (name, node) = self.removal.as_ref()?.first()?;
        name.is_empty().then_some(*node)
    }

    /// Returns the entry, unless the name is removed.
    pub(crate) fn live(self) -> Option<Entry> {
        self.removal.is_none().then_some(self.entry)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_value() -> impl Strategy<Value = Value> {
        prop_oneof![
            Just(Value::Null),
            prop_oneof![Just(0o100_644), Just(0o120_777), 0..3_i64, any::<i64>()]
                .prop_map(Value::Int),
            prop::collection::vec(any::<u8>(), 0..40).prop_map(Value::Bytes),
            "[a./]{0,6}".prop_map(|text| text.as_str().into()),
        ]
    }

    proptest! {
        #[test]
        fn a_row_reads_back_as_it_was_written(
            len in 0..3 * PIECE_LEN as u64,
            (mtime_ns, id, checksum) in any::<(i64, i64, u64)>(),
            path in "[a-z ä]{1,4}(/[a-z]{1,4}){0,2}",
        ) {
            let attributes = Attributes { mode: 0o100_640, uid: u32::MAX, gid: 7, mtime_ns, len };
            let pieces = vec![Piece { id, checksum }; attributes.piece_count()];
            let entry = Entry { attributes, pieces, target: Vec::new() };
            let row = [entry.to_row(Path::new(&path)), vec![Value::Null]].concat();
            let named = Named { path: path.into(), entry, removal: None };
            prop_assert_eq!(Named::from_row(&row).unwrap(), named);
        }

        #[test]
        fn no_row_leads_out_of_the_mount(path in any_value(), at in 0..16_usize, value in any_value()) {
            let mut row = vec![path, 0o40_755.into(), 0.into(), 0.into(), 0.into(), 0.into(), "".into(), Value::Null];
            if let Some(field) = row.get_mut(at) {
                *field = value;
            }
            if let Ok(named) = Named::from_row(&row) {
                let is_plain = |part| matches!(part, std::path::Component::Normal(_));
                prop_assert!(named.path.file_name().is_some() && named.path.components().all(is_plain));
            }
        }
    }
}
