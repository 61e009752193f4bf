//! The replica's side: applies a stream to the store, unless its epoch is over.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use ltx::{PageSize, Pgno, Pos};
use parking_lot::RwLockReadGuard;

use super::Ports;
use crate::base::{DatabaseFilter, DbName, Permissions, chain};
use crate::cluster::decide::epochs;
use crate::db::log::Error as LogError;
use crate::db::packed::unpack_alone;
use crate::db::range::{Applied, LtxRange, SnapshotStart};
use crate::db::{Db, DbError, Ended, IncomingSnapshot};
use crate::replication::{Batch, Milestone, PrimaryInfo, Sink, SinkError, SnapshotWriter};

impl Ports {
    /// Returns a database that the primary sends. The caller holds the guard from `check_epoch`.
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

    fn check_epoch(&self, sent: u64) -> Result<RwLockReadGuard<'_, u64>, SinkError> {
        let seen = self.seen_epoch.read();
        match epochs::may_take(sent, *seen) {
            true => Ok(seen),
            false => Err(SinkError::StaleEpoch { sent, seen: *seen }),
        }
    }

    /// Accepts an epoch in the background, so that the stream does not wait for the disk.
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
            .map(|db| (db.name().clone(), db.replica().pos_to_follow_from()))
            .filter(|(_, pos)| pos.txid.0 > 0)
            .collect()
    }

    fn take_new_damage(&self) -> bool {
        self.node.role.has_new_damage.swap(false, Ordering::AcqRel)
    }

    fn asked_for_pages(&self) {
        self.node
            .hooks
            .repairs
            .is_asked
            .store(true, Ordering::Release);
        self.node.hooks.repairs.wake.notify_one();
    }

    fn filter(&self) -> DatabaseFilter {
        self.filter.clone()
    }

    fn apply(&self, name: &DbName, batch: Batch) -> Result<Applied, SinkError> {
        let _epoch = self.check_epoch(batch.sender_epoch)?;
        let db = self.db(name)?;
        db.unpack_and_apply(&batch.records, batch.sender_epoch, batch.wants)
            .map_err(|e| sink_error(name, e))?;
        Ok(db.status().applied())
    }

    fn drop_db(&self, name: &DbName, sender_epoch: u64, at: Pos) -> Result<Applied, SinkError> {
        let _epoch = self.check_epoch(sender_epoch)?;
        self.paused.lock().remove(name);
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
        db.replica()
            .apply_drop(at, sender_epoch)
            .map_err(|e| sink_error(name, e))?;
        Ok(db.status().applied())
    }

    fn decided(
        &self,
        name: &DbName,
        sender_epoch: u64,
        unconfirmed: Pos,
        took_place: bool,
    ) -> Result<Applied, SinkError> {
        let _epoch = self.check_epoch(sender_epoch)?;
        let Some(db) = self.store.get(name.as_str()) else {
            return Ok(Applied::default());
        };
        db.replica()
            .decided(unconfirmed, took_place, Some(sender_epoch))
            .map_err(|e| sink_error(name, e))?;
        Ok(db.status().applied())
    }

    fn set_permissions(
        &self,
        name: &DbName,
        sender_epoch: u64,
        permissions: Permissions,
    ) -> Result<(), SinkError> {
        let _epoch = self.check_epoch(sender_epoch)?;
        if !permissions.is_private() && self.store.get(name.as_str()).is_none() {
            return Ok(());
        }
        let db = self.db(name)?;
        (db.files()
            .set_permissions(permissions, db.published().page_count > 0))
        .map_err(|e| sink_error(name, e))
    }

    fn unknown_to_primary(&self, name: &DbName) {
        tracing::warn!(db = %name, "the primary has never heard of this database; it is kept here as it is");
        self.has_own.store(true, Ordering::Release);
    }

    fn page_checksums(&self, name: &DbName) -> Result<Option<Vec<u64>>, SinkError> {
        let Some(db) = self.store.get(name.as_str()) else {
            return Ok(None);
        };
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
        // A pending commit may already be here, with no later record to trigger its
        // acknowledgement. Commits do not wait for a node without a vote, which never learns the
        // settings.
        if self.node.role.is_candidate
            && self.node.gate_of(name).is_some()
            && let Err(error) = db.replica().sync_applied()
        {
            tracing::warn!(db = %name, error = chain(&error), "not acknowledged as being on disk");
        }
        db.status().applied()
    }

    fn heartbeat(&self, primary_ms: i64, caught_up: bool) {
        self.lag.heard(primary_ms, caught_up);
        if caught_up {
            // The primary may later create a database with the name of one that only this node has.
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
        self.node.hooks.repairs.wake.notify_one();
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
            // One at a time: a packed record may have a hundred times its bytes.
            for record in records {
                let written = unpack_alone(record).and_then(|record| writer.records(vec![record]));
                written.map_err(|e| sink_error(self.db.name(), e))?;
            }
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
        Ok(self.db.status().applied())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Some(writer) = self.writer.take()
            && writer.is_of_use()
            && let Some(ports) = self.ports.upgrade()
        {
            ports.paused.lock().insert(self.db.name().clone(), writer);
        }
    }
}
