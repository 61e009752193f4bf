//! Implements the routes of backups: uploads on request, restores into the cluster, and branches.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use axum::http::StatusCode;
use litefs_backup::store::Files;
use litefs_backup::{Catalog, Error, Lineage, Pace, PartialFile, Plan, State, Target, show_time};
use litefs_sqlite_format::header::{DB_HEADER_LEN, DbHeader};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::api::{Api, Remove, check_name, open_alone};
use super::backups::private;
use super::replacement::{LOCKED_UPLOAD, keep_private, undo_point};
use super::restored_files;
use litefs_api::backup::{BackedUp, BackedUpDb, Copied, Wanted};
use litefs_base::files::with_suffix;
use litefs_base::timeouts::UPLOAD_PATIENCE;
use litefs_base::{DbName, chain};
use litefs_db::files::owner;
use litefs_db::log::RecordMeta;
use litefs_db::{Db, copy_state};
use litefs_mount::watcher::Watcher;
use litefs_net::Dialer;
use litefs_rpc::NodeError;

pub(super) struct Restores {
    pub(super) api: Arc<Api>,
    pub(super) watcher: Arc<Watcher>,
}

/// A request has failed in the backup, or on the node.
#[derive(Debug, thiserror::Error)]
pub(super) enum RestoreError {
    #[error(transparent)]
    Backup(#[from] Error),
    #[error(transparent)]
    Node(#[from] NodeError),
}

impl From<RestoreError> for NodeError {
    fn from(error: RestoreError) -> NodeError {
        let status = match error {
            RestoreError::Node(error) => return error,
            RestoreError::Backup(Error::Missing(_)) => StatusCode::NOT_FOUND,
            RestoreError::Backup(Error::Store(_) | Error::Superseded) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            RestoreError::Backup(_) => StatusCode::CONFLICT,
        };
        let what = error.to_string();
        NodeError::Backup { status, what }
    }
}

/// What a copy is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Restore,
    Branch,
}

/// A file in the data directory with one state of a database.
struct Copy {
    path: Remove,
    file: File,
    state: State,
    source: &'static str,
    is_diverged: bool,
    /// The permissions of its database, if that is private.
    private: Option<litefs_backup::Private>,
    /// The mode and the owner that its database has now, or had last.
    current: Option<(u32, (u32, u32))>,
}

impl Copy {
    fn describe(&self) -> Copied {
        Copied {
            txid: self.state.pos.txid.to_string(),
            timestamp: show_time(self.state.time_ms),
            bytes: self.state.file_len(),
            source: self.source.to_owned(),
            is_diverged: self.is_diverged,
            undo_txid: None,
            left_files: false,
        }
    }
}

/// Refuses a copy that would leave the programs no room. `count` is how often it is on the disk.
fn check_room(file: &File, len: u64, count: u64) -> Result<(), NodeError> {
    let disk =
        rustix::fs::fstatvfs(file).map_err(|e| NodeError::io("read the free space", e.into()))?;
    let (free, needed) = (disk.f_bavail.saturating_mul(disk.f_frsize), len * count);
    match disk.f_blocks == 0 || needed + needed / 16 <= free {
        true => Ok(()),
        false => Err(NodeError::conflict(
            format!("this needs {needed} bytes in the primary's data.dir, which has {free} free"),
            "enlarge the volume, or restore into a file elsewhere with `litefs restore -o`",
        )),
    }
}

impl Restores {
    fn database(&self, name: &DbName) -> Option<Arc<Db>> {
        let db = self.api.ports.store.get(name.as_str());
        db.filter(|db| db.published().page_count > 0)
    }

