//! Recovers a database when the daemon starts, before the mount, from any state.
//!
//! | state | action |
//! |---|---|
//! | the page cache survived (a clean stop, or only the daemon died) | trust log and checksums; capture the WAL's tail |
//! | power was lost: pages, WAL and log may each be older or newer | read and compare every page |
//! | the files are older than the log, or have damaged pages | restore those pages from the log |
//! | on the primary, the files are newer, or the log lacks the pages that differ | capture the state that SQLite shows as one transaction |
//! | the same on a replica | report the state; the primary sends a delta snapshot |
//! | a marker shows that restoring was interrupted | restore again |
//! | a hot journal | roll it back, as SQLite would at its next open |
//! | a hot journal whose super-journal is gone | only remove it: the transaction has committed |
//! | the node died as a replica and is now the primary | restore from the log, which a replica writes first |
//! | the file was changed after a clean stop | capture it as one transaction |
//! | the end of the log is damaged | continue from the page checksums, or skip TXIDs; then as above |
//!
//! A commit does not wait for a sync of the log, so the log may be behind after a power cut.
//! Recovery finds the newer side like this:
//! - In WAL mode it compares salts. SQLite increments the first salt at each reset, and syncs it.
//! - In a rollback mode it compares the change counter, which every transaction increments.
//! - If the WAL is gone, or the end of the log names no WAL, the file is older if the log contains
//!   its state. This is safe because the log is synced before a WAL is removed or truncated.
//!
//! Recovery never stops the node from starting. A database that cannot be opened fails alone.

pub(super) mod adopted;
pub(super) mod heal;
pub(super) mod rollback;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ltx::{Decoder, PageSize, Pgno, Pos};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sqlite_format::header::DbHeader;

use super::capture::commit::KEEP_BUFFER;
use super::capture::full_scan::cursor_of;
use super::capture::stand_in::{Found, StandIn};
use super::files::view::View;
use super::log::{Finding, Log, Older, ReadAfter, WalCursor};
use super::page_checksums::{Loaded, PageChecksums, Unusable};
use super::recovery::rollback::Rollback;
use super::{Db, DbError, DbPaths, Gate, Inner, NodeContext, Published, Stamp, Trust, steps};
use crate::base::DbName;
use crate::base::disk::crash_point;

/// What is kept with the page checksums.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Extra {
    cursor: Option<[u32; 5]>,
    stamp: Option<(u64, i64, i64, u64)>,
    page_count: u32,
    page_size: u32,
    /// The database, should the file with its name be damaged.
    #[serde(default)]
    name: String,
    /// The database file as a clean end left it.
    #[serde(default)]
    end: Option<(u64, i64, i64, u64)>,
}

/// How the files compare with the log's end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Age {
    Older,
    Same,
    Newer,
    /// Only one of WAL and log's end says which WAL it is about: the WAL never reached the disk, or it was removed when
    /// all of it was in the file, or damage left the log without its segments (an LTX file does not tell). The log is
    /// synced before a removal, so a file that is a state of the log's past is older, and any other is not.
    OlderIfInLog,
}

/// A WAL that was removed begins anew with random salts; one that was reset so often since is taken for such.
const MAX_RESETS: i32 = 1 << 12;

/// More transactions than a log ever lost by damage to its end.
const NUMBERS_LEFT_OUT: u64 = 1 << 20;

