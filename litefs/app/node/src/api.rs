//! Implements the node's side of the HTTP API.

use std::fs::{File, OpenOptions};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use litefs_ltx::{Pos, Txid};
use litefs_sqlite_format::header::DbHeader;
use rusqlite::backup::Backup;
use rusqlite::{Connection, ErrorCode, OpenFlags};
use tokio::sync::{broadcast, watch};

use super::backups::Backups;
use super::replacement::{keep_private, undo_point};
use super::sqlite_locks::{BUSY_TIMEOUT, busy_handler, step, wait_for_lock};
use litefs_api::{Event, Export, NodeInfo, PrimaryInfo};
use litefs_base::wait::Wait;
use litefs_base::{DbName, chain};
use litefs_cluster::ports::Ports;
use litefs_cluster::role::Roles;
use litefs_cluster::tasks::Elected;
use litefs_db::files::owner;
use litefs_db::{Db, OnPosition};
use litefs_rpc::{MetricKind, MetricsText, NodeError};
use litefs_stream::replicas::Replicas;

/// How long new contents may take until they are confirmed, beside a second for so many bytes.
const CONFIRMATION: Duration = Duration::from_secs(30);
const CONFIRMED_PER_SECOND: u64 = 1 << 20;

pub(super) struct Api {
    pub(super) ports: Arc<Ports>,
    pub(super) hostname: String,
    /// Whether this node may be elected; with a static lease, whether it is the primary.
    pub(super) is_candidate: bool,
    pub(super) mount: PathBuf,
    pub(super) replicas: Arc<Replicas>,
    pub(super) events: broadcast::Sender<Event>,
    pub(super) elected: Option<Arc<Elected>>,
    pub(super) roles: Arc<Roles>,
    pub(super) backups: Arc<Backups>,
    pub(super) deploys: Arc<litefs_deploy::node::Site>,
    pub(super) files: Option<Arc<litefs_files::Files>>,
    /// The address of the node that this one follows.
    pub(super) target: watch::Receiver<Option<String>>,
}

/// Creates the file of a new database with a mode and an owner, or else with those that suit its
/// directory. The owner must be the user of the programs, not the daemon.
pub(super) fn create_empty(
    target: &std::path::Path,
    known: Option<(u32, (u32, u32))>,
) -> std::io::Result<()> {
    let dir = target.parent().unwrap_or(target);
    let permissions = known.map_or_else(|| owner::for_new_database(dir), Ok)?;
    owner::create_dirs(dir, Some(permissions.1))?;
    owner::as_copy(&File::create(target)?, dir, Some(permissions))
}

impl Api {
    fn is_primary(&self) -> bool {
        self.ports.node.is_primary() && !self.ports.node.is_founding()
    }

    fn find(&self, name: &DbName) -> Result<Arc<Db>, NodeError> {
        let db = self.ports.store.get(name.as_str());
        db.filter(|db| db.published().page_count > 0)
            .ok_or_else(|| NodeError::NotFound(name.clone()))
    }

    /// Returns the epoch in which programs here may write, or refuses.
    pub(super) fn writing_epoch(&self) -> Result<u64, NodeError> {
        self.roles
            .writing_epoch()
            .ok_or_else(|| NodeError::NotPrimary {
                primary: self.ports.lag.primary_hostname(),
            })
    }

    /// Refuses an operator's write that the undo of a deploy could take back.
    pub(super) fn check_no_deploy(&self) -> Result<(), NodeError> {
        match self.deploys.ledger.own().stage {
            litefs_deploy::Stage::Deploying => Err(NodeError::conflict(
                "the primary is deploying a release",
                "do it again when `litefs status` shows the end of that",
            )),
            _ => Ok(()),
        }
    }

    /// Registers a database that is about to get new contents. Responses do not wait for these,
    /// unless a program opens it.
    pub(super) fn register_unseen(&self, name: &DbName) -> Result<Arc<Db>, NodeError> {
        let db = (self.ports.store.get_or_create(name)).map_err(|e| {
            NodeError::io(format!("create {name}"), std::io::Error::other(chain(&e)))
        })?;
        db.leave_out_of_marks();
        Ok(db)
    }

