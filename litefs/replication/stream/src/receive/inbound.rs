//! The reading half of a stream: it sorts frames into lanes.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::BytesMut;
use litefs_ltx::Pos;
use parking_lot::Mutex;

use super::{ReceiveError, Receiver, read_message};
use crate::frame::FrameReader;
use crate::lane::{Item, Lane, What};
use crate::link::{ConnShared, Link};
use crate::message::{Message, RecordStart};
use litefs_base::{DatabaseFilter, DbName};
use litefs_protocol::epoch_table::EpochTable;
use litefs_ranges::range::Upstream;
use litefs_ranges::range::{LtxRange, Origin};

/// Reserved for a record before its bytes arrive.
const FIRST_RESERVE: usize = 1 << 20;
/// The most workers that are started for the first frames of databases. A new connection has those
/// for each idle database, and many threads would take the processor from Raft's heartbeats.
const OPENING_WORKERS: usize = 4;
/// That limit does not apply to a connection with so few databases.
const FEW_STREAMS: usize = 8;

/// The reading half: sorts frames into lanes.
pub(super) struct Inbound {
    pub(super) receiver: Arc<Receiver>,
    pub(super) sender_epoch: u64,
    pub(super) conn: Arc<ConnShared>,
    pub(super) filter: DatabaseFilter,
    pub(super) streams: Vec<Stream>,
    pub(super) by_name: Arc<Mutex<HashMap<DbName, Arc<Link>>>>,
}

pub(super) struct Stream {
    lane: Arc<Lane>,
    link: Arc<Link>,
    /// A record that has arrived in part.
    partial: Option<(RecordStart, BytesMut)>,
    /// Whether the database is gated, once the primary has said so.
    is_gated: Option<bool>,
    upstream: Option<Arc<Upstream>>,
}

impl Inbound {
    pub(super) async fn run<R: tokio::io::AsyncRead + Unpin>(
        mut self,
        reader: &mut FrameReader<R>,
    ) -> Result<(), ReceiveError> {
        let (mut epochs, mut origin) = (None, None);
        loop {
            let (stream, message) = read_message(reader).await?;
            match message {
                Message::Heartbeat { .. } if self.receiver.sink.take_new_damage() => {
                    return Err(ReceiveError::Damaged);
                }
                Message::Heartbeat {
                    now_ms,
                    is_caught_up,
                    nak_count,
                } => self.heartbeat(now_ms, is_caught_up, nak_count),
                Message::Notice(text) => {
                    let sink = self.receiver.sink.clone();
                    let taken = tokio::task::spawn_blocking(move || sink.notice(&text)).await;
                    (taken.unwrap_or_else(|panic| Err(panic.to_string())))
                        .map_err(ReceiveError::Notice)?;
                }
                Message::Bye { why } => return Err(ReceiveError::Closed(why)),
                Message::Epochs(table) if usize::from(stream) > self.streams.len() => {
                    epochs = Some(table);
                }
                Message::Epochs(table) => self.push_upstream(stream, Some(table), None)?,
                Message::Origin(next) => origin = Some(next),
                Message::Open { db } => self.open(stream, &db, epochs.take(), origin.take())?,
                Message::Confirmed { sender_epoch, pos } => {
                    self.confirmed(stream, sender_epoch, pos)?
                }
                Message::Offered(pos) => {
                    self.push(stream, 0, 0, What::Offered(self.sender_epoch, pos))?;
                }
                Message::After(files) => {
                    self.push(stream, 0, 0, What::After(self.sender_epoch, files))?;
                }
                message => self.take(stream, message)?,
            }
        }
    }

    fn heartbeat(&self, now_ms: i64, is_caught_up: bool, nak_count: u64) {
        // Held across the call, as in `ConnShared::finish`.
        let mut progress = self.conn.progress.lock();
        let is_reached = is_caught_up && progress.mark(now_ms, nak_count);
        self.receiver.sink.heartbeat(now_ms, is_reached);
    }

    fn open(
        &mut self,
        stream: u16,
        db: &DbName,
        epochs: Option<EpochTable>,
        origin: Option<Origin>,
    ) -> Result<(), ReceiveError> {
        if usize::from(stream) != self.streams.len() + 1 {
            return Err(ReceiveError::Protocol(format!(
                "{db}: stream id {stream} after {}",
                self.streams.len()
            )));
        }
        if !self.filter.matches(db) {
            return Err(ReceiveError::Protocol(format!(
                "{db} is not in this node's filter"
            )));
        }
        let link = Link::new(Arc::clone(&self.conn), stream);
        if self
            .by_name
            .lock()
            .insert(db.clone(), Arc::clone(&link))
            .is_some()
        {
            return Err(ReceiveError::Protocol(format!("{db} opened twice")));
        }
        let lane = self.receiver.lane(db);
        lane.attach(Arc::clone(&link));
        self.streams.push(Stream {
            lane,
            link,
            partial: None,
            is_gated: None,
            upstream: None,
        });
        // The check comes first, because a twin must not acknowledge its position (INV-LOST-5).
        self.push_upstream(stream, epochs, origin)?;
        self.push(stream, 0, 0, What::Opened)
    }

    fn push_upstream(
        &mut self,
        stream: u16,
        table: Option<EpochTable>,
        origin: Option<Origin>,
    ) -> Result<(), ReceiveError> {
        let epoch = self.sender_epoch;
        let upstream = Arc::new(Upstream {
            epoch,
            table,
            origin,
        });
        self.stream(stream)?.upstream = Some(upstream.clone());
        self.push(stream, 0, 0, What::Upstream(upstream))
    }

