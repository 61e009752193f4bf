//! The program behind each proxy.
//!
//! | request | response |
//! |---|---|
//! | `GET /` | the version, the number of rows, and the newest row |
//! | `GET /login` | the same, and the cookie of a session |
//! | `POST /ID` | writes a row, and says the version that this made |
//! | `GET /error`, `POST /conflict` | an error that names the newest row. The POST reads it in a write transaction |
//! | `GET /stream`, `GET /socket` | each new row for two seconds, in chunks or in WebSocket messages |
//! | `GET /large` | 100 MB |
//! | `POST /shop/...` | see `shop::program` |
//! | `/pictures/...` | see `shop::pictures` |
//!
//! It has no code for litefs. Where a write fails, the answer's first word is the outcome, as SQLite's error tells it.

use std::io::{BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rusqlite::Connection;

use super::PROGRAM_PORT;
use super::wire::{Message, SERVED_BY, frame};
use crate::dice::Dice;
use crate::history::Step;
use crate::workload::{self, Database, Workloads, turns};

const BUSY: Duration = Duration::from_secs(2);
/// How long a stream lasts, and how often it looks for a new row.
const STREAM: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(10);
const PICTURES: &str = "/pictures/";
const FAILED: &str = "500 Internal Server Error";

/// What it is told.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Args {
    #[arg(long)]
    pub(crate) dir: PathBuf,
    /// The number of its node.
    #[arg(long)]
    pub(crate) node: usize,
    /// The database of which each tenant gets a copy.
    #[arg(long)]
    pub(crate) template: PathBuf,
}

struct Program {
    args: Args,
    database: Database,
    /// One at a time, so that none waits for another by polling.
    writer: Mutex<Option<Connection>>,
}

/// Serves until the standard input ends.
pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let workloads: Workloads = "http".parse().map_err(anyhow::Error::msg)?;
    let database = workloads.databases().into_iter().next();
    let program = Arc::new(Program {
        args: args.clone(),
        database: database.ok_or_else(|| anyhow::anyhow!("no database"))?,
        writer: Mutex::default(),
    });
    let listener = TcpListener::bind(("127.0.0.1", PROGRAM_PORT))?;
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let program = program.clone();
            std::thread::spawn(move || program.serve(&stream));
        }
    });
    let _ = std::io::Read::read_to_end(&mut std::io::stdin(), &mut Vec::new());
    std::process::exit(0);
}

impl Program {
    fn serve(&self, stream: &TcpStream) -> std::io::Result<()> {
        stream.set_nodelay(true)?;
        let mut from = BufReader::new(stream);
        let mut reader = None;
        while let Some(request) = Message::read(&mut from)? {
            let mut words = request.first.split(' ');
            let (status, answer) = match (words.next(), words.next()) {
                (_, Some(path)) if path.starts_with(PICTURES) => {
                    let (path, body) = (&path[PICTURES.len()..], request.body.as_bytes());
                    let served = super::shop::pictures::serve(&self.args.dir, path, body);
                    ("200 OK", served.map_err(|error| format!("info {error:#}")))
                }
                (Some("GET"), Some("/stream")) => return self.send_chunks(stream),
                (Some("GET"), Some("/large")) => return send_large(stream),
                (Some("GET"), Some("/socket")) => return self.send_messages(stream),
                (Some("GET"), Some("/error")) => (FAILED, self.newest_row("BEGIN")),
                (Some("GET"), _) => ("200 OK", self.read(&mut reader)),
                (Some("POST"), Some("/conflict")) => ("409 Conflict", self.conflict()),
                (Some("POST"), Some(path)) => ("200 OK", self.post(path)),
                _ => (FAILED, Err("fail no such request".into())),
            };
            let (status, body) = match answer {
                Ok(answer) => (status, answer),
                Err(error) => (FAILED, error),
            };
            let cookie = match request.first.starts_with("GET /login") {
                true => "Set-Cookie: PHPSESSID=1\r\n",
                false => "",
            };
            let mut to = stream;
            write!(
                to,
                "HTTP/1.1 {status}\r\n{cookie}{SERVED_BY}: n{}\r\nContent-Length: {}\r\n\r\n{body}",
                self.args.node,
                body.len()
            )?;
        }
        Ok(())
    }

    fn open(&self) -> rusqlite::Result<Connection> {
        workload::open(&self.args.dir, self.database, BUSY, true)
    }

    /// Names the newest row, in a transaction that starts with `begin` and changes nothing.
    fn newest_row(&self, begin: &str) -> Result<String, String> {
        let look = |db: Connection| db.execute_batch(begin).and_then(|()| newest_row(&db));
        (self.open().and_then(look)).map_err(|error| format!("fail {}", workload::show(&error)))
    }

