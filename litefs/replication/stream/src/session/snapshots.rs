//! The snapshots of a session: their slots, their offers, and their frames.

use bytes::Bytes;
use litefs_ltx::{PageSize, Pgno, Pos};

use super::{Offer, Phase, SendSession, unexpected};
use crate::Milestone;
use crate::frame::{FrameError, Kind};
use crate::message::{Message, PageBatch};
use litefs_ranges::range::{MAX_MILESTONES, SnapshotStart};

impl SendSession {
    /// Takes the answer to `Ask`.
    ///
    /// # Errors
    /// `Unexpected` if nothing was asked.
    pub fn offer(
        &mut self,
        stream: u16,
        generation: u32,
        checksum_count: Option<u32>,
        resume: Option<(Pos, Pgno)>,
    ) -> Result<(), FrameError> {
        let db = self.get(stream, Kind::Offer)?;
        if generation != db.generation || !matches!(db.phase, Phase::Asked) {
            return Err(unexpected(Kind::Offer, format!("{}: not asked", db.name)));
        }
        db.phase = Phase::Offered(Offer {
            checksums: checksum_count.map(|_| Vec::new()),
            missing: checksum_count.unwrap_or(0) as usize,
            resume,
        });
        self.touch(stream);
        Ok(())
    }

    /// Takes page checksums that follow an offer.
    ///
    /// # Errors
    /// `Unexpected` if they were not announced.
    pub fn checksums(&mut self, stream: u16, sums: &[u64]) -> Result<(), FrameError> {
        let db = self.get(stream, Kind::Checksums)?;
        match &mut db.phase {
            Phase::Offered(Offer {
                checksums: Some(have),
                missing,
                ..
            }) if sums.len() <= *missing => {
                have.extend_from_slice(sums);
                *missing -= sums.len();
            }
            // The offer they belong to was overtaken by a nak.
            Phase::Live | Phase::WantsSnapshot { .. } => {}
            _ => {
                let why = format!("{}: {} more than offered", db.name, sums.len());
                return Err(unexpected(Kind::Checksums, why));
            }
        }
        self.touch(stream);
        Ok(())
    }

    /// Says where this history has been; a snapshot is announced next.
    pub fn history(&mut self, stream: u16, mut milestones: Vec<Milestone>) {
        milestones.truncate(MAX_MILESTONES);
        let generation = self.at(stream).generation;
        let history = Message::History {
            generation,
            milestones,
        };
        self.frames.push((stream, history));
    }

    /// Announces a snapshot.
    pub fn snapshot_opened(
        &mut self,
        stream: u16,
        start: Pos,
        page_size: u32,
        page_count: u32,
        next: Pgno,
        is_delta: bool,
    ) {
        // Its reader replaces that of a snapshot which a nak has ended, and must stay open.
        self.closed_snapshots.retain(|it| *it != stream);
        let sender_epoch = self.epoch;
        let db = self.at(stream);
        db.phase = Phase::Sending { start };
        let begin = Message::SnapshotBegin {
            generation: db.generation,
            snapshot: SnapshotStart {
                sender_epoch,
                start,
                page_size,
                page_count,
                next,
                is_delta,
            },
        };
        self.frames.push((stream, begin));
        self.touch(stream);
    }

    /// Sends pages of a snapshot, all of `page_size` bytes.
    pub fn pages(&mut self, stream: u16, page_size: PageSize, pages: Vec<(Pgno, Bytes)>) {
        let batch = PageBatch {
            generation: self.at(stream).generation,
            page_size,
            pages,
        };
        let message = match &mut self.packer {
            Some(packer) => packer.pack(batch),
            None => Message::Pages(batch),
        };
        self.send(stream, message);
        self.touch(stream);
    }

    /// Ends a snapshot; its reader stays open until the records up to `end` are sent.
    pub fn snapshot_finished(&mut self, stream: u16, end: Pos) {
        let db = self.at(stream);
        if let Phase::Sending { start } = db.phase {
            db.peer = start;
            db.is_dirty = true;
            db.phase = Phase::Tail { end };
            let generation = db.generation;
            self.frames
                .push((stream, Message::SnapshotEnd { generation, end }));
            self.end_tail(stream);
        }
        self.touch(stream);
    }

    /// Takes the streams whose snapshot reader is no longer needed.
    pub fn take_closed_snapshots(&mut self) -> Vec<u16> {
        std::mem::take(&mut self.closed_snapshots)
    }

    /// Releases a snapshot once the records up to its end are sent.
    pub(super) fn end_tail(&mut self, stream: u16) {
        let db = self.at(stream);
        if matches!(db.phase, Phase::Tail { end } if db.peer.txid >= end.txid) {
            self.leave_snapshot(stream);
            self.at(stream).phase = Phase::Live;
        }
    }

    pub(super) fn want_snapshot(&mut self, stream: u16, why: String) {
        self.leave_snapshot(stream);
        let db = self.at(stream);
        db.phase = Phase::WantsSnapshot { why };
        db.backlog.clear();
        db.offset = 0;
        match db.name.is_files() {
            // The databases that have the slots may wait for the files.
            true => self.ask_for_offer(stream),
            false => self.wants_snapshot.push_back(stream),
        }
        self.grant_snapshots();
    }

    pub(super) fn leave_snapshot(&mut self, stream: u16) {
        if self.at(stream).phase.holds_a_snapshot_slot() {
            self.at(stream).phase = Phase::Live;
            self.snapshots -= 1;
            self.closed_snapshots.push(stream);
            self.grant_snapshots();
        }
    }

    fn grant_snapshots(&mut self) {
        while self.snapshots < self.limits.max_snapshots {
            let Some(stream) = self.wants_snapshot.pop_front() else {
                return;
            };
            self.ask_for_offer(stream);
        }
    }

    /// Takes a slot for a database, unless it has left the queue by another way.
    fn ask_for_offer(&mut self, stream: u16) {
        let db = self.at(stream);
        if let Phase::WantsSnapshot { why } = &mut db.phase {
            let why = std::mem::take(why);
            let generation = db.generation;
            db.phase = Phase::Asked;
            self.snapshots += 1;
            self.frames.push((stream, Message::Ask { generation, why }));
        }
    }
}
