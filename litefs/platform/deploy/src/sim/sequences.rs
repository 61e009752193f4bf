//! Draws a sequence of deploys, failures, cancellations, rollbacks, settings, imports and sleeps.
//!
//! Its last act deploys a sound release, which must then serve. Servers have jobs of their own.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::programs::Code::{
    Answers500, Broken, Crashes, FailsHalfWay, Migrates, Plain, TestsForFile,
};
use super::programs::{BAD_SETTINGS, IDS};
use super::stories::Act::{Deploy, Force, Import, Mend, Pass, Replace, Sleep, Stop, Wake};
use super::stories::{Story, story};

pub(super) fn draw(seed: u64) -> &'static Story {
    let mut rng = SmallRng::seed_from_u64(seed);
    let kinds = [
        Plain,
        Broken,
        Migrates,
        TestsForFile,
        FailsHalfWay,
        Crashes,
        Answers500,
    ];
    let mut codes = [Plain; IDS.len()].map(|_| kinds[rng.random_range(0..kinds.len())]);
    codes[0] = Migrates;
    let node_count = if rng.random_ratio(1, 4) { 1 } else { 3 };
    let (mut acts, mut newest) = (Vec::new(), 0);
    let (mut is_mended, mut settings) = (false, 0);
    for _ in 0..rng.random_range(1..7) {
        let (release, node) = (
            rng.random_range(0..IDS.len()),
            rng.random_range(0..node_count),
        );
        let (is_sound, pause) = (
            is_mended || codes[release].is_sound(),
            Pass(rng.random_range(0..40)),
        );
        settings += u32::from(rng.random_ratio(1, 4));
        let deploy = Deploy(release, settings, node);
        // The operator accepts that a rollback meets a newer schema, and an import an older one.
        acts.extend((release < newest).then_some(Force(release)));
        newest = newest.max(release);
        match rng.random_range(0..10) {
            0 | 1 => acts.extend([Replace(node, release), pause]),
            2 if is_sound => acts.extend([deploy, Deploy(release, BAD_SETTINGS, node), deploy]),
            3 if is_sound => acts.extend([deploy, Force(release), Import, deploy]),
            4 if node_count > 1 => acts.extend([Stop(node), deploy, pause, Wake(node)]),
            5 => {
                is_mended = true;
                acts.push(Mend);
            }
            // A secret is staged, and a visitor wakes a node.
            6 if is_sound && node_count > 1 => {
                settings += 1;
                acts.extend([deploy, Sleep(node, settings), pause, Wake(node), pause]);
            }
            // More deploys than the history has records. Each has another change.
            7 if is_sound && rng.random_ratio(1, 4) => {
                acts.extend((1..=40).map(|no| Deploy(release, settings + 1000 * no * no, node)));
                settings += 1000 * 40 * 40;
            }
            _ => acts.push(deploy),
        }
    }
    let sound = (0..IDS.len()).filter(|at| is_mended || codes[*at].is_sound());
    let sound = Vec::from_iter(sound);
    let winner = sound[rng.random_range(0..sound.len())];
    acts.extend((winner < newest).then_some(Force(winner)));
    acts.push(Deploy(winner, settings, rng.random_range(0..node_count)));
    Box::leak(Box::new(Story {
        codes,
        node_count,
        is_primary_only: rng.random(),
        withholds: rng.random_ratio(3, 4),
        has_jobs: true,
        has_repeats: true,
        ..story("drawn", Plain, acts.leak(), winner)
    }))
}
