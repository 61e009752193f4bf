use std::io::Cursor;

use futures_util::FutureExt as _;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use tokio::io::{DuplexStream, duplex, join, split};

use super::fuzz::{received, sent};
use super::*;

/// Nothing listens at port 0.
const URL: &str = "http://127.0.0.1:0";

#[test]
fn a_repeated_message_takes_two_bytes() {
    let messages = ["ab", "ab", "c", "ab"].map(Bytes::from);
    assert_eq!(sent(&messages), b"\0\x02ab\0\0\0\x01c\0\x02ab");
    assert!(received(b"\0\0\0\x01c").is_empty());
}

#[test]
fn an_empty_or_a_long_message_is_refused() {
    for len in [0, 1 << 16] {
        let mut frames = Frames::new(Cursor::new(Vec::new()));
        let sent = frames.send(vec![1; len].into()).now_or_never().unwrap();
        assert_eq!(sent.unwrap_err().kind(), io::ErrorKind::InvalidInput);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn a_cut_connection_delivers_only_whole_messages_in_order(
        lens in prop::collection::vec(prop::sample::select(vec![1, 2, 511, 512, 700]), 0..12),
        cut in any::<prop::sample::Index>(),
    ) {
        let messages = Vec::from_iter(lens.iter().map(|len| Bytes::from(vec![0; *len])));
        let bytes = sent(&messages);
        prop_assert_eq!(&received(&bytes), &messages);
        prop_assert!(messages.starts_with(&received(&bytes[..cut.index(bytes.len() + 1)])));
    }
}

/// Gives the leader an idle connection, and returns the member's end.
fn connect(leader: &Heartbeats) -> Frames<DuplexStream> {
    let (ours, theirs) = duplex(1024);
    let (read, write) = split(ours);
    leader.keep(URL, Frames::new(join(Box::new(read), Box::new(write))));
    Frames::new(theirs)
}

#[tokio::test]
async fn a_late_response_is_not_taken_for_that_of_the_next_heartbeat() {
    let leader = Heartbeats::new(&Dialer::Plain);
    let mut member = connect(&leader);
    assert_eq!(leader.send(URL, "1".into()).now_or_never(), None);
    assert_eq!(member.receive().await.unwrap(), "1");
    assert!(member.send("late".into()).await.is_err());
    assert_eq!(leader.send(URL, "1".into()).await, None);
}

#[tokio::test]
async fn a_heartbeat_does_not_wait_for_the_response_to_another() {
    let leader = Heartbeats::new(&Dialer::Plain);
    let mut member = connect(&leader);
    let mut first = Box::pin(leader.send(URL, "1".into()));
    assert_eq!(first.as_mut().now_or_never(), None);
    assert_eq!(leader.send(URL, "2".into()).now_or_never(), Some(None));
    member.send("yes".into()).await.unwrap();
    assert_eq!(first.await.unwrap(), "yes");
    member.send("yes".into()).await.unwrap();
    assert_eq!(leader.send(URL, "3".into()).await.unwrap(), "yes");
}

#[tokio::test(start_paused = true)]
async fn a_former_leader_closes_its_connections() {
    let leader = Heartbeats::new(&Dialer::Plain);
    let mut member = connect(&leader);
    leader.close_unused();
    assert!(member.receive().now_or_never().is_none());
    tokio::time::advance(KEPT_FOR).await;
    leader.close_unused();
    assert!(member.receive().await.is_err());
    assert!(leader.members.lock().is_empty());
}
