//! Replication: a primary streams page ranges of every database to its replicas over one connection
//! each.
//!
//! ```text
//!  store ──Changes──▶ send ──frames──▶ TCP ──▶ receive ──▶ worker of the database ──▶ Sink
//!  Source ◀─read_after─┘  ◀─────── acks (applied, durable, bytes done) ◀────────────────┘
//! ```
//! `frame` has the bytes on the wire, and `session` the sender's decisions. `send` is the primary's
//! side, and `receive` the replica's. `replicas` tracks the acknowledgements. This file has the two
//! ports, [`Source`] and [`Sink`], which `cluster::ports` implements.
//!
//! Invariants:
//! - INV-REPL-1: a record is applied only on the exact position it was made for; anything else is a
//!   [`SinkError::PosMismatch`] and becomes a delta snapshot, never a guess.
//! - INV-REPL-2: a receiver takes nothing from an epoch below the highest it has seen.
//! - INV-REPL-3: bytes sent and not yet reported done, per database, stay within the window (plus
//!   one record).
//! - INV-REPL-4: a database the primary does not know is reported and kept; only a drop the primary
//!   logged removes it.
//!
//! Format of the stream: docs/internals/formats/stream.md.
//!
//! This crate knows `ranges` and `net`. It reaches databases only through its traits.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use litefs_ltx::{Pgno, Pos};

use litefs_base::{Changes, DatabaseFilter, DbName, Permissions};
use litefs_protocol::epoch_table::EpochTable;
use litefs_ranges::packed::Packing;
use litefs_ranges::range::Upstream;
use litefs_ranges::range::{Applied, LtxRange, Origin, SnapshotStart, Wants};

mod answers;
pub mod conn;
mod distance;
pub mod frame;
mod gates;
mod lane;
mod link;
pub mod message;
mod pace;
pub mod parker;
mod permissions;
pub mod receive;
mod receive_error;
pub mod replicas;
pub mod send;
pub mod session;

pub use litefs_txlog::Milestone;

/// The result of reading the primary's log after a position.
#[derive(Debug)]
pub enum Fetch {
    /// The next ranges, oldest first, at least one. The first may begin at or before the position
    /// asked for.
    Records(Vec<LtxRange>),
    /// The position is the newest.
    UpToDate,
    /// The log cannot lead from the position to the newest: behind retention, ahead of us, or
    /// another checksum at the same TXID. The text says which, for a person.
    NeedSnapshot {
        /// Why, for logs and `status`.
        why: String,
    },
    /// The database was dropped here, by a transaction that ended at `at`.
    Dropped {
        /// Position after the drop.
        at: Pos,
    },
    /// Never heard of it. The replica keeps its snapshot (INV-REPL-4).
    Unknown,
}

/// How a replica would like to be brought to the primary's state when the log does not reach.
#[derive(Debug, Default)]
pub struct SnapshotRequest {
    /// Page checksums of the replica's own copy, by [`Pgno::index`]; pages equal to ours need not
    /// be sent. `None` asks for every page. A zero stands for "no such page" (the lock page).
    pub have: Option<Vec<u64>>,
    /// Where a snapshot broken off earlier started. Pin that position again if the log still covers
    /// it.
    pub resume_at: Option<Pos>,
    /// The replica's position. The primary's history before it shows where the two diverged.
    pub replica_at: Pos,
}

/// Two positions of the database that carries ordinary files.
#[derive(Debug, Clone, Copy)]
pub struct FilesNeeded {
    /// After the last change of a name. A row can need no more.
    pub last_name: Pos,
    /// The newest.
    pub end: Pos,
}

/// Why the primary's store could not answer.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// No such database (any more).
    #[error("database {0} does not exist here")]
    NotFound(DbName),
    /// A deploy keeps the database's commits from the replicas.
    #[error("a migration is changing {0}")]
    Withheld(DbName),
    /// Disk failure.
    #[error("{what}")]
    Io {
        /// The failed operation, with the name of the database.
        what: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// Bytes on disk are not what was written.
    #[error("{0}")]
    Corrupt(String),
}

