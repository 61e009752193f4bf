//! Looks at the store every few minutes, so that "up to date" rests on evidence.
//!
//! A look lists the claim, and the files that restore the newest state of some databases. It reads
//! the first bytes of a few of those files. A database that fails gets a new line. A look also
//! brings the claim's settings and permissions up to date. Only `maintenance::verify` reads all
//! pages.
//!
//! The looks have a thread of their own, because a snapshot or a check can take hours.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use litefs_ltx::{HEADER_LEN, Pos, Txid};
use litefs_mutation::mutated;

use super::agenda::Kind;
use super::board::{Board, ClaimState, pause_after};
use super::seam::{LAG, Seam};
use super::term::Term;
use super::threads;
use crate::claim::{Claim, Lost};
use crate::layout::{File, Folder, Label, Number};
use crate::{Catalog, Error, Plan, Target};

/// A periodic look takes so many databases, or more if they would not all have a turn each day.
const LEAST_COUNT: usize = 2;
const DAY: Duration = Duration::from_secs(24 * 3600);
/// A look that somebody waits for takes so many databases, with so many threads.
const ASKED_COUNT: usize = 64;
const THREAD_COUNT: usize = 8;
/// A writer reads the header of its snapshot after so many uploads.
const GLANCE_COUNT: u64 = 16;
/// S3's lifecycle rules archive no smaller object by default (`TransitionDefaultMinimumObjectSize`
/// in its API reference). Older objects go first.
const ARCHIVED_LEN: u64 = 128 << 10;
/// Uploads so long after a change of the primary may meet a late one of the former primary.
const SEAM_TIME: Duration = Duration::from_secs(60);
/// So many looks that fail in a row are a problem.
const TOLERATED_COUNT: u32 = 3;

/// When the next look is due, and how the last one went.
#[derive(Debug)]
pub(super) struct Looks {
    due: Instant,
    /// Whether a look has succeeded under the present claim.
    has_looked: bool,
    /// When the databases that were uploaded need another look, because of [`LAG`].
    again_at: Option<Instant>,
    /// Until when the first upload to a line is a [`Seam`].
    seams_until: Option<Instant>,
    failure: Option<(u32, Error)>,
}

impl Looks {
    pub(super) fn new(now: Instant) -> Looks {
        Looks {
            due: now,
            has_looked: false,
            again_at: None,
            seams_until: None,
            failure: None,
        }
    }

    /// `has_moved` says that another node had the claim before. Otherwise this node has taken it
    /// again, and the checks of its first claim go on.
    pub(super) fn after_claim(&self, now: Instant, has_moved: bool) -> Looks {
        let has_moved = has_moved && !mutated!(LagIgnored);
        Looks {
            seams_until: has_moved.then(|| now + SEAM_TIME).or(self.seams_until),
            again_at: has_moved.then(|| now + LAG).or(self.again_at),
            ..Looks::new(now)
        }
    }

    pub(super) fn hurry(&mut self, now: Instant) {
        self.due = now;
    }

    pub(super) fn has_looked(&self) -> bool {
        self.has_looked
    }

    pub(super) fn problem(&self) -> Option<String> {
        let (count, error) = self.failure.as_ref()?;
        (*count >= TOLERATED_COUNT).then(|| format!("its files cannot be looked at: {error}"))
    }
}

/// Runs until the term is over.
pub(super) fn run(term: &Arc<Term>) {
    while let Some(turn) = wait_for_turn(term) {
        perform(term, turn);
    }
}

/// The writer for which a periodic look is due, and whether it has looked before.
type DueLook = (u32, bool);

pub(super) fn perform(term: &Arc<Term>, (writer, has_looked): DueLook) {
    let result = term.attempt(|| {
        if has_looked {
            term.confirm(writer)?;
        }
        let turn_count = DAY.as_millis() / term.settings.look_interval.as_millis().max(1);
        let turn_count = usize::try_from(turn_count).unwrap_or(usize::MAX).max(1);
        let count = term.board.lock().tracks.len().div_ceil(turn_count);
        look(term, writer, None, count.max(LEAST_COUNT))
    });
    if let Err(error) = result {
        let looks = &mut term.board.lock().looks;
        let count = looks.failure.as_ref().map_or(1, |(count, _)| count + 1);
        looks.due = threads::now() + pause_after(count);
        looks.failure = (error != Error::Superseded).then_some((count, error));
    }
    term.node.look_at_status();
}

/// Returns when the next look is due.
pub(super) fn next_due(board: &Board) -> Option<Instant> {
    let Looks { due, again_at, .. } = board.looks;
    matches!(board.claim_state, ClaimState::Writing(_))
        .then(|| again_at.map_or(due, |at| at.min(due)))
}

