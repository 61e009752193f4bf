//! A commit becomes pending once, whatever the WAL had before. It is refused only if it does not
//! take place. The captured state never goes back.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use litefs_base::disk::{self, Disk};
use litefs_sqlite_format::wal::{ByteOrder, WalChecksum};
use proptest::prelude::*;

use super::sqlite_model::{Habit, Kind, PAGE_COUNT, PAGE_LEN, Writer, page};
use crate::{AtSync, Db, DbError, NodeContext, Synced, Trust};

/// What a program does in a transaction before it ends.
#[derive(Debug, Clone)]
enum Act {
    /// Its cache is full: pages go to the WAL.
    Spill(Vec<(u32, u8)>),
    Savepoint,
    RollBackTo,
}

#[derive(Debug, Clone)]
enum Step {
    Commit(Vec<Act>, Vec<(u32, u8)>),
    RollBack(Vec<Act>),
    Checkpoint { is_mapped: bool },
}

fn pages() -> impl Strategy<Value = Vec<(u32, u8)>> {
    // SQLite sorts them, and has each once.
    proptest::collection::btree_map(1..=PAGE_COUNT, 0..4_u8, 1..4)
        .prop_map(|pages| pages.into_iter().collect())
}

fn acts() -> impl Strategy<Value = Vec<Act>> {
    let act = prop_oneof![
        3 => pages().prop_map(Act::Spill),
        1 => Just(Act::Savepoint),
        1 => Just(Act::RollBackTo),
    ];
    prop_oneof![2 => Just(Vec::new()), 1 => proptest::collection::vec(act, 0..6)]
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (acts(), pages()).prop_map(|(acts, pages)| Step::Commit(acts, pages)),
        1 => acts().prop_map(Step::RollBack),
        2 => any::<bool>().prop_map(|is_mapped| Step::Checkpoint { is_mapped }),
    ];
    proptest::collection::vec(step, 1..30)
}

fn other_habits() -> impl Strategy<Value = Habit> {
    proptest::sample::select(&[Habit::PageFirst, Habit::Joined, Habit::Shuffled][..])
}

fn made(pages: &[(u32, u8)]) -> Vec<(u32, Vec<u8>)> {
    pages
        .iter()
        .map(|(p, value)| (*p, page(*p, *value)))
        .collect()
}