/// The primary's store, as the sender uses it.
///
/// Calls may block on disk. Each connected replica has one thread of its own that makes them.
pub trait Source: Send + Sync + 'static {
    /// Identity of the cluster, `LFSC` and 16 hex digits.
    fn cluster_id(&self) -> String;
    /// Identity of this node.
    fn node_id(&self) -> u64;
    /// Fencing number of this node's epoch; `None` while it is not the primary. Checked before
    /// every turn: a sender of an ended epoch closes its streams.
    fn epoch(&self) -> Option<u64>;
    /// Says whether this node may become the primary of an epoch again, because it has only lost
    /// its lease. Streams wait for that.
    fn may_resume(&self, _epoch: u64) -> bool {
        false
    }
    /// Says whether the cluster has gone on without a node, by `litefs cluster recover`.
    fn is_expelled(&self, _node_id: u64) -> bool {
        false
    }
    /// All databases with their newest position.
    fn databases(&self) -> Vec<(DbName, Pos)>;
    /// Subscribes to "this database moved, appeared or was dropped". Subscribe first, list after.
    fn changes(&self) -> Changes;
    /// Reads what follows a position; about `max_bytes`, but at least one record if there is any.
    ///
    /// # Errors
    /// A failure concerns this database alone: the sender leaves it and carries on with the others.
    fn read_after(&self, db: &DbName, after: Pos, max_bytes: usize) -> Result<Fetch, SourceError>;
    /// Returns the bytes of a record for a far replica: packed (`ranges::packed`), or as they are.
    fn pack(&self, _db: &DbName, record: &LtxRange, _packing: Packing) -> Bytes {
        record.ltx.clone()
    }
    /// Notes, every second, that a replica takes packed records.
    fn note_far_replica(&self) {}
    /// Opens a fuzzy snapshot and pins its start in the log until the reader is dropped.
    ///
    /// # Errors
    /// As [`Source::read_after`].
    fn open_snapshot(
        &self,
        db: &DbName,
        request: SnapshotRequest,
    ) -> Result<Box<dyn SnapshotReader>, SourceError>;
    /// Returns how replicas must apply the records of this database.
    fn wants(&self, _db: &DbName) -> Wants {
        Wants::default()
    }
    /// Returns the outcome of a replica's hidden commit: `true` if a majority has it, `false`
    /// if it is not in this history. Returns `None` while it is in doubt, or if a later record will
    /// tell.
    fn decided(&self, _db: &DbName, _hidden: Pos) -> Option<bool> {
        None
    }
    /// Returns the position of a gated database that is confirmed in an epoch, which may be zero.
    /// Returns `None` for other databases.
    fn confirmed(&self, _db: &DbName, _epoch: u64) -> Option<Pos> {
        None
    }

    /// Returns the offer to a voter, which is given by its id and its instance (INV-GATE-9).
    fn offered(&self, _db: &DbName, _epoch: u64, _voter: (u64, u64)) -> Option<Pos> {
        None
    }

    /// Returns the position up to which the end of a gate has released all output in an epoch.
    fn released(&self, _db: &DbName, _epoch: u64) -> Option<Pos> {
        None
    }

    /// Returns where each epoch began in the history of a database. Returns `None` if this node
    /// has never heard of it. The stream sends in `epoch`.
    fn epochs(&self, _db: &DbName, _epoch: u64) -> Option<EpochTable> {
        None
    }

    /// Returns when the commit was made that ends at a position.
    fn origin(&self, _db: &DbName, _pos: Pos) -> Option<Origin> {
        None
    }

    /// Subscribes to the changes of [`Source::confirmed`] and [`Source::offered`].
    fn confirmations(&self) -> Option<Changes> {
        None
    }

    /// Returns the mode and the owner of a database, once with each directory above it. The list
    /// is empty if its file is gone.
    fn permissions(&self, _db: &DbName) -> Vec<Permissions> {
        Vec::new()
    }

    /// Returns where the files are, if there are any. Rows that were read before need them.
    fn files_needed(&self) -> Option<FilesNeeded> {
        None
    }

    /// Returns a text that the replica must have before all that was read so far, and its number.
    /// Returns nothing if its number is `sent_no`, which is zero at first.
    fn notice(&self, _sent_no: u64) -> Option<(u64, String)> {
        None
    }

    /// Wall clock for lag, milliseconds since 1970.
    fn now_ms(&self) -> i64;
}

