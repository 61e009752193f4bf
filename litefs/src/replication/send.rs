//! The primary's side of a stream: a thread per replica that writes, a task that reads.
//!
//! The thread runs the writing half so that calls into [`Source`] may block it without a hop to
//! another thread: a change wakes it, it reads the log, it writes to the socket. Replicas are few;
//! databases are many, and share it. The order of a round is: take acks and changes, decide
//! (`session`), do one turn, write.
//!
//! The task tells waiting commits of an ack. The thread needs acks only for its windows and for
//! `Decided`, so it is not woken for them right after it has sent everything.

mod confirming;
mod packing;

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Buf;
use ltx::{PageSize, Pgno, Pos};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::conn::{Conn, write_all};
use super::distance::Distance;
use super::frame::{FrameError, FrameReader, Kind, WireBuf};
use super::gates::SentGates;
use super::message::{Hello, MAX_STREAMS, Message, PagePacker, Welcome};
use super::pace::Pace;
use super::parker::Parker;
use super::permissions::SentPermissions;
use super::replicas::{Registration, Replicas};
use super::session::{Limits, OutOfStreams, SendSession, Turn};
use super::{Fetch, SnapshotReader, SnapshotRequest, Source, SourceError};
use crate::base::complaint::is_news;
use crate::base::{Changes, DatabaseFilter, DbName, chain};

/// Messages from a replica that wait for the writing thread; when full, the reader leaves bytes in
/// the socket.
const INBOX_LEN: usize = 256;
/// How often a stream looks whether the lease is back.
const RESUME_POLL: Duration = Duration::from_millis(5);
/// Most bytes of pages in one frame, whatever a reader hands out.
const PAGES_LEN: usize = 1 << 20;
/// A new stream has a small frame for each idle database. So many bytes of these share a write.
const GATHER_LEN: usize = 16 << 10;
/// How long a replica's messages may wait after everything was sent. A busy writer's next commit
/// comes sooner, and wakes the thread anyway.
const INBOX_DELAY: Duration = Duration::from_millis(2);

/// Settings of the sending side.
#[derive(Debug, Clone)]
pub struct SendConfig {
    /// Host name told to replicas.
    pub hostname: String,
    /// Bounds of each connection.
    pub limits: Limits,
    /// How often the clock is sent.
    pub heartbeat: Duration,
    /// A replica not heard for this long is gone.
    pub silence: Duration,
    /// A connection that takes no byte for this long is dead.
    pub write_stall: Duration,
    /// How fast snapshots are sent to a replica at most, in bytes a second.
    pub snapshot_rate: u64,
    /// A replica with this round trip or a longer one is far, and gets packed records.
    pub far_from: Duration,
}

/// Zones of one region are nearer than this, and the nearest regions are farther. Tests make every
/// replica far with `LITEFS_ALL_FAR`.
fn far_from() -> Duration {
    let is_test_build = cfg!(any(debug_assertions, feature = "failpoints"));
    match is_test_build && std::env::var_os("LITEFS_ALL_FAR").is_some() {
        true => Duration::ZERO,
        false => Duration::from_millis(5),
    }
}

impl Default for SendConfig {
    fn default() -> SendConfig {
        SendConfig {
            hostname: String::new(),
            limits: Limits::default(),
            heartbeat: Duration::from_secs(1),
            silence: Duration::from_secs(5),
            write_stall: Duration::from_secs(5),
            // Faster than most networks; without a limit, a snapshot to a near replica took a third
            // of the programs' speed.
            snapshot_rate: 256_000_000,
            far_from: far_from(),
        }
    }
}

