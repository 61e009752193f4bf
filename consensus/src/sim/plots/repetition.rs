use bytes::Bytes;
use openraft::raft::AppendEntriesRequest;

use super::{ms, with_cluster, with_mutant};
use crate::raft::Vote;
use crate::sim::mutants::Mutant;
use crate::sim::world::World;
use crate::storage::Identity;
use crate::wire::{self, Answer, AppendResponse, Request, Rpc, VoteRequest};

fn heartbeat(epoch: u64, leader: u64) -> Bytes {
    let identity = Identity {
        node_id: leader,
        cluster_id: "c1".into(),
    };
    let rpc = Rpc::Append(AppendEntriesRequest {
        vote: Vote::new_committed(epoch, leader),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    });
    let mut request = Request::new(&identity, 2, true, 540, rpc);
    request.asked_ms = Some(540);
    wire::encode_request(&request).unwrap()
}

async fn is_accepted(world: &World, request: &Bytes) -> bool {
    let request = request.clone();
    let response = world.on(2, |c| async move { c.handle(request).await });
    let reply = wire::decode_reply(&response.await);
    matches!(reply, Ok((Answer::Append(AppendResponse::Success), _)))
}

async fn is_repeated(world: &World, request: &Bytes) -> bool {
    let request = request.clone();
    let response = world.on(2, |c| async move { c.answer_again(&request) });
    response.await.is_some()
}

/// Cuts node 2 off, and returns a heartbeat that it has accepted.
async fn accepted_heartbeat(world: &World) -> Bytes {
    world.sleep(ms(500)).await;
    world.net.part(&[2], &[1, 3]);
    world.sleep(ms(50)).await;
    let request = heartbeat(world.view(1).epoch, 1);
    assert!(!is_repeated(world, &request).await);
    assert!(is_accepted(world, &request).await);
    request
}

#[test]
fn a_repeated_heartbeat_renews_the_promise_without_raft_for_two_seconds() {
    with_cluster(3, 1, |world| async move {
        let request = accepted_heartbeat(&world).await;
        for _ in 0..19 {
            assert!(is_repeated(&world, &request).await);
            world.sleep(ms(100)).await;
            assert!(world.on(2, |c| async move { c.is_led() }).await);
        }
        world.sleep(ms(150)).await;
        assert!(!is_repeated(&world, &request).await);
        assert!(is_accepted(&world, &request).await);
    });
}

#[test]
fn a_voter_repeats_no_response_while_its_vote_goes_to_the_disk() {
    let accepts_old_leader = || {
        with_cluster(3, 2, |world| async move {
            let request = accepted_heartbeat(&world).await;
            world.sleep(ms(600)).await;
            world.disk(2).set_sync_ms(1000..1001);
            let voting = world.call(2, |c| async move {
                let last = c.inner.network.log.last_log_id();
                c.vote(VoteRequest::new(Vote::new(99, 3), last), None).await
            });
            // The candidate hangs up, which releases the lock.
            world.sleep(ms(50)).await;
            voting.abort();
            assert!(voting.await.is_err());
            is_accepted(&world, &request).await
        })
    };
    assert!(!accepts_old_leader());
    assert!(with_mutant(Mutant::RepeatsAfterVote, accepts_old_leader));
}

#[test]
fn a_newer_leader_ends_the_repetition() {
    with_cluster(3, 3, |world| async move {
        let old = accepted_heartbeat(&world).await;
        world.disk(2).set_sync_ms(1000..1001);
        assert!(is_accepted(&world, &heartbeat(99, 3)).await);
        for _ in 0..2 {
            assert!(!is_accepted(&world, &old).await);
        }
    });
}

#[test]
fn a_node_whose_raft_has_stopped_repeats_no_response() {
    with_cluster(3, 4, |world| async move {
        let request = accepted_heartbeat(&world).await;
        world.on(2, |c| async move { c.shutdown().await }).await;
        assert!(!is_accepted(&world, &request).await);
    });
}