/// Begins a periodic look, if one is due.
pub(super) fn take_turn(term: &Term, board: &mut Board, now: Instant) -> Option<DueLook> {
    let ClaimState::Writing(writer) = board.claim_state else {
        return None;
    };
    next_due(board).filter(|due| *due <= now)?;
    if board.looks.again_at.take_if(|at| *at <= now).is_some() {
        for track in board.tracks.values_mut() {
            track.is_suspect |= track.head.is_some() || track.seam.is_some();
        }
        let seams = board
            .tracks
            .values()
            .filter_map(|track| track.seam.as_ref());
        board.looks.again_at = seams.map(|seam| seam.due).filter(|due| *due > now).max();
    }
    board.looks.due = now + term.settings.look_interval;
    Some((writer, board.looks.has_looked))
}

fn wait_for_turn(term: &Term) -> Option<DueLook> {
    let mut board = term.board.lock();
    while board.claim_state != ClaimState::Over {
        match (
            take_turn(term, &mut board, threads::now()),
            next_due(&board),
        ) {
            (Some(turn), _) => return Some(turn),
            (None, Some(due)) => drop(term.chores.wait_until(&mut board, due)),
            (None, None) => term.chores.wait(&mut board),
        }
    }
    None
}

/// Notes the new end of a database's backup, and plans a look at it if it is a seam.
pub(super) fn note_head(
    term: &Term,
    board: &mut Board,
    name: &str,
    (number, label): (Number, Label),
    found: Option<(Number, Pos)>,
) {
    let (now, until) = (threads::now(), board.looks.seams_until);
    let track = board.track(name);
    let before = track.head.replace((number, label));
    let before = (before.map(|(before, _)| before)).or(track.seam.as_ref().map(|it| it.number));
    if before.is_none_or(|before| before.line() != number.line()) {
        let seam = Seam {
            number,
            label,
            found,
            due: now + LAG,
        };
        track.seam = until.filter(|until| now < *until).map(|_| Box::new(seam));
        if track.seam.is_some() {
            board.looks.again_at.get_or_insert(seam.due);
            term.chores.notify_all();
        }
    }
}

/// Looks at one database, or at those that have waited longest.
pub(super) fn now(term: &Arc<Term>, writer: u32, only: Option<&str>) -> Result<(), Error> {
    look(term, writer, only, ASKED_COUNT)
}

fn look(term: &Arc<Term>, writer: u32, only: Option<&str>, count: usize) -> Result<(), Error> {
    let (_alone, began) = (term.looking.lock(), threads::now());
    let mut faults = BTreeMap::new();
    // A loss is seldom of one database, so the look goes on until it finds no more.
    let mut batch_count = count;
    let inspected = loop {
        let before = faults.len();
        let names = choose(term, only, batch_count, began);
        match inspect_all(term, writer, &names, &mut faults) {
            Ok(()) if faults.len() > before => batch_count = ASKED_COUNT,
            result => break result,
        }
    };
    let described = describe(term, writer, only, &faults);
    faults.keys().for_each(|name| mend(term, name));
    inspected.and(described)?;
    find_lacked(term)?;
    let looks = &mut term.board.lock().looks;
    if !std::mem::replace(&mut looks.has_looked, true) && looks.due <= began {
        looks.due = began + term.settings.look_interval;
    }
    looks.failure = None;
    Ok(())
}

/// Returns whether the store must have a database's state as the board knows it.
fn is_uploaded(term: &Term, name: &str) -> bool {
    let listed = (term.owner.lock().claim.databases.get(name)).map(|it| it.dropped_ms);
    let end = term.node.database(name).map(|db| db.end().pos);
    let board = term.board.lock();
    board.tracks.get(name).is_some_and(|track| {
        let is_known = track.head.is_some() || end.is_some() && track.known == end;
        listed == Some(None) && is_known && !track.needs_new_line()
    })
}

/// Returns the suspects, and the `count` databases with the oldest looks from before `began`.
fn choose(term: &Term, only: Option<&str>, count: usize, began: Instant) -> Vec<Arc<str>> {
    let mut waiting = Vec::new();
    for (name, track) in &term.board.lock().tracks {
        if only.is_none_or(|only| only == &**name) && track.looked_at.is_none_or(|at| at < began) {
            waiting.push((!track.is_suspect, track.looked_at, name.clone()));
        }
    }
    // Equal ones stay in the random order of the map, so restarts make no database wait for ever.
    waiting.sort_by_key(|(is_calm, looked_at, _)| (*is_calm, *looked_at));
    let suspect_count = waiting.partition_point(|(is_calm, ..)| !is_calm);
    let names = waiting.into_iter().map(|(.., name)| name);
    let names = names.filter(|name| is_uploaded(term, name));
    names.take(count.max(suspect_count)).collect()
}

