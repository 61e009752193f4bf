//! Keeps the [`EpochTable`] of a database in step with its log, and in the file `epochs`.
//!
//! The table outlives compaction, snapshots and retention. A node notes the epochs of its own
//! commits. It takes those of all other commits from the table of their sender.
//!
//! INV-LOST-6: the file never names a wrong epoch. It says up to which epoch of the log it is true,
//! and a start ignores it beside a later log. So a power cut or an older release costs knowledge,
//! and the first commit of an epoch needs no further sync. Any other change is synced.

use std::io;
use std::sync::Arc;

use litefs_ltx::Txid;

use crate::log::{Log, RecordMeta};
use crate::packed::format;
use crate::range::{LtxRange, Origin, Upstream, ltx_header};
use crate::{DbFiles, History};
use litefs_base::disk::OpenMode;
use litefs_base::files::read_small;
use litefs_protocol::epoch_table::{Descent, EpochTable};

/// The disk step of this module.
pub mod steps {
    litefs_base::disk::steps! {
        EPOCHS = "epochs:write",
    }
}

const FILE: &str = "epochs";

/// The epochs of one database, as far as this node knows them.
#[derive(Debug, Default)]
pub(crate) struct Epochs {
    table: EpochTable,
    /// The file is true of a log up to this epoch.
    covers: u64,
    /// The table has changed since the file was written.
    is_unsaved: bool,
    upstream: Option<Arc<Upstream>>,
    unaccepted: Option<Unaccepted>,
}

/// The commits of a borrower that are logged here, and that the lender is not known to have.
#[derive(Debug, Clone, Copy)]
struct Unaccepted {
    loan_epoch: u64,
    after: Txid,
    last: Txid,
}

impl Epochs {
    /// Reads the file. Without a true one, no epoch is known.
    pub(super) fn read(files: &DbFiles, log: &Log) -> Epochs {
        let bytes = read_small(files.paths.meta.join(FILE)).unwrap_or_default();
        let Some((table, covers)) = EpochTable::decode(&bytes) else {
            return Epochs::default();
        };
        let is_true = log.end().is_some_and(|end| end.epoch <= covers);
        Epochs {
            table: if is_true { table } else { <_>::default() },
            covers,
            is_unsaved: !is_true,
            ..Epochs::default()
        }
    }
}

impl History {
    /// Returns the epoch in which a transaction of this history was committed, if that is known.
    #[must_use]
    pub fn epoch_at(&self, txid: Txid) -> Option<u64> {
        self.epochs.lock().table.epoch_at(txid)
    }

    /// Returns the table for a stream. The commits after `end` will be of the epoch `next`, if the
    /// sender knows that.
    #[must_use]
    pub fn epoch_table(&self, end: Txid, next: Option<u64>) -> EpochTable {
        let mut table = self.epochs.lock().table.clone();
        table.begin(end, next);
        table
    }

    /// Notes the node whose ranges, snapshots and drops come next.
    pub fn set_upstream(&self, upstream: Arc<Upstream>) {
        self.disown_loans_before(upstream.epoch);
        self.epochs.lock().upstream = Some(upstream);
    }

    /// Returns the epoch in which the last sender has described its history.
    #[must_use]
    pub fn upstream_epoch(&self) -> Option<u64> {
        Some(self.epochs.lock().upstream.as_ref()?.epoch)
    }

    /// Compares this history with the sender's at a TXID.
    pub(crate) fn descent_at(&self, txid: Txid) -> Descent {
        let epochs = self.epochs.lock();
        let theirs = epochs.upstream.as_ref().and_then(|it| it.table.as_ref());
        let descent = (epochs.table).descent_at(txid, theirs.unwrap_or(&EpochTable::default()));
        let origin = epochs.upstream.as_ref().and_then(|it| it.origin);
        drop(epochs);
        // Without the epochs, the logs may still show that these are two commits.
        let differs = |theirs: Origin| {
            theirs.pos.txid == txid
                && Origin::in_log(&self.log, theirs.pos).is_some_and(|ours| ours.is_twin_of(theirs))
        };
        match descent {
            Descent::Unknown if origin.is_some_and(differs) => Descent::Parted,
            descent => descent,
        }
    }

    /// Notes commits of this node that follow a TXID, before they are logged.
    pub(crate) fn note_own(&self, after: Txid, meta: &RecordMeta) {
        let mut epochs = self.epochs.lock();
        epochs.is_unsaved |= epochs.table.begin(after, Some(meta.epoch));
        self.save_epochs(&mut epochs, meta.epoch);
    }

