//! The names of a database's files, and the label in the header of each.
//!
//! Litestream's TXIDs count uploads here, as they do in Litestream itself. So the name of the next
//! upload is known, and a conditional write gives it to exactly one primary (INV-BACKUP-1).
//!
//! ```text
//! number = generation of the claim << 32 | count
//! ```
//! The uploads with one generation are a *line*. A line begins with a snapshot, and each upload
//! continues the one before. Litestream follows the line with the highest numbers.

use std::fmt;

use litefs_ltx::{Checksum, FileName, Header, HeaderFlags, PageSize, Pos, Txid};

use crate::store::{Entry, Files};
use crate::{Error, Target, claim};

/// Litestream's level of snapshots.
pub(crate) const SNAPSHOTS: u8 = 9;
/// The highest level of merged files.
pub(crate) const TOP_LEVEL: u8 = 3;
/// The content of an expired upload whose number must stay taken (INV-BACKUP-8).
pub(crate) const STUB: &[u8] = b"litefs fence\n";

/// The number of an upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Number(pub(crate) u64);

impl Number {
    pub(crate) fn first_of(line: u32) -> Number {
        Number(u64::from(line) << 32 | 1)
    }

    pub(crate) fn line(self) -> u32 {
        (self.0 >> 32) as u32
    }

    pub(crate) fn end_of_line(self) -> Number {
        Number(self.0 | u64::from(u32::MAX))
    }

    pub(crate) fn next(self) -> Number {
        Number(self.0.saturating_add(1))
    }

    pub(crate) fn prev(self) -> Number {
        Number(self.0.saturating_sub(1))
    }
}

impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// An LTX file of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct File {
    pub(crate) level: u8,
    pub(crate) min: Number,
    pub(crate) max: Number,
    /// Its stored length, and when it was stored. Both are zero for a file that was not listed.
    pub(crate) len: u64,
    pub(crate) modified_ms: i64,
}

impl File {
    pub(crate) fn new(level: u8, min: Number, max: Number) -> File {
        File {
            level,
            min,
            max,
            len: 0,
            modified_ms: 0,
        }
    }

    pub(crate) fn upload(number: Number) -> File {
        File::new(0, number, number)
    }

    pub(crate) fn snapshot(number: Number) -> File {
        File::new(SNAPSHOTS, Number(1), number)
    }

    /// Returns whether a listed file is a [`STUB`]. Even an encrypted one is shorter than a header.
    pub(crate) fn is_stub(&self) -> bool {
        self.len < litefs_ltx::HEADER_LEN as u64
    }

    /// Returns `None` for a name that is not that of an LTX file.
    pub(crate) fn listed(level: u8, entry: &Entry) -> Option<File> {
        let name: FileName = entry.name.parse().ok()?;
        Some(File {
            len: entry.len,
            modified_ms: entry.modified_ms,
            ..File::new(level, Number(name.min.0), Number(name.max.0))
        })
    }
}

/// The folder of one database.
#[derive(Debug, Clone)]
pub(crate) struct Folder {
    pub(crate) db: String,
    has_s3_layout: bool,
}

impl Folder {
    pub(crate) fn new(files: &dyn Files, db: &str) -> Folder {
        Folder {
            db: db.to_owned(),
            has_s3_layout: files.has_s3_layout(),
        }
    }

    pub(crate) fn level(&self, level: u8) -> String {
        match self.has_s3_layout {
            true => format!("{}/{level:04x}", self.db),
            false => format!("{}/ltx/{level}", self.db),
        }
    }

    pub(crate) fn key(&self, file: &File) -> String {
        format!("{}/{}-{}.ltx", self.level(file.level), file.min, file.max)
    }

    /// Returns the folder of the files that Litestream does not read. Their names begin with the
    /// number of an upload.
    pub(crate) fn own(&self) -> String {
        format!("{}/litefs", self.db)
    }

    /// Returns the key of the records that an upload joins. Rivals for one number get other keys.
    pub(crate) fn records_key(&self, number: Number, label: &Label) -> String {
        let (own, txid) = (self.own(), label.state.pos.txid);
        format!("{own}/{number}-{:08x}-{txid}.records", label.writer)
    }
}

/// Returns whether a restore may list this folder. The URL may hold other things too.
#[must_use]
pub fn is_backup_folder(folder: &str) -> bool {
    let ends = (0..=SNAPSHOTS).flat_map(|level| [format!("/{level:04x}"), format!("/ltx/{level}")]);
    folder == claim::FOLDER || ends.into_iter().any(|end| folder.ends_with(&end))
}