    /// Begins a wait that wakes whenever a commit may have been captured or confirmed.
    pub(super) fn wait_for_majority(&self) -> Wait<'_, 4> {
        let node = &self.ports.node;
        Wait::on([
            &node.hub.changed,
            &self.replicas.changed,
            &node.gates().news.changed,
            &node.hooks.role_changed,
        ])
    }

    /// Waits until new contents of `len` bytes are confirmed (INV-GATE-6). `txid` returns their
    /// transaction, once it is captured.
    pub(super) fn until_confirmed(
        &self,
        db: &Db,
        epoch: u64,
        len: u64,
        txid: impl Fn() -> Option<Txid>,
    ) -> Result<(), NodeError> {
        let patience = CONFIRMATION + Duration::from_secs(len / CONFIRMED_PER_SECOND);
        let (name, mut wait) = (db.name(), self.wait_for_majority().within(patience));
        loop {
            let is_confirmed = txid().is_some_and(|txid| db.confirmed() >= txid);
            // Check this afterwards: in a later epoch the TXID may be another commit's.
            if self.roles.writing_epoch() != Some(epoch) {
                return Err(NodeError::conflict(
                    format!("the primary changed before a majority had the new {name}"),
                    "check whether the cluster has it, and if not, do it again; writes that \
                     reached only this node are kept (litefs lost list)",
                ));
            }
            if is_confirmed {
                return Ok(());
            }
            if wait.block().is_err() {
                return Err(NodeError::conflict(
                    format!("the primary has the new {name}, but no majority after {patience:?}"),
                    "a failover can still undo it: see `litefs status` for the voters that lack it",
                ));
            }
        }
    }

    /// Copies a database over another in one transaction, and waits until that is confirmed.
    /// `when_locked` runs once no other writer can commit before that.
    pub(super) fn replace(
        &self,
        name: &DbName,
        from: &Connection,
        header: &DbHeader,
        epoch: u64,
        when_locked: &mut dyn FnMut() -> Result<(), NodeError>,
    ) -> Result<Pos, NodeError> {
        self.check_no_deploy()?;
        let db = self.write_over(name, from, header, epoch, when_locked)?;
        self.check_no_deploy()?;
        let at = db.published();
        let len = u64::from(at.page_count) * u64::from(at.page_size);
        self.until_confirmed(&db, epoch, len, || Some(at.pos.txid))?;
        self.deploys.note_replacement();
        Ok(at.pos)
    }

    /// Like [`replace`](Api::replace), but returns once the transaction is logged.
    pub(super) fn write_over(
        &self,
        name: &DbName,
        from: &Connection,
        header: &DbHeader,
        epoch: u64,
        when_locked: &mut dyn FnMut() -> Result<(), NodeError>,
    ) -> Result<Arc<Db>, NodeError> {
        let what = || format!("import {name}");
        let sqlite = |error| match sqlite_error(what(), error) {
            NodeError::Locked { .. } if self.ports.primary_epoch() != Some(epoch) => {
                let what = format!("the primary changed while it waited for the lock of {name}");
                NodeError::conflict(what, "try again")
            }
            error => error,
        };
        let io = |source| NodeError::io(what(), source);
        let target = self.mount.join(name.as_str());
        self.register_unseen(name)?;
        let existed = target.metadata().is_ok_and(|m| m.len() > 0);
        if !target.exists() {
            create_empty(&target, None).map_err(io)?;
        }
        // In a sticky directory, `O_CREAT` refuses another user's file even to root (fs/namei.c).
        let flags = rusqlite::OpenFlags::default() - rusqlite::OpenFlags::SQLITE_OPEN_CREATE;
        let mut to = Connection::open_with_flags(&target, flags).map_err(sqlite)?;
        let ports = self.ports.clone();
        let pause = move |deadline| {
            wait_for_lock(deadline)
                .in_role(ports.role_in(epoch))
                .block()
        };
        to.busy_handler(Some(busy_handler(BUSY_TIMEOUT, pause.clone())))
            .map_err(sqlite)?;
        let mut was_wal = false;
        if existed {
            let mode: String = to
                .query_row("PRAGMA journal_mode", [], |row| row.get(0))
                .map_err(sqlite)?;
            was_wal = mode == "wal";
            let size: u32 = to
                .query_row("PRAGMA page_size", [], |row| row.get(0))
                .map_err(sqlite)?;
            if size != header.page_size.get() {
                // No WAL can change it.
                to.query_row("PRAGMA journal_mode=delete", [], |_| Ok(()))
                    .map_err(sqlite)?;
            }
        }
        let copied = Backup::new(from, &mut to)
            .map_err(sqlite)
            .and_then(|backup| {
                // The first step takes the write lock, and keeps it (sqlite.org/c3ref/backup_finish.html).
                step(&backup, 0, &pause).map_err(sqlite)?;
                when_locked()?;
                step(&backup, -1, &pause).map_err(sqlite)
            });
        let is_wal = was_wal || header.is_wal() && copied.is_ok();
        let mode = is_wal.then(|| to.query_row("PRAGMA journal_mode=wal", [], |_| Ok(())));
        self.deploys.ledger.end_generation();
        copied?;
        mode.transpose().map_err(sqlite)?;
        drop(to);
        let db = self.find(name)?;
        db.primary()
            .capture_wal()
            .map_err(|e| NodeError::io(chain(&e), std::io::Error::other("capture")))?;
        Ok(db)
    }

    /// Writes the body of an import into a file, and checks it.
    fn receive(
        &self,
        name: &DbName,
        bytes: &mut dyn Read,
    ) -> Result<(Remove, Connection, DbHeader), NodeError> {
        check_name(name, &self.ports.node.dirs.files)?;
        let (path, mut file) = self.tmp()?;
        let remove = Remove(path.clone());
        let header = super::upload::receive(name, bytes, &mut file)?;
        let mut from = open_alone(name, &path, &header)?;
        let bad = |why: String| NodeError::BadDatabase {
            db: name.clone(),
            why,
        };
        let check: String = from
            .query_row("PRAGMA quick_check(1)", [], |row| row.get(0))
            .map_err(|e| bad(e.to_string()))?;
        if check != "ok" {
            return Err(bad(check));
        }
        if name.is_files() && litefs_files::Past::check(&mut from).is_err() {
            let (db, why) = (
                name.clone(),
                "this name is reserved for the table of replicated files",
            );
            return Err(NodeError::Reserved { db, why });
        }
        Ok((remove, from, header))
    }

    pub(super) fn tmp(&self) -> Result<(PathBuf, File), NodeError> {
        let tmp = self.ports.data_dir.tmp();
        let path = tmp.join(format!("{:016x}.db", rand::random::<u64>()));
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .open(&path);
        let file = file.map_err(|e| NodeError::io(format!("create {}", path.display()), e))?;
        Ok((path, file))
    }
}

