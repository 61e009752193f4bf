use super::sample::{NOW_MS, healthy, kept, row, silence};
use super::*;
use litefs_api::backup::BackupStatus;
use litefs_api::status::{DbDiverged, LeaseLength, NodeRole, NodeRow, StreamState};
use litefs_base::illness::{Cause, HeldOutput, Hold, Illness};
use litefs_rpc::Protection;

type Change = fn(&mut Status);

fn after(change: Change) -> Verdict {
    let mut status = healthy();
    change(&mut status);
    verdict(&status)
}

fn fill_disk(row: &mut NodeRow) {
    let (cause, why) = (Cause::DiskFull, "the disk is full".to_owned());
    (row.illness, row.ill_for_ms) = (Some(Illness { cause, why }), Some(4000));
}

fn hold(row: &mut NodeRow, cause: Hold) {
    row.held_output = Some(HeldOutput::new(cause, vec!["a.db".to_owned()]));
}

/// Makes n3 a witness, and n2 silent.
fn lose_second_copy(status: &mut Status, durability: &str) {
    (status.nodes[2].is_witness, status.durability) = (true, Some(durability.to_owned()));
    silence(status, 1, None);
}

fn lose_joint_majority(status: &mut Status) {
    (status.primary, status.is_changing) = (None, true);
    status.failure_tolerance = Some(-1);
}

fn fail_backup(status: &mut Status) {
    let health = litefs_backup::writer::Health {
        problem: Some("the bucket is gone".to_owned()),
        ..Default::default()
    };
    status.backup = Some(BackupStatus {
        url: "s3://b".to_owned(),
        is_encrypted: false,
        problem_for_ms: Some(3000),
        health,
    });
}

/// Leaves n1 as the only voter, beside a follower.
fn one_voter(status: &mut Status, is_candidate: bool) {
    status.nodes.truncate(1);
    status.nodes.push(row(2, NodeRole::Follower));
    status.nodes[1].candidate = is_candidate;
}

