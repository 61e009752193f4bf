//! The one place that opens connections: to nodes, and to the program behind the proxy.

use std::error::Error;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use rustls::{CertificateError, ClientConfig};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tower_service::Service;

use super::{Stream, Tcp, local, unless_mirrored};
use litefs_security::{Security, Session, server_name};

/// How long a node may leave bytes unacknowledged on a connection that is kept.
const SILENCE: Duration = Duration::from_secs(10);

/// The address from which this node dials other nodes, if the kernel is not to choose it. The relays
/// of `litefs dev` tell the regions apart by it.
pub static SOURCE: OnceLock<IpAddr> = OnceLock::new();

/// Set while connectors [without loopback](Connector::without_loopback) find no other way.
pub static HAS_ONLY_LOOPBACK: AtomicBool = AtomicBool::new(false);

const ONLY_LOOPBACK: &str = "it would take this visitor for a local client, because only loopback \
    reaches it; have it listen on 127.0.0.1, or on all addresses";

/// Returns this machine's first addresses of IPv4 and IPv6, other than loopback and link-local.
#[must_use]
pub fn own_addresses() -> [Option<IpAddr>; 2] {
    let (mut found, mut list) = ([None; 2], std::ptr::null_mut());
    // SAFETY: the call writes one pointer (getifaddrs(3)).
    if unsafe { libc::getifaddrs(&raw mut list) } != 0 {
        return found;
    }
    let mut next = list;
    // SAFETY: each pointer of the list is null, or valid until the list is freed.
    while let Some(entry) = unsafe { next.as_ref() } {
        next = entry.ifa_next;
        // SAFETY: as above.
        let family = unsafe { entry.ifa_addr.as_ref() }.map(|address| address.sa_family.into());
        if family == Some(libc::AF_INET) {
            // SAFETY: the family names the type.
            let v4 = unsafe { entry.ifa_addr.cast::<libc::sockaddr_in>().read_unaligned() };
            let ip = Ipv4Addr::from(v4.sin_addr.s_addr.to_ne_bytes());
            found[0] = found[0].or((!ip.is_loopback() && !ip.is_link_local()).then_some(ip.into()));
        } else if family == Some(libc::AF_INET6) {
            // SAFETY: the family names the type.
            let v6 = unsafe { entry.ifa_addr.cast::<libc::sockaddr_in6>().read_unaligned() };
            let ip = Ipv6Addr::from(v6.sin6_addr.s6_addr);
            let is_usable = !ip.is_loopback() && !ip.is_unicast_link_local();
            found[1] = found[1].or(is_usable.then_some(ip.into()));
        }
    }
    // SAFETY: nothing refers to the list any more.
    unsafe { libc::freeifaddrs(list) };
    found
}

/// How this process presents itself to the other end.
#[derive(Debug, Clone, Default)]
pub enum Dialer {
    /// Without TLS, as to a program.
    #[default]
    Plain,
    /// As a node, with its certificate.
    Node(Arc<Security>),
    /// As a command without a token: by the node's Unix socket if there is one, else without TLS.
    Local,
    /// By TLS with fixed settings, as a command that has a token.
    Tls(Arc<ClientConfig>),
}

impl Dialer {
    /// Returns the node's security, if this is the dialer of a node.
    #[must_use]
    pub fn security(&self) -> Option<&Arc<Security>> {
        match self {
            Dialer::Node(security) => Some(security),
            _ => None,
        }
    }

    /// Returns a connector that gives each step `patience`: the connection, and the handshake.
    #[must_use]
    pub fn within(&self, patience: Duration) -> Connector {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.set_local_address(self.security().and(SOURCE.get().copied()));
        // The addresses of a name share this time.
        tcp.set_connect_timeout(Some(patience));
        Connector {
            dialer: self.clone(),
            tcp,
            patience,
            avoids_loopback: false,
        }
    }
}

/// Opens connections, one by one or for a pool of hyper's.
#[derive(Debug, Clone)]
pub struct Connector {
    dialer: Dialer,
    tcp: HttpConnector,
    patience: Duration,
    avoids_loopback: bool,
}

impl Connector {
    /// Has the kernel end connections whose other end has vanished.
    #[must_use]
    pub fn with_keepalive(mut self) -> Connector {
        self.tcp.set_keepalive(Some(SILENCE / 2));
        self.tcp.set_keepalive_interval(Some(SILENCE / 4));
        self.tcp.set_keepalive_retries(Some(2));
        self.tcp.set_tcp_user_timeout(Some(SILENCE));
        self
    }

    /// Keeps the kernel from growing the buffer for received bytes. It doubles `len` (socket(7)).
    #[must_use]
    pub fn with_receive_buffer(mut self, len: usize) -> Connector {
        self.tcp.set_recv_buffer_size(Some(len));
        self
    }

    /// Connects to a server on this machine from an address that is no loopback address, if the
    /// machine has one in a family in which the server listens.
    #[must_use]
    pub fn without_loopback(mut self) -> Connector {
        self.avoids_loopback = true;
        self
    }

    /// Connects to the host and port of `http://HOST:PORT`.
    ///
    /// # Errors
    /// Nothing answers in time, or the other end has no valid certificate. No request was sent.
    pub async fn connect(&self, url: &str) -> io::Result<Stream> {
        self.open(&url.parse().map_err(io::Error::other)?).await
    }

