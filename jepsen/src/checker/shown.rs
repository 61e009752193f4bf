//! Guarantee: with `gated`, each row that a client of the proxy was shown is in the final history.
//!
//! That covers responses to writes and reads, errors, chunks and WebSocket messages, on every node.
//! Nothing excuses a loss. With `async` the same losses are expected, and are only counted.

use std::collections::{BTreeMap, BTreeSet};

use super::{Anomaly, Evidence, PROOF, anomaly, durable};
use crate::durability::Durability;
use crate::history::{Micros, Op, Operation, Outcome};

const GUARANTEE: &str = "shown";

/// The way in which a row reached a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Output {
    /// The response to the write of that row.
    Write,
    /// The response to a read.
    Read,
    /// A response with the status 409 or 500.
    Error,
    /// A chunk of a streamed response.
    Chunk,
    /// A WebSocket message.
    Message,
}

impl Output {
    const ALL: [Output; 5] = [
        Output::Write,
        Output::Read,
        Output::Error,
        Output::Chunk,
        Output::Message,
    ];

    fn name(self) -> &'static str {
        match self {
            Output::Write => "responses to writes",
            Output::Read => "responses to reads",
            Output::Error => "errors",
            Output::Chunk => "chunks",
            Output::Message => "WebSocket messages",
        }
    }
}

/// A row that a client of the proxy has seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shown {
    /// The row.
    pub id: i64,
    /// How the client got it.
    pub output: Output,
    /// The node whose proxy the client asked.
    pub node: usize,
    /// When the client got it.
    pub time: Micros,
}

pub(super) fn shown_by(operation: &Operation) -> Option<Shown> {
    let (id, output) = match operation.op {
        Op::Write(id) => (id, Output::Write),
        Op::Read => (operation.seen?.latest, Output::Read),
        Op::Turn(..) => return None,
    };
    let is_shown = operation.level.is_some() && operation.outcome == Outcome::Ok;
    is_shown.then_some(Shown {
        id,
        output,
        node: operation.node,
        time: operation.end?,
    })
}

/// The rows that one kind of output showed.
#[derive(Default)]
struct Rows {
    all: BTreeSet<i64>,
    lost: Vec<Shown>,
}

/// Returns the database behind the proxy, and its rows by output. A run without watchers has none.
fn rows(evidence: &Evidence) -> Option<(&str, BTreeMap<Output, Rows>)> {
    let (watched, db) = (
        evidence.watched.rows.as_ref()?,
        evidence.finals.keys().next()?,
    );
    let held = durable::held(evidence, db);
    let mut rows = BTreeMap::from(Output::ALL.map(|output| (output, Rows::default())));
    let responses = evidence.of(db).filter_map(shown_by);
    // Zero stands for a database without rows.
    for shown in responses.chain(watched.clone()).filter(|it| it.id != 0) {
        let rows = rows.entry(shown.output).or_default();
        if rows.all.insert(shown.id) && !held.iter().all(|ids| ids.contains(&shown.id)) {
            rows.lost.push(shown);
        }
    }
    Some((db, rows))
}

/// Checks a run with `gated`.
#[must_use]
pub fn shown(evidence: &Evidence) -> Vec<Anomaly> {
    let Some((db, rows)) = rows(evidence).filter(|_| evidence.durability == Durability::Gated)
    else {
        return Vec::new();
    };
    let mut all = Vec::new();
    for (output, rows) in rows {
        let name = output.name();
        if rows.all.is_empty() {
            all.push(anomaly(PROOF, db, format!("no {name} showed a row")));
        }
        for Shown { id, node, time, .. } in rows.lost {
            let text = format!("{name} of n{node} showed row {id} at {time}, and it is lost");
            let writes = evidence.of(db).filter(|o| o.op == Op::Write(id));
            all.push(Anomaly {
                history: writes.cloned().collect(),
                ..anomaly(GUARANTEE, db, text)
            });
        }
    }
    all
}

/// Says in one line how many rows each kind of output showed, and how many of them are lost.
#[must_use]
pub fn shown_and_lost(evidence: &Evidence) -> Option<String> {
    let (_, rows) = rows(evidence)?;
    let counts = rows.iter().map(|(output, rows)| {
        let (lost, all) = (rows.lost.len(), rows.all.len());
        format!("{lost} of {all} in {}", output.name())
    });
    let remark = match evidence.durability {
        Durability::Gated => String::new(),
        other => format!(", as `{other}` allows"),
    };
    let counts = counts.collect::<Vec<_>>().join(", ");
    Some(format!("rows shown and lost{remark}: {counts}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::check;
    use crate::checker::tests::{evidence, holding, read, write};
    use crate::history::Level;

    /// Returns a run in which each kind of output showed row 1, and `output` also showed row 2.
    fn run(output: Output, finals: &[&[i64]]) -> Evidence {
        let finals = finals.iter().map(|ids| holding(ids)).collect();
        let mut run = evidence(Vec::new(), finals);
        let mut watched = Vec::new();
        for (id, output) in (Output::ALL.map(|it| (1, it)).into_iter()).chain([(2, output)]) {
            let (node, time) = (0, 5);
            match output {
                Output::Write => run.operations.push(write(id, node, 1, Outcome::Ok)),
                Output::Read => run.operations.push(read(node, time, id, id)),
                _ => watched.push(Shown {
                    id,
                    output,
                    node,
                    time,
                }),
            }
        }
        (run.operations.iter_mut()).for_each(|it| it.level = Some(Level::Eventual));
        (run.watched.rows, run.durability) = (Some(watched), Durability::Gated);
        run
    }

    #[test]
    fn a_row_that_any_output_showed_must_be_on_every_node() {
        for output in Output::ALL {
            assert_eq!(shown(&run(output, &[&[1, 2], &[1, 2]])), []);
            let found = shown(&run(output, &[&[1, 2], &[1]]));
            let texts: Vec<&str> = found.iter().map(|it| it.text.as_str()).collect();
            assert_eq!(texts.len(), 1, "{output:?}");
            assert!(texts[0].starts_with(output.name()) && texts[0].contains("row 2"));
        }
    }

    #[test]
    fn diverged_transactions_excuse_no_row_that_was_shown() {
        let mut run = run(Output::Chunk, &[&[1]]);
        (run.kept_apart).insert("a.db".into(), vec![BTreeSet::from([1, 2])]);
        assert!(check(&run).iter().any(|it| it.guarantee == GUARANTEE));
    }

    #[test]
    fn with_async_a_loss_is_counted_and_is_no_anomaly() {
        let mut run = run(Output::Message, &[&[1]]);
        run.durability = Durability::Async;
        assert_eq!(shown(&run), []);
        let line = shown_and_lost(&run).unwrap();
        assert!(
            line.contains("0 of 1 in chunks, 1 of 2 in WebSocket"),
            "{line}"
        );
    }

    #[test]
    fn an_output_that_showed_nothing_is_no_proof() {
        let mut run = run(Output::Read, &[&[1, 2]]);
        (run.watched.rows.as_mut().unwrap()).retain(|it| it.output != Output::Chunk);
        assert_eq!(
            shown(&run),
            [anomaly(PROOF, "a.db", "no chunks showed a row")]
        );
    }
}
