//! The Unix socket by which commands reach a node on the same machine.
//!
//! The socket is abstract (unix(7)) and named after the node's port: `litefs/:20202` for all
//! interfaces, or `litefs/127.0.0.1:20202`. So a command finds it by the node's URL alone, and a
//! killed node leaves no file. Such a socket has no permissions: each end checks the other's user.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::Semaphore;

use super::listen::{RETRY, Slot};

/// Connections at a time. They are counted apart from the port's, which strangers can use up.
const MAX_CONNECTIONS: usize = 1024;

fn name(addr: SocketAddr) -> String {
    match addr.ip().is_unspecified() {
        true => format!("litefs/:{}", addr.port()),
        false => format!("litefs/{addr}"),
    }
}

/// Takes clients in on the socket.
#[derive(Debug, Clone)]
pub struct LocalClients {
    listener: Arc<UnixListener>,
    slots: Arc<Semaphore>,
    /// The socket's name, without its first zero.
    pub name: String,
}

impl LocalClients {
    /// Opens the socket that goes with a node's port.
    ///
    /// # Errors
    /// Another process has the name.
    pub fn beside(port: &TcpListener) -> anyhow::Result<LocalClients> {
        let name = name(port.local_addr()?);
        let listener = UnixListener::bind(format!("\0{name}")).with_context(|| {
            format!("listen on the Unix socket @{name} (`ss -xlp` shows the process that has it)")
        })?;
        Ok(LocalClients {
            listener: Arc::new(listener),
            slots: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
            name,
        })
    }

    /// Waits for the next client; no error ends that. Safe to cancel.
    pub async fn next(&self) -> (Slot, UnixStream) {
        let slot = self.slots.clone().acquire_owned().await;
        let slot = slot.expect("the semaphore is never closed");
        loop {
            match self.listener.accept().await {
                Ok((unix, _)) => return (slot, unix),
                Err(error) => tracing::debug!(%error, "cannot take a local client in"),
            }
            #[expect(clippy::disallowed_methods, reason = "backs off after a failure")]
            tokio::time::sleep(RETRY).await;
        }
    }
}

/// Leads the commands for the address `from` to the node at `to`, as `litefs dev` does with TCP.
///
/// # Errors
/// Another process has the name, or no client can be taken in.
pub async fn relay_local(from: SocketAddr, to: SocketAddr) -> std::io::Result<()> {
    let listener = UnixListener::bind(format!("\0{}", name(from)))?;
    loop {
        let (mut client, _) = listener.accept().await?;
        // The node will see this process's user, so the check is made here.
        if is_root_or_same_user(&client)
            && let Ok(mut node) = UnixStream::connect(format!("\0{}", name(to))).await
            && is_root_or_same_user(&node)
        {
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut client, &mut node).await },
            );
        }
    }
}

/// Connects to the socket of the node that `tcp` leads to, if that node is on this machine.
pub(super) async fn connect_beside(tcp: &TcpStream) -> Option<UnixStream> {
    let (here, there) = (tcp.local_addr().ok()?, tcp.peer_addr().ok()?);
    if !there.ip().is_loopback() && there.ip() != here.ip() {
        return None;
    }
    for addr in [there, ([0, 0, 0, 0], there.port()).into()] {
        // Any user can take a free name, and must not get the database that a command sends.
        if let Ok(unix) = UnixStream::connect(format!("\0{}", name(addr))).await
            && is_root_or_same_user(&unix)
        {
            return Some(unix);
        }
    }
    None
}

/// Says whether the process at the other end runs as root or as this process's user.
pub(super) fn is_root_or_same_user(unix: &UnixStream) -> bool {
    let trusted = [0, rustix::process::geteuid().as_raw()];
    unix.peer_cred()
        .is_ok_and(|other| trusted.contains(&other.uid()))
}