impl Db {
    /// Opens a database.
    ///
    /// # Errors
    /// Disk, log.
    pub fn open(
        node: Arc<NodeContext>,
        name: DbName,
        meta: PathBuf,
        trust: Trust,
    ) -> Result<Db, DbError> {
        let paths = DbPaths::new(
            &node.dirs.files,
            &node.dirs.mount,
            meta,
            name.as_str().as_ref(),
        );
        super::files::dirs::refuse_special_files(&node.dirs.files, &paths.relative)?;
        std::fs::create_dir_all(&paths.meta)
            .map_err(DbError::io("create directory", &paths.meta))?;
        let (log, opened) =
            Log::open(node.disk.clone(), &paths.meta, node.log_options).map_err(|source| {
                DbError::Log {
                    db: name.to_string(),
                    source,
                }
            })?;
        // On a replica it is made for what is about to come: files that have its names are not its
        // own.
        let is_found_now = trust == Trust::Running;
        let mut trust = trust;
        let mut is_damaged = false;
        let mut is_end_lost = false;
        let mut went_with_power = false;
        for finding in &opened.findings {
            match finding {
                Finding::TornTail { .. } => {
                    tracing::info!(db = %name, ?finding, "log ended in the middle of a write")
                }
                Finding::Damaged { .. } | Finding::Unreachable { .. }
                    if trust == Trust::Nothing =>
                {
                    // Pages that were not synced reach the disk in any order.
                    went_with_power = true;
                    tracing::warn!(db = %name, ?finding, "power was lost and the log is damaged; the damaged files are kept aside, and all pages are compared");
                }
                Finding::Damaged { path, kept, .. } | Finding::Unreachable { path, kept } => {
                    is_damaged = true;
                    is_end_lost |= was_at_the_end(path, kept, opened.end.map(|end| end.max_txid));
                    tracing::error!(
                        db = %name, path = %path.display(), kept = %kept.display(), ?finding,
                        "log is damaged: all pages are compared, and replicas get a snapshot if \
                         they need one; the damaged files are kept aside, remove them once you do \
                         not need them"
                    );
                }
                _ => tracing::debug!(db = %name, ?finding, "log"),
            }
        }
        if is_damaged {
            trust = Trust::Nothing;
        }
        let loaded = match PageChecksums::load(&*node.disk, &paths.meta) {
            Ok(loaded) => Some(loaded),
            Err(Unusable::Missing) => None,
            Err(why) if trust == Trust::Nothing => {
                tracing::info!(db = %name, %why, "power was lost while page checksums were written: all pages are read");
                None
            }
            Err(why) => {
                tracing::error!(
                    db = %name, path = %paths.meta.join("page-checksums.*").display(), %why,
                    "page checksums are damaged: they are rebuilt from all pages"
                );
                None
            }
        };
        let db = Db {
            log,
            is_primary: std::sync::atomic::AtomicBool::new(node.takes_writes()),
            borrowed_in: std::sync::atomic::AtomicU64::new(0),
            is_lent: std::sync::atomic::AtomicBool::new(false),
            is_cutting_off: std::sync::atomic::AtomicBool::new(false),
            revoking: parking_lot::RwLock::default(),
            cut_off_at: Mutex::default(),
            removed: Mutex::default(),
            opened_ms: crate::base::clock::wall_ms(),
            is_closed: std::sync::atomic::AtomicBool::new(false),
            inner: Mutex::new(Inner {
                page_size: None,
                page_count: 0,
                checksums: PageChecksums::new(PageSize::DEFAULT),
                pos: Pos::ZERO,
                cursor: None,
                round_end: None,
                round_begin: super::capture::wal_round::round_in(&paths.wal),
                index_change: None,
                wal: None,
                has_page_sums: None,
                stamp: None,
                replica_wal: None,
                synced: None,
                encoded: Vec::new(),
                frames: Vec::new(),
                trouble: None,
                is_replaced: false,
                is_provisional: false,
                stand_in: None,
                unseen: None,
                ahead: None,
                in_doubt: None,
                hidden: None,
                held: None,
            }),
            published: Mutex::new(Published::default()),
            activity: super::Activity::default(),
            gate: Mutex::new(Gate::default()),
            mounted_index: parking_lot::Mutex::default(),
            journal_writers: parking_lot::Mutex::default(),
            index_users: std::sync::atomic::AtomicU32::new(0),
            captured_bytes: std::sync::atomic::AtomicU64::new(0),
            captured_at_upkeep: std::sync::atomic::AtomicU64::new(0),
            unwritten: Mutex::new(None),
            durable: Mutex::new(Pos::ZERO),
            is_hiding_noted: std::sync::atomic::AtomicBool::new(false),
            hidden_at_start: std::sync::OnceLock::new(),
            pins: Mutex::new(Vec::new()),
            name,
            paths,
            node,
        };
        let is_hiding = db.hiding_mark().exists();
        db.is_hiding_noted.store(is_hiding, Ordering::Release);
        {
            let mut inner = db.lock();
            let loaded = loaded.map(|table| {
                let extra: Extra = serde_json::from_slice(&table.extra).unwrap_or_default();
                (table, extra)
            });
            if is_end_lost && let Some((table, extra)) = &loaded {
                db.go_on_from_table(table, extra)?;
            }
            let end_stamp = loaded.as_ref().and_then(|(_, extra)| extra.end);
            let is_known = db.restore_checksums(&mut inner, loaded)?;
            if !is_known {
                trust = Trust::Nothing;
            }
            if is_end_lost && db.is_writable() {
                db.leave_numbers_out(&mut inner)?;
            }
            db.finish_replacing(&inner)?;
            db.clean_lost()?;
            if db.is_writable() || !db.is_giving_way() {
                db.end_giving_way()?;
            }
            let mut journal = Rollback::None;
            if !is_found_now && (db.is_writable() || db.log.end().is_some()) {
                journal = db.roll_back_journal()?;
            }
            let is_lent = db.is_writable() && db.lent_mark().exists();
            let is_healing = db.healing_mark().exists() || is_lent;
            if is_healing {
                trust = Trust::Nothing;
            }
            inner.is_replaced = db.replaced_mark().exists();
            if inner.is_replaced {
                trust = Trust::Nothing;
            }
            if is_found_now {
                // A journal may be that of a transaction under way, and pages half of it.
                inner.stamp = None;
            } else if db.is_writable() {
                db.recover_primary(
                    &mut inner,
                    trust,
                    end_stamp.map(stamp_from),
                    is_healing,
                    journal,
                )?;
                if db.node.role.was_replica.load(Ordering::Acquire) {
                    db.sync_files()?; // INV-ROLE-7
                }
            } else {
                db.keep_changed_by_hand(&inner, trust, end_stamp.map(stamp_from))?;
                db.recover_replica(&mut inner, trust != Trust::Nothing)?;
            }
            if is_healing {
                db.end_healing()?;
            }
            db.remove_lent_mark()?;
            inner.round_end = inner.cursor;
            let timestamp_ms = db.log.end().map_or(0, |m| m.timestamp_ms);
            db.publish(&inner, timestamp_ms);
            if let Some(hidden) = db.unconfirmed_pos() {
                let _ = db.hidden_at_start.set((std::time::Instant::now(), hidden));
            }
        }
        if went_with_power && !db.is_writable() && db.log.end().is_none() {
            // Only the log could tell what its file lacks: nobody is to read that until the primary has sent it.
            db.keep_aside_strangers()?;
        }
        Ok(db)
    }

