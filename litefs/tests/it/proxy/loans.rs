//! Loans beside the requests of the primary (INV-LOAN-4).

use std::sync::atomic::AtomicBool;

use super::*;
use crate::harness::PATIENCE;
use crate::loan_reports::kinds;
use crate::loans::insert;

/// Starts two nodes whose program has many databases.
fn sites(dir: &Path, kind: &str) -> (Site, Relay, Site) {
    // The closing brace ends the section `proxy`.
    let keys = format!("}}\nwrite-forwarding: {kind}\nlog: {{debug: false");
    let sites = pair(dir, &keys);
    for no in 0..20 {
        crate::election::create(&sites.0.node, &format!("{no}.db"), "wal");
    }
    sites
}

#[test]
fn a_worker_on_a_replica_and_a_steady_flow_of_slow_forms_all_write_beside_a_long_poll() {
    for &kind in kinds() {
        let dir = litefs_testkit::fixture!();
        let (primary, _relay, replica) = sites(dir.path(), kind);
        let (port, is_over) = (primary.proxy, AtomicBool::new(false));
        let visit = || {
            while !is_over.load(Ordering::Acquire) {
                let answer = ask(port, "POST", "/form", "", "");
                assert_eq!(answer.status, 200, "{kind}: {}", answer.body);
            }
        };
        std::thread::scope(|scope| {
            scope.spawn(|| ask(port, "POST", "/slow", "", ""));
            let visitors = [scope.spawn(visit), scope.spawn(visit)];
            let worker = scope.spawn(|| {
                let db = replica.node.open("app.db");
                db.busy_timeout(PATIENCE).unwrap();
                for _ in 0..3 {
                    let before = primary.node.pos("app.db");
                    wait_for("a form", || primary.node.pos("app.db") != before);
                    insert(&db, "worker").unwrap();
                }
            });
            let worked = worker.join();
            is_over.store(true, Ordering::Release);
            let visited = visitors.map(|it| it.join().is_ok());
            primary.app.release();
            assert!(worked.is_ok() && visited == [true; 2], "{kind}");
        });
    }
}

#[test]
fn a_form_that_comes_during_a_loan_begins_after_the_borrowers_commit() {
    for &kind in kinds() {
        let dir = litefs_testkit::fixture!();
        let (primary, _relay, replica) = sites(dir.path(), kind);
        let (port, db) = (primary.proxy, replica.node.open("app.db"));
        db.execute_batch("BEGIN IMMEDIATE").unwrap();
        insert(&db, "shell").unwrap();
        let form = std::thread::spawn(move || ask(port, "POST", "/form", "", ""));
        // The transaction is longer than the form, and that is what is tested.
        std::thread::sleep(app::FORM_TIME * 2);
        db.execute_batch("COMMIT").unwrap();
        assert_eq!(form.join().unwrap().status, 200, "{kind}");
        assert_eq!(rows(&primary.node, "SELECT count(*) FROM t"), 3);
    }
}
