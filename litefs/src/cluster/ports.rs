//! Connects the store to replication: the source on a primary, and the sink on a replica.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use ltx::{PageSize, Pgno, Pos};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::watch;

use super::decide::epochs;
use super::decide::history::{self, Lead};
use crate::base::files::with_suffix;
use crate::base::lag::Lag;
use crate::base::{Changes, DatabaseFilter, DbName, chain};
use crate::db::log::{Error as LogError, ReadAfter};
use crate::db::range::{Applied, LtxRange, SnapshotStart, Wants};
use crate::db::{
    Db, DbError, Ended, IncomingSnapshot, NodeContext, OutgoingSnapshot, record_from_log,
};
use crate::replication::{
    Batch, Fetch, Milestone, PrimaryInfo, Sink, SinkError, SnapshotReader, SnapshotRequest,
    SnapshotWriter, Source, SourceError,
};
use crate::store::Store;
use crate::store::data_dir::DataDir;

/// The store of this node behind both ports.
pub(crate) struct Ports {
    pub(crate) this: Weak<Ports>,
    pub(crate) dialer: crate::net::Dialer,
    pub(crate) node: Arc<NodeContext>,
    pub(crate) store: Arc<Store>,
    pub(crate) lag: Arc<Lag>,
    pub(crate) data_dir: DataDir,
    pub(crate) cluster_id: Mutex<Option<String>>,
    /// Highest epoch seen. Whoever takes something from a primary holds it for reading until that is done, so that nothing
    /// of an older tenure comes in once a higher one is seen.
    pub(crate) seen_epoch: RwLock<u64>,
    /// Tenure of the primary that is followed.
    pub(crate) followed_epoch: AtomicU64,
    /// Newest tenure of which this node has, on disk, all that its primary began with.
    pub(crate) accepted_epoch: Arc<AtomicU64>,
    pub(crate) is_accepting: Arc<AtomicBool>,
    /// Tells of each tenure that is accepted.
    pub(crate) acceptance: watch::Sender<u64>,
    /// Databases to follow.
    pub(crate) filter: DatabaseFilter,
    /// Where the primary's histories have been, as it said before the page copies that are to come.
    pub(crate) histories: Mutex<HashMap<DbName, Vec<Milestone>>>,
    /// Page copies that were broken off.
    pub(crate) paused: Mutex<HashMap<DbName, IncomingSnapshot>>,
    /// There is a database that the primary has not heard of.
    pub(crate) has_own: AtomicBool,
    /// Whether the node has had everything its primary had, once.
    pub(crate) ready: watch::Sender<bool>,
    pub(crate) is_connected: AtomicBool,
    /// Who is primary, for those who want to be told.
    pub(crate) role: watch::Sender<RoleNow>,
    /// How often this node became primary, or ceased to be.
    pub(crate) role_changes: AtomicU64,
}

/// Who is primary, as this node knows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RoleNow {
    pub(crate) is_primary: bool,
    /// Host name of another node that is followed.
    pub(crate) followed: Option<String>,
    /// Newest tenure heard of.
    pub(crate) epoch: u64,
}

impl Ports {
    /// Tells of a change.
    pub(crate) fn change_role(&self, change: impl FnOnce(&mut RoleNow)) {
        self.role.send_if_modified(|role| {
            let before = role.clone();
            change(role);
            if before.is_primary != role.is_primary {
                self.role_changes.fetch_add(1, Ordering::Relaxed);
            }
            before != *role
        });
    }

    /// Returns the databases whose commits should wait and do not: programs opened their WALs before that was decided, and
    /// have kept them open since.
    pub(crate) fn unheld(&self) -> Vec<String> {
        let is_unheld = |db: &Arc<Db>| {
            let wal = with_suffix(std::path::Path::new(db.name().as_str()), "-wal");
            self.node.gate_of(db.name()).is_some() && self.node.is_passed_through(&wal)
        };
        let unheld = self.store.all().into_iter().filter(is_unheld);
        unheld.map(|db| db.name().to_string()).collect()
    }

    /// Says so in the log.
    pub(crate) fn warn_of_unheld(&self) {
        let unheld = self.unheld();
        if !unheld.is_empty() {
            tracing::warn!(
                databases = unheld.join(", "),
                "commits of programs that already had these databases open do not wait for other \
                 nodes: restart all of these programs, or have them all reopen the databases"
            );
        }
    }