    /// Returns which database a directory is about, from the page checksums in it.
    #[must_use]
    pub fn recorded_name(
        disk: &dyn crate::base::disk::Disk,
        meta: &std::path::Path,
    ) -> Option<DbName> {
        let loaded = PageChecksums::load(disk, meta).ok()?;
        let extra: Extra = serde_json::from_slice(&loaded.extra).ok()?;
        extra.name.parse().ok()
    }

    /// Begins the log anew at the position of the page checksums, if damage made it end before that.
    fn go_on_from_table(&self, table: &Loaded, extra: &Extra) -> Result<(), DbError> {
        let (Some(end), Some(page_size)) = (self.log.end(), PageSize::new(extra.page_size)) else {
            return Ok(());
        };
        if table.at.txid <= end.max_txid {
            return Ok(());
        }
        let meta = super::log::RecordMeta {
            min_txid: table.at.txid,
            max_txid: table.at.txid,
            post_apply_checksum: table.at.post_apply_checksum,
            commit: extra.page_count,
            page_size,
            wal: extra.cursor.map(cursor_from),
            ..end
        };
        tracing::warn!(db = %self.name, was = %end.pos(), now = %table.at, "the log continues from the position of the page checksums");
        self.log
            .restart(&meta, Older::Quarantine)
            .map_err(self.log_error())
    }

