//! A primary that is paused while its successor takes the backup, and then commits again.

use std::time::Duration;

use rand::RngExt;

use super::bucket::Weather;
use super::machine::Machine;
use super::story::{Story, now_ms};
use super::world::World;
use crate::layout::STUB;
use crate::mutants::Mutant;
use crate::store::Files;
use crate::writer::stepped;

const HOUR_MS: u64 = 3_600_000;

impl World {
    /// Commits without a removal or a reset of the log by chance. No pages mean a removal.
    fn commit_pages(&mut self, name: &str, page_count: usize) {
        stepped::advance(Duration::from_millis(5));
        let (seed, family) = (self.dice.random(), self.owner.family);
        self.owner.change(name, |content| {
            content.commit(seed, page_count, 2, now_ms());
            self.ledger.learn(name, content, family);
        });
    }

    /// Pauses the owner after an upload of `name`, and returns it. The successor may lack `name`.
    fn depose(&mut self, name: &str, is_replicated: bool) -> Machine {
        self.commit_pages(name, 3);
        self.flush(false).unwrap();
        let mut volume = self.owner.volume();
        volume.dbs.retain(|it, _| is_replicated || it != name);
        let successor = self.start(volume, false);
        std::mem::replace(&mut self.owner, successor)
    }

    /// Lets all present files of `a` expire, if the seed has a retention.
    fn outlive_retention(&mut self) {
        for _ in 0..6 {
            self.commit_pages("a", 3);
            self.pass(HOUR_MS);
        }
    }

    fn erase(&mut self) {
        self.commit_pages("a", 0);
        self.pass(5 * HOUR_MS);
    }

    /// Lets a deposed primary commit. Its worker runs before its other threads have woken up.
    fn expect_fenced(&self, old: &Machine, name: &str) {
        self.story.tell("the deposed primary commits");
        let uploads = || self.bucket.lock().keys(&format!("{name}/0000/"));
        let before = uploads();
        old.change(name, |content| content.commit(0, 3, 2, now_ms()));
        for _ in 0..3 {
            old.backup.upload_next();
        }
        assert_eq!(uploads(), before, "rule 4: a deposed primary uploads");
        let is_behind = old.backup.health().waiting_count > 0;
        assert!(is_behind, "rule 4: a deposed primary is up to date");
    }

    fn pause_primary(&mut self) {
        // The last step may have erased the database, and a report needs its files.
        self.commit_pages("a", 3);
        self.work();
        let old = self.depose("a", true);
        if self.one_in(2) {
            self.commit_some();
        }
        self.flush(false).unwrap();
        match self.dice.random_range(0..6) {
            0 => self.outlive_retention(),
            1 => self.erase(),
            _ => {}
        }
        if self.one_in(2) {
            *old.client.weather.lock() = Weather::ClaimDown;
        }
        self.expect_fenced(&old, "a");
    }

    fn stub_count(&self) -> usize {
        let keys = self.bucket.lock().keys("");
        let is_stub = |key: &&String| self.files.read(key, 0..100).unwrap() == STUB;
        keys.iter().filter(is_stub).count()
    }
}

/// Returns a world whose states expire, and whose store does not lag.
fn world() -> World {
    stepped::begin();
    World::new(3, Story::default())
}

#[test]
fn a_deposed_primary_uploads_only_with_a_mutant() {
    // States expire in these seeds.
    let seeds = [3, 7, 11];
    let failure = |seed| super::run_steps(seed, World::pause_primary).1;
    assert_eq!(seeds.map(failure), [None, None, None]);
    for mutant in [Mutant::SuccessorAdopted, Mutant::FenceExpires] {
        litefs_mutation::set(&[mutant]);
        let breaks_rule = |seed: &u64| failure(*seed).is_some_and(|text| text.contains("rule 4"));
        let seed = seeds.into_iter().find(breaks_rule);
        litefs_mutation::clear();
        println!("{mutant:?}: seed {seed:?}");
        assert!(seed.is_some(), "no seed notices {mutant:?}");
    }
}

#[test]
fn a_deposed_primary_that_cannot_list_the_claim_does_not_continue_its_successors_upload() {
    let mut world = world();
    let old = world.depose("a", true);
    world.flush(false).unwrap();
    *old.client.weather.lock() = Weather::ClaimDown;
    world.expect_fenced(&old, "a");
}

#[test]
fn a_deposed_primary_that_cannot_list_the_claim_does_not_continue_its_late_snapshot() {
    let mut world = world();
    world.flush(false).unwrap();
    world.commit_pages("a", 3);
    world.commit_pages("b", 3);
    // This upload lists both databases in the claim, so the first snapshot of `b` needs no write.
    world.owner.backup.upload_next();
    let successor = world.start(world.owner.volume(), false);
    let old = std::mem::replace(&mut world.owner, successor);
    world.pass(1);
    *old.client.weather.lock() = Weather::ClaimDown;
    world.expect_fenced(&old, "b");
    assert_eq!(world.bucket.lock().keys("b/0009/").len(), 1);
}

#[test]
fn a_fence_outlives_the_retention_without_its_pages() {
    let mut world = world();
    let old = world.depose("a", true);
    world.outlive_retention();
    world.expect_fenced(&old, "a");
    assert_eq!(world.stub_count(), 1);
    world.rest_and_check();
}

#[test]
fn a_fence_outlives_its_database_and_does_not_hinder_a_new_one() {
    let mut world = world();
    let old = world.depose("a", true);
    world.erase();
    world.expect_fenced(&old, "a");
    assert_eq!(world.bucket.lock().keys("a/").len(), 1);
    assert_eq!(world.stub_count(), 1);
    world.commit_pages("a", 3);
    world.rest_and_check();
}

#[test]
fn an_erased_database_that_the_successor_never_had_gets_a_fence() {
    let mut world = world();
    let old = world.depose("a", false);
    world.flush(true).unwrap();
    world.pass(5 * HOUR_MS);
    world.expect_fenced(&old, "a");
}

#[test]
fn a_primary_that_has_stood_still_needs_no_fence_to_notice_its_successor() {
    let mut world = world();
    let old = world.depose("a", false);
    world.flush(false).unwrap();
    old.notice_standstill();
    world.expect_fenced(&old, "a");
}

#[test]
fn a_database_keeps_only_its_last_sixteen_fences() {
    let mut world = world();
    let deposed = Vec::from_iter((0..20).map(|_| world.depose("a", true)));
    world.outlive_retention();
    assert_eq!(world.stub_count(), 16);
    for old in &deposed[4..] {
        world.expect_fenced(old, "a");
    }
}