#[test]
fn each_fault_gives_its_state_and_its_problems_with_the_worst_first() {
    use State::{Degraded, Down, Healthy};
    #[rustfmt::skip]
    let cases: &[(Change, State, &str, &str)] = &[
        (|_| {}, Healthy, "", ""),
        (|it| it.nodes[1].misses_writes = true, Healthy, "writes-not-watched", "can go unnoticed on n2"),
        (|it| (it.nodes[1].misses_writes, it.nodes[1].has_unreadable_write) = (true, true), Degraded, "writes-not-watched", "n2 cannot tell which file"),
        (|s| silence(s, 2, None), Degraded, "silent-voters", "n3; writes stop if one more fails"),
        (|s| silence(s, 0, None), Down, "no-primary silent-voters", "an election takes"),
        (|s| (0..2).for_each(|i| silence(s, i, None)), Down, "no-majority", "reaches 1 of the 3"),
        (|s| { lose_joint_majority(s); silence(s, 0, None) }, Down, "no-majority", "the others (n1)"),
        (lose_joint_majority, Down, "no-primary", "an election takes"),
        (|s| fill_disk(&mut s.nodes[1]), Degraded, "ill-node", "is ill: the disk is full: remove"),
        (|s| { silence(s, 2, None); fill_disk(&mut s.nodes[0]) }, Down, "ill-node silent-voters", "n1"),
        (|s| hold(&mut s.nodes[0], Hold::Unconfirmed), Down, "held-output", "(a.db): start the voters"),
        (|s| hold(&mut s.nodes[1], Hold::Uncaptured), Degraded, "held-output", "cannot be captured"),
        (|s| s.nodes[0].failing_for_ms = Some(30_000), Degraded, "no-pages", "n1 serves no page"),
        (|s| s.nodes[1].failing_for_ms = Some(30_000), Degraded, "no-pages", "n2 serves no page"),
        (|s| lose_second_copy(s, "gated"), Down, "no-second-copy silent-voters", "all responses fail"),
        (|s| lose_second_copy(s, "async"), Degraded, "silent-voters", "if one more fails"),
        (
            |s| { one_voter(s, true); s.durability = Some("gated".into()) },
            Degraded,
            "quorum-of-one without-vote",
            "a `gated` commit",
        ),
        (|s| s.nodes[1].diverged = Some(vec![]), Healthy, "", ""),
        (
            |s| s.nodes[1].diverged = Some(vec![DbDiverged { is_exact: true, ..kept("a.db", Some(5), 1) }]),
            Degraded,
            "diverged",
            "has lost: 5 of a.db",
        ),
        (
            |s| s.nodes[1].diverged = Some(vec![kept("a.db", Some(2), 1), kept("b.db", None, 1)]),
            Degraded,
            "diverged",
            "up to 2 of a.db, an unknown number of b.db. Run `litefs lost list --url http://n2:20202`",
        ),
        (|s| s.nodes[0].damaged = [("a.db".into(), 2)].into(), Degraded, "damaged-pages", "a.db has 2 damaged page(s) on n1"),
        (|s| lag(s, 4999), Healthy, "", ""),
        (|s| lag(s, 5000), Degraded, "lagging", "n2 is up to 5 s behind: end long read"),
        (|s| { lag(s, 5000); s.nodes[1].stream = Some(StreamState::CatchingUp) }, Degraded, "lagging", "behind: it is catching up"),
        (|s| { lag(s, 5000); s.nodes[1].stream = Some(StreamState::Disconnected) }, Degraded, "lagging", "behind: it has no stream"),
        (|s| s.nodes[1].local = vec!["b.db".into()], Degraded, "not-replicated", "of n2: b.db: the file was copied"),
        (fail_backup, Degraded, "backup", "the backup has a problem: the bucket is gone"),
        (|s| s.rivals = vec!["a rival".into()], Degraded, "other-cluster", "a rival"),
        (|s| s.nodes.truncate(2), Degraded, "two-voters", "has two voters"),
        (|s| one_voter(s, false), Healthy, "", ""),
        (|s| one_voter(s, true), Degraded, "quorum-of-one without-vote", "only on its disk"),
        (
            |s| { one_voter(s, false); s.silent_peers = vec!["http://sin:20202".into()] },
            Degraded,
            "quorum-of-one without-vote",
            "only on its disk",
        ),
        (
            |s| s.nodes[0].lease_length = Some(LeaseLength { ms: 600, needed_ms: Some(1200) }),
            Degraded,
            "short-lease",
            "lease.ttl is 600ms",
        ),
        (|s| s.unheld = vec!["a.db".into()], Degraded, "not-waiting", "commits of a.db do not wait"),
        (
            |s| s.nodes.push(NodeRow { votes: false, ..row(4, NodeRole::Unreachable) }),
            Healthy,
            "silent-followers",
            "do not answer: n4.",
        ),
        (|s| s.nodes[1].protection = Some(Protection::Open), Healthy, "diverged-unknown open-port", "n2"),
    ];
    for (index, (change, state, kinds, text)) in cases.iter().enumerate() {
        let found = after(*change);
        let found_kinds = Vec::from_iter(found.problems.iter().map(|it| it.kind.as_str()));
        let first = found.problems.first().map_or("", |it| &it.text);
        assert_eq!(found.state, *state, "case {index}: {found:?}");
        assert_eq!(found_kinds.join(" "), *kinds, "case {index}");
        assert!(first.contains(text), "case {index}: {first}");
    }
}

fn lag(status: &mut Status, ms: u64) {
    let copy = &mut status.databases[0].copies[1];
    (copy.behind, copy.lag_ms) = (Some(1), Some(ms));
}

#[test]
fn the_doctor_reports_each_problem_under_its_released_id() {
    #[rustfmt::skip]
    let cases: &[(Change, &str)] = &[
        (|_| {}, ""),
        (|s| silence(s, 2, None), "silent-node n3"),
        (|s| (0..2).for_each(|i| silence(s, i, None)), "no-primary silent-node n1 n2"),
        (|s| hold(&mut s.nodes[1], Hold::Uncaptured), "held-output n2"),
        (|s| s.nodes[1].diverged = Some(vec![kept("a.db", None, 1)]), "diverged-transactions n2"),
        (|s| s.nodes[0].damaged = [("a.db".into(), 2)].into(), "damaged-pages n1"),
        (|s| lag(s, 5000), "lagging-replica n2"),
        (|s| { lag(s, 5000); fill_disk(&mut s.nodes[1]) }, "ill-node n2"),
        (|s| s.nodes[1].local = vec!["b.db".into()], "not-replicated n2"),
        (fail_backup, "backup-fails"),
        (|s| s.rivals = vec!["a rival".into()], "other-cluster"),
        (|s| s.nodes.truncate(2), "two-voters"),
        (|s| { one_voter(s, false); s.silent_peers = vec!["http://sin".into()] }, "silent-node"),
        (|s| s.nodes[0].lease_length = Some(LeaseLength { ms: 1, needed_ms: Some(2) }), "short-lease n1"),
        (|s| s.unheld = vec!["a.db".into()], "commits-do-not-wait"),
    ];
    for (change, expected) in cases {
        let mut status = healthy();
        change(&mut status);
        let mut findings = crate::cluster::check(&status, &[]);
        findings.retain(|finding| finding.id != "no-backup");
        let words =
            (findings.iter()).flat_map(|it| [it.id.clone()].into_iter().chain(it.nodes.clone()));
        assert_eq!(Vec::from_iter(words).join(" "), *expected);
        let problems = verdict(&status).problems;
        let is_told =
            |it: &crate::Finding| problems.iter().any(|p| p.text.starts_with(&it.problem));
        assert!(findings.first().is_none_or(is_told), "{expected}");
    }
}