fn run(kind: Kind, steps: &[Step]) {
    // Between a header and its page, a look at frames alone could take one of two such pages for
    // the other. So could any look between the pieces of a page.
    let made = |pages: &[(u32, u8)]| match kind.is_held && kind.habit != Habit::Shuffled {
        true => made(pages),
        false => made(&pages.iter().map(|(p, v)| (*p, v & 2)).collect::<Vec<_>>()),
    };
    let dir = tempfile::tempdir().unwrap();
    let mut writer = Writer::new(dir.path(), kind);
    let mut has_undone = false;
    for step in steps {
        let (acts, last) = match step {
            Step::Commit(acts, last) => (acts, Some(last)),
            Step::RollBack(acts) => (acts, None),
            Step::Checkpoint { is_mapped } => {
                writer.checkpoint(*is_mapped).unwrap();
                writer.assert_captured();
                continue;
            }
        };
        let (held, before) = (writer.held_count, writer.db.pos());
        let mut txn = writer.begin();
        let mut again = std::collections::BTreeMap::new();
        for act in acts {
            match act {
                Act::Spill(pages) => writer.frames(&mut txn, &made(pages), false).unwrap(),
                Act::Savepoint => writer.savepoint(&mut txn),
                Act::RollBackTo => again.extend(writer.undo(&mut txn)),
            }
        }
        assert_eq!(writer.held_count, held, "held before it was committed");
        has_undone |= last.is_none() || acts.iter().any(|act| matches!(act, Act::RollBackTo));
        let twin_count = writer.twin_count;
        if let Some(last) = last {
            again.extend(made(last));
            let last: Vec<_> = again.into_iter().collect();
            match writer.frames(&mut txn, &last, true) {
                // A last frame that comes first can follow the frames of a rollback without a gap.
                Err(DbError::BadCommit { .. }) if has_undone && kind.habit == Habit::Shuffled => {
                    assert_eq!((writer.held_count, writer.db.pos()), (held, before));
                    continue;
                }
                written => written.unwrap(),
            }
            if kind.is_held {
                // A page of a rolled-back transaction may stand in until the right one is written.
                let may_stand_in = kind.habit == Habit::HeaderFirst
                    && has_undone
                    && writer.twin_count > twin_count;
                let count = writer.held_count - held;
                assert!(
                    count == 1 || count == 2 && may_stand_in,
                    "held {count} times"
                );
                assert_eq!(writer.db.pos().txid.0, before.txid.0 + count as u64);
            }
        }
        match kind.is_held {
            true => writer.assert_captured(),
            false => writer.assert_not_older(),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn a_commit_is_held_once_and_none_is_refused(
        steps in steps(),
        shares_index: bool,
        forgets_checksums: bool,
        is_watched: bool,
    ) {
        run(Kind { shares_index, forgets_checksums, is_watched, ..PLAIN }, &steps);
    }

    #[test]
    fn a_commit_is_held_once_in_any_order_of_writes(
        steps in steps(),
        shares_index: bool,
        is_watched: bool,
        habit in other_habits(),
    ) {
        run(Kind { shares_index, is_watched, habit, ..PLAIN }, &steps);
    }

    #[test]
    fn only_states_that_readers_saw_are_captured_in_any_order_of_writes(
        steps in steps(),
        shares_index: bool,
        is_watched: bool,
        habit in other_habits(),
    ) {
        run(Kind { shares_index, is_watched, habit, is_held: false, ..PLAIN }, &steps);
    }

    /// With many commits, the capture reads only the last version of each page.
    #[test]
    fn no_page_of_a_damaged_frame_is_captured(
        commits in proptest::collection::vec(pages(), 1..20),
        frame: prop::sample::Index,
        in_frame in 0..24 + PAGE_LEN,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Writer::new(dir.path(), Kind { is_held: false, ..PLAIN });
        writer.frames(&mut writer.begin(), &made(&[(2, 2)]), true).unwrap();
        writer.db.primary().capture_wal().unwrap();
        for pages in &commits {
            // Only its checksum tells a damaged last frame from padding, so no two pages collide.
            let pages = Vec::from_iter(pages.iter().map(|(pgno, value)| (*pgno, value & 2)));
            writer.frames(&mut writer.begin(), &made(&pages), true).unwrap();
        }
        let damaged = 2 + u32::try_from(frame.index(commits.concat().len())).unwrap();
        writer.damage(damaged, in_frame);
        match writer.db.primary().capture_wal() {
            Ok(()) => writer.assert_captured(), // a later frame has that page
            Err(DbError::BadFrame { frame_no, .. }) => {
                prop_assert_eq!(frame_no, damaged);
                prop_assert!(writer.db.status().why_uncaptured().is_some());
                prop_assert!(writer.db.primary().capture_at_checkpoint().is_err());
                writer.assert_not_older();
            }
            Err(error) => panic!("{error}"),
        }
    }

    #[test]
    fn what_is_captured_is_a_state_that_readers_saw_and_never_an_older_one(
        steps in steps(),
        shares_index: bool,
        forgets_checksums: bool,
        is_watched: bool,
    ) {
        run(Kind { shares_index, is_held: false, forgets_checksums, is_watched, ..PLAIN }, &steps);
    }

    #[test]
    fn a_wal_that_is_reset_without_a_sign_is_captured_to_its_end(
        rounds in proptest::collection::vec(proptest::collection::vec(pages(), 0..5), 1..6),
        looks in proptest::collection::vec(any::<bool>(), 30),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let kind = Kind { shares_index: false, is_held: false, ..PLAIN };
        let mut writer = Writer::new(dir.path(), kind);
        let mut looks = looks.into_iter().cycle();
        for commits in rounds {
            for pages in commits {
                let mut txn = writer.begin();
                writer.frames(&mut txn, &made(&pages), true).unwrap();
                if looks.next() == Some(true) {
                    writer.db.primary().capture_wal().unwrap();
                }
            }
            writer.reset_without_a_sign().unwrap();
            writer.assert_captured();
        }
    }
}

const CHECKPOINT: Step = Step::Checkpoint { is_mapped: false };

const PLAIN: Kind = Kind {
    shares_index: true,
    is_held: true,
    forgets_checksums: false,
    is_watched: false,
    habit: Habit::HeaderFirst,
};

#[test]
fn a_wal_that_begins_anew_without_a_checkpoint_takes_its_commits_back() {
    let dir = tempfile::tempdir().unwrap();
    let kind = Kind {
        is_held: false,
        ..PLAIN
    };
    let mut writer = Writer::new(dir.path(), kind);
    // The last frame of the first commit outlasts the second.
    for pages in [&[(2, 1), (3, 1), (4, 1)][..], &[(2, 2)]] {
        writer.overlook_wal();
        let mut txn = writer.begin();
        writer.frames(&mut txn, &made(pages), true).unwrap();
        writer.db.primary().capture_wal().unwrap();
        writer.assert_captured();
    }
}

#[test]
fn a_commit_that_began_under_quorum_takes_place_if_its_sync_fails_under_gated() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = Writer::new(dir.path(), PLAIN);
    let mut txn = writer.begin();
    writer.frames(&mut txn, &made(&[(2, 1)]), true).unwrap();
    // The program has not shown it yet.
    writer.overlook_wal();
    let primary = writer.db.primary();
    assert_eq!(AtSync(&primary).log_at_sync().unwrap(), Synced::Commit);
    AtSync(&primary).insist_on_commit().unwrap();
    let index = fs::read(&writer.db.paths().shm).unwrap();
    assert!(litefs_sqlite_format::wal_index::decode_spoiled(&index).is_some());
}

/// Returns a writer with one commit, and a further one that waited and that its program never
/// showed. litefs sees no later write.
fn after_an_unshown_commit(dir: &std::path::Path) -> Writer {
    with_an_unshown_commit(Writer::new(dir, PLAIN))
}

fn with_an_unshown_commit(mut writer: Writer) -> Writer {
    let mut txn = writer.begin();
    writer.frames(&mut txn, &made(&[(2, 1)]), true).unwrap();
    writer.commit_unshown(&made(&[(3, 2), (4, 2), (5, 2)]));
    writer.stop_holding();
    writer
}

#[test]
fn a_commit_of_quorum_that_is_overwritten_under_gated_is_taken_back() {
    let longer = [(2, 2), (6, 2), (4, 3), (1, 2)];
    for (count, is_reset) in (1..=longer.len()).flat_map(|it| [(it, false), (it, true)]) {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = after_an_unshown_commit(dir.path());
        let pos = writer.db.pos();
        writer.db.primary().capture_wal().unwrap();
        assert_eq!(writer.db.pos(), pos, "its program may still show it");
        if is_reset {
            writer.checkpoint(false).unwrap();
        }
        let mut txn = writer.begin();
        (writer.frames(&mut txn, &made(&longer[..count]), true)).unwrap();
        writer.db.primary().capture_wal().unwrap();
        writer.assert_captured();
    }
}

#[test]
fn a_synced_commit_whose_first_frame_is_overwritten_is_taken_back_when_all_programs_end() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = after_an_unshown_commit(dir.path());
    let synced = AtSync(&writer.db.primary()).log_at_sync().unwrap();
    assert_eq!(synced, Synced::Commit);
    let mut txn = writer.begin();
    writer.frames(&mut txn, &made(&[(6, 2)]), false).unwrap();
    writer.db.programs().index_closed();
    writer.db.primary().capture_wal().unwrap();
    writer.assert_captured();
}