    /// Makes a file of a state, from the log if that reaches it and else from the backup.
    fn copy(&self, name: &DbName, wanted: Wanted, purpose: Purpose) -> Result<Copy, RestoreError> {
        let (path, file) = self.api.tmp()?;
        let (path, backups) = (Remove(path), &self.api.backups);
        let count = if purpose == Purpose::Restore { 2 } else { 1 };
        let (db, destination) = (self.database(name), backups.destination());
        let from_log = match wanted.target {
            _ if wanted.history.is_some() => Ok(None),
            // The log knows nothing of the commits that the cluster has lost.
            Target::Time(_) if self.lineage(name)?.has_forked => Ok(None),
            target => self.copy_from_log(name, target, &file, count),
        };
        let from_log = match from_log {
            Err(RestoreError::Backup(error)) if destination.is_ok() => {
                tracing::warn!(db = %name, %error, "the state is taken from the backup instead");
                None
            }
            found => found?,
        };
        let mut private = db.as_deref().and_then(private);
        let current = (db.as_deref()).and_then(|db| db.files().permissions(db.published()));
        let mut current = current.map(|it| (it.mode, it.owner));
        let (state, source, is_diverged) = match (from_log, destination) {
            (Some(state), _) => (state, "log", false),
            (None, Err(_)) if db.is_none() => return Err(NodeError::NotFound(name.clone()).into()),
            (None, Err(error)) => {
                let why = format!("the log of {name} does not reach that state, and {error}");
                return Err(Error::NotKept(why).into());
            }
            (None, Ok(destination)) => {
                let files = &**destination.store()?;
                let plan = match (self.plan(files, name, wanted)?, purpose) {
                    (plan, Purpose::Restore) => plan.undiverged()?,
                    (plan, Purpose::Branch) => plan,
                };
                if db.is_none() {
                    private = litefs_backup::private(files, name.as_str(), plan.state.pos.txid)?;
                    current = self
                        .lineage(name)?
                        .permissions
                        .map(|it| (it.mode, it.owner));
                }
                file.set_len(0)
                    .map_err(|error| NodeError::io("empty a file", error))?;
                check_room(&file, plan.state.file_len(), count)?;
                let out = PartialFile::open(&path.0)?;
                let restored = out.fill(files, &plan, Pace::MODEST, &mut |_| {});
                let state = restored.inspect_err(|_| out.remove())?.state;
                (state, "backup", plan.diverged.is_some())
            }
        };
        let is_past = |db: Arc<Db>| wanted.target != Target::Newest && db.pos() != state.pos;
        if private.is_none() && (source == "backup" || db.is_some_and(is_past)) {
            private = self.lineage(name)?.was_private(state.pos.txid);
        }
        Ok(Copy {
            path,
            file,
            state,
            source,
            is_diverged,
            private,
            current,
        })
    }

    /// Returns what the backup knows of a database's past. Without that, a past state could be of
    /// another history than the one that clients saw, or become readable for other users.
    fn lineage(&self, name: &DbName) -> Result<Lineage, NodeError> {
        let (backups, name) = (&self.api.backups, name.as_str());
        let Ok(destination) = backups.destination() else {
            return Ok(Lineage::default());
        };
        let known = backups.writer().ok().and_then(|it| it.lineage(name));
        let read = || Lineage::read(&**destination.store()?, name);
        known.map_or_else(read, Ok).map_err(|error| {
            NodeError::conflict(
                format!("this primary has not read its backup yet, which knows more of the past of {name} than the log: {error}"),
                "mend the store. To go by the log alone, restart the primary without the section `backup`",
            )
        })
    }

    /// Finds a state in the backup. It may be there although the newest commits cannot be uploaded.
    fn plan(&self, files: &dyn Files, name: &DbName, wanted: Wanted) -> Result<Plan, Error> {
        let Wanted { target, history } = wanted;
        let (name, until) = (name.as_str(), Instant::now() + LOCKED_UPLOAD);
        let uploaded = (self.api.backups.writer()).and_then(|it| it.upload(Some(name), until));
        let plan = Catalog::of_history(files, name, history)?.plan(target);
        match (plan, uploaded) {
            (plan, _) if history.is_some() => plan?.existing(),
            (Ok(plan), Err(error)) if plan.is_last && !matches!(target, Target::Txid(_)) => {
                Err(error)
            }
            (Err(_), Err(error)) => Err(error),
            (plan, _) => plan?.existing(),
        }
    }

    fn copy_from_log(
        &self,
        name: &DbName,
        target: Target,
        file: &File,
        count: u64,
    ) -> Result<Option<State>, RestoreError> {
        let is_too_old =
            |db: &Arc<Db>| matches!(target, Target::Txid(txid) if txid < db.log().base());
        let Some(db) = self.database(name).filter(|db| !is_too_old(db)) else {
            return Ok(None);
        };
        let epoch = self.api.ports.node.epoch();
        let at = db.published();
        check_room(
            file,
            u64::from(at.page_count) * u64::from(at.page_size),
            count,
        )?;
        let found = copy_state(&db, file, &|meta| State::from(meta).is_upto(target));
        let Some((found, next)) = found.map_err(|error| Error::Local(chain(&error)))? else {
            return Ok(None);
        };
        // A compacted record has no epoch. It hides states that the backup has.
        let is_compacted = |next: RecordMeta| next.epoch == 0 && next.min_txid < next.max_txid;
        let is_exact = match target {
            Target::Txid(txid) => found.max_txid == txid,
            _ => !next.is_some_and(is_compacted) || self.api.backups.destination().is_err(),
        };
        let is_confirmed = || {
            db.capture_and_confirm()
                .is_ok_and(|txid| txid >= found.max_txid)
        };
        let wait = self.api.wait_for_majority().within(LOCKED_UPLOAD);
        if is_exact
            && wait
                .in_role(self.api.ports.role_in(epoch))
                .block_until(is_confirmed)
                .is_err()
        {
            return Err(
                NodeError::NotReady(format!("no majority has the last commit of {name}")).into(),
            );
        }
        Ok(is_exact.then(|| (&found).into()))
    }

