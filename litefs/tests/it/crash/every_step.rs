//! Tests recovery by killing a primary and a replica at each named disk operation (step) in turn.

use super::*;

/// How often each step was reached, by part of a node's life.
#[derive(Debug, Default)]
struct Reached {
    start: BTreeMap<String, u64>,
    work: BTreeMap<String, u64>,
    stop: BTreeMap<String, u64>,
}

/// Reads what was traced since the last call.
fn take_trace(path: &Path, seen: &mut usize) -> BTreeMap<String, u64> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let mut counts = BTreeMap::new();
    for line in text[*seen..].lines() {
        *counts.entry(line.to_owned()).or_default() += 1;
    }
    *seen = text.len();
    counts
}

/// Chooses the call of a step that is deadly, by the seed. Without a seed it is an early one.
struct Luck(Option<u64>);

impl Luck {
    fn new() -> Luck {
        let seed = litefs_testkit::seeds::first();
        eprintln!("LITEFS_SIM_FIRST: {seed:?}");
        Luck(seed)
    }

    /// Chooses one of the calls that were counted in a life.
    fn nth(&mut self, count: u64) -> u64 {
        let Some(state) = &mut self.0 else {
            return (count / 8).clamp(1, 4);
        };
        *state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        1 + (*state >> 33) % (count / 2).clamp(1, 100)
    }
}

/// Which node of the pair is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    Primary,
    Replica,
}

/// When in a life a step is armed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    /// From the launch, after an end at a bad moment.
    Start,
    /// While writers are at work.
    Work,
    /// When the node is told to stop.
    Stop,
}

/// A primary and a replica, of which one dies again and again.
struct Pair {
    primary: Node,
    replica: Node,
    victim: Victim,
    armed: PathBuf,
    trace: PathBuf,
    acknowledged: Acknowledged,
    readers: Option<Readers>,
    life: usize,
    /// Part of the names of databases that come and go; a new name leaves a record for good.
    churned: String,
    _dir: tempfile::TempDir,
}

impl Pair {
    fn start(victim: Victim) -> Pair {
        let dir = tempfile::tempdir().unwrap();
        let primary = Node::primary_with(dir.path(), small_logs());
        let replica = Node::replica_with(dir.path(), "replica", &primary, small_logs());
        Pair {
            primary,
            replica,
            victim,
            armed: dir.path().join("armed"),
            trace: dir.path().join("trace"),
            acknowledged: Acknowledged::new(),
            readers: None,
            life: 0,
            churned: "often".into(),
            _dir: dir,
        }
    }

    fn victim(&mut self) -> &mut Node {
        match self.victim {
            Victim::Primary => &mut self.primary,
            Victim::Replica => &mut self.replica,
        }
    }

    /// Begins a life in which the `nth` call of a step is deadly once it is armed.
    fn spawn(&mut self, step: &str, nth: u64, armed: bool) {
        let _ = fs::remove_file(&self.armed);
        if armed {
            fs::write(&self.armed, "").unwrap();
        }
        let env = vec![
            ("LITEFS_CRASH_AT".into(), format!("{step}:{nth}")),
            ("LITEFS_CRASH_WHEN".into(), self.armed.display().to_string()),
        ];
        self.life += 1;
        let victim = self.victim();
        victim.options.env = env;
        victim.spawn();
    }

    fn check(&mut self, context: &str) {
        check(&self.primary, &mut self.acknowledged, context);
        check_replica(&self.primary, &self.replica, &self.acknowledged);
    }

    fn begin_reading(&mut self) {
        if self.victim == Victim::Replica {
            self.readers = Some(Readers::start(&self.replica));
        }
    }

    fn end_reading(&mut self) -> Vec<String> {
        self.readers.take().map_or_else(Vec::new, Readers::end)
    }

