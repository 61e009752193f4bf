//! Clients of the proxy: each has a level and a token, and goes to another node every few requests.
//!
//! Half of them carry the token as a cookie, half in the header. Further clients name no level and
//! carry nothing, as curl does. They count as `session`, and so must read their own writes.
//!
//! While they work, the stream of ranges to one node after the other is late, so that nodes differ.
//! The network between clients and nodes is never broken.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use litefs_wan::Namespace;

use super::PROXY_PORT;
use super::wire::{Message, SERVED_BY};
use crate::cluster::{Events, Front};
use crate::dice::Dice;
use crate::history::{Event, Level, Op, Outcome, Seen, Step, now};
use crate::relay::Delays;

const LEVELS: [Level; 4] = [
    Level::Eventual,
    Level::Session,
    Level::Bounded,
    Level::Strong,
];
/// Clients of each level.
const EACH: u64 = 4;
/// The clients with a level come first. Those that carry nothing follow, and then the newcomers.
const LEVELED_COUNT: u64 = EACH * LEVELS.len() as u64;
const CLIENT_COUNT: u64 = LEVELED_COUNT + EACH;
/// Longer than the proxy waits for anything.
const PATIENCE: Duration = Duration::from_secs(6);
/// One of so many requests writes.
const WRITES: u64 = 10;
/// The proxy's cookie that names the replica of a session.
const HOME: &str = "__litefs_node";
const NEWCOMER_PACE: Duration = Duration::from_millis(150);

/// All clients of a run.
#[derive(Debug)]
pub(crate) struct Sessions {
    stop: Arc<AtomicBool>,
    threads: Vec<std::thread::JoinHandle<()>>,
}

/// What all clients know.
#[derive(Clone)]
pub(crate) struct Setup {
    pub(crate) addresses: Front,
    pub(crate) node_count: usize,
    /// Whether each node runs the release before.
    pub(crate) runs_other: Vec<Arc<AtomicBool>>,
    pub(crate) db: String,
    pub(crate) seed: u64,
    pub(crate) pace_ms: u64,
    /// The run measures the gaps in writes, and counts transactions by their rows.
    pub(crate) is_measured: bool,
    /// Half of the writes belong to sessions that began on the client's node, and run there.
    pub(crate) writes_at_home: bool,
    pub(crate) events: Events,
}

struct Client {
    setup: Setup,
    stop: Arc<AtomicBool>,
    level: Level,
    name: String,
    number: u64,
    dice: Dice,
    open: HashMap<usize, BufReader<TcpStream>>,
    node: usize,
    token: Option<String>,
    cookies: BTreeMap<String, String>,
    carries: Carries,
}

/// Where a client keeps its token.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Carries {
    Cookie,
    Header,
    Nothing,
}

/// How a request went wrong.
enum Lost {
    /// Nobody got it.
    Unsent(io::Error),
    /// Perhaps somebody did.
    Sent(io::Error),
}

impl Setup {
    /// Connects to the proxy of a node.
    pub(super) fn connect(&self, node: usize) -> io::Result<BufReader<TcpStream>> {
        let front = self.addresses.lock();
        let address = front.map(|all| format!("{}:{PROXY_PORT}", all[node]));
        let address = address.map_err(|_| io::Error::other("the suite has panicked"))?;
        let address: SocketAddr = address.parse().map_err(io::Error::other)?;
        let stream = TcpStream::connect_timeout(&address, Duration::from_secs(1))?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.set_nodelay(true)?;
        Ok(BufReader::new(stream))
    }
}

impl Sessions {
    /// Begins, in the network that all nodes are on.
    pub(crate) fn start(setup: &Setup, net: &Namespace, delays: Arc<Delays>) -> Sessions {
        let stop = Arc::new(AtomicBool::new(false));
        let mut threads = Vec::new();
        for number in 0..CLIENT_COUNT {
            let mut client = Client::new(setup, &stop, number);
            threads.push(net.spawn(move || client.run()));
        }
        if setup.is_measured {
            let (setup, stop) = (setup.clone(), stop.clone());
            threads.push(net.spawn(move || send_newcomers(&setup, &stop)));
        }
        let (ask, nodes) = (stop.clone(), setup.node_count);
        let mut dice = Dice::new(setup.seed ^ 0xde1a);
        threads.push(std::thread::spawn(move || {
            while !ask.load(Ordering::Acquire) {
                let late = usize::try_from(dice.below(nodes as u64)).unwrap_or(0);
                delays.set_stream(late, Duration::from_millis(dice.between(20, 400)));
                std::thread::sleep(Duration::from_millis(dice.between(300, 2000)));
                delays.set_stream(late, Duration::ZERO);
            }
        }));
        Sessions { stop, threads }
    }

