//! The node's backup store, and the filling of a new cluster from it (`backup.restore: if-empty`).
//!
//! The file `filled` in the data directory is empty while the databases are being restored. Then it
//! names the cluster whose backup they came from, and has its settings on a second line, until this
//! cluster has taken that backup over.
//!
//! INV-FILL-1: a cluster begins with all databases of its backup, or does not begin. Each keeps its
//! position, so the backup continues without a new snapshot. Only `restore: never` lets a cluster
//! begin empty beside a backup.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context;
use litefs_backup::store::has_backup;
use litefs_backup::{Contents, Error, Member, Pace, PartialFile, show_time};
use parking_lot::Mutex;

use litefs_base::files::{if_found, read_small_text};
use litefs_base::{DbName, parallel};
use litefs_config::{self as config, Restore};
use litefs_db::{Db, Ended};
use litefs_security::encryption::Keys;
use litefs_store::Store;
use litefs_store::data_dir::DataDir;
use litefs_store::seed::{BackupPort, Origin, RestoredState};

const MARKER: &str = "filled";
/// This file has the URL of a directory in which this node has seen a backup.
const SEEN: &str = "backup-seen";
/// Larger databases are restored one at a time.
const SMALL_LEN: u64 = 1 << 20;

/// The backup of this node's cluster.
pub(crate) struct Destination {
    pub(crate) settings: config::Backup,
    /// Names the key of new files, if they are encrypted.
    pub(crate) key_id: Option<String>,
    /// A store that cannot be opened does not stop the node. The backup reports the error.
    store: Result<Arc<dyn litefs_backup::store::Store>, Error>,
    data_dir: DataDir,
    /// Whether the file [`SEEN`] names this backup.
    is_seen: AtomicBool,
    is_candidate: bool,
    /// Why the last filling has failed. A leaf lock.
    filling_failure: Mutex<Option<String>>,
    /// Whether a new cluster has found a backup. It then makes no further request.
    is_found: AtomicBool,
}

impl std::fmt::Debug for Destination {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.url())
    }
}

impl Destination {
    /// Makes no request.
    pub(crate) fn open(settings: &config::Backup, keys: &Keys, data_dir: &DataDir) -> Destination {
        let key = keys.current.filter(|_| settings.encrypts);
        let location = &settings.location;
        let seen = read_small_text(data_dir.file(SEEN)).ok();
        let is_seen = seen == Some(format!("{location}\n"));
        let store = litefs_backup::store::open(location, is_seen);
        Destination {
            settings: settings.clone(),
            key_id: key.map(|key| key.id().to_string()),
            store: store.map(|store| litefs_backup::store::with_keys(store, key, keys.all())),
            data_dir: data_dir.clone(),
            is_seen: is_seen.into(),
            is_candidate: false,
            filling_failure: Mutex::default(),
            is_found: false.into(),
        }
    }

    pub(crate) fn url(&self) -> String {
        self.settings.location.to_string()
    }

    pub(crate) fn store(&self) -> Result<&Arc<dyn litefs_backup::store::Store>, Error> {
        self.store.as_ref().map_err(Clone::clone)
    }

    /// Returns whether a database is to be backed up. The claim is in a folder of this name.
    pub(crate) fn takes(&self, name: &DbName) -> bool {
        let is_wanted = self.settings.databases.matches(name) || name.is_files();
        is_wanted && name.as_str().split('/').next() != Some(".litefs")
    }

    /// Remembers that the backup's directory has a backup, so that this node never creates it again
    /// in the place of a share that is not mounted. Blocks.
    pub(crate) fn remember_directory(&self) {
        let directory = self.settings.location.directory();
        if self.is_seen.load(Ordering::Relaxed) || !directory.is_some_and(has_backup) {
            return;
        }
        // The store notes the directory's device with any request.
        let _ = self.store().and_then(|store| store.list(".litefs", ""));
        let (dir, line) = (&self.data_dir, format!("{}\n", self.url()));
        match dir.write_durably(&dir.file(SEEN), line.as_bytes()) {
            Ok(()) => self.is_seen.store(true, Ordering::Relaxed),
            Err(error) => tracing::warn!(%error, "cannot write the file `{SEEN}` in data.dir"),
        }
    }

