//! Programs that commit, and the answers that they get. The simulated steps mirror the code in
//! `mount::commits`, `db::primary::pending` and `quorum`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use litefs_ltx::{Pos, Txid};

use super::mutants::{Mutant, is_on};
use super::plots::Moment;
use super::raft::Durability;
use super::store::{Copy, Disk, Tx};
use super::world::{Id, MS, Us, What, World, us};
use crate::epochs;
use crate::members::{is_commit_quorum, is_quorum};
use crate::timing::COMMIT_POLL;
use litefs_base::DbName;
use litefs_base::timeouts::COMMIT_PATIENCE;

/// A commit of which a program was told that it took place.
#[derive(Debug, Clone)]
pub(crate) struct Committed {
    pub(crate) db: DbName,
    pub(crate) id: u64,
    pub(crate) node: Id,
    pub(crate) promise: Promise,
}

/// The guarantee with which a commit returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Promise {
    Nobody,
    /// A majority had all commits of this epoch, except those within the bound.
    Bounded {
        epoch: u64,
        ms: u64,
        transactions: u64,
    },
    /// In this epoch, for a majority.
    Quorum {
        epoch: u64,
    },
}

/// Writes were opened, or the lead is passed on, with these transactions.
#[derive(Debug, Clone)]
pub(crate) struct Opened {
    pub(crate) node: Id,
    pub(crate) epoch: u64,
    pub(crate) dbs: BTreeMap<DbName, BTreeSet<u64>>,
}

impl Opened {
    fn of(node: Id, epoch: u64, disk: &Disk) -> Opened {
        let ids = |log: &[Tx]| log.iter().map(|tx| tx.id).collect();
        let dbs = disk.dbs.iter().map(|(db, c)| (db.clone(), ids(&c.log)));
        let dbs = dbs.collect();
        Opened { node, epoch, dbs }
    }
}

/// An event that the invariants check.
#[derive(Debug, Clone)]
pub(crate) enum News {
    Committed(Committed),
    Opened(Opened),
    PassesOn(Opened),
    Loan(Id, super::loans::Step),
    /// The winner of this epoch waits for no stragglers.
    Hurries {
        epoch: u64,
    },
    /// A response that shows this transaction has left a node.
    Released {
        node: Id,
        db: DbName,
        tx: u64,
    },
    /// A program writes a row that names a file.
    Names {
        db: DbName,
        row: u64,
        file: u64,
    },
    /// A winner keeps these databases, which no node of the newest accepted epoch has reported.
    KeepsUnknown {
        node: Id,
        dbs: Vec<DbName>,
    },
    /// A winner tells the operator that rows of these databases may lack their files.
    Reports {
        dbs: Vec<DbName>,
    },
    /// A power cut has taken these transactions from a node that warns of it (`Files::start`).
    WarnsOfLoss {
        txs: Vec<u64>,
    },
    /// A stream has led a node to this transaction.
    Took {
        node: Id,
        row: u64,
    },
    /// Another history took the place of one.
    Replaced {
        node: Id,
        db: DbName,
        before: Vec<Tx>,
    },
}

/// A commit that waits for a quorum.
#[derive(Debug)]
struct Waiting {
    node: Id,
    db: DbName,
    id: u64,
    pos: Pos,
    epoch: u64,
    is_here: bool,
    bound: Option<(u64, u64)>,
    until: Us,
}

/// All programs.
#[derive(Debug, Default)]
pub(crate) struct Client {
    pub(crate) committed: Vec<Committed>,
    /// Lost with a disk, or with what was not synced.
    pub(crate) excused: BTreeSet<u64>,
    /// Went from a voter's disk by a restore or by rot. Until a majority has them again, they must
    /// only be kept somewhere.
    pub(crate) reverted: BTreeSet<u64>,
    /// Went with a database that was removed.
    pub(crate) dropped: BTreeSet<u64>,
    pub(crate) news: Vec<News>,
    /// Whether programs set values back to what they were.
    pub(crate) has_returning_values: bool,
    waiting: BTreeMap<u64, Waiting>,
}

