//! Databases whose last commit is in doubt: programs write them again once a majority has it.

use litefs_ltx::Pos;

/// Notes that a database waits for a commit. This replaces a commit of an older epoch, which has
/// been decided.
pub fn note<K>(doubts: &mut Vec<(K, Pos)>, db: K, pos: Pos, is_same: impl Fn(&K, &K) -> bool) {
    match doubts.iter_mut().find(|(known, _)| is_same(known, &db)) {
        Some((_, waits_for)) => *waits_for = pos,
        None => doubts.push((db, pos)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_ltx::Txid;

    /// An epoch ends with a commit in doubt, and the node's next epoch begins with a later one.
    /// Waiting for the first would keep the database read-only for good.
    #[test]
    fn a_later_epoch_waits_for_its_own_commit() {
        let pos = |txid| Pos {
            txid: Txid(txid),
            ..Pos::ZERO
        };
        let mut doubts = vec![("a", pos(3)), ("b", pos(9))];
        note(&mut doubts, "a", pos(5), PartialEq::eq);
        note(&mut doubts, "c", pos(1), PartialEq::eq);
        assert_eq!(doubts, [("a", pos(5)), ("b", pos(9)), ("c", pos(1))]);
    }
}
