//! What one node knows of the releases, as in `cluster::ledger`.

use std::rc::Rc;

use super::programs::IDS;
use super::world::World;
use super::{Mutant, is_on};
use crate::deploys::exposure::Exposure;
use crate::deploys::history::{ReleaseState, Releases};
use crate::deploys::serving::{Fitness, Service, service};
use crate::deploys::steps::Progress;

#[derive(Clone)]
pub(super) struct Notice {
    pub(super) releases: Rc<Releases>,
    pub(super) is_withheld: bool,
    pub(super) at_ms: i64,
    pub(super) site: Option<Fitness>,
}

#[derive(Clone, Default)]
pub(super) struct Saved {
    releases: Rc<Releases>,
    is_exposed: bool,
}

#[derive(Clone, Default)]
pub(super) struct Ledger {
    pub(super) releases: Rc<Releases>,
    pub(super) exposure: Exposure,
    /// The streams of this epoch end at this commit.
    pub(super) withheld: Option<(u64, usize)>,
    pub(super) notice_no: u64,
    pub(super) site: Option<Fitness>,
}

impl Ledger {
    pub(super) fn open(saved: &Saved) -> Ledger {
        Ledger {
            releases: saved.releases.clone(),
            exposure: Exposure::at_start(
                &saved.releases,
                saved.is_exposed && !is_on(Mutant::ExposureForgotten),
            ),
            withheld: None,
            site: None,
            notice_no: saved.releases.revision,
        }
    }

    pub(super) fn saved(&self) -> Saved {
        Saved {
            releases: self.releases.clone(),
            is_exposed: self.exposure.is_exposed(),
        }
    }

    fn take(&mut self, releases: &Rc<Releases>) {
        if releases.revision > self.releases.revision {
            self.releases = releases.clone();
            self.notice_no += 1;
        }
    }

    pub(super) fn learn(&mut self, releases: &Rc<Releases>, has_taken_over: bool) {
        self.exposure.lead(&self.releases, releases, has_taken_over);
        self.take(releases);
    }

    pub(super) fn hear(&mut self, notice: &Notice) {
        self.exposure.hear(
            &self.releases,
            &notice.releases,
            notice.is_withheld,
            notice.at_ms,
        );
        self.take(&notice.releases);
        self.site = notice.site;
    }

    pub(super) fn tell_site(&mut self, fitness: Fitness) {
        self.notice_no += u64::from(self.site.replace(fitness) != Some(fitness));
    }

    pub(super) fn share(&mut self) {
        self.notice_no += u64::from(self.withheld.take().is_some());
    }
}

impl World {
    pub(super) fn release_state(&self, me: usize) -> ReleaseState {
        let node = &self.nodes[me];
        node.ledger.releases.release_state(IDS[node.release])
    }

    pub(super) fn is_exposed(&self, me: usize) -> bool {
        let ledger = &self.nodes[me].ledger;
        match self.primary() == Some(me) {
            true => ledger.releases.open.is_some(),
            false => ledger.exposure.is_exposed() && !is_on(Mutant::ExposureIgnored),
        }
    }

    pub(super) fn service(&self, me: usize) -> Service {
        let (node, is_primary) = (&self.nodes[me], self.primary() == Some(me));
        let is_wanted = (node.deployer.stage).is_wanted(self.release_state(me), is_primary);
        if is_primary && is_on(Mutant::OpenDeployIgnored) {
            return service(false, is_wanted, false);
        }
        service(
            node.ledger.releases.open.is_some(),
            is_wanted,
            self.is_exposed(me),
        )
    }

    pub(super) fn answers(&self, me: usize) -> bool {
        let run = self.nodes[me].deployer.run();
        run.is_some_and(|run| run.progress == Progress::Answers)
    }

    pub(super) fn fitness(&self, me: usize) -> Fitness {
        let deployer = &self.nodes[me].deployer;
        let is_booting = !self.answers(me) && !self.story.is_primary_only;
        match deployer.stops_by {
            Some(_) => Fitness::Barred,
            None => Fitness::of(self.release_state(me), deployer.stage, is_booting),
        }
    }
}
