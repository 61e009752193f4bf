//! Both sides of the fetch in a takeover: the winner gets missing transactions from other nodes.

use std::sync::Arc;

use ltx::{Pgno, Pos};
use tokio::sync::watch;

use super::ports::{StoreSink, StoreSource};
use litefs_base::{Changes, DatabaseFilter, DbName, DbPattern, Permissions};
use litefs_db::packed::Packing;
use litefs_db::range::Upstream;
use litefs_db::range::{Applied, LtxRange, Origin, SnapshotStart, Wants};
use litefs_decide::epoch_table::EpochTable;
use litefs_decide::takeover::{Positions, Stream};
use litefs_replication::{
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

    fn pack(&self, db: &DbName, record: &LtxRange, packing: Packing) -> bytes::Bytes {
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

    fn permissions(&self, name: &DbName) -> Option<Permissions> {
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
    fn check(&self, db: &DbName) -> Result<(), SinkError> {
        match self.wanted.contains_key(db) {
            true => Ok(()),
            false => Err(SinkError::Io {
                what: format!("{db} is not wanted from this node"),
                source: std::io::ErrorKind::Unsupported.into(),
            }),
        }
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
        self.check(db)?;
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
        self.sink.resume_point(db)
    }

    fn history(&self, db: &DbName, milestones: &[Milestone]) {
        self.sink.history(db, milestones);
    }

    fn begin_snapshot(
        &self,
        db: &DbName,
        snapshot: SnapshotStart,
    ) -> Result<Box<dyn SnapshotWriter>, SinkError> {
        self.check(db)?;
        self.sink.begin_snapshot(db, snapshot)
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
