//! Guarantee: writes go on while a majority is there; writes and reads resume once everything is healed; nothing hangs.
//!
//! The bounds are generous, since the machine has other things to do. An operation without an end is of a client that was killed, or
//! one that could not be ended, which is a trouble by itself.

use std::collections::{BTreeMap, BTreeSet};

use super::{Anomaly, Evidence, anomaly};
use crate::history::{Event, Level, Micros, Op, Operation, Outcome, Seen};

/// What anomalies are named here.
pub(crate) const GUARANTEE: &str = "alive";
/// Within so long after healing, each database is written again.
pub const RESUME: Micros = 30_000_000;
/// By then another node is primary, and what was under way when the fault came has ended.
const TAKEOVER: Micros = 3_000_000;
/// An election, what it agrees on, and a commit wait for so many syncs, one after the other.
const SYNCS: u32 = 8;
/// A majority that has been there for so long has written.
const MAJORITY: Micros = 7_900_000;
/// After healing, nothing takes longer than a busy timeout and a failover.
const HANG: Micros = 40_000_000;

/// What must work again once all is healed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service<'a> {
    /// Writes of a database, wherever.
    Writes(&'a str),
    /// Its reads on a node, at a level if clients ask for one.
    Reads(&'a str, usize, Option<Level>),
}

impl<'a> Service<'a> {
    fn new(db: &'a str, op: Op, node: usize, level: Option<Level>) -> Service<'a> {
        match op {
            Op::Write(_) | Op::Turn(..) => Service::Writes(db),
            Op::Read => Service::Reads(db, node, level),
        }
    }

    /// What a client asked for.
    #[must_use]
    pub fn of(event: &'a Event) -> Service<'a> {
        Service::new(&event.db, event.op, event.node, event.level)
    }

    fn of_operation(operation: &'a Operation) -> Service<'a> {
        let Operation {
            db, node, level, ..
        } = operation;
        Service::new(db, operation.op, *node, *level)
    }

    /// Adds the other nodes to what clients asked for.
    #[must_use]
    pub fn everywhere(
        asked: impl Iterator<Item = Service<'a>>,
        nodes: usize,
    ) -> BTreeSet<Service<'a>> {
        let asked: BTreeSet<Service<'_>> = asked.collect();
        let on_all = |service| {
            (0..nodes).map(move |node| match service {
                Service::Reads(db, _, level) => Service::Reads(db, node, level),
                writes @ Service::Writes(_) => writes,
            })
        };
        asked.into_iter().flat_map(on_all).collect()
    }
}

/// How many rows of each database were acknowledged by a moment: a node that is level has them.
#[derive(Debug)]
pub struct Acknowledged<'a>(BTreeMap<&'a str, i64>);

/// What of an event or an operation tells that.
#[derive(Debug)]
pub struct Answer<'a> {
    db: &'a str,
    op: Op,
    is_ok: bool,
    at: Micros,
}

impl<'a> From<&'a Event> for Answer<'a> {
    fn from(event: &'a Event) -> Answer<'a> {
        Answer {
            db: &event.db,
            op: event.op,
            is_ok: event.outcome == Some(Outcome::Ok),
            at: event.time,
        }
    }
}

impl<'a> From<&'a Operation> for Answer<'a> {
    fn from(operation: &'a Operation) -> Answer<'a> {
        Answer {
            db: &operation.db,
            op: operation.op,
            is_ok: operation.outcome == Outcome::Ok,
            at: operation.end.unwrap_or(operation.begin),
        }
    }
}

impl<'a> Acknowledged<'a> {
    /// Counts them.
    pub fn by(moment: Micros, answers: impl Iterator<Item = Answer<'a>>) -> Acknowledged<'a> {
        let mut rows = BTreeMap::new();
        for answer in answers {
            if answer.is_ok && answer.at <= moment && matches!(answer.op, Op::Write(_)) {
                *rows.entry(answer.db).or_default() += 1;
            }
        }
        Acknowledged(rows)
    }

    /// Whether a read saw as many.
    #[must_use]
    pub fn are_in(&self, db: &str, seen: Option<Seen>) -> bool {
        seen.is_none_or(|seen| self.0.get(db).is_none_or(|rows| seen.rows >= *rows))
    }
}

/// Reads that nobody answers any more once all is healed, or only with the past.
fn silent(evidence: &Evidence) -> Vec<Anomaly> {
    let nodes = evidence.finals.values().map(Vec::len).max().unwrap_or(0);
    let asked = evidence.operations.iter().map(Service::of_operation);
    let mut left = Service::everywhere(asked, nodes);
    let is_kept = evidence.keeps_acknowledged() || !evidence.has_lost_history();
    let all = evidence.operations.iter().filter(|_| is_kept);
    let rows = Acknowledged::by(evidence.healed, all.map(Into::into));
    for operation in &evidence.operations {
        let is_level = rows.are_in(&operation.db, operation.seen);
        if operation.outcome == Outcome::Ok && operation.end > Some(evidence.healed) && is_level {
            left.remove(&Service::of_operation(operation));
        }
    }
    let say = |service| match service {
        Service::Writes(_) => None,
        Service::Reads(db, node, level) => {
            let level = level.map(|level| format!(" at {level:?}"));
            let text = format!(
                "no read on n{node}{} after healing that has all that was acknowledged by then",
                level.unwrap_or_default()
            );
            Some(anomaly(GUARANTEE, db, text))
        }
    };
    left.into_iter().filter_map(say).collect()
}

/// Checks all databases.
#[must_use]
pub fn alive(evidence: &Evidence) -> Vec<Anomaly> {
    let mut all = silent(evidence);
    for db in evidence.finals.keys() {
        // `Op::Turn` counts as a write too. When commits are slow, a whole time window can contain
        // only such operations and no write of a row.
        let written: Vec<Micros> = evidence
            .of(db)
            .filter(|o| o.outcome == Outcome::Ok && o.op != Op::Read)
            .filter_map(|o| o.end)
            .collect();
        let is_written =
            |from: Micros, to: Micros| written.iter().any(|at| (from..to).contains(at));
        if !is_written(evidence.healed, evidence.healed.saturating_add(RESUME)) {
            let text = format!("no write within {} s after healing", RESUME / 1_000_000);
            all.push(anomaly(GUARANTEE, db, text));
        }
        for window in &evidence.faults.windows {
            let extra = SYNCS * window.slowest_sync + window.travel;
            let extra = u64::try_from(extra.as_micros()).unwrap_or(0);
            // On a narrow link, one large commit may take longer than the rest of the window.
            if window.end - window.begin >= (MAJORITY + extra).max(TAKEOVER + 2 * extra)
                && !is_written(window.begin + TAKEOVER + extra, window.end)
            {
                let secs = (window.end - window.begin) / 1_000_000;
                let text = format!(
                    "{}: no write for {secs} s, though a majority is there",
                    window.fault
                );
                all.push(anomaly(GUARANTEE, db, text));
            }
        }
    }
    for o in &evidence.operations {
        let took = o
            .end
            .unwrap_or(0)
            .saturating_sub(o.begin.max(evidence.healed));
        if took > HANG {
            let text = format!(
                "{} on n{}: {:?} took {} s, even when all is healed",
                o.process,
                o.node,
                o.op,
                took / 1_000_000
            );
            all.push(anomaly(GUARANTEE, &o.db, text));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::checker::Window;
    use crate::checker::tests::{self, evidence, holding, write};

    #[test]
    fn writes_must_resume_after_healing() {
        let run = |at, outcome| {
            let mut run = evidence(vec![write(1, 0, at, outcome)], vec![holding(&[1])]);
            run.healed = 1000;
            alive(&run).len()
        };
        assert_eq!(run(2000, Outcome::Ok), 0);
        assert_eq!(run(500, Outcome::Ok), 1);
        assert_eq!(run(2000, Outcome::Fail), 1);
        assert_eq!(run(1000 + RESUME, Outcome::Ok), 1);
    }

    #[test]
    fn a_turn_is_a_write_and_a_read_is_none() {
        let run = |op| {
            let operation = write(1, 0, 2000, Outcome::Ok);
            let mut run = evidence(vec![Operation { op, ..operation }], vec![holding(&[])]);
            run.healed = 1000;
            alive(&run).len()
        };
        assert_eq!([run(Op::Turn(0, 1)), run(Op::Read)], [0, 1]);
    }

    #[test]
    fn a_majority_must_write() {
        let far = |at, length, travel| {
            let operations = vec![
                write(1, 0, at, Outcome::Ok),
                write(2, 0, 90_000_000, Outcome::Ok),
            ];
            let mut run = evidence(operations, vec![holding(&[1, 2])]);
            run.healed = 80_000_000;
            run.faults.windows = vec![Window {
                fault: "kill".into(),
                begin: 1_000_000,
                end: 1_000_000 + length,
                slowest_sync: Duration::ZERO,
                travel: Duration::from_micros(travel),
            }];
            alive(&run).len()
        };
        let run = |at, length| far(at, length, 0);
        assert_eq!(far(7_000_000, MAJORITY + 2_000_000, 2_000_000), 0);
        assert_eq!(far(5_000_000, MAJORITY + 2_000_000, 2_000_000), 1);
        assert_eq!(far(1_000_100, MAJORITY, 2_000_000), 0);
        assert_eq!(far(5_000_000, MAJORITY + 9_000_000, 9_000_000), 0);
        assert_eq!(far(5_000_000, TAKEOVER + 18_000_000, 9_000_000), 1);
        assert_eq!(run(5_000_000, MAJORITY), 0);
        assert_eq!(run(1_000_100, MAJORITY), 1); // it was under way when the fault came
        assert_eq!(run(1_000_100, MAJORITY - 1), 0);
    }

    #[test]
    fn each_node_must_answer_reads_after_healing() {
        let read = |node, at, level, outcome| Operation {
            op: Op::Read,
            level,
            ..write(0, node, at, outcome)
        };
        let run = |reads: &[Operation]| {
            let mut history = vec![write(1, 0, 2000, Outcome::Ok)];
            history.extend_from_slice(reads);
            let mut run = evidence(history, vec![holding(&[1]), holding(&[1])]);
            run.healed = 1000;
            alive(&run).len()
        };
        let (ok, fail) = (Outcome::Ok, Outcome::Fail);
        assert_eq!(run(&[read(0, 2000, None, ok), read(1, 2000, None, ok)]), 0);
        // Before healing, or in vain, or by nobody.
        assert_eq!(run(&[read(0, 2000, None, ok), read(1, 500, None, ok)]), 1);
        assert_eq!(
            run(&[read(0, 2000, None, ok), read(1, 2000, None, fail)]),
            1
        );
        assert_eq!(run(&[read(0, 2000, None, ok)]), 1);
        let (eventual, strong) = (Some(Level::Eventual), Some(Level::Strong));
        let mut reads = vec![
            read(0, 2000, eventual, ok),
            read(1, 2000, eventual, ok),
            read(0, 2000, strong, ok),
            read(1, 500, strong, ok),
        ];
        assert_eq!(run(&reads), 1);
        reads.push(read(1, 2000, strong, ok));
        assert_eq!(run(&reads), 0);
    }

    #[test]
    fn an_answer_of_the_past_is_none() {
        let run = |rows| {
            let written = [1, 2].map(|id| write(id, 0, 100, Outcome::Ok));
            let reads = [tests::read(0, 2000, 2, 0), tests::read(1, 2000, rows, 0)];
            let again = write(3, 0, 2000, Outcome::Ok);
            let history = written.into_iter().chain(reads).chain([again]);
            let mut run = evidence(history.collect(), vec![holding(&[1, 2, 3]); 2]);
            run.healed = 1000;
            alive(&run).len()
        };
        assert_eq!([run(2), run(1)], [0, 1]);
    }

    #[test]
    fn what_takes_too_long_is_found_and_what_was_killed_is_not() {
        let long = |end| {
            let mut long = write(1, 0, 10, Outcome::Info);
            long.end = end;
            let others = [
                write(2, 0, 50, Outcome::Ok),
                write(3, 0, 2 * HANG, Outcome::Ok),
            ];
            let history = others.into_iter().chain([long]).collect();
            alive(&evidence(history, vec![holding(&[2, 3])])).len()
        };
        assert_eq!(long(Some(HANG + 11)), 1);
        assert_eq!(long(Some(HANG)), 0);
        assert_eq!(long(None), 0);
    }
}
