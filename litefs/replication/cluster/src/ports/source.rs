//! The primary's side: reads ranges and snapshots from the store for a stream.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use litefs_ltx::{Pgno, Pos};
use parking_lot::Mutex;

use super::Ports;
use litefs_base::files::is_empty_file;
use litefs_base::{Changes, DbName, Permissions, chain};
use litefs_db::log::{ReadAfter, Record};
use litefs_db::packed::Packing;
use litefs_db::range::{LtxRange, Origin, Wants};
use litefs_db::{Db, DbError, NodeContext, OutgoingSnapshot, Shortcut};
use litefs_protocol::epoch_table::EpochTable;
use litefs_protocol::history::{self, Lead};
use litefs_store::Store;
use litefs_stream::{Fetch, Milestone, SnapshotReader, SnapshotRequest, Source, SourceError};

fn source_error(db: &DbName, error: DbError) -> SourceError {
    match error {
        DbError::Io { what, path, source } => SourceError::Io {
            what: format!("{db}: {what} {}", path.display()),
            source,
        },
        other => SourceError::Corrupt(format!("{db}: {}", chain(&other))),
    }
}

/// Reads the data that a primary sends to its replicas from the store.
pub struct StoreSource {
    pub(crate) ports: Arc<Ports>,
    node: Arc<NodeContext>,
    store: Arc<Store>,
    /// The voters that a recovery has shut out. A leaf lock.
    expelled: Mutex<BTreeSet<u64>>,
}

impl StoreSource {
    pub fn new(ports: Arc<Ports>) -> Arc<StoreSource> {
        Arc::new(StoreSource {
            node: ports.node.clone(),
            store: ports.store.clone(),
            ports,
            expelled: Mutex::default(),
        })
    }

    /// Returns the epochs of a database. The commits that follow will be of the epoch `next`.
    pub(crate) fn epoch_table(&self, name: &DbName, next: Option<u64>) -> Option<EpochTable> {
        let Some(db) = self.store.get(name.as_str()) else {
            let mut table = EpochTable::default();
            table.begin(self.store.ended(name)?.pos.txid, next);
            return Some(table);
        };
        // A log that is being opened again may lack its end for a moment.
        let end = db.log().end_pos().txid.max(db.logged_pos().txid);
        (end.0 > 0).then(|| db.history().epoch_table(end, next))
    }

    fn read_log(&self, name: &DbName, after: Pos, max_bytes: usize) -> Result<Fetch, SourceError> {
        let Some(db) = self.store.get(name.as_str()) else {
            return Ok(match self.store.ended(name) {
                Some(ended) if ended.pos == after => Fetch::UpToDate,
                Some(ended) => Fetch::Dropped { at: ended.pos },
                None => Fetch::Unknown,
            });
        };
        let end = db.log().end_pos();
        if end.txid.0 == 0 {
            return Ok(Fetch::Unknown);
        }
        let lead = history::lead(after, end);
        if lead == Lead::CaughtUp {
            return Ok(Fetch::UpToDate);
        }
        if db.published().page_count == 0 && db.pos() == end {
            return Ok(Fetch::Dropped { at: end });
        }
        let snapshot = |why: String| Ok(Fetch::NeedSnapshot { why });
        if lead == Lead::Snapshot {
            return snapshot(format!(
                "replica is at {after}, which is not in the history that ends at {end}"
            ));
        }
        // INV-UNDO-3: a replica skips the commits that a deploy has undone.
        let epoch = self.node.epoch();
        let skipped_after = match self.node.hooks.savepoint.shortcut(name, epoch) {
            Some(Shortcut { from, range, .. }) if from == after => {
                return match range {
                    Some(range) => Ok(Fetch::Records(vec![range])),
                    None => snapshot("the commits that follow are undone".to_owned()),
                };
            }
            shortcut => shortcut.map(|shortcut| shortcut.from.txid),
        };
        let read = db.log().read_after(after.txid, max_bytes);
        match read.map_err(|e| SourceError::Corrupt(format!("{name}: {}", chain(&e))))? {
            ReadAfter::Records(mut records) => {
                let is_at_shortcut = |record: &Record| Some(record.meta.max_txid) == skipped_after;
                if let Some(index) = records.iter().position(is_at_shortcut) {
                    records.truncate(index + 1);
                }
                let Some(first) = records.first() else {
                    return Ok(Fetch::UpToDate);
                };
                // The pages of a compacted range could cover all of another history (INV-LOST-3).
                let is_covered =
                    first.meta.min_txid <= after.txid && db.history().has_passed_by(after);
                if is_covered || !history::joins(after, first.meta.pre_apply_pos()) {
                    return snapshot(format!(
                        "replica is at {after}, which is not in this history"
                    ));
                }
                // A compacted range does not say of which epoch it is; that of the last is known
                // all the same.
                let last = db.log().end().filter(|last| last.max_txid == end.txid);
                let records = records
                    .into_iter()
                    .map(|mut r| {
                        if let Some(last) = last.filter(|last| last.max_txid == r.meta.max_txid) {
                            r.meta.epoch = r.meta.epoch.max(last.epoch);
                        }
                        LtxRange::from(r)
                    })
                    .collect();
                Ok(Fetch::Records(records))
            }
            ReadAfter::CaughtUp => Ok(Fetch::UpToDate),
            ReadAfter::NotAvailable { base } => {
                snapshot(format!("replica is at {after}, the log begins at {base}"))
            }
        }
    }

