//! `POST /v1/cluster/standby`: a connection to a voter that becomes a stream when that voter
//! becomes the primary. A failover then needs no handshake and no upgrade.
//!
//! ```text
//! replica                                   voter
//!   │ POST, Upgrade: litefs-standby/1 ──▶     │
//!   │ ◀─────────────────────────── 101        │   nothing is sent, for any time
//!   │ ◀─────────────────────── ELECTED        │   each time that it opens a new epoch
//!   │ Hello ────────────────────────────▶     │   waits until writes are open, if they are not yet
//!   │ ◀───────────── BEGINS, Welcome ...      │   a stream from here on
//! ```

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::extract::{Request, State};
use axum::response::Response;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, ReadBuf};
use tokio::sync::watch;

use super::NodeError;
use super::routes::{Content, Kind, Need, Route, Table};
use super::stream::{HttpDial, serve};
use super::upgrade;
use litefs_stream::conn::Conn;
use litefs_stream::receive::DialError;
use litefs_stream::send::Sender;

const PROTOCOL: &str = "litefs-standby/1";
/// The voter has become the primary.
const ELECTED: u8 = b'E';
/// The frames of the stream follow.
const BEGINS: u8 = b'B';
/// How long a `Hello` waits for writes to open. The replica gives up after five seconds.
const OPENING: Duration = Duration::from_secs(3);

/// A node's replication sender, and a channel that receives the epoch whenever the node starts to
/// accept writes as the primary.
pub type Voter = (Arc<Sender>, watch::Receiver<u64>);

/// Declares the route.
pub fn routes(voter: Option<Voter>) -> Table {
    let route = Route::post("/v1/cluster/standby", Need::Node, Kind::Stream)
        .does("opens a connection that becomes a stream after an election")
        .returns(Content::Upgrade(PROTOCOL))
        .to(accept);
    Table::new(voter, [route])
}

async fn accept(
    State((sender, opened)): State<Voter>,
    request: Request,
) -> Result<Response, NodeError> {
    upgrade::accept(request, PROTOCOL, async move |upgraded| {
        // The replica notices a connection that ends, and opens another.
        if let Ok(conn) = until_hello(Conn::from_upgraded(upgraded), &sender, opened).await {
            serve(sender, conn).await;
        }
    })
}

/// Waits for the replica's first byte, and then for this node to be the primary.
async fn until_hello(
    mut conn: Conn,
    sender: &Sender,
    mut opened: watch::Receiver<u64>,
) -> io::Result<Conn> {
    let mut told = *opened.borrow_and_update();
    let first = loop {
        tokio::select! {
            first = conn.read.read_u8() => break first?,
            changed = opened.changed() => changed.map_err(io::Error::other)?,
        }
        let epoch = *opened.borrow_and_update();
        if std::mem::replace(&mut told, epoch) != epoch {
            conn.write.write_u8(ELECTED).await?;
            conn.write.flush().await?;
        }
    };
    // If this node is still not the primary, the stream begins with its refusal.
    let is_open = async { drop(opened.wait_for(|_| sender.epoch().is_some()).await) };
    let _ = tokio::time::timeout(OPENING, is_open).await;
    conn.write.write_u8(BEGINS).await?;
    conn.read = Box::new(io::Cursor::new([first]).chain(conn.read));
    Ok(conn)
}

/// The replica's end of a connection that is not a stream yet.
#[derive(Debug)]
pub struct Standby(Conn);

impl Standby {
    /// Connects to the voter at `url`.
    ///
    /// # Errors
    /// It cannot be reached, or refuses.
    pub async fn open(dial: &HttpDial, url: &str) -> Result<Standby, DialError> {
        dial.upgrade(url, "/v1/cluster/standby", PROTOCOL)
            .await
            .map(Standby)
    }

    /// Waits until the voter becomes the primary. Safe to cancel.
    ///
    /// # Errors
    /// The connection has ended.
    pub async fn elected(&mut self) -> io::Result<()> {
        match self.0.read.read_u8().await? {
            ELECTED => Ok(()),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Returns the connection, ready for `Hello`.
    #[must_use]
    pub fn into_stream(self) -> Conn {
        let (read, has_begun) = (self.0.read, false);
        let read = Box::new(AfterBegin { read, has_begun });
        Conn { read, ..self.0 }
    }
}

/// Skips the bytes up to [`BEGINS`]. An [`ELECTED`] may have crossed the `Hello`.
struct AfterBegin<R> {
    read: R,
    has_begun: bool,
}

impl<R: AsyncRead + Unpin> AsyncRead for AfterBegin<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while !self.has_begun {
            let mut byte = [0];
            let mut byte = ReadBuf::new(&mut byte);
            ready!(Pin::new(&mut self.read).poll_read(cx, &mut byte))?;
            match byte.filled() {
                [] => return Poll::Ready(Ok(())),
                [ELECTED] => {}
                [BEGINS] => self.has_begun = true,
                _ => return Poll::Ready(Err(io::ErrorKind::InvalidData.into())),
            }
        }
        Pin::new(&mut self.read).poll_read(cx, buf)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_stream_begins_after_its_mark_whatever_came_before() {
        for (sent, expected) in [
            ("BEBx", Some("EBx")),
            ("EEBx", Some("x")),
            ("E", Some("")),
            ("ExB", None),
        ] {
            let mut read = AfterBegin {
                read: sent.as_bytes(),
                has_begun: false,
            };
            let mut text = String::new();
            let result = read.read_to_string(&mut text).await;
            assert_eq!(result.ok().map(|_| text.as_str()), expected, "{sent}");
        }
    }
}
