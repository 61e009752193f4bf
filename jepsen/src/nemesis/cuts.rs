//! The ways between nodes that a fault cuts.

use std::collections::BTreeSet;

/// Both ways between two nodes.
fn both(a: usize, b: usize) -> [(usize, usize); 2] {
    [(a, b), (b, a)]
}

/// Everything between two groups.
pub(super) fn between(ours: &[usize], theirs: &[usize]) -> BTreeSet<(usize, usize)> {
    let pairs = ours.iter().flat_map(|a| theirs.iter().map(|b| (*a, *b)));
    pairs.flat_map(|(a, b)| both(a, b)).collect()
}
