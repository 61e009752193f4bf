//! The thread that takes the claim and does the slow work: snapshots, retention, the daily check.
//!
//! All of it follows commits. On a day without a commit, only `look` makes requests.

use std::sync::Arc;
use std::time::{Duration, Instant};

use litefs_ltx::Txid;

use super::agenda::{Chore, Kind};
use super::board::{Board, ClaimState, Outcome, pause_after};
use super::fences::Fences;
use super::look::{is_fault, mend, newest_plan, note_fault};
use super::seam::LAG;
use super::snapshot::Snapshot;
use super::term::Term;
use super::threads;
use crate::catalog::if_readable;
use crate::claim::{Claim, Listed};
use crate::layout::{File, Folder, Label, Number, SNAPSHOTS, STUB, TOP_LEVEL};
use crate::store::PAGE_COUNT;
use crate::{Catalog, Error, Pace, State};

/// An overdue check waits so long after a start, when the node has other work.
const FIRST_CHECK: Duration = Duration::from_secs(10);
/// One write of the claim notes the checks of so many databases.
const VERIFIED_AT_ONCE: usize = 256;
/// How long a snapshot waits for the upload that it belongs to.
const UPLOAD_PATIENCE: Duration = Duration::from_secs(120);
/// A database is settled once it has been idle for this part of the time between two checks.
const IDLE_SHARE: u32 = 24;

pub(super) enum Step {
    Acquire,
    Do(u32, Chore),
}

/// Runs until the term is over.
pub(super) fn run(term: &Arc<Term>) {
    while let Some(step) = wait_for_step(term) {
        perform(term, step);
    }
}

pub(super) fn perform(term: &Arc<Term>, step: Step) {
    match step {
        Step::Acquire => acquire(term),
        Step::Do(writer, chore) => {
            let (kind, name) = &chore;
            let result = term.attempt(|| match kind {
                Kind::DailyCheck => check(term, writer),
                Kind::Snapshot => snapshot(term, writer, name),
                Kind::Verify => verify_due(term, writer, name),
                Kind::Prune => prune(term, writer, name),
                Kind::Erase => erase(term, writer, name),
            });
            let (agenda, now) = (&mut term.figures.lock().agenda, threads::now());
            agenda.finish(&chore, result, now);
            agenda.add(Kind::DailyCheck, "", now + term.settings.check_interval);
        }
    }
    term.node.look_at_status();
}

/// Returns the next step, and when it is due.
pub(super) fn next_step(term: &Term, board: &Board) -> Option<(Instant, Step)> {
    match board.claim_state {
        ClaimState::Asking { due, .. } => Some((due, Step::Acquire)),
        ClaimState::Writing(writer) => {
            let (due, chore) = term.figures.lock().agenda.next()?;
            Some((due, Step::Do(writer, chore)))
        }
        ClaimState::Refused { .. } => Some((board.ask_again_at?, Step::Acquire)),
        ClaimState::Over => None,
    }
}

fn wait_for_step(term: &Term) -> Option<Step> {
    let mut board = term.board.lock();
    while board.claim_state != ClaimState::Over {
        match next_step(term, &board) {
            Some((due, step)) if due <= threads::now() => return Some(step),
            Some((due, _)) => drop(term.chores.wait_until(&mut board, due)),
            None => term.chores.wait(&mut board),
        }
    }
    None
}

fn add(term: &Term, kind: Kind, name: &str, due: Instant) {
    term.figures.lock().agenda.add(kind, name, due);
}

