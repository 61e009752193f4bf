//! The steps in the life of one cluster: commits, bad days of the store, failovers and recoveries.

use rand::RngExt;

use super::bucket::Weather;
use super::machine::Volume;
use super::story::{Event, after, now_ms};
use super::world::{NAMES, World};
use crate::{Catalog, Contents, Error, Identity, Target};

/// A late write arrives within this time.
const LATE_MS: i64 = 3000;

impl World {
    pub(super) fn step(&mut self) {
        match self.dice.random_range(0..26) {
            0..=4 => self.work(),
            5..=7 => self.change_weather(),
            8..=11 => self.move_role(),
            12 => self.volumes.push(self.owner.volume()),
            13 => self.start_on_old_volume(),
            14 | 15 => self.recover(),
            16 => self.expel(),
            17 => self.harm_files(),
            18 => self.start_replaced_machine(),
            19 | 20 => self.start_copy(),
            21 | 22 => self.take_over(),
            23 => self.cross_regions(),
            24 => self.repeat_commits_in_other_region(),
            _ => self.pass(3_600_000),
        }
    }

    /// Commits, and lets the writer upload by itself or on request.
    pub(super) fn work(&mut self) {
        for _ in 0..self.dice.random_range(1..4) {
            self.commit_some();
            match self.dice.random_range(0..1500) {
                // The store may fail, which the checks at rest cover.
                ms if ms % 2 == 0 => drop(self.flush(false)),
                ms => self.pass(ms),
            }
        }
    }

    fn change_weather(&mut self) {
        let weather = match self.dice.random_range(0..3) {
            0 => Weather::DownAfter(self.dice.random_range(0..12)),
            1 => Weather::Flaky,
            _ => Weather::Throttled(0),
        };
        self.story.tell(format_args!("weather {weather:?}"));
        *self.owner.client.weather.lock() = weather;
        self.work();
    }

    /// Ends the owner, and starts its successor on a volume, perhaps in the other region.
    fn succeed(&mut self, mut volume: Volume) {
        volume.region = self.dice.random_range(0..2);
        self.succeed_in_region(volume);
    }

    pub(super) fn succeed_in_region(&mut self, volume: Volume) {
        let lag_ms = self.bucket.lock().lag_ms;
        if lag_ms > 0 && volume.region != self.owner.region {
            // The successor may write over files that it cannot see yet.
            let since_ms = now_ms() - lag_ms;
            let recent = self
                .ledger
                .reports
                .iter()
                .filter(|it| it.reported_ms >= since_ms);
            let recent = Vec::from_iter(recent.map(|it| (it.db.clone(), it.state.pos)));
            (self.ledger.reports).retain(|it| !recent.contains(&(it.db.clone(), it.state.pos)));
            self.lags_until_ms = now_ms() + lag_ms + LATE_MS + 6000;
            self.ledger.is_harmed = true;
            for name in NAMES {
                self.ledger
                    .scarred_ms
                    .insert(name.into(), self.lags_until_ms);
            }
        }
        let weather = *self.owner.client.weather.lock();
        self.owner = self.start(volume, false);
        if self.one_in(2) {
            *self.owner.client.weather.lock() = weather;
        }
    }

    fn move_role(&mut self) {
        self.work();
        let mut volume = self.owner.volume();
        volume.identity.node = format!("node {}", self.new_number());
        match self.dice.random_range(0..3) {
            0 => {
                let closed = self.owner.backup.close(after(5000));
                self.story.note(Event::Handoff, format_args!("{closed:?}"));
            }
            1 => self.story.note(Event::Failover, ""),
            _ => {
                self.work();
                self.story.note(Event::LossyFailover, "");
            }
        }
        if self.recovery_count > 0 {
            self.story.count(Event::RoleMovesAfterRecovery);
        }
        self.succeed(volume);
        if self.one_in(2) {
            self.work();
        }
    }