#[test]
fn the_last_connection_does_not_undo_a_failed_commit_that_the_log_has() {
    for (is_failed, is_synced) in [(true, true), (true, false), (false, true)] {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Writer::new(dir.path(), PLAIN);
        writer.stop_holding();
        writer.db.status().switch_gate_on();
        (writer.frames(&mut writer.begin(), &made(&[(2, 2)]), true)).unwrap();
        if is_failed {
            writer.commit_unshown(&made(&[(3, 2)]));
        }
        // The steps of `sqlite3WalClose`.
        if is_synced {
            AtSync(&writer.db.primary()).log_at_sync().unwrap();
            AtSync(&writer.db.primary()).insist_on_commit().unwrap();
        }
        writer.checkpoint(false).unwrap();
        let primary = writer.db.primary();
        AtSync(&primary).note_last_shown().unwrap();
        fs::remove_file(&writer.db.paths().shm).unwrap();
        writer.db.programs().index_closed();
        assert_eq!(AtSync(&primary).has_unshown_commit().unwrap(), is_failed);
        // A script that removes the WAL afterwards does what it would do on one machine.
        assert!(!AtSync(&primary).has_unshown_commit().unwrap());
        assert_eq!(primary.capture_last_of_wal().unwrap(), is_failed);
    }
}

