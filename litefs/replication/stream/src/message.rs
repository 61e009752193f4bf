//! The messages in frames: one variant per kind, in the types of the domain.
//!
//! Control payloads are one version byte, then the fields in `wincode` (bincode layout:
//! little-endian, fixed width, 8-byte lengths). Bulk payloads have fixed headers of their own;
//! docs/internals/formats/stream.md has every byte.

mod bulk;

use bytes::{BufMut, Bytes, BytesMut};
use litefs_ltx::{Checksum, PageSize, Pgno, Pos, Txid};
use wincode::config::DefaultConfig;
use wincode::{SchemaRead, SchemaWrite};

use super::Milestone;
use super::frame::{Frame, FrameError, Kind, WireBuf};
use litefs_base::{DbName, DbPattern, Permissions};
use litefs_protocol::epoch_table::{EpochTable, Start};
use litefs_ranges::range::{Applied, MAX_MILESTONES, Origin, RangeMeta, SnapshotStart, Wants};

pub use bulk::{PackedPages, PagePacker};
use bulk::{RECORD_HEAD_LEN, decode_bulk, put_pages, put_record_head, record_flags};

/// Version of every control payload, and of the protocol.
pub const VERSION: u8 = 1;
/// Name of the protocol in the `Upgrade` header.
pub const PROTOCOL: &str = "litefs-stream/1";
/// Most databases of one connection: stream ids are 16 bits and 0 is the connection.
pub const MAX_STREAMS: usize = u16::MAX as usize;
/// Longest record, above which the sender copies pages instead.
pub const MAX_RECORD_LEN: u32 = 1 << 30;
/// Most page checksums in an offer (a database of 256 GiB with pages of 4 KiB).
pub const MAX_CHECKSUMS: u32 = 1 << 26;
/// Positions, filter entries: most per frame.
pub const ENTRIES_PER_FRAME: usize = 512;

/// Each [`Hello`] has these flags. A primary of 0.6.0 sends only the frames that they name.
const FLAGS_OF_HELLO: u8 = 0xF7;
const FLAG_HAS_GATED: u8 = 8;

/// A replica introduces itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// Its cluster, unless it has joined none.
    pub cluster_id: Option<String>,
    /// Its identity.
    pub node_id: u64,
    /// Number drawn at each start of the process: two alive with one `node_id` are told apart by
    /// it.
    pub instance: u64,
    /// Its host name.
    pub hostname: String,
    /// Highest epoch it has seen.
    pub epoch: u64,
    /// How many positions follow.
    pub position_count: u32,
    /// How many filter entries follow; 0 means all databases.
    pub filter_count: u32,
    /// Whether it has a gated database. This is a flag of the frame.
    pub has_gated: bool,
}

/// The primary accepts. The fields are declared in the order in which they are sent.
#[derive(Debug, Clone, PartialEq, Eq, SchemaRead, SchemaWrite)]
pub struct Welcome {
    /// The cluster.
    pub cluster_id: String,
    /// Identity of the primary.
    pub node_id: u64,
    /// Host name of the primary.
    pub hostname: String,
    /// Its epoch.
    pub epoch: u64,
}

/// A record, or the first part of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordStart {
    /// See [`Message::Nak`].
    pub generation: u32,
    /// Epoch of the sender.
    pub sender_epoch: u64,
    /// How the replica must apply it.
    pub wants: Wants,
    /// The record's range.
    pub meta: RangeMeta,
    /// Length of the whole LTX file.
    pub ltx_len: u32,
    /// The file, or the beginning of it.
    pub bytes: Bytes,
}

/// Pages of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageBatch {
    /// See [`Message::Nak`].
    pub generation: u32,
    /// Bytes per page.
    pub page_size: PageSize,
    /// Pages, ascending, each of `page_size` bytes.
    pub pages: Vec<(Pgno, Bytes)>,
}

