//! The machines and the bucket of one run, and the actions of which its steps are made.

use std::sync::Arc;
use std::time::Duration;

use litefs_ltx::{Checksum, Pos};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::bucket::{Bucket, Client, Weather};
use super::ledger::{Ledger, Report};
use super::machine::{LOOK_INTERVAL_MS, Machine, Volume};
use super::story::{Event, Story, after, now_ms};
use crate::writer::stepped;
use crate::{Catalog, Error, Identity, Target};

pub(super) const NAMES: [&str; 3] = ["a", "b", "c"];
pub(super) const RETENTION: Duration = Duration::from_secs(2 * 3600);

pub(super) struct World {
    pub(super) dice: StdRng,
    pub(super) story: Story,
    pub(super) bucket: Arc<Mutex<Bucket>>,
    /// The checks read the bucket through this client.
    pub(super) files: Client,
    pub(super) retention: Option<Duration>,
    /// The primary to which the backup belongs.
    pub(super) owner: Machine,
    /// The primary of another cluster with the same URL.
    pub(super) rival: Option<Machine>,
    /// Earlier copies of the owner's volume.
    pub(super) volumes: Vec<Volume>,
    /// The volumes of machines that a recovery has replaced.
    pub(super) replaced: Vec<Volume>,
    pub(super) ledger: Ledger,
    /// Until when the owner may not see all that a primary in the other region has written.
    pub(super) lags_until_ms: i64,
    pub(super) recovery_count: u32,
    name_count: u32,
}

impl World {
    /// One seed in three has a store that lags, and one in four lets states expire.
    pub(super) fn new(seed: u64, story: Story) -> World {
        let mut dice = StdRng::seed_from_u64(seed);
        let lag_ms = if seed % 3 == 2 {
            dice.random_range(200..3000)
        } else {
            0
        };
        let retention = (seed % 4 == 3).then_some(RETENTION);
        let bucket = Bucket::new(lag_ms, StdRng::seed_from_u64(dice.random()), story.clone());
        let identity = Identity {
            cluster: "first".into(),
            process: "first".into(),
            node: "first".into(),
            epoch: 1,
            ..Identity::default()
        };
        let volume = Volume {
            identity,
            ..Volume::default()
        };
        World {
            owner: Machine::start(volume, Client::new(&bucket, Some(0)), retention, false),
            files: Client::new(&bucket, None),
            rival: None,
            volumes: Vec::new(),
            replaced: Vec::new(),
            ledger: Ledger::default(),
            lags_until_ms: 0,
            recovery_count: 0,
            name_count: 0,
            dice,
            story,
            bucket,
            retention,
        }
    }

    pub(super) fn one_in(&mut self, count: u32) -> bool {
        self.dice.random_ratio(1, count)
    }

