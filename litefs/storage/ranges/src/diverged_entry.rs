//! The format of `lost.json`, which describes one saved set of diverged transactions (an *entry*).
//! The `diverged` module creates these entries.

use std::fs;
use std::path::Path;

use litefs_ltx::Txid;
use serde::{Deserialize, Serialize};

use litefs_txlog::Apart;
use litefs_types::observation::LostEntry;

/// Directory of the entries, beside the log of a database.
pub const DIR: &str = "lost";
/// Describes an entry.
pub const METADATA: &str = "lost.json";
const CRC_LINE: &str = "crc32 ";

/// Why there is no such entry.
#[derive(Debug, thiserror::Error)]
pub enum FindError {
    /// None.
    #[error("{dir}/*/{DIR} has no entry {id:?}")]
    None {
        /// The requested id.
        id: String,
        /// Where it was looked for.
        dir: String,
    },
    /// Several begin so.
    #[error("{id:?} matches several entries: {all}")]
    Several {
        /// The requested id.
        id: String,
        /// Their ids.
        all: String,
    },
    /// Too short, or not hexadecimal.
    #[error("{0:?} is not the id of an entry")]
    NoId(String),
    /// The directories cannot be read.
    #[error("read {path}")]
    Io {
        /// Which.
        path: String,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
}

/// Why another history replaced the local one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reason {
    /// Another node was elected, and does not have it.
    LostElection,
    /// The primary of the same epoch has another history.
    Replaced,
    /// The primary dropped the database.
    Dropped,
    /// A former primary has pages that its log lacks.
    NotInLog,
    /// There are only files.
    #[default]
    Unknown,
}

impl std::fmt::Display for Reason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Reason::LostElection => "lost election",
            Reason::Replaced => "replaced",
            Reason::Dropped => "dropped",
            Reason::NotInLog => "not in log",
            Reason::Unknown => "unknown",
        })
    }
}

/// The primary whose history replaced the local one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Winner {
    /// Its epoch.
    pub epoch: u64,
    /// Its position at that time.
    pub pos: String,
}

/// The part of the log that an entry holds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Logged {
    /// The number of records. One record may hold several transactions.
    pub record_count: u64,
    /// Transactions in them.
    pub tx_count: u64,
    /// First transaction, 16 hex digits; empty if there is none.
    pub first: String,
    /// Last transaction.
    pub last: String,
    /// Length of the file without encryption.
    pub bytes: u64,
    /// The entry has all transactions since the divergence, or the whole log if that point is
    /// unknown. Otherwise the readable rest is in `quarantine`.
    pub is_whole: bool,
}

impl From<Apart> for Logged {
    fn from(apart: Apart) -> Logged {
        let show = |txid: Txid| match txid {
            Txid::ZERO => String::new(),
            txid => txid.to_string(),
        };
        Logged {
            record_count: apart.record_count,
            tx_count: apart.tx_count,
            first: show(apart.first),
            last: show(apart.last),
            bytes: apart.len,
            is_whole: apart.is_all_there_is && apart.is_from_there,
        }
    }
}

/// The copy of the database in an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Copied {
    /// Its length without encryption.
    pub bytes: u64,
    /// Bytes per page.
    pub page_size: u32,
    /// Pages.
    pub page_count: u32,
    /// Checksum of all pages, as it was read back.
    pub checksum: String,
}

/// One entry of diverged transactions: the contents of `lost.json`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Entry {
    /// Version of the format, 1.
    pub version: u32,
    /// 16 hex digits, derived from the database's name and the last position. The same history
    /// always gets the same id.
    pub id: String,
    /// Name of the database.
    pub database: String,
    /// Wall clock, milliseconds since 1970.
    pub when_ms: i64,
    /// Why the history was replaced.
    pub reason: Reason,
    /// The node, 16 hex digits.
    pub node_id: String,
    /// Its host name.
    pub hostname: String,
    /// The last position of the diverged history.
    pub last: String,
    /// Epoch of its last transaction.
    pub epoch: u64,
    /// Newest position that is known to be common to both histories.
    pub fork: Option<String>,
    /// The history that replaced it, if known.
    pub winner: Option<Winner>,
    /// The most transactions that were lost. `None` if the point of divergence is unknown.
    pub lost_count: Option<u64>,
    /// This node made the records as the primary, and has not compacted them.
    #[serde(default)]
    pub is_original: bool,
    /// The transactions are a failed migration, which litefs has undone. The cluster has lost
    /// nothing. This is no [`Reason`], because older releases refuse one that they do not know.
    #[serde(default)]
    pub is_undone: bool,
    /// The transactions that the log had.
    pub transactions: Logged,
    /// The database; none if there were too many copies already, too little room, or no pages.
    pub copy: Option<Copied>,
    /// A remark for the operator.
    pub note: Option<String>,
}

impl Entry {
    /// Returns whether exactly `lost_count` transactions were lost.
    ///
    /// The histories may part inside a record that joins several commits. The count is exact if no
    /// record does, or if the records are the originals that the lost primary made, so other nodes
    /// had each of them whole or not at all.
    pub fn is_count_exact(&self) -> bool {
        (self.lost_count)
            .is_some_and(|count| self.is_original || count == self.transactions.record_count)
    }

    /// Returns the reason in words.
    #[must_use]
    pub fn show_reason(&self) -> String {
        match self.is_undone {
            true => "undone migration".to_owned(),
            false => self.reason.to_string(),
        }
    }

    /// Describes the entry for the records of incidents.
    pub fn as_lost(&self) -> LostEntry {
        let txid = |pos: &str| pos.parse::<litefs_ltx::Pos>().ok().map(|pos| pos.txid);
        let fork = self.fork.as_deref().filter(|_| self.lost_count.is_some());
        LostEntry {
            database: self.database.clone(),
            entry: self.id.clone(),
            epoch: self.epoch,
            count: self.lost_count,
            is_exact: self.is_count_exact(),
            first: fork.and_then(txid).map(|txid| txid.next().to_string()),
            last: txid(&self.last)
                .map(|txid| txid.to_string())
                .unwrap_or_default(),
        }
    }

    /// Encodes the entry for its file.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut text = serde_json::to_string_pretty(self).unwrap_or_default();
        text.push('\n');
        let crc = crc32fast::hash(text.as_bytes());
        text.push_str(&format!("{CRC_LINE}{crc:08x}\n"));
        text.into_bytes()
    }

    /// Decodes an entry.
    ///
    /// # Errors
    /// The bytes are invalid. The text says why.
    pub fn from_bytes(bytes: &[u8]) -> Result<Entry, String> {
        let text = std::str::from_utf8(bytes).map_err(|_| "not text")?;
        let at = text.rfind(CRC_LINE).ok_or("cut short")?;
        let (json, crc) = text.split_at(at);
        let crc = crc.trim_start_matches(CRC_LINE).trim_end();
        if crc != format!("{:08x}", crc32fast::hash(json.as_bytes())) {
            return Err("crc-32 mismatch".to_owned());
        }
        let entry: Entry = serde_json::from_str(json).map_err(|e| e.to_string())?;
        match entry.version {
            1 => Ok(entry),
            other => Err(format!("of format version {other}")),
        }
    }

    /// Reads the entry in a directory.
    ///
    /// # Errors
    /// The file is unreadable or invalid. The text says why.
    pub fn read(dir: &Path) -> Result<Entry, String> {
        let bytes = fs::read(dir.join(METADATA)).map_err(|e| e.to_string())?;
        Entry::from_bytes(&bytes)
    }
}
