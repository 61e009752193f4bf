//! The accepting end of TLS, which holds no buffer while it is idle.
//!
//! A connection of tokio-rustls keeps 4 KiB for its next read (`prepare_read` in rustls). That would
//! be a third of an idle WebSocket on the primary. The unbuffered API leaves the buffers to us.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, EncryptError};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};

use crate::Tcp;

const READ_LEN: usize = 16 << 10;
/// Bounds one write, and an incomplete message of the handshake. rustls has the same limits.
const MAX_LEN: usize = 64 << 10;

/// An accepted connection. Written bytes may stay in it until it is flushed.
pub struct ServerTls<T = Tcp> {
    pub(super) io: T,
    pub(super) tls: UnbufferedServerConnection,
    /// The beginning of a record or of a message.
    incoming: BytesMut,
    plain: BytesMut,
    outgoing: BytesMut,
    /// The other end sends no more.
    has_ended: bool,
    failure: Option<rustls::Error>,
}

#[derive(Clone, Copy)]
enum Output<'a> {
    Nothing,
    Data(&'a [u8]),
    Close,
}

/// Removes the first bytes of a buffer, and frees it once it is empty.
fn consume(buffer: &mut BytesMut, len: usize) {
    buffer.advance(len);
    if buffer.is_empty() {
        *buffer = BytesMut::new();
    }
}

/// Appends `len` bytes to a buffer, and returns them.
fn grow(buffer: &mut BytesMut, len: usize) -> &mut [u8] {
    let start = buffer.len();
    buffer.resize(start + len, 0);
    &mut buffer[start..]
}

fn general(error: impl std::fmt::Display) -> rustls::Error {
    rustls::Error::General(format!("{error}"))
}

