use super::*;

fn put_together(own: NodeStatus, answers: Vec<Answer>) -> Status {
    super::put_together(own, answers, 0)
}

fn named(n: u64) -> Peer {
    Peer {
        id: show_id(n),
        hostname: format!("node{n}"),
        url: format!("http://10.0.0.{n}:20202"),
        region: String::new(),
        priority: 0,
    }
}

fn node(n: u64, databases: &[(&str, u64, i64)]) -> NodeStatus {
    let standing = |(name, txid, committed_ms): &(&str, u64, i64)| DbPosition {
        name: (*name).to_owned(),
        pos: format!("{txid:016x}/8000000000000002"),
        committed_ms: *committed_ms,
    };
    NodeStatus {
        lease: LeaseType::Raft,
        cluster_id: Some("LFSC1".to_owned()),
        node: named(n),
        protection: litefs_rpc::Protection::Tls,
        version: "1".to_owned(),
        is_primary: false,
        epoch: 4,
        releases: None,
        missing: Vec::new(),
        sleepers: Vec::new(),
        is_async_chosen: false,
        file_durability: None,
        durability: Some("quorum".to_owned()),
        history: None,
        preferred_region: String::new(),
        home: None,
        database_durability: BTreeMap::from([("b.db".to_owned(), "async".to_owned())]),
        voters: (1..=3).map(named).collect(),
        learners: Vec::new(),
        is_changing: false,
        databases: databases.iter().map(standing).collect(),
        database_bytes: (databases.iter().map(|db| (db.0.to_owned(), db.1 * 4096))).collect(),
        unheld: Vec::new(),
        replicas: Vec::new(),
        rivals: Vec::new(),
        checkup: None,
        backup: None,
        primary_heard_ms_ago: None,
        members_heard_ms_ago: BTreeMap::new(),
        database_count: None,
        pages: Vec::new(),
        facts: NodeFacts {
            candidate: true,
            lag_ms: Some(7),
            ..NodeFacts::default()
        },
    }
}

fn primary(n: u64, databases: &[(&str, u64, i64)]) -> NodeStatus {
    let mut status = node(n, databases);
    (status.is_primary, status.epoch, status.facts.lag_ms) = (true, 5, Some(0));
    status
}

fn roles(status: &Status) -> Vec<(&str, &str)> {
    let of = |row: &'_ NodeRow| row.role.as_str();
    status
        .nodes
        .iter()
        .map(|row| (row.node.hostname.as_str(), of(row)))
        .collect()
}

#[test]
fn a_node_that_does_not_answer_is_a_row() {
    let own = node(2, &[("a.db", 9, 1_000), ("b.db", 3, 500)]);
    let answers = vec![
        (
            named(1).url,
            Ok(primary(1, &[("a.db", 12, 1_004), ("b.db", 3, 500)])),
        ),
        (named(3).url, Err("connection refused".to_owned())),
    ];
    let status = put_together(own, answers);
    assert_eq!(
        roles(&status),
        [
            ("node1", "primary"),
            ("node2", "voter"),
            ("node3", "unreachable")
        ]
    );
    assert_eq!(status.nodes[2].error.as_deref(), Some("connection refused"));
    assert!(status.nodes[2].votes);
    assert_eq!((status.epoch, status.primary), (5, Some(show_id(1))));
    let [a, b] = &status.databases[..] else {
        panic!("{:?}", status.databases)
    };
    assert_eq!(a.copies.len(), 2, "nothing is known of node3's");
    assert_eq!((a.copies[1].behind, a.copies[1].lag_ms), (Some(3), Some(4)));
    assert_eq!((b.copies[1].behind, b.copies[1].lag_ms), (Some(0), Some(0)));
    assert_eq!(a.durability.as_deref(), Some("quorum"));
    assert_eq!(b.durability.as_deref(), Some("async"));
}

#[test]
fn removed_databases_are_not_listed() {
    let removed = |mut status: NodeStatus| {
        status.databases[0].pos = "000000000000000a/8000000000000000".to_owned();
        status
    };
    let listed = |own: NodeStatus, other: NodeStatus| {
        let status = put_together(own, vec![(named(1).url, Ok(other))]);
        let names = status.databases.into_iter().map(|db| db.name);
        names.collect::<Vec<_>>()
    };
    let both = &[("a.db", 9, 1), ("b.db", 3, 1)];
    // The other node has yet to hear of it.
    let own = removed(primary(2, both));
    assert_eq!(listed(own, node(1, both)), ["b.db"]);
    assert_eq!(listed(removed(node(2, both)), node(1, both)).len(), 2);
    assert_eq!(
        listed(removed(node(2, both)), removed(node(1, both))),
        ["b.db"]
    );
    // It was made again, and this node has yet to get it.
    assert_eq!(listed(removed(node(2, both)), primary(1, both)).len(), 2);
}

