//! Decides which of several new nodes creates their cluster.
//!
//! Each node names others in its `lease.peers`, and the lists can differ. A node *reaches* the
//! nodes that it names, the nodes that those name, and so on.
//!
//! INV-BEGIN-1: if two nodes each create a cluster, neither reaches the other. Lists that differ
//! therefore give one cluster, or no cluster and a reason. They give two clusters only if no list
//! leads from one to the other.
//!
//! Proof: a node creates a cluster only if every candidate that it reaches also reaches it. If one
//! of two such nodes reaches the other, both reach the same candidates, so both choose the same
//! first node.
//!
//! INV-BEGIN-2: no node begins a cluster while a node that it reaches has a newer copy of a
//! database from LiteFS 0.5.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use litefs_ltx::{Checksum, Pos};
use litefs_mutation::mutated;

/// How long a new cluster of two voters waits for its third. Two keep every commit, too.
const THIRD_VOTER: Duration = Duration::from_secs(10);

/// Returns how many voters a new cluster of these nodes waits for (INV-BEGIN-3). Three survive the
/// loss of any one. A witness gets no vote beside a single candidate (`voter_selection`).
pub fn first_voter_count(candidate_count: usize, witness_count: usize) -> usize {
    match candidate_count {
        ..=1 => 1,
        _ => (candidate_count + witness_count).min(3),
    }
}

/// Returns whether a new cluster has the voters to confirm commits, after it has waited so long.
pub fn is_founded(wanted: usize, voter_sets: &[BTreeSet<u64>], waited: Duration) -> bool {
    let enough = match waited < THIRD_VOTER {
        true => wanted,
        false => wanted.min(2),
    };
    matches!(voter_sets, [voters] if voters.len() >= enough) || mutated!(OpensAlone)
}

/// A node that belongs to no cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Newcomer {
    /// Whether it may be elected, and so may begin a cluster.
    pub is_candidate: bool,
    pub databases: u64,
    /// Its accepted epoch, and the sum of its TXIDs.
    pub progress: (u64, u64),
    /// Whether its data directory names a cluster. Such a node joins no cluster of another name.
    pub has_cluster_id: bool,
    /// Its databases from LiteFS 0.5, until it has met a primary.
    pub adopted: BTreeMap<String, Adopted>,
    /// Nodes that its `lease.peers` names. Nothing if its version does not tell: it counts as
    /// naming all.
    pub names: Option<BTreeSet<String>>,
}

/// A node's copy of a database from LiteFS 0.5.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Adopted {
    pub pos: Pos,
    pub committed_ms: i64,
}

impl Newcomer {
    /// Returns whether its databases have been with a primary of this program. They are newer than
    /// anything from LiteFS then.
    fn has_moved_on(&self) -> bool {
        self.databases > 0 && self.adopted.is_empty()
    }

    /// Returns whether another node's copy of a database is newer than this node's.
    ///
    /// LiteFS has no epochs, and a deposed primary can have the higher TXID. So the time of the
    /// last commit comes first.
    fn lacks(&self, db: &str, other: &Adopted) -> bool {
        let rank = |copy: &Adopted| (copy.committed_ms, copy.pos.txid);
        match self.adopted.get(db) {
            Some(own) => own.pos != other.pos && rank(own) < rank(other),
            None => !self.has_moved_on() && other.pos.post_apply_checksum != Checksum::EMPTY,
        }
    }

    /// Finds a node and a database of which that node has a newer copy.
    fn behind<'a>(&self, all: &'a BTreeMap<String, Newcomer>) -> Option<(&'a str, &'a str)> {
        all.iter().find_map(|(id, node)| {
            let (db, _) = node
                .adopted
                .iter()
                .find(|(db, copy)| self.lacks(db, copy))?;
            Some((id.as_str(), db.as_str()))
        })
    }
}

/// The node that begins the cluster, as one of the nodes sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Beginner {
    /// This node.
    This,
    /// A node that reaches this one too.
    Other(String),
    /// Not this node: the one with this id may begin a cluster without knowing of it.
    Unaware(String),
    /// None: this node would, but another has a newer copy of a database.
    Behind { node: String, db: String },
}

/// Decides which node begins the cluster. `all` has this node, `me`, and each node that it reaches.
pub fn beginner(me: &str, all: &BTreeMap<String, Newcomer>) -> Beginner {
    let candidates = || all.iter().filter(|(_, node)| node.is_candidate);
    let mut unaware = candidates().filter(|(id, _)| !reaches(id, me, all));
    if let Some((id, _)) = unaware.next() {
        return Beginner::Unaware(id.clone());
    }
    // All nodes must rank alike, and older versions do not look at the cluster id.
    let are_current = all.values().all(|node| node.names.is_some());
    let first = candidates().max_by_key(|(id, node)| {
        // `databases` drops when a removed one expires, which `adopted` still lists.
        let count = node.databases.max(node.adopted.len() as u64);
        // Nodes that have lost Raft's files begin again with the newest databases.
        let progress = Some(node.progress).filter(|(epoch, _)| *epoch > 0);
        let is_newest = node.behind(all).is_none();
        let data = (node.has_moved_on(), is_newest, progress, count);
        (
            data,
            are_current && node.has_cluster_id,
            Reverse(id.as_str()),
        )
    });
    match first.map(|(id, node)| (id, node.behind(all))) {
        Some((id, _)) if id != me => Beginner::Other(id.clone()),
        Some((_, Some((node, db)))) => Beginner::Behind {
            node: node.to_owned(),
            db: db.to_owned(),
        },
        _ => Beginner::This,
    }
}

