//! Guarantee: what the proxy promises its clients, at each level (docs/develop/proxy.md).
//!
//! Every write of the program counts one up within its transaction, and every answer says how far that is. So a version tells
//! the place in the one order of all writes, and all guarantees are inequalities between versions:
//!
//! | guarantee | for one client | promised to |
//! |---|---|---|
//! | monotonic reads | a read is not before an earlier read | session, strong |
//! | monotonic writes | a write is after earlier writes | all |
//! | read your writes | a read is not before an earlier write | session, strong |
//! | writes follow reads | a write is after what was read earlier | all |
//! | real time | not before what was acknowledged to anybody when it began | strong; 500 ms earlier: bounded |
//! | one history | each version is of one write, which had begun when it was read | all |
//!
//! Writes have all of them at every level, since only the primary answers them and its commits wait for a majority. Reads of
//! `eventual` are promised nothing, and counted all the same: where replication is late they must break, or this checker is blind.

use std::collections::{BTreeMap, HashMap};

use super::undone::Undone;
use super::{Anomaly, Evidence, PROOF, anomaly};
use crate::history::{Level, Micros, Op, Operation, Outcome, Step};

const GUARANTEE: &str = "session";
/// What `bounded` asks for.
pub const BOUND: Micros = 500_000;
/// Examples of each broken promise.
const SHOWN: usize = 3;
/// So many reads that nothing was promised must show that replication was late.
const ENOUGH: usize = 2000;

/// What a client may rely on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Guarantee {
    /// A read is not before an earlier read.
    MonotonicReads,
    /// A write is after earlier writes.
    MonotonicWrites,
    /// A read is not before an earlier write.
    ReadYourWrites,
    /// A write is after what was read earlier.
    WritesFollowReads,
    /// Nothing is before what was acknowledged when it began.
    RealTime,
    /// The same, half a second late.
    Bounded,
}

impl Guarantee {
    /// All, in the order of a table.
    pub const ALL: [Guarantee; 6] = [
        Guarantee::MonotonicReads,
        Guarantee::MonotonicWrites,
        Guarantee::ReadYourWrites,
        Guarantee::WritesFollowReads,
        Guarantee::Bounded,
        Guarantee::RealTime,
    ];

    /// Its name in the literature.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Guarantee::MonotonicReads => "monotonic reads",
            Guarantee::MonotonicWrites => "monotonic writes",
            Guarantee::ReadYourWrites => "read your writes",
            Guarantee::WritesFollowReads => "writes follow reads",
            Guarantee::RealTime => "real time",
            Guarantee::Bounded => "within 500 ms",
        }
    }

    /// Whether a level has it.
    #[must_use]
    pub fn is_promised(self, level: Level) -> bool {
        use Guarantee::{
            Bounded, MonotonicReads, MonotonicWrites, ReadYourWrites, RealTime, WritesFollowReads,
        };
        match self {
            MonotonicWrites | WritesFollowReads => true,
            MonotonicReads | ReadYourWrites => matches!(level, Level::Session | Level::Strong),
            Bounded => matches!(level, Level::Bounded | Level::Strong),
            RealTime => level == Level::Strong,
        }
    }
}

/// An operation that came before what it should not have: both, the earlier first.
pub type Broken<'a> = (Guarantee, &'a Operation, &'a Operation);

/// Requests and broken guarantees of a level, promised or not.
#[derive(Debug, Default, Clone)]
pub struct Tally {
    /// Answered reads and writes.
    pub answered: [usize; 2],
    /// How often each was broken.
    pub broken: BTreeMap<Guarantee, usize>,
}

/// Version of an answer.
fn version(operation: &Operation) -> Option<i64> {
    let found = operation.steps.iter().find_map(|step| match step {
        Step::Version(version) => *version,
        _ => None,
    });
    found.filter(|_| operation.outcome == Outcome::Ok)
}

fn is_write(operation: &Operation) -> bool {
    matches!(operation.op, Op::Write(_))
}