const MAX_PART_LEN: usize = 255 - "-journal".len();

/// Refuses names under which no database would be found.
pub(super) fn check_name(name: &DbName, files: &Path) -> Result<(), NodeError> {
    let is_of = |suffix| name.as_str().ends_with(suffix);
    let why = if ["-wal", "-shm", "-journal"].into_iter().any(is_of) {
        "files with this suffix belong to another database"
    } else if is_of("-pos") || [".lag", ".primary"].contains(&name.as_str()) {
        "this name is reserved for a file that shows the state of replication"
    } else if name
        .as_str()
        .split('/')
        .any(|part| part.len() > MAX_PART_LEN)
    {
        "a part of it is longer than 247 bytes, and SQLite adds 8 for its journal"
    } else if litefs_db::files::paths::special_file_on(files, name.as_str().as_ref()).is_some() {
        "a link, a pipe or a device has this name, or a part of it"
    } else if files.join(name.as_str()).is_dir() {
        "it is a directory"
    } else {
        return Ok(());
    };
    let db = name.clone();
    Err(NodeError::Reserved { db, why })
}

/// Removes a file when dropped.
pub(super) struct Remove(pub(super) PathBuf);

impl Drop for Remove {
    fn drop(&mut self) {
        for suffix in ["", "-journal", "-wal", "-shm"] {
            let _ = std::fs::remove_file(litefs_base::files::with_suffix(&self.0, suffix));
        }
    }
}

fn sqlite_error(what: String, source: rusqlite::Error) -> NodeError {
    match source.sqlite_error_code() {
        Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => {
            NodeError::Locked { what, source }
        }
        _ => NodeError::io(what, std::io::Error::other(source)),
    }
}

/// Opens a database file that has no WAL beside it. A copy takes the journal mode of its
/// destination.
pub(super) fn open_alone(
    name: &DbName,
    path: &Path,
    header: &DbHeader,
) -> Result<Connection, NodeError> {
    if header.is_wal() {
        let file = OpenOptions::new().write(true).open(path);
        (file.and_then(|file| file.write_all_at(&[1, 1], 18)))
            .map_err(|source| NodeError::io(format!("import {name}"), source))?;
    }
    Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_ONLY)
        .map_err(|error| sqlite_error(format!("import {name}"), error))
}

