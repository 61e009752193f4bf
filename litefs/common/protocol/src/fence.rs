//! The order in which a node answers a fence. The winner of an election fences itself the same way.
//!
//! ```text
//! FinishLogged ─▶ RecordEpoch ─▶ Demote, if primary ─▶ EndBorrowing ─▶ Report ─▶ answer
//!      └─ the epoch is known ─▶ ReportAndSync ─▶ answer, unless it still has to step down
//! ```
//! The report comes last, so no commit of an older epoch is acknowledged after it.

use std::time::Duration;

use super::timing::FENCE_GRACE;

/// One step of the answer. If a step fails, the node refuses the fence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Apply the transactions that are in the log and not yet in the files.
    FinishLogged,
    /// Read the positions, then sync the logs. A change of the voters relies on such a report.
    ReportAndSync,
    /// Write the epoch to disk, and refuse older ones from then on. Fails if a newer one is known.
    RecordEpoch,
    /// Stop being the primary. Programs have this long to end their transactions.
    Demote(Duration),
    /// Revoke writes to borrowed databases, within this time.
    EndBorrowing(Duration),
    /// Read the positions.
    Report,
}

impl Step {
    pub const FIRST: Step = Step::FinishLogged;

    /// Returns the next step of a fence for `epoch`, or `None` if the last report is the answer.
    ///
    /// `seen` reads the highest known epoch. `primary` is the epoch in which the node is the
    /// primary, read after this step.
    pub fn next(
        self,
        epoch: u64,
        seen: impl FnOnce() -> u64,
        primary: Option<u64>,
    ) -> Option<Step> {
        match self {
            Step::FinishLogged if seen() == epoch => Some(Step::ReportAndSync),
            Step::ReportAndSync if primary.is_none_or(|own| own == epoch) => None,
            Step::FinishLogged | Step::ReportAndSync => Some(Step::RecordEpoch),
            Step::RecordEpoch if primary.is_some_and(|own| own < epoch) => {
                Some(Step::Demote(FENCE_GRACE))
            }
            Step::RecordEpoch | Step::Demote(_) => Some(Step::EndBorrowing(FENCE_GRACE)),
            Step::EndBorrowing(_) => Some(Step::Report),
            Step::Report => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Step::{RecordEpoch, Report, ReportAndSync};
    use super::*;

    #[test]
    fn an_older_primary_steps_down_before_the_report_even_if_it_knows_the_epoch() {
        let (down, end) = (Step::Demote(FENCE_GRACE), Step::EndBorrowing(FENCE_GRACE));
        for (seen, primary, expected) in [
            (4, None, vec![RecordEpoch, end, Report]),
            (4, Some(4), vec![RecordEpoch, down, end, Report]),
            (
                5,
                Some(4),
                vec![ReportAndSync, RecordEpoch, down, end, Report],
            ),
            (5, None, vec![ReportAndSync]),
            (5, Some(5), vec![ReportAndSync]),
        ] {
            let next = |step: &Step| step.next(5, || seen, primary);
            let steps: Vec<_> = std::iter::successors(next(&Step::FIRST), next).collect();
            assert_eq!(steps, expected, "seen {seen}, primary {primary:?}");
        }
    }
}
