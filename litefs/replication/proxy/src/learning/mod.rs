//! Learns which pages only read, by watching requests run.
//!
//! If nothing was committed on the primary while a request ran, that request did not write. So the
//! primary promotes pages (`commits`), and a replica demotes those that fail or run beside a write.
//! `table` has the verdicts for the `shape`s of URLs, and `sharing` gives them to all nodes.

mod commits;
mod shape;
mod sharing;
mod table;
mod tally;
#[cfg(test)]
mod tests;
mod waits;

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use hyper::StatusCode;
use parking_lot::Mutex;

pub(crate) use self::commits::Sample;
use self::commits::{Commits, LONGEST_TAIL};
pub(crate) use self::shape::Shapes;
pub(crate) use self::table::{Outcome, Report, Verdicts};
use crate::port::{Identity, NodePorts};
use crate::positions::Positions;
use crate::routing::{RunsOn, Why};
use litefs_base::clock::wall_ms;

/// A response that takes so long to begin counts as a long poll. It gains nothing from a replica.
const LONG_POLL: Duration = Duration::from_secs(5);

/// Its locks are leaf locks.
pub(crate) struct PageClassifier {
    node: Arc<NodePorts>,
    me: Identity,
    positions: Arc<Positions>,
    table: Mutex<table::Table>,
    commits: Mutex<Commits>,
    pub(crate) tally: Mutex<tally::Tally>,
    /// The last read on this replica that met no write, and its end.
    last: Mutex<Option<(Shapes, Instant)>>,
    first_head_at: OnceLock<Instant>,
    pub(crate) sharing: sharing::Sharing,
}

/// A request whose place is decided.
#[derive(Clone, Default)]
pub(crate) struct Routed {
    pub(crate) name: String,
    pub(crate) why: Why,
    /// The user has listed its path as one that only reads.
    pub(crate) is_listed: bool,
    /// It has waited for the primary's positions, because its client has no token.
    pub(crate) has_asked_primary: bool,
    pub(crate) is_forwarded: bool,
    /// It seems to write, or its address may have a code that works once.
    pub(crate) is_writer: bool,
    /// Its shapes, if its run teaches something about them.
    pub(crate) shapes: Option<Shapes>,
}

/// A request that this node's program has. It ends with the last byte of its response.
pub(crate) struct Run {
    classifier: Arc<PageClassifier>,
    routed: Routed,
    pub(crate) start: Sample,
    /// The epoch in which this node is the primary, and the quiet time before the start.
    on_primary: Option<(u64, Duration)>,
    head: Option<(Sample, StatusCode)>,
    /// The response has shown that the page belongs on the primary.
    pub(crate) is_bound: bool,
    pub(crate) body: waits::Waits,
}

impl PageClassifier {
    pub(crate) fn new(positions: Arc<Positions>) -> Arc<PageClassifier> {
        let (node, me) = (positions.node.clone(), positions.node.cluster.identity());
        Arc::new(PageClassifier {
            table: Mutex::new(sharing::load(&me.pages_file)),
            node,
            me,
            positions,
            commits: Mutex::default(),
            tally: Mutex::default(),
            last: Mutex::default(),
            first_head_at: OnceLock::new(),
            sharing: sharing::Sharing::default(),
        })
    }

    /// Returns whether a read is local, if that is known.
    pub(crate) fn visit(&self, shapes: &Shapes) -> Option<bool> {
        let last = self.last.lock().take();
        if let Some((last, end)) = last
            && (self.node.requests.write_attempts().began_at)
                .is_some_and(|at| end < at && at < end + LONGEST_TAIL)
        {
            self.demote(&last, self.me.forwards_writes.then_some(end));
        }
        self.table.lock().visit(shapes)
    }

    /// Begins to watch a request, just before the program gets it.
    pub(crate) fn begin(self: &Arc<Self>, routed: Routed) -> Box<Run> {
        let start = self.sample();
        let epoch = self.node.cluster.leased_epoch();
        Box::new(Run {
            classifier: self.clone(),
            routed,
            start,
            on_primary: epoch.map(|epoch| (epoch, self.commits.lock().quiet(start))),
            head: None,
            is_bound: false,
            body: waits::Waits::default(),
        })
    }

    fn note_run(&self, shapes: &Shapes, outcome: Outcome) {
        self.table.lock().note_run(shapes, outcome, wall_ms());
    }

    /// `began` is the start of the run, if the page's credit may pay for it.
    fn demote(&self, shapes: &Shapes, began: Option<Instant>) {
        (self.table.lock()).note_misplaced(shapes, began, (Instant::now(), wall_ms()));
        self.sharing.is_due.notify_one();
    }