    /// Leaves out TXIDs that transactions lost by the log may have had: a number never means two of them.
    fn leave_numbers_out(&self, inner: &mut Inner) -> Result<(), DbError> {
        let Some(end) = self.log.end().filter(|end| end.pos() == inner.pos) else {
            return Ok(());
        };
        if self.log.base() == end.max_txid {
            return Ok(()); // it goes on from the page checksums
        }
        let txid = ltx::Txid(end.max_txid.0 + NUMBERS_LEFT_OUT);
        let meta = super::log::RecordMeta {
            min_txid: txid,
            max_txid: txid,
            ..end
        };
        self.log
            .restart(&meta, Older::Quarantine)
            .map_err(self.log_error())?;
        inner.pos = meta.pos();
        tracing::warn!(db = %self.name, was = %end.pos(), now = %inner.pos, "the end of the log is lost; its TXIDs are not reused");
        Ok(())
    }

    /// Brings the checksums to the log's end. Returns whether they are those of its position.
    fn restore_checksums(
        &self,
        inner: &mut Inner,
        loaded: Option<(Loaded, Extra)>,
    ) -> Result<bool, DbError> {
        let end = self.log.end_pos();
        if let Some((loaded, extra)) = loaded {
            inner.page_size = PageSize::new(extra.page_size).filter(|_| extra.page_count > 0);
            inner.page_count = extra.page_count;
            inner.pos = loaded.at;
            inner.checksums = loaded.checksums;
            inner.cursor = extra.cursor.map(cursor_from);
            inner.stamp = extra.stamp.map(stamp_from);
        } else if self.log.end().is_some() && self.log.base().0 > 0 {
            // The log does not begin at the beginning, and what came before is not known: read everything.
            self.take_log_end(inner);
            return Ok(end == Pos::ZERO);
        }
        if inner.pos == end {
            return Ok(true);
        }
        if self.check_position(inner.pos).is_err() {
            self.take_log_end(inner);
            return Ok(false);
        }
        loop {
            let read = self
                .log
                .read_after(inner.pos.txid, KEEP_BUFFER)
                .map_err(self.log_error())?;
            let ReadAfter::Records(records) = read else {
                break;
            };
            for record in records {
                if record.meta.pos() == end && self.hide_again(inner, &record)? {
                    return Ok(inner.checksums.total() == inner.pos.post_apply_checksum);
                }
                let mut decoder = Decoder::new(&record.ltx).map_err(self.ltx_error())?;
                let header = decoder.header().clone();
                if inner.page_size != Some(header.page_size) {
                    inner.checksums = PageChecksums::new(header.page_size);
                }
                inner.checksums.truncate(header.commit);
                let mut page = vec![0; header.page_size.len()];
                while let Some(pgno) = decoder.next_page(&mut page).map_err(self.ltx_error())? {
                    inner.checksums.set(pgno, ltx::page_checksum(pgno, &page));
                }
                inner.page_size = (header.commit > 0).then_some(header.page_size);
                inner.page_count = header.commit;
                inner.pos = record.meta.pos();
                inner.cursor = record.meta.wal;
                inner.stamp = None;
            }
        }
        Ok(inner.pos == end && inner.checksums.total() == end.post_apply_checksum)
    }

    fn take_log_end(&self, inner: &mut Inner) {
        if let Some(end) = self.log.end() {
            inner.pos = end.pos();
            inner.cursor = end.wal;
            inner.page_count = end.commit;
            inner.page_size = (end.commit > 0).then_some(end.page_size);
        }
        inner.checksums = PageChecksums::new(inner.page_size.unwrap_or(PageSize::DEFAULT));
        inner.stamp = None;
    }

