//! Streams from a primary to its replicas, and from a fenced node to the winner of an election. The
//! steps follow `stream` and `ports`.

use std::collections::{BTreeMap, BTreeSet};

use litefs_ltx::Pos;

use super::descent::Upstream;
use super::distance::MESSAGE_LEN;
use super::mutants::{Mutant, is_on};
use super::plots::Moment;
use super::store::{Copy, Tx, end_of};
use super::world::{Id, MACHINE, MS, Us, What, World};
use crate::epochs;
use crate::history::{self, Lead};
use crate::lineage;
use crate::takeover::Positions;
use litefs_base::DbName;

/// How many transactions go at once.
const BATCH: usize = 3;
/// How often a replica is told that it has all.
const BEAT: Us = 100 * MS;
/// How long a `Hello` on a standby connection waits for writes to open (`rpc::standby`).
const OPENING: Us = 3_000 * MS;
/// How long a stream waits for its sender's lease to come back.
const SILENCE: Us = 5_000 * MS;

/// A connection.
#[derive(Debug)]
pub(crate) struct Conn {
    pub(crate) client: Id,
    pub(crate) server: Id,
    /// The databases that a winner fetches. A replica wants all.
    pub(crate) wanted: Option<Positions>,
    /// Epoch on whose behalf the server sends; none before the greeting.
    epoch: Option<u64>,
    /// Where the client is, as far as was sent.
    peer: BTreeMap<DbName, Pos>,
    told_unknown: BTreeSet<DbName>,
    told_epochs: BTreeSet<DbName>,
    /// The last `Confirmed` of each database.
    confirmed: BTreeMap<DbName, Pos>,
    /// The last `Offered` of each database.
    offered: BTreeMap<DbName, Pos>,
    /// The last `After` of each database, as the client has it.
    after: BTreeMap<DbName, Pos>,
    naks_seen: u64,
    naks_sent: u64,
    beat_at: Us,
    is_right: bool,
    /// Until when the server waits to become the primary, if it is waiting or may do so.
    waits_until: Option<Us>,
    /// Whether the client has caught up.
    pub(crate) is_all: bool,
    to_server: Way,
    to_client: Way,
    stalls: u32,
}

/// One direction of a connection. Frames arrive in order.
#[derive(Debug, Default)]
struct Way {
    last_at: Us,
    sent: u64,
    taken: u64,
}

impl Conn {
    fn way(&mut self, to_server: bool) -> &mut Way {
        match to_server {
            true => &mut self.to_server,
            false => &mut self.to_client,
        }
    }
}

/// A message of a stream.
#[derive(Debug, Clone)]
pub(crate) enum Frame {
    Hello {
        seen: u64,
        positions: BTreeMap<DbName, Pos>,
    },
    Ack {
        db: DbName,
        pos: Pos,
        durable: Pos,
    },
    Nak {
        db: DbName,
        have: Pos,
    },
    Welcome {
        epoch: u64,
    },
    Records {
        db: DbName,
        epoch: u64,
        after: Pos,
        txs: Vec<Tx>,
        /// Epoch of the last; zero where that is not known, after compaction.
        label: u64,
        sync: bool,
    },
    Pages {
        db: DbName,
        epoch: u64,
        log: Vec<Tx>,
    },
    Dropped {
        db: DbName,
        epoch: u64,
        log: Vec<Tx>,
    },
    Confirmed {
        db: DbName,
        epoch: u64,
        pos: Pos,
    },
    Offered {
        db: DbName,
        epoch: u64,
        pos: Pos,
    },
    Epochs {
        db: DbName,
        upstream: Upstream,
    },
    After {
        db: DbName,
        files: Pos,
    },
    Unknown,
    Mark {
        naks: u64,
    },
}

impl Frame {
    /// Returns its length on a link. A transaction is a page, and a database has at most 64.
    fn len(&self) -> usize {
        let page_count = match self {
            Frame::Records { txs: all, .. } | Frame::Pages { log: all, .. } => all.len().min(64),
            _ => 0,
        };
        MESSAGE_LEN + page_count * 4096
    }
}