    pub(super) fn any_name(&mut self) -> &'static str {
        NAMES[[0, 0, 0, 1, 1, 2][self.dice.random_range(0..6)]]
    }

    /// Returns a number that no family, cluster, node or process has.
    pub(super) fn new_number(&mut self) -> u32 {
        self.name_count += 1;
        self.name_count
    }

    /// Starts a new process on a volume, as the primary of the next epoch.
    pub(super) fn start(&mut self, mut volume: Volume, sees_others: bool) -> Machine {
        volume.identity.epoch += 1;
        volume.identity.process = format!("process {}", self.new_number());
        volume.identity.url = format!("{} in {}", volume.identity.node, volume.region);
        for (name, content) in &volume.dbs {
            self.ledger.learn(name, content, volume.family);
        }
        let ends = Vec::from_iter(volume.dbs.iter().map(|(n, db)| (n, db.end().pos.txid.0)));
        let Identity {
            cluster,
            epoch,
            url,
            process,
            ..
        } = &volume.identity;
        self.story.tell(format_args!(
            "  start {process}, {cluster}, epoch {epoch}, {url}, {ends:?}"
        ));
        let client = Client::new(&self.bucket, Some(volume.region));
        Machine::start(volume, client, self.retention, sees_others)
    }

    /// Lets all machines work for a while.
    pub(super) fn pass(&mut self, ms: u64) {
        let until = after(ms);
        loop {
            let backups = [Some(&self.owner), self.rival.as_ref()]
                .into_iter()
                .flatten();
            let due = backups.filter_map(|it| Some((it.backup.next_due()?, &it.backup)));
            if !due
                .min_by_key(|(due, _)| *due)
                .is_some_and(|(_, it)| it.work(until))
            {
                return stepped::advance_to(until);
            }
        }
    }

    /// Ends the bad weather, and waits until each database has had two looks.
    pub(super) fn rest(&mut self) {
        *self.owner.client.weather.lock() = Weather::Fine;
        self.story.tell("rest");
        self.pass(2 * LOOK_INTERVAL_MS + 60_000);
        self.ledger.is_harmed = false;
    }

    /// Makes one of two commits that the database's state allows, so clusters often make the same.
    pub(super) fn commit(&mut self, name: &str) {
        stepped::advance(Duration::from_millis(self.dice.random_range(1..40)));
        let before = self.owner.end(name).map_or(Pos::ZERO, |end| end.pos);
        let choice = self.dice.random_range(0..2);
        let seed = before.post_apply_checksum.get() ^ before.txid.0 << 1 ^ choice;
        let removed = Pos {
            txid: before.txid.next(),
            post_apply_checksum: Checksum::EMPTY,
        };
        // A position stands for its past, so no two pasts may lead to one removal.
        let is_removal = self.one_in(20)
            && self.owner.end(name).is_some_and(|end| end.page_count > 0)
            && (self.ledger.made(name, removed)).is_none_or(|made| made.parent == before);
        let page_count = if is_removal { 0 } else { 3 + (seed >> 8) % 3 };
        let (resets_log, family) = (self.one_in(12), self.owner.family);
        let (ledger, story) = (&mut self.ledger, &self.story);
        self.owner.change(name, |content| {
            content.commit(seed, page_count.try_into().unwrap(), 2, now_ms());
            let pos = content.end().pos;
            story.note(Event::Commit, format_args!("{name} {pos}"));
            let is_equal = ledger.made(name, pos).is_some();
            let events = [
                (is_equal, Event::EqualCommit),
                (is_removal, Event::Removal),
                (resets_log, Event::LogReset),
            ];
            (events.iter().filter(|it| it.0)).for_each(|(_, event)| story.note(*event, ""));
            if resets_log {
                content.log.clear();
            }
            ledger.learn(name, content, family);
        });
    }

    pub(super) fn commit_some(&mut self) {
        for _ in 0..self.dice.random_range(1..5) {
            let name = self.any_name();
            self.commit(name);
        }
    }

    /// Runs `litefs backup now` on the owner, and checks and notes what it reports.
    pub(super) fn flush(&mut self, takes_over: bool) -> Result<(), Error> {
        if takes_over {
            (self.ledger.reports.iter_mut()).for_each(|report| report.is_waived = true);
        }
        let is_lagging = now_ms() < self.lags_until_ms;
        let ends = self.owner.backup.flush(None, takes_over, after(60_000));
        self.story.tell(format_args!(
            "flush, take-over {takes_over}: {:?}",
            ends.as_ref().err()
        ));
        if !takes_over
            && matches!(&ends, Err(Error::Refused(text)) if self.is_refusal_after_lag(text))
        {
            return self.flush(true);
        }
        for (name, pos) in ends? {
            let end = self.owner.end(&name).map(|end| end.pos);
            assert_eq!(
                Some(pos),
                end,
                "rule 2: a flush covers all commits of {name}"
            );
            if !is_lagging {
                self.report(&name);
            }
        }
        Ok(())
    }

    /// Checks that the backup's newest state is the owner's, and notes it as reported.
    pub(super) fn report(&mut self, name: &str) {
        let plan = Catalog::open(&self.files, name).and_then(|it| it.plan(Target::Newest));
        let state = plan.and_then(|plan| self.restore(name, &plan).map(|()| plan.state));
        let state = state.unwrap_or_else(|error| panic!("rule 2: {name} was reported: {error}"));
        let end = self.owner.end(name).map(|end| end.pos);
        assert_eq!(Some(state.pos), end, "rule 2: the newest state of {name}");
        let family = self.owner.family;
        let is_same = |it: &Report| it.db == name && it.state == state && it.family == family;
        if !self.ledger.reports.iter().any(is_same) {
            self.story.note(
                Event::Reported,
                format_args!("{name} {} at {}", state.pos, state.time_ms),
            );
            self.ledger.reports.push(Report {
                db: name.to_owned(),
                reported_ms: now_ms(),
                is_waived: false,
                state,
                family,
            });
        }
    }
}