impl<T: AsyncRead + AsyncWrite + Unpin> ServerTls<T> {
    /// Completes the handshake. The caller bounds the time.
    pub(super) async fn accept(io: T, config: Arc<rustls::ServerConfig>) -> io::Result<Box<Self>> {
        let mut this = Box::new(ServerTls {
            io,
            tls: UnbufferedServerConnection::new(config).map_err(io::Error::other)?,
            incoming: BytesMut::new(),
            plain: BytesMut::new(),
            outgoing: BytesMut::new(),
            has_ended: false,
            failure: None,
        });
        while this.tls.is_handshaking() {
            if this.has_ended {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let received = std::future::poll_fn(|cx| this.poll_receive(cx)).await;
            // After a failure this sends the alert, from which the other end learns the reason.
            received.and(this.flush().await)?;
        }
        Ok(this)
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check()?;
        if self.incoming.len() >= MAX_LEN {
            return Poll::Ready(Err(io::Error::other("a message of TLS is too long")));
        }
        let mut space = [MaybeUninit::uninit(); READ_LEN];
        let mut read = ReadBuf::uninit(&mut space);
        ready!(Pin::new(&mut self.io).poll_read(cx, &mut read))?;
        self.has_ended = read.filled().is_empty();
        self.incoming.extend_from_slice(read.filled());
        Poll::Ready(self.process(Output::Nothing))
    }

    fn check(&self) -> io::Result<()> {
        let invalid = |error| Err(io::Error::new(io::ErrorKind::InvalidData, error));
        self.failure.clone().map_or(Ok(()), invalid)
    }

    /// Decrypts all complete records, and then encrypts `output`.
    fn process(&mut self, output: Output<'_>) -> io::Result<()> {
        // rustls hands out a queued alert before it looks at the input again.
        while self.failure.is_none() || self.tls.wants_write() {
            match self.step(output) {
                Ok(true) => break,
                Ok(false) => {}
                Err(_) if self.failure.is_some() => break,
                Err(error) => self.failure = Some(error),
            }
        }
        self.check()
    }

    /// Returns `true` once all is done. rustls names the length that it needs if it gets no space.
    fn step(&mut self, output: Output<'_>) -> Result<bool, rustls::Error> {
        let status = self.tls.process_tls_records(&mut self.incoming);
        let (mut used_len, mut is_done) = (status.discard, false);
        match status.state? {
            ConnectionState::ReadTraffic(mut records) => {
                while let Some(record) = records.next_record().transpose()? {
                    used_len += record.discard;
                    self.plain.extend_from_slice(record.payload);
                }
            }
            ConnectionState::EncodeTlsData(mut data) => {
                if let Err(EncodeError::InsufficientSize(it)) = data.encode(&mut []) {
                    let space = grow(&mut self.outgoing, it.required_size);
                    data.encode(space).map_err(general)?;
                }
            }
            ConnectionState::TransmitTlsData(data) => data.done(),
            ConnectionState::PeerClosed => self.has_ended = true,
            ConnectionState::WriteTraffic(mut traffic) => {
                let (start, mut len) = (self.outgoing.len(), 0);
                // An update of the keys can make the second try longer than the first.
                while !is_done {
                    let space = grow(&mut self.outgoing, len);
                    let written = match output {
                        Output::Nothing => Ok(0),
                        Output::Data(data) => traffic.encrypt(data, space),
                        Output::Close => traffic.queue_close_notify(space),
                    };
                    self.outgoing
                        .truncate(start + written.as_ref().unwrap_or(&0));
                    match written {
                        Ok(_) => is_done = true,
                        Err(EncryptError::InsufficientSize(it)) => len = it.required_size,
                        Err(error) => return Err(general(error)),
                    }
                }
            }
            _ if matches!(output, Output::Data(_)) => return Err(general("write after close")),
            _ => is_done = true,
        }
        consume(&mut self.incoming, used_len);
        Ok(is_done)
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncRead for ServerTls<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.plain.is_empty() && !self.has_ended {
            ready!(self.poll_receive(cx))?;
        }
        let len = self.plain.len().min(buf.remaining());
        buf.put_slice(&self.plain[..len]);
        consume(&mut self.plain, len);
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ServerTls<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.as_mut().poll_flush(cx))?;
        let len = buf.len().min(MAX_LEN);
        self.process(Output::Data(&buf[..len]))?;
        // The next write or flush sends the rest.
        let _ = self.poll_flush(cx)?;
        Poll::Ready(Ok(len))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [only] = bufs {
            return self.poll_write(cx, only);
        }
        ready!(self.as_mut().poll_flush(cx))?;
        let len = MAX_LEN.min(bufs.iter().map(|buf| buf.len()).sum());
        let mut joined = Vec::with_capacity(len);
        for buf in bufs {
            joined.extend_from_slice(&buf[..buf.len().min(len - joined.len())]);
        }
        self.poll_write(cx, &joined)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let ServerTls { io, outgoing, .. } = self.get_mut();
        while !outgoing.is_empty() {
            match ready!(Pin::new(&mut *io).poll_write(cx, outgoing))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                len => consume(outgoing, len),
            }
        }
        Pin::new(io).poll_flush(cx)
    }

    /// rustls queues only one `close_notify`, however often this is polled.
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.process(Output::Close)?;
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use litefs_security::{Identity, Keys, Secrets, server_name};
    use tokio::io::{AsyncReadExt as _, DuplexStream};
    use tokio_rustls::{TlsConnector, client::TlsStream};

    use super::*;

    fn keys() -> Keys {
        let secrets = Secrets::parse(&litefs_security::random_text().unwrap()).unwrap();
        let identity = Identity {
            node_id: 1,
            hosts: Vec::new(),
        };
        Keys::new(&secrets, &identity).unwrap()
    }

    /// The wire carries `len` bytes at a time, and the client's records are short.
    async fn pair(len: usize) -> (TlsStream<DuplexStream>, Box<ServerTls<DuplexStream>>) {
        let (keys, (near, far)) = (keys(), tokio::io::duplex(len));
        let mut config = (*keys.client).clone();
        config.max_fragment_size = Some(len.min(READ_LEN));
        let client = TlsConnector::from(Arc::new(config)).connect(server_name(), near);
        tokio::try_join!(client, ServerTls::accept(far, keys.server)).unwrap()
    }

    #[tokio::test]
    async fn bytes_pass_in_any_pieces_and_through_new_keys_and_leave_no_buffer() {
        let sent = Vec::from_iter((0..=250).cycle().take(200_000));
        for len in [61, 5000, 1 << 20] {
            let (mut client, mut server) = pair(len).await;
            client.get_mut().1.refresh_traffic_keys().unwrap();
            let (mut there, mut back) = (Vec::new(), Vec::new());
            let ask = async {
                client.write_all(&sent).await?;
                client.shutdown().await?;
                client.read_to_end(&mut back).await
            };
            let echo = async {
                server.read_to_end(&mut there).await?;
                let (first, rest) = there.split_at(7);
                server
                    .write_all_buf(&mut bytes::Buf::chain(first, rest))
                    .await?;
                server.shutdown().await
            };
            tokio::try_join!(ask, echo).unwrap();
            assert!(back == sent, "{len}");
            let buffers = [&server.incoming, &server.plain, &server.outgoing];
            assert_eq!(buffers.map(BytesMut::capacity), [0; 3]);
        }
    }

    #[tokio::test]
    async fn a_damaged_record_ends_the_connection_for_good() {
        let (mut client, mut server) = pair(5000).await;
        let record = [&[23, 3, 3, 0, 32][..], &[0; 32]].concat();
        client.get_mut().0.write_all(&record).await.unwrap();
        client.write_all(b"later").await.unwrap();
        assert!(server.read_u8().await.is_err() && server.read_u8().await.is_err());
        assert!(server.write_all(b"a").await.is_err());
    }

    #[tokio::test]
    async fn a_bad_handshake_gets_an_alert_and_half_of_one_ends() {
        for (sent, first) in [
            (&[22, 3, 1, 0, 4, 1, 0, 0, 0][..], Some(21)),
            (&[22, 3], None),
        ] {
            let (mut near, far) = tokio::io::duplex(999);
            near.write_all(sent).await.unwrap();
            near.shutdown().await.unwrap();
            assert!(ServerTls::accept(far, keys().server).await.is_err());
            assert_eq!(near.read_u8().await.ok(), first);
        }
    }
}
