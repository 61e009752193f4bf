//! Refuses new bytes before they endanger a voter (INV-FILES-10). `litefs_base::room` has the
//! limits.
//!
//! The primary asks the voters for their volumes. It writes the responses into the table, where
//! replicas find them.

use std::time::{Duration, Instant};

use crate::error::{Error, Result};
use crate::state::ROOMS;
use crate::writing::{Author, Scope, Writer};
use crate::{Files, Rooms};
use litefs_base::complaint::is_news;
use litefs_base::room::Room;
use litefs_ltx::Txid;

/// How long a close waits for room. Logs are compacted, and platforms enlarge volumes.
pub(crate) const ROOM_PATIENCE: Duration = Duration::from_secs(30);
const ROOM_PAUSE: Duration = Duration::from_millis(100);
/// The bytes that must fit at once, before any log has given way.
const STEP_LEN: u64 = 512 << 10;
/// Replicas need not know of a volume that has room for the largest file.
const AMPLE_LEN: u64 = 4 * crate::MAX_FILE_LEN;
/// Changes of names let the table grow by no more than this in a commit.
const NAMES_LEN: u64 = 64 << 10;
/// The primary sends a refused record so often, and then snapshots (`stream::session`).
const RECORD_TRY_COUNT: u32 = 2;

pub(crate) fn pause_for_room() {
    if is_news("wait for room", "") {
        tracing::warn!("a volume lacks room to replicate a file, so its close waits");
    }
    #[expect(clippy::disallowed_methods, reason = "polls the free space")]
    std::thread::sleep(ROOM_PAUSE);
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    Now,
    /// A log has to give way, or something else has filled the volume.
    Later,
    /// These very bytes would take the volume below its floor.
    Never,
}

/// Judges `len` new bytes, of which the volume has `written_len` in a real file already.
fn fit(room: &Room, len: u64, written_len: u64, floor: u64) -> Fit {
    let before = room.left() + written_len;
    match before >= floor + 2 * len {
        true if room.free_bytes >= floor / 2 + 4 * len.min(STEP_LEN) => Fit::Now,
        false if before >= floor => Fit::Never,
        _ => Fit::Later,
    }
}

/// Measures the volume as the next checkpoint leaves it: new pages are at first only in the WAL.
/// The primary admits each byte itself, and its floor holds that WAL.
fn after_checkpoint(files: &Files) -> Option<Room> {
    let db = files.store.files_db().filter(|_| !files.node.is_primary());
    let file = db.and_then(|db| db.paths().main.metadata().ok());
    let owed_len = file.map_or(0, |it| files.table_len().saturating_sub(it.len()));
    let mut room = Room::of(&files.settings.data_dir)?;
    room.free_bytes = room.free_bytes.saturating_sub(owed_len);
    Some(room)
}

/// Returns whether a commit that moves pages must wait until the log has given way. Those pages go
/// into the WAL and the log before any room is free.
pub(crate) fn awaits_log(files: &Files) -> bool {
    (files.own_room())
        .is_some_and(|it| it.log_bytes > 0 && it.free_bytes < it.floor() / 2 + 4 * STEP_LEN)
}

impl Files {
    fn table_len(&self) -> u64 {
        let at = self.store.files_db().map(|db| db.published());
        at.map_or(0, |it| u64::from(it.page_count) * u64::from(it.page_size))
    }

    pub(crate) fn own_room(&self) -> Option<Room> {
        let log_len = self.store.files_db().map_or(0, |db| db.log().len_bytes());
        Some(Room {
            // The last segment stays.
            log_bytes: log_len.saturating_sub(self.node.log_options.segment_bytes),
            table_bytes: self.table_len(),
            ..after_checkpoint(self)?
        })
    }

    /// Returns the volumes of this node and of the voters, as they are once they have the whole
    /// table. With `waits`, the primary waits for new responses.
    pub(crate) fn rooms(&self, waits: bool) -> Rooms {
        let mut all = match self.survey.get().filter(|_| self.node.is_primary()) {
            Some(survey) => survey(waits),
            None => self.published_rooms(),
        };
        all.extend(self.own_room().map(|it| (self.node.hostname.clone(), it)));
        let len = self.table_len();
        for (name, room) in &mut all {
            *room = room.with_table(len);
            if self.is_withheld_from(name) {
                // It gets no commit before the end of the deploy, so a wait would free nothing.
                (room.free_bytes, room.log_bytes) = (room.left(), 0);
            }
        }
        all
    }

    /// Returns whether a deploy keeps this node's commits from the node with that name.
    pub(crate) fn is_withheld_from(&self, name: &str) -> bool {
        name != self.node.hostname && self.store.admission.stream_ends().is_some()
    }

    /// A primary of release 0.4 leaves the figures of an earlier epoch in the table.
    fn published_rooms(&self) -> Rooms {
        let (epoch, rooms) = self.state.lock().work.rooms.clone();
        if epoch == self.epoch() {
            rooms
        } else {
            Rooms::new()
        }
    }

    /// Refuses a new file while a volume lacks its reserve. No program ignores that failure.
    pub(crate) fn admit_new_file(&self) -> Result<()> {
        let short = |waits| {
            self.rooms(waits)
                .into_iter()
                .find(|(_, it)| it.left() < it.reserve())
        };
        (short(false).and_then(|_| short(true)))
            .map_or(Ok(()), |(name, _)| Err(Error::NoRoom(name)))
    }

