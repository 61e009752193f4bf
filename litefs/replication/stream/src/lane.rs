//! One database on the replica: a queue the reader fills, and the state of whichever worker empties
//! it.
//!
//! ```text
//!  reader ─push─▶ queue ─▶ next_job (pure) ─▶ worker ─▶ Sink ─▶ ack / nak ─▶ Outbox ─▶ Answers
//! ```
//! A lane outlives its connection, and applies received records even when the primary is gone. A
//! stuck lane delays neither the other lanes nor the next connection. Invariants:
//! - one worker at a time works on a lane (`is_scheduled` is the token);
//! - the queue is bounded by the sender's window; a peer that ignores it ends the connection;
//! - frames of an older generation than the last nak are passed over, and still reported done.

use std::collections::VecDeque;
use std::mem::discriminant;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use litefs_ltx::{Pgno, Pos, Txid};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::link::Link;
use super::message::{Message, PackedPages};
use super::receive_error::ReceiveError;
use super::{Batch, Milestone, Sink, SinkError, SnapshotWriter};
use litefs_base::{DbName, Permissions, chain};
use litefs_ranges::range::Upstream;
use litefs_ranges::range::{Applied, LtxRange, SnapshotStart, Wants};

/// Bytes of records handed to `apply` as one.
const MAX_BATCH_LEN: u64 = 8 << 20;
/// Failures after which the primary is told that a database is stalled.
const STALLED_AFTER: u32 = 5;
/// After those, how many there are for each line in the log.
const SAID_EVERY: u32 = 30;
const FIRST_RETRY: Duration = Duration::from_millis(20);
/// The longest wait before records are tried again, which others may wait for; and before a
/// snapshot is, which costs more.
const LAST_RETRY: Duration = Duration::from_secs(1);
const LAST_SNAPSHOT_RETRY: Duration = Duration::from_secs(30);

/// One entry in a lane's queue.
#[derive(Debug)]
pub(super) struct Item {
    pub(super) generation: u32,
    pub(super) cost: u64,
    pub(super) what: What,
}

#[derive(Debug)]
pub(super) enum What {
    Opened,
    Upstream(Arc<Upstream>),
    LtxRange {
        sender_epoch: u64,
        wants: Wants,
        record: LtxRange,
    },
    Ask,
    History(Vec<Milestone>),
    SnapshotBegin(SnapshotStart),
    Pages {
        page_size: u32,
        pages: Vec<(Pgno, Bytes)>,
    },
    PackedPages(PackedPages),
    SnapshotEnd(Pos),
    Drop {
        sender_epoch: u64,
        at: Pos,
    },
    Decided {
        sender_epoch: u64,
        hidden: Pos,
        took_place: bool,
    },
    Unknown,
    /// With the epoch of the sender.
    Permissions(u64, Permissions),
    /// The gate is switched: the epoch of the sender, and the confirmed position if it is on.
    Gated(u64, Option<Pos>),
    /// The epoch of the sender, and a later confirmed position. It overtakes records.
    Confirmed(u64, Pos),
    /// The epoch of the sender, and its offer. It overtakes records.
    Offered(u64, Pos),
    /// The epoch of the sender, and the position of the files that later items need.
    After(u64, Pos),
    /// A record the sender gave up half way.
    Unfinished,
}

impl What {
    /// These say nothing about an attempt.
    fn is_of_any_generation(&self) -> bool {
        matches!(
            self,
            What::Opened
                | What::Upstream(_)
                | What::Unknown
                | What::Unfinished
                | What::Permissions(..)
                | What::Gated(..)
                | What::Confirmed(..)
                | What::Offered(..)
                | What::After(..)
        )
    }
}

/// One thing for a worker to do.
#[derive(Debug)]
enum Job {
    /// A single item that is processed on its own. It is never an LTX range, because ranges are
    /// collected into batches.
    Single(What),
    /// A batch of LTX ranges to apply to the database.
    Apply(Batch),
    /// LTX ranges to apply on top of the snapshot that is being received.
    SnapshotRecords(Vec<LtxRange>),
    /// Finishes the snapshot, which has been received completely.
    SnapshotFinish(Pos),
    /// Sends a nak, which asks the primary to send again from the store's current position.
    Nak,
    /// Discards an item that the primary sent before it handled the latest nak.
    Skip,
}

