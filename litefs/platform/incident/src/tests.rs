use proptest::prelude::*;

use super::*;

const T: i64 = 1_800_000_000_000;

/// Builds a journal from the seconds, nodes and observations of a story.
fn story(facts: Vec<(i64, &str, What)>) -> Journal {
    let facts = (1..).zip(facts).map(|(id, (second, node, what))| Fact {
        id,
        time_ms: T + second * 1000,
        node: node.to_uppercase(),
        name: node.to_owned(),
        region: String::new(),
        needs_primary: false,
        sleep: None,
        what,
    });
    let mut journal = Journal::default();
    journal.merge(facts.collect(), 0);
    journal
}

fn opened(epoch: u64, former: Option<&str>, is_planned: bool, quiet_ms: u32) -> What {
    What::Opened {
        epoch,
        former: former.map(str::to_owned),
        is_planned,
        is_seen: former.is_some(),
        is_quorum: false,
        is_gated: false,
        quiet_ms,
    }
}

fn first() -> (i64, &'static str, What) {
    (0, "a", opened(1, None, true, 0))
}

fn followed(epoch: u64, primary: &str, stale_ms: Option<u32>) -> What {
    let primary = primary.to_owned();
    What::Followed {
        epoch,
        primary,
        stale_ms,
    }
}

fn cut(quiet_ms: u32, missing: Option<&str>) -> What {
    let missing = missing.map(str::to_owned);
    let quiet_ms = Some(quiet_ms).filter(|ms| *ms > 0);
    What::Cut { quiet_ms, missing }
}

fn silent(name: &str) -> What {
    let (id, name, votes) = (name.to_uppercase(), name.to_owned(), true);
    What::Silent { id, name, votes }
}

fn back(name: &str) -> What {
    let (id, name) = (name.to_uppercase(), name.to_owned());
    What::Back { id, name }
}

fn gone(name: &str) -> What {
    let (id, name) = (name.to_uppercase(), name.to_owned());
    What::Gone { id, name }
}

fn started(ending: Ending) -> What {
    What::Started {
        ending,
        down_ms: None,
    }
}

fn trouble(topic: Topic, why: &str, stops_writes: bool) -> What {
    What::Trouble {
        topic,
        why: why.to_owned(),
        remedy: "mend it".to_owned(),
        stops_writes,
    }
}

fn diverged(database: &str, epoch: u64, count: u64) -> What {
    let entries = vec![LostEntry {
        database: database.to_owned(),
        entry: "3fa9".to_owned(),
        epoch,
        count: Some(count),
        is_exact: true,
        first: Some(format!("{:016x}", 11)),
        last: format!("{:016x}", 10 + count),
    }];
    What::Diverged {
        url: "http://a:20202".to_owned(),
        entries,
        unlisted_count: 0,
        unlisted_tx_count: None,
    }
}

fn kinds(journal: &Journal) -> Vec<(Kind, bool)> {
    let incidents = journal.incidents().into_iter();
    let mut kinds = Vec::from_iter(incidents.map(|it| (it.kind, it.ended_ms.is_some())));
    kinds.sort_by_key(|(kind, _)| kind.as_str());
    kinds
}

fn only(journal: &Journal, kind: Kind) -> Incident {
    let mut all = journal.incidents();
    all.retain(|incident| incident.kind == kind);
    assert_eq!(all.len(), 1, "{all:#?}");
    all.remove(0)
}

fn failover() -> Vec<(i64, &'static str, What)> {
    vec![
        first(),
        (102, "b", opened(2, Some("a"), false, 1500)),
        (103, "c", followed(2, "b", Some(2500))),
        (102, "b", silent("a")),
        (200, "a", started(Ending::Killed)),
        (201, "a", diverged("app.db", 1, 3)),
        (202, "a", followed(2, "b", None)),
    ]
}