/// Why a stream to a replica ended.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The bytes from the replica made no sense, or stopped.
    #[error("replica's bytes")]
    Frame(#[from] FrameError),
    /// The connection broke.
    #[error("write to the replica")]
    Write(#[source] io::Error),
    /// The replica was turned away.
    #[error("refused replica: {0}")]
    Refused(String),
    /// This node ended the stream.
    #[error("closed: {0}")]
    Closed(String),
    /// More databases than a connection can number.
    #[error(transparent)]
    OutOfStreams(#[from] OutOfStreams),
    /// The writing thread could not be started, or panicked.
    #[error("sending thread: {0}")]
    Thread(String),
}

/// Serves streams to replicas.
pub struct Sender {
    source: Arc<dyn Source>,
    replicas: Arc<Replicas>,
    config: SendConfig,
    closing: CancellationToken,
}

impl std::fmt::Debug for Sender {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sender").finish_non_exhaustive()
    }
}

impl Sender {
    /// Makes a sender of what `source` has.
    #[must_use]
    pub fn new(source: Arc<dyn Source>, replicas: Arc<Replicas>, config: SendConfig) -> Arc<Self> {
        Arc::new(Sender {
            source,
            replicas,
            config,
            closing: CancellationToken::new(),
        })
    }

    /// Returns the replicas and their positions.
    #[must_use]
    pub fn replicas(&self) -> &Arc<Replicas> {
        &self.replicas
    }

    /// Returns this node's epoch if it may serve streams now.
    #[must_use]
    pub fn epoch(&self) -> Option<u64> {
        self.source.epoch()
    }

    /// Ends all streams, now and to come: the node is shutting down.
    pub fn close(&self) {
        self.closing.cancel();
    }

    /// Serves one replica until either side ends it.
    ///
    /// # Errors
    /// Says why it ended; a clean end by the replica is no error.
    pub async fn serve(self: Arc<Self>, conn: Conn) -> Result<(), SendError> {
        self.serve_and_name(conn, &mut None).await
    }

    /// Serves a replica, and sets `name` to its host name once it is admitted.
    pub(crate) async fn serve_and_name(
        self: Arc<Self>,
        conn: Conn,
        name: &mut Option<String>,
    ) -> Result<(), SendError> {
        let Conn {
            read,
            mut write,
            socket,
        } = conn;
        let mut reader = FrameReader::new(read, self.config.silence);
        let greeting = match self.greet(&mut reader).await {
            Ok(greeting) => greeting,
            Err(e) => {
                let why = match &e {
                    SendError::Refused(why) => why.clone(),
                    SendError::Frame(e) => e.to_string(),
                    _ => return Err(e),
                };
                let mut wire = WireBuf::default();
                Message::Refuse { why }.encode(0, &mut wire);
                let _ = write_all(&mut write, &mut wire, self.config.write_stall).await;
                return Err(e);
            }
        };
        *name = Some(greeting.hello.hostname.clone());
        let names = Arc::new(Mutex::new(Vec::new()));
        let registration = Arc::new(greeting.registration);
        let (inbox_in, inbox) = mpsc::channel(INBOX_LEN);
        let writer = Writer {
            wire: WireBuf::default(),
            packer: PagePacker::default(),
            permissions: greeting
                .hello
                .takes_permissions
                .then(SentPermissions::default),
            takes_packed: greeting.hello.takes_packed,
            takes_origins: greeting.hello.takes_origins,
            gates: SentGates::new(&greeting.hello),
            confirmations: self.source.confirmations(),
            distance: Distance::new(socket, self.config.far_from),
            snapshots: HashMap::new(),
            names: Arc::clone(&names),
            epoch: greeting.epoch,
            // Subscribe first, list after: nothing falls between.
            changes: self.source.changes(),
            session: SendSession::new(
                self.config.limits.clone(),
                greeting.epoch,
                greeting.filter,
                greeting.positions,
            )?,
            sender: Arc::clone(&self),
            write,
            inbox,
            acks: self.replicas.watch_acks(),
            registration: Arc::clone(&registration),
            pace: Pace::new(self.config.snapshot_rate),
            runtime: Handle::current(),
        };
        let done = writer.spawn(greeting.hello.node_id)?;
        let inbound = Inbound {
            epoch: greeting.epoch,
            reader,
            names,
            registration,
            inbox: inbox_in,
        };
        tokio::pin!(done);
        tokio::select! {
            read = inbound.run() => {
                // The inbox is closed now, which ends the thread.
                let wrote = done.await;
                read?;
                wrote
            }
            wrote = &mut done => wrote,
        }
    }

    async fn greet<R: tokio::io::AsyncRead + Unpin>(
        &self,
        reader: &mut FrameReader<R>,
    ) -> Result<Greeting, SendError> {
        let Message::Hello(hello) = next(reader).await? else {
            return Err(SendError::Refused("the first frame is Hello".to_owned()));
        };
        let epoch = self.admit(&hello)?;
        let mut positions = Vec::new();
        while positions.len() < hello.position_count as usize {
            match next(reader).await? {
                Message::Positions(more) if !more.is_empty() => positions.extend(more),
                other => return Err(out_of_place(&other, "positions are missing").into()),
            }
        }
        let mut filter = Vec::new();
        while filter.len() < hello.filter_count as usize {
            match next(reader).await? {
                Message::Filter(more) if !more.is_empty() => filter.extend(more),
                other => return Err(out_of_place(&other, "filter entries are missing").into()),
            }
        }
        if positions.len() > MAX_STREAMS || filter.len() > MAX_STREAMS {
            return Err(SendError::Refused(OutOfStreams.to_string()));
        }
        let registration = self
            .replicas
            .enter(
                hello.node_id,
                hello.instance,
                &hello.hostname,
                self.config.silence,
                Instant::now(),
            )
            .map_err(|e| SendError::Refused(e.to_string()))?;
        registration.greeted(epoch, hello.instance, &positions);
        registration.takes_gates(hello.takes_gates);
        Ok(Greeting {
            hello,
            epoch,
            positions,
            filter: DatabaseFilter::new(filter),
            registration,
        })
    }

    fn admit(&self, hello: &Hello) -> Result<u64, SendError> {
        let cluster_id = self.source.cluster_id();
        let refuse = |why: String| Err(SendError::Refused(why));
        let Some(epoch) = self.source.epoch() else {
            return refuse("this node is not the primary".to_owned());
        };
        if let Some(theirs) = hello.cluster_id.as_ref().filter(|id| **id != cluster_id) {
            return refuse(format!(
                "this primary belongs to cluster {cluster_id}, the replica {:?} to {theirs}; \
                 to move it here, start it on an empty data directory",
                hello.hostname
            ));
        }
        if hello.node_id == self.source.node_id() {
            return refuse(format!(
                "node id {:016x} is the primary's own: a node does not follow itself, \
                 and a copied data directory needs an id of its own",
                hello.node_id
            ));
        }
        if self.source.is_expelled(hello.node_id) {
            let name = &hello.hostname;
            return refuse(format!(
                "the cluster has gone on without {name:?}, whose databases stay as they are"
            ));
        }
        if hello.epoch > epoch {
            return refuse(format!(
                "this primary's epoch {epoch} is over: the replica has seen {}; if this lasts \
                 because the primary was restored from a backup, stop the replica {:?}, remove \
                 the file `epoch` in its data.dir, and start it: it then follows, and keeps its \
                 newer data (`litefs lost list`)",
                hello.epoch, hello.hostname
            ));
        }
        Ok(epoch)
    }
}

struct Greeting {
    hello: Hello,
    epoch: u64,
    positions: Vec<(DbName, Pos)>,
    filter: DatabaseFilter,
    registration: Registration,
}

async fn next<R: tokio::io::AsyncRead + Unpin>(
    reader: &mut FrameReader<R>,
) -> Result<Message, FrameError> {
    match reader.next().await? {
        Some(frame) => Message::decode(frame),
        None => Err(FrameError::Io(io::ErrorKind::UnexpectedEof.into())),
    }
}

fn out_of_place(message: &Message, why: &str) -> FrameError {
    FrameError::Unexpected {
        kind: message.kind(),
        why: why.to_owned(),
    }
}

/// The reading half: keeps the registry, and hands the rest to the writing thread.
struct Inbound<R> {
    epoch: u64,
    reader: FrameReader<R>,
    names: Arc<Mutex<Vec<DbName>>>,
    registration: Arc<Registration>,
    inbox: mpsc::Sender<(u16, Message)>,
}

impl<R: tokio::io::AsyncRead + Unpin> Inbound<R> {
    async fn run(mut self) -> Result<(), SendError> {
        while let Some(frame) = self.reader.next().await? {
            self.registration.heard(Instant::now());
            let stream = frame.stream;
            let message = Message::decode(frame)?;
            match &message {
                Message::Alive => continue,
                Message::Ack { applied, .. } => {
                    let db = self.name(stream, message.kind())?;
                    self.registration.acked(self.epoch, &db, *applied);
                }
                Message::Stalled { why } => {
                    let db = self.name(stream, message.kind())?;
                    self.registration.stalled(&db, why.clone());
                }
                Message::Nak { .. } | Message::Offer { .. } | Message::Checksums(_) => {}
                other => return Err(out_of_place(other, "not from a replica").into()),
            }
            if self.inbox.send((stream, message)).await.is_err() {
                break;
            }
        }
        Ok(())
    }

    fn name(&self, stream: u16, kind: Kind) -> Result<DbName, FrameError> {
        let index = usize::from(stream).wrapping_sub(1);
        let name = self.names.lock().get(index).cloned();
        name.ok_or_else(|| FrameError::Unexpected {
            kind,
            why: format!("no stream {stream}"),
        })
    }
}

/// The writing half.
struct Writer {
    sender: Arc<Sender>,
    epoch: u64,
    session: SendSession,
    changes: Changes,
    snapshots: HashMap<u16, Box<dyn SnapshotReader>>,
    names: Arc<Mutex<Vec<DbName>>>,
    packer: PagePacker,
    /// `None` for a replica that does not know these frames.
    permissions: Option<SentPermissions>,
    takes_packed: bool,
    takes_origins: bool,
    gates: SentGates,
    confirmations: Option<Changes>,
    distance: Distance,
    wire: WireBuf,
    write: Box<dyn tokio::io::AsyncWrite + Send + Unpin>,
    inbox: mpsc::Receiver<(u16, Message)>,
    /// Announces the acknowledgements of all replicas, which may complete a majority.
    acks: watch::Receiver<()>,
    registration: Arc<Registration>,
    pace: Pace,
    runtime: Handle,
}

impl Writer {
    /// Runs on a thread of its own; the future gives its end.
    fn spawn(self, node_id: u64) -> Result<impl Future<Output = Result<(), SendError>>, SendError> {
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
        let result = self.rounds();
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

    fn rounds(&mut self) -> Result<(), SendError> {
        let parker = Parker::of_this_thread();
        let source = Arc::clone(&self.sender.source);
        let period = self.sender.config.heartbeat;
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
        self.measure(Instant::now());
        let mut beat_at = Instant::now() + period;
        // A mark is owed until all the primary had at some moment is sent: at the start, and when a
        // beat found work left.
        let mut owes_mark = true;
        let mut has_sent = false;
        loop {
            let now_ms = source.now_ms();
            for db in self.changes.take() {
                self.session.changed(&db)?;
            }
            self.take_inbox()?;
            self.check_epoch()?;
            let confirmed = self.confirmations.as_mut().map(Changes::take);
            self.send_confirmations(&confirmed.unwrap_or_default())?;
            let now = Instant::now();
            if self.session.has_undecided() && self.acks.borrow_and_update().has_changed() {
                self.session.decide_soon(now);
            }
            self.session.adapt(self.distance.slice_len(), self.packs());
            let turn = self.session.next_turn(now);
            let is_idle = turn.is_none();
            let mut found_nothing = false;
            if let Some(turn) = turn {
                has_sent |= matches!(turn, Turn::Send);
                found_nothing = self.run_turn(turn, now)?;
            }
            let bulk = self.encode_frames();
            let is_caught_up = is_idle && self.session.is_caught_up();
            if now >= beat_at || (owes_mark && is_caught_up) {
                owes_mark = !is_caught_up;
                beat_at = now + period;
                let beat = Message::Heartbeat {
                    now_ms,
                    is_caught_up,
                    nak_count: self.session.nak_count(),
                };
                beat.encode(0, &mut self.wire);
                self.measure(now);
            } else if found_nothing && bulk.is_none() && self.wire.remaining() < GATHER_LEN {
                continue;
            }
            self.distance.sending(self.wire.remaining(), now);
            self.write_out()?;
            if let Some((stream, len)) = bulk
                && let Some(db) = self.session.name(stream)
            {
                self.registration.sent(db, len);
            }
            if let Some(pause) = self.pace.pause(Instant::now()) {
                std::thread::sleep(pause);
            }
            if is_idle {
                let until = beat_at.min(self.session.deadline().unwrap_or(beat_at));
                let is_there = match std::mem::take(&mut has_sent) && is_caught_up {
                    true => self.wait_after_sending(&parker, now)?,
                    false => parker.wait(until, self.wait(false)).unwrap_or(Ok(true))?,
                };
                if !is_there {
                    return Ok(());
                }
            } else if self.inbox.is_closed() && self.inbox.is_empty() {
                return Ok(());
            }
        }
    }

    fn measure(&mut self, now: Instant) {
        self.distance.measure(now);
        self.registration.measured(self.distance.round_trip);
        if self.packs() {
            self.sender.source.note_far_replica();
        }
    }

    fn packs(&self) -> bool {
        self.takes_packed && self.distance.is_far()
    }

    fn take_inbox(&mut self) -> Result<(), FrameError> {
        while let Ok((stream, message)) = self.inbox.try_recv() {
            self.take_message(stream, message)?;
        }
        Ok(())
    }

    /// Like [`wait`](Writer::wait), but leaves the inbox alone for [`INBOX_DELAY`].
    fn wait_after_sending(&mut self, parker: &Parker, now: Instant) -> Result<bool, SendError> {
        if let Some(woken) = parker.wait(now + INBOX_DELAY, self.wait(true)) {
            return woken;
        }
        self.take_inbox()?;
        // No record has followed, so the replica need not wait any longer for `Decided`.
        self.session.decide_now(now);
        Ok(true)
    }

    /// Waits for something to do; false when the replica has gone.
    async fn wait(&mut self, delays_inbox: bool) -> Result<bool, SendError> {
        tokio::select! {
            biased;
            names = self.changes.recv() => {
                let names = names.ok_or_else(|| closed("the store is closed"))?;
                for db in names {
                    self.session.changed(&db)?;
                }
            }
            Some(names) = confirming::next(&mut self.confirmations) => self.send_confirmations(&names)?,
            message = self.inbox.recv(), if !delays_inbox => {
                let Some((stream, message)) = message else {
                    return Ok(false);
                };
                self.take_message(stream, message)?;
            }
            Ok(()) = self.acks.changed(), if !delays_inbox && self.session.has_undecided() => {
                self.session.decide_soon(Instant::now());
            }
            () = self.registration.ended.cancelled() => return Err(closed(self.registration.why_ended())),
            () = self.sender.closing.cancelled() => {}
        }
        Ok(true)
    }

    /// INV-REPL-2, our half: only the primary of the epoch sends. The stream waits for a lease that
    /// may come back, for as long as the replica bears silence.
    fn check_epoch(&self) -> Result<(), SendError> {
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
            other => Err(out_of_place(&other, "not from a replica")),
        }
    }

    /// Returns whether the turn has only found that the replica has all of a database.
    fn run_turn(&mut self, turn: Turn, now: Instant) -> Result<bool, SendError> {
        let (source, mut found_nothing) = (Arc::clone(&self.sender.source), false);
        let (stream, result) = match turn {
            Turn::Send => return Ok(false),
            Turn::Fetch {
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
                        self.send_confirmed(stream, &db)?;
                    }
                    self.pack(stream, &db, after, fetch)?;
                }
                let wants = source.wants(&db);
                let done = fetched.map(|fetch| self.session.fetched(stream, fetch, wants));
                (stream, done)
            }
            Turn::Decide {
                stream,
                db,
                unconfirmed,
            } => {
                if let Some(took_place) = source.decided(&db, unconfirmed) {
                    self.session.decided(stream, unconfirmed, took_place);
                }
                return Ok(false);
            }
            Turn::OpenSnapshot {
                stream,
                db,
                request,
                next,
            } => (stream, self.open_snapshot(stream, &db, request, next)),
            Turn::ReadPages { stream, max_bytes } => (stream, self.read_pages(stream, max_bytes)),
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

    fn read_pages(&mut self, stream: u16, max_bytes: usize) -> Result<(), SourceError> {
        let Some(reader) = self.snapshots.get_mut(&stream) else {
            return Err(SourceError::Corrupt("the snapshot is gone".to_owned()));
        };
        let page_size = valid_page_size(&**reader)?;
        let mut pages = reader.next_pages(max_bytes)?;
        self.pace.add(pages.len() * page_size.len(), Instant::now());
        if pages.is_empty() {
            let end = reader.finish()?;
            self.session.snapshot_finished(stream, end);
            return Ok(());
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
        Ok(())
    }

    fn send_permissions(&mut self, stream: u16, db: &DbName, fetch: &Fetch) {
        if let Some(sent) = &mut self.permissions
            && let Some(permissions) = sent.due(stream, fetch, self.sender.source.permissions(db))
        {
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
                    let pos = self.takes_origins.then(|| self.session.peer(stream));
                    if let Some(origin) = pos.and_then(|pos| self.sender.source.origin(db, pos)) {
                        Message::Origin(origin).encode(stream, &mut self.wire);
                    }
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

    fn write_out(&mut self) -> Result<(), SendError> {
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
