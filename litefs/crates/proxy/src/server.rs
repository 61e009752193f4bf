//! The proxy's listener: HTTP/1.1, and HTTP/2 with prior knowledge.
//!
//! Each connection and each request takes its memory from the node's allowance first
//! (`net::allowance`). A client that exceeds a timeout is disconnected.

use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use hyper::body::{Body as _, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode, Version};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::forwarded::Client;
use super::handle::Proxy;
use super::socket::Socket;
use litefs_net::allowance::{Claim, Part, Use};
use litefs_net::{Clients, Slot, begins_with_http2, listen};

/// Connections at a time; more wait in the kernel's backlog.
const MAX_CONNECTIONS: usize = 32_768;
/// The memory of a connection: its task, and the two buffers of hyper.
const CONNECTION_LEN: usize = 16 << 10;
/// That memory covers a head of this length.
const SHORT_HEAD_LEN: usize = 4 << 10;
/// The further memory of a connection of HTTP/2, and the bytes of bodies that it may leave unread
/// with and without room for speed.
const HTTP2_LEN: usize = 32 << 10;
const WIDE_WINDOW: u32 = 1 << 20;
const NARROW_WINDOW: u32 = 64 << 10;
/// Unsent bytes that the kernel may hold. It would take megabytes for a client that stalls.
const NOTSENT_LOWAT: u32 = 32 << 10;
/// Longest request line and headers.
const MAX_HEAD_LEN: usize = 64 << 10;
const MAX_HEADERS: usize = 200;
/// Requests at a time on one connection of HTTP/2.
const MAX_STREAMS: u32 = 250;
/// How often a silent client of HTTP/2 is asked whether it is there.
const PING: Duration = Duration::from_secs(20);
/// What a shutdown gives requests under way.
const DRAIN: Duration = Duration::from_secs(5);
/// When a silent client is asked whether it is there, how often, and how many times.
const SILENCE: Duration = Duration::from_secs(15);
const ASKED_EVERY: Duration = Duration::from_secs(5);
const ASKED_TIMES: u32 = 3;
/// An answer of which something still leaves ends by itself at `proxy.write-timeout`; this much
/// later, its connection does.
const STUCK: Duration = Duration::from_secs(1);

/// The proxy while it serves; [`Running::stop`] ends it.
pub(super) struct Running {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Running {
    /// Takes no more connections, and gives requests under way a moment.
    pub(super) async fn stop(self) {
        self.stop.cancel();
        // A task that panicked has ended.
        let _ = self.task.await;
    }
}

/// Binds the address and serves.
///
/// # Errors
/// The address cannot be bound.
pub(super) async fn start(proxy: Arc<Proxy>) -> anyhow::Result<Running> {
    let listener = listen(&proxy.config.addr, "proxy.addr").await?;
    tracing::info!(proxy = %listener.local_addr()?, "http proxy");
    let stop = CancellationToken::new();
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let task = tokio::spawn(serve(proxy, listener, slots, stop.clone()));
    Ok(Running { stop, task })
}

pub(super) async fn serve(
    proxy: Arc<Proxy>,
    listener: TcpListener,
    slots: Arc<Semaphore>,
    stop: CancellationToken,
) {
    // Each connection holds a receiver.
    let served = tokio::sync::watch::Sender::new(());
    let mut clients = Clients::new(listener, slots);
    loop {
        let next = async {
            let client = clients.next().await;
            let claim = proxy.allowance().claim();
            (client, claim.take(Use::Connection, CONNECTION_LEN).await)
        };
        let Some(((slot, tcp, client), memory)) = stop.run_until_cancelled(next).await else {
            break;
        };
        let (proxy, stop, alive) = (proxy.clone(), stop.clone(), served.subscribe());
        tokio::spawn(async move {
            connection(proxy, tcp, client.ip(), (slot, memory), stop).await;
            drop(alive);
        });
    }
    drop(clients);
    if tokio::time::timeout(DRAIN, served.closed()).await.is_err() {
        tracing::warn!("requests through the proxy that are still under way are cut off");
    }
}

/// Answers at once, and notices clients that vanish. Who cannot have it is served all the same.
fn tune(tcp: &TcpStream) {
    let _ = tcp.set_nodelay(true);
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(SILENCE)
        .with_interval(ASKED_EVERY)
        .with_retries(ASKED_TIMES);
    let _ = socket2::SockRef::from(tcp).set_tcp_keepalive(&keepalive);
    let _ = socket2::SockRef::from(tcp).set_tcp_notsent_lowat(NOTSENT_LOWAT);
}

async fn connection(
    proxy: Arc<Proxy>,
    tcp: TcpStream,
    client: IpAddr,
    (slot, mut memory): (Slot, Part),
    stop: CancellationToken,
) {
    tune(&tcp);
    let limits = Limits {
        head: proxy.config.timeouts.read_header,
        idle: proxy.config.timeouts.idle,
        answer: proxy.config.timeouts.write.map(|limit| limit + STUCK),
    };
    let claim = memory.claim().clone();
    claim.set_waiting(Some(tokio::time::Instant::now()));
    let beginning = begins_with_http2(&tcp);
    let is_http2 = tokio::select! {
        biased;
        beginning = within(limits.head, beginning) => match beginning {
            Some(Ok(is_http2)) => is_http2,
            _ => return,
        },
        () = stop.cancelled() => return,
        () = claim.until_cut() => return,
    };
    // An upgrade ends this task, and frees the buffers.
    let _buffers = memory.split(CONNECTION_LEN / 4 * 3);
    let activity = Arc::new(Activity::new(is_http2, claim.clone()));
    let io = TokioIo::new(Socket::new(tcp, activity.clone(), (slot, memory)));
    let service = service_fn({
        let (activity, client) = (activity.clone(), Client::from(client));
        move |request: Request<Incoming>| {
            let busy = Busy::new(activity.clone());
            let lacks_chunks = request.version() == Version::HTTP_10;
            // hyper moves this future three times, so the large part stays in one place.
            let answer = Box::pin(proxy.clone().serve(request, client.clone()));
            answer.map(move |answer| {
                if lacks_chunks && answer.body().size_hint().exact().is_none() {
                    (busy.activity.is_delimited_by_close).store(true, Ordering::Relaxed);
                }
                if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
                    busy.activity.state.lock().is_upgraded = true;
                }
                Ok::<Response<_>, std::convert::Infallible>(answer.map(|body| body.holding(busy)))
            })
        }
    });
    let watch = watch(activity, limits);
    if is_http2 {
        let wide = claim.try_take(Use::Speed, WIDE_WINDOW as usize);
        let window = wide.as_ref().map_or(NARROW_WINDOW, |_| WIDE_WINDOW);
        let _memory = claim.add(Use::Connection, HTTP2_LEN + NARROW_WINDOW as usize);
        let mut builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        builder
            .initial_connection_window_size(window)
            .timer(TokioTimer::new())
            .max_header_list_size(u32::try_from(MAX_HEAD_LEN).unwrap_or(u32::MAX))
            .max_concurrent_streams(MAX_STREAMS)
            .keep_alive_interval(PING);
        let http = pin!(builder.serve_connection(io, service));
        run(http, |http| http.graceful_shutdown(), watch, stop).await;
    } else {
        let mut builder = hyper::server::conn::http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(None)
            .preserve_header_case(true)
            .max_buf_size(MAX_HEAD_LEN)
            .max_header_size(MAX_HEAD_LEN)
            .max_headers(MAX_HEADERS);
        let http = pin!(builder.serve_connection(io, service).with_upgrades());
        run(http, |http| http.graceful_shutdown(), watch, stop).await;
    }
}