    /// Returns whether the log has a commit that was held until a quorum had it, and that never reached the WAL: the log
    /// is right then (adr/0010). Frames that were captured from the WAL are in it as long as it is the same one.
    fn wal_ends_before_log(&self, inner: &Inner) -> Result<bool, DbError> {
        let Some(cursor) = inner.cursor.filter(|c| c.frame_no > 0) else {
            return Ok(false);
        };
        let end = View::open(&self.paths, true)?.and_then(|view| view.wal_end);
        Ok(end.is_some_and(|(header, end)| {
            (header.salts.0, header.salts.1) == (cursor.salt1, cursor.salt2)
                && end.frame_no < cursor.frame_no
        }))
    }

    fn has_wal_frames(&self) -> Result<bool, DbError> {
        let end = View::open(&self.paths, true)?.and_then(|view| view.wal_end);
        Ok(end.is_some_and(|(_, end)| end.frame_no > 0))
    }

    fn recover_primary(
        &self,
        inner: &mut Inner,
        trust: Trust,
        end_stamp: Option<Stamp>,
        is_healing: bool,
        journal: Rollback,
    ) -> Result<(), DbError> {
        let stamp = File::open(&self.paths.main)
            .ok()
            .and_then(|f| Stamp::of(&f).ok());
        let is_replaced = trust == Trust::CleanEnd && inner.page_count > 0 && stamp != end_stamp;
        let is_held = self.wal_ends_before_log(inner)?;
        if trust != Trust::Nothing && !is_replaced && !is_held && inner.page_count > 0 {
            if inner.cursor.is_none() && self.has_wal_frames()? {
                // This node wrote them as a replica, and its programs maybe others: the log does not say where those begin.
                self.capture_view(inner, true)?;
            } else {
                self.capture_wal_locked(inner)?;
            }
            let stamp = File::open(&self.paths.main)
                .ok()
                .and_then(|f| Stamp::of(&f).ok());
            let is_wal = match View::open(&self.paths, true)? {
                Some(view) if view.header.is_wal() && inner.page_size == Some(view.page_size) => {
                    let mut page = vec![0; view.page_size.len()];
                    view.page(Pgno::ONE, &mut page)
                        .map_err(DbError::io("read", &self.paths.main))?;
                    inner.checksums.get(Pgno::ONE) == Some(ltx::page_checksum(Pgno::ONE, &page))
                }
                _ => false,
            };
            if inner.trouble.is_none() && (is_wal || (stamp.is_some() && stamp == inner.stamp)) {
                return Ok(());
            }
        }
        inner.trouble = None;
        if journal == Rollback::Left {
            inner.trouble = Some("a transaction of several databases was under way".into());
            return Ok(());
        }
        // A primary's files cannot be older than its log unless power was lost, or what the log has was rolled back.
        // Of several databases the log may have the transaction of one alone: nobody was told that it took place.
        let cannot_be_older = trust != Trust::Nothing && journal != Rollback::Done;
        let mut age = match is_replaced || inner.is_replaced || cannot_be_older {
            true => Age::Newer,
            false => self.age_of_files(inner)?,
        };
        if is_healing || is_held || self.node.role.was_replica.load(Ordering::Acquire) {
            // Neither the old state nor the new one: only the log knows.
            age = Age::Older;
        }
        let view = match self.find(inner, true)? {
            Found::Whole(view) => Some(view),
            Found::StandIn(StandIn::Part) => View::open(&self.paths, true)?,
            _ => None,
        };
        let Some(view) = view else {
            if inner.page_count > 0 {
                return self.rebuild_from_log(inner);
            }
            return Ok(());
        };
        let is_whole = view.is_whole();
        let actual = view
            .checksums()
            .map_err(DbError::io("read", &self.paths.main))?;
        // What the WAL has is put on top of the checksums; without them its range would end in a wrong one.
        if age == Age::Same
            && let Some(expected) = self.expected_pages(inner, view.page_size, &actual)?
        {
            inner.checksums = expected;
            self.capture_wal_by_frames(inner)?;
        }
        if actual.total() == inner.pos.post_apply_checksum && view.page_count == inner.page_count {
            inner.checksums = actual;
            inner.cursor = cursor_of(&view);
            return self.forget_replaced(inner);
        }
        drop(view);
        if age == Age::OlderIfInLog {
            age = if self.is_in_log(actual.total()) {
                Age::Older
            } else {
                Age::Newer
            };
        }
        if age != Age::Newer && self.heal_from_log(inner, &actual)? {
            return Ok(());
        }
        if !is_whole {
            return self.recover_part(inner, &actual);
        }
        if self.log.end().is_none() {
            tracing::info!(db = %self.name, path = %self.paths.main.display(), "database is new here, it is captured as one transaction");
            return self.capture_view(inner, true).map(drop);
        }
        let why = match is_replaced || inner.is_replaced {
            true => "database was replaced, or changed while litefs was stopped",
            false => "database has transactions that the log lost",
        };
        tracing::warn!(
            db = %self.name, path = %self.paths.main.display(), pos = %inner.pos, ?age,
            "{why}, it is captured as one transaction"
        );
        self.capture_view(inner, true)?;
        // Or the next start may find the log's old end, and frames of this branch where those of the other were.
        self.log.sync().map(drop).map_err(self.log_error())
    }

