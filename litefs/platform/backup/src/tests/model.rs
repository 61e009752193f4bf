//! A primary whose databases are in memory, and a directory store that counts, fails and delays.

#![expect(clippy::disallowed_methods, reason = "tests let time pass")]

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use litefs_ltx::{
    Checksum, Encoder, Header, HeaderFlags, PageSize, Pgno, Pos, Txid, page_checksum,
};
use litefs_txlog::Record;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::store::{Entry, Files, Store, Traffic, Upload};
use crate::writer::{Backup, Database, Node, Pages, Settings};
use crate::{Catalog, Error, Identity, Pace, PartialFile, Private, State, Target};

pub(super) const PAGE: usize = 512;

pub(super) fn soon() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

pub(super) fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = soon();
    while !holds() {
        assert!(Instant::now() < deadline, "never: {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// A database, with every state that it has had.
#[derive(Clone, Default)]
pub(super) struct Content {
    pub(super) states: Vec<(State, Vec<Bytes>)>,
    pub(super) log: Vec<Record>,
    pub(super) is_last_unconfirmed: bool,
    pub(super) private: Option<Private>,
    /// The node does not know its positions before this TXID.
    pub(super) known_from: Txid,
    /// The epoch of all its commits.
    pub(super) epoch: Option<u64>,
}

impl Content {
    pub(super) fn end(&self) -> State {
        self.states.last().unwrap().0
    }

    /// Writes random pages, and all new ones up to `page_count`.
    pub(super) fn commit(
        &mut self,
        seed: u64,
        page_count: usize,
        changed_count: usize,
        time_ms: i64,
    ) {
        let mut rng = StdRng::seed_from_u64(seed);
        let (before, mut pages) = (self.states.last())
            .map_or((Pos::ZERO, Vec::new()), |(state, pages)| {
                (state.pos, pages.clone())
            });
        let changed = (0..changed_count.min(page_count)).map(|_| rng.random_range(0..page_count));
        let changed = std::collections::BTreeSet::from_iter(changed.chain(pages.len()..page_count));
        pages.resize(page_count, Bytes::new());
        let pgno = |index: usize| Pgno::new(u32::try_from(index + 1).unwrap()).unwrap();
        let txid = before.txid.next();
        let header = Header {
            flags: HeaderFlags::TRACKED,
            page_size: PageSize::new(512).unwrap(),
            commit: page_count.try_into().unwrap(),
            min_txid: txid,
            max_txid: txid,
            timestamp_ms: time_ms,
            pre_apply_checksum: (txid.0 > 1).then_some(before.post_apply_checksum),
            wal_offset: 0,
            wal_size: 0,
            wal_salt1: 0,
            wal_salt2: 0,
            node_id: 0,
        };
        let mut encoder = Encoder::new(header, Vec::new()).unwrap().stored();
        for index in changed {
            let mut page = vec![0; PAGE];
            rng.fill(&mut page[..400]);
            encoder.page(pgno(index), &page).unwrap();
            pages[index] = page.into();
        }
        let sums = pages
            .iter()
            .enumerate()
            .map(|(i, page)| page_checksum(pgno(i), page));
        let ltx = encoder
            .finish(Some(sums.fold(Checksum::EMPTY, |a, b| a ^ b)))
            .unwrap();
        let meta = litefs_txlog::ltx_meta(&ltx).unwrap();
        self.states.push(((&meta).into(), pages));
        self.log.push(Record {
            meta,
            ltx: ltx.into(),
        });
    }
}

#[derive(Clone, Default)]
pub(super) struct Db {
    pub(super) content: Arc<Mutex<Content>>,
    /// A snapshot's reader commits so many pages after each read.
    pub(super) pages_changed_by_reads: Arc<AtomicU64>,
}

impl Db {
    pub(super) fn bytes_at(&self, txid: Txid) -> Vec<u8> {
        self.content.lock().states[usize::try_from(txid.0).unwrap() - 1]
            .1
            .concat()
    }
}

impl Database for Db {
    fn end(&self) -> State {
        self.content.lock().end()
    }

    fn confirmed(&self) -> Result<Txid, Error> {
        let content = self.content.lock();
        Ok(Txid(
            content.end().pos.txid.0 - u64::from(content.is_last_unconfirmed),
        ))
    }

    fn private(&self, last: Option<Private>) -> Option<Private> {
        let content = self.content.lock();
        match content.end().page_count {
            0 => last,
            _ => content.private,
        }
    }

    fn has_passed(&self, pos: Pos) -> Option<bool> {
        let content = self.content.lock();
        let has_it = content.states.iter().any(|(state, _)| state.pos == pos);
        (pos.txid >= content.known_from).then_some(has_it)
    }

    fn epoch_at(&self, _: Txid) -> Option<u64> {
        self.content.lock().epoch
    }

    fn len_after(&self, txid: Txid) -> u64 {
        self.read_after(txid, usize::MAX)
            .iter()
            .map(|r| r.ltx.len() as u64)
            .sum()
    }

    fn read_after(&self, txid: Txid, max_len: usize) -> Vec<Record> {
        let content = self.content.lock();
        let after = content
            .log
            .iter()
            .skip_while(|r| r.meta.min_txid != txid.next());
        let mut records = Vec::from_iter(after.cloned());
        while records.len() > 1 && records.iter().map(|r| r.ltx.len()).sum::<usize>() > max_len {
            records.truncate(records.len() / 2);
        }
        records
    }

    fn reset_after(&self, txid: Txid) -> Option<i64> {
        let content = self.content.lock();
        Some(
            content
                .states
                .get(usize::try_from(txid.0).unwrap())?
                .0
                .time_ms,
        )
    }

    fn hold(&self, _: Option<Txid>) {}

    fn release(&self) {}

    fn pin(&self) -> Result<Box<dyn Pages>, Error> {
        let (start, pinned) = self.content.lock().states.last().unwrap().clone();
        Ok(Box::new(Reader {
            db: self.clone(),
            start,
            pinned,
            next: 0,
            is_exact: true,
        }))
    }
}

struct Reader {
    db: Db,
    start: State,
    pinned: Vec<Bytes>,
    next: usize,
    is_exact: bool,
}

impl Pages for Reader {
    fn start(&self) -> State {
        self.start
    }

    fn next_pages(&mut self) -> Result<Vec<(Pgno, Bytes)>, Error> {
        let mut content = self.db.content.lock();
        let indexes = self.next..self.pinned.len().min(self.next + 200);
        self.next = indexes.end;
        let (end, now) = content.states.last().unwrap().clone();
        let pages = Vec::from_iter(indexes.map(|index| {
            let page = now
                .get(index)
                .cloned()
                .unwrap_or_else(|| vec![0; PAGE].into());
            self.is_exact &= page == self.pinned[index];
            (Pgno::new(u32::try_from(index + 1).unwrap()).unwrap(), page)
        }));
        let count = self
            .db
            .pages_changed_by_reads
            .load(SeqCst)
            .try_into()
            .unwrap();
        if count > 0 {
            // The database shrinks and grows in turn.
            let page_count = if end.pos.txid.0 % 2 == 0 {
                now.len() - 30
            } else {
                now.len() + 35
            };
            content.commit(end.pos.txid.0, page_count, count, end.time_ms);
        }
        Ok(pages)
    }

    fn is_exact(&self) -> bool {
        self.is_exact
    }

    fn corrections(&mut self) -> Result<Vec<(Pgno, Bytes)>, Error> {
        Ok(Vec::new())
    }

    fn end(&self) -> Result<Txid, Error> {
        Ok(Database::end(&self.db).pos.txid)
    }
}

#[derive(Default)]
pub(super) struct Primary {
    pub(super) dbs: Mutex<BTreeMap<String, Db>>,
    pub(super) is_deposed: AtomicBool,
    pub(super) clock_error_ms: AtomicI64,
    pub(super) origin: Mutex<Option<String>>,
    pub(super) settings: Mutex<Option<serde_json::Value>>,
}

impl Primary {
    pub(super) fn db(&self, name: &str) -> Db {
        self.dbs.lock()[name].clone()
    }

    /// Returns a primary with copies of the databases.
    pub(super) fn replica(&self) -> Arc<Primary> {
        let copy = |(name, db): (&String, &Db)| {
            let content = Arc::new(Mutex::new(db.content.lock().clone()));
            (
                name.clone(),
                Db {
                    content,
                    ..Db::default()
                },
            )
        };
        let dbs = Mutex::new(self.dbs.lock().iter().map(copy).collect());
        Arc::new(Primary {
            dbs,
            ..Primary::default()
        })
    }

    /// Commits at a time that no other commit has.
    pub(super) fn commit(&self, name: &str, page_count: usize) -> State {
        static SEED: AtomicU64 = AtomicU64::new(0);
        let began_ms = self.now_ms();
        eventually("the clock moves", || self.now_ms() != began_ms);
        let mut dbs = self.dbs.lock();
        let mut content = dbs.entry(name.to_owned()).or_default().content.lock();
        content.commit(SEED.fetch_add(1, SeqCst), page_count, 3, self.now_ms());
        content.end()
    }
}

impl Node for Primary {
    fn has_role(&self) -> bool {
        !self.is_deposed.load(SeqCst)
    }

    fn lease(&self) -> Duration {
        Duration::ZERO
    }

    fn names(&self) -> Vec<String> {
        self.dbs.lock().keys().cloned().collect()
    }

    fn database(&self, name: &str) -> Option<Box<dyn Database>> {
        Some(Box::new(self.dbs.lock().get(name)?.clone()))
    }

    fn takes(&self, _: &str) -> bool {
        true
    }

    fn settings(&self) -> Option<serde_json::Value> {
        self.settings.lock().clone()
    }

    fn is_alive(&self, _: &Identity) -> bool {
        false
    }

    fn origin(&self) -> Option<String> {
        self.origin.lock().clone()
    }

    fn claim_is_decided(&self) {
        self.origin.lock().take();
    }

    fn now_ms(&self) -> i64 {
        let since = UNIX_EPOCH.elapsed().unwrap();
        i64::try_from(since.as_millis()).unwrap() + self.clock_error_ms.load(SeqCst)
    }

    fn boot_ms(&self) -> i64 {
        static BOOT: LazyLock<Instant> = LazyLock::new(Instant::now);
        i64::try_from(BOOT.elapsed().as_millis()).unwrap()
    }

    fn look_at_status(&self) {}
}

/// Runs before and after a request, with its kind and key, and can fail it.
pub(super) type Hook = Arc<dyn Fn(&str, &str) -> Result<(), Error> + Send + Sync>;

pub(super) struct Watched {
    inner: Arc<dyn Store>,
    pub(super) requests: Mutex<Vec<String>>,
    hook: Mutex<Option<Hook>>,
}

impl Watched {
    pub(super) fn open(dir: &Path) -> Arc<Watched> {
        let location = format!("file://{}", dir.display()).parse().unwrap();
        let inner = crate::store::open(&location, false).unwrap();
        Arc::new(Watched {
            inner,
            requests: Mutex::default(),
            hook: Mutex::default(),
        })
    }

    pub(super) fn hook(
        &self,
        hook: impl Fn(&str, &str) -> Result<(), Error> + Send + Sync + 'static,
    ) {
        *self.hook.lock() = Some(Arc::new(hook));
    }

    fn around<T>(
        &self,
        kind: &str,
        key: &str,
        request: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.requests.lock().push(format!("{kind} {key}"));
        let hook = self.hook.lock().clone().unwrap_or(Arc::new(|_, _| Ok(())));
        hook(kind, key)?;
        request().and_then(|result| hook("done", key).map(|()| result))
    }
}

impl Files for Watched {
    fn has_s3_layout(&self) -> bool {
        false
    }

    fn list(&self, folder: &str, after: &str) -> Result<Vec<Entry>, Error> {
        self.around("list", folder, || self.inner.list(folder, after))
    }

    fn read(&self, key: &str, range: Range<u64>) -> Result<Bytes, Error> {
        self.around("read", key, || self.inner.read(key, range))
    }
}

impl Store for Watched {
    fn create(&self, key: &str, bytes: Bytes, time_ms: Option<i64>) -> Result<(), Error> {
        self.around("create", key, || self.inner.create(key, bytes, time_ms))
    }

    fn put(&self, key: &str, bytes: Bytes, time_ms: Option<i64>) -> Result<(), Error> {
        self.around("put", key, || self.inner.put(key, bytes, time_ms))
    }

    fn begin(&self, key: &str, len: u64, time_ms: Option<i64>) -> Result<Box<dyn Upload>, Error> {
        self.around("begin", key, || self.inner.begin(key, len, time_ms))
    }

    fn delete(&self, keys: &[String]) -> Result<(), Error> {
        self.around("delete", "", || self.inner.delete(keys))
    }

    fn folders(&self) -> Result<Vec<String>, Error> {
        self.inner.folders()
    }

    fn traffic(&self) -> Traffic {
        Traffic::default()
    }
}

pub(super) fn settings(epoch: u64) -> Settings {
    Settings {
        identity: Identity {
            cluster: "LFSC1".into(),
            epoch,
            process: format!("process {epoch}"),
            ..Identity::default()
        },
        key_id: String::new(),
        interval: Duration::from_secs(3600),
        retention: None,
        check_interval: Duration::from_secs(24 * 3600),
        look_interval: Duration::from_secs(3600),
        memory_len: 1 << 20,
        counters: Arc::default(),
    }
}

pub(super) fn start(store: Arc<dyn Store>, node: &Arc<Primary>, epoch: u64) -> Backup {
    Backup::start(store, node.clone(), settings(epoch)).unwrap()
}

pub(super) fn flush(backup: &Backup) {
    backup.flush(None, false, soon()).unwrap();
}

/// Returns a state and its bytes.
pub(super) fn restore(
    files: &dyn Files,
    db: &str,
    target: Target,
) -> Result<(State, Vec<u8>), Error> {
    let plan = Catalog::open(files, db)?.plan(target)?;
    let dir = scratch();
    let path = dir.path().join("out");
    PartialFile::open(&path)?.fill(files, &plan, Pace::MODEST, &mut |_| {})?;
    Ok((plan.state, std::fs::read(path).unwrap()))
}

/// Returns a directory in memory where that is possible, because each upload is synced.
pub(super) fn scratch() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").unwrap_or_else(|_| tempfile::tempdir().unwrap())
}

/// Asserts that the newest state of the backup is that of the database.
#[track_caller]
pub(super) fn assert_newest(files: &dyn Files, node: &Primary, name: &str) {
    let (state, bytes) = restore(files, name, Target::Newest).unwrap();
    assert_eq!(state.pos, Database::end(&node.db(name)).pos);
    assert!(bytes == node.db(name).bytes_at(state.pos.txid));
}

/// Starts the first primary of a cluster that was filled from the backup of `origin`.
pub(super) fn start_filled(
    store: Arc<dyn Store>,
    node: &Arc<Primary>,
    cluster: &str,
    origin: &str,
) -> Backup {
    *node.origin.lock() = Some(origin.to_owned());
    let mut settings = settings(1);
    (settings.identity.cluster, settings.identity.process) = (cluster.into(), cluster.into());
    Backup::start(store, node.clone(), settings).unwrap()
}

pub(super) fn has_problem(backup: &Backup, words: &str) -> bool {
    (backup.health().problem).is_some_and(|text| text.contains(words))
}