/// Serves a connection to its end, or until it is too slow or the proxy stops.
async fn run<F: Future<Output = Result<(), E>>, E: std::fmt::Display>(
    mut http: Pin<&mut F>,
    end: impl Fn(Pin<&mut F>),
    watch: impl Future<Output = TooLong>,
    stop: CancellationToken,
) {
    // In this set the timers are polled only when they have fired, and not with each request.
    let mut watch = FuturesUnordered::from_iter([stop.run_until_cancelled(watch)]);
    let ended = tokio::select! {
        biased;
        ended = &mut http => ended,
        which = watch.next() => match which.flatten() {
            // Half a request, or an answer that nobody reads: nothing is lost with it.
            Some(TooLong::Head | TooLong::Answer) => return,
            Some(TooLong::Idle) | None => {
                end(http.as_mut());
                tokio::time::timeout(DRAIN, http).await.unwrap_or(Ok(()))
            }
        },
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "connection to the proxy ended");
    }
}

async fn within<T>(limit: Option<Duration>, what: impl Future<Output = T>) -> Option<T> {
    match limit {
        Some(limit) => tokio::time::timeout(limit, what).await.ok(),
        None => Some(what.await),
    }
}

#[derive(Debug, Clone, Copy)]
struct Limits {
    head: Option<Duration>,
    idle: Option<Duration>,
    /// From a request's headers to the end of its answer.
    answer: Option<Duration>,
}

/// What a connection is at.
#[derive(Debug)]
pub(super) struct Activity {
    state: Mutex<State>,
    is_http2: bool,
    is_delimited_by_close: AtomicBool,
    /// It waits for its client while no request is under way. Order: after `state`.
    pub(super) claim: Arc<Claim>,
}

#[derive(Debug)]
struct State {
    /// When each request under way began.
    under_way: Vec<Instant>,
    /// Since when headers are on their way.
    head_since: Option<Instant>,
    idle_since: Instant,
    /// The bytes of those headers so far.
    head_len: usize,
    /// The longest head that has memory, and the parts for it. hyper keeps its buffer.
    longest_head: (usize, Vec<Part>),
    is_upgraded: bool,
}

enum TooLong {
    Head,
    Idle,
    Answer,
}

