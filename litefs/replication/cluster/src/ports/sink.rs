//! The replica's side: applies a stream to the store, unless its epoch is over.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use litefs_ltx::{PageSize, Pgno, Pos, Txid};
use litefs_mutation::mutated;
use parking_lot::Mutex;

use super::{Epochs, Ports};
use litefs_base::observations::span_ms;
use litefs_base::{DatabaseFilter, DbName, Permissions, chain};
use litefs_db::log::Error as LogError;
use litefs_db::packed::unpack_alone;
use litefs_db::range::Upstream;
use litefs_db::range::{Applied, LtxRange, SnapshotStart};
use litefs_db::{Db, DbError, Ended, IncomingSnapshot, NodeContext};
use litefs_store::Store;
use litefs_stream::{Batch, Milestone, PrimaryInfo, Sink, SinkError, SnapshotWriter};
use litefs_types::observation::What;

/// Writes the data that a replica receives from its primary into the store.
pub struct StoreSink {
    ports: Arc<Ports>,
    node: Arc<NodeContext>,
    store: Arc<Store>,
    epochs: Arc<Epochs>,
    sender: Sender,
    /// The sender's epochs of each database. A leaf lock.
    upstreams: Mutex<HashMap<DbName, Arc<Upstream>>>,
    /// Where the primary's histories have been, as it said before the snapshots that are to come.
    histories: Mutex<HashMap<DbName, Vec<Milestone>>>,
    /// Snapshots that were broken off.
    paused: Arc<Paused>,
    /// There is a database that the primary has not heard of.
    has_own: AtomicBool,
    /// The name of the primary, until this node has caught up with it.
    behind: Mutex<Option<String>>,
    /// The epoch with which this node has last caught up.
    caught_up_epoch: AtomicU64,
    /// The databases that the primary no longer gates, while they may show a lost commit here.
    /// Their gates stay on until they have its history. Order: before the locks of a database.
    ungated: Mutex<HashSet<DbName>>,
    /// Held while a large batch is applied and memory is short. Order: before `Epochs::seen`.
    large: Mutex<()>,
}

/// The kind of node that a stream comes from.
#[derive(Debug, Clone, Copy)]
enum Sender {
    Primary,
    /// A node that answers the winner of an election. Its history need not be that of its epoch.
    Fenced,
}

impl Sender {
    /// Tells a gated database that it has the sender's history up to `pos` (INV-GATE-1).
    fn has_sent(self, db: &Db, epoch: u64, pos: Pos) -> Result<(), DbError> {
        match self {
            Sender::Primary => db.replica().joined(epoch, pos),
            Sender::Fenced => db.replica().show_all(),
        }
    }
}

/// A stream that comes back within this time is not worth an observation.
const RECONNECT_MS: u32 = 1500;

/// How long a worker waits for files, before the other databases get it.
const PLACING: std::time::Duration = std::time::Duration::from_secs(1);
/// A batch of more bytes counts as large.
const LARGE_LEN: usize = 128 << 10;
/// How long it waits for another one. A stuck database must not stop the others.
const TURN: std::time::Duration = std::time::Duration::from_secs(1);

type Paused = Mutex<HashMap<DbName, IncomingSnapshot>>;

impl StoreSink {
    pub fn new(ports: Arc<Ports>) -> Arc<StoreSink> {
        StoreSink::of(ports, Arc::default(), Sender::Primary)
    }

    fn of(ports: Arc<Ports>, paused: Arc<Paused>, sender: Sender) -> Arc<StoreSink> {
        Arc::new(StoreSink {
            node: ports.node.clone(),
            store: ports.store.clone(),
            epochs: ports.epochs.clone(),
            ports,
            sender,
            upstreams: Mutex::default(),
            histories: Mutex::default(),
            paused,
            has_own: AtomicBool::new(false),
            behind: Mutex::default(),
            caught_up_epoch: AtomicU64::new(0),
            ungated: Mutex::default(),
            large: Mutex::default(),
        })
    }