    /// Ends all, each once it has its answer.
    pub(crate) fn stop(self) {
        self.stop.store(true, Ordering::Release);
        for thread in self.threads {
            let _ = thread.join();
        }
    }
}

/// Sends a new client with one write to each node in turn, while no write succeeds. All regular
/// clients may be waiting for a dead node, and would notice the next primary late.
fn send_newcomers(setup: &Setup, stop: &Arc<AtomicBool>) {
    let has_written = |since| {
        setup.events.lock().is_ok_and(|events| {
            let mut recent = events.iter().rev().take_while(|event| event.time > since);
            recent.any(|it| it.outcome == Some(Outcome::Ok) && it.op != Op::Read)
        })
    };
    let turns = (CLIENT_COUNT..).zip((0..setup.node_count).cycle());
    std::thread::scope(|scope| {
        for (number, node) in turns.take_while(|_| !stop.load(Ordering::Acquire)) {
            let since = now();
            std::thread::sleep(NEWCOMER_PACE);
            if !has_written(since) {
                let mut client = Client {
                    node,
                    ..Client::new(setup, stop, number)
                };
                scope.spawn(move || client.perform(Op::Write(client.first_id())));
            }
        }
    });
}

/// Logs in, and returns the header of the new session. The proxy knows no page with this query, so
/// it leaves the login on its own node.
fn begin_session(connection: &mut BufReader<TcpStream>, id: i64) -> io::Result<String> {
    let request = format!("GET /login?{id} HTTP/1.1\r\nHost: app\r\n\r\n");
    connection.get_ref().write_all(request.as_bytes())?;
    let answer = Message::read(connection)?.filter(|it| it.header("connection") != Some("close"));
    let headers = answer.ok_or(io::ErrorKind::UnexpectedEof)?.headers;
    let cookies = headers.iter().filter(|(name, _)| name == "set-cookie");
    let mut pairs = cookies.filter_map(|(_, cookie)| cookie.split(';').next());
    let home = pairs.find(|pair| pair.starts_with(HOME));
    Ok(home.map_or_else(String::new, |home| {
        format!("Cookie: PHPSESSID=1; {home}\r\n")
    }))
}

impl Client {
    fn new(setup: &Setup, stop: &Arc<AtomicBool>, number: u64) -> Client {
        let mut dice = Dice::new(setup.seed ^ (number + 1) << 32);
        let level = LEVELS[usize::try_from(number).unwrap_or(0) % LEVELS.len()];
        let (level, carries) = match number {
            LEVELED_COUNT..CLIENT_COUNT => (Level::Session, Carries::Nothing),
            _ if (number / LEVELS.len() as u64).is_multiple_of(2) => (level, Carries::Cookie),
            _ => (level, Carries::Header),
        };
        Client {
            setup: setup.clone(),
            stop: stop.clone(),
            level,
            name: format!("c{number}"),
            number,
            node: usize::try_from(dice.below(setup.node_count as u64)).unwrap_or(0),
            dice,
            open: HashMap::new(),
            token: None,
            cookies: BTreeMap::new(),
            carries,
        }
    }

    fn first_id(&self) -> i64 {
        i64::try_from((self.number + 1) * 1_000_000_000).unwrap_or(0)
    }

    fn perform(&mut self, op: Op) -> Outcome {
        if self.carries == Carries::Nothing {
            // 0.6.0 promises nothing to a read without a token.
            self.level = match self.setup.runs_other[self.node].load(Ordering::Acquire) {
                true => Level::Eventual,
                false => Level::Session,
            };
        }
        self.say(op, None, &[], None);
        let (outcome, said, error) = self.judge(op);
        self.say(op, Some(outcome), &said, error);
        outcome
    }

    fn run(&mut self) {
        let mut id = self.first_id();
        while !self.stop.load(Ordering::Acquire) {
            let pause = self.dice.below(2000 * self.setup.pace_ms);
            std::thread::sleep(Duration::from_micros(pause));
            if self.dice.below(4) == 0 {
                self.hop();
            }
            let op = match self.dice.below(WRITES) {
                0 => {
                    id += 1;
                    Op::Write(id)
                }
                _ => Op::Read,
            };
            if self.perform(op) != Outcome::Ok {
                self.hop();
                std::thread::sleep(Duration::from_millis(5));
            }
        }
    }

    fn hop(&mut self) {
        self.node = usize::try_from(self.dice.below(self.setup.node_count as u64)).unwrap_or(0);
    }