    /// Runs the writers until the victim dies, or so long; then stops it if it lives. Returns whether it died.
    fn work(&mut self, part: Part, limit: Duration) -> bool {
        let load = Load::start(&self.primary, &self.acknowledged, &self.churned);
        self.begin_reading();
        let deadline = Instant::now() + limit;
        let enough = |load: &Load| part == Part::Stop && load.has_made(10);
        let mut died = false;
        while !died && !enough(&load) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(2));
            died = self.victim().has_ended();
            if !died && load.threads.iter().any(|(_, t)| t.is_finished()) {
                wait_for("a daemon to have died, for a writer failed", || {
                    self.victim().has_ended()
                });
                died = true;
            }
        }
        match self.victim {
            Victim::Primary if died => load.outlive(&mut self.acknowledged),
            _ => {
                let errors = load.end(&mut self.acknowledged);
                if self.victim == Victim::Primary && !errors.is_empty() {
                    wait_for("a daemon to have died, for a writer failed", || {
                        self.victim().has_ended()
                    });
                } else {
                    assert!(errors.is_empty(), "{errors:?}");
                }
            }
        }
        let errors = self.end_reading();
        if !errors.is_empty() {
            // The mount ends before the process does.
            wait_for(&format!("the death that explains {errors:?}"), || {
                self.victim().has_ended()
            });
        }
        died |= self.victim().has_ended();
        if !died && part == Part::Stop {
            fs::write(&self.armed, "").unwrap();
        }
        let mut child = self.victim().child.take().unwrap();
        if !died {
            // SAFETY: the child is ours and not yet waited for.
            unsafe { libc::kill(i32::try_from(child.id()).unwrap(), libc::SIGTERM) };
        }
        let status = child.wait().unwrap();
        let log = self.victim().log();
        let is_killed = status.signal() == Some(libc::SIGKILL);
        assert!(is_killed || status.success(), "{status}\n{log}");
        is_killed
    }

    /// Lives a life that is to end at a step. Returns whether it did.
    fn live(&mut self, step: &str, nth: u64, part: Part) -> bool {
        let context = format!("life {} before {step}:{nth} in {part:?}", self.life + 1);
        if part == Part::Start {
            let before = self.bad_death();
            return self.live_after(step, before, &context);
        }
        self.spawn(step, nth, false);
        self.victim().wait_until_ready();
        self.check(&context);
        if part == Part::Work {
            fs::write(&self.armed, "").unwrap();
        }
        if MAKES_NEW.iter().any(|prefix| step.starts_with(prefix)) {
            self.churned = self.life.to_string();
        }
        let died = self.work(part, LIFE);
        self.churned = "often".into();
        died
    }

    /// Returns a step at which a death leaves the next start much to do.
    fn bad_death(&self) -> &'static str {
        match self.victim {
            Victim::Primary => "capture.journal:done",
            Victim::Replica => "replica_wal.append:publish",
        }
    }

    /// Dies of one step at work, and of another in the start that follows; it may take more than one try until the
    /// start has that to do. Returns whether it died so.
    fn live_after(&mut self, step: &str, before: &str, context: &str) -> bool {
        for _ in 0..4 {
            if self.victim == Victim::Replica {
                // A clean end writes checksums down, which the log then leads on from.
                self.spawn("none", 1, false);
                self.victim().wait_until_ready();
                self.victim().stop();
            }
            self.die_at_work(before, context);
            self.spawn(step, 1, true);
            if !self.victim().wait_until_ready_or_ended() {
                self.reap();
                return true;
            }
            self.victim().stop();
        }
        false
    }

    fn die_at_work(&mut self, step: &str, context: &str) {
        self.spawn(step, 2, false);
        self.victim().wait_until_ready();
        self.check(context);
        fs::write(&self.armed, "").unwrap();
        let churned = std::mem::take(&mut self.churned);
        // Some steps come only after so many bytes were written, which a slow machine takes longer for.
        assert!(self.work(Part::Work, 6 * LIFE), "{step} is not reached");
        self.churned = churned;
    }

    fn reap(&mut self) {
        let status = self.victim().child.take().unwrap().wait().unwrap();
        let log = self.victim().log();
        assert_eq!(status.signal(), Some(libc::SIGKILL), "{log}");
    }

    /// Lives one life without a crash and one after a crash, to see what is reached.
    fn survey(&mut self) -> Reached {
        let mut seen = 0;
        let mut reached = Reached::default();
        self.victim().stop();
        let trace = self.trace.clone();
        let before = self.bad_death();
        self.die_at_work(before, "survey");
        self.life += 1;
        let _ = fs::remove_file(&self.armed);
        self.victim().options.env = vec![("LITEFS_STEPS_TO".into(), trace.display().to_string())];
        self.victim().launch();
        reached.start = take_trace(&trace, &mut seen);
        self.check("survey");
        seen = fs::read_to_string(&trace).unwrap().len();
        let load = Load::start(&self.primary, &self.acknowledged, "survey");
        self.begin_reading();
        // A moment in which everything is done several times that is done now and then.
        let is_replica = self.victim == Victim::Replica;
        let has = |step: &str| fs::read_to_string(&trace).unwrap()[seen..].contains(step);
        if is_replica {
            // A WAL is begun over once it is long, which takes its time on a busy machine, and only while somebody has it open.
            let held = self.replica.open("wal.db");
            assert!(state(&held, "wal.db").is_ok());
            let deadline = Instant::now() + PATIENCE;
            while !has("replica_wal.restart") && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(2));
            }
        }
        wait_for("some work", || {
            let is_seen = || has("readers.release") && has("replica_wal.prepare");
            load.has_made(200) && (!is_replica || is_seen())
        });
        let errors = load.end(&mut self.acknowledged);
        assert!(errors.is_empty(), "{errors:?}");
        let errors = self.end_reading();
        assert!(errors.is_empty(), "{errors:?}");
        reached.work = take_trace(&trace, &mut seen);
        self.victim().stop();
        reached.stop = take_trace(&trace, &mut seen);
        reached
    }

    /// Dies at every step that can be reached, and requires of the others to be known.
    ///
    /// `after` names steps that a start reaches after a death at another step.
    fn die_everywhere(&mut self, after: &[(&str, &str)], unreached: &[(&str, &str)]) {
        let began = Instant::now();
        let mut luck = Luck::new();
        let reached = self.survey();
        let all: BTreeSet<&str> = litefs::steps().into_iter().collect();
        let mut met: BTreeSet<String> = BTreeSet::new();
        let mut deadly: BTreeSet<String> = BTreeSet::new();
        for (part, counts) in [
            (Part::Work, &reached.work),
            (Part::Start, &reached.start),
            (Part::Stop, &reached.stop),
        ] {
            for (step, count) in counts {
                assert!(
                    all.contains(step.as_str()),
                    "{step} is not in litefs::steps()"
                );
                met.insert(step.clone());
                let matters = match part {
                    Part::Work => true,
                    Part::Start => RECOVERY.iter().any(|prefix| step.starts_with(prefix)),
                    Part::Stop => !deadly.contains(step),
                };
                if !matters {
                    continue;
                }
                let nth = match part {
                    Part::Work => luck.nth(*count),
                    Part::Start | Part::Stop => 1,
                };
                // What depends on who is idle when may take more than one life on a busy machine.
                for life in 0..LIVES_FOR_A_STEP {
                    let nth = if life == 0 { nth } else { 1 };
                    let at = Instant::now();
                    let died = self.live(step, nth, part);
                    eprintln!(
                        "{part:?} {step}:{nth} of {count}: died {died}, {:?}",
                        at.elapsed()
                    );
                    if died {
                        deadly.insert(step.clone());
                        break;
                    }
                    self.victim().stop();
                }
            }
        }
        for (step, before) in after {
            let died = self.live_after(step, before, &format!("{step} after {before}"));
            eprintln!("{step} after {before}: died {died}");
            met.insert((*step).into());
            if died {
                deadly.insert((*step).into());
            }
            assert!(died, "{step} is not reached after {before}");
        }
        self.spawn("none", 1, false);
        self.victim().wait_until_ready();
        self.check("the last life");
        eprintln!("{} lives in {:?}", self.life, began.elapsed());
        let is_rare = |step: &&String| {
            let mut reasons = unreached.iter();
            reasons.any(|(beginning, why)| step.starts_with(beginning) && why.starts_with(AT_TIMES))
        };
        let missed: Vec<&String> = met.difference(&deadly).filter(|s| !is_rare(s)).collect();
        assert!(missed.is_empty(), "reached once, but not again: {missed:?}");
        for step in all {
            let why = unreached
                .iter()
                .find(|(beginning, _)| step.starts_with(beginning));
            match why {
                Some((_, why)) if !met.contains(step) => eprintln!("not reached: {step}: {why}"),
                Some((_, why)) if why.starts_with(AT_TIMES) => {}
                Some(_) => panic!("{step} is reached, though it is said not to be"),
                None => assert!(met.contains(step), "no life reaches {step}"),
            }
        }
    }
}

