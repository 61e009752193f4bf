//! Takes the claim, and writes its later versions.
//!
//! Each write also tells the store's time. That corrects the times of uploads when this machine's
//! clock is wrong, and keeps such a clock from making backups expire.

use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use litefs_ltx::Txid;
use litefs_mutation::mutated;

use super::board::ClaimState;
use super::clock::Clock;
use super::dating::Dating;
use super::seam;
use super::term::Term;
use super::threads;
use crate::claim::{self, Applicant, Claim, Identity, Listed, Lost, Private, Rejoined};
use crate::periods::Past;
use crate::{Error, Lineage};

/// A write that opens one database opens this share of all. So thousands of databases that wake up
/// one by one cause few writes of a large claim.
const OPENED_SHARE: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Owner {
    pub(super) claim: Claim,
    generation: u32,
    /// The generation with which the claim was taken.
    writer: u32,
    /// New databases that may begin the line that the claim lists for them.
    permits: HashSet<String>,
    /// The last write has failed, so the store may have a newer version.
    is_in_doubt: bool,
    /// Files that the claim does not list are no obstacle.
    adopts_files: bool,
    /// The claim was refused only because this cluster has not committed since it lost it.
    pub(super) awaits_commit: bool,
    /// The claim was another cluster's, and this primary has never had it.
    pub(super) is_stranger: bool,
    clock: Option<Clock>,
    /// The end of the last standstill after which the claim was confirmed.
    woke_ms: Option<i64>,
}

impl Owner {
    /// Notes in a claim that it goes to another cluster with a generation, if it does. `is_seized`
    /// says that the new writer is no successor of the former one.
    fn note_period(
        &self,
        claim: &mut Claim,
        generation: u32,
        former: &Identity,
        is_seized: bool,
        lacked: &BTreeMap<String, Option<Lost>>,
    ) {
        let past = match is_seized {
            true if self.generation > 0 => Past::Until(self.generation),
            _ if former.cluster == claim.writer.cluster => return,
            true => Past::Unknown,
            false => Past::Recovered,
        };
        let former = (claim.own_from, &*former.cluster);
        (claim.periods).begin(generation, &claim.writer.cluster, past, former);
        if is_seized {
            claim.own_from = generation;
            // The other cluster's losses are not this one's, and its own are still undecided.
            for (name, listed) in &mut claim.databases {
                let own = self.claim.databases.get(name);
                let others = std::mem::take(&mut listed.lost);
                listed.lost = own.map(|own| own.lost.clone()).unwrap_or_default();
                // The other cluster has left the history of a database that this one lacked.
                let end = lacked.get(name).copied().flatten();
                listed.lost.extend(end.filter(|end| others.contains(end)));
            }
        }
    }
}

/// The facts about a new line that go into the claim.
#[derive(Debug, Default)]
pub(super) struct Parting {
    /// The last line that the store has, or 0.
    pub(super) follows: u32,
    pub(super) has_diverged: bool,
    /// The commits of its own that the cluster leaves behind.
    pub(super) lost: Option<Lost>,
    /// The older lines whose states it has again, each up to a TXID.
    pub(super) rejoined: Vec<(u32, Txid)>,
}

impl Term {
    /// Writes the next version. Its generation is in `owner` afterwards.
    fn write(&self, owner: &mut Owner, claim: Claim, generation: u32) -> Result<(), Error> {
        owner.is_in_doubt = true;
        let store_ms = claim::write(&*self.store, generation, &claim)?;
        let now = self.read_clocks();
        let mut figures = self.figures.lock();
        figures.verified_ms = claim.verified_ms;
        figures.fault = claim.faults.clone().pop_first();
        let lost = |(name, listed): (&String, &Listed)| Some((*listed.lost.last()?, name.clone()));
        let lost = claim.databases.iter().filter_map(lost);
        figures.lost = lost.map(|(lost, name)| (name, lost)).collect();
        let lineages = (claim.databases.iter()).map(|(name, it)| (name, Lineage::of(it)));
        let lineages = lineages.filter(|(_, it)| *it != Lineage::default());
        figures.lineages = Some(lineages.map(|(name, it)| (name.clone(), it)).collect());
        (owner.claim, owner.generation, owner.is_in_doubt) = (claim, generation, false);
        owner.clock = Some(Clock::new(now, store_ms, owner.clock));
        Ok(())
    }