/// Content of a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// See [`Hello`].
    Hello(Hello),
    /// Some positions of the replica.
    Positions(Vec<(DbName, Pos)>),
    /// Some patterns of databases that the replica wants.
    Filter(Vec<DbPattern>),
    /// How far a database is.
    Ack {
        /// Where it is.
        applied: Applied,
        /// Sum of [`Message::cost`] of this database's frames done with, since the connection
        /// began.
        done_bytes: u64,
        /// Answers `Drop`.
        is_drop: bool,
    },
    /// The records in flight do not fit. Both sides number the attempts of a database: frames of an
    /// older generation are passed over.
    Nak {
        /// The new generation.
        generation: u32,
        /// Where the database is.
        have: Pos,
    },
    /// How the replica would like its snapshot.
    Offer {
        /// That of the `Ask`.
        generation: u32,
        /// How many page checksums follow, if any.
        checksum_count: Option<u32>,
        /// Where an earlier snapshot started, and the first page it lacks.
        resume: Option<(Pos, Pgno)>,
    },
    /// Some page checksums.
    Checksums(Vec<u64>),
    /// The database cannot go on here for now; the replica keeps trying by itself.
    Stalled {
        /// Why, for a person.
        why: String,
    },
    /// The replica lives.
    Alive,
    /// See [`Welcome`].
    Welcome(Welcome),
    /// The primary refuses.
    Refuse {
        /// Why, for a person.
        why: String,
    },
    /// The frame's stream id stands for this database from now on.
    Open {
        /// The database.
        db: DbName,
    },
    /// See [`RecordStart`].
    Record(RecordStart),
    /// A later part of a record.
    RecordPart {
        /// See [`Message::Nak`].
        generation: u32,
        /// Where in the file it goes: directly after what came before.
        offset: u32,
        /// Bytes of the file.
        bytes: Bytes,
    },
    /// The log does not lead from the replica's position to ours.
    Ask {
        /// See [`Message::Nak`].
        generation: u32,
        /// Why, for a person.
        why: String,
    },
    /// A snapshot begins.
    SnapshotBegin {
        /// See [`Message::Nak`].
        generation: u32,
        /// Its description.
        snapshot: SnapshotStart,
    },
    /// See [`PageBatch`].
    Pages(PageBatch),
    /// All pages sent.
    SnapshotEnd {
        /// See [`Message::Nak`].
        generation: u32,
        /// Where the snapshot is consistent; records up to it follow.
        end: Pos,
    },
    /// The database was dropped.
    Drop {
        /// See [`Message::Nak`].
        generation: u32,
        /// Epoch of the sender.
        sender_epoch: u64,
        /// Position after the drop.
        at: Pos,
    },
    /// The primary has never heard of the database.
    Unknown,
    /// The primary's clock.
    Heartbeat {
        /// Milliseconds since 1970.
        now_ms: i64,
        /// All the primary had at that moment has been sent before this.
        is_caught_up: bool,
        /// Naks taken from this replica by then: a mark made before the latest one does not count.
        nak_count: u64,
    },
    /// The primary closes the stream.
    Bye {
        /// Why, for a person.
        why: String,
    },
    /// Earlier positions of the primary, newest first. The replica uses them to find where it
    /// diverged.
    History {
        /// See [`Message::Nak`].
        generation: u32,
        /// At most [`MAX_MILESTONES`].
        milestones: Vec<Milestone>,
    },
    /// The outcome of the hidden commit that the replica's `Ack` reported.
    Decided {
        /// See [`Message::Nak`].
        generation: u32,
        /// Epoch of the sender.
        sender_epoch: u64,
        /// Where the commit ends.
        hidden: Pos,
        /// A majority has it; otherwise it is not in the primary's history.
        took_place: bool,
    },
    /// The mode and the owner of the database. Sent before its pages, and after each change.
    Permissions {
        /// Epoch of the sender.
        sender_epoch: u64,
        /// The permissions on the sender.
        permissions: Permissions,
    },
    /// See [`PackedPages`].
    PackedPages(PackedPages),
    /// Says whether the database is gated. Sent before its records, and after each change.
    Confirmed {
        /// Epoch of the sender.
        sender_epoch: u64,
        /// The newest position that a majority has, which may be zero; `None` unless it is gated.
        pos: Option<Pos>,
    },
    /// The sender's commit at the position in `Hello`.
    Origin(Origin),
    /// The text of [`Source::notice`](crate::Source::notice).
    Notice(String),
    /// The sender's epochs. They come right before `Open`, or else once it has the database.
    Epochs(EpochTable),
    /// The following frames of this database wait until the files of this position are in place.
    After(Pos),
    /// This position is confirmed as far as the replica has it on disk (INV-GATE-9).
    Offered(Pos),
}

