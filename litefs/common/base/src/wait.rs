//! The one way to wait: for a signal, until a deadline by the clock, ending with the role.
//!
//! ```text
//! Wait::on([&replicas.changed])       the signals of the state that the condition reads
//!     .within(DRAIN)                  the deadline, if there is one
//!     .in_role(ports.role_in(epoch))  the role, if the wait is useless without it
//!     .until(|| has_caught_up())      a task awaits this; a thread calls `block_until`
//! ```
//! A loop that does more than test a condition calls [`Wait::next`] or [`Wait::block`] in each
//! round. [`Wait::poll`] is for state that gives no event, such as SQLite's locks or another node.
//! Clippy refuses a bare sleep (clippy.toml).
//!
//! No wake-up is lost if the owner of the state notifies after each change, and the waiter makes
//! its `Wait` before its first look. A wait also looks again every [`RECHECK`], because some
//! conditions come true by time alone. A missing signal therefore costs that time, and never hangs.

#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::{Duration, Instant};

use tokio::sync::Notify;

/// The longest time between two looks of a wait that has signals.
pub const RECHECK: Duration = Duration::from_millis(50);

/// Tells threads and tasks that some state may have changed.
#[derive(Debug, Default)]
pub struct Signal {
    count: AtomicU64,
    waiters: Notify,
}

impl Signal {
    /// Wakes all waiters. It does not block, so the caller may hold any lock.
    pub fn notify(&self) {
        self.count.fetch_add(1, Ordering::SeqCst);
        self.waiters.notify_waiters();
    }
}

/// The role without which a wait is useless.
pub struct HeldRole<'a> {
    /// Is notified when the role may have ended.
    pub changed: &'a Signal,
    /// Returns whether the node still has the role.
    pub is_held: Box<dyn Fn() -> bool + Send + Sync + 'a>,
}

/// Why a wait has ended before its condition held.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WaitError {
    /// The deadline has passed.
    #[error("timed out")]
    TimedOut,
    /// The role has ended.
    #[error("this node has lost the role")]
    RoleLost,
}

/// One wait of a thread or a task.
#[must_use]
pub struct Wait<'a, const N: usize> {
    signals: [&'a Signal; N],
    role: Option<HeldRole<'a>>,
    /// The sum of the signals' counts before the last look.
    seen: u64,
    deadline: Option<Instant>,
    interval: Duration,
    /// The next look is no later than this.
    look_at: Option<Instant>,
}

impl<'a> Wait<'a, 0> {
    /// Begins a wait for state that gives no event.
    pub fn poll(interval: Duration) -> Wait<'a, 0> {
        Wait::on([]).recheck(interval)
    }
}

impl<'a, const N: usize> Wait<'a, N> {
    /// Begins a wait that looks again whenever one of the signals is notified.
    pub fn on(signals: [&'a Signal; N]) -> Wait<'a, N> {
        let mut wait = Wait {
            signals,
            role: None,
            seen: 0,
            deadline: None,
            interval: RECHECK,
            look_at: None,
        };
        wait.seen = wait.count();
        wait
    }

    /// Gives up after a time from now on.
    pub fn within(self, patience: Duration) -> Self {
        self.by(Instant::now() + patience)
    }

    /// Gives up at a moment. The condition gets a last look then.
    pub fn by(mut self, deadline: Instant) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Gives up when a role ends. A condition that holds wins, so check the role before acting on
    /// it.
    pub fn in_role(mut self, role: HeldRole<'a>) -> Self {
        self.role = Some(role);
        self.seen = self.count();
        self
    }

    /// Replaces [`RECHECK`]. With `Duration::MAX`, only the signals and the deadline wake.
    pub fn recheck(mut self, interval: Duration) -> Self {
        self.interval = interval;
        self
    }

    /// Adds one look at a moment when time alone changes the condition.
    pub fn look_at(&mut self, moment: Instant) {
        self.look_at = Some(moment);
    }

    /// Waits in a task until a condition holds.
    ///
    /// # Errors
    /// The deadline or the role has ended the wait.
    pub async fn until(mut self, mut is_done: impl FnMut() -> bool) -> Result<(), WaitError> {
        while !is_done() {
            self.next().await?;
        }
        Ok(())
    }

    /// Blocks this thread until a condition holds.
    ///
    /// # Errors
    /// The deadline or the role has ended the wait.
    pub fn block_until(mut self, mut is_done: impl FnMut() -> bool) -> Result<(), WaitError> {
        while !is_done() {
            self.block()?;
        }
        Ok(())
    }

    /// Waits in a task until the next look is due.
    ///
    /// # Errors
    /// The deadline or the role has ended the wait.
    pub async fn next(&mut self) -> Result<(), WaitError> {
        let pause = self.longest_pause()?;
        let _ = tokio::time::timeout(pause, self.notified()).await;
        // A signal that never rests must not keep other tasks from this thread.
        tokio::task::consume_budget().await;
        self.before_look();
        Ok(())
    }

    /// Blocks this thread until the next look is due. It needs no runtime.
    ///
    /// # Errors
    /// The deadline or the role has ended the wait.
    pub fn block(&mut self) -> Result<(), WaitError> {
        block_on(self.notified(), self.longest_pause()?);
        self.before_look();
        Ok(())
    }

    fn longest_pause(&self) -> Result<Duration, WaitError> {
        let now = Instant::now();
        if self.role.as_ref().is_some_and(|role| !(role.is_held)()) {
            return Err(WaitError::RoleLost);
        }
        if self.deadline.is_some_and(|deadline| now >= deadline) {
            return Err(WaitError::TimedOut);
        }
        let moments = self.deadline.into_iter().chain(self.look_at);
        Ok(moments.fold(self.interval, |pause, moment| {
            pause.min(moment.saturating_duration_since(now))
        }))
    }

    fn before_look(&mut self) {
        self.seen = self.count();
        self.look_at.take_if(|moment| *moment <= Instant::now());
    }

    fn all_signals(&self) -> impl Iterator<Item = &'a Signal> {
        let of_role = self.role.as_ref().map(|role| role.changed);
        self.signals.into_iter().chain(of_role)
    }

    fn count(&self) -> u64 {
        let counts = self
            .all_signals()
            .map(|signal| signal.count.load(Ordering::SeqCst));
        counts.sum()
    }

    /// Ends once a signal has been notified since the last look.
    async fn notified(&self) {
        // Each hears `notify_waiters` from its creation on (tokio's `Notify::notified`). The counts
        // cover the time before that.
        let listen = |signal: &'a Signal| Box::pin(signal.waiters.notified());
        let mut listeners = Vec::from_iter(self.all_signals().map(listen));
        poll_fn(|context| {
            let is_notified = self.count() != self.seen
                || (listeners.iter_mut()).any(|next| next.as_mut().poll(context).is_ready());
            if is_notified {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Runs a future on this thread, for `patience` at most.
fn block_on(future: impl Future<Output = ()>, patience: Duration) {
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let (mut future, mut context, began) =
        (pin!(future), Context::from_waker(&waker), Instant::now());
    while future.as_mut().poll(&mut context).is_pending()
        && let Some(left) = patience.checked_sub(began.elapsed())
    {
        std::thread::park_timeout(left);
    }
}
