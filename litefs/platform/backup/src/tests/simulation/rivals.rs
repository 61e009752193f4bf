//! The steps in which a second cluster has the same URL: old machines, copies and take-overs.

use rand::RngExt;

use super::machine::Machine;
use super::story::{Event, after};
use super::world::World;
use crate::{Error, claim};

impl World {
    fn writer(&self) -> Option<String> {
        let claim = claim::read(&self.files).unwrap();
        claim.map(|(_, claim)| claim.writer.process)
    }

    pub(super) fn expect_ownership(&self) {
        let owner = Some(self.owner.identity.process.clone());
        assert_eq!(self.writer(), owner, "rule 3: the backup is the owner's");
    }

    /// Checks that a machine does not get the backup by `litefs backup now`, and says so.
    pub(super) fn expect_refusal(&self, machine: &Machine) {
        let flushed = machine.backup.flush(None, false, after(60_000));
        let process = &machine.identity.process;
        assert!(
            matches!(flushed, Err(Error::Refused(_))) && machine.backup.health().problem.is_some(),
            "rule 3: {process} is refused: {flushed:?}"
        );
        self.expect_ownership();
    }

    /// Lets the rival act in the owner's place.
    fn swap(&mut self) {
        std::mem::swap(&mut self.owner, self.rival.as_mut().unwrap());
        self.story
            .tell(format_args!("  on {}", self.owner.identity.process));
    }

    pub(super) fn start_replaced_machine(&mut self) {
        if self.replaced.is_empty() {
            return;
        }
        self.rest_and_check();
        let mut volume = self.replaced[self.dice.random_range(0..self.replaced.len())].clone();
        volume.identity.epoch += self.dice.random_range(0..20);
        let old = self.start(volume, false);
        let owner = std::mem::replace(&mut self.owner, old);
        self.commit_some();
        let old = std::mem::replace(&mut self.owner, owner);
        self.expect_refusal(&old);
        self.story.note(Event::OldMachineRefused, "");
    }

    /// Starts another cluster. A copy that cannot see the owner takes the backup for a while.
    pub(super) fn start_copy(&mut self) {
        self.rival = None;
        self.rest_and_check();
        let (event, mut volume) = match self.dice.random_range(0..5) {
            0 | 1 => (Event::VolumeClone, self.owner.volume()),
            2 | 3 => (Event::FilledClone, self.fill().unwrap()),
            _ => (Event::Stranger, self.empty_volume()),
        };
        self.story.note(event, "");
        volume.family = self.new_number();
        volume.identity.node = format!("node {}", volume.family);
        volume.region = self.dice.random_range(0..2);
        if self.one_in(2) {
            self.commit_some();
            self.flush(false).unwrap();
            self.pass(10_000);
        }
        let sees_owner = self.one_in(3);
        self.rival = Some(self.start(volume, sees_owner));
        self.swap();
        if sees_owner || event == Event::Stranger {
            self.commit_some();
            self.swap();
            self.expect_refusal(self.rival.as_ref().unwrap());
            return self.story.note(Event::CopyRefused, "");
        }
        // The owner notices nothing before its next look or commit.
        let owner = self.rival.take();
        self.flush(false).unwrap();
        self.work();
        self.pass(10_000);
        self.story.note(Event::CopyWrites, "");
        self.rival = owner;
        self.swap();
        self.commit_some();
        self.rest_and_check();
        self.story.note(Event::TakenBack, "");
    }

    /// Runs `litefs backup now --take-over` on the rival, or else on the owner.
    pub(super) fn take_over(&mut self) {
        self.rest_and_check();
        if self.rival.is_none() || self.one_in(4) {
            return self.flush(true).unwrap();
        }
        for event in [Event::TakeOver, Event::TakeOverBack] {
            self.story.note(event, "");
            self.swap();
            if self.one_in(2) {
                self.commit_some();
            }
            self.flush(true).unwrap();
            self.owner.lose_sight_of_others();
            if self.one_in(2) {
                self.work();
            }
            self.rest_and_check();
            if event == Event::TakeOver && self.one_in(3) {
                self.volumes.clear();
                self.replaced.clear();
                return;
            }
        }
    }
}
