use super::*;
use crate::Durability;
use crate::checker::tests::{evidence, holding, read, write};
use crate::checker::{Output, Shown, check};
use crate::history::Level;

fn content(ids: &[i64]) -> Content {
    holding(ids).content.unwrap()
}

fn at(pos: &str) -> Positions {
    [("a.db".to_owned(), pos.to_owned())].into()
}

/// Adds a database to the only call, with a state that restores with these rows.
fn report(drill: &mut Drill, db: &str, ids: &[i64]) {
    let (pos, content) = ("2/b".to_owned(), content(ids));
    let positions = drill.uploads[0].result.as_mut().unwrap();
    positions.insert(db.into(), pos.clone());
    (drill.states).insert((db.into(), pos.clone()), Ok(State { pos, content }));
}

/// A run that wrote the rows 1, 2 and 3 at the times 10, 20 and 30. A call began at 25. Its results
/// are good until `spoil` changes them.
fn run(spoil: impl FnOnce(&mut Drill)) -> Evidence {
    let mut drill = Drill::default();
    drill.uploads.push(Upload {
        host: 0,
        begin: 25,
        end: 35,
        result: Ok(Positions::new()),
    });
    report(&mut drill, "a.db", &[1, 2]);
    spoil(&mut drill);
    let writes = [1, 2, 3].map(|id: i64| write(id, 0, 10 * id.unsigned_abs(), Outcome::Ok));
    let mut run = evidence(writes.into(), vec![holding(&[1, 2, 3])]);
    (run.watched.drill, run.healed) = (Some(drill), 100);
    run
}

fn run_with_state(spoil: impl FnOnce(&mut Result<State, String>)) -> Evidence {
    run(|it| spoil(it.states.values_mut().next().unwrap()))
}

fn run_with(disaster: Disaster) -> Evidence {
    run(|it| it.disasters.push(disaster))
}

#[track_caller]
fn finds(run: &Evidence, words: &str) {
    let all = check(run);
    let is_it = |it: &Anomaly| it.guarantee == GUARANTEE && it.text.contains(words);
    assert!(all.iter().any(is_it), "{all:?}");
}

#[test]
fn a_state_may_have_or_lack_a_write_that_overlaps_the_call() {
    assert_eq!(drill(&run(|_| {})), []);
    assert_eq!(drill(&run(|it| report(it, "a.db", &[1, 2, 3]))), []);
}

#[test]
fn a_reported_state_that_does_not_restore_exactly_is_found() {
    finds(&run_with_state(|it| *it = Err("gap".into())), "gap");
    let other = run_with_state(|it| it.as_mut().unwrap().pos = "2/x".into());
    finds(&other, "restored as 2/x");
    let altered = run_with_state(|it| it.as_mut().unwrap().content.altered = vec![1]);
    finds(&altered, "damaged");
    finds(&run(|it| report(it, "a.db", &[1, 2, 9])), "has row 9");
}

#[test]
fn a_call_that_misses_an_acknowledged_write_is_found() {
    finds(&run(|it| report(it, "a.db", &[1])), "lacks row 2");
    let silent = run(|it| it.uploads[0].result = Ok(Positions::new()));
    finds(&silent, "no state");
}

#[test]
fn with_gated_a_call_must_cover_each_row_that_an_output_showed() {
    let mut by_read = run(|_| {});
    by_read.operations.push(read(0, 22, 3, 3));
    by_read.operations[3].level = Some(Level::Eventual);
    let mut by_chunk = run(|_| {});
    by_chunk.watched.rows = Some(vec![Shown {
        id: 3,
        output: Output::Chunk,
        node: 0,
        time: 22,
    }]);
    for mut run in [by_read, by_chunk] {
        run.durability = Durability::Gated;
        finds(&run, "lacks row 3");
    }
}

#[test]
fn a_call_that_misses_a_reported_command_is_found() {
    let import = |row: i64, begin| Change {
        act: Act::Import,
        subject: "own.db".into(),
        value: format!("rows [{row}]"),
        node: 0,
        begin,
        end: begin + 5,
        error: None,
    };
    let with_imports = |mut run: Evidence| {
        run.watched.receipts.changes = vec![import(1, 0), import(2, 10), import(3, 24)];
        run
    };
    let with_row = |row| with_imports(run(|it| report(it, "own.db", &[row])));
    finds(&with_imports(run(|_| {})), "no state");
    finds(&with_row(1), "not rows [2]");
    assert_eq!([drill(&with_row(2)), drill(&with_row(3))], [[], []]);
}

#[test]
fn a_recovery_may_lose_only_the_row_after_the_last_call() {
    let contents = |ids: &[i64]| Contents::from([("a.db".to_owned(), Ok(content(ids)))]);
    let recovered = |after| {
        run_with(Disaster::Recovered {
            backed_up: at("2/b"),
            before: contents(&[-1, 1]),
            late_row: -2,
            after,
        })
    };
    assert_eq!(drill(&recovered(contents(&[-1, 1]))), []);
    assert_eq!(drill(&recovered(contents(&[-2, -1, 1]))), []);
    finds(&recovered(contents(&[-2, 1])), "lacks row -1");
    finds(&recovered(contents(&[-1, 1, 7])), "other content");
    finds(&recovered(Contents::new()), "missing");
}

#[test]
fn an_old_machine_that_takes_the_backup_is_found() {
    let returned = |is_told_well, after| {
        run_with(Disaster::OldReturned {
            is_copy: false,
            is_told_well,
            before: at("5/e"),
            after,
        })
    };
    assert_eq!(drill(&returned(false, Ok(at("5/e")))), []);
    finds(&returned(true, Ok(at("5/e"))), "says that it has");
    finds(&returned(false, Ok(at("5/x"))), "ends at 5/x");
    finds(&returned(false, Err("gap".into())), "gap");
}

#[test]
fn an_emptied_backup_must_restore_once_it_is_called_good() {
    let emptied = |upload, is_up_to_date, newest| {
        run_with(Disaster::Emptied {
            databases: vec!["a.db".into()],
            upload,
            is_up_to_date,
            newest: Ok(newest),
        })
    };
    let (done, failed) = (|| Ok(at("5/e")), || Err("missing".to_owned()));
    assert_eq!(drill(&emptied(done(), true, at("5/e"))), []);
    assert_eq!(drill(&emptied(failed(), false, Positions::new())), []);
    finds(&emptied(done(), false, Positions::new()), "lacks a.db");
    finds(&emptied(done(), false, at("4/d")), "ends at 4/d");
    finds(&emptied(failed(), true, Positions::new()), "lacks a.db");
}

#[test]
fn a_drill_that_ends_early_or_never_uploads_fails() {
    finds(&run(|it| it.failure = Some("no primary".into())), "primary");
    let idle = run(|it| it.uploads[0].result = Err("down".into()));
    assert_eq!(drill(&idle)[0].guarantee, PROOF);
}
