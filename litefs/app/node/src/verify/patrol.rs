//! Checks all pages of all databases slowly, round after round.

use std::iter::Chain;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep, sleep_until};

use super::{PIECE_LEN, check_piece, piece_count};
use litefs_base::{DbName, chain};
use litefs_db::Db;
use litefs_store::Store;

/// The pace: a GiB takes 34 minutes.
const BYTES_PER_SECOND: u64 = 512 << 10;
/// A smaller database counts as this many bytes, which bounds the files opened each second.
const MIN_LEN: u64 = 64 << 10;
/// So many bytes are checked without a pause after a start, which often follows a failure.
const FIRST_LEN: u64 = 8 << 20;
/// Rounds begin at most this often.
const ROUND: Duration = Duration::from_secs(30);
/// How long a busy piece is tried. The next round comes back to it.
const PATIENCE: Duration = Duration::from_millis(100);

#[expect(clippy::disallowed_methods, reason = "limits the rate")]
pub(super) async fn run(store: Arc<Store>) {
    let mut unpaced_len = FIRST_LEN;
    loop {
        let next_round = Instant::now() + ROUND;
        let mut round = Round::new(store.clone());
        loop {
            let step = tokio::task::spawn_blocking(move || (round.check_some(), round));
            let Ok((len @ 1.., rest)) = step.await else {
                break;
            };
            round = rest;
            unpaced_len = unpaced_len.saturating_sub(len);
            if unpaced_len == 0 {
                sleep(Duration::from_millis(len * 1000 / BYTES_PER_SECOND)).await;
            }
        }
        sleep_until(next_round).await;
    }
}

type Pieces = Chain<Range<u32>, Range<u32>>;

/// What is left of a round. It holds no database, because one may be removed meanwhile.
struct Round {
    store: Arc<Store>,
    names: Vec<DbName>,
    /// The database whose turn it is, and its pieces that are left.
    current: Option<(DbName, Pieces)>,
}

impl Round {
    fn new(store: Arc<Store>) -> Round {
        // A node that restarts often still reaches all pages, because the order is random.
        let mut names: Vec<_> = store.all().iter().map(|db| db.name().clone()).collect();
        names.shuffle(&mut rand::rng());
        Round {
            store,
            names,
            current: None,
        }
    }

    fn next_piece(&mut self) -> Option<(Arc<Db>, u32)> {
        loop {
            if let Some((name, pieces)) = &mut self.current
                && let Some(piece) = self.store.get(name.as_str()).zip(pieces.next())
            {
                return Some(piece);
            }
            let name = self.names.pop()?;
            let count = (self.store.get(name.as_str())).map_or(0, |db| piece_count(&db));
            let first = rand::random_range(0..count.max(1));
            self.current = Some((name, (first..count).chain(0..first)));
        }
    }

    /// Checks the pieces of about one second, so that an idle node seldom wakes. Returns the bytes
    /// that they count as: 0 at the end of the round.
    fn check_some(&mut self) -> u64 {
        let mut checked_len = 0;
        while checked_len < BYTES_PER_SECOND
            && let Some((db, piece_index)) = self.next_piece()
        {
            let published = db.published();
            let len = u64::from(published.page_count) * u64::from(published.page_size);
            checked_len += len.clamp(MIN_LEN, PIECE_LEN.into());
            if let Err(error) = check_piece(&db, piece_index, PATIENCE)
                && error.errno() != libc::ENOENT
            {
                tracing::warn!(db = %db.name(), error = chain(&error), "cannot check the pages");
                self.current = None;
            }
        }
        checked_len
    }
}
