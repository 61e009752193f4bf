//! Every workload under every fault, and a table.

mod defaults;
mod init;
mod sleep;
mod sqlite;

use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::checker::PROOF;
use crate::distance::Links::{self, Clean, Jitter, Lossy, Narrow, Rough};
use crate::durability::Durability::{self, Async, Gated, Quorum};
use crate::nemesis::FAULTS;
use crate::nemesis::platform::MOVES;
use crate::options::Backup;
use crate::run::{self, Outcomes, Plan};

/// What meets all faults, pairs of them, and both durabilities.
const FIRST: &str = "set+bank";

/// The others, which meet each fault for `quorum`; those of a line at the same time, each with databases of its own.
const OTHERS: [&str; 6] = [
    "register+append+long-fork",
    "counter+unique-ids+attached+super-journal+feed",
    "large+schema+vacuum",
    "http",
    "exclusive+mapped+journals",
    "lockless",
];

/// Faults that are combined.
const COMBINED: [&str; 21] = [
    "kill-primary+partition-one",
    "pause-primary+kill-one",
    "pause-primary+handoff",
    "kill-one+handoff",
    "flap+kill-primary",
    "disk-full-one+kill-primary",
    "disk-full-primary+handoff",
    "power-one+partition-primary",
    "power-primary+pause-one",
    "power-all+clock-jump",
    "bridge+kill-one",
    "oneway-from-primary+pause-one",
    "slow-disks+kill-primary",
    "slow-disks+partition-primary",
    "slow-disks+handoff",
    "slow-disks+suspend-primary",
    "suspend-primary+kill-one",
    "replaced+kill-primary",
    "secrets+kill-primary",
    "secrets+partition-one",
    "secrets+handoff",
];

/// Those that matter where commits return at once.
const ASYNC: [&str; 18] = [
    "none",
    "kill-primary",
    "kill-one",
    "kill-all",
    "pause-primary",
    "partition-primary",
    "oneway-from-primary",
    "bridge",
    "flap",
    "disk-full-primary",
    "power-primary",
    "power-all",
    "disk-lost",
    "handoff",
    "rolling",
    "member",
    "kill-primary+partition-one",
    "pause-primary+handoff",
];

const BOUND: Durability = Durability::Bounded { ms: 100, count: 20 };

/// Those that lose something where commits are bounded, and a handoff, which must not.
const BOUNDED: [&str; 8] = [
    "kill-primary",
    "kill-all",
    "pause-primary",
    "partition-primary",
    "oneway-from-primary",
    "power-primary",
    "disk-lost",
    "handoff",
];

/// Those after which the records of incidents must count lost transactions.
const LOSING: [&str; 6] = [
    "partition-primary",
    "kill-primary",
    "pause-primary",
    "power-primary",
    "shatter",
    "disk-lost",
];
/// The interval of an idle primary's heartbeats, by which nodes date an outage.
const GAP_TOLERANCE_MS: u64 = 1000;

/// What ordinary machines, disks, programs and habits do. Fifty runs are each of them twice.
const EVERYDAY: [(&str, &str, Durability); 25] = [
    ("set+bank", "none", Quorum),
    ("exclusive+mapped+journals", "pause-primary", Async),
    ("set+bank", "replaced", Quorum),
    ("http", "slow-disk-failover", Quorum),
    ("lockless", "handoff", Quorum),
    ("set+bank", "suspend-primary", Quorum),
    ("http", "none", Quorum),
    ("set+bank", "slow-disk-failover", Quorum),
    ("mapped+journals", "handoff", Quorum),
    ("register+append+long-fork", "suspend-primary", Quorum),
    ("counter+unique-ids+attached+super-journal", "none", Quorum),
    ("lockless", "partition-primary", Quorum),
    ("large+schema+vacuum", "replaced", Quorum),
    ("register+append+long-fork", "slow-disks", Quorum),
    ("exclusive+mapped+journals", "partition-primary", Async),
    ("http", "suspend-primary", Quorum),
    ("set+bank", "slow-disks+partition-primary", Quorum),
    ("exclusive+mapped+journals", "none", Quorum),
    ("lockless", "handoff", Async),
    ("set+bank", "suspend-primary", Async),
    ("register+append+long-fork", "none", Quorum),
    ("large+schema+vacuum", "slow-disks", Quorum),
    ("exclusive+mapped+journals", "kill-primary", Quorum),
    ("set+bank", "slow-disks+handoff", Async),
    ("lockless", "pause-primary", Quorum),
];

