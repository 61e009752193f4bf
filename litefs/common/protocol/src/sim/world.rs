//! Machines, the network between them, and time, which goes from one event to the next.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use litefs_ltx::Pos;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::client::{Client, News};
use super::distance::MESSAGE_LEN;
use super::fence::{Answering, Fence};
use super::gates::Gates;
use super::invariants::{self, Invariant};
use super::loans::{Call, Link, Loans, Reply};
use super::members::{Change, Seating};
use super::network::Network;
use super::offers::Confirmers;
use super::plots::{Moment, Plot, Relief};
use super::proxy::Request;
use super::raft::Raft;
use super::role::{Demotion, Handoff};
use super::store::Disk;
use super::stream::{Conn, Frame};
use super::takeover::{Attempts, Work};
use crate::acks::Acks;
use crate::backlog::Backlog;
use crate::role::{self, Outcome, RoleState, Ticket};
use crate::takeover::{self, Takeover};
use litefs_base::DbName;
use litefs_base::illness::Cause;

/// A node: machine 3 is node 3, and node 103 once it has an empty disk.
pub(crate) type Id = u64;
/// Microseconds.
pub(crate) type Us = u64;

pub(crate) const MS: Us = 1_000;
/// Ids of one machine are so far apart.
pub(crate) const MACHINE: u64 = 100;

pub(crate) fn us(time: std::time::Duration) -> Us {
    Us::try_from(time.as_micros()).expect("a short time")
}

/// The state that a process loses when it dies.
#[derive(Debug, Default)]
pub(crate) struct Process {
    pub(crate) role: RoleState,
    pub(crate) commits: Commits,
    pub(crate) takeover: Takeover,
    pub(crate) attempts: Attempts,
    pub(crate) demotions: BTreeMap<u64, Demotion>,
    pub(crate) handoff: Option<Handoff>,
    /// The last step for which the databases began to open again.
    pub(crate) reopening: Option<Ticket>,
    pub(crate) stream: Following,
    pub(crate) accept: Accepting,
    pub(crate) change: Option<Change>,
}

impl Process {
    pub(crate) fn is_primary(&self) -> bool {
        self.role.standing().is_some()
    }

    /// Returns the epoch of the present or last turn.
    pub(crate) fn epoch(&self) -> u64 {
        self.role.turn().epoch
    }
}

/// A node's knowledge of which nodes have its commits.
#[derive(Debug, Default)]
pub(crate) struct Commits {
    pub(crate) acks: Acks,
    pub(crate) gates: Gates,
    pub(crate) loans: Loans,
    /// An epoch, and its backlogs of databases with a bound.
    pub(crate) backlogs: (u64, BTreeMap<DbName, Backlog>),
    pub(crate) doubtful: Vec<(DbName, Pos)>,
    /// The positions that replicas said they show, and have on disk.
    pub(crate) replicas: BTreeMap<(Id, DbName), (Pos, Pos)>,
}

/// A replica's progress in accepting an epoch, and in reporting that.
#[derive(Debug, Default)]
pub(crate) struct Accepting {
    pub(crate) is_accepting: bool,
    /// Epoch of which others are to be told that it is accepted, and that of which the primary
    /// knows.
    pub(crate) acceptance: u64,
    /// The node that it followed while it accepted that epoch.
    pub(crate) accepted_from: Option<Id>,
    pub(crate) told: u64,
    pub(crate) tell_at: Us,
}

/// A replica's stream from its primary.
#[derive(Debug, Default)]
pub(crate) struct Following {
    /// The node that it follows. `conn` is the connection.
    pub(crate) target: Option<Id>,
    pub(crate) conn: Option<u64>,
    pub(crate) reconnect_at: Us,
    pub(crate) followed: u64,
    pub(crate) is_connected: bool,
    pub(crate) has_own: bool,
    /// Whether it has had, over this connection, all there was.
    pub(crate) is_caught_up: bool,
}

