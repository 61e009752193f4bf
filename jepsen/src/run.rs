//! One run: a cluster, clients, faults, healing, and what the checkers say of it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use crate::backup;
use crate::checker::{
    self, Acknowledged, Anomaly, Evidence, Faults, Final, Guarantee, Replaced, Service, Small,
    Tally, Window,
};
use crate::cluster::{Cluster, Daemon, Node, READY, Settings};
use crate::dice::Dice;
use crate::drill::{self, Routine};
use crate::durability::Durability;
use crate::history::{self, Level, Micros, Op, Outcome, now};
use crate::http::shop::{self, Shop};
use crate::http::site::{self, Visitors};
use crate::http::{Laggards, Sessions, Setup, Watchers};
use crate::ledger;
use crate::nemesis::copies::NAME as COPY;
use crate::nemesis::platform::{ARCHIVE, DEPLOYS, LOSSES};
use crate::nemesis::{self, Fault};
use crate::options::{Asked, Backup, Options};
use crate::report::Report;
use crate::sleep;
use crate::workload::{self, Workloads};

const WARM_UP: Duration = Duration::from_secs(2);
const AFTER_HEALING: Duration = Duration::from_secs(3);
/// Addresses for the machines of each place, where machines come and go.
const HOSTS_OF_A_PLACE: usize = 4;
const CONVERGE: Duration = Duration::from_secs(60);
/// These faults need a litefs.yml, a clock or clients of the suite's own.
const NOT_FOR_SITE: [&str; 6] = [
    "slow-links",
    "secrets",
    "clock-jump",
    "client-kill",
    "clone",
    "platform",
];

/// What is to be run.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) daemon: Daemon,
    pub(crate) work: PathBuf,
    pub(crate) fault: String,
    pub(crate) durability: Durability,
    pub(crate) workload: Workloads,
    pub(crate) nodes: usize,
    pub(crate) seconds: u64,
    pub(crate) seed: u64,
    pub(crate) pace_ms: u64,
    pub(crate) asked: Asked,
    /// Logs are kept even if all is well.
    pub(crate) keep: bool,
    /// Where a line is added for each run.
    pub(crate) record: Option<PathBuf>,
}

/// What came of it.
#[derive(Debug)]
pub(crate) struct Outcomes {
    pub(crate) counts: [usize; 3],
    /// How many faults were injected.
    pub(crate) faults: u64,
    /// Longest time in which a database was not written.
    pub(crate) gap: Duration,
    /// Acknowledged rows that are missing, and how many of them are accounted for.
    pub(crate) missing: usize,
    pub(crate) excused: usize,
    /// What clients of the proxy got, by level.
    pub(crate) levels: BTreeMap<Level, Tally>,
    /// Registers whose linearizability was searched, and how many of those searches were given up.
    pub(crate) keys: (usize, usize),
    pub(crate) anomalies: Vec<Anomaly>,
    /// The resources that small machines used.
    pub(crate) small: Option<Small>,
    /// A line each for SQLite, the backup, the incidents, and the rows that the proxy showed.
    pub(crate) proofs: Vec<String>,
    /// Where the logs are, if they were kept.
    pub(crate) kept: Option<PathBuf>,
    /// The page that shows it all.
    pub(crate) report: PathBuf,
}

impl Plan {
    pub(crate) fn faults(&self) -> Result<Vec<Fault>> {
        let mut faults = nemesis::faults(&self.fault)?;
        // One or two nodes have no majority without one of them.
        for fault in faults.iter_mut().filter(|it| !it.breaks_nothing()) {
            fault.leaves_majority &= self.nodes > 2;
        }
        Ok(faults)
    }

    /// Adds nodes until the faults have enough, and each region has one. A run with the defaults
    /// may have too few for a failover.
    pub(crate) fn add_nodes(&mut self) -> Result<()> {
        let least = self.faults()?.iter().map(|f| f.min_nodes).max();
        let least = least.filter(|_| !self.asked.has_defaults);
        self.nodes = self
            .nodes
            .max(least.unwrap_or(0))
            .max(self.asked.regions.len());
        Ok(())
    }