/// Finds all broken guarantees of clients of the proxy, promised or not, in one pass over each client and one over time.
#[must_use]
pub fn broken<'a>(operations: impl IntoIterator<Item = &'a Operation>) -> Vec<Broken<'a>> {
    let mut answers: Vec<(&Operation, i64)> = operations
        .into_iter()
        .filter(|o| o.level.is_some())
        .filter_map(|o| Some((o, version(o)?)))
        .collect();
    answers.sort_by_key(|(o, _)| o.begin);
    let mut all = Vec::new();
    // By client: what it read and wrote that is furthest.
    let mut seen: HashMap<&str, [Option<(&Operation, i64)>; 2]> = HashMap::new();
    for (operation, version) in &answers {
        let [read, written] = seen.entry(&operation.process).or_default();
        let before = |earlier: &Option<(&Operation, i64)>| {
            earlier.is_some_and(|(_, was)| *version < was + i64::from(is_write(operation)))
        };
        let names = match is_write(operation) {
            true => [Guarantee::WritesFollowReads, Guarantee::MonotonicWrites],
            false => [Guarantee::MonotonicReads, Guarantee::ReadYourWrites],
        };
        for (earlier, name) in [&*read, &*written].into_iter().zip(names) {
            if let (true, Some((was, _))) = (before(earlier), earlier) {
                all.push((name, *was, *operation));
            }
        }
        let mine = if is_write(operation) { written } else { read };
        if mine.is_none_or(|(_, was)| *version > was) {
            *mine = Some((operation, *version));
        }
    }
    for (name, late) in [(Guarantee::RealTime, 0), (Guarantee::Bounded, BOUND)] {
        all.extend(real_time(&answers, name, late));
    }
    all
}

