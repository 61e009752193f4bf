//! Decides, without I/O, what the primary sends to one replica next.
//!
//! ```text
//! Live ──the log does not reach──▶ WantsSnapshot ──slot free──▶ Asked ──offer──▶ Offered
//!  ▲                                                                               │ open
//!  └──── records up to `end` sent ──── Tail ◀──── no pages left ──── Sending ◀─────┘
//! ```
//! The shell in `send` takes a [`NextTask`], does its I/O, reports the outcome and writes the
//! frames gathered in between.
//!
//! Invariants, for every database:
//! - bytes in flight stay below its window when a turn is given (INV-REPL-3); a record once begun
//!   is finished;
//! - one turn sends at most about `turn_bytes`, then the next database has its turn, so that a
//!   snapshot delays nobody;
//! - `peer` is where the replica will be once it has applied all that was sent in this generation.

mod hidden;
mod long;
mod snapshots;

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use litefs_ltx::{Pgno, Pos};

use self::hidden::HiddenCommits;
use super::frame::{FrameError, Kind};
use super::message::{MAX_RECORD_LEN, MAX_STREAMS, Message, PagePacker, RecordStart};
use super::{Fetch, SnapshotRequest};
use litefs_base::{DatabaseFilter, DbName};
use litefs_ranges::packed::Packing;
use litefs_ranges::range::{Applied, LtxRange, Wants};

/// Bounds of one connection.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Bytes a database may send before the next has its turn.
    pub turn_bytes: usize,
    /// Bytes in flight of one database.
    pub db_window: u64,
    /// Bytes in flight of all; as it fills, each database's own window shrinks, down to one turn.
    pub total_window: u64,
    /// Snapshots at a time.
    pub max_snapshots: usize,
    /// Pause after the store failed to read a database.
    pub retry_after: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            turn_bytes: 256 << 10,
            db_window: 8 << 20,
            total_window: 32 << 20,
            max_snapshots: 4,
            retry_after: Duration::from_secs(1),
        }
    }
}

impl Limits {
    /// Returns the default limits, with at most so many bytes in flight.
    #[must_use]
    pub fn within(max_len: u64) -> Limits {
        let default = Limits::default();
        Limits {
            total_window: default.total_window.min(max_len),
            ..default
        }
    }
}

/// The shell's next task.
#[derive(Debug)]
pub enum NextTask {
    /// Frames were gathered without I/O.
    Send,
    /// Call `read_after`, then [`SendSession::fetched`].
    Fetch {
        /// Stream id.
        stream: u16,
        /// The database.
        db: DbName,
        /// Where the replica will be.
        after: Pos,
        /// How much to read.
        max_bytes: usize,
    },
    /// Call `open_snapshot`, `seek` to `next` if it starts at the position to resume, then
    /// [`SendSession::snapshot_opened`].
    OpenSnapshot {
        /// Stream id.
        stream: u16,
        /// The database.
        db: DbName,
        /// The replica's request.
        request: SnapshotRequest,
        /// First page the replica lacks, if the snapshot is resumed.
        next: Pgno,
    },
    /// Call `next_pages`, then [`SendSession::pages`]; if there are none, `finish`, then
    /// [`SendSession::snapshot_finished`].
    ReadPages {
        /// Stream id.
        stream: u16,
        /// How much to read.
        max_bytes: usize,
    },
    /// Call `decided`, then [`SendSession::decided`] with what it says, if anything.
    Decide {
        /// Stream id.
        stream: u16,
        /// The database.
        db: DbName,
        /// The position after the replica's hidden commit.
        hidden: Pos,
    },
}

/// A connection has as many databases as it can number.
#[derive(Debug, thiserror::Error)]
#[error("all {MAX_STREAMS} stream ids of this connection are used")]
pub struct OutOfStreams;

