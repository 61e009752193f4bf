//! The memory budget on a paused clock.

#![expect(clippy::disallowed_methods, reason = "tests let time pass")]

use tokio::io::ReadBuf;
use tokio::time::timeout;

use super::*;

const KIB: usize = 1 << 10;

fn budget(kib: usize) -> Arc<MemoryBudget> {
    Arc::new(MemoryBudget::new(kib * KIB, kib * KIB))
}

/// Takes parts of one KiB for as many clients as there is room for.
fn fill(all: &Arc<MemoryBudget>, usage: Use) -> Vec<Part> {
    std::iter::from_fn(|| all.claim().try_take(usage, KIB)).collect()
}

#[test]
fn no_use_takes_the_room_that_a_request_or_its_refusal_needs() {
    for first in [Use::Connection, Use::Lasting, Use::ReadAhead, Use::Speed] {
        let all = budget(64);
        let parts = [first, Use::Request].map(|usage| fill(&all, usage));
        assert!(parts[0].len() <= 48 && parts[1].len() >= 8, "{first:?}");
        drop(parts);
        assert_eq!(all.used_len(), 0);
        assert!(all.state.lock().claims.is_empty());
    }
    let all = budget(64);
    let parts = [Use::Request, Use::Connection].map(|usage| fill(&all, usage));
    assert_eq!(parts.each_ref().map(Vec::len), [56, 8]);
    let all = budget(64);
    let parts = [Use::Lasting, Use::Read, Use::Request].map(|usage| fill(&all, usage));
    assert_eq!(parts.each_ref().map(Vec::len), [48, 4, 4]);
}

#[tokio::test(start_paused = true)]
async fn only_stalled_clients_are_cut_off_and_only_for_work_that_has_no_room() {
    let all = budget(64);
    let stalled = [8, 1].map(|kib| all.claim().add(Use::Request, kib * KIB));
    let [large, small] = stalled.each_ref().map(|part| part.claim().clone());
    let began = Instant::now();
    (stalled.iter()).for_each(|part| part.claim().set_waiting(Some(began)));
    let [freed, _kept] = stalled;
    large.on_cut(move || drop(freed));
    let moving = fill(&all, Use::Request);
    let part = all.claim().take(Use::Request, KIB).await;
    assert!((STALL..2 * STALL).contains(&began.elapsed()));
    assert!(large.is_cut() && !small.is_cut());
    assert!(moving.iter().all(|part| !part.claim().is_cut()));
    drop((part, all.claim().take(Use::Request, KIB).await));
    assert!(!small.is_cut());
}

#[tokio::test(start_paused = true)]
async fn work_gets_room_in_the_order_of_its_arrival() {
    let all = budget(64);
    let mut parts = fill(&all, Use::Request);
    let (first, second) = (all.claim(), all.claim());
    let mut waiting = std::pin::pin!(first.take(Use::Request, 2 * KIB));
    assert!(timeout(PATIENCE, &mut waiting).await.is_err());
    parts.pop();
    assert!((timeout(PATIENCE, second.take(Use::Request, KIB)).await).is_err());
    parts.pop();
    assert!(timeout(PATIENCE, waiting).await.is_ok());
}

#[test]
fn reads_grow_only_while_there_is_room() {
    for (kib, longest) in [(0, NARROW_LEN), (1 << 10, (64 << 10) - 1)] {
        let all = budget(kib);
        let (mut limit, mut bytes) = (ReadLimit::new(all.claim()), vec![0; 1 << 20]);
        let mut cx = Context::from_waker(std::task::Waker::noop());
        let lens = (0..10).map(|_| {
            let (mut buf, mut io) = (ReadBuf::new(&mut bytes), tokio::io::repeat(7));
            let read = limit.poll_read(std::pin::Pin::new(&mut io), &mut cx, &mut buf);
            assert!(read.is_ready() && buf.filled().iter().all(|byte| *byte == 7));
            buf.filled().len()
        });
        assert_eq!(lens.max(), Some(longest));
    }
}