impl Job {
    fn is_of_snapshot(&self) -> bool {
        match self {
            Job::Single(what) => matches!(
                what,
                What::SnapshotBegin(_) | What::Pages { .. } | What::PackedPages(_)
            ),
            Job::SnapshotRecords(_) | Job::SnapshotFinish(_) => true,
            Job::Apply(_) | Job::Nak | Job::Skip => false,
        }
    }

    fn is_drop(&self) -> bool {
        matches!(self, Job::Single(What::Drop { .. }))
    }
}

/// A snapshot on its way in, as far as decisions go.
#[derive(Debug)]
struct SnapshotState {
    page_size: u32,
    /// Position after the records kept so far.
    at: Pos,
    end: Option<Pos>,
}

/// Decides what the items of a lane mean, in order: pure.
#[derive(Debug, Default)]
struct Decider {
    generation: u32,
    snapshot: Option<SnapshotState>,
}

impl Decider {
    /// Takes the next job off the queue, with its cost and the count of items it covers.
    fn next_job(
        &mut self,
        queue: &mut VecDeque<Item>,
    ) -> Result<Option<(Job, u64, usize)>, ReceiveError> {
        let Some(item) = queue.pop_front() else {
            return Ok(None);
        };
        if !item.what.is_of_any_generation() && item.generation < self.generation {
            return Ok(Some((Job::Skip, item.cost, 1)));
        }
        if item.generation > self.generation {
            return Err(ReceiveError::Protocol(format!(
                "generation {} before it was asked for",
                item.generation
            )));
        }
        match item.what {
            What::LtxRange {
                sender_epoch,
                wants,
                record,
            } => {
                return self.records(queue, sender_epoch, wants, record, item.cost);
            }
            What::Ask | What::Drop { .. } => self.snapshot = None,
            What::SnapshotBegin(start) => {
                self.snapshot = Some(SnapshotState {
                    page_size: start.page_size,
                    at: start.start,
                    end: None,
                });
            }
            What::Pages { page_size, .. } => self.check_pages(page_size)?,
            What::PackedPages(ref packed) => self.check_pages(packed.page_size.get())?,
            What::SnapshotEnd(end) => match &mut self.snapshot {
                Some(snapshot) if snapshot.end.is_none() => snapshot.end = Some(end),
                _ => return Err(protocol("the end of a snapshot that was not begun")),
            },
            _ => {}
        }
        Ok(Some((Job::Single(item.what), item.cost, 1)))
    }

    /// Ends the snapshot if nothing of it is to come any more.
    fn take_whole_snapshot(&mut self) -> Option<Pos> {
        let end = self.snapshot.as_ref()?.end?;
        let is_whole = self.snapshot.as_ref()?.at.txid >= end.txid;
        is_whole.then(|| {
            self.snapshot = None;
            end
        })
    }

    fn check_pages(&self, page_size: u32) -> Result<(), ReceiveError> {
        let Some(snapshot) = self.snapshot.as_ref().filter(|c| c.end.is_none()) else {
            return Err(protocol("pages without a snapshot"));
        };
        if page_size != snapshot.page_size {
            return Err(ReceiveError::Protocol(format!(
                "pages of {page_size} bytes in a snapshot of pages of {}",
                snapshot.page_size
            )));
        }
        Ok(())
    }

    /// Gathers the records that follow directly into one batch.
    fn records(
        &mut self,
        queue: &mut VecDeque<Item>,
        epoch: u64,
        wanted: Wants,
        first: LtxRange,
        mut cost: u64,
    ) -> Result<Option<(Job, u64, usize)>, ReceiveError> {
        // Records while pages are still coming: the sender has given the snapshot up.
        self.snapshot = self
            .snapshot
            .take()
            .filter(|snapshot| snapshot.end.is_some());
        let end = self.snapshot.as_ref().and_then(|snapshot| snapshot.end);
        let mut records = vec![first];
        while let Some(Item {
            generation,
            cost: more,
            what:
                What::LtxRange {
                    sender_epoch,
                    wants,
                    record,
                },
        }) = queue.front()
        {
            let last = &records[records.len() - 1].meta;
            let is_snapshot_done = end.is_some_and(|end| last.max_txid >= end.txid);
            if *generation != self.generation
                || (*sender_epoch, *wants) != (epoch, wanted)
                || record.meta.pre_pos() != last.post_pos()
                || record.meta.epoch < last.epoch
                || cost + more > MAX_BATCH_LEN
                || is_snapshot_done
            {
                break;
            }
            cost += more;
            if let Some(Item {
                what: What::LtxRange { record, .. },
                ..
            }) = queue.pop_front()
            {
                records.push(record);
            }
        }
        let count = records.len();
        let job = match &mut self.snapshot {
            None => Job::Apply(Batch {
                sender_epoch: epoch,
                wants: wanted,
                records,
            }),
            Some(snapshot) => {
                let (first, last) = (&records[0].meta, &records[count - 1].meta);
                let follows = first.pre_pos() == snapshot.at
                    || (first.min_txid <= snapshot.at.txid && first.max_txid > snapshot.at.txid);
                if !follows {
                    return Err(ReceiveError::Protocol(format!(
                        "record {}-{} on a snapshot at {}",
                        first.min_txid, first.max_txid, snapshot.at
                    )));
                }
                snapshot.at = last.post_pos();
                Job::SnapshotRecords(records)
            }
        };
        Ok(Some((job, cost, count)))
    }
}

