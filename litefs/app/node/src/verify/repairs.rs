//! Gets good copies of damaged pages: from the node's own log, then from other nodes.
//!
//! A node asks its primary and the members of its cluster. A primary knows no address of its other
//! replicas. So it closes their streams with a reason, and they call it. While no page is damaged,
//! nothing is sent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use data_encoding::HEXLOWER_PERMISSIVE as HEX;
use hyper::Request;
use hyper::header::CONTENT_TYPE;
use litefs_ltx::{Checksum, Pgno};

use super::Verifier;
use litefs_api::verify::{Exchange, Pages};
use litefs_base::chain;
use litefs_db::Repairs;
use litefs_db::repair::BATCH_LEN;
use litefs_net::Pool;

/// The most pages that one message asks for, and the most databases that they belong to.
const MAX_WANTED_COUNT: usize = 8192;
const MAX_DB_COUNT: usize = 256;
const ASK_PATIENCE: Duration = Duration::from_secs(20);
/// The pause after a round that left pages damaged. It doubles up to the second value.
const PAUSES: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(60));
/// Pages that are still damaged when the pause has grown to this are reported.
const REPORT_PAUSE: Duration = Duration::from_secs(4);

impl Verifier {
    pub(super) async fn repair(self: Arc<Self>) {
        let pool = Pool::new(&self.dialer);
        let woken = || self.signals().wake.notified();
        // The replicas that were asked, and how many pages had been found by then.
        let (mut asked, mut asked_at) = (BTreeSet::new(), 0);
        let mut pause = PAUSES.0;
        loop {
            let is_damaged = self.ask_around(&pool).await;
            if !is_damaged && !self.signals().is_asked.load(Ordering::Acquire) {
                woken().await;
                pause = PAUSES.0;
                continue;
            }
            let dbs = self.store.all().into_iter();
            let found = dbs.map(|db| db.activity().damaged_count.load(Ordering::Relaxed));
            let is_new = std::mem::replace(&mut asked_at, found.sum::<u64>()) != asked_at;
            if self.is_requested.swap(false, Ordering::AcqRel) || is_new {
                asked.clear();
            }
            if pause == REPORT_PAUSE {
                self.report_unhealed();
            }
            let next_round = Instant::now() + pause;
            pause = PAUSES.1.min(pause * 2);
            while Instant::now() < next_round {
                if is_damaged && self.has_damage() {
                    let members = self.members();
                    (self.replicas)
                        .ask_for_pages(|id| !members.contains_key(&id) && asked.insert(id));
                }
                if tokio::time::timeout(PAUSES.0, woken()).await.is_ok() {
                    pause = PAUSES.0;
                    break;
                }
            }
        }
    }

    pub(super) fn signals(&self) -> &Repairs {
        &self.node.hooks.repairs
    }

    fn has_damage(&self) -> bool {
        let dbs = self.store.all();
        dbs.iter().any(|db| db.damaged_count() > 0)
    }

    /// Returns the addresses of the other members, by node id.
    fn members(&self) -> BTreeMap<u64, String> {
        let Some(election) = &self.election else {
            return BTreeMap::new();
        };
        let view = election.view_with_addresses();
        let all = view.voters.into_iter().chain(view.learners);
        let others = all.filter(|(id, _)| *id != view.node_id);
        others.map(|(id, member)| (id, member.url)).collect()
    }

    /// Tries each source once. Returns whether pages of this node are still damaged.
    async fn ask_around(self: &Arc<Self>, pool: &Pool) -> bool {
        if self.has_damage() {
            let this = self.clone();
            // After a panic the other sources are still worth a try.
            let _ = tokio::task::spawn_blocking(move || this.mend_from_logs()).await;
        }
        let is_damaged = self.has_damage();
        let is_asked = self.signals().is_asked.swap(false, Ordering::AcqRel);
        let primary = (self.target.borrow().clone()).filter(|_| is_damaged || is_asked);
        let mut urls = BTreeSet::from_iter(primary.clone());
        if is_damaged {
            urls.extend(self.members().into_values());
        }
        // All are asked at once, so that a silent node delays no page.
        let primary = primary.as_ref();
        let exchanges = urls.iter().map(|url| async move {
            let is_served = self.exchange_with(pool, url).await.unwrap_or_else(|error| {
                tracing::debug!(url, error = format!("{error:#}"), "cannot exchange pages");
                false
            });
            if is_asked && !is_served && primary == Some(url) {
                self.signals().is_asked.store(true, Ordering::Release);
            }
        });
        futures_util::future::join_all(exchanges).await;
        self.has_damage()
    }

