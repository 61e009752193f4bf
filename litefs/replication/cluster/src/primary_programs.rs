//! Ties programs to the node's role. Every program finishes its writing requests before a handoff;
//! `exec` entries with `if-primary` also start and end with the role.
//!
//! ```text
//! handoff:   hold new requests ─▶ finish running ones ─▶ end the program ─▶ revoke writes
//! failover:  revoke writes ─▶ end the program
//! ```
//! Background entries beside a web server end before requests are held, so the site goes on.
//! [`Pace`] says how long the requests and the programs get.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::future::OptionFuture;
use tokio::sync::{Mutex, MutexGuard, Notify, watch};

use super::ports::Ports;
use litefs_base::output::InFlight;
use litefs_base::timeouts::{HANDOFF_GRACE, LONG_HOLD, RUNNING_REQUESTS};
use litefs_base::wait::{RECHECK, Wait};
use litefs_config::Resolved;

/// How long the program gets to exit after this node stops being the primary. The next primary may
/// already be running its own copy of the program.
const GRACE_WITHOUT_ROLE: Duration = Duration::from_secs(1);
/// A program without `if-primary` gets requests again if it takes longer than this to end.
const ENDING: Duration = Duration::from_secs(1);

/// How long a handoff waits for local pages. All writes wait meanwhile.
const RUNNING_PAGES: Duration = Duration::from_millis(500);
/// The part of the platform's time for a stop that the handoff and the web server get.
const AFTER_JOBS: Duration = Duration::from_secs(15);
/// How long a move that nobody has asked for waits for a job. No further job begins meanwhile.
const LONG_JOB: Duration = Duration::from_secs(300);

/// The port through which the role reaches the processes of those entries.
pub trait Processes: Send + Sync {
    /// Lets them start.
    fn start(&self);
    /// Ends them: TERM, and KILL after `grace`. Blocks until they are gone.
    fn end(&self, grace: Duration);
    /// Ends only the workers, in the same way.
    fn pause_workers(&self, grace: Duration) -> PausedWorkers;
    /// Asks the workers to end, and kills none. Does not block.
    fn spare_workers(&self) -> PausedWorkers;
    /// Returns whether a worker that was asked to end still runs.
    fn has_ending_workers(&self) -> bool;
}

/// How long a handoff waits for the work of the programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    /// A command waits for the result, or the node is ill or stops. The limits are short.
    Brisk,
    /// The programs get `deploy.stop-timeout`. So do writing requests that need the role.
    Patient,
    /// The same, and no writing request may outlast the handoff.
    BeforeMigration,
}

/// The writing requests that run.
#[derive(Default)]
struct Writes {
    /// Each has a receiver of the channel that was here at its start.
    newest: watch::Sender<()>,
    /// The former channels, each with the moment when the time of its requests is up.
    awaited: Vec<(watch::Sender<()>, Instant)>,
}

/// The workers start again when this is dropped.
pub type PausedWorkers = Box<dyn Send + Sync>;

/// Holds requests, and starts and ends those entries.
pub struct PrimaryPrograms {
    has_entries: bool,
    /// Whether the program behind the proxy is one of them.
    is_primary_only: bool,
    processes: OnceLock<Arc<dyn Processes>>,
    /// The epoch in which they run. A handoff holds this lock.
    running_in: Mutex<Option<u64>>,
    /// Whether the proxy holds new requests. Each request in the program has a receiver.
    holds_requests: watch::Sender<bool>,
    /// The node falls asleep, and holds them until its end.
    is_closed: AtomicBool,
    handoff_ended: Notify,
    /// The platform's time for a stop, and no less than [`HANDOFF_GRACE`].
    grace: Duration,
    /// With the section `deploy`: a writing request fails if the role moves beneath it.
    writes_need_role: bool,
    /// A leaf lock.
    writes: parking_lot::Mutex<Writes>,
    /// Each local page of the primary has a receiver of the channel that was here at its start.
    pages: parking_lot::Mutex<watch::Sender<()>>,
    /// Announces that the program is about to end.
    pub news: watch::Sender<()>,
}

/// Keeps the programs from starting again until a handoff has succeeded or failed.
pub(crate) struct Stopped<'a> {
    programs: &'a PrimaryPrograms,
    running_in: MutexGuard<'a, Option<u64>>,
}

impl Drop for Stopped<'_> {
    fn drop(&mut self) {
        self.programs.holds_requests.send_replace(false);
        self.programs.handoff_ended.notify_one();
    }
}