    /// Names the small machines, or the regions and their links, after a space. Returns nothing if
    /// the run has neither. For the site it names all options.
    pub(crate) fn place(&self) -> String {
        match self.options() {
            Ok(options) if options.is_small || self.workload.is_site() => format!(" {options}"),
            Ok(Options {
                distance: Some(distance),
                ..
            }) => format!(" {distance}"),
            _ => String::new(),
        }
    }

    /// How its nodes are set up: as asked for, or as the seed says.
    fn options(&self) -> Result<Options> {
        let faults = self.faults()?;
        let mut asked = self.asked.clone();
        if asked.has_defaults {
            asked.backup.get_or_insert(Backup::Off);
            asked.forwarding.get_or_insert(false);
        }
        // A restore into the cluster needs a backup.
        if self.workload.has(&workload::shop::OPERATOR) {
            asked.backup.get_or_insert(Backup::On);
        }
        if self.workload.has(&workload::attached::WITH_SUPER_JOURNAL) {
            asked.forwarding.get_or_insert(false);
        }
        if self.workload.is_site() {
            asked.backup.get_or_insert(Backup::On);
            asked.forwarding = Some(true);
        }
        Ok(Options::draw(self.seed, &asked, self.durability, &faults))
    }

    fn mixes_versions(&self) -> bool {
        (self.faults()).is_ok_and(|faults| faults.iter().any(Fault::mixes_versions))
    }

    fn needs_sleep(&self) -> bool {
        (self.faults()).is_ok_and(|faults| faults.iter().any(Fault::needs_sleep))
    }

    fn suits_site(&self) -> bool {
        self.durability == Durability::Gated
            && self.asked.forwarding != Some(false)
            && self.asked.backup != Some(Backup::S3)
            && !self.fault.split('+').any(|it| NOT_FOR_SITE.contains(&it))
    }

    /// Says why this cannot be run here, if so.
    pub(crate) fn cannot_run(&self) -> Option<String> {
        if self.options().is_ok_and(|options| options.is_small)
            && let Some(why) = crate::group::cannot_run()
        {
            return Some(why);
        }
        if !self.asked.regions.is_empty() && litefs_wan::cannot_run().is_some() {
            return Some("regions need /dev/net/tun, and CUBIC in the kernel".into());
        }
        if self.fault.contains("copies") && self.workload.names().is_empty() {
            return Some("copies needs a workload with rows".into());
        }
        if self.workload.is_site() && !self.suits_site() {
            return Some(format!(
                "site runs litefs.yml as `init` writes it: with --durability gated, and without \
                 --write-forwarding off, --backup s3 and the faults {}",
                NOT_FOR_SITE.join(", ")
            ));
        }
        let default = match self.workload.is_http() {
            true => Durability::Gated,
            false => Durability::Quorum,
        };
        if self.asked.has_defaults && self.durability != default {
            return Some(format!(
                "with --defaults, this workload has --durability {default}"
            ));
        }
        if self.workload.has(&workload::attached::WITH_SUPER_JOURNAL)
            && self.asked.forwarding == Some(true)
        {
            return Some("nodes with write forwarding refuse the workload super-journal".into());
        }
        let needs_site = LOSSES.iter().chain(DEPLOYS).any(|it| it.name == self.fault);
        if needs_site && (!self.workload.is_site() || self.asked.regions.len() < 3) {
            return Some("this fault needs --workload site, and three or more --regions".into());
        }
        if self.needs_sleep() && !self.workload.is_site() {
            return Some("this fault needs --workload site".into());
        }
        let needs_clock = self.fault.contains("clock-jump") && crate::cluster::faketime().is_none();
        let needs_other = self.mixes_versions() && self.daemon.other.is_none();
        match (needs_clock, needs_other) {
            (true, _) => Some("libfaketime is missing: install libfaketime".into()),
            (_, true) => {
                Some("there is no other version: build one, and name it by --other".into())
            }
            _ => None,
        }
    }