    pub(crate) fn sample(&self) -> Sample {
        let (at, count) = (Instant::now(), self.node.requests.commit_count());
        Sample { at, count }
    }
}

/// Returns what a response shows without a look at the commits. An error shows nothing.
fn outcome_of(status: StatusCode, is_bound: bool) -> Option<Outcome> {
    match status.as_u16() {
        400.. => None,
        _ if is_bound => Some(Outcome::Bound),
        200 | 206 | 304 => Some(Outcome::Clean),
        _ => Some(Outcome::Redirect),
    }
}

impl Run {
    /// Notes the head of the response. On the primary, its commits must be captured by now.
    pub(crate) fn note_head(&mut self, status: StatusCode) {
        let head = self.classifier.sample();
        self.head = Some((head, status));
        // Servers such as Gunicorn listen before they load the program. That wait is no long poll.
        let loaded_at = *self.classifier.first_head_at.get_or_init(|| head.at);
        let waited = head.at - self.start.at.max(loaded_at);
        self.is_bound |= waited > LONG_POLL;
        if self.routed.why == Why::Method && status < StatusCode::BAD_REQUEST {
            (self.classifier.commits.lock()).note_write(&self.routed.name, self.start, head);
        }
    }

    /// Returns whether the program has asked for a write lock on this replica since the start.
    fn has_asked_to_write(&self) -> bool {
        self.classifier.node.requests.write_attempts().began_at > Some(self.start.at)
    }

    fn end_on_replica(&self, shapes: Shapes) {
        let (classifier, end) = (&self.classifier, self.classifier.sample());
        // A file needs no lock, and neither does a database that is still borrowed.
        let has_committed = end.count != self.start.count
            && !classifier.node.requests.write_attempts().is_outsiders_turn;
        let has_written = has_committed || self.has_asked_to_write();
        // The page may need a session or a file that only the primary's program has.
        let has_failed = (self.head).is_some_and(|(_, status)| status >= StatusCode::BAD_REQUEST);
        if self.is_bound || has_written && !classifier.me.forwards_writes {
            classifier.demote(&shapes, None);
        } else if has_written || has_failed || self.body.is_stream() {
            classifier.demote(&shapes, Some(self.start.at));
        } else {
            *classifier.last.lock() = Some((shapes, end.at));
        }
    }

    /// Judges the run once its tail is over.
    fn end_on_primary(&self, name: String, shapes: Shapes) -> Option<()> {
        let ((epoch, quiet), (head, status)) = self.on_primary.zip(self.head)?;
        let (classifier, start) = (self.classifier.clone(), self.start);
        let outcome = outcome_of(status, self.is_bound || self.body.is_stream());
        let is_forwarded = self.routed.is_forwarded;
        let runtime = tokio::runtime::Handle::try_current().ok()?;
        runtime.spawn(async move {
            let mut outcome = outcome;
            if outcome == Some(Outcome::Clean) {
                #[expect(clippy::disallowed_methods, reason = "a time of observation")]
                tokio::time::sleep(commits::tail(quiet)).await;
                classifier
                    .positions
                    .capture(&classifier.node.databases.in_use())
                    .await;
                let samples = [start, head, classifier.sample()];
                outcome = Some(classifier.commits.lock().judge(quiet, samples));
            }
            // After the epoch, a write may have failed without a trace.
            if let Some(outcome) =
                outcome.filter(|_| classifier.node.cluster.leased_epoch() == Some(epoch))
            {
                classifier.note_run(&shapes, outcome);
            }
            let why = match outcome {
                Some(Outcome::Clean | Outcome::Explained) => Why::Unproven,
                Some(Outcome::Unclear) => Why::Unclear,
                Some(Outcome::Bound) => Why::Bound,
                Some(Outcome::Redirect) | None => Why::Status,
            };
            (classifier.tally.lock()).note(name, why, is_forwarded, wall_ms());
        });
        Some(())
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        let (name, why) = (std::mem::take(&mut self.routed.name), self.routed.why);
        match self.routed.shapes.take() {
            Some(shapes) if self.on_primary.is_none() => self.end_on_replica(shapes),
            Some(shapes) if why.place() != RunsOn::Local => {
                self.end_on_primary(name, shapes);
                return;
            }
            _ => {}
        }
        if let Some((_, status)) = self.head {
            let is_query = name.starts_with("POST ")
                && status == StatusCode::OK
                && self.classifier.sample().count == self.start.count;
            let why = match why {
                _ if is_query => Why::Query,
                Why::Proven | Why::ListedLocal if self.routed.has_asked_primary => Why::Tokenless,
                why => why,
            };
            (self.classifier.tally.lock()).note(name, why, self.routed.is_forwarded, wall_ms());
        }
    }
}
