//! Both sides of the fetch in a takeover: the winner gets missing transactions from other nodes.

use std::sync::Arc;

use bytes::Bytes;
use litefs_ltx::{Pgno, Pos, Txid};
use tokio::sync::watch;

use super::ports::{StoreSink, StoreSource};
use litefs_base::{Changes, DatabaseFilter, DbName, DbPattern, Permissions};
use litefs_db::packed::Packing;
use litefs_db::range::Upstream;
use litefs_db::range::{Applied, LtxRange, Origin, SnapshotStart, Wants};
use litefs_protocol::epoch_table::EpochTable;
use litefs_protocol::takeover::{Positions, Stream, is_unreported};
use litefs_stream::{
    Batch, Fetch, Milestone, PrimaryInfo, Sink, SinkError, SnapshotReader, SnapshotRequest,
    SnapshotWriter, Source, SourceError,
};

/// The store of a node that was fenced, as the winner may read it.
pub struct FetchSource(pub Arc<StoreSource>);

impl Source for FetchSource {
    fn cluster_id(&self) -> String {
        self.0.cluster_id()
    }

    fn node_id(&self) -> u64 {
        self.0.node_id()
    }

    /// Sends in the newest known epoch, which is the winner's.
    fn epoch(&self) -> Option<u64> {
        let seen = *self.0.ports.epochs.seen.read();
        (seen > 0 && !self.0.ports.node.is_primary()).then_some(seen)
    }

    fn databases(&self) -> Vec<(DbName, Pos)> {
        self.0.databases()
    }

    fn changes(&self) -> Changes {
        self.0.changes()
    }

    fn read_after(&self, db: &DbName, after: Pos, max_bytes: usize) -> Result<Fetch, SourceError> {
        self.0.read_after(db, after, max_bytes)
    }

    fn pack(&self, db: &DbName, record: &LtxRange, packing: Packing) -> Bytes {
        self.0.pack(db, record, packing)
    }

    fn open_snapshot(
        &self,
        db: &DbName,
        request: SnapshotRequest,
    ) -> Result<Box<dyn SnapshotReader>, SourceError> {
        self.0.open_snapshot(db, request)
    }

    fn wants(&self, db: &DbName) -> Wants {
        // The winner shows it once a majority has it in its own epoch.
        let hides_last = self.0.wants(db).hides_last;
        Wants {
            hides_last,
            ..Wants::default()
        }
    }

    fn epochs(&self, db: &DbName, _epoch: u64) -> Option<EpochTable> {
        self.0.epoch_table(db, None)
    }

    fn origin(&self, db: &DbName, pos: Pos) -> Option<Origin> {
        self.0.origin(db, pos)
    }

    fn permissions(&self, name: &DbName) -> Vec<Permissions> {
        self.0.permissions(name)
    }

    fn now_ms(&self) -> i64 {
        self.0.now_ms()
    }
}

/// The store of the winner while it fetches some databases from one node, and nothing else.
pub(crate) struct FetchSink {
    pub(crate) sink: Arc<StoreSink>,
    pub(crate) wanted: Positions,
    pub(crate) stream: watch::Sender<Stream>,
}

impl FetchSink {
    /// Returns how far a database may be fetched. Fails if it is not wanted.
    fn check(&self, db: &DbName) -> Result<Limit, SinkError> {
        let Some(&reported) = self.wanted.get(db) else {
            return Err(SinkError::Io {
                what: format!("{db} is not wanted from this node"),
                source: std::io::ErrorKind::Unsupported.into(),
            });
        };
        Ok(Limit {
            db: db.clone(),
            reported,
            stream: self.stream.clone(),
        })
    }
}

/// The position that the source has reported for a database. The fetch takes nothing later.
struct Limit {
    db: DbName,
    reported: Pos,
    stream: watch::Sender<Stream>,
}