    /// The command that does this again.
    pub(crate) fn replay(&self) -> String {
        let mutant = self
            .daemon
            .mutant
            .as_ref()
            .map(|name| format!(" --mutant {name}"));
        let other = self.daemon.other.as_ref().filter(|_| self.mixes_versions());
        let other = other.map(|path| format!(" --other {}", path.display()));
        let tolerance = (self.asked.gap_tolerance_ms).map(|ms| format!(" --gap-tolerance-ms {ms}"));
        // The executable decides the release of SQLite.
        let suite = std::env::args().next().unwrap_or_default();
        let ttl = self.daemon.lease_ttl.as_ref();
        let ttl = ttl.map(|ttl| format!(" --lease-ttl {ttl}"));
        let (length, count) = match self.needs_sleep() {
            true => ("sleeps", self.asked.sleep_count as u64),
            false => ("seconds", self.seconds),
        };
        format!(
            "{suite} --litefs {} run --workload {} --fault {} --durability {} --{length} {count} --seed {} --nodes {} --pace-ms {}{}{}{}{}{}",
            self.daemon.litefs.display(),
            self.workload,
            self.fault,
            self.durability,
            self.seed,
            self.nodes,
            self.pace_ms,
            self.options().map(|o| format!(" {o}")).unwrap_or_default(),
            ttl.unwrap_or_default(),
            tolerance.unwrap_or_default(),
            mutant.unwrap_or_default(),
            other.unwrap_or_default()
        )
    }

    /// Runs it.
    pub(crate) fn run(&self) -> Result<Outcomes> {
        let faults = self.faults()?;
        let name = format!(
            "{}-{}-{}-{}",
            self.fault,
            self.durability,
            self.seed,
            std::process::id()
        );
        // Paths are written into YAML.
        let mut dir = self.work.join(name.replace([':', ','], "-"));
        // A second try must not find the backup of the first.
        while dir.exists() {
            dir.as_mut_os_string().push("-again");
        }
        fs::create_dir_all(&dir)?;
        // Across regions, distance makes replicas late.
        let is_far = !self.asked.regions.is_empty();
        let settings = Settings {
            daemon: self.daemon.clone(),
            dir: dir.clone(),
            nodes: self.nodes,
            durability: self.durability,
            workload: self.workload.clone(),
            seed: self.seed,
            pace_ms: self.pace_ms,
            has_relays: (self.workload.is_http() && !is_far && !self.workload.is_site())
                || faults.iter().any(|f| f.name.contains("slow-link")),
            fake_clocks: faults.iter().any(|f| f.name == "clock-jump"),
            has_slow_disks: faults.iter().any(|f| f.name.contains("slow-disk")),
            options: self.options()?,
        };
        let result = self.run_in(&dir, settings, &faults);
        if let Some(runs) = &self.record
            && !crate::interrupt::is_asked()
        {
            ledger::add(runs, self, result.as_ref().ok())?;
        }
        let keep = self.keep || !result.as_ref().is_ok_and(|o| o.anomalies.is_empty());
        if keep && !crate::interrupt::is_asked() {
            // Disks are large, and their data is copied.
            for machine in fs::read_dir(&dir)?.flatten() {
                let _ = fs::remove_file(machine.path().join("disk.img"));
            }
            return result
                .map(|o| Outcomes {
                    kept: Some(dir.clone()),
                    ..o
                })
                .with_context(|| format!("logs: {}", dir.display()));
        }
        fs::remove_dir_all(&dir).with_context(|| format!("remove {}", dir.display()))?;
        result
    }