    /// Returns the position after which a deploy keeps commits from the replicas, if there are any.
    fn withheld_after(&self, name: &DbName) -> Option<Pos> {
        // The winner of an election needs all that this node has reported.
        let withheld = self
            .ports
            .admission()
            .stream_ends()
            .filter(|_| self.may_resume(self.node.epoch()))?;
        let end = withheld.of(name);
        let is_past = match self.store.get(name.as_str()) {
            Some(db) => db.log().end_pos().txid.max(db.logged_pos().txid) > end.txid,
            None => end != Pos::ZERO && self.ports.logged_pos(name) != end,
        };
        is_past.then_some(end)
    }

    /// Makes this node refuse streams to these nodes.
    pub(crate) fn set_expelled(&self, nodes: BTreeSet<u64>) {
        *self.expelled.lock() = nodes;
    }
}

impl Source for StoreSource {
    fn cluster_id(&self) -> String {
        self.ports.cluster_id().unwrap_or_default()
    }

    fn node_id(&self) -> u64 {
        self.node.node_id
    }

    fn epoch(&self) -> Option<u64> {
        self.ports.primary_epoch()
    }

    fn may_resume(&self, epoch: u64) -> bool {
        self.ports.newest_epoch() == epoch
    }

    fn is_expelled(&self, node_id: u64) -> bool {
        self.expelled.lock().contains(&node_id)
    }

    fn databases(&self) -> Vec<(DbName, Pos)> {
        // The name of an empty file shortens the wait of its readers on replicas (INV-ROLE-4).
        let exists = |db: &&Arc<Db>| db.logged_pos().txid.0 > 0 || is_empty_file(&db.paths().main);
        let all = self.store.all();
        let all = all.iter().filter(exists);
        all.map(|db| (db.name().clone(), db.logged_pos())).collect()
    }

    fn changes(&self) -> Changes {
        self.node.hub.subscribe()
    }

    fn read_after(
        &self,
        name: &DbName,
        after: Pos,
        max_bytes: usize,
    ) -> Result<Fetch, SourceError> {
        let fetch = self.read_log(name, after, max_bytes)?;
        match (self.withheld_after(name), fetch) {
            (None, fetch) => Ok(fetch),
            (Some(Pos::ZERO), _) if after == Pos::ZERO => Ok(Fetch::Unknown),
            (Some(end), _) if after == end => Ok(Fetch::UpToDate),
            (Some(end), Fetch::Records(mut records)) if records[0].meta.max_txid <= end.txid => {
                records.retain(|it| it.meta.max_txid <= end.txid);
                Ok(Fetch::Records(records))
            }
            _ => Err(SourceError::Withheld(name.clone())),
        }
    }

