//! What a node knows of its own place among the members, and of theirs, besides Raft's state.

use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use consensus::Durability;
use parking_lot::Mutex;

use super::identity::Identity;
use super::joining::Joining;
use super::voters::Review;
use litefs_config::Resolved;

pub(super) struct Roster {
    pub(super) identity: Identity,
    pub(super) joining: Joining,
    /// This node is no member any more, so Raft tells it nothing.
    pub(super) outsider: AtomicBool,
    /// The durability of a cluster that this node begins.
    pub(super) first_durability: Durability,
    /// Allows one review of the members at a time. Order: after `Roles::handing_over`.
    pub(super) review: tokio::sync::Mutex<Review>,
    /// The warnings of `neighbours`. A leaf lock.
    pub(super) rivals: Mutex<Vec<String>>,
    /// When this node last began to take over. A leaf lock.
    pub(super) opened_at: Mutex<Instant>,
    /// When a health check first found this node caught up, and no member.
    pub(super) ready_at: OnceLock<Instant>,
}

impl Roster {
    pub(super) fn new(config: &Resolved, identity: Identity) -> Roster {
        Roster {
            identity,
            joining: Joining::new(&config.lease.election.peers),
            outsider: AtomicBool::new(false),
            first_durability: config.durability.unwrap_or_default(),
            review: tokio::sync::Mutex::default(),
            ready_at: OnceLock::new(),
            rivals: Mutex::default(),
            opened_at: Mutex::new(Instant::now()),
        }
    }
}
