//! Takes the marks for which the output of programs waits (`db::gating`).
//!
//! INV-GATE-5: a mark covers every commit that a program could see when the mark was asked for. It
//! is taken only after a capture that began later and that left nothing out. That includes
//! databases which a program has just copied, renamed or emptied.
//!
//! One capture serves all requests that have asked meanwhile.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::Thread;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use litefs_base::chain;
use litefs_base::complaint::is_news;
use litefs_base::output::{Confirming, Marking};
use litefs_base::timeouts::snapshot_time;
use litefs_db::gating::Mark;
use litefs_db::{Db, LoggedDb, NodeContext};
use litefs_mount::watcher::Watcher;
use litefs_store::Store;
use litefs_stream::parker::Parker;

/// The pause before a capture is repeated that could not find all commits.
const RETRY: Duration = Duration::from_millis(1);
/// How often a capture that cannot finish asks the watcher to check its databases.
const REMIND: Duration = Duration::from_millis(250);
/// How long a capture waits at most for the confirmation of the one before. Each range costs every
/// voter a sync, so busy programs get fewer and larger ones. A lone client never waits.
const GATHER: Duration = Duration::from_millis(2);
/// How long the thread waits for the next request before it ends.
const LINGER: Duration = Duration::from_secs(10);
/// With more databases in use, even the check for new commits is left to the thread.
const FEW: usize = 4;

/// The requests that wait for a capture.
pub struct Marks {
    node: Arc<NodeContext>,
    store: Arc<Store>,
    watcher: Arc<Watcher>,
    /// A leaf lock.
    asked: Mutex<Asked>,
}

#[derive(Default)]
struct Asked {
    waiting: Vec<oneshot::Sender<Mark>>,
    /// The thread that captures, while it runs.
    thread: Option<Thread>,
}

fn confirming(mark: Option<Mark>) -> Confirming {
    Box::pin(async move {
        match mark {
            Some(mark) => mark.confirmed().await,
            None => false,
        }
    })
}

impl Marks {
    pub fn new(node: Arc<NodeContext>, store: Arc<Store>, watcher: Arc<Watcher>) -> Arc<Marks> {
        let asked = Mutex::default();
        Arc::new(Marks {
            node,
            store,
            watcher,
            asked,
        })
    }

    /// Begins to take a mark. Returns nothing if all that programs can have seen is confirmed.
    pub fn take(self: &Arc<Self>) -> Option<Marking> {
        self.take_as(confirming)
    }

