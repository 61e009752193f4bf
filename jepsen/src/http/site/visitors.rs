//! The site's visitors. Each stays at one node, and makes all kinds of visits in turn.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{JoinHandle, Scope};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::browser::Browser;
use super::pages::{READING, SELDOM_WRITING};
use super::payments::Bank;
use super::visits::{self, Kind};
use super::{oracle, outside, outside_dir, releases, reminders};
use crate::checker::{Deploys, Sent, Site, Uploads, Visit, Visits, not_resumed};
use crate::cluster::{Cluster, READY};
use crate::dice::Dice;
use crate::history::Micros;
use crate::http::Setup;
use crate::http::shop::pictures::sum;

const VISITORS_OF_A_NODE: usize = 2;
/// A visitor waits so long for a visit. Otherwise all would soon be waiting for a dead node.
const OVERLAP: Duration = Duration::from_secs(2);
/// A node that is down refuses a visit at once.
const AFTER_FAILURE: Duration = Duration::from_millis(500);

/// Waits for the first deploy, and gives the role to the first node.
///
/// The migration leaves the role on any node. litefs would later move it away from a far one, and
/// end its sessions in a run without faults.
pub(crate) fn await_deploy(cluster: &mut Cluster) -> Result<()> {
    cluster.settle()?;
    cluster.wait("the first node to be the primary", READY, |it| {
        it.nodes[0].ask("POST", "/promote", READY).is_ok() && it.primary() == Some(0)
    })?;
    cluster.settle()
}

#[derive(Default)]
struct Shared {
    kinds: Vec<Kind>,
    is_over: AtomicBool,
    last_id: AtomicI64,
    visits: Mutex<Vec<Visit>>,
}

impl Shared {
    fn visits(&self) -> MutexGuard<'_, Vec<Visit>> {
        self.visits.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn keep_visiting<'a>(&'a self, scope: &'a Scope<'a, '_>, setup: &'a Setup, index: usize) {
        let mut dice = Dice::new(setup.seed ^ (0x517e + index as u64) << 32);
        let mut kinds = self.kinds.clone();
        // The visitors of a node share one order, and begin at different kinds. So they soon have
        // made each kind after healing.
        let (node, turn) = (index % setup.node_count, index / setup.node_count);
        Dice::new(setup.seed ^ (node as u64) << 32).shuffle(&mut kinds);
        kinds.rotate_left(turn * self.kinds.len() / VISITORS_OF_A_NODE);
        // A larger cluster gets about as many visits as one of three nodes.
        let pace_ms = setup.pace_ms * setup.node_count.max(3) as u64 / 3;
        loop {
            for &kind in &kinds {
                std::thread::sleep(Duration::from_millis(dice.below(2 * pace_ms)));
                if self.is_over.load(Ordering::Acquire) {
                    return;
                }
                let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
                let (report, has_failed) = std::sync::mpsc::channel();
                scope.spawn(move || {
                    let visit = visits::make(setup, kind, id, node);
                    let _ = report.send(visit.error.is_some());
                    self.visits().push(visit);
                });
                if has_failed.recv_timeout(OVERLAP) == Ok(true) {
                    std::thread::sleep(AFTER_FAILURE);
                }
            }
        }
    }
}

/// All visitors of a run.
pub(crate) struct Visitors {
    setup: Setup,
    has_deploys: bool,
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    bank: Option<Result<Bank>>,
}

impl Visitors {
    /// Starts the visitors. With `has_deploys`, the servers also run jobs of their own.
    pub(crate) fn start(cluster: &Cluster, setup: Setup, has_deploys: bool) -> Visitors {
        if !cluster.settings.workload.is_primary_only() {
            cluster.hub.inside(|| warm_up(&setup));
        }
        // After a failure, `stop` fails.
        let _ = super::claims::open(&outside_dir(&cluster.settings.dir));
        if has_deploys {
            let _ = reminders::open(&outside_dir(&cluster.settings.dir));
        }
        let bank = Some(Bank::open(&outside_dir(&cluster.settings.dir)));
        let shared = Arc::new(Shared {
            kinds: visits::kinds(cluster.settings.workload.is_primary_only()),
            ..Shared::default()
        });
        let start = |index| {
            let (setup, shared) = (setup.clone(), shared.clone());
            let run = move || std::thread::scope(|it| shared.keep_visiting(it, &setup, index));
            cluster.hub.spawn(run)
        };
        let threads = Vec::from_iter((0..VISITORS_OF_A_NODE * setup.node_count).map(start));
        Visitors {
            setup,
            has_deploys,
            shared,
            threads,
            bank,
        }
    }