    /// Fails before the placer takes the room that the removal of a file needs, or that admitted
    /// records were promised.
    pub(crate) fn admit_piece(&self) -> Result<()> {
        let (end, peak) = self.state.lock().work.reserved.of_records;
        let is_coming = !self.node.is_primary()
            && (self.store.files_db()).is_some_and(|db| db.pos().txid < end);
        let promised_len = u64::from(is_coming) * peak;
        match after_checkpoint(self).is_some_and(|it| it.free_bytes < it.floor() / 4 + promised_len)
        {
            true => Err(rustix::io::Errno::NOSPC.into()),
            false => Ok(()),
        }
    }

    /// Returns whether this node can take a table of `len` bytes. No writer minds a node without a
    /// vote, so that has to stop by itself, while it has room to receive removals.
    pub(crate) fn can_hold(&self, len: u64, logged_to: Option<Txid>) -> bool {
        let growth = len.saturating_sub(self.table_len());
        // Until its checkpoint, a record is also in the log and in the WAL.
        let peak = logged_to.map_or(growth, |_| 3 * growth);
        let is_short = |room: &Room| {
            let least = room.floor() / if growth > NAMES_LEN { 2 } else { 8 };
            // Something else has filled such a disk. The record is tried again, as for any
            // database.
            let is_full =
                || Room::of(&self.settings.data_dir).is_some_and(|it| it.free_bytes < NAMES_LEN);
            (room.left() < least + 2 * growth || room.free_bytes < least / 2 + peak) && !is_full()
        };
        let short = (growth > 0)
            .then(|| self.own_room())
            .flatten()
            .filter(is_short);
        let pos = self.store.files_db().map(|db| db.pos());
        let mut state = self.state.lock();
        let promise = logged_to.filter(|_| short.is_none()).map(|end| (end, peak));
        state.work.reserved.of_records = promise.unwrap_or_default();
        let refused_count = std::mem::take(&mut state.faults.refused_count);
        if short.is_some() {
            state.faults.refused_count = refused_count.saturating_add(1);
        } else if refused_count > RECORD_TRY_COUNT {
            (state.work.reserved.of_snapshot, state.work.is_due) =
                (Some((len + len / 4, pos)), true);
            self.place.notify_one();
        }
        state.faults.too_small = short.map(|room| {
            let mib = (room.advised_len() + 3 * growth) >> 20;
            format!("its volume is too small for the files (no space left): remove some, or enlarge it to {mib} MiB")
        });
        short.is_none()
    }
}

impl Writer<'_> {
    /// Waits until all voters can take `len` more bytes of a file.
    pub(crate) fn admit(self, len: u64) -> Result<()> {
        let (files, is_restore) = (self.files, self.author == Author::Restore);
        let until = Instant::now()
            + match self.author {
                Author::Close | Author::Restore => ROOM_PATIENCE,
                Author::Program | Author::Maintenance => ROOM_PATIENCE / 10,
            };
        let judge = |(name, room): (String, Room)| {
            let is_written = name == files.node.hostname && !is_restore;
            // A state that has filled the volume to its floor must fit again.
            let floor = room.floor() - u64::from(is_restore) * room.floor() / 4;
            (fit(&room, len, u64::from(is_written) * len, floor), name)
        };
        let mut is_fresh = false;
        loop {
            // The undo of a deploy brings back a state that the others have.
            let counts = |it: &(String, Room)| !is_restore || !files.is_withheld_from(&it.0);
            match files
                .rooms(is_fresh)
                .into_iter()
                .filter(counts)
                .map(judge)
                .max()
            {
                None | Some((Fit::Now, _)) => return Ok(()),
                _ if !is_fresh => is_fresh = true,
                // A restore has counted on the room that its removals free.
                Some((Fit::Never, name)) if !is_restore => return Err(Error::NoRoom(name)),
                _ if Instant::now() > until => return Err(rustix::io::Errno::NOSPC.into()),
                _ => files.check_is_running().map(|()| pause_for_room())?,
            }
        }
    }

    /// Tells the replicas of the volumes, unless their own prediction is near enough.
    pub(crate) fn publish_rooms(self, mut rooms: Rooms) -> Result<()> {
        rooms.retain(|_, it| it.free_bytes < AMPLE_LEN);
        let (known, len) = (self.files.published_rooms(), self.files.table_len());
        let is_near = |old: u64, new: u64| {
            old.abs_diff(new) <= new / 8 + STEP_LEN && (old == 0) == (new == 0)
        };
        let spare = |it: &Room| it.left().saturating_sub(it.reserve());
        let is_known = known.keys().eq(rooms.keys())
            && (known
                .values()
                .map(|it| it.with_table(len))
                .zip(rooms.values()))
            .all(|(old, new)| {
                is_near(spare(&old), spare(new)) && is_near(old.free_bytes, new.free_bytes)
            });
        if !is_known {
            let text = serde_json::json!((self.files.epoch(), rooms)).to_string();
            self.commit(Scope::Pieces, |table| {
                table.set(ROOMS, text.as_str().into());
                Ok(())
            })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_refused_only_if_it_is_what_would_fill_the_volume() {
        let mib = |it: u64| it << 20;
        for (free, log, len, written, expected) in [
            (100, 0, 20, 0, Fit::Now),
            (100, 0, 21, 0, Fit::Never),
            (100, 0, 40, 40, Fit::Now),
            (10, 90, 20, 0, Fit::Later),
            (0, 0, 1, 1, Fit::Later),
            (0, 0, 900, 900, Fit::Never),
        ] {
            let room = Room {
                free_bytes: mib(free),
                log_bytes: mib(log),
                ..Room::default()
            };
            assert_eq!(
                fit(&room, mib(len), mib(written), mib(60)),
                expected,
                "{free} {len}"
            );
        }
    }
}