    /// Tells whether the files are older or newer than the log's end; `Same` also where the WAL goes on from there.
    fn age_of_files(&self, inner: &Inner) -> Result<Age, DbError> {
        let Some(view) = View::open(&self.paths, true)? else {
            return Ok(Age::Same);
        };
        let age = match (inner.cursor, &view.wal_end) {
            (Some(cursor), Some((wal, end))) => {
                #[expect(clippy::cast_possible_wrap, reason = "a distance on a circle")]
                let resets = wal.salts.0.wrapping_sub(cursor.salt1) as i32;
                match resets {
                    0 if wal.salts.1 != cursor.salt2 => Age::Newer,
                    0 if end.frame_no < cursor.frame_no => Age::Older,
                    0 => Age::Same,
                    _ if (-MAX_RESETS..0).contains(&resets) => Age::Older,
                    // Far away: the WAL was removed, all of it in the file, and another one made.
                    _ => Age::Newer,
                }
            }
            // The change counter tells nothing: few transactions of a WAL touch it.
            _ if view.header.is_wal() => Age::OlderIfInLog,
            (None, Some((_, end))) if end.frame_no > 0 => Age::Newer,
            _ => self.age_by_counter(inner, &view.header)?,
        };
        Ok(age)
    }

    /// Returns whether the database had this checksum at a position that the log leads on from.
    fn is_in_log(&self, checksum: ltx::Checksum) -> bool {
        self.log
            .newest_first()
            .map_while(Result::ok)
            .any(|record| record.meta.pre_apply_checksum == checksum)
    }

    /// Compares the change counter of the file with that of the log's newest page 1.
    fn age_by_counter(&self, inner: &Inner, header: &DbHeader) -> Result<Age, DbError> {
        let Some(in_log) = self.newest_in_log(inner, Pgno::ONE)? else {
            return Ok(Age::Same);
        };
        let Some(in_log) = DbHeader::parse(&in_log) else {
            return Ok(Age::Same);
        };
        #[expect(clippy::cast_possible_wrap, reason = "a distance on a circle")]
        let commits = header.change_counter.wrapping_sub(in_log.change_counter) as i32;
        Ok(match commits {
            0 => Age::OlderIfInLog,
            1.. => Age::Newer,
            _ => Age::Older,
        })
    }

