//! Compares the backup with the ledger. Each failure begins with the rule that is broken.
//!
//! 1. Each reported state stays reachable, and passes for the cluster's own only if it is.
//! 2. Success means restorable.
//! 3. Ownership does not move by accident.
//! 4. A deposed primary uploads nothing (`deposed`).

use litefs_ltx::{Pos, Txid};
use rand::RngExt;

use super::ledger::Report;
use super::machine::LOOK_INTERVAL_MS;
use super::story::{Event, now_ms};
use super::world::{NAMES, World};
use crate::layout::{File, Folder, Number};
use crate::{Catalog, Contents, Error, HistoryEnd, Pace, Plan, Target};

/// The checks at rest take so many of the last reports, and a random choice of the others.
const SAMPLE_COUNT: usize = 4;
const ONE_THREAD: Pace = Pace::new(1, 1 << 20);

impl World {
    /// Reads all pages of a plan, whose checksum must be that of a state which some cluster had.
    pub(super) fn restore(&self, name: &str, plan: &Plan) -> Result<(), Error> {
        let made = self.ledger.made(name, plan.state.pos);
        assert!(made.is_some(), "rule 1: no cluster had {:?}", plan.state);
        // The same bytes give the same result, so each choice of them is read once.
        let files = plan
            .downloads()
            .into_iter()
            .map(|(key, _)| self.bucket.lock().id_of(&key));
        let records = plan.records.iter().map(|record| record.ltx.clone());
        let inputs = (plan.state.pos, files.collect(), records.collect());
        if !self.ledger.restored_inputs.borrow().contains(&inputs) {
            plan.check(&self.files, ONE_THREAD, &|| Ok(()))?;
            self.ledger.restored_inputs.borrow_mut().insert(inputs);
        }
        Ok(())
    }

    fn plan(&self, name: &str, history: Option<u32>, target: Target) -> Result<Plan, Error> {
        Catalog::of_history(&self.files, name, history)?.plan(target)
    }

    /// Restores a position by its TXID, from any history that `litefs backup list` shows.
    fn reach(&self, histories: &[Catalog<'_>], name: &str, pos: Pos) -> Result<(), Error> {
        let restore = |catalog: &Catalog<'_>| match catalog.plan(Target::Txid(pos.txid))? {
            plan if plan.state.pos == pos => self.restore(name, &plan),
            plan => Err(Error::NotKept(format!("found {}", plan.state.pos))),
        };
        restore(&histories[0]).or_else(|error| {
            let has_it = histories[1..].iter().any(|it| restore(it).is_ok());
            has_it.then_some(()).ok_or(error)
        })
    }

    /// Returns the reports that do not restore, by their index.
    fn unreachable_reports(&self) -> Vec<(usize, Error)> {
        let (files, mut found) = (&self.files, Vec::new());
        for name in NAMES {
            let listed = Catalog::open(files, name).unwrap().histories().unwrap();
            let numbers = [None]
                .into_iter()
                .chain(listed.iter().map(|it| Some(it.history.number)));
            let histories =
                Vec::from_iter(numbers.map(|it| Catalog::of_history(files, name, it).unwrap()));
            for (index, report) in self.ledger.reports.iter().enumerate() {
                if report.db == name
                    && let Err(error) = self.reach(&histories, name, report.state.pos)
                {
                    found.push((index, error));
                }
            }
        }
        found.sort_by_key(|(index, _)| *index);
        found
    }

    /// Forgets the reports whose files the store has just lost. No code can bring those back.
    pub(super) fn forget_destroyed_reports(&mut self) {
        for (index, _) in self.unreachable_reports().into_iter().rev() {
            self.ledger.reports.remove(index);
        }
    }

    /// Returns the time from which on no state may have expired.
    fn kept_from_ms(&self) -> i64 {
        let kept_ms = self
            .retention
            .map(|it| i64::try_from(it.as_millis()).unwrap());
        kept_ms.map_or(0, |ms| now_ms() - ms)
    }

    /// Runs after each step, whatever the writer and the store are doing.
    pub(super) fn check_reports(&mut self) {
        let kept_from_ms = self.kept_from_ms();
        self.ledger
            .reports
            .retain(|it| it.state.time_ms >= kept_from_ms);
        // Without a write, the result is that of the last check.
        let write_count = self.bucket.lock().write_count;
        if std::mem::replace(&mut self.ledger.checked_write_count, write_count) != write_count
            && let Some((index, error)) = self.unreachable_reports().first()
        {
            let Report { db, state, .. } = &self.ledger.reports[*index];
            panic!("rule 1: {db} {} was reported: {error}", state.pos);
        }
    }

