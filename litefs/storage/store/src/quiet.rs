//! Decides which databases may have the quiet mark (INV-QUIET-1), and ends it for the others.
//!
//! | litefs must hear each commit | the mark is erased by |
//! |---|---|
//! | on a replica, and during a loan | `db::write_access`, which holds the write lock |
//! | during a deploy | its guard, with [`erase_all`] |
//! | while commits wait for other nodes | the change of the durability, with [`end_outdated`] |
//! | once the wal-index has lost its name | the mount, before the rename or the removal |
//! | after a bad frame, and for the report of a failed write | the maintenance, likewise |

use std::sync::Arc;
use std::time::Duration;

use litefs_base::chain;
use litefs_base::complaint::is_news;
use litefs_base::wait::Wait;
use litefs_db::{Db, DbError, QuietMark};

use crate::Store;

/// The usual wait for the transactions that began under a mark.
pub const PATIENCE: Duration = Duration::from_secs(1);
/// SQLite's locks give no event.
const POLL: Duration = Duration::from_millis(1);

fn may_be_quiet(store: &Store, db: &Db) -> bool {
    let node = &store.node;
    node.has_passthrough()
        && node.is_primary()
        && db.is_writable()
        && !db.commits_wait()
        && (node.hooks.commit_wait.get())
            .map_or(!node.role.is_candidate, |it| !it.may_wait(db.name()))
        && !db.status().has_bad_frame()
        && !store.admission.is_watching()
        && !node.hooks.savepoint.is_set()
        && (store.loans.get()).is_some_and(|loans| !loans.follows_writers(db))
}

/// Sets a database's mark, unless litefs must hear its commits. It does not use the mount.
pub fn offer(store: &Store, db: &Db) {
    report(db, db.programs().quiet.set_if(|| may_be_quiet(store, db)));
}

/// Erases all marks. Transactions that are open may still commit unheard. It does not use the mount.
pub fn erase_all(store: &Store) {
    for db in pending(store) {
        report(&db, db.programs().quiet.erase());
    }
}

/// Ends the marks of the databases whose commits litefs must now hear. Returns whether all have
/// ended within `patience`. Uses the mount.
pub fn end_outdated(store: &Store, patience: Duration) -> bool {
    let mut outdated = pending(store);
    outdated.retain(|db| !may_be_quiet(store, db));
    let have_ended = || {
        outdated.retain(|db| report(db, db.programs().quiet.try_end()) != Some(true));
        outdated.is_empty()
    };
    let wait = Wait::poll(POLL).within(patience);
    wait.block_until(have_ended).is_ok()
}

/// Returns the databases with a mark. No other one gets it for a reason from before this call.
fn pending(store: &Store) -> Vec<Arc<Db>> {
    QuietMark::begin_erasures();
    store.matching(|db| db.programs().quiet.is_pending())
}

fn report<T>(db: &Db, result: Result<T, DbError>) -> Option<T> {
    let complain = |error: &DbError| {
        if is_news("quiet mark", db.name().as_str()) {
            tracing::error!(db = %db.name(), error = chain(error), "cannot change the quiet mark, will try again; check the disk of data.dir");
        }
    };
    result.inspect_err(complain).ok()
}
