//! Whether a node is ill, and why. An ill node cannot do a primary's job.
//!
//! `node::disk_watch` reports the disk, and `exec` reports the programs. Health, the log, metrics
//! and status show the result, and `cluster::handoff::give_away` acts on it. A node that drains
//! (`node::drain`) is not ill, but it avoids the primary's role in the same way.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::wait::{Signal, Wait};

use super::entries::Entries;

/// A program that fails so often in a row makes its node ill.
const FAILURE_COUNT: u32 = 3;
/// A program that failed has to run so long before its node is well, or twice as long as last time.
const PROOF: Duration = Duration::from_secs(5);
/// A program that ran for so long has started well, and its earlier failures do not count.
pub const STEADY: Duration = Duration::from_secs(60);
/// An `if-primary` program cannot run on a replica. Its node gets another try after this time.
const PARDON: Duration = Duration::from_secs(3600);
/// An ill node repeats its report every second. A report counts for this long.
const REPORT_LIFE: Duration = Duration::from_secs(5);
/// The most reports that a node keeps.
const MAX_REPORT_COUNT: usize = 256;
/// The most databases that a [`HeldOutput`] names.
const MAX_HELD_COUNT: usize = 5;

/// The kind of an illness.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// A program of `exec` keeps failing.
    Program,
    /// The disk has no free space.
    DiskFull,
    /// The disk has no free inodes.
    NoInodes,
    /// The file system is read-only.
    DiskReadOnly,
    /// A write or a sync does not return.
    DiskHung,
    /// The disk fails in another way. A cause of a later release counts as this one.
    #[serde(other)]
    DiskError,
}

impl Cause {
    /// All causes, with their names in JSON and in metrics.
    pub const ALL: [(Cause, &'static str); 6] = [
        (Cause::Program, "program"),
        (Cause::DiskFull, "disk_full"),
        (Cause::NoInodes, "no_inodes"),
        (Cause::DiskReadOnly, "disk_read_only"),
        (Cause::DiskHung, "disk_hung"),
        (Cause::DiskError, "disk_error"),
    ];

    /// Returns whether the cause lies in the disk.
    #[must_use]
    pub fn is_of_disk(self) -> bool {
        self != Cause::Program
    }

    /// Returns whether the node can be expected to write a vote, which takes a few bytes.
    #[must_use]
    pub fn can_vote(self) -> bool {
        matches!(self, Cause::Program | Cause::DiskFull | Cause::NoInodes)
    }

    /// Says what the operator should do.
    #[must_use]
    pub fn remedy(self) -> &'static str {
        match self {
            Cause::Program => {
                "fix the program, whose output is on the node's page in the dashboard; then restart \
                 the node or run `litefs promote` on it"
            }
            Cause::DiskFull | Cause::NoInodes => "remove files from the volume, or enlarge it",
            Cause::DiskReadOnly | Cause::DiskHung | Cause::DiskError => {
                "see the kernel's log, and repair the volume or replace the node"
            }
        }
    }
}

/// What is wrong with a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Illness {
    /// The kind, for programs.
    pub cause: Cause,
    /// The details, for people.
    pub why: String,
}

impl std::fmt::Display for Illness {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.why, self.cause.remedy())
    }
}

/// The reason why a node holds the output of its programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Hold {
    /// The node cannot capture commits that programs see.
    Uncaptured,
    /// No majority is known to have them. A reason of a later release counts as this one.
    #[serde(other)]
    Unconfirmed,
}

impl Hold {
    /// Says what the operator should do.
    #[must_use]
    pub fn remedy(self) -> &'static str {
        match self {
            Hold::Uncaptured => {
                "let the program that locks or copies the database finish, or see the node's log"
            }
            Hold::Unconfirmed => {
                "start the voters that are down, or mend the network; a witness confirms nothing. \
                 A large transaction may only need time"
            }
        }
    }
}

