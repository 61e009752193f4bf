//! The proxy's trunks to one other node, and whether that node responds.
//!
//! | request | goes by | because |
//! |---|---|---|
//! | any, to a near node or one of an earlier release | a connection of its own | dialling is cheap, or there is no choice |
//! | an upgrade, one for events, or one that finds no `room` | a connection of its own | unread bytes of a pipe are on the heap |
//! | with a stated length over 1 MiB | a connection of its own | a pipe's window would slow it down |
//! | with a body over 10 KiB | the wide trunk, once there is one | slow start would cost round trips |
//! | any other | the next trunk without a large transfer | |

use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::http::uri::Authority;
use parking_lot::Mutex;

use litefs_net::Connector;
use litefs_net::trunk::{Opened, Trunk};

/// A node with a shorter round trip gets no trunks.
const NEAR: Duration = Duration::from_millis(3);
/// Trunks to the primary. Each sends ten packets in its first round trip after a quiet time.
const PRIMARY_TRUNKS: usize = 8;
/// Ten packets hold a body of this length and its head.
pub(super) const WIDE_FROM: u64 = 10 << 10;
const WIDE_UP_TO: u64 = 1 << 20;
/// How long it may take to open a trunk, with the padding of a wide one.
const OPENING: Duration = Duration::from_secs(30);
/// The pause after a dial that failed, and after one that showed that a trunk is of no use.
const REDIAL: Duration = Duration::from_secs(1);
const RECONSIDER: Duration = Duration::from_secs(60);
/// How long a node may take to respond to a probe, beside the time to connect.
const PROBE: Duration = Duration::from_secs(1);

/// Another node.
pub(super) struct Peer {
    pub(super) authority: Authority,
    connector: Connector,
    /// Order: before the locks of the trunks.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    trunks: Trunks,
    wide: Trunks,
    /// The last measurement, unless the node is near.
    round_trip: Option<Duration>,
    /// From this moment on the node counts as silent, unless it responds.
    silent_at: Option<Instant>,
    is_probed: bool,
}

/// Trunks of one kind.
#[derive(Default)]
struct Trunks {
    /// The one that was used longest ago comes first.
    open: Vec<Trunk>,
    dialling_count: usize,
    dial_at: Option<Instant>,
}

impl Trunks {
    /// Returns how many trunks the caller has to dial now. The first one shows whether more pay.
    fn adjust(&mut self, wanted_count: usize) -> usize {
        self.open.retain(Trunk::is_open);
        self.open.truncate(wanted_count);
        if self.dialling_count > 0 || self.dial_at > Some(Instant::now()) {
            return 0;
        }
        self.dialling_count = match self.open.len() {
            0 => wanted_count.min(1),
            count => wanted_count - count,
        };
        self.dialling_count
    }

    fn add(&mut self, dialled: Result<Trunk, Duration>) {
        self.dialling_count -= 1;
        match dialled {
            Ok(trunk) => self.open.push(trunk),
            Err(pause) => self.dial_at = Some(Instant::now() + pause),
        }
    }

    /// Takes the trunks in turn, but for those that carried a large transfer within `recent`.
    fn next(&mut self, recent: Duration) -> Option<Trunk> {
        self.open.retain(Trunk::is_open);
        let load = |trunk: &Trunk| trunk.bulk_at().filter(|at| at.elapsed() < recent);
        let index = (0..self.open.len()).min_by_key(|index| load(&self.open[*index]))?;
        self.open[index..].rotate_left(1);
        self.open.last().cloned()
    }
}

impl Peer {
    pub(super) fn new(authority: Authority, connector: Connector) -> Arc<Peer> {
        Arc::new(Peer {
            authority,
            connector,
            state: Mutex::default(),
        })
    }

