//! The limits on a paused clock. `tests/it/limits.rs` has them on a whole node.

#![expect(clippy::disallowed_methods, reason = "tests let time pass")]

use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, Bytes};
use futures_util::stream;
use http_body_util::BodyExt as _;

use super::*;
use crate::routes::tests::all;
use litefs_base::timeouts::BODY_STALL;

/// A body without end, with a pause before each chunk.
fn endless(chunk_len: usize, pause: Duration) -> Body {
    Body::from_stream(stream::unfold((), move |()| async move {
        tokio::time::sleep(pause).await;
        Some((Ok::<_, Infallible>(Bytes::from(vec![0; chunk_len])), ()))
    }))
}

fn request(path: &str, body: Body) -> Request {
    Request::post(path).body(body).unwrap()
}

async fn status(limits: &Limits, path: &str, body: Body) -> u16 {
    let (router, connection) = (
        Router::new().fallback(async || ()),
        CancellationToken::new(),
    );
    let answer = limits
        .serve(&all(), router, request(path, body), &connection)
        .await;
    answer.into_response().status().as_u16()
}

#[tokio::test(start_paused = true)]
async fn every_route_refuses_a_body_without_end_and_one_that_trickles() {
    let limits = Limits::default();
    for Route { path, .. } in all().iter().filter(|route| route.path != "/import") {
        assert_eq!(
            status(&limits, path, endless(1 << 20, Duration::ZERO)).await,
            413,
            "{path}"
        );
        let began = Instant::now();
        assert_eq!(
            status(&limits, path, endless(1, BODY_STALL / 4)).await,
            408,
            "{path}"
        );
        assert!(began.elapsed() < 2 * BODY_STALL);
    }
    assert_eq!(limits.buffered.available_permits(), MAX_BUFFERED_LEN);
}

#[tokio::test(start_paused = true)]
async fn listeners_count_with_their_headers_and_leave_room_for_waits_and_reports() {
    let budget = Arc::new(MemoryBudget::new(1 << 20, 1 << 20));
    let (limits, connection) = (Limits::within(budget.clone()), CancellationToken::new());
    let router = Router::new().fallback(async || endless(1, BODY_STALL));
    let get = async |path: &str| {
        let request = Request::get(path).body(Body::empty()).unwrap();
        let answer = (limits.serve(&all(), router.clone(), request, &connection)).await;
        answer.into_response()
    };
    let (mut kept, path) = (Vec::new(), format!("/v1/changes?{}", "t".repeat(30_000)));
    for _ in 0..10 {
        kept.push(get(&path).await);
    }
    let statuses = Vec::from_iter(kept.iter().map(|answer| answer.status().as_u16()));
    assert_eq!(statuses, [[200; 6].as_slice(), &[503; 4]].concat());
    for path in ["/v1/wait", "/v1/status"] {
        assert_eq!(get(path).await.status(), 200);
    }
    drop(kept);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(budget.used_len(), 0);
}

#[tokio::test(start_paused = true)]
async fn an_import_may_take_any_time_while_it_keeps_its_pace() {
    let mut steady = body::paced(endless(SMALL_LEN, BODY_STALL / 2));
    for _ in 0..100 {
        assert!(steady.frame().await.unwrap().is_ok());
    }
    assert!(
        body::paced(endless(1, BODY_STALL / 4))
            .collect()
            .await
            .is_err()
    );
}

#[tokio::test(start_paused = true)]
async fn small_bodies_pass_while_large_ones_have_used_up_the_memory() {
    let limits = Limits::default();
    limits.buffered.forget_permits(MAX_BUFFERED_LEN);
    for (len, want) in [(SMALL_LEN, 200), (SMALL_LEN + 1, 429)] {
        assert_eq!(status(&limits, "/v1/raft", vec![0; len].into()).await, want);
    }
}

#[tokio::test(start_paused = true)]
async fn requests_past_their_rate_are_refused_and_other_kinds_are_not() {
    let limits = Limits::default();
    for _ in 0..2000 {
        assert_eq!(status(&limits, "/handoff", Body::empty()).await, 200);
    }
    assert_eq!(status(&limits, "/handoff", Body::empty()).await, 429);
    assert_eq!(status(&limits, "/v1/raft", Body::empty()).await, 200);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(status(&limits, "/handoff", Body::empty()).await, 200);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_reads_nothing_loses_its_connection_and_an_idle_subscriber_does_not() {
    for (pause, is_cut_off) in [(Duration::ZERO, true), (100 * BODY_STALL, false)] {
        let (limits, connection) = (Limits::default(), CancellationToken::new());
        let router = Router::new().fallback(async move || endless(100, pause));
        let _unread = limits
            .serve(
                &all(),
                router,
                request("/events", Body::empty()),
                &connection,
            )
            .await;
        tokio::time::sleep(2 * BODY_STALL).await;
        assert_eq!(connection.is_cancelled(), is_cut_off);
    }
}

#[tokio::test(start_paused = true)]
async fn work_that_goes_on_without_its_client_keeps_its_place() {
    let (limits, connection) = (Limits::default(), CancellationToken::new());
    let router = Router::new().fallback(async || tokio::time::sleep(BODY_STALL).await);
    let routes = all();
    for _ in 0..64 {
        let serving = limits.serve(
            &routes,
            router.clone(),
            request("/export", Body::empty()),
            &connection,
        );
        assert!(
            tokio::time::timeout(Duration::from_millis(1), serving)
                .await
                .is_err()
        );
    }
    assert_eq!(status(&limits, "/export", Body::empty()).await, 429);
    tokio::time::sleep(BODY_STALL).await;
    assert_eq!(status(&limits, "/export", Body::empty()).await, 200);
}
