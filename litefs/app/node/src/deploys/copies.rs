//! Copies the databases before a migration, and writes them back after a failure. All calls block.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use litefs_ltx::Txid;
use litefs_sqlite_format::header::{DB_HEADER_LEN, DbHeader};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::data;
use crate::api::{Api, open_alone};
use crate::backups::private;
use crate::replacement::keep_private;
use litefs_base::DbName;
use litefs_base::files::{free_len, if_found, with_suffix};
use litefs_db::{Db, copy_state};
use litefs_rpc::NodeError;

const INDEX: &str = "index";
const COPIES: &str = "copies";
const UNDONE: &str = "undone";
/// An undo needs room for the copy, for the state that it keeps, and for its own WAL.
const ROOM_FACTOR: u64 = 3;
/// Databases of more bytes are first copied while the old release still writes.
const QUICK_LEN: u64 = 32 << 20;

/// A database before the deploy.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Before {
    txid: u64,
    has_copy: bool,
    private: Option<litefs_backup::Private>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Index {
    /// The number and the time of the deploy.
    deploy: (u64, i64),
    databases: BTreeMap<String, Before>,
    /// The epochs in which this node has written for it.
    epochs: BTreeSet<u64>,
    /// A program has changed a file. Until then the commits of that database are litefs's
    /// maintenance.
    has_changed_files: bool,
    /// The failed state is in `undone`.
    is_kept: bool,
}

pub(super) struct Copies {
    api: Arc<Api>,
    /// A leaf lock.
    index: Mutex<Option<Index>>,
    /// Held while the database of files is copied. Order: before the locks of a database.
    copying_files: Mutex<()>,
}

fn copy(db: &Arc<Db>, dir: &Path) -> anyhow::Result<()> {
    let path = dir.join(db.name().as_str());
    let write = || {
        fs::create_dir_all(path.parent().unwrap_or(dir))?;
        let file = (File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false))
        .open(&path)?;
        copy_state(db, &file, &|_| true)?.context("the copy has another checksum")?;
        file.sync_all()?;
        for dir in path
            .ancestors()
            .skip(1)
            .take_while(|it| it.starts_with(dir))
        {
            File::open(dir)?.sync_all()?;
        }
        anyhow::Ok(())
    };
    write()
        .inspect_err(|_| drop(fs::remove_file(&path)))
        .with_context(|| format!("copy {}", db.name()))
}