    fn run_in(&self, dir: &Path, settings: Settings, faults: &[Fault]) -> Result<Outcomes> {
        let hosts = if faults[0].is_platform {
            HOSTS_OF_A_PLACE
        } else {
            // The drill recovers the cluster on other machines.
            1 + usize::from(settings.has_drill())
        };
        let mut cluster = Cluster::start(settings, hosts).context("the cluster does not start")?;
        let evidence = match self.needs_sleep() {
            true => self.gather_sleeps(&mut cluster, faults),
            false => self.gather(&mut cluster, faults),
        };
        cluster.diary.sort();
        // Also of a run that failed.
        let wrote = write_down(dir, &cluster);
        let evidence = evidence?;
        wrote?;
        let anomalies = checker::check(&evidence);
        let lines: Vec<String> = anomalies
            .iter()
            .map(|a| format!("{}: {} {}\n", a.guarantee, a.db, a.text))
            .collect();
        fs::write(dir.join("anomalies"), lines.concat())?;
        let receipts = &evidence.watched.receipts;
        fs::write(dir.join("receipts.json"), serde_json::to_vec(receipts)?)?;
        let sqlite = crate::sqlite::used(&cluster)?;
        let report = self.report(&cluster, &evidence, &anomalies, &sqlite)?;
        if self.keep || !anomalies.is_empty() {
            cluster.existing().for_each(Node::keep_data);
        }
        let (agreed_count, _) = crate::feed::findings(&cluster);
        let excuses: Vec<bool> = evidence
            .finals
            .keys()
            .flat_map(|db| checker::missing(&evidence, db))
            .map(|(_, excuse)| excuse.is_some())
            .collect();
        Ok(Outcomes {
            counts: checker::count(&evidence.operations),
            faults: cluster.injected.count,
            gap: longest_gap(&evidence),
            missing: excuses.len(),
            excused: excuses.into_iter().filter(|excused| *excused).count(),
            levels: checker::tally(&evidence.operations),
            keys: checker::unknown(&evidence),
            anomalies,
            proofs: std::iter::once(format!("programs: SQLite {sqlite}"))
                .chain(evidence.backup.iter().map(|it| format!("backup: {it}")))
                .chain(
                    evidence
                        .incidents
                        .iter()
                        .map(|it| format!("incidents: {it}")),
                )
                .chain((evidence.watched.drill.iter()).map(|it| format!("drill: {it}")))
                .chain((evidence.watched.sleeps.iter()).map(|it| format!("sleeps: {it}")))
                .chain(checker::gaps_compared(&evidence))
                .chain(checker::shown_and_lost(&evidence))
                .chain(receipts.summary())
                .chain(receipts.site.iter().map(|it| format!("site: {it}")))
                .chain(receipts.site.iter().filter_map(|it| it.deploys.summary()))
                .chain(checker::reminders_checked(&evidence))
                .chain([format!("excused: {}", checker::excuses(&evidence))])
                .chain(
                    (agreed_count > 0).then(|| format!("feed: {agreed_count} comparisons agreed")),
                )
                .collect(),
            small: evidence.faults.small,
            kept: None,
            report,
        })
    }

    /// Makes the databases, on the primary; on the next one if the role changes meanwhile, as it may on a slow machine.
    fn create_databases(&self, cluster: &mut Cluster) -> Result<()> {
        if self.workload.is_site() {
            return site::await_deploy(cluster);
        }
        let mut tries = 0;
        loop {
            let primary = cluster.primary_soon()?;
            let mount = cluster.nodes[primary].mount();
            tries += 1;
            let created = workload::create(&mount, &self.workload);
            match created.and_then(|()| shop::create(&mount, &self.workload)) {
                Err(error) if tries < 5 => {
                    cluster.note(format!("create the databases on n{primary}: {error:#}"));
                    cluster.sleep(Duration::from_secs(1))?;
                }
                created => return created.context("create the databases"),
            }
        }
    }

