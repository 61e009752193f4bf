//! The writing half of a replica's connection.
//!
//! A commit may wait for an acknowledgement, so the worker that synced writes it to the socket
//! itself. The worker never waits. If the socket is busy or full, the connection's task takes over.

use std::io;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Buf;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::Mutex;

use super::conn::write_all;
use super::frame::WireBuf;
use super::link::Outbox;
use super::message::Message;

/// Page checksums per frame.
const SUMS_PER_FRAME: usize = 64 << 10;

/// Writes the messages of an [`Outbox`]. Order: before `Outbox::state`.
pub(super) struct Answers(Mutex<Socket>);

struct Socket {
    write: Box<dyn AsyncWrite + Send + Unpin>,
    /// Frames that left the outbox, and that the socket has not taken yet.
    wire: WireBuf,
}

impl Answers {
    pub(super) fn new(write: Box<dyn AsyncWrite + Send + Unpin>) -> Answers {
        let wire = WireBuf::default();
        Answers(Mutex::new(Socket { write, wire }))
    }

    /// Writes the acknowledgements without waiting. After `false` the caller must wake
    /// [`run`](Answers::run), which writes the rest or meets the error.
    pub(super) fn try_write_acks(&self, outbox: &Outbox) -> bool {
        let Ok(mut socket) = self.0.try_lock() else {
            return false;
        };
        let Socket { write, wire } = &mut *socket;
        // Bytes that are left belong to `run`. Acknowledgements replace each other in the outbox
        // meanwhile, which keeps `wire` bounded.
        if wire.has_remaining() {
            return false;
        }
        let Some(acks) = outbox.take_if_only_acks() else {
            return false;
        };
        for (stream, ack) in acks {
            ack.encode(stream, wire);
        }
        let written = pin!(async {
            write.write_all_buf(wire).await?;
            write.flush().await
        });
        let polled = written.poll(&mut Context::from_waker(Waker::noop()));
        matches!(polled, Poll::Ready(Ok(())))
    }

    /// Writes messages as they arrive, and a sign of life after `alive` without one. An answer to
    /// heartbeats would not do: on a slow link those wait behind data for longer than the primary
    /// waits for this node.
    pub(super) async fn run(
        &self,
        outbox: &Outbox,
        alive: Duration,
        stall: Duration,
    ) -> io::Result<()> {
        loop {
            let arrived = tokio::time::timeout(alive, outbox.arrived.notified()).await;
            let Socket { write, wire } = &mut *self.0.lock().await;
            if arrived.is_err() {
                Message::Alive.encode(0, wire);
            }
            for (stream, message) in outbox.take() {
                match message {
                    Message::Checksums(sums) => {
                        for part in sums.chunks(SUMS_PER_FRAME) {
                            Message::Checksums(part.to_vec()).encode(stream, wire);
                            write_all(write, wire, stall).await?;
                        }
                    }
                    message => message.encode(stream, wire),
                }
            }
            write_all(write, wire, stall).await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::frame::FrameReader;
    use super::super::link::{ConnShared, Link};
    use super::*;
    use litefs_ranges::range::Applied;

    const PATIENCE: Duration = Duration::from_secs(20);

    /// Returns a connection whose socket holds `socket_len` bytes, and the primary's end of it.
    fn connect(socket_len: usize) -> (Arc<Answers>, Arc<Link>, Reader) {
        let (ours, theirs) = tokio::io::duplex(socket_len);
        let answers = Arc::new(Answers::new(Box::new(ours)));
        let link = Link::new(ConnShared::new(1, false, Arc::downgrade(&answers)), 1);
        (answers, link, FrameReader::new(theirs, PATIENCE))
    }

    type Reader = FrameReader<tokio::io::DuplexStream>;

    fn ack(link: &Link, cost: u64) {
        link.arrived(cost).unwrap();
        link.finished(cost);
        link.ack(Applied::default, false);
    }

    fn ack_of(done_bytes: u64) -> Message {
        Message::Ack {
            applied: Applied::default(),
            done_bytes,
            is_drop: false,
        }
    }

    /// Returns the next `count` messages, while the connection's task runs.
    async fn read(
        answers: &Answers,
        link: &Link,
        reader: &mut Reader,
        count: usize,
    ) -> Vec<Message> {
        let messages = async {
            let mut messages = Vec::new();
            for _ in 0..count {
                messages.push(Message::decode(reader.next().await.unwrap().unwrap()).unwrap());
            }
            messages
        };
        tokio::select! {
            ended = answers.run(&link.conn.outbox, 2 * PATIENCE, PATIENCE) => panic!("{ended:?}"),
            messages = messages => messages,
        }
    }

    #[tokio::test]
    async fn an_acknowledgement_needs_no_other_thread() {
        let (_answers, link, mut reader) = connect(1024);
        ack(&link, 5);
        let frame = reader.next().await.unwrap().unwrap();
        assert_eq!(Message::decode(frame).unwrap(), ack_of(5));
    }

    #[tokio::test]
    async fn a_full_socket_gets_the_rest_of_an_acknowledgement_and_then_only_the_newest() {
        let (answers, link, mut reader) = connect(10);
        (0..100).for_each(|_| ack(&link, 5));
        let messages = read(&answers, &link, &mut reader, 2).await;
        assert_eq!(messages, [ack_of(5), ack_of(500)]);
    }

    #[tokio::test]
    async fn an_acknowledgement_does_not_overtake_other_messages() {
        let (answers, link, mut reader) = connect(1024);
        let stalled = || Message::Stalled { why: "full".into() };
        link.conn.send(1, stalled());
        ack(&link, 5);
        let messages = read(&answers, &link, &mut reader, 2).await;
        assert_eq!(messages, [stalled(), ack_of(5)]);
    }

    #[tokio::test]
    async fn a_lane_does_not_keep_an_ended_connection_open() {
        let (answers, link, mut reader) = connect(1024);
        drop(answers);
        ack(&link, 5);
        assert!(reader.next().await.unwrap().is_none());
    }
}