#[test]
fn a_longer_pause_of_the_commits_is_named_unless_the_programs_were_idle() {
    for (second, gap_ms, want, is_named) in [
        (102, 20, Some(1500), false),
        (102, 1600, Some(1600), false),
        (104, 20, Some(3500), true),
        (104, 4900, Some(4900), true),
        (104, 60_000, None, false),
    ] {
        let mut facts = failover();
        facts.push((second, "b", What::Committed { gap_ms }));
        let incident = only(&story(facts), Kind::Failover);
        assert_eq!(incident.commit_gap_ms, want);
        assert_eq!(incident.impact.contains("apart"), is_named, "{gap_ms}");
    }
}

#[test]
fn a_late_heartbeat_does_not_shorten_an_outage_and_two_outages_never_overlap() {
    let (epoch, quiet_ms) = (1, Some(1000));
    let journal = story(vec![
        first(),
        (91, "a", What::LeaseEnded { epoch, quiet_ms }),
        (102, "b", opened(2, Some("a"), false, 1500)),
        (104, "b", opened(2, Some("b"), false, 3000)),
    ]);
    let stopped = journal
        .incidents()
        .into_iter()
        .map(|it| it.writes_stopped_ms);
    assert_eq!(Vec::from_iter(stopped), [Some(2000), Some(12_000)]);
}

#[test]
fn an_outage_with_two_power_cuts_begins_at_the_first() {
    let cut = |ms| What::Started {
        ending: Ending::PowerCut,
        down_ms: Some(ms),
    };
    let journal = story(vec![
        first(),
        (1, "b", followed(1, "a", None)),
        (110, "b", cut(10_000)),
        (130, "b", cut(18_000)),
        (131, "b", opened(2, None, false, 19_000)),
        (132, "b", What::Committed { gap_ms: 90_000 }),
    ]);
    assert_eq!(kinds(&journal), [(Kind::Failover, true)]);
    assert_eq!(
        only(&journal, Kind::Failover).writes_stopped_ms,
        Some(31_000)
    );
}

#[test]
fn a_former_primary_is_silent_from_its_last_sign_until_it_is_back() {
    let silences = |facts| Vec::from_iter(story(facts).silences().map(|it| (it.id, it.since_ms)));
    assert_eq!(
        silences(failover()[..4].to_vec()),
        [("A".to_owned(), T + 100_500)]
    );
    assert_eq!(silences(failover()), []);
}

#[test]
fn a_second_crash_soon_after_a_failover_has_its_own_record() {
    let mut facts = failover()[..3].to_vec();
    facts.extend([103, 110].map(|second| (second, "a", started(Ending::Killed))));
    assert_eq!(only(&story(facts), Kind::SilentNode).began_ms, T + 110_000);
}

#[test]
fn a_gated_failover_says_that_no_client_has_lost_anything() {
    let mut facts = failover();
    if let What::Opened { is_gated, .. } = &mut facts[1].2 {
        *is_gated = true;
    }
    let early = only(&story(facts[..4].to_vec()), Kind::Failover).impact;
    assert!(
        early.contains("Nothing that a client of the proxy has seen was lost."),
        "{early}"
    );
    for kind in [Kind::Failover, Kind::Divergence] {
        let impact = only(&story(facts.clone()), kind).impact;
        assert!(impact.contains("Lost: 3 transactions"), "{impact}");
        assert!(
            impact.ends_with("no client of the proxy has learned of them."),
            "{impact}"
        );
    }
}

#[test]
fn a_count_after_a_power_cut_says_what_it_leaves_out() {
    let mut facts = failover();
    facts[4].2 = started(Ending::PowerCut);
    let impact = only(&story(facts), Kind::Failover).impact;
    assert!(
        impact.contains("Lost: 3 transactions") && impact.ends_with("without a trace."),
        "{impact}"
    );
}

#[test]
fn the_count_covers_databases_that_are_not_listed() {
    for (more, other, want) in [
        (Some(40), None, "Lost: 43 transactions"),
        (Some(40), Some("c"), "Lost: up to 45 transactions"),
        (None, None, "Lost: at least 3 transactions"),
    ] {
        let mut facts = failover();
        if let What::Diverged {
            unlisted_count,
            unlisted_tx_count,
            ..
        } = &mut facts[5].2
        {
            (*unlisted_count, *unlisted_tx_count) = (20, more);
        }
        facts.extend(other.map(|node| (104, node, diverged("other.db", 1, 2))));
        let impact = only(&story(facts), Kind::Failover).impact;
        assert!(impact.contains(want), "{impact}");
    }
}