    fn conflict(&self) -> Result<String, String> {
        let _turn = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        self.newest_row("BEGIN IMMEDIATE")
    }

    fn send_chunks(&self, mut to: &TcpStream) -> std::io::Result<()> {
        to.write_all(
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n",
        )?;
        self.watch(|row| to.write_all(format!("{:x}\r\n{row}\r\n", row.len()).as_bytes()))?;
        to.write_all(b"0\r\n\r\n")
    }

    fn send_messages(&self, mut to: &TcpStream) -> std::io::Result<()> {
        let head = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket";
        to.write_all(format!("{head}\r\n\r\n").as_bytes())?;
        self.watch(|row| to.write_all(&frame(row)))
    }

    /// Sends the newest row whenever it changes, until the time of a stream is over.
    fn watch(&self, mut send: impl FnMut(&str) -> std::io::Result<()>) -> std::io::Result<()> {
        let db = self.open().map_err(std::io::Error::other)?;
        let (began, mut sent) = (Instant::now(), String::new());
        while began.elapsed() < STREAM {
            let row = newest_row(&db).map_err(std::io::Error::other)?;
            if row != sent {
                send(&row)?;
                sent = row;
            }
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    fn read(&self, connection: &mut Option<Connection>) -> Result<String, String> {
        // A connection from before a restart of litefs says an error once; the next is as good as new.
        let is_old = connection.is_some();
        match self.look(connection) {
            Err(_) if is_old => self.look(connection),
            looked => looked,
        }
        .map_err(|error| format!("fail {}", workload::show(&error)))
    }

    /// Reads over a connection, which is there afterwards if that went well.
    fn look(&self, connection: &mut Option<Connection>) -> rusqlite::Result<String> {
        let mut db = connection.take().map_or_else(|| self.open(), Ok)?;
        let mut steps = self.database.workload.reads(&mut Dice::new(0));
        let seen = workload::read(&mut db, self.database, &mut steps)?;
        *connection = Some(db);
        let seen = seen
            .iter()
            .map(|seen| format!(" {} {}", seen.rows, seen.latest));
        Ok(version(&steps).to_string() + &seen.collect::<String>())
    }

    fn post(&self, path: &str) -> Result<String, String> {
        let Some(path) = path.strip_prefix("/shop/") else {
            return self.write(path);
        };
        let served = super::shop::program::serve(&self.args.dir, &self.args.template, path);
        served.map_err(|error| format!("info {error:#}"))
    }

    fn write(&self, path: &str) -> Result<String, String> {
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let Some(Ok(id)) = path.strip_prefix('/').map(str::parse::<i64>) else {
            return Err("fail no such row".into());
        };
        let asked = Instant::now();
        let mut connection = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        // On slow disks the queue would outgrow the clients' patience, and none would succeed.
        if asked.elapsed() > BUSY {
            return Err("fail the program is busy".into());
        }
        let fail = |error: rusqlite::Error| format!("fail {}", workload::show(&error));
        let mut db = connection
            .take()
            .map_or_else(|| self.open(), Ok)
            .map_err(fail)?;
        let mut dice = Dice::new(id.unsigned_abs());
        // Programs do more than one transaction for a request. If this one is refused, the row is
        // not written.
        if dice.below(2) == 0 && query != "alone" {
            let _ = db.query_row("PRAGMA wal_checkpoint", [], |_| Ok(()));
            turns::take(&db, turns::next(&mut dice)).map_err(fail)?;
        }
        let mut steps = self.database.workload.writes(&db, id, &mut dice);
        match workload::write(&mut db, self.database, id, &mut steps, &mut dice) {
            Ok(()) => {
                *connection = Some(db);
                Ok(version(&steps).to_string())
            }
            Err(failure) => {
                // The next write gets a connection of its own.
                let outcome = format!("{:?}", failure.outcome).to_lowercase();
                Err(format!("{outcome} {}", workload::show(&failure.error)))
            }
        }
    }
}

fn send_large(mut to: &TcpStream) -> std::io::Result<()> {
    static PIECE: [u8; 10_000] = [b'x'; 10_000];
    to.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 100000000\r\nConnection: close\r\n\r\n")?;
    (0..10_000).try_for_each(|_| to.write_all(&PIECE))
}

fn newest_row(db: &Connection) -> rusqlite::Result<String> {
    let id: i64 = db.query_row("SELECT id FROM latest", [], |row| row.get(0))?;
    Ok(format!("row {id}\n"))
}

fn version(steps: &[Step]) -> i64 {
    let found = steps.iter().find_map(|step| match step {
        Step::Version(version) => *version,
        _ => None,
    });
    found.unwrap_or(-1)
}