const THREE: &str = "iad fra sin";
/// No two of these are within 190 ms.
const APART: &str = "fra gru syd";
const FIVE: &str = "iad fra sin syd gru";
const SIX: &str = "iad fra sin syd gru nrt";
/// Three of these are near each other.
const LOPSIDED: &str = "iad ord yyz lhr sin";
const FAR_BOUND: Durability = Durability::Bounded {
    ms: 500,
    count: 100,
};

/// Runs across regions. Neighbours differ in size, since they run at the same time.
#[rustfmt::skip]
const REGIONS: [Cell; 30] = [
    cell("set+bank", "kill-primary", Quorum).across(THREE, Clean),
    cell("http", "kill-primary", Quorum).across(SIX, Jitter),
    cell("register+append", "partition-primary", Quorum).across(APART, Lossy),
    cell("large", "none", Quorum).across(THREE, Narrow),
    cell("set+bank", "handoff", Async).across(FIVE, Clean),
    cell("http", "partition-primary", Quorum).across(THREE, Rough),
    cell("counter+unique-ids", "pause-primary", Quorum).across(APART, Jitter),
    cell("append+bank", "partition-half", Quorum).across(SIX, Clean),
    cell("set+bank", "partition-primary", Async).across(THREE, Jitter),
    cell("mapped+journals", "handoff", Quorum).across(APART, Narrow),
    cell("register+long-fork", "kill-one", Quorum).across(LOPSIDED, Rough),
    cell("set+bank", "power-all", Quorum).across(THREE, Lossy),
    cell("http", "rolling", Quorum).across(APART, Clean),
    cell("set+bank", "none", Quorum).across(SIX, Rough),
    cell("attached+super-journal+schema", "kill-primary", Quorum).across(THREE, Narrow),
    cell("set+bank", "partition-primary", FAR_BOUND).across(APART, Clean),
    cell("register+append", "bridge", Quorum).across(FIVE, Jitter),
    cell("exclusive", "partition-primary", Async).across(THREE, Clean),
    cell("set+bank", "suspend-primary", Quorum).across(APART, Rough),
    cell("http", "handoff", Quorum).across(FIVE, Lossy),
    cell("lockless", "handoff", Quorum).across(THREE, Jitter),
    cell("set+bank", "disk-lost", Quorum).across(APART, Narrow),
    cell("append+counter", "flap+kill-primary", Quorum).across(SIX, Lossy),
    cell("large+vacuum", "kill-primary", Quorum).across(THREE, Jitter),
    cell("set+bank", "oneway-from-primary", Quorum).across(APART, Jitter),
    cell("set+bank", "member", Quorum).across(LOPSIDED, Clean),
    cell("register+bank", "slow-disks+kill-primary", Quorum).across(THREE, Clean),
    cell("set+append", "slow-links+partition-primary", Quorum).across(THREE, Lossy),
    cell("set+bank", "ring", Quorum).across(FIVE, Narrow),
    cell("set+bank", "secrets+kill-one", Quorum).across(APART, Clean),
];

/// All workloads that come through the proxy.
const SHOP: &str = "http+large-reports+tenants+operator";
/// The same without large transactions, so the logs keep every commit.
const SMALL_SHOP: &str = "http+numbers+tenants+operator";
const BRIEFLY: &str = "partition-primary-briefly";
/// A failover here is over long before the proxy gives up a response that it holds.
const NEAR: &str = "iad ord yyz";

/// The runs for `gated` across regions. Each runs with [`GATED_FAR_SEEDS`] seeds.
///
/// Some workloads also run alone. A response waits for all databases, so the commits of another
/// workload can hide that it does not wait for its own.
#[rustfmt::skip]
const GATED_FAR: [Cell; 20] = [
    cell(SHOP, BRIEFLY, Gated).across(NEAR, Clean),
    cell(SMALL_SHOP, "power-primary", Gated).across(THREE, Jitter),
    cell(SHOP, "kill-primary", Gated).across(THREE, Clean),
    cell(SMALL_SHOP, "partition-primary", Gated).across(THREE, Rough),
    cell("large-reports", BRIEFLY, Gated).across(NEAR, Clean),
    cell(SMALL_SHOP, "power-all", Gated).across(APART, Lossy),
    cell(SHOP, "pause-primary", Gated).across(APART, Jitter),
    cell(SMALL_SHOP, "handoff", Gated).across(THREE, Lossy),
    cell("tenants", BRIEFLY, Gated).across(THREE, Jitter),
    cell(SMALL_SHOP, "partition-half", Gated).across(FIVE, Clean),
    cell(SMALL_SHOP, "oneway-from-primary", Gated).across(THREE, Narrow),
    cell(SHOP, "disk-lost", Gated).across(APART, Clean),
    cell(SHOP, "suspend-primary", Gated).across(NEAR, Jitter),
    cell(SMALL_SHOP, "flap+kill-primary", Gated).across(LOPSIDED, Jitter),
    cell(SHOP, "rolling", Gated).across(APART, Clean),
    cell(SHOP, "partition-primary", Gated).across(NEAR, Lossy),
    cell("numbers+operator", BRIEFLY, Gated).across(THREE, Clean),
    cell(SHOP, "kill-all", Gated).across(THREE, Jitter),
    cell(SMALL_SHOP, "power-one+partition-primary", Gated).across(THREE, Clean),
    cell("tenants", "power-primary", Gated).across(APART, Clean),
];
const GATED_FAR_SEEDS: usize = 3;

