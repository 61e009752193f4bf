//! The writing half of a stream: the thread that reads the log and sends.

mod confirming;
mod epochs;
mod ordering;
mod packing;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Buf;
use litefs_ltx::{PageSize, Pgno, Pos};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};

use super::{Bells, Greeting, SendError, Sender};
use crate::conn::write_all;
use crate::distance::Distance;
use crate::frame::{FrameError, WireBuf};
use crate::gates::SentGates;
use crate::message::{Message, PagePacker, Welcome};
use crate::pace::Pace;
use crate::parker::Parker;
use crate::permissions::SentPermissions;
use crate::replicas::Registration;
use crate::session::{NextTask, SendSession};
use crate::{Fetch, SnapshotReader, SnapshotRequest, SourceError};
use litefs_base::complaint::is_news;
use litefs_base::{Changes, DbName, chain};

/// How often a stream looks whether the lease is back.
const RESUME_POLL: Duration = Duration::from_millis(5);
/// Most bytes of pages in one frame, whatever a reader hands out.
const PAGES_LEN: usize = 1 << 20;
/// A new stream has a small frame for each idle database. So many bytes of these share a write.
const GATHER_LEN: usize = 16 << 10;
/// How long a replica's messages may wait after everything was sent. A busy writer's next commit
/// comes sooner, and wakes the thread anyway.
const INBOX_DELAY: Duration = Duration::from_millis(2);

/// The messages of the replica that end a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Heard {
    All,
    Bells,
    None,
}

/// The state that lasts from one round to the next.
struct Rounds {
    beat_at: Instant,
    /// A mark is owed until all the primary had at some moment is sent: at the start, and when a
    /// beat found work left.
    owes_mark: bool,
    has_sent: bool,
}

/// The writing half.
pub(super) struct Writer {
    sender: Arc<Sender>,
    epoch: u64,
    session: SendSession,
    changes: Changes,
    snapshots: HashMap<u16, Box<dyn SnapshotReader>>,
    names: Arc<Mutex<Vec<DbName>>>,
    packer: PagePacker,
    permissions: SentPermissions,
    /// The number of the last notice.
    notice_no: u64,
    /// The streams whose epochs are not sent yet.
    owed_epochs: HashSet<u16>,
    gates: SentGates,
    needs: ordering::SentNeeds,
    confirmations: Option<Changes>,
    distance: Distance,
    wire: WireBuf,
    write: Box<dyn tokio::io::AsyncWrite + Send + Unpin>,
    inbox: mpsc::Receiver<(u16, Message)>,
    bells: Arc<Bells>,
    /// Announces the acknowledgements of all replicas, which may complete a majority.
    acks: watch::Receiver<()>,
    registration: Arc<Registration>,
    pace: Pace,
    runtime: Handle,
    rounds: Rounds,
}

impl Writer {
    /// The reading half finds the databases' names in `names`, and fills `inbox`.
    pub(super) fn new(
        sender: Arc<Sender>,
        greeting: Greeting,
        write: Box<dyn tokio::io::AsyncWrite + Send + Unpin>,
        distance: Distance,
        names: Arc<Mutex<Vec<DbName>>>,
        (inbox, bells): (mpsc::Receiver<(u16, Message)>, Arc<Bells>),
    ) -> Result<Writer, SendError> {
        let hello = &greeting.hello;
        Ok(Writer {
            wire: WireBuf::default(),
            packer: PagePacker::default(),
            permissions: SentPermissions::default(),
            notice_no: 0,
            owed_epochs: HashSet::new(),
            gates: SentGates::new(hello),
            needs: ordering::SentNeeds::new(&greeting.filter, &greeting.positions),
            confirmations: sender.source.confirmations(),
            distance,
            snapshots: HashMap::new(),
            names,
            epoch: greeting.epoch,
            // Subscribe first, list after: nothing falls between.
            changes: sender.source.changes(),
            session: SendSession::new(
                sender.config.limits.clone(),
                greeting.epoch,
                greeting.filter,
                greeting.positions,
            )?,
            write,
            inbox,
            bells,
            acks: sender.replicas.watch_acks(),
            registration: greeting.registration,
            pace: Pace::new(sender.config.snapshot_rate),
            runtime: Handle::current(),
            rounds: Rounds {
                beat_at: Instant::now() + sender.config.heartbeat,
                owes_mark: true,
                has_sent: false,
            },
            sender,
        })
    }