#[test]
fn starts_stops_and_handoffs_are_no_incident() {
    let journal = story(vec![
        first(),
        (1, "b", followed(1, "a", None)),
        (50, "a", What::Stopping),
        (51, "b", opened(2, Some("a"), true, 20)),
        (60, "a", started(Ending::Clean)),
        (61, "a", followed(2, "b", None)),
    ]);
    assert_eq!(kinds(&journal), []);
}

#[test]
fn a_failover_does_not_say_what_was_lost_until_the_former_primary_is_back() {
    let mut facts = failover();
    let early = only(&story(facts[..4].to_vec()), Kind::Failover);
    assert_eq!(early.title, "The primary a failed, and b took over");
    assert_eq!(
        (early.began_ms, early.writes_stopped_ms),
        (T + 100_500, Some(1500))
    );
    assert!(early.impact.contains("only a had may be lost"), "{early:?}");

    let late = only(&story(facts.clone()), Kind::Failover);
    assert_eq!(late.id, early.id);
    assert_eq!(
        only(&story(facts.clone()), Kind::SilentNode).began_ms,
        late.began_ms
    );
    assert!(
        late.impact
            .contains("Lost: 3 transactions of app.db, kept on a."),
        "{late:?}"
    );
    assert!(
        late.advice
            .contains("`litefs lost show 3fa9 --url http://a:20202`")
    );

    facts.remove(5);
    let harmless = only(&story(facts.clone()), Kind::Failover);
    assert!(
        harmless.impact.ends_with("Nothing was lost."),
        "{harmless:?}"
    );
    facts[4].2 = started(Ending::PowerCut);
    let unsure = only(&story(facts), Kind::Failover);
    assert!(
        unsure.impact.contains("neither synced nor replicated"),
        "{unsure:?}"
    );
}

#[test]
fn transactions_that_two_nodes_keep_are_counted_once_and_for_one_failover() {
    let mut facts = failover();
    facts.push((203, "d", diverged("app.db", 1, 2)));
    facts.push((150, "c", opened(3, Some("b"), false, 900)));
    let incidents = story(facts).incidents();
    let failovers = incidents.iter().filter(|it| it.kind == Kind::Failover);
    let [second, first] = &Vec::from_iter(failovers)[..] else {
        panic!("{incidents:#?}");
    };
    assert!(
        first
            .impact
            .contains("Lost: 3 transactions of app.db, kept on a, d.")
    );
    assert_eq!(second.lost, []);
}

#[test]
fn a_lost_majority_keeps_its_id_and_beginning_through_a_restart_of_the_survivor() {
    let mut facts = vec![first(), (103, "a", cut(3000, Some("b, c")))];
    let lasting = only(&story(facts.clone()), Kind::LostMajority);
    assert_eq!((lasting.began_ms, lasting.ended_ms), (T + 100_000, None));
    facts.extend([
        (150, "a", started(Ending::Clean)),
        (155, "a", cut(0, None)),
        (160, "a", opened(2, None, true, 10_000)),
    ]);
    let journal = story(facts);
    assert_eq!(kinds(&journal), [(Kind::LostMajority, true)]);
    let ended = only(&journal, Kind::LostMajority);
    assert_eq!(
        (ended.id, ended.writes_stopped_ms),
        (lasting.id, Some(60_000))
    );
}