/// With `gated`, a node has held the output of its programs for so long that responses fail.
///
/// That is no illness: the cause usually lies with other nodes, so a handoff would not help.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HeldOutput {
    /// The reason.
    pub cause: Hold,
    /// The first few databases that the output waits for.
    pub databases: Vec<String>,
    /// For how long it has been held, in milliseconds.
    pub for_ms: u64,
}

impl HeldOutput {
    /// Keeps the first few of `databases`.
    #[must_use]
    pub fn new(cause: Hold, mut databases: Vec<String>) -> HeldOutput {
        databases.sort();
        databases.truncate(MAX_HELD_COUNT);
        HeldOutput {
            cause,
            databases,
            for_ms: 0,
        }
    }

    /// Says why, without the names of databases.
    #[must_use]
    pub fn why(&self) -> &'static str {
        match self.cause {
            Hold::Uncaptured => "`gated` holds all responses, because commits cannot be captured",
            Hold::Unconfirmed => {
                "`gated` holds all responses, because no majority has confirmed the last commits"
            }
        }
    }
}

impl std::fmt::Display for HeldOutput {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.databases.is_empty() {
            true => f.write_str(self.why()),
            false => write!(f, "{} ({})", self.why(), self.databases.join(", ")),
        }
    }
}

/// What happened to a program of `exec`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProgramEvent {
    /// An entry is being started. A [`Condition`] hears this only of the last one, which stays.
    LastStarted,
    /// An entry ended with success.
    Succeeded,
    /// An entry ended in a way that says nothing about it.
    Stopped,
    /// An entry failed, for this reason.
    Failed(String),
}

/// The recent failures of the programs.
#[derive(Debug, Default)]
pub(crate) struct Failures {
    count: u32,
    /// The reason and the time of the last failure, while the node is ill.
    illness: Option<(String, Instant)>,
    /// The time of the failure that made the node ill.
    ill_since: Option<Instant>,
    /// The reason for the last failure. It counts while `count` is not zero.
    last_why: String,
    /// Since when the last entry runs.
    running_since: Option<Instant>,
    /// How long it ran the time before.
    last_run: Duration,
}

impl Failures {
    pub(crate) fn note(&mut self, event: ProgramEvent, now: Instant) {
        self.settle(now);
        let ran = self.running_since.take().map(|since| now - since);
        match event {
            ProgramEvent::LastStarted => self.running_since = Some(now),
            ProgramEvent::Succeeded => *self = Failures::default(),
            ProgramEvent::Stopped => {}
            ProgramEvent::Failed(why) => {
                self.count = self.count.saturating_add(1);
                self.last_run = ran.unwrap_or_default();
                self.last_why.clone_from(&why);
                if self.illness.is_none() {
                    self.ill_since = Some(now);
                }
                self.illness = (self.count >= FAILURE_COUNT).then_some((why, now));
            }
        }
    }

    /// Applies what the mere passing of time changes.
    fn settle(&mut self, now: Instant) {
        let ran = self.running_since.map_or(Duration::ZERO, |at| now - at);
        let is_pardoned = (self.illness.as_ref()).is_some_and(|(_, at)| now - *at >= PARDON);
        if is_pardoned || ran >= STEADY {
            self.count = 0;
        }
        if self.count == 0 || ran >= PROOF.max(self.last_run * 2) {
            self.illness = None;
        }
    }

    /// Returns whether the program has failed, and has not run for long enough since.
    fn is_unproven(&mut self, now: Instant) -> bool {
        self.settle(now);
        let ran = self.running_since.map_or(Duration::ZERO, |at| now - at);
        let is_of_start = self.last_run < STEADY;
        self.count > 0 && (ran < PROOF || is_of_start && ran < self.last_run * 2)
    }

    pub(crate) fn illness(&mut self, now: Instant) -> Option<Illness> {
        self.settle(now);
        let (cause, why) = (Cause::Program, self.illness.as_ref()?.0.clone());
        Some(Illness { cause, why })
    }
}