    /// Reads the files that differ straight from the backup.
    fn restore_files(
        &self,
        files: &litefs_files::Files,
        name: &DbName,
        wanted: Wanted,
    ) -> Result<Copied, RestoreError> {
        let destination = self.api.backups.destination()?;
        let store = &**destination.store()?;
        let plan = self.plan(store, name, wanted)?.undiverged()?;
        let (mut pages, state) = (
            litefs_backup::Pages::open(store, &plan, Pace::MODEST)?,
            plan.state,
        );
        let mut read = |out: &mut [u8], at| pages.read_at(out, at).map_err(std::io::Error::other);
        let (pos, undo) = restored_files::restore(&self.api, files, true, &mut |work| {
            litefs_files::Past::read(state.file_len(), &mut read, work)
        })?;
        if wanted.history.is_some() {
            self.accept(name, wanted.history);
        }
        let undo_txid = undo.map(|txid| txid.to_string());
        tracing::info!(db = %name, state = %state.pos.txid, before = undo_txid, %pos, "restored");
        Ok(Copied {
            txid: state.pos.txid.to_string(),
            timestamp: show_time(state.time_ms),
            bytes: state.file_len(),
            source: "backup".to_owned(),
            is_diverged: plan.diverged.is_some(),
            undo_txid,
            left_files: false,
        })
    }

    /// Gives a copy its name in the mount, unless the name is taken.
    fn place(&self, copy: &Copy, new: &DbName) -> std::io::Result<()> {
        let node = &self.api.ports.node;
        let main = node.dirs.files.join(new.as_str());
        let dir = main.parent().unwrap_or(&main);
        let known = copy.private.map(|it| (it.mode, it.owner)).or(copy.current);
        let permissions = known.map_or_else(|| owner::for_new_database(dir), Ok)?;
        owner::create_dirs(dir, Some(permissions.1))?;
        owner::as_copy(&copy.file, dir, Some(permissions))?;
        copy.file.sync_all()?;
        renameat_with(CWD, &copy.path.0, CWD, &main, RenameFlags::NOREPLACE)?;
        (Path::new(new.as_str()).ancestors()).for_each(|path| node.invalidate_name(path));
        File::open(dir)?.sync_all()
    }

    /// Ends the problem that the cluster is behind its backup, after a restore of what it lacked.
    fn accept(&self, name: &DbName, history: Option<u32>) {
        let (only, until) = (Some(name.as_str()), Instant::now() + UPLOAD_PATIENCE);
        let accepted = self.api.backups.writer().and_then(|writer| {
            writer.upload(only, until)?;
            writer.accept(only, history, until)
        });
        if let Err(error) = accepted {
            tracing::warn!(db = %name, %error, "the backup has yet to get the restored state");
        }
    }