    /// Tells the records of incidents that this node has caught up, unless it has only reconnected.
    fn observe_catching_up(&self, primary: String) {
        let epoch = self.epochs.followed.load(Ordering::Acquire);
        let stale_ms = self.ports.lag.current_ms_ago().map(span_ms);
        let is_new = self.caught_up_epoch.swap(epoch, Ordering::AcqRel) != epoch;
        if is_new || stale_ms.is_none_or(|ms| ms >= RECONNECT_MS) {
            let what = What::Followed {
                epoch,
                primary,
                stale_ms,
            };
            self.node.hooks.observations.note(what);
        }
    }

    /// Switches off the gates of those `ungated` databases that have the primary's history now.
    fn end_gates(&self, has_history: impl Fn(&DbName) -> bool) {
        let end = |name: &DbName| {
            let db = self.store.get(name.as_str());
            // After a failure of the disk, the next heartbeat tries again.
            db.is_none_or(|db| db.replica().set_gated(false).is_ok())
        };
        (self.ungated.lock()).retain(|name| !(has_history(name) && end(name)));
    }

    /// Returns whether the volume can hold a database of this length, and the files made of it.
    fn admits(&self, name: &DbName, len: u64, logged_to: Option<Txid>) -> bool {
        !name.is_files()
            || (self.node.placed_files()).is_none_or(|files| files.admit_table(len, logged_to))
    }

    /// Returns a sink for the fetch of a takeover. Its sender is no primary.
    pub(crate) fn for_fetch(&self) -> Arc<StoreSink> {
        StoreSink::of(self.ports.clone(), self.paused.clone(), Sender::Fenced)
    }

    /// Returns a database that the primary sends, behind its gate if it has one. The caller holds
    /// the guard from `Epochs::check`.
    fn db(&self, name: &DbName) -> Result<Arc<Db>, SinkError> {
        if self.store.has_broken() && self.store.why_broken(name.as_str()).is_some() {
            let opened = self.store.open_broken(name);
            opened.map_err(|e| sink_error(name, e))?;
            if !self.store.has_broken() {
                let noted = self.ports.data_dir.begin_session(false, true);
                noted.map_err(|e| SinkError::Invalid(format!("{name}: {e:#}")))?;
            }
        }
        let (node, store) = (&self.node, &self.store);
        let db = store.get_or_create(name).map_err(|e| sink_error(name, e))?;
        let upstream = self.upstreams.lock().get(name).cloned();
        upstream.inspect(|it| db.history().set_upstream(it.clone()));
        let told = match self.sender {
            Sender::Primary => node.gates().told.lock().get(name).copied(),
            Sender::Fenced => node.is_gated(name).then_some((0, Pos::ZERO)),
        };
        if let Some((epoch, confirmed)) = told {
            db.status().switch_gate_on();
            db.gate().tell(epoch, confirmed);
            db.gate().keep_on().map_err(|e| sink_error(name, e))?;
        }
        Ok(db)
    }
}

fn sink_error(db: &DbName, error: DbError) -> SinkError {
    match error {
        DbError::PosMismatch { have, want } => SinkError::PosMismatch { have, want },
        _ if error.is_invalid() => SinkError::Invalid(format!("{db}: {}", chain(&error))),
        DbError::Io { what, path, source } => SinkError::Io {
            what: format!("{db}: {what} {}", path.display()),
            source,
        },
        DbError::Log {
            source: LogError::Io { step, path, source },
            ..
        } => SinkError::Io {
            what: format!("{db}: {step} {}", path.display()),
            source,
        },
        other => {
            let source = std::io::Error::from_raw_os_error(other.errno());
            SinkError::Io {
                what: format!("{db}: {}", chain(&other)),
                source,
            }
        }
    }
}

impl Sink for StoreSink {
    fn cluster_id(&self) -> Option<String> {
        self.ports.cluster_id()
    }

    fn adopt_cluster_id(&self, id: &str) -> Result<(), SinkError> {
        self.ports.adopt_cluster_id(id)
    }

    fn node_id(&self) -> u64 {
        self.node.node_id
    }

    fn epoch(&self) -> u64 {
        self.ports.newest_epoch()
    }

    fn observe_epoch(&self, epoch: u64) -> Result<(), SinkError> {
        self.ports.observe_epoch(epoch)
    }

    fn positions(&self) -> Vec<(DbName, Pos)> {
        // The next primary may have another history, so the queues end here (INV-GATE-4).
        for db in self.store.all() {
            if let Err(error) = db.replica().show_all() {
                tracing::warn!(db = %db.name(), error = chain(&error), "the files are behind the log");
            }
        }
        self.ports.positions()
    }

