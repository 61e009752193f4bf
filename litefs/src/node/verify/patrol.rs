//! Checks all pages of all databases slowly, round after round.

use std::sync::Arc;
use std::time::Duration;

use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep, sleep_until};

use super::{PIECE_LEN, check_piece, piece_count};
use crate::base::chain;
use crate::store::Store;

/// The pace: a GiB takes 34 minutes.
const BYTES_PER_SECOND: u32 = 512 << 10;
/// A smaller database counts as this many bytes, which bounds the files opened each second.
const MIN_LEN: u64 = 64 << 10;
/// So many bytes are checked without a pause after a start, which often follows a failure.
const FIRST_LEN: u64 = 8 << 20;
/// Rounds begin at most this often.
const ROUND: Duration = Duration::from_secs(30);
/// How long a busy piece is tried. The next round comes back to it.
const PATIENCE: Duration = Duration::from_millis(100);

pub(super) async fn run(store: Arc<Store>) {
    let mut unpaced_len = FIRST_LEN;
    loop {
        let next_round = Instant::now() + ROUND;
        // A node that restarts often still reaches all pages, because the order is random.
        let mut names: Vec<_> = store.all().iter().map(|db| db.name().clone()).collect();
        names.shuffle(&mut rand::rng());
        for name in names {
            check_database(&store, name.as_str(), &mut unpaced_len).await;
        }
        sleep_until(next_round).await;
    }
}

/// Does not hold the database between two pieces, because it may be removed meanwhile.
async fn check_database(store: &Store, name: &str, unpaced_len: &mut u64) {
    let count = store.get(name).map_or(0, |db| piece_count(&db));
    let first = rand::random_range(0..count.max(1));
    for piece_index in (first..count).chain(0..first) {
        let Some(db) = store.get(name) else { return };
        let published = db.published();
        let len = u64::from(published.page_count) * u64::from(published.page_size);
        let check = move || check_piece(&db, piece_index, PATIENCE);
        if let Ok(Err(error)) = tokio::task::spawn_blocking(check).await
            && error.errno() != libc::ENOENT
        {
            tracing::warn!(db = name, error = chain(&error), "cannot check the pages");
            return;
        }
        let len = len.clamp(MIN_LEN, PIECE_LEN.into());
        *unpaced_len = unpaced_len.saturating_sub(len);
        if *unpaced_len == 0 {
            let pause_ms = len * 1000 / u64::from(BYTES_PER_SECOND);
            sleep(Duration::from_millis(pause_ms)).await;
        }
    }
}