impl PrimaryPrograms {
    pub fn new(config: &Resolved) -> Arc<PrimaryPrograms> {
        let (commands, deploy) = (&config.exec, config.lease.election.deploy.as_ref());
        let stop_timeout = deploy.map_or(Duration::ZERO, |it| it.stop_timeout);
        Arc::new(PrimaryPrograms {
            has_entries: commands.iter().any(|command| command.if_primary),
            is_primary_only: commands.last().is_some_and(|command| command.if_primary),
            processes: OnceLock::new(),
            running_in: Mutex::default(),
            holds_requests: watch::Sender::new(false),
            is_closed: AtomicBool::new(false),
            handoff_ended: Notify::new(),
            grace: HANDOFF_GRACE.max(stop_timeout),
            writes_need_role: deploy.is_some() && !config.write_forwarding.is_on(),
            writes: <_>::default(),
            pages: <_>::default(),
            news: <_>::default(),
        })
    }

    /// Follows the role. A program never runs on into another epoch: its memory would be outdated.
    pub async fn follow(&self, processes: Arc<dyn Processes>, ports: &Ports) -> Infallible {
        let _ = self.processes.set(processes.clone());
        let (mut role, mut rights) = (ports.primary.subscribe(), ports.admission().changes());
        loop {
            let mut running_in = self.running_in.lock().await;
            let here_in = role.borrow_and_update().here_in;
            let epoch = here_in
                .filter(|_| self.has_entries && ports.admission().rights().may_run_as_primary);
            if running_in.take_if(|old| Some(*old) != epoch).is_some() {
                self.holds_requests.send_replace(self.is_primary_only);
                self.end(GRACE_WITHOUT_ROLE).await;
                self.holds_requests.send_replace(false);
                continue;
            }
            if epoch != *running_in
                && let Some(files) = ports.node.placed_files()
            {
                // A panic is in the log.
                let _ = tokio::task::spawn_blocking(move || files.await_open_files()).await;
                if role.has_changed().unwrap_or(false) || rights.has_changed().unwrap_or(false) {
                    rights.mark_unchanged();
                    continue;
                }
            }
            if epoch.is_some() {
                processes.start();
            }
            *running_in = epoch;
            drop(running_in);
            tokio::select! {
                Ok(()) = role.changed() => {}
                Ok(()) = rights.changed() => {}
                () = self.handoff_ended.notified() => {}
            }
        }
    }

