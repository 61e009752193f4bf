//! Guarantee: after most volumes were restored, the one that survived loses no acknowledged row
//! without a kept copy. Neither do the restored ones, of what they acknowledged since.
//!
//! The nodes need not agree again, so a row counts if any node or kept copy has it.

use super::durable::{BEHIND, held};
use super::{Anomaly, Evidence, anomaly};
use crate::history::{Micros, Op, Operation, Outcome};

const GUARANTEE: &str = "kept";

/// Checks all databases. Only the restored volumes may have had the last rows before `restored`.
#[must_use]
pub fn kept(evidence: &Evidence, restored: Micros) -> Vec<Anomaly> {
    let mut all = Vec::new();
    for db in evidence.finals.keys() {
        let mut copies = held(evidence, db);
        copies.extend(evidence.kept_apart.get(db).into_iter().flatten().cloned());
        let is_last = |o: &Operation| {
            o.begin < restored + BEHIND / 5 && o.end > Some(restored.saturating_sub(BEHIND))
        };
        let is_gone = |o: &&Operation| match o.op {
            Op::Write(id) => !copies.iter().any(|rows| rows.contains(&id)),
            Op::Turn(..) | Op::Read => false,
        };
        let acknowledged = evidence.of(db).filter(|o| o.outcome == Outcome::Ok);
        let gone: Vec<&Operation> = acknowledged
            .filter(|o| !is_last(o))
            .filter(is_gone)
            .collect();
        if let Some(first) = gone.first() {
            let text = format!(
                "no node and no kept copy has {} acknowledged rows",
                gone.len()
            );
            all.push(Anomaly {
                history: vec![(*first).clone()],
                ..anomaly(GUARANTEE, db, text)
            });
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::tests::{evidence, holding, write};

    #[test]
    fn a_row_is_gone_unless_some_copy_has_it_or_it_was_one_of_the_last() {
        let restored = 10 * BEHIND;
        let times = [(1, 1), (2, BEHIND), (3, restored - 5)];
        let writes = times.map(|(id, at)| write(id, 0, at, Outcome::Ok));
        let mut run = evidence(writes.into(), vec![holding(&[]), holding(&[1])]);
        assert_eq!(kept(&run, restored).len(), 1);
        run.kept_apart.insert("a.db".into(), vec![[2].into()]);
        assert_eq!(kept(&run, restored), []);
    }
}
