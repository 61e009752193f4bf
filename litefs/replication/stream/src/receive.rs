//! The replica's side of a stream: dials the primary, reads frames, and lets a pool of workers
//! apply them.
//!
//! The reader never waits for the store: it sorts frames into lanes (one per database, bounded by
//! the sender's window), and whichever worker is free empties a lane in batches, one worker at a
//! time per lane. Threads come from tokio's blocking pool and go back when there is nothing to do,
//! so 1,000 idle databases cost none.

mod inbound;

use std::collections::{HashMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use litefs_ltx::Pos;
use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;
use tokio::time::Instant;

use self::inbound::Inbound;
use super::answers::Answers;
use super::conn::{Conn, write_all};
use super::frame::{FrameReader, WireBuf};
use super::lane::{After, Lane};
use super::link::{ConnShared, Link};
use super::message::{ENTRIES_PER_FRAME, Hello, Message, Welcome};
pub use super::receive_error::{DialError, ReceiveError};
use super::{PrimaryInfo, Sink};
use litefs_base::complaint::Complaint;
use litefs_base::{DbName, chain};

/// How long a worker waits for more work before it goes back to the pool. The pool wakes a thread
/// with its lock held (tokio's runtime/blocking/pool.rs), so that thread often has to wake twice.
/// An acknowledgement that no commit waits for also waits this long for the next one.
const LINGER: Duration = Duration::from_millis(200);

/// The pause between two calls grows up to this, or stays at the first pause if that is longer. An
/// empty fixed primary listens for only two such pauses.
const LONGEST_BACKOFF: Duration = Duration::from_millis(200);

/// A lane that waits for files also looks this often, because their stream may have ended.
const FILES_LOOK: Duration = Duration::from_millis(250);

/// A connection that is being made.
pub type Dialing<'a> = Pin<Box<dyn Future<Output = Result<Conn, DialError>> + Send + 'a>>;

/// Makes connections to a primary, up to the point where frames flow. `rpc::stream` has the real
/// one.
pub trait Dial: Send + Sync + 'static {
    /// Connects to the node with this address.
    fn dial<'a>(&'a self, target: &'a str) -> Dialing<'a>;
}

/// Settings of the receiving side.
#[derive(Debug, Clone)]
pub struct ReceiveConfig {
    /// Host name told to the primary.
    pub hostname: String,
    /// A primary not heard for this long is gone.
    pub silence: Duration,
    /// How often the primary gets a sign of life.
    pub alive: Duration,
    /// A connection that takes no byte for this long is dead.
    pub write_stall: Duration,
    /// First pause before connecting again; grows to ten times that.
    pub reconnect_delay: Duration,
    /// Databases applied at a time.
    pub max_workers: usize,
}

impl Default for ReceiveConfig {
    fn default() -> ReceiveConfig {
        ReceiveConfig {
            hostname: String::new(),
            silence: Duration::from_secs(5),
            alive: Duration::from_secs(1),
            write_stall: Duration::from_secs(5),
            reconnect_delay: Duration::from_secs(1),
            max_workers: 64,
        }
    }
}

/// Follows a primary.
pub struct Receiver {
    sink: Arc<dyn Sink>,
    dial: Arc<dyn Dial>,
    config: ReceiveConfig,
    instance: u64,
    connections: AtomicU64,
    /// Order: before `Lane::queue`.
    lanes: Mutex<HashMap<DbName, Arc<Lane>>>,
    workers: Mutex<Workers>,
    /// Wakes a worker that lingers.
    scheduled: Condvar,
    /// Why streams have ended since the last one began. A leaf lock.
    complaint: Mutex<Complaint>,
}

impl std::fmt::Debug for Receiver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Receiver").finish_non_exhaustive()
    }
}

/// Lanes with something to do, and how many threads are at it.
#[derive(Default)]
struct Workers {
    ready: VecDeque<Arc<Lane>>,
    running: usize,
}

