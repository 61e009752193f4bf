//! Gets databases for a request of the proxy, before its program asks for a lock.
//!
//! SQLite does not wait for the write lock in a transaction that has read. Such a write would fail
//! on the primary during each loan, and always at the home of a session.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::Borrower;
use litefs_api::conduct::PROBE_DB;
use litefs_base::{DatabaseFilter, DbName};
use litefs_db::Db;

/// Among more databases, as with one for each tenant, a request most likely needs another one.
const MAX_DATABASE_COUNT: usize = 16;
const PATIENCE: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(5);

impl Borrower {
    /// On the primary, waits until the program's databases are back, and delays new loans while the
    /// result lives. On a replica, borrows the one that was written last, and keeps it for that
    /// long. Returns nothing if no primary lends it.
    pub fn prepare(
        self: &Arc<Self>,
        all: &DatabaseFilter,
        only: Option<&DbName>,
    ) -> impl Future<Output = Option<Arc<()>>> + use<> {
        let refuses = self.refusals.get().is_some_and(|it| it.is_tracing());
        let databases = match refuses && (!self.node.is_primary() || self.lender.lends_any()) {
            true => self.databases(all, only),
            false => Vec::new(),
        };
        let this = self.clone();
        async move {
            if !this.node.is_primary() {
                // A write of a file waits for its loan by itself.
                let databases = databases
                    .into_iter()
                    .filter(|db| !db.name().is_files() && db.published().page_count > 0);
                let Some(db) = databases.max_by_key(|db| db.published().timestamp_ms) else {
                    return Some(Arc::default());
                };
                let borrow = move || {
                    this.obtain(&db);
                    this.keep(&db)
                };
                return tokio::task::spawn_blocking(borrow).await.ok()?;
            }
            let (running, deadline) = (this.lender.requests.clone(), Instant::now() + PATIENCE);
            let lent = || (databases.iter()).filter(|db| this.lender.local_waits(db.name()));
            while lent().count() > 0 && Instant::now() < deadline {
                tokio::time::sleep(POLL).await;
            }
            Some(if refuses { running } else { Arc::default() })
        }
    }

    fn databases(&self, all: &DatabaseFilter, only: Option<&DbName>) -> Vec<Arc<Db>> {
        let store = &self.lender.store;
        if let Some(name) = only {
            return Vec::from_iter(store.get(name.as_str()));
        }
        let is_probe = |db: &Db| {
            PROBE_DB
                .get()
                .is_some_and(|name| name == db.name().as_str())
        };
        let found = store.some_matching(MAX_DATABASE_COUNT + 1, |db| {
            all.matches(db.name()) && !is_probe(db) && !db.name().is_files()
        });
        Some(found)
            .filter(|found| found.len() <= MAX_DATABASE_COUNT)
            .unwrap_or_default()
    }
}
