//! Lets a far voter confirm a gated commit without a further round trip. It decides without I/O.
//!
//! ```text
//! primary: commit ─▶ record ─▶ sync ─▶ offer        response with its mark
//!                      ▼                 ▼                   ▼
//! voter:             sync ──────────▶ confirmed ──────────▶ client
//! ```
//! An *offer* is the position that the primary would confirm if one voter acknowledged everything
//! (`Acks::offer`). The voter confirms the part that it has on disk (`Confirmation::take_offer`).
//!
//! Invariants:
//! - INV-GATE-9: a voter confirms only what the primary would confirm if its acknowledgement took
//!   no time. A takeover reads disks, and never what the primary has heard, so it cannot tell the
//!   two apart.
//! - INV-GATE-10: output that has left the primary before its mark is confirmed reaches a client
//!   only after [`Confirmed::verdict`] has released each end of that mark.

use litefs_ltx::Txid;

/// Says that the history of the primary of an epoch is confirmed up to a transaction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Confirmed {
    pub epoch: u64,
    pub txid: Txid,
}

impl Confirmed {
    /// Decides about the history that the primary of `epoch` had up to `txid`. Returns `None` while
    /// that is open, and `false` if it cannot be shown to have survived.
    ///
    /// `made_in` is the epoch of that TXID in the confirmed history (INV-LOST-5).
    pub fn verdict(self, epoch: u64, txid: Txid, made_in: Option<u64>) -> Option<bool> {
        if self.epoch > epoch && made_in != Some(epoch) {
            return Some(false);
        }
        (self.epoch >= epoch && self.txid >= txid).then_some(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_primary_releases_only_commits_of_the_marks_own_epoch() {
        for (epoch, txid, made_in, verdict) in [
            (2, 9, Some(3), None),
            (3, 4, Some(3), None),
            (3, 5, None, Some(true)),
            (4, 4, Some(3), None),
            (4, 5, Some(3), Some(true)),
            (4, 0, Some(4), Some(false)),
            (4, 9, Some(2), Some(false)),
            (4, 9, None, Some(false)),
        ] {
            let known = Confirmed {
                epoch,
                txid: Txid(txid),
            };
            assert_eq!(known.verdict(3, Txid(5), made_in), verdict, "{known:?}");
        }
    }
}