/// Programs on a replica that read all the time.
struct Readers {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Vec<String>>,
}

impl Readers {
    fn start(replica: &Node) -> Readers {
        let stop = Arc::new(AtomicBool::new(false));
        let paths: Vec<(&'static str, PathBuf)> = DATABASES
            .iter()
            .map(|(name, _)| (*name, replica.path(name)))
            .collect();
        let (flag, wal) = (stop.clone(), replica.data().join("files/wal.db-wal"));
        let thread = std::thread::spawn(move || {
            let mut last: BTreeMap<&str, Option<i64>> = BTreeMap::new();
            while !flag.load(Ordering::Relaxed) {
                // One database after the other, then none, so that each is idle at times.
                for (name, path) in &paths {
                    if let Err(error) = read_for_a_while(name, path, &mut last, &flag) {
                        return vec![error];
                    }
                }
                // The replica closes an idle database at a low priority, which a busy machine delays.
                let until = Instant::now() + Duration::from_millis(400);
                while (Instant::now() < until || wal.exists()) && !flag.load(Ordering::Relaxed) {
                    std::thread::sleep(Duration::from_millis(5));
                }
            }
            Vec::new()
        });
        Readers { stop, thread }
    }

    /// Ends them; returns their errors. What they must not see panics.
    fn end(self) -> Vec<String> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

fn read_for_a_while<'a>(
    name: &'a str,
    path: &Path,
    last: &mut BTreeMap<&'a str, Option<i64>>,
    stop: &AtomicBool,
) -> Result<(), String> {
    let explain = |e: rusqlite::Error| format!("reader of {name}: {e}");
    if !path.exists() {
        return Ok(());
    }
    let db =
        Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_ONLY).map_err(explain)?;
    db.busy_timeout(PATIENCE).map_err(explain)?;
    let until = Instant::now() + Duration::from_millis(80);
    while Instant::now() < until && !stop.load(Ordering::Relaxed) {
        let found = state(&db, name).map_err(explain)?;
        let before = last.insert(name, found).flatten();
        assert!(found >= before, "{name}: {before:?}, later {found:?}");
    }
    Ok(())
}