#[test]
fn a_problem_has_a_time_only_if_a_node_knows_it() {
    #[rustfmt::skip]
    let cases: &[(Change, Option<i64>)] = &[
        (|s| silence(s, 2, Some(9000)), Some(NOW_MS - 9000)),
        (|s| silence(s, 2, None), None),
        (|s| { silence(s, 1, Some(1)); silence(s, 2, Some(9)) }, Some(NOW_MS - 9)),
        (|s| { silence(s, 1, Some(1)); silence(s, 2, None) }, None),
        (|s| { silence(s, 2, Some(9000)); s.time_ms = None }, None),
        (|s| silence(s, 0, None), None),
        (|s| { silence(s, 0, None); s.primary_heard_ms_ago = Some(700) }, Some(NOW_MS - 700)),
        (|s| fill_disk(&mut s.nodes[1]), Some(NOW_MS - 4000)),
        (|s| s.nodes[1].diverged = Some(vec![kept("a", None, 8), kept("b", None, 5)]), Some(5)),
        (|s| lag(s, 9000), None),
        (fail_backup, Some(NOW_MS - 3000)),
    ];
    for (index, (change, since_ms)) in cases.iter().enumerate() {
        let found = after(*change);
        assert_eq!(found.problems[0].since_ms, *since_ms, "case {index}");
    }
}

#[test]
fn a_state_of_a_later_release_counts_as_degraded() {
    let later: State = serde_json::from_str("\"on_fire\"").unwrap();
    assert_eq!(later, State::Degraded);
}

#[test]
fn a_failing_worker_and_an_entry_that_never_starts_are_problems() {
    use litefs_base::entries::{EntryStatus, Phase};
    let entry = |phase, for_ms, is_background: bool| EntryStatus {
        phase,
        for_ms,
        is_background,
        failure: (phase == Phase::Restarting).then(|| "exit code 7".to_owned()),
        ..EntryStatus::default()
    };
    let (web, waiting) = (
        |ms| entry(Phase::Running, ms, false),
        entry(Phase::Waiting, 0, false),
    );
    for (programs, kind, state) in [
        (
            [entry(Phase::Waiting, 0, true), web(99_000)],
            None,
            State::Healthy,
        ),
        (
            [entry(Phase::Running, 99_000, true), waiting.clone()],
            None,
            State::Healthy,
        ),
        (
            [entry(Phase::Restarting, 0, true), web(0)],
            Some("failing-worker"),
            State::Degraded,
        ),
        ([web(9000), waiting.clone()], None, State::Healthy),
        (
            [web(10_000), waiting.clone()],
            Some("entry-never-starts"),
            State::Healthy,
        ),
        (
            [web(60_000), waiting.clone()],
            Some("entry-never-starts"),
            State::Degraded,
        ),
    ] {
        let mut status = sample::healthy();
        status.nodes[0].programs = programs.to_vec();
        let verdict = verdict(&status);
        let first = verdict.problems.first().map(|it| it.kind.as_str());
        assert_eq!((first, verdict.state), (kind, state), "{programs:?}");
    }
}

#[test]
fn a_region_that_is_cut_off_degrades_the_cluster_although_it_has_no_vote() {
    let mut status = healthy();
    status.missing.push(litefs_api::status::Silence {
        id: format!("{:016X}", 4),
        hostname: "n4".to_owned(),
        region: "sin".to_owned(),
        incident: "3fa90000".to_owned(),
        since_ms: 5,
    });
    let cut_off = verdict(&status);
    assert_eq!(cut_off.state, State::Degraded);
    let text = &cut_off.problems[0].text;
    assert!(text.starts_with("n4 in sin is cut off"), "{text}");
    assert!(
        text.ends_with("dismiss 3fa90000 --url http://n1:20202`"),
        "{text}"
    );
    status.nodes.push(row(4, NodeRole::Follower));
    status.nodes[3].stands_by = true;
    assert_eq!(verdict(&status).state, State::Healthy);
}