    /// Runs on a thread of its own; the future gives its end.
    pub(super) fn spawn(
        self,
        node_id: u64,
    ) -> Result<impl Future<Output = Result<(), SendError>>, SendError> {
        let (done, result) = tokio::sync::oneshot::channel();
        std::thread::Builder::new()
            .name(format!("send-{node_id:08x}"))
            .spawn(move || {
                let _ = done.send(self.run());
            })
            .map_err(|e| SendError::Thread(e.to_string()))?;
        Ok(async move {
            result
                .await
                .unwrap_or_else(|_| Err(SendError::Thread("panicked".to_owned())))
        })
    }

    fn run(mut self) -> Result<(), SendError> {
        let result = self.serve();
        if let Err(e) = &result {
            let why = match e {
                SendError::Closed(why) => why.clone(),
                SendError::Frame(e) => e.to_string(),
                SendError::OutOfStreams(e) => e.to_string(),
                _ => return result,
            };
            Message::Bye { why }.encode(0, &mut self.wire);
            let _ = self.write_out();
        }
        result
    }

    fn serve(&mut self) -> Result<(), SendError> {
        let parker = Parker::of_this_thread();
        let source = Arc::clone(&self.sender.source);
        let welcome = Message::Welcome(Welcome {
            cluster_id: source.cluster_id(),
            node_id: source.node_id(),
            hostname: self.sender.config.hostname.clone(),
            epoch: self.epoch,
        });
        welcome.encode(0, &mut self.wire);
        for (db, _) in source.databases() {
            self.session.changed(&db)?;
        }
        self.measure();
        loop {
            let (is_idle, now) = (self.round()?, Instant::now());
            if let Some(pause) = self.pace.pause(Instant::now()) {
                #[expect(clippy::disallowed_methods, reason = "limits the rate")]
                std::thread::sleep(pause);
            }
            let is_there = if is_idle {
                let beat_at = self.rounds.beat_at;
                let until = beat_at.min(self.session.deadline().unwrap_or(beat_at));
                let has_sent = std::mem::take(&mut self.rounds.has_sent);
                if self.is_done() {
                    let woken = parker.wait(until, self.wait(Heard::Bells));
                    woken.unwrap_or(Ok(true))? && !self.inbox.is_closed()
                } else if has_sent && self.session.is_caught_up() {
                    self.wait_after_sending(&parker, now)?
                } else {
                    parker
                        .wait(until, self.wait(Heard::All))
                        .unwrap_or(Ok(true))?
                }
            } else {
                !(self.inbox.is_closed() && self.inbox.is_empty())
            };
            if !is_there {
                return Ok(());
            }
        }
    }

    /// Returns whether the replica has been sent everything, and is owed no outcome.
    fn is_done(&self) -> bool {
        let session = &self.session;
        session.is_caught_up() && session.deadline().is_none() && !session.has_undecided()
    }