/// A revocation folds the WAL under `state`, and makes the new one without that lock.
#[test]
fn a_capture_in_the_midst_of_a_revocation_does_not_go_by_the_old_wal_index() {
    #[derive(Debug, Default)]
    struct Capturing(std::sync::Mutex<std::sync::Weak<Db>>);
    impl Disk for Capturing {
        fn set_len(&self, step: disk::Step, file: &fs::File, len: u64) -> std::io::Result<()> {
            if step == crate::steps::REPLICA_WAL_PREPARE {
                let db = std::mem::take(&mut *self.0.lock().unwrap())
                    .upgrade()
                    .unwrap();
                (0..2).for_each(|_| db.primary().capture_wal().unwrap());
            }
            file.set_len(len)
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let (files, disk) = (dir.path().join("files"), Arc::<Capturing>::default());
    let mut node = NodeContext::new(files.clone(), dir.path().join("metas"), files);
    node.disk = disk.clone();
    let writer = with_an_unshown_commit(Writer::on(node, PLAIN));
    let db = Arc::new(writer.db);
    assert_eq!(AtSync(&db.primary()).log_at_sync().unwrap(), Synced::Commit);
    let pos = db.pos();
    *disk.0.lock().unwrap() = Arc::downgrade(&db);
    db.write_access().revoke_writes(Duration::ZERO).unwrap();
    assert_eq!(Arc::weak_count(&db), 0, "no new WAL was made");
    assert_eq!((db.pos(), db.is_in_trouble()), (pos, false));
}

#[test]
fn a_comparison_that_was_due_does_not_replace_the_one_after_the_removal_of_a_wal() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = Writer::new(dir.path(), PLAIN);
    let mut txn = writer.begin();
    writer.frames(&mut txn, &made(&[(2, 1)]), true).unwrap();
    writer.db.state.lock().trouble = Some("a reason".into());
    assert!(writer.db.primary().capture_last_of_wal().unwrap());
    assert!(writer.db.primary().is_replaced());
}

#[test]
fn a_page_that_an_earlier_round_of_the_wal_had_at_the_same_place_is_committed() {
    let toggles = (0..20).flat_map(|i| {
        let commit = Step::Commit(Vec::new(), vec![(2, i % 2 * 2)]);
        let checkpoint = (i % 2 == 1).then_some(CHECKPOINT);
        [Some(commit), checkpoint].into_iter().flatten()
    });
    run(PLAIN, &toggles.collect::<Vec<_>>());
}

/// The frame header of such a page also matches the old page in the WAL.
#[test]
fn a_page_that_the_checksum_cannot_tell_from_an_older_one_is_captured_as_it_is() {
    let sum = |value| WalChecksum::default().update(ByteOrder::NATIVE, &page(2, value));
    assert_eq!(sum(0), sum(1));
    let steps = (0..8).flat_map(|i| [Step::Commit(Vec::new(), vec![(2, i % 2)]), CHECKPOINT]);
    run(PLAIN, &steps.collect::<Vec<_>>());
}

#[test]
fn a_commit_that_gets_its_checksums_afterwards_lets_no_old_page_stand_in_in_the_next_round() {
    let spills = vec![Act::Spill(vec![(5, 2)]), Act::Spill(vec![(5, 2)])];
    let steps = [
        Step::Commit(Vec::new(), vec![(1, 0), (5, 3)]),
        Step::Commit(spills, vec![(1, 0)]),
        CHECKPOINT,
        Step::Commit(Vec::new(), vec![(1, 0), (5, 2)]),
    ];
    for shares_index in [false, true] {
        run(
            Kind {
                shares_index,
                ..PLAIN
            },
            &steps,
        );
    }
}

/// SQLite takes new salts in the middle of this transaction.
#[test]
fn a_commit_that_gets_its_last_checksum_afterwards_is_not_taken_for_overwritten() {
    let spills = [vec![(2, 0), (6, 0)], vec![(6, 0)]].map(Act::Spill);
    let acts = [&[Act::Savepoint][..], &spills, &[Act::RollBackTo]].concat();
    let kind = Kind {
        forgets_checksums: true,
        is_watched: true,
        ..PLAIN
    };
    run(
        kind,
        &[
            Step::Commit(acts, vec![(1, 0), (2, 0)]),
            Step::Commit(Vec::new(), vec![(1, 0)]),
        ],
    );
}

#[test]
fn a_first_commit_without_checksums_waits_after_a_savepoint_at_its_start() {
    let kind = Kind {
        forgets_checksums: true,
        ..PLAIN
    };
    let dir = tempfile::tempdir().unwrap();
    let mut writer = Writer::new(dir.path(), kind);
    let mut txn = writer.begin();
    writer.savepoint(&mut txn);
    for pages in [&[(2, 2), (3, 2), (4, 2)][..], &[(4, 0)]] {
        writer.frames(&mut txn, &made(pages), false).unwrap();
    }
    // The pager has no need to write those pages again: their frames are gone.
    writer.undo(&mut txn);
    writer.frames(&mut txn, &made(&[(2, 2)]), true).unwrap();
    writer
        .frames(&mut writer.begin(), &made(&[(3, 2)]), true)
        .unwrap();
    assert_eq!(writer.held_count, 2);
    writer.assert_captured();
}

#[test]
fn a_torn_last_frame_is_a_bad_frame_unless_it_repeats_the_commit_before() {
    for (last, is_padding) in [((3, 2), true), ((3, 0), false), ((4, 2), false)] {
        let dir = tempfile::tempdir().unwrap();
        let is_held = false;
        let mut writer = Writer::new(dir.path(), Kind { is_held, ..PLAIN });
        for page in [(2, 2), (3, 2), last] {
            let pages = made(&[page]);
            writer.frames(&mut writer.begin(), &pages, true).unwrap();
        }
        writer.tear();
        let captured = writer.db.primary().capture_wal();
        assert_eq!(writer.db.status().has_bad_frame(), !is_padding);
        match captured {
            Ok(()) => writer.assert_captured(),
            Err(DbError::BadFrame { frame_no: 3, .. }) => writer.assert_not_older(),
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn no_commit_that_would_wait_follows_a_bad_frame() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = Writer::new(dir.path(), PLAIN);
    writer
        .frames(&mut writer.begin(), &made(&[(2, 2)]), true)
        .unwrap();
    // After a rollback, litefs cannot tell the last write of a damaged commit.
    writer
        .frames(&mut writer.begin(), &made(&[(3, 2)]), false)
        .unwrap();
    let mut txn = writer.begin();
    writer.frames(&mut txn, &made(&[(3, 2)]), false).unwrap();
    writer.damage(2, 100);
    writer.frames(&mut txn, &made(&[(4, 2)]), true).unwrap();
    assert!(writer.db.primary().capture_wal().is_err());
    let refused = writer.frames(&mut writer.begin(), &made(&[(5, 2)]), true);
    assert!(matches!(
        refused,
        Err(DbError::BadFrame { frame_no: 2, .. })
    ));
    // The next program rebuilds the wal-index, and finds the first commit only.
    writer.db.programs().index_closed();
    writer.db.primary().capture_wal().unwrap();
    assert!(!writer.db.status().has_bad_frame());
    writer.assert_not_older();
}

#[test]
fn a_pending_commit_with_a_damaged_frame_is_refused() {
    for habit in [Habit::HeaderFirst, Habit::PageFirst, Habit::Joined] {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Writer::new(dir.path(), Kind { habit, ..PLAIN });
        for _ in 0..2 {
            let mut txn = writer.begin();
            writer.frames(&mut txn, &made(&[(2, 2)]), false).unwrap();
            writer.damage(1, 100);
            let refused = writer.frames(&mut txn, &made(&[(3, 2)]), true);
            assert!(matches!(
                refused,
                Err(DbError::BadCommit { frame_no: 1, .. })
            ));
        }
        writer
            .frames(&mut writer.begin(), &made(&[(4, 2)]), true)
            .unwrap();
        assert_eq!(writer.held_count, 1);
        writer.assert_captured();
    }
}

#[test]
fn pages_that_get_a_checksum_after_that_of_their_frame_are_captured() {
    for is_held in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let habit = Habit::SumsPagesLate;
        let mut writer = Writer::new(
            dir.path(),
            Kind {
                habit,
                is_held,
                ..PLAIN
            },
        );
        for value in [2, 0, 2] {
            let pages = made(&[(2, value), (3, value)]);
            writer.frames(&mut writer.begin(), &pages, true).unwrap();
        }
        writer.db.primary().capture_wal().unwrap();
        assert_eq!(writer.held_count, if is_held { 3 } else { 0 });
        for pgno in [2, 3] {
            litefs_sqlite_format::page_sum::put(writer.pages.get_mut(&pgno).unwrap());
        }
        writer.assert_captured();
    }
}

#[test]
fn a_restart_does_not_undo_a_commit_in_doubt() {
    for (trust, removes_wal) in [
        (Trust::CleanEnd, false),
        (Trust::CleanEnd, true),
        (Trust::PageCache, true),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Writer::new(dir.path(), PLAIN);
        writer
            .frames(&mut writer.begin(), &made(&[(2, 2)]), true)
            .unwrap();
        writer.checkpoint(false).unwrap();
        let (before, paths) = (writer.db.pos(), writer.db.paths().clone());
        let companions = [&paths.wal, &paths.shm].map(|path| (path, fs::read(path).unwrap()));
        writer
            .frames(&mut writer.begin(), &made(&[(1, 2), (3, 2)]), true)
            .unwrap();
        let db = writer.db;
        // The write was refused, so the files never had it.
        for (path, bytes) in &companions {
            fs::write(path, bytes).unwrap();
        }
        db.primary().leave_in_doubt(before);
        if removes_wal {
            let replaces = db.primary().capture_last_of_wal().unwrap();
            companions
                .iter()
                .for_each(|(path, _)| fs::remove_file(path).unwrap());
            if replaces {
                db.primary().end_replacing();
            }
        }
        if trust == Trust::CleanEnd {
            db.maintenance().persist(true).unwrap();
        }
        // A program's last checkpoint may come after the daemon's end.
        fs::File::open(&paths.main)
            .unwrap()
            .set_modified(std::time::UNIX_EPOCH)
            .unwrap();
        let (node, name, in_doubt) = (db.node.clone(), db.name().clone(), db.pos());
        drop(db);
        let db = Db::open(node, name, paths.meta.clone(), trust).unwrap();
        assert_eq!(db.pos(), in_doubt, "{trust:?} {removes_wal}");
        assert!(
            fs::read(&paths.main)
                .unwrap()
                .into_iter()
                .eq(writer.pages.into_values().flatten())
        );
    }
}

#[test]
fn no_program_finds_the_rest_of_a_file_whose_log_kept_only_a_hidden_commit() {
    for is_damaged in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let db = after_an_unshown_commit(dir.path()).db;
        db.files.mark(crate::Marker::HidesLast).unwrap();
        let (name, paths) = (db.name().clone(), db.paths().clone());
        drop(db);
        // The power cut has taken the files, and the second record is damaged or torn.
        fs::write(&paths.main, vec![0; PAGE_LEN * 2]).unwrap();
        fs::remove_file(&paths.wal).unwrap();
        for slot in ["page-checksums.0", "page-checksums.1"] {
            let _ = fs::remove_file(paths.meta.join(slot));
        }
        let segment = paths.meta.join("log/0000000000000001.seg");
        let mut bytes = fs::read(&segment).unwrap();
        let mut records = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"LTX1"));
        let second = records.nth(1).unwrap();
        match is_damaged {
            true => bytes[second] ^= 1,
            false => bytes.truncate(second),
        }
        fs::write(segment, bytes).unwrap();
        let [files, metas, mount] = ["files", "metas", "mnt"].map(|it| dir.path().join(it));
        let replica = Arc::new(NodeContext::new(files, metas, mount));
        let db = Db::open(replica, name, paths.meta.clone(), Trust::Nothing).unwrap();
        assert_eq!(db.status().published().page_count, 0);
        assert!(!paths.main.exists());
    }
}

