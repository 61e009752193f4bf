//! Decides which node may write a lent database, and until when.
//!
//! INV-LOAN-3: one node at a time borrows a database, within one epoch. The primary takes it back
//! after [`LOAN_TTL`] of silence. The borrower's timer starts earlier, so the borrower has ended the
//! loan by then.
//!
//! Safety depends neither on this rule nor on clocks. The primary accepts only a commit that starts
//! at its own position, so nothing is lost or forked (INV-LOAN-1).

use std::time::{Duration, Instant};

use litefs_base::timeouts::LOAN_TTL;

/// The borrower ends a loan this much earlier than the primary.
const MARGIN: Duration = Duration::from_millis(300);

/// A loan as the primary knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Lent {
    /// The id that the borrower chose.
    pub(crate) id: String,
    pub(crate) epoch: u64,
    pub(crate) until: Instant,
}

/// The primary's answer to a request for a loan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    /// It is free to be lent.
    Lend,
    /// It has it, for longer now.
    Renew,
    /// Another has it, or it has to be taken back first.
    Wait,
}

/// Decides about a request for a loan called `id`; `lent` is the one there is, `epoch` the epoch of
/// now.
pub(crate) fn asked(lent: Option<&Lent>, id: &str, epoch: u64, now: Instant) -> Answer {
    match lent {
        // A loan ends with its epoch.
        Some(lent) if lent.epoch == epoch => match may_commit(Some(lent), id, epoch, now) {
            true => Answer::Renew,
            false => Answer::Wait,
        },
        _ => Answer::Lend,
    }
}

/// Returns whether the primary of `epoch` takes a commit of the loan called `id`.
pub(crate) fn may_commit(lent: Option<&Lent>, id: &str, epoch: u64, now: Instant) -> bool {
    lent.is_some_and(|lent| lent.id == id && lent.epoch == epoch && now < lent.until)
}

/// Until when the primary keeps a loan that was asked for, or renewed, now.
pub(crate) fn lent_until(now: Instant) -> Instant {
    now + LOAN_TTL
}

/// Until when a borrower may use a loan for which it asked at `sent`, and which is good for `ttl`.
pub(crate) fn borrowed_until(sent: Instant, ttl: Duration) -> Instant {
    sent + ttl.saturating_sub(MARGIN)
}

/// Returns whether a borrower has to end a loan; `seen` is the newest epoch it knows.
pub(crate) fn is_over(until: Instant, epoch: u64, seen: u64, now: Instant) -> bool {
    now >= until || seen > epoch
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lent(id: &str, epoch: u64, until: Instant) -> Lent {
        let id = id.into();
        Lent { id, epoch, until }
    }

    #[test]
    fn one_has_it_until_it_is_taken_back() {
        let now = Instant::now();
        let a = lent("a", 5, lent_until(now));
        assert_eq!(asked(None, "a", 5, now), Answer::Lend);
        assert_eq!(asked(Some(&a), "a", 5, now), Answer::Renew);
        assert_eq!(asked(Some(&a), "b", 5, now), Answer::Wait);
        let late = now + LOAN_TTL;
        assert_eq!(asked(Some(&a), "a", 5, late), Answer::Wait, "it is over");
        assert_eq!(asked(Some(&a), "b", 5, late), Answer::Wait, "not back yet");
        assert_eq!(asked(Some(&a), "b", 6, now), Answer::Lend, "a new epoch");
    }

    #[test]
    fn only_the_loan_of_this_epoch_commits() {
        let now = Instant::now();
        let a = lent("a", 5, lent_until(now));
        assert!(may_commit(Some(&a), "a", 5, now));
        assert!(!may_commit(Some(&a), "b", 5, now));
        assert!(!may_commit(Some(&a), "a", 6, now));
        assert!(!may_commit(Some(&a), "a", 5, now + LOAN_TTL));
        assert!(!may_commit(None, "a", 5, now));
    }

    #[test]
    fn the_borrower_ends_it_first() {
        let sent = Instant::now();
        let heard = sent + Duration::from_millis(1);
        let until = borrowed_until(sent, LOAN_TTL);
        assert!(until < lent_until(heard));
        assert!(!is_over(until, 5, 5, sent));
        assert!(is_over(until, 5, 5, until));
        assert!(is_over(until, 5, 6, sent), "another epoch began");
    }
}