/// A machine that has a disk.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) id: Id,
    pub(crate) is_up: bool,
    /// Which run of the process this is.
    pub(crate) run: u64,
    pub(crate) is_paused: bool,
    /// Whether its programs are paused too.
    pub(crate) is_frozen: bool,
    ppm: u64,
    /// Since when the machine stands still with its monotonic clock.
    stopped_at: Option<Us>,
    /// How long that clock stood still before.
    pub(crate) stood_still: Us,
    pub(crate) delays: Delays,
    pub(crate) raft: Raft,
    pub(crate) raft_loop: RaftLoop,
    pub(crate) disk: Disk,
    pub(crate) process: Process,
    backlog: VecDeque<What>,
}

/// The timers of Raft's model, and its change of the voters.
#[derive(Debug)]
pub(crate) struct RaftLoop {
    pub(crate) due: Us,
    pub(crate) patience: Us,
    pub(crate) is_changing_members: bool,
}

/// The faults that make a machine slow.
#[derive(Debug)]
pub(crate) struct Delays {
    /// How long each sync takes, if the disk is slow.
    pub(crate) sync_time: Option<Range<Us>>,
    /// Threads that the machine does not let run, and until when.
    pub(crate) stalled: BTreeMap<Thread, Us>,
    /// How long a sync may take, for a commit or for one of the halves of accepting an epoch.
    pub(crate) slow_disk: Us,
    /// The illness of the disk, and its end.
    pub(crate) illness: Option<(Cause, Us)>,
}

/// A request to another node, or its answer.
#[derive(Debug, Clone)]
pub(crate) enum Message {
    Fence(Fence),
    LoanCall(Link, Call),
    LoanReply(Link, Reply),
    Takeover {
        attempt: u64,
        event: Box<takeover::Event>,
    },
    Accepted {
        epoch: u64,
        node: Id,
        run: u64,
    },
    AcceptedHeard {
        epoch: u64,
        run: u64,
    },
}

/// Something that happens on a node.
#[derive(Debug, Clone)]
pub(crate) enum What {
    Tick,
    Guard,
    Message(Message),
    Pump {
        conn: u64,
    },
    Frame {
        conn: u64,
        to_server: bool,
        /// Its place among those of this direction.
        seq: u64,
        frame: Box<Frame>,
    },
    Broken {
        conn: u64,
    },
    Demoting {
        no: u64,
    },
    Work(Work),
    Reopen {
        db: DbName,
        epoch: u64,
        doubt: Option<Pos>,
    },
    Reopened(Ticket),
    AcceptSynced {
        epoch: u64,
    },
    AcceptWritten {
        epoch: u64,
    },
    Synced {
        conn: u64,
        db: DbName,
        pos: Pos,
    },
    FenceStepDone(Answering),
    Capture {
        db: DbName,
    },
    WriteEnds {
        db: DbName,
        writer: u64,
    },
    Held {
        db: DbName,
        writer: u64,
    },
    Waits {
        no: u64,
    },
    GateSync {
        db: DbName,
        epoch: u64,
        end: Option<Pos>,
    },
    SnapshotEnds {
        db: DbName,
    },
    Serve(Request),
}

/// Threads and tasks of a node: each may stand still while the others go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Thread {
    Loop,
    Guard,
    Roles,
    Commits,
    Accept,
    Sender,
    Receiver,
}

impl What {
    fn thread(&self) -> Option<Thread> {
        match self {
            What::Tick => Some(Thread::Loop),
            What::Guard => Some(Thread::Guard),
            What::Message(_)
            | What::FenceStepDone(_)
            | What::Demoting { .. }
            | What::Work(_)
            | What::Reopened(_)
            | What::Reopen { .. } => Some(Thread::Roles),
            What::Held { .. }
            | What::Waits { .. }
            | What::Capture { .. }
            | What::GateSync { .. } => Some(Thread::Commits),
            What::AcceptSynced { .. } | What::AcceptWritten { .. } => Some(Thread::Accept),
            What::Pump { .. } => Some(Thread::Sender),
            What::Frame { .. } | What::Synced { .. } | What::SnapshotEnds { .. } => {
                Some(Thread::Receiver)
            }
            What::Broken { .. } | What::WriteEnds { .. } | What::Serve(_) => None,
        }
    }

    /// Whether a program does it: those go on when only the daemon is stopped.
    fn is_of_program(&self) -> bool {
        matches!(self, What::WriteEnds { .. })
    }
}

struct Event {
    to: Id,
    /// The run of the process that gets it, or `None` for any.
    run: Option<u64>,
    what: What,
}