    /// Returns where a database is, with what readers do not see yet; one that was removed long ago
    /// is where it ended.
    pub(crate) fn logged_pos(&self, name: &DbName) -> Pos {
        match self.store.get(name.as_str()) {
            Some(db) => db.logged_pos(),
            None => self.store.ended(name).map_or(Pos::ZERO, |ended| ended.pos),
        }
    }

    /// Returns a database that the primary sends; who calls has checked its epoch, and holds that.
    fn db(&self, name: &DbName) -> Result<Arc<Db>, SinkError> {
        if self.store.has_broken() && self.store.why_broken(name.as_str()).is_some() {
            let opened = self.store.open_broken(name);
            opened.map_err(|e| sink_error(name, e))?;
            if !self.store.has_broken() {
                let noted = self.data_dir.begin_session(false, true);
                noted.map_err(|e| SinkError::Invalid(format!("{name}: {e:#}")))?;
            }
        }
        self.store
            .get_or_create(name)
            .map_err(|e| sink_error(name, e))
    }

    /// Returns the newest epoch that this node has seen. It waits for nobody: while a copy is put in place, who is about to note a
    /// newer one waits for that, and everybody who asks in turn for him.
    pub(crate) fn newest_epoch(&self) -> u64 {
        *self.seen_epoch.read_recursive()
    }

    fn check_epoch(&self, sent: u64) -> Result<RwLockReadGuard<'_, u64>, SinkError> {
        let seen = self.seen_epoch.read();
        match epochs::may_take(sent, *seen) {
            true => Ok(seen),
            false => Err(SinkError::StaleEpoch { sent, seen: *seen }),
        }
    }

    /// Notes on disk that this node has all that the primary of a tenure began with, unless it has seen a newer one.
    ///
    /// # Errors
    /// Disk.
    pub(crate) fn accept_epoch(&self, epoch: u64) -> anyhow::Result<bool> {
        crate::base::parallel::try_each(&self.store.all(), |db| db.sync_log())?;
        // Keep this lock until the epoch is on disk. A fenced node has already reported the epoch
        // that it accepted, and the answer must stay true.
        let seen = self.seen_epoch.read();
        if !epochs::may_accept(epoch, *seen) {
            return Ok(false);
        }
        self.data_dir.set_accepted_epoch(epoch)?;
        self.accepted_epoch.fetch_max(epoch, Ordering::AcqRel);
        Ok(true)
    }

    /// Does so once, away from the stream, which waits for no disk.
    fn accept_soon(&self, epoch: u64) {
        let accepted = self.accepted_epoch.load(Ordering::Acquire);
        if accepted == epoch {
            // Before a restart, perhaps, and the primary has not heard of it.
            self.tell_accepted(epoch);
        }
        if accepted >= epoch || self.is_accepting.swap(true, Ordering::AcqRel) {
            return;
        }
        let this = self.this.clone();
        tokio::task::spawn_blocking(move || {
            let Some(this) = this.upgrade() else { return };
            match this.accept_epoch(epoch) {
                Ok(true) => this.tell_accepted(epoch),
                Ok(false) => {}
                Err(error) => {
                    let error = format!("{error:#}");
                    tracing::warn!(epoch, error, "cannot record that this node has caught up");
                }
            }
            this.is_accepting.store(false, Ordering::Release);
        });
    }

    fn tell_accepted(&self, epoch: u64) {
        self.acceptance
            .send_if_modified(|told| std::mem::replace(told, epoch) != epoch);
    }
}

