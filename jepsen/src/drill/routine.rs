//! The part of the drill that runs beside the faults: uploads on demand, and outages of the store.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use super::commands;
use crate::checker::{Drill, Upload};
use crate::cluster::Cluster;
use crate::dice::Dice;
use crate::history::{Micros, now};
use crate::store::{Outage, Store};

/// The longest pause between two calls at one place. Each reported state costs a restore.
const PAUSE_MS: u64 = 9000;
/// The same after a call that failed, so that some calls come right after a failover or an outage.
const RETRY_MS: u64 = 2000;
/// Longer than the command waits for a majority.
const PATIENCE: Duration = Duration::from_secs(15);
const OUTAGES: [Outage; 3] = [Outage::Unreachable, Outage::Refusing, Outage::Paused];

type Diary = Vec<(Micros, String)>;

/// The threads of the routine. They end when this is dropped.
pub(crate) struct Routine {
    end: End,
    operators: Vec<JoinHandle<Vec<Upload>>>,
    outages: Option<JoinHandle<Result<Diary>>>,
}

/// Tells the threads that the routine is over.
#[derive(Clone, Default)]
struct End(Arc<AtomicBool>);

impl End {
    /// Pauses, and returns whether the routine goes on.
    fn pause(&self, ms: u64) -> bool {
        let until = Instant::now() + Duration::from_millis(ms);
        while !self.0.load(Ordering::Acquire) {
            if Instant::now() >= until {
                return true;
            }
            thread::sleep(Duration::from_millis(50));
        }
        false
    }
}

impl Routine {
    /// Starts an operator at each place, and the outages.
    pub(crate) fn start(cluster: &Cluster) -> Routine {
        let (end, seed) = (End::default(), cluster.settings.seed);
        let operators = (0..cluster.nodes.len()).map(|place| operator(cluster, place, end.clone()));
        let outages = cluster.store.clone().map(|store| {
            let end = end.clone();
            thread::spawn(move || break_store(&store, &end, Dice::new(seed ^ 0x0a7a)))
        });
        Routine {
            operators: operators.collect(),
            outages,
            end,
        }
    }

    /// Ends an outage, and lets no further call begin.
    pub(crate) fn wind_down(&self) {
        self.end.0.store(true, Ordering::Release);
    }

    /// Waits for the last calls, and returns what the operators were told.
    pub(crate) fn stop(mut self, cluster: &mut Cluster) -> Result<Drill> {
        self.wind_down();
        let panicked = |_| anyhow!("a thread of the drill panicked");
        let mut drill = Drill::default();
        if let Some(thread) = self.outages.take() {
            let outages = thread.join().map_err(panicked)??;
            drill.outage_count = outages.len();
            cluster.diary.extend(outages);
        }
        for thread in self.operators.drain(..) {
            drill.uploads.extend(thread.join().map_err(panicked)?);
        }
        drill.uploads.sort_by_key(|upload| upload.begin);
        Ok(drill)
    }
}

impl Drop for Routine {
    fn drop(&mut self) {
        self.wind_down();
    }
}

/// Starts a thread that asks for uploads, on whichever machine has the place.
fn operator(cluster: &Cluster, place: usize, end: End) -> JoinHandle<Vec<Upload>> {
    let (settings, machine) = (cluster.settings.clone(), cluster.machines.follow(place));
    let mut dice = Dice::new(settings.seed ^ (0xd000 + place as u64) << 24);
    let stem = settings.dir.join(format!("now-{place}"));
    thread::spawn(move || {
        let mut uploads = Vec::new();
        let mut most_ms = RETRY_MS;
        while end.pause(dice.below(most_ms)) {
            let (host, net) = machine();
            let litefs = net.command(&settings.daemon.litefs);
            let upload = commands::upload(litefs, host, &stem, PATIENCE);
            most_ms = upload.result.as_ref().map_or(RETRY_MS, |_| PAUSE_MS);
            uploads.push(upload);
        }
        uploads
    })
}

/// Gives the store an outage now and then. Returns a line of the diary for each.
fn break_store(store: &Store, end: &End, mut dice: Dice) -> Result<Diary> {
    let mut diary = Vec::new();
    let mut outages = OUTAGES;
    dice.shuffle(&mut outages);
    for outage in outages.into_iter().cycle() {
        if !end.pause(dice.between(5000, 15_000)) {
            break;
        }
        let began = now();
        store.set_outage(Some(outage))?;
        end.pause(dice.between(500, 8000));
        store.set_outage(None)?;
        let ms = (now() - began) / 1000;
        diary.push((began, format!("store: {outage:?} for {ms} ms")));
    }
    Ok(diary)
}
