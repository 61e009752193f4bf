//! The primary's side of a stream: a thread per replica that writes, a task that reads.
//!
//! The thread runs the writing half so that calls into [`Source`] may block it without a hop to
//! another thread: a change wakes it, it reads the log, it writes to the socket. Replicas are few;
//! databases are many, and share it. The order of a round is: take acks and changes, decide
//! (`session`), do one turn, write.
//!
//! The task tells waiting commits of an ack. The thread needs acks only for its windows and for
//! `Decided`, so it is not woken for them right after it has sent everything.

mod writer;

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use litefs_ltx::Pos;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

use self::writer::Writer;
use super::Source;
use super::conn::{Conn, write_all};
use super::distance::Distance;
use super::frame::{FrameError, FrameReader, Kind, WireBuf};
use super::message::{Hello, MAX_STREAMS, Message};
use super::replicas::{Registration, Replicas};
use super::session::{Limits, OutOfStreams};
use litefs_base::{DatabaseFilter, DbName};

/// Messages from a replica that wait for the writing thread; when full, the reader leaves bytes in
/// the socket.
const INBOX_LEN: usize = 256;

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

/// Zones of one region are nearer than this, and the nearest regions are farther. Tests and the
/// training of a release make every replica far with `LITEFS_ALL_FAR`.
fn far_from() -> Duration {
    match std::env::var_os("LITEFS_ALL_FAR").is_some() {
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

    /// Serves one replica until either side ends it. Sets `name` to its host name once it is
    /// admitted.
    ///
    /// # Errors
    /// Says why it ended; a clean end by the replica is no error.
    pub async fn serve(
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
        let node_id = greeting.hello.node_id;
        let (inbox_in, inbox) = mpsc::channel(INBOX_LEN);
        let inbound = Inbound {
            epoch: greeting.epoch,
            reader,
            names: Arc::default(),
            registration: Arc::clone(&greeting.registration),
            inbox: inbox_in,
            bells: Arc::default(),
        };
        let bells = Arc::clone(&inbound.bells);
        let distance = Distance::new(socket, self.config.far_from);
        let names = Arc::clone(&inbound.names);
        let inbox = (inbox, Arc::clone(&bells));
        let writer = Writer::new(Arc::clone(&self), greeting, write, distance, names, inbox)?;
        let done = writer.spawn(node_id)?;
        tokio::pin!(done);
        tokio::select! {
            read = inbound.run() => {
                // The inbox is closed now, which ends the thread.
                bells.urgent.notify_one();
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
                other => return Err(other.out_of_place("positions are missing").into()),
            }
        }
        let mut filter = Vec::new();
        while filter.len() < hello.filter_count as usize {
            match next(reader).await? {
                Message::Filter(more) if !more.is_empty() => filter.extend(more),
                other => return Err(other.out_of_place("filter entries are missing").into()),
            }
        }
        if positions.len() > MAX_STREAMS || filter.len() > MAX_STREAMS {
            return Err(SendError::Refused(OutOfStreams.to_string()));
        }
        if self.replicas.closed.is_cancelled() {
            return Err(SendError::Refused("it falls asleep".to_owned()));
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
        Ok(Greeting {
            hello,
            epoch,
            positions,
            filter: DatabaseFilter::new(filter),
            registration: Arc::new(registration),
        })
    }

    fn admit(&self, hello: &Hello) -> Result<u64, SendError> {
        let cluster_id = self.source.cluster_id();
        let refuse = |why: String| Err(SendError::Refused(why));
        let Some(epoch) = self.source.epoch() else {
            return refuse("this node is not the primary".to_owned());
        };
        if hello.position_count > 0 && hello.cluster_id.as_ref() != Some(&cluster_id) {
            (self.replicas.newcomer.stranger).send_replace(Some(hello.hostname.clone()));
        }
        if self
            .replicas
            .newcomer
            .is_listening
            .load(std::sync::atomic::Ordering::Acquire)
        {
            return refuse("this primary is starting".to_owned());
        }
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
    registration: Arc<Registration>,
}

async fn next<R: tokio::io::AsyncRead + Unpin>(
    reader: &mut FrameReader<R>,
) -> Result<Message, FrameError> {
    match reader.next().await? {
        Some(frame) => Message::decode(frame),
        None => Err(FrameError::Io(io::ErrorKind::UnexpectedEof.into())),
    }
}

/// Wake a writing thread that has sent everything. It needs most acknowledgements only for its next
/// records, and each wake-up costs more than a small commit.
#[derive(Default)]
struct Bells {
    /// The inbox has something else, or it is full or closed.
    urgent: Notify,
    /// The replica hides a commit. Unless that is gated, it must be told the outcome.
    hiding: Notify,
}

/// The reading half: keeps the registry, and hands the rest to the writing thread.
struct Inbound<R> {
    epoch: u64,
    reader: FrameReader<R>,
    names: Arc<Mutex<Vec<DbName>>>,
    registration: Arc<Registration>,
    inbox: mpsc::Sender<(u16, Message)>,
    bells: Arc<Bells>,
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
                other => return Err(other.out_of_place("not from a replica").into()),
            }
            let bell = match &message {
                Message::Ack {
                    applied,
                    is_drop: false,
                    ..
                } => (applied.durable.txid > applied.pos.txid).then_some(&self.bells.hiding),
                _ => Some(&self.bells.urgent),
            };
            if self.inbox.send((stream, message)).await.is_err() {
                break;
            }
            let is_full = self.inbox.capacity() == 0;
            (is_full.then_some(&self.bells.urgent).or(bell)).inspect(|bell| bell.notify_one());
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