    fn gather(&self, cluster: &mut Cluster, faults: &[Fault]) -> Result<Evidence> {
        let mut databases = self.workload.names();
        databases.extend(
            shop::databases(&self.workload)
                .into_iter()
                .map(String::from),
        );
        let is_site = self.workload.is_site();
        databases.extend(is_site.then(|| site::JOBS.to_owned()));
        self.create_databases(cluster)?;
        cluster.wait("the databases to be everywhere", READY, |c| {
            databases.iter().all(|db| c.is_level(db))
        })?;
        cluster.note("begin");
        let first_roles = cluster.role_lines();
        for index in 0..self.nodes {
            cluster.start_clients(index)?;
        }
        let has_rows = !self.workload.names().is_empty();
        let has_deploys = DEPLOYS.iter().any(|fault| fault.name == self.fault);
        let visitors = is_site.then(|| Visitors::start(cluster, self.setup(cluster), has_deploys));
        let sessions =
            (self.workload.is_http() && has_rows && !is_site).then(|| self.sessions(cluster));
        // With `quorum`, a node that has restarted may show a commit in doubt.
        let is_watched = sessions.is_some() && self.durability != Durability::Quorum;
        let watchers = is_watched.then(|| Watchers::start(&self.setup(cluster), &cluster.hub));
        let has_laggards = sessions.is_some() && cluster.settings.options.is_small;
        let laggards = has_laggards.then(|| Laggards::start(&self.setup(cluster), &cluster.hub));
        let shop = Shop::start(cluster, &self.setup(cluster))?;
        let routine = (cluster.settings.has_drill()).then(|| Routine::start(cluster));
        cluster.sleep(WARM_UP + Laggards::GATHERING * u32::from(has_laggards))?;
        let mut dice = Dice::new(self.seed);
        let mut windows = nemesis::run(
            cluster,
            faults,
            Duration::from_secs(self.seconds),
            &mut dice,
        )?;
        windows.append(&mut cluster.injected.windows);
        cluster.heal()?;
        routine.iter().for_each(Routine::wind_down);
        let healed = now();
        cluster.note("healed for good");
        cluster.settled("after healing")?;
        cluster.note("all ready");
        cluster.sleep(AFTER_HEALING)?;
        let resume = Duration::from_micros(checker::RESUME);
        let asked = cluster.events.lock().map(|e| e.clone()).unwrap_or_default();
        let services = Service::everywhere(asked.iter().map(Service::of), self.nodes);
        // Where a history may have lost, fewer are there.
        let is_kept = self.durability.keeps_acknowledged(sessions.is_some())
            || faults.iter().all(|f| f.is_gentle);
        let rows = Acknowledged::by(healed, asked.iter().filter(|_| is_kept).map(Into::into));
        let _ = cluster.wait("answers to clients", resume, |c| {
            let Ok(events) = c.events.lock() else {
                return false;
            };
            let since = events.iter().rev().take_while(|e| e.time > healed);
            let answered = since.filter(|e| e.outcome == Some(Outcome::Ok));
            let answered = answered.filter(|e| rows.are_in(&e.db, e.seen));
            let answered: BTreeSet<Service<'_>> = answered.map(Service::of).collect();
            services.is_subset(&answered) && visitors.iter().all(|it| it.have_resumed(healed))
        });
        cluster.note("clients stop");
        if let Some(count) = laggards.map(Laggards::stop) {
            anyhow::ensure!(count > 0, "no slow client has got a byte");
        }
        let mut receipts = shop.stop();
        if let Some(visitors) = visitors {
            receipts.site = Some(visitors.stop(cluster, &mut receipts.uploads)?);
        }
        let drill = routine.map(|it| it.stop(cluster)).transpose()?;
        databases.extend(shop::reported_databases(&receipts));
        let watched = watchers.map(Watchers::stop);
        if let Some(sessions) = sessions {
            sessions.stop();
        }
        cluster.stop_clients();
        let _ = cluster.wait("all nodes to be level", CONVERGE, |c| {
            let has_copy = c.positions(COPY).iter().any(Option::is_some);
            // A database that all nodes have lost is for the checkers.
            let is_settled = |db: &String| c.positions(db).windows(2).all(|two| two[0] == two[1]);
            databases.iter().all(is_settled) && (!has_copy || c.is_level(COPY))
        });
        crate::interrupt::check()?;
        let small = read_small(cluster, faults, first_roles)?;
        let mut evidence = self.read_evidence(cluster, faults, windows, healed)?;
        (evidence.faults.small, evidence.watched.rows) = (small, watched);
        shop::read_finals(cluster, &mut receipts)?;
        shop::read_pictures(cluster, &mut receipts.uploads)?;
        evidence.watched.receipts = receipts;
        if let Some(drill) = drill.filter(|_| cluster.injected.lost_majority.is_none()) {
            evidence.watched.drill = Some(drill::finish(cluster, drill)?);
            evidence.troubles = troubles(cluster);
        }
        Ok(evidence)
    }

    fn gather_sleeps(&self, cluster: &mut Cluster, faults: &[Fault]) -> Result<Evidence> {
        let read = |it: &mut Cluster| self.read_evidence(it, faults, Vec::new(), now());
        let (sleeps, mut evidence) =
            sleep::run(cluster, &self.fault, self.asked.sleep_count, read)?;
        evidence.watched.sleeps = Some(sleeps);
        Ok(evidence)
    }