/// Further runs for `gated`: failovers, power cuts and distance. Those with `async` show that the
/// checker finds losses. Without the proxy, `gated` has the promises of `async`.
#[rustfmt::skip]
const GATED: [Cell; 20] = [
    cell("http", "partition-primary", Gated),
    cell("http", "power-primary", Gated).across(THREE, Jitter),
    cell("http", "partition-primary", Async),
    cell("http", "kill-primary", Gated).across(THREE, Clean),
    cell("http", "power-all", Gated).across(APART, Lossy),
    cell("http", "partition-primary", Gated).across(THREE, Rough),
    cell("set+bank", "kill-primary", Gated),
    cell("http", "power-one+partition-primary", Gated).across(FIVE, Clean),
    cell("http", "pause-primary", Gated).across(APART, Jitter),
    cell("http", "handoff", Gated).across(THREE, Lossy),
    cell("http", "power-primary", Async).across(THREE, Jitter),
    cell("http", "partition-half", Gated).across(SIX, Clean),
    cell("http", "oneway-from-primary", Gated).across(THREE, Narrow),
    cell("mapped+journals", "power-primary", Gated),
    cell("http", "disk-lost", Gated).across(APART, Clean),
    cell("http", "suspend-primary", Gated).across(THREE, Jitter),
    cell("http", "flap+kill-primary", Gated).across(LOPSIDED, Jitter),
    cell("large+schema+vacuum", "partition-primary", Gated),
    cell("http", "rolling", Gated).across(APART, Clean),
    cell("exclusive+mapped+journals", "handoff", Gated),
];

/// The runs with a backup in S3. All have rows, which the drill needs. Few have `operator` or
/// `tenants`, because their many databases make each recovery slow.
#[rustfmt::skip]
const BACKUPS: [Cell; 15] = [
    cell("http+operator", "kill-primary", Gated).across(THREE, Clean),
    cell("http+tenants", BRIEFLY, Gated).across(NEAR, Clean),
    cell("http", "clone", Gated).across(THREE, Clean),
    cell("http", "power-primary", Gated).across(THREE, Jitter),
    cell("http+numbers", "partition-primary", Gated).across(THREE, Lossy),
    cell("http", "restore", Gated).across(THREE, Jitter),
    cell("http+operator", "pause-primary", Gated).across(NEAR, Jitter),
    cell("http+numbers", "power-all", Gated).across(NEAR, Clean),
    cell("http+operator", "handoff", Gated).across(THREE, Lossy),
    cell("http", "oneway-from-primary", Gated).across(THREE, Narrow),
    cell("http+numbers", "disk-lost", Gated).across(THREE, Clean),
    cell("http+large-reports", BRIEFLY, Gated).across(NEAR, Clean),
    cell("http", "rolling", Gated).across(APART, Clean),
    cell("http", "flap+kill-primary", Gated).across(THREE, Jitter),
    cell("http+operator", "suspend-primary", Gated).across(NEAR, Lossy),
];

/// The runs with replicated files.
#[rustfmt::skip]
const UPLOADS: [Cell; 15] = [
    cell("uploads", "kill-primary", Gated).across(THREE, Clean),
    cell("uploads", "partition-primary", Gated).across(THREE, Clean),
    cell("uploads", "kill-one", Gated).across(THREE, Jitter),
    cell("uploads", BRIEFLY, Gated).across(NEAR, Clean),
    cell("uploads", "power-primary", Gated).across(THREE, Jitter),
    cell("uploads", "partition-one", Gated).across(APART, Clean),
    cell("http+uploads", "handoff", Gated).across(THREE, Clean),
    cell("uploads", "kill-all", Gated).across(THREE, Clean),
    cell("uploads", "oneway-from-primary", Gated).across(THREE, Jitter),
    cell("uploads", "power-all", Gated).across(NEAR, Clean),
    cell("http+uploads", "kill-primary+partition-one", Gated).across(THREE, Clean),
    cell("uploads", "disk-lost", Gated).across(THREE, Clean),
    cell("uploads", "pause-primary", Gated).across(APART, Jitter),
    cell("uploads", "disk-full-primary", Gated).across(NEAR, Clean),
    cell("uploads", "rolling", Gated).across(THREE, Lossy),
];

