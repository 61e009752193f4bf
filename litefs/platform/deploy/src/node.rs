//! Runs the driver on a real node.
//!
//! | module | job |
//! |---|---|
//! | `site` | the cluster: the role, the requests to the primary, and its replies |
//! | `runner`, `trial` | the programs. Those of a new release have a guard, and get a verdict |
//! | `databases`, `data` | the volume, and questions about its databases |
//! | `undoer` | the savepoint before a migration, and the undo |
//! | `prover` | which commits are the migration |

mod data;
mod databases;
mod prover;
mod runner;
mod site;
mod trial;
mod undoer;

use std::convert::Infallible;
use std::ffi::OsString;
use std::sync::Arc;

use litefs_cluster::ports::Ports;
use litefs_config::Resolved;
use litefs_exec::Supervisor;
use litefs_ltx::Pos;
use litefs_store::admission::Admission;

use crate::host::Setup;
use crate::ledger::{Ledger, Owner, Saved};
use databases::Databases;
use runner::Runner;
pub use site::Site;

const RELEASES: &str = "releases";

/// Returns whether this node takes part in deploys.
fn takes_part(config: &Resolved) -> bool {
    let election = &config.lease.election;
    election.deploy.is_some() && election.release.is_some() && config.lease.role.is_elected()
}

/// Finds the id of this node's release. Without one, a migration takes the role at each start.
pub fn name_release(config: &mut Resolved) {
    if config.lease.election.deploy.is_some() {
        config.lease.election.release = crate::release::id(config);
    }
    if takes_part(config) {
        // The release decides who has the role.
        config.lease.election.promote = false;
        return;
    }
    let litefs = std::env::current_exe().map_or_else(|_| "litefs".into(), OsString::from);
    let url = config.lease.advertise_url.to_string();
    for command in config
        .exec
        .iter_mut()
        .filter(|it| it.migrate && !it.if_primary)
    {
        command.if_candidate = true;
        if config.lease.role.is_elected() {
            let words =
                ["run", "--url", &url, "--promote", "--wait", "10m", "--"].map(OsString::from);
            command.name.get_or_insert_with(|| "migrate".to_owned());
            command
                .argv
                .splice(..0, [litefs.clone()].into_iter().chain(words));
        }
    }
}

impl Owner for Arc<Ports> {
    fn is_primary(&self) -> bool {
        self.node.is_primary()
    }

    fn is_known_as_primary(&self) -> bool {
        self.node.is_known_as_primary()
    }

    fn epoch(&self) -> u64 {
        self.node.epoch()
    }

    fn wall_ms(&self) -> i64 {
        litefs_base::clock::wall_ms()
    }

    fn save(&self, saved: &Saved) -> anyhow::Result<()> {
        self.data_dir.set_deploy_note(RELEASES, saved)
    }

    fn erase_quiet_marks(&self) {
        litefs_store::quiet::erase_all(&self.store);
    }

    /// Any name wakes the streams.
    fn wake_streams(&self, has_commits: bool) {
        let dbs = match has_commits {
            true => self.store.all(),
            false => self.store.some_matching(1, |db| db.pos() != Pos::ZERO),
        };
        dbs.iter().for_each(|db| self.node.hub.publish(db.name()));
    }
}

fn boots(config: &Resolved) -> bool {
    !config.exec.is_empty() && config.proxy.iter().any(|proxy| !proxy.is_primary_only)
}

/// Opens the ledger, and makes it the store's admission. Call it before other nodes can ask.
pub fn open_ledger(config: &Resolved, ports: &Arc<Ports>) -> Arc<Ledger> {
    let release = (config.lease.election.release.clone()).filter(|_| takes_part(config));
    let (owner, saved) = (
        Box::new(ports.clone()),
        ports.data_dir.deploy_note(RELEASES),
    );
    let ledger = Ledger::open(owner, saved.unwrap_or_default(), release, boots(config));
    let ledger = Arc::new(ledger);
    ports.store.admission.set(ledger.clone());
    let (kept, mut changes) = (ledger.clone(), ledger.changes());
    tokio::spawn(async move {
        while changes.changed().await.is_ok() {
            let kept = kept.clone();
            // A panic is in the log.
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || kept.save()).await {
                tracing::error!("{error:#}");
            }
        }
    });
    ledger
}

/// Starts and halts the programs as their release demands, and notes when the server has booted.
pub async fn run(config: &Resolved, site: &Arc<Site>, supervisor: &Arc<Supervisor>) -> Infallible {
    let election = &config.lease.election;
    let Some(section) = election.deploy.as_ref().filter(|_| takes_part(config)) else {
        site.watch_boots().await
    };
    let is_primary_only = config.proxy.iter().any(|proxy| proxy.is_primary_only);
    // `litefs dev` migrates outside of deploys, and its variables are those of a shell.
    let may_order = site.is_candidate && crate::PROBE_DB.get().is_none();
    let setup = Setup {
        hostname: site.ports().node.hostname.clone(),
        started_ms: site.started_ms,
        slept_ms: site.slept_ms,
        digest: may_order.then(|| crate::settings::sum(config)),
        is_candidate: site.is_candidate,
        is_watchful: config.write_forwarding.is_on() && !is_primary_only,
        has_migration: config.exec.iter().any(|entry| entry.migrate),
        is_primary_only,
        boots: boots(config),
        sees_locks: site.traced.is_none(),
    };
    let databases = Arc::new(Databases::open(config, site, supervisor));
    let runner = Runner::new(config, section, &databases);
    let driving = crate::driver::run(&setup, site, &runner, &databases);
    tokio::join!(driving, site.watch_boots()).0
}
