//! Checkers: each names a guarantee, and reads only the history and the final state.
//!
//! Only `backup`, `drill`, `gaps`, `one_primary`, `recorded`, `small` and the checkers of deploys
//! ask litefs about events. A checker excuses nothing that it cannot see: a missing acknowledged row
//! is lost, unless a rule in this module accounts for it.

pub(crate) mod alive;
mod backup;
mod bank;
mod claims;
mod counter;
mod cycles;
mod dependencies;
mod deploys;
mod dirty;
mod drill;
mod durable;
mod excuses;
mod fenced;
mod gaps;
mod graph;
mod kept;
mod linearizable;
mod long_fork;
mod monotonic;
mod numbers;
mod one_primary;
mod payments;
mod recorded;
mod refused;
mod reminders;
mod replaced;
mod reported;
mod requests;
mod same;
mod sessions;
mod shown;
mod site;
mod sleeps;
mod small;
mod turned;
mod undone;
mod unique;
mod uploads;
mod whole;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::durability::Durability;
use crate::history::{Micros, Operation, Outcome};
use crate::replaced::{Look, Put};
use crate::workload::Content;

pub use alive::{Acknowledged, RESUME, Service, alive};
pub use backup::{Backup, Pages, Past, Restored, Restores, backup};
pub use bank::snapshots;
pub use counter::counters;
pub use cycles::{anomalies, serializable};
pub use dependencies::{Dependencies, Flaw, infer};
pub use deploys::{Deploys, Rollout, deploys, migration_prefix};
pub use dirty::dirty;
pub use drill::{Contents, Disaster, Drill, Positions, State, Upload, drill};
pub use durable::{durable, missing};
pub use excuses::{Excuse, Excuses, Kind as ExcuseKind};
pub use fenced::fenced;
pub use gaps::{gaps, gaps_compared};
pub use graph::{Cycle, Graph, Kind, Kinds};
pub use kept::kept;
pub use linearizable::{Verdict, linearizable, search, unknown};
pub use long_fork::{GROUP, long_fork};
pub use monotonic::monotonic;
pub use numbers::{Number, numbers};
pub use one_primary::{Claim, one_primary};
pub use payments::{Payer, Payment, payments};
pub use recorded::{Entry, Incident, Incidents, recorded};
pub use refused::refused;
pub use reminders::{Reminder, reminders, reminders_checked};
pub(crate) use replaced::SOON;
pub use replaced::replaced;
pub use reported::{Act, Change, Receipts, reported};
pub use requests::requests;
pub use same::same;
pub use sessions::{BOUND, Broken, Guarantee, Tally, broken, sessions, tally};
pub use shown::{Output, Shown, shown, shown_and_lost};
pub use site::{Site, Visit, Visits, not_resumed, site};
pub use sleeps::{Request, Sleeps, sleeps};
pub use small::{Small, Usage, small};
pub use turned::turned;
pub use unique::unique;
pub use uploads::{Picture, Promise, Sent, Uploads, uploads};
pub use whole::whole;

/// The guarantee of anomalies that break no promise: the run cannot show what it is for.
pub const PROOF: &str = "proof";

/// Something that was promised and did not hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Anomaly {
    /// The guarantee.
    pub guarantee: &'static str,
    /// The database, or nothing.
    pub db: String,
    /// What was seen.
    pub text: String,
    /// The operations that show it, no more.
    pub history: Vec<Operation>,
}

/// A time in which a majority was there.
#[derive(Debug, Clone)]
pub struct Window {
    /// What was broken.
    pub fault: String,
    /// When it began to be.
    pub begin: Micros,
    /// When it was taken back.
    pub end: Micros,
    /// How long a sync took meanwhile, on the slowest disk.
    pub slowest_sync: Duration,
    /// The time that distance may add to a failover and the commit after it.
    pub travel: Duration,
}

/// A daemon that ended, and the one after it.
#[derive(Debug, Clone, Copy)]
pub struct Restart {
    /// Where.
    pub node: usize,
    /// Until when the first was there, at least.
    pub ended: Micros,
    /// When the second began.
    pub begun: Micros,
}

/// A database on a node, at the end.
#[derive(Debug, Clone)]
pub struct Final {
    /// Its position.
    pub pos: Option<String>,
    /// What is in it, or why it cannot be read.
    pub content: Result<Content, String>,
}