fn protocol(why: &str) -> ReceiveError {
    ReceiveError::Protocol(why.to_owned())
}

/// One database, for as long as the receiver lives.
pub(super) struct Lane {
    pub(super) db: DbName,
    /// Order: after `work`, before `ConnShared::progress`.
    queue: Mutex<Queue>,
    /// Held during a job. Order: before `queue`, and before every lock that the sink takes.
    work: Mutex<Work>,
    /// Wakes the task that waits to retry.
    pub(super) attached: Notify,
}

#[derive(Default)]
struct Queue {
    items: VecDeque<Item>,
    /// Sequence numbers of `items`, in step with them.
    seqs: VecDeque<u64>,
    link: Option<Arc<Link>>,
    is_scheduled: bool,
}

impl Queue {
    /// Adds an item. A confirmation or an offer goes before the last records, and replaces one that
    /// waits there. Between them it would split their batch, and each batch costs a sync.
    fn add(&mut self, item: Item, next_seq: impl FnOnce() -> u64) {
        let is_record = |item: &Item| matches!(item.what, What::LtxRange { .. });
        let is_confirmation =
            |item: &Item| matches!(item.what, What::Confirmed(..) | What::Offered(..));
        let mut index = self.items.len();
        if is_confirmation(&item) {
            index -= self
                .items
                .iter()
                .rev()
                .take_while(|it| is_record(it))
                .count();
            let before = self.items.range_mut(..index).rev();
            let mut waiting = before.take_while(|it| is_confirmation(it));
            if let Some(same) =
                waiting.find(|it| discriminant(&it.what) == discriminant(&item.what))
            {
                *same = item;
                return;
            }
        }
        self.seqs.insert(index, next_seq());
        self.items.insert(index, item);
    }
}

#[derive(Default)]
struct Work {
    link: Option<Arc<Link>>,
    decider: Decider,
    writer: Option<Box<dyn SnapshotWriter>>,
    applied: Applied,
    failures: u32,
    /// The offer of this connection and its epoch, until its records are here.
    offer: Option<(u64, Pos)>,
    /// To be done before anything from the queue, with what it covers.
    retry: Option<(Job, Cover)>,
}

/// The items that a finished job acknowledges.
#[derive(Debug, Default)]
struct Cover {
    cost: u64,
    seqs: Vec<u64>,
}

/// The next step for a lane after a job.
#[derive(Debug)]
pub(super) enum After {
    Idle,
    Again,
    Pause(Duration),
    /// It waits for more of the database of files.
    Files(watch::Receiver<Txid>),
}

impl Lane {
    pub(super) fn new(db: DbName) -> Arc<Lane> {
        Arc::new(Lane {
            db,
            queue: Mutex::default(),
            work: Mutex::default(),
            attached: Notify::new(),
        })
    }

    /// Binds the lane to a new connection, and drops the items of the old one, which are sent
    /// again. A connection that has already been replaced binds nothing.
    pub(super) fn attach(&self, link: Arc<Link>) {
        let mut queue = self.queue.lock();
        let bound = queue.link.as_ref().map_or(0, |bound| bound.conn.no);
        if bound > link.conn.no {
            return;
        }
        queue.items.clear();
        queue.seqs.clear();
        queue.link = Some(link);
        self.attached.notify_one();
    }