/// The condition of this node, and what other nodes have reported of theirs.
#[derive(Debug, Default)]
pub struct Condition {
    /// The state of each entry of `exec`.
    pub entries: Arc<Entries>,
    state: Mutex<State>,
    /// Is notified when this node gets ill, and when a drain begins or ends.
    pub changed: Signal,
}

#[derive(Debug, Default)]
struct State {
    disk: Option<Illness>,
    /// When the disk became ill.
    disk_ill_since: Option<Instant>,
    /// When it last became well.
    disk_well_since: Option<Instant>,
    free_len: Option<u64>,
    programs: Failures,
    /// The output that is held, and since when.
    held: Option<(HeldOutput, Instant)>,
    /// Since when the releases let no write run.
    writes_held_since: Option<Instant>,
    is_draining: bool,
    reports: HashMap<u64, Heard>,
    primary_url: Option<String>,
}

/// The last report of another node.
#[derive(Debug, Clone)]
struct Heard {
    illness: Option<Illness>,
    is_draining: bool,
    at: Instant,
}

impl Condition {
    /// Returns why this node is ill. The disk goes first, because it makes programs fail too.
    #[must_use]
    pub fn illness(&self) -> Option<Illness> {
        let mut state = self.state.lock();
        (state.disk.clone()).or_else(|| state.programs.illness(Instant::now()))
    }

    /// Returns for how long the node has had its [`illness`](Condition::illness).
    #[must_use]
    pub fn ill_for(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        let of_programs = (state.programs.illness(Instant::now())).and(state.programs.ill_since);
        Some(state.disk_ill_since.or(of_programs)?.elapsed())
    }

    /// Returns why this node holds the output of its programs, if it has done so for too long.
    #[must_use]
    pub fn held_output(&self) -> Option<HeldOutput> {
        let (held, since) = self.state.lock().held.clone()?;
        let for_ms = crate::clock::millis(since.elapsed());
        Some(HeldOutput { for_ms, ..held })
    }

    /// Notes whether output is held, and since when. Returns the cause that it had before.
    pub fn set_held_output(&self, held: Option<(HeldOutput, Instant)>) -> Option<Hold> {
        std::mem::replace(&mut self.state.lock().held, held).map(|(before, _)| before.cause)
    }

    /// Notes whether the releases let no write run.
    pub fn set_writes_held(&self, are_held: bool) {
        let since = &mut self.state.lock().writes_held_since;
        *since = are_held.then(|| since.unwrap_or_else(Instant::now));
    }

    /// Returns for how long that has been so without a break.
    #[must_use]
    pub fn writes_held_for(&self) -> Option<Duration> {
        Some(self.state.lock().writes_held_since?.elapsed())
    }