    /// Reads the final state of all nodes, and adds everything that was seen during the run.
    fn read_evidence(
        &self,
        cluster: &mut Cluster,
        faults: &[Fault],
        windows: Vec<Window>,
        healed: Micros,
    ) -> Result<Evidence> {
        let databases = self.workload.names();
        cluster.note("reading");
        let mut finals = BTreeMap::new();
        let mut kept_apart = BTreeMap::new();
        for db in &databases {
            finals.insert(db.clone(), states(cluster, db));
            kept_apart.insert(db.clone(), rows_kept_apart(cluster, db)?);
        }
        let mut copies = BTreeMap::new();
        for db in [COPY, ARCHIVE, site::JOBS]
            .into_iter()
            .chain(shop::sources(&self.workload))
        {
            if cluster.positions(db).iter().any(Option::is_some) {
                copies.insert(db.to_owned(), states(cluster, db));
            }
        }
        let backup = match cluster.settings.options.backup_interval {
            Some(_) => Some(backup::read(
                cluster,
                &Vec::from_iter(finals.keys().chain(copies.keys())),
            )?),
            None => None,
        };
        let events = cluster.events.lock().map(|e| e.clone()).unwrap_or_default();
        Ok(Evidence {
            operations: history::operations(&events).map_err(anyhow::Error::msg)?,
            watched: crate::checker::Watched {
                rows: None,
                drill: None,
                sleeps: None,
                receipts: checker::Receipts::default(),
                claims: (cluster.roles.lock().ok())
                    .filter(|_| faults[0].is_platform || self.needs_sleep())
                    .map(|said| said.claims.clone())
                    .unwrap_or_default(),
            },
            finals,
            kept_apart,
            copies,
            backup,
            incidents: crate::incidents::read(
                cluster,
                self.asked.gap_tolerance_ms.map(Duration::from_millis),
            )?,
            durability: self.durability,
            faults: Faults {
                idle: idle(&cluster.injected.effects),
                is_healthy: faults.iter().all(Fault::breaks_nothing),
                is_gentle: faults.iter().all(|f| f.is_gentle),
                had_full_disk: faults.iter().any(|f| f.name.contains("disk-full")),
                restarts: cluster.ever().flat_map(|n| n.restarts.clone()).collect(),
                pauses: cluster
                    .ever()
                    .flat_map(crate::cluster::Node::pauses)
                    .collect(),
                clones: cluster.injected.clones.clone(),
                lost_majority: cluster.injected.lost_majority,
                lost_disks: cluster.injected.lost_disks.clone(),
                damaged_disks: cluster.injected.damaged_disks.clone(),
                windows,
                small: None,
            },
            replaced: Replaced {
                puts: cluster.replaced.puts.clone(),
                looks: cluster
                    .replaced
                    .looks
                    .lock()
                    .map(|l| l.clone())
                    .unwrap_or_default(),
                vanished: cluster.replaced.vanished.clone(),
            },
            healed,
            troubles: troubles(cluster),
        })
    }
}

/// Returns what the suite itself has seen going wrong.
fn troubles(cluster: &Cluster) -> Vec<String> {
    let mut troubles = cluster.troubles.clone();
    let (agreed_count, misses) = crate::feed::findings(cluster);
    troubles.extend(misses);
    let is_followed = cluster
        .settings
        .workload
        .databases()
        .iter()
        .any(|db| db.workload.is_followed());
    if is_followed && agreed_count == 0 {
        troubles.push("no copy was compared with the feed's table".to_owned());
    }
    for node in cluster.ever() {
        let logs = node.logs();
        let panics = logs.lines().filter(|line| line.contains("panicked at"));
        let panics = panics.map(|line| format!("n{}: {line}", node.host));
        troubles.extend(panics);
    }
    troubles
}

/// Reads the counters and the changes of the role, in a run on small machines.
fn read_small(
    cluster: &Cluster,
    faults: &[Fault],
    first_roles: Vec<String>,
) -> Result<Option<Small>> {
    let mut usages = Vec::new();
    for node in cluster.ever() {
        usages.extend(node.usage()?.map(|usage| (node.host, usage)));
    }
    let mut later_roles = cluster.role_lines();
    later_roles.retain(|line| !first_roles.contains(line));
    Ok(cluster.settings.options.is_small.then(|| Small {
        usages,
        first_roles,
        later_roles,
        must_keep_role: faults.iter().all(Fault::breaks_nothing),
    }))
}

/// What each node has of a database.
fn states(cluster: &Cluster, db: &str) -> Vec<Final> {
    let nodes = cluster.nodes.iter().zip(cluster.positions(db));
    let state = |(node, pos): (&Node, Option<String>)| {
        let content = cluster.content(&node.mount().join(db));
        Final {
            pos,
            content: content.map_err(|e| format!("{e:#}")),
        }
    };
    nodes.map(state).collect()
}