impl Limit {
    /// Ends the fetch if a snapshot reaches past the limit.
    fn admit(&self, txid: Txid) -> Result<(), SinkError> {
        if !is_unreported(txid, self.reported) {
            return Ok(());
        }
        let why = format!("{} has changed there since that node's report", self.db);
        self.stream.send_replace(Stream::Ended(why.clone()));
        // The lane would retry an I/O error for ever.
        Err(SinkError::Invalid(why))
    }

    /// Drops the records past the limit. The fetch goes on, because other databases may need it.
    ///
    /// The earlier records must still be applied: a source that cannot write its files reports less
    /// than its log has, in every attempt.
    fn cut(&self, batch: &mut Batch) {
        let count = batch.records.len();
        (batch.records).retain(|it| !is_unreported(it.meta.max_txid, self.reported));
        // Only the last commit of a log can be hidden.
        batch.wants.hides_last &= batch.records.len() == count;
    }
}

/// A snapshot that is put in place only if it ends within its limit.
struct LimitedSnapshot {
    writer: Box<dyn SnapshotWriter>,
    limit: Limit,
}

impl SnapshotWriter for LimitedSnapshot {
    fn pages(&mut self, pages: Vec<(Pgno, Bytes)>) -> Result<(), SinkError> {
        self.writer.pages(pages)
    }

    fn records(&mut self, records: Vec<LtxRange>) -> Result<(), SinkError> {
        if let Some(last) = records.last() {
            self.limit.admit(last.meta.max_txid)?;
        }
        self.writer.records(records)
    }

    fn finish(self: Box<Self>, end: Pos) -> Result<Applied, SinkError> {
        self.limit.admit(end.txid)?;
        self.writer.finish(end)
    }
}

impl Sink for FetchSink {
    fn cluster_id(&self) -> Option<String> {
        self.sink.cluster_id()
    }

    fn adopt_cluster_id(&self, id: &str) -> Result<(), SinkError> {
        self.sink.adopt_cluster_id(id)
    }

    fn node_id(&self) -> u64 {
        self.sink.node_id()
    }

    fn epoch(&self) -> u64 {
        self.sink.epoch()
    }

    fn observe_epoch(&self, epoch: u64) -> Result<(), SinkError> {
        self.sink.observe_epoch(epoch)
    }

    fn positions(&self) -> Vec<(DbName, Pos)> {
        self.sink.positions()
    }

    fn filter(&self) -> DatabaseFilter {
        let patterns = self.wanted.keys().filter_map(|db| db.as_str().parse().ok());
        DatabaseFilter::new(patterns.collect::<Vec<DbPattern>>())
    }

    fn apply(&self, db: &DbName, mut batch: Batch) -> Result<Applied, SinkError> {
        self.check(db)?.cut(&mut batch);
        if batch.records.is_empty() {
            return Ok(self.sink.applied(db));
        }
        // Readers see these commits at once, so a power cut must not take them away again.
        batch.wants.sync = true;
        self.sink.apply(db, batch)
    }

    fn drop_db(&self, db: &DbName, sender_epoch: u64, at: Pos) -> Result<Applied, SinkError> {
        self.check(db)?;
        self.sink.drop_db(db, sender_epoch, at)
    }

    fn decided(
        &self,
        db: &DbName,
        sender_epoch: u64,
        hidden: Pos,
        took_place: bool,
    ) -> Result<Applied, SinkError> {
        self.check(db)?;
        self.sink.decided(db, sender_epoch, hidden, took_place)
    }

    fn set_permissions(
        &self,
        name: &DbName,
        sender_epoch: u64,
        permissions: Permissions,
    ) -> Result<(), SinkError> {
        match self.wanted.contains_key(name) {
            true => self.sink.set_permissions(name, sender_epoch, permissions),
            false => Ok(()),
        }
    }

    fn unknown_to_primary(&self, _db: &DbName) {}

    fn is_twin(&self, db: &DbName, upstream: &Arc<Upstream>) -> Result<bool, SinkError> {
        Ok(self.wanted.contains_key(db) && self.sink.is_twin(db, upstream)?)
    }