fn acquire(term: &Arc<Term>) {
    // Read the request only once. A take-over must not get the refusal of an earlier, plain one.
    let asked = term.board.lock().claim_state.clone();
    let (is_forced, has_lost) = match asked {
        ClaimState::Asking {
            is_forced,
            has_lost,
            ..
        } => (is_forced, has_lost),
        ClaimState::Refused { .. } => (false, false),
        ClaimState::Writing(_) | ClaimState::Over => return,
    };
    let result = term.attempt(|| term.acquire(is_forced, has_lost));
    let (awaits_commit, is_stranger) = {
        let owner = term.owner.lock();
        (owner.awaits_commit, owner.is_stranger)
    };
    let is_final = result
        .as_ref()
        .is_err_and(|error| matches!(error, Error::Refused(_)));
    if result.is_ok() || is_final {
        term.node.claim_is_decided();
    }
    if result.is_ok() {
        add(term, Kind::DailyCheck, "", first_check(term));
    }
    let mut board = term.board.lock();
    // The claim with which this cluster has recovered the other one may not have arrived yet.
    let is_first = matches!(asked, ClaimState::Asking { .. });
    board.ask_again_at = (is_final && is_stranger && is_first).then(|| threads::now() + LAG);
    // An operator may have asked again meanwhile.
    if let (Err(error), true) = (result, board.claim_state == asked) {
        let count = board
            .claim_failure
            .as_ref()
            .map_or(1, |(count, _)| count + 1);
        // The first refusal knew the cluster's origin, so its text is the better one.
        if is_first || !is_final {
            board.claim_failure = (error != Error::Superseded).then_some((count, error));
        }
        let due = threads::now() + pause_after(count);
        let claim_state = match is_final {
            true => ClaimState::Refused { awaits_commit },
            // The operator has heard of the failure, and may have recovered the cluster elsewhere.
            false => ClaimState::Asking {
                due,
                is_forced: false,
                has_lost,
            },
        };
        term.set_claim_state(&mut board, claim_state);
        if is_final {
            let names = term.node.names().into_iter();
            (names.filter_map(|name| term.node.database(&name))).for_each(|db| db.release());
        }
    }
}

fn first_check(term: &Term) -> Instant {
    let since_ms = term.node.now_ms() - term.owner.lock().claim.checked_ms;
    let since = Duration::from_millis(since_ms.try_into().unwrap_or(0));
    let interval = term.settings.check_interval;
    threads::now()
        + interval
            .saturating_sub(since)
            .max(FIRST_CHECK.min(interval))
}

/// Adds a snapshot to a database's line.
fn snapshot(term: &Arc<Term>, writer: u32, name: &str) -> Result<(), Error> {
    let head = || term.board.lock().track(name).head;
    let db = term
        .node
        .database(name)
        .filter(|db| db.end().page_count > 0);
    let (Some(db), Some((first, _))) = (db, head()) else {
        return Ok(());
    };
    if first == Number::first_of(first.line()) {
        return Ok(());
    }
    let choose = |least: Txid| {
        let deadline = threads::now() + UPLOAD_PATIENCE;
        loop {
            match head().filter(|(number, _)| number.line() == first.line()) {
                None => return Err(Error::Local("a new line has begun".into())),
                Some((number, label)) if label.state.pos.txid >= least => {
                    return Ok((number, Label { note: 0, ..label }));
                }
                Some(_) if threads::now() > deadline => {
                    return Err(Error::Local("the last commit was not uploaded".into()));
                }
                Some(_) => match term.flush(&[name.to_owned()], Some(writer), deadline) {
                    // All pages may be staged by now, so a short failure must not end the snapshot.
                    Err(Error::Store(_)) => threads::sleep(Duration::from_secs(1)),
                    flushed => flushed?,
                },
            }
            threads::sleep(Duration::from_millis(1));
        }
    };
    let snapshot = Snapshot {
        term,
        writer,
        db: &*db,
        folder: &Folder::new(&*term.store, name),
    };
    let (file, _) = snapshot.write(&choose)?;
    term.board.lock().track(name).new_snapshot = Some(Box::new(file));
    term.settings.counters.add_snapshot(false);
    add(term, Kind::Prune, name, threads::now());
    Ok(())
}

/// Deletes all that lies before the last snapshot that has expired.
fn prune(term: &Term, writer: u32, name: &str) -> Result<(), Error> {
    let Some(expired_ms) = term.expired_ms() else {
        return Ok(());
    };
    let catalog = Catalog::open(&*term.store, name)?;
    let expired = catalog
        .snapshots
        .iter()
        .take_while(|file| file.modified_ms <= expired_ms);
    // The oldest snapshot goes last, so a deletion that was interrupted is taken up again.
    let Some(kept) = expired.skip(1).last() else {
        return Ok(());
    };
    delete_before(term, writer, name, &catalog, kept.max)?;
    term.amend(writer, |claim| {
        if let Some(listed) = claim.databases.get_mut(name) {
            listed.lost.retain(|lost| lost.history >= kept.max.line());
            listed
                .skipped
                .retain(|(_, writer)| *writer > kept.max.line());
            listed.rejoined.retain(|it| it.line >= kept.max.line());
        }
    })
}