fn source_error(db: &DbName, error: DbError) -> SourceError {
    match error {
        DbError::Io { what, path, source } => SourceError::Io {
            what: format!("{db}: {what} {}", path.display()),
            source,
        },
        other => SourceError::Corrupt(format!("{db}: {}", chain(&other))),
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

impl Source for Ports {
    fn cluster_id(&self) -> String {
        self.cluster_id.lock().clone().unwrap_or_default()
    }

    fn node_id(&self) -> u64 {
        self.node.node_id
    }

    fn epoch(&self) -> Option<u64> {
        self.node
            .is_primary()
            .then(|| self.node.role.epoch.load(Ordering::Acquire))
    }

    fn databases(&self) -> Vec<(DbName, Pos)> {
        let all = self.store.all();
        let all = all.iter().map(|db| (db.name().clone(), db.logged_pos()));
        all.filter(|(_, pos)| pos.txid.0 > 0).collect()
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
        if lead == Lead::Level {
            return Ok(Fetch::UpToDate);
        }
        if db.published().page_count == 0 && db.pos() == end {
            return Ok(Fetch::Dropped { at: end });
        }
        let snapshot = |why: String| Ok(Fetch::NeedSnapshot { why });
        if lead == Lead::Copy {
            return snapshot(format!(
                "replica is at {after}, which is not in the history that ends at {end}"
            ));
        }
        let read = db.log().read_after(after.txid, max_bytes);
        match read.map_err(|e| SourceError::Corrupt(format!("{name}: {}", chain(&e))))? {
            ReadAfter::Records(records) => {
                let Some(first) = records.first() else {
                    return Ok(Fetch::UpToDate);
                };
                if !history::joins(after, first.meta.pre_apply_pos()) {
                    return snapshot(format!(
                        "replica is at {after}, which is not in this history"
                    ));
                }
                // A compacted range does not say of which tenure it is; that of the last is known all the same.
                let last = db.log().end().filter(|last| last.max_txid == end.txid);
                let records = records
                    .into_iter()
                    .map(|mut r| {
                        if let Some(last) = last.filter(|last| last.max_txid == r.meta.max_txid) {
                            r.meta.epoch = r.meta.epoch.max(last.epoch);
                        }
                        LtxRange {
                            meta: record_from_log(&r.meta),
                            ltx: r.ltx,
                        }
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

    fn open_snapshot(
        &self,
        name: &DbName,
        request: SnapshotRequest,
    ) -> Result<Box<dyn SnapshotReader>, SourceError> {
        let db = self
            .store
            .get(name.as_str())
            .ok_or_else(|| SourceError::NotFound(name.clone()))?;
        if db.unconfirmed_pos() == Some(request.replica_at) {
            // Nobody shows what no majority has; and the copy must not take the replica back (INV-HIDE-4).
            let shown = db.decided(request.replica_at, true, None);
            shown.map_err(|e| source_error(name, e))?;
        }
        let have = request.have.unwrap_or_default();
        let reader =
            OutgoingSnapshot::open(db.clone(), have, request.resume_at, request.replica_at)
                .map_err(|e| source_error(name, e))?;
        Ok(Box::new(Reader {
            name: name.clone(),
            node: self.node.clone(),
            db,
            reader,
            first_pass: true,
        }))
    }

    fn wants(&self, db: &DbName) -> Wants {
        let gate = self.node.gate_of(db);
        Wants {
            // A commit in doubt is synced also if the durability has changed since.
            sync: gate.is_some() || self.node.role.has_doubts.load(Ordering::Acquire),
            hides_last: gate.is_some_and(|gate| gate.hides(db)),
        }
    }

    fn decided(&self, name: &DbName, hidden: Pos) -> Option<bool> {
        let db = self.store.get(name.as_str())?;
        let end = db.log().end_pos();
        match self.node.gate_of(name) {
            _ if hidden.txid < end.txid => None, // what follows says so
            // While a log that could not be synced is opened again, it may lack its end for a moment.
            _ if hidden != end => (end == db.logged_pos()).then_some(false),
            Some(gate) => gate.has(&db, end).then_some(true),
            None => Some(true),
        }
    }

    fn now_ms(&self) -> i64 {
        crate::base::clock::wall_ms()
    }
}

/// How long the end of a page copy waits until a majority has it: who takes the copy shows it at once, and may be one of those who are
/// missing.
const DECIDED_WAIT: Duration = Duration::from_millis(100);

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
        let until = Instant::now() + DECIDED_WAIT;
        let is_undecided = || {
            let gate = self.node.gate_of(&self.name);
            let gate = gate.filter(|gate| self.node.is_primary() && gate.hides(&self.name));
            // What follows it says that it is.
            gate.is_some_and(|gate| self.db.log().end_pos() == end && !gate.has(&self.db, end))
        };
        while is_undecided() && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(end)
    }
}

impl Sink for Ports {
    fn cluster_id(&self) -> Option<String> {
        self.cluster_id.lock().clone()
    }

    fn adopt_cluster_id(&self, id: &str) -> Result<(), SinkError> {
        self.data_dir
            .set_cluster_id(id)
            .map_err(|e| SinkError::Io {
                what: format!("{e:#}"),
                source: std::io::Error::other("cluster id"),
            })?;
        *self.cluster_id.lock() = Some(id.to_owned());
        Ok(())
    }

    fn node_id(&self) -> u64 {
        self.node.node_id
    }

    fn epoch(&self) -> u64 {
        self.newest_epoch()
    }

    fn observe_epoch(&self, epoch: u64) -> Result<(), SinkError> {
        if *self.check_epoch(epoch)? == epoch {
            return Ok(());
        }
        let mut seen = self.seen_epoch.write();
        if !epochs::may_take(epoch, *seen) {
            return Err(SinkError::StaleEpoch {
                sent: epoch,
                seen: *seen,
            });
        }
        if epoch > *seen {
            self.data_dir.set_epoch(epoch).map_err(|e| SinkError::Io {
                what: format!("{e:#}"),
                source: std::io::Error::other("epoch"),
            })?;
            *seen = epoch;
            self.change_role(|role| role.epoch = role.epoch.max(epoch));
        }
        Ok(())
    }

    fn positions(&self) -> Vec<(DbName, Pos)> {
        self.store
            .all()
            .iter()
            .map(|db| (db.name().clone(), db.pos_to_follow_from()))
            .filter(|(_, pos)| pos.txid.0 > 0)
            .collect()
    }

    fn take_new_damage(&self) -> bool {
        self.node.role.has_new_damage.swap(false, Ordering::AcqRel)
    }

    fn filter(&self) -> DatabaseFilter {
        self.filter.clone()
    }

    fn apply(&self, name: &DbName, batch: Batch) -> Result<Applied, SinkError> {
        let _epoch = self.check_epoch(batch.sender_epoch)?;
        let db = self.db(name)?;
        db.apply(&batch.records, batch.sender_epoch, batch.wants)
            .map_err(|e| sink_error(name, e))?;
        Ok(db.applied())
    }

    fn drop_db(&self, name: &DbName, sender_epoch: u64, at: Pos) -> Result<Applied, SinkError> {
        let _epoch = self.check_epoch(sender_epoch)?;
        let ended = Ended {
            pos: at,
            epoch: sender_epoch,
            when_ms: crate::base::clock::wall_ms(),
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
        db.apply_drop(at, sender_epoch)
            .map_err(|e| sink_error(name, e))?;
        Ok(db.applied())
    }

    fn decided(
        &self,
        name: &DbName,
        sender_epoch: u64,
        hidden: Pos,
        took_place: bool,
    ) -> Result<Applied, SinkError> {
        let _epoch = self.check_epoch(sender_epoch)?;
        let Some(db) = self.store.get(name.as_str()) else {
            return Ok(Applied::default());
        };
        db.decided(hidden, took_place, Some(sender_epoch))
            .map_err(|e| sink_error(name, e))?;
        Ok(db.applied())
    }

    fn unknown_to_primary(&self, name: &DbName) {
        tracing::warn!(db = %name, "the primary has never heard of this database; it is kept here as it is");
        self.has_own.store(true, Ordering::Release);
    }

    fn page_checksums(&self, name: &DbName) -> Result<Option<Vec<u64>>, SinkError> {
        let Some(db) = self.store.get(name.as_str()) else {
            return Ok(None);
        };
        let (_, sums) = db.checksums();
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
        let epoch = self.check_epoch(s.sender_epoch)?;
        let db = self.db(name)?;
        drop(epoch);
        let page_size = PageSize::new(s.page_size).ok_or_else(|| {
            SinkError::Invalid(format!("{name}: page size {} in a snapshot", s.page_size))
        })?;
        let paused = self
            .paused
            .lock()
            .remove(name)
            .filter(|w| w.resume_point() == Some((s.start, s.next)));
        let history = self.histories.lock().remove(name).unwrap_or_default();
        let writer = match paused {
            Some(mut writer) if s.next > Pgno::ONE => {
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
        tracing::info!(db = %name, start = %s.start, pages = s.page_count, difference = s.is_difference, next = %s.next, "snapshot begins");
        Ok(Box::new(Writer {
            ports: self.this.clone(),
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
        // A commit that waits may be among what is here, and nothing else may come that would be acknowledged.
        // Who has no vote is not waited for, and never hears of the settings.
        if self.node.role.is_candidate
            && self.node.gate_of(name).is_some()
            && let Err(error) = db.sync_applied()
        {
            tracing::warn!(db = %name, error = chain(&error), "not acknowledged as being on disk");
        }
        db.applied()
    }

    fn heartbeat(&self, primary_ms: i64, caught_up: bool) {
        self.lag.heard(primary_ms, caught_up);
        if caught_up {
            // What the primary does not know yet may come to have its name there.
            if !self.has_own.load(Ordering::Acquire)
                && self.node.role.was_primary.swap(false, Ordering::AcqRel)
                && let Err(error) = self.data_dir.set_was_primary(false)
            {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "cannot forget that this node was primary"
                );
            }
            self.accept_soon(self.followed_epoch.load(Ordering::Acquire));
            self.ready
                .send_if_modified(|ready| !std::mem::replace(ready, true));
        }
    }

    fn connected(&self, primary: &PrimaryInfo) {
        self.has_own.store(false, Ordering::Release);
        self.followed_epoch.store(primary.epoch, Ordering::Release);
        self.is_connected.store(true, Ordering::Release);
        self.lag.set_primary(Some(primary.hostname.clone()));
        self.change_role(|role| {
            if !role.is_primary {
                role.followed = Some(primary.hostname.clone());
            }
        });
        self.node.invalidate_name(".primary".as_ref());
        tracing::info!(primary = %primary.hostname, epoch = primary.epoch, "following the primary");
    }

    fn disconnected(&self) {
        self.is_connected.store(false, Ordering::Release);
    }
}

struct Writer {
    ports: Weak<Ports>,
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
            writer.records(records);
        }
        Ok(())
    }

    fn finish(mut self: Box<Self>, end: Pos) -> Result<Applied, SinkError> {
        let name = self.db.name().clone();
        let gone = || SinkError::Io {
            what: format!("{name}: finish a snapshot"),
            source: std::io::Error::other("the node stops"),
        };
        let ports = self.ports.upgrade().ok_or_else(gone)?;
        let _epoch = ports.check_epoch(self.sender_epoch)?;
        if let Some(writer) = self.writer.take() {
            let taken = writer.taken_count();
            let pos = writer.finish(end).map_err(|e| sink_error(&name, e))?;
            tracing::info!(db = %name, %pos, taken, "snapshot is in place");
        }
        Ok(self.db.applied())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Some(writer) = self.writer.take()
            && writer.resume_point().is_some()
            && let Some(ports) = self.ports.upgrade()
        {
            ports.paused.lock().insert(self.db.name().clone(), writer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::Trust;
    use crate::db::range::RangeMeta;
    use ltx::{Encoder, Header, HeaderFlags, Txid, page_checksum};

    fn ports(root: &std::path::Path) -> Arc<Ports> {
        let data_dir = DataDir::open(root).unwrap();
        let node = NodeContext::new(data_dir.files(), data_dir.metas(), root.join("mnt"));
        let node = Arc::new(node);
        let store = Arc::new(Store::open(node.clone(), Trust::CleanEnd).unwrap());
        Arc::new_cyclic(|this| Ports {
            dialer: crate::net::Dialer::Plain,
            this: this.clone(),
            node,
            store,
            lag: Arc::default(),
            cluster_id: Mutex::default(),
            seen_epoch: RwLock::default(),
            followed_epoch: AtomicU64::default(),
            accepted_epoch: Arc::default(),
            is_accepting: Arc::default(),
            acceptance: watch::Sender::new(0),
            data_dir,
            filter: DatabaseFilter::default(),
            histories: Mutex::default(),
            paused: Mutex::default(),
            has_own: AtomicBool::default(),
            ready: watch::Sender::new(false),
            is_connected: AtomicBool::default(),
            role: watch::Sender::default(),
            role_changes: AtomicU64::default(),
        })
    }

    /// A transaction that leaves a database of one page, which it writes.
    fn record(before: Pos, page: &[u8]) -> LtxRange {
        let page_size = PageSize::new(u32::try_from(page.len()).unwrap()).unwrap();
        let pgno = Pgno::new(1).unwrap();
        let post = page_checksum(pgno, page);
        let txid = Txid(before.txid.0 + 1);
        let pre = before.post_apply_checksum;
        let header = Header {
            flags: HeaderFlags::TRACKED,
            page_size,
            commit: 1,
            min_txid: txid,
            max_txid: txid,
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
            max_txid: txid,
            pre,
            post,
            timestamp_ms: 0,
            commit: 1,
            page_size: page_size.get(),
        };
        let ltx = encoder.finish(Some(post)).unwrap().into();
        LtxRange { meta, ltx }
    }

    /// The replica was told that a majority has the commit; the node that it follows now was not.
    #[test]
    fn a_page_copy_has_the_hidden_commit_that_its_receiver_has_shown() {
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
        assert_eq!((db.pos(), db.unconfirmed_pos()), (shown, Some(hidden)));

        let copy_for = |replica_at| {
            let request = SnapshotRequest {
                replica_at,
                ..SnapshotRequest::default()
            };
            ports.open_snapshot(&name, request).unwrap().start()
        };
        assert_eq!(copy_for(shown), shown, "nobody needs it shown yet");
        assert_eq!(copy_for(hidden), hidden);
        assert_eq!((db.pos(), db.unconfirmed_pos()), (hidden, None));
    }
}