/// Reads the pages of a snapshot while the database may change.
///
/// `start` is pinned in the log. Pages are read without SQLite's locks and may be newer than
/// `start`; the snapshot is consistent once the records `start+1..=end` are applied on top, `end`
/// being the position when the last page was read.
pub trait SnapshotReader: Send {
    /// Position the snapshot starts from.
    fn start(&self) -> Pos;
    /// Bytes per page.
    fn page_size(&self) -> u32;
    /// Pages the database has at `start`.
    fn page_count(&self) -> u32;
    /// Where this history was at the replica's position and before, newest first.
    fn history(&self) -> Vec<Milestone> {
        Vec::new()
    }
    /// Skips pages before `next`, which an earlier snapshot from the same start already carried.
    fn seek(&mut self, next: Pgno);
    /// Reads about `max_bytes` of pages in ascending order, at least one; none when done. Pages
    /// that changed while they were read come again at the end, ascending within each call. The
    /// lock page is left out, as are equal pages in a delta snapshot. The records bring the pages
    /// after `page_count`, because a snapshot that followed the growth might never end.
    ///
    /// # Errors
    /// The snapshot is given up and asked for again.
    fn next_pages(&mut self, max_bytes: usize) -> Result<Vec<(Pgno, Bytes)>, SourceError>;
    /// Returns `end`, the position by now.
    ///
    /// # Errors
    /// As [`SnapshotReader::next_pages`].
    fn finish(&mut self) -> Result<Pos, SourceError>;
}

/// Records of one database, in order, as they came from one primary.
#[derive(Debug)]
pub struct Batch {
    /// Epoch of the primary that sent them (the records' own may be older). Refuse it below the
    /// highest seen, under the lock that also guards fencing.
    pub sender_epoch: u64,
    /// How the replica must apply them.
    pub wants: Wants,
    /// The ranges; each begins where the one before ended. The first may begin before the replica's
    /// position, if that is inside it: apply what follows, as the pages are whole pages. Each may
    /// be packed ([`Source::pack`]).
    pub records: Vec<LtxRange>,
}

