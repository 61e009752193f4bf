use super::*;
use litefs_api::status::LeaseLength;
use litefs_doctor::verdict::sample::{NOW_MS, deployed, healthy, kept, open_deploy, silence};
use litefs_doctor::verdict::verdict;
use litefs_rpc::Protection;

/// Adds the time and the verdict, as a node does.
fn judged(mut status: Status) -> Status {
    status.time_ms.get_or_insert(NOW_MS);
    status.verdict = status.verdict.take().or_else(|| Some(verdict(&status)));
    status
}

fn text(status: &Status, lists_all: bool) -> String {
    let is_wide = false;
    let view = View { lists_all, is_wide };
    report::show(&judged(status.clone()), view)
}

#[test]
fn a_healthy_cluster_is_shown_by_region_with_its_measurements() {
    let mut status = healthy();
    for (row, region) in status.nodes.iter_mut().zip(["iad", "fra", "iad"]) {
        (row.node.region, row.lag_ms) = (region.to_owned(), Some(0));
    }
    let (ms, needed_ms) = (600, None);
    status.nodes[0].lease_length = Some(LeaseLength { ms, needed_ms });
    status.nodes[0].free_bytes = Some(3 << 30);
    status.nodes[1].round_trip_ms = Some(86);
    status.nodes[2].round_trip_ms = Some(0);
    let copy = &mut status.databases[0].copies[1];
    (copy.behind, copy.lag_ms) = (Some(3), Some(12));
    let expected = "\
verdict     healthy
time        1970-01-01T01:00:00Z
may fail    1 more node
depends on  one region: writes stop if iad fails
cluster     LFSC1
primary     n1 (http://n1:20202)
epoch       3
durability  quorum
asked       n1 (http://n1:20202)
lease       600 ms

NODE  ROLE     URL              REGION  PRIORITY  VERSION  ID                LAG   FREE      ROUND TRIP
n1    primary  http://n1:20202  iad     0         1        0000000000000001  0 ms  3.00 GiB  -
n3    voter    http://n3:20202  iad     0         1        0000000000000003  0 ms  -         <1 ms
n2    voter    http://n2:20202  fra     0         1        0000000000000002  0 ms  -         86 ms

DATABASE  DURABILITY  NODE  TXID              CHECKSUM          BEHIND       SIZE
a.db      async       n1    0000000000000007  8000000000000000  primary      8.00 KiB
                      n2    0000000000000007  8000000000000000  3 tx, 12 ms
                      n3    0000000000000007  8000000000000000  level
";
    let (lists_all, is_wide) = (false, true);
    let whole = judged(status.clone());
    assert_eq!(report::show(&whole, View { lists_all, is_wide }), expected);
    let narrow = "\
verdict     healthy
time        1970-01-01T01:00:00Z
may fail    1 more node
depends on  one region: writes stop if iad fails
primary     n1 (http://n1:20202)
epoch       3
durability  quorum

NODE  ROLE     REGION  LAG   FREE      ROUND TRIP
n1    primary  iad     0 ms  3.00 GiB  -
n3    voter    iad     0 ms  -         <1 ms
n2    voter    fra     0 ms  -         86 ms

DATABASE  DURABILITY  NODE  BEHIND       SIZE
a.db      async       n1    primary      8.00 KiB
                      n2    3 tx, 12 ms
                      n3    level
";
    assert_eq!(text(&status, false), narrow);
    let listed = show_nodes(&status);
    assert!(listed.contains("VERSION  ID\nn1 ") && listed.contains("01\nn2 "));
}

#[test]
fn problems_stand_first_with_their_times_and_the_lines_that_scripts_read_stay() {
    type Change = fn(&mut Status);
    #[rustfmt::skip]
    let cases: &[(Change, &str)] = &[
        (|s| silence(s, 2, None), "verdict     degraded: 1 problem\nwarning: voters do not answer: n3;"),
        (|s| silence(s, 2, None), "a silent one\n\ntime        1970-01-01T01:00:00Z\nmay fail    no node\n"),
        (|s| silence(s, 2, Some(9500)), "\n         since 1970-01-01T00:59:50Z ("),
        (|s| silence(s, 2, Some(600_000)), "\n         since 1970-01-01T00:50:00Z (10 minutes ago)\n"),
        (|s| silence(s, 2, None), "\nn3    unreachable voter  "),
        (|s| silence(s, 2, None), "\nunreachable n3 (http://n3:20202): connection refused\n"),
        (|s| silence(s, 0, None), "verdict     down: 2 problems\n"),
        (|s| silence(s, 0, None), "\nprimary     none answers\n"),
        (|s| s.nodes[1].diverged = Some(vec![kept("a.db", Some(2), 2 * NOW_MS)]), "since 1970-01-01T02:00:00Z\n"),
        (|s| s.nodes[1].local = vec!["b.db".into()], "\nonly on n2 (http://n2:20202): b.db, copied there"),
        (|s| s.nodes[1].protection = Some(Protection::Open), "replace all databases on n2"),
        (|s| s.nodes[1].protection = Some(Protection::Open), "verdict     healthy\ntime "),
        (|s| { s.asked = s.nodes[1].node.id.clone(); s.nodes[2].primary_round_trip_ms = Some(5) }, "  5 ms from the primary\n"),
    ];
    for (change, expected) in cases {
        let mut status = healthy();
        change(&mut status);
        let text = text(&status, false);
        assert!(text.contains(expected), "{expected:?} in\n{text}");
    }
}

#[test]
fn of_many_databases_only_those_that_need_attention_are_listed() {
    let mut status = healthy();
    for no in 0..100 {
        let mut level = status.databases[0].clone();
        level.name = format!("tenant{no}.db");
        status.databases.push(level);
    }
    status.databases[0].copies[1].behind = Some(3);
    status.databases[0].bytes = Some(1 << 20);
    let short = text(&status, false);
    let sizes = "\nthey hold 1.78 MiB, and the largest is a.db with 1.00 MiB\n";
    assert!(short.contains(sizes), "{short}");
    assert!(short.contains("\na.db ") && !short.contains("tenant"));
    assert!(short.contains("100 of 101 databases are level"), "{short}");
    assert_eq!(text(&status, true).matches("tenant").count(), 100);
    status.nodes[1].diverged = Some(vec![kept("tenant7.db", Some(1), 1)]);
    assert!(text(&status, false).contains("SIZE\ntenant7.db "));
}

#[test]
fn nodes_are_found_by_any_of_their_names_if_it_is_theirs_alone() {
    let mut status = healthy();
    status.nodes[0].node.id = "000000000000000B".to_owned();
    status.nodes[2].node.hostname = "n2".to_owned();
    for name in ["n1", "000000000000000b", "http://n1:20202/"] {
        assert_eq!(find(&status, name).unwrap().node.hostname, "n1", "{name}");
    }
    let error = find(&status, "n2").unwrap_err().to_string();
    let ids = "0000000000000002 or 0000000000000003";
    assert!(error.contains(ids), "{error}");
    let error = find(&status, "nobody").unwrap_err().to_string();
    assert!(error.contains("n1 (http://n1:20202)"), "{error}");
}

#[test]
fn the_current_release_an_open_deploy_and_the_stage_of_each_node_are_shown() {
    let mut status = deployed();
    assert!(!text(&status, false).contains("\ndeploy "));
    open_deploy(&mut status);
    let expected = "
release     v1 (by n1 at 1970-01-01T00:00:01Z): served
deploy      v2 (by n1 at 1970-01-01T00:59:59Z): under way

NODE  ROLE     REGION  LAG  FREE  ROUND TRIP  STAGE      RELEASE
n1    primary  -       -    -     -           migrating  v2
n2    voter    -       -    -     -           current    v1
";
    let text = text(&status, false);
    assert!(text.contains(expected), "{text}");
}