#[test]
fn a_cut_off_that_comes_after_writes_were_revoked_leaves_the_files_alone() {
    let dir = tempfile::tempdir().unwrap();
    let db = Writer::new(dir.path(), PLAIN).db;
    db.write_access().settle_as_replica().unwrap();
    let done = db
        .write_access()
        .cut_off(|_| unreachable!(), || unreachable!());
    assert!(!done.unwrap());
}

#[test]
fn writes_are_not_revoked_between_the_close_of_a_journal_and_its_removal() {
    let dir = tempfile::tempdir().unwrap();
    let db = Writer::new(dir.path(), PLAIN).db;
    assert!(db.programs().admit_journal_writer());
    fs::write(&db.paths().journal, [0xd9; 512]).unwrap();
    db.programs().journal_writer_left();
    assert!(db.programs().bar_journal(true).is_none());
    fs::remove_file(&db.paths().journal).unwrap();
    let _bar = db.programs().bar_journal(true).unwrap();
    assert!(!db.programs().admit_journal_writer());
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the rename is a program's")]
fn a_comparison_just_before_a_rename_does_not_turn_the_new_file_into_damage() {
    let dir = tempfile::tempdir().unwrap();
    let node = NodeContext::new(
        dir.path().join("files"),
        dir.path().join("metas"),
        dir.path().join("mnt"),
    );
    node.role.view.publish(crate::RoleState::primary(0));
    fs::create_dir_all(&node.dirs.files).unwrap();
    // Both files have the same first page.
    let make = |name: &str, value: u8| {
        let path = node.dirs.files.join(name);
        let sql = format!("PRAGMA journal_mode=wal; CREATE TABLE t AS SELECT {value} AS v");
        let sqlite = rusqlite::Connection::open(&path).unwrap();
        sqlite.execute_batch(&sql).unwrap();
        drop(sqlite);
        let file = fs::File::open(&path).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
        path
    };
    let (path, other) = (make("a.db", 7), make("other", 8));
    let (name, meta) = ("a.db".parse().unwrap(), node.dirs.metas.join("0"));
    let db = Db::open(node.into(), name, meta, Trust::CleanEnd).unwrap();
    let compare = || db.primary().capture_untraced(Some(&|| true)).unwrap();
    compare();
    let before = db.pos();

    db.primary().begin_replacing().unwrap();
    // Another request begins and ends meanwhile.
    db.primary().begin_replacing().unwrap();
    db.primary().end_replacing();
    compare();
    fs::rename(other, path).unwrap();
    compare();
    db.primary().end_replacing();
    compare();

    assert_eq!(db.damaged_count(), 0);
    assert_eq!(db.pos().txid, before.txid.next());
    assert!(db.primary().is_captured());
}

#[test]
fn comparisons_around_the_removal_of_a_wal_do_not_hide_the_undo() {
    let dir = tempfile::tempdir().unwrap();
    let [files, metas, mount] = ["files", "dbs", "mnt"].map(|name| dir.path().join(name));
    let node = NodeContext::new(files.clone(), metas.clone(), mount);
    node.role.view.publish(crate::RoleState::primary(0));
    fs::create_dir_all(&files).unwrap();
    let source = rusqlite::Connection::open(dir.path().join("a.db")).unwrap();
    let sql = "PRAGMA journal_mode=wal; CREATE TABLE t(v); PRAGMA wal_checkpoint; \
               INSERT INTO t VALUES (1)";
    source.execute_batch(sql).unwrap();
    for name in ["a.db", "a.db-wal"] {
        fs::write(files.join(name), fs::read(dir.path().join(name)).unwrap()).unwrap();
    }
    let name = "a.db".parse().unwrap();
    let db = Db::open(node.into(), name, metas.join("0"), Trust::CleanEnd).unwrap();
    // Files are compared only once their times have settled.
    let compare = || {
        let began = std::time::Instant::now();
        while db.primary().capture_untraced(Some(&|| true)).unwrap() != crate::Scanned::Clean {
            assert!(began.elapsed().as_secs() < 20);
            std::thread::yield_now();
        }
    };
    compare();
    let before = db.pos();

    assert!(db.primary().capture_last_of_wal().unwrap());
    compare();
    assert!(db.primary().is_replaced());
    fs::remove_file(&db.paths().wal).unwrap();
    compare();
    db.primary().capture_wal().unwrap();
    db.primary().wal_replaced();
    db.primary().end_replacing();
    compare();

    assert_eq!(db.damaged_count(), 0);
    assert_ne!(db.pos().post_apply_checksum, before.post_apply_checksum);
}

/// A node that was a replica does not know on which side of the first reset the backup is.
#[test]
fn the_backup_gets_its_records_on_each_side_of_an_earlier_reset() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = Writer::new(dir.path(), PLAIN);
    writer.db.history().hold_all_for_backup();
    let stretches = [2, 3].map(|pgno| {
        let start = writer.db.pos().txid;
        for value in [2, 4] {
            let pages = made(&[(pgno, value)]);
            writer.frames(&mut writer.begin(), &pages, true).unwrap();
        }
        let (end, primary) = (writer.db.pos().txid, writer.db.primary());
        let inner = &mut *primary.lock_if_writable().unwrap();
        let (sums, size) = (inner.checksums.clone(), inner.page_size.unwrap());
        let (count, cursor) = (inner.page_count, inner.cursor);
        (primary.restart_at(inner, 1, sums, size, count, cursor)).unwrap();
        (start, end)
    });
    let history = writer.db.history();
    for (start, end) in stretches {
        let records = history.spared_after(start);
        let txids = Vec::from_iter(records.iter().map(|it| it.meta.max_txid));
        assert_eq!(txids, [start.next(), end]);
        assert!(history.reset_after(end).is_some());
    }
    history.hold_for_backup(Some(writer.db.pos().txid));
    assert!(!history.has_records_for_backup());
}