    fn page_checksums(&self, db: &DbName) -> Result<Option<Vec<u64>>, SinkError> {
        self.sink.page_checksums(db)
    }

    fn resume_point(&self, db: &DbName) -> Option<(Pos, Pgno)> {
        let reported = *self.wanted.get(db)?;
        (self.sink.resume_point(db)).filter(|(start, _)| !is_unreported(start.txid, reported))
    }

    fn history(&self, db: &DbName, milestones: &[Milestone]) {
        self.sink.history(db, milestones);
    }

    fn begin_snapshot(
        &self,
        db: &DbName,
        snapshot: SnapshotStart,
    ) -> Result<Box<dyn SnapshotWriter>, SinkError> {
        let limit = self.check(db)?;
        limit.admit(snapshot.start.txid)?;
        let writer = self.sink.begin_snapshot(db, snapshot)?;
        Ok(Box::new(LimitedSnapshot { writer, limit }))
    }

    fn applied(&self, db: &DbName) -> Applied {
        self.sink.applied(db)
    }

    fn heartbeat(&self, _primary_ms: i64, caught_up: bool) {
        if caught_up {
            self.stream.send_replace(Stream::CaughtUp);
        }
    }

    fn connected(&self, _primary: &PrimaryInfo) {}

    fn disconnected(&self) {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_db::range::RangeMeta;
    use litefs_ltx::Checksum;

    struct Accepting;

    impl SnapshotWriter for Accepting {
        fn pages(&mut self, _: Vec<(Pgno, Bytes)>) -> Result<(), SinkError> {
            Ok(())
        }

        fn records(&mut self, _: Vec<LtxRange>) -> Result<(), SinkError> {
            Ok(())
        }

        fn finish(self: Box<Self>, _: Pos) -> Result<Applied, SinkError> {
            Ok(Applied::default())
        }
    }

    fn pos(txid: u64) -> Pos {
        Pos {
            txid: Txid(txid),
            post_apply_checksum: Checksum::new(txid),
        }
    }

    fn range(max_txid: u64) -> LtxRange {
        let meta = RangeMeta {
            epoch: 1,
            min_txid: Txid(5),
            max_txid: Txid(max_txid),
            pre: Checksum::new(4),
            post: Checksum::new(max_txid),
            timestamp_ms: 0,
            commit: 1,
            page_size: 4096,
        };
        let ltx = Bytes::new();
        LtxRange { meta, ltx }
    }

    fn limit(txid: u64) -> Limit {
        Limit {
            db: "app.db".parse().unwrap(),
            reported: pos(txid),
            stream: watch::Sender::new(Stream::Sending),
        }
    }

    #[test]
    fn a_batch_keeps_the_records_up_to_the_reported_position() {
        for (reported, kept_count) in [(5, 0), (6, 1), (7, 1), (8, 2), (9, 2)] {
            let mut batch = Batch {
                sender_epoch: 2,
                wants: Wants::default(),
                records: vec![range(6), range(8)],
            };
            batch.wants.hides_last = true;
            limit(reported).cut(&mut batch);
            assert_eq!(batch.records.len(), kept_count, "{reported}");
            assert_eq!(batch.wants.hides_last, kept_count == 2, "{reported}");
        }
    }

    #[test]
    fn a_snapshot_past_the_reported_position_ends_the_fetch() {
        for (records_end, end, is_taken) in [(7, 7, true), (8, 7, false), (7, 8, false)] {
            let limit = limit(7);
            let stream = limit.stream.clone();
            let writer = Box::new(Accepting);
            let mut snapshot = Box::new(LimitedSnapshot { writer, limit });
            let taken = (snapshot.records(vec![range(records_end)]))
                .and_then(|()| snapshot.finish(pos(end)));
            assert_eq!(taken.is_ok(), is_taken, "{records_end}, {end}");
            assert_eq!(*stream.borrow() == Stream::Sending, is_taken);
        }
    }
}