    /// Notes commits of the sender that follow a TXID. Call it before a record is logged, and after
    /// a reset of the log. `sent_epoch` is the epoch with which a record came, or zero.
    pub(crate) fn note_received(&self, after: Txid, meta: &RecordMeta, sent_epoch: u64) {
        let epochs = &mut *self.epochs.lock();
        let table = &mut epochs.table;
        epochs.is_unsaved |= match epochs.upstream.as_deref() {
            Some(Upstream {
                table: Some(theirs),
                ..
            }) => table.follow(after, theirs),
            // A record of an older release proves only the epoch of its last commit, and only if
            // that is the sender's own.
            Some(Upstream { epoch, .. }) if *epoch == sent_epoch => {
                let known = table.epoch_at(after).filter(|it| it == epoch);
                let last = meta.max_txid.prev();
                (last > after && table.begin(after, known)) | table.begin(last, Some(*epoch))
            }
            _ => table.begin(after, None),
        };
        self.save_epochs(epochs, meta.epoch);
    }

    /// Notes commits that a borrower is about to log before its lender has accepted them.
    pub(crate) fn note_unaccepted(&self, after: Txid, meta: &RecordMeta) {
        let epochs = &mut *self.epochs.lock();
        epochs.is_unsaved |= epochs.unaccepted.is_none();
        epochs.unaccepted = Some(Unaccepted {
            loan_epoch: meta.epoch,
            after: epochs.unaccepted.map_or(after, |earlier| earlier.after),
            last: meta.max_txid,
        });
        self.save_epochs(epochs, meta.epoch);
    }

    /// Notes that the lender has accepted the commits up to a TXID.
    pub(crate) fn note_accepted(&self, txid: Txid) {
        let epochs = &mut *self.epochs.lock();
        let Some(known) = epochs.unaccepted.filter(|it| it.after < txid) else {
            return;
        };
        let after = txid;
        epochs.unaccepted = (known.last > txid).then_some(Unaccepted { after, ..known });
        epochs.is_unsaved = true;
        self.save_epochs(epochs, known.loan_epoch);
    }

    /// Notes a commit of this borrower that the stream brings back before the lender's answer.
    ///
    /// The lender may have made an equal commit in the same millisecond. So the LTX header must
    /// name this node: the lender logs the file as it was sent.
    pub(crate) fn note_accepted_if_own(&self, record: &LtxRange) {
        let pos = record.meta.post_pos();
        let is_own = |ours: RecordMeta| {
            let header = ltx_header(&ours, self.files.node.node_id);
            let sent = format::header(&record.meta, &record.ltx);
            ours.pos() == pos && (record.ltx.starts_with(&header.encode()) || sent == Some(header))
        };
        if self.accepted_upto().is_some() && self.log.meta_ending_at(pos.txid).is_some_and(is_own) {
            self.note_accepted(pos.txid);
        }
    }

    /// Returns the last TXID before the commits that the lender has not accepted yet, if any.
    pub(crate) fn accepted_upto(&self) -> Option<Txid> {
        Some(self.epochs.lock().unaccepted?.after)
    }

    /// Counts the unaccepted commits of a loan as lost, if its epoch is before `epoch`. The lender
    /// may have given their TXIDs to other commits of the same epoch.
    pub fn disown_loans_before(&self, epoch: u64) {
        let mut epochs = self.epochs.lock();
        let Some(lost) = epochs.unaccepted.take_if(|it| it.loan_epoch < epoch) else {
            return;
        };
        epochs.table.disown(lost.after, rand::random());
        epochs.is_unsaved = true;
        self.save_epochs(&mut epochs, lost.loan_epoch);
        drop(epochs);
        self.status.gate.give_up_if(|known| known.is_ahead());
    }

    /// Returns the last TXID before such lost commits, if the history ends with them at `end`.
    #[must_use]
    pub fn disowned_after(&self, end: Txid) -> Option<Txid> {
        self.epochs.lock().table.disowned_after(end)
    }

    /// Returns the last TXID before the commits of later epochs, if there are any up to `end`.
    #[must_use]
    pub fn later_after(&self, epoch: u64, end: Txid) -> Option<Txid> {
        self.epochs.lock().table.later_after(epoch, end)
    }

