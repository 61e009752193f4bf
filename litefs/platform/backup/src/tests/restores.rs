//! Restores of damaged, interrupted and encrypted backups.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use litefs_ltx::Txid;
use litefs_txlog::encryption::Key;
use proptest::prelude::*;

use super::model::*;
use crate::store::{Files, Store, with_keys};
use crate::writer::{Backup, Settings};
use crate::{Catalog, Error, Pace, PartialFile, Target};

#[test]
fn a_damaged_or_missing_file_never_restores_a_wrong_state() {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    let backup = start(store.clone(), &node, 1);
    for count in [1, 2, 1, 2] {
        (0..count).for_each(|_| _ = node.commit("a", 4));
        flush(&backup);
    }
    drop(backup);
    let mut refused_count = 0;
    for folder in ["a/ltx/0", "a/ltx/9", "a/litefs"] {
        for entry in store.list(folder, "").unwrap() {
            let path = dir.path().join(folder).join(entry.name);
            let good = std::fs::read(&path).unwrap();
            let flipped = (0..good.len()).step_by(61).map(|at| {
                let mut bytes = good.clone();
                bytes[at] ^= 1;
                Some(bytes)
            });
            for bad in flipped.chain([Some(good[..good.len() / 2].to_vec()), None]) {
                bad.map_or_else(
                    || std::fs::remove_file(&path),
                    |bad| std::fs::write(&path, bad),
                )
                .unwrap();
                for txid in (1..=6).map(Txid) {
                    match restore(&*store, "a", Target::Txid(txid)) {
                        Ok((_, bytes)) => assert!(bytes == node.db("a").bytes_at(txid), "{path:?}"),
                        Err(_) => refused_count += 1,
                    }
                }
            }
            std::fs::write(&path, good).unwrap();
        }
    }
    assert!(refused_count > 100, "{refused_count}");
}

#[test]
fn an_interrupted_restore_continues_even_if_the_backup_has_moved_on() {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let store = Watched::open(dir.path());
    let backup = start(store.clone(), &node, 1);
    node.commit("a", 30_000);
    flush(&backup);
    let path = dir.path().join("out");
    let fill = |target| {
        let plan = Catalog::open(&*store, "a")?.plan(target)?;
        PartialFile::open(&path)?.fill(&*store, &plan, Pace::MODEST, &mut |_| {})
    };
    for damages_file in [false, true] {
        let plan = Catalog::open(&*store, "a")
            .unwrap()
            .plan(Target::Newest)
            .unwrap();
        let (hooked, len) = (store.clone(), AtomicU64::new(0));
        let mut interrupt = |step| {
            if len.fetch_add(step, SeqCst) + step >= 8 << 20 {
                hooked.hook(|_, _| Err(Error::Local("interrupted".into())));
            }
        };
        let pace = Pace::new(1, 64 << 10);
        assert!(
            PartialFile::open(&path)
                .unwrap()
                .fill(&*store, &plan, pace, &mut interrupt)
                .is_err()
        );
        store.hook(|_, _| Ok(()));
        if damages_file {
            std::fs::write(&path, [1; 4096]).unwrap();
        }
        let state = node.commit("a", 30_000);
        flush(&backup);
        let restored = fill(Target::Newest).unwrap();
        assert_eq!(
            (restored.state, restored.resumed_len >= 8 << 20),
            (state, !damages_file)
        );
        assert!(std::fs::read(&path).unwrap() == node.db("a").bytes_at(state.pos.txid));
    }
}

#[test]
fn an_encrypted_backup_needs_each_key_that_it_was_written_with() {
    let (dir, node) = (scratch(), Arc::<Primary>::default());
    let (plain, [old, new]) = (Watched::open(dir.path()), ["old", "new"].map(Key::of));
    let keyed = |current, keys: &[Key]| with_keys(plain.clone(), current, keys.to_vec());
    node.commit("a", 3000);
    flush(&start(keyed(Some(old), &[old]), &node, 1));
    node.commit("a", 3000);
    flush(&start(keyed(Some(new), &[new, old]), &node, 2));
    assert_newest(&*keyed(None, &[old, new]), &node, "a");
    for keys in [&[][..], &[new]] {
        let refusal = restore(&*keyed(None, keys), "a", Target::Newest).unwrap_err();
        assert!(
            refusal.to_string().contains("is encrypted with key"),
            "{refusal}"
        );
    }
    let (key, len) = Catalog::open(&*keyed(None, &[old, new]), "a")
        .unwrap()
        .plan(Target::Newest)
        .unwrap()
        .downloads()
        .remove(0);
    let (stored, row) = (
        plain.read(&key, 0..len).unwrap(),
        &node.db("a").bytes_at(Txid(1))[..32],
    );
    assert!(!stored.windows(32).any(|window| window == row));

    // A primary with another key begins again, also for a database that is idle.
    start(keyed(Some(new), &[new, old]), &node, 2)
        .close(soon())
        .unwrap();
    let settings = Settings {
        key_id: "new".into(),
        ..settings(2)
    };
    flush(&Backup::start(keyed(Some(new), &[new, old]), node.clone(), settings).unwrap());
    assert_newest(&*keyed(None, &[new]), &node, "a");

    // So does one that lacks the last key.
    node.commit("a", 3000);
    flush(&start(keyed(Some(old), &[old]), &node, 3));
    assert_newest(&*keyed(None, &[old]), &node, "a");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn any_range_of_a_file_reads_the_same_with_and_without_encryption(
        len in prop_oneof![0..200_000_usize, Just(65_536), Just(131_072)],
        start in 0..210_000_u64,
        count in 1..140_000_u64,
        is_encrypted: bool,
    ) {
        let (dir, key) = (scratch(), Key::of("key"));
        let store: Arc<dyn Store> = with_keys(Watched::open(dir.path()), is_encrypted.then_some(key), vec![key]);
        let bytes = Vec::from_iter((0..len).map(|i| (i % 251).to_le_bytes()[0]));
        store.put("a/file", bytes.clone().into(), None).unwrap();
        let [from, to] = [start, start + count].map(|at| usize::try_from(at).unwrap().min(len));
        prop_assert!(store.read("a/file", start..start + count).unwrap() == bytes[from..to]);
    }
}