    fn only<'a>(&self, name: Option<&'a DbName>) -> Result<Option<&'a str>, RestoreError> {
        self.api.writing_epoch()?;
        let (destination, store) = (self.api.backups.destination()?, &self.api.ports.store);
        match name {
            Some(name) if store.get(name.as_str()).is_none() && store.ended(name).is_none() => {
                Err(NodeError::NotFound(name.clone()).into())
            }
            Some(name) if !destination.takes(name) => {
                Err(Error::Refused(format!("backup.databases leaves {name} out")).into())
            }
            name => Ok(name.map(DbName::as_str)),
        }
    }

    /// Returns the address of the primary if that is another node, and the way to it. Does not
    /// block.
    pub(crate) fn primary_elsewhere(&self) -> Option<(String, Dialer)> {
        Some((self.api.primary_url()?, self.api.ports.dialer.clone()))
    }

    /// Returns the URL and the files of the backup.
    ///
    /// # Errors
    /// There is no backup.
    pub(crate) fn files(&self) -> Result<(String, Arc<dyn Files>), RestoreError> {
        let destination = self.api.backups.destination()?;
        Ok((destination.url(), destination.store()?.clone()))
    }

    /// Uploads one database or all.
    ///
    /// # Errors
    /// The upload fails.
    pub(crate) fn upload(
        &self,
        name: Option<&DbName>,
        takes_over: bool,
    ) -> Result<BackedUp, RestoreError> {
        let (only, until) = (self.only(name)?, Instant::now() + UPLOAD_PATIENCE);
        let captured = self.api.backups.capture(only, until);
        let uploaded = self.api.backups.writer()?.flush(only, takes_over, until)?;
        captured?;
        let databases = Vec::from_iter(uploaded.into_iter().map(|(name, pos)| BackedUpDb {
            name,
            pos: Some(pos.to_string()),
            error: None,
        }));
        Ok(BackedUp { databases })
    }

    /// Uploads and restores one database or all, and compares checksums.
    ///
    /// # Errors
    /// The upload fails.
    pub(crate) fn verify(&self, name: Option<&DbName>) -> Result<BackedUp, RestoreError> {
        let (only, until) = (self.only(name)?, Instant::now() + UPLOAD_PATIENCE);
        let verdicts = self.api.backups.writer()?.verify(only, until)?;
        let databases = Vec::from_iter(verdicts.into_iter().map(|(name, result)| BackedUpDb {
            name,
            pos: result.as_ref().ok().map(|state| state.pos.to_string()),
            error: result.err().map(|error| error.to_string()),
        }));
        Ok(BackedUp { databases })
    }

    /// Replaces a database by one of its states, in one transaction.
    ///
    /// # Errors
    /// The state is not kept, or the database cannot be written. Nothing has changed then.
    pub(crate) fn restore(&self, name: &DbName, wanted: Wanted) -> Result<Copied, RestoreError> {
        let epoch = self.api.writing_epoch()?;
        check_name(name, &self.api.ports.node.dirs.files)?;
        if self.database(name).is_some() {
            // The state that is replaced must be in the backup, so that the restore can be undone.
            self.upload(Some(name), false).map_err(|error| {
                let what = format!("the present state must be backed up first, and {error}");
                NodeError::conflict(
                    what,
                    "with --from URL, the restore works without that, and cannot be undone",
                )
            })?;
        }
        if let Some(files) = restored_files::in_use(&self.api, name) {
            return self.restore_files(files, name, wanted);
        }
        let copy = self.copy(name, wanted, Purpose::Restore)?;
        let mut head = [0; DB_HEADER_LEN];
        let header =
            (copy.file.read_exact_at(&mut head, 0).ok()).and_then(|()| DbHeader::parse(&head));
        let header =
            header.ok_or_else(|| Error::NotKept(format!("that state of {name} is no database")))?;
        let mut undo = None;
        let mut save_present = || {
            undo = undo_point(&self.api, name).map_err(RestoreError::Backup)?;
            Ok(())
        };
        let store = &self.api.ports.store;
        let is_new = store.get(name.as_str()).is_none() && store.ended(name).is_none();
        let from = open_alone(name, &copy.path.0, &header)?;
        keep_private(&self.api, name, copy.private)?;
        // A removed database returns to its user.
        let target = self.api.mount.join(name.as_str());
        if !name.is_files() && !target.exists() {
            super::api::create_empty(&target, copy.current)
                .map_err(|error| NodeError::io(format!("create {name}"), error))?;
        }
        let pos = (self.api).replace(name, &from, &header, epoch, &mut save_present)?;
        if name.is_files() {
            restored_files::await_placing(&self.api, pos.txid);
        }
        if is_new || wanted.history.is_some() {
            self.accept(name, wanted.history);
        }
        let undo_txid = undo.map(|txid| txid.to_string());
        tracing::info!(db = %name, state = %copy.state.pos.txid, before = undo_txid, %pos, "restored");
        Ok(Copied {
            undo_txid,
            left_files: !name.is_files() && store.get(DbName::files().as_str()).is_some(),
            ..copy.describe()
        })
    }

    /// Makes a new database of a state.
    ///
    /// # Errors
    /// The state is not kept, or the name is taken.
    pub(crate) fn branch(
        &self,
        name: &DbName,
        new: &DbName,
        wanted: Wanted,
    ) -> Result<Copied, RestoreError> {
        let (epoch, node) = (self.api.writing_epoch()?, &self.api.ports.node);
        check_name(new, &node.dirs.files)?;
        let main = node.dirs.files.join(new.as_str());
        let files = ["", "-wal", "-shm", "-journal"].map(|suffix| with_suffix(&main, suffix));
        if let Some(taken) = files
            .iter()
            .find_map(|path| path.file_name().filter(|_| path.exists()))
        {
            let what = format!("{} exists already", taken.display());
            return Err(
                NodeError::conflict(what, "choose another name, or remove it first").into(),
            );
        }
        let copy = self.copy(name, wanted, Purpose::Branch)?;
        if self.api.writing_epoch().ok() != Some(epoch) || !node.takes_writes() {
            let what = format!("the primary changed while it made {new}");
            return Err(NodeError::conflict(what, "try again").into());
        }
        let db = self.api.register_unseen(new)?;
        self.place(&copy, new)
            .map_err(|error| NodeError::io(format!("create {new}"), error))?;
        self.watcher.look_below(Path::new(new.as_str()));
        let captured = || Some(db.published()).filter(|at| at.page_count > 0);
        let txid = || captured().map(|at| at.pos.txid);
        (self.api).until_confirmed(&db, epoch, copy.state.file_len(), txid)?;
        Ok(copy.describe())
    }
}