    /// Makes the file true of a log whose last record has `log_epoch` (INV-LOST-6). A crash ends a
    /// loan, so the file disowns the unaccepted commits.
    fn save_epochs(&self, epochs: &mut Epochs, log_epoch: u64) {
        if !epochs.is_unsaved && log_epoch <= epochs.covers {
            return;
        }
        let (disk, step) = (&self.files.node.disk, steps::EPOCHS);
        let (path, covers) = (
            self.files.paths.meta.join(FILE),
            log_epoch.max(epochs.covers),
        );
        let mut table = epochs.table.clone();
        if let Some(unaccepted) = epochs.unaccepted {
            table.disown(unaccepted.after, rand::random());
        }
        let write = || -> io::Result<()> {
            let file = disk.open(step, &path, OpenMode::Create)?;
            disk.write_all_at(step, &file, &table.encode(covers), 0)?;
            match log_epoch > epochs.covers && epochs.unaccepted.is_none() {
                true => Ok(()),
                false => disk.sync_data(step, &file),
            }
        };
        match write() {
            Ok(()) => (epochs.covers, epochs.is_unsaved) = (covers, false),
            Err(error) => {
                // The next record tries again. The commit itself must not fail for this file.
                epochs.is_unsaved = true;
                let is_removed = disk.remove_if_present(step, &path).is_ok();
                tracing::debug!(db = %self.files.name, %error, is_removed, "cannot write the file `{FILE}`");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use litefs_ltx::{Checksum, PageSize, Pos};

    use super::*;
    use crate::{Db, NodeContext, Trust};

    fn open(dir: &std::path::Path) -> Db {
        let [files, metas, mount] = ["files", "dbs", "mnt"].map(|name| dir.join(name));
        let (node, meta) = (
            NodeContext::new(files, metas.clone(), mount),
            metas.join("a"),
        );
        Db::open(
            Arc::new(node),
            "a.db".parse().unwrap(),
            meta,
            Trust::CleanEnd,
        )
        .unwrap()
    }

    fn removal(txid: u64, epoch: u64) -> RecordMeta {
        let post_apply_checksum = Checksum::EMPTY;
        let pos = Pos {
            txid: Txid(txid),
            post_apply_checksum,
        };
        RecordMeta {
            epoch,
            ..RecordMeta::at(pos, PageSize::DEFAULT, 0)
        }
    }

    fn log(db: &Db, meta: RecordMeta) {
        db.history
            .restart_log(&meta, litefs_txlog::Older::Remove)
            .unwrap();
    }

    #[test]
    fn a_crash_of_a_borrower_disowns_the_commits_that_its_lender_has_not_accepted() {
        for (accepted, disowned_after) in [(1, Some(1)), (2, Some(2)), (3, None)] {
            let tmp = tempfile::tempdir().unwrap();
            let db = open(tmp.path());
            db.history.note_own(Txid::ZERO, &removal(1, 3));
            db.history.note_unaccepted(Txid(1), &removal(3, 3));
            log(&db, removal(3, 3));
            db.history.note_accepted(Txid(accepted));
            assert_eq!(db.history.disowned_after(Txid(3)), None);
            drop(db);
            let found = open(tmp.path()).history.disowned_after(Txid(3));
            assert_eq!(found, disowned_after.map(Txid));
        }
    }

    #[test]
    fn an_equal_commit_of_the_lender_in_the_same_millisecond_is_no_acceptance() {
        accepts_only_its_own(|range| range);
        accepts_only_its_own(|LtxRange { meta, ltx }| {
            let ltx = format::pack(&meta, &ltx, &mut |_, _| false).unwrap().into();
            LtxRange { meta, ltx }
        });
    }

    fn accepts_only_its_own(as_sent: fn(LtxRange) -> LtxRange) {
        let tmp = tempfile::tempdir().unwrap();
        let (db, meta) = (open(tmp.path()), removal(2, 3));
        db.history.note_own(Txid::ZERO, &removal(1, 3));
        log(&db, removal(1, 3));
        let made_by = |node_id| {
            let encoder = litefs_ltx::Encoder::new(ltx_header(&meta, node_id), Vec::new()).unwrap();
            LtxRange {
                meta: crate::range::from_log(&meta),
                ltx: encoder.finish(Some(Checksum::EMPTY)).unwrap().into(),
            }
        };
        let own_id = db.history.files.node.node_id;
        db.history.note_unaccepted(Txid(1), &meta);
        db.history.append(&meta, &made_by(own_id).ltx).unwrap();
        db.history.note_accepted_if_own(&as_sent(made_by(!own_id)));
        assert_eq!(db.history.accepted_upto(), Some(Txid(1)));
        db.history.note_accepted_if_own(&as_sent(made_by(own_id)));
        assert_eq!(db.history.accepted_upto(), None);
    }

    #[test]
    fn a_start_believes_the_file_only_if_it_covers_the_log() {
        let tmp = tempfile::tempdir().unwrap();
        let open = || open(tmp.path());
        let db = open();
        db.history.note_own(Txid::ZERO, &removal(1, 3));
        log(&db, removal(1, 3));
        drop(db);

        let db = open();
        assert_eq!(db.history.epoch_at(Txid(1)), Some(3));
        // An older release goes on in the next epoch, or a power cut undoes the write of the file.
        log(&db, removal(2, 4));
        drop(db);
        assert_eq!(open().history.epoch_at(Txid(2)), None);
    }
}