    /// Takes the claim, and makes the databases due that are not settled at their position.
    pub(super) fn acquire(self: &Arc<Self>, is_forced: bool, has_lost: bool) -> Result<(), Error> {
        let mut owner = self.owner.lock();
        owner.awaits_commit = false;
        let found = match claim::read(&*self.store) {
            Err(Error::Damaged { .. }) if is_forced => {
                owner.generation = claim::newest_generation(&*self.store)?.unwrap_or(0);
                None
            }
            Err(error @ Error::Damaged { .. }) => {
                let remedy = "`litefs backup now --take-over` writes it anew";
                return Err(Error::Refused(format!("{error}; {remedy}")));
            }
            found => found?,
        };
        claim::check_conditions(&*self.store)?;
        let (generation, mut claim) =
            found.unwrap_or_else(|| (owner.generation, self.first_claim(&owner)));
        let ends = (self.node.names().into_iter()).filter_map(|name| self.node.database(&name));
        let cut_off_ms = self.node.woke_ms().max(self.figures.lock().cut_off_ms);
        let applicant = Applicant {
            me: self.settings.identity.clone(),
            origin: self.node.origin(),
            is_forced,
            has_outlived_loss: has_lost,
            committed_ms: ends.map(|db| db.end().time_ms).max().unwrap_or(0),
            cut_off_ms,
            now_ms: self.node.now_ms(),
        };
        owner.awaits_commit = applicant.has_outlived_displacement(&claim)
            && applicant.committed_ms <= claim.displaced_ms;
        let former = claim.writer.clone();
        owner.is_stranger = owner.generation == 0 && former.cluster != applicant.me.cluster;
        applicant.take(&mut claim, |holder| self.node.is_alive(holder))?;
        let is_taken_back = claim.barred.as_ref() == Some(&former) && former != applicant.me;
        let is_seized = is_taken_back || is_forced && former != applicant.me;
        if is_seized {
            let foreign = claim
                .databases
                .iter_mut()
                .filter(|(name, _)| self.node.database(name).is_none());
            foreign.for_each(|(_, listed)| {
                listed.dropped_ms = listed.dropped_ms.or(Some(applicant.now_ms))
            });
        }
        let lacked = self.figures.lock().lacked.clone();
        owner.note_period(&mut claim, generation + 1, &former, is_seized, &lacked);
        claim.settings = self.node.settings();
        if is_taken_back {
            tracing::warn!(
                cluster = former.cluster,
                url = former.url,
                "a copy of this cluster had taken over the backup; this node takes it back. Give \
                 the copy another backup.url"
            );
        }
        if !self.node.has_role() {
            return Err(Error::Superseded);
        }
        owner.adopts_files = is_forced || owner.generation > 0 && (has_lost || owner.adopts_files);
        let has_moved = former.url != applicant.me.url;
        if former != applicant.me {
            seam::inherit(&mut claim);
        }
        claim.has_seams |= has_moved;
        self.write(&mut owner, claim, generation + 1)?;
        owner.writer = owner.generation;
        owner.permits.clear();
        self.seed(&owner, has_moved);
        Ok(())
    }