/// One replica, as the primary sees it.
#[derive(Debug)]
pub struct SendSession {
    limits: Limits,
    epoch: u64,
    filter: DatabaseFilter,
    dbs: Vec<Db>,
    by_name: HashMap<DbName, u16>,
    ready: VecDeque<u16>,
    wants_snapshot: VecDeque<u16>,
    snapshots: usize,
    in_flight: u64,
    /// The database whose record above the window is not done yet: one at a time, to bound the
    /// replica's memory.
    huge: Option<Huge>,
    wants_huge: VecDeque<u16>,
    long: long::LongRecords,
    unsettled: usize,
    gated_count: usize,
    nak_count: u64,
    retries: Vec<(Instant, u16)>,
    hidden: HiddenCommits,
    frames: Vec<(u16, Message)>,
    closed_snapshots: Vec<u16>,
    /// Bytes that one turn sends at most, on a link that is too narrow for `turn_bytes`.
    slice_len: usize,
    /// `Some` while the replica gets packed records and pages.
    packer: Option<PagePacker>,
}

#[derive(Debug, Clone, Copy)]
struct Huge {
    stream: u16,
    /// Bytes of its database done once it is done.
    until: u64,
}

#[derive(Debug)]
struct Db {
    name: DbName,
    phase: Phase,
    generation: u32,
    peer: Pos,
    is_dirty: bool,
    is_queued: bool,
    is_settled: bool,
    is_paused: bool,
    is_gated: bool,
    backlog: VecDeque<LtxRange>,
    /// Bytes of the first of `backlog` already sent.
    offset: usize,
    wants: Wants,
    sent_bytes: u64,
    done_bytes: u64,
    /// Position of the last nak, until something was applied since.
    nak_at: Option<Pos>,
}

#[derive(Debug)]
enum Phase {
    Live,
    WantsSnapshot { why: String },
    Asked,
    Offered(Offer),
    Sending { start: Pos },
    Tail { end: Pos },
    Dropping,
    Unknown,
}

#[derive(Debug)]
struct Offer {
    checksums: Option<Vec<u64>>,
    missing: usize,
    resume: Option<(Pos, Pgno)>,
}

impl Phase {
    fn holds_a_snapshot_slot(&self) -> bool {
        matches!(
            self,
            Phase::Asked | Phase::Offered(_) | Phase::Sending { .. } | Phase::Tail { .. }
        )
    }
}

impl SendSession {
    /// Starts with what the replica has; an empty filter means all databases.
    ///
    /// # Errors
    /// [`OutOfStreams`] if it has more databases than can be numbered.
    pub fn new(
        limits: Limits,
        epoch: u64,
        filter: DatabaseFilter,
        positions: Vec<(DbName, Pos)>,
    ) -> Result<SendSession, OutOfStreams> {
        let mut session = SendSession {
            limits,
            epoch,
            filter,
            dbs: Vec::new(),
            by_name: HashMap::new(),
            ready: VecDeque::new(),
            wants_snapshot: VecDeque::new(),
            snapshots: 0,
            in_flight: 0,
            huge: None,
            wants_huge: VecDeque::new(),
            long: long::LongRecords::default(),
            unsettled: 0,
            gated_count: 0,
            nak_count: 0,
            retries: Vec::new(),
            hidden: HiddenCommits::default(),
            frames: Vec::new(),
            closed_snapshots: Vec::new(),
            slice_len: usize::MAX,
            packer: None,
        };
        for (name, pos) in positions {
            if let Some(stream) = session.open(&name)? {
                let db = &mut session.dbs[usize::from(stream) - 1];
                db.peer = pos;
                db.is_dirty = true;
                session.touch(stream);
            }
        }
        Ok(session)
    }

    /// Adapts to the link: the most bytes of a turn, and whether they are packed.
    pub fn adapt(&mut self, slice_len: usize, packs: bool) {
        self.slice_len = slice_len;
        self.packer = packs.then(|| self.packer.take().unwrap_or_default());
    }