/// Why a replica's store did not take something. Each kind has one fate in `receive`.
#[derive(Debug, thiserror::Error)]
pub enum SinkError {
    /// The database is elsewhere than the record expects: ask for a delta snapshot from `have`.
    #[error("pos mismatch: database at {have}, record expects {want}")]
    PosMismatch {
        /// Where the database is.
        have: Pos,
        /// The position that the record begins at.
        want: Pos,
    },
    /// A newer primary exists: leave this one.
    #[error("stale epoch {sent}: already followed {seen}")]
    StaleEpoch {
        /// The sender's epoch.
        sent: u64,
        /// Highest seen.
        seen: u64,
    },
    /// The bytes are not a valid range; fetch them again.
    #[error("{0}")]
    Invalid(String),
    /// Disk failure: tried again, ever more rarely, while the other databases go on.
    #[error("{what}")]
    Io {
        /// The failed operation, with the name of the database.
        what: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

/// The replica's store, as the receiver uses it.
///
/// Calls block. For one database they come from one worker at a time and in order; for several, in
/// parallel.
pub trait Sink: Send + Sync + 'static {
    /// Identity of the cluster this node belongs to, if it has joined one.
    fn cluster_id(&self) -> Option<String>;
    /// Joins a cluster, durably.
    ///
    /// # Errors
    /// The connection is given up.
    fn adopt_cluster_id(&self, id: &str) -> Result<(), SinkError>;
    /// Identity of this node.
    fn node_id(&self) -> u64;
    /// Highest epoch seen, by any path.
    fn epoch(&self) -> u64;
    /// Remembers an epoch, durably, if it is the highest.
    ///
    /// # Errors
    /// [`SinkError::StaleEpoch`] if a higher one is known.
    fn observe_epoch(&self, epoch: u64) -> Result<(), SinkError>;
    /// All databases with the position of the snapshot here.
    fn positions(&self) -> Vec<(DbName, Pos)>;
    /// Returns, once, that a database was found damaged. The receiver then connects again, and the
    /// primary learns it from [`Sink::positions`]. Does not block.
    fn take_new_damage(&self) -> bool {
        false
    }

    /// Takes the text of [`Source::notice`]. The stream waits until this returns.
    ///
    /// # Errors
    /// The stream ends before the commits that follow.
    fn notice(&self, _text: &str) -> Result<(), String> {
        Ok(())
    }

    /// Learns that the primary needs copies of pages that its disk has damaged. Does not block.
    fn asked_for_pages(&self) {}
    /// Databases to replicate.
    fn filter(&self) -> DatabaseFilter {
        DatabaseFilter::default()
    }
    /// Applies ranges; several become one commit.
    ///
    /// # Errors
    /// See [`SinkError`]; none leaves a part of a record applied and visible.
    fn apply(&self, db: &DbName, batch: Batch) -> Result<Applied, SinkError>;
    /// Removes a database that the primary dropped at `at`; returns where that leaves it.
    ///
    /// # Errors
    /// As [`Sink::apply`].
    fn drop_db(&self, db: &DbName, sender_epoch: u64, at: Pos) -> Result<Applied, SinkError>;
    /// Takes the outcome from [`Source::decided`], and shows or discards the hidden commit.
    ///
    /// # Errors
    /// As [`Sink::apply`].
    fn decided(
        &self,
        db: &DbName,
        _sender_epoch: u64,
        _hidden: Pos,
        _took_place: bool,
    ) -> Result<Applied, SinkError> {
        Ok(self.applied(db))
    }
    /// Tells that the primary has never heard of a database held here. It is kept; `status` shows
    /// it.
    fn unknown_to_primary(&self, db: &DbName);

    /// Handles a database that the primary has never heard of. Returns whether it was removed.
    ///
    /// # Errors
    /// As [`Sink::apply`].
    fn settle_unknown(&self, db: &DbName) -> Result<bool, SinkError> {
        self.unknown_to_primary(db);
        Ok(false)
    }

    /// Returns whether the files of a position are on disk, and programs see them. It may wait for
    /// a moment. `has_arrived` says that this sender's records have led there or further.
    ///
    /// # Errors
    /// As [`Sink::apply`].
    fn has_files(
        &self,
        _sender_epoch: u64,
        _pos: Pos,
        _has_arrived: bool,
    ) -> Result<bool, SinkError> {
        Ok(true)
    }

    /// Returns whether any database here is gated. Does not block.
    fn has_gated(&self) -> bool {
        false
    }

    /// Learns whether a database is gated. It may not exist here yet.
    ///
    /// # Errors
    /// As [`Sink::apply`].
    fn set_gated(
        &self,
        db: &DbName,
        _sender_epoch: u64,
        _is_on: bool,
    ) -> Result<Applied, SinkError> {
        Ok(self.applied(db))
    }

    /// Learns that a majority has a position of a gated database. Its records may still be coming.
    ///
    /// # Errors
    /// As [`Sink::apply`].
    fn confirmed(&self, db: &DbName, _sender_epoch: u64, _pos: Pos) -> Result<Applied, SinkError> {
        Ok(self.applied(db))
    }

    /// Hears of a confirmation as soon as it arrives, however busy the database is. Does not block.
    fn hear_confirmed(&self, _db: &DbName, _upstream: &Arc<Upstream>, _pos: Pos) {}

    /// Confirms as much of an offer as is on disk. The receiver repeats it after later records.
    ///
    /// # Errors
    /// As [`Sink::apply`].
    fn offered(&self, db: &DbName, _sender_epoch: u64, _pos: Pos) -> Result<Applied, SinkError> {
        Ok(self.applied(db))
    }

    /// Learns the sender's history of a database, which may not exist here yet. Returns whether its
    /// last commit here is not the sender's. [`Sink::applied`] then gives a position that only a
    /// snapshot can follow.
    ///
    /// # Errors
    /// As [`Sink::apply`].
    fn is_twin(&self, _db: &DbName, _upstream: &Arc<Upstream>) -> Result<bool, SinkError> {
        Ok(false)
    }

    /// Takes the mode and the owner of a database, which may not exist here yet.
    ///
    /// # Errors
    /// As [`Sink::apply`].
    fn set_permissions(
        &self,
        _db: &DbName,
        _sender_epoch: u64,
        _permissions: Permissions,
    ) -> Result<(), SinkError> {
        Ok(())
    }
    /// Position, and page checksums by [`Pgno::index`], of the snapshot here, for a delta snapshot
    /// instead of a whole snapshot; `None` if there are none to trust. Zero stands for "no such
    /// page".
    ///
    /// # Errors
    /// A whole snapshot is asked for.
    fn page_checksums(&self, db: &DbName) -> Result<Option<Vec<u64>>, SinkError>;
    /// Where a snapshot that was broken off can go on: its start, and the first page not yet on
    /// disk.
    fn resume_point(&self, db: &DbName) -> Option<(Pos, Pgno)>;
    /// Hears where the primary's history has been; a snapshot follows. Only notes it.
    fn history(&self, _db: &DbName, _milestones: &[Milestone]) {}
    /// Begins a snapshot, or goes on with the one of [`Sink::resume_point`] if `snapshot.next` is
    /// not the first page. A writer dropped before `finish` keeps what it has, for a later resume.
    ///
    /// # Errors
    /// As [`Sink::apply`].
    fn begin_snapshot(
        &self,
        db: &DbName,
        snapshot: SnapshotStart,
    ) -> Result<Box<dyn SnapshotWriter>, SinkError>;
    /// Position the snapshot here is at, and what of it is on disk. Answered from memory.
    fn applied(&self, db: &DbName) -> Applied;
    /// Subscribes to "more of this database is on disk now" for stores that sync after they
    /// answered.
    fn durable_changes(&self) -> Option<Changes> {
        None
    }
    /// Takes the primary's clock; `caught_up` when everything it had at that moment has been
    /// applied. Only notes it.
    fn heartbeat(&self, primary_ms: i64, caught_up: bool);
    /// A stream from this primary began.
    fn connected(&self, primary: &PrimaryInfo);
    /// The stream ended.
    fn disconnected(&self);
}

/// Takes a snapshot. Nothing of it is visible to readers before `finish`.
pub trait SnapshotWriter: Send {
    /// Writes pages, ascending; a page may come again, and then counts as it came last.
    ///
    /// # Errors
    /// The snapshot is broken off and asked for again, resumed where possible.
    fn pages(&mut self, pages: Vec<(Pgno, Bytes)>) -> Result<(), SinkError>;
    /// Keeps records after `start`, in order, to be applied on top of the pages.
    ///
    /// # Errors
    /// As [`SnapshotWriter::pages`].
    fn records(&mut self, records: Vec<LtxRange>) -> Result<(), SinkError>;
    /// Puts the snapshot in place, records applied, and checks the checksum: the snapshot is
    /// consistent as of `end` or, if the last record goes further, its end. Refuses, as
    /// [`Sink::apply`] does, if a higher epoch than the one the snapshot began with was seen
    /// meanwhile.
    ///
    /// # Errors
    /// As [`SnapshotWriter::pages`].
    fn finish(self: Box<Self>, end: Pos) -> Result<Applied, SinkError>;
}

/// The primary that a replica follows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrimaryInfo {
    /// Identity of the primary.
    pub node_id: u64,
    /// Its host name, as `.primary` shows it.
    pub hostname: String,
    /// Its epoch.
    pub epoch: u64,
}