    async fn open(&self, uri: &Uri) -> io::Result<Stream> {
        let tcp = self.open_tcp(uri).await?;
        match &self.dialer {
            Dialer::Plain => Ok(Stream::Plain(tcp)),
            Dialer::Local => {
                let unix = local::connect_beside(&tcp).await;
                Ok(unix.map_or(Stream::Plain(tcp), Stream::Local))
            }
            Dialer::Tls(config) => {
                let tls = self.shake_hands(config, tcp).await.map_err(explain)?;
                Ok(Stream::Tls(Box::new(tls.into()), None))
            }
            Dialer::Node(security) => {
                let keys = security.keys();
                let tls = self.shake_hands(&keys.client, tcp).await.map_err(explain)?;
                let session = Session::new(security, &keys, tls.get_ref().1)?;
                Ok(Stream::Tls(Box::new(tls.into()), Some(session)))
            }
        }
    }

    async fn open_tcp(&self, uri: &Uri) -> io::Result<Tcp> {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_loopback =
            host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        if self.avoids_loopback
            && is_loopback
            && let Some(tcp) = self.open_from_outside(uri).await
        {
            return Ok(tcp);
        }
        let tcp = self.open_from(None, uri).await?;
        if !self.avoids_loopback || !tcp.local_addr()?.ip().to_canonical().is_loopback() {
            return Ok(tcp);
        }
        // The host is 0.0.0.0 or a name for loopback, or the server has just begun to listen.
        let outside = self.open_from_outside(uri).await;
        HAS_ONLY_LOOPBACK.store(outside.is_none(), Ordering::Relaxed);
        outside.ok_or_else(|| io::Error::other(ONLY_LOOPBACK))
    }

    async fn open_from_outside(&self, uri: &Uri) -> Option<Tcp> {
        for source in own_addresses().into_iter().flatten() {
            if let Ok(tcp) = self.open_from(Some(source), uri).await {
                HAS_ONLY_LOOPBACK.store(false, Ordering::Relaxed);
                return Some(tcp);
            }
        }
        None
    }

    async fn open_from(&self, source: Option<IpAddr>, uri: &Uri) -> io::Result<Tcp> {
        let mut connector = self.tcp.clone();
        if source.is_some() {
            connector.set_local_address(source);
        }
        let connecting = connector.call(uri.clone());
        let connected = in_time(self.patience, connecting).await?;
        let connected = connected.map_err(|error| {
            match error.source().and_then(|e| e.downcast_ref::<io::Error>()) {
                Some(cause) if cause.kind() == io::ErrorKind::TimedOut => cause.kind().into(),
                Some(cause) => io::Error::new(cause.kind(), cause.to_string()),
                None => io::Error::other(error),
            }
        })?;
        Ok(unless_mirrored(connected.into_inner())?.into())
    }

    async fn shake_hands(
        &self,
        config: &Arc<ClientConfig>,
        tcp: Tcp,
    ) -> io::Result<TlsStream<Tcp>> {
        let handshake = TlsConnector::from(config.clone()).connect(server_name(), tcp);
        in_time(self.patience, handshake).await?
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<TokioIo<Stream>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { connector.open(&uri).await.map(TokioIo::new) })
    }
}

pub(super) async fn in_time<T>(patience: Duration, step: impl Future<Output = T>) -> io::Result<T> {
    Ok(tokio::time::timeout(patience, step).await?)
}

fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// A handshake with a node of another cluster fails with this text.
pub const ANOTHER_SECRET: &str = "the node there has another secret: give all nodes the same \
    litefs.secret or LITEFS_SECRET; a client needs the output of `litefs secret authority` in its \
    LITEFS_CA_FILE";

/// Adds the remedy to a failed handshake.
fn explain(error: io::Error) -> io::Error {
    use CertificateError::{ExpiredContext, NotValidYetContext};
    let why = match tls_error(&error) {
        // A server without TLS responds with `HTTP/1.1 400`, which is no record of TLS.
        Some(rustls::Error::InvalidMessage(_)) => {
            "the server there has no secret: check the port. If it is LiteFS or an older litefs, \
             see \"Upgrade notes\" in CHANGELOG.md"
        }
        // The certificates of 0.6.0 last 30 days.
        Some(rustls::Error::InvalidCertificate(
            ExpiredContext { .. } | NotValidYetContext { .. },
        )) => "the clock of the node there is weeks apart from this machine's: set both clocks",
        Some(rustls::Error::InvalidCertificate(_)) => ANOTHER_SECRET,
        _ => return error,
    };
    io::Error::new(error.kind(), format!("{why} (TLS: {error})"))
}

/// Keeps a static program from loading the system's name services, which need the C library that
/// they were built for. glibc has `files` and `dns` built in since 2.34. Call it before any look-up.
pub fn use_builtin_resolvers() {
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    {
        unsafe extern "C" {
            /// Overrides a line of nsswitch.conf (nss.h).
            fn __nss_configure_lookup(db: *const libc::c_char, line: *const libc::c_char) -> i32;
        }
        // SAFETY: both texts end with NUL, and live as long as the process.
        unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_server_on_loopback_sees_the_machines_own_address_under_any_name() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let plain = Dialer::Plain.within(Duration::from_secs(30));
        let own = own_addresses()[0].unwrap_or(Ipv4Addr::LOCALHOST.into());
        // Only the resolver knows that the last one is loopback (inet_aton(3)).
        for host in ["127.0.0.1", "localhost", "127.1"] {
            let uri = format!("http://{host}:{port}").parse().unwrap();
            let source = |tcp: io::Result<Tcp>| tcp.unwrap().local_addr().unwrap().ip();
            assert!(source(plain.open_tcp(&uri).await).is_loopback());
            let outside = plain.clone().without_loopback();
            assert_eq!(source(outside.open_tcp(&uri).await), own, "{host}");
        }
    }
}