    /// Returns how the records that were just read for a stream are packed, if at all.
    pub fn packing(&mut self, stream: u16) -> Option<Packing> {
        self.packer.as_ref()?;
        let db = self.at(stream);
        match db.phase {
            // The replica may have failed to unpack, and a second nak would cost a snapshot.
            _ if db.nak_at.is_some() => None,
            Phase::Live => Some(Packing::Delta),
            _ => Some(Packing::Alone),
        }
    }

    /// Notes that a database moved, appeared or was dropped.
    ///
    /// # Errors
    /// [`OutOfStreams`] if it is new and there is no number for it.
    pub fn changed(&mut self, name: &DbName) -> Result<(), OutOfStreams> {
        if let Some(stream) = self.open(name)? {
            let db = self.at(stream);
            db.is_dirty = true;
            if matches!(db.phase, Phase::Unknown) {
                db.phase = Phase::Live;
            }
            self.touch(stream);
        }
        Ok(())
    }

    /// Takes an ack.
    ///
    /// # Errors
    /// `Unexpected` for what the replica cannot have done.
    pub fn ack(
        &mut self,
        stream: u16,
        applied: Applied,
        done_bytes: u64,
        is_drop: bool,
    ) -> Result<(), FrameError> {
        let db = self.get(stream, Kind::Ack)?;
        if done_bytes < db.done_bytes || done_bytes > db.sent_bytes {
            let why = format!(
                "{}: {done_bytes} bytes done, before {}, sent {}",
                db.name, db.done_bytes, db.sent_bytes
            );
            return Err(unexpected(Kind::Ack, why));
        }
        let freed = done_bytes - db.done_bytes;
        db.done_bytes = done_bytes;
        let (is_complete, is_gated) = (done_bytes == db.sent_bytes, db.is_gated);
        if db.nak_at.is_some_and(|at| at != applied.pos) {
            db.nak_at = None;
        }
        if is_drop && matches!(db.phase, Phase::Dropping) {
            db.phase = Phase::Live;
            db.peer = applied.pos;
            db.is_dirty = true;
        }
        self.in_flight -= freed;
        self.end_huge(stream, done_bytes);
        if !is_gated {
            self.hidden.acked(stream, applied, is_complete);
        }
        self.touch(stream);
        Ok(())
    }

    /// Starts a database again from where the replica says it is; from a snapshot if that was tried
    /// before.
    ///
    /// # Errors
    /// `Unexpected` if generations are out of step.
    pub fn nak(&mut self, stream: u16, generation: u32, have: Pos) -> Result<(), FrameError> {
        let db = self.get(stream, Kind::Nak)?;
        if db.generation.checked_add(1) != Some(generation) {
            let why = format!(
                "{}: generation {generation} after {}",
                db.name, db.generation
            );
            return Err(unexpected(Kind::Nak, why));
        }
        db.generation = generation;
        db.backlog.clear();
        db.offset = 0;
        db.peer = have;
        db.is_dirty = true;
        let was_tried = db.nak_at.replace(have) == Some(have);
        let (sent, done) = (db.sent_bytes, db.done_bytes);
        if let Some(huge) = self.huge.as_mut().filter(|h| h.stream == stream) {
            huge.until = huge.until.min(sent);
        }
        self.end_huge(stream, done);
        self.nak_count += 1;
        self.leave_snapshot(stream);
        self.at(stream).phase = Phase::Live;
        if was_tried {
            let why = format!("records after {have} did not fit");
            self.want_snapshot(stream, why);
        }
        self.touch(stream);
        Ok(())
    }

    /// Returns what to do next, if anything.
    pub fn next_turn(&mut self, now: Instant) -> Option<NextTask> {
        self.resume_retries(now);
        if let Some((stream, hidden)) = self.hidden.take_due(now) {
            return Some(NextTask::Decide {
                stream,
                db: self.at(stream).name.clone(),
                hidden,
            });
        }
        if let Some(turn) = self.turn_for_long() {
            return Some(turn);
        }
        while let Some(stream) = self.ready.pop_front() {
            self.at(stream).is_queued = false;
            if let Some(turn) = self.turn_of(stream) {
                return Some(turn);
            }
        }
        None
    }

