//! The proxy's listener: HTTP/1.1, and HTTP/2 with prior knowledge.
//!
//! Each connection and each request takes its memory from the node's memory budget first
//! (`net::memory_budget`). A client that exceeds a timeout is disconnected.

use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use hyper::body::{Body as _, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode, Version};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::activity::{Activity, Busy, Limits, TooLong, watch};
use super::forwarded::Client;
use super::handle::Proxy;
use super::socket::Socket;
use litefs_net::memory_budget::{Part, Use};
use litefs_net::{Clients, Slot, begins_with_http2, listen};

/// Connections at a time; more wait in the kernel's backlog.
const MAX_CONNECTIONS: usize = 32_768;
/// The memory of a connection: its task, and the two buffers of hyper.
const CONNECTION_LEN: usize = 16 << 10;
/// The further memory of a connection of HTTP/2, and the bytes of bodies that it may leave unread
/// with and without room for speed.
const HTTP2_LEN: usize = 32 << 10;
const WIDE_WINDOW: u32 = 1 << 20;
const NARROW_WINDOW: u32 = 64 << 10;
/// Longest request line and headers.
const MAX_HEAD_LEN: usize = 64 << 10;
const MAX_HEADERS: usize = 200;
/// Requests at a time on one connection of HTTP/2.
const MAX_STREAMS: u32 = 250;
/// How often a silent client of HTTP/2 is asked whether it is there.
const PING: Duration = Duration::from_secs(20);
/// What a shutdown gives requests under way.
const DRAIN: Duration = Duration::from_secs(5);
/// A balancer sends its request within this time after it has connected.
const FIRST_REQUEST: Duration = Duration::from_millis(200);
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
    /// Closes only the listener. It is a child of `stop`.
    close: CancellationToken,
    task: JoinHandle<()>,
}

impl Running {
    /// Takes no more connections, and returns once the last ones have had the time for a request.
    pub(super) async fn close(&self) {
        self.close.cancel();
        #[expect(clippy::disallowed_methods, reason = "a grace period")]
        tokio::time::sleep(FIRST_REQUEST).await;
    }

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
    let close = stop.child_token();
    let task = tokio::spawn(serve(proxy, listener, slots, [close.clone(), stop.clone()]));
    Ok(Running { stop, close, task })
}

pub(super) async fn serve(
    proxy: Arc<Proxy>,
    listener: TcpListener,
    slots: Arc<Semaphore>,
    [close, stop]: [CancellationToken; 2],
) {
    // Each connection holds a receiver.
    let served = tokio::sync::watch::Sender::new(());
    let mut clients = Clients::new(listener, slots);
    let admit = async |(slot, tcp, client): (Slot, TcpStream, SocketAddr)| {
        let claim = proxy.budget().claim();
        let taking = stop.run_until_cancelled(claim.take(Use::Connection, CONNECTION_LEN));
        let Some(memory) = taking.await else { return };
        let (proxy, stop, alive) = (proxy.clone(), stop.clone(), served.subscribe());
        tokio::spawn(async move {
            connection(proxy, tcp, client.ip(), (slot, memory), stop).await;
            drop(alive);
        });
    };
    while let Some(client) = close.run_until_cancelled(clients.next()).await {
        admit(client).await;
    }
    for client in clients.close() {
        admit(client).await;
    }
    stop.cancelled().await;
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
        let (activity, client) = (activity.clone(), Client::new(client));
        move |request: Request<Incoming>| {
            let busy = Busy::new(activity.clone(), request.method().is_safe());
            let lacks_chunks = request.version() == Version::HTTP_10;
            // hyper moves this future three times, so the large part stays in one place.
            let answer = Box::pin(proxy.clone().serve(request, client.clone()));
            answer.map(move |answer| {
                if lacks_chunks && answer.body().size_hint().exact().is_none() {
                    busy.note_delimited_by_close();
                }
                if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
                    busy.note_upgrade();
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
            .half_close(true) // `socket` notices a client that has left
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

#[cfg(test)]
mod tests {
    use super::*;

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
}