/// The moves of a platform. The first fourteen runs are each move once.
#[rustfmt::skip]
const PLATFORM: [Cell; 25] = [
    cell("set+bank", "blue-green", Quorum),
    cell("set+bank", "clone", Quorum),
    cell("set+bank", "rot-power", Quorum),
    cell("set+bank", "replace", Quorum),
    cell("set+bank", "disk-read-only", Quorum),
    cell("set+bank", "restore", Quorum),
    cell("set+bank", "machine-dies", Quorum),
    cell("set+bank", "disk-hangs", Quorum),
    cell("set+bank", "scale", Quorum),
    cell("set+bank", "sleep-all", Quorum),
    cell("set+bank", "rot", Quorum),
    cell("set+bank", "sleep", Quorum),
    cell("set+bank", "restore-majority", Quorum),
    cell("set+bank", "platform", Quorum),
    cell("http", "blue-green", Quorum),
    cell("register+append", "platform", Quorum),
    cell("set+bank", "replace", Quorum).across(THREE, Clean),
    cell("counter+unique-ids", "restore", Quorum),
    cell("http", "platform", Quorum),
    cell("set+bank", "blue-green", Quorum).across(THREE, Jitter),
    cell("attached+super-journal+schema", "platform", Quorum),
    cell("register+append", "clone", Quorum).across(THREE, Clean),
    cell("mapped+journals", "rot-power", Quorum),
    cell("set+bank", "platform", Quorum).across(FIVE, Clean),
    cell("register+append", "scale", Quorum),
];

/// Runs on small machines, in fours: each durability with and without passthrough. The last four
/// lose their primary, so that nodes start and catch up within their limits.
const SMALL: [(&str, &str); 6] = [
    ("set+bank", "busy-all"),
    ("http", "busy-primary"),
    ("register+append", "busy-primary"),
    ("large", "busy-all"),
    ("mapped+journals", "busy-all"),
    ("set+bank", "kill-primary"),
];

/// The (workload, fault) pairs that the `slice` command runs. They cover most faults. The first
/// pairs have found the most bugs, and together they cover every workload.
const SLICE: [(&str, &str); 29] = [
    ("set+bank", "none"),
    ("http", "kill-primary"),
    ("register+append", "partition-primary"),
    ("set+bank", "power-all"),
    ("mapped+journals", "handoff"),
    ("set+bank", "slow-disk-failover"),
    ("counter+unique-ids+long-fork", "pause-primary"),
    ("attached+super-journal+schema", "kill-primary"),
    ("vacuum+large", "handoff"),
    ("append+bank+feed", "kill-all"),
    ("lockless", "handoff"),
    ("set+bank", "replaced"),
    ("http", "suspend-primary"),
    ("set+bank", "power-one+partition-primary"),
    ("http", "partition-primary"),
    ("set+bank", "disk-full-primary"),
    ("register+append", "client-kill"),
    ("set+bank", "member"),
    ("http", "rolling"),
    ("set+bank", "disk-lost"),
    ("register+counter", "kill-one"),
    ("attached+super-journal+schema", "power-primary"),
    ("set+append", "disk-damaged"),
    ("http", "pause-one"),
    ("set+bank", "power-disk-primary"),
    ("bank+unique-ids", "clock-jump"),
    ("set+bank", "bridge"),
    ("large+vacuum", "disk-stalls"),
    ("append+bank", "shatter"),
];

/// The run of the slice with `quorum` across regions. It runs early, so that CI includes
/// it.
const SLICE_FAR: Cell = cell("register+long-fork", "kill-primary", Quorum).across(THREE, Jitter);

/// The runs of the slice with `gated`. They run before all others.
const SLICE_GATED: [Cell; 2] = [GATED_FAR[0], GATED_FAR[1]];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Passthrough {
    On,
    Off,
}

/// What is to be run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Cell {
    workload: &'static str,
    fault: &'static str,
    durability: Durability,
    /// Regions and their links, in place of those on the command line.
    distance: Option<(&'static str, Links)>,
    is_small: bool,
    /// The FUSE path, unless the command line names one.
    passthrough: Option<Passthrough>,
    /// Whether programs write on replicas, unless the command line says so.
    forwarding: Option<bool>,
    /// The number of nodes, in place of that on the command line.
    node_count: Option<usize>,
}