#[test]
fn without_a_primary_nothing_is_behind_or_level() {
    let status = put_together(node(2, &[("a.db", 9, 1)]), vec![]);
    assert_eq!(status.primary, None);
    assert_eq!(status.databases[0].copies[0].behind, None);
    assert_eq!(status.nodes.len(), 3);
}

#[test]
fn two_that_call_themselves_primary_are_told_apart_by_their_epoch() {
    let old = NodeStatus {
        epoch: 3,
        ..primary(1, &[("a.db", 20, 1)])
    };
    let status = put_together(old, vec![(named(2).url, Ok(primary(2, &[("a.db", 9, 1)])))]);
    assert_eq!(
        roles(&status)[..2],
        [("node2", "primary"), ("node1", "voter")]
    );
}

#[test]
fn contents_that_differ_are_told() {
    let mut own = node(2, &[("a.db", 9, 1)]);
    own.databases[0].pos = "0000000000000009/8000000000000001".to_owned();
    let status = put_together(own, vec![(named(1).url, Ok(primary(1, &[("a.db", 9, 1)])))]);
    let copy = &status.databases[0].copies[1];
    assert!(copy.differs && copy.behind == Some(0), "{copy:?}");
}

#[test]
fn followers_are_known_from_the_primary_and_strangers_are_named() {
    let mut own = primary(1, &[("a.db", 9, 1)]);
    own.voters.truncate(1);
    let seen = |n: u64, is_connected| ReplicaSeen {
        id: show_id(n),
        hostname: format!("node{n}"),
        is_connected,
        round_trip_ms: Some(80),
        illness: None,
        is_draining: false,
        heard_ms_ago: 61_000,
        databases: node(n, &[("a.db", 8, 0)]).databases,
        ..ReplicaSeen::default()
    };
    own.replicas = vec![seen(7, true), seen(8, false)];
    let stranger = NodeStatus {
        cluster_id: Some("LFSC2".to_owned()),
        ..primary(4, &[("other.db", 99, 1)])
    };
    let status = put_together(own, vec![(named(4).url, Ok(stranger))]);
    assert_eq!(
        roles(&status),
        [
            ("node1", "primary"),
            ("node7", "follower"),
            ("node8", "unreachable"),
            ("node4", "stranger")
        ]
    );
    assert!(status.nodes[2].error.as_ref().unwrap().contains("61 s"));
    assert!(status.nodes[3].error.as_ref().unwrap().contains("LFSC2"));
    assert_eq!(status.databases.len(), 1, "none of the stranger's");
    assert_eq!(status.databases[0].copies[1].behind, Some(1));
}

#[test]
fn a_departed_node_is_not_silent_since_it_followed_in_an_earlier_epoch() {
    let silence = |mut lister: NodeStatus, primary_heard_ms_ago| {
        lister.primary_heard_ms_ago = primary_heard_ms_ago;
        lister.replicas = vec![ReplicaSeen {
            id: show_id(8),
            hostname: "node8".to_owned(),
            is_connected: false,
            round_trip_ms: None,
            illness: None,
            is_draining: false,
            heard_ms_ago: 61_000,
            ..ReplicaSeen::default()
        }];
        let mut rows = put_together(lister, Vec::new()).nodes.into_iter();
        (rows.find(|row| row.node.id == show_id(8)).unwrap()).heard_ms_ago
    };
    assert_eq!(silence(primary(1, &[]), None), Some(61_000));
    assert_eq!(silence(primary(1, &[]), Some(90_000)), Some(61_000));
    assert_eq!(silence(primary(1, &[]), Some(5000)), None);
    assert_eq!(silence(node(1, &[]), Some(10)), None);
}

#[test]
fn a_follower_that_left_the_former_primary_for_the_new_one_is_a_follower() {
    let with_follower = |status: NodeStatus, is_connected| NodeStatus {
        replicas: vec![ReplicaSeen {
            id: show_id(9),
            hostname: "far".to_owned(),
            is_connected,
            illness: None,
            is_draining: false,
            heard_ms_ago: 0,
            round_trip_ms: Some(201),
            ..ReplicaSeen::default()
        }],
        ..status
    };
    let answers = vec![(named(2).url, Ok(with_follower(primary(2, &[]), true)))];
    let status = put_together(with_follower(node(1, &[]), false), answers);
    let far = status.nodes.iter().find(|row| row.node.hostname == "far");
    let far = far.map(|row| (row.role, row.primary_round_trip_ms));
    assert_eq!(far, Some((NodeRole::Follower, Some(201))));
}

