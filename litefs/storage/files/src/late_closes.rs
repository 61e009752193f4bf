//! Lets a response wait for the files of its request (INV-FILES-14).
//!
//! Node.js closes a written stream on another thread, so a program may respond just before its
//! close. On one machine that risks a moment. Here the close takes a commit and a round trip.
//!
//! Nothing tells whose file is open. So a response waits for all that were opened during its
//! request, and only briefly for one whose close has not begun.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use litefs_base::wait::Wait;
use parking_lot::Mutex;

use crate::Files;
use crate::writing::POLL;

/// How long a program may take from its response to its close. One that has used up its share of
/// the CPU stands still for a period, which is 100 ms by default (`cpu.max` in cgroup-v2.rst).
const GRACE: Duration = Duration::from_millis(250);

/// The calls of one kind that are under way, each by the time of its file's open. A leaf lock.
#[derive(Debug, Default)]
pub(crate) struct Calls(Mutex<Vec<Instant>>);

/// One of them, until it is dropped.
pub(crate) struct Call<'a>(&'a Calls, Instant);

impl Calls {
    pub(crate) fn begin(&self, opened_at: Instant) -> Call<'_> {
        self.0.lock().push(opened_at);
        Call(self, opened_at)
    }

    fn has_any(&self, opened: &RangeInclusive<Instant>) -> bool {
        self.0.lock().iter().any(|time| opened.contains(time))
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let mut calls = self.0.0.lock();
        if let Some(index) = calls.iter().position(|time| *time == self.1) {
            calls.swap_remove(index);
        }
    }
}

fn is_any_open(files: &Files, opened: &RangeInclusive<Instant>) -> bool {
    let mut written = (files.kernel().into_iter()).flat_map(|kernel| kernel.written_files());
    written.any(|open| {
        opened.contains(&open.since)
            && open.file.openers().iter().any(|opener| opener.is_writer)
            && open.file.path().is_some_and(|path| files.watches(&path))
    })
}

/// Returns a wait for the closes of the files that programs have opened since a moment, unless
/// there are none. A close ends by itself, and reports its own failure (INV-FILES-1).
pub fn late_closes(files: &Arc<Files>, since: Instant) -> Option<impl Future<Output = ()> + use<>> {
    let opened = since..=Instant::now();
    // Each look is in the order of a file's life, so that it misses none.
    let is_any = files.opens.has_any(&opened)
        || is_any_open(files, &opened)
        || files.closes.has_any(&opened);
    let files = is_any.then(|| files.clone())?;
    Some(async move {
        let _ = (Wait::poll(POLL).until(|| !files.opens.has_any(&opened))).await;
        let (opened, grace_end) = (since..=Instant::now(), Instant::now() + GRACE);
        let is_awaited = || {
            Instant::now() < grace_end && is_any_open(&files, &opened)
                || files.closes.has_any(&opened)
        };
        let _ = Wait::poll(POLL).until(|| !is_awaited()).await;
    })
}
