//! Guarantee: a counter or a job queue gives each number to one client of the proxy at most, and
//! never goes back.
//!
//! A lost commit shows as a number that is given again, or as one below an earlier one.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{Anomaly, Evidence, anomaly};
use crate::history::Micros;

const GUARANTEE: &str = "numbers";

/// A number that a client got with the status 200.
#[derive(Debug, Clone, Serialize)]
pub struct Number {
    /// The database that gave it.
    pub db: String,
    /// The value of the counter, or the job.
    pub value: i64,
    /// Whether its transaction was large.
    pub is_large: bool,
    /// The node whose proxy the client asked.
    pub node: usize,
    /// When the client asked.
    pub begin: Micros,
    /// When it had the response.
    pub end: Micros,
}

/// Checks runs whose durability keeps what clients of the proxy were told.
#[must_use]
pub fn numbers(evidence: &Evidence) -> Vec<Anomaly> {
    let mut by_db: BTreeMap<&str, Vec<&Number>> = BTreeMap::new();
    for number in &evidence.watched.receipts.numbers {
        by_db.entry(&number.db).or_default().push(number);
    }
    by_db.retain(|_, _| evidence.durability.keeps_acknowledged(true));
    let show = |it: &Number| format!("{} on n{} at {}..{}", it.value, it.node, it.begin, it.end);
    let mut all = Vec::new();
    for (db, mut numbers) in by_db {
        numbers.sort_by_key(|it| std::cmp::Reverse(it.value));
        // Of the numbers that are not smaller, this one had its response first.
        let mut earliest = numbers[0];
        for pair in numbers.windows(2) {
            let (above, number) = (pair[0], pair[1]);
            if above.value == number.value {
                let text = format!("given twice: {}, and {}", show(above), show(number));
                all.push(anomaly(GUARANTEE, db, text));
            } else if earliest.end < number.begin {
                let text = format!("went back: {}, then {}", show(earliest), show(number));
                all.push(anomaly(GUARANTEE, db, text));
            }
            earliest = std::cmp::min_by_key(earliest, number, |it| it.end);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::durability::Durability;

    /// Each number comes with its database, and with the begin of a request that takes 10 µs.
    fn found(durability: Durability, given: &[(&str, i64, Micros)]) -> Vec<String> {
        let mut run = Evidence {
            durability,
            ..Evidence::default()
        };
        run.watched.receipts.numbers =
            Vec::from_iter(given.iter().map(|&(db, value, begin)| Number {
                db: db.to_owned(),
                value,
                is_large: false,
                node: 0,
                begin,
                end: begin + 10,
            }));
        let mut all = crate::checker::check(&run);
        all.retain(|it| it.guarantee == GUARANTEE);
        Vec::from_iter(all.into_iter().map(|it| it.text))
    }

    #[test]
    fn a_number_that_two_clients_got_is_found_also_if_they_asked_at_once() {
        let twice = [("a", 1, 0), ("a", 2, 20), ("a", 2, 21)];
        for durability in [Durability::Gated, Durability::Quorum] {
            let found = found(durability, &twice);
            assert!(found.len() == 1 && found[0].starts_with("given twice: 2"));
        }
        assert_eq!(found(Durability::Async, &twice), [""; 0]);
    }

    #[test]
    fn a_counter_that_goes_back_is_found_although_no_number_is_repeated() {
        let found = found(Durability::Gated, &[("a", 5, 0), ("a", 4, 5), ("a", 3, 11)]);
        assert!(found.len() == 1 && found[0].starts_with("went back: 5"));
    }

    #[test]
    fn gaps_overlapping_requests_and_other_databases_are_no_anomaly() {
        let given = [("a", 2, 0), ("a", 1, 5), ("a", 9, 20), ("b", 1, 40)];
        assert_eq!(found(Durability::Gated, &given), [""; 0]);
    }
}