const fn cell(workload: &'static str, fault: &'static str, durability: Durability) -> Cell {
    Cell {
        workload,
        fault,
        durability,
        distance: None,
        is_small: false,
        passthrough: None,
        forwarding: None,
        node_count: None,
    }
}

fn cells() -> Vec<Cell> {
    let names = FAULTS.iter().map(|f| f.name).chain(COMBINED);
    let quorum = names.map(|name| cell(FIRST, name, Quorum));
    let loses = ASYNC.map(|name| cell(FIRST, name, Async));
    let bounded = BOUNDED.map(|name| cell(FIRST, name, BOUND));
    let each = FAULTS.iter();
    let each = each.flat_map(|f| OTHERS.map(|workload| cell(workload, f.name, Quorum)));
    let everyday = EVERYDAY.map(|(workload, fault, durability)| cell(workload, fault, durability));
    let mut cells: Vec<Cell> = quorum.chain(loses).chain(bounded).chain(each).collect();
    let new = everyday.into_iter().filter(|cell| !cells.contains(cell));
    let new: Vec<Cell> = new.collect();
    cells.extend(new);
    cells.extend(gated_cells().filter(|cell| cell.distance.is_none()));
    cells
}

/// Returns [`GATED`], and then the proxy under each fault and pair of faults.
fn gated_cells() -> impl Iterator<Item = Cell> + Clone {
    let names = FAULTS.iter().map(|f| f.name).chain(COMBINED);
    let each = names.map(|name| cell("http+numbers+large-reports+tenants+operator", name, Gated));
    // The release before has no files.
    let with_files = FAULTS.iter().filter(|fault| !fault.mixes_versions());
    let with_files = with_files.map(|fault| cell("uploads", fault.name, Gated));
    GATED.into_iter().chain(each).chain(with_files)
}

fn small_cells() -> impl Iterator<Item = Cell> + Clone {
    use Passthrough::{Off, On};
    SMALL.into_iter().flat_map(|(workload, fault)| {
        // Held output needs memory too.
        let safe = if workload == "http" { Gated } else { Quorum };
        [(safe, On), (Async, Off), (safe, Off), (Async, On)].map(|(durability, way)| Cell {
            is_small: true,
            passthrough: Some(way),
            ..cell(workload, fault, durability)
        })
    })
}

impl Cell {
    const fn across(self, regions: &'static str, links: Links) -> Cell {
        Cell {
            distance: Some((regions, links)),
            ..self
        }
    }

    fn is_chosen(&self, only: Option<&str>) -> bool {
        only.is_none_or(|only| self.to_string().contains(only))
    }

    /// Its plan, with a seed of its own, and as many nodes as its faults need.
    fn plan(&self, base: &Plan, number: u64) -> Result<Plan> {
        let mut plan = Plan {
            workload: self.workload.parse().map_err(anyhow::Error::msg)?,
            fault: self.fault.into(),
            durability: self.durability,
            nodes: self.node_count.unwrap_or(base.nodes),
            seed: base.seed + number,
            ..base.clone()
        };
        if let Some((regions, links)) = self.distance {
            let regions: Result<_, String> = regions.split(' ').map(str::parse).collect();
            plan.asked.regions = regions.map_err(anyhow::Error::msg)?;
            plan.asked.links = Some(links);
        }
        if let Some(way) = self.passthrough {
            plan.asked.passthrough.get_or_insert(way == Passthrough::On);
        }
        plan.asked.forwarding = plan.asked.forwarding.or(self.forwarding);
        if self.is_small {
            plan.asked.is_small = true;
            plan.asked.forwarding.get_or_insert(false);
        }
        plan.add_nodes()?;
        Ok(plan)
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.workload, self.fault, self.durability)
    }
}

/// What a cell came to.
#[derive(Debug, Default, Clone, Copy)]
struct Counts {
    passed: usize,
    failed: usize,
    skipped: usize,
}

/// How a cell ended.
enum Ran {
    Skipped(String),
    Ended(Box<Outcomes>),
    Failed(anyhow::Error),
}

impl Ran {
    /// Runs a cell, if it can be run here.
    ///
    /// # Errors
    /// A signal asked for the end.
    fn of(plan: &Plan) -> Result<Ran> {
        if let Some(why) = plan.cannot_run() {
            return Ok(Ran::Skipped(why));
        }
        let result = plan.run();
        crate::interrupt::check()?;
        Ok(match result {
            Ok(outcomes) => Ran::Ended(Box::new(outcomes)),
            Err(error) => Ran::Failed(error),
        })
    }