    /// Asks, and says what is known of it: the numbers that the program says, or why there are none.
    fn judge(&mut self, op: Op) -> (Outcome, Vec<i64>, Option<String>) {
        // What only reads has not changed anything, whatever became of it.
        let unknown = if op == Op::Read {
            Outcome::Fail
        } else {
            Outcome::Info
        };
        match self.ask(op) {
            Ok(answer) => match (answer.status(), answer.body.split(' ').next()) {
                (200, _) => {
                    self.follow_detour(op, &answer);
                    let numbers = answer.body.split(' ').map_while(|word| word.parse().ok());
                    (Outcome::Ok, numbers.collect(), None)
                }
                (503, _) | (500, Some("fail")) => (Outcome::Fail, Vec::new(), Some(answer.body)),
                _ => (
                    unknown,
                    Vec::new(),
                    Some(format!("{} {}", answer.first, answer.body)),
                ),
            },
            Err(Lost::Unsent(error)) => (Outcome::Fail, Vec::new(), Some(error.to_string())),
            Err(Lost::Sent(error)) => (unknown, Vec::new(), Some(error.to_string())),
        }
    }

    /// Moves to the node that has served a read at `eventual`, which the checker `monotonic` takes
    /// for that node's state. The primary serves the page until it has shown that it only reads.
    fn follow_detour(&mut self, op: Op, answer: &Message) {
        let name = answer.header(SERVED_BY);
        let node = name.and_then(|name| name.strip_prefix('n')?.parse().ok());
        if op == Op::Read && self.level == Level::Eventual {
            self.node = node.unwrap_or(self.node);
        }
    }

    fn ask(&mut self, op: Op) -> Result<Message, Lost> {
        let mut connection = match self.open.remove(&self.node) {
            Some(connection) => connection,
            None => self.setup.connect(self.node).map_err(Lost::Unsent)?,
        };
        let session = match op {
            Op::Write(id) if self.setup.writes_at_home && id % 2 == 0 => {
                begin_session(&mut connection, id).map_err(Lost::Unsent)?
            }
            _ => String::new(),
        };
        let head = match op {
            Op::Write(id) if self.setup.is_measured => format!("POST /{id}?alone"),
            Op::Write(id) => format!("POST /{id}"),
            Op::Turn(..) | Op::Read => "GET /".to_owned(),
        };
        let level = match self.level {
            Level::Eventual => "eventual",
            Level::Session => "session",
            Level::Bounded => "bounded=500ms",
            Level::Strong => "strong",
        };
        let level = match self.carries {
            Carries::Nothing => String::new(),
            _ => format!("Litefs-Consistency: {level}\r\n"),
        };
        let token = match &self.token {
            Some(token) => format!("Litefs-Position: {token}\r\n"),
            None if self.cookies.is_empty() => String::new(),
            None => {
                let cookies = self.cookies.iter();
                let pairs: Vec<String> = cookies.map(|(k, v)| format!("{k}={v}")).collect();
                format!("Cookie: {}\r\n", pairs.join("; "))
            }
        };
        let request = format!(
            "{head} HTTP/1.1\r\nHost: app\r\n{level}{token}{session}Content-Length: 0\r\n\r\n"
        );
        connection
            .get_ref()
            .write_all(request.as_bytes())
            .map_err(Lost::Sent)?;
        let answer = Message::read(&mut connection).map_err(Lost::Sent)?;
        let answer = answer.ok_or_else(|| Lost::Sent(io::ErrorKind::UnexpectedEof.into()))?;
        self.remember(&answer);
        if answer.header("connection") != Some("close") {
            self.open.insert(self.node, connection);
        }
        Ok(answer)
    }

    /// Does what browsers do with cookies, and what docs/develop/proxy.md says of the header.
    fn remember(&mut self, answer: &Message) {
        if self.carries == Carries::Nothing {
            return;
        }
        if self.carries == Carries::Header {
            if let Some(new) = answer.header("litefs-position") {
                self.token = Some(new.to_owned());
            }
            return;
        }
        for (_, cookie) in answer.headers.iter().filter(|(k, _)| k == "set-cookie") {
            let pair = cookie.split(';').next().unwrap_or_default();
            match pair.split_once('=') {
                Some((HOME, _)) => {}
                Some((name, "")) => drop(self.cookies.remove(name)),
                Some((name, value)) => drop(self.cookies.insert(name.to_owned(), value.to_owned())),
                None => {}
            }
        }
    }

    fn say(&self, op: Op, outcome: Option<Outcome>, said: &[i64], error: Option<String>) {
        let seen = match *said {
            [_, rows, latest] => Some(Seen {
                rows,
                rows_again: rows,
                sum: None,
                latest,
            }),
            _ => None,
        };
        let event = Event {
            time: now(),
            process: self.name.clone(),
            node: self.node,
            db: self.setup.db.clone(),
            op,
            steps: (said.iter().take(1))
                .map(|version| Step::Version(Some(*version)))
                .collect(),
            level: Some(self.level),
            outcome,
            seen,
            error,
        };
        if let Ok(mut events) = self.setup.events.lock() {
            events.push(event);
        }
    }
}