    fn notice(&self, sent_no: u64) -> Option<(u64, String)> {
        self.ports.admission().notice(sent_no)
    }

    fn pack(&self, name: &DbName, record: &LtxRange, packing: Packing) -> Bytes {
        self.node.in_memory.packed.shortest(name, record, packing)
    }

    fn note_far_replica(&self) {
        self.node.in_memory.packed.want();
    }

    fn open_snapshot(
        &self,
        name: &DbName,
        request: SnapshotRequest,
    ) -> Result<Box<dyn SnapshotReader>, SourceError> {
        let db = self.store.get(name.as_str());
        let db = db.ok_or_else(|| SourceError::NotFound(name.clone()))?;
        if let Some(hidden) = db.hidden_pos()
            && (hidden == request.replica_at || hidden.txid < request.replica_at.txid)
        {
            // The replica shows this commit, so a majority has it. The snapshot must not take the
            // replica back behind it (INV-HIDE-4). That also holds for a replica that is further
            // on, because a commit begins only once a majority has the one before it.
            let shown = db.replica().decided(hidden, true, None);
            shown.map_err(|e| source_error(name, e))?;
        }
        let have = request.have.unwrap_or_default();
        let reader =
            OutgoingSnapshot::open(db.clone(), have, request.resume_at, request.replica_at)
                .map_err(|e| source_error(name, e))?;
        if self.withheld_after(name).is_some() {
            return Err(SourceError::Withheld(name.clone()));
        }
        Ok(Box::new(Reader {
            name: name.clone(),
            node: self.node.clone(),
            db,
            reader,
            first_pass: true,
        }))
    }

    fn wants(&self, db: &DbName) -> Wants {
        let wait = self.node.commit_wait_of(db);
        // Its commits do not wait yet, so a record does not confirm the one before it.
        let stays_gated = || {
            self.node.gates().is_any_on()
                && (self.store.get(db.as_str())).is_some_and(|db| db.gate().is_on())
                && self.ports.is_unheld(db)
        };
        Wants {
            // A commit in doubt is synced also if the durability has changed since.
            sync: wait.is_some() || self.node.is_gated(db) || self.node.role.now().is_in_doubt(),
            hides_last: wait.is_some_and(|wait| wait.hides(db)) && !stays_gated(),
        }
    }

    fn decided(&self, name: &DbName, hidden: Pos) -> Option<bool> {
        let db = self.store.get(name.as_str())?;
        let end = db.log().end_pos();
        match self.node.commit_wait_of(name) {
            _ if hidden.txid < end.txid => None, // the next record tells
            // While a log that could not be synced is opened again, it may lack its end for a
            // moment.
            _ if hidden != end => (end == db.logged_pos()).then_some(false),
            Some(wait) => wait.has(db.history(), end).then_some(true),
            None => Some(true),
        }
    }

    fn confirmed(&self, name: &DbName, epoch: u64) -> Option<Pos> {
        let store = &self.store;
        match store.get(name.as_str()) {
            Some(db) => db.gate().confirmed_in(epoch),
            // A database leaves the store only once its removal is confirmed.
            None => self.node.is_gated(name).then_some(store.ended(name)?.pos),
        }
    }

    fn offered(&self, name: &DbName, epoch: u64, voter: (u64, u64)) -> Option<Pos> {
        self.node.hooks.commit_wait.get()?.offer(name, epoch, voter)
    }

    fn released(&self, name: &DbName, epoch: u64) -> Option<Pos> {
        self.store.get(name.as_str())?.gate().released_in(epoch)
    }

    fn epochs(&self, name: &DbName, epoch: u64) -> Option<EpochTable> {
        self.epoch_table(name, Some(epoch))
    }

    fn origin(&self, name: &DbName, pos: Pos) -> Option<Origin> {
        Origin::in_log(self.store.get(name.as_str())?.log(), pos)
    }

    fn confirmations(&self) -> Option<Changes> {
        Some(self.node.gates().news.subscribe())
    }