/// How often a state was reached that is hard to reach.
pub(crate) type Counts = BTreeMap<&'static str, u64>;

/// The choices that hold for a whole run.
#[derive(Debug, Default)]
pub(crate) struct Setting {
    /// Whether plots stop whole machines, and not only their processes.
    pub(crate) stops_machines: bool,
    /// Whether all databases have `durability: gated`.
    pub(crate) is_gated: bool,
    /// Whether all programs raise counters.
    pub(crate) has_counters: bool,
    pub(crate) forwarding: Forwarding,
    pub(crate) confirmers: Confirmers,
}

/// Whether programs write on replicas, and whether the primary serves requests beside them.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Forwarding {
    #[default]
    Off,
    Alone,
    WithRequests,
}

/// Everything there is.
pub(crate) struct World {
    pub(crate) now: Us,
    rng: SmallRng,
    queue: BTreeMap<(Us, u64), Event>,
    next_no: u64,
    pub(crate) nodes: BTreeMap<Id, Node>,
    pub(crate) conns: BTreeMap<u64, Conn>,
    pub(crate) net: Network,
    /// The node whose step the invariants are checking. Between steps, a fault may change any node.
    stepping: Option<Id>,
    pub(crate) plots: Vec<Plot>,
    /// Moments of the step that is being done, and where.
    moments: Vec<(Id, Moment)>,
    pub(crate) reliefs: BTreeMap<(Us, u64), Relief>,
    /// Until when programs take their time in write transactions.
    pub(crate) long_writes_until: Us,
    pub(crate) setting: Setting,
    /// `None` unless the primary moves the votes by itself.
    seating: Option<Seating>,
    pub(crate) client: Client,
    pub(crate) counts: Counts,
    invariants: Vec<Box<dyn Invariant>>,
    pub(crate) failure: Option<String>,
    log: Vec<String>,
    tells: bool,
    keeps_log: bool,
    /// A hash of all events.
    pub(crate) trace: u64,
}

impl World {
    /// Returns whether the present step may have changed a node.
    pub(crate) fn may_have_changed(&self, node: Id) -> bool {
        self.stepping.is_none_or(|id| id == node)
    }

    pub(crate) fn new(seed: u64, keeps_log: bool) -> World {
        World {
            now: 0,
            rng: SmallRng::seed_from_u64(seed),
            queue: BTreeMap::new(),
            next_no: 0,
            nodes: BTreeMap::new(),
            conns: BTreeMap::new(),
            net: Network::new(seed),
            stepping: None,
            plots: Vec::new(),
            moments: Vec::new(),
            reliefs: BTreeMap::new(),
            long_writes_until: 0,
            setting: Setting::default(),
            seating: None,
            client: Client::default(),
            counts: Counts::new(),
            invariants: invariants::all(),
            failure: None,
            log: Vec::new(),
            tells: std::env::var_os("LITEFS_SIM_SEED").is_some(),
            keeps_log,
            trace: 0,
        }
    }

    /// Notes what happens, to be told if the test fails.
    pub(crate) fn note(&mut self, what: impl FnOnce() -> String) {
        if !self.keeps_log {
            return;
        }
        #[expect(clippy::cast_precision_loss, reason = "for people")]
        let line = format!("{:10.4} {}", self.now as f64 / 1e6, what());
        if self.tells {
            println!("{line}");
        }
        self.log.push(line);
    }

    pub(crate) fn story(&self) -> String {
        let from = self.log.len().saturating_sub(400);
        self.log[from..].join("\n")
    }

    pub(crate) fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// Says that a node has come to a point at which a fault would hurt.
    pub(crate) fn moment(&mut self, id: Id, moment: Moment) {
        if !self.plots.is_empty() {
            self.moments.push((id, moment));
        }
    }

    pub(crate) fn random(&mut self, range: Range<u64>) -> u64 {
        self.rng.random_range(range)
    }

    pub(crate) fn one_in(&mut self, n: u64) -> bool {
        self.rng.random_range(0..n) == 0
    }