type WirePos = (u64, u64);

impl Message {
    /// Appends the message as one frame.
    ///
    /// # Panics
    /// If bulk is longer than a frame: callers split it.
    pub fn encode(&self, stream: u16, out: &mut WireBuf) {
        let no_body = Bytes::new();
        let mut head = BytesMut::with_capacity(RECORD_HEAD_LEN);
        let (flags, body) = match self {
            Message::Record(record) => {
                put_record_head(&mut head, record);
                (record_flags(record.wants), &record.bytes)
            }
            Message::RecordPart {
                generation,
                offset,
                bytes,
            } => {
                head.put_u32_le(*generation);
                head.put_u32_le(*offset);
                (0, bytes)
            }
            Message::Pages(batch) => (put_pages(&mut head, batch, false), &no_body),
            Message::PackedPages(packed) => (0, &packed.payload),
            Message::Checksums(sums) => {
                sums.iter().for_each(|sum| head.put_u64_le(*sum));
                (0, &no_body)
            }
            control => {
                head.put_u8(VERSION);
                head.extend_from_slice(&control.control_body());
                let flags = match control {
                    Message::Hello(h) => FLAGS_OF_HELLO | (u8::from(h.has_gated) * FLAG_HAS_GATED),
                    _ => 0,
                };
                (flags, &no_body)
            }
        };
        out.put(self.kind(), flags, stream, &head, body);
    }

    /// Returns the error for a message that the protocol does not allow at this point.
    pub(crate) fn out_of_place(&self, why: &str) -> FrameError {
        FrameError::Unexpected {
            kind: self.kind(),
            why: why.to_owned(),
        }
    }

    /// Returns the kind of frame that carries the message.
    #[must_use]
    pub fn kind(&self) -> Kind {
        match self {
            Message::Hello(_) => Kind::Hello,
            Message::Positions(_) => Kind::Positions,
            Message::Filter(_) => Kind::Filter,
            Message::Ack { .. } => Kind::Ack,
            Message::Nak { .. } => Kind::Nak,
            Message::Offer { .. } => Kind::Offer,
            Message::Checksums(_) => Kind::Checksums,
            Message::Stalled { .. } => Kind::Stalled,
            Message::Alive => Kind::Alive,
            Message::Welcome(_) => Kind::Welcome,
            Message::Refuse { .. } => Kind::Refuse,
            Message::Open { .. } => Kind::Open,
            Message::Record(_) => Kind::Record,
            Message::RecordPart { .. } => Kind::RecordPart,
            Message::Ask { .. } => Kind::Ask,
            Message::SnapshotBegin { .. } => Kind::SnapshotBegin,
            Message::Pages(_) => Kind::Pages,
            Message::SnapshotEnd { .. } => Kind::SnapshotEnd,
            Message::Drop { .. } => Kind::Drop,
            Message::Unknown => Kind::Unknown,
            Message::Heartbeat { .. } => Kind::Heartbeat,
            Message::Bye { .. } => Kind::Bye,
            Message::Notice(_) => Kind::Notice,
            Message::History { .. } => Kind::History,
            Message::Decided { .. } => Kind::Decided,
            Message::Permissions { .. } => Kind::Permissions,
            Message::PackedPages(_) => Kind::PackedPages,
            Message::Confirmed { .. } => Kind::Confirmed,
            Message::Origin(_) => Kind::Origin,
            Message::Epochs(_) => Kind::Epochs,
            Message::After(_) => Kind::After,
            Message::Offered(_) => Kind::Offered,
        }
    }

    /// Returns what the message takes of its database's window: the bytes a receiver holds for it.
    #[must_use]
    pub fn cost(&self) -> u64 {
        match self {
            Message::Record(record) => record.bytes.len() as u64,
            Message::RecordPart { bytes, .. } => bytes.len() as u64,
            Message::Pages(batch) => (batch.pages.len() * batch.page_size.len()) as u64,
            Message::PackedPages(packed) => packed.payload.len() as u64,
            _ => 0,
        }
    }