    /// Returns whether the run's only fault is that it did too little to prove anything.
    fn proves_too_little(&self) -> bool {
        matches!(self, Ran::Ended(outcomes) if !outcomes.anomalies.is_empty()
            && outcomes.anomalies.iter().all(|it| it.guarantee == PROOF))
    }
}

/// How many anomalies of a cell are repeated in the last lines, which is all that some CIs keep.
const REASON_COUNT: usize = 3;

struct Table {
    counts: Counts,
    /// For each cell that failed: how to run it again, and then why it failed.
    again: Vec<String>,
}

impl Table {
    fn new() -> Table {
        println!(
            "{:<29} {:<27} {:<16} {:>2} {:>7} {:>6} {:>5} {:>7} {:>12} {:>9} {:>7} verdict",
            "workload",
            "fault",
            "commits",
            "n",
            "ok",
            "fail",
            "info",
            "gap",
            "lost",
            "anomalies",
            "seed"
        );
        Table {
            counts: Counts::default(),
            again: Vec::new(),
        }
    }

    /// Prints the line of a cell.
    fn add(&mut self, plan: &Plan, ran: &Ran, took: Duration) {
        let head = format!(
            "{:<29} {:<27} {:<16} {:>2}",
            plan.workload.to_string(),
            plan.fault,
            plan.durability,
            plan.nodes
        );
        let reasons: Vec<String> = match ran {
            Ran::Skipped(why) => {
                println!("{head} skipped: {why}");
                self.counts.skipped += 1;
                return;
            }
            Ran::Ended(outcomes) => {
                print(&head, plan, outcomes, took);
                let first = outcomes.anomalies.iter().take(REASON_COUNT);
                (first.map(|a| format!("{}: {} {}", a.guarantee, a.db, a.text))).collect()
            }
            Ran::Failed(error) => {
                println!("{head} did not come to its end: {error:#}");
                vec![format!("{error:#}")]
            }
        };
        if reasons.is_empty() {
            self.counts.passed += 1;
        } else {
            self.counts.failed += 1;
            self.again.push(plan.replay());
            let lines = reasons.iter().flat_map(|reason| reason.lines().next());
            self.again.extend(lines.map(|line| format!("# {line}")));
        }
    }

    /// Prints the last lines. Returns whether all was well.
    fn end(&self) -> bool {
        if !self.again.is_empty() {
            println!("to see again what failed:");
        }
        self.again.iter().for_each(|line| println!("  {line}"));
        let Counts {
            passed,
            failed,
            skipped,
        } = self.counts;
        println!("{passed} passed, {failed} failed, {skipped} skipped");
        failed == 0
    }
}

fn print(head: &str, plan: &Plan, outcomes: &Outcomes, took: Duration) {
    let [ok, fail, info] = outcomes.counts;
    let lost = match outcomes.missing {
        0 => "0".to_owned(),
        missing => format!("{missing} ({} kept)", outcomes.excused),
    };
    let verdict = if outcomes.anomalies.is_empty() {
        "ok"
    } else {
        "VIOLATED"
    };
    println!(
        "{head} {ok:>7} {fail:>6} {info:>5} {:>5.1} s {lost:>12} {:>9} {:>7} {verdict}  ({:.0} s){}",
        outcomes.gap.as_secs_f64(),
        outcomes.anomalies.len(),
        plan.seed,
        took.as_secs_f64(),
        plan.place(),
    );
    run::print_proofs(outcomes);
    run::print_anomalies(plan, outcomes);
}

/// Runs all, or those whose `WORKLOAD FAULT DURABILITY` contains a text, so many at the same time. Returns whether all was well.
pub(crate) fn run(base: &Plan, only: Option<&str>, jobs: u8) -> Result<bool> {
    run_chosen(base, cells(), only, jobs)
}

/// Runs each fault alone, and judges the times in its records. Returns whether all was well.
pub(crate) fn incidents(mut base: Plan, only: Option<&str>, jobs: u8) -> Result<bool> {
    base.asked.gap_tolerance_ms.get_or_insert(GAP_TOLERANCE_MS);
    // An older version may record less, and a restored majority has its older records.
    let faults = FAULTS.iter().chain(MOVES).filter(|it| !it.mixes_versions());
    let names = faults.map(|fault| fault.name);
    let names = names.filter(|name| !["restore-majority", "platform"].contains(name));
    let each = names.map(|name| cell("set", name, Quorum));
    let losing = LOSING
        .into_iter()
        .flat_map(|name| [Async, Gated].map(|level| cell("http", name, level)));
    run_chosen(&base, losing.chain(each).collect(), only, jobs)
}