    fn has_files(&self, sender_epoch: u64, pos: Pos, has_arrived: bool) -> Result<bool, SinkError> {
        if mutated!(RowsOvertake) {
            return Ok(true);
        }
        let epoch = self.epochs.check(sender_epoch)?;
        let Some(db) = self.store.files_db() else {
            return Ok(has_arrived); // it was removed
        };
        if !has_arrived && db.log().end_pos() != pos {
            return Ok(false);
        }
        let shown = match db.pos().txid < pos.txid {
            true => db.replica().show_all(),
            false => Ok(()),
        };
        (shown.and_then(|()| db.sync_log())).map_err(|e| sink_error(db.name(), e))?;
        drop(epoch); // a fence must not wait for a large file
        let placed = self.node.placed_files();
        Ok(placed.is_none_or(|files| files.wait_for(pos.txid, PLACING)))
    }

    fn has_gated(&self) -> bool {
        self.node.gates().is_any_on()
    }

    fn set_gated(
        &self,
        name: &DbName,
        sender_epoch: u64,
        is_on: bool,
    ) -> Result<Applied, SinkError> {
        let _epoch = self.epochs.check(sender_epoch)?;
        let told = &self.node.gates().told;
        match is_on {
            true => told.lock().insert(name.clone(), (0, Pos::ZERO)),
            false => told.lock().remove(name),
        };
        if !is_on && (self.store.get(name.as_str())).is_none_or(|db| !db.gate().is_on()) {
            return Ok(self.applied(name));
        }
        let db = self.db(name)?;
        let mut ungated = self.ungated.lock();
        if !is_on && db.gate().may_differ_from(sender_epoch) {
            ungated.insert(name.clone());
            return Ok(db.status().applied());
        }
        ungated.remove(name);
        drop(ungated);
        (db.replica().set_gated(is_on)).map_err(|e| sink_error(name, e))?;
        Ok(db.status().applied())
    }

    fn confirmed(&self, name: &DbName, sender_epoch: u64, pos: Pos) -> Result<Applied, SinkError> {
        let _epoch = self.epochs.check(sender_epoch)?;
        let told = &self.node.gates().told;
        told.lock().insert(name.clone(), (sender_epoch, pos));
        let db = self.db(name)?;
        db.replica().tell_descent();
        (db.replica().show_confirmed()).map_err(|e| sink_error(name, e))?;
        Ok(db.status().applied())
    }

    fn hear_confirmed(&self, name: &DbName, upstream: &Arc<Upstream>, pos: Pos) {
        self.node.gates().heard.confirm(name, upstream, pos.txid);
    }

    fn offered(&self, name: &DbName, sender_epoch: u64, offer: Pos) -> Result<Applied, SinkError> {
        let _epoch = self.epochs.check(sender_epoch)?;
        let heard = &self.node.gates().heard;
        heard.has_offer.store(true, Ordering::Release);
        let Some(db) = self.store.get(name.as_str()) else {
            return Ok(self.applied(name));
        };
        // The offer must not enter `Gates::told`, which is believed for records that are only
        // logged.
        let durable = db.status().applied().durable;
        if let Some(txid) = db.gate().take_offer(sender_epoch, offer, durable) {
            (db.replica().show_confirmed()).map_err(|e| sink_error(name, e))?;
            let upstream = self.upstreams.lock().get(name).cloned();
            if let Some(upstream) = upstream.filter(|it| it.epoch == sender_epoch) {
                heard.confirm(name, &upstream, txid);
            }
        }
        Ok(db.status().applied())
    }

    fn is_twin(&self, name: &DbName, upstream: &Arc<Upstream>) -> Result<bool, SinkError> {
        let _epoch = self.epochs.check(upstream.epoch)?;
        (self.upstreams.lock()).insert(name.clone(), upstream.clone());
        let db = self.store.get(name.as_str());
        // The stream asks this as soon as it names a database.
        if db.as_ref().is_none_or(|db| db.published().page_count == 0) {
            self.node.hooks.emptiness.named(name, Instant::now());
        }
        let Some(db) = db.filter(|_| !self.node.is_primary()) else {
            return Ok(false);
        };
        db.history().set_upstream(upstream.clone());
        let is_twin = db.replica().check_descent();
        self.node.hub.changed.notify(); // a borrower waits for this comparison
        if is_twin {
            tracing::info!(db = %name, pos = %db.pos(), "the last commit of this node is not in the sender's history");
        }
        Ok(is_twin)
    }