    /// Makes this the backup of a node that starts.
    pub(crate) fn attach(mut self, store: &Store, is_candidate: bool) -> Arc<Destination> {
        self.is_candidate = is_candidate;
        store.all().iter().for_each(|db| self.hold(db));
        let destination = Arc::new(self);
        store.backup.get_or_init(|| destination.clone());
        destination
    }

    fn marker(&self) -> Option<String> {
        let text = read_small_text(self.data_dir.file(MARKER)).ok()?;
        Some(text.trim().to_owned())
    }

    pub(crate) fn forget_origin(&self) {
        if let Err(error) = if_found(fs::remove_file(self.data_dir.file(MARKER))) {
            tracing::warn!(%error, "cannot remove the file `{MARKER}` in data.dir");
        }
    }

    /// Does what `backup.restore` asks of a node without a past: notes that the cluster is to be
    /// filled, or fails unless it may begin empty. The caller knows of no other node with data.
    /// Blocks.
    pub(crate) fn plan_filling(&self) -> anyhow::Result<()> {
        let dir = &self.data_dir;
        let is_new = dir.cluster_id()?.is_none()
            && fs::read_dir(dir.metas())?.next().is_none()
            && !has_database(&dir.files());
        match self.settings.restore {
            Restore::IfEmpty if is_new => dir.write_durably(&dir.file(MARKER), b""),
            Restore::Unset if is_new => self.note_failure(self.check_has_no_backup()),
            _ => Ok(()),
        }
    }

    fn check_has_no_backup(&self) -> anyhow::Result<()> {
        let url = self.url();
        let look = || {
            let files = &**self.store()?;
            match Contents::read(files)? {
                Some(contents) => Ok(!contents.databases.is_empty()),
                None => litefs_backup::check_is_empty(files).map(|()| false),
            }
        };
        let is_found = self.is_found.load(Ordering::Relaxed)
            || look().with_context(|| {
                format!(
                    "this node has no data, and cannot tell whether {url} has a backup, so no \
                     cluster begins. Correct backup.url or its credentials, or write `restore: \
                     never` under backup to begin empty"
                )
            })?;
        self.is_found.store(is_found, Ordering::Relaxed);
        anyhow::ensure!(
            !is_found,
            "this node has no data, and {url} has a backup, so no cluster begins. Mount the volume \
             of data.dir, or start the other nodes. A fixed primary's replica may have newer data: \
             copy its data.dir here. If all is lost, write `restore: if-empty` under backup, and \
             restart this node. A staging copy needs a backup.url of its own"
        );
        Ok(())
    }

    /// Keeps a failure for `litefs status`.
    fn note_failure(&self, result: anyhow::Result<()>) -> anyhow::Result<()> {
        *self.filling_failure.lock() = result.as_ref().err().map(|error| format!("{error:#}"));
        result
    }

    /// Returns whether [`fill`](Destination::fill) has work to do.
    pub(crate) fn is_filling(&self) -> bool {
        self.settings.restore == Restore::IfEmpty
            && self.marker().is_some_and(|text| text.is_empty())
    }

    /// Returns why the new cluster does not begin, if it cannot be filled.
    pub(crate) fn filling_failure(&self) -> Option<String> {
        let failure = self.filling_failure.lock().clone();
        // The node may have joined a cluster since.
        failure.filter(|_| !matches!(self.data_dir.cluster_id(), Ok(Some(_))))
    }

    /// Restores the databases that the node lacks. Blocks.
    pub(crate) fn fill(&self, store: &Store) -> anyhow::Result<()> {
        self.note_failure(self.try_fill(store))
    }