/// Begins a read transaction, and returns the database header that it sees.
///
/// Returns no header if writers change it during each try. The export is a sound database then
/// too, with the counters that SQLite's backup gives it.
fn begin_reading(from: &Connection, db: &Db) -> rusqlite::Result<Option<Vec<u8>>> {
    const TRIES: usize = 8;
    let header = || db.files().header_bytes().ok().flatten();
    let mut before = header();
    for _ in 0..TRIES {
        from.execute_batch("BEGIN")?;
        from.query_row("PRAGMA schema_version", [], |_| Ok(()))?;
        let after = header();
        if after == before {
            return Ok(after);
        }
        from.execute_batch("ROLLBACK")?;
        before = after;
    }
    Ok(None)
}

/// Undoes what SQLite's backup changes in the header, so that the copy has the checksum of its
/// position. These fields say nothing about the other pages.
fn restore_header(copy: &File, header: &[u8]) -> std::io::Result<()> {
    // Change counter; schema cookie; version-valid-for number and SQLite version.
    for field in [24..28, 40..44, 92..100] {
        copy.write_all_at(&header[field.clone()], field.start as u64)?;
    }
    Ok(())
}

impl Api {
    /// Says who this node is. Does not block.
    pub(crate) fn info(&self) -> NodeInfo {
        let has_begun = self.ports.node.mount.start.is_open();
        let is_primary = has_begun && self.is_primary();
        let entries = self.ports.condition().entries.list();
        let mut links = entries.iter().filter(|it| it.name == crate::binds::LINK);
        NodeInfo {
            lacks_links: links.any(|it| it.phase != litefs_base::entries::Phase::Done),
            cluster_id: self.ports.cluster_id(),
            is_primary,
            candidate: self.is_candidate,
            path: self.mount.display().to_string(),
            primary: self
                .primary_hostname()
                .map(|hostname| PrimaryInfo { hostname }),
            ready: is_primary || has_begun && *self.ports.ready.borrow(),
            preloads: litefs_exec::preload::parent().is_some(),
            preload_parent: litefs_exec::preload::parent().map(PathBuf::from),
        }
    }

    /// Identity of this node, for the `Litefs-Id` header. Does not block.
    pub(crate) fn node_id(&self) -> u64 {
        self.ports.node.node_id
    }

    /// Host name of the primary, this node's own if it is. Does not block.
    pub(crate) fn primary_hostname(&self) -> Option<String> {
        if self.is_primary() {
            Some(self.hostname.clone())
        } else {
            self.ports.lag.primary_hostname()
        }
    }

    /// All databases and where they are.
    pub(crate) fn databases(&self) -> Vec<(DbName, Pos)> {
        self.ports.positions()
    }

    /// Returns the `count` databases with the newest commits.
    pub(crate) fn written_last(&self, count: usize) -> Vec<DbName> {
        let mut all = self.ports.store.all();
        all.sort_by_cached_key(|db| std::cmp::Reverse(db.published().timestamp_ms));
        all.iter().take(count).map(|db| db.name().clone()).collect()
    }

    /// Opens a consistent copy of a database.
    ///
    /// # Errors
    /// `NotFound`, `Io`.
    pub(crate) fn export(&self, name: &DbName) -> Result<Export, NodeError> {
        let db = self.find(name)?;
        let (path, file) = self.tmp()?;
        let remove = Remove(path.clone());
        let what = || format!("export {name}");
        let sqlite = |error| sqlite_error(what(), error);
        let from = Connection::open_with_flags(
            &db.paths().mounted,
            OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX,
        )
        .map_err(sqlite)?;
        from.busy_timeout(BUSY_TIMEOUT).map_err(sqlite)?;
        let mut to = Connection::open(&path).map_err(sqlite)?;
        to.pragma_update(None, "synchronous", "off")
            .map_err(sqlite)?;
        let header = begin_reading(&from, &db).map_err(sqlite)?;
        let pause = |deadline| wait_for_lock(deadline).block();
        (Backup::new(&from, &mut to).and_then(|backup| step(&backup, -1, pause)))
            .map_err(sqlite)?;
        drop(to);
        drop(remove);
        let len = header
            .map_or(Ok(()), |header| restore_header(&file, &header))
            .and_then(|()| file.metadata())
            .map_err(|source| NodeError::io(what(), source))?
            .len();
        self.ports.data_dir.note_export();
        Ok(Export {
            len: Some(len),
            mode: db
                .files()
                .permissions(db.published())
                .map(|permissions| permissions.mode),
            bytes: Box::new(file),
        })
    }

    /// Address of the primary's API, if that is another node and known. Does not block.
    pub(crate) fn primary_url(&self) -> Option<String> {
        self.target.borrow().clone().filter(|_| !self.is_primary())
    }