#[test]
fn a_node_that_is_cut_off_is_no_outage_once_the_primary_has_been_heard() {
    let mut facts = vec![first(), (105, "c", cut(5000, Some("a, b")))];
    let alone = only(&story(facts.clone()), Kind::LostMajority);
    facts.push((100, "a", silent("c")));
    assert_eq!(kinds(&story(facts.clone())), [(Kind::SilentNode, false)]);
    facts.extend([
        (130, "a", back("c")),
        (131, "c", followed(1, "a", Some(31_000))),
    ]);
    let journal = story(facts);
    assert_eq!(kinds(&journal), [(Kind::SilentNode, true)]);
    let whole = only(&journal, Kind::SilentNode);
    assert_eq!(whole.title, "c was cut off from the primary");
    assert!(whole.is_called(&alone.id));
}

#[test]
fn a_cut_that_outlasts_its_failover_is_an_incident_even_if_no_primary_noted_it() {
    let until = |second| {
        story(vec![
            first(),
            (101, "b", opened(2, Some("a"), false, 1300)),
            (102, "a", cut(2000, Some("b, c"))),
            (second, "a", followed(2, "b", Some(2000))),
        ])
    };
    assert_eq!(kinds(&until(104)), [(Kind::Failover, true)]);
    let silence = only(&until(128), Kind::SilentNode);
    assert_eq!(silence.title, "a was cut off from the primary");
}

#[test]
fn a_restart_that_nobody_saw_gives_only_a_bound() {
    let mut facts = vec![
        first(),
        (100, "a", started(Ending::Killed)),
        (101, "a", opened(1, None, false, 50_000)),
    ];
    assert_eq!(kinds(&story(facts.clone())), [(Kind::Failover, true)]);
    let unseen = only(&story(facts.clone()), Kind::Failover);
    assert!(
        unseen
            .impact
            .starts_with("Writes stopped for at most 50.0 s"),
        "{unseen:?}"
    );
    facts.push((102, "b", followed(1, "a", Some(4000))));
    assert_eq!(
        only(&story(facts), Kind::Failover).writes_stopped_ms,
        Some(3000)
    );
}

#[test]
fn a_full_disk_stops_writes_until_another_node_leads_and_ends_when_its_node_is_gone() {
    let mut facts = vec![
        first(),
        (100, "a", trouble(Topic::Disk, "it is full", true)),
    ];
    facts.push((103, "b", opened(2, Some("a"), true, 10)));
    let journal = story(facts.clone());
    assert_eq!(kinds(&journal), [(Kind::IllNode, false)]);
    assert_eq!(only(&journal, Kind::IllNode).writes_stopped_ms, Some(3000));
    assert_eq!(journal.pending()[0].topic, Some(Topic::Disk));
    facts.push((500, "b", gone("a")));
    assert_eq!(story(facts).pending(), []);
}

#[test]
fn a_dismissed_voter_is_not_said_to_have_left_the_cluster() {
    let facts = vec![first(), (100, "a", silent("c")), (200, "a", gone("c"))];
    let record = only(&story(facts), Kind::SilentNode);
    assert!(record.impact.starts_with("It had not come back when"));
    assert!(record.advice.contains("still lists c as a voter"));
    assert_eq!(record.timeline[1].text, "no longer expects c to come back");
}

#[test]
fn any_primary_ends_a_problem_of_the_backup() {
    let topic = Topic::Backup;
    let journal = story(vec![
        (1, "a", trouble(topic.clone(), "403", false)),
        (9, "b", trouble(topic.clone(), "403", false)),
        (20, "b", What::Mended { topic }),
    ]);
    assert_eq!(kinds(&journal), [(Kind::Backup, true)]);
}

#[test]
fn a_clock_that_is_set_back_neither_keeps_a_trouble_open_nor_dates_its_end() {
    for ahead in [3, 86_400] {
        let mut journal = story(vec![(ahead, "a", trouble(Topic::Disk, "full", false))]);
        let (id, time_ms, what) = (9, T, What::Mended { topic: Topic::Disk });
        journal.record(
            Fact {
                id,
                time_ms,
                what,
                ..journal.facts()[0].clone()
            },
            T,
        );
        assert!(only(&journal, Kind::IllNode).ended_ms.unwrap() < T + 5000);
    }
}