    fn take_new_damage(&self) -> bool {
        self.node.role.has_new_damage.swap(false, Ordering::AcqRel)
    }

    fn notice(&self, text: &str) -> Result<(), String> {
        self.ports.admission().hear(text)
    }

    fn asked_for_pages(&self) {
        let repairs = &self.node.hooks.repairs;
        repairs.is_asked.store(true, Ordering::Release);
        repairs.wake.notify_one();
    }

    fn filter(&self) -> DatabaseFilter {
        self.ports.filter.clone()
    }

    fn apply(&self, name: &DbName, batch: Batch) -> Result<Applied, SinkError> {
        let is_large = batch.records.iter().map(|it| it.ltx.len()).sum::<usize>() > LARGE_LEN;
        // Each needs copies of its pages, and each thread's allocator keeps what it has freed.
        let turn = (is_large && self.node.memory.is_short()).then(|| self.large.try_lock_for(TURN));
        if turn.is_some() {
            litefs_base::memory::give_back();
        }
        let _epoch = self.epochs.check(batch.sender_epoch)?;
        let db = self.db(name)?;
        let end = batch
            .records
            .last()
            .map_or(Pos::ZERO, |last| last.meta.post_pos());
        let page_count = batch.records.iter().map(|it| it.meta.commit).max();
        let len = u64::from(page_count.unwrap_or(0)) * u64::from(db.published().page_size);
        if !self.admits(name, len, Some(end.txid)) {
            // The log leads through a state that does not fit. A snapshot skips it, once files
            // have been removed.
            return Err(SinkError::PosMismatch {
                have: db.logged_pos(),
                want: end,
            });
        }
        db.unpack_and_apply(&batch.records, batch.sender_epoch, batch.wants)
            .and_then(|()| self.sender.has_sent(&db, batch.sender_epoch, end))
            .map_err(|e| sink_error(name, e))?;
        // Many databases that catch up would each fill their caches before the maintenance comes.
        if is_large {
            db.maintenance().release_buffers();
        }
        if db.gate().is_on() && !db.gate().may_differ_from(batch.sender_epoch) {
            self.end_gates(|it| it == name);
        }
        Ok(db.status().applied())
    }

    fn drop_db(&self, name: &DbName, sender_epoch: u64, at: Pos) -> Result<Applied, SinkError> {
        let _epoch = self.epochs.check(sender_epoch)?;
        self.paused.lock().remove(name);
        let ended = Ended {
            pos: at,
            epoch: sender_epoch,
            when_ms: litefs_base::clock::wall_ms(),
        };
        let noted = self.store.note_ended(&[(name.clone(), ended)]);
        noted.map_err(|e| sink_error(name, e))?;
        if self.store.ended(name).is_some() {
            return Ok(Applied {
                pos: at,
                durable: at,
            });
        }
        let db = self.db(name)?;
        db.replica()
            .apply_drop(at, sender_epoch)
            .and_then(|()| self.sender.has_sent(&db, sender_epoch, at))
            .map_err(|e| sink_error(name, e))?;
        Ok(db.status().applied())
    }

    fn decided(
        &self,
        name: &DbName,
        sender_epoch: u64,
        hidden: Pos,
        took_place: bool,
    ) -> Result<Applied, SinkError> {
        let _epoch = self.epochs.check(sender_epoch)?;
        let Some(db) = self.store.get(name.as_str()) else {
            return Ok(Applied::default());
        };
        db.replica()
            .decided(hidden, took_place, Some(sender_epoch))
            .map_err(|e| sink_error(name, e))?;
        Ok(db.status().applied())
    }

    fn set_permissions(
        &self,
        name: &DbName,
        sender_epoch: u64,
        permissions: Permissions,
    ) -> Result<(), SinkError> {
        let _epoch = self.epochs.check(sender_epoch)?;
        let db = self.db(name)?;
        (db.files()
            .set_permissions(permissions, db.published().page_count > 0))
        .map_err(|e| sink_error(name, e))
    }