/// Adds the databases that cannot be restored to `faults`. Fails if that is not known of one.
fn inspect_all(
    term: &Term,
    writer: u32,
    names: &[Arc<str>],
    faults: &mut BTreeMap<Arc<str>, Error>,
) -> Result<(), Error> {
    let inspect = |name: &str| {
        term.attempt(|| match inspect(term, writer, name) {
            // Retention or a new line may have changed the files meanwhile.
            Err(error) if is_fault(&error) => match is_uploaded(term, name) {
                true => inspect(term, writer, name),
                false => Ok(()),
            },
            result => result,
        })
    };
    for some in names.chunks(THREAD_COUNT) {
        let results = std::thread::scope(|scope| {
            let threads = Vec::from_iter(some.iter().map(|name| {
                let thread = std::thread::Builder::new().name("backup-look".into());
                threads::are_used().then(|| thread.spawn_scoped(scope, || inspect(name)).ok())?
            }));
            Vec::from_iter(threads.into_iter().zip(some).map(|(thread, name)| {
                let result = thread.and_then(|thread| thread.join().ok());
                result.unwrap_or_else(|| inspect(name))
            }))
        });
        for (name, result) in some.iter().zip(results) {
            let mut board = term.board.lock();
            let track = board.track(name);
            // The next look begins with a database that has no verdict.
            track.is_suspect = result.as_ref().is_err_and(|error| !is_fault(error));
            track.looked_at = Some(threads::now());
            match result {
                Err(error) if is_fault(&error) => drop(faults.insert(name.clone(), error)),
                result => result?,
            }
        }
    }
    Ok(())
}

fn inspect(term: &Term, writer: u32, name: &str) -> Result<(), Error> {
    if mutated!(LookIsBlind) {
        return Ok(());
    }
    let (catalog, plan) = newest_plan(term, writer, name)?;
    let seam = term.board.lock().track(name).seam.clone();
    if let Some(seam) = seam.filter(|seam| seam.due <= threads::now() && !mutated!(SeamUnchecked)) {
        seam.check(&catalog, &plan.files)?;
        term.board.lock().track(name).seam.take_if(|it| *it == seam);
    }
    // The plan has read the header of the last file.
    let earlier = &plan.files[..plan.files.len() - 1];
    let large = (earlier.iter().skip(1)).find(|file| file.len >= ARCHIVED_LEN);
    let snapshot = earlier.first().filter(|_| !mutated!(SnapshotUnread));
    (snapshot.into_iter().chain(large)).try_for_each(|file| catalog.label(file).map(drop))
}

/// Plans the restore of the newest state. Fails unless that has all that was uploaded.
pub(super) fn newest_plan<'a>(
    term: &'a Term,
    writer: u32,
    name: &str,
) -> Result<(Catalog<'a>, Plan), Error> {
    let (uploaded, head) = {
        let mut board = term.board.lock();
        (board.known(name), board.track(name).head)
    };
    let db = term.node.database(name);
    let catalog = Catalog::open(&*term.store, name)?;
    if catalog.snapshots.is_empty() {
        term.confirm(writer)?;
        return Err(Error::NotKept("the store has lost its snapshots".into()));
    }
    let plan = catalog.plan(Target::Newest)?;
    let found = plan.state.pos;
    let is_foreign = db.is_some_and(|db| db.has_passed(found) == Some(false));
    // An upload without pages changes no position, but the next upload needs its number.
    let last = plan.files[plan.files.len() - 1].max;
    let is_short = head.is_some_and(|(number, _)| last < number);
    if uploaded.is_some_and(|pos| found.txid < pos.txid) || is_short || is_foreign {
        term.confirm(writer)?;
        return Err(Error::NotKept(format!(
            "the backup ends at {found}, which is not where this cluster has left it"
        )));
    }
    Ok((catalog, plan))
}

/// Returns whether a check has shown that the backup cannot be restored.
pub(super) fn is_fault(error: &Error) -> bool {
    error.is_unreadable() || matches!(error, Error::NotKept(_))
}

/// Makes a fault a problem, until a restore of the database succeeds.
pub(super) fn note_fault(claim: &mut Claim, name: &str, error: &Error) {
    if let Some(listed) = claim.databases.get_mut(name) {
        (listed.verified, listed.is_doubted) = (0, false);
        claim.faults.insert(name.to_owned(), error.to_string());
    }
}