#[test]
fn a_record_claims_no_more_than_the_nodes_know() {
    let impact = |facts| only(&story(facts), Kind::Failover).impact;
    let early = || failover()[..4].to_vec();

    let partial = impact([early(), vec![(104, "d", diverged("app.db", 1, 3))]].concat());
    assert!(
        partial.contains("Further commits that only a had"),
        "{partial}"
    );

    let mut journal = story(early());
    let facts = (50..).zip([started(Ending::Clean), followed(2, "b", None)]);
    let (node, name) = ("EMPTY".to_owned(), "a".to_owned());
    let facts = facts.map(|(id, what)| Fact {
        id,
        time_ms: T + 200_000,
        node: node.clone(),
        name: name.clone(),
        region: String::new(),
        needs_primary: false,
        sleep: None,
        what,
    });
    journal.merge(facts.collect(), 0);
    assert!(
        only(&journal, Kind::Failover)
            .impact
            .contains("may be lost")
    );

    let mut facts = early();
    if let What::Opened { is_quorum, .. } = &mut facts[1].2 {
        *is_quorum = true;
    }
    assert!(impact(facts.clone()).ends_with("No acknowledged commit was lost."));
    facts.push((101, "b", What::Recovered));
    assert!(impact(facts).contains("may be lost"));
}

#[test]
fn sleeps_that_leave_a_full_journal_become_no_incidents() {
    let mut journal = story(vec![first(), (5, "b", opened(2, Some("a"), false, 900))]);
    for round in 1..200 {
        let epoch = 2 + u64::try_from(round).unwrap();
        let told = story(vec![
            (100 * round, "a", What::Stopping),
            (100 * round + 1, "b", What::Stopping),
            (100 * round + 2, "b", started(Ending::Clean)),
            (100 * round + 4, "b", opened(epoch, None, true, 2000)),
            (100 * round + 5, "c", followed(epoch, "b", Some(4000))),
        ]);
        for mut fact in told.facts().to_vec() {
            let (url, hours) = (String::new(), Hours::default());
            fact.id += 10 * u32::try_from(round).unwrap();
            fact.sleep = (fact.what == What::Stopping).then_some(crate::Nap { url, hours });
            journal.merge(vec![fact], 0);
        }
    }
    assert_eq!(kinds(&journal), [(Kind::Failover, true)]);
}

#[test]
fn a_winner_that_has_just_started_is_a_failover_if_the_primary_was_not_stopped() {
    let mut facts = vec![
        first(),
        (100, "b", started(Ending::Clean)),
        (101, "b", opened(2, None, true, 1000)),
        (102, "c", followed(2, "b", Some(4000))),
    ];
    assert_eq!(
        only(&story(facts.clone()), Kind::Failover).writes_stopped_ms,
        Some(3000)
    );
    facts.push((98, "a", What::Stopping));
    assert_eq!(kinds(&story(facts)), []);
}

#[test]
fn a_record_names_the_nodes_that_crashed_or_were_missing() {
    let mut facts = failover();
    facts.remove(5);
    facts.push((101, "c", started(Ending::Killed)));
    let failover = only(&story(facts), Kind::Failover);
    assert!(
        failover.title.ends_with("; c had crashed too"),
        "{failover:?}"
    );
    assert!(failover.advice.ends_with("on a, c."), "{failover:?}");

    let again = (160, "a", opened(2, Some("a"), false, 60_000));
    let facts = vec![first(), (103, "a", cut(3000, Some("b, c"))), again];
    assert!(
        only(&story(facts), Kind::LostMajority)
            .advice
            .ends_with("on b, c.")
    );
}

#[test]
fn a_node_without_a_stream_that_the_primary_hears_is_no_outage() {
    let facts = vec![first(), (105, "c", cut(5000, None)), (106, "a", back("c"))];
    assert_eq!(kinds(&story(facts)), [(Kind::SilentNode, true)]);
}