impl Client {
    pub(crate) fn forget_node(&mut self, id: Id) {
        self.waiting.retain(|_, w| w.node != id);
    }

    pub(crate) fn opened(&mut self, node: Id, epoch: u64, disk: &Disk) {
        self.news.push(News::Opened(Opened::of(node, epoch, disk)));
    }

    pub(crate) fn passes_on(&mut self, node: Id, epoch: u64, disk: &Disk) {
        self.news
            .push(News::PassesOn(Opened::of(node, epoch, disk)));
    }

    pub(crate) fn replaced(&mut self, node: Id, db: &DbName, before: Vec<Tx>) {
        let db = db.clone();
        self.news.push(News::Replaced { node, db, before });
    }

    pub(crate) fn released(&mut self, node: Id, db: &DbName, tx: u64) {
        let db = db.clone();
        self.news.push(News::Released { node, db, tx });
    }

    fn commit(&mut self, committed: Committed) {
        self.committed.push(committed.clone());
        self.news.push(News::Committed(committed));
    }
}

impl World {
    /// A program begins a write transaction, if SQLite's lock lets it.
    pub(crate) fn write(&mut self, id: Id, db: &DbName, lasts: Us) {
        let is_ill = self.illness(id).is_some();
        let node = self.node(id);
        if !node.is_up || node.is_frozen || is_ill {
            return;
        }
        if !node.disk.dbs.contains_key(db) {
            if node.is_paused || !node.process.role.takes_writes() {
                return;
            }
            node.disk.dbs.entry(db.clone()).or_default().is_primary = true;
        }
        if self.waits_for_loan(id, db) {
            return;
        }
        let (writer, has_returning_values) = (self.no(), self.client.has_returning_values);
        let has_counter = self.setting.has_counters;
        let copy = self.node(id).disk.dbs.get_mut(db).expect("a database");
        if !copy.is_primary || copy.writer.is_some() {
            return;
        }
        copy.writer = Some(writer);
        copy.set_values(has_returning_values, has_counter);
        self.name_a_file(id, db, writer);
        let db = db.clone();
        self.after(id, lasts..lasts + MS, What::WriteEnds { db, writer });
    }

    fn copy_of_writer(&mut self, id: Id, db: &DbName, writer: u64) -> Option<&mut Copy> {
        let copy = self.node(id).disk.dbs.get_mut(db)?;
        (copy.writer == Some(writer)).then_some(copy)
    }

    pub(crate) fn write_ends(&mut self, id: Id, db: &DbName, writer: u64) {
        let waits = self.nodes[&id].raft.waits(db);
        let Some(copy) = self.copy_of_writer(id, db, writer) else {
            return;
        };
        if waits {
            let db = db.clone();
            self.after(id, 0..200, What::Held { db, writer });
            return;
        }
        // The kernel writes it, and the daemon captures it later.
        let is_first = copy.log.is_empty() && copy.wal.is_empty();
        copy.writer = None;
        copy.wal.push(writer);
        let committed = Committed {
            db: db.clone(),
            id: writer,
            node: id,
            promise: Promise::Nobody,
        };
        self.client.commit(committed);
        if is_first {
            self.moment(id, Moment::Created);
        }
        let db = db.clone();
        self.after(id, 500..5 * MS, What::Capture { db });
    }

    pub(crate) fn capture(&mut self, id: Id, db: &DbName) {
        let epoch = self.nodes[&id].process.epoch();
        if let Some(copy) = self.node(id).disk.dbs.get_mut(db)
            && copy.is_primary
            && !copy.is_in_doubt
        {
            copy.capture(epoch);
        }
    }