/// Returns whether a restore may read this file.
#[must_use]
pub fn is_backup_key(key: &str) -> bool {
    key.rsplit_once('/').is_some_and(|(folder, name)| {
        folder == claim::FOLDER
            || is_backup_folder(folder) && name.parse::<FileName>().is_ok()
            || folder.ends_with("/litefs") && name.ends_with(".records")
    })
}

/// A database after one of its transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct State {
    /// Its position.
    pub pos: Pos,
    /// Bytes per page.
    pub page_size: PageSize,
    /// Zero if the database was removed.
    pub page_count: u32,
    /// When the transaction was committed, in milliseconds since 1970.
    pub time_ms: i64,
}

impl State {
    /// Returns whether this is the target's state or an earlier one.
    #[must_use]
    pub fn is_upto(&self, target: Target) -> bool {
        match target {
            Target::Newest => true,
            Target::Txid(txid) => self.pos.txid <= txid,
            Target::Time(ms) => self.time_ms <= ms,
        }
    }

    /// Returns the length of the database in bytes.
    #[must_use]
    pub fn file_len(&self) -> u64 {
        self.page_size.len_of(self.page_count)
    }
}

impl From<&litefs_txlog::RecordMeta> for State {
    fn from(meta: &litefs_txlog::RecordMeta) -> State {
        State {
            pos: meta.pos(),
            page_size: meta.page_size,
            page_count: meta.commit,
            time_ms: meta.timestamp_ms,
        }
    }
}

/// What a file says about itself, in header fields that Litestream's restore ignores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Label {
    pub(crate) state: State,
    /// The generation with which the writer took the claim.
    pub(crate) writer: u32,
    /// The low 32 bits of the writer's epoch.
    pub(crate) epoch: u32,
    /// Of an upload: how many records it joins. Of the snapshot that begins a line: a [`Break`].
    pub(crate) note: u64,
}

/// How a line relates to the lines before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Break {
    /// It is the first line, or continues their history after commits whose times are not known.
    Unknown,
    /// It continues their history, after commits of which none was made before this time.
    Since(i64),
    /// Their history is not this line's from this TXID on.
    Diverged(Txid),
}

impl Break {
    /// Says no more than that the line is not the first. The earlier ones may get lost.
    pub(crate) const AGAIN: Break = Break::Since(0);
    const IS_TIME: u64 = 1 << 62;

    pub(crate) fn note(self) -> u64 {
        match self {
            Break::Unknown => 0,
            Break::Since(ms) => Break::IS_TIME | ms.max(0).unsigned_abs(),
            Break::Diverged(txid) => txid.0,
        }
    }

    pub(crate) fn of(label: &Label) -> Break {
        match label.note {
            0 => Break::Unknown,
            note if note < Break::IS_TIME => Break::Diverged(Txid(note)),
            note => Break::Since((note - Break::IS_TIME).cast_signed()),
        }
    }
}

impl Label {
    pub(crate) fn header(&self, file: &File) -> Header {
        let signed = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
        Header {
            flags: HeaderFlags::NO_CHECKSUM,
            page_size: self.state.page_size,
            commit: self.state.page_count,
            min_txid: Txid(file.min.0),
            max_txid: Txid(file.max.0),
            timestamp_ms: self.state.time_ms,
            pre_apply_checksum: None,
            wal_offset: signed(self.state.pos.txid.0),
            wal_size: signed(self.note),
            wal_salt1: self.writer,
            wal_salt2: self.epoch,
            node_id: self.state.pos.post_apply_checksum.get(),
        }
    }

    /// Reads the label from the first bytes of a file.
    pub(crate) fn decode(key: &str, bytes: &[u8]) -> Result<Label, Error> {
        if bytes == STUB {
            return Err(Error::Missing(key.to_owned()));
        }
        let header = Header::decode(bytes).map_err(|error| Error::damaged(key, error))?;
        let checksum = Checksum::new(header.node_id);
        let name = format!("/{}-{}.ltx", header.min_txid, header.max_txid);
        if checksum.get() != header.node_id || !key.ends_with(&name) {
            return Err(Error::damaged(
                key,
                "litefs has not written it under this name",
            ));
        }
        Ok(Label {
            state: State {
                pos: Pos {
                    txid: Txid(header.wal_offset.unsigned_abs()),
                    post_apply_checksum: checksum,
                },
                page_size: header.page_size,
                page_count: header.commit,
                time_ms: header.timestamp_ms,
            },
            writer: header.wal_salt1,
            epoch: header.wal_salt2,
            note: header.wal_size.unsigned_abs(),
        })
    }
}