#[test]
fn all_databases_of_a_node_share_the_memory_for_the_records_before_a_reset() {
    use std::sync::atomic::Ordering::Relaxed;
    let dir = tempfile::tempdir().unwrap();
    let mut writer = Writer::new(dir.path(), PLAIN);
    let node = writer.db.files().node.clone();
    writer.db.history().hold_all_for_backup();
    let mut spare = |pgno| {
        let (start, pages) = (writer.db.pos().txid, made(&[(pgno, 2)]));
        writer.frames(&mut writer.begin(), &pages, true).unwrap();
        let primary = writer.db.primary();
        let inner = &mut *primary.lock_if_writable().unwrap();
        let (sums, size) = (inner.checksums.clone(), inner.page_size.unwrap());
        let (count, cursor) = (inner.page_count, inner.cursor);
        (primary.restart_at(inner, 1, sums, size, count, cursor)).unwrap();
        writer.db.history().spared_after(start).len()
    };
    assert_eq!(spare(2), 1);
    let own_len = node.in_memory.spared_len.load(Relaxed);
    assert!(own_len > 0);
    // Other databases take the rest of the share.
    let others_len = node.memory.for_transaction() / 2 - own_len;
    node.in_memory.spared_len.fetch_add(others_len, Relaxed);
    assert_eq!(spare(3), 0);
    (writer.db.history()).hold_for_backup(Some(writer.db.pos().txid));
    assert_eq!(node.in_memory.spared_len.load(Relaxed), others_len);
}

#[test]
fn a_compaction_that_begins_late_joins_no_commits_that_the_backup_lacks() {
    let dir = tempfile::tempdir().unwrap();
    let db = Writer::new(dir.path(), PLAIN).db;
    assert_eq!(db.history().compactable_upto().0, u64::MAX);
    db.history().hold_for_backup(Some(db.pos().txid));
    assert_eq!(db.history().compactable_upto(), db.pos().txid);
}