    /// The write that makes a commit valid has come to the daemon.
    pub(crate) fn hold(&mut self, id: Id, db: &DbName, writer: u64) {
        let epoch = self.nodes[&id].process.epoch();
        let Some(copy) = self.copy_of_writer(id, db, writer) else {
            return;
        };
        if copy.is_in_doubt || !copy.is_primary {
            copy.writer = None;
            return;
        }
        copy.append(writer, epoch);
        let pos = copy.pos();
        let process = &self.nodes[&id].process;
        let primary = process.is_primary().then_some(process.epoch());
        if !epochs::may_commit(epoch, primary) {
            self.count("a commit comes after the fence");
            self.doubt(id, db);
            return;
        }
        let raft = &self.nodes[&id].raft;
        let bound = match raft.durability_of(db) {
            Durability::Async | Durability::Gated if raft.knows_settings() => {
                // Since a moment ago.
                self.returns(id, db, writer, Promise::Nobody);
                return;
            }
            Durability::Bounded { ms, transactions } => Some((ms, transactions)),
            Durability::Async | Durability::Gated | Durability::Quorum => None,
        };
        let waiting = Waiting {
            node: id,
            db: db.clone(),
            id: writer,
            pos,
            epoch,
            is_here: is_on(Mutant::OwnLogNotSynced) || bound.is_some(),
            bound,
            until: self.now + us(COMMIT_PATIENCE),
        };
        let no = self.no();
        self.client.waiting.insert(no, waiting);
        self.moment(id, Moment::Logged);
        if pos.txid.0 == 1 {
            self.moment(id, Moment::Created);
        }
        // Its own sync comes first; the others have it on its way already.
        let usual = if self.one_in(8) { 150 * MS } else { 3 * MS };
        let slow = usual.max(self.nodes[&id].delays.slow_disk);
        let sync = self.syncs_take(id, u64::from(bound.is_none()));
        self.after(id, sync + 50..sync + slow, What::Waits { no });
    }

    fn doubt(&mut self, id: Id, db: &DbName) {
        self.count("a commit in doubt");
        self.moment(id, Moment::InDoubt);
        if let Some(copy) = self.node(id).disk.dbs.get_mut(db) {
            copy.is_in_doubt = true;
            copy.writer = None;
        }
        self.role_event(id, crate::role::Event::Doubt);
    }

    pub(crate) fn wait_for_others(&mut self, id: Id, no: u64) {
        let Some(w) = self.client.waiting.get(&no) else {
            return;
        };
        let (db, pos, epoch, is_here) = (w.db.clone(), w.pos, w.epoch, w.is_here);
        if !is_here {
            self.sync_own(id, no, &db);
        }
        let bound = self.client.waiting[&no].bound;
        let may_return = match bound {
            None => self.majority_has(id, epoch, &db, pos.txid, |p| p == pos, true),
            Some(bound) => self.is_within(id, epoch, &db, pos, bound),
        };
        if may_return {
            let w = self.client.waiting.remove(&no).expect("looked up before");
            let promise = match bound {
                None => Promise::Quorum { epoch },
                Some((ms, transactions)) => Promise::Bounded {
                    epoch,
                    ms,
                    transactions,
                },
            };
            self.returns(id, &db, w.id, promise);
            self.moment(id, Moment::Committed);
            if pos.txid.0 == 1 {
                self.moment(id, Moment::CreatedForGood);
            }
            return;
        }
        if self.raft_lease(id) == Some(epoch) && !self.nodes[&id].raft.waits(&db) {
            let w = self.client.waiting.remove(&no).expect("looked up before");
            self.returns(id, &db, w.id, Promise::Nobody);
            return;
        }
        let until = self.client.waiting[&no].until;
        if self.raft_lease(id) != Some(epoch) || self.now >= until {
            self.client.waiting.remove(&no);
            self.doubt(id, &db);
            return;
        }
        // Acknowledgements wake it too.
        self.after(id, 500..us(COMMIT_POLL) / 4, What::Waits { no });
    }

    /// Whether what a majority lacks is within a bound.
    fn is_within(&mut self, id: Id, epoch: u64, db: &DbName, pos: Pos, bound: (u64, u64)) -> bool {
        let now = Duration::from_micros(self.clock(id));
        let (of, mut backlogs) = std::mem::take(&mut self.process(id).commits.backlogs);
        if of != epoch {
            backlogs.clear();
        }
        let backlog = backlogs.entry(db.clone()).or_default();
        backlog.add(pos, now);
        backlog.settle(|txid, is_ours| self.majority_has(id, epoch, db, txid, is_ours, true));
        let is_within = backlog.is_within(bound.0, bound.1, now);
        self.process(id).commits.backlogs = (epoch, backlogs);
        is_within || is_on(Mutant::BoundIgnored)
    }

