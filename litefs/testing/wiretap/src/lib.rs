//! Lets the relays of tests read and change what nodes say to each other.
//!
//! ```text
//! node ══TLS══▶ accept ──▶ the test's relay ──▶ connect ══TLS══▶ node
//! ```
//! Both ends act as a node of the cluster, so the test needs the cluster's secret. Each end has
//! a thread: on a busy machine, a shared one falls behind until the nodes' requests time out.

use std::io;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;

use litefs_security::{Identity, Keys, Secrets, server_name};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::runtime::Builder;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// Has the certificate of a node.
pub struct Wiretap(Keys);

impl Wiretap {
    /// Takes the text of a file with secrets.
    ///
    /// # Errors
    /// It has no valid secret.
    pub fn new(secrets: &str) -> io::Result<Wiretap> {
        let identity = Identity {
            node_id: 1,
            hosts: Vec::new(),
        };
        let keys = Secrets::parse(secrets).and_then(|secrets| Keys::new(&secrets, &identity));
        keys.map(Wiretap).map_err(io::Error::other)
    }

    /// Takes a connection from a node, and returns its plain end. That ends if the handshake fails.
    ///
    /// # Errors
    /// The process has no descriptor or thread to spare.
    pub fn accept(&self, tcp: TcpStream) -> io::Result<UnixStream> {
        tap(tcp, |tcp| {
            TlsAcceptor::from(self.0.server.clone()).accept(tcp)
        })
    }

    /// Does the same with a connection to a node.
    ///
    /// # Errors
    /// As [`Self::accept`].
    pub fn connect(&self, tcp: TcpStream) -> io::Result<UnixStream> {
        tap(tcp, |tcp| {
            TlsConnector::from(self.0.client.clone()).connect(server_name(), tcp)
        })
    }
}

fn tap<S, F>(
    tcp: TcpStream,
    shake: impl FnOnce(tokio::net::TcpStream) -> F,
) -> io::Result<UnixStream>
where
    S: AsyncRead + AsyncWrite + Send + 'static,
    F: Future<Output = io::Result<S>> + Send + 'static,
{
    let (ours, theirs) = UnixStream::pair()?;
    tcp.set_nodelay(true)?;
    tcp.set_nonblocking(true)?;
    ours.set_nonblocking(true)?;
    let runtime = Builder::new_current_thread().enable_io().build()?;
    let entered = runtime.enter();
    let mut plain = tokio::net::UnixStream::from_std(ours)?;
    let handshake = shake(tokio::net::TcpStream::from_std(tcp)?);
    drop(entered);
    let passing = async move {
        if let Ok(tls) = handshake.await {
            let ((from_node, to_node), (from_test, to_test)) =
                (tokio::io::split(tls), plain.split());
            tokio::join!(pass(from_node, to_test), pass(from_test, to_node));
        }
    };
    std::thread::Builder::new().spawn(move || runtime.block_on(passing))?;
    Ok(theirs)
}

/// Each kind of failure looks like the end of the connection.
async fn pass(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
    let _ = tokio::io::copy(&mut from, &mut to).await;
    let _ = to.shutdown().await;
}