fn run_chosen(base: &Plan, cells: Vec<Cell>, only: Option<&str>, jobs: u8) -> Result<bool> {
    let is_meant = |(_, cell): &(u64, Cell)| cell.is_chosen(only);
    let cells: Vec<(u64, Cell)> = (0..).zip(cells).filter(is_meant).collect();
    anyhow::ensure!(!cells.is_empty(), "no cell contains {only:?}");
    println!(
        "{} cells of {} s each, and about 20 s to begin and end one; {jobs} at the same time",
        cells.len(),
        base.seconds
    );
    run_all(base, cells, jobs, false)
}

/// Runs so many of what ordinary machines and programs do. Returns whether all was well.
pub(crate) fn everyday(base: &Plan, runs: usize, jobs: u8) -> Result<bool> {
    let cells = EVERYDAY.map(|(workload, fault, durability)| cell(workload, fault, durability));
    let cells = cells.into_iter().cycle().take(runs);
    run_all(base, (0..).zip(cells).collect(), jobs, false)
}

/// Runs so many across regions. Returns whether all was well.
pub(crate) fn regions(base: &Plan, runs: usize, jobs: u8) -> Result<bool> {
    let cells = REGIONS.into_iter().cycle().take(runs);
    run_all(base, (0..).zip(cells).collect(), jobs, false)
}

/// Runs so many for `durability: gated`, and repeats a run as the slice does. Returns whether all
/// was well.
pub(crate) fn gated(base: &Plan, runs: usize, jobs: u8) -> Result<bool> {
    let far = GATED_FAR.repeat(GATED_FAR_SEEDS).into_iter();
    let cells = far.chain(gated_cells()).cycle().take(runs);
    run_all(base, (0..).zip(cells).collect(), jobs, true)
}

/// Runs so many with the files of `litefs init`, and repeats a run as the slice does. Returns
/// whether all was well.
pub(crate) fn init(base: &Plan, runs: usize, only: Option<&str>, jobs: u8) -> Result<bool> {
    let mut each = init::cells().take(init::ROUND_LEN);
    anyhow::ensure!(
        each.any(|cell| cell.is_chosen(only)),
        "no cell contains {only:?}"
    );
    let cells = init::cells().filter(|cell| cell.is_chosen(only)).take(runs);
    run_all(base, (0..).zip(cells).collect(), jobs, true)
}

/// Runs so many whose commits wait for another node, and repeats a run as the slice does. Returns
/// whether all was well.
pub(crate) fn sqlite(base: &Plan, runs: usize, jobs: u8) -> Result<bool> {
    let cells = sqlite::cells().cycle().take(runs);
    run_all(base, (0..).zip(cells).collect(), jobs, true)
}

/// Runs so many with the defaults of litefs.yml, and repeats a run as the slice does. Returns
/// whether all was well.
pub(crate) fn defaults(mut base: Plan, runs: usize, jobs: u8) -> Result<bool> {
    base.asked.has_defaults = true;
    let cells = defaults::cells().cycle().take(runs);
    run_all(&base, (0..).zip(cells).collect(), jobs, true)
}

/// Runs so many with replicated files, and repeats a run as the slice does. Returns whether all was
/// well.
pub(crate) fn uploads(base: &Plan, runs: usize, jobs: u8) -> Result<bool> {
    let cells = UPLOADS.into_iter().cycle().take(runs);
    run_all(base, (0..).zip(cells).collect(), jobs, true)
}

/// Runs so many with a backup in S3, and repeats a run as the slice does. Returns whether all was
/// well.
pub(crate) fn backups(mut base: Plan, runs: usize, jobs: u8) -> Result<bool> {
    crate::store::program()?;
    base.asked.backup = Some(Backup::S3);
    let cells = BACKUPS.into_iter().cycle().take(runs);
    run_all(&base, (0..).zip(cells).collect(), jobs, true)
}

/// Runs so many with the moves of a platform. Returns whether all was well.
pub(crate) fn platform(base: &Plan, runs: usize, jobs: u8) -> Result<bool> {
    let cells = PLATFORM.into_iter().cycle().take(runs);
    run_all(base, (0..).zip(cells).collect(), jobs, false)
}

/// Runs so many with a site that sleeps, and repeats a run as the slice does. Returns whether all
/// was well.
pub(crate) fn sleep(mut base: Plan, runs: usize, jobs: u8) -> Result<bool> {
    // The regions of each run decide.
    base.nodes = 1;
    let cells = sleep::CELLS.into_iter().cycle().take(runs);
    run_all(&base, (0..).zip(cells).collect(), jobs, true)
}