    /// Takes the news, does one turn, and writes. Returns whether there was no turn.
    fn round(&mut self) -> Result<bool, SendError> {
        let now_ms = self.sender.source.now_ms();
        for db in self.changes.take() {
            self.session.changed(&db)?;
        }
        self.take_inbox()?;
        // After the clock is read: a heartbeat vouches for that time.
        self.check_epoch()?;
        let confirmed = self.confirmations.as_mut().map(Changes::take);
        self.send_confirmations(&confirmed.unwrap_or_default());
        let now = Instant::now();
        if self.session.has_undecided() && self.acks.borrow_and_update().has_changed() {
            self.session.decide_soon(now);
        }
        self.session
            .adapt(self.distance.slice_len(), self.distance.is_far());
        let turn = self.session.next_turn(now);
        let mut is_idle = turn.is_none();
        let mut found_nothing = false;
        if let Some(turn) = turn {
            self.rounds.has_sent |= matches!(turn, NextTask::Send);
            found_nothing = self.run_turn(turn, now)?;
        }
        if let Some((no, text)) = self.sender.source.notice(self.notice_no) {
            Message::Notice(text).encode(0, &mut self.wire);
            // The next round takes the changes that came before it, and then owes a mark.
            (self.notice_no, self.rounds.owes_mark, is_idle) = (no, true, false);
        }
        let bulk = self.encode_frames();
        let is_caught_up = is_idle && self.session.is_caught_up();
        if now >= self.rounds.beat_at || (self.rounds.owes_mark && is_caught_up) {
            self.rounds.owes_mark = !is_caught_up;
            self.rounds.beat_at = now + self.sender.config.heartbeat;
            let beat = Message::Heartbeat {
                now_ms,
                is_caught_up,
                nak_count: self.session.nak_count(),
            };
            beat.encode(0, &mut self.wire);
            self.measure();
        } else if found_nothing && bulk.is_none() && self.wire.remaining() < GATHER_LEN {
            return Ok(false);
        }
        self.distance.sending(self.wire.remaining());
        self.write_out()?;
        if let Some((stream, len)) = bulk
            && let Some(db) = self.session.name(stream)
        {
            self.registration.sent(db, len);
        }
        Ok(is_idle)
    }

    fn measure(&mut self) {
        self.distance.measure();
        self.registration.measured(self.distance.round_trip);
        if self.distance.is_far() {
            self.sender.source.note_far_replica();
        }
    }

    fn take_inbox(&mut self) -> Result<(), FrameError> {
        while let Ok((stream, message)) = self.inbox.try_recv() {
            self.take_message(stream, message)?;
        }
        Ok(())
    }

    /// Like [`wait`](Writer::wait), but leaves the inbox alone for [`INBOX_DELAY`].
    fn wait_after_sending(&mut self, parker: &Parker, now: Instant) -> Result<bool, SendError> {
        if let Some(woken) = parker.wait(now + INBOX_DELAY, self.wait(Heard::None)) {
            return woken;
        }
        self.take_inbox()?;
        // No record has followed, so the replica need not wait any longer for `Decided`.
        self.session.decide_now(now);
        Ok(true)
    }

    /// Waits for something to do; false when the replica has gone.
    async fn wait(&mut self, heard: Heard) -> Result<bool, SendError> {
        let (hears_inbox, hears_bells) = (heard == Heard::All, heard == Heard::Bells);
        let bells = Arc::clone(&self.bells);
        tokio::select! {
            biased;
            names = self.changes.recv() => {
                let names = names.ok_or_else(|| closed("the store is closed"))?;
                for db in names {
                    self.session.changed(&db)?;
                }
            }
            Some(names) = confirming::next(&mut self.confirmations) => self.send_confirmations(&names),
            message = self.inbox.recv(), if hears_inbox => {
                let Some((stream, message)) = message else {
                    return Ok(false);
                };
                self.take_message(stream, message)?;
            }
            Ok(()) = self.acks.changed(), if hears_inbox && self.session.has_undecided() => {
                self.session.decide_soon(Instant::now());
            }
            () = bells.urgent.notified(), if hears_bells => {}
            () = bells.hiding.notified(), if hears_bells && !self.session.is_all_gated() => {}
            () = self.registration.ended.cancelled() => return Err(closed(self.registration.why_ended())),
            () = self.sender.closing.cancelled() => {}
        }
        Ok(true)
    }