/// All that is known once a run is over.
#[derive(Debug, Default)]
pub struct Evidence {
    /// What the clients did and saw.
    pub operations: Vec<Operation>,
    /// The observations that are not in the history of operations.
    pub watched: Watched,
    /// By database: the state on each node.
    pub finals: BTreeMap<String, Vec<Final>>,
    /// By database: what the nodes keep apart of histories that lost, the rows of each.
    pub kept_apart: BTreeMap<String, Vec<BTreeSet<i64>>>,
    /// Databases without the rows of a workload.
    pub copies: BTreeMap<String, Vec<Final>>,
    /// The restores of the backup, if the nodes made one.
    pub backup: Option<Backup>,
    /// The incidents that the cluster has recorded, if all nodes tell.
    pub incidents: Option<Incidents>,
    /// What commits waited for.
    pub durability: Durability,
    /// What was broken, and when.
    pub faults: Faults,
    /// The results of the fault `replaced`.
    pub replaced: Replaced,
    /// When the last fault was taken back.
    pub healed: Micros,
    /// What the suite itself saw: a node that ended, a log with a panic.
    pub troubles: Vec<String>,
}

/// The observations that are not in the history of operations.
#[derive(Debug, Default)]
pub struct Watched {
    /// The rows of errors, chunks and WebSocket messages, if the run had watchers.
    pub rows: Option<Vec<Shown>>,
    /// The results that the shop's customers and operators received.
    pub receipts: Receipts,
    /// When machines said that they were the primary, in a run with the moves of a platform.
    pub claims: Vec<Claim>,
    /// The results of the drill, in a run with S3.
    pub drill: Option<Drill>,
    /// The requests, starts and kills of a run with sleeps.
    pub sleeps: Option<Sleeps>,
}

/// A database that was replaced as a file.
#[derive(Debug, Default)]
pub struct Replaced {
    /// Its versions.
    pub puts: Vec<Put>,
    /// What readers on other nodes saw of it.
    pub looks: Vec<Look>,
    /// Files that litefs wrote over, and of which nothing was kept.
    pub vanished: Vec<String>,
}

/// The faults of a run.
#[derive(Debug, Default)]
pub struct Faults {
    /// Nothing was broken.
    pub is_healthy: bool,
    /// Roles were only ever handed over, so that nothing is lost in any mode.
    pub is_gentle: bool,
    /// A disk was filled.
    pub had_full_disk: bool,
    /// Ends and begins of daemons.
    pub restarts: Vec<Restart>,
    /// When daemons stood still: the node, from, and to.
    pub pauses: Vec<(usize, Micros, Micros)>,
    /// Kinds of faults that never had an effect.
    pub idle: Vec<&'static str>,
    /// Disks that were lost: the node, and when.
    pub lost_disks: Vec<(usize, Micros)>,
    /// Disks that lost a part of a file, after they lost their power: the node, and when.
    pub damaged_disks: Vec<(usize, Micros)>,
    /// Copies of volumes that were started: their host, and from when to when they ran.
    pub clones: Vec<(usize, Micros, Micros)>,
    /// When most volumes were restored.
    pub lost_majority: Option<Micros>,
    /// Times in which a majority was there.
    pub windows: Vec<Window>,
    /// How the machines fared within their limits, if they are small.
    pub small: Option<Small>,
}

impl Evidence {
    fn of<'a>(&'a self, db: &'a str) -> impl Iterator<Item = &'a Operation> {
        self.operations.iter().filter(move |o| o.db == db)
    }

    /// Returns whether a failover keeps every write that the clients of this run were told of.
    fn keeps_acknowledged(&self) -> bool {
        let is_through_proxy = self.operations.first().is_some_and(|o| o.level.is_some());
        self.durability.keeps_acknowledged(is_through_proxy)
    }

    fn has_lost_history(&self) -> bool {
        !self.faults.lost_disks.is_empty() || self.kept_apart.values().any(|all| !all.is_empty())
    }
}

/// What all checkers say.
#[must_use]
pub fn check(evidence: &Evidence) -> Vec<Anomaly> {
    let mut all: Vec<Anomaly> = evidence
        .troubles
        .iter()
        .map(|text| anomaly("node", "", text))
        .collect();
    all.extend(evidence.faults.idle.iter().map(|name| {
        let text = format!("no {name} had an effect: this run does not show what it is for");
        anomaly(PROOF, "", text)
    }));
    all.extend(one_primary(evidence));
    all.extend(small(evidence));
    all.extend(backup(evidence));
    if let Some(restored) = evidence.faults.lost_majority {
        all.extend(kept(evidence, restored));
        return all;
    }
    if let Some(run) = &evidence.watched.sleeps {
        all.extend([sleeps(evidence, run), durable(evidence), same(evidence)].concat());
        return all;
    }
    all.extend(drill(evidence));
    all.extend(recorded(evidence));
    all.extend(gaps(evidence));
    all.extend(durable(evidence));
    all.extend(shown(evidence));
    all.extend(requests(evidence));
    all.extend(site(evidence));
    all.extend(deploys(evidence));
    all.extend(reminders(evidence));
    all.extend(payments(evidence));
    all.extend(numbers(evidence));
    all.extend(reported(evidence));
    all.extend(uploads(evidence));
    all.extend(same(evidence));
    all.extend(whole(evidence));
    all.extend(snapshots(evidence));
    all.extend(refused(evidence));
    all.extend(fenced(evidence));
    all.extend(replaced(evidence));
    all.extend(alive(evidence));
    if !evidence.keeps_acknowledged() && evidence.has_lost_history() {
        // What was seen of it does not count any more: docs/develop/consistency.md.
        return all;
    }
    all.extend(turned(evidence));
    all.extend(dirty(evidence));
    all.extend(monotonic(evidence));
    all.extend(counters(evidence));
    all.extend(unique(evidence));
    all.extend(long_fork(evidence));
    all.extend(linearizable(evidence));
    all.extend(serializable(evidence));
    all.extend(sessions(evidence));
    all
}