impl World {
    pub(crate) fn connect(&mut self, client: Id, server: Id, wanted: Option<Positions>) -> u64 {
        let no = self.no();
        let is_standby = wanted.is_none() && !self.one_in(4);
        let conn = Conn {
            client,
            server,
            wanted,
            epoch: None,
            peer: BTreeMap::new(),
            told_unknown: BTreeSet::new(),
            told_epochs: BTreeSet::new(),
            confirmed: BTreeMap::new(),
            offered: BTreeMap::new(),
            after: BTreeMap::new(),
            naks_seen: 0,
            naks_sent: 0,
            beat_at: 0,
            is_right: false,
            waits_until: is_standby.then_some(self.now + OPENING),
            is_all: false,
            to_server: Way::default(),
            to_client: Way::default(),
            stalls: 0,
        };
        self.conns.insert(no, conn);
        let disk = &self.nodes[&client].disk;
        let hello = Frame::Hello {
            seen: disk.seen,
            positions: disk
                .dbs
                .iter()
                .map(|(db, copy)| (db.clone(), copy.pos()))
                .collect(),
        };
        self.push(no, true, hello);
        no
    }

    /// Sends a frame, after those before it.
    fn push(&mut self, no: u64, to_server: bool, frame: Frame) {
        let delay = self.random(self.net.delay.clone());
        let now = self.now;
        let Some(conn) = self.conns.get(&no) else {
            return;
        };
        let (from, to) = match to_server {
            true => (conn.client, conn.server),
            false => (conn.server, conn.client),
        };
        let delay = delay + self.travel(from, to, frame.len());
        let conn = self.conns.get_mut(&no).expect("it was there just now");
        let way = conn.way(to_server);
        let at = (now + delay).max(way.last_at + 1);
        (way.last_at, way.sent) = (at, way.sent + 1);
        let what = What::Frame {
            conn: no,
            to_server,
            seq: way.sent,
            frame: Box::new(frame),
        };
        if self.nodes.get(&to).is_some_and(|node| node.is_up) {
            self.at(at, to, what);
        } else {
            self.break_conn(no);
        }
    }

    pub(crate) fn arrived(&mut self, id: Id, no: u64, to_server: bool, seq: u64, frame: Frame) {
        let Some(conn) = self.conns.get_mut(&no) else {
            return;
        };
        let late = |at: Us, frame: Frame| {
            let what = What::Frame {
                conn: no,
                to_server,
                seq,
                frame: Box::new(frame),
            };
            (at, id, what)
        };
        if seq != conn.way(to_server).taken + 1 {
            // One before it waits.
            let (at, id, what) = late(self.now + 300, frame);
            self.at(at, id, what);
            return;
        }
        let (client, server) = (conn.client % MACHINE, conn.server % MACHINE);
        let way = match to_server {
            true => (client, server),
            false => (server, client),
        };
        if self.net.cut.contains(&way) {
            // Later frames wait too.
            conn.stalls += 1;
            let is_patient = conn.stalls < self.net.stalls;
            if !is_patient || self.net.stalls < u32::MAX && self.one_in(60) {
                self.break_conn(no);
                return;
            }
            let (at, id, what) = late(self.now + 5 * MS, frame);
            self.at(at, id, what);
            return;
        }
        if self.net.frozen.contains(&way) {
            let (at, id, what) = late(self.now + 2 * MS, frame);
            self.at(at, id, what);
            return;
        }
        let is_early = conn.epoch.is_none() && !self.nodes[&id].process.is_primary();
        if is_early && conn.waits_until > Some(self.now) {
            let (at, id, what) = late(self.now + 4 * MS, frame);
            self.at(at, id, what);
            return;
        }
        conn.way(to_server).taken = seq;
        match to_server {
            true => self.at_server(no, frame),
            false => self.at_client(id, no, frame),
        }
    }

    /// Ends a connection; its ends learn of it later.
    pub(crate) fn break_conn(&mut self, no: u64) {
        let Some(conn) = self.conns.remove(&no) else {
            return;
        };
        if self.nodes.contains_key(&conn.client) {
            self.after(conn.client, 100..50 * MS, What::Broken { conn: no });
        }
    }

