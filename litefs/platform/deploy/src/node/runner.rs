//! Starts and ends the programs for the driver.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use litefs_base::timeouts::{LONG_HOLD, RUNNING_REQUESTS};
use litefs_config::{Deploy, Resolved};
use litefs_exec::Order;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;

use super::data;
use super::databases::Databases;
use super::trial::{Rules, Trial};
use crate::host::{Launch, Programs};
use crate::ledger::Guard;
use crate::steps::Progress;

pub(super) struct Runner<'a> {
    config: &'a Resolved,
    section: &'a Deploy,
    parts: &'a Arc<Databases>,
    /// A leaf lock.
    trial: Mutex<Option<Arc<Trial>>>,
    /// The last trial was guarded, and has used up its time.
    was_silent: AtomicBool,
}

impl<'a> Runner<'a> {
    pub(super) fn new(
        config: &'a Resolved,
        section: &'a Deploy,
        parts: &'a Arc<Databases>,
    ) -> Self {
        Runner {
            config,
            section,
            parts,
            trial: Mutex::default(),
            was_silent: AtomicBool::new(false),
        }
    }

    fn trial(&self) -> Option<Arc<Trial>> {
        self.trial.lock().clone()
    }
}

impl Programs for Runner<'_> {
    fn run_plainly(&self) {
        let trial = self.trial.lock().take();
        trial.inspect(|trial| trial.end());
        self.parts.supervisor.resume(Order {
            skips_migration: true,
            ..Order::default()
        });
    }

    fn start_trial(&self, launch: Launch, is_alone: bool) {
        let positions = data::positions(&self.parts.site.ports().store);
        let last_migration = self.config.exec.iter().rposition(|entry| entry.migrate);
        let was_silent = self.was_silent.swap(false, Ordering::Relaxed) && launch.skips_migration;
        let rules = Rules {
            migrations: self.config.exec.iter().map(|entry| entry.migrate).collect(),
            hands_back_after: last_migration
                .filter(|_| launch.may_hand_back && !launch.skips_migration),
            start_timeout: self.section.start_timeout,
            // It probably listens on another port, and the writes that wait meanwhile must not
            // fail.
            patience: match was_silent {
                true => self.section.start_timeout.min(LONG_HOLD),
                false => self.section.start_timeout,
            },
            target: (self.config.proxy.iter())
                .map(|proxy| proxy.target.authority().as_str())
                .collect(),
            skips_migration: launch.skips_migration,
            is_blank: launch.is_first && positions.keys().all(|name| name.is_files()),
        };
        *self.trial.lock() = Some(Trial::start(self.parts, rules, is_alone));
    }

    fn progress(&self) -> Option<Progress> {
        self.trial().map(|trial| trial.progress())
    }

    async fn news(&self) {
        match self.trial() {
            Some(trial) => trial.news.notified().await,
            None => std::future::pending().await,
        }
    }

    fn set_outdated(&self, is_outdated: bool) {
        self.parts.supervisor.set_outdated(is_outdated);
    }

    async fn stop(&self, may_finish: bool) -> anyhow::Result<()> {
        let (trial, supervisor) = (self.trial.lock().take(), self.parts.supervisor.clone());
        let (site, stop_timeout) = (self.parts.site.clone(), self.section.stop_timeout);
        let was_silent = trial.as_ref().is_some_and(|trial| trial.is_overdue());
        self.was_silent.store(was_silent, Ordering::Relaxed);
        let halting = spawn_blocking(move || match trial {
            Some(trial) => {
                // Its commits stay in any case, so it may finish its job.
                if trial.has_worked() {
                    supervisor.halt(stop_timeout);
                }
                trial.kill();
                supervisor.halt(Duration::ZERO);
                let sees_locks = site.traced.is_none();
                site.ledger.set_guard(Some(Guard::Barrier { sees_locks }));
                trial.end_halted();
            }
            None => supervisor.halt(RUNNING_REQUESTS * u32::from(may_finish)),
        });
        Ok(halting.await?)
    }
}
