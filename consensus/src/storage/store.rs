//! openraft's view of the log and the vote, and the order in which changes reach the disk.
//!
//! A change is made in memory at once and put in a queue. One task at a time writes what is queued,
//! with one sync for all of it. Heartbeats pass through Raft's own loop, so it waits for the disk
//! only where its safety rests on it:
//!
//! | change | Raft goes on |
//! |---|---|
//! | a vote for another candidate | once it is on disk |
//! | a vote for this node | at once; `network` gives Raft no other vote until it is on disk |
//! | that this candidate leads, in a term in which this node has voted | at once: a node that forgets it still votes for nobody else in that term |
//! | entries | at once; they are acknowledged once they are on disk |
//! | truncation, purge, what is committed | at once: Raft is right with the log as it was before, too |

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;

use litefs_mutation::mutated;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::{EntryPayload, Membership, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::Dir;
use super::log::{Change, LogImage};
use crate::member::{Member, NodeId};
use crate::raft::{Entry, LogId, TypeConfig, Vote};

/// The log and vote of one node; clones read, the one that openraft was given also writes.
#[derive(Debug, Clone)]
pub(crate) struct LogStore {
    dir: Dir,
    node_id: NodeId,
    memory: Arc<Mutex<Memory>>,
}

#[derive(Debug, Default)]
struct Memory {
    image: LogImage,
    /// Where the next record goes.
    file_len: u64,
    /// A write failed, so what the file holds is not known.
    is_doubtful: bool,
    /// Changes that are in the image and that nobody has begun to write.
    queue: Vec<Queued>,
    /// Whether a task writes what is queued.
    is_writing: bool,
    /// Entries from this index on may not be on disk yet.
    unsynced: Option<u64>,
}

/// A change on its way to the disk.
struct Queued {
    /// `None` if the file has to be written anew.
    records: Option<Vec<u8>>,
    sync: bool,
    /// Index of the first entry that it appends.
    first_index: Option<u64>,
    done: Done,
}

/// The receiver of the news that a change is on disk.
enum Done {
    Nobody,
    Raft(IOFlushed<TypeConfig>),
    Waiting(oneshot::Sender<io::Result<()>>),
}

impl Debug for Queued {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Queued")
            .field("sync", &self.sync)
            .field("first_index", &self.first_index)
            .finish_non_exhaustive()
    }
}

impl Done {
    fn tell(self, result: Result<(), &io::Error>) {
        let result = result.map_err(|e| io::Error::new(e.kind(), e.to_string()));
        match self {
            Done::Nobody => {}
            Done::Raft(callback) => callback.io_completed(result),
            // Nobody may wait any more.
            Done::Waiting(waiting) => drop(waiting.send(result)),
        }
    }
}

/// What to do to the file.
enum Write {
    Nothing,
    Append { at: u64, bytes: Vec<u8>, sync: bool },
    Replace(Vec<u8>),
}

impl LogStore {
    pub(super) fn new(dir: Dir, node_id: NodeId, image: LogImage, file_len: u64) -> LogStore {
        LogStore {
            dir,
            node_id,
            memory: Arc::new(Mutex::new(Memory {
                image,
                file_len,
                ..Memory::default()
            })),
        }
    }

    /// Says whether this node has never been part of a cluster.
    pub(crate) fn is_empty(&self) -> bool {
        self.last_log_id().is_none()
    }

    pub(crate) fn last_log_id(&self) -> Option<LogId> {
        self.memory.lock().image.last_log_id()
    }

    /// Returns the newest members that the entries name.
    pub(super) fn last_membership(&self) -> Option<Membership<NodeId, Member>> {
        let memory = self.memory.lock();
        let mut entries = memory.image.entries.values().rev();
        entries.find_map(|entry| match &entry.payload {
            EntryPayload::Membership(membership) => Some(membership.clone()),
            _ => None,
        })
    }

    /// Says whether the log has an entry, and everything before it, on disk.
    pub(crate) fn is_on_disk(&self, log_id: Option<&LogId>) -> bool {
        let memory = self.memory.lock();
        let Some(log_id) = log_id else { return true };
        let index = log_id.index();
        let purged = memory.image.purged.as_ref().map(LogId::index);
        let has_it = match memory.image.entries.get(&index) {
            Some(entry) => entry.log_id == *log_id,
            None => purged >= Some(index),
        };
        has_it && memory.unsynced.is_none_or(|from| index < from)
    }

    /// Returns once everything that was changed before is on disk.
    pub(crate) async fn flush(&self) -> io::Result<()> {
        let (sender, done) = oneshot::channel();
        let nothing = Queued {
            records: Some(Vec::new()),
            sync: false,
            first_index: None,
            done: Done::Waiting(sender),
        };
        self.enqueue(&mut self.memory.lock(), nothing);
        wait(done).await
    }