/// Begins a new line for a database that has a fault.
pub(super) fn mend(term: &Arc<Term>, name: &str) {
    let mut board = term.board.lock();
    board.track(name).is_broken = true;
    board.hurry(&[name.to_owned()], threads::now());
    term.wake_worker(&board);
}

/// Writes the faults into the claim, and what a recovery needs beside the pages.
fn describe(
    term: &Term,
    writer: u32,
    only: Option<&str>,
    faults: &BTreeMap<Arc<str>, Error>,
) -> Result<(), Error> {
    let names = only.map_or_else(|| term.node.names(), |name| vec![name.to_owned()]);
    let found = Vec::from_iter(names.into_iter().filter_map(|name| {
        let db = term.node.database(&name)?;
        let private = (db.private(term.private(&name)), db.end().pos.txid);
        let is_begun = term.board.lock().tracks.get(&*name)?.head.is_some();
        Some((name, private, is_begun))
    }));
    let (mut unproven, mut doubted) = (Vec::new(), Vec::new());
    term.amend(writer, |claim| {
        claim.settings = term.node.settings();
        for (name, (private, end), is_begun) in found {
            if let Some(listed) = claim.databases.get_mut(&name) {
                listed.set_private(private, end);
                listed.is_begun |= is_begun;
            }
        }
        (faults.iter()).for_each(|(name, error)| note_fault(claim, name, error));
        unproven.extend(claim.faults.keys().cloned());
        let listed = claim.databases.iter().filter(|(_, it)| it.is_doubted);
        doubted.extend(listed.map(|(name, _)| name.clone()));
        let board = term.board.lock();
        claim.has_seams &=
            board.looks.again_at.is_some() || board.tracks.values().any(|it| it.seam.is_some());
    })?;
    let verify = |names: Vec<String>, due| {
        for name in names {
            if !faults.contains_key(&*name) && is_uploaded(term, &name) {
                term.figures.lock().agenda.add(Kind::Verify, &name, due);
                term.chores.notify_all();
            }
        }
    };
    // A fault stays a problem for so long that an alert shows it.
    verify(unproven, threads::now() + term.settings.look_interval);
    let lag_end = term.board.lock().looks.again_at;
    verify(doubted, lag_end.unwrap_or_else(|| threads::now() + LAG));
    Ok(())
}

/// Returns whether the cluster has never had a database.
pub(super) fn is_lacked(term: &Term, name: &str) -> bool {
    let end = term.node.database(name).map(|db| db.end().pos.txid);
    end.is_none_or(|txid| txid == Txid::ZERO) && term.node.takes(name)
}

/// Finds the databases that the backup has, and the cluster lacks. Asks the store once for each.
/// It asks again about an empty one, if a former primary's snapshot could still arrive.
fn find_lacked(term: &Term) -> Result<(), Error> {
    let is_early = (term.board.lock().looks.seams_until).is_some_and(|at| threads::now() < at);
    let mut names = Vec::new();
    for (name, listed) in &term.owner.lock().claim.databases {
        names.extend(listed.dropped_ms.is_none().then(|| name.clone()));
    }
    let (before, mut lacked) = (term.figures.lock().lacked.clone(), BTreeMap::new());
    for name in names.into_iter().filter(|name| is_lacked(term, name)) {
        let end = (before.get(&name)).map_or_else(|| end_of(term, &name), |end| Ok(*end))?;
        if end.is_some() || !is_early {
            lacked.insert(name, end);
        }
    }
    term.figures.lock().lacked = lacked;
    Ok(())
}

/// Returns the end of a database's backup, unless nothing can be restored there.
fn end_of(term: &Term, name: &str) -> Result<Option<Lost>, Error> {
    let catalog = Catalog::open(&*term.store, name)?;
    match catalog.plan(Target::Newest).and_then(Plan::existing) {
        Ok(plan) => Ok((catalog.newest_history()).map(|number| Lost::of(number, &plan.state))),
        Err(error) if is_fault(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Asks for a look if a busy database's snapshot is gone. Uploads alone would go on succeeding.
pub(super) fn glance(term: &Term, folder: &Folder, snapshot: &File, upload: Number) {
    let read = || term.store.read(&folder.key(snapshot), 0..HEADER_LEN as u64);
    if upload.0.is_multiple_of(GLANCE_COUNT) && read().is_err() {
        let mut board = term.board.lock();
        board.track(&folder.db).is_suspect = true;
        board.looks.hurry(threads::now());
        term.chores.notify_all();
    }
}
