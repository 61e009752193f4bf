//! A client: a process of its own on a node, so that one that hangs in the kernel hangs nobody else.
//!
//! For each database one thread writes and one reads, with a connection that stays open as long as it works. Each operation is
//! two lines of JSON on the standard output (`history::Event`). The end of the standard input ends the client, well if all that it did
//! has come to an end.

use std::io::{Read as _, Write as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rusqlite::{Connection, ErrorCode};

use crate::cluster::PORT;
use crate::dice::Dice;
use crate::history::{Event, Op, Outcome, Seen, Step, now};
use crate::os;
use crate::workload::{self, Database, Failure, Workloads, turns};

/// How long threads have to end.
const LAST_WORDS: Duration = Duration::from_secs(20);
const REOPEN: Duration = Duration::from_millis(100);

/// What a client is told.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Args {
    #[arg(long)]
    pub(crate) node: usize,
    /// How often the node had a client before.
    #[arg(long)]
    pub(crate) incarnation: u64,
    /// Which of the programs of its node it is.
    #[arg(long)]
    pub(crate) program: u64,
    #[arg(long)]
    pub(crate) dir: PathBuf,
    #[arg(long)]
    pub(crate) workload: Workloads,
    #[arg(long)]
    pub(crate) seed: u64,
    /// Pause between two operations, on average.
    #[arg(long)]
    pub(crate) pace_ms: u64,
}

/// How many programs use the mount of a node at the same time.
pub(crate) const PROGRAMS: u64 = 2;

/// One thread.
struct Worker {
    args: Args,
    database: Database,
    process: String,
    number: u64,
    dice: Dice,
    busy: Duration,
    stop: Arc<AtomicBool>,
}

/// Has SQLite say on the standard error where it found a database damaged, and the like.
fn log_what_sqlite_says() {
    extern "C" fn say(_: *mut libc::c_void, code: libc::c_int, text: *const libc::c_char) {
        if code == rusqlite::ffi::SQLITE_CORRUPT || code == rusqlite::ffi::SQLITE_NOTADB {
            // SAFETY: SQLite gives a string that ends with a zero.
            let text = unsafe { std::ffi::CStr::from_ptr(text) };
            eprintln!("{} {code} {}", now(), text.to_string_lossy());
        }
    }
    // SAFETY: nothing of SQLite's runs yet; the arguments are those of this option.
    unsafe {
        let say: extern "C" fn(*mut libc::c_void, libc::c_int, *const libc::c_char) = say;
        let nothing = std::ptr::null_mut::<libc::c_void>();
        rusqlite::ffi::sqlite3_config(rusqlite::ffi::SQLITE_CONFIG_LOG, say, nothing);
    }
}

/// What the threads of a program do, with their numbers: to which database, and whether they write.
///
/// Locks exclude other programs, not other threads: so one program writes a database and another reads it, and the first database
/// in each journal mode is written by both.
fn tasks(args: &Args) -> Vec<(u64, (Database, bool))> {
    let databases = args.workload.databases();
    let mut tasks = Vec::new();
    for (number, database) in (0..).zip(&databases) {
        tasks.push((number % PROGRAMS, (*database, true)));
        if !database.workload.is_alone() {
            tasks.push(((number + 1) % PROGRAMS, (*database, false)));
        }
    }
    let shared = databases
        .into_iter()
        .filter(|d| d.workload.has_two_writers());
    for (number, database) in (0..).zip(shared.take(2)) {
        tasks.push(((number + 1) % PROGRAMS, (database, true)));
    }
    let numbered = (0..).zip(tasks);
    let mine = numbered.filter(|(_, (program, _))| *program == args.program);
    mine.map(|(number, (_, task))| (number, task)).collect()
}