/// Deletes the files that only states before `kept` need. Fences stay as stubs (INV-BACKUP-8).
fn delete_before(
    term: &Term,
    writer: u32,
    name: &str,
    catalog: &Catalog<'_>,
    kept: Number,
) -> Result<(), Error> {
    // The catalog of a deposed primary would have its successor's files.
    term.confirm(writer)?;
    let (db, mut fences) = (Folder::new(&*term.store, name), Fences::new(catalog));
    let changes = (0..=TOP_LEVEL).map(|level| (db.level(level), kept));
    let folders = [(db.own(), kept)].into_iter().chain(changes);
    for (folder, last) in folders.chain([(db.level(SNAPSHOTS), kept.prev())]) {
        let has_uploads = folder == db.level(0);
        let mut after = String::new();
        loop {
            let page = term.store.list(&folder, &after)?;
            // A name is MIN-MAX.ltx, or it begins with the number of its upload.
            let number = |digits: Option<&str>| u64::from_str_radix(digits?, 16).ok().map(Number);
            let last_of = |name: &str| match name.ends_with(".ltx") {
                true => number(name.get(17..33)),
                false => number(name.get(..16)),
            };
            let expired = page
                .iter()
                .filter(|e| last_of(&e.name).is_some_and(|n| n <= last));
            let mut keys =
                Vec::from_iter(expired.clone().map(|it| format!("{folder}/{}", it.name)));
            let has_more = page.len() == PAGE_COUNT && !keys.is_empty();
            if has_uploads {
                for fence in fences.search(expired.filter_map(|entry| File::listed(0, entry)))? {
                    let spared = db.key(fence);
                    keys.retain(|key| *key != spared);
                }
            }
            term.check(writer)?;
            term.store.delete(&keys)?;
            match page.last() {
                Some(end) if has_more => after.clone_from(&end.name),
                _ => break,
            }
        }
        if has_uploads {
            fences.expire(term, writer, &db)?;
        }
    }
    Ok(())
}

/// Plans the check of each database that has changed, and the deletion of those that have expired.
fn check(term: &Arc<Term>, writer: u32) -> Result<(), Error> {
    let (listed, mut has_changes) = (term.owner.lock().claim.databases.clone(), false);
    for (name, listed) in listed {
        let known = term.board.lock().known(&name);
        if is_expired(term, &name, &listed) {
            add(term, Kind::Erase, &name, threads::now());
        } else if known.is_some_and(|pos| pos.txid.0 != listed.verified) {
            add(term, Kind::Verify, &name, threads::now());
            has_changes = true;
        }
    }
    let now_ms = term.node.now_ms();
    term.settle(writer, term.settings.check_interval / IDLE_SHARE, |claim| {
        if has_changes {
            claim.checked_ms = now_ms;
        }
    })
}

/// Verifies the databases for which that is due, and returns the result of one of them.
fn verify_due(term: &Arc<Term>, writer: u32, first: &str) -> Result<(), Error> {
    let mut names = term.figures.lock().agenda.due(Kind::Verify, threads::now());
    names.retain(|name| name != first);
    names.truncate(VERIFIED_AT_ONCE - 1);
    names.push(first.to_owned());
    let mut last = Ok(());
    for (name, result) in names.iter().zip(verify(term, writer, &names)?) {
        // A fault is in the claim now, and the database gets a new line.
        last = result
            .err()
            .filter(|error| !is_fault(error))
            .map_or(Ok(()), Err);
        let (agenda, now) = (&mut term.figures.lock().agenda, threads::now());
        agenda.add(Kind::Prune, name, now);
        if name != first {
            agenda.finish(&(Kind::Verify, name.as_str().into()), last.clone(), now);
        }
    }
    last
}