/// How the reason of a step begins that some lives reach.
const AT_TIMES: &str = "at times: ";

/// Steps of no life of a primary, by their beginnings, and why.
const UNREACHED_BY_PRIMARY: &[(&str, &str)] = &[
    ("marker:", "at times: when a file may have been replaced"),
    (
        "files:quarantine",
        "at times: needs a file that was never captured",
    ),
    (
        "capture.super_journal:",
        "needs two databases in one transaction; it::recovery cuts there",
    ),
    ("apply", "a replica applies"),
    ("copy:", "a replica receives page copies"),
    ("log.prepare", "at times: when a log is synced often"),
    (
        "log.append:cut",
        "after a failed write only; the tests of the log cut there",
    ),
    (
        "log.open:cut",
        "a torn tail needs a power cut; the tests of the log cut there",
    ),
    ("log.open:keep", "as log.open:cut"),
    (
        "log.reopen",
        "after a failed sync only; the tests of the log cut there",
    ),
    (
        "log.quarantine:rename",
        "needs a damaged log; the tests of the log cut there",
    ),
    (
        "log.rotate:remove",
        "after a failed write only; the tests of the log cut there",
    ),
    (
        "ancestors:",
        "at times: at an upkeep, or when the log is reset",
    ),
    ("epochs:", "at times: at the first commit of an epoch"),
    ("damage.at_rest:", "at times: when a file is at rest"),
    (
        "damage.mend:",
        "needs a damaged page; the next check heals it again",
    ),
    ("lost.", "needs another history; it::lost cuts there"),
    (
        "permissions",
        "needs a private database; it::permissions cuts there",
    ),
    (
        "store.name:",
        "needs a damaged name; the next start repeats the repair",
    ),
    (
        "store.sync_volume",
        "needs many databases; it::idle_databases dies there",
    ),
    (
        "store.discard",
        "removes a directory without data, after a failure",
    ),
    (
        "original.adopt:",
        "needs a data directory of LiteFS 0.5; the next start begins again",
    ),
    (
        "store.give_up",
        "needs a database that cannot be opened; it::recovery cuts there",
    ),
    (
        "store.removed:",
        "at times: it::removed cuts where a database is forgotten",
    ),
    ("readers.", "a replica serves readers through a WAL of ours"),
    (
        "recover.fold:cut",
        "a WAL older than the log needs a power cut; replicas fold at each start",
    ),
    ("recover.fold:page", "as recover.fold:cut"),
    ("recover.replace:", "a replica replaces what is read"),
    ("replica_wal.", "a replica writes the WAL itself"),
];

