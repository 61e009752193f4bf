//! A primary with the shipped writer, and the volume from which it starts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use litefs_ltx::Pos;
use parking_lot::Mutex;

use super::bucket::Client;
use super::story::{boot_ms, now_ms};
use crate::Identity;
use crate::tests::model::{Content, Db};
use crate::writer::{Backup, Database, Node, Settings};

pub(super) const LOOK_INTERVAL_MS: u64 = 240_000;

/// All that a cluster has on its disks.
#[derive(Clone, Default)]
pub(super) struct Volume {
    pub(super) dbs: BTreeMap<String, Content>,
    pub(super) identity: Identity,
    pub(super) origin: Option<String>,
    /// Tells a cluster from its clones, which the backup cannot always do. A recovery keeps it.
    pub(super) family: u32,
    pub(super) region: u8,
}

struct Host {
    dbs: Mutex<BTreeMap<String, Db>>,
    origin: Mutex<Option<String>>,
    /// Whether it can reach the primary of another cluster.
    sees_others: AtomicBool,
    woke_ms: Mutex<Option<i64>>,
}

impl Node for Host {
    fn has_role(&self) -> bool {
        true
    }

    fn lease(&self) -> Duration {
        Duration::from_secs(1)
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
        None
    }

    fn is_alive(&self, _: &Identity) -> bool {
        self.sees_others.load(SeqCst)
    }

    fn origin(&self) -> Option<String> {
        self.origin.lock().clone()
    }

    fn claim_is_decided(&self) {
        self.origin.lock().take();
    }

    fn now_ms(&self) -> i64 {
        now_ms()
    }

    fn boot_ms(&self) -> i64 {
        boot_ms()
    }

    fn woke_ms(&self) -> Option<i64> {
        *self.woke_ms.lock()
    }

    fn look_at_status(&self) {}
}

pub(super) struct Machine {
    host: Arc<Host>,
    pub(super) backup: Backup,
    pub(super) client: Client,
    pub(super) identity: Identity,
    pub(super) family: u32,
    pub(super) region: u8,
}

impl Machine {
    pub(super) fn start(
        volume: Volume,
        client: Client,
        retention: Option<Duration>,
        sees_others: bool,
    ) -> Machine {
        let open = |(name, content)| {
            let content = Arc::new(Mutex::new(content));
            (
                name,
                Db {
                    content,
                    ..Db::default()
                },
            )
        };
        let host = Arc::new(Host {
            dbs: Mutex::new(volume.dbs.into_iter().map(open).collect()),
            origin: Mutex::new(volume.origin),
            sees_others: sees_others.into(),
            woke_ms: Mutex::default(),
        });
        let settings = Settings {
            identity: volume.identity.clone(),
            key_id: String::new(),
            interval: Duration::from_secs(1),
            check_interval: Duration::from_secs(3600),
            look_interval: Duration::from_millis(LOOK_INTERVAL_MS),
            memory_len: 1 << 20,
            counters: Arc::default(),
            retention,
        };
        let backup = Backup::start(Arc::new(client.clone()), host.clone(), settings).unwrap();
        Machine {
            identity: volume.identity,
            family: volume.family,
            region: volume.region,
            host,
            backup,
            client,
        }
    }

    pub(super) fn lose_sight_of_others(&self) {
        self.host.sees_others.store(false, SeqCst);
    }

    pub(super) fn notice_standstill(&self) {
        *self.host.woke_ms.lock() = Some(now_ms());
    }

    /// Returns a copy of its disks.
    pub(super) fn volume(&self) -> Volume {
        let copy = |(name, db): (&String, &Db)| (name.clone(), db.content.lock().clone());
        Volume {
            dbs: self.host.dbs.lock().iter().map(copy).collect(),
            identity: self.identity.clone(),
            origin: self.host.origin(),
            family: self.family,
            region: self.region,
        }
    }

    /// Changes a database, which may be new, and tells the writer.
    pub(super) fn change<T>(&self, name: &str, change: impl FnOnce(&mut Content) -> T) -> T {
        let db = self
            .host
            .dbs
            .lock()
            .entry(name.to_owned())
            .or_default()
            .clone();
        let result = change(&mut db.content.lock());
        self.backup.changed(name);
        result
    }

    pub(super) fn end(&self, name: &str) -> Option<crate::State> {
        Some(self.host.database(name)?.end())
    }

    /// Returns whether the node knows that a position is in its history.
    pub(super) fn remembers(&self, name: &str, pos: Pos) -> bool {
        self.host.database(name).and_then(|db| db.has_passed(pos)) == Some(true)
    }

    /// Returns whether a position is in its history, even if the node has forgotten that.
    pub(super) fn has(&self, name: &str, pos: Pos) -> bool {
        let has = |db: &Db| db.content.lock().states.iter().any(|(it, _)| it.pos == pos);
        self.host.dbs.lock().get(name).is_some_and(has)
    }
}