    /// Returns the claim for a store that has none. If this primary had one, somebody has deleted
    /// it, and perhaps all other files too.
    fn first_claim(&self, owner: &Owner) -> Claim {
        let mut claim = Claim {
            writer: self.settings.identity.clone(),
            checked_ms: self.node.now_ms(),
            periods: owner.claim.periods.clone(),
            ..Claim::default()
        };
        for (name, listed) in &owner.claim.databases {
            if self.node.database(name).is_some() {
                let listed = Listed {
                    settled: None,
                    verified: 0,
                    is_begun: false,
                    ..listed.clone()
                };
                claim.databases.insert(name.clone(), listed);
                let why = "the store had lost the backup's folder .litefs";
                claim.faults.insert(name.clone(), why.to_owned());
            }
        }
        claim
    }

    fn seed(self: &Arc<Self>, owner: &Owner, has_moved: bool) {
        let ends = Vec::from_iter(self.node.names().into_iter().filter_map(|name| {
            let db = self.node.database(&name)?;
            Some((name, db.end(), db))
        }));
        let (mut board, now) = (self.board.lock(), threads::now());
        if board.claim_state == ClaimState::Over {
            return;
        }
        board.begin_writing(owner.writer, has_moved);
        board.looks = board.looks.after_claim(now, has_moved);
        for (name, end, db) in ends {
            let listed = owner.claim.databases.get(&name);
            if listed.is_none() && end.page_count == 0 {
                db.release();
                continue;
            }
            let known = listed.and_then(|listed| listed.settled.as_ref()?.parse().ok());
            let track = board.track(&name);
            // After a change of the key, the newest state must not need the old one.
            let is_outdated =
                |listed: &Listed| listed.key != self.settings.key_id || listed.dropped_ms.is_some();
            track.is_broken |= listed.is_some_and(is_outdated);
            track.known = known;
            db.hold(known.map(|pos| pos.txid));
            if known != Some(end.pos) || track.is_broken {
                board.hurry(&[name], now);
            }
        }
        self.wake_worker(&board);
        self.progress.notify_all();
        self.chores.notify_all();
    }

    /// Changes the claim. `change` gets the generation of the new version.
    fn change(
        &self,
        owner: &mut Owner,
        writer: u32,
        least_generation: u32,
        change: impl FnOnce(&mut Claim, u32),
    ) -> Result<(), Error> {
        self.check(writer)?;
        if least_generation > owner.generation + 1 {
            self.confirm_locked(owner, writer)?; // a gap in the names would hide a rival
        }
        let (mut claim, generation) = (
            owner.claim.clone(),
            least_generation.max(owner.generation + 1),
        );
        change(&mut claim, generation);
        let written = self.write(owner, claim, generation);
        if written == Err(Error::Superseded) {
            self.lose(writer);
        }
        written
    }

    /// Changes the claim. Writes nothing if it stays the same.
    pub(super) fn amend(&self, writer: u32, amend: impl FnOnce(&mut Claim)) -> Result<(), Error> {
        let mut owner = self.owner.lock();
        let mut next = owner.claim.clone();
        amend(&mut next);
        match next == owner.claim {
            true => Ok(()),
            false => self.change(&mut owner, writer, 0, |claim, _| *claim = next),
        }
    }

    /// Returns the permissions that the claim has for a private database.
    pub(super) fn private(&self, name: &str) -> Option<Private> {
        self.owner.lock().claim.databases.get(name)?.private
    }

    /// Asks for the claim again, once a deposed primary would know that it is one.
    fn lose(&self, writer: u32) {
        let due = threads::now() + self.node.lease() * 2 + Duration::from_millis(100);
        let mut board = self.board.lock();
        if board.claim_state == ClaimState::Writing(writer) {
            let claim_state = ClaimState::Asking {
                due,
                is_forced: false,
                has_lost: true,
            };
            self.set_claim_state(&mut board, claim_state);
        }
    }

    /// Fails unless this writer's version is still the newest.
    pub(super) fn confirm(&self, writer: u32) -> Result<(), Error> {
        self.confirm_locked(&self.owner.lock(), writer)
    }