/// Returns the excuses that the checkers grant in a run.
#[must_use]
pub fn excuses(evidence: &Evidence) -> Excuses {
    let mut excuses = Excuses::default();
    if let Some(run) = &evidence.watched.sleeps {
        sleeps::unexcused(evidence, run, &mut excuses);
    }
    if let Some(site) = &evidence.watched.receipts.site {
        site.deploys.unexcused(&site.cluster.all, &mut excuses);
    }
    excuses
}

fn anomaly(guarantee: &'static str, db: &str, text: impl Into<String>) -> Anomaly {
    Anomaly {
        guarantee,
        db: db.to_owned(),
        text: text.into(),
        history: Vec::new(),
    }
}

/// Counts operations by outcome.
#[must_use]
pub fn count(operations: &[Operation]) -> [usize; 3] {
    [Outcome::Ok, Outcome::Fail, Outcome::Info]
        .map(|outcome| operations.iter().filter(|o| o.outcome == outcome).count())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::history::{Op, Seen, Step};

    /// A write at a node, from `at` to one microsecond later.
    pub(crate) fn write(id: i64, node: usize, at: Micros, outcome: Outcome) -> Operation {
        Operation {
            process: format!("n{node}"),
            node,
            db: "a.db".into(),
            op: Op::Write(id),
            steps: Vec::new(),
            level: None,
            begin: at,
            end: Some(at + 1),
            outcome,
            seen: None,
            error: None,
        }
    }

    /// A read that saw so many rows, and which came last.
    pub(crate) fn read(node: usize, at: Micros, rows: i64, latest: i64) -> Operation {
        Operation {
            op: Op::Read,
            seen: Some(Seen {
                rows,
                rows_again: rows,
                sum: None,
                latest,
            }),
            ..write(0, node, at, Outcome::Ok)
        }
    }

    pub(crate) fn holding(ids: &[i64]) -> Final {
        Final {
            pos: Some("1/2".into()),
            content: Ok(Content {
                integrity: "ok".into(),
                ids: ids.to_vec(),
                altered: Vec::new(),
                lists: BTreeMap::new(),
                registers: BTreeMap::new(),
                states: BTreeMap::new(),
                sum: None,
                crc: 3,
            }),
        }
    }

    pub(crate) fn evidence(operations: Vec<Operation>, finals: Vec<Final>) -> Evidence {
        Evidence {
            operations,
            finals: BTreeMap::from([("a.db".to_owned(), finals)]),
            durability: Durability::Quorum,
            ..Evidence::default()
        }
    }

    #[test]
    fn a_good_run_is_accepted() {
        let operations = vec![write(1, 0, 1, Outcome::Ok), write(2, 0, 3, Outcome::Fail)];
        let good = evidence(operations, vec![holding(&[1]), holding(&[1])]);
        assert_eq!(check(&good), []);
    }

    #[test]
    fn async_is_judged_like_quorum_until_a_history_loses() {
        let take = |id, at| Operation {
            steps: vec![Step::Take(Some(7))],
            ..write(id, 0, at, Outcome::Ok)
        };
        let mut run = evidence(vec![take(1, 1), take(2, 3)], vec![holding(&[1, 2])]);
        run.durability = Durability::Async;
        run.kept_apart.insert("a.db".into(), Vec::new());
        assert_eq!(check(&run).len(), 1);
        run.kept_apart
            .insert("a.db".into(), vec![BTreeSet::from([1])]);
        assert_eq!(check(&run), []);
    }

    #[test]
    fn troubles_are_anomalies() {
        let mut bad = evidence(vec![write(1, 0, 1, Outcome::Ok)], vec![holding(&[1])]);
        bad.troubles.push("n0: a panic".into());
        assert_eq!(check(&bad).len(), 1);
    }

    #[test]
    fn a_fault_that_never_had_an_effect_is_no_proof() {
        let mut run = evidence(vec![write(1, 0, 1, Outcome::Ok)], vec![holding(&[1])]);
        run.faults.idle.push("handoff");
        assert_eq!(check(&run)[0].guarantee, PROOF);
    }
}