    /// Returns when `next_turn` is worth another try though nothing happened.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let retries = self.retries.iter().map(|(at, _)| *at);
        retries.chain(self.hidden.deadline()).min()
    }

    /// Returns whether the replica has yet to be told the outcome of a commit.
    #[must_use]
    pub fn has_undecided(&self) -> bool {
        self.hidden.has_undecided()
    }

    /// Checks the undecided commits at the next turn.
    pub fn decide_now(&mut self, now: Instant) {
        self.hidden.check_by(now);
    }

    /// Checks the undecided commits soon, because some replica has acknowledged something.
    pub fn decide_soon(&mut self, now: Instant) {
        self.hidden.check_by(now + hidden::FIRST_PAUSE);
    }

    /// Tells a replica the outcome of its hidden commit.
    pub fn decided(&mut self, stream: u16, hidden: Pos, took_place: bool) {
        // A replica that discards the commit resets its log. If earlier commits have diverged too,
        // it needs that log to find and to count them. The snapshot then replaces them all.
        if !took_place && !self.at(stream).is_settled {
            return;
        }
        // The record comes first, because the replica's own commit may be a twin of it.
        if took_place && self.at(stream).peer.txid < hidden.txid {
            return;
        }
        let decided = Message::Decided {
            generation: self.at(stream).generation,
            sender_epoch: self.epoch,
            hidden,
            took_place,
        };
        self.frames.push((stream, decided));
        self.hidden.told(stream);
    }

    /// Tells the replica whether a database is gated, and its confirmed position.
    pub fn confirmed(&mut self, stream: u16, pos: Option<Pos>) {
        let sender_epoch = self.epoch;
        self.frames
            .push((stream, Message::Confirmed { sender_epoch, pos }));
        let db = self.at(stream);
        if pos.is_some() && !db.is_gated {
            db.is_dirty = true; // it may have been dropped
            self.hidden.forget(stream);
            self.touch(stream);
        }
        let was_gated = std::mem::replace(&mut self.at(stream).is_gated, pos.is_some());
        self.gated_count = self.gated_count + usize::from(pos.is_some()) - usize::from(was_gated);
    }

    /// Sends an offer.
    pub fn offered(&mut self, stream: u16, pos: Pos) {
        self.frames.push((stream, Message::Offered(pos)));
    }

    /// Returns whether the replica has been told of each database that it is gated.
    #[must_use]
    pub fn is_all_gated(&self) -> bool {
        self.gated_count == self.dbs.len()
    }

    /// Makes the following frames of a database wait for a position of the files.
    pub fn after(&mut self, stream: u16, files: Pos) {
        self.frames.push((stream, Message::After(files)));
    }

    /// Returns where the replica will be once it has applied all that was sent.
    pub fn peer(&mut self, stream: u16) -> Pos {
        self.at(stream).peer
    }

    /// Returns the stream id of a database, if it has one.
    #[must_use]
    pub fn stream_of(&self, name: &DbName) -> Option<u16> {
        self.by_name.get(name).copied()
    }

    fn turn_of(&mut self, stream: u16) -> Option<NextTask> {
        let credit = self.credit(stream)?;
        let max_bytes = self.limits.turn_bytes.min(credit);
        let slice_len = self.slice_len.min(max_bytes);
        let db = self.at(stream);
        match &mut db.phase {
            Phase::Live | Phase::Tail { .. } if !db.backlog.is_empty() => {
                let is_any_sent = self.send_backlog(stream, slice_len);
                self.touch(stream);
                is_any_sent.then_some(NextTask::Send)
            }
            Phase::Live | Phase::Tail { .. } => {
                db.is_dirty = false;
                Some(NextTask::Fetch {
                    stream,
                    db: db.name.clone(),
                    after: db.peer,
                    max_bytes,
                })
            }
            Phase::Offered(offer) => {
                let request = SnapshotRequest {
                    have: offer.checksums.take(),
                    resume_at: offer.resume.map(|(start, _)| start),
                    replica_at: db.peer,
                };
                Some(NextTask::OpenSnapshot {
                    stream,
                    db: db.name.clone(),
                    request,
                    next: offer.resume.map_or(Pgno::ONE, |(_, next)| next),
                })
            }
            Phase::Sending { .. } => Some(NextTask::ReadPages {
                stream,
                max_bytes: slice_len,
            }),
            _ => None,
        }
    }

    /// Takes what the log answered, and what replicas are asked for with it.
    pub fn fetched(&mut self, stream: u16, fetch: Fetch, wants: Wants) {
        let snapshot_end = match self.at(stream).phase {
            Phase::Tail { end } => Some(end),
            _ => None,
        };
        match fetch {
            Fetch::Records(records) if !self.may_keep(stream, &records) => {}
            Fetch::Records(records) => self.fetched_records(stream, records, wants),
            Fetch::NeedSnapshot { why } => self.want_snapshot(stream, why),
            Fetch::UpToDate | Fetch::Dropped { .. } | Fetch::Unknown if snapshot_end.is_some() => {
                self.want_snapshot(
                    stream,
                    "the log ended before the end of the snapshot".to_owned(),
                );
            }
            Fetch::UpToDate => {}
            Fetch::Dropped { at } => {
                let epoch = self.epoch;
                let db = self.at(stream);
                // The drop of a gated database needs a majority, also of nodes that never had it.
                if db.peer != at && (db.peer != Pos::ZERO || db.is_gated) {
                    db.phase = Phase::Dropping;
                    let generation = db.generation;
                    let drop = Message::Drop {
                        generation,
                        sender_epoch: epoch,
                        at,
                    };
                    self.frames.push((stream, drop));
                }
            }
            Fetch::Unknown => {
                let db = self.at(stream);
                db.phase = Phase::Unknown;
                if db.peer != Pos::ZERO {
                    self.frames.push((stream, Message::Unknown));
                }
            }
        }
        self.touch(stream);
    }

    fn fetched_records(&mut self, stream: u16, records: Vec<LtxRange>, wants: Wants) {
        let db = self.at(stream);
        if let Err(why) = check_chain(db.peer, &records) {
            self.want_snapshot(stream, why);
            return;
        }
        db.wants = wants;
        db.is_dirty = true;
        db.backlog.extend(records);
        // Send these records before the next database is read.
        if !db.is_queued {
            db.is_queued = true;
            self.ready.push_front(stream);
        }
    }

    /// Puts a database aside for a while after its store failed.
    pub fn failed(&mut self, stream: u16, now: Instant) {
        let at = now + self.limits.retry_after;
        if !matches!(self.at(stream).phase, Phase::Tail { .. }) {
            // A snapshot that will not end is given up: the log is asked again, and asks for a new
            // one.
            self.leave_snapshot(stream);
        }
        let db = self.at(stream);
        db.is_dirty = true;
        db.is_paused = true;
        self.retries.push((at, stream));
        self.touch(stream);
    }

    /// Takes the frames gathered so far, in order.
    pub fn take_frames(&mut self) -> Vec<(u16, Message)> {
        std::mem::take(&mut self.frames)
    }

    /// Tells whether all the primary has is sent.
    #[must_use]
    pub fn is_caught_up(&self) -> bool {
        self.unsettled == 0
    }

    /// Returns the database of a stream id.
    #[must_use]
    pub fn name(&self, stream: u16) -> Option<&DbName> {
        let index = usize::from(stream).checked_sub(1)?;
        self.dbs.get(index).map(|db| &db.name)
    }

    /// Returns how many naks were taken.
    #[must_use]
    pub fn nak_count(&self) -> u64 {
        self.nak_count
    }

    /// Returns bytes sent and not yet done.
    #[must_use]
    pub fn in_flight(&self) -> u64 {
        self.in_flight
    }

    fn open(&mut self, name: &DbName) -> Result<Option<u16>, OutOfStreams> {
        if let Some(stream) = self.by_name.get(name) {
            return Ok(Some(*stream));
        }
        if !self.filter.matches(name) {
            return Ok(None);
        }
        let stream = u16::try_from(self.dbs.len() + 1).map_err(|_| OutOfStreams)?;
        self.dbs.push(Db {
            name: name.clone(),
            phase: Phase::Live,
            generation: 0,
            peer: Pos::ZERO,
            is_dirty: false,
            is_queued: false,
            is_settled: true,
            is_paused: false,
            is_gated: false,
            backlog: VecDeque::new(),
            offset: 0,
            wants: Wants::default(),
            sent_bytes: 0,
            done_bytes: 0,
            nak_at: None,
        });
        self.by_name.insert(name.clone(), stream);
        let db = name.clone();
        self.frames.push((stream, Message::Open { db }));
        Ok(Some(stream))
    }

    fn get(&mut self, stream: u16, kind: Kind) -> Result<&mut Db, FrameError> {
        let index = usize::from(stream).wrapping_sub(1);
        self.dbs
            .get_mut(index)
            .ok_or_else(|| unexpected(kind, format!("no stream {stream}")))
    }

    /// Ids that come from this session itself.
    fn at(&mut self, stream: u16) -> &mut Db {
        &mut self.dbs[usize::from(stream) - 1]
    }

    /// Bytes a database may send now; none unless it is below its window or inside a record.
    fn credit(&self, stream: u16) -> Option<usize> {
        let db = &self.dbs[usize::from(stream) - 1];
        let used = db.sent_bytes - db.done_bytes;
        let turn = self.limits.turn_bytes as u64;
        let free = self.limits.total_window.saturating_sub(self.in_flight);
        let window = self.limits.db_window.min((free / 2).max(turn));
        let credit = match window.checked_sub(used) {
            // Half a turn at least, or a full window would be fed in crumbs.
            Some(credit) if credit >= turn.div_ceil(2) => credit,
            _ if db.offset > 0 => turn,
            _ => return None,
        };
        usize::try_from(credit).ok()
    }

    fn send(&mut self, stream: u16, message: Message) {
        let cost = message.cost();
        self.in_flight += cost;
        self.at(stream).sent_bytes += cost;
        self.frames.push((stream, message));
    }

    /// Sends records read earlier; false if it may not now.
    fn send_backlog(&mut self, stream: u16, max_bytes: usize) -> bool {
        let mut left = max_bytes;
        while left > 0 && self.may_begin(stream) {
            let sender_epoch = self.epoch;
            let db = self.at(stream);
            let Some(record) = db.backlog.front() else {
                break;
            };
            let end = record.ltx.len().min(db.offset + left);
            left = left.saturating_sub((end - db.offset).max(1));
            let bytes = record.ltx.slice(db.offset..end);
            let message = if db.offset == 0 {
                Message::Record(RecordStart {
                    generation: db.generation,
                    sender_epoch,
                    wants: db.wants,
                    meta: record.meta,
                    ltx_len: u32::try_from(record.ltx.len()).unwrap_or(u32::MAX),
                    bytes,
                })
            } else {
                Message::RecordPart {
                    generation: db.generation,
                    offset: u32::try_from(db.offset).unwrap_or(u32::MAX),
                    bytes,
                }
            };
            db.offset = end;
            if end == record.ltx.len() {
                db.peer = record.meta.post_pos();
                db.offset = 0;
                db.backlog.pop_front();
                if db.wants.hides_last {
                    let pos = db.peer;
                    self.hidden.add(stream, pos);
                }
            }
            self.send(stream, message);
        }
        self.end_tail(stream);
        left < max_bytes
    }

    /// Tells whether the first record of the backlog may be sent; a huge one waits for another to
    /// be done.
    fn may_begin(&mut self, stream: u16) -> bool {
        let window = self.limits.db_window;
        let db = self.at(stream);
        let len = db.backlog.front().map_or(0, |r| r.ltx.len() as u64);
        let until = db.sent_bytes + len;
        // Files wait for no other database, because that one may wait for them.
        let is_huge = db.offset == 0 && len > window && !db.name.is_files();
        match self.huge {
            _ if !is_huge => true,
            Some(_) => {
                if !self.wants_huge.contains(&stream) {
                    self.wants_huge.push_back(stream);
                }
                false
            }
            None => {
                self.huge = Some(Huge { stream, until });
                true
            }
        }
    }

    /// Learns that the replica cannot apply a database for now: the others wait no longer for a
    /// huge record of it.
    pub fn stalled(&mut self, stream: u16) {
        self.end_huge(stream, u64::MAX);
        self.leave_out_of_long(stream);
    }

    fn end_huge(&mut self, stream: u16, done_bytes: u64) {
        let is_done = |h: Huge| h.stream == stream && done_bytes >= h.until;
        if self.huge.is_some_and(is_done) {
            self.huge = None;
            while let Some(waiting) = self.wants_huge.pop_front() {
                self.touch(waiting);
            }
        }
    }

    fn resume_retries(&mut self, now: Instant) {
        let due: Vec<u16> = self
            .retries
            .extract_if(.., |(at, _)| *at <= now)
            .map(|(_, stream)| stream)
            .collect();
        for stream in due {
            self.at(stream).is_paused = false;
            self.touch(stream);
        }
    }

    /// Queues a database for a turn if it has something to do, and keeps the count of unsettled
    /// ones.
    fn touch(&mut self, stream: u16) {
        let has_credit = self.credit(stream).is_some() && !self.wants_huge.contains(&stream);
        let db = self.at(stream);
        let has_work = match &db.phase {
            Phase::Live => db.is_dirty || !db.backlog.is_empty(),
            Phase::Tail { .. } | Phase::Sending { .. } => true,
            Phase::Offered(offer) => offer.missing == 0,
            Phase::WantsSnapshot { .. } | Phase::Asked | Phase::Dropping | Phase::Unknown => false,
        };
        let is_settled = matches!(db.phase, Phase::Live | Phase::Unknown) && !has_work;
        let was_settled = std::mem::replace(&mut db.is_settled, is_settled);
        if has_work && has_credit && !db.is_queued && !db.is_paused {
            db.is_queued = true;
            self.ready.push_back(stream);
        }
        match (was_settled, is_settled) {
            (true, false) => self.unsettled += 1,
            (false, true) => self.unsettled -= 1,
            _ => {}
        }
    }
}

