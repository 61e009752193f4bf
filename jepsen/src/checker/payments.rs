//! Guarantee: a call that follows a commit is made once, whatever the fault (adr/0029).
//!
//! Each payment has the next number of a table. If a failover loses a number whose call has left,
//! the next payment gets that number again.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Anomaly, Evidence, PROOF, anomaly};
use crate::history::Micros;

/// The part of the site that pays.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Payer {
    /// The worker.
    Worker,
    /// The server, within a request.
    Handler,
}

/// One call that the server outside has got.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Payment {
    /// The number that its commit has taken.
    pub no: i64,
    /// Its caller.
    pub payer: Payer,
    /// When it came.
    pub at: Micros,
}

/// Checks the payments, if the run has the site.
#[must_use]
pub fn payments(evidence: &Evidence) -> Vec<Anomaly> {
    (evidence.watched.receipts.site.as_ref()).map_or_else(Vec::new, |site| faults(&site.payments))
}

fn faults(payments: &[Payment]) -> Vec<Anomaly> {
    let (mut all, mut known) = (Vec::new(), BTreeMap::new());
    for payment in payments {
        if let Some(first) = known.insert(payment.no, payment) {
            let text = format!("{first:?} was repeated by {payment:?}");
            all.push(anomaly("paid once", "", text));
        }
    }
    for payer in [Payer::Worker, Payer::Handler] {
        if payments.iter().all(|it| it.payer != payer) {
            all.push(anomaly(PROOF, "", format!("no {payer:?} has paid")));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_that_is_paid_twice_is_found_and_so_is_a_run_without_payments() {
        let verdicts = |numbers: &[i64]| {
            let payers = [Payer::Worker, Payer::Handler].into_iter().cycle();
            let all = (1..).zip(numbers).zip(payers);
            let all = Vec::from_iter(all.map(|((at, &no), payer)| Payment { no, payer, at }));
            Vec::from_iter(faults(&all).iter().map(|it| it.guarantee)).join(", ")
        };
        assert_eq!(verdicts(&[1, 3, 2]), "");
        assert_eq!(verdicts(&[1, 2, 2]), "paid once");
        assert_eq!(verdicts(&[1]), PROOF);
    }
}
