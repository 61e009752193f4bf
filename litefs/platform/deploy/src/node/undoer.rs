//! Sets the savepoint before a migration, and goes back to it after a failure. All calls block.
//!
//! `litefs_db::Savepoint` keeps the former pages. This module decides whether the commits since are
//! the deploy's own, and takes the databases back one after the other.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use litefs_ltx::{Pos, Txid};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::data::{self, Positions};
use super::site::Site;
use litefs_backup::Private;
use litefs_base::files::{free_len, if_found};
use litefs_base::wait::Wait;
use litefs_base::{DbName, chain};
use litefs_cluster::role::Permit;
use litefs_db::undo::{Undo, note_shortcut, save_undone};
use litefs_db::{Db, DbError};
use litefs_files::{Files, Past, kept};
use litefs_rpc::NodeError;
use litefs_store::diverged;
use litefs_store::privacy::restrict;

const INDEX: &str = "index";
/// Release 0.5.0 has copied whole databases into this directory.
const COPIES: &str = "copies";
/// How long the undo waits for one lock, or for the lease.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);
/// One try to revoke writes takes so long at most. The role cannot change meanwhile.
const REVOKE_TRY: Duration = Duration::from_millis(20);

/// A database before the deploy.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Before {
    txid: u64,
    /// It is in `COPIES`, and not in the savepoint.
    has_copy: bool,
    /// Its mode and owner. The undo sets them first, if it was private or has been removed.
    #[serde(rename = "private")]
    rights: Option<Private>,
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
    /// The deploy repeats a failed one by itself, so its undo keeps nothing. The first try's pages
    /// are kept, and one more copy a minute would fill the volume.
    #[serde(default)]
    is_repeat: bool,
    /// Release 0.5.0 reads no index without this field.
    is_kept: bool,
}

pub(super) struct Undoer {
    site: Arc<Site>,
    mount: PathBuf,
    /// The path `data.dir`.
    data: PathBuf,
    /// A leaf lock.
    index: Mutex<Option<Index>>,
    /// Held while the first change of a file is noted. Order: before the locks of a database.
    adding_files: Mutex<()>,
}

