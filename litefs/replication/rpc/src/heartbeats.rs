//! `POST /v1/cluster/heartbeats`: a connection that carries Raft's heartbeats without HTTP.
//!
//! A heartbeat usually equals the one before, and so does its response. Each then takes two bytes.
//! The leader uses `POST /v1/raft` whenever no such connection is idle, so it waits for no dial.
//! Format: docs/internals/formats/raft.md.

#[doc(hidden)]
pub mod fuzz;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, Join};
use tokio::time::{Instant, timeout};

use super::NodeError;
use super::stream::HttpDial;
use litefs_base::complaint::is_news;
use litefs_net::Dialer;
use litefs_stream::receive::DialError;

pub const PATH: &str = "/v1/cluster/heartbeats";
pub const PROTOCOL: &str = "litefs-heartbeats/1";
/// How long the leader keeps an unused connection. The member keeps it twice as long.
const KEPT_FOR: Duration = Duration::from_secs(30);
/// The least time between two dials of a member, and the same after it has refused one.
const DIAL_PAUSE: Duration = Duration::from_secs(2);
const REFUSED_PAUSE: Duration = Duration::from_secs(30);
/// A heartbeat has about 350 bytes.
const BUFFER_LEN: usize = 512;

/// One end of a connection.
struct Frames<T> {
    io: BufReader<T>,
    last_sent: Bytes,
    last_received: Bytes,
}

impl<T: AsyncRead + AsyncWrite + Unpin> Frames<T> {
    fn new(io: T) -> Frames<T> {
        Frames {
            io: BufReader::with_capacity(BUFFER_LEN, io),
            last_sent: Bytes::new(),
            last_received: Bytes::new(),
        }
    }

    /// Sends a message.
    ///
    /// # Errors
    /// The connection has failed, or the message is empty or has more than 65,535 bytes.
    async fn send(&mut self, message: Bytes) -> io::Result<()> {
        let len = u16::try_from(message.len()).ok().filter(|len| *len > 0);
        let len = len.ok_or(io::ErrorKind::InvalidInput)?;
        if message == self.last_sent {
            self.io.write_all(&[0, 0]).await?;
        } else {
            let frame = [&len.to_be_bytes(), &message[..]].concat();
            self.io.write_all(&frame).await?;
            self.last_sent = message;
        }
        self.io.flush().await
    }

    /// Waits for a message.
    ///
    /// # Errors
    /// The connection has ended, or its first frame is a repetition.
    async fn receive(&mut self) -> io::Result<Bytes> {
        let len = usize::from(self.io.read_u16().await?);
        if len > 0 {
            let mut message = vec![0; len];
            self.io.read_exact(&mut message).await?;
            self.last_received = message.into();
        }
        match self.last_received.is_empty() {
            true => Err(io::ErrorKind::InvalidData.into()),
            false => Ok(self.last_received.clone()),
        }
    }
}

/// Responds to a leader's heartbeats until its connection ends.
pub async fn serve<F>(upgraded: Upgraded, respond: impl Fn(Bytes) -> F + Sync) -> io::Result<()>
where
    F: Future<Output = Result<Bytes, NodeError>>,
{
    let mut frames = Frames::new(TokioIo::new(upgraded));
    loop {
        let exchange = async {
            let response = respond(frames.receive().await?).await;
            frames.send(response.map_err(io::Error::other)?).await
        };
        timeout(2 * KEPT_FOR, exchange).await??;
    }
}

type Dialled = Frames<Join<Box<dyn AsyncRead + Send + Unpin>, Box<dyn AsyncWrite + Send + Unpin>>>;

/// The leader's connections for heartbeats.
pub struct Heartbeats {
    dial: HttpDial,
    /// By the member's URL. A leaf lock.
    members: Mutex<HashMap<String, Connections>>,
}

struct Connections {
    /// With the time of the last use, newest last.
    idle: Vec<(Instant, Dialled)>,
    /// No further one is dialled before this time.
    dial_at: Instant,
}

impl std::fmt::Debug for Heartbeats {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Heartbeats")
    }
}

impl Heartbeats {
    /// Makes it without a connection.
    #[must_use]
    pub fn new(dialer: &Dialer) -> Arc<Heartbeats> {
        let dial = HttpDial {
            dialer: dialer.clone(),
            ..HttpDial::default()
        };
        let members = Mutex::default();
        Arc::new(Heartbeats { dial, members })
    }

    /// Sends a heartbeat, and returns the response. Returns nothing if no connection is idle, or if
    /// that connection fails. Dropping the future closes it, so no response is taken for another's.
    pub async fn send(self: &Arc<Self>, url: &str, heartbeat: Bytes) -> Option<Bytes> {
        let mut frames = self.take_or_dial(url)?;
        frames.send(heartbeat).await.ok()?;
        let response = frames.receive().await.ok()?;
        self.keep(url, frames);
        Some(response)
    }

    /// Closes the connections that were not used lately.
    pub fn close_unused(&self) {
        let now = Instant::now();
        self.members.lock().retain(|_, member| {
            member.idle.retain(|(at, _)| now < *at + KEPT_FOR);
            !member.idle.is_empty() || now < member.dial_at
        });
    }

    /// Takes the newest idle connection. Without one, it may dial one for later heartbeats.
    fn take_or_dial(self: &Arc<Self>, url: &str) -> Option<Dialled> {
        let now = Instant::now();
        self.with(url, |member| {
            member.idle.retain(|(at, _)| now < *at + KEPT_FOR);
            if member.idle.is_empty() && now >= member.dial_at {
                member.dial_at = now + DIAL_PAUSE;
                tokio::spawn(self.clone().dial(url.to_owned()));
            }
            member.idle.pop().map(|(_, frames)| frames)
        })
    }

    async fn dial(self: Arc<Self>, url: String) {
        match self.dial.upgrade(&url, PATH, PROTOCOL).await {
            Ok(conn) => self.keep(&url, Frames::new(tokio::io::join(conn.read, conn.write))),
            Err(error @ DialError::Refused { .. }) => {
                // Heartbeats still arrive, so this is no warning.
                if is_news("heartbeats", &error.to_string()) {
                    tracing::info!(%error, "heartbeats go as HTTP requests, which take more traffic");
                }
                self.with(&url, |it| it.dial_at = Instant::now() + REFUSED_PAUSE);
            }
            // The heartbeat that went as a request reports this failure.
            Err(_) => {}
        }
    }

    fn keep(&self, url: &str, frames: Dialled) {
        self.with(url, |member| member.idle.push((Instant::now(), frames)));
    }

    fn with<T>(&self, url: &str, change: impl FnOnce(&mut Connections) -> T) -> T {
        let mut members = self.members.lock();
        if let Some(member) = members.get_mut(url) {
            return change(member);
        }
        let (idle, dial_at) = (Vec::new(), Instant::now());
        change((members.entry(url.to_owned())).or_insert(Connections { idle, dial_at }))
    }
}