    /// Returns whether this node drains before a stop.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.state.lock().is_draining
    }

    /// Begins or ends a drain. Returns whether the node drained before.
    pub fn set_draining(&self, is_draining: bool) -> bool {
        let was_draining = std::mem::replace(&mut self.state.lock().is_draining, is_draining);
        self.changed.notify();
        was_draining
    }

    /// Returns whether this node avoids the primary's role: it is ill, or it drains.
    #[must_use]
    pub fn is_unfit(&self) -> bool {
        self.is_draining() || self.illness().is_some()
    }

    /// Returns once this node is ill or drains. No timer runs meanwhile.
    pub async fn until_unfit(&self) {
        // An idle node must not wake for this.
        let wait = Wait::on([&self.changed]).recheck(Duration::MAX);
        let _ = wait.until(|| self.is_unfit()).await;
    }

    /// Like [`illness`](Condition::illness), but not while a failing program runs again.
    /// A request that crashes it on all nodes must not take all of them out of the balancer.
    #[must_use]
    pub fn acute_illness(&self) -> Option<Illness> {
        let is_running = self.state.lock().programs.running_since.is_some();
        (self.illness()).filter(|illness| illness.cause.is_of_disk() || !is_running)
    }

    /// Returns why a program has failed, until it has run for [`STEADY`].
    #[must_use]
    pub fn program_failure(&self) -> Option<String> {
        let programs = &mut self.state.lock().programs;
        programs.settle(Instant::now());
        (programs.count > 0).then(|| programs.last_why.clone())
    }

    /// Returns whether a program has failed, and may be about to fail again.
    #[must_use]
    pub fn has_unproven_program(&self) -> bool {
        self.state.lock().programs.is_unproven(Instant::now())
    }

    /// Returns whether the disk is ill.
    #[must_use]
    pub fn has_ill_disk(&self) -> bool {
        self.state.lock().disk.is_some()
    }

    /// Returns how long ago an illness of the disk has ended, if one has in this run.
    #[must_use]
    pub fn disk_well_for(&self) -> Option<Duration> {
        Some(self.state.lock().disk_well_since?.elapsed())
    }

    /// Returns how many bytes were free on the disk at the last look.
    #[must_use]
    pub fn free_len(&self) -> Option<u64> {
        self.state.lock().free_len
    }

    /// Sets the result of a look at the disk.
    pub fn set_disk(&self, illness: Option<Illness>, free_len: Option<u64>) {
        let mut state = self.state.lock();
        if illness.is_none() {
            state.primary_url = None;
            if state.disk.is_some() {
                state.disk_well_since = Some(Instant::now());
            }
        }
        let since = state.disk_ill_since.unwrap_or_else(Instant::now);
        state.disk_ill_since = illness.is_some().then_some(since);
        (state.disk, state.free_len) = (illness, free_len);
        if state.disk.is_some() {
            self.changed.notify();
        }
    }

    /// Notes what happened to a program.
    pub fn note_program(&self, event: ProgramEvent) {
        self.state.lock().programs.note(event, Instant::now());
        self.changed.notify();
    }

    /// Forgets the failures of the programs.
    pub fn pardon_programs(&self) {
        self.state.lock().programs.count = 0;
    }

    /// Notes another node's report. `None` says that it is well.
    pub fn hear(&self, node: u64, illness: Option<Illness>, is_draining: bool) {
        let reports = &mut self.state.lock().reports;
        reports.retain(|id, heard| *id != node && heard.at.elapsed() < REPORT_LIFE);
        if (illness.is_some() || is_draining) && reports.len() < MAX_REPORT_COUNT {
            let at = Instant::now();
            reports.insert(
                node,
                Heard {
                    illness,
                    is_draining,
                    at,
                },
            );
        }
    }

    fn report_of(&self, node: u64) -> Option<Heard> {
        let heard = self.state.lock().reports.get(&node).cloned();
        heard.filter(|heard| heard.at.elapsed() < REPORT_LIFE)
    }

    /// Returns whether another node has reported that it is ill or drains.
    #[must_use]
    pub fn is_reported_unfit(&self, node: u64) -> bool {
        self.report_of(node).is_some()
    }

    /// Returns whether another node has reported that it drains.
    #[must_use]
    pub fn is_reported_draining(&self, node: u64) -> bool {
        self.report_of(node).is_some_and(|heard| heard.is_draining)
    }

    /// Returns the illness that another node has reported.
    #[must_use]
    pub fn illness_of(&self, node: u64) -> Option<Illness> {
        self.report_of(node)?.illness
    }

    /// Notes which node says that it is the primary.
    pub fn set_primary_url(&self, url: String) {
        let mut state = self.state.lock();
        state.primary_url = state.disk.is_some().then_some(url);
    }

    /// Returns that node while the disk is ill. Raft and the stream need the disk to learn of it.
    #[must_use]
    pub fn primary_url(&self) -> Option<String> {
        self.state.lock().primary_url.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_illness_of_the_disk_or_of_a_program_ends_the_wait() {
        use futures_util::FutureExt as _;
        let of_disk = |condition: &Condition| {
            let (cause, why) = (Cause::DiskHung, String::new());
            condition.set_disk(Some(Illness { cause, why }), None);
        };
        let of_program = |condition: &Condition| {
            (0..FAILURE_COUNT)
                .for_each(|_| condition.note_program(ProgramEvent::Failed("".into())));
        };
        for make_ill in [of_disk, of_program] {
            let condition = Condition::default();
            let mut waiting = std::pin::pin!(condition.until_unfit());
            condition.set_disk(None, Some(1));
            assert!(waiting.as_mut().now_or_never().is_none());
            make_ill(&condition);
            assert!(waiting.now_or_never().is_some());
        }
    }

    /// Plays events at their seconds, and returns whether the node is ill at `end`. `L` starts the
    /// last entry, `F` is a failure, `S` a success, and `X` a stop.
    fn is_ill(story: &str, end: u64) -> bool {
        let (mut failures, began) = (Failures::default(), Instant::now());
        for word in story.split(' ') {
            let event = match &word[..1] {
                "L" => ProgramEvent::LastStarted,
                "S" => ProgramEvent::Succeeded,
                "X" => ProgramEvent::Stopped,
                _ => ProgramEvent::Failed("it fails".to_owned()),
            };
            failures.note(
                event,
                began + Duration::from_secs(word[1..].parse().unwrap()),
            );
        }
        failures.illness(began + Duration::from_secs(end)).is_some()
    }

    #[test]
    fn three_failures_in_a_row_are_an_illness_until_the_program_has_proved_itself() {
        for (story, end, expected) in [
            ("F0 F1", 2, false),
            ("F0 F1 F3", 3000, true),
            ("F0 F1 F3", 3603, false),
            ("F100 F200 F300", 300, true),
            ("F0 F1 S3 F4", 4, false),
            ("F0 F1 F3 S7", 7, false),
            ("L0 F0 L1 F1 L3 F3 L7", 11, true),
            ("L0 F0 L1 F1 L3 F3 L7", 12, false),
            ("L0 F0 L1 F1 L3 F3 L7 X8", 100, true),
            ("L0 F0 L1 F1 L3 F3 L7 X20", 100, false),
            ("L0 F0 L1 F1 L3 F3 L7 F20", 20, true),
            ("L0 F0 L1 F1 L3 F3 L7 F67", 67, false),
            ("L0 F20 L21 F41 L43 F63 L67", 106, true),
            ("L0 F40 L41 F81 L83 F123 L127", 187, false),
        ] {
            assert_eq!(is_ill(story, end), expected, "{story} at {end}");
        }
    }

    #[test]
    fn a_program_is_unproven_from_its_first_failure_until_it_has_outlasted_its_last_run() {
        for (ran_before, runs, expected) in
            [(3, 5, true), (3, 6, false), (900, 4, true), (900, 5, false)]
        {
            let (mut failures, began) = (Failures::default(), Instant::now());
            let at = |second| began + Duration::from_secs(second);
            failures.note(ProgramEvent::LastStarted, began);
            assert!(!failures.is_unproven(began));
            failures.note(ProgramEvent::Failed(String::new()), at(ran_before));
            failures.note(ProgramEvent::LastStarted, at(ran_before));
            assert_eq!(failures.is_unproven(at(ran_before + runs)), expected);
        }
    }

    #[test]
    fn causes_have_the_same_names_in_json_and_in_metrics_and_new_ones_are_understood() {
        for (cause, name) in Cause::ALL {
            assert_eq!(serde_json::to_value(cause).unwrap(), name);
        }
        let later: Cause = serde_json::from_str("\"on_fire\"").unwrap();
        assert_eq!(later, Cause::DiskError);
    }
}