/// Compares each answer with what had been acknowledged so long before it was asked for. Reads count where they are confirmed.
fn real_time<'a>(
    answers: &[(&'a Operation, i64)],
    name: Guarantee,
    late: Micros,
) -> Vec<Broken<'a>> {
    let confirmed = |o: &Operation| is_write(o) || o.level == Some(Level::Strong);
    let mut ended: Vec<(&Operation, i64)> = answers
        .iter()
        .copied()
        .filter(|(o, _)| confirmed(o))
        .collect();
    ended.sort_by_key(|(o, _)| o.end);
    let mut ended = ended.into_iter().peekable();
    let (mut all, mut furthest): (Vec<Broken<'a>>, Option<(&Operation, i64)>) = (Vec::new(), None);
    for (operation, version) in answers {
        let is_over =
            |(o, _): &(&Operation, i64)| o.end.is_some_and(|end| end + late < operation.begin);
        while let Some((earlier, at)) = ended.next_if(is_over) {
            if furthest.is_none_or(|(_, was)| at > was) {
                furthest = Some((earlier, at));
            }
        }
        if let Some((earlier, was)) = furthest
            && *version < was + i64::from(is_write(operation))
        {
            all.push((name, earlier, operation));
        }
    }
    all
}

/// Counts by level.
#[must_use]
pub fn tally(operations: &[Operation]) -> BTreeMap<Level, Tally> {
    let mut all: BTreeMap<Level, Tally> = BTreeMap::new();
    for operation in operations.iter().filter(|o| version(o).is_some()) {
        if let Some(level) = operation.level {
            let tally = all.entry(level).or_default();
            tally.answered[usize::from(is_write(operation))] += 1;
        }
    }
    for (guarantee, _, operation) in broken(operations) {
        if let Some(level) = operation.level {
            *all.entry(level)
                .or_default()
                .broken
                .entry(guarantee)
                .or_default() += 1;
        }
    }
    all
}

/// Checks what was promised.
#[must_use]
pub fn sessions(evidence: &Evidence) -> Vec<Anomaly> {
    let writers: HashMap<i64, &Operation> = evidence
        .operations
        .iter()
        .filter(|o| is_write(o))
        .filter_map(|o| Some((version(o)?, o)))
        .collect();
    // A version that was undone counts for nothing.
    let undone = Undone::new(evidence);
    let counts = |o: &&Operation| !undone.is_shown_by(o);
    let operations: Vec<&Operation> = evidence.operations.iter().filter(counts).collect();
    let mut found: BTreeMap<(Level, Guarantee), Vec<Broken<'_>>> = BTreeMap::new();
    for (guarantee, earlier, operation) in broken(operations.iter().copied()) {
        if let Some(level) = operation
            .level
            .filter(|level| is_write(operation) || guarantee.is_promised(*level))
        {
            found
                .entry((level, guarantee))
                .or_default()
                .push((guarantee, earlier, operation));
        }
    }
    let mut all = one_history(&operations);
    for ((level, guarantee), broken) in found {
        for (_, earlier, operation) in broken.iter().take(SHOWN) {
            let versions = [earlier, operation].map(|o| version(o).unwrap_or_default());
            let text = format!(
                "{} is broken for {level:?} ({} times): {} is at version {}, after {}",
                guarantee.name(),
                broken.len(),
                operation.process,
                versions[1],
                versions[0]
            );
            // Who wrote what was missed tells whether it was still under way.
            let missed = writers
                .get(&versions[0])
                .filter(|writer| *writer != earlier);
            let shown = missed.into_iter().chain([earlier, operation]);
            all.push(Anomaly {
                history: shown.map(|o| (*o).clone()).collect(),
                ..anomaly(GUARANTEE, &operation.db, text)
            });
        }
    }
    // A run in which all nodes were always equal shows nothing.
    if let Some(eventual) = tally(&evidence.operations).get(&Level::Eventual)
        && eventual.answered[0] >= ENOUGH
        && !eventual.broken.contains_key(&Guarantee::MonotonicReads)
        && !eventual.broken.contains_key(&Guarantee::ReadYourWrites)
    {
        let text =
            "no eventual read was ever old: replication was not late, and this run shows nothing";
        all.push(anomaly(PROOF, "", text));
    }
    all
}

/// A version is of one write, and nobody reads it before that has begun.
fn one_history(operations: &[&Operation]) -> Vec<Anomaly> {
    let mut all = Vec::new();
    let mut writers: HashMap<i64, &Operation> = HashMap::new();
    let answers = || operations.iter().copied().filter(|o| o.level.is_some());
    for operation in answers().filter(|o| is_write(o)) {
        if let Some(at) = version(operation)
            && let Some(other) = writers.insert(at, operation)
        {
            all.push(Anomaly {
                history: vec![other.clone(), operation.clone()],
                ..anomaly(
                    GUARANTEE,
                    &operation.db,
                    format!("two writes are version {at}"),
                )
            });
        }
    }
    for operation in answers().filter(|o| !is_write(o)) {
        if let Some(at) = version(operation)
            && let Some(writer) = writers.get(&at)
            && operation.end.is_some_and(|end| end < writer.begin)
        {
            all.push(Anomaly {
                history: vec![operation.clone(), (*writer).clone()],
                ..anomaly(
                    GUARANTEE,
                    &operation.db,
                    format!("version {at} was read before it was written"),
                )
            });
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::tests::{evidence, write};

    /// A client's answer: `w` or `r`, its version, and when.
    fn answer(client: &str, level: Level, kind: char, version: i64, at: Micros) -> Operation {
        let mut operation = write(version, 0, at, Outcome::Ok);
        if kind == 'r' {
            operation.op = Op::Read;
        }
        operation.process = client.into();
        operation.level = Some(level);
        operation.steps = vec![Step::Version(Some(version))];
        operation
    }

    fn names(operations: &[Operation]) -> Vec<&'static str> {
        let mut names: Vec<_> = broken(operations).iter().map(|(g, ..)| g.name()).collect();
        names.dedup();
        names
    }

    /// The four guarantees of Terry et al., "Session guarantees for weakly consistent replicated data" (1994), each broken alone.
    #[test]
    fn each_session_guarantee_is_told_from_the_others() {
        let run = |steps: &[(char, i64)]| {
            let at = |i: usize| u64::try_from(i).unwrap() * 10;
            // Another client wrote all of it at the very end, so that real time says nothing.
            let steps = steps.iter().enumerate();
            let history: Vec<_> = steps
                .map(|(i, (kind, v))| answer("a", Level::Session, *kind, *v, at(i)))
                .collect();
            let found = broken(&history)
                .into_iter()
                .map(|(g, ..)| g)
                .filter(|g| *g != Guarantee::RealTime);
            let in_evidence = sessions(&evidence(history.clone(), vec![])).len();
            let found: Vec<_> = found.collect();
            assert_eq!(in_evidence > 0, !found.is_empty());
            found
        };
        assert_eq!(run(&[('r', 1), ('w', 2), ('r', 2), ('w', 4), ('r', 9)]), []);
        assert_eq!(run(&[('r', 5), ('r', 4)]), [Guarantee::MonotonicReads]);
        assert_eq!(run(&[('w', 5), ('w', 4)]), [Guarantee::MonotonicWrites]);
        assert_eq!(run(&[('w', 5), ('r', 4)]), [Guarantee::ReadYourWrites]);
        assert_eq!(run(&[('r', 5), ('w', 5)]), [Guarantee::WritesFollowReads]);
    }

    #[test]
    fn strong_reads_see_what_others_were_told() {
        let write = answer("a", Level::Session, 'w', 7, 100);
        let stale = |level, at| [write.clone(), answer("b", level, 'r', 6, at)];
        // The write was still under way; then it had ended.
        assert!(names(&stale(Level::Strong, 101)).is_empty());
        assert_eq!(names(&stale(Level::Strong, 200)), ["real time"]);
        assert_eq!(
            names(&stale(Level::Strong, 200 + BOUND)),
            ["real time", "within 500 ms"]
        );
        let judged = |level, at| sessions(&evidence(stale(level, at).to_vec(), vec![])).len();
        assert_eq!(judged(Level::Strong, 200), 1);
        assert_eq!(
            (
                judged(Level::Bounded, 200),
                judged(Level::Bounded, 200 + BOUND)
            ),
            (0, 1)
        );
        assert_eq!(judged(Level::Session, 200 + BOUND), 0);
        assert_eq!(judged(Level::Eventual, 200 + BOUND), 0);
    }

    #[test]
    fn a_strong_read_is_not_before_another() {
        let reads = [
            answer("a", Level::Strong, 'r', 7, 100),
            answer("b", Level::Strong, 'r', 6, 200),
        ];
        assert_eq!(names(&reads), ["real time"]);
    }

    #[test]
    fn a_fork_and_a_read_of_the_future_are_found() {
        let forked = vec![
            answer("a", Level::Eventual, 'w', 7, 100),
            answer("b", Level::Eventual, 'w', 7, 100),
        ];
        assert_eq!(sessions(&evidence(forked, vec![])).len(), 1);
        let early = vec![
            answer("a", Level::Eventual, 'r', 7, 100),
            answer("b", Level::Eventual, 'w', 7, 200),
        ];
        assert_eq!(sessions(&evidence(early, vec![])).len(), 1);
    }

    #[test]
    fn a_run_without_delay_is_no_proof() {
        let reads = |version: fn(u64) -> i64| {
            let read = |at| answer("a", Level::Eventual, 'r', version(at), at * 10);
            sessions(&evidence((0..3000).map(read).collect(), vec![])).len()
        };
        assert_eq!(reads(|_| 5), 1);
        assert_eq!(reads(|at| if at == 7 { 4 } else { 5 }), 0);
    }

    #[test]
    fn levels_are_counted_whether_promised_or_not() {
        let reads = [
            answer("a", Level::Eventual, 'r', 7, 100),
            answer("a", Level::Eventual, 'r', 6, 200),
        ];
        let tally = tally(&reads);
        assert_eq!(tally[&Level::Eventual].answered, [2, 0]);
        assert_eq!(
            tally[&Level::Eventual].broken[&Guarantee::MonotonicReads],
            1
        );
    }
}
