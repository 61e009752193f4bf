//! Decides whether a node at a new address has moved, or may run on a copy of its volume.
//! `cluster::identity` states the rule (INV-COPY-1).

/// The answers that a node at a new address has got from its cluster.
#[derive(Debug, Clone, Copy)]
pub struct Answers {
    /// The best answer from the nodes of its `lease.peers`, or of an invitation.
    pub named: Heard,
    /// The best answer from the addresses that its data directory remembers.
    pub remembered: Heard,
    /// It is the only voter, or belongs to no cluster.
    pub is_alone: bool,
}

/// The nodes of the cluster that have answered. Later is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Heard {
    Nobody,
    /// Only nodes that are at new addresses themselves.
    Moved,
    Settled,
}

/// Returns whether the node may take part. Its former address does not answer with its id.
pub fn has_moved(answers: Answers) -> bool {
    match (answers.named, answers.remembered) {
        (Heard::Settled, _) => true,
        (_, Heard::Settled) => false,
        (named, _) => answers.is_alone || named == Heard::Moved,
    }
}