    /// Opens or closes trunks: the primary gets several, and a node that may be the next gets one.
    pub(super) fn keep_warm(self: &Arc<Self>, is_primary: bool) {
        let mut state = self.state.lock();
        if !is_primary {
            state.wide.adjust(0);
        }
        let wanted_count = if is_primary { PRIMARY_TRUNKS } else { 1 };
        for _ in 0..state.trunks.adjust(wanted_count) {
            tokio::spawn(self.clone().dial(is_primary));
        }
    }

    /// Chooses the trunk for a request with a body of this length, if it is to go by one.
    pub(super) fn trunk_for(self: &Arc<Self>, body_len: Option<u64>) -> Option<Trunk> {
        let mut state = self.state.lock();
        let recent = 2 * state.round_trip?;
        match body_len.unwrap_or(0) {
            len if len <= WIDE_FROM => state.trunks.next(recent),
            ..=WIDE_UP_TO => {
                // Only a program that gets such bodies pays for the padding.
                if !state.trunks.open.is_empty() && state.wide.adjust(1) > 0 {
                    tokio::spawn(self.clone().dial_wide());
                }
                (state.wide.next(recent)).or_else(|| state.trunks.next(recent))
            }
            _ => None,
        }
    }

    /// Returns the round trip to a node that is known to be far.
    pub(super) fn round_trip(&self) -> Option<Duration> {
        self.state.lock().round_trip
    }

    async fn dial(self: Arc<Self>, is_primary: bool) {
        let opened = tokio::time::timeout(OPENING, self.open()).await;
        let mut state = self.state.lock();
        let Ok(Ok(Opened { trunk, round_trip })) = opened else {
            return state.trunks.add(Err(REDIAL));
        };
        let is_far = round_trip >= NEAR;
        state.round_trip = is_far.then_some(round_trip);
        state.silent_at = None;
        state.trunks.add(trunk.filter(|_| is_far).ok_or(RECONSIDER));
        drop(state);
        if is_primary {
            self.keep_warm(true);
        }
    }

    async fn open(&self) -> std::io::Result<Opened> {
        let stream = self.connector.connect(&self.url()).await?;
        let mut opened = Trunk::open(stream).await?;
        // A busy machine makes one measurement too long.
        if let Some(trunk) = opened.trunk.as_ref().filter(|_| opened.round_trip >= NEAR) {
            opened.round_trip = opened.round_trip.min(trunk.pad(0).await?);
        }
        Ok(opened)
    }

    async fn dial_wide(self: Arc<Self>) {
        let opening = async { Trunk::open_wide(self.connector.connect(&self.url()).await?).await };
        let trunk = match tokio::time::timeout(OPENING, opening).await {
            Ok(Err(error)) => {
                tracing::debug!(node = %self.authority, %error, "no trunk for long bodies");
                None
            }
            opened => opened.ok().and_then(Result::ok).flatten(),
        };
        self.state.lock().wide.add(trunk.ok_or(RECONSIDER));
    }

    fn url(&self) -> String {
        format!("http://{}", self.authority)
    }

    /// Returns whether the node has left a probe without a response for too long.
    pub(super) fn is_silent(&self) -> bool {
        (self.state.lock().silent_at).is_some_and(|at| at <= Instant::now())
    }

    pub(super) fn note_response(&self) {
        self.state.lock().silent_at = None;
    }

    /// Returns false if a probe is under way already.
    pub(super) fn begin_probe(&self) -> bool {
        let mut state = self.state.lock();
        let connecting = match state.trunks.open.is_empty() {
            true => 2 * state.round_trip.unwrap_or_default(),
            false => Duration::ZERO,
        };
        (state.silent_at).get_or_insert_with(|| Instant::now() + PROBE + connecting);
        !std::mem::replace(&mut state.is_probed, true)
    }

    /// Gives up the trunks to a silent node. TCP would retransmit on them only after long pauses.
    pub(super) fn end_probe(&self) {
        let is_silent = self.is_silent();
        let mut state = self.state.lock();
        state.is_probed = false;
        if is_silent {
            state.trunks.open.clear();
            state.wide.open.clear();
        }
    }
}