    fn stream(&mut self, stream: u16) -> Result<&mut Stream, ReceiveError> {
        self.streams
            .get_mut(usize::from(stream).wrapping_sub(1))
            .ok_or_else(|| ReceiveError::Protocol(format!("stream id {stream} is not open")))
    }

    fn push(
        &mut self,
        stream: u16,
        generation: u32,
        cost: u64,
        what: What,
    ) -> Result<(), ReceiveError> {
        let is_opening = matches!(
            what,
            What::Opened | What::Upstream(_) | What::Permissions(..) | What::Gated(..)
        );
        let max_workers = match is_opening && self.streams.len() > FEW_STREAMS {
            true => OPENING_WORKERS,
            false => usize::MAX,
        };
        let slot = self.stream(stream)?;
        let item = Item {
            generation,
            cost,
            what,
        };
        if slot.lane.push(&slot.link, item) {
            let lane = Arc::clone(&slot.lane);
            self.receiver.schedule(lane, max_workers);
        }
        Ok(())
    }

    /// Takes `Confirmed`, which may come between the parts of a record.
    fn confirmed(&mut self, stream: u16, epoch: u64, pos: Option<Pos>) -> Result<(), ReceiveError> {
        let sink = self.receiver.sink.clone();
        let slot = self.stream(stream)?;
        if let Some((upstream, pos)) = slot.upstream.as_ref().zip(pos) {
            sink.hear_confirmed(&slot.lane.db, upstream, pos);
        }
        match pos {
            _ if slot.is_gated.replace(pos.is_some()) != Some(pos.is_some()) => {
                self.push(stream, 0, 0, What::Gated(epoch, pos))
            }
            Some(pos) => self.push(stream, 0, 0, What::Confirmed(epoch, pos)),
            None => Ok(()),
        }
    }

    fn take(&mut self, stream: u16, message: Message) -> Result<(), ReceiveError> {
        let cost = message.cost();
        let slot = self.stream(stream)?;
        slot.link.arrived(cost)?;
        if let Some((start, _)) = &slot.partial
            && !matches!(message, Message::RecordPart { .. })
        {
            // A nak made the sender abandon the record, so its received parts count as done.
            let generation = start.generation;
            let held = slot.partial.take().map_or(0, |(_, bytes)| bytes.len());
            self.push(stream, generation, held as u64, What::Unfinished)?;
        }
        let slot = self.stream(stream)?;
        let (generation, what) = match message {
            Message::Record(start) => {
                slot.link.check_window()?;
                if start.bytes.len() == start.ltx_len as usize {
                    return self.push_record(stream, &start, start.bytes.clone(), cost);
                }
                let reserve = FIRST_RESERVE.min(start.ltx_len as usize);
                let mut bytes = BytesMut::with_capacity(reserve);
                bytes.extend_from_slice(&start.bytes);
                slot.partial = Some((start, bytes));
                return Ok(());
            }
            Message::RecordPart {
                generation,
                offset,
                bytes,
            } => return self.take_part(stream, generation, offset, &bytes),
            Message::Ask { generation, why } => {
                tracing::info!(db = %slot.lane.db, %why, "the primary sends a snapshot");
                (generation, What::Ask)
            }
            Message::SnapshotBegin {
                generation,
                snapshot,
            } => (generation, What::SnapshotBegin(snapshot)),
            Message::Pages(batch) => {
                slot.link.check_window()?;
                let page_size = batch.page_size.get();
                let pages = batch.pages;
                (batch.generation, What::Pages { page_size, pages })
            }
            Message::PackedPages(packed) => {
                slot.link.check_window()?;
                (packed.generation, What::PackedPages(packed))
            }
            Message::SnapshotEnd { generation, end } => (generation, What::SnapshotEnd(end)),
            Message::Drop {
                generation,
                sender_epoch,
                at,
            } => (generation, What::Drop { sender_epoch, at }),
            Message::Decided {
                generation,
                sender_epoch,
                hidden,
                took_place,
            } => {
                let decided = What::Decided {
                    sender_epoch,
                    hidden,
                    took_place,
                };
                (generation, decided)
            }
            Message::History {
                generation,
                milestones,
            } => (generation, What::History(milestones)),
            Message::Permissions {
                sender_epoch,
                permissions,
            } => (0, What::Permissions(sender_epoch, permissions)),
            Message::Unknown => (0, What::Unknown),
            other => return Err(other.out_of_place("not from a primary").into()),
        };
        self.push(stream, generation, cost, what)
    }

    fn take_part(
        &mut self,
        stream: u16,
        generation: u32,
        offset: u32,
        bytes: &[u8],
    ) -> Result<(), ReceiveError> {
        let slot = self.stream(stream)?;
        let Some((start, held)) = slot.partial.as_mut().filter(|(start, held)| {
            start.generation == generation
                && held.len() == offset as usize
                && held.len() + bytes.len() <= start.ltx_len as usize
        }) else {
            return Err(ReceiveError::Protocol(format!(
                "{}: {} bytes at {offset} do not continue a record",
                slot.lane.db,
                bytes.len()
            )));
        };
        held.extend_from_slice(bytes);
        if held.len() == start.ltx_len as usize
            && let Some((start, held)) = slot.partial.take()
        {
            let cost = held.len() as u64;
            return self.push_record(stream, &start, held.freeze(), cost);
        }
        Ok(())
    }

    fn push_record(
        &mut self,
        stream: u16,
        start: &RecordStart,
        ltx: bytes::Bytes,
        cost: u64,
    ) -> Result<(), ReceiveError> {
        let what = What::LtxRange {
            sender_epoch: start.sender_epoch,
            wants: start.wants,
            record: LtxRange {
                meta: start.meta,
                ltx,
            },
        };
        self.push(stream, start.generation, cost, what)
    }
}