    /// Checks that a loss is a problem within two looks.
    pub(super) fn expect_damage_to_show(&mut self, name: &str) {
        for _ in 0..2 * LOOK_INTERVAL_MS / 30_000 + 1 {
            self.pass(30_000);
            let problem = self.owner.backup.health().problem;
            if problem.is_some_and(|text| text.contains("could not be restored")) {
                return self.story.note(Event::DamageReported, name);
            }
        }
        // The loss of a merged file harms no state.
        self.report(name);
    }

    /// Lets the store and the writer come to rest. The backup must then be right without help.
    pub(super) fn rest_and_check(&mut self) {
        self.rest();
        self.expect_ownership();
        self.lift_refusal_after_lag();
        if let Some(rival) = &self.rival {
            self.expect_refusal(rival);
        }
        self.check_members();
        let kept_from_ms = self.kept_from_ms();
        let (count, dice) = (self.ledger.reports.len(), &mut self.dice);
        let sample = Vec::from_iter(
            (0..count).filter(|index| dice.random_range(*index..count) < index + SAMPLE_COUNT),
        );
        for report in sample.into_iter().map(|index| &self.ledger.reports[index]) {
            // An equal position from before a harm to the files may be under the wrong history.
            let made = self.ledger.made(&report.db, report.state.pos).unwrap();
            let since_ms = made.state.time_ms;
            if report.state.time_ms >= kept_from_ms
                && self.ledger.is_intact_since(&report.db, since_ms)
            {
                self.check_by_txid(report);
                self.check_by_time(report);
                self.check_loss_is_known(report);
            }
        }
        for name in NAMES {
            if self.owner.end(name).is_some() && self.ledger.is_intact_since(name, 0) {
                self.check_states(name);
                self.check_any_target(name);
            }
        }
    }

    /// Checks that the list and a recovery have the owner's databases, in their last states.
    fn check_members(&mut self) {
        let members = Contents::read(&self.files).unwrap().unwrap().databases;
        for name in NAMES {
            let member = members.iter().find(|member| member.name == name);
            let end = self.owner.end(name);
            let last = member.map_or(Ok(None), |member| member.last_state(&self.files));
            let last = last.map(|plan| plan.map(|plan| plan.state));
            match (end, &last) {
                // A removed database is left out if it was never uploaded, or has expired.
                (Some(end), Ok(None)) if end.page_count == 0 => {}
                (Some(end), _) => {
                    let found = last.clone().map(|state| state.map(|state| state.pos));
                    assert_eq!(found, Ok(Some(end.pos)), "rule 2: a recovery of {name}");
                    self.report(name);
                }
                (None, Ok(Some(state))) if state.page_count > 0 => {
                    let problem = self.owner.backup.health().problem;
                    assert!(problem.is_some(), "rule 1: only the backup has {name}");
                }
                (None, _) => {}
            }
            if let (Some(member), Ok(last)) = (member, last) {
                let current = match member.listing(&self.files) {
                    Ok(listing) => listing.current,
                    Err(Error::NotKept(_)) => None,
                    // Nobody uploads a database again that the cluster does not have.
                    Err(_) if end.is_none() && !self.ledger.is_intact_since(name, 0) => last,
                    Err(error) => panic!("rule 1: the list of {name}: {error}"),
                };
                assert_eq!(
                    current, last,
                    "rule 1: the list and a recovery agree on {name}"
                );
                if member.is_dropped() {
                    self.story.count(Event::Dropped);
                }
            }
        }
    }

    /// Returns whether the backup may say that a state is of another history, or that it is not. A
    /// state that the owner has forgotten may count as another's.
    fn is_named_right(&self, name: &str, pos: Pos, is_other: bool) -> bool {
        match is_other {
            true => !self.owner.remembers(name, pos),
            false => self.owner.has(name, pos),
        }
    }

    /// A state of the owner's history needs no `--history`.
    fn check_by_txid(&self, Report { db, state, .. }: &Report) {
        if self.owner.remembers(db, state.pos) {
            let found = self.plan(db, None, Target::Txid(state.pos.txid));
            let found = found.map(|plan| plan.state.pos);
            assert_eq!(found, Ok(state.pos), "rule 1: {db} by its TXID");
        }
    }