    fn control_body(&self) -> Vec<u8> {
        match self {
            Message::Hello(h) => body(&(
                h.cluster_id.clone(),
                h.node_id,
                h.instance,
                h.hostname.clone(),
                h.epoch,
                h.position_count,
                h.filter_count,
            )),
            Message::Positions(list) => {
                let entry = |(db, pos): &(DbName, Pos)| (db.to_string(), pos_out(*pos));
                body(&list.iter().map(entry).collect::<Vec<_>>())
            }
            Message::Filter(list) => {
                body(&list.iter().map(ToString::to_string).collect::<Vec<_>>())
            }
            Message::Ack {
                applied,
                done_bytes,
                is_drop,
            } => body(&(
                pos_out(applied.pos),
                pos_out(applied.durable),
                *done_bytes,
                *is_drop,
            )),
            Message::Nak { generation, have } => body(&(*generation, pos_out(*have))),
            Message::Offer {
                generation,
                checksum_count,
                resume,
            } => body(&(
                *generation,
                *checksum_count,
                resume.map(|(start, next)| (pos_out(start), next.get())),
            )),
            Message::Welcome(welcome) => body(welcome),
            Message::Stalled { why } | Message::Refuse { why } | Message::Bye { why } => {
                body(&short(why))
            }
            Message::Open { db } => body(&db.to_string()),
            Message::Notice(text) => body(text),
            Message::Ask { generation, why } => body(&(*generation, short(why))),
            Message::SnapshotBegin {
                generation,
                snapshot: s,
            } => body(&(
                *generation,
                s.sender_epoch,
                pos_out(s.start),
                s.page_size,
                s.page_count,
                s.next.get(),
                s.is_delta,
            )),
            Message::SnapshotEnd { generation, end } => body(&(*generation, pos_out(*end))),
            Message::Drop {
                generation,
                sender_epoch,
                at,
            } => body(&(*generation, *sender_epoch, pos_out(*at))),
            Message::Decided {
                generation,
                sender_epoch,
                hidden,
                took_place,
            } => body(&(*generation, *sender_epoch, pos_out(*hidden), *took_place)),
            Message::Heartbeat {
                now_ms,
                is_caught_up,
                nak_count,
            } => body(&(*now_ms, *is_caught_up, *nak_count)),
            Message::History {
                generation,
                milestones,
            } => history_body(*generation, milestones),
            Message::Permissions {
                sender_epoch,
                permissions: p,
            } => body(&(*sender_epoch, p.word(), p.owner, p.directory_owner)),
            Message::Confirmed { sender_epoch, pos } => body(&(*sender_epoch, pos.map(pos_out))),
            Message::Origin(it) => body(&(pos_out(it.pos), it.epoch, it.timestamp_ms)),
            Message::Epochs(table) => epochs_body(table),
            Message::After(pos) | Message::Offered(pos) => body(&pos_out(*pos)),
            Message::Alive | Message::Unknown => Vec::new(),
            Message::Record(_)
            | Message::RecordPart { .. }
            | Message::Pages(_)
            | Message::PackedPages(_)
            | Message::Checksums(_) => unreachable!("{} is bulk", self.kind()),
        }
    }

    /// Reads what a frame says.
    ///
    /// # Errors
    /// Names the kind and the field that is wrong.
    pub fn decode(frame: Frame) -> Result<Message, FrameError> {
        let kind = frame.kind;
        if kind.is_bulk() {
            return decode_bulk(frame).map_err(|why| FrameError::Payload { kind, why });
        }
        let Some((version, fields)) = frame.payload.split_first() else {
            let why = "no version byte".to_owned();
            return Err(FrameError::Payload { kind, why });
        };
        if *version != VERSION {
            return Err(FrameError::Version {
                kind,
                theirs: *version,
                ours: VERSION,
            });
        }
        let mut fields = Fields(fields);
        let message = decode_control(kind, frame.flags, &mut fields);
        let message = message.and_then(|message| fields.finish().map(|()| message));
        message.map_err(|why| FrameError::Payload { kind, why })
    }
}

