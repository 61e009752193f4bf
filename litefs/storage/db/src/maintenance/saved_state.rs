//! Periodically saves the position and the page checksums, so that litefs has few log records to
//! replay at startup.

use litefs_ltx::PageSize;
use serde::{Deserialize, Serialize};

use crate::log::WalCursor;
use crate::{DbError, Inner, Maintenance, Marker, Stamp, View};

/// The state that is saved with the page checksums.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SavedState {
    pub(crate) cursor: Option<[u32; 5]>,
    pub(crate) stamp: Option<(u64, i64, i64, u64)>,
    pub(crate) page_count: u32,
    pub(crate) page_size: u32,
    /// The name of the database, in case the file that holds the name is damaged.
    #[serde(default)]
    pub(crate) name: String,
    /// The database file as a clean end left it, unless it may have commits that the log lacks.
    #[serde(default)]
    pub(crate) end: Option<(u64, i64, i64, u64)>,
}

impl Maintenance<'_> {
    /// Saves the state that the next start needs. `durable` also syncs log and files, as for a
    /// clean stop.
    ///
    /// # Errors
    /// The disk or the log fails.
    pub fn persist(&self, durable: bool) -> Result<(), DbError> {
        self.persist_locked(&mut self.state.lock(), durable)
    }

    pub(super) fn persist_locked(&self, inner: &mut Inner, durable: bool) -> Result<(), DbError> {
        if durable && inner.in_doubt().is_some() {
            self.files.mark(Marker::Healing)?; // INV-HELD-1
        } else if durable && self.status.is_writable() {
            self.primary.capture_wal_locked(inner.writable()?)?;
        }
        if durable {
            self.history.sync()?;
            self.files.sync_contents()?;
            if !self.status.is_writable() && !inner.has_readers() {
                inner.stamp = self.files.stamp();
            }
        }
        let end = durable.then(|| self.files.stamp()).flatten();
        let end = end.filter(|end| !self.may_have_uncaptured_commits(inner, *end));
        let extra = SavedState {
            name: self.name.to_string(),
            end: end.map(stamp_into),
            cursor: inner.cursor.map(cursor_into),
            stamp: self
                .stamp_of_idle_replica(inner)
                .or(inner.stamp)
                .map(stamp_into),
            page_count: inner.page_count,
            page_size: inner.page_size.map_or(0, PageSize::get),
        };
        let extra = serde_json::to_vec(&extra).unwrap_or_default();
        inner
            .checksums
            .persist(
                &*self.node.disk,
                &self.paths.meta,
                inner.pos,
                &extra,
                durable,
            )
            .map_err(|e| DbError::io("write", &self.paths.meta)(std::io::Error::other(e)))
    }

    /// Returns whether a program has written a file in a rollback mode since its last capture. The
    /// next start must compare it, and must not take the differences for damage.
    fn may_have_uncaptured_commits(&self, inner: &Inner, now: Stamp) -> bool {
        self.status.is_writable()
            && inner.in_doubt().is_none()
            && inner.stamp.is_some_and(|captured| captured != now)
            && !self.files.has_wal_bytes()
            && matches!(View::open(self.paths, false), Ok(Some(view)) if !view.header.is_wal())
    }

    /// Returns the stamp of a replica's file that alone has the position, if any later write
    /// changes the stamp. A start after a kill that finds it unchanged reads no page.
    fn stamp_of_idle_replica(&self, inner: &Inner) -> Option<Stamp> {
        let is_idle = !self.status.is_writable()
            && !inner.has_readers()
            && inner.trouble.is_none()
            && inner.pos == self.log.end_pos()
            && self.damage.damaged_count() == 0
            && !self.replica.reader_state.has_lockless_writer()
            && !self.files.has_wal();
        let stamp = is_idle.then(|| self.files.stamp())?;
        stamp.filter(|stamp| stamp.is_settled(false))
    }
}

/// The change counter is not saved, so it is taken from the file as it is `now`.
pub(crate) fn stamp_from((size, s, ns, ino): (u64, i64, i64, u64), now: Option<Stamp>) -> Stamp {
    Stamp {
        size,
        mtime: (s, ns),
        ino,
        counter: now.map(|now| now.counter).unwrap_or_default(),
    }
}

fn stamp_into(s: Stamp) -> (u64, i64, i64, u64) {
    (s.size, s.mtime.0, s.mtime.1, s.ino)
}

pub(crate) fn cursor_from(c: [u32; 5]) -> WalCursor {
    WalCursor {
        salt1: c[0],
        salt2: c[1],
        frame_no: c[2],
        checksum1: c[3],
        checksum2: c[4],
    }
}

fn cursor_into(c: WalCursor) -> [u32; 5] {
    [c.salt1, c.salt2, c.frame_no, c.checksum1, c.checksum2]
}