    pub(crate) fn broken(&mut self, id: Id, no: u64) {
        let again = self.now + self.random(10 * MS..100 * MS);
        let process = self.process(id);
        if process.stream.conn == Some(no) {
            process.stream.conn = None;
            process.stream.is_connected = false;
            process.stream.reconnect_at = again;
        }
    }

    /// Follows Raft's leader, unless this node may lead itself.
    pub(crate) fn follow(&mut self, id: Id) {
        let node = &self.nodes[&id];
        let process = &node.process;
        if process.is_primary() || !process.takeover.is_idle() || process.role.is_changing() {
            return;
        }
        if self.leased_epoch(id).is_some() {
            return;
        }
        self.follow_node(id, node.raft.leader.filter(|leader| *leader != id));
    }

    /// Connects to a node, or else to the one that this node has followed so far.
    pub(crate) fn follow_node(&mut self, id: Id, leader: Option<Id>) {
        if self.illness(id).is_some() {
            return;
        }
        if let Some(leader) = leader
            && self.nodes[&id].process.stream.target != Some(leader)
        {
            self.unfollow(id);
            let stream = &mut self.process(id).stream;
            (stream.target, stream.reconnect_at) = (Some(leader), 0);
        }
        let process = &self.nodes[&id].process;
        if let Some(target) = process.stream.target
            && process.stream.conn.is_none()
            && self.now >= process.stream.reconnect_at
        {
            let conn = self.connect(id, target, None);
            self.process(id).stream.conn = Some(conn);
        }
    }

    pub(crate) fn unfollow(&mut self, id: Id) {
        let process = self.process(id);
        process.stream.target = None;
        process.stream.is_connected = false;
        if let Some(conn) = process.stream.conn.take() {
            self.break_conn(conn);
        }
    }

    /// Returns on whose behalf a node sends.
    fn source_epoch(&self, server: Id, is_fetch: bool) -> Option<u64> {
        let node = self.nodes.get(&server)?;
        let is_primary = node.process.is_primary();
        match is_fetch {
            false => is_primary.then_some(node.process.epoch()),
            true => (node.disk.seen > 0 && !is_primary).then_some(node.disk.seen),
        }
    }

    // The sending side.

    fn at_server(&mut self, no: u64, frame: Frame) {
        let Some(conn) = self.conns.get_mut(&no) else {
            return;
        };
        let (client, server) = (conn.client, conn.server);
        match frame {
            Frame::Hello { seen, positions } => {
                let is_fetch = conn.wanted.is_some();
                conn.peer = positions;
                let epoch = self.source_epoch(server, is_fetch);
                let Some(epoch) = epoch.filter(|epoch| epochs::may_take(*epoch, seen)) else {
                    self.break_conn(no);
                    return;
                };
                if let Some(conn) = self.conns.get_mut(&no) {
                    (conn.epoch, conn.waits_until) = (Some(epoch), None);
                }
                if !is_fetch {
                    let run = self.nodes.get(&client).map_or(0, |node| node.run);
                    (self.process(server).commits.acks).greeted(client, epoch, run);
                }
                self.push(no, false, Frame::Welcome { epoch });
                self.after(server, 100..MS, What::Pump { conn: no });
            }
            Frame::Ack { db, pos, durable } => {
                let (epoch, is_fetch) = (conn.epoch, conn.wanted.is_some());
                if let Some(epoch) = epoch.filter(|_| !is_fetch) {
                    let process = self.process(server);
                    process.commits.acks.acked(client, epoch, &db, durable);
                    let replicas = &mut process.commits.replicas;
                    replicas.insert((client, db.clone()), (pos, durable));
                    self.confirm(server, &db);
                }
            }
            Frame::Nak { db, have } => {
                conn.naks_seen += 1;
                conn.peer.insert(db, have);
            }
            _ => {}
        }
    }