    /// The program goes on.
    pub(crate) fn returns(&mut self, id: Id, db: &DbName, writer: u64, promise: Promise) {
        if let Some(copy) = self.copy_of_writer(id, db, writer) {
            copy.writer = None;
        }
        self.client.commit(Committed {
            db: db.clone(),
            id: writer,
            node: id,
            promise,
        });
    }

    /// A program removes a database.
    pub(crate) fn drop_db(&mut self, id: Id, db: &DbName) {
        if self.waits_for_loan(id, db) {
            return;
        }
        let (epoch, no) = (self.nodes[&id].process.epoch(), self.no());
        let node = self.node(id);
        if !node.is_up || node.is_paused || db.is_files() {
            return;
        }
        let Some(copy) = node.disk.dbs.get_mut(db) else {
            return;
        };
        if !copy.is_primary || copy.is_locked() || copy.is_in_doubt || copy.is_dropped() {
            return;
        }
        copy.capture(epoch);
        if copy.log.is_empty() {
            return;
        }
        copy.append_drop(no, epoch);
        let ids: Vec<u64> = copy.log.iter().map(|tx| tx.id).collect();
        self.client.dropped.extend(ids);
        self.count("databases removed");
        self.note(|| format!("{db} is removed on {id}"));
    }

    /// Syncs the primary's own log.
    fn sync_own(&mut self, id: Id, no: u64, db: &DbName) {
        self.sync_files(id);
        if let Some(copy) = self.node(id).disk.dbs.get_mut(db) {
            copy.sync();
        }
        if let Some(w) = self.client.waiting.get_mut(&no) {
            w.is_here = true;
        }
    }

    /// Returns the transactions of the newest primary that a majority of its voters has on disk. It
    /// reads the disks, and counts those that have accepted the epoch (INV-QUORUM-1).
    pub(super) fn on_majority(&self, id: Id) -> Vec<u64> {
        let (primary, mut safe) = (&self.nodes[&id], Vec::new());
        let is_newest = |epoch: &u64| self.nodes.values().all(|it| it.disk.seen <= *epoch);
        let Some(epoch) = self.primary_epoch(id).filter(is_newest) else {
            return safe;
        };
        let sets = primary.raft.sets();
        for (db, copy) in &primary.disk.dbs {
            let is_safe = |index: &usize| {
                let has =
                    |it: &Copy| *index < it.synced && it.log[*index].id == copy.log[*index].id;
                let nodes = self.nodes.values().filter(|it| it.disk.accepted == epoch);
                let holders = nodes.filter(|it| it.disk.dbs.get(db).is_some_and(has));
                is_quorum(&sets, &holders.map(|it| it.id).collect())
            };
            let len = (0..copy.log.len())
                .rfind(is_safe)
                .map_or(0, |last| last + 1);
            safe.extend(copy.log[..len].iter().map(|tx| tx.id));
        }
        safe
    }

    /// Ends the exemption of the reverted transactions that a majority of a primary's voters has.
    pub(super) fn end_exemptions(&mut self, id: Id) {
        if self.client.reverted.is_empty() {
            return;
        }
        for tx in self.on_majority(id) {
            if self.client.reverted.remove(&tx) {
                self.count("reverted commits that a majority has");
            }
        }
    }

    pub(crate) fn majority_has(
        &mut self,
        id: Id,
        epoch: u64,
        db: &DbName,
        txid: Txid,
        is_ours: impl Fn(Pos) -> bool,
        is_here: bool,
    ) -> bool {
        let here = is_here.then_some(id);
        let holders = self
            .process(id)
            .commits
            .acks
            .holders(epoch, db, txid, is_ours, here);
        let node = &self.nodes[&id];
        let coming = node.process.change.as_ref().map(|change| &change.goal);
        node.disk.founding.is_none() && is_commit_quorum(&node.raft.sets(), coming, &holders)
    }
}