    /// Fails over to the other region in the midst of uploads. Whatever the store makes of that,
    /// a database that is written must be right within seconds. The others wait for their looks.
    fn cross_regions(&mut self) {
        self.rest_and_check();
        self.story.note(Event::RegionChange, "");
        let mut volume = self.owner.volume();
        for _ in 0..self.dice.random_range(2..5) {
            if self.one_in(2) {
                volume = self.owner.volume();
            }
            self.commit_some();
            self.flush(false).unwrap();
        }
        volume.region = 1 - self.owner.region;
        volume.identity.node = format!("node {}", self.new_number());
        self.succeed_in_region(volume);
        let before = NAMES.map(|name| self.owner.end(name));
        self.work();
        self.pass(20_000);
        self.lift_refusal_after_lag();
        for (name, before) in NAMES.into_iter().zip(before) {
            if (self.owner.end(name)).is_some_and(|end| Some(end) != before && end.page_count > 0) {
                self.report(name);
            }
        }
    }

    /// Loses two uploaded commits in a failover to the other region, where clients make them again.
    /// A store that lags then has the successor's empty upload in place of the first.
    pub(super) fn repeat_commits_in_other_region(&mut self) {
        self.rest_and_check();
        self.commit("a");
        self.pass(10_000);
        let mut volume = self.owner.volume();
        for _ in 0..2 {
            self.commit("a");
            self.flush(false).unwrap();
        }
        let repeated = self.owner.volume().dbs.remove("a").unwrap();
        volume.region = 1 - self.owner.region;
        self.succeed_in_region(volume);
        self.pass(3500);
        self.owner.change("a", |content| *content = repeated);
        self.rest_and_check();
    }

    /// Moves the role to the other region and back. The third primary continues the first one's
    /// upload, which the second one's then replaces. It ends before its check.
    pub(super) fn leave_seam_unchecked(&mut self) {
        self.rest_and_check();
        self.commit("a");
        self.pass(10_000);
        let mut behind = self.owner.volume();
        behind.region = 1 - behind.region;
        self.commit("a");
        self.flush(false).unwrap();
        for mut volume in [behind, self.owner.volume()] {
            volume.identity.epoch = self.owner.identity.epoch;
            volume.identity.node = format!("node {}", self.new_number());
            self.succeed_in_region(volume);
            self.commit("a");
            // The lag may fail it, which the checks at rest cover.
            drop(self.flush(false));
        }
        self.succeed_in_region(self.owner.volume());
        self.rest_and_check();
    }

    /// A store that lags may lose the version of the claim that lists a new database. Its files
    /// then look like those of another backup, which is a problem until an operator lifts it.
    pub(super) fn lift_refusal_after_lag(&mut self) {
        let problem = self.owner.backup.health().problem;
        if problem.is_some_and(|text| self.is_refusal_after_lag(&text)) {
            self.flush(true).unwrap();
        }
    }

    pub(super) fn is_refusal_after_lag(&self, text: &str) -> bool {
        self.bucket.lock().lag_ms > 0 && text.contains("has a backup of")
    }

    fn start_on_old_volume(&mut self) {
        let Some(mut volume) = self.volumes.pop() else {
            return;
        };
        self.rest_and_check();
        self.story.note(Event::OldVolume, "");
        let is_outdated = volume.identity.epoch + 1 < self.owner.identity.epoch;
        let epoch = self.owner.identity.epoch;
        if is_outdated {
            let old = self.start(volume.clone(), false);
            self.expect_refusal(&old);
        }
        // Elections raise the epoch, until the cluster passes for a successor.
        volume.identity.epoch = epoch;
        volume.identity.node = format!("node {}", self.new_number());
        self.succeed(volume);
        if self.one_in(2) {
            self.work();
        }
    }

