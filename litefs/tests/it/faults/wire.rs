//! Tests replication when the stream is interrupted, corrupted or slow, or a peer sends invalid
//! data.

use super::*;

/// A new replica comes through a relay that gives each connection a fate, while the primary writes on.
fn through(fates: &'static [Fate]) {
    let dir = tempfile::tempdir().unwrap();
    let primary = Node::primary(dir.path(), "");
    // Big enough for a snapshot: its log does not begin at the beginning.
    let big = create(&primary, "big.db");
    add(&big, 40, 100_000);
    let small = create(&primary, "small.db");
    let relay = Relay::start(primary.port, |n| *fates.get(n).unwrap_or(&Fate::Pass));
    let options = Options {
        keys: "skip-sync: true\n".into(),
        // A reason that repeats is logged only for debugging.
        env: vec![(
            "RUST_LOG".into(),
            "info,litefs_stream::receive=debug".into(),
        )],
        ..Options::default()
    };
    let mut replica = Node::replica_of_port(dir.path(), "replica", relay.port, options);
    replica.launch();
    let mut done = 0;
    wait_for("every connection to meet its fate", || {
        // Those that strike late in a connection need bytes to strike.
        add(&big, 1, 50_000);
        add(&small, 3, 200);
        done = done.max(relay.connections());
        done > fates.len()
    });
    add(&small, 1, 10);
    for name in ["big.db", "small.db"] {
        assert_same(&primary, &replica, name);
    }
    no_panic(&[&primary, &replica]);
    let log = replica.log();
    let broken = log.matches("stream ended, connecting again").count();
    assert!(broken >= fates.len(), "{broken} of {}\n{log}", fates.len());
}

#[test]
#[ignore = "nightly"]
fn replication_resumes_after_the_stream_is_cut_anywhere() {
    litefs_testkit::require_mount!();
    through(&[
        Fate::Cut(0),
        Fate::Cut(1),
        Fate::Cut(90),
        Fate::Cut(130),
        Fate::Cut(171),
        Fate::Cut(260),
        Fate::Cut(301),
        Fate::Cut(5_000),
        Fate::Cut(70_001),
        Fate::Cut(300_007),
        Fate::Cut(1_000_003),
        Fate::Cut(1_500_000),
        Fate::Cut(262_144),
        Fate::Cut(700_000),
    ]);
}

#[test]
fn a_byte_that_changed_on_the_way_is_noticed_and_nothing_of_it_applied() {
    litefs_testkit::require_mount!();
    through(&[
        // The answer to the upgrade has no checksum; what follows has.
        Fate::Corrupt(240),
        Fate::Corrupt(260),
        Fate::Corrupt(310),
        Fate::Corrupt(4_000),
        Fate::Corrupt(100_000),
        Fate::Corrupt(500_000),
        Fate::Corrupt(1_200_000),
    ]);
}

#[test]
#[ignore = "nightly"]
fn replication_survives_a_stalled_or_slow_stream() {
    litefs_testkit::require_mount!();
    static FATES: &[Fate] = &[Fate::Stall(400_000)];
    through(FATES);
    let dir = tempfile::tempdir().unwrap();
    let primary = Node::primary(dir.path(), "");
    let db = create(&primary, "a.db");
    add(&db, 20, 100_000);
    let relay = Relay::start(primary.port, |_| Fate::Slow(Duration::from_millis(20)));
    let mut replica = Node::replica_of_port(dir.path(), "replica", relay.port, Options::default());
    replica.launch();
    for _ in 0..5 {
        add(&db, 5, 20_000);
        assert_same(&primary, &replica, "a.db");
    }
    no_panic(&[&primary, &replica]);
    let stream_count = replica.log().matches("following the primary").count();
    assert_eq!(stream_count, 1, "slow is not broken");
}

/// A header that announces 4 GiB, then one of a bulk kind that announces the most there may be, then noise.
const HUGE: &[u8] = b"\xff\xff\xff\xff\x23\x00\x01\x00\x00\x00\x00\x00";

const LONG_BULK: &[u8] = b"\xf4\xff\xff\x00\x27\x00\x01\x00\x00\x00\x00\x00";

const NOISE: &[u8] = b"\x00\x01\x02 not a frame at all \xfe\xff HTTP/1.1 200 OK\r\n\r\n";

fn resident_mib(node: &Node) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let line = status.lines().find(|l| l.starts_with("VmRSS:")).unwrap();
    line.split_whitespace()
        .nth(1)
        .unwrap()
        .parse::<u64>()
        .unwrap()
        / 1024
}

#[test]
fn a_hostile_primary_harms_nothing() {
    litefs_testkit::require_mount!();
    through(&[
        Fate::Inject(0, NOISE),
        Fate::Inject(0, HUGE),
        Fate::Inject(300, HUGE),
        Fate::Inject(300, LONG_BULK),
        Fate::Inject(300, NOISE),
        Fate::Inject(300_000, HUGE),
        Fate::Inject(300_000, NOISE),
    ]);
}

#[test]
fn hostile_clients_harm_nothing() {
    let dir = litefs_testkit::fixture!();
    let primary = Node::primary(dir.path(), "");
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    let db = create(&primary, "a.db");
    let upgrade = b"POST /stream HTTP/1.1\r\nHost: x\r\nConnection: upgrade\r\n\
                    Upgrade: litefs-stream/1\r\n\r\n";
    let with = |bytes: &[u8]| [&upgrade[..], bytes].concat();
    let import = b"POST /import?name=a.db HTTP/1.1\r\nHost: x\r\nContent-Length: 18446744073709551615\r\n\r\n";
    let long_line = [b"GET /", &[b'a'; 1 << 20][..]].concat();
    let attacks: Vec<Vec<u8>> = vec![
        NOISE.to_vec(),
        vec![0; 100_000],
        vec![0xff; 100_000],
        long_line,
        b"GET /export?name=../../../etc/passwd HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(),
        [&import[..], &[0x5a; 100_000]].concat(),
        b"POST /stream HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(),
        with(NOISE),
        with(HUGE),
        with(LONG_BULK),
        with(&[0; 4096]),
        with(&[0xff; 4096]),
    ];
    let before = [resident_mib(&primary), resident_mib(&replica)];
    let mut open = Vec::new();
    for _ in 0..3 {
        for bytes in &attacks {
            for node in [&primary, &replica] {
                let mut stream = TcpStream::connect(("127.0.0.1", node.port)).unwrap();
                let mut of_node = as_node(node.port).unwrap();
                let _ = (stream.write_all(bytes), of_node.write_all(bytes));
                open.push((stream, of_node));
            }
            add(&db, 3, 100);
        }
    }
    assert_same(&primary, &replica, "a.db");
    for (node, before) in [&primary, &replica].into_iter().zip(before) {
        let now = resident_mib(node);
        assert!(now < before + 100, "{before} MiB, then {now}");
    }
    drop(open);
    assert_eq!(count(&db), i64::try_from(9 * attacks.len()).unwrap());
    assert_same(&primary, &replica, "a.db");
    no_panic(&[&primary, &replica]);
}