/// Returns whether a list leads from a node to another, directly or by the lists of others.
fn reaches(from: &str, to: &str, all: &BTreeMap<String, Newcomer>) -> bool {
    let mut reached = BTreeSet::from([from]);
    let mut open = vec![from];
    while let Some(id) = open.pop() {
        let names: Vec<&str> = match all.get(id).map(|node| &node.names) {
            Some(Some(names)) => names.iter().map(String::as_str).collect(),
            Some(None) => all.keys().map(String::as_str).collect(),
            None => Vec::new(),
        };
        open.extend(names.into_iter().filter(|id| reached.insert(id)));
    }
    reached.contains(to)
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDS: [&str; 4] = ["a", "b", "c", "d"];

    fn node(names: &[&str]) -> Newcomer {
        Newcomer {
            is_candidate: true,
            databases: 0,
            progress: (0, 0),
            has_cluster_id: false,
            adopted: BTreeMap::new(),
            names: Some(names.iter().map(ToString::to_string).collect()),
        }
    }

    fn nodes(lists: &[(&str, &[&str])]) -> BTreeMap<String, Newcomer> {
        let node = |(id, names): &(&str, &[&str])| ((*id).to_owned(), node(names));
        lists.iter().map(node).collect()
    }

    /// Returns the decision of a node that knows only the nodes that it reaches.
    fn decides(me: &str, all: &BTreeMap<String, Newcomer>) -> Beginner {
        let mut known = all.clone();
        known.retain(|id, _| reaches(me, id, all));
        beginner(me, &known)
    }

    #[test]
    fn a_node_that_is_not_named_waits_for_the_one_that_it_names() {
        let all = nodes(&[("b", &[]), ("a", &["b"])]);
        assert_eq!(decides("b", &all), Beginner::This);
        assert_eq!(decides("a", &all), Beginner::Unaware("b".into()));
    }

    #[test]
    fn with_the_same_list_everywhere_the_most_databases_decide_and_then_the_lowest_id() {
        let mut all = nodes(&[("a", &["b", "c"]), ("b", &["a", "c"]), ("c", &["a", "b"])]);
        assert_eq!(decides("a", &all), Beginner::This);
        assert_eq!(decides("c", &all), Beginner::Other("a".into()));
        all.get_mut("c").unwrap().databases = 1;
        assert_eq!(decides("a", &all), Beginner::Other("c".into()));
        assert_eq!(decides("c", &all), Beginner::This);
        all.get_mut("c").unwrap().is_candidate = false;
        assert_eq!(decides("b", &all), Beginner::Other("a".into()));
    }

    #[test]
    fn a_node_of_an_older_version_counts_as_naming_all() {
        let mut all = nodes(&[("a", &["b"]), ("b", &[])]);
        all.get_mut("b").unwrap().names = None;
        assert_eq!(decides("a", &all), Beginner::This);
    }

    #[test]
    fn a_node_with_a_cluster_id_begins_before_an_empty_one() {
        let mut all = nodes(&[("a", &["b"]), ("b", &["a"])]);
        all.get_mut("b").unwrap().has_cluster_id = true;
        assert_eq!(decides("a", &all), Beginner::Other("b".into()));
        assert_eq!(decides("b", &all), Beginner::This);
    }

    #[test]
    fn the_node_with_the_last_commit_of_litefs_begins_or_none_does() {
        let mut all = nodes(&[("a", &["b"]), ("b", &["a"])]);
        // Node a is a deposed primary with a longer history.
        for (id, txid, committed_ms) in [("a", 9, 100), ("b", 7, 200)] {
            let pos = Pos {
                txid: litefs_ltx::Txid(txid),
                post_apply_checksum: Checksum::new(txid),
            };
            let node = all.get_mut(id).unwrap();
            node.adopted = [("x.db".into(), Adopted { pos, committed_ms })].into();
            node.databases = 1;
        }
        assert_eq!(decides("a", &all), Beginner::Other("b".into()));
        assert_eq!(decides("b", &all), Beginner::This);
        all.get_mut("b").unwrap().is_candidate = false;
        let (node, db) = ("b".into(), "x.db".into());
        assert_eq!(decides("a", &all), Beginner::Behind { node, db });
    }

    /// INV-BEGIN-1, for every seventh of the lists that four nodes can have, with and without
    /// followers among them.
    #[test]
    fn lists_that_differ_never_give_two_clusters_of_which_one_knows() {
        for bits in (0..1_u32 << 16).step_by(7) {
            let all: BTreeMap<String, Newcomer> = (0..4)
                .map(|i| {
                    let row = bits >> (4 * i);
                    let names = (0..4).filter(|j| *j != i && row >> j & 1 == 1);
                    let names: Vec<&str> = names.map(|j| IDS[j]).collect();
                    let mut node = node(&names);
                    // A node's own place in its row says whether it is a follower.
                    node.is_candidate = row >> i & 1 == 0;
                    (IDS[i].to_owned(), node)
                })
                .collect();
            let candidates: Vec<&String> = all
                .iter()
                .filter(|(_, node)| node.is_candidate)
                .map(|(id, _)| id)
                .collect();
            let begin = |id: &&&String| decides(id, &all) == Beginner::This;
            let begun: Vec<&&String> = candidates.iter().filter(begin).collect();
            for one in &begun {
                for other in begun.iter().filter(|other| *other != one) {
                    assert!(!reaches(one, other, &all), "{one} and {other}: {all:?}");
                }
            }
            assert!(begun.is_empty() == candidates.is_empty(), "{all:?}");
        }
    }
}