    /// The same with another use for the mark. `wait` gets `None` if no mark can be taken.
    pub(super) fn take_as<T: Send + 'static>(
        self: &Arc<Self>,
        wait: impl FnOnce(Option<Mark>) -> T + Send + 'static,
    ) -> Option<BoxFuture<'static, T>> {
        // Ask this first. A file leaves that list only once the checks below can see it.
        let has_new_files = self.watcher.has_written();
        if !has_new_files && !self.node.gates().is_any_on() {
            return None;
        }
        if !has_new_files && self.is_all_captured() {
            let mark = Some(self.node.gates().mark()).filter(|mark| !mark.is_clear())?;
            return Some(Box::pin(std::future::ready(wait(Some(mark)))));
        }
        let (sender, marked) = oneshot::channel();
        let mut asked = self.asked.lock();
        if asked.thread.is_none() {
            let (this, runtime) = (self.clone(), Handle::current());
            let thread = std::thread::Builder::new().name("marks".into());
            let started = thread.spawn(move || this.serve(&runtime));
            asked.thread = started.ok().map(|it| it.thread().clone());
        }
        // Without a thread the request fails.
        if let Some(thread) = asked.thread.clone() {
            asked.waiting.push(sender);
            drop(asked);
            thread.unpark();
        }
        Some(Box::pin(marked.map(|mark| wait(mark.ok()))))
    }

    /// Returns whether a quick check shows that no capture is needed.
    fn is_all_captured(&self) -> bool {
        // The check takes system calls, and a request that waits has just failed it.
        if !self.asked.lock().waiting.is_empty() {
            return false;
        }
        let written = self.written();
        written.len() <= FEW && written.iter().all(|db| db.primary().has_no_news())
    }

    /// Returns the gated databases that may have commits which are not captured.
    fn written(&self) -> Vec<Arc<Db>> {
        if !self.node.gates().is_any_writable() {
            return Vec::new();
        }
        let mut dbs = self.watcher.in_use(&self.store);
        dbs.retain(|db| db.is_writable() && db.gate().is_in_marks() && !db.status().is_untouched());
        dbs
    }

    /// Returns the time for a snapshot of the largest gated database that may be unconfirmed.
    pub fn snapshot_time(&self) -> Duration {
        let is_open = |db: &&Arc<Db>| {
            db.gate().is_ahead() || !db.status().is_untouched() && !db.primary().has_no_news()
        };
        let covered = self.store.matching(|db| db.gate().is_in_marks());
        let lens = (covered.iter().filter(is_open)).map(|db| db.history().base_and_len().1);
        snapshot_time(lens.max().unwrap_or(0))
    }

    fn serve(&self, runtime: &Handle) {
        let (parker, mut last) = (Parker::of_this_thread(), None::<(Instant, Mark)>);
        while self.await_request() {
            if let Some((at, mark)) = last.take() {
                parker.wait(at + GATHER, mark.confirmed());
            }
            let mut waiting = std::mem::take(&mut self.asked.lock().waiting);
            let Ok(mark) = catch_unwind(AssertUnwindSafe(|| self.mark_for(&mut waiting))) else {
                continue;
            };
            last = Some((Instant::now(), mark.clone()));
            let is_alone = waiting.len() == 1;
            let tell = move || waiting.into_iter().for_each(|it| _ = it.send(mark.clone()));
            match is_alone {
                true => tell(),
                // From this thread, each request would cost the wake-up of a worker.
                false => drop(runtime.spawn(async { tell() })),
            }
        }
    }

    /// Returns `false` if the thread is to end, because no request has come for a while.
    fn await_request(&self) -> bool {
        let until = Instant::now() + LINGER;
        loop {
            let mut asked = self.asked.lock();
            if !asked.waiting.is_empty() {
                return true;
            }
            let Some(left) = until.checked_duration_since(Instant::now()) else {
                asked.thread = None;
                return false;
            };
            drop(asked);
            std::thread::park_timeout(left);
        }
    }

    /// Captures, and returns the mark for those requests that still wait. Blocks.
    fn mark_for(&self, waiting: &mut Vec<oneshot::Sender<Mark>>) -> Mark {
        loop {
            let role = self.node.role.now();
            self.capture_for(waiting);
            // A new file that was read-only for its capture may have become writable since.
            if self.node.role.now() == role {
                return self.node.gates().mark();
            }
        }
    }

    /// Captures until nothing is left out, or no request waits any more.
    fn capture_for(&self, waiting: &mut Vec<oneshot::Sender<Mark>>) {
        let began = Instant::now();
        let mut until = |is_done: &mut dyn FnMut() -> bool| {
            while !is_done() {
                // Each request gives up at its own deadline.
                waiting.retain(|sender| !sender.is_closed());
                if waiting.is_empty() {
                    break;
                }
                #[expect(clippy::disallowed_methods, reason = "backs off after a failure")]
                std::thread::sleep(RETRY);
            }
        };
        until(&mut || self.watcher.adopt_written(&self.store));
        let (mut left, mut reminded) = (self.written(), began);
        until(&mut || {
            left.retain(|db| !capture(db, began));
            // Some scans are left to the watcher, which may have no other reason to look.
            if reminded.elapsed() >= REMIND {
                reminded = Instant::now();
                for db in &left {
                    self.watcher.look_at(&db.paths().relative);
                }
            }
            left.is_empty()
        });
        // This forgets the new files that are captured now. It also finds those that are not,
        // because the node has lost its role meanwhile.
        until(&mut || self.watcher.adopt_written(&self.store));
    }
}

/// Returns whether all commits that programs could see at `asked` are captured.
fn capture(db: &Db, asked: Instant) -> bool {
    db.primary().capture_visible(asked).unwrap_or_else(|error| {
        let error = chain(&error);
        if is_news(format_args!("mark {}", db.name()), &error) {
            tracing::error!(db = %db.name(), error, "cannot capture, so responses are held");
        }
        false
    })
}