impl Receiver {
    /// Makes a receiver that writes into `sink`.
    #[must_use]
    pub fn new(sink: Arc<dyn Sink>, dial: Arc<dyn Dial>, config: ReceiveConfig) -> Arc<Receiver> {
        Arc::new(Receiver {
            sink,
            dial,
            config,
            instance: rand::random(),
            connections: AtomicU64::new(0),
            lanes: Mutex::default(),
            workers: Mutex::default(),
            scheduled: Condvar::new(),
            complaint: Mutex::default(),
        })
    }

    /// Follows whichever primary `targets` names, connecting again whenever the stream ends, until
    /// the sender of `targets` is dropped. A change of target ends the stream at once.
    #[expect(clippy::disallowed_methods, reason = "backs off after a failure")]
    pub async fn run(self: Arc<Self>, mut targets: watch::Receiver<Option<String>>) {
        let mut attempt = 0;
        loop {
            let Some(target) = targets.borrow_and_update().clone() else {
                if targets.changed().await.is_err() {
                    return;
                }
                continue;
            };
            let began = Instant::now();
            let result = tokio::select! {
                result = self.follow(&target) => result,
                changed = targets.changed() => match changed {
                    Ok(()) => { attempt = 0; continue }
                    Err(_) => return,
                },
            };
            if began.elapsed() > 2 * self.config.silence {
                attempt = 0;
            }
            let delay = backoff(attempt, self.config.reconnect_delay, rand::random());
            attempt = attempt.saturating_add(1);
            if let Err(e) = result {
                self.log_end(&target, &chain(&e), delay);
            }
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                changed = targets.changed() => match changed {
                    Ok(()) => attempt = 0,
                    Err(_) => return,
                },
            }
        }
    }

    /// Warns of each reason once. The sink logs the end of the failure, when it follows again.
    fn log_end(&self, target: &str, error: &str, delay: Duration) {
        let reason = format!("{target} {error}");
        if self
            .complaint
            .lock()
            .admit(&reason, Instant::now().into_std())
        {
            tracing::warn!(%target, %error, ?delay, "stream ended, connecting again");
        } else {
            tracing::debug!(%target, %error, ?delay, "stream ended, connecting again");
        }
    }

    /// Follows a primary over one connection until it ends.
    ///
    /// # Errors
    /// Always, as a stream has no end of its own.
    pub async fn follow(self: &Arc<Self>, target: &str) -> Result<(), ReceiveError> {
        let no = self.connections.fetch_add(1, Ordering::Relaxed) + 1;
        let Conn {
            read, mut write, ..
        } = self.dial.dial(target).await?;
        let mut reader = FrameReader::new(read, self.config.silence);
        self.say_hello(&mut write).await?;
        let welcome = match read_message(&mut reader).await?.1 {
            Message::Welcome(welcome) => welcome,
            Message::Refuse { why } => return Err(ReceiveError::Refused(why)),
            other => return Err(other.out_of_place("Welcome is missing").into()),
        };
        let primary = self.check(welcome).await?;
        self.complaint.lock().end();
        self.sink.connected(&primary);
        let _disconnect = OnDrop(|| self.sink.disconnected());
        let durable = self.sink.durable_changes();
        let answers = Arc::new(Answers::new(write));
        let conn = ConnShared::new(no, durable.is_some(), Arc::downgrade(&answers));
        self.lanes
            .lock()
            .retain(|_, lane| Arc::strong_count(lane) > 1 || !lane.is_idle());
        let inbound = Inbound {
            receiver: Arc::clone(self),
            sender_epoch: primary.epoch,
            conn: Arc::clone(&conn),
            filter: self.sink.filter(),
            streams: Vec::new(),
            by_name: Arc::default(),
        };
        let by_name = Arc::clone(&inbound.by_name);
        let writing = answers.run(&conn.outbox, self.config.alive, self.config.write_stall);
        let ended = tokio::select! {
            result = inbound.run(&mut reader) => result,
            result = writing => result.map_err(ReceiveError::Write),
            () = ack_durable(&*self.sink, durable, &by_name) => Ok(()),
            () = conn.broken.cancelled() => Ok(()),
        };
        if matches!(&ended, Err(ReceiveError::Closed(why)) if why == super::replicas::NEEDS_PAGES) {
            self.sink.asked_for_pages();
        }
        match conn.take_failure() {
            Some(e) => Err(e),
            None => ended,
        }
    }

    async fn say_hello(
        &self,
        write: &mut (impl tokio::io::AsyncWrite + Unpin),
    ) -> Result<(), ReceiveError> {
        let sink = Arc::clone(&self.sink);
        let (positions, filter, epoch) =
            blocking(move || (sink.positions(), sink.filter(), sink.epoch())).await?;
        let positions: Vec<(DbName, Pos)> = positions
            .into_iter()
            .filter(|(db, _)| filter.matches(db))
            .collect();
        let count = |len: usize| u32::try_from(len).unwrap_or(u32::MAX);
        let hello = Message::Hello(Hello {
            cluster_id: self.sink.cluster_id(),
            node_id: self.sink.node_id(),
            instance: self.instance,
            hostname: self.config.hostname.clone(),
            epoch,
            position_count: count(positions.len()),
            filter_count: count(filter.patterns().len()),
            has_gated: self.sink.has_gated(),
        });
        let mut wire = WireBuf::default();
        hello.encode(0, &mut wire);
        for part in positions.chunks(ENTRIES_PER_FRAME) {
            Message::Positions(part.to_vec()).encode(0, &mut wire);
        }
        for part in filter.patterns().chunks(ENTRIES_PER_FRAME) {
            Message::Filter(part.to_vec()).encode(0, &mut wire);
        }
        write_all(write, &mut wire, self.config.write_stall)
            .await
            .map_err(ReceiveError::Write)
    }

    async fn check(&self, welcome: Welcome) -> Result<PrimaryInfo, ReceiveError> {
        let ours = self.sink.cluster_id();
        if let Some(ours) = ours.as_ref().filter(|id| **id != welcome.cluster_id) {
            return Err(ReceiveError::OtherCluster {
                hostname: welcome.hostname,
                theirs: welcome.cluster_id,
                ours: ours.clone(),
            });
        }
        if welcome.node_id == self.sink.node_id() {
            return Err(ReceiveError::Itself(welcome.hostname));
        }
        let sink = Arc::clone(&self.sink);
        let cluster_id = welcome.cluster_id;
        blocking(move || {
            // INV-REPL-2: before anything of this primary is taken.
            sink.observe_epoch(welcome.epoch)?;
            match ours {
                Some(_) => Ok(()),
                None => sink.adopt_cluster_id(&cluster_id),
            }
        })
        .await??;
        Ok(PrimaryInfo {
            node_id: welcome.node_id,
            hostname: welcome.hostname,
            epoch: welcome.epoch,
        })
    }

    fn lane(&self, db: &DbName) -> Arc<Lane> {
        let mut lanes = self.lanes.lock();
        let lane = lanes
            .entry(db.clone())
            .or_insert_with(|| Lane::new(db.clone()));
        Arc::clone(lane)
    }

    /// Gives a lane to a worker, and starts one if all are busy and there may be more.
    fn schedule(self: &Arc<Self>, lane: Arc<Lane>, max_workers: usize) {
        self.workers.lock().ready.push_back(lane);
        if self.scheduled.notify_one() {
            return;
        }
        let mut workers = self.workers.lock();
        if workers.running < max_workers.min(self.config.max_workers) {
            workers.running += 1;
            drop(workers);
            let receiver = Arc::clone(self);
            tokio::task::spawn_blocking(move || receiver.work());
        }
    }

    /// Runs a worker thread: one job per lane in turn, until none is left.
    #[expect(clippy::disallowed_methods, reason = "backs off after a failure")]
    fn work(self: Arc<Self>) {
        let (retire, mut last) = (Retire(&self), None::<Arc<Lane>>);
        loop {
            let lane = {
                let mut workers = self.workers.lock();
                if workers.ready.is_empty() {
                    self.scheduled.wait_for(&mut workers, LINGER);
                }
                match workers.ready.pop_front() {
                    Some(lane) => lane,
                    None => {
                        workers.running -= 1;
                        std::mem::forget(retire);
                        drop(workers);
                        last.inspect(|lane| lane.flush());
                        return;
                    }
                }
            };
            last = Some(lane.clone());
            match lane.work(&*self.sink) {
                After::Idle => {}
                After::Again => self.workers.lock().ready.push_back(lane),
                After::Pause(delay) => self.resume(lane, tokio::time::sleep(delay)),
                After::Files(mut arrived) => self.resume(lane, async move {
                    let _ = tokio::time::timeout(FILES_LOOK, arrived.changed()).await;
                }),
            }
        }
    }

    /// Gives a lane to a worker again after a pause.
    fn resume(self: &Arc<Self>, lane: Arc<Lane>, pause: impl Future<Output = ()> + Send + 'static) {
        let receiver = Arc::clone(self);
        tokio::spawn(async move {
            tokio::select! {
                () = pause => {}
                // A new connection must not wait because of a failure on the old one.
                () = lane.attached.notified() => {}
            }
            receiver.schedule(lane, usize::MAX);
        });
    }
}