    fn permissions(&self, name: &DbName) -> Vec<Permissions> {
        let db = self.store.get(name.as_str());
        db.map_or_else(Vec::new, |db| {
            db.files().permissions_to_send(db.published())
        })
    }

    fn files_needed(&self) -> Option<litefs_stream::FilesNeeded> {
        let needed = self.store.files_needed();
        let (last_name, end) = self
            .ports
            .admission()
            .stream_ends()
            .map_or(needed, |it| it.files)?;
        Some(litefs_stream::FilesNeeded { last_name, end })
    }

    fn now_ms(&self) -> i64 {
        litefs_base::clock::wall_ms()
    }
}

/// How long the end of a snapshot waits for a majority. The replica shows a snapshot at once, but
/// the majority may need that very replica.
const DECIDED_WAIT: Duration = Duration::from_millis(100);
/// The same in a cluster with far nodes, where a majority may be half the world away.
const FAR_DECIDED_WAIT: Duration = Duration::from_millis(500);

struct Reader {
    name: DbName,
    node: Arc<NodeContext>,
    db: Arc<Db>,
    reader: OutgoingSnapshot,
    first_pass: bool,
}

impl SnapshotReader for Reader {
    fn start(&self) -> Pos {
        self.reader.start()
    }

    fn page_size(&self) -> u32 {
        self.reader.page_size().get()
    }

    fn page_count(&self) -> u32 {
        self.reader.page_count()
    }

    fn history(&self) -> Vec<Milestone> {
        self.reader.history().to_vec()
    }

    fn seek(&mut self, next: Pgno) {
        self.reader.seek(next);
    }

    fn next_pages(&mut self, max_bytes: usize) -> Result<Vec<(Pgno, Bytes)>, SourceError> {
        if self.first_pass {
            let pages = self
                .reader
                .next_pages(max_bytes)
                .map_err(|e| source_error(&self.name, e))?;
            if !pages.is_empty() {
                return Ok(pages);
            }
            self.first_pass = false;
        }
        self.reader
            .corrections()
            .map_err(|e| source_error(&self.name, e))
    }