    fn check_by_time(&self, Report { db, state, .. }: &Report) {
        let pos = state.pos;
        match self.plan(db, None, Target::Time(state.time_ms)) {
            Ok(plan) if plan.state.pos == pos => {
                let is_wrong = self.owner.end(db).is_some()
                    && !self.is_named_right(db, pos, plan.diverged.is_some());
                assert!(!is_wrong, "rule 1: {db} {pos} by time: {:?}", plan.diverged);
            }
            // Commits that are older than the backup's end get its time. The last of them counts.
            Ok(Plan { state: found, .. }) => assert!(
                found.time_ms == state.time_ms && self.ledger.descends(db, found.pos, pos),
                "rule 1: the time of {db} {pos} gives {found:?}"
            ),
            Err(error) => {
                let families = &self.ledger.made(db, pos).unwrap().families;
                let may_be_foreign = families.iter().any(|it| *it != self.owner.family);
                assert!(
                    error.to_string().contains("another cluster")
                        && may_be_foreign
                        && !self.owner.remembers(db, pos),
                    "rule 1: the time of {db} {pos}: {error}"
                );
                self.story.count(Event::ForeignTimeRefused);
            }
        }
    }

    /// A cluster that has lost a reported commit has a problem, until an operator decides.
    fn check_loss_is_known(&self, report: &Report) {
        let Report { db, state, .. } = report;
        let is_own = report.family == self.owner.family && !report.is_waived;
        let is_only_own = self.ledger.made(db, state.pos).unwrap().families.len() == 1;
        if is_own && is_only_own && self.owner.end(db).is_some() && !self.owner.has(db, state.pos) {
            let has_problem = self.owner.backup.health().problem.is_some();
            assert!(
                has_problem && self.owner.backup.is_ahead(db),
                "rule 1: the cluster lacks {db} {} and has no problem",
                state.pos
            );
            self.story.count(Event::BehindReported);
        }
    }

    /// Each line of `litefs backup list --db` has the right history, and is found in that one.
    fn check_states(&self, name: &str) {
        let catalog = Catalog::open(&self.files, name).unwrap();
        if catalog.snapshots.is_empty() {
            return;
        }
        let changes = catalog.changes(Target::Newest, 12);
        for change in changes.unwrap_or_else(|error| panic!("rule 1: the list: {error}")) {
            let pos = change.state.pos;
            let is_right = self.is_named_right(name, pos, change.history.is_some());
            // A late snapshot is a history of its own, even with the owner's state.
            let is_late = change.history.is_some_and(|line| {
                let key =
                    Folder::new(&self.files, name).key(&File::snapshot(Number::first_of(line)));
                self.bucket.lock().late_keys.contains(&key)
            });
            assert!(
                is_right || is_late,
                "rule 1: the list has {name} {change:?}"
            );
            let found = self.plan(name, change.history, Target::Txid(pos.txid));
            assert_eq!(
                found.map(|it| it.state.pos),
                Ok(pos),
                "rule 1: the list has {change:?}"
            );
        }
        for HistoryEnd {
            history,
            last,
            is_cut,
        } in catalog.histories().unwrap()
        {
            // The store has lost nothing, so only retention can have cut it.
            let has_expired = last.time_ms < self.kept_from_ms();
            assert!(!is_cut || has_expired, "rule 1: {history:?} is cut");
            let target = if is_cut {
                Target::Txid(last.pos.txid)
            } else {
                Target::Newest
            };
            let found = self.plan(name, Some(history.number), target);
            assert_eq!(
                found.map(|it| it.state),
                Ok(last),
                "rule 1: the end of {history:?}"
            );
            self.story.count(Event::OtherHistory);
        }
    }

    /// No TXID and no time gives a state of another history without a word, or one from later.
    fn check_any_target(&mut self, name: &str) {
        let end = self.owner.end(name).unwrap();
        let first_ms = self
            .ledger
            .reports
            .first()
            .map_or(end.time_ms, |it| it.state.time_ms);
        for _ in 0..3 {
            let txid = Txid(self.dice.random_range(1..=end.pos.txid.0 + 2));
            let time_ms = self.dice.random_range(first_ms..=now_ms());
            for target in [Target::Txid(txid), Target::Time(time_ms)] {
                match self.plan(name, None, target).and_then(Plan::undiverged) {
                    Ok(plan) => {
                        let (pos, restored) = (plan.state.pos, self.restore(name, &plan));
                        let made = self.ledger.made(name, pos).unwrap().state;
                        let is_right = self.owner.has(name, pos) && made.is_upto(target);
                        assert!(
                            is_right && restored.is_ok(),
                            "rule 1: {name} at {target:?} is {pos}: {restored:?}"
                        );
                    }
                    Err(Error::NotKept(_)) => {}
                    Err(error) => panic!("rule 1: {name} at {target:?}: {error}"),
                }
            }
        }
    }
}
