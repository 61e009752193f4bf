use litefs_ltx::{Checksum, Txid};

use super::*;
use litefs_ranges::range::RangeMeta;

fn pos(txid: u64) -> Pos {
    Pos {
        txid: Txid(txid),
        post_apply_checksum: Checksum::new(txid),
    }
}

fn record(generation: u32, min: u64, max: u64, len: usize) -> Item {
    Item {
        generation,
        cost: len as u64,
        what: What::LtxRange {
            sender_epoch: 1,
            wants: Wants::default(),
            record: LtxRange {
                meta: RangeMeta {
                    epoch: 1,
                    min_txid: Txid(min),
                    max_txid: Txid(max),
                    pre: Checksum::new(min - 1),
                    post: Checksum::new(max),
                    timestamp_ms: 0,
                    commit: 1,
                    page_size: 512,
                },
                ltx: Bytes::from(vec![0; len]),
            },
        },
    }
}

fn item(generation: u32, what: What) -> Item {
    Item {
        generation,
        cost: 0,
        what,
    }
}

fn begin(start: u64) -> What {
    What::SnapshotBegin(SnapshotStart {
        sender_epoch: 1,
        start: pos(start),
        page_size: 512,
        page_count: 9,
        next: Pgno::ONE,
        is_delta: false,
    })
}

fn pages(numbers: &[u32]) -> What {
    let page = |n: &u32| (Pgno::new(*n).unwrap(), Bytes::from(vec![0; 512]));
    What::Pages {
        page_size: 512,
        pages: numbers.iter().map(page).collect(),
    }
}

fn jobs(decider: &mut Decider, items: Vec<Item>) -> Result<Vec<String>, String> {
    let mut queue = VecDeque::from(items);
    let mut jobs = Vec::new();
    while let Some((job, _, _)) = decider.next_job(&mut queue).map_err(|e| e.to_string())? {
        jobs.push(match job {
            Job::Apply(batch) => format!("apply {}", batch.records.len()),
            Job::SnapshotRecords(records) => format!("snapshot {}", records.len()),
            Job::Single(What::Pages { pages, .. }) => format!("pages {}", pages.len()),
            Job::Single(What::SnapshotBegin(_)) => "begin".to_owned(),
            Job::Single(What::SnapshotEnd(_) | What::Unfinished) => "Skip".to_owned(),
            Job::Single(What::Ask) => "Offer".to_owned(),
            Job::Single(what) => format!("{what:?}"),
            other => format!("{other:?}"),
        });
        if let Some(end) = decider.take_whole_snapshot() {
            jobs.push(format!("finish {}", end.txid.0));
        }
    }
    Ok(jobs)
}

#[test]
fn records_that_follow_each_other_are_one_batch() {
    let items = vec![
        record(0, 1, 1, 10),
        record(0, 2, 4, 10),
        record(0, 5, 5, 10),
        record(0, 9, 9, 10),
        record(0, 10, 10, 8 << 20),
        record(0, 11, 11, 10),
    ];
    let got = jobs(&mut Decider::default(), items).unwrap();
    assert_eq!(got, ["apply 3", "apply 1", "apply 1", "apply 1"]);
}

#[test]
fn older_generations_are_passed_over_and_newer_ones_refused() {
    let mut decider = Decider {
        generation: 2,
        ..Decider::default()
    };
    let items = vec![
        record(1, 1, 1, 10),
        item(0, What::Unknown),
        record(2, 1, 1, 10),
        record(1, 2, 2, 10),
    ];
    let got = jobs(&mut decider, items).unwrap();
    assert_eq!(got, ["Skip", "Unknown", "apply 1", "Skip"]);
    assert!(jobs(&mut decider, vec![record(3, 1, 1, 10)]).is_err());
}