    pub(crate) fn pump(&mut self, no: u64) {
        let Some(conn) = self.conns.get(&no) else {
            return;
        };
        let (server, is_fetch) = (conn.server, conn.wanted.is_some());
        let (wanted, epoch) = (conn.wanted.clone(), conn.epoch);
        let was_right = self.conns[&no].is_right;
        let is_right = self.source_epoch(server, is_fetch) == epoch;
        let (now, may_resume) = (self.now, Some(self.nodes[&server].disk.seen) == epoch);
        let conn = self.conns.get_mut(&no).expect("it was there just now");
        conn.is_right = is_right;
        if !is_right && !was_right && !is_fetch && may_resume {
            return match now < *conn.waits_until.get_or_insert(now + SILENCE) {
                true => self.after(server, 4 * MS..6 * MS, What::Pump { conn: no }),
                false => self.break_conn(no),
            };
        }
        if is_right && conn.waits_until.take().is_some() {
            self.count("a stream outlasts a lapse of the lease");
        }
        // It looks whether its epoch goes on, and then reads what to send: the epoch may end in
        // between.
        if !was_right {
            match is_right {
                true => self.after(server, 100..MS, What::Pump { conn: no }),
                false => self.break_conn(no),
            }
            return;
        }
        let epoch = epoch.unwrap_or(0);
        let theirs: Vec<DbName> = self.conns[&no].peer.keys().cloned().collect();
        let ours: Vec<DbName> = self.nodes[&server].disk.dbs.keys().cloned().collect();
        let is_wanted = |db: &DbName| wanted.as_ref().is_none_or(|w| w.contains_key(db));
        let mut is_caught_up = true;
        for db in ours.into_iter().filter(is_wanted) {
            self.send_epochs(no, server, epoch, &db);
            self.send_confirmed(no, server, epoch, &db);
            is_caught_up &= self.lead(no, server, epoch, &db);
        }
        for db in theirs.into_iter().filter(is_wanted) {
            let is_unknown = self.nodes[&server]
                .disk
                .dbs
                .get(&db)
                .is_none_or(|copy| copy.log.is_empty());
            let Some(conn) = self.conns.get_mut(&no) else {
                return;
            };
            if is_unknown && conn.peer[&db] != Pos::ZERO && conn.told_unknown.insert(db.clone()) {
                self.push(no, false, Frame::Unknown);
            }
        }
        let Some(conn) = self.conns.get_mut(&no) else {
            return;
        };
        if is_caught_up && now >= conn.beat_at {
            conn.beat_at = now + BEAT;
            let naks = conn.naks_seen;
            self.push(no, false, Frame::Mark { naks });
        }
        self.after(server, MS..4 * MS, What::Pump { conn: no });
    }

    /// Describes a database once in each stream. Only gated seeds have equal positions.
    fn send_epochs(&mut self, no: u64, server: Id, epoch: u64, db: &DbName) -> Option<()> {
        let is_due = |conn: &&Conn| self.setting.is_gated && !conn.told_epochs.contains(db);
        let is_fetch = self.conns.get(&no).filter(is_due)?.wanted.is_some();
        let frame = self.epochs_frame(server, db, epoch, is_fetch)?;
        self.conns.get_mut(&no)?.told_epochs.insert(db.clone());
        self.push(no, false, frame);
        Some(())
    }

    /// Tells a replica what is confirmed and offered. The frames may overtake their records.
    fn send_confirmed(&mut self, no: u64, server: Id, epoch: u64, db: &DbName) {
        if let Some(gate) = self.nodes[&server].process.commits.gates.dbs.get(db)
            && let Some(pos) = gate.known.told_in(epoch)
            && let Some(conn) = self.conns.get_mut(&no).filter(|it| it.wanted.is_none())
            && conn.confirmed.insert(db.clone(), pos) != Some(pos)
        {
            let db = db.clone();
            self.push(no, false, Frame::Confirmed { db, epoch, pos });
        }
        if let Some(conn) = self.conns.get(&no).filter(|it| it.wanted.is_none())
            && let Some(pos) = self.offer(server, conn.client, epoch, db)
            && let Some(conn) = self.conns.get_mut(&no)
            && conn.offered.insert(db.clone(), pos) != Some(pos)
        {
            let db = db.clone();
            self.push(no, false, Frame::Offered { db, epoch, pos });
        }
    }