    /// Copies what the WAL has into the file and removes WAL and wal-index; nobody has the database open.
    pub(super) fn fold_wal_into_file(&self, inner: &Inner) -> Result<(), DbError> {
        self.fold_into_file(inner)?;
        for path in [&self.paths.shm, &self.paths.wal] {
            crash_point(steps::FOLD_REMOVE);
            match std::fs::remove_file(path) {
                Ok(()) => {}
                Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
                Err(e) => return Err(DbError::io("remove", path)(e)),
            }
        }
        Ok(())
    }

    /// Copies what the WAL has into the file; nobody is in a transaction.
    pub(super) fn fold_into_file(&self, inner: &Inner) -> Result<(), DbError> {
        if let Some(view) = View::open(&self.paths, true)? {
            let io = || DbError::io("write", &self.paths.main);
            let main = self.open_to_overwrite(inner)?;
            let mut page = vec![0; view.page_size.len()];
            for pgno in view.wal_pages().filter(|p| p.get() <= view.page_count) {
                view.page(pgno, &mut page).map_err(io())?;
                crash_point(steps::FOLD_PAGE);
                main.write_all_at(&page, view.page_size.offset(pgno))
                    .map_err(io())?;
            }
            if view.wal_end.is_some() {
                crash_point(steps::FOLD_CUT);
                main.set_len(u64::from(view.page_count) * u64::from(view.page_size.get()))
                    .map_err(io())?;
            }
            main.sync_data().map_err(io())?;
        }
        Ok(())
    }

    /// Keeps a copy of another database that took the place of a replica's while litefs was
    /// stopped.
    fn keep_changed_by_hand(
        &self,
        inner: &Inner,
        trust: Trust,
        end_stamp: Option<Stamp>,
    ) -> Result<(), DbError> {
        if trust != Trust::CleanEnd || inner.page_count == 0 {
            return Ok(());
        }
        let Ok(main) = File::open(&self.paths.main) else {
            return Ok(());
        };
        let is_as_left = Stamp::of(&main).ok() == end_stamp;
        match is_as_left || self.has_captured_first_page(inner, &main) {
            true => Ok(()),
            false => self.keep_copy_of_files(),
        }
    }

    fn recover_replica(&self, inner: &mut Inner, is_trusted: bool) -> Result<(), DbError> {
        if self.log.end().is_none() && inner.pos == Pos::ZERO {
            return Ok(()); // what has its names here is not its own, and is moved away when it comes
        }
        if inner.page_count > 0 || self.paths.wal.exists() {
            self.fold_wal_into_file(inner)?;
        }
        inner.cursor = None;
        let stamp = File::open(&self.paths.main)
            .ok()
            .and_then(|f| Stamp::of(&f).ok());
        if is_trusted && stamp.is_some() && stamp == inner.stamp {
            return Ok(());
        }
        let view = View::open(&self.paths, false)?;
        let Some(view) = view else {
            if inner.page_count == 0 {
                return Ok(());
            }
            if let Some((sums, _)) = self.is_as_logged(inner)? {
                inner.checksums = sums;
                return Ok(());
            }
            if !super::files::overwrite::may_be_database_at(&self.paths.main) {
                self.move_files_aside()?;
            }
            if !self.heal_from_log(inner, &PageChecksums::new(inner.checksums.page_size()))? {
                self.have_nothing(inner);
            }
            return Ok(());
        };
        let page_count = if inner.page_size == Some(view.page_size) {
            inner.page_count
        } else {
            view.page_count
        };
        let actual = view
            .checksums()
            .map_err(DbError::io("read", &self.paths.main))?;
        if actual.total() == inner.pos.post_apply_checksum && actual.page_count() == page_count {
            inner.checksums = actual;
            return Ok(());
        }
        if self.was_shown(inner, &actual) {
            return Ok(());
        }
        let page_size = view.page_size;
        drop(view);
        if self.node.role.was_primary.load(Ordering::Acquire) && !self.is_giving_way() {
            // What a tenure ended with, and the log does not have.
            let last = Pos {
                post_apply_checksum: actual.total(),
                ..inner.pos
            };
            self.keep_lost(&super::diverged::Losing {
                reason: super::diverged::Reason::NotInLog,
                last,
                fork: Some(inner.pos),
                winner: None,
                note: None,
            })?;
        }
        if self.heal_from_log(inner, &actual)? {
            return Ok(());
        }
        if self.give_up_hiding(inner) && self.heal_from_log(inner, &actual)? {
            return Ok(());
        }
        inner.page_size = Some(page_size);
        inner.page_count = actual.page_count();
        inner.pos.post_apply_checksum = actual.total();
        inner.checksums = actual;
        tracing::warn!(db = %self.name, pos = %inner.pos, "database does not match the log; the primary will send the pages that differ");
        Ok(())
    }