/// Runs until the standard input ends, and ends the process.
pub(crate) fn run(args: &Args) -> ! {
    log_what_sqlite_says();
    let stop = Arc::new(AtomicBool::new(false));
    let mut threads = Vec::new();
    for (number, (database, writes)) in tasks(args) {
        let seed = args.seed ^ (args.node as u64) << 40 ^ args.incarnation << 20 ^ number;
        let mut dice = Dice::new(seed);
        let mut worker = Worker {
            process: format!("n{}.{}.{number}", args.node, args.incarnation),
            args: args.clone(),
            database,
            number,
            // Some give up soon, some wait for a failover.
            busy: Duration::from_millis(dice.one(&[200, 1000, 5000]).unwrap_or(1000)),
            dice,
            stop: stop.clone(),
        };
        let process = worker.process.clone();
        let thread = std::thread::spawn(move || match writes {
            true => worker.writes(),
            false => worker.reads(),
        });
        threads.push((process, thread));
    }
    for database in args.workload.databases() {
        if database.workload.is_followed() && args.program == 0 {
            crate::feed::follow(args.dir.clone(), database);
        }
    }
    let _ = std::io::stdin().read_to_end(&mut Vec::new());
    stop.store(true, Ordering::Release);
    let deadline = Instant::now() + LAST_WORDS;
    while !threads.iter().all(|(_, thread)| thread.is_finished()) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(10));
    }
    let mut is_well = true;
    for (process, thread) in threads {
        if !thread.is_finished() {
            eprintln!("{process} hangs: {LAST_WORDS:?} were not enough");
        }
        is_well &= thread.is_finished() && thread.join().is_ok();
    }
    std::process::exit(i32::from(!is_well));
}

impl Worker {
    fn writes(&mut self) {
        // The lock of a program that was killed: SQLite's `unix-dotfile` leaves it to people.
        let mut old_lock = (self.database.workload.is_alone())
            .then(|| self.args.dir.join(self.database.name() + ".lock"));
        let (mut connection, mut close_at) = (None, None);
        let high = ((self.args.node as u64 + 1) * 1000 + self.args.incarnation) * 100 + self.number;
        let mut id = i64::try_from(high * 1_000_000).unwrap_or(0);
        while !self.stop.load(Ordering::Acquire) {
            self.pause();
            if self.database.workload.is_alone() && !self.is_primary() {
                connection = None;
                continue;
            }
            // Not earlier, because the program may have started before the mount.
            if let Some(lock) = old_lock.take() {
                let _ = std::fs::remove_dir(lock);
            }
            if connection.is_none() {
                let keeps = self.database.workload.keeps_connections(&mut self.dice);
                close_at = keeps.map(|keeps| Instant::now() + keeps);
            }
            let Some(mut db) = self.connect(connection.take(), true) else {
                continue;
            };
            id += 1;
            let op = Op::Write(id);
            let mut steps = self.database.workload.writes(&db, id, &mut self.dice);
            self.say(op, &steps, None, &[], None);
            match workload::write(&mut db, self.database, id, &mut steps, &mut self.dice) {
                Ok(()) => {
                    self.say(op, &steps, Some(Outcome::Ok), &[], None);
                    self.database.workload.between(&db, &mut self.dice);
                    self.checkpoint(&db);
                    let is_kept = close_at.is_none_or(|at| Instant::now() < at);
                    connection = self.turns(db).filter(|_| is_kept);
                }
                Err(failure) => {
                    self.say(op, &steps, Some(failure.outcome), &[], Some(&failure.error));
                    // One that keeps its locks would keep others from theirs while it waits.
                    connection = keep(db, &failure.error).filter(|_| close_at.is_none());
                }
            }
        }
    }

    fn reads(&mut self) {
        let mut connection = None;
        while !self.stop.load(Ordering::Acquire) {
            self.pause();
            let Some(mut db) = self.connect(connection.take(), false) else {
                continue;
            };
            let mut steps = self.database.workload.reads(&mut self.dice);
            self.say(Op::Read, &steps, None, &[], None);
            match workload::read(&mut db, self.database, &mut steps) {
                Ok(seen) => {
                    self.say(Op::Read, &steps, Some(Outcome::Ok), &seen, None);
                    connection = Some(db);
                }
                Err(error) => {
                    self.say(Op::Read, &steps, Some(Outcome::Fail), &[], Some(&error));
                    connection = keep(db, &error);
                }
            }
            if self
                .database
                .workload
                .keeps_connections(&mut self.dice)
                .is_some()
            {
                // An open connection in WAL mode would keep such a writer from its lock for ever.
                connection = None;
                std::thread::sleep(REOPEN);
            }
        }
    }