impl Undoer {
    pub(super) fn open(site: Arc<Site>, mount: PathBuf, data: PathBuf) -> Undoer {
        Undoer {
            index: Mutex::new(site.ports().data_dir.deploy_note(INDEX)),
            adding_files: Mutex::default(),
            site,
            mount,
            data,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.site.ports().data_dir.deploy().join(name)
    }

    /// Returns the number and the time of the deploy whose savepoint this node has. Does not block.
    pub(super) fn deploy(&self) -> Option<(u64, i64)> {
        self.index.lock().as_ref().map(|it| it.deploy)
    }

    fn index(&self) -> Index {
        self.index.lock().clone().unwrap_or_default()
    }

    fn store(&self, index: &Index) -> anyhow::Result<()> {
        self.site.ports().data_dir.set_deploy_note(INDEX, index)?;
        *self.index.lock() = Some(index.clone());
        Ok(())
    }

    fn before(&self, name: &DbName, pos: Pos) -> Before {
        let db = self.site.ports().store.get(name.as_str());
        let found = db.and_then(|db| db.files().permissions(db.published()));
        Before {
            txid: pos.txid.0,
            has_copy: false,
            rights: found.map(|found| Private {
                mode: found.mode,
                owner: found.owner,
            }),
        }
    }

    /// Sets the savepoint. No program may write meanwhile.
    pub(super) fn make(
        &self,
        deploy: (u64, i64),
        epoch: u64,
        is_repeat: bool,
    ) -> anyhow::Result<()> {
        let (node, store) = (&self.site.ports().node, &self.site.ports().store);
        let positions = data::positions(store);
        let set = node.hooks.savepoint.set(&*node.disk, &positions);
        set.context("set the savepoint in data.dir/deploy")?;
        let databases =
            (positions.iter()).map(|(name, pos)| (name.to_string(), self.before(name, *pos)));
        // The maintenance of the files may have committed before its pages were kept.
        if data::positions(store) != positions {
            node.hooks.savepoint.clear(&*node.disk)?;
            bail!("a database is written");
        }
        self.store(&Index {
            deploy,
            databases: databases.collect(),
            epochs: BTreeSet::from([epoch]),
            is_repeat,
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

    /// Notes that the undo includes the files, before a program's first change of one.
    pub(super) fn add_files(&self) -> anyhow::Result<()> {
        let _one = self.adding_files.lock();
        if self.has_files() {
            return Ok(());
        }
        let (mut index, node) = (self.index(), &self.site.ports().node);
        let is_new = |db: &Arc<Db>| !index.databases.contains_key(db.name().as_str());
        if let Some(db) = self.site.ports().store.files_db().filter(is_new) {
            let (name, pos) = (db.name(), db.pos());
            (node.hooks.savepoint).add(&*node.disk, &Positions::from([(name.clone(), pos)]))?;
            index
                .databases
                .insert(name.to_string(), self.before(name, pos));
        }
        index.has_changed_files = true;
        self.store(&index)
    }

    /// Returns the databases that differ, each with the epochs of its commits since.
    fn changed(&self, index: &Index) -> BTreeMap<DbName, Vec<u64>> {
        let store = &self.site.ports().store;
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

    /// Takes the databases back, by commits of an epoch. `is_only_voter` says that no other node
    /// can have been the primary. A database that is not back yet must be as in `expected`.
    pub(super) fn undo(
        &self,
        epoch: u64,
        is_only_voter: bool,
        expected: &Positions,
    ) -> anyhow::Result<()> {
        self.check_epoch(epoch)?;
        let (mut index, store) = (self.index(), &self.site.ports().store);
        let changed = self.changed(&index);
        index.epochs.insert(epoch);
        let mut dbs = Vec::new();
        for (name, epochs) in &changed {
            // INV-DEPLOY-4. Each primary does the maintenance of the files.
            let is_own = is_only_voter
                || name.is_files()
                || epochs.iter().all(|it| index.epochs.contains(it));
            ensure!(is_own, "another primary may have written to {name} since");
            let (db, before) = (
                store.get_or_create(name)?,
                index.databases.get(name.as_str()),
            );
            // No database goes back unless all can.
            (before.map_or(Ok(()), |before| self.find_savepoint(name, before)))
                .and_then(|()| plan(&db, expected))
                .with_context(|| format!("{name} cannot go back"))?;
            let is_removed = db.published().page_count == 0;
            let is_needed = |it: &Private| is_removed || it.mode & 0o004 == 0;
            dbs.push((db, before.and_then(|it| it.rights).filter(is_needed)));
        }
        self.store(&index)?;
        let keeps = !index.is_repeat && self.has_room_to_keep();
        // INV-FILES-2: the files come before their rows.
        dbs.sort_by_key(|(db, _)| !db.name().is_files());
        for (db, rights) in dbs {
            // Each write would wait in vain, while the next primary waits for this node.
            self.check_epoch(epoch)?;
            let name = db.name();
            let (files, main) = (self.site.files.as_deref(), self.mount.join(name.as_str()));
            let undone = match files.filter(|files| name.is_files() && files.can_restore()) {
                Some(files) => undo_files(&db, files, keeps),
                None => rights
                    .map_or(Ok(()), |Private { mode, owner }| {
                        restrict(&main, mode, owner)
                    })
                    .with_context(|| format!("set the mode of {name}"))
                    .and_then(|()| self.undo_database(&db, epoch, expected, keeps)),
            };
            self.site.ledger.end_generation();
            let partly = || format!("{name} cannot be written, and the others may be back already");
            undone.with_context(partly)?;
            ensure!(
                !name.is_files() || store.await_own_files(None),
                "the files are not in place"
            );
            note_shortcut(&db, epoch);
        }
        tracing::warn!("the migration is undone; see `litefs lost list` on this node");
        Ok(())
    }

    /// Returns whether the entries of `litefs lost list` take less than the volume has free.
    /// Without that bound, many failed deploys would fill it.
    fn has_room_to_keep(&self) -> bool {
        let entries = diverged::list(&self.site.ports().data_dir.metas()).unwrap_or_default();
        let files = kept::list(&self.data);
        let lens = (entries.iter().map(|entry| entry.bytes)).chain(files.iter().map(|dir| dir.len));
        let has_room = free_len(&self.data).is_none_or(|free| lens.sum::<u64>() < free);
        if !has_room {
            tracing::warn!(
                "no room to keep what the migration has written; `litefs lost discard` makes room"
            );
        }
        has_room
    }

    /// Checks that the savepoint has a database as it was before the deploy.
    fn find_savepoint(&self, name: &DbName, before: &Before) -> anyhow::Result<()> {
        let (node, txid) = (&self.site.ports().node, Txid(before.txid));
        let savepoint = &node.hooks.savepoint;
        let is_there = || savepoint.pos_of(name).is_some_and(|pos| pos.txid == txid);
        if before.has_copy && !is_there() {
            let copy = self.path(COPIES).join(name.as_str());
            let added = savepoint.add_copy(&node.disk, name, txid, &copy);
            added.with_context(|| format!("read {}", copy.display()))?;
        }
        ensure!(is_there(), "its state before the migration was not kept");
        Ok(())
    }

    /// A commit of a later epoch would look like another primary's, and end all further tries.
    fn check_epoch(&self, epoch: u64) -> Result<(), NodeError> {
        match self.site.ports().primary_epoch() == Some(epoch) {
            true => Ok(()),
            false => Err(NodeError::NotPrimary { primary: None }),
        }
    }

    /// Takes one database back. Its writes are revoked meanwhile, as for a loan.
    fn undo_database(
        &self,
        db: &Arc<Db>,
        epoch: u64,
        expected: &Positions,
        keeps: bool,
    ) -> anyhow::Result<()> {
        let undone =
            (self.revoke(db, epoch)).and_then(|()| self.commit(db, epoch, expected, keeps));
        self.permit(epoch)?.reopen(db)?;
        undone
    }

    /// Waits for a permit. A lease that is being renewed comes back within the epoch.
    fn permit(&self, epoch: u64) -> anyhow::Result<Permit<'_>> {
        let mut wait = Wait::poll(REVOKE_TRY).within(BUSY_TIMEOUT);
        loop {
            if let Some(permit) = self.site.roles.permit_in(epoch) {
                return Ok(permit);
            }
            self.check_epoch(epoch)?;
            wait.block().context("this node has no lease")?;
        }
    }

    fn revoke(&self, db: &Db, epoch: u64) -> anyhow::Result<()> {
        let mut wait = Wait::poll(REVOKE_TRY).within(BUSY_TIMEOUT);
        loop {
            let permit = self.permit(epoch)?;
            let revoked = db.write_access().lend(REVOKE_TRY);
            drop(permit);
            match revoked {
                Err(DbError::Locked { .. }) if wait.block().is_ok() => {}
                revoked => return Ok(revoked?),
            }
        }
    }

    fn commit(
        &self,
        db: &Arc<Db>,
        epoch: u64,
        expected: &Positions,
        keeps: bool,
    ) -> anyhow::Result<()> {
        let (site, name) = (&self.site, db.name());
        if let Some(hidden) = db.hidden_pos() {
            decide(db, hidden)?;
        }
        let Some(undo) = plan(db, expected)? else {
            return Ok(());
        };
        if keeps && let Err(error) = save_undone(db) {
            // No client has seen that state, and the site must not stay down for it.
            tracing::warn!(db = %name, error = chain(&error), "cannot keep what the migration has written");
        }
        let prepared = undo.prepare(epoch)?;
        // Keep this lock until the commit is logged. A fenced node has reported its positions.
        let seen = site.ports().epochs.seen.read();
        ensure!(
            site.roles.writing_epoch_at(*seen) == Some(epoch),
            "this node has no lease"
        );
        let wait = site.ports().node.commit_wait_of(name);
        let end = prepared.commit(wait.is_some_and(|wait| wait.hides(name)))?;
        drop(seen);
        decide(db, end)
    }

    /// Ends the savepoint. The undone pages stay among the diverged transactions.
    pub(super) fn discard(&self, is_refused: bool) -> std::io::Result<()> {
        let node = &self.site.ports().node;
        if_found(fs::remove_file(self.path(INDEX)))?;
        *self.index.lock() = None;
        // After a refused undo, those are all that an operator without a backup has.
        if !is_refused {
            if_found(fs::remove_dir_all(self.path(COPIES)))?;
        }
        node.hooks.savepoint.clear(&*node.disk)
    }
}

/// Plans the way back of a database, unless it is back already.
fn plan(db: &Arc<Db>, expected: &Positions) -> anyhow::Result<Option<Undo>> {
    let undo = Undo::plan(db)?;
    let pos = (data::len(db) > 0).then(|| db.pos());
    ensure!(
        undo.is_none() || db.name().is_files() || pos.as_ref() == expected.get(db.name()),
        "another program has written to it since the migration"
    );
    Ok(undo)
}

/// Shows the last commit once a majority has it, where commits wait for that.
fn decide(db: &Db, last: Pos) -> anyhow::Result<()> {
    let has_majority = db.wait_for_majority(last) != Some(false);
    ensure!(has_majority, "no majority has its last commit");
    db.replica().decided(last, true, None)?;
    Ok(())
}

/// Takes the files back by ordinary changes, so that each node places them as it does any other.
fn undo_files(db: &Arc<Db>, files: &Files, keeps: bool) -> anyhow::Result<()> {
    let undo = Undo::plan(db)?;
    if let Some(former) = undo.as_ref().and_then(Undo::former) {
        let mut read = |to: &mut [u8], offset| former.read_at(to, offset);
        Past::read(former.file_len(), &mut read, |past| {
            litefs_files::undo_files(files, past, keeps)
        })?;
    }
    Ok(())
}