    pub(crate) fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.rng.random_range(0..all.len())]
    }

    pub(crate) fn no(&mut self) -> u64 {
        self.next_no += 1;
        self.next_no
    }

    pub(crate) fn node(&mut self, id: Id) -> &mut Node {
        self.nodes.get_mut(&id).expect("a node")
    }

    pub(crate) fn process(&mut self, id: Id) -> &mut Process {
        &mut self.node(id).process
    }

    pub(super) fn seating(&mut self) -> &mut Option<Seating> {
        &mut self.seating
    }

    pub(crate) fn ids(&self) -> Vec<Id> {
        self.nodes.keys().copied().collect()
    }

    /// Returns the time by a node's monotonic clock.
    pub(crate) fn clock(&self, id: Id) -> Us {
        let node = &self.nodes[&id];
        let ran = node.stopped_at.unwrap_or(self.now) - node.stood_still;
        // Far from zero, so that any span can be taken from it.
        10_000_000 + ran * node.ppm / 1_000_000
    }

    // Machines.

    pub(crate) fn add(&mut self, id: Id) {
        // Two clocks differ by less than the margin that `litefs_consensus::Timing` asks for.
        let ppm = self.random(980_000..1_020_000);
        let node = Node {
            id,
            is_up: false,
            run: 0,
            is_paused: false,
            is_frozen: false,
            ppm,
            stopped_at: None,
            stood_still: 0,
            delays: Delays {
                sync_time: None,
                stalled: BTreeMap::new(),
                slow_disk: 0,
                illness: None,
            },
            raft: Raft::default(),
            raft_loop: RaftLoop {
                due: 0,
                patience: self.election_timeout(self.net.timing),
                is_changing_members: false,
            },
            disk: Disk::default(),
            process: Process::default(),
            backlog: VecDeque::new(),
        };
        self.nodes.insert(id, node);
    }

    pub(crate) fn start(&mut self, id: Id) {
        if self.nodes[&id].is_up {
            return;
        }
        let (clock, asked) = (self.clock(id), self.some_lease());
        let node = self.node(id);
        node.is_up = true;
        node.is_paused = false;
        node.is_frozen = false;
        node.delays.stalled.clear();
        node.delays.illness = None;
        node.run += 1;
        node.process = Process {
            role: RoleState::replica(node.disk.seen),
            ..Process::default()
        };
        node.disk.recover();
        node.raft.restart(clock, asked);
        node.raft_loop.is_changing_members = false;
        self.start_gates(id);
        self.after(id, 1..20 * MS, What::Tick);
        self.after(id, 1..5 * MS, What::Guard);
        self.note(|| format!("start {id}"));
    }

    /// Ends a node's process, and its machine too if power is cut.
    pub(crate) fn kill(&mut self, id: Id, is_power_cut: bool) {
        if !self.nodes[&id].is_up {
            return;
        }
        let mut rng = SmallRng::seed_from_u64(self.random(0..u64::MAX));
        let lost = self.node(id).disk.crash(|unsynced| match is_power_cut {
            true => rng.random_range(0..=unsynced),
            false => 0,
        });
        self.client.excused.extend(&lost);
        if self.nodes[&id].disk.was_primary {
            self.client.news.push(News::WarnsOfLoss { txs: lost });
        }
        self.client.forget_node(id);
        let node = self.node(id);
        node.is_up = false;
        node.is_paused = false;
        node.stopped_at = None;
        node.backlog.clear();
        if crate::sim::mutants::is_on(super::mutants::Mutant::AcceptedForgotten) {
            node.disk.accepted = 0;
        }
        let ends: Vec<u64> = self
            .conns
            .iter()
            .filter(|(_, c)| c.client == id || c.server == id)
            .map(|(no, _)| *no)
            .collect();
        for conn in ends {
            self.break_conn(conn);
        }
    }

    /// Breaks the streams from a node, as something in between might.
    pub(crate) fn reset_streams(&mut self, id: Id) {
        let of = |conn: &&u64| self.conns[*conn].server == id;
        let all: Vec<u64> = self.conns.keys().filter(of).copied().collect();
        for conn in all {
            self.break_conn(conn);
        }
    }

    /// Stops a machine with its programs and its monotonic clock. Its lease ends only if another
    /// clock shows the pause.
    pub(crate) fn stop_machine(&mut self, id: Id, is_shown: bool) {
        if !self.nodes[&id].is_up {
            return;
        }
        self.set_paused(id, true, true);
        self.count("machines stopped");
        self.note(|| format!("machine {id} stops, a clock shows it: {is_shown}"));
        let now = self.now;
        let node = self.node(id);
        node.stopped_at.get_or_insert(now);
        node.raft.note_stop(is_shown);
    }

    pub(crate) fn set_paused(&mut self, id: Id, is_paused: bool, with_programs: bool) {
        let (run, now) = (self.nodes[&id].run, self.now);
        let node = self.node(id);
        if !node.is_up {
            return;
        }
        node.is_paused = is_paused;
        node.is_frozen = is_paused && (with_programs || node.stopped_at.is_some());
        if !is_paused {
            node.stood_still += node.stopped_at.take().map_or(0, |since| now - since);
            // Its threads go on in any order.
            let (to, run) = (id, Some(run));
            for what in std::mem::take(&mut self.node(id).backlog) {
                let at = self.now + self.random(0..3 * MS);
                let no = self.no();
                self.queue.insert((at, no), Event { to, run, what });
            }
        }
    }

    // Events.

    /// Has something happen in a node's process, unless that ends before.
    pub(crate) fn after(&mut self, id: Id, wait: Range<Us>, what: What) {
        let at = self.now + self.random(wait);
        let run = Some(self.nodes[&id].run);
        let no = self.no();
        self.queue.insert((at, no), Event { to: id, run, what });
    }

    pub(crate) fn at(&mut self, at: Us, id: Id, what: What) {
        let no = self.no();
        let run = Some(self.nodes[&id].run);
        self.queue.insert((at, no), Event { to: id, run, what });
    }

    /// Sends a request or an answer: it may be lost, late, doubled, and come to another run of the
    /// process.
    pub(crate) fn send(&mut self, from: Id, to: Id, message: Message) {
        let copies = match (
            self.random(0..100) < u64::from(self.net.lose_percent),
            self.random(0..100) < u64::from(self.net.double_percent),
        ) {
            (true, _) => 0,
            (false, false) => 1,
            (false, true) => 2,
        };
        for _ in 0..copies {
            if self.net.cut.contains(&(from % MACHINE, to % MACHINE)) {
                return;
            }
            let mut at = self.now + self.random(self.net.delay.clone());
            at += self.travel(from, to, MESSAGE_LEN);
            if self.net.double_percent > 0 && self.one_in(10) {
                at += self.random(0..300 * MS);
            }
            let no = self.no();
            let what = What::Message(message.clone());
            self.queue.insert(
                (at, no),
                Event {
                    to,
                    run: None,
                    what,
                },
            );
        }
    }

    /// Says whether one message of Raft's arrives.
    pub(crate) fn comes_through(&mut self, from: Id, to: Id) -> bool {
        self.can_reach(from, to) && self.random(0..100) >= u64::from(self.net.lose_percent)
    }

    pub(crate) fn can_reach(&self, from: Id, to: Id) -> bool {
        let runs = |id: &Id| {
            self.nodes
                .get(id)
                .is_some_and(|node| node.is_up && !node.is_paused)
        };
        runs(&from) && runs(&to) && !self.net.cut.contains(&(from % MACHINE, to % MACHINE))
    }

    /// Lets time pass; stops at the first rule that is broken.
    pub(crate) fn run_until(&mut self, until: Us) {
        while self.failure.is_none() {
            let due = self.queue.first_key_value().map_or(until, |(key, _)| key.0);
            if let Some(entry) = self.reliefs.first_entry()
                && entry.key().0 <= due.min(until)
            {
                self.now = self.now.max(entry.key().0);
                let relief = entry.remove();
                self.relieve(relief);
                continue;
            }
            let Some(entry) = self.queue.first_entry().filter(|e| e.key().0 <= until) else {
                self.now = until;
                return;
            };
            self.now = self.now.max(entry.key().0);
            let Event { to, run, what } = entry.remove();
            let Some(node) = self.nodes.get_mut(&to) else {
                continue;
            };
            if !node.is_up || run.is_some_and(|run| run != node.run) {
                continue;
            }
            if node.is_paused && (node.is_frozen || !what.is_of_program()) {
                node.backlog.push_back(what);
                continue;
            }
            let stalled = what
                .thread()
                .and_then(|thread| node.delays.stalled.get(&thread));
            if let Some(until) = stalled.copied().filter(|until| self.now < *until) {
                let no = self.no();
                self.queue.insert((until, no), Event { to, run, what });
                continue;
            }
            self.trace = self.trace.rotate_left(5) ^ self.now ^ to << 32 ^ self.next_no;
            self.handle(to, what);
            self.tend_gates(to);
            self.stepping = Some(to);
            self.check();
            self.stepping = None;
            for (id, moment) in std::mem::take(&mut self.moments) {
                self.strike(id, moment);
            }
        }
    }

    pub(super) fn check(&mut self) {
        let mut all = std::mem::take(&mut self.invariants);
        for invariant in &mut all {
            if let Err(what) = invariant.check(self) {
                self.failure.get_or_insert(what);
            }
        }
        self.invariants = all;
        self.client.news.clear();
    }

    /// Looks at what must hold once all is well again.
    pub(crate) fn check_healed(&mut self) {
        let mut all = std::mem::take(&mut self.invariants);
        for invariant in &mut all {
            if let Err(what) = invariant.check_healed(self) {
                self.failure.get_or_insert(what);
            }
        }
        self.invariants = all;
    }

    fn handle(&mut self, id: Id, what: What) {
        match what {
            What::Tick => {
                self.tick(id);
                self.after(id, 10 * MS..20 * MS, What::Tick);
            }
            What::Guard => {
                self.guard(id);
                self.after(id, 2 * MS..6 * MS, What::Guard);
            }
            What::Message(message) => self.take_message(id, message),
            What::Pump { conn } => self.pump(conn),
            What::Frame {
                conn,
                to_server,
                seq,
                frame,
            } => self.arrived(id, conn, to_server, seq, *frame),
            What::Broken { conn } => self.broken(id, conn),
            What::Demoting { no } => self.demote_step(id, no),
            What::Work(work) => self.work(id, work),
            What::Reopen { db, epoch, doubt } => self.reopen(id, &db, epoch, doubt),
            What::Reopened(ticket) => {
                self.drive_role(id, role::Event::Stepped(ticket, Outcome::Done), id);
            }
            What::AcceptSynced { epoch } => self.accept_synced(id, epoch),
            What::AcceptWritten { epoch } => self.accept_written(id, epoch),
            What::Synced { conn, db, pos } => self.synced(id, conn, &db, pos),
            What::FenceStepDone(answering) => self.fence_step_done(id, answering),
            What::Capture { db } => self.capture(id, &db),
            What::WriteEnds { db, writer } => self.write_ends(id, &db, writer),
            What::Held { db, writer } => self.hold(id, &db, writer),
            What::Waits { no } => self.wait_for_others(id, no),
            What::GateSync { db, epoch, end } => self.sync_gated(id, &db, epoch, end),
            What::SnapshotEnds { db } => _ = self.end_snapshot(id, &db),
            What::Serve(request) => _ = self.serve(id, request),
        }
    }

    fn take_message(&mut self, id: Id, message: Message) {
        match message {
            Message::Fence(fence) => self.asked_to_fence(id, fence),
            Message::LoanCall(link, call) => _ = self.take_call(id, link, call),
            Message::LoanReply(link, reply) => _ = self.take_reply(id, link, reply),
            Message::Takeover { attempt, event } => self.takeover_event(id, attempt, *event),
            Message::Accepted { epoch, node, run } => {
                self.process(id).commits.acks.accepted(node, epoch);
                self.confirm_all(id);
                self.send(id, node, Message::AcceptedHeard { epoch, run });
            }
            Message::AcceptedHeard { epoch, run } => {
                if self.nodes[&id].run == run {
                    let told = &mut self.process(id).accept.told;
                    *told = epoch.max(*told);
                }
            }
        }
    }

    /// Runs one round of a node's loops.
    fn tick(&mut self, id: Id) {
        self.raft_tick(id);
        self.give_away(id);
        self.take_over(id);
        self.tell_accepted(id);
        self.follow(id);
        self.take_in(id);
        self.end_exemptions(id);
        self.drive_handoff(id);
        self.tend_loans(id);
    }
}