#[test]
fn deploys_push_no_incident_out_and_a_flapping_node_fills_no_disk() {
    let mut facts = failover();
    let before = story(facts.clone()).incidents();
    facts.extend((1000..6000).map(|second| (second, "c", started(Ending::Clean))));
    assert_eq!(story(facts.clone()).incidents(), before);
    facts.push((500, "b", silent("d")));
    let why = "x".repeat(4000);
    for second in (6000..8000).step_by(2) {
        facts.push((second, "c", trouble(Topic::Disk, &why, false)));
        facts.push((second + 1, "c", What::Mended { topic: Topic::Disk }));
    }
    let journal = story(facts);
    assert_eq!(journal.pending()[0].name, "d");
    assert!(journal.to_bytes().len() < 230 << 10);
    assert_eq!(journal.incidents()[0].began_ms, T + 7_998_000);
}

#[test]
fn names_stay_text() {
    let name = "`<script>\u{1b}[2J|[x](y)\n# *";
    let incident = only(
        &story(vec![(1, "a", diverged(name, 1, 1))]),
        Kind::Divergence,
    );
    assert!(!incident.to_text(T).contains('\u{1b}'));
    let markdown = incident.to_markdown(T).replace("\\<", "");
    assert!(!markdown.contains('<') && !markdown.contains("](") && !markdown.contains("\n# "));
}

#[test]
fn a_journal_of_format_1_opens() {
    let file = include_bytes!("incidents-v1.json");
    assert_eq!(Journal::from_bytes(file).unwrap(), story(failover()));
    let later = Journal::from_bytes(br#"{"version":2,"facts":{}}"#);
    assert_eq!(later.unwrap_err(), "it has format version 2");
}

fn any_story() -> impl Strategy<Value = Vec<(i64, &'static str, What)>> {
    let node = || proptest::sample::select(&["a", "b", "c"][..]);
    let what = (0..14, node(), 0..4_u64, any::<bool>(), any::<u32>());
    let what = what.prop_map(|(kind, node, epoch, flag, ms)| match kind {
        0 => opened(epoch, Some(node), flag, ms),
        1 => opened(epoch, None, flag, ms % 9000),
        2 => followed(epoch, node, flag.then_some(ms)),
        3 => cut(ms % 9000, flag.then_some(node)),
        4 => silent(node),
        5 => back(node),
        6 => gone(node),
        7 => started(Ending::Killed),
        8 => What::Stopping,
        9 => trouble(Topic::Disk, "full", flag),
        10 => What::Mended { topic: Topic::Disk },
        11 => What::Recovered,
        _ => diverged(node, epoch, u64::from(ms)),
    });
    proptest::collection::vec((0..60_i64, node(), what), 0..30)
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(39),
        ..ProptestConfig::default()
    })]

    #[test]
    fn nodes_that_have_exchanged_their_facts_tell_the_same(facts in any_story()) {
        let whole = story(facts);
        let [mut ours, mut theirs] = [true, false].map(|is_ours| {
            let facts = whole.facts().iter().filter(|fact| (fact.name == "a") == is_ours);
            let mut journal = Journal::default();
            journal.merge(facts.cloned().collect(), 0);
            journal
        });
        let known = |journal: &Journal| Vec::from_iter(journal.facts().iter().map(|f| f.id));
        ours.merge(theirs.missing(&known(&ours), usize::MAX), 0);
        theirs.merge(ours.missing(&known(&theirs), usize::MAX), 0);
        prop_assert_eq!(&ours, &theirs);
        prop_assert_eq!(&Journal::from_bytes(&ours.to_bytes()).unwrap(), &whole);
        for incident in whole.incidents() {
            prop_assert!(incident.writes_stopped_ms.is_none_or(|ms| ms >= 0));
            prop_assert!(!incident.advice.is_empty() && !incident.timeline.is_empty());
        }
    }

    #[test]
    fn a_damaged_file_is_refused_or_read(index in 0..900_usize, byte: u8) {
        let mut file = story(failover()).to_bytes();
        prop_assert!(Journal::from_bytes(&file[..index]).is_err());
        file[index] = byte;
        for incident in Journal::from_bytes(&file).unwrap_or_default().incidents() {
            prop_assert!(incident.to_markdown(T).starts_with("# "));
        }
    }
}