    /// Ends the programs while they can still write.
    pub(crate) async fn stop_for_handoff(&self, pace: Pace, ports: &Ports) -> Stopped<'_> {
        // Made first: a caller that gives up must leave the programs free to start again.
        let mut stopped = Stopped {
            programs: self,
            running_in: self.running_in.lock().await,
        };
        let (has_run, mut role) = (
            stopped.running_in.take().is_some(),
            ports.primary.subscribe(),
        );
        let is_lost = async { role.wait_for(|known| known.here_in.is_none()).await.is_ok() };
        tokio::select! {
            () = self.wind_down(pace, has_run) => {}
            // `follow` waits for the lock, and the next primary starts its own programs.
            true = is_lost => self.end(GRACE_WITHOUT_ROLE).await,
        }
        stopped
    }

    async fn wind_down(&self, pace: Pace, has_run: bool) {
        if self.is_primary_only {
            self.finish_requests(pace).await;
            self.close_sockets();
        }
        if has_run {
            let is_brisk = pace == Pace::Brisk;
            self.end(if is_brisk { HANDOFF_GRACE } else { self.grace })
                .await;
        }
        if !self.is_primary_only {
            self.finish_requests(pace).await;
        }
    }

    fn awaits_writes(&self, pace: Pace) -> bool {
        pace == Pace::BeforeMigration || pace == Pace::Patient && self.writes_need_role
    }

    /// Returns whether a move of the role ends programs.
    pub(crate) fn has_entries(&self) -> bool {
        self.has_entries
    }

    /// Returns how much longer a brisk handoff may take because of the programs.
    pub(crate) fn handoff_delay(&self) -> Duration {
        match self.has_entries {
            true => RUNNING_REQUESTS + RUNNING_PAGES + HANDOFF_GRACE,
            false => RUNNING_REQUESTS + RUNNING_PAGES,
        }
    }

    /// Makes the proxy hold new requests for the next primary, and waits for the running ones.
    async fn finish_requests(&self, pace: Pace) {
        if self.awaits_writes(pace) {
            self.drain_writes().await;
        }
        self.holds_requests.send_replace(true);
        // A stream of events never ends by itself.
        let _ = tokio::time::timeout(RUNNING_REQUESTS, self.holds_requests.closed()).await;
        // Local pages go on, and the proxy repeats a listed one whose write is refused. It cannot do
        // that for a page that ran beside a commit, which may have been the page's own.
        let pages = std::mem::take(&mut *self.pages.lock());
        let _ = tokio::time::timeout(RUNNING_PAGES, pages.closed()).await;
    }

    /// Most servers wait for their WebSockets before they end. The proxy closes those when it hears
    /// news while requests are held.
    fn close_sockets(&self) {
        self.news.send_replace(());
    }

    /// Lets the jobs and the writes finish that a handoff would wait for, while the site goes on.
    /// The workers start again when the result is dropped.
    pub(crate) async fn finish_work(&self, pace: Pace) -> Option<PausedWorkers> {
        let writes = OptionFuture::from(self.awaits_writes(pace).then(|| self.outlast_writes()));
        tokio::join!(self.finish_jobs(self.grace), writes).0
    }

    /// Does the same for a node that stops, and leaves time for its handoff and its web server.
    pub async fn finish_work_for_stop(&self, ports: &Ports) -> Option<PausedWorkers> {
        let grace = HANDOFF_GRACE.max(self.grace.saturating_sub(AFTER_JOBS));
        let until = Instant::now() + self.grace.saturating_sub(AFTER_JOBS);
        let rest = self.finish_jobs(grace).await;
        // A server on the primary only has ended before the role moves.
        if self.writes_need_role && !self.is_primary_only && ports.node.is_primary() {
            let _ = tokio::time::timeout_at(until.into(), self.drain_writes()).await;
        }
        rest
    }

    /// Lets the workers finish their jobs, and kills none. They start again when this call or its
    /// result is dropped. Returns nothing if a job takes too long.
    pub async fn spare_jobs(&self) -> Option<PausedWorkers> {
        let processes = self.processes.get()?;
        let paused = processes.spare_workers();
        let wait = Wait::poll(RECHECK).within(LONG_JOB.max(self.grace));
        wait.until(|| !processes.has_ending_workers()).await.ok()?;
        Some(paused)
    }

    async fn finish_jobs(&self, grace: Duration) -> Option<PausedWorkers> {
        let processes = self.processes.get()?.clone();
        // A panic is in the log.
        tokio::task::spawn_blocking(move || processes.pause_workers(grace))
            .await
            .ok()
    }

    /// Waits for the writing requests that run now, and holds no others. Each request gets its time
    /// once, so one that never ends does not keep a later wait.
    async fn outlast_writes(&self) {
        let awaited = {
            let Writes { newest, awaited } = &mut *self.writes.lock();
            awaited.retain(|(requests, _)| !requests.is_closed());
            awaited.push((std::mem::take(newest), Instant::now() + self.grace));
            awaited.clone()
        };
        for (requests, until) in awaited {
            let _ = tokio::time::timeout_at(until.into(), requests.closed()).await;
        }
    }

    /// Makes the proxy hold new requests, and waits for the writing ones that run. A long poll
    /// must not make the held ones fail.
    async fn drain_writes(&self) {
        self.holds_requests.send_replace(true);
        let _ = tokio::time::timeout(LONG_HOLD, self.outlast_writes()).await;
    }

    /// Finishes the running requests. A stopping node then asks its programs to end.
    pub async fn before_stop(self: &Arc<Self>) {
        self.finish_requests(Pace::Brisk).await;
        self.close_sockets();
        if !self.is_primary_only {
            let this = self.clone();
            tokio::spawn(async move {
                #[expect(clippy::disallowed_methods, reason = "a grace period")]
                tokio::time::sleep(ENDING).await;
                this.holds_requests.send_replace(false);
            });
        }
    }

    /// Leaves all further requests to the next primary.
    pub fn refuse_requests(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
    }

    pub fn holds_requests(&self) -> bool {
        *self.holds_requests.borrow() || self.is_closed.load(Ordering::SeqCst)
    }

    /// `is_write` includes reads that may write, and `has_write_method` does not.
    pub fn begin_request(&self, is_write: bool, has_write_method: bool) -> Option<InFlight> {
        let write = has_write_method.then(|| self.writes.lock().newest.subscribe());
        (self.is_primary_only || is_write)
            .then(|| Arc::new((self.holds_requests.subscribe(), write)) as InFlight)
    }

    /// Counts a local page on the primary, and keeps `read` as long.
    pub fn begin_page(&self, read: Option<InFlight>) -> InFlight {
        Arc::new((self.pages.lock().subscribe(), read))
    }

    async fn end(&self, grace: Duration) {
        if let Some(processes) = self.processes.get().cloned() {
            // A panic is in the log.
            let _ = tokio::task::spawn_blocking(move || processes.end(grace)).await;
        }
    }
}
