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

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// A node that belongs to no cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Newcomer {
    /// Whether it may be elected, and so may begin a cluster.
    pub(crate) is_candidate: bool,
    pub(crate) databases: u64,
    /// Nodes that its `lease.peers` names. Nothing if its version does not tell: it counts as
    /// naming all.
    pub(crate) names: Option<BTreeSet<String>>,
}

/// Who begins the cluster, as one of the nodes sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Beginner {
    /// This node.
    This,
    /// A node that reaches this one too.
    Other(String),
    /// Not this node: the one with this id may begin a cluster without knowing of it.
    Unaware(String),
}

/// Decides who begins the cluster. `all` has this node, `me`, and each that it reaches.
pub(crate) fn beginner(me: &str, all: &BTreeMap<String, Newcomer>) -> Beginner {
    let candidates = || all.iter().filter(|(_, node)| node.is_candidate);
    let mut unaware = candidates().filter(|(id, _)| !reaches(id, me, all));
    if let Some((id, _)) = unaware.next() {
        return Beginner::Unaware(id.clone());
    }
    let first = candidates().max_by_key(|(id, node)| (node.databases, Reverse(id.as_str())));
    match first {
        Some((id, _)) if id != me => Beginner::Other(id.clone()),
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
            names: Some(names.iter().map(ToString::to_string).collect()),
        }
    }

    fn nodes(lists: &[(&str, &[&str])]) -> BTreeMap<String, Newcomer> {
        let node = |(id, names): &(&str, &[&str])| ((*id).to_owned(), node(names));
        lists.iter().map(node).collect()
    }

    /// What a node decides from those that it reaches, which are all that it knows.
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
