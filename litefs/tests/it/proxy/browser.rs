//! What browsers do: they keep cookies, and ask for several things at once.

use std::collections::BTreeMap;

use super::*;

/// The cookies of a browser.
#[derive(Default)]
pub(super) struct Jar(pub(super) BTreeMap<String, String>);

impl Jar {
    pub(super) fn take(&mut self, answer: &Answer) {
        for line in answer.head.lines() {
            let Some(cookie) = line.strip_prefix("set-cookie: ") else {
                continue;
            };
            let (pair, attributes) = cookie.split_once(';').unwrap();
            let (name, value) = pair.split_once('=').unwrap();
            match attributes.contains("Max-Age=0") {
                true => drop(self.0.remove(name)),
                false => drop(self.0.insert(name.to_owned(), value.to_owned())),
            }
        }
    }

    pub(super) fn header(&self) -> String {
        let pairs: Vec<String> = self.0.iter().map(|(n, v)| format!("{n}={v}")).collect();
        format!("Cookie: {}\r\n", pairs.join("; "))
    }
}

/// A read on the replica ends only once that has come level.
pub(super) fn waits(relay: &Relay, replica: &Site, jar: &Jar, want: &str) {
    std::thread::scope(|scope| {
        let reading = scope.spawn(|| get(replica.proxy, "/count", &jar.header()));
        std::thread::sleep(Duration::from_millis(300));
        assert!(!reading.is_finished(), "{:?}", reading.join());
        relay.open();
        assert_eq!(reading.join().unwrap().body, want);
    });
}

#[test]
fn a_late_answer_does_not_undo_another() {
    let dir = litefs_testkit::fixture!();
    let (primary, relay, replica) = pair(dir.path(), ", wait-timeout: 10s");
    let level = || {
        wait_for("the replica to be level", || {
            replica.node.pos("app.db") == primary.node.pos("app.db")
        });
    };
    let add = |jar: &Jar| ask(replica.proxy, "POST", "/add", &jar.header(), "x");
    let read = |site: &Site, jar: &Jar| get(site.proxy, "/count", &jar.header());
    let mut jar = Jar::default();
    jar.take(&read(&replica, &jar));
    // Of each pair both were sent at once, and the answer that says less arrives last.
    for (i, (is_first_write, is_second_write)) in
        [(false, true), (true, true), (false, false), (true, false)]
            .into_iter()
            .enumerate()
    {
        add(&Jar::default());
        level();
        let first = match is_first_write {
            true => add(&jar),
            false => read(&replica, &jar),
        };
        level();
        relay.close();
        let second = match is_second_write {
            true => add(&jar),
            false => {
                add(&Jar::default());
                read(&primary, &jar)
            }
        };
        jar.take(&second);
        jar.take(&first);
        let rows = rows(&primary.node, "SELECT count(*) FROM t");
        waits(&relay, &replica, &jar, &format!("replica {rows}"));
        assert!(jar.0.len() <= 2, "{i}: {:?}", jar.0);
    }
}

#[test]
fn a_position_that_was_lost_is_taken_out_of_all_cookies() {
    let dir = litefs_testkit::fixture!();
    let primary = Site::primary(dir.path(), "");
    let lost = "app.db:00000000000fffff/8000000000000001@1".to_owned();
    let mut jar = Jar::default();
    jar.0.insert("__txid".into(), lost.clone());
    jar.0.insert("__txid_9".into(), lost);
    let read = get(primary.proxy, "/count", &jar.header());
    jar.take(&read);
    let here = read.header("litefs-position").unwrap();
    assert_eq!(jar.0.into_values().collect::<Vec<_>>(), [here]);
}