    fn settle_unknown(&self, name: &DbName) -> Result<bool, SinkError> {
        let epoch = self.epochs.followed.load(Ordering::Acquire);
        let _epoch = self.epochs.check(epoch)?;
        let gated = (self.store.get(name.as_str())).filter(|db| db.gate().is_on());
        let is_removed = gated.map_or(Ok(false), |db| {
            db.replica().remove_if_never_confirmed(epoch)
        });
        let is_removed = is_removed.map_err(|e| sink_error(name, e))?;
        if !is_removed {
            self.unknown_to_primary(name);
        }
        Ok(is_removed)
    }

    fn unknown_to_primary(&self, name: &DbName) {
        tracing::warn!(db = %name, "the primary has never heard of this database; it is kept here as it is");
        self.has_own.store(true, Ordering::Release);
    }

    fn page_checksums(&self, name: &DbName) -> Result<Option<Vec<u64>>, SinkError> {
        let Some(db) = self.store.get(name.as_str()) else {
            return Ok(None);
        };
        db.replica().show_all().map_err(|e| sink_error(name, e))?;
        let (_, mut sums) = db.checksums();
        let mut paused = self.paused.lock();
        match paused.get(name) {
            Some(writer) if writer.is_of_use() => sums = writer.offer(sums),
            _ => drop(paused.remove(name)),
        }
        Ok((sums.page_count() > 0).then(|| sums.to_raw()))
    }

    fn resume_point(&self, name: &DbName) -> Option<(Pos, Pgno)> {
        self.paused.lock().get(name)?.resume_point()
    }

    fn history(&self, name: &DbName, milestones: &[Milestone]) {
        self.histories
            .lock()
            .insert(name.clone(), milestones.to_vec());
    }

    fn begin_snapshot(
        &self,
        name: &DbName,
        s: SnapshotStart,
    ) -> Result<Box<dyn SnapshotWriter>, SinkError> {
        let epoch = self.epochs.check(s.sender_epoch)?;
        let db = self.db(name)?;
        drop(epoch);
        let len = u64::from(s.page_count) * u64::from(s.page_size);
        if !self.admits(name, len, None) {
            return Err(SinkError::Io {
                what: "the volume is too small for the replicated files".to_owned(),
                source: std::io::ErrorKind::StorageFull.into(),
            });
        }
        db.leave_out_of_marks();
        let page_size = PageSize::new(s.page_size).ok_or_else(|| {
            SinkError::Invalid(format!("{name}: page size {} in a snapshot", s.page_size))
        })?;
        let paused = self
            .paused
            .lock()
            .remove(name)
            .filter(|writer| writer.is_continued_by(&s));
        let history = self.histories.lock().remove(name).unwrap_or_default();
        let writer = match paused {
            Some(mut writer) => {
                writer.resumed(&s, history);
                writer
            }
            _ if s.next > Pgno::ONE => {
                return Err(SinkError::Invalid(format!(
                    "{name}: no snapshot to resume at page {}",
                    s.next
                )));
            }
            _ => IncomingSnapshot::begin(db.clone(), &s, page_size, history)
                .map_err(|e| sink_error(name, e))?,
        };
        tracing::info!(db = %name, start = %s.start, pages = s.page_count, difference = s.is_delta, next = %s.next, "snapshot begins");
        Ok(Box::new(Writer {
            node: self.node.clone(),
            epochs: self.epochs.clone(),
            paused: self.paused.clone(),
            sender: self.sender,
            sender_epoch: s.sender_epoch,
            db,
            writer: Some(writer),
        }))
    }

    fn applied(&self, name: &DbName) -> Applied {
        let Some(db) = self.store.get(name.as_str()) else {
            let ended = self.store.ended(name).map(|ended| ended.pos);
            return ended.map_or_else(Applied::default, |pos| Applied { pos, durable: pos });
        };
        // A pending commit may already be here, with no later record to trigger its
        // acknowledgement. Commits do not wait for a node without a vote, which never learns the
        // settings.
        if self.node.role.is_candidate
            && self.node.commit_wait_of(name).is_some()
            && let Err(error) = db.replica().sync_applied()
        {
            tracing::warn!(db = %name, error = chain(&error), "not acknowledged as being on disk");
        }
        db.status().applied()
    }