impl Activity {
    fn new(is_http2: bool, claim: Arc<Claim>) -> Activity {
        let now = Instant::now();
        Activity {
            state: Mutex::new(State {
                under_way: Vec::new(),
                head_since: (!is_http2).then_some(now),
                idle_since: now,
                head_len: 0,
                longest_head: (SHORT_HEAD_LEN, Vec::new()),
                is_upgraded: false,
            }),
            is_http2,
            claim,
            is_delimited_by_close: AtomicBool::new(false),
        }
    }

    /// Returns whether only the close tells the client where the response ends.
    pub(super) fn is_delimited_by_close(&self) -> bool {
        self.is_delimited_by_close.load(Ordering::Relaxed)
    }

    pub(super) fn received(&self, len: usize) {
        if self.is_http2 {
            return; // pings, among others
        }
        let mut state = self.state.lock();
        if state.under_way.is_empty() && !state.is_upgraded {
            state.head_since.get_or_insert_with(Instant::now);
            state.head_len += len;
        }
    }

    /// Takes the memory for a long head that is not complete. Returns `false` if there is no room.
    pub(super) fn may_read(&self) -> bool {
        let State {
            head_len,
            longest_head: (longest, parts),
            ..
        } = &mut *self.state.lock();
        if *head_len <= *longest {
            return true;
        }
        // hyper doubles its buffer.
        let part = self.claim.try_take(Use::Connection, 2 * *head_len);
        *longest += *head_len;
        part.map(|part| parts.push(part)).is_some()
    }

    /// Returns what takes too long, or when to look again.
    fn judge(&self, limits: Limits, now: Instant) -> Result<Instant, TooLong> {
        let state = self.state.lock();
        let (since, limit, what) = match (state.under_way.iter().min(), state.head_since) {
            (Some(first), _) => (*first, limits.answer, TooLong::Answer),
            (None, Some(since)) => (since, limits.head, TooLong::Head),
            (None, None) => (state.idle_since, limits.idle, TooLong::Idle),
        };
        let shortest = [limits.head, limits.idle, limits.answer]
            .into_iter()
            .flatten()
            .min();
        let look = now + shortest.unwrap_or(Duration::from_secs(60));
        match limit.map(|limit| since + limit) {
            Some(end) if end <= now => Err(what),
            Some(end) => Ok(end.min(look)),
            None => Ok(look),
        }
    }
}

/// Ends when a client takes too long, or is cut off.
async fn watch(activity: Arc<Activity>, limits: Limits) -> TooLong {
    loop {
        match activity.judge(limits, Instant::now()) {
            Ok(at) => tokio::select! {
                () = tokio::time::sleep_until(at.into()) => {}
                () = activity.claim.until_cut() => break,
            },
            Err(what) => return what,
        }
    }
    // A request that has begun at this moment gets its response.
    match activity.state.lock().under_way.is_empty() {
        true => TooLong::Head,
        false => TooLong::Idle,
    }
}

/// A request is under way until this is dropped.
#[derive(Debug)]
pub(super) struct Busy {
    activity: Arc<Activity>,
    since: Instant,
}

impl Busy {
    fn new(activity: Arc<Activity>) -> Busy {
        let since = Instant::now();
        {
            let mut state = activity.state.lock();
            state.under_way.push(since);
            (state.head_since, state.head_len) = (None, 0);
            activity.claim.set_waiting(None);
        }
        Busy { activity, since }
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        let mut state = self.activity.state.lock();
        let ours = state.under_way.iter().position(|at| *at == self.since);
        if let Some(ours) = ours {
            state.under_way.swap_remove(ours);
        }
        state.idle_since = Instant::now();
        if state.under_way.is_empty() && !state.is_upgraded {
            (self.activity.claim).set_waiting(Some(state.idle_since.into()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_net::allowance::Allowance;

    #[tokio::test]
    async fn clients_that_vanish_are_noticed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tcp = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        tune(&tcp);
        let socket = socket2::SockRef::from(&tcp);
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap(), SILENCE);
    }

    #[test]
    fn slow_heads_and_silence_have_limits_of_their_own() {
        let limits = Limits {
            head: Some(Duration::from_secs(1)),
            idle: Some(Duration::from_secs(5)),
            answer: None,
        };
        let activity = Arc::new(Activity::new(false, Arc::<Allowance>::default().claim()));
        let t0 = activity.state.lock().idle_since;
        let after = |s| t0 + Duration::from_secs(s);
        assert!(matches!(
            activity.judge(limits, after(2)),
            Err(TooLong::Head)
        ));
        let busy = Busy::new(activity.clone());
        assert!(activity.judge(limits, after(100)).is_ok());
        drop(busy);
        let idle = activity.state.lock().idle_since;
        assert!(
            activity
                .judge(limits, idle + Duration::from_secs(4))
                .is_ok()
        );
        assert!(matches!(
            activity.judge(limits, idle + Duration::from_secs(5)),
            Err(TooLong::Idle)
        ));
        activity.received(1);
        assert!(matches!(
            activity.judge(limits, idle + Duration::from_secs(4)),
            Err(TooLong::Head)
        ));
        let unlimited = Limits {
            head: None,
            idle: None,
            answer: None,
        };
        assert!(activity.judge(unlimited, after(1000)).is_ok());
    }
}