    /// INV-REPL-2, our half: only the primary of the epoch sends. The stream waits for a lease that
    /// may come back, for as long as the replica bears silence.
    pub(super) fn check_epoch(&self) -> Result<(), SendError> {
        let (source, mut deadline) = (&self.sender.source, None);
        loop {
            if self.sender.closing.is_cancelled() {
                return Err(closed("the primary is shutting down"));
            }
            if self.registration.ended.is_cancelled() {
                return Err(closed(self.registration.why_ended()));
            }
            if source.epoch() == Some(self.epoch) {
                return Ok(());
            }
            let now = Instant::now();
            let deadline = *deadline.get_or_insert(now + self.sender.config.silence);
            if !source.may_resume(self.epoch) || now >= deadline {
                return Err(closed("this node's epoch as primary has ended"));
            }
            #[expect(clippy::disallowed_methods, reason = "polls the lease")]
            std::thread::sleep(RESUME_POLL);
        }
    }

    fn take_message(&mut self, stream: u16, message: Message) -> Result<(), FrameError> {
        match message {
            Message::Ack {
                applied,
                done_bytes,
                is_drop,
            } => self.session.ack(stream, applied, done_bytes, is_drop),
            Message::Nak { generation, have } => self.session.nak(stream, generation, have),
            Message::Stalled { .. } => {
                self.session.stalled(stream);
                Ok(())
            }
            Message::Offer {
                generation,
                checksum_count,
                resume,
            } => self
                .session
                .offer(stream, generation, checksum_count, resume),
            Message::Checksums(sums) => self.session.checksums(stream, &sums),
            other => Err(other.out_of_place("not from a replica")),
        }
    }

    /// Returns whether the turn has only found that the replica has all of a database.
    fn run_turn(&mut self, turn: NextTask, now: Instant) -> Result<bool, SendError> {
        let (source, mut found_nothing) = (Arc::clone(&self.sender.source), false);
        let (stream, result) = match turn {
            NextTask::Send => return Ok(false),
            NextTask::Fetch {
                stream,
                db,
                after,
                max_bytes,
            } => {
                let mut fetched = source.read_after(&db, after, max_bytes);
                found_nothing = matches!(fetched, Ok(Fetch::UpToDate));
                if let Ok(fetch) = &mut fetched {
                    self.send_permissions(stream, &db, fetch);
                    if !matches!(fetch, Fetch::Unknown) {
                        self.send_owed_epochs(stream, &db);
                        self.send_confirmed(stream, &db);
                    }
                    if matches!(fetch, Fetch::Records(_)) {
                        self.send_needed_files(stream);
                    }
                    self.pack(stream, &db, after, fetch)?;
                }
                let wants = source.wants(&db);
                let done = fetched.map(|fetch| self.session.fetched(stream, fetch, wants));
                (stream, done)
            }
            NextTask::Decide { stream, db, hidden } => {
                if let Some(took_place) = source.decided(&db, hidden) {
                    self.session.decided(stream, hidden, took_place);
                }
                return Ok(false);
            }
            NextTask::OpenSnapshot {
                stream,
                db,
                request,
                next,
            } => (stream, self.open_snapshot(stream, &db, request, next)),
            NextTask::ReadPages { stream, max_bytes } => {
                let read = self.read_pages(stream, max_bytes);
                if let Ok(Some(end)) = read {
                    self.send_needed_files(stream);
                    self.session.snapshot_finished(stream, end);
                }
                (stream, read.map(drop))
            }
        };
        if let Err(e) = result {
            let db = self.session.name(stream);
            let error = chain(&e);
            if is_news(format_args!("read {db:?}"), &error) {
                tracing::warn!(db = db.map(tracing::field::display), %error, "cannot read a database for a replica, trying again");
            }
            self.session.failed(stream, now);
        }
        for stream in self.session.take_closed_snapshots() {
            self.snapshots.remove(&stream);
        }
        Ok(found_nothing)
    }