    /// Writes down what the next start needs. `durable` also syncs log and files, as for a clean stop.
    ///
    /// # Errors
    /// Disk, log.
    pub fn persist(&self, durable: bool) -> Result<(), DbError> {
        self.persist_locked(&mut self.lock(), durable)
    }

    pub(super) fn persist_locked(&self, inner: &mut Inner, durable: bool) -> Result<(), DbError> {
        if durable && inner.in_doubt.is_some() {
            self.begin_healing()?; // INV-HELD-1
        } else if durable && self.is_writable() {
            self.capture_wal_locked(inner)?;
        }
        if durable {
            self.log.sync().map_err(self.log_error())?;
            for path in [&self.paths.main, &self.paths.wal] {
                if let Ok(file) = File::open(path) {
                    file.sync_data().map_err(DbError::io("sync", path))?;
                }
            }
            if !self.is_writable() && inner.replica_wal.is_none() {
                inner.stamp = File::open(&self.paths.main)
                    .ok()
                    .and_then(|f| Stamp::of(&f).ok());
            }
        }
        let end = durable
            .then(|| Stamp::of(&File::open(&self.paths.main).ok()?).ok())
            .flatten();
        let extra = Extra {
            name: self.name.to_string(),
            end: end.map(stamp_into),
            cursor: inner.cursor.map(cursor_into),
            stamp: inner.stamp.map(stamp_into),
            page_count: inner.page_count,
            page_size: inner.page_size.map_or(0, PageSize::get),
        };
        let extra = serde_json::to_vec(&extra).unwrap_or_default();
        inner
            .checksums
            .persist(
                &*self.node.disk,
                &self.paths.meta,
                inner.pos,
                &extra,
                durable,
            )
            .map_err(|e| DbError::Corrupt {
                what: e.to_string(),
                path: self.paths.meta.clone(),
            })
    }
}

/// Tells whether a damaged file of the log had transactions after those it ends with now.
fn was_at_the_end(path: &std::path::Path, kept: &std::path::Path, end: Option<ltx::Txid>) -> bool {
    let name = |path: &std::path::Path| path.file_name()?.to_str().map(str::to_owned);
    let is_tail = name(kept).is_some_and(|name| name.contains(".tail-"));
    let first = name(path).and_then(|name| name.split(['.', '-']).next()?.parse().ok());
    is_tail || first.is_some_and(|first: ltx::Txid| Some(first) > end)
}

fn stamp_from((size, s, ns, ino): (u64, i64, i64, u64)) -> Stamp {
    Stamp {
        size,
        mtime: (s, ns),
        ino,
    }
}

fn stamp_into(s: Stamp) -> (u64, i64, i64, u64) {
    (s.size, s.mtime.0, s.mtime.1, s.ino)
}

fn cursor_from(c: [u32; 5]) -> WalCursor {
    WalCursor {
        salt1: c[0],
        salt2: c[1],
        frame_no: c[2],
        checksum1: c[3],
        checksum2: c[4],
    }
}

fn cursor_into(c: WalCursor) -> [u32; 5] {
    [c.salt1, c.salt2, c.frame_no, c.checksum1, c.checksum2]
}
