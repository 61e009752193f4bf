//! Runs each target on its seeds and on random edits of them. The edits are the same in every run.

use std::cell::Cell;

use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::{RngSeed, TestRunner};

use super::*;

const CASES: u32 = 1500;

#[derive(Debug, Clone)]
enum Edit {
    Overwrite(Vec<u8>),
    Insert(Vec<u8>),
    Remove(usize),
    Cut,
}

impl Edit {
    fn any() -> impl Strategy<Value = Edit> {
        // Runs of one byte make lengths and counts of zero, and of the largest value.
        let bytes = prop_oneof![
            any::<u8>().prop_map(|byte| vec![byte]),
            "[ -~\n]{1,2}".prop_map(Vec::from),
            (prop::sample::select(&[0, 0xff, b'9'][..]), 1..20_usize)
                .prop_map(|(byte, len)| vec![byte; len]),
        ];
        prop_oneof![
            8 => bytes.clone().prop_map(Edit::Overwrite),
            2 => bytes.prop_map(Edit::Insert),
            1 => (1..9_usize).prop_map(Edit::Remove),
            1 => Just(Edit::Cut),
        ]
    }

    fn apply(self, input: &mut Vec<u8>, offset: usize) {
        let (len, bytes) = match self {
            Edit::Overwrite(bytes) => (bytes.len(), bytes),
            Edit::Insert(bytes) => (0, bytes),
            Edit::Remove(len) => (len, Vec::new()),
            Edit::Cut => (input.len(), Vec::new()),
        };
        input.splice(offset..input.len().min(offset + len), bytes);
    }
}

fn holds_for_edits(target: &Target) {
    let seeds = (target.seeds)();
    for (i, seed) in seeds.iter().enumerate() {
        assert!(target.run(seed), "seed {i} is refused");
    }
    let mut runner = TestRunner::new(ProptestConfig {
        cases: CASES,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    });
    let accepted_count = Cell::new(0);
    let edits = prop::collection::vec((Edit::any(), any::<Index>(), any::<bool>()), 1..4);
    let result = runner.run(&(0..seeds.len(), edits), |(seed_index, edits)| {
        let mut input = seeds[seed_index].clone();
        for (edit, place, is_in_header) in edits {
            let span = if is_in_header {
                input.len().min(100)
            } else {
                input.len()
            };
            edit.apply(&mut input, place.index(span + 1));
        }
        if target.run(&input) && input != seeds[seed_index] {
            accepted_count.update(|count| count + 1);
        }
        Ok(())
    });
    result.unwrap();
    assert!(accepted_count.get() > 0, "no edit gets past the checksums");
}

macro_rules! properties {
    ($($name:ident: $target:ident,)*) => {
        $(#[test] fn $name() { holds_for_edits(&$target); })*
    };
}

properties! {
    an_ltx_file_is_refused_or_survives_a_round_trip: LTX,
    an_ltx_file_of_version_1_is_accepted_only_with_its_checksum: LTX_V1,
    any_segment_recovers_to_a_readable_log: SEGMENT,
    only_what_was_encrypted_decrypts: ENCRYPTED,
    a_stream_message_is_refused_or_survives_a_round_trip: STREAM,
    a_packed_range_is_refused_or_gives_the_pages_that_were_packed: PACKED,
    nothing_of_a_backup_makes_its_parsers_panic: BACKUP,
    a_raft_message_is_refused_or_survives_a_round_trip: RAFT,
    the_frames_of_heartbeats_survive_a_round_trip: HEARTBEATS,
    an_early_response_is_the_same_in_reads_of_any_length: EARLY,
    a_position_token_is_refused_or_survives_a_round_trip: POSITION_TOKEN,
    no_header_removes_the_cookies_of_a_request: HEADERS,
    a_configuration_is_accepted_or_refused_with_its_name: CONFIG,
    an_epoch_table_is_accepted_or_refused: EPOCHS,
    a_price_file_is_accepted_or_refused: PRICES,
    no_file_of_a_project_stops_init: PROJECT,
    files_of_credentials_mean_the_same_with_any_line_ends: CREDENTIALS,
    the_commits_of_a_wal_survive_a_round_trip: WAL,
    the_pages_of_a_journal_lie_within_it: JOURNAL,
    a_freelist_names_only_pages_of_its_database: DB_HEADER,
    the_readers_of_a_wal_index_agree: WAL_INDEX,
    any_b_tree_is_walked_to_an_end: BTREE,
}

#[test]
fn a_wal_index_that_claims_billions_of_frames_takes_little_memory() {
    for mx_frame in [1 << 28, u32::MAX] {
        assert!(!WAL_INDEX.run(&sqlite::index(mx_frame)));
    }
}

#[test]
fn yaml_aliases_that_multiply_take_little_memory() {
    let list = |item: &str| vec![item; 120].join(",");
    let text = format!(
        "a: &a [{}]\nb: &b [{}]\nc: [{}]",
        list("x"),
        list("*a"),
        list("*b")
    );
    assert!(!CONFIG.run(text.as_bytes()));
}

#[test]
fn an_ltx_file_of_version_1_is_unpacked_page_by_page() {
    let file = ltx::compressed_v1(40_000);
    let (accepted, peak) = memory::peak_of(|| (LTX_V1.check)(&file));
    assert!(accepted.is_some() && peak < MIB, "{peak} bytes");
}