/// Decodes a control frame. The code reads the fields in the order in which they are sent.
fn decode_control(kind: Kind, flags: u8, f: &mut Fields<'_>) -> Result<Message, String> {
    Ok(match kind {
        Kind::Hello => Message::Hello(decode_hello(flags, f)?),
        Kind::Positions => {
            let entry = |(db, pos): (String, WirePos)| Ok((name_in(&db)?, pos_in(pos)?));
            Message::Positions(f.list(entry)?)
        }
        Kind::Filter => {
            let entry = |text: String| text.parse::<DbPattern>().map_err(|e| e.to_string());
            Message::Filter(f.list(entry)?)
        }
        Kind::Ack => Message::Ack {
            applied: Applied {
                pos: f.pos()?,
                durable: f.pos()?,
            },
            done_bytes: f.read()?,
            is_drop: f.read()?,
        },
        Kind::Nak => Message::Nak {
            generation: f.read()?,
            have: f.pos()?,
        },
        Kind::Offer => decode_offer(f)?,
        Kind::Stalled => Message::Stalled { why: f.read()? },
        Kind::Alive => Message::Alive,
        Kind::Welcome => Message::Welcome(f.read()?),
        Kind::Refuse => Message::Refuse { why: f.read()? },
        Kind::Open => Message::Open {
            db: name_in(&f.read::<String>()?)?,
        },
        Kind::Ask => Message::Ask {
            generation: f.read()?,
            why: f.read()?,
        },
        Kind::SnapshotBegin => Message::SnapshotBegin {
            generation: f.read()?,
            snapshot: SnapshotStart {
                sender_epoch: f.read()?,
                start: f.pos()?,
                page_size: page_size_in(f.read()?)?.get(),
                page_count: f.read()?,
                next: pgno_in(f.read()?)?,
                is_delta: f.read()?,
            },
        },
        Kind::SnapshotEnd => Message::SnapshotEnd {
            generation: f.read()?,
            end: f.pos()?,
        },
        Kind::Drop => Message::Drop {
            generation: f.read()?,
            sender_epoch: f.read()?,
            at: f.pos()?,
        },
        Kind::Unknown => Message::Unknown,
        Kind::Heartbeat => Message::Heartbeat {
            now_ms: f.read()?,
            is_caught_up: f.read()?,
            nak_count: f.read()?,
        },
        Kind::Notice => Message::Notice(f.read()?),
        Kind::Bye => Message::Bye { why: f.read()? },
        Kind::History => decode_history(f)?,
        Kind::Epochs => decode_epochs(f)?,
        Kind::After => Message::After(f.pos()?),
        Kind::Offered => Message::Offered(f.pos()?),
        Kind::Origin => Message::Origin(Origin {
            pos: pos_in(f.read()?)?,
            epoch: f.read()?,
            timestamp_ms: f.read()?,
        }),
        Kind::Confirmed => Message::Confirmed {
            sender_epoch: f.read()?,
            pos: f.read::<Option<WirePos>>()?.map(pos_in).transpose()?,
        },
        Kind::Permissions => Message::Permissions {
            sender_epoch: f.read()?,
            permissions: Permissions::of_word(f.read()?, f.read()?, f.read()?),
        },
        Kind::Decided => Message::Decided {
            generation: f.read()?,
            sender_epoch: f.read()?,
            hidden: f.pos()?,
            took_place: f.read()?,
        },
        Kind::Record | Kind::RecordPart | Kind::Pages | Kind::PackedPages | Kind::Checksums => {
            return Err("bulk where control was expected".to_owned());
        }
    })
}

fn decode_hello(flags: u8, f: &mut Fields<'_>) -> Result<Hello, String> {
    let (cluster_id, node_id, instance, hostname, epoch, position_count, filter_count) =
        f.read()?;
    let streams = MAX_STREAMS as u64;
    if u64::from(position_count) > streams || u64::from(filter_count) > streams {
        return Err(format!(
            "{position_count} databases, filter of {filter_count}; at most {MAX_STREAMS}"
        ));
    }
    Ok(Hello {
        cluster_id,
        node_id,
        instance,
        hostname,
        epoch,
        position_count,
        filter_count,
        has_gated: flags & FLAG_HAS_GATED != 0,
    })
}