/// Returns whether a database was removed or dropped, and its retention has passed since.
fn is_expired(term: &Term, name: &str, listed: &Listed) -> bool {
    let known = term.board.lock().known(name);
    let since_ms = match term.node.database(name).map(|db| db.end()) {
        Some(end) if end.page_count == 0 && Some(end.pos) == known => Some(end.time_ms),
        Some(_) => None,
        None => listed.dropped_ms,
    };
    since_ms
        .zip(term.expired_ms())
        .is_some_and(|(since_ms, expired_ms)| since_ms <= expired_ms)
}

/// Deletes the backup of a database that has expired, if its files are as old by the store's clock.
fn erase(term: &Arc<Term>, writer: u32, name: &str) -> Result<(), Error> {
    let listed = term.owner.lock().claim.databases.get(name).cloned();
    if !listed.is_some_and(|listed| is_expired(term, name, &listed)) {
        return Ok(());
    }
    let Some(mut ticket) = term.board.lock().reserve(name, threads::now()) else {
        return Ok(());
    };
    ticket.line = None;
    let change = |change: &dyn Fn(&mut Claim)| term.amend(writer, change);
    let erase = || {
        let catalog = Catalog::open(&*term.store, name)?;
        let chain = catalog.newest_chain()?;
        let files = chain.iter().flat_map(|chain| &chain.files);
        let files = files.filter(|file| !file.is_stub());
        if files.map(|file| file.modified_ms).max() > term.expired_ms() {
            return Ok(());
        }
        // A part of the files must not pass for the database.
        change(&|claim| {
            claim
                .databases
                .entry(name.to_owned())
                .or_default()
                .dropped_ms = Some(0)
        })?;
        if let Some(chain) = chain {
            let last = if_readable(catalog.label(&chain.files[chain.files.len() - 1]))?;
            delete_before(term, writer, name, &catalog, chain.end.end_of_line())?;
            // A database that this cluster never had has no fence yet.
            if last.is_some_and(|last| last.writer != writer && last.state.page_count > 0) {
                let key = Folder::new(&*term.store, name).key(&File::upload(chain.end.next()));
                term.store.put(&key, STUB.into(), None)?;
            }
        }
        change(&|claim| drop((claim.databases.remove(name), claim.faults.remove(name))))
    };
    let erased = erase();
    let mut board = term.board.lock();
    ticket.is_broken = erased.is_err();
    board.finish(ticket, Ok(Outcome::Complete), threads::now());
    term.wake_worker(&board);
    erased
}

/// Restores the newest state of databases without keeping it, and notes the results in the claim.
/// A database that fails gets a new line.
pub(super) fn verify(
    term: &Arc<Term>,
    writer: u32,
    names: &[String],
) -> Result<Vec<Result<State, Error>>, Error> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let _alone = term.verifying.lock();
    let mut results = Vec::new();
    for name in names {
        term.check(writer)?;
        // Retention may delete a file between the plan and the download.
        let result = verify_one(term, writer, name).or_else(|error| match error {
            Error::Missing(_) => verify_one(term, writer, name),
            error => Err(error),
        });
        results.push(result);
    }
    let now_ms = term.node.now_ms();
    let note = |claim: &mut Claim| {
        for (name, result) in names.iter().zip(&results) {
            match (result, claim.databases.get_mut(name)) {
                (Ok(state), Some(listed)) => {
                    (listed.verified, listed.is_doubted) = (state.pos.txid.0, false);
                    claim.faults.remove(name);
                }
                (Err(error), _) if is_fault(error) => note_fault(claim, name, error),
                _ => continue,
            }
            claim.verified_ms = Some(now_ms);
        }
    };
    let noted = term.settle(writer, term.settings.check_interval / IDLE_SHARE, note);
    for (name, result) in names.iter().zip(&results) {
        match result {
            Err(error) if is_fault(error) => mend(term, name),
            // The check is repeated until it has a verdict, or is a problem.
            Err(_) => add(term, Kind::Verify, name, threads::now()),
            Ok(_) => {}
        }
    }
    term.chores.notify_all();
    term.node.look_at_status();
    noted.map(|()| results)
}

fn verify_one(term: &Term, writer: u32, name: &str) -> Result<State, Error> {
    let (_, plan) = newest_plan(term, writer, name)?;
    plan.check(&*term.store, Pace::MODEST, &|| term.check(writer))?;
    Ok(plan.state)
}