    fn confirm_locked(&self, owner: &Owner, writer: u32) -> Result<(), Error> {
        if claim::newest_generation(&*self.store)? != Some(owner.generation) {
            self.lose(writer);
        }
        self.check(writer)
    }

    /// Makes sure that the claim allows uploads to a database (INV-BACKUP-2). One write serves all
    /// databases that wait.
    pub(super) fn open(
        &self,
        writer: u32,
        name: &str,
        (private, end): (Option<Private>, Txid),
    ) -> Result<(), Error> {
        let mut owner = self.owner.lock();
        let is_open = |listed: &Listed| {
            listed.settled.is_none() && listed.private == private && listed.dropped_ms.is_none()
        };
        let has_jumped = (owner.clock).is_none_or(|clock| clock.has_jumped(self.read_clocks()));
        if owner.claim.databases.get(name).is_some_and(is_open) && !owner.is_in_doubt && !has_jumped
        {
            // A successor may have come during a standstill, and fences no database that it lacks.
            let woke_ms = self.node.woke_ms();
            if woke_ms != owner.woke_ms {
                self.confirm_locked(&owner, writer)?;
                owner.woke_ms = woke_ms;
            }
            return Ok(());
        }
        let mut names = self.board.lock().waiting_to_upload();
        names.push(name.to_owned());
        let mut new = Vec::new();
        self.change(&mut owner, writer, 0, |claim, line| {
            let share = claim.databases.len() / OPENED_SHARE;
            let after = (Bound::Included(name), Bound::Unbounded);
            if claim.databases.contains_key(name) {
                let neighbours = claim.databases.range_mut::<str, _>(after).take(share);
                neighbours.for_each(|(_, listed)| listed.settled = None);
            }
            for other in names {
                let is_this = other == name;
                let listed = claim.databases.entry(other).or_insert_with_key(|name| {
                    new.push(name.clone());
                    Listed {
                        line,
                        key: self.settings.key_id.clone(),
                        ..Listed::default()
                    }
                });
                listed.settled = None;
                if is_this {
                    listed.set_private(private, end);
                    listed.dropped_ms = None;
                }
            }
        })?;
        owner.permits.extend(new);
        Ok(())
    }

    /// Returns whether the store should have no files of a database, because the claim knows none.
    pub(super) fn must_be_new(&self, name: &str) -> bool {
        let owner = self.owner.lock();
        !owner.adopts_files
            && (!owner.claim.databases.contains_key(name) || owner.permits.contains(name))
    }

    /// Takes a new database out of the claim again, so that a successor looks at the store too.
    pub(super) fn withdraw(&self, writer: u32, name: &str) -> Result<(), Error> {
        let mut owner = self.owner.lock();
        if owner.permits.contains(name) {
            self.change(&mut owner, writer, 0, |claim, _| {
                drop(claim.databases.remove(name))
            })?;
            owner.permits.remove(name);
        }
        Ok(())
    }

    /// Returns whether a line of a database has ever diverged from the one before.
    pub(super) fn has_forked(&self, name: &str) -> bool {
        (self.owner.lock().claim.databases.get(name)).is_some_and(|listed| listed.has_forked)
    }

    /// Returns whether an earlier try may still deliver the snapshot of a line after `line`.
    pub(super) fn may_be_overtaken(&self, name: &str, line: u32) -> bool {
        let owner = self.owner.lock();
        (owner.claim.databases.get(name)).is_some_and(|listed| listed.line > line)
    }