    /// Sends what a client lacks of a database; says whether nothing.
    fn lead(&mut self, no: u64, server: Id, epoch: u64, db: &DbName) -> bool {
        let copy = &self.nodes[&server].disk.dbs[db];
        let end = copy.pos();
        if copy.log.is_empty() || !self.conns.contains_key(&no) {
            return true;
        }
        let after = self.conns[&no].peer.get(db).copied().unwrap_or(Pos::ZERO);
        let begin = copy.pos_at(after.txid);
        let lead = match history::lead(after, end) {
            Lead::Log if !history::joins(after, begin) => Lead::Snapshot,
            other => other,
        };
        let from = usize::try_from(after.txid.0).unwrap_or(usize::MAX);
        let sync = self.nodes[&server].raft.waits(db);
        if lead == Lead::CaughtUp {
            return true;
        }
        let (log, is_reset) = (copy.log.clone(), from < copy.reset_at);
        // The log may not reach back so far.
        let is_short = lead == Lead::Log && (is_reset || self.one_in(self.net.short_logs));
        let (frame, peer) = match lead {
            _ if log.last().is_some_and(|last| last.is_drop) => {
                let frame = Frame::Dropped {
                    db: db.clone(),
                    epoch,
                    log,
                };
                (frame, end)
            }
            Lead::Log if !is_short => {
                let txs: Vec<Tx> = log[from..].iter().take(BATCH).copied().collect();
                let peer = end_of(&log[..from + txs.len()]);
                let own = self.nodes[&server].disk.dbs[db].label;
                let knows_end = peer == end && !is_on(Mutant::CompactedKeepsEpoch);
                let label = match (self.one_in(self.net.compactions), txs.last()) {
                    (true, _) if knows_end => own,
                    (true, _) | (_, None) => 0,
                    (false, Some(last)) => last.epoch,
                };
                let frame = Frame::Records {
                    db: db.clone(),
                    epoch,
                    after,
                    txs,
                    label,
                    sync,
                };
                (frame, peer)
            }
            _ => {
                self.count("copies of pages");
                let slow = if self.one_in(3) { 200 * MS } else { MS };
                let at =
                    self.now + self.random(0..slow) + self.syncs_take(self.conns[&no].client, 2);
                if let Some(conn) = self.conns.get_mut(&no) {
                    conn.to_client.last_at = conn.to_client.last_at.max(at);
                }
                let frame = Frame::Pages {
                    db: db.clone(),
                    epoch,
                    log,
                };
                (frame, end)
            }
        };
        self.moment(server, Moment::Sent);
        if let Some(files) = self.files_needed(server, db)
            && self.conns[&no].wanted.is_none()
        {
            let db = db.clone();
            self.push(no, false, Frame::After { db, files });
        }
        if let Some(conn) = self.conns.get_mut(&no) {
            conn.peer.insert(db.clone(), peer);
        }
        self.push(no, false, frame);
        false
    }

    // The receiving side.

    fn at_client(&mut self, id: Id, no: u64, frame: Frame) {
        let is_follower = self.conns[&no].wanted.is_none();
        if is_follower && self.nodes[&id].process.stream.conn != Some(no) {
            self.break_conn(no);
            return;
        }
        let Some(frame) = self.reported_part(no, frame) else {
            return;
        };
        if let Frame::Records { db, .. } | Frame::Pages { db, .. } = &frame
            && let Some(&needed) = self.conns[&no].after.get(db)
            && !self.has_files(id, needed)
        {
            let have = self.nodes[&id].disk.dbs.get(db).map(Copy::pos);
            return self.nak(no, db.clone(), have.unwrap_or_default());
        }
        match frame {
            Frame::After { db, files } => {
                if let Some(conn) = self.conns.get_mut(&no) {
                    conn.after.insert(db, files);
                }
            }
            Frame::Welcome { epoch } => {
                if !self.observe_epoch(id, epoch) {
                    self.break_conn(no);
                    return;
                }
                if is_follower {
                    let process = self.process(id);
                    process.stream.followed = epoch;
                    process.stream.is_connected = true;
                    process.stream.has_own = false;
                    process.stream.is_caught_up = false;
                }
                self.show_queues(id);
                let dbs: Vec<DbName> = self.nodes[&id].disk.dbs.keys().cloned().collect();
                for db in dbs {
                    let is_quorum = self.nodes[&id].raft.waits(&db) || self.setting.is_gated;
                    if is_quorum && !is_on(Mutant::RestartNotAcked) {
                        self.sync_replica(id, no, &db);
                    }
                    self.ack(id, no, &db);
                }
            }
            Frame::Records {
                db,
                epoch,
                after,
                txs,
                label,
                sync,
            } => self.take_records(id, no, db, epoch, after, &txs, label, sync),
            Frame::Pages { db, epoch, log } => self.take_pages(id, no, &db, epoch, log),
            Frame::Dropped { db, epoch, log } => self.take_drop(id, no, &db, epoch, log),
            Frame::Confirmed { db, epoch, pos } => self.take_confirmed(id, &db, epoch, pos),
            Frame::Offered { db, epoch, pos } => {
                (self.process(id).commits.gates.heard.offers).insert(db.clone(), (no, epoch, pos));
                self.take_offer(id, no, &db);
            }
            Frame::Epochs { db, upstream } => {
                (self.process(id).commits.gates.upstreams).insert(db.clone(), upstream);
                self.refuse_if_twin(id, no, &db);
            }
            Frame::Unknown if is_follower => self.process(id).stream.has_own = true,
            Frame::Unknown => {}
            Frame::Mark { naks } => {
                if naks != self.conns[&no].naks_sent {
                    return;
                }
                if let Some(conn) = self.conns.get_mut(&no) {
                    conn.is_all = true;
                }
                if is_follower {
                    self.show_all(id, no);
                    self.is_caught_up(id);
                }
            }
            _ => {}
        }
    }