    /// Returns whether each kind of visit has succeeded on each node since `healed`.
    pub(crate) fn have_resumed(&self, healed: Micros) -> bool {
        let visits = self.shared.visits();
        (self.shared.kinds.iter()).all(|kind| visits.iter().any(|it| it.kind == kind.0))
            && not_resumed(&visits, healed).is_empty()
    }

    /// Ends the visitors, and repeats their visits on one plain machine.
    pub(crate) fn stop(mut self, cluster: &Cluster, uploads: &mut Uploads) -> Result<Site> {
        self.shared.is_over.store(true, Ordering::Release);
        for thread in self.threads.drain(..) {
            anyhow::ensure!(thread.join().is_ok(), "a visitor panicked");
        }
        let mut all = std::mem::take(&mut *self.shared.visits());
        all.sort_by_key(|visit| visit.id);
        note_uploads(&all, uploads);
        let dir = &cluster.settings.dir;
        uploads.claims = super::claims::close(&outside_dir(dir))?;
        anyhow::ensure!(!uploads.claims.is_empty(), "no server has claimed a file");
        let reminders = match self.has_deploys {
            true => reminders::close(&outside_dir(dir))?,
            false => Vec::new(),
        };
        let payments = self.bank.take().context("the bank is closed")??.close()?;
        let plain = oracle::repeat(&all, &dir.join("plain"), &self.setup)?;
        let effects = outside::effects(&outside_dir(dir))?;
        Ok(Site {
            cluster: Visits { all, effects },
            plain,
            payments,
            is_primary_only: cluster.settings.workload.is_primary_only(),
            replica_write_count: outside::replica_write_count(&outside_dir(dir))?,
            deploys: Deploys {
                rollouts: cluster.injected.rollouts.clone(),
                mismatches: releases::mismatches(&outside_dir(dir))?,
                writers: reminders::writers(&outside_dir(dir))?,
                reminders,
            },
        })
    }
}

impl Drop for Visitors {
    fn drop(&mut self) {
        self.shared.is_over.store(true, Ordering::Release);
    }
}

/// Views pages on the quiet site until all replicas serve them, as on a site that has run for a
/// while. The checker reports a run in which no replica does.
fn warm_up(setup: &Setup) {
    let deadline = Instant::now() + READY / 2;
    let view_until_local = |path: &str, node| {
        let mut browser = Browser::new(setup, "", 0, node);
        while browser.visit.replica_count == 0 && Instant::now() < deadline {
            let _ = browser.ask(&format!("GET {path}"));
            std::thread::sleep(Duration::from_millis(100));
        }
    };
    // Such a site also knows that its links do more than read. The first view of a visit does not
    // count for its page.
    let mut browser = Browser::new(setup, "", 0, 0);
    for line in ["GET /notes/0", "GET /confirm/0", "GET /confirm/0"] {
        let _ = browser.ask(line);
    }
    std::thread::scope(|scope| {
        for path in READING
            .into_iter()
            .chain(SELDOM_WRITING)
            .chain(["/notes/0", "/me"])
        {
            for node in 1..setup.node_count {
                scope.spawn(move || view_until_local(path, node));
            }
        }
    });
}

/// Passes the uploads on to their own checker, which reads the nodes' files and the backup.
fn note_uploads(all: &[Visit], uploads: &mut Uploads) {
    for visit in all {
        let Some(promise) = visits::promise(visit) else {
            continue;
        };
        let sum = sum(&visits::picture(visit.id));
        uploads
            .sent
            .insert(visit.id.to_string(), Sent { sum, promise });
        uploads.look_count += usize::from(visit.error.is_none());
    }
}