    /// Returns the volume of a new cluster with `restore: if-empty`.
    pub(super) fn fill(&mut self) -> Result<Volume, Error> {
        let contents = Contents::read(&self.files)?;
        let contents = contents.ok_or_else(|| Error::NotKept("there is no backup".into()))?;
        let mut volume = self.empty_volume();
        volume.origin = Some(contents.cluster);
        for member in contents.databases {
            if let Some(plan) = member.last_state(&self.files)? {
                self.restore(&member.name, &plan)?;
                let content = self.ledger.restored(&member.name, plan.state);
                volume.dbs.insert(member.name, content);
            }
        }
        Ok(volume)
    }

    pub(super) fn empty_volume(&mut self) -> Volume {
        let number = self.new_number();
        let identity = Identity {
            cluster: format!("cluster {number}"),
            node: format!("node {number}"),
            ..Identity::default()
        };
        Volume {
            identity,
            family: number,
            ..Volume::default()
        }
    }

    /// Loses all disks, and begins a new cluster from the backup.
    pub(super) fn recover(&mut self) {
        if self.ledger.is_harmed {
            self.rest_and_check();
        }
        self.work();
        // A recovery takes longer than the store lags.
        crate::writer::stepped::advance(std::time::Duration::from_secs(10));
        self.bucket.lock().catch_up();
        let filled = self.fill();
        let mut volume = filled.unwrap_or_else(|error| panic!("rule 2: a recovery: {error}"));
        self.recovery_count += 1;
        self.story.note(Event::Recovery, "");
        // A cluster that never had the claim is a successor of the same origin as its recovery.
        if volume.origin.as_ref() == Some(&self.owner.identity.cluster) {
            self.replaced.push(self.owner.volume());
        }
        if self.recovery_count > 1 {
            self.story.count(Event::SecondRecovery);
        }
        volume.family = self.owner.family;
        self.volumes.clear();
        self.succeed(volume);
    }

    /// Runs `litefs cluster recover` on a survivor that may lack commits.
    fn expel(&mut self) {
        let mut survivor = self.owner.volume();
        self.work();
        self.story.note(Event::Expulsion, "");
        survivor
            .identity
            .expelled
            .push(self.owner.identity.node.clone());
        survivor.identity.node = format!("node {}", self.new_number());
        self.replaced.push(self.owner.volume());
        self.volumes.clear();
        self.succeed(survivor);
    }

    /// Loses or archives files, at least one of which the newest state needs.
    fn harm_files(&mut self) {
        self.rest_and_check();
        let name = self.any_name();
        let plan = Catalog::open(&self.files, name).and_then(|it| it.plan(Target::Newest));
        let (Ok(plan), Some(_)) = (plan, self.owner.end(name)) else {
            return;
        };
        let (needed, mut bucket) = (plan.downloads(), self.bucket.lock());
        let any = needed[self.dice.random_range(0..needed.len())].0.clone();
        let (event, prefix) = match self.dice.random_range(0..7) {
            0 | 1 => (Event::LostFile, any),
            2 => (Event::LostFolder, format!("{name}/0009")),
            3 => (Event::LostBucket, String::new()),
            4 => (Event::Archived, format!("{name}/")),
            _ => (Event::Archived, needed[0].0.clone()),
        };
        for key in bucket.keys(&prefix) {
            match event {
                Event::Archived => bucket.archive(&key),
                _ => bucket.lose(&key),
            }
        }
        drop(bucket);
        self.story.note(event, &prefix);
        self.ledger.is_harmed = true;
        if event == Event::LostBucket {
            // Nothing says any more whose backup it was, or which machines were shut out.
            self.rival = None;
        }
        for name in NAMES
            .into_iter()
            .filter(|it| *it == name || prefix.is_empty())
        {
            self.ledger.scarred_ms.insert(name.into(), now_ms());
        }
        self.forget_destroyed_reports();
        if event == Event::LostBucket || self.one_in(2) {
            self.expect_damage_to_show(name);
        }
    }
}