/// Has a reader empty a socket again and again, after so many bytes each time. Returns the length
/// of the kernel's buffer.
async fn kernel_buffer_len(all: &Arc<MemoryBudget>, run_len: usize) -> usize {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let tcp = tokio::net::TcpStream::connect(listener.local_addr().unwrap());
    let tcp = tcp.await.unwrap();
    let mut buffer = kernel_buffer::KernelBuffer::of(&tcp, all.claim()).unwrap();
    for _ in 0..20 {
        buffer.count_read(run_len);
        buffer.note_empty(&tcp);
    }
    let len = socket2::SockRef::from(&tcp).recv_buffer_size().unwrap();
    assert_eq!(all.used_len(), len - kernel_buffer::FIRST_LEN);
    len
}

#[tokio::test]
async fn the_kernels_buffer_grows_only_for_a_fast_reader_and_while_there_is_room() {
    let probe = tokio::net::TcpSocket::new_v4().unwrap();
    probe.set_recv_buffer_size(1 << 29).unwrap();
    let most = usize::try_from(probe.recv_buffer_size().unwrap()).unwrap();
    for (kib, run_kib, want_kib) in [
        (1 << 20, 8, 128),
        (1 << 20, 64, 256),
        (1 << 20, 1 << 20, 8192),
        (32 << 10, 1 << 20, 4096),
        (0, 1 << 20, 128),
    ] {
        let all = budget(kib);
        let len = kernel_buffer_len(&all, run_kib * KIB).await;
        assert_eq!(len, most.min(want_kib * KIB), "{kib} {run_kib}");
        assert_eq!(all.used_len(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_takes_a_long_chunk_slowly_has_not_stalled() {
    use {bytes::Buf as _, http_body_util::BodyExt as _};
    let claim = budget(64).claim();
    let _all = claim.add(Use::Request, 64 * KIB);
    claim.set_waiting(Some(Instant::now()));
    let mut body = Reporting(
        http_body_util::Full::from("a long chunk"),
        Some(claim.clone()),
    );
    let mut chunk = body
        .frame()
        .await
        .unwrap()
        .unwrap()
        .into_data()
        .ok()
        .unwrap();
    for len in [1, 1, 1, 0] {
        chunk.advance(len);
        tokio::time::sleep(STALL * 3 / 4).await;
        claim.make_room(Use::Request, KIB);
        assert_eq!(claim.is_cut(), len == 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_waits_while_others_get_room_and_is_refused_soon_otherwise() {
    let all = budget(64);
    let mut parts = fill(&all, Use::Lasting);
    let take = async || all.claim().take_in_time(Use::Lasting, KIB).await;
    let began = Instant::now();
    assert!(take().await.is_none() && began.elapsed() < 2 * STANDSTILL);
    let leave = async {
        while parts.pop().is_some() {
            tokio::time::sleep(STANDSTILL / 2).await;
        }
    };
    let (taken, ()) = tokio::join!(
        futures_util::future::join_all((0..9).map(|_| take())),
        leave
    );
    assert!(taken.iter().all(Option::is_some));
}

#[tokio::test(start_paused = true)]
async fn the_queue_for_a_client_is_long_only_while_it_is_fast_and_there_is_room() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let tcp = tokio::net::TcpStream::connect(listener.local_addr().unwrap());
    let tcp = tcp.await.unwrap();
    for (kib, long_kib) in [(1 << 20, 2048), (1 << 10, 32)] {
        let (all, mut queue) = (budget(kib), SendQueue::of(&tcp));
        for (ms, mib, want_kib) in [
            (1, 6, 32),
            (1, 2, long_kib),
            (200, 8, long_kib),
            (300, 1, 32),
            (900, 8, 32),
        ] {
            tokio::time::advance(Duration::from_millis(ms)).await;
            queue.count(&tcp, &all.claim(), mib << 20);
            let len = socket2::SockRef::from(&tcp).tcp_notsent_lowat().unwrap();
            assert_eq!((len >> 10, all.used_len() > 0), (want_kib, want_kib > 32));
        }
    }
}