    fn open_snapshot(
        &mut self,
        stream: u16,
        db: &DbName,
        request: SnapshotRequest,
        next: Pgno,
    ) -> Result<(), SourceError> {
        let is_delta = request.have.is_some();
        let resume_at = request.resume_at;
        let mut reader = self.sender.source.open_snapshot(db, request)?;
        let start = reader.start();
        let next = if resume_at == Some(start) {
            reader.seek(next);
            next
        } else {
            Pgno::ONE
        };
        let page_size = valid_page_size(&*reader)?;
        tracing::info!(%db, %start, pages = reader.page_count(), %next, is_delta, "snapshot begins");
        self.session.history(stream, reader.history());
        self.session.snapshot_opened(
            stream,
            start,
            page_size.get(),
            reader.page_count(),
            next,
            is_delta,
        );
        self.snapshots.insert(stream, reader);
        Ok(())
    }

    /// Sends the next pages of a snapshot. Returns its end if there are none.
    fn read_pages(&mut self, stream: u16, max_bytes: usize) -> Result<Option<Pos>, SourceError> {
        let Some(reader) = self.snapshots.get_mut(&stream) else {
            return Err(SourceError::Corrupt("the snapshot is gone".to_owned()));
        };
        let page_size = valid_page_size(&**reader)?;
        let mut pages = reader.next_pages(max_bytes)?;
        self.pace.add(pages.len() * page_size.len(), Instant::now());
        if pages.is_empty() {
            return reader.finish().map(Some);
        }
        let is_ascending = pages.windows(2).all(|w| w[0].0 < w[1].0);
        if !is_ascending || pages.iter().any(|(_, page)| page.len() != page_size.len()) {
            let why = format!("snapshot: pages out of order or not of {page_size} bytes");
            return Err(SourceError::Corrupt(why));
        }
        let per_frame = (PAGES_LEN / page_size.len()).max(1);
        while pages.len() > per_frame {
            let rest = pages.split_off(per_frame);
            self.session.pages(stream, page_size, pages);
            pages = rest;
        }
        self.session.pages(stream, page_size, pages);
        Ok(None)
    }

    fn send_permissions(&mut self, stream: u16, db: &DbName, fetch: &Fetch) {
        let present = self.sender.source.permissions(db);
        for permissions in self.permissions.due(stream, fetch, present) {
            self.encode_frames(); // `Open` comes first
            let message = Message::Permissions {
                sender_epoch: self.epoch,
                permissions,
            };
            message.encode(stream, &mut self.wire);
        }
    }

    /// Encodes the frames of a turn. Returns its stream and its cost, if it has one.
    fn encode_frames(&mut self) -> Option<(u16, u64)> {
        let mut bulk = (0, 0);
        for (stream, message) in self.session.take_frames() {
            if message.cost() > 0 {
                bulk = (stream, bulk.1 + message.cost());
            }
            match &message {
                Message::Open { db } => {
                    let mut names = self.names.lock();
                    debug_assert_eq!(names.len() + 1, usize::from(stream));
                    names.push(db.clone());
                    drop(names);
                    self.describe_history(stream, db);
                    message.encode(stream, &mut self.wire);
                }
                Message::Pages(batch) => {
                    self.packer.encode(stream, batch, &mut self.wire);
                }
                _ => message.encode(stream, &mut self.wire),
            }
        }
        (bulk.1 > 0).then_some(bulk)
    }

    pub(super) fn write_out(&mut self) -> Result<(), SendError> {
        let stall = self.sender.config.write_stall;
        let written = write_all(&mut self.write, &mut self.wire, stall);
        self.runtime.block_on(written).map_err(SendError::Write)
    }
}

fn closed(why: &str) -> SendError {
    SendError::Closed(why.to_owned())
}

fn valid_page_size(reader: &dyn SnapshotReader) -> Result<PageSize, SourceError> {
    PageSize::new(reader.page_size())
        .ok_or_else(|| SourceError::Corrupt(format!("snapshot: page size {}", reader.page_size())))
}
