//! The proxy's mux connections to one other node, and whether that node responds.
//!
//! | request | goes by | because |
//! |---|---|---|
//! | any, to a near node or one of an earlier release | a connection of its own | dialling is cheap, or there is no choice |
//! | an upgrade, one for events, or one that finds no `room` | a connection of its own | unread bytes of a pipe are on the heap |
//! | with a stated length over 8 MiB, or 1 MiB without BBR | a connection of its own | a pipe's window would slow it down |
//! | with one over 128 KiB | the oldest mux connection | it keeps the speed of earlier uploads |
//! | any other | the newest mux connection that is not in use | it keeps the speed of earlier pages |

use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::http::uri::Authority;
use parking_lot::Mutex;

use litefs_net::mux::{MuxConnection, Opened, PIPE_WINDOW};
use litefs_net::{Connector, has_bbr};

/// A node with a shorter round trip gets no mux connections.
const NEAR: Duration = Duration::from_millis(3);
/// Mux connections to the primary. A lost packet or a large transfer delays only one of them.
const PRIMARY_MUXES: usize = 4;
/// The same without BBR. Each sends ten packets in its first round trip after a quiet time.
const COLD_MUXES: usize = 8;
/// A mux connection that has carried so many bytes can send as many in one round trip
/// (`net::congestion`).
const PADDING_LEN: u64 = 128 << 10;
/// A pipe moves a body of this length sooner than a new connection does.
const LONGEST_BODY_LEN: u64 = 8 << 20;
/// How long it may take to open a mux connection, with its padding.
const OPENING: Duration = Duration::from_secs(30);
/// The pause after a dial that failed, and after one that showed that a mux connection is of no
/// use.
const REDIAL: Duration = Duration::from_secs(1);
const RECONSIDER: Duration = Duration::from_secs(60);
/// How long a node may take to respond to a probe, beside the time to connect.
const PROBE: Duration = Duration::from_secs(1);

/// Another node.
pub(super) struct Peer {
    pub(super) authority: Authority,
    connector: Connector,
    /// Order: before the locks of the mux connections.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    muxes: MuxPool,
    /// The last measurement, unless the node is near.
    round_trip: Option<Duration>,
    /// From this moment on the node counts as silent, unless it responds.
    silent_at: Option<Instant>,
    is_probed: bool,
}

#[derive(Default)]
struct MuxPool {
    /// The oldest comes first. Each has the time of its last request.
    open: Vec<(MuxConnection, Option<Instant>)>,
    dialling_count: usize,
    dial_at: Option<Instant>,
}

impl MuxPool {
    /// Returns how many mux connections the caller has to dial now. The first one shows whether
    /// more pay.
    fn adjust(&mut self, wanted_count: usize) -> usize {
        self.open.retain(|(mux, _)| mux.is_open());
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

    fn add(&mut self, dialled: Result<MuxConnection, Duration>) {
        self.dialling_count -= 1;
        match dialled {
            Ok(mux) => self.open.push((mux, None)),
            Err(pause) => self.dial_at = Some(Instant::now() + pause),
        }
    }

    /// Takes the mux connection for a body. A request or a large transfer within `recent` counts as
    /// use.
    fn take(&mut self, body_len: u64, recent: Duration) -> Option<MuxConnection> {
        self.open.retain(|(mux, _)| mux.is_open());
        let if_recent = |at: Option<Instant>| at.filter(|at| at.elapsed() < recent);
        let is_upload = has_bbr() && (PADDING_LEN + 1..=LONGEST_BODY_LEN).contains(&body_len);
        let (mux, used_at) = match is_upload {
            true => self.open.first_mut()?,
            false if body_len > PIPE_WINDOW.into() => return None,
            false => {
                let all = self.open.iter_mut().enumerate().rev();
                let least_used = all.min_by_key(|(index, (mux, used_at))| {
                    (if_recent(mux.bulk_at()), *index == 0, if_recent(*used_at))
                });
                least_used?.1
            }
        };
        *used_at = Some(Instant::now());
        Some(mux.clone())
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

    /// Opens or closes mux connections: the primary gets several, and a node that may be the next
    /// gets one.
    pub(super) fn keep_warm(self: &Arc<Self>, is_primary: bool) {
        let mut state = self.state.lock();
        let wanted_count = match is_primary {
            true if has_bbr() => PRIMARY_MUXES,
            true => COLD_MUXES,
            false => 1,
        };
        for _ in 0..state.muxes.adjust(wanted_count) {
            // Requests may be waiting for the first mux connection.
            let is_padded = has_bbr() && !state.muxes.open.is_empty();
            tokio::spawn(self.clone().dial(is_primary, is_padded));
        }
    }

    /// Chooses the mux connection for a request with a body of this length, if it is to go by one.
    pub(super) fn mux_for(&self, body_len: Option<u64>) -> Option<MuxConnection> {
        let mut state = self.state.lock();
        let recent = 2 * state.round_trip?;
        state.muxes.take(body_len.unwrap_or(0), recent)
    }

    /// Returns the round trip to a node that is known to be far.
    pub(super) fn round_trip(&self) -> Option<Duration> {
        self.state.lock().round_trip
    }

    async fn dial(self: Arc<Self>, is_primary: bool, is_padded: bool) {
        let opened = tokio::time::timeout(OPENING, self.open(is_padded)).await;
        let mut state = self.state.lock();
        let Ok(Ok(Opened { mux, round_trip })) = opened else {
            return state.muxes.add(Err(REDIAL));
        };
        let is_far = round_trip >= NEAR;
        state.round_trip = is_far.then_some(round_trip);
        state.silent_at = None;
        state.muxes.add(mux.filter(|_| is_far).ok_or(RECONSIDER));
        drop(state);
        if is_primary {
            self.keep_warm(true);
        }
    }

    async fn open(&self, is_padded: bool) -> std::io::Result<Opened> {
        let stream = self.connector.connect(&self.url()).await?;
        let mut opened = MuxConnection::open(stream).await?;
        // A busy machine makes one measurement too long.
        if let Some(mux) = opened.mux.as_ref().filter(|_| opened.round_trip >= NEAR) {
            let padding = async {
                match is_padded {
                    true => mux.pad(PADDING_LEN).await.map(drop),
                    false => Ok(()),
                }
            };
            let (second, ()) = tokio::try_join!(mux.pad(0), padding)?;
            opened.round_trip = opened.round_trip.min(second);
        }
        Ok(opened)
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
        let connecting = match state.muxes.open.is_empty() {
            true => 2 * state.round_trip.unwrap_or_default(),
            false => Duration::ZERO,
        };
        (state.silent_at).get_or_insert_with(|| Instant::now() + PROBE + connecting);
        !std::mem::replace(&mut state.is_probed, true)
    }

    /// Gives up the mux connections to a silent node. TCP would retransmit on them only after long
    /// pauses.
    pub(super) fn end_probe(&self) {
        let is_silent = self.is_silent();
        let mut state = self.state.lock();
        state.is_probed = false;
        if is_silent {
            state.muxes.open.clear();
        }
    }
}