    fn mend_from_logs(&self) {
        let dbs = self.store.all();
        for db in dbs.iter().filter(|db| db.damaged_count() > 0) {
            db.repair().forget_replaced_damage();
            if let Err(error) = db.repair().mend_from_log() {
                tracing::warn!(db = %db.name(), error = chain(&error), "cannot heal damaged pages, will try again");
            }
        }
    }

    /// Exchanges pages with one node for as long as either side gains. Returns whether that node
    /// needs no more pages.
    async fn exchange_with(self: &Arc<Self>, pool: &Pool, url: &str) -> anyhow::Result<bool> {
        let mut ours = self.offer(&[]);
        let mut wanted_before = Vec::new();
        loop {
            let head = Request::post(format!("{}/v1/pages", url.trim_end_matches('/')));
            let head = head.header(CONTENT_TYPE, "application/json");
            let response =
                (pool.ask(head, serde_json::to_vec(&ours)?.into(), ASK_PATIENCE)).await?;
            anyhow::ensure!(response.status().is_success(), "{}", response.status());
            let Exchange { wanted, copies } = serde_json::from_slice(response.body())?;
            let is_served = wanted.is_empty();
            let is_new = std::mem::replace(&mut wanted_before, wanted.clone()) != wanted;
            let (this, source) = (self.clone(), url.to_owned());
            let step = move || {
                let healed_count = this.take_copies(copies, &source);
                (healed_count, this.offer(if is_new { &wanted } else { &[] }))
            };
            let healed_count;
            (healed_count, ours) = tokio::task::spawn_blocking(step).await?;
            if ours.copies.is_empty() && (healed_count == 0 || ours.wanted.is_empty()) {
                return Ok(is_served);
            }
        }
    }

    /// Makes a message with this node's damaged pages, and with copies of `wanted`. Blocks, unless
    /// that is empty.
    pub(super) fn offer(&self, wanted: &[Pages<u64>]) -> Exchange {
        let mut message = Exchange::default();
        let mut len = 0;
        for Pages { name, pages } in wanted.iter().take(MAX_DB_COUNT) {
            let Some(db) = self.store.get(name).filter(|_| len < BATCH_LEN) else {
                continue;
            };
            let pages = pages.iter().take(MAX_WANTED_COUNT);
            let pages = pages.filter_map(|(no, sum)| Some((Pgno::new(*no)?, Checksum::new(*sum))));
            let copies = db.repair().copies_of(&pages.collect::<Vec<_>>());
            len += copies.values().map(Vec::len).sum::<usize>();
            let pages = copies
                .iter()
                .map(|(pgno, page)| (pgno.get(), HEX.encode(page)));
            let (name, pages) = (name.clone(), pages.collect());
            (message.copies).extend((!copies.is_empty()).then_some(Pages { name, pages }));
        }
        let mut dbs = self.store.all();
        dbs.retain(|db| db.damaged_count() > 0);
        dbs.sort_by(|a, b| a.name().cmp(b.name()));
        dbs.truncate(MAX_DB_COUNT);
        for db in &dbs {
            let pages = db
                .damage()
                .damaged_pages(MAX_WANTED_COUNT / dbs.len())
                .into_iter();
            message.wanted.push(Pages {
                name: db.name().to_string(),
                pages: pages.map(|(pgno, sum)| (pgno.get(), sum.get())).collect(),
            });
        }
        message
    }

    /// Heals pages with another node's copies, and returns how many. Blocks.
    pub(super) fn take_copies(&self, copies: Vec<Pages<String>>, source: &str) -> usize {
        let heal = |Pages { name, pages }: Pages<String>| {
            let db = (self.store.get(&name)).filter(|db| db.damaged_count() > 0)?;
            let pages = pages.iter();
            let pages = pages.filter_map(|(no, text)| {
                Some((Pgno::new(*no)?, HEX.decode(text.as_bytes()).ok()?))
            });
            let healed = db.repair().mend(pages.collect(), source).inspect_err(|error| {
                tracing::warn!(db = %name, error = chain(error), "cannot heal damaged pages, will try again");
            });
            healed.ok()
        };
        copies.into_iter().filter_map(heal).sum()
    }

    fn report_unhealed(&self) {
        for db in self.store.all() {
            if let Some((first, _)) = db.damage().damaged_pages(1).first() {
                tracing::error!(
                    db = %db.name(), pages = db.damaged_count(), %first,
                    "no other node has sent a good copy of the damaged pages: programs may read \
                     wrong data or get SQLITE_CORRUPT here, and this node gives no snapshot; start \
                     a node that has the database, or import a backup"
                );
            }
        }
    }
}