    fn heartbeat(&self, primary_ms: i64, caught_up: bool) {
        let primary = self.behind.lock().take_if(|_| caught_up);
        if let Some(primary) = primary {
            self.observe_catching_up(primary);
        }
        self.ports.lag.heard(primary_ms, caught_up);
        (self.node.hooks.emptiness).heard(primary_ms, caught_up, Instant::now());
        if caught_up {
            self.ports.admission().caught_up(primary_ms);
            self.end_gates(|_| true);
            // The primary may later create a database with the name of one that only this node has.
            if !self.has_own.load(Ordering::Acquire)
                && self.node.role.was_primary.swap(false, Ordering::AcqRel)
                && let Err(error) = self.ports.data_dir.set_was_primary(false)
            {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "cannot forget that this node was primary"
                );
            }
            (self.epochs).accept_soon(self.epochs.followed.load(Ordering::Acquire));
            (self.ports.ready).send_if_modified(|ready| !std::mem::replace(ready, true));
        }
    }

    fn connected(&self, primary: &PrimaryInfo) {
        self.ports.admission().stream_changed();
        self.has_own.store(false, Ordering::Release);
        self.node.hooks.emptiness.connected(self.filter());
        self.node.gates().told.lock().clear();
        (self.node.gates().heard.has_offer).store(false, Ordering::Release);
        self.ungated.lock().clear();
        *self.ports.opening.lock() = None;
        self.node.hooks.observations.await_commit(None);
        *self.behind.lock() = Some(primary.hostname.clone());
        self.epochs.followed.store(primary.epoch, Ordering::Release);
        self.ports.is_connected.store(true, Ordering::Release);
        self.ports.lag.set_primary(Some(primary.hostname.clone()));
        self.ports.announce(|known| {
            if known.here_in.is_none() {
                known.followed = Some(primary.hostname.clone());
            }
        });
        self.node.invalidate_name(".primary".as_ref());
        self.node.hooks.repairs.wake.notify_one();
        tracing::info!(primary = %primary.hostname, epoch = primary.epoch, "following the primary");
    }

    fn disconnected(&self) {
        self.ports.admission().stream_changed();
        self.ports.is_connected.store(false, Ordering::Release);
    }
}

struct Writer {
    node: Arc<NodeContext>,
    epochs: Arc<Epochs>,
    paused: Arc<Paused>,
    sender: Sender,
    sender_epoch: u64,
    db: Arc<Db>,
    writer: Option<IncomingSnapshot>,
}

impl SnapshotWriter for Writer {
    fn pages(&mut self, pages: Vec<(Pgno, Bytes)>) -> Result<(), SinkError> {
        let Some(writer) = &mut self.writer else {
            return Ok(());
        };
        writer
            .pages(&pages)
            .map_err(|e| sink_error(self.db.name(), e))
    }

    fn records(&mut self, records: Vec<LtxRange>) -> Result<(), SinkError> {
        if let Some(writer) = &mut self.writer {
            // One at a time: a packed record may have a hundred times its bytes.
            for record in records {
                let written = unpack_alone(record)
                    .map_err(DbError::from)
                    .and_then(|record| writer.records(vec![record]));
                written.map_err(|e| sink_error(self.db.name(), e))?;
            }
        }
        Ok(())
    }

    fn finish(mut self: Box<Self>, end: Pos) -> Result<Applied, SinkError> {
        let name = self.db.name().clone();
        let _epoch = self.epochs.check(self.sender_epoch)?;
        if let Some(writer) = self.writer.take() {
            let taken = writer.taken_count();
            let placed = self.node.placed_files().filter(|_| name.is_files());
            placed.iter().for_each(|files| files.forget_position(true));
            let pos = writer.finish(end);
            placed.iter().for_each(|files| files.forget_position(false));
            let pos = pos.map_err(|e| sink_error(&name, e))?;
            (self.sender.has_sent(&self.db, self.sender_epoch, pos))
                .map_err(|e| sink_error(&name, e))?;
            tracing::info!(db = %name, %pos, taken, "snapshot is in place");
        }
        Ok(self.db.status().applied())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Some(writer) = self.writer.take()
            && writer.is_of_use()
        {
            self.paused.lock().insert(self.db.name().clone(), writer);
        }
    }
}
