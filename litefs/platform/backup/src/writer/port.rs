//! What the writer needs of a node and of its databases.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use litefs_ltx::{Pgno, Pos, Txid};
use litefs_txlog::Record;

use crate::{Error, Identity, Private, State};

/// The node that is the primary.
pub trait Node: Send + Sync {
    /// Returns whether the node may act as the primary at this moment.
    fn has_role(&self) -> bool;
    /// Returns how long a primary may go on without hearing from other nodes.
    fn lease(&self) -> Duration;
    /// Returns the names of the databases to back up, including removed ones.
    fn names(&self) -> Vec<String>;
    /// Returns a database, unless it is unknown or not to be backed up.
    fn database(&self, name: &str) -> Option<Box<dyn Database>>;
    /// Returns whether a database of this name would be backed up.
    fn takes(&self, name: &str) -> bool;
    /// Returns the database that goes before all others, and the transaction of it that their
    /// commits so far need.
    fn goes_first(&self) -> Option<(String, Txid)> {
        None
    }
    /// Returns the settings that a recovery of the cluster needs, if it has any.
    fn settings(&self) -> Option<serde_json::Value>;
    /// Returns whether the cluster of a writer runs beside this node's cluster. May ask it.
    fn is_alive(&self, writer: &Identity) -> bool;
    /// Returns the cluster from whose backup this cluster was filled, until that is forgotten.
    fn origin(&self) -> Option<String>;
    /// Learns that the backup has been taken or refused, so the origin must not count again.
    fn claim_is_decided(&self);
    /// Returns the time in milliseconds since 1970.
    fn now_ms(&self) -> i64;
    /// Returns the milliseconds of a clock that never jumps, such as since the boot.
    fn boot_ms(&self) -> i64;
    /// Returns when this process last woke up after it had stood still, as on a paused machine.
    fn woke_ms(&self) -> Option<i64> {
        None
    }
    /// Learns that the backup may have a new problem, or none any more.
    fn look_at_status(&self);
}

/// One database of the primary.
pub trait Database: Send + Sync {
    /// Returns the newest state, which may be unconfirmed. Does not block.
    fn end(&self) -> State;

    /// Logs what programs have committed, and returns the last TXID that may be uploaded.
    ///
    /// # Errors
    /// The disk fails.
    fn confirmed(&self) -> Result<Txid, Error>;

    /// Returns its permissions if it is private, or `last` if it has no file. Reads the disk.
    fn private(&self, last: Option<Private>) -> Option<Private>;

    /// Returns whether the database has been at a position, or `None` if that is not known.
    fn has_passed(&self, pos: Pos) -> Option<bool>;

    /// Returns the epoch in which a transaction was committed, if that is known.
    fn epoch_at(&self, _: Txid) -> Option<u64> {
        None
    }

    /// Returns how many bytes the log has after a transaction.
    fn len_after(&self, txid: Txid) -> u64;

    /// Returns the next records of the log, about `max_len` bytes. Returns none if the log does
    /// not continue from `txid`.
    fn read_after(&self, txid: Txid, max_len: usize) -> Vec<Record>;

    /// Returns when the transaction after `txid` was committed, if that one has reset the log.
    fn reset_after(&self, txid: Txid) -> Option<i64>;

    /// Asks the log to keep its records after `txid`, or all that it has. The log gives them up
    /// when it reaches its limits.
    fn hold(&self, after: Option<Txid>);

    /// Ends the hold.
    fn release(&self);

    /// Begins to read all pages. The log keeps its new records until the reader is dropped.
    ///
    /// # Errors
    /// The disk fails, or a page is damaged.
    fn pin(&self) -> Result<Box<dyn Pages>, Error>;
}

/// Reads all pages of a database while programs write.
pub trait Pages {
    /// Returns the position, the page size and the page count at the start.
    fn start(&self) -> State;

    /// Returns the next pages in order, and none at the end.
    ///
    /// # Errors
    /// The disk fails.
    fn next_pages(&mut self) -> Result<Vec<(Pgno, Bytes)>, Error>;

    /// Returns whether all pages so far were those of the start.
    fn is_exact(&self) -> bool;

    /// Returns the right version of some pages that were wrong and that the log will not correct,
    /// and none at the end.
    ///
    /// # Errors
    /// The disk fails, or a page is damaged.
    fn corrections(&mut self) -> Result<Vec<(Pgno, Bytes)>, Error>;

    /// Returns a TXID that no page which was read is newer than.
    ///
    /// # Errors
    /// The disk fails.
    fn end(&self) -> Result<Txid, Error>;
}

/// A node, shared by the writer's threads.
pub(super) type SharedNode = Arc<dyn Node>;
