//! Tests mux connections on loopback, with a server that echoes each pipe.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::Empty;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::{Slot, Stream};

const PATIENCE: Duration = Duration::from_secs(30);

/// Returns a mux connection, and the task that has its other end.
async fn echoing(slot_count: usize, retired: CancellationToken) -> (MuxConnection, JoinHandle<()>) {
    let echo = |slot, pipe| async move {
        let (mut from, mut to) = tokio::io::split(pipe);
        let _ = tokio::io::copy(&mut from, &mut to).await;
        drop(slot);
    };
    serving(slot_count, retired, echo).await
}

async fn serving<F: Future<Output = ()> + Send + 'static>(
    slot_count: usize,
    retired: CancellationToken,
    serve_pipe: impl Fn(Slot, Pipe) -> F + Send + 'static,
) -> (MuxConnection, JoinHandle<()>) {
    litefs_testkit::survive_broken_pipes();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let server = tokio::spawn(async move {
        let (tcp, _) = listener.accept().await.unwrap();
        crate::tune(&tcp);
        let (upgrades, mut upgrade) = mpsc::unbounded_channel();
        let service = hyper::service::service_fn(|mut request| {
            let (response, upgrade) = accept::<_, Empty<bytes::Bytes>>(&mut request).unwrap();
            upgrades.send(upgrade).unwrap();
            async { Ok::<_, Infallible>(response) }
        });
        let http = hyper::server::conn::http1::Builder::new();
        let http = http.serve_connection(TokioIo::new(tcp), service);
        http.with_upgrades().await.unwrap();
        let (slots, closing) = (
            Arc::new(Semaphore::new(slot_count)),
            CancellationToken::new(),
        );
        let upgrade = upgrade.recv().await.unwrap();
        serve(upgrade, &slots, serve_pipe, retired.cancelled(), &closing).await;
    });
    let stream = Stream::Plain(TcpStream::connect(addr).await.unwrap().into());
    (
        MuxConnection::open(stream).await.unwrap().mux.unwrap(),
        server,
    )
}

async fn echo(pipe: &mut Pipe) -> std::io::Result<u8> {
    pipe.write_u8(7).await?;
    tokio::time::timeout(PATIENCE, pipe.read_u8())
        .await
        .unwrap()
}

#[tokio::test]
async fn a_pipe_that_is_not_read_holds_up_no_other_and_loses_nothing() {
    let (mux, _server) = echoing(9, CancellationToken::new()).await;
    let sent: Vec<u8> = (0..=250).cycle().take(4 * PIPE_WINDOW as usize).collect();
    let (mut from, mut to) = tokio::io::split(mux.pipe().0);
    let (first, rest) =
        sent.split_at((PIPE_WINDOW + REQUEST_WINDOW) as usize - SEND_BUFFER_LEN * 8);
    to.write_all(first).await.unwrap();
    assert_eq!(echo(&mut mux.pipe().0).await.unwrap(), 7);
    assert!(mux.bulk_at().is_some());
    let mut back = Vec::new();
    let writing = async { to.write_all(rest).await.and(to.shutdown().await) };
    tokio::try_join!(writing, from.read_to_end(&mut back)).unwrap();
    assert!(back == sent);
}

#[tokio::test]
async fn only_a_pipe_that_came_after_the_end_of_the_other_node_counts_as_unread() {
    let (mux, server) = echoing(9, CancellationToken::new()).await;
    let (mut early, early_fate) = mux.pipe();
    echo(&mut early).await.unwrap();
    // The second exchange leaves no frame unread, which would turn the FIN into a reset.
    echo(&mut early).await.unwrap();
    let (mut late, late_fate) = mux.pipe();
    server.abort();
    let _ = server.await;
    assert!(echo(&mut late).await.is_err() && echo(&mut early).await.is_err());
    assert!(late_fate.is_unread() && !early_fate.is_unread() && !mux.is_open());
}

#[tokio::test]
async fn a_pipe_without_a_slot_is_refused_unread() {
    let (mux, _server) = echoing(0, CancellationToken::new()).await;
    let (mut pipe, fate) = mux.pipe();
    assert!(echo(&mut pipe).await.is_err() && fate.is_unread() && mux.is_open());
}

#[tokio::test]
async fn a_retired_mux_serves_its_pipes_to_their_end() {
    let retired = CancellationToken::new();
    let (mux, server) = echoing(9, retired.clone()).await;
    let mut pipe = mux.pipe().0;
    echo(&mut pipe).await.unwrap();
    retired.cancel();
    while mux.is_open() {
        echo(&mut pipe).await.unwrap();
    }
    let (mut late, fate) = mux.pipe();
    assert!(echo(&mut late).await.is_err() && fate.is_unread());
    echo(&mut pipe).await.unwrap();
    drop(pipe);
    tokio::time::timeout(PATIENCE, server)
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn an_end_that_only_writes_learns_that_the_other_has_left() {
    let (errors, mut error) = mpsc::unbounded_channel();
    let push = move |_, mut pipe: Pipe| {
        let errors = errors.clone();
        async move {
            pipe.read_to_end(&mut Vec::new()).await.unwrap();
            let pushed = tokio::io::copy(&mut tokio::io::repeat(7), &mut pipe).await;
            errors.send(pushed.unwrap_err().kind()).unwrap();
        }
    };
    let (mux, _server) = serving(9, CancellationToken::new(), push).await;
    let mut pipe = mux.pipe().0;
    pipe.shutdown().await.unwrap();
    pipe.read_u8().await.unwrap();
    drop(pipe);
    let error = tokio::time::timeout(PATIENCE, error.recv()).await.unwrap();
    assert_eq!(error, Some(std::io::ErrorKind::BrokenPipe));
}