fn unexpected(kind: Kind, why: String) -> FrameError {
    FrameError::Unexpected { kind, why }
}

/// Checks that records lead on from a position, so that what leaves here can be applied.
fn check_chain(after: Pos, records: &[LtxRange]) -> Result<(), String> {
    let Some(first) = records.first() else {
        return Err("the log gave no records".to_owned());
    };
    if first.meta.min_txid > after.txid.next() || first.meta.max_txid <= after.txid {
        return Err(format!(
            "the log has {}-{} after {after}",
            first.meta.min_txid, first.meta.max_txid
        ));
    }
    if first.meta.min_txid == after.txid.next() && first.meta.pre_pos() != after {
        return Err(format!(
            "the log continues from {}, the replica is at {after}",
            first.meta.pre_pos()
        ));
    }
    for pair in records.windows(2) {
        if pair[1].meta.pre_pos() != pair[0].meta.post_pos() {
            return Err(format!(
                "the log continues from {} after {}",
                pair[1].meta.pre_pos(),
                pair[0].meta.post_pos()
            ));
        }
    }
    if let Some(huge) = records
        .iter()
        .find(|r| r.ltx.len() > MAX_RECORD_LEN as usize || r.ltx.is_empty())
    {
        return Err(format!(
            "record {} has {} bytes",
            huge.meta.max_txid,
            huge.ltx.len()
        ));
    }
    Ok(())
}

#[cfg(test)]
#[path = "session_tests.rs"]
mod tests;