fn history_body(generation: u32, milestones: &[Milestone]) -> Vec<u8> {
    let list = milestones.iter().map(|it| (pos_out(it.pos), it.epoch));
    body(&(generation, Vec::from_iter(list)))
}

fn epochs_body(table: &EpochTable) -> Vec<u8> {
    let list = table.starts().iter().map(|it| (it.first.0, it.epoch));
    body(&Vec::from_iter(list))
}

fn decode_epochs(f: &mut Fields<'_>) -> Result<Message, String> {
    let start = |(first, epoch): (u64, u64)| {
        let first = litefs_ltx::Txid(first);
        Ok(Start { first, epoch })
    };
    EpochTable::new(f.list(start)?).map(Message::Epochs)
}

fn decode_history(f: &mut Fields<'_>) -> Result<Message, String> {
    let entry = |(pos, epoch): (WirePos, u64)| pos_in(pos).map(|pos| Milestone { pos, epoch });
    let (generation, milestones) = (f.read()?, f.list(entry)?);
    let count = milestones.len();
    if count > MAX_MILESTONES {
        return Err(format!("{count} positions, at most {MAX_MILESTONES}"));
    }
    Ok(Message::History {
        generation,
        milestones,
    })
}

fn decode_offer(f: &mut Fields<'_>) -> Result<Message, String> {
    let (generation, checksum_count) = f.read::<(u32, Option<u32>)>()?;
    if let Some(n) = checksum_count.filter(|n| *n > MAX_CHECKSUMS) {
        return Err(format!("{n} page checksums, at most {MAX_CHECKSUMS}"));
    }
    let resume = match f.read::<Option<(WirePos, u32)>>()? {
        Some((start, next)) => Some((pos_in(start)?, pgno_in(next)?)),
        None => None,
    };
    Ok(Message::Offer {
        generation,
        checksum_count,
        resume,
    })
}

fn body<T>(value: &T) -> Vec<u8>
where
    T: SchemaWrite<DefaultConfig, Src = T>,
{
    // Only a sequence over its preallocation bound can fail here, and every sequence is cut well
    // below it.
    wincode::serialize(value).unwrap_or_else(|e| unreachable!("encode a control frame: {e}"))
}

/// The part of a control payload that has not been read yet.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn read<T: SchemaRead<'a, DefaultConfig, Dst = T>>(&mut self) -> Result<T, String> {
        T::get(&mut self.0).map_err(|e| e.to_string())
    }

    fn pos(&mut self) -> Result<Pos, String> {
        pos_in(self.read()?)
    }

    /// Reads a list, and checks each of its entries.
    fn list<W: SchemaRead<'a, DefaultConfig, Dst = W>, T>(
        &mut self,
        check: impl Fn(W) -> Result<T, String>,
    ) -> Result<Vec<T>, String> {
        self.read::<Vec<W>>()?.into_iter().map(check).collect()
    }

    /// Fails if any bytes remain after the last field.
    fn finish(self) -> Result<(), String> {
        wincode::deserialize_exact::<()>(self.0).map_err(|e| e.to_string())
    }
}

/// Bounds a text meant for a person.
fn short(text: &str) -> String {
    text.chars().take(2000).collect()
}

fn pos_out(pos: Pos) -> WirePos {
    (pos.txid.0, pos.post_apply_checksum.get())
}

fn pos_in((txid, checksum): WirePos) -> Result<Pos, String> {
    Ok(Pos {
        txid: Txid(txid),
        post_apply_checksum: checksum_in(checksum)?,
    })
}

fn checksum_in(raw: u64) -> Result<Checksum, String> {
    let checksum = Checksum::new(raw);
    if checksum.get() != raw {
        return Err(format!("checksum {raw:016x} without its flag bit"));
    }
    Ok(checksum)
}

fn name_in(name: &str) -> Result<DbName, String> {
    name.parse::<DbName>().map_err(|e| e.to_string())
}

fn pgno_in(n: u32) -> Result<Pgno, String> {
    Pgno::new(n).ok_or_else(|| "page number 0".to_owned())
}

fn page_size_in(n: u32) -> Result<PageSize, String> {
    PageSize::new(n).ok_or_else(|| format!("page size {n}"))
}

#[cfg(test)]
#[path = "message_tests.rs"]
mod tests;