#[test]
fn a_snapshot_takes_the_records_up_to_its_end_and_no_more() {
    let items = vec![
        item(0, begin(5)),
        item(0, pages(&[1, 2])),
        item(0, pages(&[3])),
        item(0, What::SnapshotEnd(pos(7))),
        record(0, 6, 6, 10),
        record(0, 7, 8, 10),
        record(0, 9, 9, 10),
    ];
    let got = jobs(&mut Decider::default(), items).unwrap();
    let want = [
        "begin",
        "pages 2",
        "pages 1",
        "Skip",
        "snapshot 2",
        "finish 8",
        "apply 1",
    ];
    assert_eq!(got.len(), want.len());
    assert_eq!(got[..5], want[..5]);
    assert_eq!(got[5], "finish 7", "the end that was announced");
    assert_eq!(got[6], "apply 1");
}

#[test]
fn a_snapshot_without_records_finishes_at_once_and_one_may_be_given_up() {
    let mut decider = Decider::default();
    let items = vec![item(0, begin(5)), item(0, What::SnapshotEnd(pos(5)))];
    let got = jobs(&mut decider, items).unwrap();
    assert_eq!(got, ["begin", "Skip", "finish 5"]);
    let items = vec![item(0, begin(5)), item(0, pages(&[1])), record(0, 6, 6, 10)];
    let got = jobs(&mut decider, items).unwrap();
    assert_eq!(got, ["begin", "pages 1", "apply 1"]);
    let items = vec![item(0, begin(5)), item(0, What::Ask), item(0, begin(6))];
    let got = jobs(&mut decider, items).unwrap();
    assert_eq!(got, ["begin", "Offer", "begin"]);
}

#[test]
fn frames_that_do_not_belong_are_refused() {
    let snapshot = || item(0, begin(5));
    for items in [
        vec![item(0, pages(&[1]))],
        vec![item(0, What::SnapshotEnd(pos(1)))],
        vec![
            snapshot(),
            item(0, What::SnapshotEnd(pos(9))),
            item(0, pages(&[1])),
        ],
        vec![
            snapshot(),
            item(0, What::SnapshotEnd(pos(9))),
            item(0, What::SnapshotEnd(pos(9))),
        ],
        vec![
            snapshot(),
            item(0, What::SnapshotEnd(pos(9))),
            record(0, 8, 8, 10),
        ],
        vec![
            snapshot(),
            item(
                0,
                What::Pages {
                    page_size: 1024,
                    pages: vec![(Pgno::ONE, Bytes::from(vec![0; 1024]))],
                },
            ),
        ],
    ] {
        let text = format!("{items:?}");
        let refused = jobs(&mut Decider::default(), items).is_err();
        assert!(refused, "{}", &text[..text.len().min(400)]);
    }
}

#[test]
fn waits_between_retries_are_bounded() {
    assert_eq!(retry_delay(1), FIRST_RETRY);
    assert!((1..10_000).all(|n| retry_delay(n) <= LAST_SNAPSHOT_RETRY));
}

#[test]
fn confirmations_overtake_records_and_leave_their_batch_whole() {
    let mut queue = Queue::default();
    queue.add(item(0, What::Gated(1, Some(Pos::ZERO))), || 0);
    for txid in 1..=3 {
        queue.add(record(0, txid, txid, 10), || txid);
        queue.add(item(0, What::Confirmed(1, pos(txid))), || 9);
    }
    assert_eq!(queue.seqs, [0, 9, 1, 2, 3]);
    let jobs = jobs(&mut Decider::default(), queue.items.into()).unwrap();
    assert_eq!(
        jobs[1..],
        [
            format!("{:?}", What::Confirmed(1, pos(3))),
            "apply 3".to_owned()
        ]
    );
}

#[test]
fn an_offer_replaces_only_an_offer_and_leaves_the_batch_whole() {
    let mut queue = Queue::default();
    for txid in 2..=4 {
        queue.add(record(0, txid, txid, 10), || txid);
        queue.add(item(0, What::Offered(1, pos(txid))), || 8);
        queue.add(item(0, What::Confirmed(1, pos(txid - 1))), || 9);
    }
    let jobs = jobs(&mut Decider::default(), queue.items.into()).unwrap();
    let first = [What::Offered(1, pos(4)), What::Confirmed(1, pos(3))];
    assert_eq!(jobs[..2], first.map(|it| format!("{it:?}")));
    assert_eq!(jobs[2..], ["apply 3"]);
}
