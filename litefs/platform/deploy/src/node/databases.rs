//! Acts on the volume and its databases for the driver.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use anyhow::ensure;
use litefs_base::timeouts::LOAN_TTL;
use litefs_base::wait::Wait;
use litefs_config::Resolved;
use litefs_consensus::Durability;
use litefs_exec::{Origin, Supervisor};
use litefs_store::admission::StreamEnds;
use litefs_store::admission::hears_commits;
use litefs_store::{Store, quiet};

use super::data;
use super::prover::Prover;
use super::site::Site;
use super::undoer::Undoer;
use crate::history::{Baseline, DeployId, Open};
use crate::host::Data;
use crate::ledger::{CLAIM, Owner};
use crate::plan::Arrival;
use crate::proof::Proof;

const ARRIVAL: &str = "arrival";
/// An undo that fails so often is given up. A shell may have held a lock.
const UNDO_COUNT: u32 = 4;

pub(super) struct Databases {
    pub(super) site: Arc<Site>,
    pub(super) supervisor: Arc<Supervisor>,
    pub(super) undoer: Undoer,
    pub(super) prover: Prover,
}

impl Databases {
    pub(super) fn open(config: &Resolved, site: &Arc<Site>, supervisor: &Arc<Supervisor>) -> Self {
        Databases {
            site: site.clone(),
            supervisor: supervisor.clone(),
            undoer: Undoer::open(
                site.clone(),
                config.fuse.dir.clone(),
                config.data.dir.clone(),
            ),
            prover: Prover::open(site.ports().clone()),
        }
    }

    fn store(&self) -> &Store {
        &self.site.ports().store
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let this = self.clone();
        tokio::task::spawn_blocking(move || work(&this)).await?
    }

    /// Returns whether a process that is no part of the migration may commit unseen. Blocks.
    fn has_other_writers(&self) -> bool {
        // INV-QUIET-1: a transaction may have begun before the guard.
        if !quiet::end_outdated(self.store(), quiet::PATIENCE) {
            return true;
        }
        let invalidator = self.site.ports().node.mount.invalidator.lock().clone();
        let Some(invalidator) = invalidator.filter(|_| self.site.traced.is_some()) else {
            return false;
        };
        let files = (data::all(self.store()).into_iter())
            .filter(|db| !db.name().is_files() && !hears_commits(&self.site.ports().node, db))
            .filter_map(|db| invalidator.file(db.name().as_str().as_ref()));
        files.flat_map(|file| file.openers()).any(|opener| {
            let is_daemon = || Path::new(&format!("/proc/self/task/{}", opener.thread)).exists();
            opener.is_writer
                && !is_daemon()
                && self.supervisor.origin(opener.thread) != Origin::List
        })
    }
}

impl Data for Arc<Databases> {
    fn arrival(&self) -> Option<Arrival> {
        self.site.ports().data_dir.deploy_note(ARRIVAL)
    }

    async fn store_arrival(&self, arrival: &Arrival) {
        let (data_dir, note) = (self.site.ports().data_dir.clone(), arrival.clone());
        if let Err(error) = (self.blocking(move |_| data_dir.set_deploy_note(ARRIVAL, &note))).await
        {
            let error = format!("{error:#}");
            tracing::error!(error, "cannot note this node's release");
        }
    }

    async fn capture(&self) -> anyhow::Result<()> {
        let capture = |this: &Databases| {
            this.site.roles.watcher.take_in(&this.site.ports().store);
            Ok(data::capture(this.store())?)
        };
        self.blocking(capture).await
    }

    async fn settle(&self) -> anyhow::Result<i64> {
        let is_quiet = |this: &Databases| {
            // A transaction that began under a quiet mark must lie before the deploy's time. One
            // that stays open is found again at the savepoint.
            quiet::end_outdated(this.store(), quiet::PATIENCE);
            Ok(this.site.roles.await_loans(LOAN_TTL) && this.store().await_files(LOAN_TTL))
        };
        ensure!(
            self.blocking(is_quiet).await?,
            "a database is lent, or files are being placed"
        );
        self.capture().await?;
        let all = self.store().all().into_iter();
        Ok(all.map(|db| db.published().timestamp_ms).max().unwrap_or(0))
    }