    fn connect(&self, open: Option<Connection>, writes: bool) -> Option<Connection> {
        if open.is_some() {
            return open;
        }
        match workload::open(&self.args.dir, self.database, self.busy, writes) {
            Ok(db) => return Some(db),
            // Opening reads the schema: what is wrong with that is seen here first.
            Err(error) if workload::is_damage(&error) => {
                self.say(Op::Read, &[], None, &[], None);
                self.say(Op::Read, &[], Some(Outcome::Fail), &[], Some(&error));
            }
            Err(_) => {}
        }
        std::thread::sleep(REOPEN);
        None
    }

    /// Whether the node says that programs write here.
    fn is_primary(&self) -> bool {
        let answer = os::ask(PORT, "GET", "/v1/cluster", REOPEN);
        answer.is_ok_and(|(_, body)| body.replace(' ', "").contains("\"isPrimary\":true"))
    }

    /// Now and then, as programs do.
    fn checkpoint(&mut self, db: &Connection) {
        let ("wal", 0) = (self.database.journal, self.dice.below(150)) else {
            return;
        };
        let how = self
            .dice
            .one(&["PASSIVE", "RESTART", "TRUNCATE"])
            .unwrap_or("PASSIVE");
        // Its outcome is nothing that a client relies on.
        let _ = db.query_row(&format!("PRAGMA wal_checkpoint({how})"), [], |_| Ok(()));
    }

    /// Sets a few rows to earlier values, now and then. After a checkpoint the same bytes come to
    /// the same place of the WAL.
    fn turns(&mut self, db: Connection) -> Option<Connection> {
        if self.dice.below(3) > 0 {
            return Some(db);
        }
        for _ in 0..self.dice.between(2, 6) {
            if self.database.journal == "wal" && self.dice.below(2) == 0 {
                let _ = db.query_row("PRAGMA wal_checkpoint", [], |_| Ok(()));
            }
            let op = turns::next(&mut self.dice);
            self.say(op, &[], None, &[], None);
            match turns::take(&db, op) {
                Ok(()) => self.say(op, &[], Some(Outcome::Ok), &[], None),
                Err(error) => {
                    let Failure { outcome, error } = Failure::at_commit(error, self.database);
                    self.say(op, &[], Some(outcome), &[], Some(&error));
                    return keep(db, &error);
                }
            }
        }
        Some(db)
    }

    fn pause(&mut self) {
        let micros = self.dice.below(2000 * self.args.pace_ms.max(1));
        std::thread::sleep(Duration::from_micros(micros));
    }

    fn say(
        &self,
        op: Op,
        steps: &[Step],
        outcome: Option<Outcome>,
        seen: &[Seen],
        error: Option<&rusqlite::Error>,
    ) {
        let mut event = Event {
            time: now(),
            process: self.process.clone(),
            node: self.args.node,
            db: self.database.name(),
            op,
            steps: steps.to_vec(),
            level: None,
            outcome,
            seen: seen.first().copied(),
            error: error.map(workload::show),
        };
        let mut line = serde_json::to_string(&event).unwrap_or_default() + "\n";
        // The other file has the same rows, and a history of its own.
        if let (Some(twin), false) = (self.database.twin(), matches!(op, Op::Turn(..))) {
            event.db = twin;
            event.seen = seen.get(1).copied();
            event.process += "-twin";
            line += &(serde_json::to_string(&event).unwrap_or_default() + "\n");
        }
        // One write each, so that lines of threads do not mix. Nobody there to hear it: the suite has ended.
        if std::io::stdout().lock().write_all(line.as_bytes()).is_err() {
            std::process::exit(1);
        }
    }
}

/// A connection stays open over what passes; all else might be the connection's own trouble.
fn keep(db: Connection, error: &rusqlite::Error) -> Option<Connection> {
    let passes = matches!(
        error.sqlite_error_code(),
        Some(ErrorCode::DatabaseBusy | ErrorCode::DiskFull | ErrorCode::ReadOnly)
    );
    if !db.is_autocommit() && db.execute_batch("ROLLBACK").is_err() {
        return None;
    }
    passes.then_some(db)
}