/// Kinds of faults of which none had an effect.
fn idle(effects: &BTreeMap<&'static str, bool>) -> Vec<&'static str> {
    let idle = effects.iter().filter(|(_, has_effect)| !**has_effect);
    idle.map(|(name, _)| *name).collect()
}

impl Plan {
    /// Writes the page, beside the directories of runs.
    fn report(
        &self,
        cluster: &Cluster,
        evidence: &Evidence,
        anomalies: &[Anomaly],
        sqlite: &str,
    ) -> Result<PathBuf> {
        let title = format!(
            "{}, {}, {}, seed {}",
            self.workload, self.fault, self.durability, self.seed
        );
        let roles = cluster
            .roles
            .lock()
            .map(|said| said.changes.clone())
            .unwrap_or_default();
        let report = Report {
            replay: self.replay(),
            sqlite,
            evidence,
            anomalies,
            diary: &cluster.diary,
            roles: &roles,
            nodes: cluster.machines.host_count(),
            title: title.clone(),
        };
        let dir = self.work.join("reports");
        fs::create_dir_all(&dir)?;
        let path = dir.join(format!(
            "{}.html",
            title.replace(", ", "-").replace(' ', "-")
        ));
        fs::write(&path, report.page())?;
        Ok(path)
    }

    /// Clients of the proxy.
    fn sessions(&self, cluster: &Cluster) -> Sessions {
        Sessions::start(&self.setup(cluster), &cluster.hub, cluster.delays.clone())
    }

    fn setup(&self, cluster: &Cluster) -> Setup {
        Setup {
            addresses: cluster.machines.front.clone(),
            node_count: self.nodes,
            runs_other: Vec::from_iter(cluster.nodes.iter().map(|it| it.runs_other.clone())),
            db: self.workload.names().concat(),
            seed: self.seed,
            pace_ms: self.pace_ms,
            is_measured: self.asked.gap_tolerance_ms.is_some(),
            writes_at_home: cluster.settings.options.forwards_writes,
            events: cluster.events.clone(),
        }
    }
}

/// Reads the databases that the nodes keep of histories that lost: the rows of each.
fn rows_kept_apart(cluster: &Cluster, db: &str) -> Result<Vec<BTreeSet<i64>>> {
    let mut rows = Vec::new();
    for node in &cluster.nodes {
        let Ok(dirs) = fs::read_dir(node.data().join("dbs")) else {
            continue;
        };
        for dir in dirs {
            let dir = dir?.path();
            let name = fs::read_to_string(dir.join("name")).unwrap_or_default();
            if name.lines().next() != Some(db) {
                continue;
            }
            // Whole databases: those of entries, and those that a start moved away.
            let entries = files_of(&dir.join("lost"))?;
            let whole = entries.into_iter().map(|entry| entry.join("database.db"));
            let moved = files_of(&dir.join("quarantine"))?;
            for path in whole.chain(moved) {
                if path.exists() && path.extension().is_some_and(|e| e == "db") {
                    // One that cannot be read accounts for nothing.
                    match cluster.content(&path) {
                        Ok(content) => rows.push(content.ids.into_iter().collect()),
                        Err(error) => eprintln!("{error:#}"),
                    }
                }
            }
        }
    }
    Ok(rows)
}

/// Returns what is in a directory; nothing if there is none.
fn files_of(dir: &Path) -> Result<Vec<PathBuf>> {
    match fs::read_dir(dir) {
        Ok(entries) => entries.map(|entry| Ok(entry?.path())).collect(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error).with_context(|| format!("read {}", dir.display())),
    }
}

fn longest_gap(evidence: &Evidence) -> Duration {
    let mut longest = 0;
    for db in evidence.finals.keys() {
        let mut ends: Vec<Micros> = evidence
            .operations
            .iter()
            .filter(|o| o.db == *db && o.outcome == Outcome::Ok && matches!(o.op, Op::Write(_)))
            .filter_map(|o| o.end)
            .collect();
        ends.sort_unstable();
        let gaps = ends.iter().zip(ends.iter().skip(1)).map(|(a, b)| b - a);
        longest = longest.max(gaps.max().unwrap_or(0));
    }
    Duration::from_micros(longest)
}

/// Leaves history and diary beside the logs.
fn write_down(dir: &Path, cluster: &Cluster) -> Result<()> {
    let events = cluster.events.lock().map(|e| e.clone()).unwrap_or_default();
    let mut history = std::io::BufWriter::new(fs::File::create(dir.join("history.jsonl"))?);
    for event in events {
        writeln!(history, "{}", serde_json::to_string(&event)?)?;
    }
    history.flush()?;
    let mut diary = String::new();
    let first = cluster.diary.first().map_or(0, |(at, _)| *at);
    for (at, what) in &cluster.diary {
        let secs = Duration::from_micros(at.saturating_sub(first)).as_secs_f64();
        diary += &format!("{at} {secs:8.3} {what}\n");
    }
    let wall = std::process::Command::new("date")
        .args(["-u", "+%T.%6N"])
        .output()?;
    diary += &format!("{} is {}", now(), String::from_utf8_lossy(&wall.stdout));
    fs::write(dir.join("diary"), diary)?;
    Ok(())
}

/// Says what came of a run, in lines.
pub(crate) fn print(plan: &Plan, outcomes: &Outcomes, took: Instant) {
    let [ok, fail, info] = outcomes.counts;
    println!(
        "{} {} {} seed {}: {ok} ok, {fail} failed, {info} unknown; longest gap {:.1} s; {} missing, {} accounted for; {} anomalies ({:.0} s)",
        plan.workload,
        plan.fault,
        plan.durability,
        plan.seed,
        outcomes.gap.as_secs_f64(),
        outcomes.missing,
        outcomes.excused,
        outcomes.anomalies.len(),
        took.elapsed().as_secs_f64(),
    );
    print_proofs(outcomes);
    println!("  report: {}", outcomes.report.display());
    print_anomalies(plan, outcomes);
}

/// Says how much was looked at where that is no matter of course.
pub(crate) fn print_proofs(outcomes: &Outcomes) {
    if let (keys @ 1.., given_up) = outcomes.keys {
        println!("  linearizable: {keys} registers searched, {given_up} of them not to the end");
    }
    for proof in &outcomes.proofs {
        println!("  {proof}");
    }
    outcomes.small.iter().for_each(print_small);
    print_levels(outcomes);
}

/// Says how near each machine came to its limits.
fn print_small(small: &Small) {
    let machines = small.usages.iter().map(|(host, usage)| {
        let mib = usage.most_anonymous_bytes >> 20;
        let percent = 100 * usage.throttled_count / usage.period_count.max(1);
        format!("n{host} {mib} MiB, {percent} %")
    });
    println!(
        "  most anonymous memory, and periods with the quota used up: {}",
        machines.collect::<Vec<_>>().join("; ")
    );
}

/// Says what clients of the proxy got. A number in brackets was not promised.
fn print_levels(outcomes: &Outcomes) {
    if outcomes.levels.is_empty() {
        return;
    }
    print!("  {:<9} {:>8} {:>7}", "level", "reads", "writes");
    Guarantee::ALL
        .iter()
        .for_each(|g| print!(" {:>19}", g.name()));
    println!();
    for (level, tally) in &outcomes.levels {
        let [reads, writes] = tally.answered;
        print!(
            "  {:<9} {reads:>8} {writes:>7}",
            format!("{level:?}").to_lowercase()
        );
        for guarantee in Guarantee::ALL {
            let broken = tally.broken.get(&guarantee).copied().unwrap_or(0);
            let text = match guarantee.is_promised(*level) {
                true if broken == 0 => "holds".to_owned(),
                true => format!("BROKEN {broken}"),
                false => format!("({broken})"),
            };
            print!(" {text:>19}");
        }
        println!();
    }
}

/// Says what is wrong, where to look, and how to see it again.
pub(crate) fn print_anomalies(plan: &Plan, outcomes: &Outcomes) {
    const SHOWN: usize = 12;
    for anomaly in outcomes.anomalies.iter().take(SHOWN) {
        println!("  {}: {} {}", anomaly.guarantee, anomaly.db, anomaly.text);
    }
    if outcomes.anomalies.len() > SHOWN {
        println!("  and {} more", outcomes.anomalies.len() - SHOWN);
    }
    if let Some(dir) = &outcomes.kept {
        println!("  logs, history, diary: {}", dir.display());
    }
    if !outcomes.anomalies.is_empty() {
        println!("  again: {}", plan.replay());
    }
}