    fn savepoint(&self) -> Option<DeployId> {
        self.undoer.deploy()
    }

    async fn set_savepoint(&self, id: DeployId, epoch: u64, is_repeat: bool) -> anyhow::Result<()> {
        let set = move |this: &Databases| {
            let has_company = this.has_other_writers();
            let mut first = Proof::new(id, this.prover.states()?);
            if has_company {
                first.close(this.prover.states()?);
            }
            this.prover.change(|proof| *proof = first)?;
            this.undoer.make(id, epoch, is_repeat)
        };
        self.blocking(set).await
    }

    async fn clear_savepoint(&self, is_refused: bool) -> anyhow::Result<()> {
        (self.blocking(move |this| Ok(this.undoer.discard(is_refused)?))).await
    }

    fn withhold(&self) {
        let is_free = |of: &Durability| matches!(of, Durability::Async | Durability::Gated);
        let view = (self.site.elected.as_ref()).map(|elected| elected.election.cluster.view());
        let mut states = view.iter().map(|view| &view.state);
        if states.all(|state| {
            state
                .databases
                .values()
                .chain([&state.durability])
                .all(is_free)
        }) {
            let all = self.store().all().into_iter();
            self.site.ledger.withhold(StreamEnds {
                epoch: self.site.ports().epoch(),
                databases: all.map(|db| (db.name().clone(), db.logged_pos())).collect(),
                files: self.store().files_needed(),
            });
        }
    }

    fn baseline(&self, epoch: u64) -> Baseline {
        data::baseline(self.store(), epoch)
    }

    async fn until_shared(&self) {
        let (node, replicas) = (&self.site.ports().node, &self.site.replicas);
        let Some(election) = self.site.elected.as_ref().map(|elected| &elected.election) else {
            return;
        };
        let mut wait = Wait::on([
            &node.hub.changed,
            &replicas.changed,
            &node.gates().news.changed,
        ]);
        let (mut witnesses, mut asked_at) = (BTreeSet::new(), Instant::now());
        let all = data::all(self.store()).into_iter();
        for (txid, db) in Vec::from_iter(all.map(|db| (db.pos().txid, db))) {
            while txid.0 > 0 && !data::is_shared(&db, txid, election, replicas, &witnesses) {
                if asked_at.elapsed() > CLAIM && replicas.connected().is_empty() {
                    witnesses = data::voters(election, |other| other.is_witness).await;
                    asked_at = Instant::now();
                }
                // This wait has no deadline and no role.
                let _ = wait.next().await;
            }
        }
    }

    fn has_own_commits(&self) -> bool {
        self.undoer.has_commits()
    }

    fn has_commits_of(&self, open: &Open) -> bool {
        data::has_commits_of(self.store(), open)
    }

    async fn has_migration(&self, id: DeployId) -> anyhow::Result<bool> {
        (self.blocking(move |this| this.prover.shows(id, Proof::has_migration))).await
    }

    async fn undo(&self, epoch: u64) -> anyhow::Result<()> {
        let is_only_voter = self.site.elected()?.election.cluster.view().voters.len() == 1;
        let (id, expected) = (
            self.savepoint().unwrap_or_default(),
            data::positions(self.store()),
        );
        let undoing = self.blocking(move |this| {
            ensure!(
                this.prover.shows(id, Proof::may_undo)?,
                "its server or another program has written too"
            );
            // After a restart, nothing has told the proof of such a writer.
            ensure!(
                this.prover.is_closed() || !this.has_other_writers(),
                "another program has a database open for writing"
            );
            this.prover.change(Proof::before_undo)?;
            let undo = || this.undoer.undo(epoch, is_only_voter, &expected);
            (1..UNDO_COUNT).fold(undo(), |last, _| last.or_else(|_| undo()))
        });
        undoing.await
    }
}