    /// Asks for a snapshot if the last commit here is not the sender's. Returns whether it did.
    fn refuse_if_twin(&mut self, id: Id, no: u64, db: &DbName) -> bool {
        let Some(have) = self.check_descent(id, db) else {
            return false;
        };
        self.nak(no, db.clone(), have);
        true
    }

    fn nak(&mut self, no: u64, db: DbName, have: Pos) {
        if let Some(conn) = self.conns.get_mut(&no) {
            conn.naks_sent += 1;
        }
        self.push(no, true, Frame::Nak { db, have });
    }

    /// Takes the epochs of the commits after a position from their sender.
    fn follow_epochs(&mut self, id: Id, db: &DbName, after: Pos) -> Option<bool> {
        let node = self.node(id);
        let theirs = &node.process.commits.gates.upstreams.get(db)?.table;
        Some(node.disk.dbs.get_mut(db)?.epochs.follow(after.txid, theirs))
    }

    /// Shows the hidden commits. A mark stands for `Decided`, since the model has no readers.
    fn show_all(&mut self, id: Id, no: u64) {
        let dbs = self.node(id).disk.dbs.iter_mut();
        let shown: Vec<DbName> = dbs
            .filter_map(|(db, copy)| std::mem::take(&mut copy.hides_last).then(|| db.clone()))
            .collect();
        for db in shown {
            self.ack(id, no, &db);
        }
    }

    pub(crate) fn ack(&mut self, id: Id, no: u64, db: &DbName) {
        self.take_offer(id, no, db);
        let copy = &self.nodes[&id].disk.dbs[db];
        let (pos, durable) = (copy.shown_pos(), copy.durable);
        let db = db.clone();
        self.push(no, true, Frame::Ack { db, pos, durable });
    }

    #[expect(clippy::too_many_arguments, reason = "the fields of one frame")]
    fn take_records(
        &mut self,
        id: Id,
        no: u64,
        db: DbName,
        epoch: u64,
        after: Pos,
        txs: &[Tx],
        label: u64,
        sync: bool,
    ) {
        if epoch < self.nodes[&id].disk.seen {
            self.count("records of an older epoch come");
        } else if self.refuse_if_twin(id, no, &db) {
            return;
        }
        let disk = &mut self.node(id).disk;
        let may = epochs::may_take(epoch, disk.seen) || is_on(Mutant::OfferTakenAfterFence);
        let copy = disk.dbs.entry(db.clone()).or_default();
        if !may || copy.is_primary {
            self.break_conn(no);
            return;
        }
        let have = copy.pos();
        // The records must begin at this node's position, or one of them must end there.
        let first = usize::try_from(after.txid.0).unwrap_or(usize::MAX);
        let skip = copy.log.len().checked_sub(first);
        let joins = match skip {
            Some(0) => have == after,
            Some(skip) => {
                let is_inside = skip <= txs.len();
                is_inside && copy.log.last() == txs.get(skip - 1)
            }
            None => false,
        };
        let is_old = skip.is_some_and(|skip| skip > txs.len());
        if is_old {
            // Nothing new; whether it is of this history shows later.
        } else if !joins {
            return self.nak(no, db, have);
        } else {
            copy.log.extend(&txs[skip.unwrap_or(0)..]);
            copy.label = copy.label.max(label);
            copy.hides_last = sync;
            self.took(id, txs);
            self.follow_epochs(id, &db, have);
            let is_fetch = self.conns[&no].wanted.is_some();
            self.queue_records(id, &db, (!is_fetch).then_some(epoch));
        }
        if sync || self.setting.is_gated {
            self.sync_replica(id, no, &db);
            self.moment(id, Moment::TookRecords);
        }
        self.ack(id, no, &db);
    }