    /// Returns a line after `above` that no writer has used, and that successors know of. They also
    /// learn of the commits that it leaves behind.
    pub(super) fn new_line(
        &self,
        writer: u32,
        name: &str,
        above: u32,
        parting: &Parting,
    ) -> Result<u32, Error> {
        let mut owner = self.owner.lock();
        let listed = owner
            .claim
            .databases
            .get(name)
            .map_or(0, |listed| listed.line);
        if owner.permits.remove(name) && listed > above {
            return Ok(listed);
        }
        self.change(
            &mut owner,
            writer,
            above.saturating_add(1),
            |claim, line| {
                let listed = claim.databases.entry(name.to_owned()).or_default();
                if (parting.follows.saturating_add(1)..writer).contains(&listed.line) {
                    listed.skipped.push((parting.follows, writer));
                }
                (listed.line, listed.key) = (line, self.settings.key_id.clone());
                let is_new = |lost: &Lost| listed.lost.iter().all(|it| it.history != lost.history);
                let lost = parting.lost.filter(is_new);
                listed.lost.extend(lost);
                listed.has_forked |= parting.has_diverged;
                let rejoined = parting.rejoined.iter().map(|(older, txid)| Rejoined {
                    by: line,
                    line: *older,
                    txid: txid.0,
                });
                listed.rejoined.extend(rejoined);
            },
        )?;
        Ok(owner.generation)
    }

    /// Settles the idle databases whose last commit is `idle` old, and applies another change.
    pub(super) fn settle(
        &self,
        writer: u32,
        idle: Duration,
        also: impl FnOnce(&mut Claim),
    ) -> Result<(), Error> {
        let idle_ms = i64::try_from(idle.as_millis()).unwrap_or(i64::MAX);
        let latest_ms = if idle.is_zero() {
            i64::MAX
        } else {
            self.node.now_ms().saturating_sub(idle_ms)
        };
        self.amend(writer, |claim| {
            let listed = claim.databases.iter_mut();
            for (name, listed) in listed.filter(|(_, listed)| listed.settled.is_none()) {
                let end = self.node.database(name).map(|db| db.end());
                let Some(end) = end.filter(|end| end.time_ms <= latest_ms) else {
                    continue;
                };
                let mut board = self.board.lock();
                if board.is_idle(name) && board.known(name) == Some(end.pos) {
                    listed.settled = Some(end.pos.to_string());
                    board.forget_line(name);
                }
            }
            also(claim);
        })
    }

    /// Corrects the times of a database's commits that follow each other. They never run backwards
    /// along a backup, because Litestream would stop there without an error. A commit that is older
    /// than the backup's end gets a later time, so that the end keeps its own (INV-BACKUP-7).
    pub(super) fn correct<'a>(
        &self,
        name: &str,
        commits: impl Iterator<Item = (Txid, &'a mut i64)>,
        mut earliest_ms: i64,
    ) {
        let clock = self.owner.lock().clock;
        let (datings, end_ms) = (self.datings.lock(), earliest_ms);
        for (txid, time_ms) in commits {
            let date =
                |(clock, dating): (_, &Dating)| dating.date(clock, txid, *time_ms, earliest_ms);
            let true_ms = clock.zip(datings.get(name)).map_or(*time_ms, date);
            let is_older = true_ms < end_ms && !mutated!(TimeBuried);
            earliest_ms = earliest_ms.max(if is_older { end_ms + 1 } else { true_ms });
            *time_ms = earliest_ms;
        }
    }

    /// Returns the present time, corrected by the store's clock.
    pub(super) fn true_ms(&self) -> i64 {
        let clock = self.owner.lock().clock;
        clock.map_or_else(|| self.node.now_ms(), |it| it.true_ms(self.node.boot_ms()))
    }

    /// Returns the time before which states have expired, if any do. It is never later than the
    /// store's clock allows. The grace is for restores that are under way.
    pub(super) fn expired_ms(&self) -> Option<i64> {
        const GRACE: Duration = Duration::from_secs(6 * 3600);
        let retention = self.settings.retention?;
        let kept = retention.saturating_add(GRACE.min(retention / 4));
        let store_ms = self.owner.lock().clock?.true_ms(self.node.boot_ms());
        let now_ms = self.node.now_ms().min(store_ms);
        Some(now_ms - i64::try_from(kept.as_millis()).ok()?)
    }
}
