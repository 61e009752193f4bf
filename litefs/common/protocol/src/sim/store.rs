//! A node's disk. Each database is a list of transactions, of which a first part is synced.

use std::collections::BTreeMap;

use litefs_ltx::{Checksum, Pos, Txid};

use super::mutants::{Mutant, is_on};
use super::world::Us;
use crate::epoch_table::EpochTable;
use litefs_base::DbName;

/// One transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tx {
    /// Tells it from all others.
    pub(crate) id: u64,
    /// Epoch in which it was logged.
    pub(crate) epoch: u64,
    /// The database is removed; its TXIDs go on if it is made again.
    pub(crate) is_drop: bool,
    /// Stands for the content of the database after it.
    sum: u64,
}

/// The state of SQLite's write lock between two transactions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Lock {
    #[default]
    Released,
    /// A program keeps it.
    Kept,
    /// A program keeps it, and the daemon waits for it.
    Wanted { since: Us },
}

/// A copy of a database.
#[derive(Debug, Clone, Default)]
pub(crate) struct Copy {
    pub(crate) log: Vec<Tx>,
    /// How much of the log survives a power cut.
    pub(crate) synced: usize,
    /// Epoch of the last transaction, as the log says: zero, or that of an older log, after a
    /// snapshot.
    pub(crate) label: u64,
    /// Committed by programs, and not captured yet.
    pub(crate) wal: Vec<u64>,
    /// The position that this node may acknowledge as being on disk.
    pub(crate) durable: Pos,
    /// Whether programs may write here.
    pub(crate) is_primary: bool,
    /// The write transaction of a program.
    pub(crate) writer: Option<u64>,
    pub(crate) lock: Lock,
    /// Whether its programs set values back to what they were.
    has_returning_values: bool,
    /// Whether its programs raise a counter, so that equally long histories have one position.
    has_counter: bool,
    pub(crate) epochs: EpochTable,
    /// A replica with fewer transactions than this needs a snapshot.
    pub(crate) reset_at: usize,
    /// Has a commit that did not get its quorum.
    pub(crate) is_in_doubt: bool,
    /// Whether the last commit of the log is hidden (adr/0012).
    pub(crate) hides_last: bool,
}

/// The state that survives a crash.
#[derive(Debug, Clone, Default)]
pub(crate) struct Disk {
    pub(crate) dbs: BTreeMap<DbName, Copy>,
    pub(crate) seen: u64,
    pub(crate) accepted: u64,
    /// The last epoch in which this node opened writes to gated databases.
    pub(crate) led: Option<u64>,
    pub(crate) was_primary: bool,
    /// How many voters the cluster that this node has begun waits for.
    pub(crate) founding: Option<usize>,
    pub(crate) quarantine: Vec<u64>,
}

fn mix(a: u64, b: u64) -> u64 {
    let mut x = a ^ b.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x ^ (x >> 31)
}

/// Returns where a history ends.
pub(crate) fn end_of(log: &[Tx]) -> Pos {
    log.last().map_or(Pos::ZERO, |last| Pos {
        txid: Txid(log.len() as u64),
        post_apply_checksum: Checksum::new(last.sum),
    })
}

impl Copy {
    /// Returns the copy that a snapshot or a removal leaves. All of it is on disk.
    pub(crate) fn replaced_by(log: Vec<Tx>, label: u64) -> Copy {
        Copy {
            synced: log.len(),
            label,
            log,
            ..Copy::default()
        }
    }

    /// Notes which values its programs write.
    pub(crate) fn set_values(&mut self, are_returning: bool, is_counter: bool) {
        (self.has_returning_values, self.has_counter) = (are_returning, is_counter);
    }

    pub(crate) fn pos(&self) -> Pos {
        end_of(&self.log)
    }

    /// Returns the position that readers see.
    pub(crate) fn shown_pos(&self) -> Pos {
        end_of(&self.log[..self.log.len().saturating_sub(self.hides_last.into())])
    }

    /// Returns the position after a transaction.
    pub(crate) fn pos_at(&self, txid: Txid) -> Pos {
        let n = usize::try_from(txid.0).unwrap_or(usize::MAX);
        end_of(&self.log[..n.min(self.log.len())])
    }

    pub(crate) fn append(&mut self, id: u64, epoch: u64) {
        let goes_back = self.has_returning_values && id.is_multiple_of(2);
        let sum = match self.log[..] {
            [.., last] if self.has_counter => mix(last.sum, 0),
            // Only within an epoch. Otherwise two histories could meet at one position, and the
            // invariants, which follow transactions and not rows, would take that for a loss.
            [.., earlier, _] if goes_back && earlier.epoch == epoch => earlier.sum,
            _ => mix(self.log.last().map_or(0, |last| last.sum), id),
        };
        self.epochs.begin(self.pos().txid, Some(epoch));
        self.log.push(Tx {
            id,
            epoch,
            is_drop: false,
            sum,
        });
        self.label = self.label.max(epoch);
    }

    pub(crate) fn is_locked(&self) -> bool {
        self.writer.is_some() || self.lock != Lock::Released
    }

    pub(crate) fn is_dropped(&self) -> bool {
        self.log.last().is_some_and(|last| last.is_drop)
    }

    /// Logs that the database is gone.
    pub(crate) fn append_drop(&mut self, id: u64, epoch: u64) {
        self.append(id, epoch);
        if let Some(last) = self.log.last_mut() {
            last.is_drop = true;
        }
    }

    /// Logs what programs committed.
    pub(crate) fn capture(&mut self, epoch: u64) {
        for id in std::mem::take(&mut self.wal) {
            self.append(id, epoch);
        }
    }

    pub(crate) fn sync(&mut self) {
        self.synced = self.log.len();
    }

    pub(crate) fn sync_up_to(&mut self, txid: Txid) {
        let len = usize::try_from(txid.0).expect("a length");
        self.synced = self.synced.max(len);
    }

    /// Returns the id of a transaction of the log.
    pub(crate) fn id_at(&self, txid: Txid) -> Option<u64> {
        let index = usize::try_from(txid.0.checked_sub(1)?).ok()?;
        Some(self.log.get(index)?.id)
    }

    pub(crate) fn has(&self, id: u64) -> bool {
        self.log.iter().any(|tx| tx.id == id)
    }
}

impl Disk {
    /// Makes all logs durable.
    pub(crate) fn sync_all(&mut self) {
        self.dbs.values_mut().for_each(Copy::sync);
    }

    /// Crashes, and returns the lost transactions. `cut` says how many of the unsynced ones are
    /// lost.
    pub(crate) fn crash(&mut self, mut cut: impl FnMut(usize) -> usize) -> Vec<u64> {
        let mut lost = Vec::new();
        for copy in self.dbs.values_mut() {
            let unsynced = copy.log.len() - copy.synced;
            let gone = cut(unsynced + copy.wal.len());
            for _ in 0..gone {
                let last = copy.wal.pop().or_else(|| copy.log.pop().map(|tx| tx.id));
                lost.extend(last);
            }
            copy.durable = Pos::ZERO;
            copy.is_primary = false;
            copy.writer = None;
            copy.lock = Lock::Released;
            copy.has_returning_values = false;
            copy.is_in_doubt = false;
        }
        lost
    }

    /// Opens what is there: the files are compared with the log, and what it lacks is captured.
    pub(crate) fn recover(&mut self) {
        let led = self.led.filter(|_| !is_on(Mutant::RecoveredInSeenEpoch));
        let epoch = led.unwrap_or(self.seen);
        for copy in self.dbs.values_mut() {
            copy.capture(epoch);
        }
    }
}
