//! Lets a thread wait for a future without the runtime's timers.
//!
//! A tokio timer that is due before all others wakes the worker that polls the sockets (`reregister`
//! in tokio's runtime/time/mod.rs). A sender would pay for that at each commit.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Instant;

/// Parks the thread that made it.
#[derive(Debug)]
pub struct Parker(Waker);

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

impl Parker {
    /// Makes one for the calling thread.
    #[must_use]
    pub fn of_this_thread() -> Parker {
        Parker(Arc::new(Unpark(thread::current())).into())
    }

    /// Returns the future's output, or `None` if it has none by `until`.
    pub fn wait<T>(&self, until: Instant, future: impl Future<Output = T>) -> Option<T> {
        let mut future = pin!(future);
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&self.0)) {
                return Some(output);
            }
            thread::park_timeout(until.checked_duration_since(Instant::now())?);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_wait_ends_with_the_output_or_at_its_time() {
        let parker = Parker::of_this_thread();
        let until = Instant::now() + Duration::from_millis(2);
        assert_eq!(parker.wait(until, std::future::pending::<()>()), None);
        assert!(Instant::now() >= until);

        let (answer, answered) = tokio::sync::oneshot::channel();
        let output = parker.wait(until + Duration::from_secs(3600), async {
            thread::spawn(move || answer.send(7));
            answered.await
        });
        assert_eq!(output, Some(Ok(7)));
    }
}