    /// Makes a change in memory, and sees to it that it reaches the disk.
    fn change(&self, change: &Change, done: Done) -> io::Result<()> {
        let mut memory = self.memory.lock();
        let records = change.encode(memory.file_len)?;
        memory.image.apply(change);
        let first_index = match change {
            Change::Append(entries) => entries.first().map(|entry| entry.log_id.index()),
            _ => None,
        };
        let queued = Queued {
            records,
            sync: change.must_sync(),
            first_index,
            done,
        };
        self.enqueue(&mut memory, queued);
        Ok(())
    }

    async fn change_and_wait(&self, change: &Change) -> io::Result<()> {
        let (sender, done) = oneshot::channel();
        self.change(change, Done::Waiting(sender))?;
        wait(done).await
    }

    fn enqueue(&self, memory: &mut Memory, queued: Queued) {
        memory.unsynced = memory.unsynced.into_iter().chain(queued.first_index).min();
        memory.queue.push(queued);
        if !std::mem::replace(&mut memory.is_writing, true) {
            let log = self.clone();
            TypeConfig::spawn(async move { log.write_queue().await });
        }
    }

    /// Writes until nothing is queued. Where the disk refuses, it tries again until the node is
    /// shut down.
    async fn write_queue(self) {
        loop {
            let taken = Mutex::new(Vec::new());
            let result = self.dir.insist("log", || self.write(&taken)).await;
            let taken = taken.into_inner();
            let is_done = {
                let mut memory = self.memory.lock();
                if result.is_ok() {
                    memory.unsynced = memory.queue.iter().filter_map(|q| q.first_index).min();
                }
                memory.is_writing = !memory.queue.is_empty();
                !memory.is_writing
            };
            for queued in taken {
                queued.done.tell(result.as_ref().copied());
            }
            if is_done {
                return;
            }
        }
    }

    /// Writes what is queued, and what an attempt before this one has taken.
    async fn write(&self, taken: &Mutex<Vec<Queued>>) -> io::Result<()> {
        let path = self.dir.path.join("log");
        let (write, new_len) = self.memory.lock().next_write(&mut taken.lock())?;
        match write {
            Write::Nothing => {}
            Write::Append { at, bytes, sync } => {
                let work = move |disk: &dyn crate::disk::Disk| disk.write(&path, at, &bytes, sync);
                self.dir.run(sync, work).await?;
            }
            Write::Replace(bytes) => {
                let work = move |disk: &dyn crate::disk::Disk| disk.replace(&path, &bytes);
                self.dir.run(true, work).await?;
            }
        }
        let mut memory = self.memory.lock();
        memory.file_len = new_len;
        memory.is_doubtful = false;
        Ok(())
    }
}

async fn wait(done: oneshot::Receiver<io::Result<()>>) -> io::Result<()> {
    done.await.map_err(io::Error::other)?
}

impl Memory {
    fn next_write(&mut self, taken: &mut Vec<Queued>) -> io::Result<(Write, u64)> {
        taken.append(&mut self.queue);
        let was_doubtful = std::mem::replace(&mut self.is_doubtful, true);
        if was_doubtful || taken.iter().any(|queued| queued.records.is_none()) {
            let bytes = self.image.encode()?;
            let len = bytes.len() as u64;
            return Ok((Write::Replace(bytes), len));
        }
        let sync = taken.iter().any(|queued| queued.sync);
        let records = taken.iter().filter_map(|queued| queued.records.as_ref());
        let bytes: Vec<u8> = records.flatten().copied().collect();
        let at = self.file_len;
        if bytes.is_empty() {
            return Ok((Write::Nothing, at));
        }
        let end = at + bytes.len() as u64;
        Ok((Write::Append { at, bytes, sync }, end))
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let memory = self.memory.lock();
        Ok(memory
            .image
            .entries
            .range(range)
            .map(|(_, entry)| entry.clone())
            .collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.memory.lock().image.vote)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let memory = self.memory.lock();
        Ok(LogState {
            last_purged_log_id: memory.image.purged,
            last_log_id: memory.image.last_log_id(),
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let given = self.memory.lock().image.vote;
        let goes_on = match vote.committed {
            true => given.map(|given| given.leader_id.term) == Some(vote.leader_id.term),
            false => vote.leader_id.voted_for == self.node_id,
        };
        let change = Change::Vote(*vote);
        if goes_on {
            return self.change(&change, Done::Nobody);
        }
        self.change_and_wait(&change).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.change(&Change::Committed(committed), Done::Nobody)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.memory.lock().image.committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().collect();
        self.change(&Change::Append(entries), Done::Raft(callback))?;
        if mutated!(AppendWaits) {
            self.flush().await?;
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let from = last_log_id.map_or(0, |log_id| log_id.index() + 1);
        self.change(&Change::Truncate(from), Done::Nobody)
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.change(&Change::Purge(log_id), Done::Nobody)
    }
}