    /// Queues an item; true if the lane has to be given to a worker. A connection that was replaced
    /// is not heard.
    pub(super) fn push(&self, link: &Arc<Link>, item: Item) -> bool {
        let mut queue = self.queue.lock();
        if !queue.link.as_ref().is_some_and(|l| Arc::ptr_eq(l, link)) {
            return false;
        }
        queue.add(item, || link.conn.progress.lock().begin());
        !std::mem::replace(&mut queue.is_scheduled, true)
    }

    /// Does one job. Only the holder of `is_scheduled` calls this.
    pub(super) fn work(&self, sink: &dyn Sink) -> After {
        let work = &mut *self.work.lock();
        let (job, cover) = match self.take_job(work) {
            Ok(Some(taken)) => taken,
            Ok(None) => return After::Idle,
            Err(e) => {
                if let Some(link) = &work.link {
                    link.conn.fail(e.of(&self.db));
                }
                return After::Again;
            }
        };
        self.run(sink, work, job, cover)
    }

    fn take_job(&self, work: &mut Work) -> Result<Option<(Job, Cover)>, ReceiveError> {
        let mut queue = self.queue.lock();
        let is_same = match (&work.link, &queue.link) {
            (Some(a), Some(b)) => Arc::ptr_eq(a, b),
            (None, None) => true,
            _ => false,
        };
        if !is_same {
            // A new connection: attempts are counted from 0 again, and the snapshot under way keeps
            // what it has.
            *work = Work {
                link: queue.link.clone(),
                applied: work.applied,
                ..Work::default()
            };
        }
        if let Some(retry) = work.retry.take() {
            return Ok(Some(retry));
        }
        let before = queue.items.len();
        let next = work.decider.next_job(&mut queue.items);
        // A protocol error has taken one item too.
        let taken = before - queue.items.len();
        let seqs = queue.seqs.drain(..taken).collect();
        match next {
            Ok(Some((job, cost, count))) => {
                debug_assert_eq!(count, taken);
                Ok(Some((job, Cover { cost, seqs })))
            }
            Ok(None) => {
                queue.is_scheduled = false;
                Ok(None)
            }
            Err(e) => {
                // Nothing after it can be trusted.
                queue.items.clear();
                queue.seqs.clear();
                Err(e)
            }
        }
    }

    /// Sends the acknowledgements that wait on its connection.
    pub(super) fn flush(&self) {
        let link = self.queue.lock().link.clone();
        link.inspect(|link| link.conn.flush());
    }

    /// Tells whether nothing is queued and no worker has it.
    pub(super) fn is_idle(&self) -> bool {
        !self.queue.lock().is_scheduled
    }

    fn run(&self, sink: &dyn Sink, work: &mut Work, job: Job, cover: Cover) -> After {
        if !job.is_of_snapshot() && work.decider.snapshot.is_none() {
            work.writer = None;
        }
        if let (Job::Single(What::After(epoch, files)), Some(link)) = (&job, &work.link) {
            let arrived = link.conn.files_arrived.subscribe();
            let has_arrived = *arrived.borrow() >= files.txid;
            match sink.has_files(*epoch, *files, has_arrived) {
                Ok(true) => {}
                Ok(false) => {
                    work.retry = Some((job, cover));
                    return After::Files(arrived);
                }
                Err(e) => return self.failed(sink, work, job, cover, e),
            }
        }
        match self.perform(sink, work, &job) {
            Ok(()) => {
                // The last item of a snapshot is done only once the snapshot is installed.
                // Otherwise the node would count as caught up too early.
                if let Some(end) = work.decider.take_whole_snapshot() {
                    return self.run(sink, work, Job::SnapshotFinish(end), cover);
                }
                // Only a job that changes the database shows that the fault is over.
                if job.is_drop() || matches!(job, Job::Apply(_) | Job::SnapshotFinish(_)) {
                    work.failures = 0;
                    self.note_arrival(work, &job);
                    work.retry = (work.offer).map(|(epoch, pos)| {
                        (Job::Single(What::Offered(epoch, pos)), Cover::default())
                    });
                }
                self.done(sink, work, &job, cover);
                After::Again
            }
            Err(e) => self.failed(sink, work, job, cover, e),
        }
    }

    /// Wakes the lanes that wait for the files of a job.
    fn note_arrival(&self, work: &Work, job: &Job) {
        let last = match job {
            Job::Apply(batch) => batch.records.last().map(|record| record.meta.max_txid),
            _ => None,
        };
        if let Some(link) = work.link.as_ref().filter(|_| self.db.is_files()) {
            (link.conn.files_arrived).send_replace(last.unwrap_or(work.applied.pos.txid));
        }
    }

