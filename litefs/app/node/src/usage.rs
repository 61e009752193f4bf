//! Collects this node's counters for `litefs cost`, when they are asked for.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use litefs_cost::usage::{BackupUsage, Usage};
use litefs_incident::Hours;

use crate::backups::Backups;
use crate::backups::destination::Destination;
use litefs_base::clock::{self, millis};
use litefs_base::memory::budget;
use litefs_cluster::ports::Ports;
use litefs_db::Db;

/// The moment from which the node counts.
pub(super) struct Start {
    at: Instant,
    wall_ms: i64,
}

impl Start {
    pub(super) fn now() -> Start {
        Start {
            at: Instant::now(),
            wall_ms: clock::wall_ms(),
        }
    }

    pub(super) fn elapsed_ms(&self) -> u64 {
        millis(self.at.elapsed())
    }

    /// Returns the usage since this start.
    pub(super) fn usage(&self, ports: &Ports, backups: &Backups, hours: Option<Hours>) -> Usage {
        let backup = backups.destination().ok();
        let volume = rustix::fs::statvfs(ports.data_dir.files());
        let mut usage = Usage {
            started_ms: self.wall_ms,
            hours,
            counted_ms: self.elapsed_ms(),
            cpu_count: std::thread::available_parallelism().map_or(1, |count| count.get() as u64),
            memory_bytes: budget::limit(),
            volume_bytes: volume.map_or(0, |it| it.f_blocks.saturating_mul(it.f_frsize)),
            commit_count: ports.node.role.commit_count.load(Relaxed),
            traffic: litefs_net::traffic(),
            backup: backup.and_then(|destination| of_backup(destination)),
            ..Usage::default()
        };
        let is_taken = |db: &Db| backup.is_none_or(|it| it.takes(db.name()));
        for db in ports.store.matching(is_taken) {
            let at = db.published();
            let len = u64::from(at.page_count) * u64::from(at.page_size);
            usage.database_bytes += len;
            if db.activity().commit_count.load(Relaxed) > 0 {
                usage.written_count += 1;
                usage.written_bytes += len;
            }
        }
        usage
    }
}

/// A directory has no requests and no price.
fn of_backup(destination: &Destination) -> Option<BackupUsage> {
    let settings = &destination.settings;
    let is_bucket = settings.location.directory().is_none();
    let traffic = destination.store().ok().filter(|_| is_bucket)?.traffic();
    Some(BackupUsage {
        interval_ms: millis(settings.interval),
        retention_ms: settings.retention.map(millis),
        write_count: traffic.write_count,
        read_count: traffic.read_count,
        sent_bytes: traffic.sent_len,
        received_bytes: traffic.received_len,
    })
}