    fn try_fill(&self, store: &Store) -> anyhow::Result<()> {
        let context = || {
            format!(
                "cannot fill the new cluster from its backup {} (backup.restore), so it does not \
                 begin",
                self.url()
            )
        };
        let files = &**self.store().with_context(context)?;
        let Some(contents) = Contents::read(files).with_context(context)? else {
            litefs_backup::check_is_empty(files).with_context(context)?;
            tracing::info!(
                url = self.url(),
                "there is no backup yet, so the cluster begins empty"
            );
            self.forget_origin();
            return Ok(());
        };
        let named = |member: Member| {
            Some((
                member.name.parse().ok().filter(|name| self.takes(name))?,
                member,
            ))
        };
        let names = Vec::from_iter(contents.databases.into_iter().filter_map(named));
        tracing::info!(
            url = self.url(),
            databases = names.len(),
            "filling the cluster from its backup"
        );
        let (large, has_failed) = (Mutex::new(()), AtomicBool::new(false));
        let restore = |(name, member): &(DbName, Member)| {
            if has_failed.load(Ordering::Relaxed) {
                return Ok(());
            }
            let restored = self.restore(store, name, member, &large);
            has_failed.fetch_or(restored.is_err(), Ordering::Relaxed);
            restored.with_context(|| format!("restore {name}"))
        };
        // The files come last (INV-FILES-7). A restored database has its name before the store lists
        // it, and the placer would take it for a stray file.
        let (last, first): (Vec<_>, Vec<_>) = names.into_iter().partition(|it| it.0.is_files());
        parallel::try_each(&first, restore).with_context(context)?;
        parallel::try_each(&last, restore).with_context(context)?;
        let settings = contents.settings.map(|settings| format!("{settings}\n"));
        let text = format!("{}\n{}", contents.cluster, settings.unwrap_or_default());
        (self.data_dir).write_durably(&self.data_dir.file(MARKER), text.as_bytes())
    }

    fn restore(
        &self,
        store: &Store,
        name: &DbName,
        member: &Member,
        large: &Mutex<()>,
    ) -> anyhow::Result<()> {
        if store
            .get(name.as_str())
            .is_some_and(|db| db.published().page_count > 0)
        {
            return Ok(());
        }
        let files = &**self.store()?;
        let Some(plan) = member.last_state(files)? else {
            tracing::warn!(db = %name, "this database is left out: its first upload was never finished, or it was another cluster's");
            return Ok(());
        };
        if plan.state.page_count == 0 {
            // Its TXIDs go on if the name is used again, and its backup can expire.
            let (pos, when_ms) = (plan.state.pos, plan.state.time_ms);
            return Ok(store.note_ended(&[(
                name.clone(),
                Ended {
                    pos,
                    epoch: 0,
                    when_ms,
                },
            )])?);
        }
        let _turn = (plan.state.file_len() > SMALL_LEN).then(|| large.lock());
        let id = litefs_ltx::page_checksum(litefs_ltx::Pgno::ONE, name.as_str().as_bytes());
        let path = self.data_dir.tmp().join(format!("{id}.restore"));
        let state = PartialFile::open(&path)?
            .fill(files, &plan, Pace::MODEST, &mut |_| {})?
            .state;
        let restored = RestoredState {
            pos: state.pos,
            time_ms: state.time_ms,
            page_size: state.page_size,
            page_count: state.page_count,
            permissions: member.permissions.map(|it| (it.mode, it.owner)),
        };
        store.take_in(name, &path, &restored)?;
        let (pos, time) = (state.pos, show_time(state.time_ms));
        tracing::info!(db = %name, %pos, last_commit = time, "restored from the backup");
        Ok(())
    }
}

impl BackupPort for Destination {
    /// A node that may become the primary keeps a log from its opening on, until it has learnt
    /// which records the backup lacks.
    fn hold(&self, db: &Db) {
        if self.is_candidate && self.store.is_ok() && self.takes(db.name()) {
            db.history().hold_all_for_backup();
        }
    }

    fn seed(&self, store: &Store, has_past: bool) -> anyhow::Result<bool> {
        if !has_past {
            self.plan_filling()?;
        }
        match self.is_filling() {
            true => self.fill(store).map(|()| store.count() > 0),
            false => Ok(false),
        }
    }

    fn origin(&self) -> Option<Origin> {
        let text = self.marker()?;
        let mut lines = text.lines();
        Some(Origin {
            cluster: lines.next()?.to_owned(),
            settings: lines.next().and_then(|it| serde_json::from_str(it).ok()),
        })
    }
}

fn has_database(dir: &Path) -> bool {
    let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.any(|entry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => has_database(&entry.path()),
        _ => litefs_base::files::is_database(&entry.path()),
    })
}