    /// Replaces a database, as one transaction, by the bytes of a SQLite file.
    ///
    /// # Errors
    /// `NotPrimary`, `BadDatabase`, `Io`; the database is as it was then.
    pub(crate) fn import(&self, name: &DbName, bytes: &mut dyn Read) -> Result<Pos, NodeError> {
        let epoch = self.writing_epoch()?;
        let (_remove, from, header) = self.receive(name, bytes)?;
        self.replace(name, &from, &header, epoch, &mut || Ok(()))
    }

    /// Imports a state from another cluster's backup. Also returns the TXID that undoes this, if
    /// the cluster's own backup has it.
    ///
    /// # Errors
    /// As [`import`](Api::import).
    pub(crate) fn import_restored(
        &self,
        name: &DbName,
        bytes: &mut dyn Read,
        private: Option<litefs_backup::Private>,
    ) -> Result<(Pos, Option<Txid>), NodeError> {
        let (epoch, mut undo) = (self.writing_epoch()?, None);
        let (_remove, from, header) = self.receive(name, bytes)?;
        if let Some(files) = super::restored_files::in_use(self, name) {
            let mut past = litefs_files::Past::new(from);
            return super::restored_files::restore(self, files, false, &mut |work| work(&mut past));
        }
        keep_private(self, name, private)?;
        let pos = self.replace(name, &from, &header, epoch, &mut || {
            // This way in must also work for a cluster whose own backup does not.
            undo = undo_point(self, name).ok().flatten();
            Ok(())
        })?;
        Ok((pos, undo))
    }

    /// Subscribes to what happens. Does not block.
    pub(crate) fn events(&self) -> broadcast::Receiver<Event> {
        self.events.subscribe()
    }

    /// Adds the node's own metrics to those of the router (`litefs_is_primary`, `litefs_db_count`,
    /// `litefs_db_txid`, `litefs_subscriber_count` and what replicas acknowledged).
    pub(crate) fn metrics(&self, text: &mut MetricsText) {
        let is_witness = self.elected.iter().any(|e| e.election.is_witness());
        let lag = self.ports.lag.ms(self.is_primary() || is_witness) as f64 / 1000.0;
        let help = "How far behind the primary this node is.";
        text.single("litefs_lag_seconds", MetricKind::Gauge, help, lag);
        super::metrics::add(&self.ports.store, text);
        super::metrics::add_condition(self.ports.condition(), text);
        super::metrics::add_traces(text);
        super::diverged::metrics(&self.ports.store, text);
        self.backups.metrics(text);
        #[expect(clippy::cast_precision_loss, reason = "a small count")]
        let connected = self.replicas.connected_count() as f64;
        text.single(
            "litefs_http_stream_count",
            MetricKind::Gauge,
            "Replicas that follow this node.",
            connected,
        );
        text.count(
            "litefs_role_changes_total",
            "Times that this node became the primary or stopped being the primary.",
            self.ports.primary.borrow().change_count,
        );
        #[expect(clippy::cast_precision_loss, reason = "Prometheus knows only f64")]
        let epoch = self.ports.primary.borrow().newest_epoch as f64;
        let help = "Newest epoch that this node has seen.";
        text.single("litefs_epoch", MetricKind::Gauge, help, epoch);
        if let Some(elected) = &self.elected {
            elected.metrics(text);
        }
    }
}

/// Sends an event for every change of the primary.
pub(super) async fn publish_roles(
    ports: Arc<Ports>,
    events: broadcast::Sender<Event>,
    hostname: String,
) {
    let mut roles = ports.primary.subscribe();
    let mut last = roles.borrow_and_update().clone();
    while roles.changed().await.is_ok() {
        let now = roles.borrow_and_update().clone();
        // An event may have no listeners.
        if now.newest_epoch != last.newest_epoch {
            let epoch = now.newest_epoch;
            let _ = events.send(Event::EpochChange { epoch });
        }
        let is_primary = now.here_in.is_some();
        if (is_primary, &now.followed) != (last.here_in.is_some(), &last.followed) {
            let _ = events.send(Event::PrimaryChange {
                is_primary,
                hostname: match is_primary {
                    true => Some(hostname.clone()),
                    false => now.followed.clone(),
                },
            });
        }
        last = now;
    }
}

/// Returns the hook that sends an event for each new position of a database.
pub(super) fn tx_events(events: broadcast::Sender<Event>) -> OnPosition {
    Box::new(move |name, at| {
        // An event may have no listeners.
        let _ = events.send(Event::Tx {
            db: name.clone(),
            pos: at.pos,
            page_size: at.page_size,
            commit: at.page_count,
            timestamp_ms: at.timestamp_ms,
        });
    })
}