    fn perform(&self, sink: &dyn Sink, work: &mut Work, job: &Job) -> Result<(), SinkError> {
        match job {
            Job::Skip | Job::Single(What::Unfinished | What::SnapshotEnd(_) | What::After(..)) => {}
            Job::Single(What::LtxRange { .. }) => unreachable!("ranges are gathered into batches"),
            Job::Single(What::Opened) => work.applied = sink.applied(&self.db),
            Job::Single(What::Upstream(upstream)) => {
                if sink.is_twin(&self.db, upstream)? {
                    work.applied = sink.applied(&self.db);
                    self.nak(work, work.applied.pos);
                }
            }
            Job::Apply(batch) => {
                let batch = Batch {
                    records: batch.records.clone(),
                    ..*batch
                };
                work.applied = sink.apply(&self.db, batch)?;
            }
            Job::Single(What::Ask) => self.offer(sink, work),
            Job::Single(What::History(milestones)) => sink.history(&self.db, milestones),
            Job::Single(What::SnapshotBegin(start)) => {
                work.writer = None;
                work.writer = Some(sink.begin_snapshot(&self.db, *start)?);
            }
            Job::Single(What::Pages { pages, .. }) => writer(work)?.pages(pages.clone())?,
            Job::Single(What::PackedPages(packed)) => {
                let batch = packed.unpack().map_err(SinkError::Invalid)?;
                writer(work)?.pages(batch.pages)?;
            }
            Job::SnapshotRecords(records) => writer(work)?.records(records.clone())?,
            Job::SnapshotFinish(end) => {
                let finishing = work.writer.take().ok_or_else(no_writer)?;
                work.applied = finishing.finish(*end)?;
            }
            Job::Single(What::Drop { sender_epoch, at }) => {
                work.applied = sink.drop_db(&self.db, *sender_epoch, *at)?;
            }
            Job::Single(What::Decided {
                sender_epoch,
                hidden,
                took_place,
            }) => {
                work.applied = sink.decided(&self.db, *sender_epoch, *hidden, *took_place)?;
            }
            Job::Single(What::Permissions(epoch, permissions)) => {
                sink.set_permissions(&self.db, *epoch, *permissions)?
            }
            Job::Single(What::Unknown) => {
                if sink.settle_unknown(&self.db)? {
                    work.applied = Applied::default();
                    self.nak(work, Pos::ZERO);
                }
            }
            Job::Single(What::Gated(epoch, confirmed)) => {
                let before = sink.applied(&self.db).pos;
                let switched = sink.set_gated(&self.db, *epoch, confirmed.is_some());
                let have = sink.applied(&self.db).pos;
                if confirmed.is_some() && have.txid > before.txid {
                    // A hidden commit is shown, and gets no `Decided`. The sender may lack it.
                    self.nak(work, have);
                }
                work.applied = switched?;
                if let Some(pos) = confirmed {
                    work.applied = sink.confirmed(&self.db, *epoch, *pos)?;
                }
            }
            Job::Single(What::Confirmed(epoch, pos)) => {
                work.applied = sink.confirmed(&self.db, *epoch, *pos)?
            }
            Job::Single(What::Offered(epoch, pos)) => {
                work.applied = sink.offered(&self.db, *epoch, *pos)?;
                work.offer = (work.applied.durable.txid < pos.txid).then_some((*epoch, *pos));
            }
            Job::Nak => {
                let have = sink.applied(&self.db).pos;
                self.nak(work, have);
            }
        }
        Ok(())
    }

    fn done(&self, sink: &dyn Sink, work: &Work, job: &Job, cover: Cover) {
        let Some(link) = &work.link else { return };
        link.finished(cover.cost);
        let is_news = cover.cost > 0
            || matches!(
                job,
                Job::Single(
                    What::Opened
                        // The primary must not count a copy that is removed by now.
                        | What::Unknown
                        | What::Drop { .. }
                        | What::Decided { .. }
                        | What::Gated(..)
                        | What::Confirmed(..)
                ) | Job::SnapshotFinish(_)
            );
        if is_news {
            // A store that syncs later has told its subscription, which acks too: ask for the
            // latest of both.
            let applied = || match link.conn.has_durable_changes {
                true => sink.applied(&self.db),
                false => work.applied,
            };
            match job {
                Job::Single(What::Confirmed(..)) => link.ack_later(applied),
                _ => link.ack(applied, job.is_drop()),
            }
        }
        link.conn.finish(sink, &cover.seqs);
    }