#[test]
fn a_file_that_is_not_in_force_yet_is_named_and_a_command_is_not() {
    for (file, noted, is_async_chosen, expected) in [
        ("gated", None, false, "durability-not-in-force"),
        ("gated", Some("async"), true, "durability-not-in-force"),
        ("gated", None, true, ""),
        ("gated", Some("gated"), true, ""),
        ("async", Some("gated"), true, ""),
    ] {
        let mut own = primary(1, &[]);
        (own.durability, own.database_durability) = (Some("async".into()), BTreeMap::new());
        (own.file_durability, own.is_async_chosen) = (noted.map(str::to_owned), is_async_chosen);
        own.checkup.get_or_insert_default().durability = Some(file.to_owned());
        let others = [node(2, &[]), node(3, &[])].map(|it| (it.node.url.clone(), Ok(it)));
        let findings = put_together(own, others.into()).findings.unwrap();
        let ids = Vec::from_iter(findings.iter().map(|it| it.id.as_str()));
        assert_eq!(ids.join(" "), expected, "{file} {noted:?}");
    }
}

#[test]
fn the_shared_fields_stand_at_the_top_of_a_status_and_of_its_row() {
    let own = node(1, &[]);
    let row = put_together(own.clone(), Vec::new())
        .nodes
        .into_iter()
        .find(|it| it.node == own.node)
        .unwrap();
    let (of_own, of_row) = (serde_json::json!(own), serde_json::json!(row));
    assert_eq!(of_own["lagMs"], 7);
    assert_eq!(of_row["lagMs"], 7);
    assert_eq!(serde_json::from_value::<NodeStatus>(of_own).unwrap(), own);
    assert_eq!(serde_json::from_value::<NodeRow>(of_row).unwrap(), row);
}

#[test]
fn a_size_is_that_of_the_primarys_position_or_else_of_the_newest() {
    let size = |own: NodeStatus, other: NodeStatus| {
        put_together(own, vec![(named(1).url, Ok(other))]).databases[0].bytes
    };
    let at = |txid| [("a.db", txid, 1)];
    assert_eq!(size(node(2, &at(9)), primary(1, &at(12))), Some(12 * 4096));
    assert_eq!(size(node(2, &at(9)), node(1, &at(17))), Some(17 * 4096));
    let mut released = serde_json::json!(primary(1, &at(12)));
    released.as_object_mut().unwrap().remove("databaseBytes");
    let released: NodeStatus = serde_json::from_value(released).unwrap();
    assert_eq!(size(node(2, &at(12)), released.clone()), Some(12 * 4096));
    assert_eq!(size(node(2, &at(9)), released), None);
}

#[test]
fn a_follower_that_does_not_respond_has_its_region_and_a_lag_only_if_it_has_everything() {
    for (txid, lag_ms) in [(9, Some(0)), (8, None)] {
        let mut own = primary(1, &[("a.db", 9, 1)]);
        let mut introduction = litefs_api::status::Introduction::default();
        introduction.node.region = "syd".to_owned();
        own.replicas = vec![ReplicaSeen {
            id: show_id(9),
            is_connected: true,
            introduction: Some(introduction),
            databases: node(9, &[("a.db", txid, 0)]).databases,
            ..ReplicaSeen::default()
        }];
        let row = &put_together(own, Vec::new()).nodes[1];
        assert_eq!((row.node.region.as_str(), row.lag_ms), ("syd", lag_ms));
    }
}

#[test]
fn the_pages_name_the_nodes_whose_counts_they_lack() {
    let gaps = |up_ms, third: Result<NodeStatus, String>| {
        let mut other = node(2, &[]);
        other.facts.up_ms = Some(up_ms);
        let answers = vec![(named(2).url, Ok(other)), (named(3).url, third)];
        pages::gaps(&put_together(primary(1, &[]), answers)).join(" ")
    };
    assert_eq!(gaps(1_800_000, Ok(node(3, &[]))), "");
    let said = gaps(12_000, Err("connection refused".to_owned()));
    let expected = "The counts of these nodes are missing: node3. These nodes count only since \
                    their start: node2 (12.0 s ago).";
    assert_eq!(said, expected);
}