/// Runs so many on small machines. Returns whether all was well.
pub(crate) fn small(base: &Plan, runs: usize, jobs: u8) -> Result<bool> {
    let cells = small_cells().cycle().take(runs);
    run_all(base, (0..).zip(cells).collect(), jobs, false)
}

/// Executes the first `runs` runs of the slice. A run is repeated once if it proves too little,
/// as on a busy machine. Returns whether all was well.
pub(crate) fn slice(base: &Plan, runs: usize, jobs: u8) -> Result<bool> {
    let cells = SLICE.map(|(workload, fault)| cell(workload, fault, Quorum));
    let cells = [SLICE_FAR].into_iter().chain(cells).chain(SLICE_GATED);
    let mut cells: Vec<(u64, Cell)> = (0..).zip(cells).collect();
    cells.rotate_right(SLICE_GATED.len());
    cells.truncate(runs);
    run_all(base, cells, jobs, true)
}

/// Runs the given cells of the test matrix, `jobs` of them in parallel. Returns whether all was
/// well.
fn run_all(base: &Plan, cells: Vec<(u64, Cell)>, jobs: u8, twice: bool) -> Result<bool> {
    let table = Mutex::new(Table::new());
    let table = || table.lock().unwrap_or_else(PoisonError::into_inner);
    let cells = Mutex::new(cells.into_iter());
    let next = || cells.lock().unwrap_or_else(PoisonError::into_inner).next();
    let work = || -> Result<()> {
        while let Some((number, cell)) = next() {
            let plan = cell.plan(base, number)?;
            let started = Instant::now();
            let mut ran = Ran::of(&plan)?;
            if twice && ran.proves_too_little() {
                println!("{cell}: once more, since it did too little to prove anything");
                ran = Ran::of(&plan)?;
            }
            table().add(&plan, &ran, started.elapsed());
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs).map(|_| scope.spawn(work)).collect();
        workers.into_iter().try_for_each(|worker| {
            let ended = worker.join();
            ended.unwrap_or_else(|_| Err(anyhow::anyhow!("a run panicked")))
        })
    })?;
    Ok(table().end())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload;

    #[test]
    fn every_workload_meets_every_fault() {
        let cells = cells();
        // The site has its own runs, and a kill damages a database without a journal.
        let meets_all = |stem| !["site", "unjournaled"].contains(&stem);
        for workload in workload::ALL.iter().filter(|it| meets_all(it.stem())) {
            let is_new = workload.name() == "uploads";
            for fault in FAULTS.iter().filter(|it| !(is_new && it.mixes_versions())) {
                let is_it = |cell: &&Cell| {
                    let mut names = cell.workload.split('+');
                    cell.fault == fault.name && names.any(|name| name == workload.name())
                };
                assert!(
                    cells.iter().any(|cell| is_it(&cell)),
                    "{} {}",
                    workload.name(),
                    fault.name
                );
            }
        }
    }

    #[test]
    fn every_cell_can_be_planned() {
        let own_lists = REGIONS.into_iter().chain(PLATFORM).chain(small_cells());
        for cell in cells()
            .into_iter()
            .chain(own_lists)
            .chain(GATED)
            .chain(GATED_FAR)
            .chain(BACKUPS)
            .chain(UPLOADS)
            .chain(sleep::CELLS)
            .chain(init::cells().take(init::ROUND_LEN))
            .chain(sqlite::cells())
            .chain(defaults::cells())
        {
            let mut regions = cell.distance.iter().flat_map(|(names, _)| names.split(' '));
            assert!(regions.all(|name| name.parse::<litefs_wan::Region>().is_ok()));
            assert!(
                cell.workload.parse::<workload::Workloads>().is_ok(),
                "{cell}"
            );
            assert!(crate::nemesis::faults(cell.fault).is_ok(), "{cell}");
        }
    }

    #[test]
    fn every_move_of_a_platform_has_a_run() {
        for fault in MOVES {
            assert!(PLATFORM.iter().any(|cell| cell.fault == fault.name));
        }
    }

    #[test]
    fn the_slice_meets_every_workload_that_shares_its_databases() {
        let has_own_runs = |name| ["exclusive", "unjournaled", "uploads", "site"].contains(&name);
        for workload in workload::ALL.iter().filter(|w| !has_own_runs(w.stem())) {
            let first = SLICE[..11].iter().map(|(names, _)| *names);
            let all = first.chain(SLICE_GATED.map(|cell| cell.workload));
            let names = all.flat_map(|names| names.split('+'));
            assert!(
                names.into_iter().any(|name| name == workload.name()),
                "{}",
                workload.name()
            );
        }
    }
}