/// Changes each fact of a story.
fn story_with(facts: Vec<(i64, &str, What)>, change: impl Fn(&mut Fact)) -> Journal {
    let (mut facts, mut journal) = (story(facts).facts().to_vec(), Journal::default());
    facts.iter_mut().for_each(change);
    journal.merge(facts, 0);
    journal
}

#[test]
fn an_outage_that_nobody_saw_begins_no_earlier_than_the_stop_and_leaves_a_sleep_out() {
    for (has_slept, stopped_ms) in [(false, 61_000), (true, 3000)] {
        let facts = vec![
            first(),
            (40, "a", What::Stopping),
            (98, "a", started(Ending::Clean)),
            (100, "a", started(Ending::Killed)),
            (101, "a", opened(2, None, false, 90_000)),
        ];
        let journal = story_with(facts, |fact| {
            let (url, hours) = Default::default();
            let nap = crate::Nap { url, hours };
            fact.sleep = (has_slept && fact.what == What::Stopping).then_some(nap);
        });
        let outage = only(&journal, Kind::Failover);
        assert_eq!(outage.writes_stopped_ms, Some(stopped_ms));
    }
}

#[test]
fn where_pages_need_a_primary_a_failover_lasts_until_one_is_served() {
    let mut facts = vec![
        first(),
        (1, "a", What::Served),
        (102, "b", opened(2, Some("a"), false, 1500)),
    ];
    let failover = |facts: &Vec<_>| {
        only(
            &story_with(facts.clone(), |fact| fact.needs_primary = true),
            Kind::Failover,
        )
    };
    let booting = failover(&facts);
    assert_eq!((booting.ended_ms, booting.pages_stopped_ms), (None, None));
    assert!(booting.impact.contains("No page is served"), "{booting:?}");
    facts.push((108, "b", What::Served));
    let over = failover(&facts);
    assert_eq!(
        (over.writes_stopped_ms, over.pages_stopped_ms),
        (Some(1500), Some(7500))
    );
    assert_eq!(over.ended_ms, Some(T + 108_000));
    assert!(!over.impact.contains("Reads went on"), "{over:?}");
}

#[test]
fn a_silent_node_has_left_only_if_it_was_stopped_or_its_region_has_another() {
    let start = |second, node| (second, node, started(Ending::Clean));
    for (other, now, expected) in [
        (start(0, "iad1"), 99_999, false),
        (start(150, "iad1"), 99_999, false),
        (start(0, "sin2"), 699, false),
        (start(0, "sin2"), 700, true),
        (start(150, "sin2"), 151, true),
        ((90, "sin1", What::Stopping), 101, true),
    ] {
        let id = other.1.to_uppercase();
        let present = Vec::from_iter(["FRA1", &id].into_iter().filter(|id| *id != "SIN1"));
        let facts = vec![
            start(0, "fra1"),
            start(0, "sin1"),
            (100, "fra1", silent("sin1")),
            other,
        ];
        let journal = story_with(facts, |fact| fact.region = fact.name[..3].to_owned());
        let has_left = journal.has_left("SIN1", &present, T + now * 1000);
        assert_eq!(has_left, Some(expected), "{id} at {now}");
        assert_eq!(journal.silences().next().unwrap().region, "sin");
    }
}

#[test]
fn held_writes_are_one_incident_that_any_later_primary_ends() {
    let held = |why: &str| What::WritesHeld { why: why.into() };
    let mut facts = vec![first(), (10, "a", held("it deploys")), (50, "b", held("x"))];
    assert_eq!(kinds(&story(facts.clone())), [(Kind::HeldWrites, false)]);
    facts.push((70, "c", What::WritesResumed));
    let journal = story(facts);
    assert_eq!(kinds(&journal), [(Kind::HeldWrites, true)]);
    let incident = &journal.incidents()[0];
    assert_eq!(incident.title, "a held all writes, because it deploys");
    assert_eq!(incident.writes_stopped_ms, Some(60_000));
    assert!(journal.pending().is_empty());
}