    fn take_pages(&mut self, id: Id, no: u64, db: &DbName, epoch: u64, log: Vec<Tx>) {
        self.before_snapshot(id, db);
        let last = Vec::from_iter(log.last().copied());
        let is_twin = self.check_descent(id, db).is_some();
        let disk = &mut self.node(id).disk;
        let may = epochs::may_take(epoch, disk.seen);
        let was_primary = disk.was_primary;
        let copy = disk.dbs.entry(db.clone()).or_default();
        if !may || copy.is_primary {
            self.break_conn(no);
            return;
        }
        // This models `Diverged::relation`, which compares the two logs. For an old primary the
        // model takes the harder case: the logs do not reach back far enough to tell.
        let has_parted = !was_primary && !log.starts_with(&copy.log);
        let is_kept =
            has_parted || is_twin || lineage::is_kept(copy.pos(), end_of(&log), was_primary);
        let before = std::mem::take(&mut copy.log);
        let label = match is_on(Mutant::CopyKeepsEpoch) {
            true => copy.label,
            false => epoch,
        };
        *copy = Copy::replaced_by(log, label);
        if !is_on(Mutant::CopyNotAcked) {
            copy.durable = copy.pos();
        }
        if is_kept && !is_on(Mutant::BranchDropped) && !before.is_empty() {
            disk.quarantine.extend(before.iter().map(|tx| tx.id));
            self.count("histories kept apart");
        }
        self.follow_epochs(id, db, Pos::ZERO);
        self.after_snapshot(id, db, &before);
        self.client.replaced(id, db, before);
        self.took(id, &last);
        self.moment(id, Moment::TookPages);
        self.ack(id, no, db);
    }

    /// Models `Replica::apply_drop`, which resets the log and deletes the database.
    fn take_drop(&mut self, id: Id, no: u64, db: &DbName, epoch: u64, log: Vec<Tx>) {
        self.before_snapshot(id, db);
        let disk = &mut self.node(id).disk;
        let may = epochs::may_take(epoch, disk.seen);
        let was_primary = disk.was_primary;
        let copy = disk.dbs.entry(db.clone()).or_default();
        if !may || copy.is_primary {
            self.break_conn(no);
            return;
        }
        let (have, at) = (copy.pos(), end_of(&log));
        if have == at {
            self.ack(id, no, db);
            return;
        }
        let is_own = was_primary && !copy.is_dropped() && !copy.log.is_empty();
        let is_kept = have.txid > at.txid || is_own;
        let before = std::mem::take(&mut copy.log);
        *copy = Copy::replaced_by(log, copy.label);
        if is_kept && !is_on(Mutant::BranchDropped) {
            disk.quarantine.extend(before.iter().map(|tx| tx.id));
            self.count("histories kept apart when a database is removed");
        }
        self.follow_epochs(id, db, Pos::ZERO);
        self.after_snapshot(id, db, &before);
        self.client.replaced(id, db, before);
        self.ack(id, no, db);
    }

    /// The primary says that this node has all.
    fn is_caught_up(&mut self, id: Id) {
        let node = self.node(id);
        node.process.stream.is_caught_up = true;
        if !node.process.stream.has_own {
            node.disk.was_primary = false;
        }
        let followed = node.process.stream.followed;
        self.accept_soon(id, followed);
    }
}
