use std::sync::Arc;

use litefs_ltx::{Checksum, Pos, Txid};
use litefs_rows::{Changes, Op, TableChange};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::listener::{CATCH_UP, HEARTBEAT};
use super::*;

const ROOM_LEN: usize = 4096;

fn at(txid: u64) -> Pos {
    Pos {
        txid: Txid(txid),
        ..Pos::ZERO
    }
}

/// Adds an event that inserts the row `txid`. A second passes with each thousand.
fn push(backlog: &Backlog, txid: u64, table: &str, between: Between) {
    let time_ms = (txid / 1000 * 1000).cast_signed();
    let rows = TableChange::Rows([(txid.cast_signed(), Op::Insert)].into());
    let changes = Changes::Tables([(table.to_owned(), rows)].into());
    backlog.push(Event::new(at(txid), time_ms, changes, between), ROOM_LEN);
    backlog.wake_listeners();
}

fn backlog_up_to(last: u64) -> Arc<Backlog> {
    let backlog = Arc::new(Backlog::default());
    (1..=last).for_each(|txid| push(&backlog, txid, "t", Between::Nothing));
    backlog
}

async fn text(listener: &mut Listener) -> String {
    String::from_utf8(listener.next().await.unwrap().concat()).unwrap()
}

/// Returns for each event of the next text its row id, its tables, or "everything".
async fn next(listener: &mut Listener) -> Value {
    let summary = |event: Value| match (&event["everything"], &event["rows"][0]["rowid"]) {
        (Value::Bool(true), _) => json!("everything"),
        (_, Value::Null) => event["tables"].clone(),
        (_, rowid) => rowid.clone(),
    };
    let text = text(listener).await;
    let data = text.lines().filter_map(|line| line.strip_prefix("data: "));
    data.map(|data| summary(serde_json::from_str(data).unwrap()))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn a_listener_resumes_only_at_a_position_of_the_backlog() {
    let backlog = backlog_up_to(100);
    let forked = Pos {
        post_apply_checksum: Checksum::new(7),
        ..at(98)
    };
    for (since, want) in [
        (Some(at(98)), json!([99, 100])),
        (Some(at(100)), json!([])),
        (Some(at(1)), json!(["everything"])),
        (Some(forked), json!(["everything"])),
        (None, json!(["everything"])),
    ] {
        let mut listener = Listener::new(backlog.subscribe(), Vec::new(), since, 0);
        assert_eq!(next(&mut listener).await, want, "{since:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_listener_that_is_ahead_waits_for_the_node_for_a_while() {
    let (backlog, began) = (backlog_up_to(1), Instant::now());
    let listen = |txid| Listener::new(backlog.subscribe(), Vec::new(), Some(at(txid)), 0);
    let (mut near, mut far) = (listen(2), listen(9));
    let commits = async { (2..=3).for_each(|txid| push(&backlog, txid, "t", Between::Nothing)) };
    assert_eq!(tokio::join!(biased; next(&mut near), commits).0, json!([3]));
    assert_eq!(next(&mut far).await, json!(["everything"]));
    assert_eq!(began.elapsed(), CATCH_UP);
}

#[tokio::test(start_paused = true)]
async fn a_slow_listener_is_told_to_read_everything() {
    let backlog = backlog_up_to(1);
    let mut listener = Listener::new(backlog.subscribe(), Vec::new(), Some(at(1)), 0);
    assert_eq!(next(&mut listener).await, json!([]));
    (2..100).for_each(|txid| push(&backlog, txid, "t", Between::Nothing));
    assert_eq!(next(&mut listener).await, json!(["everything"]));
    push(&backlog, 100, "t", Between::Nothing);
    assert_eq!(next(&mut listener).await, json!([100]));
    backlog.close();
    assert!(listener.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_missed_event_of_several_commits_names_whole_tables() {
    let backlog = backlog_up_to(1);
    push(&backlog, 5, "t", Between::SameTables);
    let mut listener = Listener::new(backlog.subscribe(), Vec::new(), Some(at(1)), 0);
    assert_eq!(next(&mut listener).await, json!([["t"]]));
    // This node may lag behind the one that the listener has read on.
    for txid in [9, 3000, 3001] {
        push(&backlog, txid, "t", Between::SameTables);
    }
    assert_eq!(next(&mut listener).await, json!([["t"], ["t"], 3001]));
}

#[tokio::test(start_paused = true)]
async fn a_listener_that_resumes_hears_that_the_node_went_back_to_its_position() {
    // The node has restarted, or its feed has seen the commit that it gave up.
    for last in [0, 6] {
        let backlog = backlog_up_to(last);
        backlog.push(
            Event::new(at(5), 0, Changes::Everything, Between::Nothing),
            ROOM_LEN,
        );
        let mut listener = Listener::new(backlog.subscribe(), Vec::new(), Some(at(5)), 0);
        let events = next(&mut listener).await;
        assert_eq!(events.as_array().unwrap().last().unwrap(), "everything");
    }
}

#[tokio::test(start_paused = true)]
async fn many_listeners_get_everything_in_place_of_many_rows() {
    let backlog = backlog_up_to(1);
    let listen = |table: &str| Listener::new(backlog.subscribe(), vec![table.into()], None, 0);
    let (mut large, mut small) = (listen("t"), listen("u"));
    next(&mut large).await;
    next(&mut small).await;
    let push_rows = |txid, table: &str, count| {
        let rows = TableChange::Rows((0..count).map(|id| (id, Op::Insert)).collect());
        let changes = Changes::Tables([(table.to_owned(), rows)].into());
        backlog.push(Event::new(at(txid), 0, changes, Between::Nothing), 1 << 20);
    };
    push_rows(2, "t", 1000);
    assert_eq!(next(&mut large).await, json!([0]));
    let _others: Vec<_> = (0..1000).map(|_| backlog.subscribe()).collect();
    push_rows(3, "t", 1000);
    push_rows(4, "u", 10);
    assert_eq!(next(&mut large).await, json!(["everything"]));
    assert_eq!(next(&mut small).await, json!([0]));
}

#[tokio::test(start_paused = true)]
async fn a_name_has_no_line_end_of_unicode() {
    let (backlog, name) = (backlog_up_to(1), "a\u{85}\u{2028}\u{2029}");
    let mut listener = Listener::new(backlog.subscribe(), Vec::new(), Some(at(1)), 0);
    push(&backlog, 2, name, Between::SameTables);
    let text = text(&mut listener).await;
    assert!(text.contains(r#"["a\u0085\u2028\u2029"]"#), "{text}");
}

#[tokio::test(start_paused = true)]
async fn other_tables_only_move_the_position_of_the_heartbeat() {
    let (backlog, began) = (backlog_up_to(1), Instant::now());
    let mut listener = Listener::new(
        backlog.subscribe(),
        vec!["A\n\"b".to_owned()],
        Some(at(1)),
        0,
    );
    push(&backlog, 2, "a\n\"B", Between::Nothing);
    let want = r#":
id: 0000000000000001/8000000000000000

id: 0000000000000002/8000000000000000
data: {"position":"0000000000000002/8000000000000000","time":"1970-01-01T00:00:00.000Z","rows":[{"table":"a\n\"B","rowid":2,"op":"insert"}],"tables":[],"everything":false}

"#;
    assert_eq!(text(&mut listener).await, want);
    push(&backlog, 3, "t", Between::Nothing);
    assert_eq!(text(&mut listener).await, format!(":\nid: {}\n\n", at(3)));
    assert_eq!(began.elapsed(), HEARTBEAT);
}

#[tokio::test(start_paused = true)]
async fn commits_that_were_never_logged_are_everything_only_for_a_listener_that_resumes() {
    let backlog = backlog_up_to(1);
    let mut steady = Listener::new(backlog.subscribe(), Vec::new(), None, 0);
    next(&mut steady).await;
    push(&backlog, 2, "t", Between::Anything);
    assert_eq!(next(&mut steady).await, json!([2]));
    let mut resumed = Listener::new(backlog.subscribe(), vec!["other".into()], Some(at(1)), 0);
    assert_eq!(next(&mut resumed).await, json!(["everything"]));
}

#[tokio::test(start_paused = true)]
async fn an_idle_backlog_gives_up_room_and_its_listeners_miss_nothing() {
    let backlog = backlog_up_to(9);
    let mut listener = Listener::new(backlog.subscribe(), Vec::new(), Some(at(9)), 0);
    next(&mut listener).await;
    push(&backlog, 10, "t", Between::Nothing);
    backlog.trim(0);
    assert_eq!(backlog.events.read().kept.len(), 1);
    assert_eq!(next(&mut listener).await, json!(["everything"]));
}

#[tokio::test(start_paused = true)]
async fn one_of_many_listeners_rests_once_after_it_has_fallen_behind() {
    let backlog = backlog_up_to(1);
    let _others = Vec::from_iter((0..500).map(|_| backlog.subscribe()));
    let mut listener = Listener::new(backlog.subscribe(), Vec::new(), None, 0);
    let began = Instant::now();
    next(&mut listener).await;
    (2..100).for_each(|txid| push(&backlog, txid, "t", Between::Nothing));
    assert_eq!(next(&mut listener).await, json!(["everything"]));
    for txid in [100, 101] {
        push(&backlog, txid, "t", Between::Nothing);
        assert_eq!(next(&mut listener).await, json!([txid]));
        assert!((500..510).contains(&began.elapsed().as_millis()));
    }
}

#[test]
fn a_long_list_of_tables_is_refused() {
    let names = |count| super::table_names(&" t ,,".repeat(count));
    assert_eq!(names(256).unwrap(), vec!["t"; 256]);
    let error = names(257).unwrap_err().to_string();
    assert!(error.contains("more than 256 names"), "{error}");
}