/// Counts a worker out if the store panics under it; its lane stays out of service, the others go
/// on.
struct Retire<'a>(&'a Receiver);

impl Drop for Retire<'_> {
    fn drop(&mut self) {
        self.0.workers.lock().running -= 1;
    }
}

struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

/// Acks what a store put on disk after it had answered.
async fn ack_durable(
    sink: &dyn Sink,
    changes: Option<litefs_base::Changes>,
    by_name: &Mutex<HashMap<DbName, Arc<Link>>>,
) {
    let Some(mut changes) = changes else {
        return std::future::pending().await;
    };
    while let Some(names) = changes.recv().await {
        for db in names {
            let link = by_name.lock().get(&db).cloned();
            if let Some(link) = link {
                link.ack(|| sink.applied(&db), false);
            }
        }
    }
}

async fn blocking<T: Send + 'static>(
    f: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ReceiveError> {
    tokio::task::spawn_blocking(f)
        .await
        .map_err(|e| ReceiveError::Protocol(format!("the store panicked: {e}")))
}

async fn read_message<R: tokio::io::AsyncRead + Unpin>(
    reader: &mut FrameReader<R>,
) -> Result<(u16, Message), ReceiveError> {
    match reader.next().await? {
        Some(frame) => Ok((frame.stream, Message::decode(frame)?)),
        None => Err(ReceiveError::Eof),
    }
}

/// Returns how long to wait before connecting for the `attempt`th time again: doubling from
/// `initial` to 200 ms, the upper half of it jittered by `random` so that replicas do not
/// come back all at once.
#[must_use]
pub fn backoff(attempt: u32, initial: Duration, random: u32) -> Duration {
    let full = initial
        .saturating_mul(1 << attempt.min(4))
        .min(initial.max(LONGEST_BACKOFF));
    let half = full / 2;
    half + half.mul_f64(f64::from(random) / f64::from(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_is_bounded_and_jittered() {
        let long = Duration::from_secs(1);
        assert_eq!(backoff(9, long, u32::MAX), long);
        let initial = Duration::from_millis(20);
        assert_eq!(backoff(0, initial, 0), initial / 2);
        assert_eq!(backoff(0, initial, u32::MAX), initial);
        assert_eq!(backoff(2, initial, u32::MAX), initial * 4);
        for attempt in 4..100 {
            assert_eq!(backoff(attempt, initial, u32::MAX), initial * 10);
        }
    }
}
