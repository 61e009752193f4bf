//! Notices that the node holds the output of its programs (`durability: gated`), and says why.
//!
//! Once a second it takes a mark, as a response would. So it needs no requests, and it sees every
//! cause for which a response would wait. A busy node confirms each single mark in time, although
//! it always has unconfirmed commits. Health, the status and `litefs doctor` read the result from
//! the node's `Condition`.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use litefs_base::clock::next_second;
use litefs_base::illness::{Condition, HeldOutput, Hold};
use litefs_base::timeouts::COMMIT_PATIENCE;

use litefs_db::Db;
use litefs_proxy::{Front, Marking};
use litefs_store::Store;

/// Output counts as held after this time. A mark begins up to a second after the cause, so the node
/// says it before the first response fails. A large commit gets more time, as its responses do.
const HELD_AFTER: Duration = COMMIT_PATIENCE.saturating_sub(Duration::from_secs(2));

/// Watches until the task is dropped.
pub(super) async fn run(front: Arc<Front>, store: Arc<Store>, condition: Arc<Condition>) {
    let mut watch = Watch::default();
    loop {
        #[expect(clippy::disallowed_methods, reason = "periodic work")]
        tokio::time::sleep_until(next_second().deadline()).await;
        let names = |cause| databases(&store, cause);
        let more_time = || front.snapshot_time();
        watch.look(front.mark(), more_time, &condition, names).await;
    }
}

/// Returns the databases that a mark waits for.
fn databases(store: &Store, cause: Hold) -> Vec<String> {
    let found = store.matching(|db: &Db| match cause {
        _ if !db.gate().is_in_marks() => false,
        Hold::Uncaptured => db.is_writable() && !db.primary().has_no_news(),
        Hold::Unconfirmed => db.gate().is_ahead(),
    });
    found.iter().map(|db| db.name().to_string()).collect()
}

#[derive(Default)]
struct Watch {
    /// When the first mark was taken since the last one that was confirmed.
    waits_since: Option<Instant>,
}

impl Watch {
    /// Waits for one mark, and tells `condition` what became of it.
    #[expect(clippy::disallowed_methods, reason = "a deadline")]
    async fn look(
        &mut self,
        mark: Option<Marking>,
        more_time: impl Fn() -> Duration,
        condition: &Condition,
        databases: impl Fn(Hold) -> Vec<String>,
    ) {
        let since = *self.waits_since.get_or_insert_with(Instant::now);
        let mut cause = Hold::Uncaptured;
        let confirmed = async {
            let Some(marking) = mark else { return true };
            let confirming = marking.await;
            cause = Hold::Unconfirmed;
            confirming.await
        };
        let late = async {
            tokio::time::sleep(HELD_AFTER).await;
            tokio::time::sleep_until(since + HELD_AFTER + more_time()).await;
        };
        let is_confirmed = tokio::select! {
            biased;
            is_confirmed = confirmed => Some(is_confirmed),
            () = late => None,
        };
        match is_confirmed {
            Some(true) => {
                self.waits_since = None;
                if condition.set_held_output(None).is_some() {
                    let waited = since.elapsed();
                    tracing::info!(?waited, "this node lets the output of programs go again");
                }
            }
            // The commit is lost. The next mark shows whether the new history is confirmed.
            Some(false) if since.elapsed() < HELD_AFTER => {}
            Some(false) | None => {
                let held = HeldOutput::new(cause, databases(cause));
                if condition.set_held_output(Some((held.clone(), since.into_std()))) != Some(cause)
                {
                    let remedy = cause.remedy();
                    tracing::warn!(remedy, "this node cannot respond: {held}");
                }
            }
        }
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests let time pass")]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    /// Returns a mark whose capture and confirmation take so many seconds.
    fn mark(capture: u64, confirmation: u64, is_confirmed: bool) -> Option<Marking> {
        let sleep = |seconds| tokio::time::sleep(Duration::from_secs(seconds));
        let confirming = move |()| sleep(confirmation).map(move |()| is_confirmed).boxed();
        Some(sleep(capture).map(confirming).boxed())
    }

    #[tokio::test(start_paused = true)]
    async fn output_is_held_from_a_late_mark_until_a_confirmed_one() {
        let (mut watch, condition) = (Watch::default(), Condition::default());
        for (mark, expected) in [
            // A busy node always has a mark that waits.
            (mark(0, 2, true), None),
            (mark(1, 1, true), None),
            (mark(0, 0, false), None),
            (mark(0, 60, true), Some(Hold::Unconfirmed)),
            (mark(0, 0, false), Some(Hold::Unconfirmed)),
            (mark(60, 0, true), Some(Hold::Uncaptured)),
            (mark(0, 1, true), None),
            (mark(0, 60, true), Some(Hold::Unconfirmed)),
            (None, None),
            (mark(0, 2, false), None),
            (mark(0, 2, false), Some(Hold::Unconfirmed)),
        ] {
            watch
                .look(mark, || Duration::ZERO, &condition, |_| Vec::new())
                .await;
            assert_eq!(condition.held_output().map(|it| it.cause), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_commit_has_the_time_that_its_responses_have() {
        for (seconds, is_held) in [(22, false), (24, true)] {
            let (mut watch, condition) = (Watch::default(), Condition::default());
            let (mark, more_time) = (mark(0, seconds, true), || Duration::from_secs(20));
            watch
                .look(mark, more_time, &condition, |_| Vec::new())
                .await;
            assert_eq!(condition.held_output().is_some(), is_held);
        }
    }
}