/// Steps of no life of a replica, by their beginnings, and why.
const UNREACHED_BY_REPLICA: &[(&str, &str)] = &[
    (
        "files:quarantine",
        "at times: needs a file that was never captured",
    ),
    (
        "apply.keep_aside:rename",
        "needs a local file under a replicated name",
    ),
    ("capture.", "a primary captures"),
    ("commit:", "a primary commits"),
    ("drop:record", "a primary records that a file is gone"),
    ("log.prepare", "at times: when a log is synced often"),
    (
        "log.append:cut",
        "after a failed write only; the tests of the log cut there",
    ),
    (
        "log.open:cut",
        "a torn tail needs a power cut; the tests of the log cut there",
    ),
    ("log.open:keep", "as log.open:cut"),
    (
        "log.reopen",
        "after a failed sync only; the tests of the log cut there",
    ),
    (
        "log.quarantine:rename",
        "needs another history; the tests of the log cut there",
    ),
    (
        "ancestors:",
        "at times: at an upkeep, or when the log is reset",
    ),
    ("epochs:", "at times: at the first commit of an epoch"),
    ("damage.at_rest:", "at times: when a file is at rest"),
    (
        "damage.mend:",
        "needs a damaged page; the next check heals it again",
    ),
    ("lost.", "needs another history; it::lost cuts there"),
    (
        "permissions",
        "at times: pages of a file that was just removed are sent as private",
    ),
    (
        "store.name:",
        "needs a damaged name; the next start repeats the repair",
    ),
    (
        "store.sync_volume",
        "needs many databases; it::idle_databases dies there",
    ),
    (
        "store.discard",
        "removes a directory without data, after a failure",
    ),
    (
        "original.adopt:",
        "needs a data directory of LiteFS 0.5; the next start begins again",
    ),
    (
        "store.give_up",
        "needs a database that cannot be opened; it::recovery cuts there",
    ),
    (
        "store.removed:",
        "at times: it::removed cuts where a database is forgotten",
    ),
    (
        "log.rotate:remove",
        "after a failed write only; the tests of the log cut there",
    ),
    ("recover.journal:", "a replica has no journals"),
    (
        "replica_wal.prepare:build",
        "at times: when the replica builds the index of a WAL",
    ),
    (
        "replica_wal.restart",
        "at times: once a WAL is long while somebody has it open",
    ),
    (
        "replica_wal.replace:",
        "at times: when a page size changes while somebody reads; \
         a_replica_killed_while_a_page_size_changes_has_the_old_state_or_the_new cuts there",
    ),
    (
        "recover.replace:",
        "at times: as replica_wal.replace, after which it is done",
    ),
];

#[test]
#[ignore = "nightly"]
fn a_primary_killed_at_every_step_keeps_what_it_acknowledged() {
    litefs_testkit::require_mount!();
    let after = [
        ("log.open:remove", "log.seal:remove"),
        ("log.restart:remove", "log.restart:remove"),
        ("log.restart:sync_dir", "log.restart:rename"),
        ("log.restart:rename", "log.restart:rename"),
    ];
    Pair::start(Victim::Primary).die_everywhere(&after, UNREACHED_BY_PRIMARY);
}

#[test]
#[ignore = "nightly"]
fn a_replica_killed_at_every_step_becomes_the_same_and_shows_no_state_that_never_was() {
    litefs_testkit::require_mount!();
    let after = [
        ("log.open:remove", "log.seal:remove"),
        ("log.restart:remove", "log.restart:remove"),
        ("log.restart:rename", "log.restart:rename"),
        ("recover.heal:page", "apply:logged"),
        ("recover.heal:cut", "apply:logged"),
    ];
    Pair::start(Victim::Replica).die_everywhere(&after, UNREACHED_BY_REPLICA);
}

#[test]
fn every_crash_point_is_in_the_list_of_steps() {
    let mut files = [
        "formats",
        "common",
        "storage",
        "replication",
        "platform",
        "app",
    ]
    .map(|layer| Path::new(env!("CARGO_MANIFEST_DIR")).join(layer))
    .to_vec();
    while let Some(path) = files.pop() {
        if path.is_dir() {
            files.extend(
                fs::read_dir(path)
                    .unwrap()
                    .map(|entry| entry.unwrap().path()),
            );
            continue;
        }
        let is_test = path.components().any(|part| part.as_os_str() == "tests");
        let is_code = path.extension().is_some_and(|it| it == "rs");
        if is_test || !is_code || path.ancestors().any(|it| it.ends_with("formats/disk")) {
            continue;
        }
        let text = fs::read_to_string(&path).unwrap();
        for unlisted in ["crash_point(\"", ": Step = \""] {
            assert!(
                !text.contains(unlisted),
                "{}: declare the step with disk::steps!, so that it is killed at",
                path.display()
            );
        }
    }
    let all = litefs::steps();
    let distinct: BTreeSet<_> = all.iter().collect();
    assert_eq!(all.len(), distinct.len(), "two steps of one name");
}