impl Copies {
    pub(super) fn open(api: Arc<Api>) -> Copies {
        Copies {
            index: Mutex::new(api.ports.data_dir.deploy_note(INDEX)),
            copying_files: Mutex::default(),
            api,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.api.ports.data_dir.deploy().join(name)
    }

    /// Returns the number and the time of the deploy whose copies this node has. Does not block.
    pub(super) fn deploy(&self) -> Option<(u64, i64)> {
        self.index.lock().as_ref().map(|it| it.deploy)
    }

    fn index(&self) -> Index {
        self.index.lock().clone().unwrap_or_default()
    }

    fn store(&self, index: &Index) -> anyhow::Result<()> {
        self.api.ports.data_dir.set_deploy_note(INDEX, index)?;
        *self.index.lock() = Some(index.clone());
        Ok(())
    }

    fn databases(&self) -> Vec<Arc<Db>> {
        let all = data::all(&self.api.ports.store).into_iter();
        all.filter(|db| data::len(db) > 0 && !db.name().is_files())
            .collect()
    }

    /// Copies databases if the volume has the room, and returns whether it did.
    fn copy_all(&self, dbs: &[Arc<Db>]) -> bool {
        let dir = self.path(COPIES);
        let copied_len = |db: &Db| {
            dir.join(db.name().as_str())
                .metadata()
                .map_or(0, |it| it.len())
        };
        let needs = |db: &Arc<Db>| (data::len(db) * ROOM_FACTOR).saturating_sub(copied_len(db));
        let needed: u64 = dbs.iter().map(needs).sum();
        let copied: anyhow::Result<()> = match free_len(&self.path("")) {
            Some(free) if free < needed => Err(anyhow::anyhow!(
                "it needs {needed} free bytes in data.dir, which has {free}: enlarge the volume"
            )),
            _ => litefs_base::parallel::map(dbs, |db| copy(db, &dir))
                .into_iter()
                .collect(),
        };
        if let Err(error) = &copied {
            tracing::warn!("litefs cannot undo this migration if it fails: {error:#}");
        }
        copied.is_ok()
    }

    /// Copies large databases while others still write. `make` then writes only what differs.
    pub(super) fn begin_early(&self) {
        let dbs = self.databases();
        if dbs.iter().map(|db| data::len(db)).sum::<u64>() > QUICK_LEN
            && !self.path(COPIES).exists()
        {
            self.copy_all(&dbs);
        }
    }

    /// Copies the databases. No program may write meanwhile.
    pub(super) fn make(&self, deploy: (u64, i64), epoch: u64) -> anyhow::Result<()> {
        let (store, has_copies) = (&self.api.ports.store, self.copy_all(&self.databases()));
        let live = data::all(store).into_iter().filter(|db| data::len(db) > 0);
        let databases = live.map(|db| {
            let before = Before {
                txid: db.pos().txid.0,
                has_copy: has_copies && !db.name().is_files(),
                private: private(&db),
            };
            (db.name().to_string(), before)
        });
        self.store(&Index {
            deploy,
            databases: databases.collect(),
            epochs: BTreeSet::from([epoch]),
            ..Index::default()
        })
    }

    /// Returns whether [`add_files`](Self::add_files) has been done. Does not block.
    pub(super) fn has_files(&self) -> bool {
        self.index
            .lock()
            .as_ref()
            .is_none_or(|it| it.has_changed_files)
    }

    /// Copies the database of files, before a program's first change of a file.
    pub(super) fn add_files(&self) -> anyhow::Result<()> {
        let _one = self.copying_files.lock();
        if self.has_files() {
            return Ok(());
        }
        let mut index = self.index();
        if let Some(db) = self.api.ports.store.files_db() {
            let before = Before {
                txid: db.pos().txid.0,
                private: private(&db),
                has_copy: self.copy_all(&[db]),
            };
            index.databases.insert(DbName::files().to_string(), before);
        }
        index.has_changed_files = true;
        self.store(&index)
    }

    /// Returns the databases that differ, each with the epochs of its commits since.
    fn changed(&self, index: &Index) -> BTreeMap<DbName, Vec<u64>> {
        let store = &self.api.ports.store;
        let known = index.databases.keys().filter_map(|name| name.parse().ok());
        let names = known.chain(data::positions(store).into_keys());
        let changed = names.filter_map(|name: DbName| {
            let before = index.databases.get(name.as_str());
            let mut epochs = match store.get(name.as_str()) {
                _ if name.is_files() && (!index.has_changed_files || before.is_none()) => {
                    return None;
                }
                Some(db) => {
                    let epochs = data::epochs_after(&db, Txid(before.map_or(0, |it| it.txid)));
                    Vec::from_iter(epochs.iter().map(|it| it.0))
                }
                None => vec![store.ended(&name).map_or(0, |it| it.epoch)],
            };
            if before.is_none() {
                // An earlier database may have had this name.
                let older = epochs
                    .iter()
                    .take_while(|it| Some(*it) < index.epochs.first())
                    .count();
                epochs.drain(..older.min(epochs.len().saturating_sub(1)));
            }
            // A power cut can cost the table of epochs (INV-LOST-6). The log still knows that of
            // its last commit, and no earlier commit has a later one.
            let last = store.get(name.as_str()).and_then(|db| db.log().end());
            if let Some(last) = last.filter(|it| index.epochs.contains(&it.epoch)) {
                for unknown in epochs.iter_mut().filter(|it| **it == 0) {
                    *unknown = last.epoch;
                }
            }
            (!epochs.is_empty()).then_some((name, epochs))
        });
        changed.collect()
    }

    /// Returns whether the databases may have commits of this node's deploy.
    pub(super) fn has_commits(&self) -> bool {
        let index = self.index();
        let mut epochs = self.changed(&index).into_values().flatten();
        epochs.any(|epoch| epoch == 0 || index.epochs.contains(&epoch))
    }

    /// Writes the copies back, as commits of an epoch. `is_only_voter` says that no other node can
    /// have been the primary.
    pub(super) fn undo(&self, epoch: u64, is_only_voter: bool) -> anyhow::Result<()> {
        self.check_epoch(epoch)?;
        let (mut index, store) = (self.index(), &self.api.ports.store);
        let changed = self.changed(&index);
        index.epochs.insert(epoch);
        for (name, epochs) in &changed {
            // INV-DEPLOY-4. Each primary does the maintenance of the files.
            let is_own = is_only_voter
                || name.is_files()
                || epochs.iter().all(|it| index.epochs.contains(it));
            ensure!(is_own, "another primary may have written to {name} since");
            let has_copy = index
                .databases
                .get(name.as_str())
                .is_none_or(|it| it.has_copy);
            ensure!(has_copy, "there was no room for a copy of {name}");
        }
        let undone = self.path(UNDONE);
        if !std::mem::replace(&mut index.is_kept, true) {
            if_found(fs::remove_dir_all(&undone))?;
            let dbs = changed.keys().filter_map(|name| store.get(name.as_str()));
            if let Err(error) =
                (dbs.filter(|db| data::len(db) > 0)).try_for_each(|db| copy(&db, &undone))
            {
                // No client has seen that state, and the site must not stay down for it.
                tracing::warn!("cannot keep all that the migration has left: {error:#}");
            }
        }
        self.store(&index)?;
        // INV-FILES-2: the files come before their rows.
        let (files, others): (Vec<_>, Vec<_>) = changed.into_keys().partition(DbName::is_files);
        for name in files.iter().chain(&others) {
            // Each write would wait in vain, while the next primary waits for this node.
            self.check_epoch(epoch)?;
            let written = self.write_back(name, index.databases.get(name.as_str()), epoch);
            written.with_context(|| format!("{name} cannot be written"))?;
        }
        tracing::warn!(kept = %undone.display(), "the migration is undone; the databases as it left them are kept");
        Ok(())
    }

    /// A commit of a later epoch would look like another primary's, and end all further tries.
    fn check_epoch(&self, epoch: u64) -> Result<(), NodeError> {
        match self.api.ports.primary_epoch() == Some(epoch) {
            true => Ok(()),
            false => Err(NodeError::NotPrimary { primary: None }),
        }
    }

    fn write_back(&self, name: &DbName, before: Option<&Before>, epoch: u64) -> anyhow::Result<()> {
        let Some(before) = before else {
            let main = self.api.mount.join(name.as_str());
            for suffix in ["", "-wal", "-shm", "-journal"] {
                if_found(fs::remove_file(with_suffix(&main, suffix)))?;
            }
            return Ok(());
        };
        let (path, mut head) = (self.path(COPIES).join(name.as_str()), [0; DB_HEADER_LEN]);
        File::open(&path)?.read_exact_at(&mut head, 0)?;
        let header = DbHeader::parse(&head).context("it is encrypted, or its copy is damaged")?;
        let from = open_alone(name, &path, &header)?;
        if let Some(files) = crate::restored_files::in_use(&self.api, name) {
            // `undone` has the versions that this replaces.
            files.restore(&mut litefs_files::Past::new(from), &mut || Ok(true))?;
        } else {
            keep_private(&self.api, name, before.private)?;
            // The wait for the write lock can outlast a re-election.
            (self.api).write_over(name, &from, &header, epoch, &mut || self.check_epoch(epoch))?;
        }
        ensure!(
            !name.is_files() || self.api.ports.store.await_own_files(None),
            "the files are not in place"
        );
        Ok(())
    }

    /// Removes the copies. A new current release also ends the need for what was undone before it.
    pub(super) fn discard(&self, with_undone: bool) -> std::io::Result<()> {
        if_found(fs::remove_file(self.path(INDEX)))?;
        *self.index.lock() = None;
        for name in [COPIES].into_iter().chain(with_undone.then_some(UNDONE)) {
            if_found(fs::remove_dir_all(self.path(name)))?;
        }
        Ok(())
    }
}
