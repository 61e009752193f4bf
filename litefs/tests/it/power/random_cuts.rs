//! The power is cut at random moments, under load.

use super::*;

/// Cuts the power of a primary while programs write, brings it back, and requires what was promised. Returns the log
/// of the start.
fn cut_primary(
    image: &Image,
    primary: &mut Node,
    replica: &Node,
    dice: &mut Dice,
    after: Duration,
    with_write_back: bool,
) -> String {
    let mut writers = Writers::start(primary, &MODES);
    let until = Instant::now() + after;
    while Instant::now() < until {
        let pause = Duration::from_millis(5 + dice.roll(60));
        std::thread::sleep(pause.min(until.saturating_duration_since(Instant::now())));
        if with_write_back {
            write_back(image, dice);
        }
    }
    for (_, known) in &writers.known {
        let acknowledged = known.acknowledged.load(Ordering::Acquire);
        known.before_cut.store(acknowledged, Ordering::Release);
    }
    image.cut();
    primary.kill();
    writers.ended();
    come_back_and_check(image, primary, replica, &writers)
}

fn come_back_and_check(
    image: &Image,
    primary: &mut Node,
    replica: &Node,
    writers: &Writers,
) -> String {
    come_back(image, primary);
    check_promises(primary, writers);
    for (mode, _) in &writers.known {
        go_on(primary, replica, mode);
    }
    primary.log()
}

/// Requires of a primary that came back what SQLite promised its writers.
fn check_promises(primary: &Node, writers: &Writers) {
    for (mode, known) in &writers.known {
        let n = check(primary, mode);
        let acknowledged = known.before_cut.load(Ordering::Acquire);
        let checkpointed = known.checkpointed.load(Ordering::Acquire).min(acknowledged);
        let promised = acknowledged.saturating_sub(mode.may_lose).max(checkpointed);
        assert!(
            n >= promised,
            "{}: {acknowledged} transactions were acknowledged, {checkpointed} checkpointed, {n} are there",
            mode.name
        );
        eprintln!(
            "{}: acknowledged {acknowledged}, checkpointed {checkpointed}, found {n}",
            mode.name
        );
    }
}

fn cuts(seed: u64, count: u32, data_keys: &str, longest_ms: u64, with_write_back: bool) {
    litefs_testkit::require_mount!();
    let first = litefs_testkit::seeds::first().unwrap_or(0);
    eprintln!("LITEFS_SIM_FIRST={first}");
    let seed = seed + first;
    let mut dice = Dice(seed);
    let dir = tempfile::tempdir().unwrap();
    let Some(image) = Image::new(dir.path(), "disk", 256) else {
        return;
    };
    let mut primary = Node::primary_with(dir.path(), on_image(&image, data_keys));
    for mode in &MODES {
        create(&primary, mode);
    }
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    let mut seen = String::new();
    for _ in 0..count {
        let after = Duration::from_millis(5 + dice.roll(longest_ms));
        eprintln!("cut after {after:?}");
        seen += &cut_primary(
            &image,
            &mut primary,
            &replica,
            &mut dice,
            after,
            with_write_back,
        );
    }
    for what in ["written back from the log", "captured as one transaction"] {
        eprintln!("{what}: {}", seen.matches(what).count());
    }
    // Or these cuts were too kind to show anything: nothing was in the files alone, no replica was ahead.
    assert!(seen.contains("captured as one transaction"), "{seen}");
    let log = replica.log();
    assert!(log.contains("which is not in the history"), "{log}");
}

#[test]
fn power_cuts_at_random_moments_lose_nothing_promised() {
    cuts(1, 4, "", 500, false);
}

#[test]
fn power_cuts_after_parts_were_written_back_lose_nothing_promised() {
    cuts(2, 4, "", 1500, true);
}

#[test]
fn power_cuts_while_segments_are_sealed_lose_nothing_promised() {
    cuts(3, 3, ", segment-size: 64KiB", 1500, true);
}

#[test]
#[ignore = "nightly"]
fn power_cuts_of_a_lone_primary_that_resets_its_log_lose_nothing_promised() {
    let dir = litefs_testkit::fixture!();
    let Some(image) = Image::new(dir.path(), "disk", 256) else {
        return;
    };
    let options = on_image(&image, ", segment-size: 64KiB");
    let mut primary = Node::primary_with(dir.path(), options);
    for mode in &MODES {
        create(&primary, mode);
    }
    for _ in 0..3 {
        let first = |mode: &Mode| first_in_log(&primary.meta(mode.name));
        let before: Vec<u64> = MODES.iter().map(first).collect();
        let mut writers = Writers::start(&primary, &MODES);
        wait_for("logs of WAL databases to begin anew twice", || {
            (0..2).all(|i| first(&MODES[i]) > before[i] + 40)
        });
        for (_, known) in &writers.known {
            let acknowledged = known.acknowledged.load(Ordering::Acquire);
            known.before_cut.store(acknowledged, Ordering::Release);
        }
        image.cut();
        primary.kill();
        writers.ended();
        come_back(&image, &mut primary);
        check_promises(&primary, &writers);
    }
    let replica = Node::replica(dir.path(), "replica", &primary, "");
    for mode in &MODES {
        go_on(&primary, &replica, mode);
    }
}