    fn failed(
        &self,
        sink: &dyn Sink,
        work: &mut Work,
        job: Job,
        cover: Cover,
        e: SinkError,
    ) -> After {
        let is_snapshot = job.is_of_snapshot();
        match e {
            SinkError::StaleEpoch { .. } => {
                if let Some(link) = &work.link {
                    link.conn.fail(ReceiveError::Sink(e));
                }
                self.done(sink, work, &Job::Skip, cover);
                After::Again
            }
            SinkError::PosMismatch { have, .. } if !is_snapshot => {
                tracing::info!(db = %self.db, error = %e, "asking for a difference");
                // Programs here may have moved the database. The next acknowledgement must agree
                // with the requested position.
                work.applied = sink.applied(&self.db);
                self.nak(work, have);
                self.done(sink, work, &Job::Skip, cover);
                After::Again
            }
            SinkError::Io { .. } if !is_snapshot => {
                work.retry = Some((job, cover));
                self.pause(work, &e, LAST_RETRY)
            }
            e => {
                work.writer = None;
                work.decider.snapshot = None;
                let Cover { cost, seqs } = cover;
                self.done(sink, work, &Job::Skip, Cover { cost, seqs: vec![] });
                // This database is behind until the primary is asked again, so the node has not
                // caught up.
                work.retry = Some((Job::Nak, Cover { cost: 0, seqs }));
                self.pause(work, &e, LAST_SNAPSHOT_RETRY)
            }
        }
    }

    /// Waits before the next try: ever longer, and the primary is told once it looks lasting.
    fn pause(&self, work: &mut Work, e: &SinkError, longest: Duration) -> After {
        work.failures = work.failures.saturating_add(1);
        let why = chain(e);
        if work.failures <= STALLED_AFTER || work.failures.is_multiple_of(SAID_EVERY) {
            tracing::warn!(db = %self.db, failures = work.failures, error = %why, "cannot apply, trying again");
        }
        if work.failures.is_multiple_of(STALLED_AFTER)
            && let Some(link) = &work.link
        {
            link.conn.send(link.stream, Message::Stalled { why });
        }
        After::Pause(retry_delay(work.failures).min(longest))
    }

    fn nak(&self, work: &mut Work, have: Pos) {
        work.writer = None;
        work.decider.snapshot = None;
        work.decider.generation += 1;
        if let Some(link) = &work.link {
            link.conn.progress.lock().note_nak();
            let nak = Message::Nak {
                generation: work.decider.generation,
                have,
            };
            link.conn.send(link.stream, nak);
        }
    }

    fn offer(&self, sink: &dyn Sink, work: &mut Work) {
        work.writer = None;
        let checksums = sink.page_checksums(&self.db).unwrap_or_else(|e| {
            tracing::warn!(db = %self.db, error = %chain(&e), "no page checksums, asking for a full snapshot");
            None
        });
        let limit = super::message::MAX_CHECKSUMS as usize;
        let checksums = checksums.filter(|sums| sums.len() <= limit);
        let Some(link) = &work.link else { return };
        let offer = Message::Offer {
            generation: work.decider.generation,
            checksum_count: checksums
                .as_ref()
                .map(|sums| u32::try_from(sums.len()).unwrap_or(u32::MAX)),
            resume: sink.resume_point(&self.db),
        };
        link.conn.send(link.stream, offer);
        if let Some(sums) = checksums {
            link.conn.send(link.stream, Message::Checksums(sums));
        }
    }
}

fn writer(work: &mut Work) -> Result<&mut dyn SnapshotWriter, SinkError> {
    match &mut work.writer {
        Some(writer) => Ok(&mut **writer),
        None => Err(no_writer()),
    }
}

fn no_writer() -> SinkError {
    SinkError::Invalid("the snapshot was interrupted".to_owned())
}

fn retry_delay(failures: u32) -> Duration {
    let factor = 1_u32 << failures.saturating_sub(1).min(16);
    FIRST_RETRY.saturating_mul(factor).min(LAST_SNAPSHOT_RETRY)
}

#[cfg(test)]
#[path = "lane_tests.rs"]
mod tests;