    fn finish(&mut self) -> Result<Pos, SourceError> {
        let end = (self.reader.end()).map_err(|e| source_error(&self.name, e))?;
        let until = match self.node.in_memory.packed.is_wanted() {
            true => Instant::now() + FAR_DECIDED_WAIT,
            false => Instant::now() + DECIDED_WAIT,
        };
        let is_undecided = || {
            let wait = self.node.commit_wait_of(&self.name);
            let wait = wait.filter(|wait| self.node.is_primary() && wait.hides(&self.name));
            // A later commit confirms this one.
            wait.is_some_and(|wait| {
                self.db.log().end_pos() == end && !wait.has(self.db.history(), end)
            })
        };
        while is_undecided() && Instant::now() < until {
            #[expect(clippy::disallowed_methods, reason = "polls the acknowledgements")]
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_base::DatabaseFilter;
    use litefs_db::Trust;
    use litefs_db::range::RangeMeta;

    use litefs_ltx::PageSize;
    use litefs_ltx::{Encoder, Header, HeaderFlags, Txid, page_checksum};
    use litefs_store::data_dir::DataDir;

    fn ports(root: &std::path::Path) -> Arc<Ports> {
        let data_dir = DataDir::open(root).unwrap();
        let node = NodeContext::new(data_dir.files(), data_dir.metas(), root.join("mnt"));
        let node = Arc::new(node);
        let store = Arc::new(Store::open(node.clone(), Trust::CleanEnd).unwrap());
        let (dialer, filter) = (litefs_net::Dialer::Plain, DatabaseFilter::default());
        let (ending, alive_ms) = (litefs_types::observation::Ending::Clean, 0);
        let last_run = super::super::LastRun { ending, alive_ms };
        Ports::new(
            node,
            store,
            data_dir,
            Arc::default(),
            dialer,
            filter,
            last_run,
        )
        .unwrap()
    }

    /// A transaction that leaves a database of one page, which it writes.
    fn record(before: Pos, page: &[u8]) -> LtxRange {
        range(before, 1, page)
    }

    fn range(before: Pos, commit_count: u64, page: &[u8]) -> LtxRange {
        let page_size = PageSize::new(u32::try_from(page.len()).unwrap()).unwrap();
        let pgno = Pgno::new(1).unwrap();
        let post = page_checksum(pgno, page);
        let txid = Txid(before.txid.0 + 1);
        let max_txid = Txid(before.txid.0 + commit_count);
        let pre = before.post_apply_checksum;
        let header = Header {
            flags: HeaderFlags::TRACKED,
            page_size,
            commit: 1,
            min_txid: txid,
            max_txid,
            timestamp_ms: 0,
            pre_apply_checksum: (txid.0 > 1).then_some(pre),
            wal_offset: 0,
            wal_size: 0,
            wal_salt1: 0,
            wal_salt2: 0,
            node_id: 0,
        };
        let mut encoder = Encoder::new(header, Vec::new()).unwrap();
        encoder.page(pgno, page).unwrap();
        let meta = RangeMeta {
            epoch: 1,
            min_txid: txid,
            max_txid,
            pre,
            post,
            timestamp_ms: 0,
            commit: 1,
            page_size: page_size.get(),
        };
        let ltx = encoder.finish(Some(post)).unwrap().into();
        LtxRange { meta, ltx }
    }

    /// INV-PACK-1. The second record needs the page of the first, which may be hidden.
    #[test]
    fn a_delta_is_applied_only_on_the_pages_that_it_was_made_for() {
        use litefs_db::packed::format::pack;
        let mut made = rusqlite::Connection::open_in_memory().unwrap();
        let pages = [1, 2, 3, 4].map(|user_version| {
            let set = format!("PRAGMA page_size=4096; PRAGMA user_version={user_version}");
            made.execute_batch(&set).unwrap();
            made.serialize("main").unwrap().to_vec()
        });
        let delta = |before, new: &[u8], old: &[u8]| {
            let LtxRange { meta, ltx } = record(before, new);
            let mut read_old = |_, page: &mut [u8]| {
                page.copy_from_slice(old);
                true
            };
            let ltx = pack(&meta, &ltx, &mut read_old).unwrap().into();
            LtxRange { meta, ltx }
        };
        for hides_last in [false, true] {
            let tmp = tempfile::tempdir().unwrap();
            let ports = ports(tmp.path());
            let db = ports.store.get_or_create(&"a.db".parse().unwrap()).unwrap();
            let sync = false;
            let apply = |records: &[_]| db.unpack_and_apply(records, 1, Wants { sync, hides_last });
            let first = record(Pos::ZERO, &pages[0]);
            let second = delta(first.meta.post_pos(), &pages[1], &pages[0]);
            let at = second.meta.post_pos();
            apply(&[first, second.clone()]).unwrap();

            let wrong = delta(at, &pages[2], &pages[2]);
            assert!(apply(&[wrong]).is_err());
            assert_eq!((db.logged_pos(), db.log().end_pos()), (at, at));

            let third = delta(at, &pages[2], &pages[1]);
            let fourth = delta(third.meta.post_pos(), &pages[3], &pages[2]);
            let end = fourth.meta.post_pos();
            apply(std::slice::from_ref(&third)).unwrap();
            apply(&[second, third, fourth]).unwrap();
            db.replica().decided(end, true, None).unwrap();
            assert_eq!(std::fs::read(&db.paths().main).unwrap(), pages[3]);
        }
    }

    /// The replica was told that a majority has the commit; the node that it follows now was not.
    #[test]
    fn a_snapshot_has_the_hidden_commit_that_its_receiver_has_shown() {
        snapshot_has_the_hidden_commit(|hidden| hidden);
    }

    /// The receiver was the primary, and was killed in its next commit.
    #[test]
    fn a_snapshot_has_the_hidden_commit_that_its_receiver_has_passed() {
        snapshot_has_the_hidden_commit(|hidden| Pos {
            txid: litefs_ltx::Txid(hidden.txid.0 + 1),
            ..hidden
        });
    }

    fn snapshot_has_the_hidden_commit(receiver_at: fn(Pos) -> Pos) {
        let tmp = tempfile::tempdir().unwrap();
        let ports = ports(tmp.path());
        let name: DbName = "a.db".parse().unwrap();
        let db = ports.store.get_or_create(&name).unwrap();
        let mut made = rusqlite::Connection::open_in_memory().unwrap();
        let mut page = |user_version: u32| {
            let set = format!("PRAGMA page_size=4096; PRAGMA user_version={user_version}");
            made.execute_batch(&set).unwrap();
            made.serialize("main").unwrap().to_vec()
        };
        let first = record(Pos::ZERO, &page(1));
        let shown = first.meta.post_pos();
        let second = record(shown, &page(2));
        let hidden = second.meta.post_pos();
        let wants = |hides_last| Wants {
            sync: false,
            hides_last,
        };
        db.apply(&[first], 1, wants(false)).unwrap();
        db.apply(&[second], 1, wants(true)).unwrap();
        assert_eq!((db.pos(), db.hidden_pos()), (shown, Some(hidden)));

        let snapshot_for = |replica_at| {
            let request = SnapshotRequest {
                replica_at,
                ..SnapshotRequest::default()
            };
            let source = StoreSource::new(ports.clone());
            source.open_snapshot(&name, request).unwrap().start()
        };
        assert_eq!(snapshot_for(shown), shown, "nobody needs it shown yet");
        let rival = Pos {
            txid: hidden.txid,
            ..shown
        };
        assert_eq!(snapshot_for(rival), shown, "another commit proves nothing");
        assert_eq!(snapshot_for(receiver_at(hidden)), hidden);
        assert_eq!((db.pos(), db.hidden_pos()), (hidden, None));
    }

    /// A winner goes on from a snapshot of its own epoch, with a range that begins before it.
    #[test]
    fn an_overlapping_range_of_an_older_epoch_follows_a_later_one() {
        let tmp = tempfile::tempdir().unwrap();
        let ports = ports(tmp.path());
        let db = ports.store.get_or_create(&"a.db".parse().unwrap()).unwrap();
        let mut made = rusqlite::Connection::open_in_memory().unwrap();
        let mut page = |user_version: u32| {
            let set = format!("PRAGMA page_size=4096; PRAGMA user_version={user_version}");
            made.execute_batch(&set).unwrap();
            made.serialize("main").unwrap().to_vec()
        };
        let mut first = record(Pos::ZERO, &page(1));
        first.meta.epoch = 4;
        db.apply(&[first], 4, Wants::default()).unwrap();

        let mut both = range(Pos::ZERO, 2, &page(2));
        both.meta.epoch = 3;
        let end = both.meta.post_pos();
        db.apply(&[both], 4, Wants::default()).unwrap();
        assert_eq!((db.pos(), db.log().end().unwrap().epoch), (end, 4));
    }

    /// Readers see what the winner of an election fetches, so a power cut must not take it away.
    #[test]
    fn a_fetched_commit_is_on_disk_when_it_is_shown() {
        use crate::fetch::FetchSink;
        use litefs_stream::{Batch, Sink};

        let tmp = tempfile::tempdir().unwrap();
        let name: DbName = "a.db".parse().unwrap();
        let mut made = rusqlite::Connection::open_in_memory().unwrap();
        made.execute_batch("PRAGMA page_size=4096; PRAGMA user_version=1")
            .unwrap();
        let fetched = record(Pos::ZERO, &made.serialize("main").unwrap());
        let end = fetched.meta.post_pos();
        let sink = FetchSink {
            sink: super::super::StoreSink::new(ports(tmp.path())),
            wanted: [(name.clone(), end)].into(),
            stream: tokio::sync::watch::Sender::new(litefs_protocol::takeover::Stream::CaughtUp),
        };
        let batch = Batch {
            sender_epoch: 1,
            wants: Wants::default(),
            records: vec![fetched],
        };
        let applied = sink.apply(&name, batch).unwrap();
        assert_eq!((applied.pos, applied.durable), (end, end));
    }
}
